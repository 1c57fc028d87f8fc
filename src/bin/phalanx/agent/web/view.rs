//! The live view's routes and its stream of server-sent events. Data from peers is sent as JSON,
//! never as markup.

use std::{collections::BTreeMap, future::poll_fn, pin::Pin, sync::Arc, time::Duration};

use futures_core::Stream as _;
use hyper::{StatusCode, Uri, body::Bytes};
use phalanx::{
    Cluster, ClusterEvent, EventData, EventKind, EventStream, NodeId, NodeInfo, NodeStatus,
    lb::BackendState, state::SyncableState,
};
use phalanx_node::util::{clock::age_of, task::boxed};
use phalanx_proto::types::built_in::BuiltIn;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch},
    task::spawn_blocking,
    time::{MissedTickBehavior, interval, sleep},
};

use crate::{
    agent::{
        Service,
        web::{
            pools,
            response::{Content, HttpAnswer, plain},
        },
    },
    client::{
        json::{millis, moment, of_value},
        protocol::{
            BalancerList, EventDetail, EventRow, EventSubject, LimitList, OrderSigner, SummaryLevel,
        },
    },
};

/// The maximum number of concurrent streams. Each makes the node copy every record change.
const STREAMS_MAX: usize = 16;
/// Messages buffered per stream. One message can list every node.
const BUFFERED_MESSAGES_MAX: usize = 2;
/// The longest delay before a status change is sent.
const TICK_INTERVAL: Duration = Duration::from_millis(250);
/// Ticks between periodic snapshots, for each `NODES_PER_SNAPSHOT_STEP` nodes.
const TICKS_PER_SNAPSHOT: usize = 4;
const NODES_PER_SNAPSHOT_STEP: usize = 250;
/// Keeps the interval between snapshots below the 10 s after which a stream counts as stalled.
const TICKS_PER_SNAPSHOT_MAX: usize = 20;
/// Record changes sent between two snapshots. Further ones are only counted.
const CHANGES_MAX: usize = 40;
/// The maximum number of records that the page displays of one table.
const RECORDS_MAX: usize = 200;
/// The maximum number of characters that the page displays of one value.
const VALUE_LEN_MAX: usize = 300;
/// The maximum number of nodes per snapshot that get the cause and age of their status.
const EXPLAINED_NODES_MAX: usize = 50;
/// The interval at which the backends are sent, for each `NODES_PER_BACKENDS_STEP` nodes. It grows
/// with the cluster, because every node is queried.
const BACKENDS_INTERVAL: Duration = Duration::from_secs(1);
const NODES_PER_BACKENDS_STEP: usize = 100;
/// The maximum number of balancers sent with the backends.
const BALANCERS_MAX: usize = 500;
/// The maximum number of rate limit rules sent with a snapshot.
const RULES_MAX: usize = 200;
/// The maximum number of words in the page's filter. Each costs a search of all backends.
const FILTER_WORDS_MAX: usize = 16;
/// The number of hexadecimal digits after a `%` in a query.
const ESCAPE_DIGITS: usize = 2;

/// The page's modules, by path.
const SCRIPTS: [(&str, &str); 14] = [
    ("/app.js", include_str!("page/app.js")),
    ("/backends.js", include_str!("page/backends.js")),
    ("/balancers.js", include_str!("page/balancers.js")),
    ("/banner.js", include_str!("page/banner.js")),
    ("/dom.js", include_str!("page/dom.js")),
    ("/events.js", include_str!("page/events.js")),
    ("/filter.js", include_str!("page/filter.js")),
    ("/format.js", include_str!("page/format.js")),
    ("/grid.js", include_str!("page/grid.js")),
    ("/latency.js", include_str!("page/latency.js")),
    ("/limits.js", include_str!("page/limits.js")),
    ("/nodes.js", include_str!("page/nodes.js")),
    ("/ring.js", include_str!("page/ring.js")),
    ("/state.js", include_str!("page/state.js")),
];

/// The live view's concurrency limits.
#[derive(Clone)]
pub(super) struct LiveView {
    stream_permits: Arc<Semaphore>,
    /// Limits full table scans.
    scan_permits: Arc<Semaphore>,
}

