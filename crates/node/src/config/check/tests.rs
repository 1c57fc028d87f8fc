//! Tests of `check` and its messages, independent of the process's environment.

use std::{collections::BTreeMap, time::Duration};

use super::{
    values::{DAY, YEAR},
    *,
};
#[cfg(unix)]
use crate::config::file::{read_bounded, regular_file_error};
use crate::config::{Profile, Sign};

/// Each error of the config, as its user reads it.
fn error_messages(config: &Config) -> Vec<String> {
    config
        .static_errors()
        .iter()
        .map(ToString::to_string)
        .collect()
}

fn config_with(change: impl FnOnce(&mut Config)) -> Config {
    let mut config = Config::default();
    change(&mut config);
    config
}

/// The errors of a config that `check` refuses.
fn check_errors(config: &Config) -> Vec<ConfigFault> {
    match config.check().unwrap_err() {
        Error::Config { faults: errors } => errors,
        other => panic!("{other}"),
    }
}

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

#[test]
#[expect(clippy::too_many_lines, reason = "a table")]
fn each_error_is_reported_with_key_value_reason_and_remedy() {
    type Case = (fn(&mut Config), &'static str);
    let cases: &[Case] = &[
        (
            |config| config.gossip_interval = ms(0),
            "gossip-interval-ms = 0: it is zero; use at least 1 and at most 86400000 (a day)",
        ),
        (
            |config| config.gossip_interval = Duration::from_micros(9),
            "gossip-interval-ms = 0: it is under a millisecond; use at least 1 and at most 86400000 (a day)",
        ),
        (
            |config| config.push_pull_interval = ms(0),
            "push-pull-interval-ms = 0: it is zero; use at least 1 and at most 86400000 (a day)",
        ),
        (
            |config| config.push_pull_interval = ms(86_400_001),
            "push-pull-interval-ms = 86400001: it is too long; use at least 1 and at most 86400000 (a day)",
        ),
        (
            |config| config.ping_interval = ms(1_000_000_000_000),
            "ping-interval-ms = 1000000000000: it is too long; use at least 1 and at most 86400000 (a day)",
        ),
        (
            |config| config.ping_timeout = ms(0),
            "ping-timeout-ms = 0: it is zero; use at least 1 and at most 86400000 (a day)",
        ),
        (
            |config| config.ping_timeout = ms(1000),
            "ping-timeout-ms = 1000: it is not below ping-interval-ms = 1000; use about half of the interval",
        ),
        (
            |config| config.dead_node_reclaim = ms(0),
            "dead-node-reclaim-ms = 0: it is zero; use at least 1 and at most 31536000000 (a year)",
        ),
        (
            |config| config.dead_node_reclaim = Duration::MAX,
            "dead-node-reclaim-ms = 18446744073709551615999: it is too long; use at least 1 and at most 31536000000 (a year)",
        ),
        (
            |config| config.tombstone_ttl = ms(0),
            "tombstone-ttl-ms = 0: it is zero; use at least 1 and at most 31536000000 (a year)",
        ),
        (
            |config| config.tombstone_ttl = ms(1_000_000_000_000),
            "tombstone-ttl-ms = 1000000000000: it is too long; use at least 1 and at most 31536000000 (a year)",
        ),
        (
            |config| config.gossip_fanout = 0,
            "gossip-fanout = 0: it is zero; use 1 to 64",
        ),
        (
            |config| config.gossip_fanout = 65,
            "gossip-fanout = 65: it is too large; use 1 to 64",
        ),
        (
            |config| config.max_batch_size = 0,
            "max-batch-size = 0: it is zero; use 1 to 10000",
        ),
        (
            |config| config.max_batch_size = 10_001,
            "max-batch-size = 10001: it is too large; use 1 to 10000",
        ),
        (
            |config| config.ping_req_count = 65,
            "ping-req-count = 65: it is too large; use 0 to 64",
        ),
        (
            |config| config.suspicion_mult = 0,
            "suspicion-mult = 0: it is zero; use 1 to 100",
        ),
        (
            |config| config.suspicion_mult = 101,
            "suspicion-mult = 101: it is too large; use 1 to 100",
        ),
        (
            |config| config.max_connections = 0,
            "max-connections = 0: it is zero; use 1 to 65536",
        ),
        (
            |config| config.max_connections = 65_537,
            "max-connections = 65537: it is too large; use 1 to 65536",
        ),
        (
            |config| config.node_id = "..".into(),
            "node-id = \"..\": it is a relative path; use \"auto\" or 1 to 128 of A-Z a-z 0-9 . _ -",
        ),
        (
            |config| config.node_id = "a b".into(),
            "node-id = \"a b\": ' ' is not allowed; use \"auto\" or 1 to 128 of A-Z a-z 0-9 . _ -",
        ),
        (
            |config| config.node_id = "n".repeat(129),
            ": it has 129 characters; use \"auto\" or 1 to 128 of A-Z a-z 0-9 . _ -",
        ),
        (
            |config| config.node_id = String::new(),
            "node-id = \"\": it is empty; use \"auto\" or 1 to 128 of A-Z a-z 0-9 . _ -",
        ),
        (
            |config| config.zone = Some(String::new()),
            "zone = \"\": it is empty; name a zone or leave the key out",
        ),
        (
            |config| config.profile = Profile::Wan,
            "profile = wan: the intervals are still those of lan; begin with Config::for_profile",
        ),
        (
            |config| config.zone = Some("x\n\u{1b}[2J".into()),
            r#"zone = "x\n\u{1b}[2J": '\n' is not allowed; leave it out"#,
        ),
        (
            |config| config.zone = Some("fra\u{202e}".into()),
            r"'\u{202e}' is not allowed; leave it out",
        ),
        (
            |config| config.zone = Some("z".repeat(65)),
            "it has 65 bytes; use at most 64 bytes",
        ),
        (
            |config| config.tags = (0..65).map(|i| (i.to_string(), String::new())).collect(),
            "tags = 65 tags: there are too many; use at most 64 tags",
        ),
        (
            |config| config.tags = BTreeMap::from([("k".into(), "v".repeat(4096))]),
            "tags = 4097 bytes: they are too long; use at most 4096 bytes in all, keys and values",
        ),
        (
            |config| config.tags = BTreeMap::from([(String::new(), "v".into())]),
            "tags = \"\" = \"v\": a tag has no name; name it",
        ),
        (
            |config| config.bind_address = "224.0.0.1".parse().unwrap(),
            "bind-address = 224.0.0.1: no socket can be bound to it; use an address of this host, or 0.0.0.0 or :: for all of them",
        ),
        (
            |config| config.bind_address = "255.255.255.255".parse().unwrap(),
            "bind-address = 255.255.255.255: no socket can be bound to it; use an address of this host, or 0.0.0.0 or :: for all of them",
        ),
        (
            |config| config.seeds = vec!["lb-1".into()],
            "seeds = \"lb-1\": it has no port; write it as lb-1:7946",
        ),
        (
            |config| config.seeds = vec!["lb-1:99999".into()],
            "seeds = \"lb-1:99999\": \"99999\" is not a port; use a port from 1 to 65535",
        ),
        (
            |config| config.seeds = vec!["::1:7946".into()],
            "seeds = \"::1:7946\": an IPv6 address needs brackets and a port; write it as [::1]:7946",
        ),
        (
            |config| config.advertise_address = Some("0.0.0.0:7946".into()),
            "advertise-address = \"0.0.0.0:7946\": 0.0.0.0 is unspecified: no node can be reached there; use an address of one host",
        ),
        (
            |config| config.advertise_address = Some("[ff02::1]:1".into()),
            "advertise-address = \"[ff02::1]:1\": ff02::1 is multicast: no node can be reached there; use an address of one host",
        ),
        (
            |config| config.advertise_address = Some("255.255.255.255".into()),
            "advertise-address = \"255.255.255.255\": 255.255.255.255 is the broadcast address: no node can be reached there; use an address of one host",
        ),
        (
            |config| config.advertise_address = Some("10.0.0.1:0".into()),
            "advertise-address = \"10.0.0.1:0\": 0 is not a port; use a port from 1 to 65535",
        ),
        (
            |config| config.advertise_address = Some("lb 1".into()),
            "advertise-address = \"lb 1\": ' ' is not allowed in a host name; use ip:port or host:port, or leave the port out for the bound one",
        ),
        (
            |config| config.enabled = true,
            "tls = none: the node has no certificate; set tls.ca, tls.cert and tls.key, or give the config an identity",
        ),
    ];

    for (change, expected) in cases {
        let messages = error_messages(&config_with(change));
        assert_eq!(messages.len(), 1, "{expected}: {messages:#?}");
        assert!(
            messages[0].ends_with(expected),
            "{expected}\n{}",
            messages[0]
        );
    }
}

#[test]
fn fast_detection_conflicts_with_the_settings_it_overrides() {
    let config = config_with(|config| config.fast_detection = true);
    assert_eq!(error_messages(&config), [""; 0]);

    let config = config_with(|config| {
        config.fast_detection = true;
        config.ping_interval = ms(900);
        config.ping_timeout = ms(300);
        config.suspicion_mult = 2;
    });

    let message_for =
        |key: &str| format!("{key}: fast-detection = true sets it; leave one of the two out");
    let expected = [
        "ping-interval-ms = 900",
        "ping-timeout-ms = 300",
        "suspicion-mult = 2",
    ]
    .map(message_for);

    let messages = error_messages(&config);
    assert_eq!(messages.len(), expected.len(), "{messages:#?}");
    for (message, expected) in messages.iter().zip(&expected) {
        assert!(message.ends_with(expected), "{messages:#?}");
    }
}

#[test]
fn invalid_signing_and_role_settings_are_reported() {
    type Case = (fn(&mut Config), &'static [&'static str]);
    let cases: [Case; 11] = [
        (|config| config.sign = Sign::All, &[]),
        (
            |config| config.sign_types = vec!["drain".into(), "own".into()],
            &[],
        ),
        (
            |config| {
                config.guard_types = vec!["drain".into(), "lb-limit-rule".into(), "own".into()];
            },
            &[],
        ),
        (
            |config| config.guard_types = vec!["health".into(), "lb-roles".into()],
            &[
                "guard-types = \"health\": phalanx writes that type itself; list only your own types",
                "guard-types = \"lb-roles\": phalanx writes that type itself; list only your own types",
            ],
        ),
        (
            |config| config.guard_types = vec!["x".into(); 129],
            &["guard-types = 129 types: there are too many; use at most 128"],
        ),
        (
            |config| {
                config.roles = phalanx_proto::types::roles::Roles::Report;
                config.tls.shared_certificate = true;
            },
            &[
                "roles = \"report\": with tls.shared-certificate = true any node could sign as any other; give each node a \
               certificate of its own, or leave roles off",
            ],
        ),
        (
            |config| {
                config.sign = Sign::All;
                config.sign_types = vec!["drain".into()];
            },
            &["sign-types = 1 types: sign = \"all\" signs every type; leave one of the two out"],
        ),
        (
            |config| config.sign_types = vec![String::new(), "a\nb".into()],
            &[
                "sign-types = \"\": no type can have that name; use names of 1 to 64 bytes without control characters",
                "sign-types = \"a\\nb\": no type can have that name; use names of 1 to 64 bytes without control characters",
            ],
        ),
        (
            |config| config.sign_types = vec!["x".into(); 257],
            &["sign-types = 257 types: there are too many; use at most 256, or sign = \"all\""],
        ),
        (
            |config| {
                config.sign = Sign::All;
                config.tls.shared_certificate = true;
            },
            &[
                "sign = all: with tls.shared-certificate = true any node could sign as any other; give each node a \
               certificate of its own, or leave signing off",
            ],
        ),
        (
            |config| {
                config.sign_types = vec!["x".into()];
                config.tls.shared_certificate = true;
            },
            &[
                "sign-types = 1 types: with tls.shared-certificate = true any node could sign as any other; give each \
               node a certificate of its own, or leave signing off",
            ],
        ),
    ];

    for (change, expected) in cases {
        assert_eq!(error_messages(&config_with(change)), expected);
    }
}

