//! Restarts: the initial sync, dials from former peers, and confirmations in the meantime.

use std::time::Duration;

use crate::{
    EventKind,
    proto::{Output, Protocol, membership::links::seeds::SeedAnswer, testing::support::*},
    types::state::{Spread, StateType},
    wire::CloseCode,
};

use super::{
    member_fixtures::{a_knowing_b, run},
    repair::{put, stored_number},
};

const NEVER: [u64; 0] = [];

/// A core that looks for peers through the given number of seeds.
fn joining_core(name: &str, seeds: u64) -> Protocol {
    let mut core = core(name);
    for number in 0..seeds {
        core.add_seed(number, at(0));
    }
    core.start_peer_search(at(0));
    core
}

/// Runs the core until it reports being synced, for a minute at most. Returns the time of the
/// report.
fn run_until_synced(core: &mut Protocol, from: u64) -> Option<u64> {
    let is_synced = |output: &Output| matches!(output, Output::Synced { .. });
    for ms in (from..from + 60_000).step_by(50) {
        let outputs = run(core, ms);
        if outputs.iter().any(is_synced) {
            return Some(ms);
        }
    }
    None
}

#[test]
fn a_node_is_the_first_only_if_no_peer_connects_and_no_seed_could_lead_to_one() {
    assert!(
        run_until_synced(&mut core("a"), 0).is_none(),
        "the search for peers has not started"
    );

    let first = run_until_synced(&mut joining_core("a", 0), 0).unwrap();
    assert!((3_000..3_500).contains(&first), "{first}");

    for (answer, is_first) in [
        (SeedAnswer::NoNewNodes, true),
        (SeedAnswer::Silence, false),
        (SeedAnswer::Refused, false),
        (SeedAnswer::Member(id("a")), true),
    ] {
        let mut a = joining_core("a", 1);
        a.handle_seed_answer(0, answer.clone(), at(10));
        assert_eq!(
            run_until_synced(&mut a, 10).is_some(),
            is_first,
            "{answer:?}"
        );
    }

    let mut a = joining_core("a", 1);
    assert!(
        run_until_synced(&mut a, 0).is_none(),
        "the seed has not answered yet"
    );
    a.drop_seed(0);
    assert!(
        run_until_synced(&mut a, 60_000).is_some(),
        "the seed was removed"
    );
}

#[test]
fn an_exchange_with_an_unsynced_peer_does_not_sync_a_node() {
    let mut a = joining_core("a", 0);
    let mut b = joining_core("b", 0);
    connect(&mut a, &mut b, at(0));

    let mut link = wire(&mut a, &mut b, &[]);
    link.run(0, 2_500);
    assert!(!a.sync_state.is_synced());
    assert!(!b.sync_state.is_synced());

    // No other peer has appeared, so the two form a new cluster.
    wire(&mut a, &mut b, &[]).run(2_500, 4_000);
    assert!(a.sync_state.is_synced());
    assert!(b.sync_state.is_synced());
}

#[test]
fn a_synced_peer_syncs_a_joiner_immediately() {
    let mut a = joining_core("a", 1);
    let mut b = joining_core("b", 1);
    a.sync_state.set_synced();
    put(&mut a, 7, 0);

    connect(&mut a, &mut b, at(0));
    wire(&mut a, &mut b, &[]).run(0, 20);

    assert!(b.sync_state.is_synced());
    assert!(
        !a.cx.members.get(&id("b")).unwrap().is_unsynced,
        "the joiner has reported that it is synced"
    );
}

#[test]
fn a_half_synced_node_waits_for_its_lost_peer() {
    for (code, by_peer) in [(CloseCode::UNSPECIFIED, false), (CloseCode::LEFT, true)] {
        let mut a = core("a");
        let mut b = joining_core("b", 0);
        a.sync_state.set_synced();
        connect(&mut a, &mut b, at(0)); // and nothing more arrives

        b.handle_disconnected(&id("a"), code, by_peer, at(1));
        run(&mut b, 2);

        assert!(run_until_synced(&mut b, 0).is_none(), "{code:?}");
    }
}

#[test]
fn a_node_that_knows_no_members_yet_confirms_nothing() {
    let mut a = joining_core("a", 0);

    let unconfirmed = Spread {
        missing: [id("a")].into(),
        ..Spread::default()
    };
    assert_eq!(
        write_and_confirm(&mut a, 0),
        unconfirmed,
        "other members may exist"
    );

    run_until_synced(&mut a, 1_000).unwrap();
    let confirmed = Spread {
        reached: [id("a")].into(),
        ..Spread::default()
    };
    assert_eq!(write_and_confirm(&mut a, 10_000), confirmed);
}

