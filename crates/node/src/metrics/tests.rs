//! Tests that every statistic reaches the recorder, and generates `docs/metrics.md`.
//! `tests/api/metrics.rs` tests real nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    fs,
    path::Path,
    sync::Mutex,
};

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use metrics_exporter_prometheus::PrometheusBuilder;
use metrics_util::debugging::{DebugValue, DebuggingRecorder, Snapshotter};
use phalanx_proto::{Status, internals::ProtoCountersInternals, proto::ProtoCounters};
use serde_json::Value;

use super::*;
use crate::{
    Config,
    net::NetStats,
    statistics::{
        GossipStats, IdentityStats, ListStats, MembershipStats, ProviderStats, Stats, ZoneStats,
    },
};

/// Statistics in which all numbers differ, except timestamps and derived values.
fn distinct_stats() -> (Stats, GaugeValues) {
    let mut last = 1_000;
    let mut next = || {
        last += 1;
        last
    };

    let zone = ZoneStats {
        alive_count: next() as usize,
        suspected_count: next() as usize,
        dead_count: next() as usize,
        left_count: next() as usize,
        ..ZoneStats::default()
    };
    let identity = IdentityStats {
        looks: next().into(),
        renewals: next().into(),
        failed_renewals: next().into(),
        revocation_lists: vec![ListStats::new("01".into(), next() as usize, None)],
        ..IdentityStats::default()
    };

    let stats = Stats {
        status: Status::Running,
        membership: MembershipStats {
            node_id: NodeId::new("a").unwrap(),
            alive_count: zone.alive_count,
            suspected_count: zone.suspected_count,
            dead_count: zone.dead_count,
            left_count: zone.left_count,
            seen_at: None,
            zones: BTreeMap::from([("fra".into(), zone)]),
        },
        gossip: GossipStats {
            running: true,
            provider_count: 1,
            config: Config::default(),
            counters: ProtoCounters::numbered(&mut next),
        },
        config: Config::default(),
        providers: BTreeMap::from([("health".into(), distinct_provider_stats(&mut next))]),
        identity,
        net: NetStats::numbered(&mut next),
        subscriber_panics: next().into(),
        handler_panics: next().into(),
        leases_gained: next().into(),
        leases_lost: next().into(),
    };

    let record_count = usize::try_from(stats.gossip.counters.records_held).unwrap();
    let size = TypeSize {
        records: record_count,
        tombstones: next() as usize,
        bytes: next() as usize,
    };
    let gauges = GaugeValues {
        sizes: vec![(StateType::HEALTH, size)],
        unreadable: vec![(StateType::HEALTH, next() as usize)],
        unsent_bytes: next() as usize,
        store_size: next() as usize,
        store_limit: next() as usize,
        queues: vec![QueueLength {
            name: "pings",
            length: next() as usize,
            peak_length: next() as usize,
        }],
        connections: next() as usize,
        is_isolated: true,
    };

    (stats, gauges)
}

fn distinct_provider_stats(next: &mut impl FnMut() -> u32) -> ProviderStats {
    ProviderStats {
        calls: next().into(),
        applied: next().into(),
        conflicts: next().into(),
        rejected: next().into(),
        panics: next().into(),
        quarantined: next().into(),
        pending: next() as usize,
    }
}

/// Collects every number outside the configuration, by its JSON path.
fn collect_numbers(value: &Value, path: &str, numbers_by_path: &mut BTreeMap<String, u64>) {
    match value {
        Value::Number(number) => {
            numbers_by_path.insert(path.to_owned(), number.as_u64().unwrap());
        }
        Value::Object(fields) => {
            for (name, value) in fields {
                if name != "config" {
                    collect_numbers(value, &format!("{path}.{name}"), numbers_by_path);
                }
            }
        }
        Value::Array(items) => {
            for item in items {
                collect_numbers(item, path, numbers_by_path);
            }
        }
        _ => {}
    }
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "whole numbers, and small ones"
)]
fn reported_values(snapshotter: &Snapshotter) -> BTreeMap<String, u64> {
    let mut values = BTreeMap::new();
    for (key, _, description, value) in snapshotter.snapshot().into_vec() {
        assert!(description.is_some(), "{key:?} is not described");

        let key = key.key();
        let labels: Vec<_> = key
            .labels()
            .map(|label| format!("{}={}", label.key(), label.value()))
            .collect();
        let series = format!("{}{{{}}}", key.name(), labels.join(","));

        let value = match value {
            DebugValue::Counter(count) => count,
            DebugValue::Gauge(level) => level.into_inner() as u64,
            DebugValue::Histogram(_) => 0,
        };
        values.insert(series, value);
    }
    values
}