#[test]
fn the_bounds_themselves_are_allowed() {
    let low = config_with(|config| {
        config.gossip_interval = ms(1);
        config.push_pull_interval = ms(1);
        config.ping_timeout = ms(1);
        config.ping_interval = ms(2);
        config.dead_node_reclaim = ms(1);
        config.tombstone_ttl = ms(1);
        config.gossip_fanout = 1;
        config.max_batch_size = 1;
        config.ping_req_count = 0;
        config.suspicion_mult = 1;
        config.max_connections = 1;
    });
    assert_eq!(error_messages(&low), [""; 0]);

    let high = config_with(|config| {
        config.gossip_interval = DAY;
        config.push_pull_interval = DAY;
        config.ping_interval = DAY;
        config.ping_timeout = ms(86_399_999);
        config.dead_node_reclaim = YEAR;
        config.tombstone_ttl = YEAR;
        config.gossip_fanout = 64;
        config.max_batch_size = 10_000;
        config.ping_req_count = 64;
        config.suspicion_mult = 100;
        config.max_connections = 65_536;
        config.zone = Some("z".repeat(64));
        config.tags = BTreeMap::from([("k".into(), "v".repeat(4095))]);
        config.node_id = "n".repeat(128);
        config.bind_port = 0;
    });
    assert_eq!(error_messages(&high), [""; 0]);
}

