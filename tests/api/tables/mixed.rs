//! Several troubles at once: zones and lists that differ, rules that need two, deaths and cuts
//! longer than a minute.

use phalanx::{
    Error, NodeId,
    lb::{
        Counters,
        circuit::{CircuitBreakers, CircuitState},
        conntrack::{Conntrack, Flow},
        drain::{DrainState, Drains},
        health::{Health, HealthRule, HealthRules, HealthStatus, HealthTable},
    },
    testing::TestCluster,
};
use tokio::time::sleep;

use super::{attached, check, client, order, secs};

#[tokio::test(start_paused = true)]
async fn a_balancer_that_restarts_in_place_is_waited_for_with_the_connections_that_it_still_has()
-> Result<(), Error> {
    let fleet = TestCluster::start(3).await?;
    let drains = attached(&fleet, Drains::attach);
    drains[0].start("web-1", order())?;
    fleet
        .until("all drain", |_| {
            drains.iter().all(|table| !table.is_active("web-1"))
        })
        .await;
    drains[1].progress("web-1", 5)?;
    drains[0].complete("web-1")?;
    drains[2].complete("web-1")?;
    fleet
        .until("known", |_| drains[0].status("web-1").open == 5)
        .await;
    fleet[1].stop().await?;
    sleep(secs(1)).await;
    fleet[1].start().await?;
    fleet[1].wait_synced(secs(10)).await?;
    sleep(secs(1)).await;
    assert_eq!(
        (
            drains[0].status("web-1").state,
            drains[0].status("web-1").open
        ),
        (DrainState::Draining, 5)
    );
    drains[1].complete("web-1")?;
    drains[0].wait_drained("web-1", secs(5)).await?;
    Ok(())
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_dead_backend_stays_out_whatever_the_rule_when_a_checker_is_away_for_long()
    -> Result<(), Error> {
        for rule in [
            HealthRule::Majority,
            HealthRule::AtLeast(2),
            HealthRule::Fraction(0.5),
            HealthRule::Latest,
        ] {
            let fleet = TestCluster::start(4).await?;
            let mut rules = HealthRules::default();
            rules.rule = rule.clone();
            let health = attached(&fleet, |node| HealthTable::attach_with(node, rules.clone()));
            let all: Vec<_> = health.iter().collect();
            check(&all, "web-1", &Health::healthy(), 3).await;
            let away = (0..4)
                .find(|at| {
                    health[*at]
                        .checkers("web-1")
                        .contains(&fleet[*at].node_id())
                })
                .unwrap();
            let others: Vec<usize> = (0..4).filter(|at| *at != away).collect();
            let rest: Vec<_> = others.iter().map(|at| &health[*at]).collect();
            fleet.partition(&[&[away], &others]);
            let down = Health::unhealthy("connection refused");
            check(&rest, "web-1", &down, 5).await;
            for round in 0..30 {
                if round == 18 {
                    fleet.heal(); // after 115 s
                }
                check(&rest, "web-1", &down, 1).await;
                assert!(
                    rest.iter().all(|table| !table.is_usable("web-1")),
                    "{rule:?}, round {round}"
                );
            }
            check(&all, "web-1", &Health::healthy(), 5).await;
            assert!(
                all.iter()
                    .all(|table| table.status("web-1").status == HealthStatus::Healthy),
                "{rule:?}"
            );
        }
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_dead_backend_stays_out_while_both_its_checkers_restart_one_after_the_other()
    -> Result<(), Error> {
        for rule in [HealthRule::Majority, HealthRule::AtLeast(2)] {
            let mut fleet = TestCluster::start(4).await?;
            let mut rules = HealthRules::default();
            rules.rule = rule;
            let attach = |node: &phalanx::Cluster| HealthTable::attach_with(node, rules.clone());
            let mut health = attached(&fleet, attach);
            let down = Health::unhealthy("no answer within 3 s");
            check(&health.iter().collect::<Vec<_>>(), "web-1", &down, 3).await;
            let checkers: Vec<usize> = (0..4)
                .filter(|at| {
                    health[*at]
                        .checkers("web-1")
                        .contains(&fleet[*at].node_id())
                })
                .collect();
            for at in checkers {
                fleet.crash(at);
                sleep(secs(2)).await;
                drop(health.remove(at)); // the process is new
                health.insert(at, attach(&fleet[at])?);
                fleet.restart(at).await?;
                fleet[at].wait_synced(secs(20)).await?;
                for _ in 0..8 {
                    assert!(
                        health.iter().all(|table| !table.is_usable("web-1")),
                        "n{at} was restarted"
                    );
                    sleep(secs(1)).await;
                }
            }
            check(&health.iter().collect::<Vec<_>>(), "web-1", &down, 20).await;
            assert!(health.iter().all(|table| !table.is_usable("web-1")));
            check(
                &health.iter().collect::<Vec<_>>(),
                "web-1",
                &Health::healthy(),
                4,
            )
            .await;
            assert!(health.iter().all(|table| table.is_usable("web-1")));
        }
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn somebody_tries_a_half_open_circuit_though_who_half_opened_it_restarts()
    -> Result<(), Error> {
        for dies in [false, true] {
            let mut fleet = TestCluster::start(3).await?;
            let mut circuits = attached(&fleet, CircuitBreakers::attach);
            circuits[1].half_open("web-1")?;
            let passing = |circuits: &[CircuitBreakers]| {
                (0..3)
                    .filter(|at| circuits[*at].may_pass("web-1"))
                    .collect::<Vec<_>>()
            };
            fleet.until("known", |_| passing(&circuits) == [1]).await;
            if dies {
                fleet.crash(1);
                drop(circuits.remove(1)); // the process is new
                circuits.insert(1, CircuitBreakers::attach(&fleet[1])?);
                fleet.restart(1).await?;
            } else {
                fleet[1].stop().await?;
                sleep(secs(1)).await;
                let others: Vec<_> = passing(&circuits)
                    .into_iter()
                    .filter(|at| *at != 1)
                    .collect();
                assert_eq!(others.len(), 1, "one of the others tries");
                fleet[1].start().await?;
            }
            fleet[1].wait_synced(secs(10)).await?;
            sleep(secs(1)).await;
            let tries = passing(&circuits);
            assert_eq!(
                (tries.len(), circuits[0].state("web-1")),
                (1, CircuitState::HalfOpen)
            );
            assert!(circuits[tries[0]].recovered("web-1"));
            fleet
                .until("closed", |_| passing(&circuits).len() == 3)
                .await;
            sleep(secs(100)).await;
            assert_eq!(passing(&circuits).len(), 3, "and stays closed");
        }
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_balancer_that_comes_back_after_minutes_is_counted_again() -> Result<(), Error> {
        let fleet = TestCluster::start(4).await?;
        let (drains, counters) = (
            attached(&fleet, Drains::attach),
            attached(&fleet, Counters::attach),
        );
        for (at, table) in counters.iter().enumerate() {
            table.set("connections", if at == 3 { 1_000 } else { 1 })?;
        }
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
        drains[..3]
            .iter()
            .try_for_each(|table| table.complete("web-1"))?;
        fleet.partition(&[&[0, 1, 2], &[3]]);
        sleep(secs(150)).await;
        assert_eq!(
            (
                drains[0].status("web-1").state,
                counters[0].sum("connections")
            ),
            (DrainState::Draining, 3)
        );
        fleet.heal();
        sleep(secs(60)).await;
        assert_eq!(
            (
                drains[0].status("web-1").state,
                drains[0].status("web-1").open
            ),
            (DrainState::Draining, 5)
        );
        assert!(
            counters
                .iter()
                .all(|table| table.sum("connections") == 1_003)
        );
        drains[3].complete("web-1")?;
        drains[0].wait_drained("web-1", secs(5)).await?;
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_of_three_balancers_goes_on_with_all_connections_when_two_die_within_seconds()
    -> Result<(), Error> {
        for apart in [0, 4, 9, 15] {
            let mut fleet = TestCluster::start(3).await?;
            let flows = attached(&fleet, Conntrack::attach);
            (0..50).for_each(|number| _ = flows[1].insert(client(number), Flow::new(None)));
            (50..100).for_each(|number| _ = flows[2].insert(client(number), Flow::new(None)));
            fleet
                .until("all know", |_| flows[0].all().len() == 100)
                .await;
            fleet.crash(1);
            // Whose balancer is dead, the network sends to the others after three seconds.
            let forward = |to: usize, numbers: std::ops::Range<u16>| {
                for number in numbers {
                    if !flows[to].seen(&client(number), 1, 1_000) {
                        flows[to].insert(client(number), Flow::new(None));
                    }
                }
            };
            for second in 0..apart {
                forward(2, 50..100);
                if second >= 3 {
                    forward(0, 0..50);
                }
                sleep(secs(1)).await;
            }
            fleet.crash(2);
            sleep(secs(3)).await;
            forward(0, 0..100);
            assert_eq!(flows[0].stats().own, 100, "{apart} s apart");
            for second in 0..180 {
                forward(0, 0..100);
                sleep(secs(1)).await;
                assert_eq!(
                    flows[0].stats().own,
                    100,
                    "{apart} s apart, {second} s later"
                );
            }
            let view = flows[0].lookup(&client(70)).unwrap();
            assert!(view.is_own && !view.is_orphaned);
        }
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_drain_goes_on_without_a_dead_balancer_once_it_is_forgotten() -> Result<(), Error> {
        let mut fleet = TestCluster::start(4).await?;
        let drains = attached(&fleet, Drains::attach);
        drains[3].start("web-1", order())?; // the order was given through the one that dies
        fleet
            .until("all drain", |_| {
                drains.iter().all(|table| !table.is_active("web-1"))
            })
            .await;
        drains[3].progress("web-1", 5)?;
        drains[1].progress("web-1", 2)?;
        drains[0].complete("web-1")?;
        drains[2].complete("web-1")?;
        fleet
            .until("known", |_| drains[0].status("web-1").open == 7)
            .await;
        let dead = fleet[3].node_id();
        fleet.crash(3);
        fleet
            .until("dead", |nodes| {
                nodes[..3].iter().all(|node| node.is_dead(&dead))
            })
            .await;
        let waits_for = || {
            drains[0]
                .status("web-1")
                .waiting_for
                .into_iter()
                .collect::<Vec<_>>()
        };
        assert_eq!(waits_for(), [NodeId::new("n1")?, dead.clone()]);
        fleet[2].forget(&dead)?;
        fleet
            .until("it is not waited for", |_| {
                waits_for() == [NodeId::new("n1").unwrap()]
            })
            .await;
        sleep(secs(120)).await;
        assert_eq!(
            (
                drains[2].status("web-1").state,
                drains[2].is_active("web-1")
            ),
            (DrainState::Draining, false)
        );
        drains[1].complete("web-1")?;
        drains[0].wait_drained("web-1", secs(5)).await?;
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn each_zone_judges_a_backend_that_only_some_of_its_balancers_have() -> Result<(), Error>
    {
        let fleet = TestCluster::start_with(5, |at, mut config| {
            config.zone = Some(if at < 3 { "a" } else { "b" }.into());
            config
        })
        .await?;
        let health = attached(&fleet, HealthTable::attach);
        let names: Vec<_> = (0..60).map(|backend| format!("new-{backend}")).collect();
        for _ in 0..12 {
            for name in &names {
                // n2 of zone a finds them down, n4 of zone b up.
                for (at, found) in [(2, Health::unhealthy("no route")), (4, Health::healthy())] {
                    if health[at].should_check(name) {
                        health[at].report(name, found)?;
                    }
                }
            }
            sleep(secs(2)).await;
        }
        let usable =
            |table: &HealthTable| names.iter().filter(|name| table.is_usable(name)).count();
        assert_eq!(
            health.iter().map(usable).collect::<Vec<_>>(),
            [0, 0, 0, 60, 60]
        );
        Ok(())
    }
}
