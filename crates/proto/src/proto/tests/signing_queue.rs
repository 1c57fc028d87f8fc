//! Claims and records with a key that signs only when the test lets it.

use std::{sync::Arc, time::Duration};

use super::signing_fixtures::{
    RenewableKeys, put, routes, signing_core, stored_number, with_slow_key,
};
use crate::{
    Error, NodeStatus,
    proto::{CoreCrypto, Protocol, testing::support::*},
    types::state::{Options, StateType, Value},
};

/// The core `a` with a slow key, connected to `b`.
struct Pair {
    a: Protocol,
    b: Protocol,
    key: Arc<RenewableKeys>,
    ms: u64,
}

impl Pair {
    fn new() -> Self {
        let (a, key) = with_slow_key("a");
        let mut pair = Self {
            a,
            b: signing_core("b"),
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
        let counters = self.b.counters();
        assert_eq!(counters.records_unsigned, 0);
        assert_eq!(counters.records_forged, 0);
        assert_eq!(counters.claims_forged, 0);
    }

    fn put(&mut self, key: &str, number: u64) {
        put(&mut self.a, key, number, self.ms);
        self.run(5);
    }

    fn sign_claim(&mut self) {
        let message = self.a.take_claim_to_sign().unwrap();
        self.a.on_claim_signed(self.key.sign(&message), at(self.ms));
        self.run(5);
    }

    fn take_record_to_sign(&mut self) -> Option<Vec<u8>> {
        self.a.poll_record_to_sign(at(self.ms))
    }

    fn finish_signing(&mut self, message: &[u8]) {
        let signature = self.key.sign(message);
        self.a.handle_record_signature(signature, at(self.ms));
        self.run(5);
    }

    /// Signs up to `max` records, and returns how many there were.
    fn sign_records(&mut self, max: usize) -> usize {
        for count in 0..max {
            let Some(message) = self.take_record_to_sign() else {
                return count;
            };
            self.finish_signing(&message);
        }
        max
    }

    /// Signs all waiting records, and returns how many there were.
    fn sign_all_records(&mut self) -> usize {
        let more_than_any_test_writes = 99;
        self.sign_records(more_than_any_test_writes)
    }

    /// Sets the tag `rack` of `a`.
    fn set_rack(&mut self, rack: &str) {
        let tags = [("rack".into(), rack.into())].into();
        self.a.set_tags(tags, at(self.ms));
    }

    /// The tag `rack` of `a`, as `b` knows it.
    fn rack_at_b(&self) -> Option<String> {
        self.b.node(&id("a")).unwrap().tags.remove("rack")
    }

    /// Writes a value after two milliseconds.
    fn try_write(
        &mut self,
        state_type: &StateType,
        key: usize,
        value: &Value,
    ) -> Result<(), Error> {
        self.run(2);

        let key = key.to_string();
        let options = Options::default();
        let now = at(self.ms);
        self.a
            .broadcast(state_type, &key, value.clone(), options, now)?;
        Ok(())
    }
}

#[test]
fn a_key_that_changes_faster_than_it_is_signed_still_spreads() {
    let mut pair = Pair::new();
    pair.put("x", 1);

    let first = pair.take_record_to_sign().unwrap();
    for number in 2..=50 {
        pair.put("x", number);
    }
    assert_eq!(stored_number(&pair.a, "x"), Some(50));
    assert_eq!(stored_number(&pair.b, "x"), None);
    assert_eq!(pair.take_record_to_sign(), None);

    pair.finish_signing(&first);
    assert_eq!(stored_number(&pair.b, "x"), Some(1));

    assert_eq!(pair.sign_all_records(), 1);
    assert_eq!(stored_number(&pair.b, "x"), Some(50));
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

    pair.b = signing_core("c");
    connect(&mut pair.a, &mut pair.b, at(pair.ms));
    pair.run(50);

    assert!(pair.b.counters().exchanges_completed > 0);
    assert_eq!(stored_number(&pair.b, "signed"), Some(1));
    assert_eq!(stored_number(&pair.b, "waits"), None);

    assert_eq!(pair.sign_all_records(), 1);
    assert_eq!(stored_number(&pair.b, "waits"), Some(2));
}

#[test]
fn an_urgent_record_is_signed_first_and_the_wait_counts_against_its_time_to_live() {
    let mut pair = Pair::new();
    pair.put("plain", 1);

    let options = Options {
        ttl: Some(Duration::from_secs(1)),
        urgent: true,
    };
    let value = Value::encode(&2).unwrap();
    let now = at(pair.ms);
    pair.a
        .broadcast(&routes(), "urgent", value, options, now)
        .unwrap();

    pair.run(400);
    let message = pair.take_record_to_sign().unwrap();
    pair.run(500);
    pair.finish_signing(&message);
    assert_eq!(stored_number(&pair.b, "plain"), None);
    assert_eq!(stored_number(&pair.b, "urgent"), Some(2));

    pair.run(110);
    assert_eq!(stored_number(&pair.b, "urgent"), None);
}

#[test]
fn a_failed_signature_is_tried_again_after_a_second() {
    let mut pair = Pair::new();
    pair.put("x", 1);
    pair.set_rack("r1");
    assert!(pair.take_record_to_sign().is_some());
    assert!(pair.a.take_claim_to_sign().is_some());

    pair.a.handle_record_signature(None, at(pair.ms));
    pair.a.on_claim_signed(None, at(pair.ms));
    assert_eq!(pair.take_record_to_sign(), None);
    assert_eq!(pair.a.take_claim_to_sign(), None);
    assert_eq!(pair.a.counters().sign_failures, 2);

    pair.run(1_001);
    pair.sign_claim();
    assert_eq!(pair.sign_all_records(), 1);
    assert_eq!(pair.a.fingerprint(), pair.b.fingerprint());
}

#[test]
fn a_claim_that_is_outdated_while_it_is_signed_is_spread_before_the_next() {
    let mut pair = Pair::new();
    pair.set_rack("r1");
    let first = pair.a.take_claim_to_sign().unwrap();
    pair.set_rack("r2");

    pair.run(2_000);
    assert_eq!(pair.rack_at_b(), None);
    assert_eq!(pair.a.take_claim_to_sign(), None);
    assert_eq!(pair.a.counters().sign_failures, 0);

    pair.run(2_000);
    assert_eq!(
        pair.a.counters().sign_failures,
        1,
        "a signature that takes too long counts as a failure"
    );

    pair.a.on_claim_signed(pair.key.sign(&first), at(pair.ms));
    pair.run(5);
    assert_eq!(pair.rack_at_b().unwrap(), "r1");

    pair.sign_claim();
    assert_eq!(pair.rack_at_b().unwrap(), "r2");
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
    assert!(!pair.a.has_left());
    assert_eq!(pair.b.node(&id("a")).unwrap().status, NodeStatus::Left);

    pair.sign_records(1);
    assert!(pair.a.has_left());
    assert_eq!(stored_number(&pair.b, "x"), Some(1));
}

#[test]
fn a_new_key_signs_its_claim_then_new_records_then_the_old_ones_again() {
    let mut pair = Pair::new();
    pair.put("old", 1);
    pair.put("under way", 2);
    pair.sign_records(1);
    pair.take_record_to_sign().unwrap(); // the old key never answers

    pair.key.renew();
    pair.a.on_new_certificate(at(pair.ms));
    pair.run(50);
    pair.put("new", 3);
    assert_eq!(pair.take_record_to_sign(), None);

    pair.sign_claim();
    pair.sign_records(2);
    assert_eq!(stored_number(&pair.b, "under way"), Some(2));
    assert_eq!(stored_number(&pair.b, "new"), Some(3));

    pair.b = signing_core("c");
    connect(&mut pair.a, &mut pair.b, at(pair.ms));
    pair.run(50);
    assert_eq!(
        stored_number(&pair.b, "old"),
        Some(1),
        "under its old signature"
    );
    assert_eq!(pair.sign_all_records(), 1);
}

mod slow {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_full_signing_queue_refuses_all_but_urgent_writes() {
        let mut pair = Pair::new();
        let value = Value::encode(&"x".repeat(250_000)).unwrap();

        let outcome = (0..70).try_for_each(|key| pair.try_write(&routes(), key, &value));

        assert_matches!(outcome, Err(Error::Overloaded { .. }));
        assert!(pair.try_write(&StateType::DRAIN, 0, &value).is_ok());
    }
}
