//! Tests patterns, the choice among rules, and their records.

use proptest::prelude::*;
use serde_json::json;

use super::*;

/// Indexes rules given as name, pattern and kind. The kind may contain `shared` and `dry`.
fn build_index(rules: &[(&str, &str, &str)]) -> RuleIndex {
    let mut index = RuleIndex::default();
    for (name, keys, kind) in rules {
        let mut rule = LimitRule::new(*keys, Rate::per_second(1));
        rule.shared = kind.contains("shared");
        rule.dry_run = kind.contains("dry");
        index.set(&(*name).into(), Some(&rule));
    }
    index
}

fn names(rules: &[NamedRule]) -> Vec<&str> {
    rules.iter().map(|(name, _)| &**name).collect()
}

/// Checks cases of a pattern, a key, and whether the two match.
#[track_caller]
fn assert_matches(cases: &[(&str, &str, bool)]) {
    for (keys, key, expected) in cases {
        let rules = build_index(&[("a", keys, "")]).matching(key);
        let expected_count = usize::from(*expected);
        assert_eq!(rules.len(), expected_count, "{keys} {key}");
    }
}

#[test]
fn a_pattern_with_pairs_matches_keys_of_equal_depth() {
    assert_matches(&[
        ("edge/user=*", "edge/user=ann", true),
        ("edge/user=*", "edge/user=a/b", true),
        ("edge/user=*", "edge/user=ann/path=/a", false),
        ("edge/user=*/path=/a", "edge/user=ann/path=/a", true),
        (
            "edge/user=*/path=/a",
            "edge/user=ann/plan=gold/path=/a",
            false,
        ),
        ("edge/path=/api/*", "edge/path=/api/a/b", true),
        ("edge/path=/api/*", "edge/path=/api/a/user=ann", false),
        ("*/user=*", "edge/user=ann", true),
        ("*/user=*", "edge/plan=gold/user=ann", false),
        ("edge/X-User=ann", "edge/x-user=ann", true),
        ("edge/x-user=Ann", "edge/x-user=ann", false),
    ]);
}

#[test]
fn a_wildcard_in_the_place_of_pairs_matches_any_depth() {
    assert_matches(&[
        ("*", "edge/user=ann/path=/a", true),
        ("edge/*", "edge/user=ann/path=/a", true),
        ("edge/user=ann/*", "edge/user=ann/plan=gold/path=/a", true),
        ("edge/user=ann/*", "edge/user=ann", false),
        ("edge/*/path=/a", "edge/user=ann/plan=gold/path=/a", true),
        ("edge/*/path=/a", "edge/path=/a", false),
        ("url:*", "url:/a?b=c/d=e", true),
    ]);
}

#[test]
fn a_network_matches_its_clients() {
    assert_matches(&[
        (
            "e/remote_address=192.0.2.0/25",
            "e/remote_address=192.0.2.127",
            true,
        ),
        (
            "e/remote_address=192.0.2.0/25",
            "e/remote_address=192.0.2.128",
            false,
        ),
        (
            "e/remote_address=0.0.0.0/0",
            "e/remote_address=192.0.2.1",
            true,
        ),
        (
            "e/remote_address=0.0.0.0/0",
            "e/remote_address=::/64",
            false,
        ),
        (
            "e/remote_address=10.0.0.0/8/path=*",
            "e/remote_address=10.1.1.1/path=/",
            true,
        ),
        (
            "e/remote_address=2001:db8::/47",
            "e/remote_address=2001:db8:1:2::/64",
            true,
        ),
        (
            "e/remote_address=2001:db8::/48",
            "e/remote_address=2001:db8:1:2::/64",
            false,
        ),
        (
            "e/remote_address=2001:db8::1",
            "e/remote_address=2001:db8::/64",
            true,
        ),
        ("e/x-real-ip=192.0.2.0/24", "e/x-real-ip=192.0.2.1", true),
        (
            "e/masked_remote_address=192.0.2.0/24",
            "e/masked_remote_address=192.0.2.0/24",
            true,
        ),
    ]);
}

