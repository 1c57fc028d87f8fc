//! Tests `Limits` on whole nodes, in memory and on paused time.

use std::assert_matches;

use futures_util::{FutureExt as _, future::join_all};
use phalanx_node::{Config, testing::TestCluster, util::clock};
use tokio::time::{Instant, sleep};

use super::{escrow::tests::traffic::BoundChecker, *};

const WAIT: Duration = Duration::from_millis(200);
/// The cost of an ordinary request.
const COST: u64 = 1;

/// Starts a cluster, attaches `Limits` to its first `owners` nodes, and waits until they have their
/// shares.
async fn start(nodes: usize, owners: usize) -> (TestCluster, Vec<Limits>) {
    let fleet = TestCluster::start(nodes).await.unwrap();
    let limits: Vec<_> = fleet[..owners]
        .iter()
        .map(|node| Limits::attach(node).unwrap())
        .collect();

    for limits in &limits {
        assert!(limits.wait_ready(Duration::from_secs(30)).await);
    }
    (fleet, limits)
}

/// The number of requests that are allowed out of 200 immediate ones.
fn count_allowed(limits: &Limits, key: &str, rate: Rate) -> usize {
    (0..200)
        .filter(|_| limits.check(key, rate).is_allowed())
        .count()
}

#[test]
fn a_node_with_clustering_disabled_has_the_whole_limit_for_each_key_and_rate() {
    let cluster = Cluster::new(Config::default()).unwrap();
    let limits = Limits::attach(&cluster).unwrap();
    let rate = Rate::per_day(10).strict();

    let attached_again = Limits::attach(&cluster);
    assert_matches!(attached_again, Err(Error::TableAttached { .. }));

    let decision = limits.check_cost("a", rate, 7);
    assert_eq!(decision, Decision::Allowed { remaining: 3 });

    limits.refund("a", rate, 2);
    let decision = limits.check_cost("a", rate, 0);
    assert_eq!(decision, Decision::Allowed { remaining: 5 });

    assert_eq!(count_allowed(&limits, "a", rate), 5);
    assert_eq!(count_allowed(&limits, "a", rate.burst(20)), 20);

    for key in [String::new(), "é".repeat(400), "é".repeat(401)] {
        assert_eq!(count_allowed(&limits, &key, rate), 10);
    }
}

#[tokio::test(start_paused = true)]
async fn only_nodes_with_limits_own_shares_and_cold_keys_are_reported_in_batches() {
    let (fleet, mut limits) = start(3, 2).await;
    let rate = Rate::per_hour(60).strict();

    for key in 0..1_000 {
        assert!(limits[0].check(key.to_string(), rate).is_allowed());
    }
    sleep(Duration::from_secs(2)).await;

    assert_eq!(limits[0].stats().cold_keys, 1_000);
    assert_eq!(limits[1].stats().cold_keys, 1_000);
    assert!(limits[0].stats().messages <= 3);
    assert_eq!(count_allowed(&limits[0], "a", rate), 30);

    let owner = fleet[0].node_id();
    // The application's own channel of this name does not collide with those of the limits.
    fleet[0]
        .on_message("limits", |_, bytes| async { Ok(bytes) })
        .unwrap();
    let answer = fleet[2].request(&owner, "limits", "mine", WAIT).await;
    assert_eq!(answer.unwrap(), "mine");

    let request = fleet[1].request(&owner, service::CHANNEL, "noise", WAIT);
    let refusal = request.await.unwrap_err().to_string();
    assert!(refusal.contains("not a loan request"), "{refusal}");

    let request = fleet[1].request(&owner, keeper::message::CHANNEL, "noise", WAIT);
    let refusal = request.await.unwrap_err().to_string();
    assert!(refusal.contains("not one for a keeper"), "{refusal}");

    // The second owner detaches, so the first owns the whole limit.
    limits.pop();
    sleep(Duration::from_secs(3)).await;
    assert_eq!(count_allowed(&limits[0], "b", rate), 60);
}

