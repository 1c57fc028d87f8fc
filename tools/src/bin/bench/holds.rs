//! Measures how long a node holds the lock of its core, and its runtime's only worker, while it
//! handles many records. A record has a key of 16 bytes and a value of 32.

use std::{
    cell::Cell,
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
    thread,
    time::{Duration, Instant},
};

use futures_util::StreamExt as _;
use phalanx::{
    Cluster, Config, NodeId, Sign,
    certs::Authority,
    state::{SyncableState, Value, WriteOptions},
};
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::{Builder, Runtime};

use crate::{Fallible, LIMIT, config, until};

const OF: &str = "records";
const GOAL: Duration = Duration::from_millis(2);
/// Shorter holds are left out, or the polls of this benchmark would decide the percentile.
const SHORT: Duration = Duration::from_micros(50);

/// The measurements of the current case, by the name of the thread.
static SAMPLES: Mutex<BTreeMap<String, Samples>> = Mutex::new(BTreeMap::new());

thread_local! {
    /// The wall time and the CPU time at which this thread took the lock.
    static LOCKED: Cell<Option<(Instant, Duration)>> = const { Cell::new(None) };
}

#[derive(Default)]
struct Samples {
    /// The CPU time of each hold.
    holds: Vec<Duration>,
    longest_wall: Duration,
    /// The most CPU time that the worker spent between two turns of a task that sleeps for a
    /// millisecond.
    longest_gap: Duration,
}

pub(crate) fn run(records: usize, signed: usize) -> Fallible<()> {
    phalanx_node::util::lock_probe::probe_holds(begin_hold, end_hold);
    println!(
        "| case | thread | took, s | held, s | 99 % | longest | over 2 ms | longest, wall | gap |"
    );
    println!("|---|---|--:|--:|--:|--:|--:|--:|--:|");
    let authority = Authority::generate("bench")?;
    let writer = replicate(&authority, Sign::Claims, records)?;
    persist(&authority, writer, records)?;
    replicate(&authority, Sign::All, signed)?;
    expire(&authority, records / 10)
}

/// Spreads records to one peer, and then syncs two others. Returns the writer.
fn replicate(authority: &Authority, sign: Sign, records: usize) -> Fallible<Node> {
    let prefix = if sign == Sign::All { "signed " } else { "" };
    let writer = Node::new(authority, "writer", None, |config| config.sign = sign)?;
    writer.start()?;
    let peer = Node::new(authority, "peer", Some(&writer), |config| {
        config.sign = sign;
    })?;
    peer.start()?;
    let batch = (0..records)
        .map(|number| record(&writer.cluster, number))
        .collect::<Fallible<_>>()?;
    measure(&format!("{prefix}write"), || {
        writer.cluster.broadcast_many(batch)?;
        peer.await_records(records)
    })?;
    peer.stop()?;
    for (case, is_watched) in [("sync", false), ("sync, watched", true)] {
        let joiner = Node::new(authority, "joiner", Some(&writer), |config| {
            config.sign = sign;
        })?;
        if is_watched {
            joiner.watch();
        }
        measure(&format!("{prefix}{case}"), || {
            joiner.start()?;
            joiner.await_records(records)
        })?;
        joiner.stop()?;
    }
    Ok(writer)
}

/// Stops a node, which saves its records, and starts another from that file.
fn persist(authority: &Authority, writer: Node, records: usize) -> Fallible<()> {
    let dir = tempfile::tempdir()?;
    let persistent = |config: &mut Config| {
        config.state_dir = Some(dir.path().into());
        config.persist_state = true;
    };
    let node = Node::new(authority, "node", Some(&writer), persistent)?;
    node.start()?;
    node.await_records(records)?;
    writer.stop()?;
    measure("save and stop", || node.stop())?;
    let node = Node::new(authority, "node", None, persistent)?;
    node.watch();
    measure("restore, watched", || {
        node.runtime.block_on(node.cluster.start())?;
        node.await_records(records)
    })
}

/// Lets records expire at one moment, and waits until their tombstones are collected.
fn expire(authority: &Authority, records: usize) -> Fallible<()> {
    let kept = Duration::from_secs(2);
    let node = Node::new(authority, "node", None, |config| {
        config.tombstone_ttl = kept;
    })?;
    node.start()?;
    let end = Instant::now() + Duration::from_secs(3);
    for number in 0..records {
        let ttl = end.saturating_duration_since(Instant::now());
        let options = WriteOptions::new().with_ttl(ttl);
        node.cluster.write(
            OF,
            format!("{number:016x}"),
            &format!("{number:031x}"),
            options,
        )?;
    }
    node.watch();
    measure("expiry, watched", || node.await_records(0))?;
    measure("tombstone collection", || {
        node.runtime
            .block_on(async { tokio::time::sleep(2 * kept).await });
        Ok(())
    })
}

