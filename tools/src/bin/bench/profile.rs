//! Keeps one node busy for a profiler. Its threads are named `role`, and those of the other nodes
//! `rest`.

use std::time::{Duration, Instant};

use phalanx::{
    Cluster, NodeId,
    certs::Authority,
    state::{SyncableState, Value},
};
use tokio::runtime::Runtime;

use crate::{Fallible, LIMIT, config};

const OF: &str = "records";
const BATCH: usize = 1_000;

pub(crate) fn run(name: &str, span: Duration) -> Fallible<()> {
    let authority = Authority::generate("roles")?;
    let (role, rest) = (runtime("role")?, runtime("rest")?);
    let fleet = |count: usize, chosen: usize| -> Fallible<Vec<Cluster>> {
        let mut nodes: Vec<Cluster> = Vec::new();
        for number in 0..count {
            let runtime = if number == chosen { &role } else { &rest };
            nodes.push(start(&authority, runtime, number, nodes.first())?);
        }
        // Until all are connected to all.
        rest.block_on(async { tokio::time::sleep(Duration::from_secs(8)).await });
        Ok(nodes)
    };
    match name {
        "publisher" => rest.block_on(publish(&fleet(9, 0)?[0], span, usize::MAX)),
        // More nodes than the fanout, so that updates are relayed.
        "relay" => rest.block_on(publish(&fleet(24, 12)?[0], span, 200)),
        "joiner" => {
            let seed = start(&authority, &rest, 0, None)?;
            rest.block_on(fill(&seed, 1_000_000))?;
            let begun = Instant::now();
            for number in 1_u32.. {
                let joiner = start(&authority, &role, number as usize, Some(&seed))?;
                role.block_on(joiner.wait_synced(LIMIT))?;
                role.block_on(joiner.stop())?;
                if begun.elapsed() > span {
                    println!(
                        "{:.2} s a joiner",
                        begun.elapsed().as_secs_f64() / f64::from(number)
                    );
                    break;
                }
            }
            Ok(())
        }
        "idle" => {
            let _nodes = fleet(64, 32)?;
            rest.block_on(async { tokio::time::sleep(span).await });
            Ok(())
        }
        _ => Err(format!("there is no role {name}; use publisher, relay, joiner or idle").into()),
    }
}

fn runtime(name: &str) -> Fallible<Runtime> {
    Ok(tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name(name)
        .enable_all()
        .build()?)
}

fn start(
    authority: &Authority,
    runtime: &Runtime,
    number: usize,
    seed: Option<&Cluster>,
) -> Fallible<Cluster> {
    let identity = authority.issue(&NodeId::new(format!("n{number:03}"))?)?;
    let cluster = Cluster::new(config(identity, seed))?;
    runtime.block_on(cluster.start())?;
    Ok(cluster)
}

fn batch(cluster: &Cluster, first: usize, count: usize) -> Fallible<Vec<SyncableState>> {
    let record = |number: usize| {
        let value = Value::encode(&format!("{number:031x}"))?;
        Ok(SyncableState::new(
            OF,
            format!("{number:016x}"),
            value,
            cluster.next_version(),
            cluster.node_id(),
        ))
    };
    (first..first + count).map(record).collect()
}

async fn fill(cluster: &Cluster, records: usize) -> Fallible<()> {
    for first in (0..records).step_by(BATCH) {
        cluster
            .broadcast_many_flushed(batch(cluster, first, BATCH)?, LIMIT)
            .await?;
    }
    Ok(())
}

/// Writes `rate` updates a second, or as fast as back-pressure allows.
async fn publish(cluster: &Cluster, span: Duration, rate: usize) -> Fallible<()> {
    let (begun, size) = (Instant::now(), BATCH.min(rate / 100));
    for number in 0.. {
        if begun.elapsed() > span {
            break;
        }
        // Reuse the keys, so that the store does not grow.
        cluster
            .broadcast_many_flushed(batch(cluster, number % 100 * size, size)?, LIMIT)
            .await?;
        if rate < usize::MAX {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
    Ok(())
}
