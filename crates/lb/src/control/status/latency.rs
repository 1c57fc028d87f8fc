//! Replication latency of recent changes, per writer. Depends on the wall clocks of writer and
//! reader.

use std::time::Duration;

use phalanx_node::internals::ClusterInternals;
use phalanx_proto::{NodeId, util::small_map::SmallMap};
use serde_json::Map;

use crate::control::{
    Service,
    messages::{json::millis, node_answers::LatencyRow},
};

/// Measures until the socket closes.
pub(in crate::control) async fn measure(service: &Service) {
    service
        .cluster()
        .driver()
        .arrivals()
        .sample_until(service.stopped())
        .await;
}

/// Each writer's sample count, median and 99th percentile.
pub(in crate::control) fn rows(
    samples: impl IntoIterator<Item = (NodeId, Duration)>,
) -> Vec<LatencyRow> {
    let mut writers: SmallMap<NodeId, Vec<Duration>> = SmallMap::new();
    for (writer, latency) in samples {
        writers.entry(writer).or_default().push(latency);
    }

    writers
        .into_iter()
        .map(|(writer, latencies)| row(&writer, latencies))
        .collect()
}

fn row(writer: &NodeId, mut latencies: Vec<Duration>) -> LatencyRow {
    latencies.sort();

    // The nearest-rank method, whose ranks begin at 1.
    let count = latencies.len();
    let percentile = |percent: usize| {
        let rank = (count * percent).div_ceil(100);
        millis(latencies[rank - 1])
    };

    LatencyRow {
        node_id: writer.as_str().into(),
        changes: count,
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
        let sample = |name, ms| (NodeId::new(name).unwrap(), Duration::from_millis(ms));
        let mut samples: Vec<_> = (1..=200).rev().map(|ms| sample("b", ms)).collect();
        samples.push(sample("a", 7));

        let answer = json!(rows(samples));

        assert_eq!(
            answer[0],
            json!({ "node_id": "a", "changes": 1, "median": 7, "p99": 7 })
        );
        assert_eq!(
            answer[1],
            json!({ "node_id": "b", "changes": 200, "median": 100, "p99": 198 })
        );
    }
}
