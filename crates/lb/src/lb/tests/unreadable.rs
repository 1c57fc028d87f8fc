//! Tests that unreadable values are skipped, counted and logged once per node, and that unknown
//! fields are tolerated.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex},
};

use phalanx_proto::types::state::{StateType, Value};
use serde::Serialize;
use serde_json::json;
use tracing::Level;

use super::{
    TableInputs as _,
    model::id,
    support::{
        OVERSIZED_CLAIM_LEN, alive_nodes, changes, encode, flow_key, flow_table, next_timeout_by,
        open_claim, order_key, put, put_claim, secs,
    },
};
use crate::lb::{
    circuit::{Breaker, CircuitRule, CircuitState, CircuitViewRule},
    conntrack::{Claim, ConntrackRules, Flow, Flows},
    counters::CounterLogic,
    drain::{Drain, DrainLogic, DrainRules},
    health::{Health, HealthLogic, HealthRules},
    live_nodes::{LiveNodes, MonoTime},
    observations::Observations,
    table::TableLogic,
};

#[derive(Clone, Default)]
struct LogBuffer(Arc<Mutex<Vec<u8>>>);

impl io::Write for LogBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().extend(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Runs `action`, and returns the warnings that it logs.
fn capture_warnings(action: impl FnOnce()) -> Vec<String> {
    let log = LogBuffer::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(Level::WARN)
        .with_ansi(false)
        .with_writer(move || writer.clone())
        .finish();

    tracing::subscriber::with_default(subscriber, action);

    let bytes = log.0.lock().unwrap().clone();
    let text = String::from_utf8(bytes).unwrap();
    text.lines().map(Into::into).collect()
}

/// Feeds a table a valid value from `n1`, then invalid ones from `n1` and `n2`. `is_visible`
/// returns whether the table's view has the value.
fn assert_skips_invalid<L: TableLogic>(
    mut table: L,
    (state_type, key): (&StateType, &str),
    valid: &Value,
    invalid: &[Value],
    is_visible: impl Fn(&L) -> bool,
) {
    table.set_members(alive_nodes(0, 3));

    let warnings = capture_warnings(|| {
        table.receive(&put(state_type.clone(), key, valid.clone(), 1, 1));
        assert!(is_visible(&table));
        assert_eq!(table.unreadable(), 0);

        let mut count = 0;
        let mut version = 1;
        for source in [1, 2, 1] {
            for value in invalid {
                version += 1;
                let change = put(state_type.clone(), key, value.clone(), version, source);
                table.receive(&change);

                count += 1;
                assert_eq!(table.unreadable(), count, "{change:?} was accepted");
                assert!(!is_visible(&table), "a value is visible after {change:?}");
            }
        }
    });

    assert_eq!(warnings.len(), 2, "one warning per node: {warnings:#?}");
    for (line, node) in warnings.iter().zip(["n1", "n2"]) {
        assert!(line.contains(state_type.as_str()), "{line}");
        assert!(line.contains(&format!("source_node={node}")), "{line}");
    }

    // A later valid value from the same node is accepted.
    table.receive(&put(state_type.clone(), key, valid.clone(), 1_000, 1));
    assert!(is_visible(&table));
}

/// Values that no table can read.
fn malformed_values() -> Vec<Value> {
    vec![
        encode("text"),
        encode(&("open", 7)),
        encode(&json!({})),
        encode(&()),
        encode(&f64::NAN),
        encode(&[1, 2, 3]),
    ]
}

fn open_breaker(error_rate: f64) -> Breaker {
    Breaker {
        state: CircuitState::Open,
        error_rate,
        period: secs(1),
        recovered: false,
    }
}

#[test]
fn unreadable_health_is_skipped_counted_and_logged_once_per_node() {
    let table = HealthLogic::new(HealthRules::default(), id(0), Box::new(drop));
    let valid = encode(&Health::healthy());

    let invalid_time = BTreeMap::from([("status", "healthy"), ("last_check", "yesterday")]);
    let mut invalid = malformed_values();
    invalid.extend([
        encode(&json!({ "status": ["healthy"] })),
        encode(&json!({ "status": "healthy", "consecutive_failures": -1 })),
        encode(&invalid_time),
    ]);

    let record = (&StateType::HEALTH, "b");
    let is_visible = |table: &HealthLogic| !table.status("b").opinions.is_empty();
    assert_skips_invalid(table, record, &valid, &invalid, is_visible);
}

#[test]
fn unreadable_breakers_are_skipped_counted_and_logged_once_per_node() {
    let table = Observations::new(CircuitViewRule(CircuitRule::MostSevere), id(0));
    let valid = encode(&open_breaker(0.0));

    let rates = [
        f64::NAN,
        -f64::NAN,
        f64::INFINITY,
        f64::NEG_INFINITY,
        -0.0,
        -0.1,
        1.1,
    ];
    let mut invalid = malformed_values();
    invalid.extend(rates.map(|rate| encode(&open_breaker(rate))));
    invalid.push(encode(&json!({ "state": "ajar" })));
    invalid.push(encode(&json!({ "state": "open", "period_ms": -1 })));

    let record = (&StateType::CIRCUIT_BREAKER, "b");
    let is_visible = |table: &Observations<CircuitViewRule>| table.view("b").is_some();
    assert_skips_invalid(table, record, &valid, &invalid, is_visible);
}

#[test]
fn unreadable_drain_orders_are_skipped_counted_and_logged_once_per_node() {
    let table = DrainLogic::new(id(0), DrainRules::default());
    let valid = encode(&Drain::new("web", "alice", ""));

    let mut invalid = malformed_values();
    invalid.extend([
        encode(&json!({ "proxy_name": "web", "deadline_ms": "soon" })),
        encode(&json!({ "proxy_name": "web", "deadline_ms": -1 })),
        encode(&json!({ "proxy_name": 7 })),
    ]);

    let key = order_key("b", 1);
    let record = (&StateType::DRAIN, key.as_str());
    let is_visible = |table: &DrainLogic| table.view("b").is_some();
    assert_skips_invalid(table, record, &valid, &invalid, is_visible);
}

#[test]
fn unreadable_progress_is_skipped_counted_and_logged_once_per_node() {
    let mut table = DrainLogic::new(id(0), DrainRules::default());
    let order = encode(&Drain::new("web", "alice", ""));
    table.receive(&put(StateType::DRAIN, "b", order, 1, 1));
    let valid = encode(&json!({ "order": "", "open": 7, "done": false, "apart": false }));

    let mut invalid = malformed_values();
    let empty_map = encode(&json!({})); // a valid report of progress
    invalid.retain(|value| *value != empty_map);
    invalid.push(encode(&json!({ "order": "", "open": -1 })));
    invalid.push(encode(&json!({ "order": "", "done": "almost" })));

    let record = (&StateType::DRAIN_PROGRESS, "b");
    let is_visible = |table: &DrainLogic| table.view("b").is_some_and(|view| view.open == 7);
    assert_skips_invalid(table, record, &valid, &invalid, is_visible);
}

#[test]
fn unreadable_counts_are_skipped_counted_and_logged_once_per_node() {
    let table = CounterLogic::new(id(0));
    let valid = encode(&json!({ "value": 7 }));

    let mut invalid = malformed_values();
    invalid.extend([
        encode(&json!({ "value": -1 })),
        encode(&json!({ "value": 1.5 })),
        encode(&BTreeMap::from([("value", f64::INFINITY)])),
        encode(&json!({ "value": 1, "window_ms": "long" })),
    ]);

    let record = (&StateType::COUNTER, "c");
    let is_visible = |table: &CounterLogic| table.view("c").is_some();
    assert_skips_invalid(table, record, &valid, &invalid, is_visible);
}

#[test]
fn unreadable_flows_are_skipped_counted_and_logged_once_per_node() {
    let table = Flows::new(ConntrackRules::default(), id(0), Box::new(drop));
    let valid = open_claim(0).to_value().unwrap();

    let binary = |bytes: &[u8]| encode(serde_bytes::Bytes::new(bytes));
    let unknown_flags = binary(&[0xff, 0, 0, 0, 0, 0]);
    let too_many_extra_bytes = binary(&[0; OVERSIZED_CLAIM_LEN]);
    let all_continuation_bits = binary(&[0x80; 40]);

    let mut invalid = malformed_values();
    invalid.extend([
        binary(&[]),
        unknown_flags,
        too_many_extra_bytes,
        all_continuation_bits,
    ]);

    let key = flow_key(1).to_key();
    let record = (&StateType::CONNTRACK, key.as_str());
    let is_visible = |table: &Flows| table.view(&flow_key(1)).is_some();
    assert_skips_invalid(table, record, &valid, &invalid, is_visible);
}

/// Feeds a table a value with one more field than this version knows, which must be readable.
fn receive_with_unknown_field(
    table: &mut impl TableLogic,
    state_type: StateType,
    value: impl Serialize,
) {
    let mut fields = serde_json::to_value(value).unwrap();
    fields["since_the_next_version"] = json!({ "weight": 0.5 });

    table.set_members(alive_nodes(0, 3));
    table.receive(&put(state_type, "b", encode(&fields), 1, 1));
    assert_eq!(table.unreadable(), 0);
}

#[test]
fn an_unknown_field_is_ignored() {
    let mut health = HealthLogic::new(HealthRules::default(), id(0), Box::new(drop));
    receive_with_unknown_field(&mut health, StateType::HEALTH, Health::healthy());
    assert!(!health.status("b").opinions.is_empty());

    let mut circuits = Observations::new(CircuitViewRule(CircuitRule::MostSevere), id(0));
    receive_with_unknown_field(&mut circuits, StateType::CIRCUIT_BREAKER, open_breaker(0.5));
    assert!(circuits.view("b").is_some());

    let mut drains = DrainLogic::new(id(0), DrainRules::default());
    let order = Drain::new("web", "alice", "");
    let progress = json!({ "order": "", "open": 7 });
    receive_with_unknown_field(&mut drains, StateType::DRAIN, order);
    receive_with_unknown_field(&mut drains, StateType::DRAIN_PROGRESS, progress);
    assert_eq!(drains.view("b").unwrap().open, 7);

    let mut counters = CounterLogic::new(id(0));
    receive_with_unknown_field(&mut counters, StateType::COUNTER, json!({ "value": 7 }));
    assert_eq!(counters.view("b").unwrap().sum, 7);
}

/// Runs all timers up to `end`, and returns the last claim that was written under each key.
fn run_until(table: &mut Flows, end: MonoTime) -> BTreeMap<String, Claim> {
    let mut claims = BTreeMap::new();
    while let Some(now) = next_timeout_by(table, end) {
        table.handle_timeout(now, &mut changes());
        for write in table.take_writes(now) {
            let claim = Claim::from_value(&write.value.unwrap()).unwrap();
            claims.insert(write.key, claim);
        }
    }
    claims
}

#[test]
fn unknown_fields_of_a_flow_survive_a_takeover() {
    let mut table = flow_table(ConntrackRules {
        min_age: MonoTime::ZERO,
        ..ConntrackRules::default()
    });
    let extra_by_flow = [(1, vec![7, 8, 9]), (2, vec![4, 5])];
    for (number, extra) in &extra_by_flow {
        let mut claim = open_claim(0);
        claim.flow.extra = extra.clone().into();
        table.receive(&put_claim(*number, &claim, 1, 1));
    }

    // One flow is taken over by `insert`, the other when its node dies.
    assert!(table.insert(flow_key(1), Flow::new(None), secs(1), &mut changes()));
    table.set_members_at(Arc::new(LiveNodes::alone(id(0))), secs(1));
    let claims = run_until(&mut table, secs(5));
    for (number, extra) in &extra_by_flow {
        let claim = &claims[&flow_key(*number).to_key()];
        assert_eq!(claim.generation, 1);
        assert_eq!(claim.flow.extra.to_vec(), *extra);
    }

    // The application then replaces the data of both flows.
    for number in [1, 2] {
        let flow = Flow {
            packets: 99,
            ..Flow::new(None)
        };
        let replace = |stored: &mut Flow| stored.replace(flow);
        assert!(table.update(&flow_key(number), secs(40), &mut changes(), replace));
    }

    let claims = run_until(&mut table, secs(45));
    for (number, extra) in &extra_by_flow {
        let claim = &claims[&flow_key(*number).to_key()];
        assert_eq!(claim.flow.packets, 99);
        assert_eq!(claim.flow.extra.to_vec(), *extra);
    }
}
