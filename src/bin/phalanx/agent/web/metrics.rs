//! The Prometheus endpoint.

use std::time::Duration;

use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use phalanx::metrics::{BYTES, SECONDS};
use tokio::time::sleep;

use crate::agent::{
    Service,
    web::{gauges, response::HttpAnswer},
};

pub(super) const PATH: &str = "/metrics";
/// Interval at which samples are folded into buckets, so that they do not pile up between scrapes.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// The recorder of this process.
#[derive(Clone)]
pub(super) struct Exporter(PrometheusHandle);

impl Exporter {
    /// Installs the global recorder.
    pub(super) fn install() -> Result<Self, String> {
        let seconds = Matcher::Suffix("_seconds".into());
        let bytes = Matcher::Suffix("_bytes".into());

        PrometheusBuilder::new()
            .set_buckets_for_metric(seconds, &SECONDS)
            .and_then(|builder| builder.set_buckets_for_metric(bytes, &BYTES))
            .and_then(PrometheusBuilder::install_recorder)
            .map(Self)
            .map_err(|error| format!("cannot install the metrics recorder: {error}"))
    }

    /// Runs the recorder's upkeep until shutdown.
    pub(super) async fn run_upkeep(&self, service: &Service) {
        loop {
            tokio::select! {
                () = sleep(UPKEEP_INTERVAL) => self.0.run_upkeep(),
                () = service.stopped() => return,
            }
        }
    }

    pub(super) fn page(&self, service: &Service) -> HttpAnswer {
        service.cluster.report_metrics();

        let mut page = self.0.render();
        page.push_str(&gauges::render(service));
        HttpAnswer::ok("text/plain; version=0.0.4; charset=utf-8", page)
    }
}
