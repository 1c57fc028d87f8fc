//! Settings that change at run time take effect at once.

use std::time::Duration;

use super::membership::{a_knowing_b, accuse, run, status};
use crate::{
    NodeStatus,
    proto::{Output, Protocol, testing::support::*},
    wire::{codec, message::kind},
};

fn pings(outputs: &[Output]) -> usize {
    let is_ping = |bytes| {
        codec::parts(bytes).is_ok_and(|parts| parts.iter().any(|(of, _)| *of == kind::PING))
    };
    sent(outputs)
        .iter()
        .filter(|(_, bytes)| is_ping(bytes))
        .count()
}

fn reconfigured(a: &mut Protocol, ms: u64, change: impl FnOnce(&mut crate::proto::ProtocolConfig)) {
    let mut new = config("a");
    change(&mut new);
    a.reconfigure(&new, at(ms));
}

#[test]
fn a_shorter_interval_begins_at_once_and_a_longer_one_with_the_next_tick() {
    let slow = |config: &mut crate::proto::ProtocolConfig| {
        config.ping_interval = Duration::from_secs(3_600);
    };
    let (mut a, mut b) = (core_with("a", slow), core("b"));
    connect(&mut a, &mut b, at(0));
    run(&mut a, 100);
    reconfigured(&mut a, 100, |new| {
        new.ping_interval = Duration::from_millis(200);
    });
    b.handle_timeout(at(100));
    let early_pings = pings(&run(&mut a, 300));
    assert!(
        early_pings >= 1,
        "a ping within the new interval, not within the old one's hour"
    );
    reconfigured(&mut a, 300, slow);
    let last_pings = pings(&run(&mut a, 1_000));
    run(&mut a, 60_000);
    assert!(last_pings >= 1, "the period that was due still comes");
    assert!(
        a.counters().probes <= 4,
        "{} probes within a minute",
        a.counters().probes
    );
}

#[test]
fn a_running_suspicion_goes_by_the_new_settings() {
    for (interval_ms, dead_by_ms) in [(1_000, 40_000), (100, 5_000)] {
        let mut a = a_knowing_b(0);
        accuse(&mut a, 0, false, "c", 1);
        assert_eq!(status(&a), Some(NodeStatus::Suspect));
        reconfigured(&mut a, 2, |new| {
            new.ping_interval = Duration::from_millis(interval_ms);
            new.ping_timeout = Duration::from_millis(interval_ms / 2);
        });
        let remaining = a.explain(&id("b")).unwrap().suspicion_ends_in.unwrap();
        // Three nodes: the longest suspicion is 6 · 3 intervals.
        assert_eq!(
            remaining.as_millis().div_ceil(10),
            u128::from(interval_ms * 18).div_ceil(10),
            "{remaining:?}"
        );
        let deadline =
            a.cx.io
                .timers
                .at(&crate::proto::timers::Timer::Suspicion(id("b")))
                .unwrap();
        assert!(deadline <= at(dead_by_ms).time, "{deadline:?}");
    }
}

#[test]
fn room_for_more_connections_is_used() {
    let (mut a, mut c) = (
        core_with("a", |config| config.max_connections = 1),
        core("c"),
    );
    connect(&mut a, &mut c, at(0));
    super::membership::tell(&mut a, &super::membership::claim(|_| (), "b"), 0);
    let dials = |outputs: Vec<Output>| {
        outputs
            .iter()
            .filter(|output| matches!(output, Output::Dial { to, .. } if *to == id("b")))
            .count()
    };
    assert_eq!(dials(drain(&mut a)), 0);
    reconfigured(&mut a, 1, |new| new.max_connections = 8);
    assert!(dials(run(&mut a, 5_000)) > 0);
}

#[test]
fn reconfiguration_keeps_the_nodes_identity() {
    let mut a = core_with("a", |config| config.zone = Some("fra".into()));
    a.set_sync(&crate::StateType::HEALTH, false, at(0));
    let before = a.local_node();
    reconfigured(&mut a, 1, |new| {
        (new.epoch, new.cluster) = (7, "other".into());
    });
    assert_eq!(a.local_node(), before);
    assert_eq!(
        (&*a.cx.config.cluster, a.cx.config.epoch),
        ("edge", config("a").epoch)
    );
    assert!(!a.store.is_kept(&crate::StateType::HEALTH));
}
