//! A fleet without faults decides as one bucket would.

use std::time::Duration;

use futures_util::future::join_all;
use phalanx::lb::limits::{Charge, Concurrency, Decision, Limits, Rate};

use super::fleet::{Balancers, pause};

#[tokio::test(start_paused = true)]
async fn the_nodes_of_a_new_cluster_keep_one_fair_limit_before_they_are_synced() {
    let fleet = Balancers::unsynced(3).await;
    pause(1_500).await;
    assert_eq!(fleet.in_turn(15, 1, "ann", Rate::per_minute(5)).await, 5);
    assert!(
        !fleet.is_any_synced().await,
        "the requests came too late to show it"
    );
}

#[tokio::test(start_paused = true)]
async fn requests_that_wait_get_exactly_the_burst_wherever_they_arrive() {
    let fleet = Balancers::start(6).await;
    for rate in [Rate::per_second(10), Rate::per_minute(5), Rate::per_day(40)] {
        for (rate, stride) in [(rate, 0), (rate, 1), (rate.strict(), 0), (rate.strict(), 1)] {
            let passed = fleet
                .at_once(100, stride, &format!("stride {stride}"), rate)
                .await;
            assert_eq!(passed as u64, rate.burst_size(), "{rate}, stride {stride}");
        }
    }
    let wait = Duration::from_millis(250);
    let leases = join_all((0..6).map(|turn| {
        fleet
            .at(turn)
            .acquire_within("ann", Concurrency::new(2), wait)
    }))
    .await;
    assert_eq!(leases.iter().flatten().count(), 2);
}

#[tokio::test(start_paused = true)]
async fn remaining_and_the_time_of_a_retry_are_those_of_the_fleet() {
    let (fleet, rate) = (Balancers::start(4).await, Rate::per_hour(100));
    // A fair check does not hear of the three requests since its node's last.
    for (rate, remaining) in [(rate.strict(), 40), (rate, 43)] {
        assert_eq!(fleet.in_turn(59, 1, "ann", rate).await, 59);
        assert_eq!(
            fleet.ask(3, "ann", rate).await,
            Decision::Allowed { remaining }
        );
    }
    assert_eq!(rate.time_to_fill(40), Duration::from_mins(36));
    let rate = Rate::per_minute(5).strict();
    assert_eq!(fleet.in_turn(5, 0, "ann", rate).await, 5);
    pause(3_000).await;
    for limits in fleet.all() {
        let Decision::Denied { retry_after } = limits.check("ann", rate) else {
            panic!("a sixth passed")
        };
        assert_eq!(retry_after.as_secs(), 8);
    }
}

#[tokio::test(start_paused = true)]
async fn a_refund_and_a_reset_reach_the_nodes_that_deny() {
    let (fleet, rate) = (Balancers::start(4).await, Rate::per_day(5));
    let charge = Charge::new("ann", rate);
    assert_eq!(fleet.in_turn(12, 1, "ann", rate).await, 5);
    fleet.at(1).refund("ann", rate, 4);
    pause(100).await;
    assert_eq!(
        fleet.in_turn(4, 1, "ann", rate).await + fleet.in_turn(8, 1, "ann", rate).await,
        4
    );
    let before = Limits::reset(&fleet.network[2], &charge).await.unwrap();
    assert_eq!((before.used, before.remaining), (5, 0));
    let elsewhere = Limits::usage(&fleet.network[3], &charge).await.unwrap();
    assert_eq!(elsewhere.keeper, before.keeper);
    pause(100).await;
    assert_eq!(fleet.in_turn(4, 1, "ann", rate).await, 4);
    assert_eq!(
        Limits::usage(&fleet.network[0], &charge)
            .await
            .unwrap()
            .remaining,
        1
    );
}

