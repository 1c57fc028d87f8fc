//! Each attached table refuses the local writes that it could not read.

use phalanx_node::{Cluster, Config, internals::ClusterInternals};
use phalanx_proto::{
    Error,
    types::state::{StateType, Value},
};
use serde_json::json;

use crate::lb::conntrack::{Claim, Flow, FlowKey};
use crate::lb::{
    Counters, Fleet,
    conntrack::Conntrack,
    health::{CheckKind, Health},
    limits::{LimitRules, rules},
};

fn check_write(state_type: &StateType, key: &str, value: &Value) -> Result<(), Error> {
    let cluster = Cluster::new(Config::default()).unwrap();
    let _fleet = Fleet::attach(&cluster).unwrap();
    let _counters = Counters::attach(&cluster).unwrap();
    let _flows = Conntrack::attach(&cluster).unwrap();
    let _rules = LimitRules::attach(&cluster).unwrap();

    cluster.driver().check_for_table(state_type, key, value)
}

fn error_message(
    state_type: &StateType,
    key: &str,
    value: &impl serde::Serialize,
) -> Option<String> {
    let value = Value::encode(value).unwrap();
    match check_write(state_type, key, &value) {
        Ok(()) => None,
        Err(error) => Some(error.to_string()),
    }
}

#[test]
fn readable_values_are_accepted_even_with_unknown_fields() {
    let mut health = Health::unhealthy("down");
    health.check = CheckKind::Passive;
    assert_eq!(error_message(&StateType::HEALTH, "b", &health), None);

    let cases = [
        (
            StateType::HEALTH,
            json!({ "status": "unknown", "weight": 7 }),
        ),
        (StateType::CIRCUIT_BREAKER, json!({ "state": "half-open" })),
        (
            StateType::DRAIN,
            json!({ "proxy_name": "web", "deadline_ms": 60_000 }),
        ),
        (StateType::DRAIN_PROGRESS, json!({ "open": 3 })),
        (
            StateType::COUNTER,
            json!({ "value": 3, "window_ms": 1_000 }),
        ),
        ("backend".into(), json!("[2001:db8::7]:443")),
        ("backend".into(), json!({ "weight": 50, "colour": "blue" })),
        ("routes".into(), json!("anything")),
    ];
    for (state_type, value) in cases {
        let message = error_message(&state_type, "b", &value);
        assert_eq!(message, None, "{state_type}");
    }

    let key = FlowKey::tcp(([192, 0, 2, 1], 1).into(), ([192, 0, 2, 2], 2).into());
    let claim = Claim {
        generation: 1,
        closed: false,
        flow: Flow::new(None),
    };
    let value = claim.to_value().unwrap();
    assert!(check_write(&StateType::CONNTRACK, &key.to_key(), &value).is_ok());
}

/// Asserts that a write is refused, with a message that names the record and contains `expected`.
#[track_caller]
fn assert_refused(state_type: &StateType, value: &serde_json::Value, expected: &str) {
    let Some(message) = error_message(state_type, "web-1", value) else {
        panic!("{state_type}: {value} is accepted");
    };

    let prefix = format!("record {state_type}/\"web-1\"");
    assert!(message.starts_with(&prefix), "{message}");
    assert!(message.contains(expected), "{message}");
}

#[test]
fn unreadable_values_are_refused_with_the_expected_format() {
    let drain = StateType::DRAIN;
    assert_refused(&drain, &json!("draining"), "proxy_name");
    let wrong_field = json!({ "proxy": "web" });
    assert_refused(&drain, &wrong_field, "missing field `proxy_name`");

    let health = StateType::HEALTH;
    assert_refused(&health, &json!("up"), r#"{"status":"healthy"}"#);
    let unknown_status = json!({ "status": "up" });
    assert_refused(&health, &unknown_status, "there is no status \"up\"");
    let numeric_reason = json!({ "status": "healthy", "reason": 7 });
    assert_refused(&health, &numeric_reason, "invalid type");

    let breaker = StateType::CIRCUIT_BREAKER;
    let unknown_state = json!({ "state": "ajar" });
    assert_refused(&breaker, &unknown_state, "unknown variant `ajar`");
    let rate_too_high = json!({ "state": "open", "error_rate": 7.0 });
    assert_refused(&breaker, &rate_too_high, "from 0 to 1");

    let backend: StateType = "backend".into();
    assert_refused(&backend, &json!("10.0.0.4"), "use ip:port");
    let string_weight = json!({ "address": "10.0.0.4:80", "weight": "high" });
    assert_refused(&backend, &string_weight, "invalid type");

    let without_period = json!({ "keys": "*", "rate": "100" });
    assert_refused(&rules::TYPE, &without_period, "it has no period");
    let empty_keys = json!({ "keys": "", "rate": "100/s" });
    assert_refused(&rules::TYPE, &empty_keys, "1 to 256 bytes");

    assert_refused(&StateType::COUNTER, &json!(7), r#"{"value":12}"#);
    assert_refused(&StateType::DRAIN_PROGRESS, &json!([7]), "lb::drain::Drains");
    assert_refused(
        &StateType::CONNTRACK,
        &json!({}),
        "its key is not a flow key",
    );
}
