//! Tests of `load` and its messages, independent of the process's environment.

use std::collections::BTreeMap;

use super::*;

fn error_messages(result: Result<Config, Error>) -> Vec<String> {
    match result.unwrap_err() {
        Error::Config { faults } => faults.iter().map(ToString::to_string).collect(),
        other => panic!("{other}"),
    }
}

fn variables(pairs: &[(&str, &str)]) -> Vec<(OsString, OsString)> {
    pairs
        .iter()
        .map(|(name, value)| (name.into(), value.into()))
        .collect()
}

fn from_env(pairs: &[(&str, &str)]) -> Result<Config, Error> {
    Config::default().with_variables(variables(pairs))
}

/// The keys of a serialised table, dotted.
fn dotted_keys(prefix: &str, value: &serde_json::Value) -> Vec<String> {
    let mut names = Vec::new();
    for (key, value) in value.as_object().unwrap() {
        let key = format!("{prefix}{key}");
        if key == "tls" {
            names.extend(dotted_keys("tls.", value));
        } else {
            names.push(key);
        }
    }

    names.sort();
    names
}

#[test]
fn the_loader_and_serde_have_the_same_keys() {
    let mut loader_keys: Vec<_> = file_keys().map(str::to_owned).collect();
    loader_keys.sort();

    // Serde leaves these two out while they are not set.
    let config = Config {
        token_file: Some("token".into()),
        names: Some("*.lb".into()),
        ..Config::default()
    };

    let serde_keys = dotted_keys("", &serde_json::to_value(config).unwrap());

    assert_eq!(serde_keys, loader_keys);
}

#[test]
fn every_key_sets_its_own_field() {
    let text = r#"
        [other]
        anything = 1
        [cluster]
        enabled = true
        node-id = "lb-1"
        bind-address = "::1"
        bind-port = 1
        seeds = ["a:1", "b:2"]
        seeds-file = "seeds"
        require-most-seeds = false
        state-dir = "state"
        persist-state = false
        gossip-interval-ms = 2
        gossip-fanout = 3
        push-pull-interval-ms = 4
        max-batch-size = 0x05
        zone = "fra"
        profile = "wan"
        advertise-address = "10.0.0.1"
        ping-interval-ms = 6
        ping-timeout-ms = 7
        ping-req-count = 8
        suspicion-mult = 9
        fast-detection = true
        port-probes = false
        sync-health = false
        sync-circuit-breaker = false
        sync-drain = false
        sync-conntrack = false
        sign = "all"
        sign-types = ["a:1", "b:2"]
        roles = "report"
        guard-types = ["a:1", "b:2"]
        dead-node-reclaim-ms = 10
        tombstone-ttl-ms = 11
        max-store-mib = 13
        max-connections = 12
        kept-connections = 5
        tags = { rack = "r1" }
        [cluster.tls]
        ca = "ca.pem"
        cert = "cert.pem"
        key = "key.pem"
        crl = "crl.pem"
        crl-required = true
        shared-certificate = true
        watch = true
        watch-interval-ms = 13
        token-file = "token"
        names = "*.lb.example.com"
    "#;

    let mut expected = serde_json::json!({
        "enabled": true, "node-id": "lb-1", "bind-address": "::1", "bind-port": 1, "seeds": ["a:1", "b:2"],
        "profile": "wan", "seeds-file": "seeds", "state-dir": "state", "persist-state": false,
        "gossip-interval-ms": 2, "gossip-fanout": 3, "push-pull-interval-ms": 4, "max-batch-size": 5,
        "zone": "fra", "advertise-address": "10.0.0.1", "ping-interval-ms": 6, "ping-timeout-ms": 7,
        "ping-req-count": 8, "suspicion-mult": 9, "fast-detection": true, "port-probes": false,
        "sync-health": false, "sync-circuit-breaker": false,
        "sync-drain": false, "sync-conntrack": false, "sign": "all", "sign-types": ["a:1", "b:2"],
        "dead-node-reclaim-ms": 10, "tombstone-ttl-ms": 11,
        "max-connections": 12, "kept-connections": 5, "tags": {"rack": "r1"},
        "tls": {"ca": "ca.pem", "cert": "cert.pem", "key": "key.pem", "crl": "crl.pem",
            "crl-required": true, "shared-certificate": true, "watch": true, "watch-interval-ms": 13},
        "tls.token-file": "token", "tls.names": "*.lb.example.com",
    });
    // One more key would exceed the macro's recursion limit.
    expected["max-store-mib"] = 13.into();
    expected["roles"] = "report".into();
    expected["guard-types"] = ["a:1", "b:2"].into();
    expected["require-most-seeds"] = false.into();

    let from_file = Config::from_toml(text).unwrap();
    assert_eq!(serde_json::to_value(from_file).unwrap(), expected);

    // The environment sets the same fields.
    let mut pairs = Vec::new();
    for key in file_keys() {
        // Serde has some dotted keys at the top level, and nests the others.
        let value = match expected.get(key) {
            Some(value) => value,
            None => key.split('.').fold(&expected, |table, part| &table[part]),
        };
        let text = match value {
            serde_json::Value::String(text) => text.clone(),
            serde_json::Value::Array(_) => " a:1 , b:2,".into(),
            serde_json::Value::Object(_) => "rack=r1".into(),
            other => other.to_string(),
        };
        pairs.push((OsString::from(variable_for(key)), OsString::from(text)));
    }

    // The values are out of bounds for `check`, which is not called here.
    let mut config = Config::default();
    let mut errors = ConfigErrors::default();
    read_variables(pairs, &mut config, &mut errors);
    assert_eq!(serde_json::to_value(config).unwrap(), expected);
}

