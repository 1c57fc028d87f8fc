//! The rolling-restart scenario: nodes leave or crash and restart while users write, with every
//! choice of seeds. One synced node always stays up, so no acknowledged write may be lost and no
//! node may report `synced` early.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use phalanx_proto::{NodeId, NodeStatus, proto::time::wall_ms, types::state::StateType};

use crate::sim::{Pid, WALL_BASE_MS, World, check, micros};

/// The seeds with which each node restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SeedChoice {
    /// The first node, even for itself.
    First,
    /// All nodes, including itself.
    All,
    /// The first two nodes.
    Two,
    /// Only itself, as in a cluster that was joined by hand.
    Itself,
    Next,
    Nobody,
}

const SEED_CHOICES: [SeedChoice; 6] = [
    SeedChoice::First,
    SeedChoice::All,
    SeedChoice::Two,
    SeedChoice::Itself,
    SeedChoice::Next,
    SeedChoice::Nobody,
];
/// Time-out of a write's confirmation.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for a restarted node to sync.
const SYNC_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval at which restarted nodes are polled, in microseconds.
const POLL_INTERVAL_MICROS: u64 = 10_000;
const STATE_TYPE: StateType = StateType::DRAIN;
const MICROS_PER_MILLI: u64 = 1_000;
/// Bounds on the time between two rounds of restarts, of which a sim seed draws one. Some clusters
/// restart nodes continuously, and others occasionally, as in a rollout.
const GAP_LIMITS_MS: [u64; 3] = [3_000, 60_000, 600_000];

#[derive(Debug)]
pub(crate) struct RolloutOutcome {
    pub(crate) choice: SeedChoice,
    pub(crate) acknowledged: usize,
    /// The time from each restart until the node and all others saw one another as alive.
    pub(crate) rejoined_after: Vec<Duration>,
    /// The time from each restart until the node was synced as well.
    pub(crate) synced_after: Vec<Duration>,
}

/// A write that awaits its acknowledgement.
struct UnacknowledgedWrite {
    pid: Pid,
    ticket: u64,
    key: String,
}

/// A node that has restarted, and is not synced yet.
struct RestartedNode {
    id: NodeId,
    restarted_at: u64,
    /// Whether this node and all others see one another as alive.
    has_rejoined: bool,
}

struct Rollout<'a> {
    world: &'a mut World,
    outcome: RolloutOutcome,
    /// Mean interval between writes, in milliseconds.
    write_interval_ms: u64,
    next_write_at: u64,
    write_count: u64,
    /// Nodes that are not synced yet.
    restarted: Vec<RestartedNode>,
    pending: Vec<UnacknowledgedWrite>,
    /// The time of each acknowledgement, by key.
    acknowledged: BTreeMap<String, u64>,
}

/// Restarts nodes for `duration`.
///
/// # Panics
/// If an invariant is violated.
pub(crate) fn roll_out(world: &mut World, nodes: usize, duration: Duration) -> RolloutOutcome {
    let choice = SEED_CHOICES[world.rng.usize(..SEED_CHOICES.len())];

    world.start(nodes); // all join through the first, whatever their later seeds
    world.run_to_agreement(Duration::from_secs(60));
    world.run_until(Duration::from_secs(60), |world| {
        world.names.iter().all(|id| world.is_in_sync(id))
    });
    world.is_rollout = true;

    let max_gap_ms = GAP_LIMITS_MS[world.rng.usize(..GAP_LIMITS_MS.len())];

    // The write interval grows with the gap, so that a gap has as many writes in every run.
    let gap_scale = max_gap_ms / GAP_LIMITS_MS[0];
    let write_interval_ms = world.rng.u64(10..1_000) * gap_scale;

    let outcome = RolloutOutcome {
        choice,
        acknowledged: 0,
        rejoined_after: Vec::new(),
        synced_after: Vec::new(),
    };
    let next_write_at = world.now;
    let end = world.now + micros(duration);
    let mut rollout = Rollout {
        world,
        outcome,
        write_interval_ms,
        next_write_at,
        write_count: 0,
        restarted: Vec::new(),
        pending: Vec::new(),
        acknowledged: BTreeMap::new(),
    };

    while rollout.world.now < end {
        rollout.restart_some();
        let gap_ms = rollout.world.rng.u64(..max_gap_ms);
        rollout.write_for(Duration::from_millis(gap_ms));
        rollout.check();
    }

    rollout.outcome.acknowledged = rollout.acknowledged.len();
    rollout.outcome
}