fn record(writer: &Cluster, number: usize) -> Fallible<SyncableState> {
    let value = Value::encode(&format!("{number:031x}"))?; // 32 bytes with its header
    Ok(SyncableState::new(
        OF,
        format!("{number:016x}"),
        value,
        writer.next_version(),
        writer.node_id(),
    ))
}

/// A node on a runtime of its own, whose threads have the node's name.
struct Node {
    cluster: Cluster,
    runtime: Runtime,
}

impl Node {
    fn new(
        authority: &Authority,
        name: &str,
        seed: Option<&Self>,
        change: impl FnOnce(&mut Config),
    ) -> Fallible<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name(name)
            .enable_all()
            .build()?;
        runtime.spawn(measure_gaps());
        let mut config = config(
            authority.issue(&NodeId::new(name)?)?,
            seed.map(|seed| &seed.cluster),
        );
        change(&mut config);
        Ok(Self {
            cluster: Cluster::new(config)?,
            runtime,
        })
    }

    fn start(&self) -> Fallible<()> {
        self.runtime.block_on(self.cluster.start())?;
        self.runtime.block_on(self.cluster.wait_synced(LIMIT))?;
        Ok(())
    }

    fn watch(&self) {
        self.runtime.spawn(self.cluster.watch(&OF.into()).count());
    }

    fn await_records(&self, records: usize) -> Fallible<()> {
        let stored = || self.cluster.stats().gossip.counters.records_held;
        until("the node has the expected records", || {
            stored() == records as u64
        })
        .map(drop)
    }

    fn stop(self) -> Fallible<()> {
        self.runtime.block_on(self.cluster.stop())?;
        Ok(())
    }
}

/// Runs a case, and prints a row for each thread that held a lock for longer than the goal in all.
fn measure(case: &str, work: impl FnOnce() -> Fallible<()>) -> Fallible<()> {
    take_samples();
    let begun = Instant::now();
    work()?;
    let took = begun.elapsed().as_secs_f64();
    for (
        thread,
        Samples {
            mut holds,
            longest_wall,
            longest_gap,
        },
    ) in take_samples()
    {
        let held: Duration = holds.iter().sum();
        if held <= GOAL {
            continue;
        }
        holds.sort_unstable();
        let count = holds.len();
        let over = holds.iter().filter(|hold| **hold > GOAL).count();
        let times = [
            holds[count * 99 / 100],
            holds[count - 1],
            longest_wall,
            longest_gap,
        ];
        let [most, longest, wall, gap] = times.map(|time| time.as_secs_f64() * 1e3);
        print!(
            "| {case} | {thread} | {took:.2} | {:.2} ",
            held.as_secs_f64()
        );
        println!("| {most:.1} | {longest:.1} | {over} of {count} | {wall:.1} | {gap:.1} |");
    }
    Ok(())
}

async fn measure_gaps() {
    loop {
        let before = cpu_time();
        tokio::time::sleep(Duration::from_millis(1)).await;
        let gap = cpu_time().saturating_sub(before);
        note(|samples| samples.longest_gap = samples.longest_gap.max(gap));
    }
}

fn begin_hold() {
    let cpu = cpu_time();
    LOCKED.set(Some((Instant::now(), cpu)));
}

fn end_hold() {
    let Some((wall, cpu)) = LOCKED.take() else {
        return;
    };
    let wall = wall.elapsed();
    if wall < SHORT {
        return;
    }
    let cpu = cpu_time().saturating_sub(cpu);
    note(|samples| {
        samples.holds.push(cpu);
        samples.longest_wall = samples.longest_wall.max(wall);
    });
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime)
        .try_into()
        .unwrap_or_default()
}

fn note(change: impl FnOnce(&mut Samples)) {
    let name = thread::current().name().unwrap_or_default().to_owned();
    change(
        SAMPLES
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .entry(name)
            .or_default(),
    );
}

fn take_samples() -> BTreeMap<String, Samples> {
    std::mem::take(&mut SAMPLES.lock().unwrap_or_else(PoisonError::into_inner))
}