#[test]
fn every_number_of_stats_is_reported() {
    let recorder = DebuggingRecorder::new();
    let mut reporter = Reporter::default();
    let (stats, gauges) = distinct_stats();

    metrics::with_local_recorder(&recorder, || reporter.update(&stats, &gauges));
    let values = reported_values(&recorder.snapshotter());
    let actual: BTreeSet<_> = values.into_values().collect();

    let mut expected = BTreeMap::new();
    collect_numbers(&serde_json::to_value(&stats).unwrap(), "", &mut expected);
    expected.retain(|path, _| !path.ends_with("provider_count"));
    assert!(expected.len() > 100, "{expected:?}");

    let missing: Vec<_> = expected
        .iter()
        .filter(|(_, number)| !actual.contains(*number))
        .collect();
    assert!(missing.is_empty(), "{missing:?}");

    let queue = &gauges.queues[0];
    let (_, size) = gauges.sizes[0];
    let (_, unreadable) = gauges.unreadable[0];
    let expected_gauges = [
        gauges.unsent_bytes,
        gauges.store_size,
        gauges.store_limit,
        queue.length,
        queue.peak_length,
        gauges.connections,
        size.tombstones,
        size.bytes,
        unreadable,
    ];
    for value in expected_gauges {
        assert!(actual.contains(&(value as u64)));
    }
}

#[test]
fn counters_report_increments_across_a_restart() {
    let recorder = DebuggingRecorder::new();
    let mut reporter = Reporter::default();
    let (mut stats, gauges) = distinct_stats();

    // The counter falls to zero when the node is stopped.
    for (probes, increase) in [(5, 5), (7, 2), (7, 0), (0, 0), (3, 3)] {
        stats.gossip.counters.probes = probes;
        metrics::with_local_recorder(&recorder, || reporter.update(&stats, &gauges));

        // Taking a snapshot resets the recorder's counters.
        let values = reported_values(&recorder.snapshotter());
        assert_eq!(values["phalanx_probes_total{node_id=a}"], increase);
    }
}

#[test]
fn stale_gauges_fall_to_zero_and_label_values_are_bounded() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let mut reporter = Reporter::default();
    let (mut stats, gauges) = distinct_stats();
    let zone = stats.membership.zones["fra"];

    for round in 0..100 {
        let zones = [(format!("z{round}"), zone), (format!("y{round}"), zone)];
        stats.membership.zones = BTreeMap::from(zones);
        metrics::with_local_recorder(&recorder, || reporter.update(&stats, &gauges));
    }

    let page = recorder.handle().render();
    let counts: Vec<u64> = page
        .lines()
        .filter(|line| line.starts_with("phalanx_members{") && line.contains("alive"))
        .map(|line| {
            let (_series, value) = line.rsplit_once(' ').unwrap();
            value.parse().unwrap()
        })
        .collect();
    assert_eq!(counts.len(), 65); // 64 zones, and `other`
    assert_eq!(counts.into_iter().sum::<u64>(), 2 * zone.alive_count as u64);
}

/// A recorder that collects the metrics' descriptions by name.
#[derive(Default)]
struct DescriptionRecorder(Mutex<BTreeMap<String, MetricDescription>>);

#[derive(Default)]
struct MetricDescription {
    kind: &'static str,
    help: String,
    labels: BTreeSet<String>,
}

impl DescriptionRecorder {
    fn describe(&self, key: &KeyName, kind: &'static str, description: &SharedString) {
        let mut metrics = self.0.lock().unwrap();
        let metric = metrics.entry(key.as_str().into()).or_default();
        metric.help = description.to_string();
        metric.kind = kind;
    }

    fn register(&self, key: &Key) {
        let labels = key
            .labels()
            .map(|label| label.key().to_owned())
            .filter(|label| label != "node_id");

        let mut metrics = self.0.lock().unwrap();
        let metric = metrics.entry(key.name().into()).or_default();
        metric.labels.extend(labels);
    }
}

