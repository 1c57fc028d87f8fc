//! Tests with balancers that vanish: paused, cut off or dead.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use phalanx::{
    Error, EventKind, NodeId,
    lb::{
        Change, Counters,
        conntrack::{Conntrack, ConntrackRules, Flow},
        drain::{DrainState, Drains},
        health::{Health, HealthTable},
    },
    testing::TestCluster,
};
use tokio::time::sleep;

use super::{attached, client, order, secs};

/// After most of a fleet died: a counter's sum, the connections taken over, and the nodes that a
/// drain waits for.
async fn after_the_death_of_most(
    all: usize,
    left: usize,
    forgets: bool,
) -> Result<(u64, usize, usize), Error> {
    let mut fleet = TestCluster::start(all).await?;
    let (counters, drains) = (
        attached(&fleet, Counters::attach),
        attached(&fleet, Drains::attach),
    );
    let flows = attached(&fleet, |node| {
        let mut rules = ConntrackRules::default();
        rules.ttl = secs(7_200);
        Conntrack::attach_with(node, rules)
    });
    for (at, table) in counters.iter().enumerate() {
        table.set("connections", if at < left { 100 } else { 1_000 })?;
    }
    for number in 0..100 {
        flows[all - 1].insert(client(number), Flow::new(None));
    }
    drains[0].start("web-1", order())?;
    fleet
        .until("all know", |_| {
            flows[0].all().len() == 100 && drains[left - 1].complete("web-1").is_ok()
        })
        .await;
    drains[..left]
        .iter()
        .try_for_each(|table| table.complete("web-1"))?;
    for at in left..all {
        fleet.crash(at);
    }
    sleep(secs(60)).await;
    if forgets {
        (left..all).try_for_each(|at| fleet[0].forget(&NodeId::new(format!("n{at}"))?))?;
        sleep(secs(15)).await;
    } else {
        sleep(secs(60)).await;
    }
    let own = flows[..left].iter().map(|table| table.stats().own).sum();
    Ok((
        counters[0].sum("connections"),
        own,
        drains[0].status("web-1").waiting_for.len(),
    ))
}

#[tokio::test(start_paused = true)]
async fn the_end_of_an_isolation_is_an_event_and_every_change_of_who_counts_reaches_the_tables()
-> Result<(), Error> {
    let mut fleet = TestCluster::start(3).await?;
    let told: Arc<Mutex<Vec<EventKind>>> = Arc::default();
    let sink = Arc::clone(&told);
    let mut events = fleet[0].events();
    tokio::spawn(async move {
        while let Some(event) = futures_util::StreamExt::next(&mut events).await {
            sink.lock().unwrap().push(event.kind);
        }
    });
    let drains = attached(&fleet, Drains::attach);
    drains[0].start("web-1", order())?;
    drains[0].complete("web-1")?;
    fleet.crash(1);
    fleet.crash(2);
    fleet
        .until("both are dead", |nodes| {
            (1..3).all(|at| nodes[0].is_dead(&nodes[at].node_id()))
        })
        .await;
    let count = |kind| {
        told.lock()
            .unwrap()
            .iter()
            .filter(|told| **told == kind)
            .count()
    };
    assert_eq!(
        (
            count(EventKind::IsolationSuspected),
            count(EventKind::IsolationEnded)
        ),
        (1, 0)
    );
    for name in ["n1", "n2"] {
        fleet[0].forget(&NodeId::new(name)?)?;
    }
    sleep(Duration::from_millis(100)).await;
    assert_eq!(
        (
            count(EventKind::IsolationSuspected),
            count(EventKind::IsolationEnded)
        ),
        (1, 1)
    );
    assert_eq!(drains[0].status("web-1").state, DrainState::Drained);
    assert_eq!(fleet[0].view(), phalanx::ClusterView::Connected);
    Ok(())
}

mod slow {
    use super::*;
    use crate::support::cases;

