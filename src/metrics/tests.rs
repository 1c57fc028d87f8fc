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
use serde_json::Value;

use super::*;
use crate::{
    Config, GossipStats, IdentityStats, ListStats, MembershipStats, NetStats, ProtoCounters,
    ProviderStats, Stats, Status, ZoneStats,
};

/// Statistics in which all numbers differ, except timestamps and derived values.
fn numbered() -> (Stats, Levels) {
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
        providers: BTreeMap::from([(
            "health".into(),
            ProviderStats {
                calls: next().into(),
                applied: next().into(),
                conflicts: next().into(),
                rejected: next().into(),
                panics: next().into(),
                quarantined: next().into(),
                pending: next() as usize,
            },
        )]),
        identity,
        net: NetStats::numbered(&mut next),
        subscriber_panics: next().into(),
        handler_panics: next().into(),
    };
    let record_count = usize::try_from(stats.gossip.counters.records_held).unwrap();
    let gauges = Levels {
        sizes: vec![(
            StateType::HEALTH,
            TypeSize {
                records: record_count,
                tombstones: next() as usize,
                bytes: next() as usize,
            },
        )],
        unreadable: vec![(StateType::HEALTH, next() as usize)],
        unspread_bytes: next() as usize,
        queues: vec![Queue {
            name: "pings",
            length: next() as usize,
            longest: next() as usize,
        }],
        connections: next() as usize,
        is_isolated: true,
    };
    (stats, gauges)
}

/// Collects every number outside the configuration, by its JSON path.
fn numbers(value: &Value, path: &str, numbers_by_path: &mut BTreeMap<String, u64>) {
    match value {
        Value::Number(number) => {
            drop(numbers_by_path.insert(path.to_owned(), number.as_u64().unwrap()))
        }
        Value::Object(fields) => {
            for (name, value) in fields.iter().filter(|(name, _)| *name != "config") {
                numbers(value, &format!("{path}.{name}"), numbers_by_path);
            }
        }
        Value::Array(items) => items
            .iter()
            .for_each(|item| numbers(item, path, numbers_by_path)),
        _ => {}
    }
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "whole numbers, and small ones"
)]
fn reported(snapshotter: &Snapshotter) -> BTreeMap<String, u64> {
    let values =
        snapshotter
            .snapshot()
            .into_vec()
            .into_iter()
            .map(|(key, _, description, value)| {
                assert!(description.is_some(), "{key:?} is not described");
                let labels: Vec<_> = key
                    .key()
                    .labels()
                    .map(|label| format!("{}={}", label.key(), label.value()))
                    .collect();
                let value = match value {
                    DebugValue::Counter(count) => count,
                    DebugValue::Gauge(level) => level.into_inner() as u64,
                    DebugValue::Histogram(_) => 0,
                };
                (
                    format!("{}{{{}}}", key.key().name(), labels.join(",")),
                    value,
                )
            });
    values.collect()
}

#[test]
fn every_number_of_stats_is_reported() {
    let (recorder, mut reporter) = (DebuggingRecorder::new(), Reporter::default());
    let (stats, gauges) = numbered();
    metrics::with_local_recorder(&recorder, || reporter.update(&stats, &gauges));
    let reported: BTreeSet<_> = reported(&recorder.snapshotter()).into_values().collect();
    let mut expected = BTreeMap::new();
    numbers(&serde_json::to_value(&stats).unwrap(), "", &mut expected);
    expected.retain(|path, _| !path.ends_with("provider_count"));
    assert!(expected.len() > 100, "{expected:?}");
    let missing: Vec<_> = expected
        .iter()
        .filter(|(_, number)| !reported.contains(*number))
        .collect();
    assert!(missing.is_empty(), "{missing:?}");
    let queue = &gauges.queues[0];
    let (_, size) = gauges.sizes[0];
    let of_store = [size.tombstones, size.bytes, gauges.unreadable[0].1];
    for level in [
        gauges.unspread_bytes,
        queue.length,
        queue.longest,
        gauges.connections,
    ]
    .into_iter()
    .chain(of_store)
    {
        assert!(reported.contains(&(level as u64)));
    }
}

#[test]
fn counters_report_increments_across_a_restart() {
    let (recorder, mut reporter) = (DebuggingRecorder::new(), Reporter::default());
    let (mut stats, gauges) = numbered();
    let mut counted = |probes| {
        stats.gossip.counters.probes = probes;
        metrics::with_local_recorder(&recorder, || reporter.update(&stats, &gauges));
        reported(&recorder.snapshotter())["phalanx_probes_total{node_id=a}"] // a snapshot resets it
    };
    assert_eq!(counted(5), 5);
    assert_eq!(counted(7), 2);
    assert_eq!(counted(7), 0);
    assert_eq!(counted(0), 0); // it was stopped
    assert_eq!(counted(3), 3);
}

