//! Settings that change at run time take effect immediately.

use std::time::Duration;

use super::member_fixtures::{a_knowing_b, claim, receive_claim, receive_suspicion, run, status};
use crate::{
    NodeStatus,
    proto::{Output, Protocol, ProtocolConfig, testing::support::*, timers::Timer},
    wire::message::kind,
};

fn ping_count(outputs: &[Output]) -> usize {
    sent(outputs)
        .iter()
        .filter(|(_, bytes)| part_kinds(bytes).contains(&kind::PING))
        .count()
}

fn reconfigure_with(a: &mut Protocol, ms: u64, change: impl FnOnce(&mut ProtocolConfig)) {
    let mut new = config("a");
    change(&mut new);
    a.reconfigure(&new, at(ms));
}

fn ping_hourly(config: &mut ProtocolConfig) {
    config.ping_interval = Duration::from_hours(1);
}

#[test]
fn a_shorter_interval_applies_immediately_and_a_longer_one_from_the_next_tick() {
    let mut a = core_with("a", ping_hourly);
    let mut b = core("b");
    connect(&mut a, &mut b, at(0));
    run(&mut a, 100);

    reconfigure_with(&mut a, 100, |new| {
        new.ping_interval = Duration::from_millis(200);
    });
    b.handle_timeout(at(100));
    let early_pings = ping_count(&run(&mut a, 300));
    assert!(early_pings >= 1, "a ping is sent within the new interval");

    reconfigure_with(&mut a, 300, ping_hourly);
    let last_pings = ping_count(&run(&mut a, 1_000));
    run(&mut a, 60_000);
    assert!(
        last_pings >= 1,
        "the period that was already scheduled still runs"
    );
    let probes = a.counters().probes;
    assert!(probes <= 4, "{probes} probes within a minute");
}

#[test]
fn a_running_suspicion_follows_the_new_settings() {
    for (interval_ms, dead_by_ms) in [(1_000, 40_000), (100, 5_000)] {
        let mut a = a_knowing_b(0);
        receive_suspicion(&mut a, 0, "c", 1);
        assert_eq!(status(&a), Some(NodeStatus::Suspect));

        reconfigure_with(&mut a, 2, |new| {
            new.ping_interval = Duration::from_millis(interval_ms);
            new.ping_timeout = Duration::from_millis(interval_ms / 2);
        });

        let remaining = a.explain(&id("b")).unwrap().suspicion_ends_in.unwrap();
        // Three nodes: the longest suspicion is 6 · 3 intervals.
        let longest_suspicion_ms = u128::from(6 * 3 * interval_ms);
        let precision_ms = 10;
        assert_eq!(
            remaining.as_millis().div_ceil(precision_ms),
            longest_suspicion_ms.div_ceil(precision_ms),
            "{remaining:?}"
        );
        let deadline = a.cx.io.timers.deadline(&Timer::Suspicion(id("b"))).unwrap();
        assert!(deadline <= at(dead_by_ms).time, "{deadline:?}");
    }
}

#[test]
fn a_raised_connection_limit_is_used() {
    let mut a = core_with("a", |config| config.max_connections = 1);
    connect(&mut a, &mut core("c"), at(0));
    receive_claim(&mut a, &claim(|_| (), "b"), 0);
    assert_eq!(dials_to_b(&drain(&mut a)), 0);

    reconfigure_with(&mut a, 1, |new| new.max_connections = 8);
    assert!(dials_to_b(&run(&mut a, 5_000)) > 0);
}

fn dials_to_b(outputs: &[Output]) -> usize {
    outputs
        .iter()
        .filter(|output| matches!(output, Output::Dial { to, .. } if *to == id("b")))
        .count()
}

#[test]
fn reconfiguration_keeps_the_nodes_identity() {
    let mut a = core_with("a", |config| config.zone = Some("fra".into()));
    let is_enabled = false;
    a.set_sync(&crate::types::state::StateType::HEALTH, is_enabled, at(0));
    let before = a.local_node();

    reconfigure_with(&mut a, 1, |new| {
        new.epoch = 7;
        new.cluster = "other".into();
    });

    assert_eq!(a.local_node(), before);
    assert_eq!(&*a.cx.config.cluster, "edge");
    assert_eq!(a.cx.config.epoch, config("a").epoch);
    assert!(
        !a.store
            .is_replicated(&crate::types::state::StateType::HEALTH)
    );
}
