//! Tests `Limits` on whole nodes, in memory and on paused time.

use futures_util::{FutureExt as _, future::join_all};
use tokio::time::sleep;

use super::{escrow::tests::traffic::BoundChecker, *};
use crate::{Config, testing::TestCluster, util::clock};

const WAIT: Duration = Duration::from_millis(200);

/// A cluster whose first `owners` nodes have `Limits`, and their shares.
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

fn allowed_at_once(limits: &Limits, key: &str, rate: Rate) -> usize {
    (0..200)
        .filter(|_| limits.check(key, rate).is_allowed())
        .count()
}

#[test]
fn a_node_with_clustering_disabled_has_the_whole_limit_for_each_key_and_rate() {
    let cluster = Cluster::new(Config::default()).unwrap();
    let (limits, rate) = (
        Limits::attach(&cluster).unwrap(),
        Rate::per_day(10).strict(),
    );
    assert!(matches!(
        Limits::attach(&cluster),
        Err(Error::TableAttached { .. })
    ));
    assert_eq!(
        limits.check_cost("a", rate, 7),
        Decision::Allowed { remaining: 3 }
    );
    limits.refund("a", rate, 2);
    assert_eq!(
        limits.check_cost("a", rate, 0),
        Decision::Allowed { remaining: 5 }
    );
    assert_eq!(
        [rate, rate.burst(20)].map(|rate| allowed_at_once(&limits, "a", rate)),
        [5, 20]
    );
    for key in [String::new(), "é".repeat(400), "é".repeat(401)] {
        assert_eq!(allowed_at_once(&limits, &key, rate), 10);
    }
}

#[tokio::test(start_paused = true)]
async fn only_nodes_with_limits_own_shares_and_cold_keys_are_reported_in_batches() {
    let (fleet, mut limits) = start(3, 2).await;
    let rate = Rate::per_hour(60).strict();
    assert!((0..1_000).all(|key| limits[0].check(key.to_string(), rate).is_allowed()));
    sleep(Duration::from_secs(2)).await;
    assert_eq!(
        (limits[0].stats().cold_keys, limits[1].stats().cold_keys),
        (1_000, 1_000)
    );
    assert!(limits[0].stats().messages <= 3);
    assert_eq!(allowed_at_once(&limits[0], "a", rate), 30);

    let owner = fleet[0].node_id();
    fleet[0]
        .on_message("limits", |_, bytes| async { Ok(bytes) })
        .unwrap();
    assert_eq!(
        fleet[2]
            .request(&owner, "limits", "mine", WAIT)
            .await
            .unwrap(),
        "mine"
    );
    let refusal = fleet[1]
        .request(&owner, service::CHANNEL, "noise", WAIT)
        .await
        .unwrap_err();
    assert!(
        refusal.to_string().contains("not a loan request"),
        "{refusal}"
    );
    let refusal = fleet[1]
        .request(&owner, keeper::message::CHANNEL, "noise", WAIT)
        .await
        .unwrap_err();
    assert!(
        refusal.to_string().contains("not one for a keeper"),
        "{refusal}"
    );

    limits.pop();
    sleep(Duration::from_secs(3)).await;
    assert_eq!(allowed_at_once(&limits[0], "b", rate), 60);
}

#[tokio::test(start_paused = true)]
async fn a_dead_nodes_strict_share_stays_reserved_through_restarts_until_it_is_forgotten() {
    let (mut fleet, mut limits) = start(3, 3).await;
    let (dead, rates) = (
        fleet[2].node_id(),
        [Rate::per_hour(60), Rate::per_hour(60).strict()],
    );
    fleet.crash(2);
    fleet
        .until("its death is known", |nodes| nodes[0].is_dead(&dead))
        .await;
    fleet.crash(1);
    limits.truncate(1);
    let restarted = Limits::attach(&fleet[1]).unwrap();
    fleet.restart(1).await.unwrap();
    assert!(restarted.wait_ready(Duration::from_secs(30)).await);
    assert_eq!(
        rates.map(|rate| allowed_at_once(&restarted, "a", rate)),
        [60, 20]
    );
    fleet[0].forget(&dead).unwrap();
    sleep(Duration::from_secs(3)).await;
    assert_eq!(
        rates.map(|rate| allowed_at_once(&restarted, "b", rate)),
        [60, 30]
    );
    fleet[0].stop().await.unwrap();
    sleep(Duration::from_secs(3)).await;
    assert_eq!(
        rates.map(|rate| allowed_at_once(&restarted, "c", rate)),
        [60, 60]
    );
    assert_eq!(
        rates.map(|rate| allowed_at_once(&limits[0], "c", rate)),
        [60, 0]
    );
}