#[test]
fn the_narrower_network_wins() {
    let cases: [(&str, &[&str]); 3] = [
        (
            "10.0.0.1",
            &[
                "10.0.0.0/31",
                "10.0.0.0/24",
                "10.0.0.*",
                "10.0.0.0/9",
                "10.0.0.0/8",
                "0.0.0.0/0",
                "*",
            ],
        ),
        ("::/64", &["::/63", "::/48", "::/9", "::/0", "*"]),
        (
            "2001:db8:0:1::/64",
            &["2001:db8::/56", "2001:db8::/32", "2001:*", "*"],
        ),
    ];

    for (client, wider_networks) in cases {
        let patterns: Vec<_> = std::iter::once(&client)
            .chain(wider_networks)
            .map(|network| format!("e/remote_address={network}"))
            .collect();
        // Each rule is named after its pattern.
        let rules: Vec<_> = patterns.iter().map(|keys| (&**keys, &**keys, "")).collect();

        let matching = build_index(&rules).matching(&patterns[0]);

        assert_eq!(names(&matching), patterns);
    }
}

#[test]
fn the_most_specific_pattern_and_all_shared_rules_apply_and_a_dry_run_displaces_none() {
    let index = build_index(&[
        ("trial", "e/ip=10.0.0.*", "dry"),
        ("office", "e/ip=10.0.*", "shared"),
        ("daily", "e/ip=10.*", ""),
        ("peak", "e/ip=10.*", ""),
        ("default", "e/ip=*", ""),
        ("outranked", "e/ip=*", "dry"),
        ("total", "*", "shared dry"),
    ]);

    let rules = select_applying(index.matching("e/ip=10.0.0.1"));
    assert_eq!(names(&rules), ["trial", "office", "daily", "peak", "total"]);

    let rules = select_applying(index.matching("e/ip=11.0.0.1"));
    assert_eq!(names(&rules), ["default", "outranked", "total"]);
}

#[test]
fn patterns_that_differ_in_the_case_of_names_apply_together() {
    let index = build_index(&[
        ("a", "e/X-User=*a*", ""),
        ("b", "e/x-user=*a*", ""),
        ("c", "e/x-user=*A*", ""),
    ]);

    let rules = select_applying(index.matching("e/x-user=Anna"));
    assert_eq!(names(&rules), ["a", "b"]);
}

#[test]
fn a_record_has_its_pattern_in_keys_and_a_dry_run_repeats_it() {
    let keys = "e/ip=192.0.2.0/24";
    let mut rule = LimitRule::new(keys, Rate::per_second(1));
    let mut record = json!({ "keys": keys, "rate": "1/s", "shared": false });
    assert_eq!(json!(rule), record);

    rule.dry_run = true;
    record["dry_run"] = true.into();
    assert!(serde_json::from_value::<LimitRule>(record.clone()).is_err());

    record["pattern"] = keys.into();
    assert_eq!(json!(rule), record);
    assert_eq!(serde_json::from_value::<LimitRule>(record).unwrap(), rule);
}

#[test]
fn the_pattern_of_a_stored_rule_overrides_a_substitute_in_its_keys() {
    let cases = [
        ("(dry run) e/ip=*", "e/ip=*", true),
        ("e/ip=192.0.2.*/path=/", "e/ip=192.0.2.0/24/path=/", false),
        ("e/ip=2001:db8:*", "e/ip=2001:db8::/32", false),
    ];
    for (keys, pattern, dry_run) in cases {
        let record = json!({ "keys": keys, "rate": "1/s", "pattern": pattern, "dry_run": dry_run });

        let rule = serde_json::from_value::<LimitRule>(record).unwrap();

        assert_eq!(rule.keys, pattern);
        assert_eq!(rule.dry_run, dry_run);
    }
}

