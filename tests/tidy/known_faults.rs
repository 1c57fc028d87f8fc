//! Keeps the list of known faults equal to the tests that expect to fail.

use std::{collections::BTreeSet, fs};

use super::{Source, root, sources};

#[test]
fn the_list_of_known_faults_has_exactly_the_tests_that_expect_to_fail() {
    let page = fs::read_to_string(root().join("docs/internals/known-faults.md")).unwrap();
    let listed: BTreeSet<_> = page
        .lines()
        .filter_map(|row| row.strip_prefix("| `")?.split('`').next())
        .collect();

    let tests: BTreeSet<_> = sources()
        .iter()
        .filter(|source| source.path.ends_with("/known_faults.rs"))
        .flat_map(expected_failures)
        .collect();
    assert_eq!(listed, tests);

    // `.ci/run` must run them, or it would not notice a fix.
    let long_tests = fs::read_to_string(root().join(".ci/long-tests.txt")).unwrap();
    assert!(!long_tests.contains("known_faults"));
}

/// The names of a file's tests that have `should_panic`.
fn expected_failures(source: &Source) -> Vec<&str> {
    let after_attributes = source.code.split("#[should_panic").skip(1);
    after_attributes
        .filter_map(|rest| rest.split_once("fn ")?.1.split('(').next())
        .collect()
}
