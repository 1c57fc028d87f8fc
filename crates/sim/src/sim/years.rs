//! Simulates a fleet over many days. Each node is replaced daily under a new name, while all nodes
//! write and delete keys and track connections. The faults are partitions, a node that is off for
//! weeks, and weekend-long power cuts.
//!
//! The complete protocol runs, but a day is one minute: `tombstone-ttl` and `dead-node-reclaim` are
//! set to that.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use phalanx_proto::{
    NodeId,
    internals::ValueInternals,
    proto::testing::{
        fixtures,
        footprint::{Footprint, SavedSlices},
    },
    types::state::{Options, StateType, Value},
};

use crate::sim::{Pid, World, process::OutputLog, view::host_address};

const DAY: Duration = Duration::from_secs(60);
/// Time for a cluster to form after all its hosts have started.
const STARTUP_DELAY: Duration = Duration::from_secs(DAY.as_secs() / 4);
/// The number of days after which the schedule of faults repeats.
const CYCLE_DAYS: usize = 45;
/// The days of a cycle on which the last host saves a state file, and restarts from that old file.
const SAVE_DAY: usize = 2;
const OLD_FILE_RESTART_DAY: usize = 22;
/// The days of a cycle on which a partition begins, and the days that it lasts.
const FIRST_PARTITION_DAY: usize = 6;
const SECOND_PARTITION_DAY: usize = 33;
const PARTITION_DAYS: usize = 3;
/// The day of a cycle on which all hosts lose power for a weekend.
const POWER_CUT_DAY: usize = 12;
/// A writer removes permanent keys down to this number before it adds one.
const TARGET_KEYS: usize = 12;
/// The mean number of nodes that write a permanent key each day.
const WRITERS_PER_DAY: usize = 4;
/// The number of seeds. They keep their addresses, and the last is on the smaller side of every
/// partition.
const SEEDS: usize = 3;

/// The names of the sizes that are measured each day.
pub(crate) const DAY_SIZES: [&str; 5] = [
    "members",
    "vector entries",
    "records",
    "state file, B",
    "join, B",
];
pub(crate) type DaySizes = [usize; DAY_SIZES.len()];

/// A cluster whose nodes are replaced like the pods of a deployment.
struct Pods<'a> {
    world: &'a mut World,
    /// The process on each host.
    hosts: Vec<Pid>,
    /// The keys that were written and not removed. No key is written twice.
    keys: BTreeSet<String>,
}

/// Runs the fleet, and returns the sizes at the end of each day.
///
/// # Panics
/// If a key is lost or comes back.
pub(crate) fn run_days(world: &mut World, nodes: usize, days: usize) -> Vec<DaySizes> {
    world.is_checked = false;
    world.settings.tombstone_ttl = DAY;
    world.settings.dead_node_reclaim = DAY;

    let mut pods = Pods {
        world,
        hosts: Vec::new(),
        keys: BTreeSet::new(),
    };
    pods.hosts = (0..nodes).map(|host| pods.start(host, None)).collect();
    pods.world.run(STARTUP_DELAY);

    let last_host = nodes - 1;
    let weekend = DAY * 5 / 2;
    let mut old_state_file = None;
    let mut sizes = Vec::new();
    for day in 0..days {
        match day % CYCLE_DAYS {
            SAVE_DAY => old_state_file = Some(pods.save(last_host)),
            OLD_FILE_RESTART_DAY => pods.replace(last_host, old_state_file.as_ref()),
            FIRST_PARTITION_DAY | SECOND_PARTITION_DAY => pods.run_partitioned(PARTITION_DAYS),
            POWER_CUT_DAY => pods.lose_power(weekend),
            _ => {}
        }

        pods.run_day(0..nodes);
        pods.check(day);
        sizes.push(pods.measure());
    }

    sizes
}

/// The maximum of each size over these days.
pub(crate) fn max_sizes(days: &[DaySizes]) -> DaySizes {
    let mut maxima = DaySizes::default();
    for day in days {
        for (max, size) in maxima.iter_mut().zip(day) {
            *max = (*max).max(*size);
        }
    }

    maxima
}

/// Checks that no size exceeds that of the first cycle by more than a quarter.
pub(crate) fn check_no_growth(days: &[DaySizes]) -> Result<(), String> {
    let first_cycle = max_sizes(&days[..CYCLE_DAYS.min(days.len())]);
    let overall = max_sizes(days);

    for (index, name) in DAY_SIZES.iter().enumerate() {
        let baseline = first_cycle[index];
        let peak = overall[index];
        let tolerance = baseline / 4;
        if peak > baseline + tolerance {
            return Err(format!("{name} grew from {baseline} to {peak}"));
        }
    }

    Ok(())
}

fn routes() -> StateType {
    StateType::shared("routes")
}