#[test]
fn a_profile_is_applied_before_every_other_key_wherever_it_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("lb.toml");
    let text = "[cluster]\ngossip-interval-ms = 7\nprofile = 'local'\nping-interval-ms = 1000";
    std::fs::write(&path, text).unwrap();

    let timings = |env: &[(&str, &str)]| load_timings(&path, env);
    assert_eq!(timings(&[]), [7, 1_000, 200]);
    assert_eq!(timings(&[("PHALANX_PROFILE", "")]), timings(&[]));
    assert_eq!(timings(&[("PHALANX_PROFILE", "wan")]), [7, 1_000, 1_000]);

    let env = [
        ("PHALANX_PING_INTERVAL_MS", "9"),
        ("PHALANX_PROFILE", "wan"),
    ];
    assert_eq!(timings(&env), [7, 9, 1_000]);
}

/// The gossip interval, ping interval and ping timeout of a loaded file, in milliseconds.
fn load_timings(path: &Path, env: &[(&str, &str)]) -> [u128; 3] {
    let config = Config::load_with(path, variables(env)).unwrap();
    [
        config.gossip_interval.as_millis(),
        config.ping_interval.as_millis(),
        config.ping_timeout.as_millis(),
    ]
}

#[test]
#[expect(clippy::too_many_lines, reason = "a table")]
fn an_invalid_setting_in_a_file_is_reported_with_its_line() {
    for (line, expected) in [
        (
            "bind-prot = 1",
            "bind-prot = 1: there is no such key (line 2); did you mean bind-port?",
        ),
        (
            "gossip-interval = 1",
            "gossip-interval = 1: there is no such key (line 2); did you mean gossip-interval-ms?",
        ),
        (
            "sign = \"some\"",
            "sign = \"some\": there is no such value (line 2); use \"claims\" or \"all\", or leave it out and set sign-types",
        ),
        (
            "sign = true",
            "sign = true: it is true or false (line 2); use \"claims\" or \"all\", or leave it out and set sign-types",
        ),
        (
            "sign-types = \"drain\"",
            "sign-types = \"drain\": it is a string (line 2); use a list of strings",
        ),
        (
            "tls-ca = \"x\"",
            "tls-ca = \"x\": there is no such key (line 2); did you mean tls.ca?",
        ),
        (
            "tls.cret = \"x\"",
            "tls.cret = \"x\": there is no such key (line 2); did you mean tls.cert?",
        ),
        (
            "bind_port = 1",
            "bind_port = 1: there is no such key (line 2); did you mean bind-port?",
        ),
        (
            "\"a\\nb\" = 1",
            "\"a\\nb\" = 1: there is no such key (line 2); leave it out; docs/configuration.md lists all settings",
        ),
        (
            "identity = \"x\"",
            "identity = \"x\": it cannot be written in a file (line 2); set tls.ca, tls.cert and tls.key",
        ),
        (
            "tls = \"x\"",
            "tls = \"x\": it is a string, not a table (line 2); set tls.ca, tls.cert and tls.key",
        ),
        (
            "bind-port = \"1\"",
            "bind-port = \"1\": it is a string (line 2); use a whole number from 0 to 65535",
        ),
        (
            "bind-port = 70000",
            "bind-port = 70000: it is too large (line 2); use a whole number from 0 to 65535",
        ),
        (
            "bind-port = -1",
            "bind-port = -1: it is negative (line 2); use a whole number from 0 to 65535",
        ),
        (
            "bind-port = 1.5",
            "bind-port = 1.5: it is a number with a fraction (line 2); use a whole number from 0 to 65535",
        ),
        (
            "bind-address = \"999.1.1.1\"",
            "bind-address = \"999.1.1.1\": it is not an IP address (line 2); use an address of this host, or 0.0.0.0 or :: for all of them",
        ),
        (
            "enabled = 1",
            "enabled = 1: it is a number (line 2); use true or false",
        ),
        (
            "node-id = 1",
            "node-id = 1: it is a number (line 2); use a string",
        ),
        (
            "seeds = \"a:1\"",
            "seeds = \"a:1\": it is a string (line 2); use a list of strings",
        ),
        (
            "seeds = [1]",
            "seeds = [1 items]: it is a list that holds more than strings (line 2); use a list of strings",
        ),
        (
            "tags = { a = 1 }",
            "tags = {1 keys}: it is a table that holds more than strings (line 2); use a table of strings: { rack = \"r1\" }",
        ),
        (
            "ping-interval-ms = -5",
            "ping-interval-ms = -5: it is negative (line 2); use a whole number of milliseconds, or a duration such as \"2s\"",
        ),
        (
            "ping-interval-ms = 99999999999999999999",
            "ping-interval-ms = 99999999999999999999: it is too large (line 2); use a whole number of milliseconds, or a duration such as \"2s\"",
        ),
        (
            "suspicion-mult = 4294967296",
            "suspicion-mult = 4294967296: it is too large (line 2); use a whole number",
        ),
        (
            "zone = 1979-05-27",
            "zone = 1979-05-27: it is a date (line 2); use a string",
        ),
        (
            "tls.ca = true",
            "tls.ca = true: it is true or false (line 2); use the path of a file, a string",
        ),
    ] {
        let text = format!("[cluster]\n{line}\n");
        assert_eq!(error_messages(Config::from_toml(&text)), [expected]);
    }
}