impl Recorder for DescriptionRecorder {
    fn describe_counter(&self, key: KeyName, _: Option<Unit>, description: SharedString) {
        self.describe(&key, "Counters", &description);
    }

    fn describe_gauge(&self, key: KeyName, _: Option<Unit>, description: SharedString) {
        self.describe(&key, "Gauges", &description);
    }

    fn describe_histogram(&self, key: KeyName, _: Option<Unit>, description: SharedString) {
        self.describe(&key, "Histograms", &description);
    }

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        self.register(key);
        Counter::noop()
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        self.register(key);
        Gauge::noop()
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        self.register(key);
        Histogram::noop()
    }
}

/// The counters that keep their meaning. The others are diagnostic, and have only their `# HELP`
/// lines.
const STABLE_COUNTERS: [&str; 20] = [
    "phalanx_claims_forged_total",
    "phalanx_conflicts_total",
    "phalanx_deaths_total",
    "phalanx_identity_failed_renewals_total",
    "phalanx_impersonations_total",
    "phalanx_late_wakeups_total",
    "phalanx_leases_gained_total",
    "phalanx_leases_lost_total",
    "phalanx_net_refused_total",
    "phalanx_orders_refused_total",
    "phalanx_orders_tolerated_total",
    "phalanx_provider_panics_total",
    "phalanx_records_accepted_total",
    "phalanx_records_forged_total",
    "phalanx_records_refused_total",
    "phalanx_records_unknown_total",
    "phalanx_refutations_total",
    "phalanx_signed_twice_total",
    "phalanx_suspicions_total",
    "phalanx_violations_total",
];

/// Renders the tables of `docs/metrics.md`, one per kind of metric.
fn render_tables() -> String {
    let recorder = DescriptionRecorder::default();
    metrics::with_local_recorder(&recorder, || {
        let (stats, gauges) = distinct_stats();
        Reporter::default().update(&stats, &gauges);

        let node_id = &stats.membership.node_id;
        let meter = Meter::new(node_id);
        let is_outbound = true;
        meter.record_handshake(is_outbound, "admitted", Duration::ZERO);
        meter.record_apply("message", Duration::ZERO);
        record_provider_apply(node_id, &StateType::HEALTH, Duration::ZERO);
    });

    let descriptions = recorder.0.into_inner().unwrap();
    for name in STABLE_COUNTERS {
        assert!(
            descriptions.contains_key(name),
            "the stable counter {name} is missing"
        );
    }

    let mut table = String::new();
    for section in ["Gauges", "Histograms", "Counters"] {
        writeln!(table, "\n## {section}\n\n| name | meaning |\n|---|---|").unwrap();
        for (name, metric) in &descriptions {
            let is_described = !metric.kind.is_empty() && !metric.help.is_empty();
            assert!(is_described, "{name} is not described");

            let is_stable = metric.kind != "Counters" || STABLE_COUNTERS.contains(&name.as_str());
            if metric.kind == section && is_stable {
                write_row(&mut table, name, metric);
            }
        }
    }
    table
}

fn write_row(table: &mut String, name: &str, metric: &MetricDescription) {
    let label_names: Vec<_> = metric.labels.iter().map(String::as_str).collect();
    let mut labels = label_names.join(",");
    if !labels.is_empty() {
        labels = format!("{{{labels}}}");
    }

    let help = metric.help.trim_end_matches('.').replace('|', "\\|");
    writeln!(table, "| `{name}{labels}` | {help} |").unwrap();
}

#[test]
fn the_table_of_the_documentation_is_complete() {
    let marker = "<!-- generated by crates/node/src/metrics/tests.rs -->\n";
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/metrics.md");
    let page = fs::read_to_string(&path).unwrap();
    let (head, _) = page
        .split_once(marker)
        .expect("the page marks where its tables begin");
    let expected = format!("{head}{marker}{}", render_tables());

    if std::env::var_os("METRICS_TABLE").is_some_and(|mode| mode == "write") {
        fs::write(&path, &expected).unwrap();
    } else {
        assert!(
            page == expected,
            "docs/metrics.md is stale: METRICS_TABLE=write cargo test -p phalanx-node --features metrics metrics::"
        );
    }
}