impl LiveView {
    #[expect(
        clippy::unnecessary_wraps,
        reason = "without the feature there is none"
    )]
    pub(super) fn new() -> Result<Self, String> {
        Ok(Self {
            stream_permits: Arc::new(Semaphore::new(STREAMS_MAX)),
            scan_permits: Arc::new(Semaphore::new(1)),
        })
    }

    /// Routes a request. Returns `None` for an unknown path.
    pub(super) async fn answer(
        &self,
        uri: &Uri,
        service: &Service,
        progress: watch::Sender<()>,
    ) -> Option<HttpAnswer> {
        let query = uri.query().unwrap_or_default();
        let answer = match uri.path() {
            "/" => HttpAnswer::ok("text/html; charset=utf-8", include_str!("page/index.html")),
            "/style.css" => {
                HttpAnswer::ok("text/css; charset=utf-8", include_str!("page/style.css"))
            }
            "/icon.svg" => HttpAnswer::ok("image/svg+xml", include_str!("page/icon.svg")),
            "/state" => {
                let permit = Arc::clone(&self.scan_permits).acquire_owned().await.ok();
                table_answer(service, query, permit).await
            }
            "/explain" => explain(service, query),
            "/live" => self.open_stream(service, query, progress),
            path => {
                let (_, script) = SCRIPTS
                    .into_iter()
                    .find(|(script_path, _)| *script_path == path)?;
                HttpAnswer::ok("text/javascript; charset=utf-8", script)
            }
        };
        Some(answer)
    }

    fn open_stream(
        &self,
        service: &Service,
        query: &str,
        progress: watch::Sender<()>,
    ) -> HttpAnswer {
        let Ok(permit) = Arc::clone(&self.stream_permits).try_acquire_owned() else {
            let text = format!("{STREAMS_MAX} pages are already connected; close one.\n");
            return plain(StatusCode::SERVICE_UNAVAILABLE, &text);
        };

        let filter = query_field(query, "find").to_lowercase();
        let words = filter
            .split_whitespace()
            .take(FILTER_WORDS_MAX)
            .map(str::to_owned)
            .collect();
        let chunks = spawn_stream(service.clone(), words, permit);

        HttpAnswer {
            status: StatusCode::OK,
            content_type: "text/event-stream",
            content: Content::Live { chunks, progress },
        }
    }
}

/// Explains the status of the node that the query names.
fn explain(service: &Service, query: &str) -> HttpAnswer {
    let node = NodeId::new(query_field(query, "node")).ok();
    let explanation = node.and_then(|node| service.cluster.explain(&node));
    let text = explanation.map(|explanation| explanation.to_string());
    HttpAnswer::ok("application/json", json!({ "text": text }).to_string())
}

/// Streams events until the page disconnects or the agent stops. Backends that match `words` are
/// sent first.
fn spawn_stream(
    service: Service,
    words: Vec<String>,
    permit: OwnedSemaphorePermit,
) -> mpsc::Receiver<Bytes> {
    let (chunks, receiver) = mpsc::channel(BUFFERED_MESSAGES_MAX);
    tokio::spawn(boxed(async move {
        let stream = PageStream {
            chunks: chunks.clone(),
            change_count: 0,
            omitted_count: 0,
        };
        tokio::select! {
            _ = stream.run(&service) => {}
            _ = send_backends(&chunks, &service, &words) => {}
            () = chunks.closed() => {}
            () = service.stopped() => {}
        }
        drop(permit);
    }));
    receiver
}

/// The page has disconnected, or the node's events have ended.
struct StreamEnded;

/// Sends the backends and the balancers periodically. Runs separately from the snapshots, because
/// it waits for other nodes.
async fn send_backends(
    chunks: &mpsc::Sender<Bytes>,
    service: &Service,
    words: &[String],
) -> Result<(), StreamEnded> {
    loop {
        // Requested together, both lists are built from one query of the nodes.
        let (backend_list, balancer_list) =
            tokio::join!(service.control.backends(), service.control.balancers());
        send(chunks, "backends", &pools::message(backend_list, words)).await?;
        send(chunks, "balancers", &balancers_message(balancer_list)).await?;

        let node_count = service.cluster.cluster_size();
        let steps = u32::try_from(1 + node_count / NODES_PER_BACKENDS_STEP).unwrap_or(u32::MAX);
        sleep(BACKENDS_INTERVAL * steps).await;
    }
}