#[test]
fn all_errors_are_reported_together() {
    let config = config_with(|config| {
        config.enabled = true;
        config.gossip_fanout = 0;
        config.ping_interval = ms(0);
        config.seeds = vec!["a".into(), "b:1".into(), "c:0".into()];
    });

    let errors = check_errors(&config);

    let keys: Vec<_> = errors.iter().map(|error| error.key.as_str()).collect();
    assert_eq!(
        keys,
        [
            "ping-interval-ms",
            "gossip-fanout",
            "seeds",
            "seeds",
            "ping-timeout-ms",
            "tls"
        ]
    );
}

#[test]
fn incomplete_tls_settings_name_the_missing_keys() {
    let config = config_with(|config| config.tls.cert = Some("cert.pem".into()));
    assert_eq!(
        error_messages(&config),
        [
            "tls.ca = none: it is required with tls.cert; tls.ca, tls.cert and tls.key belong together",
            "tls.key = none: it is required with tls.cert; tls.ca, tls.cert and tls.key belong together",
        ]
    );

    let config = config_with(|config| {
        config.enabled = true;
        config.tls.ca = Some("ca.pem".into());
        config.tls.cert = Some("cert.pem".into());
    });
    assert_eq!(
        error_messages(&config),
        [
            "tls.key = none: it is required with tls.ca and tls.cert; tls.ca, tls.cert and tls.key belong together"
        ]
    );

    let config = config_with(|config| config.tls.crl = Some("crl.pem".into()));
    let messages = error_messages(&config);
    assert_eq!(messages.len(), 3, "{messages:#?}");
}

