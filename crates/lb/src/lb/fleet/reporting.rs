//! Passes an application's gauges of backends, pools, drains and limit rules to its metrics
//! recorder.

use std::sync::{Arc, Mutex};

use phalanx_node::{Cluster, internals::ClusterInternals, util::sync::lock};
use phalanx_proto::NodeId;

use super::Fleet;
use crate::lb::gauges::{self, FleetGauge, RecordedSeries};
use crate::lb::limits::rules;

impl Fleet {
    pub(super) fn register_gauges(&self, cluster: &Cluster) {
        let fleet = Arc::downgrade(&self.0);
        let node = cluster.node_id();
        let series = Mutex::new(RecordedSeries::default());

        cluster.driver().set_table_reporter("fleet", move || {
            // Locked first, so that the later of two reports cannot have older numbers.
            let mut series = lock(&series);
            let gauges = match fleet.upgrade() {
                Some(fleet) => Self(fleet).gauges(&node),
                None => Vec::new(),
            };
            series.replace(&node, gauges);
        });
    }

    fn gauges(&self, node: &NodeId) -> Vec<FleetGauge> {
        let mut gauges = gauges::fleet_gauges(self);

        let ejected = self.0.requests.backend_sets.ejected();
        gauges.push(gauges::ejected_backends_gauge(node, &ejected));

        let record_counts = self.0.driver().and_then(|driver| driver.record_counts());
        if let Some(record_counts) = record_counts {
            let rule_count = record_counts.get(&rules::TYPE).copied().unwrap_or(0);
            let gauge =
                FleetGauge::single("phalanx_limit_rules", "Rules of rate limits", rule_count);
            gauges.push(gauge);
        }

        gauges
    }
}
