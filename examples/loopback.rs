//! Runs many nodes in one process, and measures the time to form a cluster and to broadcast one
//! record at a time. `cargo run --release -p phalanx --example loopback -- 64` exits 0 only if every node saw
//! every other and every broadcast.

#![expect(clippy::disallowed_methods, reason = "a benchmark measures real time")]

use std::{
    net::Ipv4Addr,
    process::ExitCode,
    sync::mpsc::{self, Receiver},
    time::{Duration, Instant},
};

use phalanx::{
    Cluster, ClusterEvent, Config, EventData, EventKind, NodeId, certs::Authority,
    stats::ProtoCounters,
};

/// The time that any step may take before the run fails.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
const BROADCASTS: usize = 100;
const DEFAULT_NODE_COUNT: usize = 64;
/// The exit code for a wrong command line.
const EXIT_USAGE: u8 = 2;

type Error = Box<dyn std::error::Error>;

#[tokio::main]
async fn main() -> ExitCode {
    tracing_subscriber::fmt()
        .with_env_filter("phalanx=error")
        .init();

    let parsed_count = match std::env::args().nth(1) {
        Some(argument) => argument.parse(),
        None => Ok(DEFAULT_NODE_COUNT),
    };
    let Ok(node_count @ 2..=512) = parsed_count else {
        eprintln!("usage: loopback [NODES], 2 to 512; default 64");
        return ExitCode::from(EXIT_USAGE);
    };

    match run(node_count).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

async fn run(node_count: usize) -> Result<(), Error> {
    let started_at = Instant::now();
    let (clusters, arrival_times) = start(node_count).await?;
    let start_time = started_at.elapsed();
    let join_time = wait_for_membership(&clusters).await?;
    println!(
        "{node_count} nodes started in {start_time:.2?}; all see all {join_time:.2?} after the last start"
    );

    // Wait for the full mesh, which a long-running cluster would have.
    wait_for_full_mesh(&clusters).await;

    let mut times = Vec::new();
    for round in 0..BROADCASTS {
        let source = &clusters[round % node_count];
        let elapsed = broadcast(source, round, &arrival_times, node_count)?;
        times.push(elapsed);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }

    times.sort_unstable();
    let median = times[BROADCASTS / 2];
    let p90 = times[BROADCASTS * 9 / 10];
    let worst = times[BROADCASTS - 1];
    println!(
        "{BROADCASTS} broadcasts reached all {node_count}: median {median:.2?}, p90 {p90:.2?}, worst {worst:.2?}"
    );

    println!(
        "hand-offs {}, repeated {}, duplicates {}, suspicions {}",
        sum_counter(&clusters, |counters| counters.handoffs),
        sum_counter(&clusters, |counters| counters.handoffs_lost),
        sum_counter(&clusters, |counters| counters.duplicates),
        sum_counter(&clusters, |counters| counters.suspicions),
    );

    let mut stops = Vec::new();
    for cluster in clusters {
        stops.push(tokio::spawn(async move { cluster.stop().await }));
    }
    for stop in stops {
        let stop_result = stop.await?;
        stop_result?;
    }

    Ok(())
}

fn sum_counter(clusters: &[Cluster], counter: fn(&ProtoCounters) -> u64) -> u64 {
    clusters
        .iter()
        .map(|cluster| counter(&cluster.stats().gossip.counters))
        .sum()
}

/// Starts the nodes with the first as their seed. The returned channel gets the time at which each
/// node receives a record.
async fn start(node_count: usize) -> Result<(Vec<Cluster>, Receiver<Instant>), Error> {
    let authority = Authority::generate("loopback")?;
    let (sender, arrival_times) = mpsc::channel();
    let mut clusters: Vec<Cluster> = Vec::new();
    let mut seeds = Vec::new();

    for number in 0..node_count {
        let node_id = NodeId::new(format!("node-{number:03}"))?;
        let identity = authority.issue(&node_id)?;
        let mut config = Config::with_identity(identity);
        config.bind_address = Ipv4Addr::LOCALHOST.into();
        config.bind_port = 0;
        config.seeds.clone_from(&seeds);
        let cluster = Cluster::new(config)?;

        let sender = sender.clone();
        cluster.subscribe(move |event: &ClusterEvent| {
            let has_record = matches!(event.data, EventData::State { .. });
            if event.kind == EventKind::StateChanged && has_record {
                let _ = sender.send(Instant::now());
            }
        });

        let started = cluster.start().await?.ok_or("not enabled")?;
        if seeds.is_empty() {
            seeds.push(started.address.to_string());
        }
        clusters.push(cluster);
    }

    Ok((clusters, arrival_times))
}

/// Waits until every node sees all nodes, and returns the time that this took.
async fn wait_for_membership(clusters: &[Cluster]) -> Result<Duration, Error> {
    let started_at = Instant::now();
    let sees_all = |cluster: &Cluster| cluster.cluster_size() == clusters.len();

    while !clusters.iter().all(sees_all) {
        if started_at.elapsed() > STEP_TIMEOUT {
            let sizes: Vec<_> = clusters.iter().map(Cluster::cluster_size).collect();
            let message = format!("after {STEP_TIMEOUT:?} the nodes see so many alive: {sizes:?}");
            return Err(message.into());
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }

    Ok(started_at.elapsed())
}

/// Waits until every pair of nodes is connected, or half a minute has passed.
async fn wait_for_full_mesh(clusters: &[Cluster]) {
    let started_at = Instant::now();
    let timeout = Duration::from_secs(30);

    while !clusters.iter().all(is_connected_to_all) && started_at.elapsed() < timeout {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    println!("connected pairwise after {:.2?} more", started_at.elapsed());
}

/// Whether the node has a round-trip time for every member but itself.
fn is_connected_to_all(cluster: &Cluster) -> bool {
    cluster
        .all_nodes()
        .iter()
        .all(|(id, node)| node.rtt.is_some() || *id == cluster.node_id())
}

/// Broadcasts one record, and returns the time until the last node received it.
fn broadcast(
    source: &Cluster,
    round: usize,
    arrival_times: &Receiver<Instant>,
    node_count: usize,
) -> Result<Duration, Error> {
    let key = format!("round-{round}");
    let started_at = Instant::now();
    source.broadcast("loopback", key.as_str(), &round)?;

    let mut last_received_at = started_at;
    for reached_count in 0..node_count {
        let Ok(received_at) = arrival_times.recv_timeout(STEP_TIMEOUT) else {
            let message = format!(
                "broadcast {round} reached {reached_count} of {node_count} nodes within {STEP_TIMEOUT:?}"
            );
            return Err(message.into());
        };

        last_received_at = last_received_at.max(received_at);
    }

    Ok(last_received_at - started_at)
}
