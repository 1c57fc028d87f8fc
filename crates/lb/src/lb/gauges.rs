//! The gauges of a fleet's backends, pools and drains. An application passes them to its recorder,
//! and the agent writes them itself.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use metrics::{Label, describe_gauge, gauge};
use phalanx_proto::NodeId;

use super::{
    BackendState, BackendView, Fleet, HoldCause,
    drain::{DrainState, DrainView},
};

/// The maximum number of series of one gauge. Any peer can add pools and balancers, and Prometheus
/// stores each series once per node.
pub const SERIES_MAX: usize = 500;

/// A gauge whose series differ in at most one label.
pub struct FleetGauge {
    /// The metric's name.
    pub name: &'static str,
    /// The metric's description.
    pub description: &'static str,
    /// The label's name.
    pub label: Option<&'static str>,
    /// Each series' label value and number, the most important series first.
    pub samples: Vec<(String, u64)>,
    /// The labels of all its series, beside `node_id`. Only an application's gauges have any.
    common_labels: Vec<Label>,
}

impl FleetGauge {
    pub(super) fn single(name: &'static str, description: &'static str, value: usize) -> Self {
        Self {
            name,
            description,
            label: None,
            samples: vec![(String::new(), value as u64)],
            common_labels: Vec::new(),
        }
    }

    /// A gauge that is 1 while a condition holds, and otherwise 0.
    fn flag(name: &'static str, description: &'static str, is_set: bool) -> Self {
        Self::single(name, description, usize::from(is_set))
    }

    fn by_label(
        label: &'static str,
        name: &'static str,
        description: &'static str,
        samples: impl IntoIterator<Item = (impl ToString, usize)>,
    ) -> Self {
        let samples = samples
            .into_iter()
            .map(|(label_value, value)| (label_value.to_string(), value as u64))
            .collect();

        Self {
            name,
            description,
            label: Some(label),
            samples,
            common_labels: Vec::new(),
        }
    }
}

/// Reads all gauges from this node's replica.
#[must_use]
pub fn fleet_gauges(fleet: &Fleet) -> Vec<FleetGauge> {
    let mut gauges = vec![
        FleetGauge::flag(
            "phalanx_frozen",
            "1 while this node is frozen",
            fleet.is_frozen(),
        ),
        FleetGauge::flag(
            "phalanx_observing",
            "1 if this node only observes",
            fleet.is_observing(),
        ),
        FleetGauge::single(
            "phalanx_pools_empty",
            "Pools in which no backend takes requests",
            fleet.empty_pools().len(),
        ),
    ];

    gauges.extend(backend_gauges(&fleet.peek_all()));
    gauges.extend(pool_gauges(fleet.pool_sizes()));
    gauges.extend(drain_gauges(&fleet.drains().all()));
    gauges
}

fn backend_gauges(backends: &BTreeMap<String, BackendView>) -> [FleetGauge; 2] {
    use BackendState::{Broken, Disabled, Down, Drained, Draining, Ready};
    use HoldCause::{Address, Frozen, Health, Order, Removal};

    let states = [Ready, Draining, Drained, Disabled, Down, Broken].map(|state| {
        let count = backends.values().filter(|view| view.state == state).count();
        (state, count)
    });

    let holds: Vec<_> = backends
        .values()
        .filter_map(|view| view.held.as_ref())
        .collect();
    let causes = [Order, Removal, Health, Address, Frozen].map(|cause| {
        let count = holds.iter().filter(|hold| hold.cause == cause).count();
        (cause, count)
    });

    [
        FleetGauge::by_label(
            "state",
            "phalanx_backends",
            "Backends by their state at this node",
            states,
        ),
        FleetGauge::by_label(
            "cause",
            "phalanx_backends_held",
            "Backends on which this node does not follow the fleet, by cause",
            causes,
        ),
    ]
}

/// The gauges of pools, from each pool's numbers of backends and of ready backends.
#[must_use]
pub fn pool_gauges(sizes: BTreeMap<String, (usize, usize)>) -> [FleetGauge; 2] {
    // The pools with the smallest ready share come first, so that `SERIES_MAX` omits the pools
    // that need no alert.
    let mut pools: Vec<_> = sizes.into_iter().collect();
    pools.sort_by_key(|(_, (size, ready))| ready_per_mille(*ready, *size));

    let sizes = pools.iter().map(|(pool, (size, _))| (pool, *size));
    let ready = pools.iter().map(|(pool, (_, ready))| (pool, *ready));

    [
        FleetGauge::by_label("pool", "phalanx_pool_backends", "Backends in a pool", sizes),
        FleetGauge::by_label(
            "pool",
            "phalanx_pool_backends_ready",
            "Backends of a pool that take requests at this node",
            ready,
        ),
    ]
}

/// A pool's share of ready backends, in thousandths. An empty pool has `None`, which sorts first.
const fn ready_per_mille(ready: usize, size: usize) -> Option<usize> {
    const PER_MILLE: usize = 1_000;

    ready.saturating_mul(PER_MILLE).checked_div(size)
}

