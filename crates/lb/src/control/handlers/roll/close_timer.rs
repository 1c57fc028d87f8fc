//! Decides when a roll with `--then-close` continues although a balancer cannot end its
//! connections.
//!
//! The deploy then ends them. The backend is not drained, and nothing but the roll treats it so.

use std::time::Duration;

use phalanx_node::util::clock;
use phalanx_proto::NodeId;
use tokio::time::Instant;

use crate::{
    control::{
        handlers::drain_report::pending_balancers, messages::answers::AtBalancer,
        status::balancer_reports::BalancerReports,
    },
    lb::drain::{DrainView, balancer_report::DrainAnswer},
};

/// The time that short requests get to end after the last balancer has applied the order, unless
/// `--then-close` is shorter.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// The time that balancers which can end connections get to do so.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The timer of `--then-close` for one turn's drain.
pub(super) struct CloseTimer {
    close_after: Duration,
    ordered_at: Instant,
    /// The time since which every balancer has had the order.
    applied_since: Option<Instant>,
}

impl CloseTimer {
    pub(super) fn start(close_after: Duration) -> Self {
        Self {
            close_after,
            ordered_at: clock::monotonic(),
            applied_since: None,
        }
    }

    /// Whether the balancers' reports matter yet. Each report makes them count their connections.
    pub(super) fn is_expiry_near(&self) -> bool {
        self.ordered_at.elapsed() + GRACE_PERIOD >= self.close_after
    }

    /// Records whether every balancer has the order now, and returns whether the roll may continue.
    pub(super) fn poll_expired(&mut self, is_applied: bool) -> bool {
        if !is_applied {
            self.applied_since = None;
            return false;
        }

        let applied_since = self.applied_since.get_or_insert_with(clock::monotonic);
        let grace_period = self.close_after.min(GRACE_PERIOD);
        let is_grace_over = applied_since.elapsed() >= grace_period;

        let time_to_close = self.close_after.saturating_add(CLOSE_TIMEOUT);
        let is_closing_over = self.ordered_at.elapsed() >= time_to_close;

        is_grace_over && is_closing_over
    }
}

/// Describes the open connections at each balancer that a drain waits for. `None` unless all have
/// the order, and their connections can be counted.
///
/// With `is_strict`, the roll also waits for old workers: the processes that a balancer's reload
/// has left running.
pub(super) fn open_connection_notes(
    target: &str,
    view: &DrainView,
    reports: &BalancerReports,
    is_strict: bool,
) -> Option<Vec<String>> {
    if view.waiting_for.is_empty() {
        return None;
    }
    if is_strict && view.nodes.values().any(|node| node.old_worker.is_some()) {
        return None;
    }

    let balancers = pending_balancers(reports, target, view);
    let mut notes = Vec::new();
    for node in &view.waiting_for {
        let progress = view.nodes.get(node)?;
        let open = progress.open?; // the node has not reported on this order
        let has_answered = !progress.is_missing && reports.nodes.contains_key(node);
        let withholds_order = progress.held.is_some();
        if !has_answered || withholds_order {
            return None;
        }

        let node_balancers: Vec<_> = balancers
            .iter()
            .filter(|balancer| balancer.node_id == node.as_str())
            .collect();
        let has_old_worker = |balancer| has_old_worker(reports, node, balancer, target);

        // An old worker is the only uncertainty that the deploy removes.
        let is_uncertain = progress.unknown.is_some();
        if is_uncertain && !node_balancers.iter().copied().any(has_old_worker) {
            return None;
        }

        for &balancer in &node_balancers {
            let note = balancer_note(balancer, has_old_worker(balancer), is_strict)?;
            notes.push(note);
        }
        if node_balancers.is_empty() && open > 0 {
            notes.push(open_connections_note(node.as_str(), open));
        }
    }

    Some(notes)
}

