//! Tests that a tombstone's age travels with it, and that withdrawals are repaired.

use std::time::Duration;

use crate::{
    proto::{
        Protocol, Signed,
        testing::{
            lockstep::Lockstep,
            support::{at, connect, core, core_with, drain, publish, wire},
        },
    },
    types::state::{Options, StateType, Value},
};

const HOUR: Duration = Duration::from_hours(1);

// Values for the `is_enabled` argument of `set_sync`.
const ENABLED: bool = true;
const DISABLED: bool = false;

/// Sweeps a node, and returns the number of its records and tombstones.
fn sweep_and_count(cluster: &mut Lockstep, node: usize) -> usize {
    cluster.sweep(node);
    let (_, records) = cluster.cores[node].store.footprint();
    records
}

/// Writes a record with a time to live at a node.
fn write_expiring(
    cluster: &mut Lockstep,
    node: usize,
    state_type: &StateType,
    key: &str,
    ttl: Duration,
) {
    let now = cluster.now();
    let options = Options {
        ttl: Some(ttl),
        ..Options::default()
    };
    let core = &mut cluster.cores[node];
    core.broadcast(state_type, key, Value::NIL, options, now)
        .unwrap();
}

/// The number of nodes that show a record under the key `k`.
fn holder_count(cluster: &Lockstep, state_type: &StateType) -> usize {
    let has_record = |core: &&Protocol| core.get(state_type, "k").is_some();
    cluster.cores.iter().filter(has_record).count()
}

/// Two nodes with a tombstone that is 23 hours old.
fn with_old_tombstone(signed: Signed) -> Lockstep {
    let mut cluster = Lockstep::new(2, |config| config.signed = signed);
    cluster.write(0, &"routes".into(), "k", Some(1));
    cluster.write(0, &"routes".into(), "k", None);
    cluster.converge(&[0, 1]);
    cluster.advance(HOUR * 23);
    cluster
}

#[test]
fn a_tombstone_keeps_its_remaining_time_in_an_exchange_and_in_the_state_file() {
    for (signed, has_file) in [
        (Signed::None, false),
        (Signed::All, false),
        (Signed::None, true),
        (Signed::All, true),
    ] {
        let mut cluster = with_old_tombstone(signed);
        let saved = cluster.cores[1].save(cluster.now());
        cluster.advance(HOUR / 2);

        cluster.restart(1);
        if has_file {
            let now = cluster.now();
            cluster.cores[1].load(&saved, now);
        } else {
            cluster.exchange(1, 0);
        }
        assert_eq!(sweep_and_count(&mut cluster, 1), 1);

        cluster.advance(HOUR / 2);
        assert_eq!(sweep_and_count(&mut cluster, 1), 0);
    }
}

#[test]
fn a_signed_tombstone_keeps_its_time_to_live_in_a_hand_off() {
    for signed in [Signed::None, Signed::All] {
        let [mut a, mut b] =
            ["a", "b"].map(|name| core_with(name, |config| config.signed = signed.clone()));
        connect(&mut a, &mut b, at(0));
        wire(&mut a, &mut b, &[]).run(0, 5_000);

        let state_type = "sessions".into();
        let options = Options {
            ttl: Some(HOUR),
            ..Options::default()
        };
        a.broadcast(&state_type, "k", Value::NIL, options, at(5_000))
            .unwrap();
        a.remove(&state_type, "k", at(5_000)).unwrap();
        wire(&mut a, &mut b, &[]).run(5_000, 5_100);
        assert_eq!(b.store.footprint().1, 1);

        let two_hours_later = at(2 * 3_600_000);
        b.handle_timeout(two_hours_later);
        assert_eq!(b.store.footprint().1, 0, "{signed:?}");
    }
}

#[test]
fn a_newcomer_forgets_expired_flows_as_soon_as_the_others() {
    let mut cluster = Lockstep::new(2, |_| ());
    write_expiring(&mut cluster, 0, &StateType::CONNTRACK, "flow", HOUR);
    cluster.advance(HOUR);
    cluster.sweep(0);

    cluster.exchange(1, 0);
    assert_eq!(sweep_and_count(&mut cluster, 1), 1);

    cluster.advance(HOUR / 60); // other types keep theirs for ten minutes
    assert_eq!(sweep_and_count(&mut cluster, 1), 0);
}