#[tokio::test(start_paused = true)]
async fn a_dropped_lease_and_a_cancelled_wait_leave_nothing_behind() {
    let (_fleet, limits) = start(3, 3).await;
    let limit = Concurrency::new(1).strict();
    assert!(
        limits[2]
            .acquire_within("a", limit, WAIT)
            .now_or_never()
            .is_none()
    );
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
    operator
        .set("all", LimitRule::new("*", Rate::per_second(100)))
        .unwrap();
    operator
        .set("clients", LimitRule::new("ip/*", Rate::per_hour(20)))
        .unwrap();
    assert!(
        operator
            .set("a\nb", LimitRule::new("*", Rate::per_hour(1)))
            .is_err()
    );
    fleet
        .until("the rules arrive", |_| rules.matching("ip/7").len() == 2)
        .await;
    let (name, rule) = rules.matching("ip/7").remove(0);
    for limits in &limits {
        assert_eq!(
            allowed_at_once(limits, &rule.bucket(&name, "ip/7"), rule.rate),
            20
        );
    }
    assert!((0..100).all(|key| {
        !limits[0]
            .check(format!("{key:512}"), Rate::per_hour(0))
            .is_allowed()
    }));
    sleep(Duration::from_secs(2)).await;
    let (limited, nodes) = (
        Limits::limited(&fleet[2]),
        vec![fleet[0].node_id(), fleet[1].node_id()],
    );
    assert_eq!(
        limited[0],
        Limited {
            key: "clients ip/7".into(),
            limit: "20/h".into(),
            denied: 360,
            nodes
        }
    );
    assert_eq!(limited.len(), 32);
    assert!(operator.remove("clients").unwrap());
    sleep(Duration::from_secs(6)).await;
    assert_eq!(
        (
            Limits::limited(&fleet[2]).len(),
            rules.matching("ip/7").len()
        ),
        (0, 1)
    );
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn impossible_requests_are_denied_and_huge_limits_work() {
        let (_fleet, limits) = start(2, 2).await;
        let rate = Rate::per_second(10);
        for (rate, cost) in [
            (rate, 11),
            (rate, u64::MAX),
            (rate.burst(0), 1),
            (Rate::per_day(0).burst(5), 1),
        ] {
            let decision = limits[0].check_within("a", rate, cost, Duration::MAX).await;
            assert_eq!(
                decision,
                Decision::Denied {
                    retry_after: rate::PERIOD_MAX
                }
            );
        }
        assert!(limits[0].acquire("a", Concurrency::new(0)).is_none());
        for rate in [
            Rate::per_second(u64::MAX),
            Rate::per_day(1).burst(u64::MAX).strict(),
        ] {
            assert!(
                limits[0]
                    .check_within("a", rate, u64::MAX / 4 * 3, WAIT)
                    .await
                    .is_allowed(),
                "{rate}"
            );
        }
        sleep(Duration::from_secs(90)).await;
        assert_eq!(limits[0].stats().hot_keys, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_requests_that_wait_get_the_burst_and_no_more() {
        let (_fleet, limits) = start(4, 4).await;
        for (count, nodes) in [(1, 4), (3, 1), (3, 4), (40, 1), (40, 2)] {
            let (key, rate) = (format!("at {nodes}"), Rate::per_hour(count as u64).strict());
            let requests =
                (0..60).map(|request| limits[request % nodes].check_within(&key, rate, 1, WAIT));
            let allowed = join_all(requests)
                .await
                .into_iter()
                .filter(Decision::is_allowed)
                .count();
            assert_eq!(allowed, count, "{key}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn eight_nodes_use_a_strict_limit_and_keep_its_bound_through_faults() {
        let (mut fleet, mut limits) = start(8, 7).await;
        let rate = Rate::per_second(1_000).burst(100).strict();
        let (mut bound, mut rng, begun) = (
            BoundChecker::new(rate),
            fastrand::Rng::with_seed(1),
            clock::monotonic(),
        );
        // Returns the percentage of the limit that was used.
        let mut serve = async |limits: &[Limits], favourite: usize, ms: usize| {
            let mut allowed = 0;
            for _ in 0..ms / 2 {
                sleep(Duration::from_millis(2)).await;
                for _ in 0..6 {
                    let node = if rng.u8(..10) > 0 {
                        favourite
                    } else {
                        rng.usize(..limits.len())
                    };
                    if limits[node].check("client", rate).is_allowed() {
                        bound.allow(1, u64::try_from(begun.elapsed().as_millis()).unwrap());
                        allowed += 1;
                    }
                }
            }
            100 * allowed / ms
        };
        serve(&limits, 0, 500).await;
        limits.push(Limits::attach(&fleet[7]).unwrap());
        serve(&limits, 7, 3_000).await;
        serve(&limits, 3, 100).await;
        assert!(serve(&limits, 3, 500).await >= 95);
        fleet.crash(3);
        drop(limits.remove(3));
        serve(&limits, 0, 2_000).await;
        limits.insert(3, Limits::attach(&fleet[3]).unwrap());
        fleet.restart(3).await.unwrap();
        serve(&limits, 3, 3_000).await;
        fleet.partition(&[&[0, 1, 2, 3]]);
        serve(&limits, 3, 12_000).await;
        assert!(serve(&limits, 6, 3_000).await >= 50);
        fleet.heal();
        fleet
            .until("all see all", |nodes| {
                nodes.iter().all(|node| node.cluster_size() == 8)
            })
            .await;
        serve(&limits, 1, 3_000).await;
        let used = serve(&limits, 1, 500).await;
        let links: Vec<_> = fleet
            .iter()
            .map(|peer| fleet[1].explain(&peer.node_id()))
            .collect();
        assert!(used >= 95, "{used} % of the limit is used, over {links:#?}");
    }
}
