//! Tests of the store's rules, and of its merge in every order of arrival.

mod convergence;
mod duplicate_dots;
mod model;
mod tombstone_gc;

use proptest::prelude::*;

use super::*;
use crate::{
    Options, Value,
    proto::{Time, testing::support::id},
    wire::{
        codec,
        message::{RecordBatch, WireRecord},
    },
};

const WALL_MS: u64 = 1_767_225_600_000;
const EPOCH: u64 = WALL_MS;

fn at(ms: u64) -> Now {
    Now {
        time: Time::from_micros(ms * 1_000),
        wall_ms: WALL_MS + ms,
    }
}

fn config(name: &str) -> StoreConfig {
    StoreConfig {
        me: id(name),
        epoch: EPOCH,
        begun_ms: WALL_MS,
        tombstone_ttl: Duration::from_secs(60),
        max_batch_size: 100,
        disabled: BTreeSet::from([StateType::CONNTRACK]),
        signed: Signed::None,
        hash_key: (1, 2),
        index_key: (3, 4),
    }
}

fn store(name: &str) -> Store {
    Store::new(config(name))
}

fn value(number: u64) -> Bytes {
    Value::encode(&number).unwrap().into_bytes()
}

fn put(store: &mut Store, state_type: &StateType, key: &str, number: u64) -> SyncableState {
    store.put(
        state_type,
        key,
        value(number),
        Options::default(),
        at(0),
        &mut Vec::new(),
    )
}

fn take(store: &mut Store) -> RecordBatch {
    store
        .take_unspread(usize::MAX, at(0))
        .expect("something waits")
        .0
}

fn merge(store: &mut Store, batch: &RecordBatch) -> BatchOutcome {
    let outcome = store.merge(batch, at(0), &mut Vec::new());
    store.check();
    outcome
}

fn number(store: &Store, state_type: &StateType, key: &str) -> Option<u64> {
    store
        .held(state_type, key)
        .map(|(.., state)| state.value.decode().unwrap())
}

fn routes() -> StateType {
    StateType::shared("routes")
}

/// One round from `from` to `to`, as a push-pull does it.
fn sync(from: &Store, to: &mut Store) {
    for state_type in from.types() {
        let mut peer_vector = to.vector(&state_type);
        loop {
            let (batches, has_more) = from.delta(&state_type, &peer_vector, 40, at(0));
            for batch in &batches {
                merge(to, batch);
                let known = peer_vector
                    .entry((batch.source.clone(), batch.epoch))
                    .or_default();
                batch
                    .records
                    .iter()
                    .for_each(|record| _ = known.insert(record.seq));
            }
            if !has_more {
                break;
            }
        }
        assert_eq!(
            to.cover(&state_type, &from.vector(&state_type), at(0)),
            None
        );
    }
}

#[test]
fn a_record_is_written_read_and_replaced() {
    let mut a = store("a");
    let first = put(&mut a, &routes(), "x", 1);
    let second = put(&mut a, &routes(), "x", 2);
    assert!(second.version > first.version);
    assert_eq!(number(&a, &routes(), "x"), Some(2));
    assert_eq!(a.live(&routes()).count(), 1);
    let removed = a.remove(&routes(), "x", at(0), &mut Vec::new()).unwrap();
    assert_eq!(removed.version, second.version);
    assert_eq!((number(&a, &routes(), "x"), a.len()), (None, 0));
    assert_eq!(a.remove(&routes(), "x", at(0), &mut Vec::new()), None);
    a.check();
}

#[test]
fn a_key_written_twice_before_it_is_spread_costs_one_record_and_leaves_no_hole() {
    let (mut a, mut b) = (store("a"), store("b"));
    (0..5).for_each(|number| _ = put(&mut a, &routes(), "x", number));
    put(&mut a, &routes(), "y", 7);
    let batch = take(&mut a);
    assert_eq!(
        (batch.records.len(), &batch.carried[..]),
        (2, &[(1, 4)][..])
    );
    assert!(!a.has_unspread());
    let outcome = merge(&mut b, &batch);
    assert_eq!((outcome.accepted, outcome.new_dots), (2, true));
    assert_eq!(b.digest(&routes()), a.digest(&routes()));
}

