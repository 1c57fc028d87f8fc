//! A test that lacks a program says so, and fails where every test is required.

use crate::support::{
    process::{alone, outcome},
    skip::REQUIRE_ALL,
};

#[test]
fn a_skipped_test_is_shown_and_fails_where_all_are_required() {
    let test = "releases::live::both_versions_take_turns_at_one_authority";
    let mut harness = alone(test);
    harness.env_remove("RELEASED_PHALANX");

    let tolerant = outcome(&harness.env_remove(REQUIRE_ALL).output().unwrap());
    assert_eq!(tolerant.code, Some(0), "{}", tolerant.out);
    assert!(
        tolerant
            .err
            .contains(&format!("SKIPPED {test}: RELEASED_PHALANX")),
        "{}",
        tolerant.err
    );

    let strict = outcome(&harness.env(REQUIRE_ALL, "1").output().unwrap());
    assert_eq!(strict.code, Some(101), "{}", strict.out);
    assert!(
        strict
            .err
            .contains("no test may be skipped: RELEASED_PHALANX"),
        "{}",
        strict.err
    );
}
