//! Runs many nodes in one process, and measures the time to form a cluster and to broadcast one
//! record at a time. `cargo run --release --example loopback -- 64` exits 0 only if every node saw
//! every other and every broadcast.

#![expect(clippy::disallowed_methods, reason = "it measures")]

use std::{
    net::Ipv4Addr,
    process::ExitCode,
    sync::mpsc::{self, Receiver},
    time::{Duration, Instant},
};

use phalanx::{Cluster, ClusterEvent, Config, EventData, EventKind, NodeId, certs::Authority};

/// How long anything may take before the run is a failure.
const LIMIT: Duration = Duration::from_secs(120);
const BROADCASTS: usize = 100;

type Error = Box<dyn std::error::Error>;

#[tokio::main]
async fn main() -> ExitCode {
    tracing_subscriber::fmt()
        .with_env_filter("phalanx=error")
        .init();
    let Ok(nodes @ 2..=512) = std::env::args()
        .nth(1)
        .map_or(Ok(64), |nodes| nodes.parse())
    else {
        eprintln!("usage: loopback [NODES], 2 to 512; default 64");
        return ExitCode::from(2);
    };
    match run(nodes).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

async fn run(nodes: usize) -> Result<(), Error> {
    let started_at = Instant::now();
    let (clusters, receipts) = start(nodes).await?;
    let start_time = started_at.elapsed();
    let join_time = until_all_agree(&clusters).await?;
    println!(
        "{nodes} nodes started in {start_time:.2?}; all see all {join_time:.2?} after the last start"
    );
    // Wait for the full mesh, which a long-running cluster would have.
    until_quiet(&clusters).await;
    let mut times = Vec::new();
    for round in 0..BROADCASTS {
        times.push(broadcast(
            &clusters[round % nodes],
            round,
            &receipts,
            nodes,
        )?);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    times.sort_unstable();
    let (median, p90, worst) = (
        times[BROADCASTS / 2],
        times[BROADCASTS * 9 / 10],
        times[BROADCASTS - 1],
    );
    println!(
        "{BROADCASTS} broadcasts reached all {nodes}: median {median:.2?}, p90 {p90:.2?}, worst {worst:.2?}"
    );
    let count = |of: fn(&phalanx::stats::ProtoCounters) -> u64| -> u64 {
        clusters
            .iter()
            .map(|cluster| of(&cluster.stats().gossip.counters))
            .sum()
    };
    println!(
        "hand-offs {}, repeated {}, duplicates {}, suspicions {}",
        count(|counters| counters.handoffs),
        count(|counters| counters.handoffs_lost),
        count(|counters| counters.duplicates),
        count(|counters| counters.suspicions),
    );
    let stops: Vec<_> = clusters
        .into_iter()
        .map(|cluster| tokio::spawn(async move { cluster.stop().await }))
        .collect();
    for stop in stops {
        stop.await??;
    }
    Ok(())
}

/// Starts the nodes with the first as their seed. Each reports on the channel when it receives a
/// record.
async fn start(nodes: usize) -> Result<(Vec<Cluster>, Receiver<(usize, String, Instant)>), Error> {
    let authority = Authority::generate("loopback")?;
    let (sender, receipts) = mpsc::channel();
    let mut clusters: Vec<Cluster> = Vec::new();
    let mut seeds = Vec::new();
    for number in 0..nodes {
        let mut config =
            Config::with_identity(authority.issue(&NodeId::new(format!("node-{number:03}"))?)?);
        config.bind_address = Ipv4Addr::LOCALHOST.into();
        config.bind_port = 0;
        config.seeds.clone_from(&seeds);
        let cluster = Cluster::new(config)?;
        let sender = sender.clone();
        cluster.subscribe(move |event: &ClusterEvent| {
            if let (EventKind::StateChanged, EventData::State { record, .. }) =
                (event.kind, &event.data)
            {
                let _ = sender.send((number, record.key.clone(), Instant::now()));
            }
        });
        let started = cluster.start().await?.ok_or("not enabled")?;
        if seeds.is_empty() {
            seeds.push(started.address.to_string());
        }
        clusters.push(cluster);
    }
    Ok((clusters, receipts))
}

async fn until_all_agree(clusters: &[Cluster]) -> Result<Duration, Error> {
    let started_at = Instant::now();
    while clusters
        .iter()
        .any(|cluster| cluster.cluster_size() != clusters.len())
    {
        if started_at.elapsed() > LIMIT {
            let sizes: Vec<_> = clusters.iter().map(Cluster::cluster_size).collect();
            return Err(format!("after {LIMIT:?} the nodes see so many alive: {sizes:?}").into());
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(started_at.elapsed())
}

/// Until every pair is connected, or half a minute has passed.
async fn until_quiet(clusters: &[Cluster]) {
    let started_at = Instant::now();
    let connected = |cluster: &Cluster| {
        let nodes = cluster.all_nodes();
        nodes
            .iter()
            .all(|(id, node)| node.rtt.is_some() || *id == cluster.node_id())
    };
    while !clusters.iter().all(connected) && started_at.elapsed() < Duration::from_secs(30) {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    println!("connected pairwise after {:.2?} more", started_at.elapsed());
}

/// Broadcasts one record, and returns the time until the last node received it.
fn broadcast(
    source: &Cluster,
    round: usize,
    receipts: &Receiver<(usize, String, Instant)>,
    nodes: usize,
) -> Result<Duration, Error> {
    let key = format!("round-{round}");
    let started_at = Instant::now();
    source.broadcast("loopback", key.as_str(), &round)?;
    let mut last_received_at = started_at;
    for reached in 0..nodes {
        let (_, _, received_at) = receipts.recv_timeout(LIMIT).map_err(|_| {
            format!("broadcast {round} reached {reached} of {nodes} nodes within {LIMIT:?}")
        })?;
        last_received_at = last_received_at.max(received_at);
    }
    Ok(last_received_at - started_at)
}
