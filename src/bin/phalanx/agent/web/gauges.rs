//! The gauges of backends, pools, drains, balancers and limit rules, rendered again for each
//! scrape.
//!
//! The recorder keeps a series indefinitely. These gauges bypass it, so that a removed pool or
//! balancer disappears from the page, and its alert ends. All values come from this node's replica:
//! a scrape queries no other node.

use std::fmt::{Display, Write as _};

use phalanx::lb::external::BalancerCondition;
use phalanx_lb::{
    internals::FleetInternals,
    lb::gauges::{self, FleetGauge, SERIES_MAX},
};

use crate::agent::Service;

/// Renders the gauges in Prometheus's text format.
pub(super) fn render(service: &Service) -> String {
    let mut page = GaugePage::new(service.cluster.node_id().as_str());

    let version = [("version", env!("CARGO_PKG_VERSION"))];
    page.write_gauge(
        "phalanx_build_info",
        "Always 1; the label has the agent's version",
        [(version, 1)],
    );

    page.write_gauges(&gauges::fleet_gauges(&service.fleet));
    write_unused(&mut page, service);

    let cannot_save = [([], u8::from(service.fleet.cannot_save()))];
    page.write_gauge(
        "phalanx_state_unsaved",
        "1 while a node cannot write its state file",
        cannot_save,
    );

    write_balancers(&mut page, service);

    let drained_by_stopped_rolls = service.control.left_by_rolls();
    let samples = drained_by_stopped_rolls
        .iter()
        .map(|name| ([("backend", name.as_str())], 1));
    page.write_gauge(
        "phalanx_roll_stopped",
        "1 for each backend that a stopped roll has left drained",
        samples,
    );

    let rule_count = service.control.limits().rules.len();
    page.write_gauge(
        "phalanx_limit_rules",
        "Rules of rate limits",
        [([], rule_count)],
    );

    page.finish()
}

fn write_unused(page: &mut GaugePage, service: &Service) {
    let mut backends = service.fleet.unused_backends(&service.cluster);
    // This order makes the bound on series drop the failing backends last.
    backends.sort_by_key(|(.., unused)| unused.cause);

    let causes: Vec<_> = backends
        .iter()
        .map(|(.., unused)| unused.cause.to_string())
        .collect();
    let backends_with_causes = backends.iter().zip(&causes);
    let samples = backends_with_causes.map(|(backend, cause)| {
        let (node, name, _) = backend;
        let labels = [
            ("agent", node.as_str()),
            ("backend", name.as_str()),
            ("cause", cause.as_str()),
        ];
        (labels, 1)
    });

    page.write_gauge(
        "phalanx_backend_unused",
        "1 for each backend that gets no requests at an agent's balancer",
        samples,
    );
}

fn write_balancers(page: &mut GaugePage, service: &Service) {
    let local_id = service.cluster.node_id();
    let rows = service.control.known_balancers();
    let (local, remote): (Vec<_>, Vec<_>) = rows
        .iter()
        .partition(|row| row.node_id == local_id.as_str());

    let conditions: Vec<_> = local
        .iter()
        .map(|row| (row.balancer.as_str(), row.condition.to_string()))
        .collect();
    let samples = conditions.iter().map(|(name, condition)| {
        let labels = [("balancer", *name), ("condition", condition.as_str())];
        (labels, 1)
    });
    page.write_gauge(
        "phalanx_balancer_condition",
        "1 for the current condition of each balancer of this node",
        samples,
    );

    // An agent that has left or died cannot be scraped, so the others report its balancers.
    let unattended = remote
        .iter()
        .filter(|row| row.condition == BalancerCondition::Unattended);
    let samples = unattended.map(|row| {
        let labels = [
            ("agent", row.node_id.as_str()),
            ("balancer", row.balancer.as_str()),
        ];
        (labels, 1)
    });
    page.write_gauge(
        "phalanx_balancer_unattended",
        "1 for each balancer of another node whose agent has left, is dead or is silent",
        samples,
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
        Self {
            text: String::new(),
            node_id: escaped(node_id),
            omitted: 0,
        }
    }

    fn write_gauges(&mut self, gauges: &[FleetGauge]) {
        for gauge in gauges {
            let samples = gauge.samples.iter().map(|(label_value, value)| {
                let label = gauge.label.map(|label| (label, label_value.as_str()));
                (label, value)
            });
            self.write_gauge(gauge.name, gauge.description, samples);
        }
    }

    /// Appends a gauge with its first [`SERIES_MAX`] samples, and counts the rest. A sample is a
    /// list of labels and a value.
    fn write_gauge<'a, L: IntoIterator<Item = (&'static str, &'a str)>, V: Display>(
        &mut self,
        name: &str,
        description: &str,
        samples: impl IntoIterator<Item = (L, V)>,
    ) {
        // Writing to a string cannot fail.
        let _ = writeln!(
            self.text,
            "# HELP {name} {description}\n# TYPE {name} gauge"
        );

        let mut samples = samples.into_iter();
        for (labels, value) in samples.by_ref().take(SERIES_MAX) {
            let label_pairs = labels
                .into_iter()
                .map(|(label, label_value)| format!(",{label}=\"{}\"", escaped(label_value)));
            let extra_labels = label_pairs.collect::<Vec<_>>().concat();

            let node_id = &self.node_id;
            let _ = writeln!(
                self.text,
                "{name}{{node_id=\"{node_id}\"{extra_labels}}} {value}"
            );
        }

        self.omitted += samples.count();
        self.text.push('\n');
    }

    fn finish(mut self) -> String {
        let omitted = [([], self.omitted)];
        self.write_gauge(
            "phalanx_series_omitted",
            "Series left off this page because a gauge has too many",
            omitted,
        );
        self.text
    }
}

/// Escapes a label's value. Names come from peers, and one malformed line makes Prometheus drop the
/// whole scrape.
fn escaped(value: &str) -> String {
    value
        .replace('\\', r"\\")
        .replace('"', "\\\"")
        .replace('\n', r"\n")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn a_name_cannot_end_its_label_or_its_line() {
        let mut page = GaugePage::new("a");
        // The counts of a pool are those of all its backends, and of the ready ones.
        let pools = BTreeMap::from([("x\\\"} 1\ny\\".into(), (2, 1))]);
        page.write_gauges(&gauges::pool_gauges(pools));

        let line = r#"phalanx_pool_backends{node_id="a",pool="x\\\"} 1\ny\\"} 2"#;
        assert!(page.finish().lines().any(|written| written == line));
    }

    #[test]
    fn beyond_the_bound_the_healthiest_pools_are_omitted_and_counted() {
        let healthy = (0..SERIES_MAX + 2).map(|number| (format!("pool-{number}"), (3, 3)));
        let pools = healthy.chain([("zebra".into(), (3, 1))]).collect();

        let mut page = GaugePage::new("a");
        page.write_gauges(&gauges::pool_gauges(pools));
        let text = page.finish();

        assert_eq!(text.matches("\nphalanx_pool_backends{").count(), SERIES_MAX);
        assert!(text.contains("phalanx_pool_backends_ready{node_id=\"a\",pool=\"zebra\"} 1\n"));
        // Three pools are omitted from each of two gauges.
        assert!(text.contains("phalanx_series_omitted{node_id=\"a\"} 6\n"));
    }
}