/// The gauge of the backends that an application's pools have ejected.
pub(super) fn ejected_backends_gauge(node: &NodeId, backends: &BTreeSet<String>) -> FleetGauge {
    let description = "1 for each backend that gets only trial requests at this balancer";
    let samples = backends.iter().map(|name| (name, 1));
    let common_labels = vec![
        Label::new("agent", node.to_string()),
        Label::new("cause", "failing"),
    ];

    FleetGauge {
        common_labels,
        ..FleetGauge::by_label("backend", "phalanx_backend_unused", description, samples)
    }
}

fn drain_gauges(drains: &BTreeMap<String, DrainView>) -> [FleetGauge; 2] {
    let answers = ["drained", "open", "unknown", "unconfirmed"]
        .map(|answer| (answer, count_drains(drains, answer)));
    let oldest = oldest_drain(drains);

    [
        FleetGauge::by_label(
            "answer",
            "phalanx_drains",
            "Drains in force, by the answer of all balancers together",
            answers,
        ),
        FleetGauge {
            name: "phalanx_drain_oldest_timestamp_seconds",
            description: "When the oldest drain in force was ordered",
            label: Some("backend"),
            samples: oldest.into_iter().collect(),
            common_labels: Vec::new(),
        },
    ]
}

/// The number of active drains that have this value of the label `answer`.
fn count_drains(drains: &BTreeMap<String, DrainView>, answer: &str) -> usize {
    active_drains(drains)
        .filter(|(_, drain)| answer_label(drain) == answer)
        .count()
}

fn active_drains(
    drains: &BTreeMap<String, DrainView>,
) -> impl Iterator<Item = (&String, &DrainView)> {
    drains.iter().filter(|(_, drain)| !drain.orders.is_empty())
}

/// The backend with the oldest order, and the time of that order in seconds since 1970.
fn oldest_drain(drains: &BTreeMap<String, DrainView>) -> Option<(String, u64)> {
    let orders = active_drains(drains).flat_map(|(name, drain)| {
        let order_times = drain.orders.iter().map(|order| order.given_at);
        order_times.map(move |ordered_at| (ordered_at, name))
    });
    // Among orders of the same time, the first name wins.
    let (ordered_at, name) = orders.min()?;

    let since_epoch = ordered_at
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    Some((name.clone(), since_epoch.as_secs()))
}

/// The value of the label `answer` for a drain.
fn answer_label(drain: &DrainView) -> &'static str {
    let has_unknown_progress = drain
        .waiting_for
        .iter()
        .filter_map(|node| drain.nodes.get(node))
        .any(|progress| progress.is_missing || progress.unknown.is_some());

    if !drain.unconfirmed.is_empty() {
        "unconfirmed"
    } else if has_unknown_progress {
        "unknown"
    } else if drain.state == DrainState::Drained {
        "drained"
    } else {
        "open"
    }
}

/// The series that an application's recorder received in the last report.
#[derive(Default)]
pub(super) struct RecordedSeries(BTreeSet<(&'static str, Vec<Label>)>);

impl RecordedSeries {
    /// Records the gauges. A recorder cannot remove a series, so a series that has ended gets NaN,
    /// for which no alert fires.
    pub(super) fn replace(&mut self, node: &NodeId, mut gauges: Vec<FleetGauge>) {
        let omitted = gauges
            .iter()
            .map(|gauge| gauge.samples.len().saturating_sub(SERIES_MAX))
            .sum();
        gauges.push(FleetGauge::single(
            "phalanx_series_omitted",
            "Series left out because a gauge has too many",
            omitted,
        ));

        let previous = std::mem::take(&mut self.0);
        for gauge in gauges {
            self.record(node, gauge);
        }

        for (name, labels) in previous.difference(&self.0) {
            gauge!(*name, labels.clone()).set(f64::NAN);
        }
    }

    fn record(&mut self, node: &NodeId, gauge: FleetGauge) {
        let name = gauge.name;
        describe_gauge!(name, gauge.description);

        for (label_value, value) in gauge.samples.into_iter().take(SERIES_MAX) {
            let mut labels = vec![Label::new("node_id", node.to_string())];
            labels.extend_from_slice(&gauge.common_labels);
            if let Some(label) = gauge.label {
                labels.push(Label::new(label, label_value));
            }

            #[expect(
                clippy::cast_precision_loss,
                reason = "counts and seconds are far below 2^52"
            )]
            gauge!(name, labels.clone()).set(value as f64);
            self.0.insert((name, labels));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_drain_counts_as_drained_only_if_every_node_has_confirmed() {
        let node = NodeId::new("b").unwrap();
        let mut drain = DrainView {
            state: DrainState::Drained,
            ..DrainView::default()
        };
        assert_eq!(answer_label(&drain), "drained");

        drain.unconfirmed.insert(node.clone());
        assert_eq!(answer_label(&drain), "unconfirmed");

        drain.unconfirmed.clear();
        drain.state = DrainState::Draining;
        drain.waiting_for.insert(node.clone());

        let cases = [
            (false, None, "open"),
            (true, None, "unknown"),
            (false, Some("it refuses"), "unknown"),
        ];
        for (is_missing, unknown, answer) in cases {
            let progress = json!({
                "done": false,
                "serves": true,
                "is_missing": is_missing,
                "unknown": unknown,
            });
            let progress = serde_json::from_value(progress).unwrap();
            drain.nodes.insert(node.clone(), progress);
            assert_eq!(answer_label(&drain), answer);
        }
    }
}
