//! Bulk writes to a peer that is briefly unreachable.

use bytes::Bytes;

use super::repair::{pair, routes};
use crate::{
    proto::{Protocol, testing::support::*},
    wire::message::kind,
};

const KEYS: usize = 250;

/// Writes more than the bulk window holds, and returns the messages of the next `outage_ms`, none
/// of which is answered.
fn write_during_outage(core: &mut Protocol, outage_ms: u64) -> Vec<Bytes> {
    let value = "x".repeat(1_024);
    for key in 0..KEYS {
        publish(core, &routes(), &key.to_string(), &value, 100);
    }

    for now_ms in 100..100 + outage_ms {
        core.handle_timeout(at(now_ms));
    }

    sent(&drain(core))
        .into_iter()
        .map(|(_, bytes)| bytes)
        .collect()
}

#[test]
fn a_flush_continues_at_the_first_timeout_of_a_silent_relay() {
    let (mut a, _) = pair();

    write_during_outage(&mut a, 10);

    assert_eq!(a.cx.io.counters.handoffs_given_up, 0);
    assert!(!a.store.has_unsent());
}

#[test]
fn an_ack_delayed_by_an_outage_is_not_an_rtt_sample() {
    let (mut a, mut b) = pair();
    let queued = write_during_outage(&mut a, 100);

    // The first message is a datagram, and lost.
    for message in queued.iter().filter(|message| message.len() > 2_048) {
        b.handle_message(&id("a"), message, at(3_000));
    }
    wire(&mut a, &mut b, &[]).deliver_from(1, 3_000);

    assert!(a.node(&id("b")).unwrap().rtt.unwrap().as_millis() < 10);
}

#[test]
fn batches_in_the_stream_are_repeated_neither_by_retries_nor_by_a_push_pull() {
    let (mut a, mut b) = pair();
    let queued = write_during_outage(&mut a, 100);
    let bytes_per_record_max = 1_200;
    assert!(queued.concat().len() < KEYS * bytes_per_record_max);

    b.as_of(at(200)).begin_exchange(&id("a"));
    let completed = b.cx.io.counters.exchanges_completed;
    let mut link = wire(&mut a, &mut b, &[]);
    link.run(200, 1_000); // QUIC is slow after an outage
    for message in &queued {
        link.cores[1].handle_message(&id("a"), message, at(1_000));
    }
    link.run(1_000, 2_000);

    assert_eq!(b.states(&routes()).len(), KEYS);
    assert_eq!(b.cx.io.counters.records_synced, 0);
    assert!(b.cx.io.counters.exchanges_completed > completed);
}

#[test]
fn an_exchange_whose_opening_was_caught_in_the_outage_does_not_repeat_the_backlog() {
    let (mut a, mut b) = pair();
    a.as_of(at(99)).begin_exchange(&id("b"));
    let opening = drain(&mut a);
    write_during_outage(&mut a, 1_000);

    a.cx.io.outputs.extend(opening);
    wire(&mut a, &mut b, &[kind::PULL]).run(1_100, 1_110);
    assert_eq!(a.cx.io.counters.exchanges_refused, 1);
    assert_eq!(b.cx.io.counters.records_synced, 0);

    wire(&mut a, &mut b, &[kind::PULL]).run(1_110, 6_000);
    assert_eq!(
        b.states(&routes()).len(),
        KEYS,
        "the next exchange delivers the records that the stream did not"
    );
}

#[test]
fn a_backlog_of_small_records_takes_few_bytes_beyond_their_values() {
    let (mut a, _) = pair();
    let value = "x".repeat(30);
    let record_count = 3_000;
    for key in 0..record_count {
        publish(&mut a, &routes(), &format!("{key:016x}"), &value, 100);
    }

    for ms in 101..=103 {
        a.handle_timeout(at(ms));
    }

    assert!(!a.store.has_unsent());
    let messages = sent(&drain(&mut a));
    let bytes: usize = messages.iter().map(|(_, bytes)| bytes.len()).sum();
    let bytes_per_ten_records_max = 346;
    assert!(
        bytes < record_count * bytes_per_ten_records_max / 10,
        "{bytes}"
    );
}
