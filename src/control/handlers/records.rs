//! Handlers for the control requests that read, list and remove records.

use std::{collections::BTreeSet, io, mem::take};

use serde_json::{Map, Value, json};
use tokio::{sync::mpsc, task::spawn_blocking};

use crate::{
    Cluster, Error, StateType, SyncableState,
    control::{
        Service,
        messages::{
            json::{millis, record_row},
            node_answers::{RecordRemoval, RecordRow, ScanEnd, TypeList, TypeRow},
            refusal::Refusal,
        },
        server::connection::{ControlClient, item, line, success},
    },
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

    let mut stored_types = cluster.state_types().into_keys();
    let stored = stored_types.find(|state_type| state_type.as_str() == name);
    stored.unwrap_or_else(|| name.into())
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
    if let Some(key) = &key
        && !state_type.is_per_node()
    {
        return get_shared(service, &state_type, key, client).await;
    }

    let to_line = move |record: SyncableState| {
        let is_match = key.as_ref().is_none_or(|key| record.key == *key);
        is_match.then(|| item(&row_with_age(&record)))
    };
    scan(service, state_type, limit, to_line, client).await
}

/// Sends the record of a shared type. A key has at most one, so no scan is needed.
async fn get_shared(
    service: &Service,
    state_type: &StateType,
    key: &str,
    client: &mut ControlClient,
) -> io::Result<()> {
    let is_state_missing = service.is_missing_state();
    let record = service.cluster().get(state_type, key);
    if let Some(record) = &record {
        client.send(&item(&row_with_age(record))).await?;
    }

    let end = ScanEnd {
        count: usize::from(record.is_some()),
        more: false,
        per_node: false,
        lacks_state: is_state_missing && record.is_none(),
    };
    client.send(&success(json!(end))).await
}

/// A record with its age, according to its writer's clock.
fn row_with_age(record: &SyncableState) -> RecordRow {
    let age = millis(record.timestamp.elapsed().unwrap_or_default());
    RecordRow {
        age: Some(age),
        ..record_row(record)
    }
}

pub(super) async fn keys(
    service: &Service,
    state_type: &str,
    prefix: String,
    limit: usize,
    client: &mut ControlClient,
) -> io::Result<()> {
    let mut sent_keys = BTreeSet::new(); // a per-node type repeats a key for each node
    let to_line = move |record: SyncableState| {
        if !record.key.starts_with(&prefix) {
            return None;
        }

        let is_new = sent_keys.insert(record.key.clone());
        is_new.then(|| item(&record.key))
    };

    let state_type = type_by_name(service.cluster(), state_type);
    scan(service, state_type, limit, to_line, client).await
}

/// Scans a table on a blocking thread, since it may be large, and sends the lines that `to_line`
/// returns.
async fn scan(
    service: &Service,
    state_type: StateType,
    limit: usize,
    to_line: impl FnMut(SyncableState) -> Option<Value> + Send + 'static,
    client: &mut ControlClient,
) -> io::Result<()> {
    let (sender, mut chunks) = mpsc::channel(BUFFERED_CHUNKS_MAX);
    let per_node = state_type.is_per_node();

    // Read before the scan, since the first sync may end during it.
    let is_state_missing = service.is_missing_state();
    let cluster = service.cluster().clone();
    let task = spawn_blocking(move || queue_lines(&cluster, &state_type, limit, to_line, &sender));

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

/// Queues the lines of at most `limit` records. Returns their number, and whether the scan was cut
/// short, by the limit or because the client has disconnected.
fn queue_lines(
    cluster: &Cluster,
    state_type: &StateType,
    limit: usize,
    to_line: impl FnMut(SyncableState) -> Option<Value>,
    sender: &mpsc::Sender<Vec<u8>>,
) -> (usize, bool) {
    let mut items = cluster.records(state_type).filter_map(to_line).fuse();
    let mut count = 0;
    let mut chunk = Vec::new();

    for item in items.by_ref().take(limit) {
        chunk.extend(line(&item));
        count += 1;
        if chunk.len() >= CHUNK_LEN_MIN && sender.blocking_send(take(&mut chunk)).is_err() {
            return (count, true);
        }
    }

    let is_disconnected = sender.blocking_send(chunk).is_err();
    (count, is_disconnected || items.next().is_some())
}