#[test]
fn a_write_after_a_repair_wins() {
    let (mut a, mut b) = (store("a"), store("b"));
    a.witness_clock(1_000, at(0));
    put(&mut a, &routes(), "x", 1);
    let batch = take(&mut a);
    b.cover(&routes(), &a.vector(&routes()), at(0));
    assert_eq!(b.heal(&batch, at(0), &mut Vec::new()), 1);
    put(&mut b, &routes(), "x", 2);
    assert_eq!(number(&b, &routes(), "x"), Some(2));
}

#[test]
fn an_own_write_that_lost_before_it_was_spread_stays_a_gap_till_its_successor_comes() {
    let (mut a, mut b) = (store("a"), store("b"));
    put(&mut a, &routes(), "x", 1);
    b.witness_clock(10, at(0));
    put(&mut b, &routes(), "x", 2);
    merge(&mut a, &take(&mut b));
    assert!(a.take_unspread(usize::MAX, at(0)).is_none());
    sync(&a, &mut b);
    assert_eq!(b.digest(&routes()), a.digest(&routes()));
}

#[test]
fn urgent_keys_go_first() {
    let mut a = store("a");
    put(&mut a, &routes(), "slow", 1);
    a.put(
        &routes(),
        "fast",
        value(2),
        Options {
            ttl: None,
            urgent: true,
        },
        at(0),
        &mut Vec::new(),
    );
    let (batch, urgent) = a.take_unspread(1, at(0)).unwrap();
    assert_eq!((&batch.records[0].key[..], urgent), ("fast", true));
    assert!(!a.take_unspread(1, at(0)).unwrap().1);
}

#[test]
fn of_a_per_node_type_each_source_has_its_own_register() {
    let (mut a, mut b) = (store("a"), store("b"));
    put(&mut a, &StateType::HEALTH, "x", 1);
    put(&mut b, &StateType::HEALTH, "x", 2);
    merge(&mut b, &take(&mut a));
    assert_eq!(number(&b, &StateType::HEALTH, "x"), Some(2));
    assert_eq!(b.live(&StateType::HEALTH).count(), 2);
    assert_eq!(b.of_source(&StateType::HEALTH, &id("a")).len(), 1);
    assert_eq!(
        b.register_epoch(&StateType::HEALTH, "x", &id("a")),
        Some(EPOCH)
    );
    assert_eq!(b.register_epoch(&StateType::HEALTH, "x", &id("c")), None);
}

#[test]
fn an_invalid_record_is_refused_and_its_dot_stays_unknown() {
    let mut a = store("a");
    put(&mut a, &routes(), "x", 1);
    let valid = take(&mut a);
    let spoilt = |spoil: fn(&mut RecordBatch)| {
        let mut batch = valid.clone();
        spoil(&mut batch);
        batch
    };
    for (label, invalid) in [
        (
            "a key that is empty",
            spoilt(|batch| batch.records[0].key = "".into()),
        ),
        (
            "a key too long",
            spoilt(|batch| batch.records[0].key = "k".repeat(513).into()),
        ),
        (
            "a value that is none",
            spoilt(|batch| batch.records[0].value = Bytes::from_static(b"\xc1")),
        ),
        (
            "a value cut short",
            spoilt(|batch| batch.records[0].value = Bytes::from_static(b"\xa5ab")),
        ),
        (
            "a version beyond the bound",
            spoilt(|batch| batch.records[0].version = lamport::bound(WALL_MS) + 1),
        ),
        (
            "an epoch days ahead",
            spoilt(|batch| batch.epoch = WALL_MS + EPOCH_AHEAD_MS + 1),
        ),
        ("the dot 0", spoilt(|batch| batch.records[0].seq = 0)),
        (
            "a dot that could wrap",
            spoilt(|batch| batch.records[0].seq = u64::MAX),
        ),
        (
            "a type without a name",
            spoilt(|batch| batch.state_type.name.clear()),
        ),
        (
            "a type with a control character",
            spoilt(|batch| batch.state_type.name = "a\nb".into()),
        ),
    ] {
        let mut b = store("b");
        let outcome = merge(&mut b, &invalid);
        assert_eq!((outcome.refused.len(), outcome.accepted), (1, 0), "{label}");
        assert!(
            !b.holds(&routes(), &id("a"), EPOCH, invalid.records[0].seq),
            "{label}"
        );
        assert_eq!(merge(&mut b, &valid).accepted, 1, "{label}");
    }
}

