//! Handlers for control requests about members and records. The others are passed on.

use std::{collections::BTreeSet, io, time::Duration};

use serde_json::{Map, Value, json};
use tokio::sync::mpsc;

use super::{
    apply, backends, limits,
    record_watch::RecordWatch,
    roll::{self, ClaimedRoll},
    set::set,
    watching::ClientWatch,
};
use crate::{
    Cluster, Error, NodeId, NodeInfo, NodeStatus, Options, StateType, SyncableState,
    control::{
        Reloaded, Service,
        messages::{
            answers::{AdoptedOrders, WriteCheck},
            events::EventList,
            json::{millis, moment, of_record, plain, readable_as},
            node_answers::{
                EmptyAnswer, ExplainAnswer, InfoAnswer, JoinAnswer, LatencyList, MemberList,
                MemberPart, NodeDescription, RecordRemoval, RecordRow, ReloadAnswer, ScanEnd,
                StatsAnswer, TypeList, TypeRow,
            },
            protocol::{ApplyRequest, Request},
            refusal::{Refusal, failure, sent},
        },
        server::{
            access::{self, ClientAccess},
            connection::{ControlClient, good, item},
            refusal_log::RefusalLog,
        },
        sources,
        status::journal::OrderLine,
    },
};

/// Records buffered for a slow client before the table scan blocks. As JSON, a record can grow
/// thirtyfold.
const AHEAD: usize = 4;

/// The state that lasts from one request of a client to the next, and ends with its connection.
#[derive(Default)]
pub(in crate::control) struct ClientState {
    /// The parts of an `apply` that the client has sent so far.
    unapplied: Option<ApplyRequest>,
    roll: Option<ClaimedRoll>,
    /// The watch that takes the connection over.
    pub(in crate::control) watch: Option<ClientWatch>,
}

/// Answers one request. Fails if writing to the client fails.
#[expect(clippy::too_many_lines, reason = "one arm for each request")]
pub(in crate::control) async fn answer(
    request: Request,
    access: ClientAccess,
    service: &Service,
    client: &mut ControlClient,
    state: &mut ClientState,
) -> io::Result<()> {
    let cluster = service.cluster();
    let refusals = RefusalLog::of(&request);
    if let Err(error) = access.check(&request, cluster) {
        let line = failure(&error);
        refusals.note(cluster, &line);
        return client.send(&line).await;
    }
    let is_order = access::is_order(&request);
    let mut result = match request {
        Request::Members {} => Ok(json!(members(service))),
        Request::Info {} => {
            let info = info(service);
            Ok(json!(InfoAnswer { info }))
        }
        Request::Latency {} => Ok(json!(latencies(service))),
        Request::Stats {} => Ok(json!(StatsAnswer {
            stats: plain(&cluster.stats())
        })),
        Request::Explain { node } => sent(explain(cluster, &node)),
        Request::Forget { node, who } => sent(forget(cluster, &node, &who)),
        Request::Join { addresses } => sent(join(cluster, &addresses).await),
        Request::Leave {} => sent(leave(service).await),
        Request::Reload {} => sent(reload(service).await),
        Request::Events { limit } => Ok(json!(EventList {
            events: service.shared.control.history.last(limit)
        })),
        Request::Get {
            state_type,
            key,
            limit,
        } => {
            return get(service, &state_type, key, limit, client).await;
        }
        Request::Keys {
            state_type: None, ..
        } => Ok(json!(types(service))),
        Request::Keys {
            state_type: Some(name),
            prefix,
            limit,
        } => {
            return keys(service, &name, prefix, limit, client).await;
        }
        Request::Set {
            state_type,
            key,
            value,
            urgent,
            ttl,
            wait,
        } => {
            let state_type = named(cluster, &state_type);
            let options = Options {
                urgent,
                ttl: ttl.map(Duration::from_millis),
            };
            let wait = wait.map(Duration::from_millis);
            tokio::select! {
                biased; // write the record even if the client has disconnected
                set = set(service, state_type, key, value, options, wait) => sent(set),
                () = client.hung_up() => return Ok(()),
            }
        }
        Request::Remove { state_type, key } => sent(remove(service, &state_type, key)),
        Request::Watch {
            state_type,
            nodes,
            backends: false,
            complete,
        } => {
            let records = state_type.map(|name| RecordWatch::new(service, name, complete));
            state.watch = Some(ClientWatch::new(cluster, records, nodes));
            return Ok(());
        }
        Request::Limits {} => sent(limits::all(service)),
        Request::SetLimit {
            name,
            keys,
            rate,
            shared,
            unlimited,
            dry_run,
            debt,
            who,
        } => {
            let rule = limits::TypedRule {
                keys,
                rate,
                shared,
                unlimited,
                dry_run,
                debt,
            };
            sent(limits::set(service, &name, &rule, &who))
        }
        Request::ShowLimit { key } => sent(limits::show(service, &key).await),
        Request::ResetLimit { key, rule, who } => {
            sent(limits::reset(service, &key, rule.as_deref(), &who).await)
        }
        Request::RemoveLimit { name, who } => sent(limits::remove(service, &name, &who)),
        Request::Roles {} => {
            sent(crate::control::status::roles::status(cluster).map_err(Refusal::from))
        }
        Request::AdoptOrders { from } => sent(adopt_orders(cluster, &from)),
        Request::CheckWrite { state_type } => {
            let refusal = access.check_write(&state_type, cluster).err();
            Ok(json!(WriteCheck { refusal }))
        }
        Request::Export {} => apply::export(service, client).await?,
        Request::Apply(part) => apply::receive(service, part, &mut state.unapplied).await,
        Request::Sources {} => Ok(json!(sources::list(cluster))),
        Request::PlanRoll(params) => sent(roll::plan(service, &params).await),
        Request::ClaimRoll(params) => sent(roll::claim(service, params, &mut state.roll).await),
        Request::RollStep { step, backend } => {
            sent(roll::step(state.roll.as_mut(), step, &backend).await)
        }
        backend_request => match backends::answer(backend_request, service, client).await? {
            Some(result) => result,
            None => return Ok(()), // the client has gone
        },
    };
    if is_order
        && result.is_ok()
        && let Err(error) = cluster.driver().save().await
    {
        result = Err(format!("the order is in force, but a restart may lose it: {error}").into());
    }
    let line = match result {
        Ok(fields) => good(fields),
        Err(refusal) => refusal.to_json(),
    };
    refusals.note(cluster, &line);
    client.send(&line).await
}