    #[tokio::test(start_paused = true)]
    async fn a_report_from_before_an_absence_does_not_revive_a_dead_backend() -> Result<(), Error> {
        let fleet = TestCluster::start(4).await?;
        let health = attached(&fleet, HealthTable::attach);
        let checkers: Vec<usize> = (0..4)
            .filter(|at| {
                health[*at]
                    .checkers("web-3")
                    .contains(&fleet[*at].node_id())
            })
            .collect();
        for at in &checkers {
            health[*at].report("web-3", Health::healthy())?;
        }
        let away = checkers[0];
        let others: Vec<usize> = (0..4).filter(|at| *at != away).collect();
        fleet.partition(&[&[away], &others]);
        let tables: Vec<_> = others.iter().map(|at| &health[*at]).collect();
        super::super::check(
            &tables,
            "web-3",
            &Health::unhealthy("connection refused"),
            6,
        )
        .await;
        fleet.heal();
        for _ in 0..90 {
            super::super::check(
                &tables,
                "web-3",
                &Health::unhealthy("connection refused"),
                1,
            )
            .await;
            assert!(tables.iter().all(|table| !table.is_usable("web-3")));
        }
        // It checks again, and so do the others: the backend is up.
        super::super::check(
            &health.iter().collect::<Vec<_>>(),
            "web-3",
            &Health::healthy(),
            3,
        )
        .await;
        assert!(health.iter().all(|table| table.is_usable("web-3")));
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_drain_waits_for_a_vanished_balancer_until_it_confirms_or_is_forgotten()
    -> Result<(), Error> {
        for comes_back in [true, false] {
            let fleet = TestCluster::start(4).await?;
            let drains = attached(&fleet, Drains::attach);
            drains[0].start("web-1", order())?;
            fleet
                .until("all drain", |_| {
                    drains.iter().all(|table| !table.is_active("web-1"))
                })
                .await;
            drains[3].progress("web-1", 5)?;
            fleet
                .until("known", |_| drains[0].status("web-1").open == 5)
                .await;
            fleet.partition(&[&[0, 1, 2], &[3]]);
            drains[..3]
                .iter()
                .try_for_each(|table| table.complete("web-1"))?;
            sleep(secs(40)).await;
            let view = drains[0].status("web-1");
            let n3 = NodeId::new("n3")?;
            assert_eq!(
                (view.state, view.waiting_for),
                (DrainState::Draining, [n3.clone()].into())
            );
            assert!(view.nodes[&n3].is_missing);
            if comes_back {
                fleet.heal();
                sleep(secs(120)).await;
                assert_eq!(
                    drains[0].status("web-1").state,
                    DrainState::Draining,
                    "it still has them"
                );
                drains[3].complete("web-1")?;
            } else {
                assert!(drains[0].wait_drained("web-1", secs(600)).await.is_err());
                fleet[0].forget(&n3)?;
            }
            drains[0].wait_drained("web-1", secs(60)).await?;
        }
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn survivors_stop_counting_a_dead_rack_but_drains_wait_until_it_is_forgotten()
    -> Result<(), Error> {
        let racks = [(3, 1, 100), (2, 1, 100), (6, 2, 200)];
        let count = if cases::all() { racks.len() } else { 1 };
        for (all, left, sum) in racks.into_iter().take(count) {
            for forgets in [true, false] {
                let found = after_the_death_of_most(all, left, forgets).await?;
                let awaited = if forgets { 0 } else { all - left };
                assert_eq!(
                    found,
                    (sum, 100, awaited),
                    "{left} of {all}, forgets: {forgets}"
                );
            }
        }
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_dead_node_does_not_count_again_at_an_isolated_node() -> Result<(), Error> {
        let mut fleet = TestCluster::start(5).await?;
        let (counters, drains) = (
            attached(&fleet, Counters::attach),
            attached(&fleet, Drains::attach),
        );
        for (at, table) in counters.iter().enumerate() {
            table.set("connections", if at == 4 { 10_000 } else { 100 })?;
        }
        fleet
            .until("the sum", |_| counters[0].sum("connections") == 10_400)
            .await;
        fleet.crash(4);
        fleet
            .until("less the dead", |_| counters[0].sum("connections") == 400)
            .await;
        sleep(secs(if cases::all() { 3_600 } else { 300 })).await;
        drains[1].start("web-1", order())?;
        fleet
            .until("it drains", |_| {
                (0..4).all(|at| !drains[at].is_active("web-1"))
            })
            .await;
        drains[..4]
            .iter()
            .try_for_each(|table| table.complete("web-1"))?;
        let lost_node = [NodeId::new("n4")?];
        let waits_for_lost_node = || drains[0].status("web-1").waiting_for.iter().eq(&lost_node);
        fleet
            .until("the living have drained", |_| waits_for_lost_node())
            .await;
        fleet.partition(&[&[0], &[1, 2, 3]]);
        for second in 0..180 {
            if second == 60 {
                fleet.heal();
            }
            sleep(secs(1)).await;
            let sum = counters[0].sum("connections");
            assert!(
                sum <= 400 && waits_for_lost_node(),
                "{sum} after {second} s"
            );
        }
        assert_eq!(counters[0].sum("connections"), 400);
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_callback_hears_of_all_backends_that_change_at_once() -> Result<(), Error> {
        let mut fleet = TestCluster::start(3).await?;
        let health = attached(&fleet, HealthTable::attach);
        for backend in 0..3_000 {
            health[1].report(
                format!("web-{backend}"),
                Health::unhealthy("connection refused"),
            )?;
            health[2].report(format!("web-{backend}"), Health::healthy())?;
            if backend % 100 == 0 {
                sleep(Duration::from_millis(50)).await;
            }
        }
        fleet
            .until("all known", |_| health[0].all().len() == 3_000)
            .await;
        let mut changes = health[0].changes();
        fleet.crash(2);
        fleet
            .until("all are out", |_| {
                (0..3_000).all(|backend| !health[0].is_usable(format!("web-{backend}")))
            })
            .await;
        let mut heard = 0;
        while let Some(Some(change)) =
            futures_util::FutureExt::now_or_never(futures_util::StreamExt::next(&mut changes))
        {
            assert!(!matches!(change, Change::Lagged { .. }), "after {heard}");
            heard += 1;
        }
        assert!(heard >= 3_000);
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_goes_on_where_its_packets_come_though_nobody_knows_yet_who_is_dead()
    -> Result<(), Error> {
        let mut fleet = TestCluster::start(3).await?;
        let flows = attached(&fleet, Conntrack::attach);
        (0..100).for_each(|number| _ = flows[2].insert(client(number), Flow::new(None)));
        fleet
            .until("all know", |_| flows[0].all().len() == 100)
            .await;
        fleet.crash(1);
        fleet.crash(2);
        let dead = fleet[2].node_id();
        fleet
            .until("suspected", |nodes| nodes[0].is_suspected(&dead))
            .await;
        assert!((0..100).all(|number| flows[0].seen(&client(number), 1, 1_000)));
        assert_eq!(flows[0].stats().own, 100);
        Ok(())
    }
}
