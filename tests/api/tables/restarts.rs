//! A restart of one balancer changes nothing of what all know.

use std::time::Duration;

use phalanx::{
    Error,
    lb::{
        Counters,
        circuit::{CircuitBreakers, CircuitState},
        drain::Drains,
        health::{Health, HealthRule, HealthRules, HealthStatus, HealthTable},
    },
    testing::TestCluster,
};
use tokio::time::sleep;

use super::{attached, check, order, secs};

#[tokio::test(start_paused = true)]
async fn a_balancer_is_synced_once_its_tables_are() -> Result<(), Error> {
    let mut fleet = TestCluster::start(2).await?;
    let (drains, health) = (Drains::attach(&fleet[0])?, HealthTable::attach(&fleet[0])?);
    for backend in 0..1_000 {
        health.report(
            format!("web-{backend}"),
            Health::unhealthy("connection refused"),
        )?;
    }
    drains.start("web-1", order())?;
    for _ in 0..5 {
        fleet.crash(1);
        let (drains, health) = (Drains::attach(&fleet[1])?, HealthTable::attach(&fleet[1])?);
        fleet.restart(1).await?;
        fleet[1].wait_synced(secs(10)).await?;
        let in_use = (0..1_000)
            .filter(|backend| health.is_usable(format!("web-{backend}")))
            .count();
        assert_eq!((in_use, drains.is_active("web-1")), (0, false));
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_dead_backend_stays_out_of_use_during_a_rolling_restart() -> Result<(), Error> {
    let seeds = vec!["10.0.0.1:7946".to_owned(), "10.0.0.2:7946".to_owned()];
    let fleet = TestCluster::start_with(2, |_, mut config| {
        config.seeds.clone_from(&seeds);
        config
    })
    .await?;
    let mut health: Vec<_> = attached(&fleet, HealthTable::attach)
        .into_iter()
        .map(Some)
        .collect();
    for table in health.iter().flatten() {
        table.report("web-1", Health::unhealthy("no answer within 3 s"))?;
    }
    fleet
        .until("all know", |_| {
            health
                .iter()
                .flatten()
                .all(|table| !table.is_usable("web-1"))
        })
        .await;
    for at in 0..2 {
        fleet[at].stop().await?;
        health[at] = None; // the process is new
        sleep(Duration::from_millis(200)).await;
        health[at] = Some(HealthTable::attach(&fleet[at])?);
        fleet[at].start().await?;
        fleet[at].wait_synced(secs(10)).await?;
        assert!(
            health
                .iter()
                .flatten()
                .all(|table| !table.is_usable("web-1")),
            "n{at} is back"
        );
    }
    Ok(())
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn tables_keep_their_view_while_the_node_restarts_in_place() -> Result<(), Error> {
        let fleet = TestCluster::start(3).await?;
        let (drains, health) = (
            attached(&fleet, Drains::attach),
            attached(&fleet, HealthTable::attach),
        );
        let (circuits, counters) = (
            attached(&fleet, CircuitBreakers::attach),
            attached(&fleet, Counters::attach),
        );
        drains[0].start("web-1", order())?;
        health[0].report("web-2", Health::unhealthy("connection refused"))?;
        circuits[0].open("web-3", 0.9, secs(30))?;
        counters[0].set("connections", 400)?;
        let known = || {
            let is_open = circuits[2].state("web-3") == CircuitState::Open;
            (
                drains[2].is_active("web-1"),
                health[2].is_usable("web-2"),
                is_open,
                counters[2].sum("connections"),
            )
        };
        let all = (false, false, true, 400);
        fleet.until("all is known", |_| known() == all).await;
        fleet[2].stop().await?;
        sleep(Duration::from_millis(5)).await;
        assert_eq!(known(), all, "stopped");
        fleet[2].start().await?;
        assert_eq!(known(), all, "started");
        fleet[2].wait_synced(secs(10)).await?;
        assert_eq!(known(), all, "synced");
        fleet[2].stop().await?;
        sleep(secs(3_600)).await;
        assert_eq!(
            known(),
            (false, false, false, 400),
            "an hour later a circuit's period is over"
        );
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_drain_ordered_through_a_balancer_that_has_just_started_waits_for_all()
    -> Result<(), Error> {
        let fleet = TestCluster::start(6).await?;
        let drains = attached(&fleet, Drains::attach);
        for _ in 0..3 {
            fleet[5].stop().await?;
            sleep(secs(2)).await;
            fleet[5].start().await?;
            drains[5].start("web-1", order())?;
            drains[5].complete("web-1")?;
            let drained = drains[5]
                .wait_drained("web-1", Duration::from_millis(200))
                .await;
            assert!(
                drained.is_err(),
                "nobody else has said that it is done: {drained:?}"
            );
            drains[5].cancel("web-1")?;
            sleep(secs(2)).await;
        }
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_circuit_stays_open_for_its_period_whatever_becomes_of_who_opened_it()
    -> Result<(), Error> {
        for dies in [false, true] {
            let mut fleet = TestCluster::start(3).await?;
            let circuits = attached(&fleet, CircuitBreakers::attach);
            circuits[1].open("web-1", 0.9, secs(300))?;
            fleet
                .until("open", |_| circuits[0].state("web-1") == CircuitState::Open)
                .await;
            if dies {
                fleet.crash(1);
            } else {
                fleet[1].stop().await?;
            }
            sleep(secs(290)).await;
            assert_eq!(circuits[0].state("web-1"), CircuitState::Open);
            sleep(secs(11)).await;
            assert_eq!(circuits[0].state("web-1"), CircuitState::Closed);
        }
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_verdict_stands_until_the_next_checker_has_checked() -> Result<(), Error> {
        for (rule, checkers) in [(HealthRule::Majority, 1), (HealthRule::AtLeast(2), 2)] {
            let fleet = TestCluster::start(4).await?;
            let mut rules = HealthRules::default();
            rules.rule = rule;
            rules.checkers = checkers;
            let health = attached(&fleet, |node| HealthTable::attach_with(node, rules.clone()));
            let down = Health::unhealthy("no answer within 3 s");
            check(&health.iter().collect::<Vec<_>>(), "web-1", &down, 3).await;
            let gone = (0..4)
                .find(|at| {
                    health[*at]
                        .checkers("web-1")
                        .contains(&fleet[*at].node_id())
                })
                .unwrap();
            let rest: Vec<_> = (0..4)
                .filter(|at| *at != gone)
                .map(|at| &health[at])
                .collect();
            let is_in_use = || rest.iter().any(|table| table.is_usable("web-1"));
            fleet[gone].stop().await?;
            for _ in 0..50 {
                sleep(Duration::from_millis(500)).await;
                assert!(!is_in_use());
            }
            // It is up again, and the others find that out.
            check(&rest, "web-1", &Health::healthy(), 2).await;
            assert!(
                rest.iter()
                    .all(|table| table.status("web-1").status == HealthStatus::Healthy)
            );
        }
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_verdict_that_nobody_renews_ends_after_a_minute() -> Result<(), Error> {
        let fleet = TestCluster::start(3).await?;
        let health = attached(&fleet, HealthTable::attach);
        health[2].report("web-1", Health::unhealthy("connection refused"))?;
        fleet
            .until("all know", |_| !health[0].is_usable("web-1"))
            .await;
        fleet[2].stop().await?;
        sleep(secs(55)).await;
        assert!(!health[0].is_usable("web-1"));
        sleep(secs(10)).await;
        assert_eq!(health[0].status("web-1").status, HealthStatus::Unknown);
        Ok(())
    }
}