/// The error for a request that the embedding program has no callback for.
fn not_by_socket(behaviour: &str) -> String {
    format!(
        "this node is part of a program (process {}), which {behaviour}; use that program's own controls",
        std::process::id()
    )
}

/// Looks a type up by name, since the name alone does not say whether it is per-node or shared.
pub(super) fn named(cluster: &Cluster, name: &str) -> StateType {
    let stored = || {
        cluster
            .state_types()
            .into_keys()
            .find(|state_type| state_type.as_str() == name)
    };
    cluster
        .declared_type(name)
        .or_else(stored)
        .unwrap_or_else(|| name.into())
}

fn members(service: &Service) -> MemberList {
    let cluster = service.cluster();
    let members = cluster
        .all_nodes()
        .values()
        .map(|info| member(cluster, info))
        .collect();
    MemberList {
        members,
        summary: Some(service.summary()),
    }
}

fn member(cluster: &Cluster, info: &NodeInfo) -> MemberPart {
    let mut member: MemberPart = readable_as(info);
    member.is_self = info.node_id == cluster.node_id();
    let since_seen = if member.is_self {
        Duration::ZERO
    } else {
        info.last_seen.elapsed().unwrap_or_default()
    };
    member.seen_ago = Some(millis(since_seen));
    member.probed_ago = info
        .last_probe
        .map(|probe| millis(probe.at.elapsed().unwrap_or_default()));
    if info.status != NodeStatus::Alive {
        member.since_ago = cluster
            .explain(&info.node_id)
            .map(|why| millis(why.member.since));
    }
    member
}

fn info(service: &Service) -> NodeDescription {
    let cluster = service.cluster();
    let shared = &service.shared;
    let local = cluster.local_node();
    let stats = cluster.stats();
    NodeDescription {
        node_id: local.node_id.as_str().into(),
        cluster: service.cluster_name(),
        status: stats.status.as_str().into(),
        address: local.address.to_string(),
        zone: local.zone,
        tags: local.tags,
        view: plain(&cluster.view()),
        synced: cluster.is_synced(),
        lacks_state: service.lacks_state().then_some(true),
        alive: stats.membership.alive_count,
        records: stats.gossip.counters.records_held,
        started: moment(local.join_time),
        certificate_end: stats.identity.not_after.map(moment),
        config: shared
            .control
            .config_file
            .as_ref()
            .map(|path| path.display().to_string()),
        socket: shared.socket.display().to_string(),
        pid: std::process::id(),
        version: env!("CARGO_PKG_VERSION").into(),
        rest: Map::new(),
    }
}

fn latencies(service: &Service) -> LatencyList {
    LatencyList {
        latencies: service.latencies(),
        version: Some(env!("CARGO_PKG_VERSION").into()),
    }
}

fn explain(cluster: &Cluster, node: &str) -> Result<ExplainAnswer, Refusal> {
    let node = NodeId::new(node)?;
    let explanation = cluster.explain(&node);
    Ok(ExplainAnswer {
        explanation: plain(&explanation),
        text: explanation.map(|explanation| explanation.to_string()),
    })
}

fn forget(cluster: &Cluster, node: &str, who: &str) -> Result<EmptyAnswer, Refusal> {
    let node = NodeId::new(node)?;
    cluster.forget(&node)?;
    OrderLine::of_forget(&node).note_author(cluster, who);
    Ok(EmptyAnswer {})
}

