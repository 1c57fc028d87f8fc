//! The phases of a case, each with its checks: the start, a burst among steady writes, and a cut.

use std::time::Duration;

use super::{
    bed::Bed,
    case::{LinkCase, StartOrder},
    ms, on_paused_time, routes, secs,
};
use crate::util::clock;

/// The time for anything that only has to happen in the end.
const EVENTUALLY: Duration = secs(90);
/// The further time in which a thin link must carry a burst and its copies.
const THIN_RECOVERY: Duration = secs(600);
/// The bytes around one value: its record, its hand-off, and their packet.
const BYTES_PER_VALUE: usize = 200;
/// The bytes a second that pings, gossip and acks may bring into a zone, for each node of the
/// cluster.
const BYTES_PER_NODE: usize = 500;

/// A promise that a case has broken.
#[derive(Debug)]
#[expect(dead_code, reason = "a failed test prints the fields")]
pub(super) enum Breach {
    SeveralClusters {
        sizes: Vec<usize>,
    },
    SyncedWithoutState {
        node: usize,
    },
    LostWrite,
    FalseDeath {
        by: usize,
        of: usize,
    },
    Copies {
        into_zone: usize,
        bytes: usize,
        allowed: usize,
    },
    NoRecovery {
        latency: Duration,
        allowed: Duration,
    },
    LateOrder(Duration),
}

/// Runs a case on a runtime of its own.
pub(super) fn breaches_of(case: &LinkCase) -> Vec<Breach> {
    on_paused_time(async { run(&mut Bed::new(case.clone())).await })
}

/// Runs all phases of a case.
pub(super) async fn run(bed: &mut Bed) -> Vec<Breach> {
    let mut violations = start(bed).await;
    if violations.is_empty() {
        violations.extend(burst(bed).await);
        violations.extend(cut(bed).await);
    }
    violations
}

/// Starts the nodes, which must become one cluster.
pub(super) async fn start(bed: &mut Bed) -> Vec<Breach> {
    let mut violations = Vec::new();
    match bed.case.order {
        StartOrder::Shuffled(max_delay) => start_shuffled(bed, max_delay).await,
        StartOrder::NewSites => violations.extend(start_new_sites(bed).await),
        StartOrder::BehindFirewall => {
            bed.cut_off(Some(0));
            start_shuffled(bed, Duration::ZERO).await;
            bed.run(secs(15)).await;
            bed.cut_off(None);
        }
    }
    violations.extend(converge(bed).await);
    bed.run(secs(10)).await; // the remaining handshakes are not part of what is measured next
    violations.extend(false_death(bed));
    violations
}

async fn start_shuffled(bed: &mut Bed, max_delay: Duration) {
    let mut order: Vec<_> = (0..bed.nodes.len()).collect();
    bed.rng.shuffle(&mut order);
    for node in order {
        bed.start(node);
        let delay = max_delay * bed.rng.u32(0..=100) / 100;
        bed.run(delay).await;
    }
}

async fn start_new_sites(bed: &mut Bed) -> Option<Breach> {
    for node in bed.nodes_in(0) {
        bed.start(node);
    }
    bed.run(secs(12)).await;
    bed.nodes[0].broadcast(routes(), "old", "site").unwrap();
    bed.run(secs(1)).await;
    let newcomers = bed.case.zones[0]..bed.nodes.len();
    for node in newcomers.clone() {
        bed.start(node);
    }
    let mut empty = None;
    let is_decided = |bed: &Bed| {
        empty = newcomers
            .clone()
            .find(|n| bed.is_synced(*n) && bed.nodes[*n].get(&routes(), "old").is_none());
        empty.is_some() || bed.is_one_cluster()
    };
    bed.run_until(EVENTUALLY, is_decided).await;
    empty.map(|node| Breach::SyncedWithoutState { node })
}

/// Writes steadily at one node. In between, that node writes a burst, and any node gives an order.
pub(super) async fn burst(bed: &mut Bed) -> Vec<Breach> {
    let case = bed.case.clone();
    let writer = bed.rng.usize(..bed.nodes.len());
    let started_at = clock::monotonic();
    let bytes_before = bed.bytes_into_zones();
    write_steadily(bed, writer, secs(3)).await;
    let burst = bed.write(writer, case.burst);
    let backlog = case.time_of(case.burst.0 * (case.burst.1 + BYTES_PER_VALUE));
    write_steadily(bed, writer, backlog / 3).await;
    let operator = bed.rng.usize(..bed.nodes.len());
    let order = bed.order(operator);
    // The steady writes and the headers leave a third of the link. QUIC needs round trips to find
    // its rate.
    write_steadily(bed, writer, backlog * 3 + case.round_trip * 30).await;
    let mut violations = Vec::from_iter(recover(bed, writer, burst).await);
    violations.extend(converge(bed).await);
    if !case.is_thin() {
        if bed.latency(order) > secs(3) {
            violations.push(Breach::LateOrder(bed.latency(order)));
        }
        violations.extend(copies(bed, &bytes_before, started_at.elapsed()));
    }
    violations.extend(false_death(bed));
    violations
}