impl Rollout<'_> {
    /// Restarts one node or several, and waits until all are in sync again.
    fn restart_some(&mut self) {
        let mut names = self.world.names.clone();
        self.world.rng.shuffle(&mut names);

        // At least one node stays up. Usually only one restarts.
        let may_restart_many = self.world.rng.u32(..4) == 0;
        let max_count = if may_restart_many { names.len() - 1 } else { 1 };
        let count = self.world.rng.usize(1..=max_count);
        names.truncate(count);

        for name in &names {
            self.stop(name);
            let gap_ms = self.world.rng.u64(..300);
            self.write_for(Duration::from_millis(gap_ms));
        }

        for id in names {
            let downtime = self.draw_downtime();
            self.write_for(downtime);

            let seeds = self.seeds_of(&id);
            self.world.restart_with(&id, seeds);
            self.restarted.push(RestartedNode {
                id,
                restarted_at: self.world.now,
                has_rejoined: false,
            });
        }

        self.wait_for_restarted_nodes();
    }

    /// Keeps writing until every restarted node has rejoined and is synced.
    fn wait_for_restarted_nodes(&mut self) {
        let started_at = self.world.now;
        let choice = self.outcome.choice;

        while let Some(node) = self.restarted.first() {
            let id = &node.id;
            let has_rejoined = node.has_rejoined;
            let waited = Duration::from_micros(self.world.now - started_at);
            assert!(
                waited < SYNC_TIMEOUT,
                "{id} has not synced; seed choice: {choice:?}, has rejoined: {has_rejoined}"
            );

            self.write_for(Duration::from_millis(100));
        }
    }

    /// Makes a node leave, or ends its process abruptly.
    fn stop(&mut self, name: &NodeId) {
        if self.world.rng.bool() {
            self.world.leave(name);
            let timeout = Duration::from_secs(5);
            self.world.run_until(timeout, |world| !world.is_up(name));
        } else {
            self.world.kill_or_crash(name);
        }
    }

    /// Records which restarted nodes are known to all others, and which are synced.
    fn poll_restarted_nodes(&mut self) {
        let world = &self.world;
        let outcome = &mut self.outcome;

        self.restarted.retain_mut(|node| {
            let elapsed = Duration::from_micros(world.now - node.restarted_at);
            if !node.has_rejoined && world.has_rejoined(&node.id) {
                node.has_rejoined = true;
                outcome.rejoined_after.push(elapsed);
            }

            let is_done = node.has_rejoined && world.is_in_sync(&node.id);
            if is_done {
                outcome.synced_after.push(elapsed);
            }
            !is_done
        });
    }

    /// Draws a downtime: usually that of a process start, sometimes that of a slow upgrade.
    fn draw_downtime(&mut self) -> Duration {
        let max_ms = match self.world.rng.u32(..10) {
            0 => 300_000,
            1 => 20_000,
            _ => 1_000,
        };
        Duration::from_millis(self.world.rng.u64(20..max_ms))
    }

    fn seeds_of(&self, name: &NodeId) -> Vec<SocketAddr> {
        let names = &self.world.names;
        let index = names.iter().position(|other| other == name).unwrap_or(0);
        let seeds: Vec<_> = match self.outcome.choice {
            SeedChoice::First => vec![&names[0]],
            SeedChoice::All => names.iter().collect(),
            SeedChoice::Two => names.iter().take(2).collect(),
            SeedChoice::Itself => vec![name],
            SeedChoice::Next => vec![&names[(index + 1) % names.len()]],
            SeedChoice::Nobody => Vec::new(),
        };

        seeds
            .into_iter()
            .map(|seed| self.world.address_of(seed))
            .collect()
    }

    /// Lets time pass while users write, each key once.
    fn write_for(&mut self, duration: Duration) {
        let end = self.world.now + micros(duration);
        while self.world.now < end {
            let mut stop_at = end.min(self.next_write_at);
            if !self.restarted.is_empty() {
                stop_at = stop_at.min(self.world.now + POLL_INTERVAL_MICROS);
            }
            let step = Duration::from_micros(stop_at.saturating_sub(self.world.now));
            self.world.run(step);

            self.poll_restarted_nodes();
            if self.world.now >= self.next_write_at {
                self.write();
                // The delay is uniform, so its mean is half of its bound.
                let max_delay_ms = 2 * self.write_interval_ms;
                let delay_ms = self.world.rng.u64(1..max_delay_ms);
                self.next_write_at = self.world.now + delay_ms * MICROS_PER_MILLI;
            }
        }
    }

    fn write(&mut self) {
        self.collect_acknowledgements();

        let live = self.world.live();
        let writer = live[self.world.rng.usize(..live.len())].clone();
        self.write_count += 1;
        let key = format!("w{}", self.write_count);
        self.world.broadcast(&writer, &STATE_TYPE, &key, "on");

        let pid = self.world.pid_of(&writer);
        let ticket = self.write_count;
        self.world.command(pid, |core, now| {
            core.confirm(&STATE_TYPE, &key, CONFIRM_TIMEOUT, ticket, now);
        });
        self.pending.push(UnacknowledgedWrite { pid, ticket, key });
    }

    /// Collects acknowledgements, including those of processes that have since crashed.
    fn collect_acknowledgements(&mut self) {
        self.pending.retain(|pending| {
            let process = &self.world.procs[pending.pid];
            let confirmation = process.outputs.confirmed.get(&pending.ticket);
            let Some((confirmed_at, spread)) = confirmation else {
                // The write stays pending as long as its process can still confirm it.
                return process.is_running();
            };

            if spread.missing.is_empty() {
                self.acknowledged.insert(pending.key.clone(), *confirmed_at);
            }
            false
        });
    }

    /// Checks that every synced node has every acknowledged write.
    fn check(&mut self) {
        self.collect_acknowledgements();

        for name in self.world.live() {
            if self.world.is_in_sync(&name) {
                let stored = self.world.stored_keys(self.world.pid_of(&name));
                let result = check::check_acknowledged(&self.acknowledged, &stored, self.world.now);
                self.world.require(name.as_str(), result);
            }
        }
    }
}

