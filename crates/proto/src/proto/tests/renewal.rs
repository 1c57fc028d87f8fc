//! New signatures after a writer's certificate has changed. Whole clusters are in
//! `sim::tests::renewal`.

use super::signing_fixtures::{batches, put, renewable, routes, signing_core, write_batch};
use crate::{
    proto::{Protocol, Signed, Vector, testing::support::*},
    types::state::SyncableState,
    wire::{
        codec,
        message::{DotList, Dots, Proof, RecordBatch, kind},
    },
};

/// The number of records that one pull of new signatures requests.
const PAGE_RECORDS: u64 = 64;

#[test]
fn after_a_new_certificate_live_records_are_signed_again_under_the_same_dots() {
    let (mut a, keys) = renewable("a", Signed::All);
    let mut b = signing_core("b");
    connect(&mut a, &mut b, at(0));
    wire(&mut a, &mut b, &[]).run(0, 50);
    for key in 0..1_500 {
        put(&mut a, &format!("k{key}"), key, 50);
    }
    wire(&mut a, &mut b, &[]).run(50, 400);

    let before = replica_state(&b);
    assert_eq!(b.counters().records_held, 1_500);
    assert_eq!(a.counters().records_signed, 1_500);

    let old_chain = a.own_chain_hash();
    keys.renew();
    a.on_new_certificate(at(400));
    assert_ne!(a.own_chain_hash(), old_chain);

    wire(&mut a, &mut b, &[]).run(400, 2_000);
    assert_eq!(a.counters().records_signed, 3_000);
    for core in [&a, &b] {
        assert!(core.store.has_signer(&id("a"), a.own_chain_hash()));
        assert!(
            !core.store.has_signer(&id("a"), old_chain),
            "no record is still signed by the old chain"
        );
    }
    assert_eq!(replica_state(&b), before);
    assert_eq!(b.counters().records_forged, 0);
    assert_eq!(b.counters().records_unsigned, 0);
    b.check();
}

/// The parts of a replica that a new signature must not change.
fn replica_state(core: &Protocol) -> (Vector, u64, Option<SyncableState>) {
    let vector = core.store.vector(&routes());
    let digest = core.store.digest(&routes());
    (vector, digest, core.get(&routes(), "k7"))
}

#[test]
fn an_unsent_record_is_sent_once_under_the_new_certificate() {
    let (mut a, keys) = renewable("a", Signed::All);
    let mut b = signing_core("b");
    connect(&mut a, &mut b, at(0));
    write_batch(&mut a, "x", 5, 10);
    put(&mut a, "w", 7, 12); // is sent immediately, and the next write waits
    put(&mut a, "y", 6, 12);

    keys.renew();
    a.on_new_certificate(at(12));
    a.handle_timeout(at(12));
    a.handle_timeout(at(14));

    let mut distinct_batches: Vec<RecordBatch> = Vec::new();
    for batch in batches(&drain(&mut a)) {
        // No peer acknowledges, so the same batch is handed off again.
        if !distinct_batches.contains(&batch) {
            distinct_batches.push(batch);
        }
    }

    let records: Vec<_> = distinct_batches
        .iter()
        .flat_map(|batch| &batch.records)
        .collect();
    assert_eq!(records.iter().filter(|record| record.key == "y").count(), 1);

    let proofs = records
        .iter()
        .map(|record| codec::decode::<Proof>(&record.proof).unwrap());
    let by_new_chain = proofs.filter(|proof| proof.chain_hash == a.own_chain_hash());
    assert_eq!(
        by_new_chain.count(),
        3,
        "the two records that were already sent are sent again"
    );
    assert!(
        distinct_batches
            .iter()
            .all(|batch| batch.carried.is_empty()),
        "no dot was superseded: {distinct_batches:?}"
    );
}

/// A writer whose certificate has just been renewed, a replica with its records, and the hash of
/// the old chain.
fn renewed_at_400(records: u64) -> (Protocol, Protocol, u64) {
    let (mut a, keys) = renewable("a", Signed::All);
    let mut b = signing_core("b");
    connect(&mut a, &mut b, at(0));
    wire(&mut a, &mut b, &[]).run(0, 50);

    for key in 0..records {
        put(&mut a, &format!("k{key}"), key, 50);
    }
    wire(&mut a, &mut b, &[]).run(50, 400);

    let old_chain = a.own_chain_hash();
    keys.renew();
    a.on_new_certificate(at(400));
    (a, b, old_chain)
}

/// Has `b` pull a range of the records of `a`.
fn pull_from(a: &mut Protocol, range: (u64, u64), ms: u64) {
    let dots = Dots {
        state_type: (&routes()).into(),
        source: id("a"),
        epoch: WALL_MS,
        ranges: vec![range],
    };
    receive_part(a, "b", kind::PULL, &DotList { dots: vec![dots] }, ms);
}

#[test]
fn a_record_that_is_signed_again_for_one_peer_is_still_spread() {
    let (mut a, mut b, old_chain) = renewed_at_400(10);

    pull_from(&mut a, (1, 4), 400);
    assert_eq!(a.counters().records_signed, 14);

    wire(&mut a, &mut b, &[kind::RECORDS]).run(400, 500);
    assert!(!b.has_records_by(&id("a"), old_chain));
    assert_eq!(a.counters().records_signed, 20);
    assert_eq!(b.counters().records_renewed, 10);
}

#[test]
fn lost_signatures_are_pulled_page_by_page_and_then_no_more() {
    let (mut a, mut b, old_chain) = renewed_at_400(1_500);
    wire(&mut a, &mut b, &[kind::SPREAD, kind::PULL]).run(400, 5_000);
    assert_eq!(b.counters().records_renewed, 0);

    let before = a.counters().pulls_served;
    wire(&mut a, &mut b, &[]).run(5_000, 13_000);
    assert!(!b.has_records_by(&id("a"), old_chain));

    wire(&mut a, &mut b, &[]).run(13_000, 25_000);
    assert_eq!(
        a.counters().pulls_served - before,
        1_500_u64.div_ceil(PAGE_RECORDS)
    );
    b.check();
}

#[test]
fn an_old_signature_is_found_behind_pages_of_new_ones() {
    let (mut a, mut b, old_chain) = renewed_at_400(1_500);
    let claim = a.cx.members.claim_with_chain(&id("a")).unwrap();
    receive_part(&mut b, "a", kind::CLAIM, &claim, 400);

    // Pull every record except the last.
    for first in (1..1_500).step_by(usize::try_from(PAGE_RECORDS).unwrap()) {
        let page_end = first + PAGE_RECORDS - 1;
        let last = page_end.min(1_499);
        pull_from(&mut a, (first, last), 400);
    }

    wire(&mut a, &mut b, &[kind::SPREAD, kind::PULL]).run(400, 5_000);
    assert_eq!(b.counters().records_renewed, 1_499);

    wire(&mut a, &mut b, &[]).run(5_000, 13_000);
    assert!(!b.has_records_by(&id("a"), old_chain));
}
