//! Tests of the store's rules.
//!
//! A *dot* identifies a write: its source, epoch and sequence number. To *cover* dots is to count
//! them as known without their records, as a node does at the end of a push-pull.

mod arrival_order;
mod convergence;
mod duplicate_dots;
mod model;
mod tombstone_gc;

use super::*;
use crate::{
    proto::{Time, testing::support::id},
    types::state::{Options, Value},
    wire::{
        codec,
        message::{RecordBatch, WireRecord},
    },
};

const WALL_MS: u64 = 1_767_225_600_000;
const EPOCH: u64 = WALL_MS;
/// A byte limit so low that a few records are split over several slices.
const SLICE_BYTES_MAX: usize = 40;
const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 3_600_000;

fn now_at(ms: u64) -> Now {
    Now {
        time: Time::from_micros(ms * 1_000),
        wall_ms: WALL_MS + ms,
    }
}

fn config(name: &str) -> StoreConfig {
    StoreConfig {
        local_id: id(name),
        epoch: EPOCH,
        started_ms: WALL_MS,
        tombstone_ttl: Duration::from_secs(60),
        max_batch_size: 100,
        disabled: BTreeSet::from([StateType::CONNTRACK]),
        signed: Signed::None,
        hash_key: (1, 2),
        index_key: (3, 4),
        size_limit: usize::MAX,
    }
}

fn store(name: &str) -> Store {
    Store::new(config(name))
}

fn value(number: u64) -> Bytes {
    Value::encode(&number).unwrap().into_bytes()
}

fn put(store: &mut Store, state_type: &StateType, key: &str, number: u64) -> SyncableState {
    put_with(store, state_type, key, number, Options::default())
}

fn put_with(
    store: &mut Store,
    state_type: &StateType,
    key: &str,
    number: u64,
    options: Options,
) -> SyncableState {
    let effects = &mut Vec::new();
    store.put(state_type, key, value(number), options, now_at(0), effects)
}

/// A record of `a` under the key `x`, with a version that the application has chosen.
fn state_with_version(version: u64, number: u64) -> SyncableState {
    let value = Value::encode(&number).unwrap();
    SyncableState::new(routes(), "x", value, version, id("a"))
}

fn take_batch(store: &mut Store) -> RecordBatch {
    let unsent = store.take_unsent(usize::MAX, now_at(0));
    let (batch, _) = unsent.expect("the outbox has a write");
    batch
}

fn merge(store: &mut Store, batch: &RecordBatch) -> BatchOutcome {
    let outcome = store.merge(batch, now_at(0), &mut Vec::new());
    store.check();
    outcome
}

fn read_number(store: &Store, state_type: &StateType, key: &str) -> Option<u64> {
    store
        .live_record(state_type, key)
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
            let (batches, has_more) =
                from.delta(&state_type, &peer_vector, SLICE_BYTES_MAX, now_at(0));
            for batch in &batches {
                merge(to, batch);
                add_dots(&mut peer_vector, batch);
            }
            if !has_more {
                break;
            }
        }

        let forged_epoch = to.cover(&state_type, &from.vector(&state_type), now_at(0));
        assert_eq!(forged_epoch, None);
    }
}

/// Adds the dots of a batch's records to a vector.
fn add_dots(vector: &mut Vector, batch: &RecordBatch) {
    let dots = vector
        .entry((batch.source.clone(), batch.epoch))
        .or_default();
    for record in &batch.records {
        dots.insert(record.seq);
    }
}

#[test]
fn a_record_is_written_read_and_replaced() {
    let mut a = store("a");
    let first = put(&mut a, &routes(), "x", 1);
    let second = put(&mut a, &routes(), "x", 2);

    assert!(second.version > first.version);
    assert_eq!(read_number(&a, &routes(), "x"), Some(2));
    assert_eq!(a.live_records(&routes()).count(), 1);

    let removed = a.remove(&routes(), "x", now_at(0), &mut Vec::new());
    assert_eq!(removed.unwrap().version, second.version);
    assert_eq!((read_number(&a, &routes(), "x"), a.len()), (None, 0));
    assert_eq!(a.remove(&routes(), "x", now_at(0), &mut Vec::new()), None);
    a.check();
}