#[test]
fn a_config_that_is_not_enabled_reads_no_file() {
    let config = config_with(|config| {
        let missing = Some("/does/not/exist".into());
        config.tls.ca = missing.clone();
        config.tls.cert = missing.clone();
        config.tls.key = missing;
    });

    assert!(config.check().unwrap().identity.is_none());
}

#[test]
fn missing_files_and_other_errors_are_reported_together() {
    let dir = tempfile::tempdir().unwrap();
    let config = config_with(|config| {
        config.enabled = true;
        config.gossip_fanout = 0;
        config.tls.ca = Some(dir.path().join("ca.pem"));
        config.tls.cert = Some(dir.path().into());
        config.tls.key = Some(dir.path().join("key.pem"));
    });

    let errors = check_errors(&config);

    let messages: Vec<_> = errors
        .iter()
        .map(|error| (error.key.as_str(), error.fault.as_str()))
        .collect();
    assert_eq!(
        messages,
        [
            ("gossip-fanout", "it is zero"),
            ("tls.ca", "there is no such file"),
            ("tls.cert", "it is a directory"),
            ("tls.key", "there is no such file"),
        ]
    );
    assert!(errors[1].value.ends_with("ca.pem"));
}

#[cfg(feature = "authority")]
mod with_an_authority {
    use super::*;
    use crate::identity::Authority;

    fn enabled_config(identity: Option<Identity>) -> Config {
        Config {
            enabled: true,
            identity,
            ..Config::default()
        }
    }

    fn identity_for(id: &str) -> Identity {
        let authority = Authority::generate("edge").unwrap();
        authority.issue(&NodeId::new(id).unwrap()).unwrap()
    }

    fn only_error(config: &Config) -> ConfigFault {
        let errors = check_errors(config);
        assert_eq!(errors.len(), 1, "{errors:#?}");
        errors[0].clone()
    }

    #[test]
    fn the_node_id_auto_uses_the_id_of_the_certificate() {
        let checked = enabled_config(Some(identity_for("lb-1"))).check().unwrap();
        assert_eq!(checked.node_id.as_str(), "lb-1");
        assert!(checked.identity.is_some());
    }

    #[test]
    fn an_id_that_the_certificate_does_not_name_is_refused() {
        let mut config = enabled_config(Some(identity_for("lb-1")));
        config.node_id = "lb-1".into();
        assert!(config.check().is_ok());

        config.node_id = "lb-2".into();
        assert_eq!(
            only_error(&config).to_string(),
            "node-id = \"lb-2\": the certificate names lb-1; use \"auto\", or give the node its own certificate"
        );
    }

