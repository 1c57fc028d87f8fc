//! Tests how a `TestCluster` starts, partitions and restarts its nodes.

use super::*;

fn has_route(node: &Cluster, key: &str) -> bool {
    node.get(&"routes".into(), key).is_some()
}

async fn until_has_route(cluster: &TestCluster, index: usize, key: &str) -> Duration {
    let label = format!("node {index} has the route {key}");
    cluster
        .until(&label, |nodes| has_route(&nodes[index], key))
        .await
}

#[tokio::test(start_paused = true)]
async fn all_nodes_are_synced_at_the_start() {
    for size in [1, 3] {
        for node in TestCluster::start(size).await.unwrap().iter() {
            assert!(node.is_synced());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_starts_after_a_test_cluster_has_a_real_socket() {
    let cluster = TestCluster::start(1).await.unwrap();
    let config = Config {
        bind_address: Ipv4Addr::LOCALHOST.into(),
        bind_port: 0,
        ..cluster[0].config()
    };
    drop(cluster);

    let node = Cluster::new(config).unwrap();
    let address = node.start().await.unwrap().unwrap().address;

    assert_ne!(address.port(), 0);
    assert!(std::net::UdpSocket::bind(address).is_err());
}

#[tokio::test(start_paused = true)]
async fn a_limited_rate_delays_a_value_only_between_zones() {
    let cluster = TestCluster::start(3).await.unwrap();
    let bits_per_second = 800_000;
    cluster.limit_rate(&[&[2]], bits_per_second);

    // At that rate, the value takes two seconds.
    let value = "x".repeat(200_000);
    cluster[0].broadcast("routes", "large", &value).unwrap();
    let same_zone = until_has_route(&cluster, 1, "large").await;
    let other_zone = same_zone + until_has_route(&cluster, 2, "large").await;

    assert!(same_zone.as_millis() < 200, "{same_zone:?}");
    assert!((2..10).contains(&other_zone.as_secs()), "{other_zone:?}");
}

/// Among three nodes, a fixed probe target can leave a survivor that gets no answer at all.
/// That survivor's local health score (Lifeguard) would worsen.
#[test]
fn a_crash_is_detected_as_quickly_as_in_a_real_cluster() -> Result<(), Error> {
    for_each_seed(0..24, async || {
        let mut cluster = TestCluster::start(3).await?;
        let victim = fastrand::Rng::with_seed(cluster.seed()).usize(..3);
        let id = cluster[victim].node_id();
        cluster.crash(victim);

        let is_detected = |nodes: &[Cluster]| count_declaring_dead(nodes, &id) == 2;
        let elapsed = cluster.until("both survivors detect it", is_detected).await;

        // A period until a probe fails, three for the suspicion, and the timeouts of both.
        assert!(elapsed < Duration::from_secs(6), "{elapsed:?}");
        Ok(())
    })
}

fn count_declaring_dead(nodes: &[Cluster], id: &NodeId) -> usize {
    nodes.iter().filter(|node| node.is_dead(id)).count()
}

#[tokio::test(start_paused = true)]
async fn a_lone_node_whose_seed_is_missing_starts_unsynced() {
    let with_missing_seed = |_, config| Config {
        seeds: vec![address(9).to_string()],
        ..config
    };
    let cluster = TestCluster::start_with(1, with_missing_seed).await.unwrap();

    assert!(!cluster[0].is_synced());
}

#[tokio::test(start_paused = true)]
async fn a_node_restarts_in_its_partition() {
    let mut cluster = TestCluster::start(3).await.unwrap();
    cluster.partition(&[&[0, 1], &[2]]);

    cluster.crash(1);
    cluster.restart(1).await.unwrap();

    cluster[0].broadcast("routes", "web", "backend-3").unwrap();
    until_has_route(&cluster, 1, "web").await;
    assert!(!has_route(&cluster[2], "web"));

    cluster.crash(1);
    cluster.heal();
    cluster.restart(1).await.unwrap();

    cluster.until("membership converges", is_converged).await;
}

#[tokio::test(start_paused = true)]
async fn a_handler_may_send_requests_and_one_that_never_answers_times_out() {
    let cluster = TestCluster::start(3).await.unwrap();
    let proxy_id = cluster[1].node_id();
    let origin_id = cluster[2].node_id();
    let timeout = Duration::from_secs(5);

    // The proxy's handler forwards each request to the origin.
    cluster[2]
        .on_message("weight", |_, _| async { Ok("7") })
        .unwrap();
    let proxy = cluster[1].clone();
    cluster[1]
        .on_message("weight", move |_, _| {
            let proxy = proxy.clone();
            let origin_id = origin_id.clone();
            async move { Ok(proxy.request(&origin_id, "weight", "", timeout).await?) }
        })
        .unwrap();

    let answer = cluster[0].request(&proxy_id, "weight", "", timeout).await;
    assert_eq!(answer.unwrap(), "7");

    cluster[1]
        .on_message("never", |_, _| std::future::pending::<Result<&str, _>>())
        .unwrap();

    let answer = cluster[0].request(&proxy_id, "never", "", timeout).await;
    let error = answer.unwrap_err();
    assert!(error.to_string().contains("5s"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn the_first_node_rejoins_the_others_instead_of_bootstrapping_a_cluster() {
    let mut cluster = TestCluster::start(3).await.unwrap();
    cluster.crash(0);
    cluster[1].broadcast("routes", "web", "backend-3").unwrap();
    let is_dead = |nodes: &[Cluster]| nodes[1].is_dead(&nodes[0].node_id());
    cluster.until("node 0 is declared dead", is_dead).await;

    cluster.restart(0).await.unwrap();
    let synced = cluster[0].wait_synced(CONDITION_TIMEOUT).await.unwrap();

    assert!(synced.peers > 0);
    assert!(has_route(&cluster[0], "web"));
}
