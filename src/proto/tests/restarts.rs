//! Restarts: the initial sync, calls from former peers, and confirmations meanwhile.

use std::time::Duration;

use crate::{
    EventKind, Spread, StateType,
    proto::{Output, Protocol, membership::links::seeds::Answer, testing::support::*},
    wire::CloseCode,
};

use super::{
    membership::run,
    repair::{number, put},
};

/// A core that looks for peers through the given number of seeds.
fn looking(name: &str, seeds: u64) -> Protocol {
    let mut core = core(name);
    for number in 0..seeds {
        core.add_seed(number, at(0));
    }
    core.look_for_others(at(0));
    core
}

/// The time at which the core reports being synced, within a minute.
fn synced_at(core: &mut Protocol, from: u64) -> Option<u64> {
    (from..from + 60_000).step_by(50).find(|ms| {
        let outputs = run(core, *ms);
        outputs
            .iter()
            .any(|output| matches!(output, Output::Synced { .. }))
    })
}

#[test]
fn a_node_is_the_first_only_if_nobody_comes_and_no_seed_could_lead_to_anybody() {
    assert!(
        synced_at(&mut core("a"), 0).is_none(),
        "nobody looks for others"
    );
    let first = synced_at(&mut looking("a", 0), 0).unwrap();
    assert!((3_000..3_500).contains(&first), "{first}");
    for (answer, is_first) in [
        (Answer::NobodyElse, true),
        (Answer::Silence, false),
        (Answer::Refused, false),
        (Answer::Member(id("a")), true),
    ] {
        let mut a = looking("a", 1);
        a.seed_answered(0, answer.clone(), at(10));
        assert_eq!(synced_at(&mut a, 10).is_some(), is_first, "{answer:?}");
    }
    let mut a = looking("a", 1);
    assert!(synced_at(&mut a, 0).is_none(), "it is still asked");
    a.drop_seed(0);
    assert!(
        synced_at(&mut a, 60_000).is_some(),
        "it is no seed any more"
    );
}

#[test]
fn a_peer_that_is_not_in_sync_puts_nobody_in_sync() {
    let (mut a, mut b) = (looking("a", 0), looking("b", 0));
    connect(&mut a, &mut b, at(0));
    let mut link = wire(&mut a, &mut b, &[]);
    link.run(0, 2_500);
    assert!(!a.sync_state.is_synced() && !b.sync_state.is_synced());
    // No other peer has appeared, so the two found the cluster.
    wire(&mut a, &mut b, &[]).run(2_500, 4_000);
    assert!(a.sync_state.is_synced() && b.sync_state.is_synced());
}

#[test]
fn a_peer_in_sync_puts_a_newcomer_in_sync_at_once() {
    let (mut a, mut b) = (looking("a", 1), looking("b", 1));
    a.sync_state.set_synced();
    put(&mut a, 7, 0);
    connect(&mut a, &mut b, at(0));
    wire(&mut a, &mut b, &[]).run(0, 20);
    assert!(b.sync_state.is_synced());
    assert!(
        !a.cx.members.get(&id("b")).unwrap().unsynced,
        "which it has told"
    );
}

#[test]
fn a_half_synced_node_waits_for_its_lost_peer() {
    for (code, by_peer) in [(CloseCode::UNSPECIFIED, false), (CloseCode::LEFT, true)] {
        let (mut a, mut b) = (core("a"), looking("b", 0));
        a.sync_state.set_synced();
        connect(&mut a, &mut b, at(0)); // and nothing more arrives
        b.handle_disconnected(&id("a"), code, by_peer, at(1));
        run(&mut b, 2);
        assert!(synced_at(&mut b, 0).is_none(), "{code:?}");
    }
}

#[test]
fn a_node_that_knows_no_members_yet_confirms_nothing() {
    let routes = StateType::from("routes");
    let confirmed = |core: &mut Protocol, from: u64| {
        put(core, 1, from);
        core.confirm(&routes, "x", Duration::from_secs(1), from, at(from));
        let spread = |output: Output| match output {
            Output::Confirmed { holders, .. } => Some(Spread::from(holders)),
            _ => None,
        };
        run(core, from + 1_000)
            .into_iter()
            .find_map(spread)
            .unwrap()
    };
    let (mut a, me) = (looking("a", 0), [id("a")]);
    let spread = confirmed(&mut a, 0);
    assert_eq!(
        spread,
        Spread {
            missing: me.clone().into(),
            ..Spread::default()
        },
        "it may not be alone"
    );
    synced_at(&mut a, 1_000).unwrap();
    assert_eq!(
        confirmed(&mut a, 10_000),
        Spread {
            reached: me.into(),
            ..Spread::default()
        }
    );
}

#[test]
fn the_last_synced_node_leaves_once_a_newcomer_has_the_state() {
    let (mut a, mut b) = (core("a"), looking("b", 1));
    a.sync_state.set_synced();
    put(&mut a, 7, 0);
    connect(&mut a, &mut b, at(0));
    let mut link = wire(&mut a, &mut b, &[]);
    link.pass(1, 0); // it has asked
    link.cores[0].leave(at(0));
    link.run(0, 1_000);
    assert!(
        b.sync_state.is_synced() && a.has_left(),
        "it waits no longer than that takes"
    );
    assert_eq!(number(&b), Some(7));
}

/// When a member is called between two moments.
fn calls(core: &mut Protocol, member: &str, from: u64, to: u64) -> Vec<u64> {
    let is_call =
        |output: &Output| matches!(output, Output::DialMissing { to, .. } if to.as_str() == member);
    (from..to)
        .step_by(10)
        .filter(|ms| run(core, *ms).iter().any(is_call))
        .collect()
}

