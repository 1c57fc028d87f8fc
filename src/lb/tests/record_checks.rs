//! Each attached table refuses the local writes that it could not read.

use serde_json::json;

use crate::lb::conntrack::{Claim, Flow, FlowKey};
use crate::lb::{CheckKind, Conntrack, Counters, Fleet, Health, LimitRules, limits::rules};
use crate::{Cluster, Config, Error, StateType, Value};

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

#[test]
fn unreadable_values_are_refused_with_the_expected_format() {
    let cases = [
        (StateType::DRAIN, json!("draining"), "proxy_name"),
        (
            StateType::DRAIN,
            json!({ "proxy": "web" }),
            "missing field `proxy_name`",
        ),
        (StateType::HEALTH, json!("up"), r#"{"status":"healthy"}"#),
        (
            StateType::HEALTH,
            json!({ "status": "up" }),
            "there is no status \"up\"",
        ),
        (
            StateType::HEALTH,
            json!({ "status": "healthy", "reason": 7 }),
            "invalid type",
        ),
        (
            StateType::CIRCUIT_BREAKER,
            json!({ "state": "ajar" }),
            "unknown variant `ajar`",
        ),
        (
            StateType::CIRCUIT_BREAKER,
            json!({ "state": "open", "error_rate": 7.0 }),
            "from 0 to 1",
        ),
        (StateType::COUNTER, json!(7), r#"{"value":12}"#),
        ("backend".into(), json!("10.0.0.4"), "use ip:port"),
        (
            "backend".into(),
            json!({ "address": "10.0.0.4:80", "weight": "high" }),
            "invalid type",
        ),
        (
            rules::TYPE,
            json!({ "keys": "*", "rate": "100" }),
            "it has no period",
        ),
        (
            rules::TYPE,
            json!({ "keys": "", "rate": "100/s" }),
            "1 to 256 bytes",
        ),
        (StateType::DRAIN_PROGRESS, json!([7]), "lb::Drains"),
        (StateType::CONNTRACK, json!({}), "its key is not a flow key"),
    ];

    for (state_type, value, expected) in cases {
        let Some(message) = error_message(&state_type, "web-1", &value) else {
            panic!("{state_type}: {value} is accepted");
        };

        let prefix = format!("record {state_type}/\"web-1\"");
        assert!(message.starts_with(&prefix), "{message}");
        assert!(message.contains(expected), "{message}");
    }
}