#[test]
fn out_of_range_values_are_reported_together_with_parse_errors() {
    let text = "[cluster]\nbind-port = 70000\ngossip-fanout = 0\nzone = ''";
    let messages = error_messages(Config::from_toml(text));

    let prefixes = ["bind-port = 70000", "gossip-fanout = 0", "zone = \"\""];
    assert_eq!(messages.len(), 3, "{messages:?}");
    for (message, prefix) in messages.iter().zip(prefixes) {
        assert!(message.starts_with(prefix), "{messages:?}");
    }

    // Contradictions are not reported, because the key that seems to be missing may be the misspelt
    // one.
    for text in [
        "enabled = true\nbind-prot = 7946",
        "enabled = true\ntls.ca = 'ca.pem'\ntls.crt = 'cert.pem'\ntls.key = 'key.pem'",
        "persist-state = true\nstate-dir = 5",
        "ping-intervall-ms = 5000\nping-timeout-ms = 2000",
    ] {
        let messages = error_messages(Config::from_toml(&format!("[cluster]\n{text}")));
        assert_eq!(messages.len(), 1, "{messages:?}");
    }
}

#[test]
fn bad_syntax_and_duplicate_keys_name_their_line() {
    for (text, line, reason) in [
        (
            "[cluster]\nbind-port = 1\nbind-port = 2",
            "line 3 = …",
            "duplicate key",
        ),
        ("[cluster]\nbind-port = ", "line 2 = ", ""),
        ("[cluster]\nzone = fra", "line 2 = ", "a text needs quotes"),
        ("[cluster]\nzone = nyc", "line 2 = ", "a text needs quotes"),
        ("[cluster]\n\nbind-port : 1", "line 3 = ", ""),
        ("[cluster\nbind-port = 1", "line 1 = …", ""),
        ("[cluster]\n[cluster]", "line 2 = ", "duplicate key"),
    ] {
        let messages = error_messages(Config::from_toml(text));
        assert!(messages[0].starts_with(line), "{text}: {messages:?}");
        assert!(messages[0].contains(reason), "{text}: {messages:?}");
        assert_eq!(messages[0].lines().count(), 1, "{messages:?}");
    }
}