#[test]
fn an_operators_pattern_is_normalised() {
    let cases = [
        (
            "e/remote_address=192.0.2.7/24",
            "e/remote_address=192.0.2.0/24",
        ),
        (
            "e/remote_address=192.0.2.7/32 ",
            "e/remote_address=192.0.2.7",
        ),
        (
            "e/remote_address=::ffff:192.0.2.0/120",
            "e/remote_address=192.0.2.0/24",
        ),
        (
            "e/remote_address=2001:DB8::1/*",
            "e/remote_address=2001:db8::/64/*",
        ),
        ("e/remote_address=2001:DB8:*", "e/remote_address=2001:db8:*"),
        ("e/token=YQ==", "e/token=YQ%3D%3D"),
        (
            "e/path=/a%20b?q=*/user=a%3D",
            "e/path=/a%2520b?q%3D*/user=a%3D",
        ),
        ("own%key=*", "own%key=*"),
        (" e/* ", "e/*"),
        ("e/remote_address=1:2:3:4:*", "e/remote_address=1:2:3:4:*"),
        ("e/remote_address=10.0.*.1", "e/remote_address=10.0.*.1"),
        (
            "e/remote_address=2001:db8:0:*::/64",
            "e/remote_address=2001:db8:0:*::/64",
        ),
    ];

    for (input, stored) in cases {
        assert_eq!(normalise::pattern(input).unwrap(), stored);
        assert_eq!(normalise::pattern(stored).unwrap(), stored);
    }
}

#[test]
fn a_pattern_that_can_never_match_is_refused_and_one_that_no_agent_can_match_has_a_warning() {
    let wildcards = [
        "192.0.*/24",
        "10.0.0.0/8/*",
        "192.256.*",
        "192.000.*",
        "10..*",
        "1.2.3.4.*",
        "2001:db8::1*",
        "1:2:3:4:5:*",
        "2001:0db8:*",
        "*.cafe.de",
    ];
    let addresses = ["192.0.2.0/33", "192.0.2.256", "192.0.2", "example.com", ""];
    for address in addresses.iter().chain(&wildcards) {
        let keys = format!("e/remote_address={address}");
        assert!(normalise::pattern(&keys).is_err(), "{address}");
    }

    for keys in ["192.0.2.0/24", "remote_address=*", "e/=a", "e/user =a"] {
        assert!(normalise::pattern(keys).is_err(), "{keys}");
    }

    for keys in ["edge", "edge/user", "user=*", "/edge/user=*", "edge/user/*"] {
        assert!(normalise::warning(keys).is_some(), "{keys}");
    }

    for keys in ["*", "edge/*", "edge/user=ann", "*/user=*", "*=ann"] {
        assert_eq!(normalise::warning(keys), None);
    }
}

fn naive_matches(pattern: &[u8], key: &[u8]) -> bool {
    match pattern {
        [] => key.is_empty(),
        [b'*', rest @ ..] => (0..=key.len()).any(|skipped| naive_matches(rest, &key[skipped..])),
        [byte, rest @ ..] => key.first() == Some(byte) && naive_matches(rest, &key[1..]),
    }
}

proptest! {
    #[test]
    fn the_index_finds_the_rules_that_a_naive_search_finds(
        edits in prop::collection::vec(("[a-d]", prop::option::of("[aé*]{1,5}")), 0..10),
        key in "[aé]{0,5}",
    ) {
        let mut index = RuleIndex::default();
        let mut naive = BTreeMap::new();
        for (name, keys) in edits {
            let rule = keys.as_ref().map(|keys| LimitRule::new(keys, Rate::per_second(1)));
            index.set(&name.as_str().into(), rule.as_ref());
            naive.insert(name, keys);
        }

        naive.retain(|_, keys| {
            keys.as_ref().is_some_and(|keys| naive_matches(keys.as_bytes(), key.as_bytes()))
        });
        let indexed: BTreeMap<_, _> = index
            .matching(&key)
            .into_iter()
            .map(|(name, rule)| (name.to_string(), Some(rule.keys.clone())))
            .collect();

        prop_assert_eq!(indexed, naive);
    }

    #[test]
    fn depth_only_narrows_a_pattern(keys in "[é*/=]{1,7}", key in "[é/=]{0,7}") {
        let rule = LimitRule::new(&keys, Rate::per_second(1));
        if rule.matches(&key) {
            prop_assert!(naive_matches(keys.as_bytes(), key.as_bytes()));
        }
        prop_assert!(rule.matches(&keys.replace('*', "é")));

        let indexed = build_index(&[("a", &keys, "")]).matching(&key);
        let expected_count = usize::from(rule.matches(&key));
        prop_assert_eq!(indexed.len(), expected_count);
    }
}
