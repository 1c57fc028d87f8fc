//! While a keeper or its deputy is lost, a strict key gets half of what was left, and is charged
//! its true cost.

use futures_util::future::join_all;
use phalanx::lb::limits::{Charge, Limits, Rate};

use super::{
    faults::DETECTION,
    fleet::{Balancers, pause},
};

const QUOTA: Rate = Rate::per_day(40).strict();

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn after_a_partition_a_key_has_used_the_sum_of_both_sides() {
        let fleet = Balancers::in_zones(4, 2).await;
        let cases = [(0, 9), (9, 0), (3, 11), (11, 3), (7, 7)];
        let keys = || (0..20).map(|key| (format!("client-{key}"), cases[key % cases.len()]));
        for (key, _) in keys() {
            assert_eq!(fleet.at_once(8, 1, &key, QUOTA).await, 8);
        }
        pause(1_000).await;
        fleet.network.partition(&[&[0, 2]]);
        pause(3 * DETECTION).await;
        for (key, (here, there)) in keys() {
            for (node, count) in [(0, here), (1, there)] {
                for _ in 0..count {
                    assert!(fleet.ask(node, &key, QUOTA).await.is_allowed());
                }
            }
        }
        fleet.network.heal();
        pause(DETECTION).await;
        for (key, (here, there)) in keys() {
            let usage = Limits::usage(&fleet.network[0], &Charge::new(&key, QUOTA))
                .await
                .unwrap();
            assert_eq!(usage.used, 8 + here + there, "{key}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_strict_key_that_has_lost_its_keeper_and_its_deputy_is_denied_until_they_are_forgotten()
     {
        let mut fleet = Balancers::start(5).await;
        for place in [3, 4] {
            fleet.kill(place);
        }
        pause(DETECTION).await;
        let keys: Vec<_> = (0..60).map(|key| format!("client-{key}")).collect();
        let denied = async |rate| {
            let decisions = join_all(keys.iter().map(|key| fleet.ask(0, key, rate))).await;
            decisions
                .iter()
                .filter(|decision| !decision.is_allowed())
                .count()
        };
        assert_eq!(denied(QUOTA.fair()).await, 0);
        assert!(
            (1..=12).contains(&denied(QUOTA).await),
            "a tenth of the keys have both"
        );
        for place in [3, 4] {
            fleet.network[0]
                .forget(&fleet.network[place].node_id())
                .unwrap();
        }
        pause(1_000).await;
        assert_eq!(denied(QUOTA).await, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_restart_during_a_failure_does_not_renew_the_half() {
        let mut fleet = Balancers::start(3).await;
        fleet.kill(0);
        pause(DETECTION).await;
        let before = fleet.clients(30, 1, QUOTA).await;
        assert!(
            before.contains(&20) && before.iter().all(|passed| [20, 30].contains(passed)),
            "{before:?}"
        );
        fleet.stop(1).await;
        fleet.add(1, "n1").await;
        pause(1_000).await;
        let after = fleet.clients(30, 1, QUOTA).await;
        assert!(
            before
                .iter()
                .zip(&after)
                .all(|(before, after)| *before == 30 || *after == 0),
            "{after:?}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn each_crash_halves_what_is_left_until_the_node_returns() {
        let mut fleet = Balancers::in_zones(2, 2).await;
        assert_eq!(fleet.clients(8, 1, QUOTA).await, [8; 12]);
        for (place, half) in [(0, 16), (1, 8)] {
            fleet.kill(place);
            pause(DETECTION).await;
            assert_eq!(fleet.clients(20, 1, QUOTA).await, [half; 12]);
            assert!(
                fleet.at(0).stats().unanswered > 0,
                "the keys had tokens left"
            );
            fleet.add(place, &format!("n{place}")).await;
            pause(10_000).await;
        }
        assert_eq!(fleet.clients(20, 1, QUOTA).await, [8; 12]);
    }
}