#[test]
fn a_version_refused_now_is_accepted_later() {
    let (mut a, mut b) = (store("a"), store("b"));
    put(&mut a, &routes(), "x", 1);
    let mut batch = take(&mut a);
    batch.records[0].version = lamport::bound(WALL_MS) + 1;
    assert_eq!(merge(&mut b, &batch).refused, [1]);
    assert_eq!(b.merge(&batch, at(1), &mut Vec::new()).accepted, 1);
}

#[test]
fn a_disabled_type_is_neither_stored_nor_covered() {
    let mut other = Store::new(StoreConfig {
        disabled: BTreeSet::new(),
        ..config("b")
    });
    put(&mut other, &StateType::CONNTRACK, "flow", 1);
    let mut a = store("a");
    assert_eq!(merge(&mut a, &take(&mut other)), BatchOutcome::default());
    assert_eq!(
        a.cover(
            &StateType::CONNTRACK,
            &other.vector(&StateType::CONNTRACK),
            at(0)
        ),
        None
    );
    assert_eq!(a.types(), []);
}

#[test]
fn an_own_dot_that_this_node_did_not_write_is_an_impersonation() {
    let (mut a, mut twin) = (store("a"), store("a"));
    put(&mut twin, &routes(), "x", 1);
    assert!(merge(&mut a, &take(&mut twin)).forged);
    assert_eq!(a.len(), 0);
    assert_eq!(
        a.cover(&routes(), &twin.vector(&routes()), at(0)),
        Some(EPOCH)
    );
    a.new_epoch(EPOCH + 1, at(0));
    // Under an earlier epoch it is an ordinary record.
    put(&mut twin, &routes(), "x", 1);
    assert!(!merge(&mut a, &take(&mut twin)).forged);
    assert_eq!(a.len(), 1);
}

#[test]
fn a_record_of_a_later_own_epoch_is_refused() {
    let mut a = store("a");
    put(&mut a, &StateType::HEALTH, "x", 1);
    let mut batch = take(&mut a);
    batch.epoch = EPOCH + 12 * 3_600_000;
    batch.records[0].value = value(666);
    assert!(merge(&mut a, &batch).forged);
    // It would supersede all writes of the current epoch.
    put(&mut a, &StateType::HEALTH, "x", 2);
    assert_eq!(number(&a, &StateType::HEALTH, "x"), Some(2));
    assert_eq!(take(&mut a).records.len(), 1);
    let claim = Vector::from([(
        (id("a"), batch.epoch),
        Ranges::from_wire(&[(1, 1)]).unwrap(),
    )]);
    assert_eq!(
        a.cover(&StateType::HEALTH, &claim, at(0)),
        Some(batch.epoch)
    );
}

#[test]
fn a_value_republished_in_a_new_epoch_causes_no_effect() {
    let (mut a, mut b) = (store("a"), store("b"));
    put(&mut a, &routes(), "x", 1);
    put(&mut a, &routes(), "y", 2);
    let mut effects = Vec::new();
    b.merge(&take(&mut a), at(1), &mut effects);
    assert!(
        matches!(&effects[..], [Effect::Change(_), Effect::Change(_), Effect::Apply(both)] if both.len() == 2)
    );
    effects.clear();
    a.new_epoch(EPOCH + 1, at(2));
    put(&mut a, &routes(), "y", 3);
    let outcome = b.merge(&take(&mut a), at(3), &mut effects);
    assert_eq!(outcome.accepted, 2);
    assert!(
        matches!(&effects[..], [Effect::Change(_), Effect::Apply(of_y)] if of_y.records().map(|record| record.key).eq(["y"])),
        "{effects:?}"
    );
}

#[test]
fn a_refused_record_creates_no_type() {
    let (mut a, mut b) = (store("a"), store("b"));
    put(&mut a, &routes(), "x", 1);
    let valid = take(&mut a);
    let mut invalid = valid.clone();
    invalid.records[0].seq = 0;
    for number in 0..300 {
        invalid.state_type.name = format!("t{number}");
        assert_eq!(merge(&mut b, &invalid).refused, [0]);
    }
    assert_eq!(b.types(), []);
    assert_eq!(merge(&mut b, &valid).accepted, 1);
}

