//! Passes the control requests about backends to their handlers, and watches backends.

use std::{
    collections::{BTreeMap, BTreeSet},
    io, slice,
    time::Duration,
};

use phalanx_node::util::clock;
use serde_json::Value;
use tokio::time::interval;

use super::{
    balancers,
    drain_report::Strictness,
    drains::{self, DrainRequest, Undrainer},
    list_edits::{self, EntryEdit, EntryOrder},
    roll,
    targets::{self, BackendSelection, OrderTarget, Purpose},
};
use crate::{
    control::{
        Service,
        messages::{
            answers::{EntryChange, ForEach, FreezeState, MarginList},
            events::{BackendChange, RemovedBackend},
            json::moment,
            protocol::Request,
            refusal::{Refusal, to_answer},
        },
        server::connection::{ControlClient, item, next},
        status::backend_rows::{self, brief_json},
    },
    lb::{
        Backend, BackendState, BackendView, Change, ChangeStream, Fleet, drain::Drain,
        fleet::FloorAnswers,
    },
};

/// Interval at which a watch checks whether the node has synced, and whether its client is gone.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A backend as a watch has last sent it.
struct SentBackend {
    state: BackendState,
    fields: Value,
}

/// The mode that `freeze` or `thaw` puts this node in.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Steering {
    Frozen,
    Thawed,
}

/// Answers a request about backends. Returns `None` if the client has disconnected.
#[expect(clippy::too_many_lines, reason = "one arm for each request")]
pub(super) async fn answer(
    request: Request,
    service: &Service,
    client: &mut ControlClient,
) -> io::Result<Option<Result<Value, Refusal>>> {
    Ok(Some(match request {
        Request::Backends { backend } => {
            to_answer(backend_rows::list(service, backend.as_deref()).await)
        }
        Request::Balancers {} => to_answer(balancers::list(service).await),
        Request::AddBackend {
            backend,
            who,
            address,
            weight,
            zone,
            pool,
            other_pools,
            labels,
            below_floor,
        } => {
            let mut values = Backend {
                address,
                weight,
                zone,
                ..Backend::default()
            };
            values.set_pools(pool.into_iter().chain(other_pools));

            let edit = EntryEdit {
                order: EntryOrder::Add(values, labels),
                who,
                below_floor,
            };
            let targets = [OrderTarget::new(backend)];
            to_answer(list_edits::edit(service, &targets, FloorAnswers::default(), &edit).await)
        }
        Request::RemoveBackend {
            backend,
            who,
            below_floor,
        } => to_answer(list_edits::remove(service, &backend, &who, below_floor).await),
        Request::Enable {
            backend,
            also,
            zone,
            who,
        } => {
            let edit = EntryEdit {
                order: EntryOrder::Disable(None),
                who,
                below_floor: false,
            };
            let selection = BackendSelection::new(backend, also, zone);
            to_answer(edit_selected(service, &selection, Purpose::Enable, &edit).await)
        }
        Request::Disable {
            backend,
            also,
            zone,
            why,
            who,
            force,
            below_floor,
        } => {
            let edit = EntryEdit {
                order: EntryOrder::Disable(Some(disable_reason(why, &who))),
                who,
                below_floor,
            };
            let selection = BackendSelection::new(backend, also, zone);
            to_answer(edit_selected(service, &selection, Purpose::Issue { force }, &edit).await)
        }
        Request::Weight {
            backend,
            also,
            zone,
            who,
            weight,
            force,
            below_floor,
        } => {
            let edit = EntryEdit {
                order: EntryOrder::Weight(weight),
                who,
                below_floor,
            };
            let selection = BackendSelection::new(backend, also, zone);
            to_answer(edit_selected(service, &selection, Purpose::Issue { force }, &edit).await)
        }
        Request::Drain {
            backend,
            also,
            zone,
            then_close,
            strict,
            skip_lost,
            why,
            who,
            lasts: ttl,
            wait,
            force,
            below_floor,
        } => {
            let deadline = ttl.map(Duration::from_millis);
            let wait = wait.map(Duration::from_millis);
            let close_after = then_close.map(Duration::from_millis);
            let drain = Drain {
                who,
                why,
                deadline,
                below_floor,
                close_after,
                ..Drain::default()
            };

            let strict = Strictness {
                skips_lost: skip_lost,
                is_strict: strict,
            };
            let request = DrainRequest {
                selection: BackendSelection::new(backend, also, zone),
                drain,
                wait,
                force,
                strict,
            };

            let answer = drains::drain(service, &request, client).await?;
            return Ok(answer.map(to_answer));
        }
        Request::Undrain {
            backend,
            also,
            zone,
            who,
            all,
        } => {
            let undrainer = Undrainer {
                who: &who,
                ends_all: all,
            };
            let running = roll::running(service.cluster());
            let selection = BackendSelection::new(backend, also, zone);
            to_answer(drains::undrain(service, &selection, &undrainer, &running).await)
        }
        Request::Margins {
            backend,
            also,
            zone,
        } => to_answer(margins(service, &BackendSelection::new(backend, also, zone)).await),
        Request::Freeze {} => to_answer(set_frozen(service, Steering::Frozen)),
        Request::Thaw {} => to_answer(set_frozen(service, Steering::Thawed)),
        Request::Watch { .. } => match service.fleet() {
            Ok(fleet) => {
                watch(service, fleet, client).await?;
                return Ok(None);
            }
            Err(error) => Err(error.into()),
        },
        other => Err(format!("{other:?} is not about backends").into()), // `dispatch` answers those
    }))
}