/// Checks that the backlog has ended although the writes go on. A thin link gets more time.
async fn recover(bed: &mut Bed, writer: usize, burst: usize) -> Option<Breach> {
    let allowed = bed.case.round_trip + bed.case.time_of(bed.case.value_len) * 2 + ms(50);
    let deadline = clock::monotonic()
        + if bed.case.is_thin() {
            THIN_RECOVERY
        } else {
            Duration::ZERO
        };
    loop {
        let has_passed = bed.has_arrived(burst);
        let recent_writes = write_steadily(bed, writer, secs(3).max(allowed * 4)).await;
        let latency = if has_passed {
            percentile(bed, &recent_writes, 50)
        } else {
            bed.latency(burst)
        };
        if latency <= allowed {
            return None;
        }
        if clock::monotonic() >= deadline {
            return Some(Breach::NoRecovery { latency, allowed });
        }
    }
}

/// Cuts off one zone while every node writes.
async fn cut(bed: &mut Bed) -> Vec<Breach> {
    let zone = bed.rng.usize(..bed.case.zones.len());
    bed.cut_off(Some(zone));
    for writer in 0..bed.nodes.len() {
        bed.write(writer, (1, bed.case.value_len));
    }
    bed.run(bed.case.cut).await;
    bed.cut_off(None);
    bed.run(secs(5)).await;
    let mut violations = Vec::from_iter(converge(bed).await);
    if bed.case.cut > secs(1) {
        bed.deaths.retain(|(declared_by, victim)| {
            (bed.zones[*declared_by] == zone) == (bed.zones[*victim] == zone)
        });
    }
    violations.extend(false_death(bed));
    violations.extend(confirm(bed).await);
    violations
}

/// Checks that a write is confirmed by every node, and that every node has it by then.
async fn confirm(bed: &Bed) -> Option<Breach> {
    let spread = bed.nodes[0]
        .broadcast_confirmed(routes(), "last", "word", EVENTUALLY)
        .await
        .unwrap();
    let is_everywhere = bed
        .nodes
        .iter()
        .all(|node| node.get(&routes(), "last").is_some());
    (!is_everywhere || spread.reached.len() < bed.nodes.len()).then_some(Breach::LostWrite)
}

pub(super) async fn write_steadily(bed: &mut Bed, writer: usize, duration: Duration) -> Vec<usize> {
    let deadline = clock::monotonic() + duration;
    let mut writes = Vec::new();
    while clock::monotonic() < deadline {
        writes.push(bed.write(writer, (1, bed.case.value_len)));
        bed.run(bed.case.write_interval()).await;
    }
    writes
}

pub(super) fn percentile(bed: &Bed, writes: &[usize], percent: usize) -> Duration {
    let mut latencies: Vec<_> = writes.iter().map(|write| bed.latency(*write)).collect();
    latencies.sort_unstable();
    latencies[(latencies.len() - 1) * percent / 100]
}

/// Waits until there is one cluster in which every node has every write.
pub(super) async fn converge(bed: &mut Bed) -> Option<Breach> {
    if !bed.run_until(EVENTUALLY, Bed::is_one_cluster).await {
        let sizes = bed
            .nodes
            .iter()
            .map(|node| node.alive_nodes().len())
            .collect();
        return Some(Breach::SeveralClusters { sizes });
    }
    let has_all = bed.run_until(EVENTUALLY, Bed::has_all_writes).await;
    (!has_all).then_some(Breach::LostWrite)
}

fn false_death(bed: &mut Bed) -> Option<Breach> {
    bed.deaths
        .drain(..)
        .next()
        .map(|(declared_by, victim)| Breach::FalseDeath {
            by: declared_by,
            of: victim,
        })
}

/// Compares the bytes that have entered each zone with one copy of every value, and two of each
/// that fits a datagram.
fn copies(bed: &Bed, bytes_before: &[usize], duration: Duration) -> Option<Breach> {
    let (count, len) = bed.written;
    let seconds = usize::try_from(duration.as_secs()).unwrap();
    let small_values = if bed.case.value_len <= 1_300 {
        count - bed.case.burst.0
    } else {
        0
    };
    let second_copies = small_values * (bed.case.value_len + BYTES_PER_VALUE);
    let allowed = len * 13 / 10
        + count * BYTES_PER_VALUE
        + second_copies
        + seconds * bed.nodes.len() * BYTES_PER_NODE;
    let bytes_by_zone = bed
        .bytes_into_zones()
        .into_iter()
        .zip(bytes_before)
        .map(|(after, before)| after - before);
    let (into_zone, bytes) = bytes_by_zone.enumerate().max_by_key(|(_, bytes)| *bytes)?;
    (bytes > allowed).then_some(Breach::Copies {
        into_zone,
        bytes,
        allowed,
    })
}
