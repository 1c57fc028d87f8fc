//! Tests the defaults of `Config`, and its serde form.

use super::*;

#[derive(Debug, Serialize, Deserialize)]
struct File {
    cluster: Config,
}

/// The documented default of every key.
const DEFAULTS: &str = r#"{
    "enabled": false, "node-id": "auto", "bind-address": "0.0.0.0", "bind-port": 7946, "seeds": [],
    "profile": "lan", "seeds-file": null, "require-most-seeds": true,
    "state-dir": null, "persist-state": true,
    "gossip-interval-ms": 200, "gossip-fanout": 2, "push-pull-interval-ms": 10000, "max-batch-size": 100,
    "zone": null, "ping-interval-ms": 1000, "ping-timeout-ms": 500, "ping-req-count": 3,
    "suspicion-mult": 3, "fast-detection": false, "port-probes": true,
    "sync-health": true, "sync-circuit-breaker": true, "sync-drain": true,
    "sync-conntrack": true, "sign": "claims", "sign-types": [], "roles": "off", "guard-types": [],
    "advertise-address": null, "tags": {},
    "tls": {"ca": null, "cert": null, "key": null, "crl": null, "crl-required": false,
        "shared-certificate": false, "watch": true, "watch-interval-ms": 10000},
    "dead-node-reclaim-ms": 86400000, "tombstone-ttl-ms": 86400000, "max-connections": 512,
    "kept-connections": 16, "max-store-mib": 1024
}"#;

#[test]
fn the_defaults_are_as_documented() {
    let documented: serde_json::Value = serde_json::from_str(DEFAULTS).unwrap();
    assert_eq!(serde_json::to_value(Config::default()).unwrap(), documented);
}

#[test]
fn the_defaults_are_valid() {
    assert_eq!(Config::default().static_errors(), []);
}

#[test]
fn a_config_round_trips_through_toml_and_json() {
    let mut config = Config {
        enabled: true,
        ..Config::default()
    };
    config.node_id = "lb-1".into();
    config.bind_address = "::1".parse().unwrap();
    config.seeds = vec!["a:1".into(), "[::1]:2".into()];
    config.zone = Some("fra".into());
    config.tags = BTreeMap::from([("rack".into(), "r, 1 = \"x\"".into())]);
    config.tls.key = Some("/etc/key.pem".into());
    config.gossip_interval = Duration::from_millis(77);
    let json = serde_json::to_value(&config).unwrap();

    let from_json: Config = serde_json::from_value(json.clone()).unwrap();
    assert_eq!(serde_json::to_value(from_json).unwrap(), json);

    let text = toml::to_string(&File { cluster: config }).unwrap();
    let from_toml = Config::from_toml(&text).unwrap();
    assert_eq!(serde_json::to_value(from_toml).unwrap(), json);

    let from_serde: File = toml::from_str(&text).unwrap();
    assert_eq!(serde_json::to_value(from_serde.cluster).unwrap(), json);
}

#[test]
fn serde_refuses_unknown_fields() {
    let error = serde_json::from_str::<Config>(r#"{"bind-prot": 1}"#)
        .unwrap_err()
        .to_string();
    assert!(error.contains("bind-prot"), "{error}");
}
