//! The gauges of backends, pools, drains, balancers and limit rules, written anew for each scrape.
//!
//! The recorder keeps a series for ever. These bypass it, so that a removed pool or balancer leaves the page, and its
//! alert ends. All values come from this node's replica: a scrape asks no other node.

use std::{
    collections::BTreeMap,
    fmt::{Display, Write as _},
    time::SystemTime,
};

use phalanx::lb::{BackendState, BackendView, BalancerCondition, DrainState, DrainView};

use crate::agent::Service;

/// The most series of one gauge. Any peer can add pools and balancers, and Prometheus stores each series once per node.
const SERIES_MAX: usize = 500;

/// The labels of a series other than `node_id`, and its value.
type Sample<'a, const LABELS: usize, V> = ([(&'static str, &'a str); LABELS], V);

/// Renders the gauges in Prometheus's text format.
pub(super) fn render(service: &Service, backends: &BTreeMap<String, BackendView>) -> String {
    let mut page = GaugePage::new(service.cluster.node_id().as_str());
    let version = [("version", env!("CARGO_PKG_VERSION"))];
    page.gauge("phalanx_build_info", "Always 1; the label has the agent's version", [(version, 1)]);
    write_backends(&mut page, backends);
    write_pools(&mut page, service.fleet.pool_sizes());
    write_unused(&mut page, service);
    let cannot_save = [([], u8::from(service.fleet.cannot_save()))];
    page.gauge(
        "phalanx_state_unsaved",
        "1 while a node with persist-state cannot write its file",
        cannot_save,
    );
    write_drains(&mut page, &service.fleet.drains().all());
    write_balancers(&mut page, service);
    page.gauge("phalanx_limit_rules", "Rules of rate limits", [([], service.control.limits().rules.len())]);
    page.finish()
}

fn write_backends(page: &mut GaugePage, backends: &BTreeMap<String, BackendView>) {
    use BackendState::{Broken, Disabled, Down, Drained, Draining, Ready};
    let count = |state| backends.values().filter(|view| view.state == state).count();
    let counts = [Ready, Draining, Drained, Disabled, Down, Broken].map(|it| (it.to_string(), count(it)));
    let samples = counts.iter().map(|(state, count)| ([("state", state.as_str())], count));
    page.gauge("phalanx_backends", "Backends by their state at this node", samples);
}

fn write_pools(page: &mut GaugePage, sizes: BTreeMap<String, (usize, usize)>) {
    // The pools with the smallest ready share come first, so that the bound drops those that need no alert.
    let mut pools: Vec<_> = sizes.into_iter().collect();
    pools.sort_by_key(|(_, (size, ready))| ready.saturating_mul(1_000).checked_div(*size));
    let sizes = pools.iter().map(|(pool, (size, _))| ([("pool", pool.as_str())], size));
    page.gauge("phalanx_pool_backends", "Backends in a pool", sizes);
    let ready = pools.iter().map(|(pool, (_, ready))| ([("pool", pool.as_str())], ready));
    page.gauge("phalanx_pool_backends_ready", "Backends of a pool that take requests at this node", ready);
}

fn write_unused(page: &mut GaugePage, service: &Service) {
    let mut all = service.fleet.unused_backends(&service.cluster);
    all.sort_by_key(|(.., unused)| unused.cause); // the bound drops the failing ones last
    let causes: Vec<_> = all.iter().map(|(.., unused)| unused.cause.to_string()).collect();
    let samples = all.iter().zip(&causes).map(|((node, name, _), cause)| {
        ([("agent", node.as_str()), ("backend", name.as_str()), ("cause", cause.as_str())], 1)
    });
    page.gauge(
        "phalanx_backend_unused",
        "1 for each backend that gets no requests at an agent's balancer",
        samples,
    );
}

fn write_drains(page: &mut GaugePage, drains: &BTreeMap<String, DrainView>) {
    let in_force = || drains.iter().filter(|(_, drain)| !drain.orders.is_empty());
    let count = |answer| in_force().filter(|(_, drain)| answer_of(drain) == answer).count();
    let samples = ["drained", "open", "unknown", "unconfirmed"].map(|it| ([("answer", it)], count(it)));
    page.gauge("phalanx_drains", "Drains in force, by the answer of all balancers together", samples);

    let orders = in_force().flat_map(|(name, drain)| drain.orders.iter().map(move |it| (it.given_at, name)));
    let oldest = orders.min().map(|(given_at, name)| {
        let since_1970 = given_at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        ([("backend", name.as_str())], since_1970.as_secs())
    });
    page.gauge(
        "phalanx_drain_oldest_timestamp_seconds",
        "When the oldest drain in force was ordered",
        oldest,
    );
}

