//! Balancers that are not all alike: some have backends that others do not have, or cannot reach.

use phalanx::{
    Error,
    lb::{
        circuit::{CircuitBreakers, CircuitState},
        drain::{DrainState, Drains},
        health::{Health, HealthTable},
    },
    testing::TestCluster,
};
use tokio::time::sleep;

use super::{attached, order, secs};

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_backend_that_few_balancers_have_is_checked_by_them() -> Result<(), Error> {
        for have in 1..3 {
            let fleet = TestCluster::start(5).await?;
            let health = attached(&fleet, HealthTable::attach);
            let names: Vec<_> = (0..100).map(|backend| format!("new-{backend}")).collect();
            for _ in 0..10 {
                for (table, name) in health[..have]
                    .iter()
                    .flat_map(|table| names.iter().map(move |name| (table, name)))
                {
                    if table.should_check(name) {
                        table.report(name, Health::unhealthy("connection refused"))?;
                    }
                }
                sleep(secs(2)).await;
            }
            let in_use = names
                .iter()
                .filter(|name| health.iter().any(|table| table.is_usable(name)))
                .count();
            assert_eq!(in_use, 0, "{have} of 5 have them");
        }
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_drain_ends_though_some_balancers_do_not_have_the_backend() -> Result<(), Error> {
        let fleet = TestCluster::start(4).await?;
        let drains = attached(&fleet, Drains::attach);
        drains[0].start("new-1", order())?;
        fleet
            .until("all know", |_| {
                drains.iter().all(|table| !table.is_active("new-1"))
            })
            .await;
        // Two have it: one is done at once, the other has a connection for five minutes.
        drains[0].complete("new-1")?;
        drains[1].progress("new-1", 1)?;
        sleep(secs(300)).await;
        assert_eq!(drains[0].status("new-1").state, DrainState::Draining);
        drains[1].complete("new-1")?;
        drains[0].wait_drained("new-1", secs(5)).await?;
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_backend_that_a_balancer_has_no_more_is_left_to_the_others() -> Result<(), Error> {
        let fleet = TestCluster::start(3).await?;
        let health = attached(&fleet, HealthTable::attach);
        super::super::check(
            &health.iter().collect::<Vec<_>>(),
            "web-1",
            &Health::healthy(),
            3,
        )
        .await;
        // Those that checked it do not have it any more. Then it dies.
        let rest: Vec<_> = health
            .iter()
            .zip(fleet.iter())
            .filter(|(table, node)| !table.checkers("web-1").contains(&node.node_id()))
            .map(|(table, _)| table)
            .collect();
        assert_eq!(rest.len(), 1);
        super::super::check(&rest, "web-1", &Health::unhealthy("connection refused"), 20).await;
        assert!(!rest[0].is_usable("web-1"));
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn failed_checks_in_one_zone_do_not_affect_another() -> Result<(), Error> {
        let zone = |at: usize| if at < 2 { "a" } else { "b" };
        let fleet = TestCluster::start_with(4, |at, mut config| {
            config.zone = Some(zone(at).into());
            config
        })
        .await?;
        let (health, circuits) = (
            attached(&fleet, HealthTable::attach),
            attached(&fleet, CircuitBreakers::attach),
        );
        for _ in 0..3 {
            for backend in 0..200 {
                let name = format!("web-{backend}");
                for (at, table) in health
                    .iter()
                    .enumerate()
                    .filter(|(_, table)| table.should_check(&name))
                {
                    let found = if zone(at) == "a" {
                        Health::healthy()
                    } else {
                        Health::unhealthy("no route")
                    };
                    table.report(&name, found)?;
                }
            }
            sleep(secs(2)).await;
        }
        let usable = |at: usize| {
            (0..200)
                .filter(|backend| health[at].is_usable(format!("web-{backend}")))
                .count()
        };
        assert_eq!([0, 1, 2, 3].map(usable), [200, 200, 0, 0]);
        circuits[2].open("web-1", 1.0, secs(60))?;
        fleet
            .until("its zone knows", |_| {
                circuits[3].state("web-1") == CircuitState::Open
            })
            .await;
        sleep(secs(1)).await;
        assert!(
            circuits[..2]
                .iter()
                .all(|table| table.state("web-1") == CircuitState::Closed)
        );
        Ok(())
    }
}