#[test]
fn a_reply_cut_for_its_length_says_that_there_is_more() {
    let mut a = store("a");
    (0..5).for_each(|key| _ = put(&mut a, &routes(), &key.to_string(), key));
    let requested = Ranges::from_wire(&[(1, 5)]).unwrap();
    let (batch, has_omitted) = a.records_at(&routes(), &id("a"), EPOCH, &requested, 1, at(0));
    assert_eq!((batch.unwrap().records.len(), has_omitted), (1, true));
}

#[test]
fn a_new_epoch_republishes_own_records() {
    let (mut a, mut b) = (store("a"), store("b"));
    put(&mut a, &routes(), "x", 1);
    put(&mut a, &StateType::HEALTH, "y", 2);
    merge(&mut b, &take(&mut a));
    a.new_epoch(EPOCH + 5, at(0));
    a.check();
    while let Some((batch, _)) = a.take_unspread(usize::MAX, at(0)) {
        assert_eq!(batch.epoch, EPOCH + 5);
        merge(&mut b, &batch);
    }
    assert_eq!((number(&b, &routes(), "x"), b.len()), (Some(1), 2));
    assert_eq!(
        b.register_epoch(&StateType::HEALTH, "y", &id("a")),
        Some(EPOCH + 5)
    );
}

#[test]
fn a_record_expires_everywhere_without_messages_and_never_returns() {
    let (mut a, mut b) = (store("a"), store("b"));
    let lease = Options {
        ttl: Some(Duration::from_secs(5)),
        urgent: false,
    };
    a.put(&routes(), "x", value(1), lease, at(0), &mut Vec::new());
    let (batch, _) = a.take_unspread(usize::MAX, at(1_000)).unwrap();
    assert_eq!(batch.records[0].ttl_ms, Some(4_000));
    b.merge(&batch, at(1_000), &mut Vec::new());
    for store in [&mut a, &mut b] {
        let mut effects = Vec::new();
        store.expire(at(4_999), &mut effects);
        assert!(effects.is_empty());
        store.expire(at(5_000), &mut effects);
        let [
            Effect::Apply(delivery),
            Effect::Change(StateChange::Expired { old }),
        ] = &effects[..]
        else {
            panic!("{effects:?}");
        };
        let delivery: Vec<_> = delivery.records().collect();
        assert_eq!(
            delivery,
            [SyncableState {
                value: Value::NIL,
                deleted: true,
                ..old.clone()
            }]
        );
        store.check();
    }
    assert_eq!(a.digest(&routes()), b.digest(&routes()));
    assert_eq!(merge(&mut b, &batch).known, 1);
    assert_eq!((b.len(), b.next_expiry()), (0, None));
}

#[test]
fn an_expired_record_does_not_return_under_a_new_dot() {
    for state_type in [StateType::HEALTH, routes()] {
        let (mut a, mut b) = (store("a"), store("b"));
        let lease = Options {
            ttl: Some(Duration::from_secs(5)),
            urgent: false,
        };
        a.put(&state_type, "x", value(1), lease, at(0), &mut Vec::new());
        b.merge(&take(&mut a), at(0), &mut Vec::new());
        b.expire(at(5_000), &mut Vec::new());
        // The writer's clock is slower, so its copy is still live.
        a.new_epoch(EPOCH + 1, at(4_900));
        let mut effects = Vec::new();
        let (batch, _) = a.take_unspread(usize::MAX, at(4_900)).unwrap();
        b.merge(&batch, at(5_000), &mut effects);
        assert_eq!((effects, b.len(), b.next_expiry()), (vec![], 0, None));
        a.expire(at(5_000), &mut Vec::new());
        b.check();
        sync(&a, &mut b);
        assert_eq!(a.digest(&state_type), b.digest(&state_type));
        // Only a liar sends the same write with a long time to live. All nodes must treat it as new
        // to converge; for a shared type the tombstone still wins.
        let mut long_lived = batch;
        long_lived.records[0].seq += 1;
        long_lived.records[0].ttl_ms = Some(u64::MAX);
        b.merge(&long_lived, at(5_000), &mut Vec::new());
        assert_eq!(b.len(), u64::from(state_type.is_per_node()));
    }
}