fn write_and_confirm(core: &mut Protocol, ms: u64) -> Spread {
    put(core, 1, ms);
    let routes = StateType::from("routes");
    let ticket = ms; // distinct for each call
    core.confirm(&routes, "x", Duration::from_secs(1), ticket, at(ms));

    let outputs = run(core, ms + 1_000);
    let holders = outputs.into_iter().find_map(|output| match output {
        Output::Confirmed { holders, .. } => Some(holders),
        _ => None,
    });
    Spread::from(holders.unwrap())
}

#[test]
fn the_last_synced_node_leaves_once_a_newcomer_has_the_state() {
    let mut a = core("a");
    let mut b = joining_core("b", 1);
    a.sync_state.set_synced();
    put(&mut a, 7, 0);
    connect(&mut a, &mut b, at(0));

    let mut link = wire(&mut a, &mut b, &[]);
    link.deliver_from(1, 0); // `b` has requested the state
    link.cores[0].leave(at(0));
    link.run(0, 1_000);

    assert!(
        b.sync_state.is_synced() && a.has_left(),
        "the leave waits only until the newcomer is synced"
    );
    assert_eq!(stored_number(&b), Some(7));
}

#[test]
fn a_founder_that_leaves_at_once_syncs_the_peer_that_has_only_seen_it_unsynced() {
    let mut a = joining_core("a", 0);
    let mut b = joining_core("b", 1); // its seed keeps it from founding too
    connect(&mut a, &mut b, at(0));

    let mut link = wire(&mut a, &mut b, &[]);
    let mut ms = 0;
    while !link.cores[0].sync_state.is_synced() {
        link.run(ms, ms + 1);
        ms += 1;
    }
    assert!(!link.cores[1].sync_state.is_synced());

    link.cores[0].leave(at(ms));
    link.run(ms, ms + 1_000);

    assert!(b.sync_state.is_synced());
    assert!(a.has_left(), "the leave waits only until then");
}

/// Runs the core from `from` to `to`, and returns the times at which it dials an absent member.
fn dial_times(core: &mut Protocol, member: &str, from: u64, to: u64) -> Vec<u64> {
    let mut times = Vec::new();
    for ms in (from..to).step_by(10) {
        if dials_absent(&run(core, ms), member) {
            times.push(ms);
        }
    }
    times
}

fn dials_absent(outputs: &[Output], member: &str) -> bool {
    outputs.iter().any(|output| match output {
        Output::DialMissing { to, .. } => to.as_str() == member,
        _ => false,
    })
}

/// The intervals between consecutive times.
fn gaps(times: &[u64]) -> impl Iterator<Item = u64> {
    times.windows(2).map(|pair| pair[1] - pair[0])
}

#[test]
fn a_member_that_left_is_dialled_immediately_and_every_second_until_it_is_forgotten() {
    let mut a = core("a");
    let mut b = core("b");
    connect(&mut a, &mut b, at(0));
    run(&mut a, 1);

    a.handle_disconnected(&id("b"), CloseCode::LEFT, BY_PEER, at(10));
    let times = dial_times(&mut a, "b", 10, 120_000);

    assert!(times[0] <= 100, "{times:?}");
    assert!(gaps(&times).all(|gap| gap <= 1_060), "{times:?}");
    assert!((118..=122).contains(&times.len()), "{times:?}");

    a.forget(&id("b"), at(120_000)).unwrap();
    assert_eq!(dial_times(&mut a, "b", 120_000, 125_000), NEVER);
}

#[test]
fn a_member_is_no_longer_dialled_once_it_is_back_or_another_node_has_its_address() {
    let mut a = after_b_left();
    let mut restarted = core_with("b", |config| config.epoch += 900);
    connect(&mut a, &mut restarted, at(900));
    assert_eq!(dial_times(&mut a, "b", 900, 1_500), NEVER, "`b` is back");

    let mut a = after_b_left();
    a.handle_dial_failed(&id("b"), Some(CloseCode::IDENTITY_MISMATCH), at(900));
    assert_eq!(
        dial_times(&mut a, "b", 900, 1_500),
        NEVER,
        "another node has the address"
    );

    let mut a = after_b_left();
    a.handle_dial_failed(&id("b"), Some(CloseCode::LEFT), at(900));
    assert!(
        !dial_times(&mut a, "b", 900, 1_500).is_empty(),
        "the process that refused is still leaving"
    );
}

