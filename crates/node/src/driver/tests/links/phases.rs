//! The phases of a case, each with its checks: the start, a burst among steady writes, and a
//! partition.

use std::time::Duration;

use super::{
    case::{LinkCase, StartOrder},
    ms, on_paused_time, routes, secs,
    test_bed::TestBed,
};
use crate::util::clock;

/// The time limit for anything that only has to happen eventually.
const LIVENESS_TIMEOUT: Duration = secs(90);
/// The further time in which a low-bandwidth link must carry a burst and its copies.
const LOW_BANDWIDTH_RECOVERY_TIMEOUT: Duration = secs(600);
/// The overhead of one value, in bytes: its record, its hand-off, and their packet.
const OVERHEAD_PER_VALUE: usize = 200;
/// The bytes a second that pings, gossip and acks may bring into a zone, for each node of the
/// cluster.
const BYTES_PER_NODE: usize = 500;
/// The maximum length of a value that may be sent twice, because it fits a datagram.
const SMALL_VALUE_LEN_MAX: usize = 1_300;

/// A guarantee that a case has broken.
#[derive(Debug)]
#[expect(dead_code, reason = "a failed test prints the fields")]
pub(super) enum LinkViolation {
    SeveralClusters {
        sizes: Vec<usize>,
    },
    SyncedWithoutState {
        node: usize,
    },
    LostWrite,
    FalseDeath {
        declared_by: usize,
        victim: usize,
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
pub(super) fn run_on_own_runtime(case: &LinkCase) -> Vec<LinkViolation> {
    on_paused_time(async { run(&mut TestBed::new(case.clone())).await })
}

/// Runs all phases of a case.
pub(super) async fn run(bed: &mut TestBed) -> Vec<LinkViolation> {
    let mut violations = start(bed).await;
    if violations.is_empty() {
        violations.extend(burst(bed).await);
        violations.extend(partition(bed).await);
    }
    violations
}

/// Starts the nodes, which must become one cluster.
pub(super) async fn start(bed: &mut TestBed) -> Vec<LinkViolation> {
    let mut violations = Vec::new();
    match bed.case.order {
        StartOrder::Shuffled(max_delay) => start_shuffled(bed, max_delay).await,
        StartOrder::NewSites => violations.extend(start_new_sites(bed).await),
        StartOrder::BehindFirewall => {
            bed.isolate_zone(0);
            start_shuffled(bed, Duration::ZERO).await;
            bed.run(secs(15)).await;
            bed.end_partition();
        }
    }

    violations.extend(converge(bed).await);
    bed.run(secs(10)).await; // the remaining handshakes are not part of what is measured next
    violations.extend(take_false_death(bed));
    violations
}

async fn start_shuffled(bed: &mut TestBed, max_delay: Duration) {
    let mut order: Vec<_> = (0..bed.nodes.len()).collect();
    bed.rng.shuffle(&mut order);

    for node in order {
        bed.start(node);
        let delay = max_delay * bed.rng.u32(0..=100) / 100;
        bed.run(delay).await;
    }
}

async fn start_new_sites(bed: &mut TestBed) -> Option<LinkViolation> {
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

    let mut synced_without_state = None;
    bed.run_until(LIVENESS_TIMEOUT, |bed| {
        let mut nodes = newcomers.clone();
        synced_without_state = nodes.find(|node| is_synced_without_state(bed, *node));
        synced_without_state.is_some() || bed.is_one_cluster()
    })
    .await;

    synced_without_state.map(|node| LinkViolation::SyncedWithoutState { node })
}

fn is_synced_without_state(bed: &TestBed, node: usize) -> bool {
    bed.is_synced(node) && bed.nodes[node].get(&routes(), "old").is_none()
}

/// Writes steadily at one node. In between, that node writes a burst, and any node gives an order
/// (a small, urgent write).
pub(super) async fn burst(bed: &mut TestBed) -> Vec<LinkViolation> {
    let case = bed.case.clone();
    let writer = bed.rng.usize(..bed.nodes.len());
    let started_at = clock::monotonic();
    let bytes_before = bed.bytes_into_zones();

    write_steadily(bed, writer, secs(3)).await;

    let burst = bed.write(writer, case.burst);
    let (burst_count, burst_len) = case.burst;
    let backlog_time = case.transfer_time(burst_count * (burst_len + OVERHEAD_PER_VALUE));
    write_steadily(bed, writer, backlog_time / 3).await;

    let operator = bed.rng.usize(..bed.nodes.len());
    let order = bed.write_order(operator);
    // The steady writes and the headers leave a third of the link. QUIC needs round trips to find
    // its rate.
    let catch_up_time = backlog_time * 3;
    let ramp_up_time = case.round_trip * 30;
    write_steadily(bed, writer, catch_up_time + ramp_up_time).await;

    let mut violations = Vec::from_iter(check_recovery(bed, writer, burst).await);
    violations.extend(converge(bed).await);
    if !case.is_low_bandwidth() {
        if bed.latency(order) > secs(3) {
            violations.push(LinkViolation::LateOrder(bed.latency(order)));
        }
        violations.extend(check_copies(bed, &bytes_before, started_at.elapsed()));
    }

    violations.extend(take_false_death(bed));
    violations
}

/// Checks that the backlog has ended although the writes go on. A low-bandwidth link gets more
/// time.
async fn check_recovery(bed: &mut TestBed, writer: usize, burst: usize) -> Option<LinkViolation> {
    let value_time = bed.case.transfer_time(bed.case.value_len);
    let margin = value_time + ms(50);
    let allowed = bed.case.round_trip + value_time + margin;
    let sample_duration = secs(3).max(allowed * 4);

    let mut deadline = clock::monotonic();
    if bed.case.is_low_bandwidth() {
        deadline += LOW_BANDWIDTH_RECOVERY_TIMEOUT;
    }

    loop {
        let has_burst_arrived = bed.has_arrived(burst);
        let recent_writes = write_steadily(bed, writer, sample_duration).await;
        let latency = if has_burst_arrived {
            percentile(bed, &recent_writes, 50)
        } else {
            bed.latency(burst)
        };

        if latency <= allowed {
            return None;
        }
        if clock::monotonic() >= deadline {
            return Some(LinkViolation::NoRecovery { latency, allowed });
        }
    }
}

/// Isolates one zone while every node writes.
async fn partition(bed: &mut TestBed) -> Vec<LinkViolation> {
    let zone = bed.rng.usize(..bed.case.zones.len());
    bed.isolate_zone(zone);
    for writer in 0..bed.nodes.len() {
        bed.write(writer, (1, bed.case.value_len));
    }
    bed.run(bed.case.partition_duration).await;

    bed.end_partition();
    bed.run(secs(5)).await;

    let mut violations = Vec::from_iter(converge(bed).await);
    if bed.case.partition_duration > secs(1) {
        // A long partition makes each side declare the other dead, which is no false death.
        let is_isolated = |node: usize| bed.zones[node] == zone;
        bed.deaths
            .retain(|&(declared_by, victim)| is_isolated(declared_by) == is_isolated(victim));
    }
    violations.extend(take_false_death(bed));
    violations.extend(check_confirmation(bed).await);
    violations
}

/// Checks that a write is confirmed by every node, and that every node has it by then.
async fn check_confirmation(bed: &TestBed) -> Option<LinkViolation> {
    let writer = &bed.nodes[0];
    let confirming = writer.broadcast_confirmed(routes(), "last", "word", LIVENESS_TIMEOUT);
    let spread = confirming.await.unwrap();

    let is_everywhere = bed
        .nodes
        .iter()
        .all(|node| node.get(&routes(), "last").is_some());
    if !is_everywhere || spread.reached.len() < bed.nodes.len() {
        return Some(LinkViolation::LostWrite);
    }

    None
}

pub(super) async fn write_steadily(
    bed: &mut TestBed,
    writer: usize,
    duration: Duration,
) -> Vec<usize> {
    let deadline = clock::monotonic() + duration;
    let mut write_numbers = Vec::new();
    while clock::monotonic() < deadline {
        write_numbers.push(bed.write(writer, (1, bed.case.value_len)));
        bed.run(bed.case.write_interval()).await;
    }
    write_numbers
}

pub(super) fn percentile(bed: &TestBed, writes: &[usize], percent: usize) -> Duration {
    let mut latencies: Vec<_> = writes.iter().map(|write| bed.latency(*write)).collect();
    latencies.sort_unstable();
    latencies[(latencies.len() - 1) * percent / 100]
}

/// Waits until there is one cluster in which every node has every write.
pub(super) async fn converge(bed: &mut TestBed) -> Option<LinkViolation> {
    let is_one_cluster = bed
        .run_until(LIVENESS_TIMEOUT, TestBed::is_one_cluster)
        .await;
    if !is_one_cluster {
        let sizes = bed
            .nodes
            .iter()
            .map(|node| node.alive_nodes().len())
            .collect();
        return Some(LinkViolation::SeveralClusters { sizes });
    }

    let has_all_writes = bed
        .run_until(LIVENESS_TIMEOUT, TestBed::has_all_writes)
        .await;
    if !has_all_writes {
        return Some(LinkViolation::LostWrite);
    }

    None
}

fn take_false_death(bed: &mut TestBed) -> Option<LinkViolation> {
    let (declared_by, victim) = bed.deaths.drain(..).next()?;
    Some(LinkViolation::FalseDeath {
        declared_by,
        victim,
    })
}

/// Compares the bytes that have entered each zone with one copy of every value, and two of each
/// that fits a datagram.
fn check_copies(
    bed: &TestBed,
    bytes_before: &[usize],
    duration: Duration,
) -> Option<LinkViolation> {
    let seconds = usize::try_from(duration.as_secs()).unwrap();
    let (burst_count, _) = bed.case.burst;
    let small_values = if bed.case.value_len <= SMALL_VALUE_LEN_MAX {
        bed.values_written - burst_count
    } else {
        0
    };

    let values_with_margin = bed.bytes_written * 13 / 10;
    let overhead = bed.values_written * OVERHEAD_PER_VALUE;
    let second_copies = small_values * (bed.case.value_len + OVERHEAD_PER_VALUE);
    let background_traffic = seconds * bed.nodes.len() * BYTES_PER_NODE;
    let allowed = values_with_margin + overhead + second_copies + background_traffic;

    let bytes_after = bed.bytes_into_zones();
    let bytes_by_zone = bytes_after
        .iter()
        .zip(bytes_before)
        .map(|(after, before)| after - before);
    let (into_zone, bytes) = bytes_by_zone.enumerate().max_by_key(|(_, bytes)| *bytes)?;
    if bytes <= allowed {
        return None;
    }

    Some(LinkViolation::Copies {
        into_zone,
        bytes,
        allowed,
    })
}