#[test]
fn pages_list_each_lasting_record_once_despite_concurrent_writes() {
    let mut a = store("a");
    for key in 0..2_000 {
        put(&mut a, &routes(), &format!("k{key}"), 0);
    }
    let (mut told, mut next, mut pages) = (BTreeMap::new(), Some(0), 0);
    while let Some(first) = next {
        let (page, rest) = a.page(&routes(), first);
        assert!(page.len() <= PAGE as usize);
        for (record, _) in page {
            *told.entry(record.key).or_insert(0) += 1;
        }
        // Overwrite, remove and add some.
        for key in (pages * 7..2_000).step_by(13) {
            if key % 3 == 0 {
                a.remove(&routes(), &format!("k{key}"), at(0), &mut Vec::new());
            } else {
                put(&mut a, &routes(), &format!("k{key}"), 1);
            }
            put(&mut a, &routes(), &format!("new {key}"), 1);
        }
        next = rest;
        pages += 1;
    }
    assert!(
        pages > 4,
        "four for those that were there, and more for what came"
    );
    assert!(
        (0..2_000)
            .filter(|key| key % 3 > 0)
            .all(|key| told.get(&format!("k{key}")) == Some(&1))
    );
    assert!(told.values().all(|times| *times == 1));
}

#[test]
fn a_tombstone_is_forgotten_after_its_time_and_its_dot_is_not() {
    let (mut a, mut b) = (store("a"), store("b"));
    put(&mut a, &routes(), "x", 1);
    let old_batch = take(&mut a);
    a.remove(&routes(), "x", at(0), &mut Vec::new());
    merge(&mut b, &take(&mut a));
    assert_eq!(b.collect(at(59_999)), 0);
    assert_eq!(b.collect(at(60_000)), 1);
    b.check();
    sync(&a, &mut b);
    // The old record is covered by what `b` knows.
    assert_eq!(merge(&mut b, &old_batch).accepted, 0);
    assert_eq!(b.len(), 0);
}

#[test]
fn the_tombstone_of_an_expiring_record_is_collected_early() {
    let minutes = |minutes: u64| at(minutes * 60_000);
    let (mut a, mut b) = (store("a"), store("b"));
    for store in [&mut a, &mut b] {
        store.config.tombstone_ttl = Duration::from_secs(86_400);
    }
    let ttl = Some(Duration::from_secs(120));
    for key in ["ends", "removed", "removed after its end"] {
        a.put(
            &routes(),
            key,
            value(1),
            Options { ttl, urgent: false },
            at(0),
            &mut Vec::new(),
        );
    }
    put(&mut a, &routes(), "stays", 1);
    merge(&mut b, &take(&mut a));
    for key in ["removed", "stays"] {
        a.remove(&routes(), key, at(0), &mut Vec::new());
    }
    merge(&mut b, &take(&mut a));
    for store in [&mut a, &mut b] {
        store.expire(minutes(2), &mut Vec::new());
        assert_eq!((store.len(), store.collect(minutes(11))), (0, 0));
    }
    let key = "removed after its end";
    let again = SyncableState::new(routes(), key, Value::NIL, a.clock() + 1, id("a"));
    a.put_as(
        SyncableState {
            deleted: true,
            ..again
        },
        minutes(11),
        &mut Vec::new(),
    );
    b.merge(
        &a.take_unspread(usize::MAX, minutes(11)).unwrap().0,
        minutes(11),
        &mut Vec::new(),
    );
    for store in [&mut a, &mut b] {
        assert_eq!(
            store.collect(minutes(12)),
            2,
            "what ended or would have, ten minutes ago"
        );
        assert_eq!(store.collect(minutes(20)), 0);
        assert_eq!(
            store.collect(minutes(21)),
            1,
            "that of it which was heard of last"
        );
        assert_eq!(store.collect(minutes(1_439)), 0);
        assert_eq!(
            store.collect(minutes(1_440)),
            1,
            "what had no end is remembered for a day"
        );
        store.check();
    }
    assert_eq!(a.digest(&routes()), b.digest(&routes()));
}