/// A node that has dialled `b` once since `b` left.
fn after_b_left() -> Protocol {
    let mut a = core("a");
    let mut b = core("b");
    connect(&mut a, &mut b, at(0));

    a.handle_disconnected(&id("b"), CloseCode::LEFT, BY_PEER, at(10));
    assert_eq!(dial_times(&mut a, "b", 10, 900).len(), 1);
    a
}

#[test]
fn in_a_large_cluster_each_node_seldom_dials_a_departed_member() {
    let mut a = core("a");
    for number in 0..40 {
        connect(&mut a, &mut core(&format!("n{number}")), at(0));
    }

    a.handle_disconnected(&id("n7"), CloseCode::LEFT, BY_PEER, at(10));

    // Each of 40 members dials every ten seconds: four dials a second in total.
    let times = dial_times(&mut a, "n7", 10, 60_000);
    assert!((5..=7).contains(&times.len()), "{times:?}");
}

/// The times at which a seed is contacted, if it always gives this answer immediately.
fn seed_contact_times(answer: &SeedAnswer, seconds: u64) -> Vec<u64> {
    let mut a = joining_core("a", 1);
    let mut times = Vec::new();

    for ms in (0..seconds * 1_000).step_by(10) {
        if contacts_seed(&run(&mut a, ms)) {
            times.push(ms);
            a.handle_seed_answer(0, answer.clone(), at(ms));
        }
    }
    times
}

fn contacts_seed(outputs: &[Output]) -> bool {
    outputs
        .iter()
        .any(|output| matches!(output, Output::ContactSeed { .. }))
}

#[test]
fn a_silent_seed_is_contacted_every_second_and_a_refusing_one_with_backoff() {
    let silent = seed_contact_times(&SeedAnswer::Silence, 60);
    assert!(
        gaps(&silent).all(|gap| (1_000..=1_270).contains(&gap)),
        "{silent:?}"
    );

    let refused = seed_contact_times(&SeedAnswer::Refused, 120);
    assert!((6..=8).contains(&refused.len()), "{refused:?}");
}

#[test]
fn a_seed_is_contacted_immediately_when_its_member_leaves() {
    let mut a = joining_core("a", 1);
    let mut b = core("b");
    connect(&mut a, &mut b, at(0));
    a.handle_seed_answer(0, SeedAnswer::Member(id("b")), at(1));
    run(&mut a, 2);

    a.handle_disconnected(&id("b"), CloseCode::LEFT, BY_PEER, at(500));
    assert!(contacts_seed(&run(&mut a, 600)));
}

#[test]
fn a_seeds_member_is_pinged_often_enough_to_detect_a_restart_quickly() {
    let mut a = joining_core("a", 1);
    let mut b = core("b");
    connect(&mut a, &mut b, at(0));
    a.handle_seed_answer(0, SeedAnswer::Member(id("b")), at(1));
    run(&mut a, 1);

    let mut ping_times = Vec::new();
    for ms in (10..1_000).step_by(10) {
        let outputs = run(&mut a, ms);
        if !sent(&outputs).is_empty() {
            ping_times.push(ms);
        }
    }

    assert!(gaps(&ping_times).all(|gap| gap <= 500), "{ping_times:?}");
}

#[test]
fn the_first_node_reports_that_it_is_synced() {
    let mut a = joining_core("a", 0);
    assert_eq!(
        events(&run(&mut a, 4_000)),
        [(EventKind::Synced, String::new())]
    );
}

#[test]
fn a_sole_survivor_dials_members_that_it_cannot_suspect_yet() {
    let mut a = core("a");
    for other in ["b", "c"] {
        connect(&mut a, &mut core(other), at(0));
    }

    a.as_of(at(1)).probe_now(&id("b"));
    let times = dial_times(&mut a, "b", 10, 10_000);

    assert!(a.alive_ids().contains(&id("b")), "{times:?}");
    assert!(times.len() >= 9, "{times:?}");
}

#[test]
fn a_node_that_leaves_before_its_first_dials_connects_to_announce_the_leave() {
    let mut a = a_knowing_b(0);
    a.handle_disconnected(&id("c"), CloseCode::LEFT, BY_PEER, at(1));
    drain(&mut a);

    a.leave(at(2));

    let dials_b = |output: &Output| matches!(output, Output::Dial { to, .. } if *to == id("b"));
    assert!(drain(&mut a).iter().any(dials_b));
    assert!(!a.has_left());
}