async fn edit_selected(
    service: &Service,
    selection: &BackendSelection,
    purpose: Purpose,
    edit: &EntryEdit,
) -> Result<ForEach<EntryChange>, Refusal> {
    let fleet = service.fleet()?;
    let is_taken_out = |key: &str| edit.switches_off(fleet, key);
    let (targets, floors) =
        targets::resolve_with_floors(service, selection, purpose, &is_taken_out).await?;
    list_edits::edit(service, &targets, floors, edit).await
}

async fn margins(service: &Service, selection: &BackendSelection) -> Result<MarginList, Refusal> {
    // This only queries, so unknown and ambiguous names pass.
    let purpose = Purpose::Issue { force: true };
    let takes_everything_out = |_: &str| true;
    let (targets, floors) =
        targets::resolve_with_floors(service, selection, purpose, &takes_everything_out).await?;

    let fleet = service.fleet()?;
    let change = targets::take_out_change(&targets);
    let (margins, _) = fleet
        .margins_everywhere(service.cluster(), &change, floors)
        .await;
    Ok(MarginList { margins })
}

/// The reason that a `disable` stores, which ends in its author.
fn disable_reason(text: String, who: &str) -> String {
    if who.is_empty() {
        text
    } else if text.is_empty() {
        format!("by {who}")
    } else {
        format!("{text} ({who})")
    }
}

fn set_frozen(service: &Service, mode: Steering) -> Result<FreezeState, Refusal> {
    let fleet = service.fleet()?;
    let frozen = mode == Steering::Frozen;
    let state = if frozen { "frozen" } else { "thawed" };
    let saved = if frozen { fleet.freeze() } else { fleet.thaw() };
    let changed = saved
        .map_err(|error| format!("the node is {state}, but only until it restarts: {error}"))?;

    if changed {
        tracing::info!(target: "phalanx::control::handlers::backends", "this node is {state}");
    }

    Ok(FreezeState {
        node_id: service.cluster().node_id().to_string(),
        frozen,
        changed,
    })
}

/// Streams all backends, then a `complete` line once the node has synced, and then each change.
async fn watch(service: &Service, fleet: &Fleet, client: &mut ControlClient) -> io::Result<()> {
    let mut sent = BTreeMap::new();
    let mut changes = resync(fleet, &mut sent, client).await?;
    let mut polls = interval(POLL_INTERVAL);
    let mut is_complete = false;

    loop {
        tokio::select! {
            (_, change) = next(slice::from_mut(&mut changes)) => match change {
                Change::Changed { key, new, .. } => {
                    send_change(key, new.as_deref(), &mut sent, client).await?;
                }
                Change::Lagged { .. } => changes = resync(fleet, &mut sent, client).await?,
            },
            _ = polls.tick() => {
                if client.is_disconnected().await {
                    return Ok(());
                }

                if !is_complete && fleet.is_current() {
                    // Backends from the initial sync may still be queued, and must precede
                    // `complete`.
                    changes = resync(fleet, &mut sent, client).await?;
                    is_complete = true;

                    let complete = BackendChange::Complete { backends: sent.len() };
                    client.send(&item(&complete)).await?;
                }
            }
            () = service.stopped() => return Ok(()),
        }
    }
}

/// Sends the differences between `sent` and the current backends, and returns a stream of later
/// changes.
async fn resync(
    fleet: &Fleet,
    sent: &mut BTreeMap<String, SentBackend>,
    client: &mut ControlClient,
) -> io::Result<ChangeStream<BackendView>> {
    let changes = fleet.peek_changes();
    let views = fleet.peek_all();

    let names: BTreeSet<_> = sent.keys().chain(views.keys()).cloned().collect();
    for name in names {
        let view = views.get(&name);
        send_change(name, view, sent, client).await?;
    }

    Ok(changes)
}

async fn send_change(
    name: String,
    view: Option<&BackendView>,
    sent: &mut BTreeMap<String, SentBackend>,
    client: &mut ControlClient,
) -> io::Result<()> {
    let old = sent.get(&name);
    let old_state = old.map(|old| old.state);
    let timestamp = moment(clock::wall_now());

    let Some(view) = view else {
        let was_sent = sent.remove(&name).is_some();
        if !was_sent {
            return Ok(());
        }

        let line = item(&BackendChange::Gone {
            timestamp,
            was: old_state,
            backend: RemovedBackend { name: &name },
        });
        return client.send_untimed(&line).await;
    };

    let fields = brief_json(view);
    if old.is_some_and(|old| old.fields == fields) {
        return Ok(());
    }

    let line = item(&BackendChange::Backend {
        timestamp,
        was: old_state,
        backend: &fields,
    });
    let state = view.state;
    sent.insert(name, SentBackend { state, fields });
    client.send_untimed(&line).await
}