#[test]
fn records_are_found_by_dot_and_superseded_dots_are_reported() {
    let mut a = store("a");
    (0..3).for_each(|number| {
        put(&mut a, &routes(), "x", number);
        take(&mut a);
    });
    put(&mut a, &routes(), "y", 7);
    let ask = |wanted: &[(u64, u64)]| {
        let wanted = Ranges::from_wire(wanted).unwrap();
        let (batch, gone) = a.records_at(&routes(), &id("a"), EPOCH, &wanted, usize::MAX, at(0));
        (
            batch.map(|batch| {
                batch
                    .records
                    .iter()
                    .map(|record| record.seq)
                    .collect::<Vec<_>>()
            }),
            gone,
        )
    };
    assert_eq!(ask(&[(3, 4)]), (Some(vec![3, 4]), false));
    assert_eq!(ask(&[(1, 3)]), (Some(vec![3]), true));
    assert_eq!(ask(&[(9, 9)]), (None, false));
}

#[test]
fn put_as_takes_only_what_wins() {
    let mut a = store("a");
    let state = |version, number: u64| {
        SyncableState::new(
            routes(),
            "x",
            Value::encode(&number).unwrap(),
            version,
            id("a"),
        )
    };
    let mut effects = Vec::new();
    assert!(a.put_as(state(5, 1), at(0), &mut effects));
    assert!(!a.put_as(state(5, 1), at(0), &mut effects));
    assert!(!a.put_as(state(4, 2), at(0), &mut effects));
    assert!(a.put_as(state(6, 3), at(0), &mut effects));
    assert_eq!((effects.len(), number(&a, &routes(), "x")), (2, Some(3)));
    assert!(a.next_version(at(0)) > 6);
    a.check();
}

/// A record from a run that started the given number of minutes earlier.
fn of_an_earlier_life(minutes: u64, version: u64, number: u64) -> RecordBatch {
    let mut earlier = Store::new(StoreConfig {
        epoch: EPOCH - minutes * 60_000,
        ..config("a")
    });
    let state = SyncableState::new(
        routes(),
        "x",
        Value::encode(&number).unwrap(),
        version,
        id("a"),
    );
    assert!(earlier.put_as(state, at(0), &mut Vec::new()));
    take(&mut earlier)
}

#[test]
fn the_last_write_wins_after_a_restart_although_earlier_versions_ran_ahead() {
    let ahead_version = lamport::least(WALL_MS + 5_000);
    let (mut a, mut b) = (store("a"), store("b"));
    merge(&mut b, &of_an_earlier_life(2, ahead_version, 1));
    put(&mut a, &routes(), "x", 2);
    let outcome = merge(&mut a, &of_an_earlier_life(2, ahead_version, 1));
    assert!(outcome.rewritten && a.has_unspread());
    merge(&mut b, &take(&mut a));
    assert_eq!(
        [&a, &b].map(|store| number(store, &routes(), "x")),
        [Some(2); 2]
    );
    // A removal survives too.
    a.remove(&routes(), "x", at(0), &mut Vec::new()).unwrap();
    assert!(merge(&mut a, &of_an_earlier_life(1, ahead_version + 100, 1)).rewritten);
    merge(&mut b, &take(&mut a));
    assert_eq!(
        [&a, &b].map(|store| number(store, &routes(), "x")),
        [None; 2]
    );
}

#[test]
fn a_persisted_record_does_not_supersede_a_later_write() {
    let (mut a, later) = (store("a"), lamport::least(WALL_MS - 1_000));
    let state = SyncableState::new(
        routes(),
        "x",
        Value::encode(&1).unwrap(),
        later - 9,
        id("a"),
    );
    assert!(a.put_as(state, at(0), &mut Vec::new()));
    assert!(!merge(&mut a, &of_an_earlier_life(1, later, 2)).rewritten);
    assert_eq!(number(&a, &routes(), "x"), Some(2));
}