/// The first balancers, with counts that cover all of them. The list begins with those that have
/// problems.
fn balancers_message(mut list: BalancerList) -> Value {
    let count = list.balancers.len();
    let departed = list.balancers.iter().filter(|row| row.departed).count();
    let ok_count = list
        .balancers
        .iter()
        .filter(|row| row.level == SummaryLevel::Ok && !row.departed)
        .count();

    list.balancers.truncate(BALANCERS_MAX);
    json!({ "balancers": list.balancers, "count": count, "ok": ok_count, "departed": departed })
}

struct PageStream {
    chunks: mpsc::Sender<Bytes>,
    /// The number of record changes since the last snapshot.
    change_count: usize,
    /// The number of those changes that were not sent.
    omitted_count: usize,
}

impl PageStream {
    /// Runs until the page disconnects.
    async fn run(mut self, service: &Service) -> Result<(), StreamEnded> {
        let mut events = service.cluster.events();
        let mut ticks = interval(TICK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        let mut ticks_waited = 0;
        let mut ticks_to_skip = 0;
        let mut history_position = 0;
        loop {
            tokio::select! {
                event = next_event(&mut events) => {
                    let event = event.ok_or(StreamEnded)?;
                    match event.kind {
                        EventKind::StateChanged => self.send_change(&event).await?,
                        _ => ticks_waited = ticks_to_skip, // send a snapshot at the next tick
                    }
                }
                _ = ticks.tick() => {
                    history_position = self.send_history(service, history_position).await?;

                    ticks_waited += 1;
                    if ticks_waited > ticks_to_skip {
                        let node_count = self.send_snapshot(service).await?;
                        ticks_waited = 0;
                        ticks_to_skip = ticks_per_snapshot(node_count) - 1;
                    }
                }
            }
        }
    }

    /// Sends the node and backend events from `position` on, and returns the next position. They
    /// come from the history, which includes the events from before the page was opened.
    async fn send_history(&self, service: &Service, position: usize) -> Result<usize, StreamEnded> {
        let (next_position, events) = service.control.events_from(position);
        if next_position != position {
            let messages = events.iter().map(event_message).collect();
            send(&self.chunks, "events", &messages).await?;
        }
        Ok(next_position)
    }

    /// Sends a snapshot of the cluster and its rate limits, and returns the number of nodes.
    async fn send_snapshot(&mut self, service: &Service) -> Result<usize, StreamEnded> {
        let nodes = service.cluster.all_nodes();
        let snapshot = snapshot(service, &nodes);

        self.send_omitted_count().await?;
        send(&self.chunks, "view", &snapshot).await?;
        send(&self.chunks, "limits", &limits_message(service)).await?;
        Ok(nodes.len())
    }

    async fn send_change(&mut self, event: &ClusterEvent) -> Result<(), StreamEnded> {
        let EventData::State { record, removed } = &event.data else {
            return Ok(());
        };

        self.change_count += 1;
        if self.change_count > CHANGES_MAX {
            self.omitted_count += 1;
            return Ok(());
        }

        let SyncableState {
            state_type,
            key,
            source_node,
            ..
        } = &**record;
        let verb = if *removed { "removed" } else { "wrote" };
        let shown_key = if is_private(state_type.as_str()) {
            "record"
        } else {
            key
        };
        let message = json!({
            "kind": event.kind.as_str(),
            "timestamp": moment(event.timestamp),
            "text": format!("{source_node} {verb} {state_type} {shown_key}"),
            "node_id": event.node_id.as_ref().map(NodeId::as_str),
            "state_type": state_type.as_str(),
        });
        send(&self.chunks, "event", &message).await
    }

    /// Reports the changes that were not sent, and resets both counts for the next snapshot.
    async fn send_omitted_count(&mut self) -> Result<(), StreamEnded> {
        self.change_count = 0;
        let count = std::mem::take(&mut self.omitted_count);
        if count == 0 {
            return Ok(());
        }

        send(&self.chunks, "left-out", &json!({ "changes": count })).await
    }
}

fn ticks_per_snapshot(node_count: usize) -> usize {
    let steps = 1 + node_count / NODES_PER_SNAPSHOT_STEP;
    (TICKS_PER_SNAPSHOT * steps).min(TICKS_PER_SNAPSHOT_MAX)
}

async fn send(chunks: &mpsc::Sender<Bytes>, name: &str, data: &Value) -> Result<(), StreamEnded> {
    let chunk = format!("event: {name}\ndata: {data}\n\n");
    chunks.send(chunk.into()).await.map_err(|_| StreamEnded)
}

/// The fields of an event that the page uses.
#[derive(Default, Serialize)]
struct EventMessage<'a> {
    kind: &'a str,
    timestamp: &'a str,
    text: &'a str,
    node_id: Option<&'a NodeId>,
    /// The cause of a member's status.
    detail: Option<&'a str>,
    zone: Option<&'a str>,
    state: Option<BackendState>,
    level: Option<SummaryLevel>,
    what: Option<&'a str>,
    who: Option<&'a str>,
    why: Option<&'a str>,
    signer: Option<&'a OrderSigner>,
}

