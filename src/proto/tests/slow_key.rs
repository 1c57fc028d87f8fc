//! Claims and records with a key that answers only when the test lets it.

use std::{sync::Arc, time::Duration};

use super::signatures::{Renewable, number, put, routes, signing, with_slow_key};
use crate::{
    Error, NodeStatus, Options, StateType, Value,
    proto::{CoreCrypto, Protocol, testing::support::*},
};

/// The core `a` with a slow key, connected to `b`.
struct Pair {
    a: Protocol,
    b: Protocol,
    key: Arc<Renewable>,
    ms: u64,
}

impl Pair {
    fn new() -> Self {
        let (a, key) = with_slow_key("a");
        let mut pair = Self {
            a,
            b: signing("b"),
            key,
            ms: 0,
        };
        assert!(!pair.a.has_signed_claim());
        pair.sign_claim();
        connect(&mut pair.a, &mut pair.b, at(pair.ms));
        pair.run(50);
        pair
    }

    fn run(&mut self, ms: u64) {
        wire(&mut self.a, &mut self.b, &[]).run(self.ms, self.ms + ms);
        self.ms += ms;
        self.a.check();
        let counted = self.b.counters();
        assert_eq!(
            [
                counted.records_unsigned,
                counted.records_forged,
                counted.claims_forged
            ],
            [0; 3]
        );
    }

    fn put(&mut self, key: &str, number: u64) {
        put(&mut self.a, key, number, self.ms);
        self.run(5);
    }

    fn sign_claim(&mut self) {
        let message = self.a.claim_to_sign().unwrap();
        self.a.claim_signed(self.key.sign(&message), at(self.ms));
        self.run(5);
    }

    fn next_record(&mut self) -> Option<Vec<u8>> {
        self.a.record_to_sign(at(self.ms))
    }

    fn answer(&mut self, message: &[u8]) {
        self.a.record_signed(self.key.sign(message), at(self.ms));
        self.run(5);
    }

    /// Signs up to `most` records, and returns how many there were.
    fn sign_records(&mut self, most: usize) -> usize {
        (0..most)
            .map_while(|_| self.next_record().map(|message| self.answer(&message)))
            .count()
    }
}

#[test]
fn a_key_that_changes_faster_than_it_is_signed_still_spreads() {
    let mut pair = Pair::new();
    pair.put("x", 1);
    let first = pair.next_record().unwrap();
    (2..=50).for_each(|number| pair.put("x", number));
    assert_eq!(
        (
            number(&pair.a, "x"),
            number(&pair.b, "x"),
            pair.next_record()
        ),
        (Some(50), None, None)
    );
    pair.answer(&first);
    assert_eq!(number(&pair.b, "x"), Some(1));
    assert_eq!((pair.sign_records(99), number(&pair.b, "x")), (1, Some(50)));
    assert_eq!(
        pair.a.fingerprint(),
        pair.b.fingerprint(),
        "the skipped dots are known too"
    );
}

#[test]
fn a_push_pull_completes_without_the_records_that_wait_for_the_key() {
    let mut pair = Pair::new();
    pair.put("signed", 1);
    pair.put("waits", 2);
    pair.sign_records(1);
    pair.b = signing("c");
    connect(&mut pair.a, &mut pair.b, at(pair.ms));
    pair.run(50);
    assert!(pair.b.counters().exchanges_completed > 0);
    assert_eq!(
        (number(&pair.b, "signed"), number(&pair.b, "waits")),
        (Some(1), None)
    );
    assert_eq!(
        (pair.sign_records(99), number(&pair.b, "waits")),
        (1, Some(2))
    );
}

#[test]
fn an_urgent_record_is_signed_first_and_the_wait_counts_against_its_time_to_live() {
    let mut pair = Pair::new();
    pair.put("plain", 1);
    let options = Options {
        ttl: Some(Duration::from_secs(1)),
        urgent: true,
    };
    pair.a
        .broadcast(
            &routes(),
            "urgent",
            Value::encode(&2).unwrap(),
            options,
            at(pair.ms),
        )
        .unwrap();
    pair.run(400);
    let message = pair.next_record().unwrap();
    pair.run(500);
    pair.answer(&message);
    assert_eq!(
        (number(&pair.b, "plain"), number(&pair.b, "urgent")),
        (None, Some(2))
    );
    pair.run(110);
    assert_eq!(number(&pair.b, "urgent"), None);
}

