//! A fleet over many days. Each node is replaced daily under a new name, while all write, delete
//! and track flows. There are cuts, a node that is off for weeks, and weekends without power.
//!
//! The whole protocol runs, but a day is one minute: `tombstone-ttl` and `dead-node-reclaim` are
//! set to that.

use std::{collections::BTreeSet, time::Duration};

use crate::{
    NodeId, Options, StateType, Value,
    dev::sim::{Pid, World, process::OutputLog, view::address_number},
    proto::testing::{
        fixtures,
        footprint::{Footprint, SavedSlices},
    },
};

const DAY: Duration = Duration::from_secs(60);
/// The days after which the calendar of faults repeats.
const SEASON: usize = 45;
/// The number of lasting keys down to which a writer removes before it adds one.
const KEYS: usize = 12;
/// The nodes that write a lasting key each day.
const WRITERS: usize = 4;
/// Seeds keep their addresses. The last is on the smaller side of every cut.
const SEEDS: usize = 3;

/// The names of a day's sizes.
pub(crate) const DAY_SIZES: [&str; 5] = [
    "members",
    "vector entries",
    "records",
    "state file, B",
    "join, B",
];
pub(crate) type DaySizes = [usize; DAY_SIZES.len()];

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
pub(crate) fn live(world: &mut World, nodes: usize, days: usize) -> Vec<DaySizes> {
    world.checked = false;
    world.settings.tombstone_ttl = DAY;
    world.settings.dead_node_reclaim = DAY;
    let mut pods = Pods {
        world,
        hosts: Vec::new(),
        keys: BTreeSet::new(),
    };
    pods.hosts = (0..nodes).map(|host| pods.start(host, None)).collect();
    pods.world.run(DAY / 4);
    let (mut old_state_file, mut sizes) = (None, Vec::new());
    for day in 0..days {
        match day % SEASON {
            2 => old_state_file = Some(pods.save(nodes - 1)),
            22 => pods.replace(nodes - 1, old_state_file.as_ref()),
            6 | 33 => pods.cut(3),
            12 => pods.lose_power(DAY * 5 / 2),
            _ => {}
        }
        pods.work(0..nodes);
        pods.check(day);
        sizes.push(pods.measure());
    }
    sizes
}

/// The greatest of each size.
pub(crate) fn most(days: &[DaySizes]) -> DaySizes {
    std::array::from_fn(|size| days.iter().map(|day| day[size]).max().unwrap_or(0))
}

/// Checks that no size exceeds that of the first season by more than a quarter.
pub(crate) fn stays_flat(days: &[DaySizes]) -> Result<(), String> {
    let (early, all) = (most(&days[..SEASON.min(days.len())]), most(days));
    let grown = (0..DAY_SIZES.len()).find(|size| all[*size] > early[*size] * 5 / 4);
    grown.map_or(Ok(()), |size| {
        Err(format!(
            "{} grew from {} to {}",
            DAY_SIZES[size], early[size], all[size]
        ))
    })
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
            .map(address_number)
            .collect();
        let pid = self.world.start_process(id, address_number(host), seeds);
        if let Some(saved) = saved {
            self.world.command(pid, |core, now| core.load(saved, now));
        }
        pid
    }

    fn save(&mut self, host: usize) -> SavedSlices {
        self.world
            .command(self.hosts[host], |core, now| core.save(now))
    }

    /// Kills a host's process if it still runs, and starts one with a new name.
    fn replace(&mut self, host: usize, saved: Option<&SavedSlices>) {
        let old_pid = self.hosts[host];
        self.world.stop_process(old_pid);
        // The world keeps every process, and a year of cores would not fit in memory.
        let process = &mut self.world.procs[old_pid];
        process.core = fixtures::core_with("ended", |_| ());
        process.record = OutputLog::default();
        self.hosts[host] = self.start(host, saved);
    }

    /// Spends a day replacing these hosts' nodes, each of which writes first. One in ten is killed.
    fn work(&mut self, hosts: std::ops::Range<usize>) {
        let step = DAY / u32::try_from(2 * hosts.len()).expect("a small cluster");
        for host in hosts.clone() {
            self.write(hosts.start + (host + hosts.len() / 2) % hosts.len());
            let saved = (host % 2 == 1).then(|| self.save(host));
            if self.world.rng.u8(..10) > 0 {
                self.world.leave(&self.id(host));
            }
            self.world.run(step);
            self.replace(host, saved.as_ref());
            self.world.run(step);
        }
    }

    fn write(&mut self, host: usize) {
        let (pid, key) = (self.hosts[host], format!("k{:012}", self.world.now));
        let mut writes = vec![
            (StateType::HEALTH, None),
            (StateType::CONNTRACK, Some(DAY / 20)),
        ];
        if self.world.rng.usize(..self.hosts.len()) < WRITERS {
            // A key from the other side of a cut cannot be removed. Later writers make up for that.
            while self.keys.len() > KEYS
                && let Some(old) = self.world.rng.choice(&self.keys).cloned()
                && self
                    .world
                    .command(pid, |core, now| core.remove(&routes(), &old, now))
                    .is_some()
            {
                self.keys.remove(&old);
            }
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
                    .expect("there is room");
            }
        });
    }

    /// Cuts a third of the hosts off for some days, in which both sides go on working.
    fn cut(&mut self, days: usize) {
        let side =
            |small| (0..self.hosts.len()).filter(move |host| (host % SEEDS == SEEDS - 1) == small);
        let [small, large] =
            [true, false].map(|small| side(small).map(|host| self.id(host)).collect::<Vec<_>>());
        self.world.partition(&[&small, &large]);
        for _ in 0..days {
            self.work(SEEDS..self.hosts.len());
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
        self.world.run(DAY / 4);
    }

    /// Waits until every node has exactly the keys that were not removed.
    fn check(&mut self, day: usize) {
        for waited in 0.. {
            let wrong = self.hosts.iter().find_map(|pid| {
                let process = &self.world.procs[*pid];
                let keys: BTreeSet<_> = process
                    .core
                    .states(&routes())
                    .into_iter()
                    .map(|record| record.key)
                    .collect();
                (keys != self.keys).then(|| (&process.id, &self.keys - &keys, &keys - &self.keys))
            });
            let Some((id, lost, back)) = wrong else {
                return;
            };
            assert!(
                waited < DAY.as_secs(),
                "day {day}: {id} lacks {lost:?} and has the deleted {back:?}"
            );
            self.world.run(Duration::from_secs(1));
        }
    }

    fn measure(&mut self) -> DaySizes {
        let pid = self.hosts[0];
        let (core, now) = (&self.world.procs[pid].core, self.world.now_of(pid));
        let Footprint {
            members,
            entries,
            stored,
            file_bytes,
        } = core.footprint(now);
        [
            members,
            entries,
            stored,
            file_bytes,
            file_bytes + core.membership_bytes(),
        ]
    }
}
