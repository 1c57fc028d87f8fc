//! Replication latency of recent changes, per writer. Depends on the wall clocks of writer and reader.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Mutex,
    time::Duration,
};

use serde_json::Map;

use super::{Service, json::millis, node_answers::LatencyRow};
use crate::{ClusterEvent, Error, EventData, EventKind, NodeId, util::sync::lock};

/// Samples kept, across all writers.
const CHANGES_MAX: usize = 5_000;
/// Timeout of one wait for the initial sync, which is then retried.
const POLL: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Latencies(Mutex<VecDeque<(NodeId, Duration)>>);

/// Measures until the socket closes.
pub(super) async fn measure(service: &Service) {
    let begun = async {
        // Records from the initial sync are old, and would distort the figures.
        while let Err(Error::Timeout { .. }) = service.cluster().wait_synced(POLL).await {}
        let latencies = service.shared.latencies.clone();
        let me = service.cluster().node_id();
        service.cluster().subscribe(move |event| latencies.note(event, &me))
    };
    let subscription = tokio::select! {
        subscription = begun => subscription,
        () = service.stopped() => return,
    };
    service.stopped().await;
    subscription.unsubscribe();
}

impl Latencies {
    fn note(&self, event: &ClusterEvent, me: &NodeId) {
        let EventData::State { record, removed: false } = &event.data else { return };
        if event.kind != EventKind::StateChanged || record.source_node == *me {
            return;
        }
        // Zero if the writer's clock is ahead.
        let took = event.timestamp.duration_since(record.timestamp).unwrap_or_default();
        let mut last = lock(&self.0);
        if last.len() == CHANGES_MAX {
            last.pop_front();
        }
        last.push_back((record.source_node.clone(), took));
    }

    /// Each writer's sample count, median and 99th percentile.
    pub(super) fn rows(&self) -> Vec<LatencyRow> {
        let mut writers: BTreeMap<NodeId, Vec<Duration>> = BTreeMap::new();
        for (writer, took) in lock(&self.0).iter() {
            writers.entry(writer.clone()).or_default().push(*took);
        }
        writers.into_iter().map(|(writer, spans)| row(&writer, spans)).collect()
    }
}

fn row(writer: &NodeId, mut spans: Vec<Duration>) -> LatencyRow {
    spans.sort_unstable();
    let percentile = |percent: usize| millis(spans[(spans.len() * percent).div_ceil(100) - 1]);
    LatencyRow {
        node_id: writer.as_str().into(),
        changes: spans.len(),
        median: Some(percentile(50)),
        p99: Some(percentile(99)),
        rest: Map::new(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn median_and_p99_are_reported_per_writer() {
        let latencies = Latencies::default();
        let name = |name| NodeId::new(name).unwrap();
        let mut last = latencies.0.lock().unwrap();
        last.extend((1..=200).rev().map(|ms| (name("b"), Duration::from_millis(ms))));
        last.push_back((name("a"), Duration::from_millis(7)));
        drop(last);
        let row = json!(latencies.rows());
        assert_eq!(row[0], json!({ "node_id": "a", "changes": 1, "median": 7, "p99": 7 }));
        assert_eq!(row[1], json!({ "node_id": "b", "changes": 200, "median": 100, "p99": 198 }));
    }
}