#[test]
fn each_line_with_bad_syntax_is_reported_once_and_in_order() {
    let text = "[cluster]\nzone = 'a'\nzone = 'b'\nenabled = true\nseeds = [a, b]\nprofile = wan\n";

    let messages = error_messages(Config::from_toml(text));

    let locations: Vec<_> = messages.iter().map(|message| &message[..6]).collect();
    assert_eq!(locations, ["line 3", "line 5", "line 6"], "{messages:?}");
}

#[test]
fn at_most_ten_lines_with_bad_syntax_are_reported() {
    let text = format!("[cluster]\n{}", "not toml\n".repeat(1_000));

    assert_eq!(error_messages(Config::from_toml(&text)).len(), 10);
}

#[test]
fn a_document_without_the_cluster_table_is_refused() {
    for text in ["", "bind-port = 1", "[custer]\nbind-port = 1"] {
        assert_eq!(
            error_messages(Config::from_toml(text)),
            ["[cluster] = none: there is no such table; put the settings under [cluster]"]
        );
    }

    assert_eq!(
        error_messages(Config::from_toml("\ncluster = 1")),
        [
            "cluster = \"cluster = 1\": it is an integer, not a table (line 2); put the settings under [cluster]"
        ]
    );

    let messages = error_messages(Config::from_toml("[[cluster]]\n"));
    assert!(messages[0].contains("it is an array, not a table"));
}

#[test]
fn all_errors_in_file_and_environment_are_reported_together() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("lb.toml");
    std::fs::write(&path, "[cluster]\nzone = 1\nbind-port = 70000\n").unwrap();
    let env = variables(&[("PHALANX_ENABLED", "yes")]);

    let messages = error_messages(Config::load_with(&path, env));

    assert_eq!(messages.len(), 3, "{messages:?}");
    let location = format!("({} line 2)", path.display());
    assert!(messages[0].contains(&location), "{messages:?}");
    assert!(messages[1].starts_with("bind-port"));
    assert_eq!(
        messages[2],
        "PHALANX_ENABLED = \"yes\": it is neither true nor false; use true or false"
    );
}

#[test]
fn the_environment_overrides_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("lb.toml");
    let text = "[cluster]\nbind-port = 1\ngossip-fanout = 5\ntls.ca = 'ca.pem'\ntls.key = '/k.pem'";
    std::fs::write(&path, text).unwrap();
    let env = [
        ("PHALANX_BIND_PORT", "2"),
        ("PHALANX_TLS_CERT", "cert.pem"),
        ("HOME", "/x"),
        ("PHALANXES", ""),
    ];

    let config = Config::load_with(&path, variables(&env)).unwrap();

    assert_eq!((config.bind_port, config.gossip_fanout), (2, 5));
    assert_eq!(
        config.tls.ca,
        Some(dir.path().join("ca.pem")),
        "relative to the file"
    );
    assert_eq!(config.tls.key, Some("/k.pem".into()));
    assert_eq!(
        config.tls.cert,
        Some("cert.pem".into()),
        "relative to the working directory"
    );
}

