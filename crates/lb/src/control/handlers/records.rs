//! Handlers for the control requests that read, list and remove records.

use std::{collections::HashSet, io, mem::take};

use phalanx_node::{Cluster, internals::ClusterInternals};
use phalanx_proto::{
    Error,
    types::state::{StateType, SyncableState},
};
use serde_json::{Map, json};
use tokio::{sync::mpsc, task::spawn_blocking};

use crate::control::{
    Service,
    messages::{
        json::record_row,
        node_answers::{RecordRemoval, ScanEnd, TypeList, TypeRow},
        record_lines::LineBuffer,
        refusal::Refusal,
    },
    server::connection::{ControlClient, success},
};

/// A scan sends its lines once they have this many bytes, since each write wakes two threads.
const CHUNK_LEN_MIN: usize = 32 * 1024;
/// The number of chunks that are buffered for a slow client before the scan blocks.
const BUFFERED_CHUNKS_MAX: usize = 1;

/// Looks a type up by name, since the name alone does not say whether it is per-node or shared.
pub(super) fn type_by_name(cluster: &Cluster, name: &str) -> StateType {
    if let Some(declared) = cluster.declared_type(name) {
        return declared;
    }

    cluster.driver().stored_kind_of(name.into())
}

pub(super) fn types(service: &Service) -> TypeList {
    let is_state_missing = service.is_missing_state();

    let mut types = Vec::new();
    for (state_type, records) in service.cluster().state_types() {
        types.push(TypeRow {
            state_type: state_type.as_str().into(),
            per_node: state_type.is_per_node(),
            records,
            rest: Map::new(),
        });
    }

    TypeList {
        types,
        lacks_state: is_state_missing,
    }
}

pub(super) fn remove(
    service: &Service,
    state_type: &str,
    key: String,
) -> Result<RecordRemoval, Refusal> {
    let cluster = service.cluster();
    let removed = cluster.remove(type_by_name(cluster, state_type), key)?;
    if removed.is_none() && !cluster.is_running() {
        return Err(Error::NotRunning.into());
    }

    Ok(RecordRemoval {
        removed: removed.as_ref().map(record_row),
        current: service.is_current(),
    })
}

/// Streams at most `limit` records; the last line says whether there are more.
pub(super) async fn get(
    service: &Service,
    state_type: &str,
    key: Option<String>,
    limit: usize,
    client: &mut ControlClient,
) -> io::Result<()> {
    let state_type = type_by_name(service.cluster(), state_type);
    if let Some(key) = key {
        let lines = lines_under_key(service, &state_type, &key, limit);
        return client.send_lines(&lines.bytes).await;
    }

    let listing = Listing {
        state_type,
        limit,
        is_listed: |_: &SyncableState| true,
        push_line: LineBuffer::push_record,
    };
    scan(service, listing, client).await
}

/// The whole answer about one key. It has one record, or one for each node, so no scan is needed.
fn lines_under_key(
    service: &Service,
    state_type: &StateType,
    key: &str,
    limit: usize,
) -> LineBuffer {
    let per_node = state_type.is_per_node();
    let is_state_missing = service.is_missing_state();
    let records = service.cluster().driver().records_under(state_type, key);

    // A shared type's only record is no list that a limit could shorten.
    let limit = if per_node { limit } else { usize::MAX };

    let mut lines = LineBuffer::default();
    for record in records.iter().take(limit) {
        lines.push_record(record);
    }

    let may_be_saved = is_state_missing && service.saved_state_age().is_some();
    let end = ScanEnd {
        count: records.len().min(limit),
        more: records.len() > limit,
        per_node,
        lacks_state: may_be_saved || (is_state_missing && (per_node || records.is_empty())),
    };
    lines.push(&success(json!(end)));
    lines
}

pub(super) async fn keys(
    service: &Service,
    state_type: &str,
    prefix: String,
    limit: usize,
    client: &mut ControlClient,
) -> io::Result<()> {
    let mut sent_keys = HashSet::new(); // a per-node type repeats a key for each node
    let is_listed = move |record: &SyncableState| {
        record.key.starts_with(&prefix) && sent_keys.insert(record.key.clone())
    };

    let listing = Listing {
        state_type: type_by_name(service.cluster(), state_type),
        limit,
        is_listed,
        push_line: LineBuffer::push_key,
    };
    scan(service, listing, client).await
}

/// The records that a scan sends, and the form of their lines.
struct Listing<F> {
    state_type: StateType,
    limit: usize,
    is_listed: F,
    push_line: fn(&mut LineBuffer, &SyncableState),
}

/// Scans a table on a blocking thread, since it may be large, and sends the lines.
async fn scan(
    service: &Service,
    listing: Listing<impl FnMut(&SyncableState) -> bool + Send + 'static>,
    client: &mut ControlClient,
) -> io::Result<()> {
    let (sender, mut chunks) = mpsc::channel(BUFFERED_CHUNKS_MAX);
    let per_node = listing.state_type.is_per_node();

    // Read before the scan, since the first sync may end during it.
    let is_state_missing = service.is_missing_state();
    let cluster = service.cluster().clone();
    let task = spawn_blocking(move || queue_lines(&cluster, listing, &sender));

    while let Some(chunk) = chunks.recv().await {
        client.send_lines(&chunk).await?;
    }

    let (count, has_more) = task.await?;
    let end = ScanEnd {
        count,
        more: has_more,
        per_node,
        lacks_state: is_state_missing,
    };
    client.send(&success(json!(end))).await
}

/// Queues the lines of a listing. Returns their number, and whether the scan was cut short, by the
/// limit or because the client has disconnected.
fn queue_lines(
    cluster: &Cluster,
    listing: Listing<impl FnMut(&SyncableState) -> bool>,
    sender: &mpsc::Sender<Vec<u8>>,
) -> (usize, bool) {
    let all_records = cluster.records(&listing.state_type);
    let mut records = all_records.filter(listing.is_listed).fuse();
    let mut count = 0;
    let mut lines = LineBuffer::default();

    for record in records.by_ref().take(listing.limit) {
        (listing.push_line)(&mut lines, &record);
        count += 1;

        let is_chunk_full = lines.bytes.len() >= CHUNK_LEN_MIN;
        if is_chunk_full && sender.blocking_send(take(&mut lines.bytes)).is_err() {
            return (count, true);
        }
    }

    let is_disconnected = sender.blocking_send(lines.bytes).is_err();
    (count, is_disconnected || records.next().is_some())
}