fn event_message(event: &EventRow) -> Value {
    let mut message = EventMessage {
        kind: &event.kind,
        timestamp: &event.timestamp,
        text: &event.text,
        ..EventMessage::default()
    };

    match &event.detail {
        EventDetail::Cluster { node_id, data, .. } => {
            message.node_id = node_id.as_ref();
            match data {
                EventSubject::Member { cause, .. } => message.detail = Some(cause.as_str()),
                EventSubject::Zone { zone, .. } => message.zone = zone.as_deref(),
                _ => {}
            }
        }
        EventDetail::Backend { kept: true, .. } => message.level = Some(SummaryLevel::Bad),
        EventDetail::Backend {
            is_new: false,
            state,
            ..
        } => message.state = Some(*state),
        EventDetail::Balancer { level, .. }
        | EventDetail::BackendAtNode { level, .. }
        | EventDetail::Route { level, .. } => message.level = Some(*level),
        EventDetail::Order {
            what: label,
            who,
            why: reason,
            node_id,
            signer,
            ..
        } => {
            message.what = Some(label.as_str());
            message.who = Some(who.as_str());
            message.why = Some(reason.as_str());
            message.node_id = node_id.as_ref();
            message.signer = signer.as_ref();
        }
        _ => {}
    }

    json!(message)
}

async fn next_event(events: &mut EventStream) -> Option<ClusterEvent> {
    poll_fn(|context| Pin::new(&mut *events).poll_next(context)).await
}

/// A snapshot of the cluster.
fn snapshot(service: &Service, nodes: &BTreeMap<NodeId, NodeInfo>) -> Value {
    let cluster = &service.cluster;
    let local_id = cluster.node_id();
    let stats = cluster.stats();

    let types: Vec<_> = cluster
        .state_types()
        .into_iter()
        .map(|(state_type, records)| json!({ "name": state_type.as_str(), "records": records }))
        .collect();

    let zones = stats.membership.zones.iter();
    let lost_zones: Vec<_> = zones
        .filter(|(_, zone)| zone.unreachable)
        .map(|(name, _)| name)
        .collect();

    json!({
        "cluster": service.control.cluster_name(),
        "node_id": local_id.as_str(),
        "status": stats.status.as_str(),
        "summary": service.control.summary(),
        "interval_ms": TICK_INTERVAL.as_millis() * ticks_per_snapshot(nodes.len()) as u128,
        "nodes": node_rows(service, nodes),
        "lost_zones": lost_zones,
        "latencies": service.control.latencies(),
        "types": types,
    })
}

fn node_rows(service: &Service, nodes: &BTreeMap<NodeId, NodeInfo>) -> Vec<Value> {
    let local_id = service.cluster.node_id();
    let mut explained_count = 0;
    let mut rows = Vec::new();

    for (id, node) in nodes {
        let is_self = *id == local_id;
        let needs_explanation = node.status != NodeStatus::Alive && !is_self;
        let member = if needs_explanation && explained_count < EXPLAINED_NODES_MAX {
            explained_count += 1;
            let explanation = service.cluster.explain(id);
            explanation.map(|explanation| explanation.member)
        } else {
            None
        };
        let probe_age = node.last_probe.map(|probe| age_of(probe.at));

        rows.push(json!({
            "node_id": id.as_str(),
            "is_self": is_self,
            "status": node.status.as_str(),
            "zone": node.zone,
            "address": node.address.to_string(),
            "rtt_ms": node.rtt.map(millis),
            "heard_ms": millis(age_of(node.last_seen)),
            "probe": node.last_probe.map(|probe| probe.outcome),
            "probed_ms": probe_age.map(millis),
            "since_ms": member.as_ref().map(|member| millis(member.since)),
            "why": member.map(|member| member.cause),
        }));
    }
    rows
}