#[tokio::test(start_paused = true)]
async fn a_denied_request_is_charged_to_no_bucket_and_a_changed_limit_keeps_its_use() {
    let (fleet, wait) = (Balancers::start(3).await, Duration::from_millis(50));
    let site = |count| Charge::new("site", Rate::per_hour(count)).keeping_use();
    let charges = [site(10), Charge::new("ann", Rate::per_hour(2))];
    for turn in 0..12 {
        let decisions = fleet.at(turn).check_all(&charges, wait).await;
        assert_eq!(decisions.iter().all(Decision::is_allowed), turn < 2);
        pause(20).await;
    }
    assert_eq!(
        fleet.at(0).check_all(&[site(10)], wait).await,
        [Decision::Allowed { remaining: 7 }]
    );
    assert_eq!(
        fleet.at(1).check_all(&[site(20)], wait).await,
        [Decision::Allowed { remaining: 16 }]
    );
    assert_eq!(
        fleet.ask(2, "site", Rate::per_hour(20)).await,
        Decision::Allowed { remaining: 15 }
    );
}

#[tokio::test(start_paused = true)]
async fn a_request_that_cannot_wait_passes_and_is_repaid_if_fair_and_passes_at_its_retry_if_strict()
{
    let mut fleet = Balancers::in_zones(3, 3).await;
    fleet.wait = Some(Duration::from_millis(15));
    let rate = Rate::per_minute(5);
    assert_eq!(fleet.at_once(60, 1, "eve", rate).await, 15);
    pause(500).await;
    assert_eq!(
        Limits::usage(&fleet.network[0], &Charge::new("eve", rate))
            .await
            .unwrap()
            .used,
        15
    );
    assert_eq!(fleet.at_once(60, 1, "eve", rate).await, 0);
    let far = fleet.keeper("ann", rate).await + 1;
    assert!(!fleet.ask(far, "ann", rate.strict()).await.is_allowed());
    pause(1_000).await;
    assert_eq!(
        fleet.ask(far, "ann", rate.strict()).await,
        Decision::Allowed { remaining: 4 }
    );
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn many_modest_clients_of_one_limit_cost_a_client_of_another_no_request() {
        let fleet = Balancers::start(4).await;
        for client in 0..18_000 {
            let (limits, key) = (fleet.at(client), format!("client-{client}"));
            assert!((0..12).all(|_| limits.check(&key, Rate::per_hour(100)).is_allowed()));
            if client % 200 == 199 {
                pause(100).await;
            }
        }
        assert_eq!(fleet.in_turn(8, 0, "ann", Rate::per_minute(5)).await, 5);
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_that_does_not_wait_gets_a_fast_limit_to_within_five_percent() {
        for zones in [1, 3] {
            let (fleet, rate, mut passed) = (
                Balancers::in_zones(3, zones).await,
                Rate::per_second(1_000).burst(100),
                0,
            );
            for millisecond in 0..5_000 {
                let nodes = [0, 0, 0, millisecond];
                let allowed = nodes
                    .iter()
                    .filter(|node| fleet.at(**node).check("eve", rate).is_allowed())
                    .count();
                passed += if millisecond < 1_000 { 0 } else { allowed };
                tokio::time::advance(Duration::from_millis(1)).await;
                for _ in 0..10 {
                    tokio::task::yield_now().await;
                }
            }
            assert!(
                (3_800..=4_200).contains(&passed),
                "{passed} of 4,000 in {zones} zones"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_costs_two_messages_and_a_repeated_denial_none() {
        let (fleet, rate) = (Balancers::start(6).await, Rate::per_minute(5));
        assert_eq!(fleet.in_turn(4, 1, "ann", rate).await, 4);
        assert!(fleet.messages() <= 8, "{}", fleet.messages());
        assert_eq!(fleet.in_turn(7, 1, "ann", rate).await, 1);
        let before = fleet.messages();
        assert_eq!(fleet.in_turn(60, 1, "ann", rate).await, 0);
        assert_eq!(fleet.messages(), before);
    }
}