#[test]
fn a_member_that_left_is_called_at_once_and_every_second_until_it_is_forgotten() {
    let (mut a, mut b) = (core("a"), core("b"));
    connect(&mut a, &mut b, at(0));
    run(&mut a, 1);
    a.handle_disconnected(&id("b"), CloseCode::LEFT, true, at(10));
    let calls = calls(&mut a, "b", 10, 120_000);
    assert!(
        calls[0] <= 100 && calls.windows(2).all(|pair| pair[1] - pair[0] <= 1_060),
        "{calls:?}"
    );
    assert!((118..=122).contains(&calls.len()), "{calls:?}");
    a.forget(&id("b"), at(120_000)).unwrap();
    assert_eq!(self::calls(&mut a, "b", 120_000, 125_000), [0; 0]);
}

#[test]
fn a_member_is_called_no_more_once_it_is_back_or_another_serves_there() {
    let gone = || {
        let (mut a, mut b) = (core("a"), core("b"));
        connect(&mut a, &mut b, at(0));
        a.handle_disconnected(&id("b"), CloseCode::LEFT, true, at(10));
        assert_eq!(calls(&mut a, "b", 10, 900).len(), 1);
        a
    };
    let mut a = gone();
    connect(
        &mut a,
        &mut core_with("b", |config| config.epoch += 900),
        at(900),
    );
    assert_eq!(calls(&mut a, "b", 900, 1_500), [0; 0], "it is back");
    let mut a = gone();
    a.handle_dial_failed(&id("b"), Some(CloseCode::IDENTITY_MISMATCH), at(900));
    assert_eq!(calls(&mut a, "b", 900, 1_500), [0; 0], "another answers");
    let mut a = gone();
    a.handle_dial_failed(&id("b"), Some(CloseCode::LEFT), at(900));
    assert!(
        !calls(&mut a, "b", 900, 1_500).is_empty(),
        "it is only on its way out"
    );
}

#[test]
fn of_many_members_few_call_one_that_is_gone() {
    let mut a = core("a");
    for number in 0..40 {
        connect(&mut a, &mut core(&format!("n{number}")), at(0));
    }
    a.handle_disconnected(&id("n7"), CloseCode::LEFT, true, at(10));
    // Each of 40 calls every ten seconds: four a second in all.
    let times = calls(&mut a, "n7", 10, 60_000);
    assert!((5..=7).contains(&times.len()), "{times:?}");
}

/// The times at which a seed is contacted, if it always gives this answer at once.
fn asked(answer: &Answer, seconds: u64) -> Vec<u64> {
    let mut a = looking("a", 1);
    let mut times = Vec::new();
    for ms in (0..seconds * 1_000).step_by(10) {
        if run(&mut a, ms)
            .iter()
            .any(|output| matches!(output, Output::AskSeed { .. }))
        {
            times.push(ms);
            a.seed_answered(0, answer.clone(), at(ms));
        }
    }
    times
}

#[test]
fn a_seed_that_is_silent_is_asked_every_second_and_one_that_refuses_ever_less() {
    let silent = asked(&Answer::Silence, 60);
    assert!(
        silent
            .windows(2)
            .all(|pair| (1_000..=1_270).contains(&(pair[1] - pair[0]))),
        "{silent:?}"
    );
    let refused = asked(&Answer::Refused, 120);
    assert!((6..=8).contains(&refused.len()), "{refused:?}");
}

#[test]
fn a_seed_is_asked_at_once_when_the_member_it_led_to_is_gone() {
    let (mut a, mut b) = (looking("a", 1), core("b"));
    connect(&mut a, &mut b, at(0));
    a.seed_answered(0, Answer::Member(id("b")), at(1));
    let asks = |outputs: &[Output]| {
        outputs
            .iter()
            .any(|output| matches!(output, Output::AskSeed { .. }))
    };
    run(&mut a, 2);
    a.handle_disconnected(&id("b"), CloseCode::LEFT, true, at(500));
    assert!(asks(&run(&mut a, 600)));
}

#[test]
fn a_seeds_member_is_pinged_often_enough_to_find_a_restart_at_once() {
    let (mut a, mut b) = (looking("a", 1), core("b"));
    connect(&mut a, &mut b, at(0));
    a.seed_answered(0, Answer::Member(id("b")), at(1));
    run(&mut a, 1);
    let to_b = |ms: &u64| !sent(&run(&mut a, *ms)).is_empty();
    let ping_times: Vec<_> = (10..1_000).step_by(10).filter(to_b).collect();
    assert!(
        ping_times.windows(2).all(|two| two[1] - two[0] <= 500),
        "{ping_times:?}"
    );
}

#[test]
fn the_first_node_reports_that_it_is_synced() {
    let mut a = looking("a", 0);
    assert_eq!(
        events(&run(&mut a, 4_000)),
        [(EventKind::Synced, String::new())]
    );
}

#[test]
fn a_sole_survivor_calls_members_that_it_cannot_suspect_yet() {
    let mut a = core("a");
    for other in ["b", "c"] {
        connect(&mut a, &mut core(other), at(0));
    }
    a.as_of(at(1)).probe_now(&id("b"));
    let times = calls(&mut a, "b", 10, 10_000);
    assert!(
        a.alive().contains(&id("b")) && times.len() >= 9,
        "{times:?}"
    );
}

#[test]
fn a_node_that_leaves_before_its_first_dials_connects_to_say_so() {
    let mut a = super::membership::a_knowing_b(0);
    a.handle_disconnected(&id("c"), CloseCode::LEFT, true, at(1));
    drain(&mut a);
    a.leave(at(2));
    let outputs = drain(&mut a);
    assert!(
        outputs
            .iter()
            .any(|output| matches!(output, Output::Dial { to, .. } if *to == id("b")))
    );
    assert!(!a.has_left());
}