#[derive(Serialize)]
struct LimitsMessage {
    #[serde(flatten)]
    list: LimitList,
    count: usize,
}

/// The first rules of rate limits, and the keys that are being denied.
fn limits_message(service: &Service) -> Value {
    let mut list = service.control.limits();
    let count = list.rules.len();
    list.rules.truncate(RULES_MAX);
    json!(LimitsMessage { list, count })
}

/// The first records of a type whose keys contain the filter. The scan holds `permit` even if the
/// client disconnects.
async fn table_answer(
    service: &Service,
    query: &str,
    permit: Option<OwnedSemaphorePermit>,
) -> HttpAnswer {
    let type_name = query_field(query, "type");
    if is_private(&type_name) {
        let table = json!({ "records": [], "more": false, "is_private": true });
        return HttpAnswer::ok("application/json", table.to_string());
    }

    let filter = query_field(query, "filter");
    let cluster = service.cluster.clone();

    // The table may be large.
    let scan = spawn_blocking(move || {
        let _permit = permit;
        scan_table(&cluster, &type_name, &filter)
    });
    match scan.await {
        Ok(table) => HttpAnswer::ok("application/json", table.to_string()),
        Err(_) => plain(StatusCode::SERVICE_UNAVAILABLE, "The agent is ending.\n"),
    }
}

/// Whether a type has the data of programs or their clients, such as sessions. Every user of the
/// host can open the live view, so it only counts those records.
fn is_private(type_name: &str) -> bool {
    matches!(
        BuiltIn::from_name(type_name),
        None | Some(BuiltIn::Conntrack | BuiltIn::Counter | BuiltIn::StickTable)
    )
}

fn scan_table(cluster: &Cluster, type_name: &str, filter: &str) -> Value {
    let state_type = cluster
        .state_types()
        .into_keys()
        .find(|state_type| state_type.as_str() == type_name);

    let mut records: BTreeMap<(String, NodeId), SyncableState> = BTreeMap::new();
    let mut has_more = false;
    if let Some(state_type) = state_type {
        cluster.for_each(&state_type, |record| {
            if record.key.contains(filter) {
                records.insert((record.key.clone(), record.source_node.clone()), record);
            }
            // Only the records with the lowest keys are retained, which bounds the memory.
            if records.len() > RECORDS_MAX {
                records.pop_last();
                has_more = true;
            }
        });
    }

    let rows: Vec<_> = records.values().map(record_row).collect();
    json!({ "records": rows, "more": has_more })
}

fn record_row(record: &SyncableState) -> Value {
    let value = match of_value(&record.value) {
        Value::String(text) => text,
        other => other.to_string(),
    };

    let is_long = value.chars().nth(VALUE_LEN_MAX).is_some();
    let mut truncated: String = value.chars().take(VALUE_LEN_MAX).collect();
    if is_long {
        truncated.push('…');
    }

    json!({
        "key": record.key,
        "source": record.source_node.as_str(),
        "value": truncated,
        "age_ms": millis(age_of(record.timestamp)),
    })
}

/// Decodes a field of a URL-encoded query.
fn query_field(query: &str, name: &str) -> String {
    let value = query
        .split('&')
        .find_map(|field| field.strip_prefix(name)?.strip_prefix('='));
    let value = value.unwrap_or_default().replace('+', " ");

    let mut bytes = Vec::new();
    let mut rest = value.as_str();
    while let Some((literal, encoded)) = rest.split_once('%') {
        bytes.extend_from_slice(literal.as_bytes());
        if let Some(byte) = leading_hex_byte(encoded) {
            bytes.push(byte);
            rest = &encoded[ESCAPE_DIGITS..];
        } else {
            bytes.push(b'%');
            rest = encoded;
        }
    }

    bytes.extend_from_slice(rest.as_bytes());
    String::from_utf8_lossy(&bytes).into_owned()
}

fn leading_hex_byte(text: &str) -> Option<u8> {
    let digits = text.get(..ESCAPE_DIGITS)?;
    u8::from_str_radix(digits, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_is_read_as_browsers_write_it() {
        let query = "type=drain%2Fx&filter=a+%C3%A9%25%";
        assert_eq!(query_field(query, "type"), "drain/x");
        assert_eq!(query_field(query, "filter"), "a é%%");
        assert_eq!(query_field(query, "none"), "");
    }
}