#[tokio::test(start_paused = true)]
async fn a_dead_nodes_strict_share_stays_reserved_through_restarts_until_it_is_forgotten() {
    let (mut fleet, mut limits) = start(3, 3).await;
    let dead = fleet[2].node_id();
    let rates = [Rate::per_hour(60), Rate::per_hour(60).strict()];

    fleet.crash(2);
    fleet
        .until("the crashed node is declared dead", |nodes| {
            nodes[0].is_dead(&dead)
        })
        .await;

    fleet.crash(1);
    limits.truncate(1);
    let restarted = Limits::attach(&fleet[1]).unwrap();
    fleet.restart(1).await.unwrap();
    assert!(restarted.wait_ready(Duration::from_secs(30)).await);
    let allowed = rates.map(|rate| count_allowed(&restarted, "a", rate));
    assert_eq!(allowed, [60, 20]);

    fleet[0].forget(&dead).unwrap();
    sleep(Duration::from_secs(3)).await;
    let allowed = rates.map(|rate| count_allowed(&restarted, "b", rate));
    assert_eq!(allowed, [60, 30]);

    fleet[0].stop().await.unwrap();
    sleep(Duration::from_secs(3)).await;
    let allowed = rates.map(|rate| count_allowed(&restarted, "c", rate));
    assert_eq!(allowed, [60, 60]);
    let allowed = rates.map(|rate| count_allowed(&limits[0], "c", rate));
    assert_eq!(allowed, [60, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_dropped_lease_and_a_cancelled_wait_leave_nothing_behind() {
    let (_fleet, limits) = start(3, 3).await;
    let limit = Concurrency::new(1).strict();

    let cancelled = limits[2].acquire_within("a", limit, WAIT).now_or_never();
    assert!(cancelled.is_none());
    sleep(WAIT).await; // a request that collides with the cancelled one's round may be denied

    let lease = limits[0].acquire_within("a", limit, WAIT).await.unwrap();
    assert!(limits[1].acquire_within("a", limit, WAIT).await.is_none());

    drop(lease);
    sleep(WAIT).await;
    assert!(limits[1].acquire_within("a", limit, WAIT).await.is_some());

    sleep(Duration::from_secs(10)).await;
    assert!(limits.iter().all(|limits| limits.stats().hot_keys == 0));
}

#[tokio::test(start_paused = true)]
async fn any_member_sets_rules_and_sees_the_keys_that_are_limited() {
    let (fleet, limits) = start(3, 2).await;
    let [rules, operator] = [0, 2].map(|node| LimitRules::attach(&fleet[node]).unwrap());

    let all_keys = LimitRule::new("*", Rate::per_second(100));
    operator.set("all", all_keys).unwrap();
    let clients = LimitRule::new("ip/*", Rate::per_hour(20));
    operator.set("clients", clients).unwrap();
    let badly_named = LimitRule::new("*", Rate::per_hour(1));
    assert!(operator.set("a\nb", badly_named).is_err());
    fleet
        .until("the rules arrive", |_| rules.matching("ip/7").len() == 2)
        .await;

    let (name, rule) = rules.matching("ip/7").remove(0);
    for limits in &limits {
        let bucket = rule.bucket(&name, "ip/7");
        assert_eq!(count_allowed(limits, &bucket, rule.rate), 20);
    }
    for key in 0..100 {
        let long_key = format!("{key:512}");
        let decision = limits[0].check(long_key, Rate::per_hour(0));
        assert!(!decision.is_allowed());
    }
    sleep(Duration::from_secs(2)).await;

    let limited = Limits::limited(&fleet[2]);
    let most_denied = Limited {
        key: "clients ip/7".into(),
        limit: "20/h".into(),
        denied: 2 * (200 - 20), // at two nodes, 20 of 200 requests were allowed
        nodes: vec![fleet[0].node_id(), fleet[1].node_id()],
    };
    assert_eq!(limited[0], most_denied);
    assert_eq!(limited.len(), 32);

    assert!(operator.remove("clients").unwrap());
    sleep(Duration::from_secs(6)).await;
    assert_eq!(Limits::limited(&fleet[2]).len(), 0);
    assert_eq!(rules.matching("ip/7").len(), 1);
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn impossible_requests_are_denied_and_huge_limits_work() {
        let (_fleet, limits) = start(2, 2).await;
        let rate = Rate::per_second(10);

        let impossible_requests = [
            (rate, 11),
            (rate, u64::MAX),
            (rate.burst(0), 1),
            (Rate::per_day(0).burst(5), 1),
        ];
        for (rate, cost) in impossible_requests {
            let decision = limits[0].check_within("a", rate, cost, Duration::MAX).await;
            let retry_after = rate::PERIOD_MAX;
            assert_eq!(decision, Decision::Denied { retry_after });
        }
        assert!(limits[0].acquire("a", Concurrency::new(0)).is_none());

        let huge_rates = [
            Rate::per_second(u64::MAX),
            Rate::per_day(1).burst(u64::MAX).strict(),
        ];
        // Three quarters of the burst: more than one node's share.
        let cost = u64::MAX / 4 * 3;
        for rate in huge_rates {
            let decision = limits[0].check_within("a", rate, cost, WAIT).await;
            assert!(decision.is_allowed(), "{rate}");
        }

        sleep(Duration::from_secs(90)).await;
        assert_eq!(limits[0].stats().hot_keys, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_requests_that_wait_get_the_burst_and_no_more() {
        let (_fleet, limits) = start(4, 4).await;

        for (count, nodes) in [(1, 4), (3, 1), (3, 4), (40, 1), (40, 2)] {
            let key = format!("at {nodes}");
            let rate = Rate::per_hour(count as u64).strict();

            let requests =
                (0..60).map(|request| limits[request % nodes].check_within(&key, rate, COST, WAIT));
            let decisions = join_all(requests).await;

            let allowed = decisions.into_iter().filter(Decision::is_allowed).count();
            assert_eq!(allowed, count, "{key}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn eight_nodes_use_a_strict_limit_and_keep_its_bound_through_faults() {
        let (mut fleet, mut limits) = start(8, 7).await;
        let mut client = Client::new(Rate::per_second(1_000).burst(100).strict());
        client.send(&limits, 0, 500).await;

        // An eighth node attaches.
        limits.push(Limits::attach(&fleet[7]).unwrap());
        client.send(&limits, 7, 3_000).await;
        client.send(&limits, 3, 100).await;
        let used_percent = client.send(&limits, 3, 500).await;
        assert!(used_percent >= 95);

        // The busiest node crashes, and restarts.
        fleet.crash(3);
        drop(limits.remove(3));
        client.send(&limits, 0, 2_000).await;
        limits.insert(3, Limits::attach(&fleet[3]).unwrap());
        fleet.restart(3).await.unwrap();
        client.send(&limits, 3, 3_000).await;

        fleet.partition(&[&[0, 1, 2, 3]]);
        client.send(&limits, 3, 12_000).await;
        let used_percent = client.send(&limits, 6, 3_000).await;
        assert!(used_percent >= 50);

        fleet.heal();
        fleet
            .until("every node sees all members", |nodes| {
                nodes.iter().all(|node| node.cluster_size() == 8)
            })
            .await;
        client.send(&limits, 1, 3_000).await;
        let used_percent = client.send(&limits, 1, 500).await;
        let links: Vec<_> = fleet
            .iter()
            .map(|peer| fleet[1].explain(&peer.node_id()))
            .collect();
        assert!(
            used_percent >= 95,
            "{used_percent} % of the limit is used, over {links:#?}"
        );
    }

    /// A client that sends 3,000 requests a second, and checks the allowed ones against the bound.
    struct Client {
        rate: Rate,
        bound: BoundChecker,
        rng: fastrand::Rng,
        started_at: Instant,
    }

    impl Client {
        fn new(rate: Rate) -> Self {
            Self {
                rate,
                bound: BoundChecker::new(rate),
                rng: fastrand::Rng::with_seed(1),
                started_at: clock::monotonic(),
            }
        }

        /// Sends requests for `duration_ms`, nine in ten to `busy_node`. Returns the percentage of
        /// a limit of 1,000 a second that was used.
        async fn send(&mut self, limits: &[Limits], busy_node: usize, duration_ms: usize) -> usize {
            const STEP_MS: usize = 2;
            const REQUESTS_PER_STEP: usize = 6;

            let mut allowed = 0;
            for _ in 0..duration_ms / STEP_MS {
                sleep(Duration::from_millis(STEP_MS as u64)).await;
                for _ in 0..REQUESTS_PER_STEP {
                    let goes_to_busy_node = self.rng.u8(..10) > 0;
                    let node = if goes_to_busy_node {
                        busy_node
                    } else {
                        self.rng.usize(..limits.len())
                    };

                    if limits[node].check("client", self.rate).is_allowed() {
                        let elapsed_ms = self.started_at.elapsed().as_millis();
                        self.bound.allow(COST, u64::try_from(elapsed_ms).unwrap());
                        allowed += 1;
                    }
                }
            }

            let allowed_max = duration_ms; // one request a millisecond
            100 * allowed / allowed_max
        }
    }
}
