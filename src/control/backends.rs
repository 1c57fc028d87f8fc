//! Passes the control requests about backends to their handlers, and lists and watches backends.

use std::{
    collections::{BTreeMap, BTreeSet},
    io, slice,
    time::Duration,
};

use serde_json::{Value, json};
use tokio::time::interval;

use super::{
    Service,
    answers::{BackendList, BackendRow, EntryChange, ForEach, FreezeState, MarginList},
    balancers::{self, FleetBalancers},
    client::{ControlClient, next},
    drains::{self, DrainRequest},
    entries::{self, EntryEdit, EntryOrder},
    floor,
    json::{millis, moment, plain, readable_as},
    protocol::Request,
    refusal::{Refusal, sent},
    targets::{self, Named, OrderTarget, Purpose},
};
use crate::{
    lb::{Backend, BackendState, BackendView, Change, ChangeStream, Drain, Fleet, backends::EntryOwner},
    util::clock,
};

/// Interval at which a watch checks whether the node has synced, and whether its client is gone.
const POLL: Duration = Duration::from_millis(100);

/// Answers a request about backends. Returns `None` if the client has disconnected.
pub(super) async fn answer(
    request: Request,
    service: &Service,
    client: &mut ControlClient,
) -> io::Result<Option<Result<Value, Refusal>>> {
    Ok(Some(match request {
        Request::Backends { backend } => sent(all(service, backend.as_deref()).await),
        Request::Balancers {} => sent(balancers::list(service).await),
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
            let mut values = Backend { address, weight, zone, ..Backend::default() };
            values.set_pools(pool.into_iter().chain(other_pools));
            let edit = EntryEdit { order: EntryOrder::Add(values, labels), who, below_floor };
            sent(entries::edit(service, &[OrderTarget::new(backend)], &edit).await)
        }
        Request::RemoveBackend { backend, who, below_floor } => {
            sent(entries::remove(service, &backend, &who, below_floor).await)
        }
        Request::Enable { backend, also, zone, who } => {
            let edit = EntryEdit { order: EntryOrder::Disable(None), who, below_floor: false };
            sent(change(service, &Named::new(backend, also, zone), Purpose::Enable, &edit).await)
        }
        Request::Disable { backend, also, zone, why, who, force, below_floor } => {
            let edit = EntryEdit { order: EntryOrder::Disable(Some(reason(why, &who))), who, below_floor };
            sent(change(service, &Named::new(backend, also, zone), Purpose::Give { force }, &edit).await)
        }
        Request::Weight { backend, also, zone, who, weight, force, below_floor } => {
            let edit = EntryEdit { order: EntryOrder::Weight(weight), who, below_floor };
            sent(change(service, &Named::new(backend, also, zone), Purpose::Give { force }, &edit).await)
        }
        Request::Drain {
            backend,
            also,
            zone,
            then_close,
            strict,
            why,
            who,
            lasts,
            wait,
            force,
            below_floor,
        } => {
            let [deadline, wait, close_after] =
                [lasts, wait, then_close].map(|millis| millis.map(Duration::from_millis));
            let drain = Drain { who, why, deadline, below_floor, close_after, ..Drain::default() };
            let request = DrainRequest { named: Named::new(backend, also, zone), drain, wait, force, strict };
            return Ok(drains::drain(service, &request, client).await?.map(sent));
        }
        Request::Undrain { backend, also, zone, who } => {
            sent(drains::undrain(service, &Named::new(backend, also, zone), &who).await)
        }
        Request::Margins { backend, also, zone } => {
            sent(margins(service, &Named::new(backend, also, zone)).await)
        }
        Request::Freeze {} => sent(set_frozen(service, true)),
        Request::Thaw {} => sent(set_frozen(service, false)),
        Request::Watch { .. } => match service.fleet() {
            Ok(fleet) => return watch(service, fleet, client).await.map(|()| None),
            Err(fault) => Err(fault.into()),
        },
        other => Err(format!("{other:?} is not about backends").into()), // `answer` has answered it
    }))
}

async fn change(
    service: &Service,
    named: &Named,
    purpose: Purpose,
    edit: &EntryEdit,
) -> Result<ForEach<EntryChange>, Refusal> {
    entries::edit(service, &targets::resolve(service, named, purpose).await?, edit).await
}

async fn margins(service: &Service, named: &Named) -> Result<MarginList, Refusal> {
    let targets = targets::resolve(service, named, Purpose::Give { force: true }).await?;
    Ok(MarginList { margins: floor::margins(service.fleet()?, &targets).await })
}

fn reason(why: String, who: &str) -> String {
    match (why.is_empty(), who.is_empty()) {
        (_, true) => why,
        (true, false) => format!("by {who}"),
        (false, false) => format!("{why} ({who})"),
    }
}

fn set_frozen(service: &Service, frozen: bool) -> Result<FreezeState, Refusal> {
    let fleet = service.fleet()?;
    let (changed, now) = if frozen { (fleet.freeze(), "frozen") } else { (fleet.thaw(), "thawed") };
    let changed =
        changed.map_err(|error| format!("the node is {now}, but only until it restarts: {error}"))?;
    if changed {
        tracing::info!("this node is {now}");
    }
    Ok(FreezeState { node_id: service.cluster().node_id().to_string(), frozen, changed })
}

