//! Stores must converge even if dishonest sources send them different records under one dot.

use bytestring::ByteString;
use proptest::prelude::*;

use super::{model::*, tombstone_gc::GcWorld};
use crate::{
    proto::{store::*, testing::support::id},
    wire::message::{RecordBatch, TypeName, WireRecord},
};

/// A batch from one of two liars, and the stores that receive it.
fn lie() -> impl Strategy<Value = (RecordBatch, u8)> {
    let fate = prop::sample::select(vec![
        (false, None),
        (false, None),
        (false, Some(u64::MAX)),
        (true, None),
    ]);
    let record = (1..4_u64, 0..3_u8, 1..4_u64, fate, 0..3_u64);
    let record = record.prop_map(
        |(seq, key, version, (deleted, ttl_ms), number)| WireRecord {
            seq,
            key: key.to_string().into(),
            version,
            timestamp_ms: 0,
            deleted,
            ttl_ms,
            value: if deleted { Bytes::new() } else { value(number) },
            proof: Bytes::new(),
        },
    );
    let source = prop::sample::select(vec!["x", "y"]);
    (
        any::<bool>(),
        source,
        prop::collection::vec(record, 1..4),
        any::<u8>(),
    )
        .prop_map(|(per_node, source, records, to)| {
            let state_type = TypeName::from(&if per_node { owned() } else { shared() });
            (
                RecordBatch {
                    state_type,
                    source: id(source),
                    epoch: 1,
                    records,
                    carried: Vec::new(),
                },
                to,
            )
        })
}

#[test]
fn stores_converge_despite_duplicate_dots() {
    proptest!(crate::dev::cases::proptest(512), |(lies in prop::collection::vec(lie(), 0..12), order: u64)| {
        let mut world = GcWorld::new();
        let ends = lies.iter().any(|(batch, _)| batch.records.iter().any(|record| record.ttl_ms.is_some()));
        for (batch, to) in lies {
            for store in world.stores.iter_mut().enumerate().filter(|(number, _)| to >> number & 1 == 1) {
                store.1.merge(&batch, at(0), &mut Vec::new());
            }
        }
        world.settle(order);
        for store in &world.stores {
            store.check();
            // Two expiring records may differ until they expire.
            prop_assert!(ends || view_of(store) == view_of(&world.stores[0]));
            for of in [shared(), owned()] {
                prop_assert_eq!(store.digest(&of), world.stores[0].digest(&of));
            }
        }
    });
}

#[test]
fn a_duplicate_dot_resends_one_block_and_not_the_whole_store() {
    let (mut a, mut b) = (store("a"), store("b"));
    let record = |seq: u64, number| WireRecord {
        seq,
        key: ByteString::from(format!("k{seq}")),
        version: 1,
        timestamp_ms: 0,
        deleted: false,
        ttl_ms: None,
        value: value(number),
        proof: Bytes::new(),
    };
    let batch = |number| RecordBatch {
        state_type: TypeName::from(&shared()),
        source: id("x"),
        epoch: 1,
        records: (1..=10_000)
            .map(|seq| record(seq, if seq == 5_000 { number } else { 0 }))
            .collect(),
        carried: Vec::new(),
    };
    a.merge(&batch(1), at(0), &mut Vec::new());
    b.merge(&batch(2), at(0), &mut Vec::new());
    let (theirs, held) = (a.vector(&shared()), a.holdings(&shared()));
    let (mut first, mut told) = (Some(0), 0);
    while let Some(from) = first {
        let unheld = b.unheld(
            &shared(),
            (&theirs, &held, (&id("a"), 1)),
            None,
            from,
            usize::MAX,
            at(0),
        );
        told += unheld
            .batches
            .iter()
            .map(|batch| batch.records.len())
            .sum::<usize>();
        for batch in unheld.batches {
            a.heal(&batch, at(0), &mut Vec::new());
        }
        first = unheld.next;
    }
    assert!((1..=256).contains(&told), "{told} of 10,000");
    assert_eq!(view_of(&a), view_of(&b), "the greater value counts");
}

#[test]
fn a_record_and_a_tombstone_under_one_dot_differ_unless_it_expires() {
    let record = |ttl_ms, deleted| WireRecord {
        seq: 1,
        key: "k".into(),
        version: 1,
        timestamp_ms: 0,
        deleted,
        ttl_ms,
        value: if deleted { Bytes::new() } else { value(1) },
        proof: Bytes::new(),
    };
    let batch = |record| RecordBatch {
        state_type: TypeName::from(&owned()),
        source: id("x"),
        epoch: 1,
        records: vec![record],
        carried: Vec::new(),
    };
    let (stays, ends, gone) = (
        record(None, false),
        record(Some(1_000), false),
        record(None, true),
    );
    for (held, told, doubled) in [
        (&stays, &stays, false),
        (&stays, &gone, true),
        (&gone, &stays, true),
        (&ends, &gone, false),
        (&gone, &ends, false),
        (&gone, &gone, false),
    ] {
        let mut a = store("a");
        a.merge(&batch(held.clone()), at(0), &mut Vec::new());
        let told = batch(told.clone());
        assert_eq!(
            a.is_doubled_by(&owned(), &told, &told.records[0]),
            doubled,
            "{held:?}, {told:?}"
        );
    }
}

#[test]
fn an_expiring_record_is_resent_to_a_peer_that_stores_its_predecessor() {
    let record = |seq, ttl_ms| WireRecord {
        seq,
        key: ByteString::from_static("k"),
        version: seq,
        timestamp_ms: 0,
        deleted: false,
        ttl_ms,
        value: value(seq),
        proof: Bytes::new(),
    };
    let of = TypeName::from(&shared());
    let batch = |record| RecordBatch {
        state_type: of.clone(),
        source: id("x"),
        epoch: 1,
        records: vec![record],
        carried: Vec::new(),
    };
    // `b` knows the dot from a liar, or stores another record under it.
    let other = |ttl_ms| {
        Some(WireRecord {
            key: "other".into(),
            ..record(2, ttl_ms)
        })
    };
    for other in [None, other(None), other(Some(60_000))] {
        let (mut a, mut b) = (store("a"), store("b"));
        for store in [&mut a, &mut b] {
            store.merge(&batch(record(1, None)), at(0), &mut Vec::new());
        }
        a.merge(&batch(record(2, Some(60_000))), at(0), &mut Vec::new());
        if let Some(other) = other {
            b.merge(&batch(other), at(0), &mut Vec::new());
        }
        b.cover(&shared(), &a.vector(&shared()), at(0));
        let tell = |from: &Store, to: &mut Store| {
            let theirs = (
                &to.vector(&shared()),
                &to.holdings(&shared()),
                (&id("m"), 1),
            );
            let unheld = from.unheld(&shared(), theirs, None, 0, usize::MAX, at(0));
            unheld
                .batches
                .iter()
                .for_each(|batch| _ = to.heal(batch, at(0), &mut Vec::new()));
        };
        tell(&a, &mut b);
        tell(&b, &mut a);
        assert_eq!(
            (view_of(&b), b.digest(&shared())),
            (view_of(&a), a.digest(&shared()))
        );
    }
}
