//! Signatures that the host verifies in advance spare the core that work, and change no verdict.

use super::signing_fixtures::{renewable, signing_trio, stored_number, write_batch};
use crate::{
    proto::{Protocol, Signed, SignedRecords, VerifiedSignatures, testing::support::*},
    types::state::Value,
    wire::{RecordBatch, kind, limits},
};

/// Verifies a batch from `a` as the driver does. Also returns the number of selected signatures.
fn precheck(core: &mut Protocol, batch: &RecordBatch) -> (VerifiedSignatures, usize) {
    let records = SignedRecords::find(&message(kind::RECORDS, batch)).unwrap();
    let checks = records.select(core, &id("a"), at(20));
    let selected = checks.len();

    let mut verified = VerifiedSignatures::default();
    for check in checks {
        verified.verify(&*core.crypto, "edge", check);
    }
    (verified, selected)
}

/// The number of a batch's signatures that the core selects for a precheck.
fn selected_count(core: &mut Protocol, batch: &RecordBatch) -> usize {
    let (_, selected) = precheck(core, batch);
    selected
}

fn deliver(core: &mut Protocol, batch: &RecordBatch, mut verified: VerifiedSignatures) {
    verified.run_with(core, |core| {
        core.handle_message(&id("a"), &message(kind::RECORDS, batch), at(20));
    });
}

fn with_forged_value(mut batch: RecordBatch) -> RecordBatch {
    batch.records[0].value = Value::encode(&6).unwrap().into_bytes();
    batch
}

#[test]
fn a_prechecked_signature_is_not_verified_again() {
    let (mut a, mut b, _) = signing_trio();
    let batch = write_batch(&mut a, "x", 5, 10);

    let (verified, _) = precheck(&mut b, &batch);
    deliver(&mut b, &batch, verified);

    assert_eq!((stored_number(&b, "x"), b.verified_in_core()), (Some(5), 0));
    assert_eq!(selected_count(&mut b, &batch), 0, "the record is known");
}

#[test]
fn a_forgery_is_refused_after_a_precheck_of_itself_or_of_its_original() {
    let (mut a, mut b, _) = signing_trio();
    let good = write_batch(&mut a, "x", 5, 10);
    let bad = with_forged_value(good.clone());

    for checked in [&good, &bad] {
        let (verified, _) = precheck(&mut b, checked);
        deliver(&mut b, &bad, verified);
    }

    assert_eq!(
        (stored_number(&b, "x"), b.counters().records_forged),
        (None, 2)
    );
}

#[test]
fn a_record_is_refused_if_its_root_is_distrusted_after_the_precheck() {
    let (mut a, ..) = signing_trio();
    let (mut c, keys) = renewable("c", Signed::All);
    connect(&mut a, &mut c, at(0));
    let first_batch = write_batch(&mut a, "x", 4, 5);
    deliver(&mut c, &first_batch, VerifiedSignatures::default());
    let batch = write_batch(&mut a, "x", 5, 10);

    let (verified, selected) = precheck(&mut c, &batch);
    keys.distrust_all();
    c.on_new_certificate(at(20));
    deliver(&mut c, &batch, verified);

    assert_eq!(selected, 1);
    assert_eq!(stored_number(&c, "x"), Some(4));
    assert_eq!(c.counters().records_unproved, 1);
}

#[test]
fn a_sender_over_its_rate_limit_gets_no_precheck() {
    let (mut a, mut b, _) = signing_trio();
    let bad = with_forged_value(write_batch(&mut a, "x", 5, 10));
    assert_eq!(selected_count(&mut b, &bad), 1);

    for _ in 0..limits::MEMBER_REPORTS.burst {
        deliver(&mut b, &bad, VerifiedSignatures::default());
    }
    assert_eq!(selected_count(&mut b, &bad), 0);
}