#[test]
fn a_key_written_twice_before_it_is_sent_costs_one_record_and_leaves_no_gap() {
    let mut a = store("a");
    let mut b = store("b");
    for number in 0..5 {
        put(&mut a, &routes(), "x", number);
    }
    put(&mut a, &routes(), "y", 7);

    let batch = take_batch(&mut a);
    assert_eq!(batch.records.len(), 2);
    assert_eq!(batch.carried, [(1, 4)]);
    assert!(!a.has_unsent());

    let outcome = merge(&mut b, &batch);
    assert_eq!((outcome.accepted, outcome.new_dots), (2, true));
    assert_eq!(b.digest(&routes()), a.digest(&routes()));
}

#[test]
fn a_write_after_a_repair_wins() {
    let mut a = store("a");
    let mut b = store("b");
    a.observe_version(1_000, now_at(0));
    put(&mut a, &routes(), "x", 1);
    let batch = take_batch(&mut a);

    b.cover(&routes(), &a.vector(&routes()), now_at(0));
    assert_eq!(b.merge_known_dots(&batch, now_at(0), &mut Vec::new()), 1);

    put(&mut b, &routes(), "x", 2);
    assert_eq!(read_number(&b, &routes(), "x"), Some(2));
}

#[test]
fn an_own_write_that_lost_before_it_was_sent_stays_a_gap_until_it_is_covered() {
    let mut a = store("a");
    let mut b = store("b");
    put(&mut a, &routes(), "x", 1);
    b.observe_version(10, now_at(0));
    put(&mut b, &routes(), "x", 2);

    merge(&mut a, &take_batch(&mut b));
    assert!(a.take_unsent(usize::MAX, now_at(0)).is_none());

    sync(&a, &mut b);
    assert_eq!(b.digest(&routes()), a.digest(&routes()));
}

#[test]
fn urgent_keys_go_first() {
    let mut a = store("a");
    put(&mut a, &routes(), "slow", 1);
    let options = Options {
        ttl: None,
        urgent: true,
    };
    put_with(&mut a, &routes(), "fast", 2, options);

    let bytes_max = 1; // one record per batch
    let (batch, urgent) = a.take_unsent(bytes_max, now_at(0)).unwrap();
    assert_eq!((&batch.records[0].key[..], urgent), ("fast", true));

    let (_, urgent) = a.take_unsent(bytes_max, now_at(0)).unwrap();
    assert!(!urgent);
}

#[test]
fn each_source_has_its_own_register_in_a_per_node_type() {
    let mut a = store("a");
    let mut b = store("b");
    put(&mut a, &StateType::HEALTH, "x", 1);
    put(&mut b, &StateType::HEALTH, "x", 2);

    merge(&mut b, &take_batch(&mut a));

    assert_eq!(read_number(&b, &StateType::HEALTH, "x"), Some(2));
    assert_eq!(b.live_records(&StateType::HEALTH).count(), 2);
    assert_eq!(b.records_by_source(&StateType::HEALTH, &id("a")).len(), 1);

    let epoch = b.register_epoch(&StateType::HEALTH, "x", &id("a"));
    assert_eq!(epoch, Some(EPOCH));
    assert_eq!(b.register_epoch(&StateType::HEALTH, "x", &id("c")), None);
}

#[test]
fn an_invalid_record_is_refused_and_its_dot_stays_unknown() {
    type Corruption = fn(&mut RecordBatch);

    let mut a = store("a");
    put(&mut a, &routes(), "x", 1);
    let valid = take_batch(&mut a);

    let corruptions: [(&str, Corruption); 10] = [
        ("an empty key", |batch| {
            batch.records[0].key = "".into();
        }),
        ("an oversized key", |batch| {
            batch.records[0].key = "k".repeat(limits::KEY_LEN_MAX + 1).into();
        }),
        ("a value that is not MessagePack", |batch| {
            batch.records[0].value = Bytes::from_static(b"\xc1");
        }),
        ("a truncated value", |batch| {
            batch.records[0].value = Bytes::from_static(b"\xa5ab");
        }),
        ("a version beyond the bound", |batch| {
            batch.records[0].version = lamport::bound(WALL_MS) + 1;
        }),
        ("an epoch days ahead", |batch| {
            batch.epoch = WALL_MS + EPOCH_AHEAD_MAX_MS + 1;
        }),
        ("the dot 0", |batch| batch.records[0].seq = 0),
        ("a dot that could wrap", |batch| {
            batch.records[0].seq = u64::MAX;
        }),
        ("a type without a name", |batch| {
            batch.state_type.name.clear();
        }),
        ("a type with a control character", |batch| {
            batch.state_type.name = "a\nb".into();
        }),
    ];

    for (label, corrupt) in corruptions {
        let mut invalid = valid.clone();
        corrupt(&mut invalid);
        let mut b = store("b");
        let outcome = merge(&mut b, &invalid);

        assert_eq!((outcome.refused.len(), outcome.accepted), (1, 0), "{label}");
        let seq = invalid.records[0].seq;
        assert!(!b.knows_dot(&routes(), &id("a"), EPOCH, seq), "{label}");

        assert_eq!(merge(&mut b, &valid).accepted, 1, "{label}");
    }
}

