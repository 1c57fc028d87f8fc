//! One input to the core does a bounded amount of work, however many records wait.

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
