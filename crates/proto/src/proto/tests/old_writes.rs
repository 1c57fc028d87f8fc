//! Records that an application stored while its node was down, and removals before the initial
//! sync.

use std::time::Duration;

use crate::{
    proto::{Output, Protocol, testing::support::*},
    types::state::{StateType, SyncableState},
    wire::CloseCode,
};

const TOMBSTONE_TTL_MS: u64 = 60_000;
/// A time when the tombstones of the first seconds are gone.
const LATER_MS: u64 = 3 * TOMBSTONE_TTL_MS;

fn weights() -> StateType {
    "weights".into()
}

fn start_core(name: &str, ms: u64) -> Protocol {
    let mut core = core_with(name, |config| {
        config.epoch += ms;
        config.tombstone_ttl = Duration::from_millis(TOMBSTONE_TTL_MS);
    });
    core.start_peer_search(at(ms));
    core
}

fn connect_and_sync(a: &mut Protocol, b: &mut Protocol, ms: u64) {
    connect(a, b, at(ms));
    wire(a, b, &[]).run(ms, ms + 5_000);
    assert!(a.is_synced() && b.is_synced());
}

fn idle(core: &mut Protocol, from: u64, to: u64) {
    for ms in (from..to).step_by(50) {
        core.handle_timeout(at(ms));
    }
    drain(core);
}

fn write(core: &mut Protocol, key: &str, ms: u64) -> SyncableState {
    publish(core, &weights(), key, &ms, ms)
}

fn keys(core: &Protocol) -> Vec<String> {
    let records = core.states(&weights());
    let mut keys: Vec<_> = records.into_iter().map(|record| record.key).collect();
    keys.sort();
    keys
}

/// Node `a` writes `keys` and stops, and `b` deletes the first. Returns `b` at the time `LATER_MS`,
/// and the records.
fn after_a_deletion(keys: &[&str]) -> (Protocol, Vec<SyncableState>) {
    let mut a = start_core("a", 0);
    let mut b = start_core("b", 0);
    let provider_records = keys.iter().map(|key| write(&mut a, key, 0)).collect();
    connect_and_sync(&mut a, &mut b, 0);

    b.handle_disconnected(&id("a"), CloseCode::LEFT, BY_PEER, at(5_000));
    b.remove(&weights(), keys[0], at(5_000)).unwrap();
    idle(&mut b, 5_000, LATER_MS);
    (b, provider_records)
}

#[test]
fn a_provider_does_not_restore_a_record_deleted_while_its_node_was_down() {
    let loaders: [fn(&mut SyncableState); 3] = [
        |_| (),
        |record| record.timestamp = at(LATER_MS).wall(),
        |record| record.version = 7,
    ];

    for load in loaders {
        let (mut b, mut stored) = after_a_deletion(&["deleted", "kept"]);
        for record in &mut stored {
            load(record);
        }

        let mut a = start_core("a", LATER_MS);
        assert_eq!(a.broadcast_many(stored, at(LATER_MS)).unwrap(), 2);
        connect_and_sync(&mut a, &mut b, LATER_MS);

        assert_eq!([keys(&a), keys(&b)], [["kept"], ["kept"]]);
    }
}

#[test]
fn a_provider_learns_of_the_deletion_from_a_node_that_never_saw_the_tombstone() {
    let (mut b, stored) = after_a_deletion(&["only"]);
    let mut c = start_core("c", LATER_MS);
    let mut a = start_core("a", LATER_MS + 5_000);
    let ms = LATER_MS + 10_000;
    connect_and_sync(&mut c, &mut b, LATER_MS);
    c.handle_disconnected(&id("b"), CloseCode::LEFT, BY_PEER, at(LATER_MS + 5_000));
    connect_and_sync(&mut a, &mut c, LATER_MS + 5_000);

    assert_eq!(a.broadcast_many(stored.clone(), at(ms)).unwrap(), 0);
    assert!(drain(&mut a).contains(&Output::Apply(stored[0].to_deletion().into())));

    let rewritten = SyncableState {
        version: 1,
        timestamp: at(ms).wall(),
        ..stored[0].clone()
    };
    let other_type = SyncableState {
        state_type: "routes".into(),
        ..stored[0].clone()
    };
    let accepted = a.broadcast_many(vec![rewritten, other_type], at(ms));
    assert_eq!(accepted.unwrap(), 2);
}

#[test]
fn a_cluster_that_restarts_from_its_providers_keeps_its_data_even_of_a_late_node() {
    let mut earlier = start_core("a", 0);
    let records_of_a = (0..5_000)
        .map(|key| write(&mut earlier, &key.to_string(), 0))
        .collect();
    let records_of_b = vec![write(&mut start_core("b", 0), "late", 0)];

    let mut a = start_core("a", LATER_MS);
    let mut b = start_core("b", 2 * LATER_MS);
    a.broadcast_many(records_of_a, at(LATER_MS)).unwrap();
    idle(&mut a, LATER_MS, 2 * LATER_MS);
    b.broadcast_many(records_of_b, at(2 * LATER_MS)).unwrap();
    connect_and_sync(&mut a, &mut b, 2 * LATER_MS);

    assert_eq!([keys(&a).len(), keys(&b).len()], [5_001; 2]);
}

#[test]
fn a_removal_before_the_initial_sync_applies_to_older_records_only() {
    let mut a = start_core("a", 5_000);
    let mut b = start_core("b", 0);
    write(&mut b, "older", 0);
    idle(&mut b, 0, 5_000);

    for key in ["older", "newer", "rewritten"] {
        assert_eq!(a.remove_or_defer(&weights(), key, at(5_000)), None);
    }
    write(&mut a, "rewritten", 5_000);
    write(&mut b, "newer", 5_001);
    connect_and_sync(&mut a, &mut b, 5_001);

    assert_eq!([keys(&a), keys(&b)], [["newer", "rewritten"]; 2]);
}