#[test]
fn seeds_and_tags_are_lists_in_a_variable() {
    let config = from_env(&[("PHALANX_SEEDS", "[]")]).unwrap();
    assert!(config.seeds.is_empty());

    let env = [
        ("PHALANX_SEEDS", "a:1, [::1]:2,"),
        ("PHALANX_TAGS", "rack=r1, model=x=y,empty="),
    ];
    let config = from_env(&env).unwrap();
    assert_eq!(config.seeds, ["a:1", "[::1]:2"]);
    let expected = tags(&[("empty", ""), ("model", "x=y"), ("rack", "r1")]);
    assert_eq!(config.tags, expected);

    assert_eq!(from_env(&[("PHALANX_SEEDS", "")]).unwrap().seeds, [""; 0]);
}

fn tags(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs
        .iter()
        .map(|&(key, value)| (key.into(), value.into()))
        .collect()
}

#[test]
fn an_invalid_variable_is_reported_by_name() {
    for (name, value, expected) in [
        (
            "PHALANX_BIND_PROT",
            "1",
            "PHALANX_BIND_PROT = …: there is no such variable; did you mean PHALANX_BIND_PORT?",
        ),
        (
            "PHALANX_BIND_PORT",
            "70000",
            "PHALANX_BIND_PORT = \"70000\": it is too large; use a whole number from 0 to 65535",
        ),
        (
            "PHALANX_BIND_PORT",
            "x",
            "PHALANX_BIND_PORT = \"x\": it is not a whole number; use a whole number from 0 to 65535",
        ),
        (
            "PHALANX_BIND_ADDRESS",
            "999.1.1.1",
            "PHALANX_BIND_ADDRESS = \"999.1.1.1\": it is not an IP address; use an address of this host, or 0.0.0.0 or :: for all of them",
        ),
        (
            "PHALANX_TAGS",
            "rack",
            "PHALANX_TAGS = \"rack\": \"rack\" has no =; use rack=r1,model=x",
        ),
        (
            "PHALANX_GOSSIP_FANOUT",
            "0",
            "PHALANX_GOSSIP_FANOUT = 0: it is zero; use 1 to 64",
        ),
        (
            "PHALANX_SEEDS",
            "lb-1",
            "PHALANX_SEEDS = \"lb-1\": it has no port; write it as lb-1:7946",
        ),
    ] {
        assert_eq!(error_messages(from_env(&[(name, value)])), [expected]);
    }
}

#[test]
fn an_unrelated_variable_is_named_in_a_warning() {
    for (variables, warning) in [
        (
            &[("PHALANX_VERSION", "1.2.3")][..],
            "PHALANX_VERSION: no setting has this variable",
        ),
        (
            &[("PHALANX_HOME", "/opt/phalanx")],
            "PHALANX_HOME: no setting has this variable",
        ),
        (
            &[("PHALANX_TAG", "v1.2")],
            "PHALANX_TAG: no setting has this variable; did you mean PHALANX_TAGS?",
        ),
        (
            &[("PHALANX_NODE_IP", "10.0.0.7")],
            "PHALANX_NODE_IP: no setting has this variable",
        ),
        (
            &[("PHALANX_PORT", "7946")],
            "PHALANX_PORT: no setting has this variable; did you mean PHALANX_BIND_PORT?",
        ),
        (
            &[
                ("PHALANX_SERVICE_HOST", "10.96.0.7"),
                ("PHALANX_METRICS_SERVICE_PORT_HTTP", "9946"),
                ("PHALANX_PORT", "udp://10.96.0.7:7946"),
                ("PHALANX_PORT_7946_UDP", "udp://10.96.0.7:7946"),
            ],
            "PHALANX_METRICS_SERVICE_PORT_HTTP, PHALANX_PORT, PHALANX_PORT_7946_UDP, PHALANX_SERVICE_HOST: Kubernetes",
        ),
        (
            &[("PHALANX_ZONE", ""), ("PHALANX_TLS_CRL", " ")],
            "PHALANX_TLS_CRL, PHALANX_ZONE: an empty variable sets nothing",
        ),
    ] {
        let config = from_env(variables).unwrap();
        assert!(config.changes_to(&Config::default()).is_empty());

        let warnings = config.check().unwrap().warnings;
        assert_eq!(warnings.len(), 1, "{warning}: {warnings:?}");
        assert!(warnings[0].starts_with(warning), "{warning}: {warnings:?}");
    }
}

