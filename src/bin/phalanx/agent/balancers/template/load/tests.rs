//! Tests of a file's stages from its write until it is loaded.
//!
//! A backend is *live* while a serving process may have a file that uses it. *Evidence* is a sign
//! that the balancer has the file, which an *inspection* of its processes looks for.

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const GRACE_PERIOD: Duration = SECOND;
/// The process id of an nginx worker from before the reload.
const OLD_WORKER: u32 = 7;
/// The values of `is_stale`: whether the file on disk has other contents.
const FILE_DIFFERS: bool = true;
const FILE_MATCHES: bool = false;

fn names(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|name| (*name).into()).collect()
}

/// The state of a balancer that has loaded a file with the backends a and b, and the current time.
fn loaded_file() -> (FileLoad, Instant) {
    let mut load = FileLoad::default();
    let now = crate::agent::clock::now();
    assert!(load.is_untried());
    assert!(load.is_live("any"));

    let no_old_workers = BTreeSet::new();
    let no_grace_period = Duration::ZERO;
    load.on_reload_requested("ab".into(), no_old_workers, no_grace_period, now);

    // The first inspection finds the evidence, and the second the end of the grace period.
    load.on_inspection(Ok(()), now);
    load.on_inspection(Ok(()), now);
    load.set_file_backends(Some(names(&["a", "b"])));
    assert!(load.is_loaded());
    assert!(!load.is_live("any"));

    (load, now)
}

#[test]
fn a_backend_is_live_until_an_inspection_after_the_evidence_and_the_grace_period() {
    let (mut load, now) = loaded_file();
    load.add_live_backends(names(&["b", "c"]));
    load.on_reload_requested("bc".into(), [OLD_WORKER].into(), GRACE_PERIOD, now);

    for (evidence, inspected_at) in [
        (Err(String::new()), now),
        (Ok(()), now),
        (Ok(()), now + GRACE_PERIOD / 2),
        (Ok(()), now + GRACE_PERIOD),
    ] {
        assert!(load.is_in_progress());
        assert!(load.is_live("a"));
        assert!(load.is_live("c"));

        load.on_inspection(evidence, inspected_at);
        load.set_file_backends(Some(names(&["b", "c"])));
    }

    assert!(load.is_loaded());
    assert!(!load.is_live("a"));
}

#[test]
fn no_second_reload_begins_while_nginx_replaces_its_workers() {
    let (mut load, now) = loaded_file();
    load.on_reload_requested("b".into(), [OLD_WORKER].into(), GRACE_PERIOD, now);
    assert!(!load.is_reload_due("c", FILE_DIFFERS, now));
    assert!(!load.needs_no_reload());

    load.on_inspection(Ok(()), now);
    assert!(load.is_reload_due("c", FILE_DIFFERS, now));
    assert!(load.needs_no_reload());
}

#[test]
fn a_rejected_file_is_reloaded_again_and_stays_an_error_until_it_is_loaded() {
    let (mut load, mut now) = loaded_file();

    for backoff_secs in [1, 2, 4] {
        load.on_reload_requested("b".into(), [OLD_WORKER].into(), GRACE_PERIOD, now);
        now += LOAD_TIMEOUT;
        load.on_inspection(Err("rejected".into()), now);
        assert_eq!(load.failure_reason().unwrap(), "rejected");

        now += SECOND * backoff_secs;
        let just_before = now - SECOND / 2;
        assert!(!load.is_reload_due("b", FILE_MATCHES, just_before));
        assert!(load.is_reload_due("b", FILE_MATCHES, now));
    }

    load.on_inspection(Ok(()), now);
    assert!(load.failure_reason().is_none(), "late evidence counts");
}

#[test]
fn other_contents_do_not_wait_for_the_backoff_of_a_failed_command() {
    let (mut load, now) = loaded_file();

    load.on_failure("b", "the check failed".into(), now);

    assert!(!load.is_reload_due("b", FILE_DIFFERS, now));
    assert!(load.is_reload_due("ab", FILE_MATCHES, now));
    assert!(!load.is_untried());
    assert!(!load.needs_no_reload());
}

#[test]
fn a_file_that_was_edited_by_hand_may_use_any_backend() {
    let (mut load, _) = loaded_file();

    load.set_file_backends(None);

    assert!(load.is_live("any"));
}