/// The label `answer` of a drain.
fn answer_of(drain: &DrainView) -> &'static str {
    let mut awaited = drain.waiting_for.iter().filter_map(|node| drain.nodes.get(node));
    if awaited.any(|node| node.is_missing || node.unknown.is_some()) {
        "unknown"
    } else if drain.state != DrainState::Drained {
        "open"
    } else if drain.unconfirmed.is_empty() {
        "drained"
    } else {
        "unconfirmed"
    }
}

fn write_balancers(page: &mut GaugePage, service: &Service) {
    let me = service.cluster.node_id();
    let rows = service.control.known_balancers();
    let (own, others): (Vec<_>, Vec<_>) = rows.iter().partition(|row| row.node_id == me.as_str());
    let own: Vec<_> = own.iter().map(|row| (row.balancer.as_str(), row.condition.to_string())).collect();
    page.gauge(
        "phalanx_balancer_condition",
        "1 for the current condition of each balancer of this node",
        own.iter().map(|(name, condition)| ([("balancer", *name), ("condition", condition.as_str())], 1)),
    );
    // An agent that is gone cannot be scraped, so the others report its balancers.
    let unattended = others.iter().filter(|row| row.condition == BalancerCondition::Unattended);
    page.gauge(
        "phalanx_balancer_unattended",
        "1 for each balancer of another node whose agent has left or is dead",
        unattended.map(|row| ([("agent", row.node_id.as_str()), ("balancer", row.balancer.as_str())], 1)),
    );
}

/// A page in Prometheus's text format, with a bound on the series of each gauge.
struct GaugePage {
    text: String,
    node_id: String,
    omitted: usize,
}

impl GaugePage {
    fn new(node_id: &str) -> Self {
        Self { text: String::new(), node_id: escaped(node_id), omitted: 0 }
    }

    /// Appends a gauge with its first [`SERIES_MAX`] samples, and counts the rest.
    fn gauge<'a, const LABELS: usize, V: Display>(
        &mut self,
        name: &str,
        meaning: &str,
        samples: impl IntoIterator<Item = Sample<'a, LABELS, V>>,
    ) {
        // Writing to a string cannot fail.
        let _ = writeln!(self.text, "# HELP {name} {meaning}\n# TYPE {name} gauge");
        let mut samples = samples.into_iter();
        for (labels, value) in samples.by_ref().take(SERIES_MAX) {
            let labels = labels.map(|(label, text)| format!(",{label}=\"{}\"", escaped(text))).concat();
            let _ = writeln!(self.text, "{name}{{node_id=\"{}\"{labels}}} {value}", self.node_id);
        }
        self.omitted += samples.count();
        self.text.push('\n');
    }

    fn finish(mut self) -> String {
        let omitted = [([], self.omitted)];
        self.gauge(
            "phalanx_series_omitted",
            "Series left off this page because a gauge has too many",
            omitted,
        );
        self.text
    }
}

/// Escapes a label's value. Names come from peers, and one malformed line makes Prometheus drop the whole scrape.
fn escaped(value: &str) -> String {
    value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n")
}

#[cfg(test)]
mod tests {
    use phalanx::NodeId;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_name_cannot_end_its_label_or_its_line() {
        let mut page = GaugePage::new("a");
        write_pools(&mut page, BTreeMap::from([("x\\\"} 1\ny\\".into(), (2, 1))]));
        let line = r#"phalanx_pool_backends{node_id="a",pool="x\\\"} 1\ny\\"} 2"#;
        assert!(page.finish().lines().any(|written| written == line));
    }

    #[test]
    fn beyond_the_bound_the_healthiest_pools_are_omitted_and_counted() {
        let healthy = (0..SERIES_MAX + 2).map(|number| (format!("pool-{number}"), (3, 3)));
        let mut page = GaugePage::new("a");
        write_pools(&mut page, healthy.chain([("zebra".into(), (3, 1))]).collect());
        let text = page.finish();
        assert_eq!(text.matches("\nphalanx_pool_backends{").count(), SERIES_MAX);
        assert!(text.contains("phalanx_pool_backends_ready{node_id=\"a\",pool=\"zebra\"} 1\n"));
        assert!(text.contains("phalanx_series_omitted{node_id=\"a\"} 6\n"));
    }

    #[test]
    fn a_drain_counts_as_drained_only_if_every_node_has_confirmed() {
        let node = NodeId::new("b").unwrap();
        let mut drain = DrainView::default();
        drain.state = DrainState::Drained;
        assert_eq!(answer_of(&drain), "drained");
        drain.unconfirmed.insert(node.clone());
        assert_eq!(answer_of(&drain), "unconfirmed");
        drain.state = DrainState::Draining;
        drain.waiting_for.insert(node.clone());
        for (is_missing, unknown, answer) in
            [(false, None, "open"), (true, None, "unknown"), (false, Some("it refuses"), "unknown")]
        {
            let progress =
                json!({"done": false, "serves": true, "is_missing": is_missing, "unknown": unknown});
            drain.nodes.insert(node.clone(), serde_json::from_value(progress).unwrap());
            assert_eq!(answer_of(&drain), answer);
        }
    }
}