#[test]
fn whitespace_and_quotes_around_a_value_are_stripped() {
    let from_file = |line: &str| Config::from_toml(&format!("[cluster]\n{line}")).unwrap();
    let quoted = [
        ("PHALANX_ZONE", "\"fra\""),
        ("PHALANX_SEEDS", "'a:1','b:2'"),
        ("PHALANX_TLS_CA", "\"ca.pem\"\r"),
    ];
    let padded = [
        ("PHALANX_ZONE", "' fra'"),
        ("PHALANX_SEEDS", "[\"a:1\", \"b:2\"]"),
        ("PHALANX_TLS_CA", " ca.pem "),
    ];

    for config in [
        from_file("zone = ' fra '\nseeds = ['a:1 ', ' b:2']\ntls.ca = ' ca.pem'"),
        from_env(&quoted).unwrap(),
        from_env(&padded).unwrap(),
    ] {
        assert_eq!(config.zone.as_deref(), Some("fra"));
        assert_eq!(config.tls.ca, Some("ca.pem".into()));
        assert_eq!(config.seeds, ["a:1", "b:2"]);
    }

    let config = from_env(&[("PHALANX_TAGS", "rack=\"r1\", 'model'=x")]).unwrap();
    assert_eq!(config.tags, tags(&[("rack", "r1"), ("model", "x")]));

    let config = from_file("tags = { note = ' a ' }");
    assert_eq!(config.tags["note"], " a ", "a tag in a file is not trimmed");
}

#[test]
fn a_tilde_is_the_home_directory_unless_the_literal_path_exists() {
    let home = std::env::home_dir().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("lb.toml");
    std::fs::write(&path, "[cluster]\nstate-dir = '~/phalanx'\ntls.ca = 'a~b'").unwrap();
    let load = || Config::load_with(&path, []).unwrap();

    assert_eq!(load().state_dir, Some(home.join("phalanx")));
    assert_eq!(load().tls.ca, Some(dir.path().join("a~b")));

    let config = from_env(&[("PHALANX_STATE_DIR", "~")]).unwrap();
    assert_eq!(config.state_dir, Some(home));

    std::fs::create_dir_all(dir.path().join("~/phalanx")).unwrap();
    assert_eq!(
        load().state_dir,
        Some(dir.path().join("~/phalanx")),
        "an existing directory of that name takes precedence"
    );
    assert!(load().placeholder_warnings()[0].contains("it is used literally"));
}

#[test]
fn a_placeholder_in_the_token_path_causes_a_warning() {
    let config = Config {
        token_file: Some("${TOKEN}".into()),
        ..Config::default()
    };
    assert!(config.placeholder_warnings()[0].starts_with("tls.token-file = "));
}

