//! Stale reports and claims must not count again, and late joiners must see the same as the other
//! nodes.

use futures_util::{FutureExt as _, StreamExt as _};
use phalanx::{
    Error,
    lb::{
        Change, Counters, Fleet,
        circuit::CircuitBreakers,
        conntrack::{Conntrack, Flow},
        drain::{DrainState, Drains},
        health::{Health, HealthTable},
    },
    testing::TestCluster,
};
use tokio::time::sleep;

use super::{attached, check, client, order, secs};

#[tokio::test(start_paused = true)]
async fn a_report_from_before_a_long_stop_does_not_revive_a_dead_backend() -> Result<(), Error> {
    let fleet = TestCluster::start(2).await?;
    let health = attached(&fleet, HealthTable::attach);
    check(&[&health[0], &health[1]], "web-1", &Health::healthy(), 2).await;
    health[1].report("web-2", Health::healthy())?;
    fleet[1].stop().await?;
    check(
        &[&health[0]],
        "web-1",
        &Health::unhealthy("connection refused"),
        3,
    )
    .await;
    health[1].report("web-2", Health::healthy())?;
    fleet[1].start().await?;
    fleet[1].wait_synced(secs(10)).await?;
    sleep(secs(1)).await;
    assert!(health.iter().all(|table| !table.is_usable("web-1")));
    assert!(
        health[1].reported("web-2").is_some(),
        "checked during the stop"
    );
    check(&[&health[0], &health[1]], "web-1", &Health::healthy(), 1).await;
    assert!(health.iter().all(|table| table.is_usable("web-1")));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_balancer_that_is_back_only_for_a_moment_does_not_revive_a_dead_backend()
-> Result<(), Error> {
    let fleet = TestCluster::start(2).await?;
    let health = attached(&fleet, HealthTable::attach);
    check(&[&health[0], &health[1]], "web-1", &Health::healthy(), 2).await;
    fleet[1].stop().await?;
    check(
        &[&health[0]],
        "web-1",
        &Health::unhealthy("connection refused"),
        2,
    )
    .await;
    fleet[1].start().await?;
    fleet[1].wait_synced(secs(10)).await?;
    sleep(secs(1)).await;
    fleet[1].stop().await?;
    sleep(secs(1)).await;
    assert!(
        !health[0].is_usable("web-1"),
        "{:?}",
        health[0].status("web-1")
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_checker_that_reports_only_changes_outvotes_one_that_is_gone() -> Result<(), Error> {
    let fleet = TestCluster::start(2).await?;
    let health = attached(&fleet, HealthTable::attach);
    check(
        &[&health[0]],
        "web-1",
        &Health::unhealthy("connection refused"),
        1,
    )
    .await;
    check(&[&health[1]], "web-1", &Health::healthy(), 1).await;
    fleet[1].stop().await?;
    for _ in 0..2 {
        sleep(secs(5)).await;
        assert!(health[0].is_usable("web-1") && health[0].should_check("web-1"));
    }
    assert!(
        !health[0].is_usable("web-1"),
        "{:?}",
        health[0].status("web-1")
    );
    Ok(())
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn connections_that_ended_after_a_takeover_stay_ended() -> Result<(), Error> {
        let mut fleet = TestCluster::start(3).await?;
        let flows = attached(&fleet, Conntrack::attach);
        (0..20).for_each(|number| _ = flows[2].insert(client(number), Flow::new(None)));
        fleet
            .until("all know", |_| {
                flows.iter().all(|table| table.all().len() == 20)
            })
            .await;
        fleet.crash(2);
        fleet
            .until("taken over", |_| {
                flows[0].stats().own + flows[1].stats().own == 20
            })
            .await;
        sleep(secs(5)).await;
        assert!(
            (0..20)
                .all(|number| flows[0].remove(&client(number)) || flows[1].remove(&client(number)))
        );
        for round in 0..30 {
            sleep(secs(10)).await;
            assert_eq!(
                (flows[0].all().len(), flows[1].all().len()),
                (0, 0),
                "round {round}"
            );
        }
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_joiner_sees_the_open_circuit_of_a_node_that_is_gone() -> Result<(), Error> {
        for dies in [false, true] {
            let mut fleet = TestCluster::start(4).await?;
            fleet.crash(3);
            let circuits = attached(&fleet, CircuitBreakers::attach);
            circuits[2].open("web-1", 0.9, secs(900))?;
            sleep(secs(30)).await;
            if dies {
                fleet.crash(2);
            } else {
                fleet[2].stop().await?;
            }
            sleep(secs(600)).await;
            fleet.restart(3).await?;
            fleet[3].wait_synced(secs(10)).await?;
            assert_eq!(
                [0, 3].map(|at| circuits[at].may_pass("web-1")),
                [false; 2],
                "dies: {dies}"
            );
            sleep(secs(272)).await;
            assert_eq!(
                [0, 3].map(|at| circuits[at].may_pass("web-1")),
                [true; 2],
                "dies: {dies}"
            );
        }
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_restarted_node_sees_a_lost_balancer_as_the_others_do() -> Result<(), Error> {
        for gone_for in [20, 600] {
            let mut fleet = TestCluster::start(4).await?;
            let (drains, health) = (
                attached(&fleet, Drains::attach),
                attached(&fleet, HealthTable::attach),
            );
            let counters = attached(&fleet, Counters::attach);
            drains[0].start("web-1", order())?;
            health[2].report("web-2", Health::unhealthy("connection refused"))?;
            counters[2].set("connections", 100)?;
            sleep(secs(1)).await;
            [0, 1, 3]
                .into_iter()
                .try_for_each(|at| drains[at].complete("web-1"))?;
            fleet.crash(2);
            sleep(secs(gone_for)).await;
            fleet[3].stop().await?;
            fleet[3].start().await?;
            fleet[3].wait_synced(secs(10)).await?;
            sleep(secs(1)).await;
            for at in [0, 3] {
                let seen = (
                    drains[at].status("web-1").state,
                    health[at].is_usable("web-2"),
                );
                let expected = (DrainState::Draining, gone_for > 60);
                assert_eq!(seen, expected, "n{at} after {gone_for} s");
                assert_eq!(counters[at].sum("connections"), 0);
            }

            fleet[0].forget(&fleet[2].node_id())?;
            let is_drained = |at: usize| drains[at].status("web-1").state == DrainState::Drained;
            fleet
                .until("drained", |_| is_drained(0) && is_drained(3))
                .await;
        }
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_fleets_subscriber_misses_none_of_2000_simultaneous_changes() -> Result<(), Error> {
        let nodes = TestCluster::start(1).await?;
        let fleet = Fleet::attach(&nodes[0])?;
        let mut changes = fleet.changes();
        for backend in 0..2_000 {
            fleet
                .health()
                .report(format!("web-{backend}"), Health::unhealthy("no route"))?;
        }
        let changes =
            std::iter::from_fn(|| tokio::task::unconstrained(changes.next()).now_or_never()?);
        assert_eq!(
            changes
                .filter(|change| matches!(change, Change::Changed { .. }))
                .count(),
            2_000
        );
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_report_from_before_a_partition_does_not_outvote_the_only_other_checker()
    -> Result<(), Error> {
        let fleet = TestCluster::start(3).await?;
        let health = attached(&fleet, HealthTable::attach);
        check(&[&health[0], &health[1]], "web-1", &Health::healthy(), 5).await;
        fleet.partition(&[&[0, 2], &[1]]);
        check(
            &[&health[0]],
            "web-1",
            &Health::unhealthy("connection refused"),
            4,
        )
        .await;
        fleet.heal();
        for _ in 0..300 {
            assert!(
                !health[0].is_usable("web-1"),
                "{:?}",
                health[0].status("web-1")
            );
            sleep(secs(1) / 10).await;
        }
        Ok(())
    }
}