/// Lists all backends, or only one, with the open connections at each balancer.
pub(super) async fn all(service: &Service, only: Option<&str>) -> Result<BackendList, Refusal> {
    let fleet = service.fleet()?;
    let seen = service.shared.everywhere.ask(fleet).await?;
    let names: BTreeSet<String> = match only {
        Some(name) => {
            targets::known(service, name, false).await?;
            [name.to_owned()].into()
        }
        None => fleet.look_at_all().into_keys().chain(seen.names()).collect(),
    };
    let known = FleetBalancers::of(service.cluster(), fleet);
    let mut pools = BTreeMap::<&str, BTreeSet<String>>::new();
    for (pool, members) in seen.balancers().flat_map(|(.., view)| &view.members) {
        for name in members {
            pools.entry(name).or_default().insert(pool.clone());
        }
    }
    let row = |name: &String| {
        let view = fleet.look(name);
        let mut row = if only.is_some() { whole(&view) } else { readable_as(&brief(&view)) };
        row.since_ago =
            view.since.and_then(|since| millis(since.elapsed().unwrap_or_default()).as_number().cloned());
        row.pools = pools.get(name.as_str()).into_iter().flatten().cloned().collect();
        row.pools.extend(view.entry.pools().map(Into::into));
        if let EntryOwner::Source(source) = fleet.backends().listing(name).owner {
            row.source = Some(source);
        }
        row.balancers = seen.of(name, view.drain.is_some());
        row.open = row.balancers.iter().map(|at| at.open).reduce(u64::saturating_add);
        // A backend that none of its balancers can use takes no requests, whatever the fleet says.
        let unusable = row.balancers.first().and_then(|at| at.unusable.clone());
        let unusable = unusable.filter(|_| row.balancers.iter().all(|at| at.unusable.is_some()));
        row.balancers.extend(view.drain.iter().flat_map(|drain| known.unanswered(drain, &seen)));
        match (row.state, unusable, view.entry.pools().find(|pool| known.lack(pool))) {
            (BackendState::Ready, Some(why), _) => (row.state, row.why) = (BackendState::Down, why),
            (BackendState::Ready, None, Some(pool)) => {
                row.why = format!("no balancer has pool {pool}");
            }
            _ => {}
        }
        row
    };
    Ok(BackendList {
        backends: names.iter().map(row).collect(),
        silent: seen.silent.clone(),
        current: fleet.is_current(),
        frozen: fleet.is_frozen(),
        observing: fleet.is_observing(),
    })
}

/// A backend with each node's observation.
fn whole(view: &BackendView) -> BackendRow {
    let mut row: BackendRow = readable_as(view);
    for (shown, opinion) in row.health.opinions.iter_mut().flatten().zip(&view.health.opinions) {
        // Records store this time as a number.
        let checked = opinion.health.last_check;
        shown.health.last_check = moment(checked).into();
        shown.health.checked_ago = millis(checked.elapsed().unwrap_or_default());
    }
    row
}

/// A backend without per-node detail.
fn brief(view: &BackendView) -> Value {
    let mut fields = plain(view);
    for (part, detail) in [("health", "opinions"), ("circuit", "opinions"), ("drain", "nodes")] {
        fields[part].as_object_mut().map(|part| part.remove(detail));
    }
    fields
}

/// Streams all backends, `complete` once the node has synced, and then each change.
async fn watch(service: &Service, fleet: &Fleet, client: &mut ControlClient) -> io::Result<()> {
    let mut sent = BTreeMap::new();
    let mut changes = resync(fleet, &mut sent, client).await?;
    let (mut polls, mut is_complete) = (interval(POLL), false);
    loop {
        tokio::select! {
            (_, change) = next(slice::from_mut(&mut changes)) => match change {
                Change::Changed { key, new, .. } => send_change(key, new.as_deref(), &mut sent, client).await?,
                Change::Lagged { .. } => changes = resync(fleet, &mut sent, client).await?,
            },
            _ = polls.tick() => if client.is_gone().await {
                return Ok(());
            } else if !is_complete && fleet.is_current() {
                // Backends from the initial sync may still be queued, and must precede `complete`.
                (changes, is_complete) = (resync(fleet, &mut sent, client).await?, true);
                client.send(&json!({ "item": { "kind": "complete", "backends": sent.len() } })).await?;
            },
            () = service.stopped() => return Ok(()),
        }
    }
}

/// Sends the differences between `sent` and the current backends, and returns a stream of later changes.
async fn resync(
    fleet: &Fleet,
    sent: &mut BTreeMap<String, Value>,
    client: &mut ControlClient,
) -> io::Result<ChangeStream<BackendView>> {
    let changes = fleet.look_at_changes();
    let all = fleet.look_at_all();
    for name in sent.keys().chain(all.keys()).cloned().collect::<BTreeSet<_>>() {
        let view = all.get(&name);
        send_change(name, view, sent, client).await?;
    }
    Ok(changes)
}

async fn send_change(
    name: String,
    view: Option<&BackendView>,
    sent: &mut BTreeMap<String, Value>,
    client: &mut ControlClient,
) -> io::Result<()> {
    let was = sent.get(&name).map(|was| was["state"].clone());
    let item = match view.map(brief) {
        Some(new) if sent.get(&name) == Some(&new) => return Ok(()),
        Some(new) => {
            let item = json!({ "kind": "backend", "timestamp": moment(clock::wall_now()), "was": was, "backend": new });
            sent.insert(name, new);
            item
        }
        None if sent.remove(&name).is_none() => return Ok(()),
        None => {
            json!({ "kind": "gone", "timestamp": moment(clock::wall_now()), "was": was, "backend": { "name": name } })
        }
    };
    client.send_untimed(&json!({ "item": item })).await
}
