//! `stop` with writes that take longer than a second to send.

use std::assert_matches;

use futures_util::future::join_all;
use phalanx::{Cluster, Error, Map, testing::TestCluster};
use tokio::time::{Instant, sleep};

use super::{millis, secs};

const VALUE_COUNT: usize = 20;

fn values_at(node: &Cluster) -> Map<String> {
    node.map("values").unwrap()
}

/// Writes 2 MB, which takes eight seconds at 2 Mbit/s.
fn write_values(node: &Cluster) {
    for number in 0..VALUE_COUNT {
        let key = format!("{}-{number}", node.node_id());
        values_at(node).insert(&key, &"x".repeat(100_000)).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_stop_waits_while_its_writes_keep_arriving() {
    for (rate, head_start) in [(2_000_000, 0), (300_000, 0), (2_000_000, 3)] {
        let cluster = TestCluster::start(2).await.unwrap();
        let values = values_at(&cluster[1]);
        cluster.limit_rate(&[&[0]], rate);
        write_values(&cluster[0]);
        sleep(secs(head_start)).await;

        cluster[0].stop().await.unwrap();

        assert_eq!(values.len(), VALUE_COUNT, "at {rate} bit/s");
    }
}

#[tokio::test(start_paused = true)]
async fn one_peer_with_all_writes_is_enough() {
    let cluster = TestCluster::start(3).await.unwrap();
    cluster.limit_rate(&[&[2]], 2_000_000);
    write_values(&cluster[0]);

    let has_left = |nodes: &[Cluster]| nodes[1].members().len() == 2;
    let (result, delay) = tokio::join!(cluster[0].stop(), cluster.until("it has left", has_left));

    result.unwrap();
    assert!(delay < millis(1_100), "{delay:?}");
    cluster
        .until("all have all", |nodes| {
            values_at(&nodes[2]).len() == VALUE_COUNT
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_stops_too_keeps_no_write() {
    let cluster = TestCluster::start(3).await.unwrap();
    let values = values_at(&cluster[2]);
    cluster.limit_rate(&[&[2]], 8_000_000);
    write_values(&cluster[0]);
    write_values(&cluster[1]);

    for result in join_all(cluster[..2].iter().map(Cluster::stop)).await {
        result.unwrap();
    }

    assert_eq!(values.len(), 2 * VALUE_COUNT);
}

#[tokio::test(start_paused = true)]
async fn a_stop_fails_if_writes_are_missing_and_no_more_arrive() {
    let cluster = TestCluster::start(2).await.unwrap();
    cluster.limit_rate(&[&[0]], 2_000_000);
    write_values(&cluster[0]);

    let cut = async {
        sleep(secs(2)).await;
        cluster.partition(&[&[1]]);
    };
    let (result, ()) = tokio::join!(cluster[0].stop(), cut);

    assert_matches!(result, Err(Error::Timeout { .. }));
    assert!(!cluster[0].is_running());
}

#[tokio::test(start_paused = true)]
async fn a_dead_peer_is_no_error_and_costs_a_second() {
    let mut cluster = TestCluster::start(2).await.unwrap();
    cluster.crash(1);
    write_values(&cluster[0]);
    let started_at = Instant::now();

    cluster[0].stop().await.unwrap();

    assert!(started_at.elapsed() < secs(5), "{:?}", started_at.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_stop_of_all_nodes_is_no_error_and_waits_for_no_transfer() {
    let cluster = TestCluster::start(3).await.unwrap();
    cluster.limit_rate(&[&[0], &[1], &[2]], 2_000_000);
    cluster.iter().for_each(write_values);
    let started_at = Instant::now();

    for result in join_all(cluster.iter().map(Cluster::stop)).await {
        result.unwrap();
    }

    assert!(started_at.elapsed() < secs(5), "{:?}", started_at.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_stop_sends_the_writes_that_a_peer_has_missed() {
    let cluster = TestCluster::start(2).await.unwrap();
    let values = values_at(&cluster[1]);
    cluster.lose(100);
    values_at(&cluster[0])
        .insert("key", &"value".into())
        .unwrap();
    sleep(secs(2)).await;

    cluster.lose(0);
    cluster
        .until("it is alive", |nodes| {
            nodes[0].is_alive(&nodes[1].node_id())
        })
        .await;
    cluster[0].stop().await.unwrap();

    assert_eq!(values.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn two_stops_in_a_row_lose_no_write() {
    let cluster = TestCluster::start(3).await.unwrap();
    let values = values_at(&cluster[2]);
    cluster.limit_rate(&[&[2]], 1_000_000);
    write_values(&cluster[0]);

    cluster[0].stop().await.unwrap();
    cluster[1].stop().await.unwrap();

    assert_eq!(values.len(), VALUE_COUNT);
}

#[tokio::test(start_paused = true)]
async fn a_stop_waits_for_a_peer_that_is_over_a_second_away() {
    let cluster = TestCluster::start(2).await.unwrap();
    let values = values_at(&cluster[1]);
    for one_way in [100, 200, 400, 600] {
        cluster.delay(&[&[0]], millis(one_way));
        sleep(secs(30)).await;
    }
    write_values(&cluster[0]);

    cluster[0].stop().await.unwrap();

    assert_eq!(values.len(), VALUE_COUNT);
}