#[test]
fn misplaced_settings_cause_a_warning_and_unrelated_ones_do_not() {
    let warnings = |text: &str| Config::from_toml(text).unwrap().warnings(None);
    for (text, warning) in [
        (
            "enabled = true\nzone = 'a'\n[cluster]",
            "enabled, zone: not read above [cluster] (line 1)",
        ),
        (
            "[cluster]\n[tls]\ncrl-required = true",
            "[tls] is outside [cluster] (line 2): its crl-required",
        ),
        (
            "[cluster]\ntls.ca = 'a'\n[tls]\ncrl = 'x'\nca = 'y'",
            "[tls] is outside [cluster] (line 3): its crl ",
        ),
        (
            "[cluster]\n[Cluster.tls]\ncrl = 'x'",
            "[Cluster] is not read (line 2); did you mean [cluster]?",
        ),
        (
            "[cluster]\n[tags]\nrack = 'r1'",
            "[tags] is outside [cluster] (line 2)",
        ),
        (
            "[cluster]\n[cluster.tags]\nrack = 'r1'\nzone = 'fra'",
            "zone (line 4) is a tag, not the setting",
        ),
        (
            "[cluster]\nsign-types = ['circuit_breaker']",
            "sign-types: \"circuit_breaker\" is not a built-in type; did you mean circuit-breaker?",
        ),
        (
            "[cluster]\nzone = '${ZONE}'",
            "zone = \"${ZONE}\": it is used literally",
        ),
    ] {
        let messages = warnings(text);
        assert_eq!(messages.len(), 1, "{warning}: {messages:?}");
        assert!(messages[0].starts_with(warning), "{warning}: {messages:?}");
    }

    for text in [
        "zone = 'a'\n[cluster]\nzone = 'b'",
        "[cluster]\n[http]\nport = 80\n[tls]\nversion = 3",
        "[cluster]\ntls = { ca = 'a', cert = 'b', key = 'c' }\n[tls]\ncert = 'x'\nkey = 'y'",
        "[cluster]\ntags = { zone = 'a' }",
        "[cluster]\ntags.rack = 'r1'\ntags.zone = 'a'",
        "[cluster]\nsign-types = ['circuit-breaker', 'routes']",
    ] {
        assert_eq!(warnings(text), [""; 0], "{text}");
    }
}

#[test]
fn a_private_key_is_refused_as_a_value_and_never_displayed() {
    // The key of RFC 8410, section 10.3.
    let key = "MC4CAQAwBQYDK2VwBCIEIJ1hsZ3v/VpguoRK9JLsLMREScVpezJpGXA7rAMcrn9g";
    let pem = format!("-----BEGIN PRIVATE KEY-----\n{key}\n-----END PRIVATE KEY-----\n");

    let key_fragment = &key[20..30];

    for text in [key, &pem, &pem.replace('\n', " ")] {
        for line in [
            "tls.key = '''KEY'''",
            "zone = '''KEY'''",
            "node-id = '''KEY'''",
            "bind-address = '''KEY'''",
            "seeds = ['''KEY''']",
            "tags = { note = '''KEY''' }",
            "bind-port = '''KEY'''",
            "nonsense = '''KEY'''",
            "tls.key = KEY",
        ] {
            let document = format!("[cluster]\n{}", line.replace("KEY", text));
            let messages = error_messages(Config::from_toml(&document));
            for message in &messages {
                assert!(!message.contains(key_fragment), "{line}: {messages:?}");
            }
        }
    }
}

#[cfg(unix)]
#[test]
fn a_variable_that_is_not_utf8_is_refused_unless_it_is_a_path() {
    use std::os::unix::ffi::OsStringExt;

    let bytes = OsString::from_vec(vec![b'a', 0xff]);

    let env = [("PHALANX_ZONE".into(), bytes.clone())];
    let messages = error_messages(Config::default().with_variables(env));
    assert!(messages[0].starts_with("PHALANX_ZONE = "), "{messages:?}");
    assert!(messages[0].contains("it is not UTF-8"), "{messages:?}");

    let env = [("PHALANX_TLS_CA".into(), bytes.clone())];
    let config = Config::default().with_variables(env).unwrap();
    assert_eq!(
        config.tls.ca,
        Some(PathBuf::from(bytes)),
        "a path need not be UTF-8"
    );
}

