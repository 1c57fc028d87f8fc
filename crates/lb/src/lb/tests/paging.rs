//! Tests that work on many flows is paged, and loses none when it is interrupted.

use std::{collections::BTreeSet, sync::Arc};

use phalanx_proto::{NodeId, types::state::StateChange};

use super::{
    TableInputs as _,
    model::id,
    support::{
        NEW_STORE, alive_nodes, changes, flow_key, flow_table, next_timeout_by, open_claim,
        put_claim, secs,
    },
};
use crate::lb::{
    conntrack::{ConntrackRules, Flow, Flows},
    live_nodes::{LiveNode, LiveNodes, MonoTime, SyncPhase},
    table::TableLogic,
};

/// The number of flows, which fill more than a few pages.
const FLOW_COUNT: u16 = 5_000;
/// The limit for one call: one page of a scan and one of reviews.
const FLOWS_PER_CALL_MAX: u64 = 512;

/// The arrival of a flow's first claim. `n1` owns the even flows, and `n2` the odd ones.
fn put_first_claim(number: u16) -> StateChange {
    let owner = if number.is_multiple_of(2) { 1 } else { 2 };
    put_claim(number, &open_claim(0), 1, owner)
}

/// A table at `n0` of three nodes, which knows the flows of `n1` and `n2`.
fn filled_table() -> Flows {
    let mut table = flow_table(ConntrackRules::default());
    for number in 0..FLOW_COUNT {
        table.receive(&put_first_claim(number));
    }
    table
}

/// The view at `n0` of a cluster that has only these nodes.
fn members(numbers: &[usize]) -> Arc<LiveNodes> {
    let nodes = numbers
        .iter()
        .map(|number| (id(*number), LiveNode::alive(None)))
        .collect();

    Arc::new(LiveNodes {
        local_node: id(0),
        nodes,
        phase: SyncPhase::Synced,
    })
}

/// Runs all timers up to `end`. Returns the maximum number of takeovers or writes in one call.
fn run_until(table: &mut Flows, end: MonoTime) -> u64 {
    let mut largest_batch = 0;
    while let Some(now) = next_timeout_by(table, end) {
        let promoted_before = table.counts.promoted;
        table.handle_timeout(now, &mut changes());
        largest_batch = largest_batch.max(table.counts.promoted - promoted_before);

        while table.has_writes() {
            let writes = table.take_writes(now);
            largest_batch = largest_batch.max(writes.len() as u64);
        }
    }
    largest_batch
}

fn owners(table: &Flows) -> BTreeSet<NodeId> {
    (0..FLOW_COUNT)
        .filter_map(|number| table.view(&flow_key(number)))
        .map(|view| view.owner)
        .collect()
}

/// The numbers of the orphans among the first hundred flows.
fn orphans(table: &Flows) -> Vec<u16> {
    (0..100)
        .filter(|number| {
            let view = table.view(&flow_key(*number));
            view.is_some_and(|view| view.is_orphaned)
        })
        .collect()
}

#[test]
fn the_second_successor_waits_while_the_first_takes_flows_over() {
    let mut table = flow_table(ConntrackRules::default());
    for number in 0..100 {
        table.receive(&put_claim(number, &open_claim(0), 1, 1));
    }

    table.set_members_at(members(&[0, 2]), secs(1));
    run_until(&mut table, secs(2));
    let waiting_for_n2 = orphans(&table);
    assert!((20..80).contains(&waiting_for_n2.len()));

    // These flows rank n2 first. Its claims arrive slowly, as a million would.
    let mut remaining = waiting_for_n2.len();
    for (second, number) in (3..11).zip(&waiting_for_n2) {
        table.receive_at(&put_claim(*number, &open_claim(1), 2, 2), secs(second));
        run_until(&mut table, secs(second));
        remaining -= 1;
        assert_eq!(orphans(&table).len(), remaining);
    }

    run_until(&mut table, secs(11));
    assert_eq!(orphans(&table).len(), remaining);

    run_until(&mut table, secs(13));
    assert!(orphans(&table).is_empty(), "n2 has stopped taking over");
}

/// Passes the table a full read of a store that has only the flows that `is_stored` accepts.
fn read_store(table: &mut Flows, is_stored: fn(u16) -> bool) {
    table.begin_reading(NEW_STORE, MonoTime::ZERO);
    for number in (0..FLOW_COUNT).filter(|number| is_stored(*number)) {
        table.receive_at(&put_first_claim(number), secs(1));
    }
    table.end_reading(secs(1), &mut changes());
}

#[test]
fn claims_missing_from_a_full_read_are_dropped_page_by_page() {
    let mut table = filled_table();

    read_store(&mut table, |number| number % 4 != 0);
    let stored_count = usize::from(FLOW_COUNT) / 4 * 3;
    assert!(table.len() > stored_count, "only one page is dropped");

    // A second full read starts before the scan ends: only the last read counts.
    read_store(&mut table, |number| number % 5 != 0);
    run_until(&mut table, secs(1));

    let remaining: Vec<_> = (0..FLOW_COUNT)
        .filter(|number| table.view(&flow_key(*number)).is_some())
        .collect();
    assert!(remaining.iter().all(|number| number % 5 != 0));
    let stored_count = usize::from(FLOW_COUNT) / 5 * 4;
    assert_eq!(remaining.len(), stored_count);
}

#[test]
fn own_claims_are_rewritten_page_by_page() {
    let mut table = flow_table(ConntrackRules::default());
    table.set_members(alive_nodes(0, 3));
    for number in 0..FLOW_COUNT {
        let key = flow_key(number);
        table.insert(key, Flow::new(None), MonoTime::ZERO, &mut changes());
    }

    table.begin_reading(NEW_STORE, secs(2));
    let mut written_keys = BTreeSet::new();
    for _ in 0..FLOW_COUNT {
        table.handle_timeout(secs(2), &mut changes());
        let writes = table.take_writes(secs(2));
        assert!(writes.len() as u64 <= FLOWS_PER_CALL_MAX);
        written_keys.extend(writes.into_iter().map(|write| write.key));
    }

    assert_eq!(written_keys.len(), usize::from(FLOW_COUNT));
}

mod slow {
    use super::*;

    #[test]
    fn all_flows_of_a_dead_node_are_taken_over_page_by_page() {
        let mut table = filled_table();

        table.set_members_at(members(&[0]), secs(1));
        assert!(
            table.next_timeout() <= Some(secs(1)),
            "the next page is due immediately"
        );

        let largest_batch = run_until(&mut table, secs(30));
        assert_eq!(table.counts.promoted, u64::from(FLOW_COUNT));
        assert_eq!(owners(&table), [id(0)].into());
        assert!(
            (1..=FLOWS_PER_CALL_MAX).contains(&largest_batch),
            "{largest_batch} flows in one call"
        );
    }

    #[test]
    fn a_second_death_during_a_scan_loses_no_flow_and_a_return_cancels_pending_takeovers() {
        let mut table = filled_table();

        // n1 dies, and n2 dies during the scan that follows.
        table.set_members_at(members(&[0, 2]), secs(1));
        table.handle_timeout(secs(1), &mut changes());
        table.set_members_at(members(&[0]), secs(1));
        table.handle_timeout(secs(1), &mut changes());

        // n1 returns before any takeover.
        table.set_members_at(members(&[0, 1]), secs(1));
        run_until(&mut table, secs(30));

        assert_eq!(
            table.counts.promoted,
            u64::from(FLOW_COUNT) / 2,
            "only n2's flows"
        );
        assert_eq!(owners(&table), [id(0), id(1)].into());
    }
}
