//! Measures a scene: steady updates, a burst, a partition and a death, one after the other. The
//! first node writes.

use std::time::Duration;

use super::{
    ms, on_paused_time,
    phases::percentile,
    routes,
    scene::{FaultyHost, Scene},
    secs,
    test_bed::TestBed,
};
use crate::{Cluster, util::clock};

const UPDATES: usize = 400;
/// The interval between updates. It is prime, so that they fall into every phase of the nodes'
/// timers.
pub(super) const UPDATE_INTERVAL: Duration = ms(37);
/// The time limit for anything that only has to happen eventually.
const LIVENESS_TIMEOUT: Duration = secs(400);

/// The results of one run. Each time ends when the last healthy node has seen the change.
#[derive(Debug, Default)]
pub(super) struct Score {
    pub(super) median: Duration,
    pub(super) p99: Duration,
    /// The bytes that enter the second zone for each update, with headers and pings.
    pub(super) update_bytes: usize,
    pub(super) burst: Duration,
    /// The latency of a small write of another type during the burst.
    pub(super) write_beside_burst: Duration,
    /// The bytes that enter the second zone during the burst, as a percentage of its values' bytes.
    pub(super) burst_percent: usize,
    /// The time from the end of a partition until both sides have the writes of that time.
    pub(super) heal: Duration,
    /// The time from a loss of power until the node is declared dead.
    pub(super) death: Duration,
    /// Each node that declared a running node dead before the partition, with that node.
    pub(super) false_deaths: Vec<(usize, usize)>,
}

impl Score {
    /// Runs a scene on a runtime of its own.
    pub(super) fn run(scene: &Scene) -> Self {
        on_paused_time(async { Self::measure(&mut scene.bed(), scene).await })
    }

    /// Runs a scene. Panics if a write is lost, or a death is never detected.
    pub(super) async fn measure(bed: &mut TestBed, scene: &Scene) -> Self {
        let mut score = Self::measure_writes(bed, scene, scene.burst_count()).await;
        score.heal = time_to_heal(bed).await;
        score.death = time_to_death(bed).await;
        score
    }

    /// Runs the first phases of a scene: the updates, and a number of bursts.
    pub(super) async fn measure_writes(bed: &mut TestBed, scene: &Scene, bursts: usize) -> Self {
        scene.start(bed).await;

        let mut score = Self::default();
        score.measure_updates(bed, scene).await;
        for _ in 0..bursts {
            score.measure_burst(bed).await;
        }

        bed.deaths.retain(|(_, dead)| bed.nodes[*dead].is_running());
        score.false_deaths = bed.deaths.clone();
        score
    }

    async fn measure_updates(&mut self, bed: &mut TestBed, scene: &Scene) {
        let bytes_before = bytes_into_second_zone(bed);

        let mut writes = Vec::new();
        for number in 0..UPDATES {
            if number == UPDATES / 2 && scene.faulty_host == Some(FaultyHost::Dies) {
                bed.crash(scene.faulty_node());
            }
            writes.push(bed.write(0, (1, bed.case.value_len)));
            bed.run(UPDATE_INTERVAL).await;
        }
        time_until(bed, TestBed::has_all_writes).await;

        self.median = percentile(bed, &writes, 50);
        self.p99 = percentile(bed, &writes, 99);
        self.update_bytes = (bytes_into_second_zone(bed) - bytes_before) / UPDATES;

        catch_up(bed).await;
    }

    /// Keeps the worst results of all calls.
    async fn measure_burst(&mut self, bed: &mut TestBed) {
        let bytes_before = bytes_into_second_zone(bed);
        let (count, len) = bed.case.burst;

        let burst = bed.write(0, (count, len));
        bed.run(UPDATE_INTERVAL).await;
        let small_write = bed.write_other_type(0);
        time_until(bed, TestBed::has_all_writes).await;

        self.burst = self.burst.max(bed.latency(burst));
        self.write_beside_burst = self.write_beside_burst.max(bed.latency(small_write));

        catch_up(bed).await;
        let transferred_bytes = bytes_into_second_zone(bed) - bytes_before;
        let value_bytes = count * len;
        let percent = transferred_bytes * 100 / value_bytes;
        self.burst_percent = self.burst_percent.max(percent);
    }
}

fn bytes_into_second_zone(bed: &TestBed) -> usize {
    bed.bytes_into_zones()[1]
}

/// Waits until a low-bandwidth node has all records too, and late copies have crossed.
async fn catch_up(bed: &mut TestBed) {
    let written = route_count(&bed.nodes[0]);
    let is_up_to_date = |node: &Cluster| !node.is_running() || route_count(node) == written;
    time_until(bed, |bed| bed.nodes.iter().all(is_up_to_date)).await;

    bed.run(secs(3)).await;
}

fn route_count(node: &Cluster) -> Option<usize> {
    node.state_types().get(&routes()).copied()
}

async fn time_to_heal(bed: &mut TestBed) -> Duration {
    bed.isolate_zone(1);
    let random_offset = ms(bed.rng.u64(..1_000));
    bed.run(bed.case.partition_duration / 2 + random_offset)
        .await;

    bed.write_other_type(0);
    bed.write_other_type(bed.nodes_in(1)[0]);
    bed.run(bed.case.partition_duration / 2).await;

    bed.end_partition();
    let elapsed = time_until(bed, TestBed::has_all_writes).await;
    bed.run(secs(20)).await;
    elapsed
}

async fn time_to_death(bed: &mut TestBed) -> Duration {
    let victim = bed.nodes[0].node_id();
    bed.crash(0);

    time_until(bed, |bed| {
        bed.healthy().all(|node| bed.nodes[node].is_dead(&victim))
    })
    .await
}

async fn time_until(bed: &mut TestBed, condition: impl FnMut(&TestBed) -> bool) -> Duration {
    let started_at = clock::monotonic();
    let is_met = bed.run_until(LIVENESS_TIMEOUT, condition).await;
    assert!(is_met, "the condition was never met in {:?}", bed.case);
    started_at.elapsed()
}