#[derive(Clone, Debug)]
enum Step {
    Put {
        node: usize,
        key: u8,
        per_node: bool,
        version: u64,
    },
    Remove {
        node: usize,
        key: u8,
    },
    Spread {
        node: usize,
        to: Vec<bool>,
    },
    Replay {
        batch: usize,
        to: usize,
    },
    CutSync {
        from: usize,
        to: usize,
    },
    Sync {
        from: usize,
        to: usize,
    },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let node = 0..4_usize;
    let step = prop_oneof![
        4 => (node.clone(), 0..3_u8, any::<bool>(), 1..20_u64)
            .prop_map(|(node, key, per_node, version)| Step::Put { node, key, per_node, version }),
        1 => (node.clone(), 0..3_u8).prop_map(|(node, key)| Step::Remove { node, key }),
        4 => (node.clone(), prop::collection::vec(any::<bool>(), 4)).prop_map(|(node, to)| Step::Spread { node, to }),
        2 => (0..32_usize, node.clone()).prop_map(|(batch, to)| Step::Replay { batch, to }),
        1 => (node.clone(), node.clone()).prop_map(|(from, to)| Step::CutSync { from, to }),
        1 => (node.clone(), node).prop_map(|(from, to)| Step::Sync { from, to }),
    ];
    prop::collection::vec(step, 0..60)
}

fn run(stores: &mut [Store], steps: Vec<Step>) {
    let mut sent = Vec::new();
    for step in steps {
        match step {
            Step::Put {
                node,
                key,
                per_node,
                version,
            } => {
                let state_type = if per_node {
                    StateType::per_node("own")
                } else {
                    routes()
                };
                let source = id(["a", "b", "c", "d"][node]);
                // Versions collide on purpose.
                let value = Value::encode(&(version % 3)).unwrap();
                let state = SyncableState::new(state_type, key.to_string(), value, version, source);
                stores[node].put_as(state, at(0), &mut Vec::new());
            }
            Step::Remove { node, key } => {
                stores[node].remove(&routes(), &key.to_string(), at(0), &mut Vec::new());
            }
            Step::Spread { node, to } => {
                while let Some((batch, _)) = stores[node].take_unspread(64, at(0)) {
                    for (other, gets) in to.iter().enumerate() {
                        if *gets && other != node {
                            merge(&mut stores[other], &batch);
                        }
                    }
                    sent.push(batch);
                }
            }
            Step::Replay { batch, to } => {
                if let Some(batch) = sent
                    .get(batch)
                    .filter(|batch| batch.source != stores[to].config.me)
                {
                    merge(&mut stores[to], batch);
                }
            }
            Step::CutSync { from, to } if from != to => {
                // Records before the abort stay; the coverage never arrives.
                for state_type in stores[from].types() {
                    let peer_vector = stores[to].vector(&state_type);
                    for batch in stores[from].delta(&state_type, &peer_vector, 40, at(0)).0 {
                        merge(&mut stores[to], &batch);
                    }
                }
            }
            Step::Sync { from, to } if from != to => {
                let from = std::mem::replace(&mut stores[from], store("a"));
                let place = usize::from(from.config.me.as_str().as_bytes()[0] - b'a');
                sync(&from, &mut stores[to]);
                stores[place] = from;
            }
            Step::CutSync { .. } | Step::Sync { .. } => {}
        }
    }
}

/// Syncs all pairs until nothing changes.
fn settle(stores: &mut [Store]) {
    for _ in 0..2 {
        for from in 0..stores.len() {
            for to in 0..stores.len() {
                run(stores, vec![Step::Sync { from, to }]);
            }
        }
    }
}

#[test]
fn deltas_converge_in_any_order_and_with_any_losses() {
    proptest!(crate::dev::cases::proptest(512), |(steps in steps())| {
        let mut stores: Vec<_> = ["a", "b", "c", "d"].into_iter().map(store).collect();
        run(&mut stores, steps);
        settle(&mut stores);
        for state_type in [routes(), StateType::per_node("own")] {
            let end: Vec<_> = stores
                .iter()
                .map(|store| {
                    store.check();
                    let mut live: Vec<_> = store
                        .live(&state_type)
                        .map(|(state, epoch)| (state.key, state.source_node, state.version, state.value, epoch))
                        .collect();
                    live.sort();
                    (store.digest(&state_type), store.vector(&state_type), live)
                })
                .collect();
            for other in &end[1..] {
                prop_assert_eq!(&end[0], other);
            }
        }
    });
}

