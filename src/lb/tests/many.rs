//! Tests that work on many flows is paged, and loses none when it is interrupted.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    model::id,
    rules::{flows, key, live, put, quiet, secs},
};
use crate::{
    NodeId, StateChange, StateType,
    lb::{
        conntrack::{Claim, ConntrackRules, Flow, Flows},
        live_nodes::{Live, LiveNode, Moment, Sight},
        table::TableLogic,
        tests::TableInputs as _,
    },
};

/// More than a few pages of them.
const FLOWS: u16 = 5_000;
/// The limit for one call: one page of a scan and one of reviews.
const STEP_MAX: u64 = 512;

fn told(number: u16, node: usize) -> StateChange {
    let claim = Claim {
        generation: 0,
        closed: false,
        flow: Flow::new(None),
    };
    put(
        StateType::CONNTRACK,
        &key(number).to_key(),
        claim.to_value().unwrap(),
        1,
        node,
    )
}

/// A table at `n0` of three nodes, which knows flows of `n1` (even ones) and of `n2`.
fn filled() -> Flows {
    let mut table = flows(ConntrackRules::default());
    for number in 0..FLOWS {
        table.on_change(
            &told(number, 1 + usize::from(number % 2)),
            0,
            Moment::ZERO,
            &mut quiet(),
        );
    }
    table
}

fn only(names: &[usize]) -> Arc<Live> {
    let nodes = names
        .iter()
        .map(|number| (id(*number), LiveNode::alive(None)))
        .collect();
    Arc::new(Live {
        me: id(0),
        nodes,
        sight: Sight::Whole,
    })
}

/// Does all that is due up to `end`, one call after the other; the most that one call has done.
fn settle(table: &mut Flows, end: Moment) -> u64 {
    let mut most = 0;
    while let Some(next) = table.next_timeout().filter(|next| *next <= end) {
        let before = table.counts.promoted;
        table.handle_timeout(next, &mut quiet());
        most = most.max(table.counts.promoted - before);
        while table.has_writes() {
            most = most.max(table.take_writes(next).len() as u64);
        }
    }
    most
}

fn owners(table: &Flows) -> BTreeSet<NodeId> {
    (0..FLOWS)
        .filter_map(|number| table.view(&key(number)))
        .map(|view| view.owner)
        .collect()
}

#[test]
fn the_second_successor_waits_while_the_first_takes_flows_over() {
    let mut table = flows(ConntrackRules::default());
    for number in 0..100 {
        table.on_change(&told(number, 1), 0, Moment::ZERO, &mut quiet());
    }
    table.set_live(only(&[0, 2]), secs(1), &mut quiet());
    let orphans = |table: &mut Flows, now| {
        settle(table, now);
        let is_orphaned = |number: &u16| {
            table
                .view(&key(*number))
                .is_some_and(|view| view.is_orphaned)
        };
        (0..100).filter(is_orphaned).collect::<Vec<_>>()
    };
    // These flows rank n2 first. Its claims arrive slowly, as a million would.
    let waiting = orphans(&mut table, secs(2));
    assert!((20..80).contains(&waiting.len()));
    let mut left = waiting.len();
    for (second, number) in (3..11).zip(&waiting) {
        let claim = Claim {
            generation: 1,
            closed: false,
            flow: Flow::new(None),
        };
        let change = put(
            StateType::CONNTRACK,
            &key(*number).to_key(),
            claim.to_value().unwrap(),
            2,
            2,
        );
        table.on_change(&change, 0, secs(second), &mut quiet());
        left -= 1;
        assert_eq!(orphans(&mut table, secs(second)).len(), left);
    }
    assert_eq!(orphans(&mut table, secs(11)).len(), left);
    assert!(
        orphans(&mut table, secs(13)).is_empty(),
        "nothing more came of n2"
    );
}

#[test]
fn claims_missing_from_a_full_read_are_dropped_page_by_page() {
    let mut table = filled();
    let again = |table: &mut Flows, kept: fn(u16) -> bool| {
        table.begin_reading(true, Moment::ZERO);
        for number in (0..FLOWS).filter(|number| kept(*number)) {
            table.on_change(
                &told(number, 1 + usize::from(number % 2)),
                0,
                secs(1),
                &mut quiet(),
            );
        }
        table.end_reading(secs(1), &mut quiet());
    };
    again(&mut table, |number| number % 4 != 0);
    assert!(table.len() > usize::from(FLOWS) / 4 * 3, "not all at once");
    // A second full read starts before the scan ends: only the last read counts.
    again(&mut table, |number| number % 5 != 0);
    settle(&mut table, secs(1));
    let left: Vec<_> = (0..FLOWS)
        .filter(|number| table.view(&key(*number)).is_some())
        .collect();
    assert!(left.iter().all(|number| number % 5 != 0));
    assert_eq!(left.len(), usize::from(FLOWS) / 5 * 4);
}

#[test]
fn own_claims_are_rewritten_page_by_page() {
    let mut table = flows(ConntrackRules::default());
    table.set_live(live(0, 3), Moment::ZERO, &mut quiet());
    for number in 0..FLOWS {
        table.insert(key(number), Flow::new(None), Moment::ZERO, &mut quiet());
    }
    table.begin_reading(true, secs(2));
    let mut written = BTreeSet::new();
    for _ in 0..FLOWS {
        table.handle_timeout(secs(2), &mut quiet());
        let writes = table.take_writes(secs(2));
        assert!(writes.len() as u64 <= STEP_MAX);
        written.extend(writes.into_iter().map(|write| write.key));
    }
    assert_eq!(written.len(), usize::from(FLOWS));
}

mod slow {
    use super::*;

    #[test]
    fn a_death_is_followed_page_by_page_and_no_flow_is_left_behind() {
        let mut table = filled();
        table.set_live(only(&[0]), secs(1), &mut quiet());
        assert!(
            table.next_timeout() <= Some(secs(1)),
            "there is more to do at once"
        );
        let most = settle(&mut table, secs(30));
        assert_eq!(
            (table.counts.promoted, owners(&table)),
            (FLOWS.into(), [id(0)].into())
        );
        assert!((1..=STEP_MAX).contains(&most), "{most} at once");
    }

    #[test]
    fn a_second_death_half_way_loses_nothing_and_a_return_takes_back_what_is_not_done() {
        let mut table = filled();
        table.set_live(only(&[0, 2]), secs(1), &mut quiet());
        table.handle_timeout(secs(1), &mut quiet());
        table.set_live(only(&[0]), secs(1), &mut quiet());
        table.handle_timeout(secs(1), &mut quiet());
        table.set_live(only(&[0, 1]), secs(1), &mut quiet());
        settle(&mut table, secs(30));
        assert_eq!(table.counts.promoted, u64::from(FLOWS) / 2, "those of n2");
        assert_eq!(owners(&table), [id(0), id(1)].into());
    }
}
