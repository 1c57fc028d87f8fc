//! Decides when a roll with `--then-close` goes on although a balancer cannot end its connections.
//!
//! The deploy then ends them. The backend is not drained, and nothing but the roll treats it so.

use std::time::Duration;

use tokio::time::Instant;

use crate::{
    NodeId,
    control::{
        handlers::drains::awaited_balancers, messages::answers::AtBalancer,
        status::balancer_reports::BalancerReports,
    },
    lb::{DrainAnswer, DrainView},
    util::clock,
};

/// Short requests get this long to end after the last balancer has obeyed, unless `--then-close` is
/// shorter.
const SETTLES: Duration = Duration::from_secs(5);
/// The balancers that can end connections get this long to do so.
const CLOSES_WITHIN: Duration = Duration::from_secs(1);

/// The times of one turn's drain.
pub(super) struct Closing {
    after: Duration,
    ordered_at: Instant,
    /// The time since which every balancer has had the order.
    obeyed_since: Option<Instant>,
}

impl Closing {
    pub(super) fn begin(after: Duration) -> Self {
        Self {
            after,
            ordered_at: clock::monotonic(),
            obeyed_since: None,
        }
    }

    /// Whether the balancers' reports matter yet. Each report makes them count their connections.
    pub(super) fn is_near(&self) -> bool {
        self.ordered_at.elapsed() + SETTLES >= self.after
    }

    /// Notes whether every balancer has the order now, and returns whether the roll may go on.
    pub(super) fn is_over(&mut self, is_applied: bool) -> bool {
        if !is_applied {
            self.obeyed_since = None;
            return false;
        }
        let since = self.obeyed_since.get_or_insert_with(clock::monotonic);
        since.elapsed() >= self.after.min(SETTLES)
            && self.ordered_at.elapsed() >= self.after.saturating_add(CLOSES_WITHIN)
    }
}

/// Says what is open at each balancer that a drain waits for. `None` unless all have the order, and
/// can be counted.
///
/// A roll that `is_strict` also waits for old workers.
pub(super) fn still_open(
    target: &str,
    view: &DrainView,
    reports: &BalancerReports,
    is_strict: bool,
) -> Option<Vec<String>> {
    if view.waiting_for.is_empty()
        || (is_strict && view.nodes.values().any(|it| it.old_worker.is_some()))
    {
        return None;
    }
    let balancers = awaited_balancers(reports, target, view);
    let mut notes = Vec::new();
    for node in &view.waiting_for {
        let progress = view.nodes.get(node)?;
        let open = progress.open?; // the node has not reported on this order
        if progress.is_missing || progress.held.is_some() || !reports.nodes.contains_key(node) {
            return None;
        }
        let own: Vec<_> = balancers
            .iter()
            .filter(|at| at.node_id == node.as_str())
            .collect();
        let has_old_worker = |at: &AtBalancer| has_old_worker(reports, node, at, target);
        // The old worker is the only doubt that the deploy ends.
        if progress.unknown.is_some() && !own.iter().any(|at| has_old_worker(at)) {
            return None;
        }
        for at in &own {
            let is_counted =
                matches!(at.answer, Some(DrainAnswer::Open { .. })) || has_old_worker(at);
            if !at.obeys || at.silent || !is_counted || (is_strict && has_old_worker(at)) {
                return None;
            }
            let worker = if has_old_worker(at) {
                ", and an old worker still runs"
            } else {
                ""
            };
            notes.push(format!("{}{worker}", open_at(&at.place(), at.open)));
        }
        if own.is_empty() && open > 0 {
            notes.push(open_at(node.as_str(), open));
        }
    }
    Some(notes)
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

fn open_at(location: &str, open: u64) -> String {
    let plural = if open == 1 { "" } else { "s" };
    format!("{location} cannot close connections: {open} connection{plural} still open")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The notes for a drain of `a` that waits for the nginx of lb-1. The arguments change its
    /// progress and its report.
    fn notes(progress: &Value, report: &Value, is_strict: bool) -> Option<Vec<String>> {
        let merged = |mut base: Value, changes: &Value| {
            base.as_object_mut()
                .unwrap()
                .extend(changes.as_object().unwrap().clone());
            base
        };
        let node = NodeId::new("lb-1").unwrap();
        let progress = merged(
            json!({ "open": 1, "done": false, "serves": true }),
            progress,
        );
        let mut view = DrainView::default();
        view.waiting_for.insert(node.clone());
        view.nodes
            .insert(node.clone(), serde_json::from_value(progress).unwrap());
        let given_at = clock::wall_now();
        let drain = crate::lb::Drain::default();
        view.orders.push(crate::lb::Order {
            id: String::new(),
            given_through: node.clone(),
            given_at,
            drain,
        });
        let obeying = json!({ "carried": { "a": { "open": 1, "obeys": true } }, "is_silent": false, "differs": {} });
        let report = serde_json::from_value(merged(obeying, report)).unwrap();
        let nodes = [(node, [("nginx".into(), report)].into())].into();
        still_open(
            "a",
            &view,
            &BalancerReports {
                nodes,
                silent: Vec::new(),
            },
            is_strict,
        )
    }

    #[test]
    fn a_roll_goes_on_only_where_the_order_is_in_force_and_the_connections_are_counted() {
        let unchanged = json!({});
        let uncertain = json!({ "unknown": "why" });
        let old_worker = json!({ "unknown": { "a": "why" }, "old_workers": { "a": "why" } });
        let open = "lb-1/nginx cannot close connections: 1 connection still open";
        assert_eq!(notes(&unchanged, &unchanged, true).unwrap(), [open]);
        assert_eq!(
            notes(&uncertain, &old_worker, false).unwrap(),
            [format!("{open}, and an old worker still runs")]
        );
        assert_eq!(notes(&uncertain, &old_worker, true), None);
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
            assert_eq!(notes(progress, report, false), None, "{progress} {report}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn short_requests_get_their_time_after_a_balancer_that_obeys_late() {
        let mut closing = Closing::begin(Duration::from_secs(10));
        let mut end_seconds = Vec::new();
        for second in 0..30 {
            if closing.is_near() && closing.is_over(second >= 20) {
                end_seconds.push(second);
            }
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        assert_eq!(end_seconds[0], 25);
    }
}
