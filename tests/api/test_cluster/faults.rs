//! Pauses, one-way cuts and wrong clocks.

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::SystemTime,
};

use phalanx::{
    Cluster, Error, Map,
    jobs::Jobs,
    lb::drain::{Drain, Drains},
    testing::TestCluster,
};
use tokio::time::sleep;

use super::{Tally, fleet_of, is_converged, millis, secs};

const HOUR: std::time::Duration = secs(3_600);

async fn tick(count: Arc<AtomicU64>) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    loop {
        count.fetch_add(1, SeqCst);
        sleep(millis(100)).await;
    }
}

fn bytes_received(node: &Cluster, peer: &Cluster) -> u64 {
    let link = node.explain(&peer.node_id()).unwrap();
    link.connection.unwrap().bytes_received
}

fn timestamp(node: &Cluster, key: &str) -> SystemTime {
    node.get(&"routes".into(), key).unwrap().timestamp
}

#[tokio::test(start_paused = true)]
async fn a_paused_node_is_declared_dead_and_returns_with_its_state() -> Result<(), Error> {
    let cluster = TestCluster::start(3).await?;
    let id = cluster[2].node_id();
    let bans: Map<()> = cluster[2].map("bans")?;

    cluster.pause(2);
    bans.insert("written in the pause", &())?;
    let is_dead = |nodes: &[Cluster]| nodes[0].is_dead(&id) && nodes[1].is_dead(&id);
    cluster.until("both declare it dead", is_dead).await;

    let peer_bans: Map<()> = cluster[0].map("bans")?;
    assert!(peer_bans.is_empty());
    assert_eq!(cluster[2].alive_nodes().len(), 3, "it has noticed nothing");

    cluster.resume(2);
    cluster.until("it is back", is_converged).await;
    cluster
        .until("its write arrives", |_| peer_bans.len() == 1)
        .await;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn the_packets_for_a_paused_node_wait_for_it() -> Result<(), Error> {
    let cluster = TestCluster::start(2).await?;
    let has_route = |node: &Cluster| node.get(&"routes".into(), "web").is_some();

    cluster.pause(1);
    cluster[0].broadcast("routes", "web", &1)?;
    sleep(millis(500)).await;
    assert!(!has_route(&cluster[1]));

    cluster.cut(0, 1);
    cluster.resume(1);
    sleep(millis(1)).await;
    assert!(has_route(&cluster[1]));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_pause_holds_the_nodes_jobs_tasks_subscribers_and_providers() -> Result<(), Error> {
    let cluster = TestCluster::start(1).await?;
    let node = &cluster[0];
    let [job_ticks, task_ticks, events] = [(); 3].map(|()| Arc::<AtomicU64>::default());

    // The jobs belong to the node, although the test spawns them.
    let jobs = Jobs::attach(node, "feeds")?;
    let ticks = Arc::clone(&job_ticks);
    let work = move |_| tick(Arc::clone(&ticks));
    tokio::spawn(async move { jobs.run(["a"], work, pending()).await });
    cluster.spawn(0, tick(Arc::clone(&task_ticks)));

    let event_count = Arc::clone(&events);
    let _subscription = node.subscribe(move |_| _ = event_count.fetch_add(1, SeqCst));
    node.register_provider(Arc::new(Tally::new(node)))?;
    sleep(secs(5)).await;

    let progress = || {
        let provider_calls = node.stats().providers["tally"].calls;
        let counts = [&job_ticks, &task_ticks, &events].map(|count| count.load(SeqCst));
        [counts.as_slice(), &[provider_calls]].concat()
    };
    let before = progress();
    cluster.pause(0);
    node.broadcast("routes", "web", &1)?;
    sleep(secs(120)).await;
    assert_eq!(progress(), before);

    cluster.resume(0);
    sleep(secs(120)).await;
    let after = progress();
    let has_each_grown = after
        .iter()
        .zip(&before)
        .all(|(after, before)| after > before);
    assert!(has_each_grown, "{before:?} {after:?}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_crash_ends_a_pause_and_the_nodes_tasks() -> Result<(), Error> {
    let mut cluster = TestCluster::start(3).await?;
    let crashing_task = cluster.spawn(1, pending::<()>());
    let other_task = cluster.spawn(2, pending::<()>());

    cluster.pause(1);
    sleep(secs(1)).await;
    cluster.crash(1);
    assert!(crashing_task.await.unwrap_err().is_cancelled());

    cluster.restart(1).await?;
    cluster.until("it is back", is_converged).await;
    assert!(!other_task.is_finished());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_cut_drops_one_direction_of_one_link_until_it_is_healed() -> Result<(), Error> {
    let cluster = TestCluster::start(3).await?;
    let received =
        || [(1, 0), (0, 1), (2, 0)].map(|(to, from)| bytes_received(&cluster[to], &cluster[from]));

    cluster.cut(0, 1);
    sleep(millis(10)).await; // packets in flight still arrive
    let before = received();
    cluster[0].broadcast("routes", "web", &1)?;
    cluster[1].broadcast("routes", "api", &1)?;
    sleep(secs(1)).await;

    let [cut, reverse, other] = received();
    assert_eq!(cut, before[0]);
    assert!(reverse > before[1] && other > before[2]);

    cluster.heal();
    cluster.until("packets pass", |_| received()[0] > cut).await;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_wall_clock_follows_paused_time_and_stamps_its_nodes_writes() -> Result<(), Error> {
    let mut cluster = TestCluster::start(2).await?;
    let began_at = cluster.wall_clock(0);

    cluster.set_wall_clock(1, began_at + HOUR);
    cluster.crash(1);
    cluster.restart(1).await?;
    sleep(secs(60)).await;

    let now = cluster.wall_clock(0);
    assert!(now >= began_at + secs(60));
    assert_eq!(cluster.wall_clock(1), now + HOUR);

    cluster[0].broadcast("routes", "right", &1)?;
    cluster[1].broadcast("routes", "ahead", &1)?;
    let drains = Drains::attach(&cluster[1])?;
    drains.start("web-1", Drain::new("web", "alice", "update"))?;
    sleep(secs(1)).await;

    assert_eq!(timestamp(&cluster[1], "right"), now);
    assert_eq!(timestamp(&cluster[0], "ahead"), now + HOUR);
    assert!(cluster[0].stats().gossip.counters.clock_differences > 0);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn the_later_write_wins_unless_a_clock_is_set() -> Result<(), Error> {
    let cluster = TestCluster::start(2).await?;
    let winner = async |key| {
        cluster[1].broadcast("routes", key, &1).unwrap();
        cluster[0].broadcast("routes", key, &0).unwrap();
        sleep(secs(1)).await;
        cluster[1].get(&"routes".into(), key).unwrap().source_node
    };
    assert_eq!(winner("right clocks").await, cluster[0].node_id());

    cluster.set_wall_clock(1, cluster.wall_clock(1) + secs(5));
    assert_eq!(winner("one is ahead").await, cluster[1].node_id());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_node_judges_its_certificate_by_its_own_clock() -> Result<(), Error> {
    let mut cluster = TestCluster::start(2).await?;
    let certificate_end = cluster[1].local_node().certificate_end.unwrap();

    cluster.crash(1);
    cluster.set_wall_clock(1, certificate_end + HOUR);

    let error = cluster.restart(1).await.unwrap_err();
    assert!(error.to_string().contains("expired"), "{error}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_certificate_that_is_issued_in_simulated_time_is_valid() -> Result<(), Error> {
    let mut cluster = TestCluster::start(1).await?;
    tokio::time::advance(HOUR).await;

    cluster.add(|config| config).await?;
    cluster
        .until("the new node is admitted", is_converged)
        .await;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_pause_holds_the_checks_of_a_pool() -> Result<(), Error> {
    let cluster = TestCluster::start(1).await?;
    let checks = Arc::<AtomicU64>::default();
    let check_count = Arc::clone(&checks);
    let check = move |_| {
        check_count.fetch_add(1, SeqCst);
        std::future::ready(Ok::<(), Error>(()))
    };
    let pool = fleet_of(&cluster[0], 2)?.pool("web");
    tokio::spawn(pool.check_every(secs(1), check));
    cluster
        .until("it checks", |_| checks.load(SeqCst) > 2)
        .await;

    cluster.pause(0);
    let before = checks.load(SeqCst);
    sleep(secs(10)).await;
    assert_eq!(checks.load(SeqCst), before);

    cluster.resume(0);
    cluster
        .until("it goes on", |_| checks.load(SeqCst) > before)
        .await;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_restart_ends_a_pause() -> Result<(), Error> {
    let mut cluster = TestCluster::start(2).await?;
    cluster[1].stop().await?;
    cluster.pause(1);

    let restarting = tokio::time::timeout(secs(60), cluster.restart(1));
    restarting.await.expect("the node starts")
}

#[tokio::test(start_paused = true)]
async fn a_second_cluster_goes_on_with_the_date_of_the_first() -> Result<(), Error> {
    let first = TestCluster::start(1).await?;
    tokio::time::advance(HOUR).await;
    let ended_at = first.wall_clock(0);
    drop(first);

    sleep(secs(120)).await;
    let second = TestCluster::start(1).await?;
    assert!(second.wall_clock(0) >= ended_at + secs(120));
    Ok(())
}