#[test]
fn files_that_cannot_be_read_are_refused_with_the_reason() {
    let dir = tempfile::tempdir().unwrap();
    let load = |path: &Path| Config::load_with(path, []).unwrap_err().to_string();
    let path = dir.path().join("lb.toml");

    assert!(load(&path).contains("there is no such file"));
    assert!(load(dir.path()).contains("it is a directory"));

    std::fs::write(&path, b"[cluster]\nzone = \"\xff\"").unwrap();
    let error = load(&path);
    assert!(error.contains("line 2 is not UTF-8"), "{error}");
    assert!(error.contains("lb.toml"), "{error}");

    let file = std::fs::File::create(&path).unwrap();
    let hundred_mebibytes = 100 << 20;
    file.set_len(hundred_mebibytes).unwrap();
    let error = load(&path);
    assert!(
        error.contains("it has 104857600 bytes, more than 1048576"),
        "{error}"
    );

    // A comment pads the file to the longest allowed length.
    let one_mebibyte = 1 << 20;
    let mut longest = b"[cluster]\n#".to_vec();
    longest.resize(one_mebibyte, b'x');
    std::fs::write(&path, longest).unwrap();
    assert!(Config::load_with(&path, []).is_ok());
}

#[test]
fn no_input_makes_the_loader_panic() {
    use proptest::prelude::*;
    proptest!(|(text in "(\\[cluster\\]\n)?([a-z.\"-]{1,8} ?= ?[\\[\\]{}\"0-9a-z.,=\n-]{0,12}\n){0,4}")| {
        let _ = Config::from_toml(&text);
    });
}

#[test]
fn equal_errors_of_different_keys_are_all_reported() {
    let text = "[cluster]\nx = 1\ngossip-fanout = 0\nmax-batch-size = 0";
    assert_eq!(error_messages(Config::from_toml(text)).len(), 3);
}

#[test]
fn an_interval_with_a_unit_gets_a_remedy_that_works() {
    let messages = error_messages(Config::from_toml("[cluster]\nping-interval-ms = 2s"));
    assert!(messages[0].contains("must be quoted"), "{messages:?}");

    let config = Config::from_toml("[cluster]\nping-interval-ms = '2s'").unwrap();
    assert_eq!(config.ping_interval.as_millis(), 2_000);
}

#[test]
fn a_character_that_is_hard_to_see_is_named() {
    for (line, character) in [
        ("zone = “fra”", "'“'"),
        ("\u{feff}[agent]", "'\\u{feff}'"),
        ("zone\u{a0}= 'a'", "'\\u{a0}'"),
    ] {
        let errors = error_messages(Config::from_toml(&format!("[cluster]\n{line}")));
        assert!(errors[0].contains(character), "{errors:?}");
    }
}

#[test]
fn a_key_in_any_encoding_is_not_shown_as_the_path_of_its_file() {
    let hexadecimal = "5ec4e7".repeat(11);
    let base64 = "q7Zr1Kx9Tb4Wm2/Ld8Vf3Hs6Jn0Pc+5Yg7Ra1Ue4Xo9=";

    for key in [&hexadecimal, base64] {
        let in_file = Config::from_toml(&format!("[cluster]\ntls.key = '{key}'"));
        let in_variable = from_env(&[("PHALANX_TLS_KEY", key)]);

        for errors in [in_file, in_variable].map(error_messages) {
            assert!(errors[0].contains("there is no such file"), "{errors:?}");
            assert!(!errors.concat().contains(&key[..10]), "{errors:?}");
        }
    }
}

#[test]
fn a_file_with_seeds_must_say_whether_the_node_is_enabled() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("cluster.toml");
    let load = |keys: &str, pairs: &[(&str, &str)]| {
        std::fs::write(&path, format!("[cluster]\n{keys}")).unwrap();
        Config::load_with(&path, variables(pairs))
    };

    for seeds in ["seeds = ['10.0.0.1']", "seeds-file = 'seeds'"] {
        let errors = error_messages(load(seeds, &[]));
        assert!(errors[0].contains("set enabled = true"), "{errors:?}");

        assert!(load(&format!("{seeds}\nenabled = false"), &[]).is_ok());
        assert!(load(seeds, &[("PHALANX_ENABLED", "false")]).is_ok());
    }
    assert!(!load("bind-port = 0", &[]).unwrap().enabled);
}