#[test]
fn a_version_refused_now_is_accepted_later() {
    let mut a = store("a");
    let mut b = store("b");
    put(&mut a, &routes(), "x", 1);
    let mut batch = take_batch(&mut a);
    batch.records[0].version = lamport::bound(WALL_MS) + 1;

    assert_eq!(merge(&mut b, &batch).refused, [1]);
    assert_eq!(b.merge(&batch, now_at(1), &mut Vec::new()).accepted, 1);
}

#[test]
fn a_disabled_type_is_neither_stored_nor_covered() {
    let mut other = Store::new(StoreConfig {
        disabled: BTreeSet::new(),
        ..config("b")
    });
    put(&mut other, &StateType::CONNTRACK, "flow", 1);
    let mut a = store("a");

    let outcome = merge(&mut a, &take_batch(&mut other));
    assert_eq!(outcome, BatchOutcome::default());

    let vector = other.vector(&StateType::CONNTRACK);
    assert_eq!(a.cover(&StateType::CONNTRACK, &vector, now_at(0)), None);
    assert_eq!(a.types(), []);
}

#[test]
fn an_own_dot_that_this_node_did_not_write_is_an_impersonation() {
    let mut a = store("a");
    let mut impostor = store("a");
    put(&mut impostor, &routes(), "x", 1);

    assert!(merge(&mut a, &take_batch(&mut impostor)).forged);
    assert_eq!(a.len(), 0);

    let forged_epoch = a.cover(&routes(), &impostor.vector(&routes()), now_at(0));
    assert_eq!(forged_epoch, Some(EPOCH));

    a.new_epoch(EPOCH + 1, now_at(0));

    // Under an earlier epoch it is an ordinary record.
    put(&mut impostor, &routes(), "x", 1);
    assert!(!merge(&mut a, &take_batch(&mut impostor)).forged);
    assert_eq!(a.len(), 1);
}

#[test]
fn a_record_of_a_later_own_epoch_is_refused() {
    let mut a = store("a");
    put(&mut a, &StateType::HEALTH, "x", 1);
    let mut batch = take_batch(&mut a);
    batch.epoch = EPOCH + 12 * HOUR_MS;
    batch.records[0].value = value(666);

    assert!(merge(&mut a, &batch).forged);

    // The forged record would supersede all writes of the current epoch.
    put(&mut a, &StateType::HEALTH, "x", 2);
    assert_eq!(read_number(&a, &StateType::HEALTH, "x"), Some(2));
    assert_eq!(take_batch(&mut a).records.len(), 1);

    let dots = Ranges::from_wire(&[(1, 1)]).unwrap();
    let peer_vector = Vector::from([((id("a"), batch.epoch), dots)]);
    let forged_epoch = a.cover(&StateType::HEALTH, &peer_vector, now_at(0));
    assert_eq!(forged_epoch, Some(batch.epoch));
}

#[test]
fn a_value_republished_in_a_new_epoch_causes_no_effect() {
    let mut a = store("a");
    let mut b = store("b");
    put(&mut a, &routes(), "x", 1);
    put(&mut a, &routes(), "y", 2);

    let mut effects = Vec::new();
    b.merge(&take_batch(&mut a), now_at(1), &mut effects);
    let [
        Effect::Change(_),
        Effect::Change(_),
        Effect::Apply(delivery),
    ] = &effects[..]
    else {
        panic!("{effects:?}");
    };
    assert_eq!(delivery.len(), 2);

    effects.clear();
    a.new_epoch(EPOCH + 1, now_at(2));
    put(&mut a, &routes(), "y", 3);

    let outcome = b.merge(&take_batch(&mut a), now_at(3), &mut effects);
    assert_eq!(outcome.accepted, 2);
    let [Effect::Change(_), Effect::Apply(delivery)] = &effects[..] else {
        panic!("{effects:?}");
    };
    let keys: Vec<_> = delivery.records().map(|record| record.key).collect();
    assert_eq!(keys, ["y"]);
}