#[test]
fn health_records_are_withdrawn_although_their_type_was_disabled_during_a_partition() {
    let state_type = StateType::HEALTH;
    let mut a = core("a");
    let mut b = core("b");
    connect(&mut a, &mut b, at(0));
    publish(&mut a, &state_type, "web-1", &(), 1);
    wire(&mut a, &mut b, &[]).run(1, 5_000);

    a.set_sync(&state_type, DISABLED, at(5_000));
    for ms in 5_000..7_000 {
        for core in [&mut a, &mut b] {
            core.handle_timeout(at(ms));
            drain(core);
        }
    }
    assert_eq!(b.states(&state_type).len(), 1);

    wire(&mut a, &mut b, &[]).run(7_000, 30_000);
    assert_eq!(b.states(&state_type).len(), 0);

    a.set_sync(&state_type, ENABLED, at(30_000));
    publish(&mut a, &state_type, "web-2", &(), 30_000);
    wire(&mut a, &mut b, &[]).run(30_000, 45_000);
    assert_eq!(b.states(&state_type).len(), 1);
    assert_eq!(b.fingerprint(), a.fingerprint());
}

#[test]
fn a_key_removed_while_its_writer_had_the_type_off_stays_removed() {
    let state_type = StateType::DRAIN;
    let mut a = core("a");
    let mut b = core("b");
    connect(&mut a, &mut b, at(0));
    publish(&mut a, &state_type, "k", &(), 1);
    wire(&mut a, &mut b, &[]).run(1, 5_000);

    a.set_sync(&state_type, DISABLED, at(5_000));
    let first_slot = 0;
    let next_page = a.drop_page(&state_type, first_slot, at(5_000));
    assert_eq!(next_page, None);
    wire(&mut a, &mut b, &[]).run(5_000, 10_000);

    b.remove(&state_type, "k", at(10_000)).unwrap();
    wire(&mut a, &mut b, &[]).run(10_000, 15_000);
    let two_days_ms = 2 * 86_400_000;
    for core in [&mut a, &mut b] {
        core.store.collect_tombstones(at(two_days_ms));
    }

    a.set_sync(&state_type, ENABLED, at(15_000));
    wire(&mut a, &mut b, &[]).run(15_000, 80_000);

    assert_eq!(a.get(&state_type, "k"), None);
    assert_eq!(b.get(&state_type, "k"), None);
}

#[test]
fn an_absent_node_does_not_restore_a_value_whose_successor_has_expired() {
    let state_type = StateType::from("routes");
    for writer in 0..3 {
        let mut cluster = Lockstep::new(3, |_| ());
        cluster.write(writer, &state_type, "k", Some(1));
        cluster.converge(&[0, 1, 2]);

        // Node 2 misses the successor, and its expiry.
        write_expiring(&mut cluster, 1, &state_type, "k", Duration::from_secs(1));
        cluster.converge(&[0, 1]);

        for seconds in [20, 1_000] {
            cluster.advance(Duration::from_secs(seconds));
            for node in 0..3 {
                cluster.sweep(node);
            }
        }
        assert!(cluster.cores[2].get(&state_type, "k").is_some());

        cluster.converge(&[0, 1, 2]);
        assert_eq!(holder_count(&cluster, &state_type), 0, "writer {writer}");
    }
}

#[test]
fn with_equal_vectors_an_old_unsigned_record_counts_as_deleted_and_a_young_or_signed_one_as_lost() {
    let state_type = StateType::from("routes");
    for (signed, age, is_restored) in [
        (Signed::None, HOUR, false),
        (Signed::All, HOUR, true),
        (Signed::None, HOUR / 60, true),
    ] {
        let mut cluster = Lockstep::new(2, |config| {
            config.signed = signed.clone();
            config.tombstone_ttl = HOUR / 2;
        });

        cluster.write(0, &state_type, "other", Some(1));
        cluster.write(0, &state_type, "other", None);
        cluster.converge(&[0, 1]);
        cluster.advance(HOUR);

        cluster.write(0, &state_type, "k", Some(1));
        cluster.converge(&[0, 1]);
        cluster.advance(age);
        for node in 0..2 {
            cluster.sweep(node);
        }

        // Node 1 loses the record, but still knows its dot.
        let store = &mut cluster.cores[1].store;
        let (source, epoch, seq, _) = store.live_record(&state_type, "k").unwrap();
        let with_tombstones = false;
        store.drop_bygone(&state_type, (&source, epoch), (seq, seq), with_tombstones);

        cluster.converge(&[0, 1]);
        cluster.converge(&[0, 1]);

        let expected = if is_restored { 2 } else { 0 };
        assert_eq!(holder_count(&cluster, &state_type), expected);
    }
}