    #[test]
    fn a_zone_that_the_certificate_does_not_pin_is_refused() {
        let authority = Authority::generate("edge").unwrap();
        let id = NodeId::new("lb-1").unwrap();
        authority.pin_zone(&id, Some("fra")).unwrap();
        let mut config = enabled_config(Some(authority.issue(&id).unwrap()));

        config.zone = Some("fra".into());
        assert!(config.check().is_ok());

        config.zone = Some("ams".into());
        assert_eq!(
            only_error(&config).to_string(),
            "zone = \"ams\": certificate of spiffe://edge/zone/fra/node/lb-1: it is for zone \"fra\", and the node's \
             zone is \"ams\"; set zone = \"fra\", or issue a certificate for the node's own zone"
        );

        config.zone = None;
        assert_eq!(only_error(&config).value, "none");
    }

    #[test]
    fn a_shared_certificate_must_be_allowed_and_gets_a_random_id() {
        let shared = Authority::generate("edge").unwrap().issue_shared().unwrap();
        let mut config = enabled_config(Some(shared));
        let error = only_error(&config);
        assert_eq!(error.key, "tls.shared-certificate");
        assert_eq!(error.value, "false");

        config.tls.shared_certificate = true;
        let id = |config: &Config| config.check().unwrap().node_id;
        assert_ne!(id(&config), id(&config), "each check makes a new UUID");

        config.node_id = "lb-9".into();
        assert_eq!(id(&config).as_str(), "lb-9");
    }

    #[test]
    fn the_identity_is_loaded_from_files_with_its_crl() {
        let authority = Authority::generate("edge").unwrap();
        let dir = tempfile::tempdir().unwrap();
        let identity = authority.issue(&NodeId::new("lb-1").unwrap()).unwrap();
        identity.write_to(dir.path()).unwrap();
        std::fs::write(dir.path().join("list.pem"), authority.crl_pem()).unwrap();

        let mut config = enabled_config(None);
        let file = |name: &str| Some(dir.path().join(name));
        config.tls.ca = file("ca.pem");
        config.tls.cert = file("cert.pem");
        config.tls.key = file("key.pem");
        config.tls.crl = file("list.pem");
        assert_eq!(config.check().unwrap().node_id.as_str(), "lb-1");

        std::fs::write(dir.path().join("list.pem"), "garbage").unwrap();
        assert_eq!(only_error(&config).key, "tls.crl");

        config.tls.crl = None;
        std::fs::write(dir.path().join("key.pem"), "garbage").unwrap();
        assert_eq!(only_error(&config).key, "tls.key");

        std::fs::write(dir.path().join("ca.pem"), "").unwrap();
        assert_eq!(only_error(&config).key, "tls.ca");
    }

    #[test]
    fn an_identity_from_the_application_overrides_the_files() {
        let mut config = enabled_config(Some(identity_for("lb-1")));
        config.tls.ca = Some("/does/not/exist".into());

        let checked = config.check().unwrap();
        assert_eq!(checked.node_id.as_str(), "lb-1");
        assert_eq!(checked.warnings.len(), 1, "{:?}", checked.warnings);
    }

    #[test]
    fn neither_debug_nor_serde_reveals_the_private_key() {
        let identity = identity_for("lb-1");
        let dir = tempfile::tempdir().unwrap();
        identity.write_to(dir.path()).unwrap();
        let pem = std::fs::read_to_string(dir.path().join("key.pem")).unwrap();
        let config = enabled_config(Some(identity));

        let json = serde_json::to_string(&config).unwrap();
        let output = format!("{config:?} {config:#?} {json}");

        for line in pem.lines().filter(|line| !line.starts_with("--")) {
            assert!(!output.contains(line));
        }
        assert!(!json.contains("identity"));
    }
}

#[test]
fn an_address_that_peers_cannot_reach_causes_a_warning() {
    let config = config_with(|config| {
        config.advertise_address = Some("127.0.0.1".into());
        config.seeds = vec!["10.0.0.1:7946".into()];
    });
    let warnings = config.check().unwrap().warnings;
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert!(
        warnings[0].starts_with("advertise-address = 127.0.0.1: "),
        "{warnings:?}"
    );

    let config = config_with(|config| config.seeds = vec!["10.0.0.1:7946".into(), "lb-1:1".into()]);
    assert_eq!(config.check().unwrap().warnings, [""; 0]);
}

#[cfg(unix)]
#[test]
fn a_pipe_is_refused_without_waiting_for_its_writer() {
    let dir = tempfile::tempdir().unwrap();
    let pipe = dir.path().join("pipe");
    let mkfifo = std::process::Command::new("mkfifo").arg(&pipe).status();
    assert!(mkfifo.unwrap().success());

    let (reason, _) = regular_file_error(&pipe).unwrap();
    assert_eq!(reason, "it is not a regular file");
    let len_max = 10;
    assert!(read_bounded(&pipe, len_max).is_err());
}
