//! Passes each control request to its handler, and answers those about members and this node.

use std::{io, pin::pin, time::Duration};

use phalanx_node::{Cluster, internals::ClusterInternals, util::clock};
use phalanx_proto::{NodeId, NodeInfo, NodeStatus, types::state::Options};
use serde_json::{Map, json};
use tokio::time::timeout;

use super::{
    apply, backends, limits,
    record_watch::RecordWatch,
    records,
    roll::{self, ClaimedRoll},
    set::set,
    watching::ClientWatch,
};
use crate::control::{
    Reloaded, Service,
    messages::{
        answers::{AdoptedOrders, WriteCheck},
        events::EventList,
        json::{millis, moment, plain, readable_as},
        node_answers::{
            EmptyAnswer, ExplainAnswer, InfoAnswer, JoinAnswer, LatencyList, MemberList,
            MemberPart, NodeDescription, ReloadAnswer, StatsAnswer,
        },
        protocol::{ApplyRequest, Request},
        refusal::{Refusal, failure, to_answer},
    },
    saved_state,
    server::{
        access::{self, ClientAccess},
        connection::{ControlClient, success},
        refusal_log::RefusalLog,
    },
    sources,
    status::{journal::OrderLine, roles},
};

/// The time after which another node is asked to save an order that this one is still saving.
const SLOW_SAVE: Duration = Duration::from_millis(500);

/// The state that lasts from one request of a client to the next, and ends with its connection.
#[derive(Default)]
pub(in crate::control) struct ClientState {
    /// The parts of an `apply` that the client has sent so far.
    pending_apply: Option<ApplyRequest>,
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
    let refusals = RefusalLog::for_request(&request);
    if let Err(error) = access.check(&request, cluster) {
        let line = failure(&error);
        refusals.log_if_refused(cluster, &line);
        return client.send(&line).await;
    }

    if let Err(error) = saved_state::check_request(cluster, &request).await {
        let line = failure(&error);
        refusals.log_if_refused(cluster, &line);
        return client.send(&line).await;
    }

    // Read before the answer, since the first sync may end meanwhile.
    let saved_state_age = if access::is_read(&request) {
        service.saved_state_age()
    } else {
        None
    };

    let is_order = access::is_order(&request);
    let mut result = match request {
        Request::Members {} => Ok(json!(members(service))),
        Request::Info {} => {
            let info = info(service);
            Ok(json!(InfoAnswer { info }))
        }
        Request::Latency {} => Ok(json!(latencies(service))),
        Request::Stats {} => {
            let counters = plain(&cluster.stats());
            Ok(json!(StatsAnswer { stats: counters }))
        }
        Request::Explain { node } => to_answer(explain(cluster, &node)),
        Request::Forget { node, who } => to_answer(forget(cluster, &node, &who)),
        Request::Join { addresses } => to_answer(join(cluster, &addresses).await),
        Request::Leave {} => to_answer(leave(service).await),
        Request::Reload {} => to_answer(reload(service).await),
        Request::Events { limit } => {
            let events = service.shared.control.history.last(limit);
            Ok(json!(EventList { events }))
        }
        Request::Get {
            state_type,
            key,
            limit,
        } => {
            return records::get(service, &state_type, key, limit, client).await;
        }
        Request::Keys {
            state_type: None, ..
        } => Ok(json!(records::types(service))),
        Request::Keys {
            state_type: Some(name),
            prefix,
            limit,
        } => {
            return records::keys(service, &name, prefix, limit, client).await;
        }
        Request::Set {
            state_type,
            key,
            value,
            urgent,
            ttl,
            wait,
        } => {
            let state_type = records::type_by_name(cluster, &state_type);
            let options = Options {
                urgent,
                ttl: ttl.map(Duration::from_millis),
            };
            let wait = wait.map(Duration::from_millis);

            tokio::select! {
                biased; // write the record even if the client has disconnected
                written = set(service, state_type, key, value, options, wait) => to_answer(written),
                () = client.hung_up() => return Ok(()),
            }
        }
        Request::Remove { state_type, key } => {
            to_answer(records::remove(service, &state_type, key))
        }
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
        Request::Limits {} => to_answer(limits::all(service)),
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
            let rule = limits::RawRule {
                keys,
                rate,
                shared,
                unlimited,
                dry_run,
                debt,
            };
            to_answer(limits::set(service, &name, &rule, &who))
        }
        Request::ShowLimit { key } => to_answer(limits::show(service, &key).await),
        Request::ResetLimit { key, rule, who } => {
            to_answer(limits::reset(service, &key, rule.as_deref(), &who).await)
        }
        Request::RemoveLimit { name, who } => to_answer(limits::remove(service, &name, &who)),
        Request::Roles {} => to_answer(roles::status(cluster).map_err(Refusal::from)),
        Request::AdoptOrders { from } => to_answer(adopt_orders(cluster, &from)),
        Request::CheckWrite { state_type } => {
            let refusal = access.check_write(&state_type, cluster).err();
            Ok(json!(WriteCheck { refusal }))
        }
        Request::Export {} => apply::export(service, client).await?,
        Request::Apply(part) => apply::receive(service, part, &mut state.pending_apply).await,
        Request::Sources {} => Ok(json!(sources::list(cluster))),
        Request::PlanRoll(params) => to_answer(roll::plan(service, &params).await),
        Request::ClaimRoll(params) => {
            to_answer(roll::claim(service, params, &mut state.roll).await)
        }
        Request::RollStep { step, backend } => {
            to_answer(roll::step(state.roll.as_mut(), step, &backend).await)
        }
        backend_request => match backends::answer(backend_request, service, client).await? {
            Some(result) => result,
            None => return Ok(()), // the client has disconnected
        },
    };

    // An order is saved to disk before it is acknowledged.
    if is_order
        && result.is_ok()
        && let Err(error) = save_orders(service).await
    {
        let reason = format!(
            "the order is in force, but a restart may lose it: {error}; repair that disk or make room there, or set state-dir"
        );
        result = Err(reason.into());
    }

    if let (Ok(fields), Some(age)) = (&mut result, saved_state_age) {
        fields["saved_state_age"] = json!(millis(age));
    }

    let line = match result {
        Ok(fields) => success(fields),
        Err(refusal) => refusal.to_json(),
    };
    refusals.log_if_refused(cluster, &line);
    client.send(&line).await
}

