//! Passes a program's gauges of backends, pools, drains and limit rules to its metrics recorder.

use std::sync::{Arc, Mutex};

use super::Fleet;
use crate::lb::gauges::{self, FleetGauge, RecordedSeries};
use crate::lb::limits::rules;
use crate::{Cluster, NodeId, util::sync::lock};

impl Fleet {
    pub(super) fn report_with(&self, cluster: &Cluster) {
        let fleet = Arc::downgrade(&self.0);
        let node = cluster.node_id();
        let series = Mutex::new(RecordedSeries::default());
        cluster.driver().on_report("fleet", move || {
            // Locked first, so that the later of two reports cannot carry older numbers.
            let mut series = lock(&series);
            series.replace(
                &node,
                fleet
                    .upgrade()
                    .map(|fleet| Self(fleet).gauges(&node))
                    .unwrap_or_default(),
            );
        });
    }

    fn gauges(&self, node: &NodeId) -> Vec<FleetGauge> {
        let mut gauges = gauges::of_fleet(self);
        gauges.push(gauges::of_set_aside(
            node,
            &self.0.requests.rosters.set_aside(),
        ));
        if let Some(types) = self.0.driver().and_then(|driver| driver.record_counts()) {
            let rules = types.get(&rules::TYPE).copied().unwrap_or(0);
            gauges.push(FleetGauge::single(
                "phalanx_limit_rules",
                "Rules of rate limits",
                rules,
            ));
        }
        gauges
    }
}
