//! One input to the core does a bounded amount of work, however many records wait.

use std::{collections::VecDeque, time::Duration};

use super::signing_fixtures::{batches, routes, signing_core};
use crate::{
    proto::{
        Protocol,
        saving::{Restoration, SliceAge},
        testing::support::*,
    },
    types::state::{Options, Value},
};

/// Writes records of 80 bytes within one millisecond, so that they wait in the outbox.
fn fill(core: &mut Protocol, count: u64, options: Options, ms: u64) {
    for number in 0..count {
        let key = format!("{number:016}");
        let value = Value::encode(&format!("{number:031}")).unwrap();
        core.broadcast(&routes(), &key, value, options, at(ms))
            .unwrap();
    }
}

#[test]
fn a_slice_of_the_state_file_has_no_more_records_than_a_frame() {
    let mut a = core("a");
    let mut b = core("b");
    fill(&mut a, 2_000, Options::default(), 0);

    let now = at(0);
    let slice = a.snapshot_slice(&mut a.begin_snapshot(), now).unwrap();
    b.restore(
        &slice,
        SliceAge::of_last(now.wall_ms),
        &mut Restoration::default(),
        now,
    )
    .unwrap();

    let records_per_frame_max = 820;
    assert!((1..=records_per_frame_max).contains(&b.store.len()));
}

/// Runs the timers of each millisecond from `ms` on, and returns a count after each.
fn counts_per_ms<const N: usize>(
    core: &mut Protocol,
    ms: u64,
    count: impl Fn(&Protocol) -> u64,
) -> [u64; N] {
    std::array::from_fn(|step| {
        core.handle_timeout(at(ms + step as u64));
        core.check();
        count(core)
    })
}

#[test]
fn records_expire_and_tombstones_are_collected_a_page_at_a_time() {
    let mut a = core("a");
    let options = Options {
        ttl: Some(Duration::from_secs(1)),
        urgent: false,
    };
    fill(&mut a, 1_200, options, 0);

    assert_eq!(
        counts_per_ms(&mut a, 999, |a| a.store.len()),
        [1_200, 688, 176, 0]
    );

    let floor = |a: &Protocol| a.store.floor(&routes(), a.id(), a.cx.config.epoch);
    assert_eq!(counts_per_ms(&mut a, 700_000, floor), [512, 1_024, 1_200]);
}

#[test]
fn a_flush_ends_after_about_a_thousand_records() {
    let mut a = core("a");
    fill(&mut a, 5_000, Options::default(), 0);

    let [first, .., last] = counts_per_ms::<6>(&mut a, 1, |a| a.counters().records_spread);
    assert!(first < 2_000 && last == 5_000, "{first}, {last}");
}

#[test]
fn a_bulk_batch_is_signed_in_steps_and_sent_unsplit() {
    let mut a = signing_core("a");
    let mut b = signing_core("b");
    connect(&mut a, &mut b, at(0));
    wire(&mut a, &mut b, &[]).run(0, 10);

    fill(&mut a, 151, Options::default(), 10);

    let signed = counts_per_ms(&mut a, 11, |a| a.counters().records_signed);
    assert_eq!(signed, [33, 65, 97, 129, 151]);
    let sent_batches = batches(&drain(&mut a));
    assert!(sent_batches.iter().any(|batch| batch.records.len() == 150));
}

#[test]
fn keys_that_change_faster_than_they_are_signed_are_still_sent() {
    let mut a = signing_core("a");
    for ms in 0..12 {
        fill(&mut a, 100, Options::default(), ms);
    }

    assert!(a.counters().records_spread >= 100);
}

#[test]
fn a_delta_of_unsigned_records_is_signed_in_steps() {
    let mut a = signing_core("a");
    let mut b = signing_core("b");
    fill(&mut a, 1_000, Options::default(), 0);
    connect(&mut a, &mut b, at(0));

    let mut wire = wire(&mut a, &mut b, &[]);
    let mut outputs = VecDeque::new();
    // Each output is passed alone, and so causes one input at most.
    loop {
        for end in [0, 1] {
            for output in drain(wire.cores[end]) {
                outputs.push_back((end, output));
            }
        }

        let Some((end, output)) = outputs.pop_front() else {
            break;
        };

        let before = wire.cores[0].counters().records_signed;
        wire.cores[end].cx.io.outputs.push_back(output);
        wire.deliver_from(end, 0);
        assert!(wire.cores[0].counters().records_signed - before <= 32);
    }

    assert_eq!(b.store.len(), 1_000);
}
