//! Tests the floor of a `Fleet`, and that one checker with a broken route never decides alone.

use phalanx::{
    Error,
    lb::{
        Fleet, FleetRules, MinReady,
        drain::DrainState,
        health::{Health, HealthTable},
    },
    testing::TestCluster,
};
use tokio::time::sleep;

use super::{attached, order, secs};

const WEB: [&str; 4] = ["web-1", "web-2", "web-3", "web-4"];

fn with_floor(nodes: &TestCluster) -> Vec<Fleet> {
    let mut rules = FleetRules::default();
    rules.min_ready.health = MinReady::percent(50);
    rules.min_ready.orders = MinReady::percent(50);
    let fleets = attached(nodes, |node| Fleet::attach_with(node, rules.clone()));
    for fleet in &fleets {
        fleet.set_pools([("web", WEB)]);
    }
    fleets
}

/// Lets each node check the backends whose turn it is.
async fn check<'a>(
    tables: impl Iterator<Item = (usize, &'a HealthTable)>,
    names: &[&str],
    passes: impl Fn(usize, &str) -> bool,
) {
    for (at, table) in tables {
        for name in names.iter().filter(|name| table.should_check(name)) {
            let health = if passes(at, name) {
                Health::healthy()
            } else {
                Health::unhealthy("no route")
            };
            table.report_after(name, health, 2, 3).unwrap();
        }
    }
    sleep(secs(1)).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_checks_a_pool_itself_once_the_verdicts_leave_too_little() -> Result<(), Error> {
    let nodes = TestCluster::start(6).await?;
    let fleets = with_floor(&nodes);
    // Only the last node has a route, and it finds that web-1 is really dead.
    for _ in 0..8 {
        check(
            fleets.iter().map(Fleet::health).enumerate(),
            &WEB,
            |at, name| at == 5 && name != "web-1",
        )
        .await;
    }
    assert_eq!(
        WEB.map(|name| fleets[5].takes_requests(name)),
        [false, true, true, true]
    );
    assert!(
        WEB.iter().all(|name| fleets[0].takes_requests(name)),
        "its own results leave nothing"
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn reports_on_different_services_of_one_name_give_no_verdict() -> Result<(), Error> {
    let nodes = TestCluster::start(2).await?;
    let tables = attached(&nodes, HealthTable::attach);
    for (table, last) in tables.iter().zip([1, 2]) {
        let mut health = Health::unhealthy("connection refused");
        health.pool = Some("web".into());
        health.address = Some(([10, 0, 0, last], 80).into());
        table.report("srv1", health)?;
    }
    nodes
        .until("both have arrived", |_| {
            tables[0].status("srv1").opinions.len() == 2
        })
        .await;
    assert!(tables[0].is_usable("srv1"));
    Ok(())
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_checker_with_a_broken_route_does_not_decide_alone_when_its_partner_stops()
    -> Result<(), Error> {
        let nodes = TestCluster::start(3).await?;
        let tables = attached(&nodes, HealthTable::attach);
        let names: Vec<_> = (0..24).map(|number| format!("web-{number}")).collect();
        let names: Vec<_> = names.iter().map(String::as_str).collect();
        for round in 0..8 {
            check(tables.iter().enumerate(), &names, |at, _| {
                at != 0 || round < 2
            })
            .await;
        }
        nodes[1].stop().await?;
        for _ in 0..80 {
            // The broken checker is first, so that the third node cannot have taken over yet.
            for at in [0, 2] {
                assert!(
                    names
                        .iter()
                        .all(|name| tables[0].is_usable(name) && tables[2].is_usable(name))
                );
                check([(at, &tables[at])].into_iter(), &names, |at, _| at != 0).await;
            }
        }
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_held_drain_names_its_holder_and_ends_once_there_is_room() -> Result<(), Error> {
        let nodes = TestCluster::start(2).await?;
        let fleets = with_floor(&nodes);
        drop(fleets[1].opened("web-1")); // a program that counts its requests
        for name in &WEB[..2] {
            fleets[0].drains().start(name, order())?;
            fleets[0].drains().wait_drained(name, secs(10)).await?;
        }
        let changes = std::sync::Arc::new(std::sync::Mutex::new(Vec::new()));
        let seen = std::sync::Arc::clone(&changes);
        fleets[0]
            .drains()
            .on_change(move |change| seen.lock().unwrap().push(format!("{change:?}")));
        fleets[0].drains().start("web-3", order())?;
        let late = fleets[0]
            .drains()
            .wait_drained("web-3", secs(120))
            .await
            .unwrap_err()
            .to_string();
        assert!(
            late.contains("pool web is at its floor") && fleets[1].takes_requests("web-3"),
            "{late}"
        );
        assert!(
            changes
                .lock()
                .unwrap()
                .iter()
                .all(|change| !change.contains("done: true")),
            "not even for a moment"
        );
        fleets[1].drains().cancel("web-1")?;
        assert_eq!(
            fleets[0]
                .drains()
                .wait_drained("web-3", secs(10))
                .await?
                .state,
            DrainState::Drained
        );
        Ok(())
    }
}
