//! Reports a node's metrics through the `metrics` facade.

mod report;
#[cfg(test)]
mod tests;

use std::time::Duration;

use metrics::{Histogram, SharedString, Unit, histogram};
use phalanx_proto::{
    NodeId,
    proto::{Sample, store::TypeSize},
    types::state::StateType,
};

pub(crate) use self::report::Reporter;

/// Buckets for the histograms in seconds, from a loopback round trip to the transfer of a large
/// store.
///
/// Needs the feature `metrics`.
pub const SECONDS: [f64; 16] = [
    0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
    10.0, 60.0,
];

/// Buckets for the histograms in bytes, from a push-pull without differences to one of a million
/// records.
///
/// Needs the feature `metrics`.
pub const BYTES: [f64; 8] = [
    256.0,
    1_024.0,
    4_096.0,
    16_384.0,
    65_536.0,
    1_048_576.0,
    16_777_216.0,
    268_435_456.0,
];

const PROBE_RTT: &str = "phalanx_probe_rtt_seconds";
const DISSEMINATION_LATENCY: &str = "phalanx_dissemination_latency_seconds";
const EXCHANGE_DURATION: &str = "phalanx_exchange_duration_seconds";
const EXCHANGE_SENT: &str = "phalanx_exchange_sent_bytes";
const EXCHANGE_RECEIVED: &str = "phalanx_exchange_received_bytes";
const APPLY_DURATION: &str = "phalanx_apply_duration_seconds";
const PROVIDER_APPLY_DURATION: &str = "phalanx_provider_apply_duration_seconds";
const HANDSHAKE_DURATION: &str = "phalanx_handshake_duration_seconds";

/// The name, unit and description of each histogram.
const HISTOGRAMS: [(&str, Unit, &str); 8] = [
    (
        PROBE_RTT,
        Unit::Seconds,
        "Round-trip time of pings on established connections",
    ),
    (
        DISSEMINATION_LATENCY,
        Unit::Seconds,
        "Age of a batch's newest record on arrival; includes clock skew",
    ),
    (
        EXCHANGE_DURATION,
        Unit::Seconds,
        "Duration of completed push-pulls",
    ),
    (
        EXCHANGE_SENT,
        Unit::Bytes,
        "Bytes sent per completed push-pull",
    ),
    (
        EXCHANGE_RECEIVED,
        Unit::Bytes,
        "Bytes received per completed push-pull",
    ),
    (
        APPLY_DURATION,
        Unit::Seconds,
        "Time to merge the records of one message or push-pull frame",
    ),
    (
        PROVIDER_APPLY_DURATION,
        Unit::Seconds,
        "Time a provider took to apply one batch",
    ),
    (
        HANDSHAKE_DURATION,
        Unit::Seconds,
        "Duration of handshakes, including hello and welcome",
    ),
];

/// Gauge values that `Stats` does not have.
#[derive(Default)]
pub(crate) struct GaugeValues {
    pub(crate) sizes: Vec<(StateType, TypeSize)>,
    /// The number of entries that each map cannot decode.
    pub(crate) unreadable: Vec<(StateType, usize)>,
    pub(crate) unsent_bytes: usize,
    pub(crate) store_size: usize,
    pub(crate) store_limit: usize,
    pub(crate) queues: Vec<QueueLength>,
    pub(crate) connections: usize,
    pub(crate) is_isolated: bool,
}

pub(crate) struct QueueLength {
    pub(crate) name: &'static str,
    pub(crate) length: usize,
    /// The greatest length in the last one to two minutes.
    pub(crate) peak_length: usize,
}

/// Handles of a running node's frequently written histograms.
pub(crate) struct Meter {
    node_id: SharedString,
    round_trip: Histogram,
    latency: Histogram,
    exchange_duration: Histogram,
    exchange_sent: Histogram,
    exchange_received: Histogram,
}

impl Meter {
    pub(crate) fn new(node_id: &NodeId) -> Self {
        let node_id = SharedString::from(node_id.to_string());
        let register = |name: &'static str| histogram!(name, "node_id" => node_id.clone());

        Self {
            round_trip: register(PROBE_RTT),
            latency: register(DISSEMINATION_LATENCY),
            exchange_duration: register(EXCHANGE_DURATION),
            exchange_sent: register(EXCHANGE_SENT),
            exchange_received: register(EXCHANGE_RECEIVED),
            node_id,
        }
    }

    pub(crate) fn record(&self, samples: &[Sample]) {
        for sample in samples {
            match *sample {
                Sample::RoundTrip(elapsed) => self.round_trip.record(elapsed),
                Sample::Spread(elapsed) => self.latency.record(elapsed),
                Sample::Exchange {
                    elapsed,
                    sent,
                    received,
                } => {
                    self.exchange_duration.record(elapsed);
                    self.exchange_sent.record(bytes_as_f64(sent));
                    self.exchange_received.record(bytes_as_f64(received));
                }
            }
        }
    }

    /// Records the duration of a merge. `path` says whether the records arrived in a message or in
    /// a push-pull.
    pub(crate) fn record_apply(&self, path: &'static str, elapsed: Duration) {
        histogram!(APPLY_DURATION, "node_id" => self.node_id.clone(), "way" => path)
            .record(elapsed);
    }

    pub(crate) fn record_handshake(
        &self,
        is_outbound: bool,
        result: &'static str,
        elapsed: Duration,
    ) {
        let direction = if is_outbound { "outbound" } else { "inbound" };
        let node_id = self.node_id.clone();

        let histogram = histogram!(
            HANDSHAKE_DURATION,
            "node_id" => node_id,
            "direction" => direction,
            "result" => result,
        );
        histogram.record(elapsed);
    }
}

/// Records the time a provider took to apply a batch.
pub(crate) fn record_provider_apply(node_id: &NodeId, state_type: &StateType, elapsed: Duration) {
    let node_id = node_id.to_string();
    let state_type = state_type.to_string();
    histogram!(PROVIDER_APPLY_DURATION, "node_id" => node_id, "type" => state_type).record(elapsed);
}

#[expect(
    clippy::cast_precision_loss,
    reason = "a histogram's value; exact up to 2^53"
)]
fn bytes_as_f64(count: usize) -> f64 {
    count as f64
}
