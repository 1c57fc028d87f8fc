//! Two spokes that reach a hub, and not each other.

use std::time::Duration;

use phalanx::{
    Cluster,
    lb::limits::{Limits, Rate},
};

use super::{
    faults::DETECTION,
    fleet::{Balancers, pause},
};

const QUOTA: Rate = Rate::per_day(20);

/// Starts the spokes `[0, 2]` and `[1, 3]`, and a hub of two nodes without `Limits`.
async fn start() -> (Balancers, [Cluster; 2]) {
    let fleet = Balancers::in_zones(4, 2).await;
    let hub = [4, 5].map(|place| fleet.newcomer(place, &format!("n{place}"), Some("hub".into())));
    for node in &hub {
        node.start().await.unwrap();
        node.wait_synced(Duration::from_secs(60)).await.unwrap();
    }
    // No packet between the spokes arrives within the test. The hub's nodes are not the
    // `TestCluster`'s, and have no delay.
    fleet
        .network
        .delay(&[&[0, 2], &[1, 3]], Duration::from_hours(24));
    let indirect = |node: &Cluster| {
        node.all_nodes()
            .values()
            .filter(|peer| peer.reached_through.is_some())
            .count()
    };
    fleet
        .network
        .until("the hub relays", |nodes| {
            nodes.iter().all(|node| indirect(node) == 2)
        })
        .await;
    (fleet, hub)
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_restart_of_the_only_node_that_reaches_all_refills_no_quota() {
        let mut fleet = Balancers::start(3).await;
        fleet.add(3, "hub").await;
        fleet
            .network
            .delay(&[&[0, 1], &[2]], Duration::from_hours(24));
        let is_indirect = |node: &Cluster| {
            node.all_nodes()
                .values()
                .any(|peer| peer.reached_through.is_some())
        };
        fleet
            .network
            .until("the hub relays", |nodes| nodes.iter().all(is_indirect))
            .await;
        pause(10_000).await;
        for client in 0..12 {
            for _ in 0..8 {
                assert!(
                    fleet
                        .ask(3, &format!("client-{client}"), QUOTA)
                        .await
                        .is_allowed()
                );
            }
        }
        fleet.stop(3).await;
        fleet.add(3, "hub").await;
        pause(10_000).await;
        assert_eq!(fleet.clients(20, 1, QUOTA).await, [12; 12]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_keeper_that_cannot_reach_its_deputy_copies_to_a_node_that_it_can() {
        let (mut fleet, _hub) = start().await;
        pause(5_000).await;
        assert_eq!(fleet.clients(8, 2, QUOTA).await, [8; 12]);
        fleet.kill(2);
        pause(DETECTION).await;
        assert_eq!(fleet.clients(20, 0, QUOTA).await, [12; 12]);
    }

    #[tokio::test(start_paused = true)]
    async fn spokes_keep_one_limit_if_the_hub_serves_limits_and_a_strict_one_in_any_case() {
        let (fleet, hub) = start().await;
        pause(5_000).await;
        assert_eq!(
            fleet.clients(60, 1, QUOTA).await,
            [40; 12],
            "each spoke allows a fair limit"
        );
        let strict = fleet.clients(60, 1, QUOTA.strict()).await;
        assert!(
            strict.iter().all(|passed| (10..=20).contains(passed)),
            "{strict:?}"
        );

        let _keepers = hub.each_ref().map(|node| Limits::attach(node).unwrap());
        pause(10_000).await;
        for rate in [Rate::per_day(21), Rate::per_day(21).strict()] {
            assert_eq!(fleet.clients(60, 1, rate).await, [21; 12], "{rate}");
        }
        for (before, after) in strict
            .iter()
            .zip(fleet.clients(60, 1, QUOTA.strict()).await)
        {
            assert!(
                before + after <= 20,
                "the hub has taken over what the spokes used: {before} + {after}"
            );
        }
    }
}