/// Saves the orders at this node or, if that fails or is slow, at another.
async fn save_orders(service: &Service) -> Result<(), String> {
    let cluster = service.cluster();
    let mut saving = pin!(cluster.driver().save_orders());
    let early_result = timeout(SLOW_SAVE, &mut saving).await;
    if early_result == Ok(Ok(())) {
        return Ok(());
    }

    if let Ok(fleet) = service.fleet()
        && fleet.save_elsewhere(cluster).await
    {
        return Ok(());
    }

    match early_result {
        Ok(result) => result,
        Err(_) => saving.await,
    }
}

/// The error for a request for which the embedding application has no callback.
fn no_callback_message(behaviour: &str) -> String {
    format!(
        "this node is part of a program (process {}), which {behaviour}; use that program's own controls",
        std::process::id()
    )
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
        clock::age_of(info.last_seen)
    };
    member.seen_ago = Some(millis(since_seen));

    if let Some(probe) = info.last_probe {
        let since_probe = clock::age_of(probe.at);
        member.probed_ago = Some(millis(since_probe));
    } else {
        member.probed_ago = None;
    }

    if info.status != NodeStatus::Alive {
        let explanation = cluster.explain(&info.node_id);
        member.since_ago = explanation.map(|explanation| millis(explanation.member.since));
    }

    member
}

fn info(service: &Service) -> NodeDescription {
    let cluster = service.cluster();
    let shared = &service.shared;
    let local = cluster.local_node();
    let stats = cluster.stats();
    let config_file = shared.control.config_file.as_ref();

    NodeDescription {
        node_id: local.node_id.as_str().into(),
        cluster: service.cluster_name(),
        status: stats.status.as_str().into(),
        address: local.address.to_string(),
        zone: local.zone,
        tags: local.tags,
        view: plain(&cluster.view()),
        synced: cluster.is_synced(),
        lacks_state: service.is_missing_state().then_some(true),
        alive: stats.membership.alive_count,
        records: stats.gossip.counters.records_held,
        started: moment(local.join_time),
        certificate_end: stats.identity.not_after.map(moment),
        config: config_file.map(|path| path.display().to_string()),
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
    OrderLine::for_forget(&node).publish_author(cluster, who);
    Ok(EmptyAnswer {})
}

async fn join(cluster: &Cluster, addresses: &[String]) -> Result<JoinAnswer, Refusal> {
    let answered = cluster.join(addresses).await?;
    Ok(JoinAnswer { answered })
}

async fn leave(service: &Service) -> Result<EmptyAnswer, Refusal> {
    let Some(handler) = &service.shared.control.leave else {
        return Err(no_callback_message("leaves the cluster when it ends").into());
    };

    handler().await?;
    Ok(EmptyAnswer {})
}

async fn reload(service: &Service) -> Result<ReloadAnswer, Refusal> {
    let Some(handler) = &service.shared.control.reload else {
        return Err(no_callback_message("reads its configuration when it starts").into());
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

fn adopt_orders(cluster: &Cluster, from: &str) -> Result<AdoptedOrders, Refusal> {
    let node = NodeId::new(from)?;
    let count = cluster.adopt_orders(&node)?;
    Ok(AdoptedOrders { count })
}