impl Pods<'_> {
    fn id(&self, host: usize) -> NodeId {
        self.world.procs[self.hosts[host]].id.clone()
    }

    fn start(&mut self, host: usize, saved: Option<&SavedSlices>) -> Pid {
        let id = fixtures::id(&format!("pod-{:05}", self.world.procs.len()));
        let seeds = (0..SEEDS)
            .filter(|seed| *seed != host)
            .map(host_address)
            .collect();

        let pid = self.world.start_process(id, host_address(host), seeds);
        if let Some(saved) = saved {
            self.world.command(pid, |core, now| core.load(saved, now));
        }

        pid
    }

    fn save(&mut self, host: usize) -> SavedSlices {
        let pid = self.hosts[host];
        self.world.command(pid, |core, now| core.save(now))
    }

    /// Kills a host's process if it still runs, and starts one with a new name.
    fn replace(&mut self, host: usize, saved: Option<&SavedSlices>) {
        let old_pid = self.hosts[host];
        self.world.stop_process(old_pid);

        // The world keeps every process, and a year of cores would not fit in memory.
        let process = &mut self.world.procs[old_pid];
        process.core = fixtures::core_with("ended", |_| ());
        process.outputs = OutputLog::default();

        self.hosts[host] = self.start(host, saved);
    }

    /// Spends a day replacing these hosts' nodes, each of which writes first. One in ten is killed.
    fn run_day(&mut self, hosts: Range<usize>) {
        // Each host takes two steps: one to leave, and one to start.
        let step_count = u32::try_from(2 * hosts.len()).expect("a small cluster");
        let step = DAY / step_count;

        for host in hosts.clone() {
            let opposite_offset = (host + hosts.len() / 2) % hosts.len();
            let opposite_host = hosts.start + opposite_offset;
            self.write(opposite_host);

            let keeps_state = host % 2 == 1;
            let saved = if keeps_state {
                Some(self.save(host))
            } else {
                None
            };

            let is_killed = self.world.rng.u8(..10) == 0;
            if !is_killed {
                self.world.leave(&self.id(host));
            }
            self.world.run(step);
            self.replace(host, saved.as_ref());
            self.world.run(step);
        }
    }

    fn write(&mut self, host: usize) {
        let pid = self.hosts[host];
        let key = format!("k{:012}", self.world.now);
        let connection_ttl = DAY / 20;
        let mut writes = vec![
            (StateType::HEALTH, None),
            (StateType::CONNTRACK, Some(connection_ttl)),
        ];

        let writes_permanent_key = self.world.rng.usize(..self.hosts.len()) < WRITERS_PER_DAY;
        if writes_permanent_key {
            self.remove_excess_keys(pid);
            writes.push((routes(), None));
            self.keys.insert(key.clone());
        }

        self.world.command(pid, |core, now| {
            for (state_type, ttl) in writes {
                let options = Options {
                    ttl,
                    ..Options::default()
                };
                core.broadcast(&state_type, &key, Value::NIL, options, now)
                    .expect("the store has capacity");
            }
        });
    }

    /// Removes random keys until `TARGET_KEYS` remain.
    fn remove_excess_keys(&mut self, pid: Pid) {
        while self.keys.len() > TARGET_KEYS {
            let Some(key) = self.world.rng.choice(&self.keys).cloned() else {
                return;
            };

            // A key that was written on the other side of a partition cannot be removed. Later
            // writers remove more keys instead.
            let world = &mut *self.world;
            let tombstone = world.command(pid, |core, now| core.remove(&routes(), &key, now));
            if tombstone.is_none() {
                return;
            }

            self.keys.remove(&key);
        }
    }

    /// Partitions a third of the hosts from the others for some days, during which both sides keep
    /// working.
    fn run_partitioned(&mut self, days: usize) {
        let mut small_side = Vec::new();
        let mut large_side = Vec::new();
        for host in 0..self.hosts.len() {
            // Every third host, beginning with the last seed.
            let is_on_small_side = host % SEEDS == SEEDS - 1;
            if is_on_small_side {
                small_side.push(self.id(host));
            } else {
                large_side.push(self.id(host));
            }
        }
        self.world.partition(&[&small_side, &large_side]);

        for _ in 0..days {
            self.run_day(SEEDS..self.hosts.len());
        }

        self.world.heal();
        self.world.run(DAY);
    }

    fn lose_power(&mut self, duration: Duration) {
        let saved: Vec<_> = (0..self.hosts.len()).map(|host| self.save(host)).collect();
        for pid in &self.hosts {
            self.world.stop_process(*pid);
        }

        self.world.run(duration);

        for (host, saved) in saved.iter().enumerate() {
            self.replace(host, Some(saved));
        }
        self.world.run(STARTUP_DELAY);
    }

    /// Waits until every node has exactly the keys that were not removed.
    fn check(&mut self, day: usize) {
        for waited_secs in 0.. {
            let wrong_node = self
                .hosts
                .iter()
                .map(|&pid| (pid, self.stored_keys(pid)))
                .find(|(_, keys)| *keys != self.keys);
            let Some((pid, keys)) = wrong_node else {
                return;
            };

            let id = &self.world.procs[pid].id;
            let lost = &self.keys - &keys;
            let resurrected = &keys - &self.keys;
            assert!(
                waited_secs < DAY.as_secs(),
                "day {day}: {id} is missing {lost:?} and has the deleted {resurrected:?}"
            );

            self.world.run(Duration::from_secs(1));
        }
    }

    fn stored_keys(&self, pid: Pid) -> BTreeSet<String> {
        let records = self.world.procs[pid].core.states(&routes());
        records.into_iter().map(|record| record.key).collect()
    }

    fn measure(&mut self) -> DaySizes {
        let pid = self.hosts[0];
        let core = &self.world.procs[pid].core;
        let now = self.world.process_now(pid);
        let Footprint {
            members,
            entries,
            stored,
            file_bytes,
        } = core.footprint(now);

        let join_bytes = file_bytes + core.membership_bytes();
        [members, entries, stored, file_bytes, join_bytes]
    }
}