/// Describes one balancer's open connections. `None` if the roll must keep waiting for it.
fn balancer_note(balancer: &AtBalancer, has_old_worker: bool, is_strict: bool) -> Option<String> {
    let is_counted = matches!(balancer.answer, Some(DrainAnswer::Open { .. })) || has_old_worker;
    if !balancer.obeys || balancer.silent || !is_counted {
        return None;
    }
    if is_strict && has_old_worker {
        return None;
    }

    let note = open_connections_note(&balancer.place(), balancer.open);
    let worker = if has_old_worker {
        ", and an old worker still runs"
    } else {
        ""
    };
    Some(format!("{note}{worker}"))
}

fn has_old_worker(
    reports: &BalancerReports,
    node: &NodeId,
    balancer: &AtBalancer,
    target: &str,
) -> bool {
    let view = reports
        .nodes
        .get(node)
        .and_then(|views| views.get(&balancer.balancer));
    view.is_some_and(|view| view.old_workers.contains_key(target))
}

fn open_connections_note(location: &str, open: u64) -> String {
    let plural = if open == 1 { "" } else { "s" };
    format!("{location} cannot close connections: {open} connection{plural} still open")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::lb::drain::{Drain, Order};

    /// The notes for a drain of `a` that waits for the nginx of lb-1. The arguments change its
    /// progress and its report.
    fn notes(progress: &Value, report: &Value, is_strict: bool) -> Option<Vec<String>> {
        let node = NodeId::new("lb-1").unwrap();
        let one_open = json!({ "open": 1, "done": false, "serves": true });
        let progress = merged(one_open, progress);
        let progress = serde_json::from_value(progress).unwrap();

        let mut view = DrainView::default();
        view.waiting_for.insert(node.clone());
        view.nodes.insert(node.clone(), progress);
        view.orders.push(Order {
            id: String::new(),
            given_through: node.clone(),
            given_at: clock::wall_now(),
            drain: Drain::default(),
        });

        let order_applied = json!({
            "carried": { "a": { "open": 1, "obeys": true } },
            "is_silent": false,
            "differs": {},
        });
        let report = serde_json::from_value(merged(order_applied, report)).unwrap();
        let reports = BalancerReports {
            nodes: [(node, [("nginx".into(), report)].into())].into(),
            silent: Vec::new(),
        };

        open_connection_notes("a", &view, &reports, is_strict)
    }

    fn merged(mut base: Value, changes: &Value) -> Value {
        let changes = changes.as_object().unwrap().clone();
        base.as_object_mut().unwrap().extend(changes);
        base
    }

    #[test]
    fn a_roll_continues_only_where_the_order_is_applied_and_the_connections_are_counted() {
        let unchanged = json!({});
        let uncertain = json!({ "unknown": "why" });
        let old_worker = json!({ "unknown": { "a": "why" }, "old_workers": { "a": "why" } });
        let open = "lb-1/nginx cannot close connections: 1 connection still open";

        let strict = true;
        let lenient = false;

        assert_eq!(notes(&unchanged, &unchanged, strict).unwrap(), [open]);
        assert_eq!(
            notes(&uncertain, &old_worker, lenient).unwrap(),
            [format!("{open}, and an old worker still runs")]
        );
        assert_eq!(notes(&uncertain, &old_worker, strict), None);

        for (progress, report) in [
            (&json!({ "open": null }), &unchanged),
            (&json!({ "held": "the floor" }), &unchanged),
            (&json!({ "is_missing": true }), &unchanged),
            (&uncertain, &unchanged),
            (&unchanged, &json!({ "unknown": { "a": "why" } })),
            (&unchanged, &json!({ "is_silent": true })),
            (
                &unchanged,
                &json!({ "carried": { "a": { "open": 1, "obeys": false } } }),
            ),
        ] {
            assert_eq!(
                notes(progress, report, lenient),
                None,
                "{progress} {report}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_grace_period_begins_when_the_last_balancer_applies_the_order() {
        let mut timer = CloseTimer::start(Duration::from_secs(10));
        let mut end_seconds = Vec::new();
        let applied_at_second = 20;

        for second in 0..30 {
            let is_applied = second >= applied_at_second;
            if timer.is_expiry_near() && timer.poll_expired(is_applied) {
                end_seconds.push(second);
            }
            tokio::time::advance(Duration::from_secs(1)).await;
        }

        assert_eq!(end_seconds[0], applied_at_second + GRACE_PERIOD.as_secs());
    }
}