#[test]
fn a_refused_record_creates_no_type() {
    let mut a = store("a");
    let mut b = store("b");
    put(&mut a, &routes(), "x", 1);
    let valid = take_batch(&mut a);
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
fn a_truncated_reply_reports_that_records_were_omitted() {
    let mut a = store("a");
    for key in 0..5 {
        put(&mut a, &routes(), &key.to_string(), key);
    }

    let requested = Ranges::from_wire(&[(1, 5)]).unwrap();
    let bytes_max = 1;
    let (batch, has_omitted) =
        a.records_at(&routes(), &id("a"), EPOCH, &requested, bytes_max, now_at(0));
    assert_eq!((batch.unwrap().records.len(), has_omitted), (1, true));
}

#[test]
fn a_new_epoch_republishes_own_records() {
    let mut a = store("a");
    let mut b = store("b");
    put(&mut a, &routes(), "x", 1);
    put(&mut a, &StateType::HEALTH, "y", 2);
    merge(&mut b, &take_batch(&mut a));

    a.new_epoch(EPOCH + 5, now_at(0));
    a.check();

    while let Some((batch, _)) = a.take_unsent(usize::MAX, now_at(0)) {
        assert_eq!(batch.epoch, EPOCH + 5);
        merge(&mut b, &batch);
    }

    assert_eq!((read_number(&b, &routes(), "x"), b.len()), (Some(1), 2));
    let epoch = b.register_epoch(&StateType::HEALTH, "y", &id("a"));
    assert_eq!(epoch, Some(EPOCH + 5));
}

#[test]
fn a_record_expires_everywhere_without_messages_and_never_returns() {
    let mut a = store("a");
    let mut b = store("b");
    let lease = Options {
        ttl: Some(Duration::from_secs(5)),
        urgent: false,
    };
    a.put(&routes(), "x", value(1), lease, now_at(0), &mut Vec::new());

    let (batch, _) = a.take_unsent(usize::MAX, now_at(1_000)).unwrap();
    assert_eq!(batch.records[0].ttl_ms, Some(4_000));
    b.merge(&batch, now_at(1_000), &mut Vec::new());

    for store in [&mut a, &mut b] {
        let mut effects = Vec::new();
        store.expire(now_at(4_999), &mut effects);
        assert!(effects.is_empty());

        store.expire(now_at(5_000), &mut effects);
        let [
            Effect::Apply(delivery),
            Effect::Change(StateChange::Expired { old }),
        ] = &effects[..]
        else {
            panic!("{effects:?}");
        };

        let delivered: Vec<_> = delivery.records().collect();
        let tombstone = SyncableState {
            value: Value::NIL,
            deleted: true,
            ..old.clone()
        };
        assert_eq!(delivered, [tombstone]);
        store.check();
    }

    assert_eq!(a.digest(&routes()), b.digest(&routes()));
    assert_eq!(merge(&mut b, &batch).known, 1);
    assert_eq!((b.len(), b.next_expiry()), (0, None));
}

#[test]
fn an_expired_record_does_not_return_under_a_new_dot() {
    for state_type in [StateType::HEALTH, routes()] {
        let mut a = store("a");
        let mut b = store("b");
        let lease = Options {
            ttl: Some(Duration::from_secs(5)),
            urgent: false,
        };
        put_with(&mut a, &state_type, "x", 1, lease);
        b.merge(&take_batch(&mut a), now_at(0), &mut Vec::new());
        b.expire(now_at(5_000), &mut Vec::new());

        // The writer's clock is slower, so its copy is still live.
        a.new_epoch(EPOCH + 1, now_at(4_900));
        let mut effects = Vec::new();
        let (batch, _) = a.take_unsent(usize::MAX, now_at(4_900)).unwrap();
        b.merge(&batch, now_at(5_000), &mut effects);
        assert_eq!((effects, b.len(), b.next_expiry()), (vec![], 0, None));

        a.expire(now_at(5_000), &mut Vec::new());
        b.check();
        sync(&a, &mut b);
        assert_eq!(a.digest(&state_type), b.digest(&state_type));

        // Only a malicious peer sends the same write with a long time to live. All nodes must treat
        // it as new to converge; for a shared type the tombstone still wins.
        let mut long_lived = batch;
        long_lived.records[0].seq += 1;
        long_lived.records[0].ttl_ms = Some(u64::MAX);
        b.merge(&long_lived, now_at(5_000), &mut Vec::new());
        if state_type.is_per_node() {
            assert_eq!(b.len(), 1);
        } else {
            assert_eq!(b.len(), 0);
        }
    }
}

#[test]
fn pages_list_each_surviving_record_once_despite_concurrent_writes() {
    let mut a = store("a");
    for key in 0..2_000 {
        put(&mut a, &routes(), &format!("k{key}"), 0);
    }

    let is_removable = |key: usize| key.is_multiple_of(3);
    let mut times_listed = BTreeMap::new();
    let mut next_page = Some(0);
    let mut page_count = 0;
    while let Some(first_slot) = next_page {
        let (page, next_slot) = a.page(&routes(), first_slot);
        assert!(page.len() <= PAGE as usize);
        for (record, _) in page {
            *times_listed.entry(record.key).or_insert(0) += 1;
        }

        // Overwrite, remove and add some records: others after each page.
        let first_key = page_count * 7;
        for key in (first_key..2_000).step_by(13) {
            let should_remove = is_removable(key);
            if should_remove {
                a.remove(&routes(), &format!("k{key}"), now_at(0), &mut Vec::new());
            } else {
                put(&mut a, &routes(), &format!("k{key}"), 1);
            }
            put(&mut a, &routes(), &format!("new {key}"), 1);
        }

        next_page = next_slot;
        page_count += 1;
    }

    assert!(
        page_count > 4,
        "the initial records fill four pages, and the added ones more"
    );

    let mut surviving_keys = (0..2_000).filter(|key| !is_removable(*key));
    assert!(surviving_keys.all(|key| times_listed.get(&format!("k{key}")) == Some(&1)));
    assert!(times_listed.values().all(|times| *times == 1));
}

#[test]
fn a_tombstone_is_collected_after_its_ttl_but_its_dot_stays_known() {
    let mut a = store("a");
    let mut b = store("b");
    put(&mut a, &routes(), "x", 1);
    let old_batch = take_batch(&mut a);
    a.remove(&routes(), "x", now_at(0), &mut Vec::new());
    merge(&mut b, &take_batch(&mut a));

    assert_eq!(b.collect_tombstones(now_at(59_999)), 0);
    assert_eq!(b.collect_tombstones(now_at(60_000)), 1);
    b.check();

    sync(&a, &mut b);
    // The old record is covered by what `b` knows.
    assert_eq!(merge(&mut b, &old_batch).accepted, 0);
    assert_eq!(b.len(), 0);
}

#[test]
fn the_tombstone_of_an_expiring_record_is_collected_early() {
    let minutes = |minutes: u64| now_at(minutes * MINUTE_MS);
    let mut a = store("a");
    let mut b = store("b");
    for store in [&mut a, &mut b] {
        store.config.tombstone_ttl = Duration::from_hours(24);
    }

    let ttl = Some(Duration::from_secs(120));
    for key in ["expires", "removed", "removed after expiry"] {
        put_with(&mut a, &routes(), key, 1, Options { ttl, urgent: false });
    }
    put(&mut a, &routes(), "permanent", 1);
    merge(&mut b, &take_batch(&mut a));

    for key in ["removed", "permanent"] {
        a.remove(&routes(), key, now_at(0), &mut Vec::new());
    }
    merge(&mut b, &take_batch(&mut a));

    for store in [&mut a, &mut b] {
        store.expire(minutes(2), &mut Vec::new());
        assert_eq!((store.len(), store.collect_tombstones(minutes(11))), (0, 0));
    }

    let key = "removed after expiry";
    let mut removal = SyncableState::new(routes(), key, Value::NIL, a.clock() + 1, id("a"));
    removal.deleted = true;
    a.put_state(removal, minutes(11), &mut Vec::new());
    let (batch, _) = a.take_unsent(usize::MAX, minutes(11)).unwrap();
    b.merge(&batch, minutes(11), &mut Vec::new());

    for store in [&mut a, &mut b] {
        // Two records expired ten minutes ago, or would have if they had not been removed.
        assert_eq!(store.collect_tombstones(minutes(12)), 2);

        // The third was removed at minute 11, after its expiry.
        assert_eq!(store.collect_tombstones(minutes(20)), 0);
        assert_eq!(store.collect_tombstones(minutes(21)), 1);

        // The tombstone of the permanent record is kept for a day.
        assert_eq!(store.collect_tombstones(minutes(1_439)), 0);
        assert_eq!(store.collect_tombstones(minutes(1_440)), 1);
        store.check();
    }

    assert_eq!(a.digest(&routes()), b.digest(&routes()));
}

#[test]
fn records_are_found_by_dot_and_superseded_dots_are_reported() {
    let mut a = store("a");
    for number in 0..3 {
        put(&mut a, &routes(), "x", number);
        take_batch(&mut a);
    }
    put(&mut a, &routes(), "y", 7);

    let (seqs, has_omitted) = request_dots(&a, (3, 4));
    assert_eq!(seqs, Some(vec![3, 4]));
    assert!(!has_omitted);

    // The third write has superseded the first two.
    let (seqs, has_omitted) = request_dots(&a, (1, 3));
    assert_eq!(seqs, Some(vec![3]));
    assert!(has_omitted);

    let (seqs, has_omitted) = request_dots(&a, (9, 9));
    assert_eq!(seqs, None);
    assert!(!has_omitted);
}

/// The sequence numbers of the records of `a` in a range, and whether any was omitted.
fn request_dots(store: &Store, range: (u64, u64)) -> (Option<Vec<u64>>, bool) {
    let requested = Ranges::from_wire(&[range]).unwrap();
    let (batch, has_omitted) = store.records_at(
        &routes(),
        &id("a"),
        EPOCH,
        &requested,
        usize::MAX,
        now_at(0),
    );

    let seqs = batch.map(|batch| batch.records.iter().map(|record| record.seq).collect());
    (seqs, has_omitted)
}

#[test]
fn a_record_with_a_chosen_version_is_stored_only_if_it_wins() {
    let mut a = store("a");
    let mut effects = Vec::new();

    assert!(a.put_state(state_with_version(5, 1), now_at(0), &mut effects));
    assert!(!a.put_state(state_with_version(5, 1), now_at(0), &mut effects));
    assert!(!a.put_state(state_with_version(4, 2), now_at(0), &mut effects));
    assert!(a.put_state(state_with_version(6, 3), now_at(0), &mut effects));

    assert_eq!(effects.len(), 2);
    assert_eq!(read_number(&a, &routes(), "x"), Some(3));
    assert!(a.next_version(now_at(0)) > 6);
    a.check();
}

/// A record from a run that started the given number of minutes earlier.
fn batch_from_earlier_run(minutes: u64, version: u64, number: u64) -> RecordBatch {
    let mut earlier = Store::new(StoreConfig {
        epoch: EPOCH - minutes * MINUTE_MS,
        ..config("a")
    });

    let state = state_with_version(version, number);
    assert!(earlier.put_state(state, now_at(0), &mut Vec::new()));
    take_batch(&mut earlier)
}

#[test]
fn the_last_write_wins_after_a_restart_although_earlier_versions_ran_ahead() {
    let ahead_version = lamport::min_version(WALL_MS + 5_000);
    let mut a = store("a");
    let mut b = store("b");
    merge(&mut b, &batch_from_earlier_run(2, ahead_version, 1));

    put(&mut a, &routes(), "x", 2);
    let outcome = merge(&mut a, &batch_from_earlier_run(2, ahead_version, 1));
    assert!(outcome.rewritten && a.has_unsent());

    merge(&mut b, &take_batch(&mut a));
    assert_eq!(read_number(&a, &routes(), "x"), Some(2));
    assert_eq!(read_number(&b, &routes(), "x"), Some(2));

    // A removal survives too.
    a.remove(&routes(), "x", now_at(0), &mut Vec::new())
        .unwrap();
    let outcome = merge(&mut a, &batch_from_earlier_run(1, ahead_version + 100, 1));
    assert!(outcome.rewritten);

    merge(&mut b, &take_batch(&mut a));
    assert_eq!(read_number(&a, &routes(), "x"), None);
    assert_eq!(read_number(&b, &routes(), "x"), None);
}

#[test]
fn a_persisted_record_does_not_supersede_a_later_write() {
    let mut a = store("a");
    let later_version = lamport::min_version(WALL_MS - 1_000);
    let persisted = state_with_version(later_version - 9, 1);
    assert!(a.put_state(persisted, now_at(0), &mut Vec::new()));

    let outcome = merge(&mut a, &batch_from_earlier_run(1, later_version, 2));

    assert!(!outcome.rewritten);
    assert_eq!(read_number(&a, &routes(), "x"), Some(2));
}

mod slow {
    use super::*;

    #[test]
    fn a_delta_slice_stays_within_its_bound_with_many_small_sources() {
        const SLICE_BYTES: usize = 8 * 1024;
        const LAST_RECORD_BYTES_MAX: usize = 256;

        let mut a = store("a");
        for number in 0..1_000 {
            let mut other = store(&format!("{number:0>60}"));
            put(&mut other, &routes(), &number.to_string(), number);
            merge(&mut a, &take_batch(&mut other));
        }

        let mut peer_vector = Vector::default();
        let mut sent_count = 0;
        loop {
            let (batches, has_more) = a.delta(&routes(), &peer_vector, SLICE_BYTES, now_at(0));

            // The last record may lie across the bound.
            let size: usize = batches.iter().map(|batch| codec::encode(batch).len()).sum();
            assert!(size <= SLICE_BYTES + LAST_RECORD_BYTES_MAX, "{size} bytes");

            for batch in batches {
                sent_count += batch.records.len();
                let dots = peer_vector.entry((batch.source, batch.epoch)).or_default();
                dots.insert(batch.records[0].seq);
            }
            if !has_more {
                break;
            }
        }

        assert_eq!(sent_count, 1_000);
    }

    #[test]
    fn a_peer_cannot_make_more_gaps_than_the_bound() {
        let mut a = store("a");
        put(&mut a, &routes(), "x", 1);
        let mut batch = take_batch(&mut a);
        let template = batch.records[0].clone();
        // Only even dots are used, so each record needs a range of its own.
        batch.records = (1..=34_000)
            .map(|seq| WireRecord {
                seq: seq * 2,
                key: seq.to_string().into(),
                ..template.clone()
            })
            .collect();

        let mut b = store("b");
        let outcome = merge(&mut b, &batch);
        assert_eq!(outcome.accepted, 32_768);
        assert_eq!(outcome.refused.len(), 1_232);

        let even_dots: Vec<_> = (1..70_000).map(|half| (half * 2, half * 2)).collect();
        let gaps = Ranges::from_wire(&even_dots).unwrap();
        let peer_vector = Vector::from([((id("a"), EPOCH), gaps)]);
        b.cover(&routes(), &peer_vector, now_at(0));
        // One gap per stored record, plus as many as the bound allows.
        assert_eq!(b.ranges(&routes(), &id("a"), EPOCH).len(), 2 * RANGES_MAX);
        b.check();
    }

    #[test]
    fn a_source_whose_live_records_are_sparse_is_replicated_completely() {
        let mut a = store("a");
        let mut b = store("b");
        let count = 70_000;
        let all_keys = 0..count;
        let overwritten_keys = (0..count).step_by(2);
        for number in all_keys.chain(overwritten_keys) {
            put(&mut a, &routes(), &number.to_string(), 1);
        }

        // Every other dot of the first writes has no record any more.
        let (batches, has_more) = a.delta(&routes(), &Vector::new(), usize::MAX, now_at(0));
        assert!(!has_more);
        for batch in &batches {
            for slice in batch.records.chunks(1_000) {
                let slice = RecordBatch {
                    records: slice.to_vec(),
                    ..batch.clone()
                };
                let outcome = b.merge(&slice, now_at(0), &mut Vec::new());
                assert_eq!(outcome.accepted, slice.records.len() as u64);
                assert!(outcome.refused.is_empty());
            }
        }

        assert!(b.ranges(&routes(), &id("a"), EPOCH).len() > RANGES_MAX);

        b.cover(&routes(), &a.vector(&routes()), now_at(0));
        assert_eq!(b.len(), a.len());
        assert_eq!(b.digest(&routes()), a.digest(&routes()));
        b.check();
    }
}
