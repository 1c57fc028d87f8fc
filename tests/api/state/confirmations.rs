//! Calls that wait for peers, in bursts.

use std::time::Duration;

use futures_util::future::join_all;
use phalanx::{Config, ErrorKind, Map, testing::TestCluster};
use tokio::time::{Instant, sleep};

use super::secs;
use crate::support::nodes::id;

const BURST: usize = 1_000;
const LIMIT: Duration = secs(2);
const ROUND_TRIP: Duration = Duration::from_millis(80);

/// Starts three nodes in one zone and two in another, and opens a map at the first.
async fn two_zones() -> (TestCluster, Map<u32>) {
    let configure = |number: usize, mut config: Config| {
        config.zone = Some(format!("z{}", number / 3));
        config
    };
    let nodes = TestCluster::start_with(5, configure).await.unwrap();
    nodes.delay(&[&[0, 1, 2], &[3, 4]], ROUND_TRIP / 2);
    sleep(secs(30)).await;

    let map = nodes[0].map("sessions").unwrap();
    (nodes, map)
}

fn keys(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{number:032x}")).collect()
}

/// Runs `BURST` calls concurrently, each of which must return `true`, and returns the time that
/// they take.
async fn burst(call: impl AsyncFn(&str) -> bool) -> Duration {
    let keys = keys(BURST);
    let started_at = Instant::now();

    let answers = join_all(keys.iter().map(|key| call(key))).await;
    let confirmed = answers.into_iter().filter(|is_confirmed| *is_confirmed);
    assert_eq!(confirmed.count(), BURST);
    started_at.elapsed()
}

#[tokio::test(start_paused = true)]
async fn a_key_that_this_node_has_never_stored_is_not_said_to_be_missing_elsewhere() {
    let nodes = TestCluster::start(2).await.unwrap();
    nodes.delay(&[&[0], &[1]], ROUND_TRIP);
    nodes[1].broadcast("routes", "/api", &1).unwrap();

    let holders = nodes[0].holders("routes", "/api", LIMIT).await.unwrap();
    assert!(holders.confirmed.is_empty());
    assert_eq!(holders.lacking, [id("n0")].into());
    assert_eq!(holders.silent, [id("n1")].into());
}

mod slow {
    use super::*;

    /// With an open window, a burst needs no second round trip.
    const BURST_TIME_MAX: Duration = ROUND_TRIP.saturating_mul(2);
    /// A first burst waits for QUIC's slow start, which takes four to five round trips.
    const COLD_BURST_TIME_MAX: Duration = ROUND_TRIP.saturating_mul(8);

    #[tokio::test(start_paused = true)]
    async fn a_burst_of_each_call_waits_only_for_the_congestion_window() {
        let (nodes, map) = two_zones().await;
        let node = &nodes[0];

        // These bursts open the windows.
        for name in ["first", "second", "third"] {
            let map = node.map::<u32>(name).unwrap();
            let insert = async |key: &str| {
                let spread = map.insert_confirmed(key, &7, LIMIT).await.unwrap();
                spread.reached.len() == 5
            };
            let time = burst(insert).await;
            assert!(time < COLD_BURST_TIME_MAX, "{name}: {time:?}");
        }

        let inserts = burst(async |key| {
            let spread = map.insert_confirmed(key, &7, LIMIT).await.unwrap();
            spread.reached.len() == 5
        });
        let queries = burst(async |key| {
            let holders = node.holders("sessions", key, LIMIT).await.unwrap();
            holders.confirmed.len() == 5
        });
        let removals = burst(async |key| {
            let spread = map.remove_confirmed(key, LIMIT).await.unwrap();
            spread.reached.len() == 5
        });
        let broadcasts = burst(async |key| {
            let spread = node.broadcast_confirmed("routes", key, &7, LIMIT).await;
            spread.unwrap().reached.len() == 5
        });

        let times = [
            inserts.await,
            queries.await,
            removals.await,
            broadcasts.await,
        ];
        assert!(times.iter().all(|time| *time < BURST_TIME_MAX), "{times:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_sends_fewer_messages_than_it_has_writes() {
        let (nodes, map) = two_zones().await;
        let sent = || nodes[0].stats().gossip.counters.messages_sent;
        let before = sent();

        burst(async |key| map.insert_confirmed(key, &7, LIMIT).await.is_ok()).await;
        let messages = sent() - before;
        assert!(messages < BURST as u64, "{messages}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_is_confirmed_despite_losses() {
        let (nodes, map) = two_zones().await;
        nodes.lose(2);

        burst(async |key| {
            let spread = map.insert_confirmed(key, &7, LIMIT).await.unwrap();
            spread.missing.is_empty()
        })
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_beyond_the_limit_of_confirmations_says_so_and_still_spreads() {
        let (nodes, map) = two_zones().await;
        let keys = keys(1_100);

        let writes = keys.iter().map(|key| map.insert_confirmed(key, &7, LIMIT));
        let mut answers = join_all(writes).await;
        for refused in answers.split_off(1_024) {
            let error = refused.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Overloaded);
            assert!(
                error.to_string().starts_with("1024 confirmations"),
                "{error}"
            );
        }
        for confirmed in answers {
            assert!(confirmed.unwrap().missing.is_empty());
        }

        let last = nodes[0].holders("sessions", &keys[1_099], LIMIT).await;
        assert_eq!(last.unwrap().confirmed.len(), 5);
    }
}
