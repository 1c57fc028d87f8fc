//! Measures `Map::get` beside `DashMap` and `RwLock<HashMap>`, the time of an insert, and the
//! memory of an entry.
//!
//! All three have the same entries, get the same remote writes, and return an `Arc`. They take
//! short turns, so that the machine's changing speed affects them alike.

use std::{
    collections::HashMap,
    hint::black_box,
    sync::{
        Arc, PoisonError, RwLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use dashmap::DashMap;
use futures_util::StreamExt as _;
use phalanx::{Cluster, Error, Map, MapChanges, NodeId, certs::Authority};

use crate::{Fallible, LIMIT, config, until};

const ROUNDS: usize = 31;
const TURN: Duration = Duration::from_millis(40);
const WRITES_PER_MILLISECOND: u64 = 20;
/// Reads between two looks at the clock.
const READS_AT_ONCE: usize = 500;

#[derive(Default)]
struct Rivals {
    dash: DashMap<String, Arc<u64>>,
    locked: RwLock<HashMap<String, Arc<u64>>>,
    changes: AtomicU64,
}

pub(crate) fn run(keys: usize) -> Fallible<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;
    let authority = Authority::generate("bench")?;
    let writer = Cluster::new(config(authority.issue(&NodeId::new("writer")?)?, None))?;
    runtime.block_on(writer.start())?;
    runtime.block_on(writer.wait_synced(LIMIT))?;
    // Drawn beforehand and read in order, so that only the maps miss the cache.
    let mut random = fastrand::Rng::with_seed(1);
    let asked: Vec<_> = (0..keys.max(100_000))
        .map(|_| key(random.usize(..keys)))
        .collect();
    fill(&writer, keys, &asked)?;

    let reader = Cluster::new(config(
        authority.issue(&NodeId::new("reader")?)?,
        Some(&writer),
    ))?;
    let map: Map<u64> = reader.map("bench")?;
    let begun = Instant::now();
    runtime.block_on(reader.start())?;
    runtime.block_on(reader.wait_synced(LIMIT))?;
    println!(
        "a joiner's map has {} entries after {:.2?}",
        map.len(),
        begun.elapsed()
    );
    let rivals = Arc::new(Rivals::default());
    runtime.spawn(mirror(map.changes(), Arc::clone(&rivals)));
    until("the rivals have all keys", || {
        rivals.changes.load(Relaxed) >= keys as u64
    })?;

    println!(
        "| keys | threads | changes/s | `Map`, ns | `DashMap` | `RwLock<HashMap>` | `Map` to the faster |"
    );
    compare(&map, &rivals, &asked);
    runtime.spawn(write_steadily(writer.clone(), keys));
    compare(&map, &rivals, &asked);
    Ok(())
}

fn key(number: usize) -> String {
    format!("client:{number:09}")
}

/// Writes the records. Prints their memory with and without a map, and the time of an insert.
fn fill(node: &Cluster, keys: usize, asked: &[String]) -> Fallible<()> {
    let empty = resident()?;
    for first in (0..keys).step_by(1_000) {
        for number in first..keys.min(first + 1_000) {
            node.broadcast("bench", key(number), &number)?;
        }
        thread::park_timeout(Duration::from_millis(2)); // so that no backlog adds to the memory
    }
    let stored = resident()?;
    let map: Map<u64> = node.map("bench")?;
    let [of_store, of_map] =
        [stored - empty, resident()? - stored].map(|bytes| bytes / keys as f64);
    println!(
        "resident bytes for each entry: {of_store:.0} in the store, and {of_map:.0} in the map"
    );
    let mut times = Vec::new();
    for key in asked.iter().take(50_000) {
        let begun = Instant::now();
        map.insert(key, &0)?;
        times.push(begun.elapsed().as_secs_f64() * 1e6);
    }
    println!("the median insert takes {:.1} µs", median(times));
    Ok(())
}

fn resident() -> Fallible<f64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"))
        .ok_or("no RssAnon in the status")?;
    Ok(line.trim_end_matches("kB").trim().parse::<f64>()? * 1024.0)
}

async fn mirror(mut changes: MapChanges<u64>, rivals: Arc<Rivals>) {
    while let Some((key, Some(value))) = changes.next().await {
        rivals.dash.insert(key.clone(), Arc::new(*value));
        // Neighbours in memory, as in the other maps.
        let (key, value) = (key.clone(), Arc::new(*value));
        rivals
            .locked
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(key, value);
        rivals.changes.fetch_add(1, Relaxed);
        tokio::task::coop::consume_budget().await;
    }
}

async fn write_steadily(node: Cluster, keys: usize) -> Result<(), Error> {
    let mut ticks = tokio::time::interval(Duration::from_millis(1));
    let mut number = 0;
    loop {
        ticks.tick().await;
        for value in 0..WRITES_PER_MILLISECOND {
            number = (number + 7_919) % keys;
            node.broadcast("bench", key(number), &value)?;
        }
    }
}

/// Prints the rows for one and two threads.
fn compare(map: &Map<u64>, rivals: &Rivals, asked: &[String]) {
    for threads in [1, 2] {
        let begun = Instant::now();
        rivals.changes.store(0, Relaxed);
        let mut times = [Vec::new(), Vec::new(), Vec::new()];
        for _ in 0..ROUNDS {
            times[0].push(turn(threads, asked, &|key| map.get(key)));
            times[1].push(turn(threads, asked, &|key| {
                rivals.dash.get(key).map(|value| Arc::clone(&value))
            }));
            times[2].push(turn(threads, asked, &|key| {
                rivals.locked.read().ok()?.get(key).cloned()
            }));
        }
        let rate = rivals.changes.load(Relaxed) as f64 / begun.elapsed().as_secs_f64();
        let [ours, dash, locked] = times.map(median);
        let ratio = ours / dash.min(locked);
        println!(
            "| {} | {threads} | {rate:.0} | {ours:.0} | {dash:.0} | {locked:.0} | {ratio:.2} |",
            map.len()
        );
    }
}

/// The nanoseconds that a read takes on each of the threads.
fn turn(threads: u32, asked: &[String], get: &(impl Fn(&str) -> Option<Arc<u64>> + Sync)) -> f64 {
    let reads = AtomicU64::new(0);
    let begun = Instant::now();
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while begun.elapsed() < TURN {
                    let first = fastrand::usize(..asked.len() - READS_AT_ONCE);
                    for key in &asked[first..first + READS_AT_ONCE] {
                        black_box(get(key));
                    }
                    reads.fetch_add(READS_AT_ONCE as u64, Relaxed);
                }
            });
        }
    });
    TURN.as_secs_f64() * 1e9 * f64::from(threads) / reads.into_inner() as f64
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
