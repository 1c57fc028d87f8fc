//! Tests that the debug log explains each decision, and only when it changes.

use phalanx::{
    lb::{
        Fleet, FleetRules, MinReady,
        external::{BalancerView, Carried},
        health::Health,
    },
    testing::TestCluster,
};
use tokio::time::sleep;
use tracing::Level;

use super::{fleets, list, order, secs};
use crate::support::lines::Lines;

/// Asserts that exactly one line of `n0` has all these parts.
#[track_caller]
fn assert_once(lines: &Lines, parts: &[&str]) {
    let found = lines.with(&[&["DEBUG", "node=n0"], parts].concat());
    assert_eq!(
        found.len(),
        1,
        "{parts:?} in {:#?}",
        lines.with(&["node=n0", parts[0]])
    );
}

#[tokio::test(start_paused = true)]
async fn a_drain_that_the_floor_holds_names_the_pool() {
    let (lines, _kept) = Lines::keep_at(Level::DEBUG);
    let nodes = TestCluster::start(1).await.unwrap();
    let mut rules = FleetRules::default();
    rules.min_ready.orders = MinReady::percent(50);
    let fleet = Fleet::attach_with(&nodes[0], rules).unwrap();
    for name in list(&fleet, 2) {
        fleet.drains().start(name, order()).unwrap();
        sleep(secs(10)).await;
    }
    assert_once(
        &lines,
        &["a drain waits", "web-2", "pool web is at its floor"],
    );
    assert_once(
        &lines,
        &[
            "this node overrides the fleet",
            "web-2",
            "pool web is at its floor",
        ],
    );
    fleet.drains().cancel("web-1").unwrap();
    fleet
        .drains()
        .wait_drained("web-2", secs(10))
        .await
        .unwrap();
    assert_once(&lines, &["this node follows the fleet again", "web-2"]);
    assert_once(
        &lines,
        &[
            "a backend is set aside",
            "web-2",
            "state=draining",
            "kernel update (alice)",
        ],
    );
}

#[tokio::test(start_paused = true)]
async fn a_backend_is_set_aside_with_its_reason() {
    let (lines, _kept) = Lines::keep_at(Level::DEBUG);
    let (_nodes, fleets) = fleets(2).await;
    list(&fleets[0], 3);
    fleets[1].circuits().open("web-2", 0.5, secs(60)).unwrap();
    for _ in 0..3 {
        for fleet in &fleets {
            fleet
                .health()
                .report("web-1", Health::unhealthy("status 503"))
                .unwrap();
        }
        sleep(secs(1)).await;
    }
    assert_once(
        &lines,
        &[
            "a backend is set aside",
            "web-1",
            "state=down",
            "status 503",
        ],
    );
    assert_once(
        &lines,
        &[
            "a backend is set aside",
            "web-2",
            "state=broken",
            "50 % of requests failed at n1",
        ],
    );

    let pool = fleets[0].pool("web");
    for _ in 0..20 {
        pool.pick().unwrap().erred();
    }
    assert_eq!(lines.with(&["too many errors in a row", "web-3"]).len(), 1);

    for fleet in &fleets {
        fleet.health().report("web-1", Health::healthy()).unwrap();
    }
    sleep(secs(1)).await;
    assert_once(&lines, &["a backend is no longer set aside", "web-1"]);
}

#[tokio::test(start_paused = true)]
async fn the_retries_of_a_silent_seed_add_no_lines() {
    let (lines, _kept) = Lines::keep_at(Level::DEBUG);
    let mut nodes = TestCluster::start(2).await.unwrap();
    nodes.crash(0);
    sleep(secs(150)).await;
    assert!(!lines.with(&["node=n1", "of a seed failed"]).is_empty());
    let before = lines.with(&["DEBUG", "phalanx::driver::seeds"]);
    sleep(secs(150)).await;
    assert_eq!(lines.with(&["DEBUG", "phalanx::driver::seeds"]), before);
}

#[tokio::test(start_paused = true)]
async fn repeated_hand_offs_name_their_silent_relay_once() {
    let (lines, _kept) = Lines::keep_at(Level::DEBUG);
    let (nodes, fleets) = fleets(2).await;
    sleep(secs(5)).await;
    nodes.partition(&[&[0], &[1]]);
    for _ in 0..5 {
        fleets[0].drains().start("web-1", order()).unwrap();
        sleep(secs(1) / 10).await;
    }
    sleep(secs(5)).await;
    assert_once(
        &lines,
        &[
            "a hand-off",
            "is repeated",
            "relay=n1",
            "next=n1",
            "the ack is overdue",
        ],
    );
    assert_once(
        &lines,
        &[
            "a hand-off",
            "is left to gossip",
            "relay=n1",
            "all its attempts",
        ],
    );
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_drain_names_each_node_and_balancer_that_it_waits_for() {
        let (lines, _kept) = Lines::keep_at(Level::DEBUG);
        let (mut nodes, fleets) = fleets(3).await;
        let balancer = fleets[0].balancer("haproxy");
        let requests: Vec<_> = (0..5).map(|_| fleets[1].opened("web-1")).collect();
        let _lost = fleets[2].opened("web-1");
        fleets[0].drains().start("web-1", order()).unwrap();
        assert_once(
            &lines,
            &[
                "a drain waits",
                "n0/haproxy",
                "unknown, because it does not answer",
            ],
        );

        let mut report = BalancerView::default();
        report.carried.insert("web-1".into(), Carried::default());
        balancer.report_all(report.clone());
        report
            .lingering
            .insert("web-1".into(), "sticky clients get through".into());
        for request in requests {
            balancer.report_all(report.clone());
            sleep(secs(2)).await;
            drop(request);
        }
        assert_once(
            &lines,
            &["a drain waits", "n0/haproxy", "has not shown that it obeys"],
        );
        assert_once(
            &lines,
            &["a drain waits", "n0/haproxy", "sticky clients get through"],
        );
        assert_once(
            &lines,
            &[
                "a drain waits",
                "web-1",
                "at=\"n1\"",
                "connections are open",
            ],
        );

        balancer.report(
            [(
                "web-1".into(),
                Carried {
                    open: 0,
                    obeys: true,
                },
            )]
            .into(),
        );
        nodes.crash(2);
        sleep(secs(120)).await;
        nodes[0].forget(&nodes[2].node_id()).unwrap();
        fleets[0]
            .drains()
            .wait_drained("web-1", secs(300))
            .await
            .unwrap();
        fleets[0].drains().cancel("web-1").unwrap();
        assert_once(&lines, &["a drain no longer waits", "at=\"n1\""]);
        assert_once(&lines, &["a drain waits", "at=\"n2\"", "the node is gone"]);
        assert_once(&lines, &["a drain is complete"]);
        assert_once(&lines, &["a drain was cancelled"]);
    }
}