#[test]
fn an_accepted_version_is_applied_once() {
    proptest!(crate::dev::cases::proptest(128), |(steps in steps())| {
        let mut stores: Vec<_> = ["a", "b", "c", "d"].into_iter().map(store).collect();
        run(&mut stores, steps);
        let mut reader = store("e");
        let mut applied = BTreeSet::new();
        for _ in 0..2 {
            for from in &stores {
                for state_type in from.types() {
                    for batch in from.delta(&state_type, &Vector::new(), usize::MAX, at(0)).0 {
                        let mut effects = Vec::new();
                        reader.merge(&batch, at(0), &mut effects);
                        for effect in effects {
                            let Effect::Apply(delivery) = effect else { continue };
                            for state in delivery.records() {
                                let dot = (state.state_type, state.key, state.source_node, state.version, state.value, state.deleted);
                                prop_assert!(applied.insert(dot.clone()), "{dot:?}");
                            }
                        }
                    }
                }
            }
        }
    });
}

mod slow {
    use super::*;

    #[test]
    fn a_delta_slice_stays_within_its_bound_with_many_small_sources() {
        const SLICE: usize = 8 * 1024;
        let mut a = store("a");
        for number in 0..1_000 {
            let mut other = store(&format!("{number:0>60}"));
            put(&mut other, &routes(), &number.to_string(), number);
            merge(&mut a, &take(&mut other));
        }
        let (mut peer_vector, mut told) = (Vector::default(), 0);
        loop {
            let (batches, has_more) = a.delta(&routes(), &peer_vector, SLICE, at(0));
            let size: usize = batches.iter().map(|batch| codec::encode(batch).len()).sum();
            // The last record may lie across the bound.
            assert!(size <= SLICE + 256, "{size} bytes");
            for batch in batches {
                told += batch.records.len();
                peer_vector
                    .entry((batch.source, batch.epoch))
                    .or_default()
                    .insert(batch.records[0].seq);
            }
            if !has_more {
                break;
            }
        }
        assert_eq!(told, 1_000);
    }

    #[test]
    fn a_peer_cannot_make_more_gaps_than_the_bound() {
        let mut a = store("a");
        put(&mut a, &routes(), "x", 1);
        let mut batch = take(&mut a);
        let template = batch.records[0].clone();
        batch.records = (1..=34_000)
            .map(|seq| WireRecord {
                seq: seq * 2,
                key: seq.to_string().into(),
                ..template.clone()
            })
            .collect();
        let mut b = store("b");
        let outcome = merge(&mut b, &batch);
        assert_eq!((outcome.accepted, outcome.refused.len()), (32_768, 1_232));
        let gaps =
            Ranges::from_wire(&(1..70_000).map(|n| (n * 2, n * 2)).collect::<Vec<_>>()).unwrap();
        let claim = Vector::from([((id("a"), EPOCH), gaps)]);
        b.cover(&routes(), &claim, at(0));
        // One gap per stored record, plus as many as the bound allows.
        assert_eq!(b.ranges(&routes(), &id("a"), EPOCH).len(), 2 * RANGES_MAX);
        b.check();
    }

    #[test]
    fn a_source_whose_live_records_are_sparse_is_taken_over_whole() {
        let (mut a, mut b) = (store("a"), store("b"));
        let count = 70_000;
        for number in (0..count).chain((0..count).step_by(2)) {
            let key = number.to_string();
            a.put(
                &routes(),
                &key,
                value(1),
                Options::default(),
                at(0),
                &mut Vec::new(),
            );
        }
        // Every other dot of the first writes has no record any more.
        let (batches, has_more) = a.delta(&routes(), &Vector::new(), usize::MAX, at(0));
        assert!(!has_more);
        for batch in &batches {
            for slice in batch.records.chunks(1_000) {
                let slice = RecordBatch {
                    records: slice.to_vec(),
                    ..batch.clone()
                };
                let outcome = b.merge(&slice, at(0), &mut Vec::new());
                assert_eq!(
                    (outcome.accepted, outcome.refused),
                    (slice.records.len() as u64, Vec::new())
                );
            }
        }
        assert!(b.ranges(&routes(), &id("a"), EPOCH).len() > RANGES_MAX);
        b.cover(&routes(), &a.vector(&routes()), at(0));
        assert_eq!(
            (b.len(), b.digest(&routes())),
            (a.len(), a.digest(&routes()))
        );
        b.check();
    }
}