async fn join(cluster: &Cluster, addresses: &[String]) -> Result<JoinAnswer, Refusal> {
    let answered = cluster.join(addresses).await?;
    Ok(JoinAnswer { answered })
}

async fn leave(service: &Service) -> Result<EmptyAnswer, Refusal> {
    let Some(handler) = &service.shared.control.leave else {
        return Err(not_by_socket("leaves the cluster when it ends").into());
    };
    handler().await?;
    Ok(EmptyAnswer {})
}

async fn reload(service: &Service) -> Result<ReloadAnswer, Refusal> {
    let Some(handler) = &service.shared.control.reload else {
        return Err(not_by_socket("reads its configuration when it starts").into());
    };
    let Reloaded {
        changes,
        needs_restart,
    } = handler().await?;
    Ok(ReloadAnswer {
        changes,
        needs_restart,
    })
}

fn remove(service: &Service, state_type: &str, key: String) -> Result<RecordRemoval, Refusal> {
    let cluster = service.cluster();
    let removed = cluster.remove(named(cluster, state_type), key)?;
    if removed.is_none() && !cluster.is_running() {
        return Err(Error::NotRunning.into());
    }
    Ok(RecordRemoval {
        removed: removed.as_ref().map(of_record),
        current: service.is_current(),
    })
}

fn adopt_orders(cluster: &Cluster, from: &str) -> Result<AdoptedOrders, Refusal> {
    Ok(AdoptedOrders {
        count: cluster.adopt_orders(&NodeId::new(from)?)?,
    })
}

/// Streams at most `limit` records; the last line says whether there are more.
async fn get(
    service: &Service,
    state_type: &str,
    key: Option<String>,
    limit: usize,
    client: &mut ControlClient,
) -> io::Result<()> {
    let cluster = service.cluster();
    let state_type = named(cluster, state_type);
    if let Some(key) = &key
        && !state_type.is_per_node()
    {
        let lacks_state = service.lacks_state();
        let record = cluster.get(&state_type, key);
        if let Some(record) = &record {
            client.send(&item(&aged(record))).await?;
        }
        let count = usize::from(record.is_some());
        return client
            .send(&good(json!(ScanEnd {
                count,
                more: false,
                per_node: false,
                lacks_state: lacks_state && record.is_none(),
            })))
            .await;
    }
    let wanted = move |record: SyncableState| {
        key.as_ref()
            .is_none_or(|key| record.key == *key)
            .then(|| item(&aged(&record)))
    };
    read(service, state_type, limit, wanted, client).await
}

/// A record with its age, according to its writer's clock.
fn aged(record: &SyncableState) -> RecordRow {
    let age = millis(record.timestamp.elapsed().unwrap_or_default());
    RecordRow {
        age: Some(age),
        ..of_record(record)
    }
}

async fn keys(
    service: &Service,
    state_type: &str,
    prefix: String,
    limit: usize,
    client: &mut ControlClient,
) -> io::Result<()> {
    let mut sent = BTreeSet::new(); // a per-node type repeats a key for each node
    let wanted = move |record: SyncableState| {
        if !record.key.starts_with(&prefix) || sent.len() > limit {
            return None;
        }
        let is_new = sent.insert(record.key.clone());
        is_new.then(|| item(&record.key))
    };
    let state_type = named(service.cluster(), state_type);
    read(service, state_type, limit, wanted, client).await
}

/// Scans a table on a blocking thread, since it may be large, and sends the lines that `wanted`
/// returns.
async fn read(
    service: &Service,
    state_type: StateType,
    limit: usize,
    mut wanted: impl FnMut(SyncableState) -> Option<Value> + Send + 'static,
    client: &mut ControlClient,
) -> io::Result<()> {
    let (sender, mut lines) = mpsc::channel(AHEAD);
    let per_node = state_type.is_per_node();
    // Before the scan, since the first sync may end during it.
    let lacks_state = service.lacks_state();
    let table = service.cluster().clone();
    let reading = tokio::task::spawn_blocking(move || {
        let mut room = limit;
        let mut has_more = false;
        table.for_each(&state_type, |record| {
            if has_more {
                return;
            }
            let Some(line) = wanted(record) else { return };
            if room == 0 {
                has_more = true;
                return;
            }
            room -= 1;
            let sent = sender.blocking_send(line);
            has_more = sent.is_err(); // the client has gone, which ends the scan too
        });
        has_more
    });
    let mut count = 0;
    while let Some(line) = lines.recv().await {
        client.send(&line).await?;
        count += 1;
    }
    let has_more = reading.await.unwrap_or_default();
    client
        .send(&good(json!(ScanEnd {
            count,
            more: has_more,
            per_node,
            lacks_state,
        })))
        .await
}

fn types(service: &Service) -> TypeList {
    let lacks_state = service.lacks_state();
    let mut types = Vec::new();
    for (of, records) in service.cluster().state_types() {
        types.push(TypeRow {
            state_type: of.as_str().into(),
            per_node: of.is_per_node(),
            records,
            rest: Map::new(),
        });
    }
    TypeList { types, lacks_state }
}