#[test]
fn a_failed_signature_is_tried_again_after_a_second() {
    let mut pair = Pair::new();
    pair.put("x", 1);
    pair.a
        .set_tags([("rack".into(), "r1".into())].into(), at(pair.ms));
    assert!(pair.next_record().is_some() && pair.a.claim_to_sign().is_some());
    pair.a.record_signed(None, at(pair.ms));
    pair.a.claim_signed(None, at(pair.ms));
    assert_eq!(
        (
            pair.next_record(),
            pair.a.claim_to_sign(),
            pair.a.counters().sign_failures
        ),
        (None, None, 2)
    );
    pair.run(1_001);
    pair.sign_claim();
    assert_eq!(
        (pair.sign_records(99), pair.a.fingerprint()),
        (1, pair.b.fingerprint())
    );
}

#[test]
fn a_claim_that_is_outdated_while_it_is_signed_is_spread_before_the_next() {
    let mut pair = Pair::new();
    let rack = |pair: &Pair| pair.b.node(&id("a")).unwrap().tags.remove("rack");
    pair.a
        .set_tags([("rack".into(), "r1".into())].into(), at(pair.ms));
    let first = pair.a.claim_to_sign().unwrap();
    pair.a
        .set_tags([("rack".into(), "r2".into())].into(), at(pair.ms));
    pair.run(2_000);
    assert_eq!(
        (
            rack(&pair),
            pair.a.claim_to_sign(),
            pair.a.counters().sign_failures
        ),
        (None, None, 0)
    );
    pair.run(2_000);
    assert_eq!(
        pair.a.counters().sign_failures,
        1,
        "a key that takes so long is counted"
    );
    pair.a.claim_signed(pair.key.sign(&first), at(pair.ms));
    pair.run(5);
    assert_eq!(rack(&pair).unwrap(), "r1");
    pair.sign_claim();
    assert_eq!(rack(&pair).unwrap(), "r2");
}

#[test]
fn a_leave_waits_for_its_signature_and_those_of_earlier_writes() {
    let mut pair = Pair::new();
    pair.put("x", 1);
    pair.a.leave(at(pair.ms));
    pair.run(500);
    assert_eq!(pair.b.node(&id("a")).unwrap().status, NodeStatus::Alive);
    pair.sign_claim();
    pair.run(500);
    assert!(!pair.a.has_left() && pair.b.node(&id("a")).unwrap().status == NodeStatus::Left);
    pair.sign_records(1);
    assert_eq!((pair.a.has_left(), number(&pair.b, "x")), (true, Some(1)));
}

#[test]
fn a_new_key_signs_its_claim_then_new_records_then_the_old_ones_again() {
    let mut pair = Pair::new();
    pair.put("old", 1);
    pair.put("under way", 2);
    pair.sign_records(1);
    pair.next_record().unwrap(); // the old key never answers
    pair.key.renew();
    pair.a.on_new_certificate(at(pair.ms));
    pair.run(50);
    pair.put("new", 3);
    assert_eq!(pair.next_record(), None);
    pair.sign_claim();
    pair.sign_records(2);
    assert_eq!(
        (number(&pair.b, "under way"), number(&pair.b, "new")),
        (Some(2), Some(3))
    );
    pair.b = signing("c");
    connect(&mut pair.a, &mut pair.b, at(pair.ms));
    pair.run(50);
    assert_eq!(number(&pair.b, "old"), Some(1), "under its old signature");
    assert_eq!(pair.sign_records(99), 1);
}

mod slow {
    use super::*;

    #[test]
    fn a_full_signing_queue_refuses_all_but_urgent_writes() {
        let mut pair = Pair::new();
        let value = Value::encode(&"x".repeat(250_000)).unwrap();
        let mut write = |of: StateType, key: usize| {
            pair.run(2);
            pair.a
                .broadcast(
                    &of,
                    &key.to_string(),
                    value.clone(),
                    Options::default(),
                    at(pair.ms),
                )
                .err()
        };
        assert!(matches!(
            (0..70).find_map(|key| write(routes(), key)),
            Some(Error::Overloaded { .. })
        ));
        assert!(write(StateType::DRAIN, 0).is_none());
    }
}