impl World {
    pub(crate) fn is_in_sync(&self, id: &NodeId) -> bool {
        self.is_up(id) && self.process(id).outputs.synced_peers.is_some()
    }

    /// Whether a node and all other live nodes see one another alive in their current epochs.
    pub(super) fn has_rejoined(&self, id: &NodeId) -> bool {
        self.live()
            .iter()
            .all(|other| self.sees_current_epoch(id, other) && self.sees_current_epoch(other, id))
    }

    /// Whether `observer` sees `member` alive in its current epoch.
    fn sees_current_epoch(&self, observer: &NodeId, member: &NodeId) -> bool {
        let Some(info) = self.info(observer, member) else {
            return false;
        };

        let epoch = self.process(member).core.local_node().epoch;
        info.status == NodeStatus::Alive && info.epoch == epoch
    }

    /// The keys that a process stores, with the world time at which each was written.
    pub(super) fn stored_keys(&self, pid: Pid) -> BTreeMap<String, u64> {
        let mut keys = BTreeMap::new();
        for record in self.procs[pid].core.states(&STATE_TYPE) {
            let written_ms = wall_ms(record.timestamp).saturating_sub(WALL_BASE_MS);
            keys.insert(record.key, written_ms * MICROS_PER_MILLI);
        }

        keys
    }

    /// Checks a process that reports `synced` against the records of all other synced nodes.
    pub(super) fn check_sync_report(&self, pid: Pid) -> Result<(), String> {
        if !self.is_rollout {
            return Ok(());
        }

        let stored = self.stored_keys(pid);
        for id in self.live() {
            let peer_pid = self.pid_of(&id);
            if peer_pid != pid && self.is_in_sync(&id) {
                let peer_records = self.stored_keys(peer_pid);
                check::check_synced(&stored, &id, &peer_records, self.now)?;
            }
        }

        Ok(())
    }
}
