//! Validates local writes to the built-in types, so that a program gets an error for a record that tables would skip.

use serde::{Deserialize, de::DeserializeOwned};

use super::backends::{self, Backend};
use super::conntrack::{Claim, FlowKey};
use super::drain::{Drain, Progress, parts_of};
use super::health::{Health, HealthStatus};
use super::limits::{LimitRule, rules};
use super::{circuit_breaker::Breaker, counters::CounterPart, registers::decode};
use crate::{Error, StateType, Value};

/// Whether `key` is a named drain order for `target`. An operator who removes orders knows only the target.
pub(crate) fn is_order_for(target: &str, key: &str) -> bool {
    key != target && parts_of(key).0 == target
}

/// Refuses a record that its type's table would leave out. Types without a table take any value.
pub(crate) fn check(state_type: &StateType, key: &str, value: &Value) -> Result<(), Error> {
    let (read, expected) = if *state_type == StateType::HEALTH {
        (health(value), r#"{"status":"healthy"}, "unhealthy" or "unknown", as phalanx::lb::Health has it"#)
    } else if *state_type == StateType::CIRCUIT_BREAKER {
        let expected =
            r#"{"state":"open","period_ms":30000}, "half-open" or "closed", as phalanx::lb::Breaker has it"#;
        (reads::<Breaker>(value), expected)
    } else if *state_type == StateType::DRAIN {
        let expected = r#"{"proxy_name":"web","who":"alice","why":"update"}, as phalanx::lb::Drain has it"#;
        (reads::<Drain>(value), expected)
    } else if *state_type == StateType::DRAIN_PROGRESS {
        (reads::<Progress>(value), "what phalanx::lb::Drains writes")
    } else if *state_type == StateType::COUNTER {
        (reads::<CounterPart>(value), r#"{"value":12}, as phalanx::lb::CounterPart has it"#)
    } else if *state_type == StateType::CONNTRACK {
        (flow(key, value), "what phalanx::lb::Conntrack writes")
    } else if state_type.as_str() == backends::TYPE {
        let expected =
            r#"10.0.0.4:80 or {"address":"10.0.0.4:80","weight":50}, as phalanx::lb::Backend has it"#;
        (value.decode::<Backend>().map(drop), expected)
    } else if state_type.as_str() == rules::TYPE {
        let expected = r#"{"keys":"ip/*","rate":"100/s burst 50"}, as phalanx::lb::LimitRule has it"#;
        (rules::check_name(key).and_then(|()| reads::<LimitRule>(value)), expected)
    } else {
        return Ok(());
    };
    read.map_err(|error| Error::Unreadable {
        state_type: state_type.to_string(),
        key: key.into(),
        fault: describe(&error),
        expected,
    })
}

/// Says why a value cannot be read.
fn describe(error: &Error) -> String {
    let Error::Decode { source } = error else { return error.to_string() };
    match source.downcast_ref() {
        // The decoder's own message names a byte of the encoding.
        Some(rmp_serde::decode::Error::TypeMismatch(_)) => {
            "invalid type: a field has a value of another kind".into()
        }
        _ => source.to_string(),
    }
}

fn reads<V: DeserializeOwned>(value: &Value) -> Result<(), Error> {
    decode::<V>(value).map(drop)
}

/// Tables read an unrecognised status as `Unknown`; in a local write it is a typo.
fn health(value: &Value) -> Result<(), Error> {
    #[derive(Deserialize)]
    struct Named {
        status: String,
    }
    let read = decode::<Health>(value)?;
    let Named { status } = decode(value)?;
    if read.status == HealthStatus::Unknown && status != "unknown" {
        return Err(Error::Decode { source: format!("there is no status {status:?}").into() });
    }
    Ok(())
}

fn flow(key: &str, value: &Value) -> Result<(), Error> {
    if FlowKey::from_key(key).is_none() {
        return Err(Error::Decode { source: "its key is not a flow key".into() });
    }
    Claim::from_value(value).map(drop)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::lb::{conntrack::Flow, health::CheckKind};

    fn refusal(of: &StateType, key: &str, value: &impl serde::Serialize) -> Option<String> {
        check(of, key, &Value::encode(value).unwrap()).err().map(|error| error.to_string())
    }

    #[test]
    fn readable_values_are_accepted_even_with_unknown_fields() {
        let mut health = Health::unhealthy("down");
        health.check = CheckKind::Passive;
        assert_eq!(refusal(&StateType::HEALTH, "b", &health), None);
        for (of, value) in [
            (StateType::HEALTH, json!({ "status": "unknown", "weight": 7 })),
            (StateType::CIRCUIT_BREAKER, json!({ "state": "half-open" })),
            (StateType::DRAIN, json!({ "proxy_name": "web", "deadline_ms": 60_000 })),
            (StateType::DRAIN_PROGRESS, json!({ "open": 3 })),
            (StateType::COUNTER, json!({ "value": 3, "window_ms": 1_000 })),
            ("backend".into(), json!("[2001:db8::7]:443")),
            ("backend".into(), json!({ "weight": 50, "colour": "blue" })),
            ("routes".into(), json!("anything")),
        ] {
            assert_eq!(refusal(&of, "b", &value), None, "{of}");
        }
        let (key, claim) = (
            FlowKey::tcp(([192, 0, 2, 1], 1).into(), ([192, 0, 2, 2], 2).into()),
            Claim { generation: 1, closed: false, flow: Flow::new(None) },
        );
        assert!(check(&StateType::CONNTRACK, &key.to_key(), &claim.to_value().unwrap()).is_ok());
    }

    #[test]
    fn unreadable_values_are_refused_with_the_expected_format() {
        for (of, value, says) in [
            (StateType::DRAIN, json!("draining"), "proxy_name"),
            (StateType::DRAIN, json!({ "proxy": "web" }), "missing field `proxy_name`"),
            (StateType::HEALTH, json!("up"), r#"{"status":"healthy"}"#),
            (StateType::HEALTH, json!({ "status": "up" }), "there is no status \"up\""),
            (StateType::HEALTH, json!({ "status": "healthy", "reason": 7 }), "invalid type"),
            (StateType::CIRCUIT_BREAKER, json!({ "state": "ajar" }), "unknown variant `ajar`"),
            (StateType::CIRCUIT_BREAKER, json!({ "state": "open", "error_rate": 7.0 }), "from 0 to 1"),
            (StateType::COUNTER, json!(7), r#"{"value":12}"#),
            ("backend".into(), json!("10.0.0.4"), "use ip:port"),
            ("backend".into(), json!({ "address": "10.0.0.4:80", "weight": "high" }), "invalid type"),
            (rules::TYPE.into(), json!({ "keys": "*", "rate": "100" }), "it has no period"),
            (rules::TYPE.into(), json!({ "keys": "", "rate": "100/s" }), "1 to 256 bytes"),
            (StateType::DRAIN_PROGRESS, json!([7]), "lb::Drains"),
            (StateType::CONNTRACK, json!({}), "its key is not a flow key"),
        ] {
            let told = refusal(&of, "web-1", &value).unwrap_or_else(|| panic!("{of}: {value} is taken"));
            assert!(told.starts_with(&format!("record {of}/\"web-1\"")) && told.contains(says), "{told}");
        }
    }
}
