//! One input to the core does a bounded amount of work, however many records wait.

use std::time::Duration;

use super::signatures::routes;
use crate::{
    Options, Value,
    proto::{
        Protocol,
        snapshot::{Refused, Slice, Written},
        testing::support::*,
    },
};

/// Writes records of 80 bytes within one millisecond, so that they wait in the outbox.
fn fill(core: &mut Protocol, count: u64, options: Options, ms: u64) {
    for number in 0..count {
        let value = Value::encode(&format!("{number:031}")).unwrap();
        core.broadcast(&routes(), &format!("{number:016}"), value, options, at(ms)).unwrap();
    }
}

#[test]
fn a_slice_of_the_state_file_has_no_more_records_than_a_frame() {
    let (mut a, mut b) = (core("a"), core("b"));
    fill(&mut a, 2_000, Options::default(), 0);
    let Slice::Some(slice) = a.snapshot_slice(&routes(), &mut Written::default(), at(0)) else {
        panic!("one slice has all records");
    };
    b.restore(&slice, at(0).wall_ms, &mut Refused::default(), at(0)).unwrap();
    assert!((1..=820).contains(&b.store.len()));
}

/// Runs the timers of each millisecond from `ms` on, and returns a count after each.
fn counts<const N: usize>(core: &mut Protocol, ms: u64, count: impl Fn(&Protocol) -> u64) -> [u64; N] {
    std::array::from_fn(|step| {
        core.handle_timeout(at(ms + step as u64));
        core.check();
        count(core)
    })
}

#[test]
fn records_expire_and_tombstones_are_collected_a_page_at_a_time() {
    let mut a = core("a");
    fill(&mut a, 1_200, Options { ttl: Some(Duration::from_secs(1)), urgent: false }, 0);
    assert_eq!(counts(&mut a, 999, |a| a.store.len()), [1_200, 688, 176, 0]);
    let floor = |a: &Protocol| a.store.floor(&routes(), a.id(), a.cx.config.epoch);
    assert_eq!(counts(&mut a, 700_000, floor), [512, 1_024, 1_200]);
}
