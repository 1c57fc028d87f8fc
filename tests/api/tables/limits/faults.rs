//! Buckets outlast restarts, deaths, loss and partitions.

use std::time::Duration;

use futures_util::future::join_all;
use phalanx::lb::limits::{Limits, Rate};
use tokio::task::JoinSet;

use super::fleet::{Balancers, pause};

const QUOTA: Rate = Rate::per_day(20);
/// The time in which a death is declared, in milliseconds.
pub(super) const DETECTION: u64 = 20_000;

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn restarts_joins_and_leaves_neither_refill_nor_charge_a_bucket() {
        let (mut fleet, rates) = (Balancers::start(3).await, [QUOTA, QUOTA.strict()]);
        for rate in rates {
            assert_eq!(fleet.clients(8, 1, rate).await, [8; 12]);
        }
        for place in 0..5 {
            if place < 3 {
                fleet.stop(place).await;
            }
            fleet.add(place, &format!("n{place}")).await;
            pause(500).await;
        }
        for place in 0..3 {
            fleet.stop(place).await;
            pause(500).await;
        }
        for rate in rates {
            assert_eq!(fleet.clients(20, 1, rate).await, [12; 12], "{rate}");
        }
    }

    /// A joiner decides its keys once it has their buckets, and the old keeper goes on until it
    /// hears of that. Their two counts then merge to the higher one, and not to their sum.
    #[tokio::test(start_paused = true)]
    async fn a_change_of_keeper_grants_again_only_the_tokens_of_two_round_trips() {
        const ONE_WAY_MS: u64 = 20;
        const INTERVAL_MS: u64 = 20;
        const TOKENS: usize = 100;
        let rate = Rate::per_day(TOKENS as u64).strict();

        let mut fleet = Balancers::apart(3, 3, ONE_WAY_MS).await;
        fleet.stop(2).await;
        pause(1_000).await;

        let joiner = fleet.newcomer(2, "n2", Some("zone-2".into()));
        let mut limits: Vec<_> = fleet.all().into_iter().cloned().collect();
        limits.push(Limits::attach(&joiner).unwrap());
        let clients = (0..12).map(|client| {
            count_allowed(
                &limits,
                format!("client-{client}"),
                rate,
                TOKENS * 2,
                INTERVAL_MS,
            )
        });
        let (started, passed) = tokio::join!(joiner.start(), join_all(clients));
        started.unwrap();

        let repeated_max = usize::try_from(2 * 2 * ONE_WAY_MS / INTERVAL_MS).unwrap();
        let allowed = TOKENS..=TOKENS + repeated_max;
        println!("of {TOKENS} tokens, the clients got {passed:?}");
        assert!(passed.iter().all(|count| allowed.contains(count)));
    }

    /// Sends requests to the nodes in turn, each without waiting for the one before.
    async fn count_allowed(
        nodes: &[Limits],
        key: String,
        rate: Rate,
        requests: usize,
        interval_ms: u64,
    ) -> usize {
        let mut checks = JoinSet::new();
        for limits in nodes.iter().cycle().take(requests) {
            let limits = limits.clone();
            let key = key.clone();
            checks.spawn(async move {
                limits
                    .check_within(key, rate, 1, Duration::from_secs(1))
                    .await
            });
            pause(interval_ms).await;
        }

        let decisions = checks.join_all().await;
        decisions
            .iter()
            .filter(|decision| decision.is_allowed())
            .count()
    }

    #[tokio::test(start_paused = true)]
    async fn nodes_that_replace_killed_ones_under_new_names_serve_all_that_is_left() {
        let (mut fleet, rates) = (Balancers::start(3).await, [QUOTA, QUOTA.strict()]);
        for rate in rates {
            assert_eq!(fleet.clients(8, 1, rate).await, [8; 12]);
        }
        for (place, gap) in [(0, DETECTION), (1, 100), (2, DETECTION)] {
            fleet.kill(place);
            pause(gap).await;
            fleet.add(place + 3, &format!("new-{place}")).await;
            pause(DETECTION).await;
        }
        for rate in rates {
            assert_eq!(fleet.clients(20, 1, rate).await, [12; 12], "{rate}");
        }
        let share = (0..100).filter(|_| {
            fleet
                .at(0)
                .check("ann", Rate::per_day(90).strict())
                .is_allowed()
        });
        assert_eq!(share.count(), 30);
    }

    #[tokio::test(start_paused = true)]
    async fn a_strict_limit_holds_while_a_partition_is_being_detected() {
        let (fleet, quota) = (Balancers::start(4).await, Rate::per_day(400).strict());
        fleet.network.partition(&[&[0]]);
        for passed in fleet.clients(1_200, 1, quota).await {
            assert!((200..=402).contains(&passed), "{passed}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_sides_of_a_partition_each_get_a_fair_limit_and_share_a_strict_one() {
        let (fleet, quota) = (Balancers::start(4).await, Rate::per_day(36));
        let flood = async |rate| {
            let mut passed = Vec::new();
            for client in 0..12 {
                let key = format!("client-{client}");
                passed.push(fleet.at_once(200, 1, &key, rate).await);
            }
            passed
        };
        assert_eq!(fleet.clients(8, 1, quota.strict()).await, [8; 12]);
        fleet.network.partition(&[&[0, 1]]);
        pause(3 * DETECTION).await;
        assert_eq!(flood(quota).await, [72; 12]);
        assert_eq!(flood(quota.strict()).await, [28; 12]);
        fleet.network.heal();
        fleet
            .network
            .until("all see all", |nodes| {
                nodes.iter().all(|node| node.cluster_size() == 4)
            })
            .await;
        pause(2_000).await;
        assert_eq!(
            [flood(quota).await, flood(quota.strict()).await],
            [[0; 12]; 2]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn the_deputy_stands_in_before_its_keeper_is_declared_dead() {
        let mut fleet = Balancers::start(4).await;
        fleet.wait = Some(Duration::from_secs(1));
        assert_eq!(fleet.clients(8, 1, QUOTA).await, [8; 12]);
        fleet.kill(1);
        assert_eq!(fleet.clients(6, 1, QUOTA).await, [6; 12]);
        pause(DETECTION).await;
        assert_eq!(fleet.clients(20, 1, QUOTA).await, [6; 12]);
    }

    #[tokio::test(start_paused = true)]
    async fn lost_packets_cost_no_token() {
        let mut fleet = Balancers::start(4).await;
        fleet.wait = Some(Duration::from_millis(250));
        fleet.network.lose(5);
        for rate in [QUOTA, QUOTA.strict()] {
            assert_eq!(fleet.clients(40, 1, rate).await, [20; 12], "{rate}");
        }
    }
}
