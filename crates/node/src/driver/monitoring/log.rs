//! Logs probes, cluster events and direct messages. Each gets a span, since span exporters drop
//! events outside of one. Callers hold no lock.

use std::time::Duration;

use phalanx_proto::{
    ClusterEvent, EventData, EventKind, NodeId, NodeInfo,
    proto::output::OrderDecision,
    types::{error::OneLine, node::ProbeOutcome, roles::ReviewedOrder, state::SyncableState},
};
use tracing::{Span, field::display};

const SECONDS_PER_MINUTE: u64 = 60;
const MINUTES_PER_HOUR: u64 = 60;
const MINUTES_PER_DAY: u64 = 24 * MINUTES_PER_HOUR;
const SECONDS_PER_HOUR: u64 = MINUTES_PER_HOUR * SECONDS_PER_MINUTE;

/// Logs a probe that has ended.
pub(in crate::driver) fn log_probe(
    node: &NodeId,
    peer: &NodeId,
    zone: Option<&str>,
    probe: u64,
    elapsed: Duration,
    outcome: ProbeOutcome,
) {
    let ms = elapsed.as_secs_f64() * 1_000.0;

    // The core reports a probe only at its end, so the span is short and `ms` has the duration.
    let span =
        tracing::debug_span!(target: "phalanx::membership", "probe", %node, %peer, zone, probe);
    let _entered = span.enter();
    tracing::debug!(
        target: "phalanx::membership",
        %node,
        %peer,
        zone,
        probe,
        ?outcome,
        ms,
        "a probe has ended"
    );
}

pub(in crate::driver) fn log_event(node: &NodeId, event: &ClusterEvent) {
    use EventKind::{ClusterHandedOver, ClusterStarted, ClusterStopped};

    // These events have their own, more detailed log lines.
    if matches!(
        event.kind,
        ClusterStarted | ClusterStopped | ClusterHandedOver
    ) {
        return;
    }

    let peer = event.node_id.as_ref().map(display);
    let zone = match &event.data {
        EventData::Member { info, .. } => info.zone.as_deref(),
        EventData::Zone { zone, .. } => zone.as_deref(),
        _ => None,
    };

    // The span is at `debug`, so that lines at `info` do not repeat its fields.
    let span = tracing::debug_span!(target: "phalanx::membership", "membership", %node, peer, zone);
    let _entered = span.enter();
    tracing::info!(
        target: "phalanx::membership",
        %node,
        peer,
        zone,
        event = %OneLine(event),
        "cluster event"
    );
}

pub(in crate::driver) fn warn_of_wrong_clock(
    node: &NodeId,
    peer: &NodeId,
    offset: Duration,
    is_ahead: bool,
) {
    let amount = describe_offset(offset);
    let direction = if is_ahead { "ahead of" } else { "behind" };
    let reason = format!("the clock of {peer} was {amount} {direction} that of {node}");

    tracing::warn!(
        target: "phalanx::driver::monitoring::log",
        %node,
        %peer,
        fault = reason,
        advice = "set the clock of the node that all others name, and do not restart it first",
        "the clocks of two nodes differ"
    );
}

/// Formats `offset` in the largest unit of which it contains at least two.
fn describe_offset(offset: Duration) -> String {
    let minutes = offset.as_secs() / SECONDS_PER_MINUTE;

    if minutes < 2 * MINUTES_PER_HOUR {
        format!("{minutes} minutes")
    } else if minutes < 2 * MINUTES_PER_DAY {
        format!("{} hours", divide_rounded(minutes, MINUTES_PER_HOUR))
    } else {
        format!("{} days", divide_rounded(minutes, MINUTES_PER_DAY))
    }
}

/// Divides, and rounds to the nearest integer.
fn divide_rounded(dividend: u64, divisor: u64) -> u64 {
    (dividend + divisor / 2) / divisor
}

pub(in crate::driver) fn log_order_decision(node: &NodeId, decision: &OrderDecision) {
    match decision {
        OrderDecision::Adopted(ReviewedOrder {
            state_type,
            key,
            writer,
            deleted,
            ..
        }) => {
            tracing::info!(
                target: "phalanx::driver::monitoring::log",
                %node,
                state_type,
                key = %OneLine(key),
                %writer,
                deleted,
                "an order was adopted"
            );
        }
        OrderDecision::Dropped(SyncableState {
            state_type,
            key,
            source_node: writer,
            ..
        }) => {
            tracing::warn!(
                target: "phalanx::driver::monitoring::log",
                %node,
                %state_type,
                key = %OneLine(key),
                %writer,
                advice = "its writer was revoked or had no grant; if you want the order, give it again at an operator",
                "an order without a valid signer was dropped"
            );
        }
        OrderDecision::Withheld(peer) => {
            tracing::warn!(
                target: "phalanx::driver::monitoring::log",
                %node,
                %peer,
                advice = "if this node stays unsynced, check its clock; then start an operator, and run `phalanx roles` \
                          there",
                "a peer holds orders that this node must refuse, and does not count for its sync"
            );
        }
    }
}

/// The span of a direct message, from sending to the reply.
pub(in crate::driver) fn message_span(node: &NodeId, peer: &NodeInfo) -> Span {
    let zone = peer.zone.as_deref();
    let peer = &peer.node_id;
    tracing::debug_span!(target: "phalanx::net", "message", %node, %peer, zone)
}

pub(in crate::driver) fn warn_of_old_state(node: &NodeId, age: Duration) {
    tracing::warn!(
        target: "phalanx::driver::monitoring::log",
        %node,
        hours = age.as_secs() / SECONDS_PER_HOUR,
        advice = "if other nodes have run since, stop this one and remove its state file before it reaches them",
        "the restored state is older than deletions are remembered"
    );
}