#[test]
fn stale_gauges_fall_to_zero_and_label_values_are_bounded() {
    let (recorder, mut reporter) = (
        PrometheusBuilder::new().build_recorder(),
        Reporter::default(),
    );
    let (mut stats, gauges) = numbered();
    let zone = stats.membership.zones["fra"];
    for round in 0..100 {
        stats.membership.zones =
            BTreeMap::from([(format!("z{round}"), zone), (format!("y{round}"), zone)]);
        metrics::with_local_recorder(&recorder, || reporter.update(&stats, &gauges));
    }
    let page = recorder.handle().render();
    let alive = page
        .lines()
        .filter(|line| line.starts_with("phalanx_members{") && line.contains("alive"));
    let counts: Vec<u64> = alive
        .map(|line| line.rsplit(' ').next().unwrap().parse().unwrap())
        .collect();
    assert_eq!(counts.len(), 65); // 64 and the rest
    assert_eq!(counts.into_iter().sum::<u64>(), 2 * zone.alive_count as u64);
}

/// A recorder that collects the metrics' descriptions by name.
#[derive(Default)]
struct Lister(Mutex<BTreeMap<String, Listed>>);

/// Kind, meaning and labels.
type Listed = (&'static str, String, BTreeSet<String>);

impl Lister {
    fn describe(&self, key: &KeyName, kind: &'static str, description: &SharedString) {
        self.0
            .lock()
            .unwrap()
            .entry(key.as_str().into())
            .or_default()
            .1 = description.to_string();
        self.0
            .lock()
            .unwrap()
            .entry(key.as_str().into())
            .or_default()
            .0 = kind;
    }

    fn register(&self, key: &Key) {
        let labels = key
            .labels()
            .map(|label| label.key().to_owned())
            .filter(|label| label != "node_id");
        self.0
            .lock()
            .unwrap()
            .entry(key.name().into())
            .or_default()
            .2
            .extend(labels);
    }
}

impl Recorder for Lister {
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
const STABLE_COUNTERS: [&str; 18] = [
    "phalanx_claims_forged_total",
    "phalanx_conflicts_total",
    "phalanx_deaths_total",
    "phalanx_identity_failed_renewals_total",
    "phalanx_impersonations_total",
    "phalanx_late_wakeups_total",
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
fn table() -> String {
    let recorder = Lister::default();
    metrics::with_local_recorder(&recorder, || {
        let (stats, gauges) = numbered();
        Reporter::default().update(&stats, &gauges);
        let node_id = &stats.membership.node_id;
        let meter = Meter::new(node_id);
        meter.handshake(true, "admitted", Duration::ZERO);
        meter.applied("message", Duration::ZERO);
        applied(node_id, &StateType::HEALTH, Duration::ZERO);
    });
    let descriptions = recorder.0.into_inner().unwrap();
    for name in STABLE_COUNTERS {
        assert!(descriptions.contains_key(name), "{name} is promised");
    }
    let mut table = String::new();
    for section in ["Gauges", "Histograms", "Counters"] {
        writeln!(table, "\n## {section}\n\n| name | meaning |\n|---|---|").unwrap();
        for (name, (kind, description, labels)) in &descriptions {
            assert!(
                !kind.is_empty() && !description.is_empty(),
                "{name} is not described"
            );
            let is_stable = *kind != "Counters" || STABLE_COUNTERS.contains(&name.as_str());
            if *kind == section && is_stable {
                let labels = labels
                    .iter()
                    .map(String::as_str)
                    .collect::<Vec<_>>()
                    .join(",");
                let labels = if labels.is_empty() {
                    labels
                } else {
                    format!("{{{labels}}}")
                };
                let description = description.trim_end_matches('.').replace('|', "\\|");
                writeln!(table, "| `{name}{labels}` | {description} |").unwrap();
            }
        }
    }
    table
}

#[test]
fn the_table_of_the_documentation_is_complete() {
    let marker = "<!-- generated by src/metrics/tests.rs -->\n";
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/metrics.md");
    let page = fs::read_to_string(&path).unwrap();
    let (head, _) = page
        .split_once(marker)
        .expect("the page marks where its tables begin");
    let expected = format!("{head}{marker}{}", table());
    if std::env::var_os("METRICS_TABLE").is_some_and(|mode| mode == "write") {
        fs::write(&path, &expected).unwrap();
    } else {
        assert!(
            page == expected,
            "docs/metrics.md is stale: METRICS_TABLE=write cargo test --features metrics metrics::"
        );
    }
}
