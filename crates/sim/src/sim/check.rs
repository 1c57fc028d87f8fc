//! The simulator's safety invariants, which are checked after each step. `convergence` has those
//! that apply once faults have ended. Each check depends only on the values passed to it, so
//! that a test can make it fail.

mod convergence;

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    ops::Range,
    time::{Duration, SystemTime},
};

use phalanx_proto::{
    ClusterEvent, EventKind, NodeId, NodeStatus,
    internals::StateTypeInternals,
    proto::Signed,
    types::state::{StateType, SyncableState},
    wire::CloseCode,
};

pub(crate) use self::convergence::{NodeSnapshot, check_acknowledged, check_synced, disagreement};
use crate::sim::{WALL_BASE_MS, arrivals::Arrivals, clock::micros, fault_kinds::Lie, process::Pid};

/// The maximum number of steps at one instant. More count as an endless loop.
pub(crate) const STEPS_PER_INSTANT_MAX: u64 = 20_000;
/// The maximum number of outputs of one input. More count as an endless loop. A frame full of the
/// smallest records causes some 50,000.
pub(crate) const OUTPUTS_PER_INPUT_MAX: u64 = 100_000;
/// The maximum number of frames queued on one stream. The transport ends the stream beyond this.
pub(crate) const FRAMES_WAITING_MAX: usize = 32;

const HOUR_MS: u64 = 3_600_000;
const YEAR_MS: u64 = 365 * 24 * HOUR_MS;

/// How a node's latest process ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Exit {
    /// Crashed in this epoch.
    Crashed(u64),
    Left,
}

/// Identifies a delivery. Includes the timestamp, because a restarted writer may reuse a version,
/// and the tombstone flag, because an expired record becomes a tombstone with the same version.
type AppliedKey = (Pid, StateType, String, NodeId, u64, SystemTime, bool);
/// A register at one process. A register holds the current record of one key. The writer is set
/// only for per-node types.
type RegisterKey = (Pid, StateType, String, Option<NodeId>);

/// The record that a process last applied to a register.
#[derive(Debug)]
struct Applied {
    version: u64,
    source: NodeId,
    deleted: bool,
    /// The write that produced it, if that was made through the `World`.
    write: Option<Write>,
}

/// A write made through the `World`.
#[derive(Clone, Copy, Debug)]
struct Write {
    writer: Pid,
    /// The writer's epoch at the time. It may republish the record in a later one.
    epoch: u64,
    /// Position among all writes of the run.
    number: u64,
    /// Whether the record has a time to live. After its expiry any record may follow.
    expires: bool,
}

/// Type, key and writer.
type WriteKey = (StateType, String, NodeId);
/// A value and its version.
type VersionedValue = (Vec<u8>, u64);
/// The latest write of each value and version of one key. `None` represents a removal of any
/// version.
type KeyWrites = HashMap<Option<VersionedValue>, Write>;

/// The adversary, and the anomalies that it can cause at honest nodes.
#[derive(Debug)]
struct AdversaryModel {
    id: NodeId,
    /// The types in which the adversary cannot alter or forge other nodes' records.
    signed: Signed,
    /// Whether the adversary reports dots falsely as deleted or known. A node can then miss a
    /// superseding record, and store neither version until the divergence is repaired.
    hides_records: bool,
    /// Whether the adversary makes others forget dead or left members.
    forgets_members: bool,
    /// The tombstone lifetime in microseconds. After it, the adversary can resurrect a deleted
    /// record.
    tombstone_ttl_micros: u64,
}

impl AdversaryModel {
    /// Whether the adversary can cause `record` to be delivered although nobody wrote it.
    fn may_forge(&self, record: &SyncableState) -> bool {
        let is_own = record.source_node == self.id;
        let is_signed = self.signed.covers(record.state_type.as_str());
        let is_false_deletion = self.hides_records && record.deleted;
        is_own || !is_signed || is_false_deletion
    }

    /// Whether the adversary can cause `record` to be delivered again or late, by having its
    /// successor dropped.
    fn may_redeliver(&self, record: &SyncableState) -> bool {
        self.may_forge(record) || self.hides_records
    }
}

/// The state of the safety checks. No result depends on the iteration order of the hash maps, so it
/// cannot affect a run.
#[derive(Debug, Default)]
pub(crate) struct Checker {
    /// The latest epoch and incarnation seen, by observer and member.
    incarnations: HashMap<(Pid, NodeId), (u64, u64)>,
    /// The latest epoch and incarnation that each node has claimed.
    claimed: HashMap<NodeId, (u64, u64)>,
    /// The latest epoch of each process.
    epochs: HashMap<Pid, u64>,
    written: HashMap<WriteKey, KeyWrites>,
    /// Removed keys. A node that was absent for longer than the tombstone's lifetime sees the
    /// removal with its old version.
    removed: HashSet<(StateType, String)>,
    /// When a key was last removed, or its removal last delivered.
    removed_at: HashMap<(StateType, String), u64>,
    /// Types that a process has disabled and enabled again, so that their records are delivered
    /// again.
    relearnt_types: HashSet<(Pid, StateType)>,
    write_count: u64,
    /// Each process's own writes, by version and timestamp.
    own_writes: HashSet<(Pid, WriteKey, u64, SystemTime)>,
    /// Whether a leave may go unnoticed in this run, and look like a death.
    allows_lost_leaves: bool,
    applied: HashSet<AppliedKey>,
    registers: HashMap<RegisterKey, Applied>,
    /// A member's status according to its latest event, by observer.
    statuses: HashMap<(Pid, NodeId), NodeStatus>,
    /// Members forgotten on request. They may appear to join as new.
    forgotten: BTreeSet<NodeId>,
    /// Nodes that have begun an epoch years in the future. A peer that accepted such an epoch
    /// republishes the node's shared writes with the next version, and drops its registers.
    nodes_years_ahead: BTreeSet<NodeId>,
    /// How each stopped node ended.
    exits: HashMap<NodeId, Exit>,
    adversary: Option<AdversaryModel>,
    pub(crate) arrivals: Arrivals,
    /// The time of the latest step.
    now: u64,
    /// The number of steps so far at that time.
    steps_at_now: u64,
}

impl Checker {
    /// Checks that a member's epoch and incarnation never decrease at one observer, nor exceed what
    /// it claimed.
    pub(crate) fn check_incarnation(
        &mut self,
        observer: Pid,
        member: &NodeId,
        incarnation: (u64, u64),
    ) -> Result<(), String> {
        let key = (observer, member.clone());
        let previous = self.incarnations.entry(key).or_default();
        if incarnation < *previous && !self.forgotten.contains(member) {
            return Err(format!(
                "{member} went back from epoch and incarnation {previous:?} to {incarnation:?}"
            ));
        }
        *previous = incarnation;

        let Some(claimed) = self.claimed.get(member) else {
            if self.adversary.is_some() {
                return Err(format!("{member} is a member, and there is no such node"));
            }
            return Ok(());
        };
        if incarnation > *claimed {
            return Err(format!(
                "{member} is seen at {incarnation:?}, but has claimed at most {claimed:?}"
            ));
        }

        Ok(())
    }

    /// Records that `node` is the adversary. Assumes that it is the only one and that the network
    /// has no faults.
    pub(crate) fn set_adversary(
        &mut self,
        node: &NodeId,
        signed: &Signed,
        lies: &BTreeSet<Lie>,
        tombstone_ttl: Duration,
    ) {
        let hides_records = lies.contains(&Lie::Bygone) || lies.contains(&Lie::Coverage);
        let forgets_members = lies.contains(&Lie::Forgets);
        let tombstone_ttl_micros = micros(tombstone_ttl);

        self.adversary = Some(AdversaryModel {
            id: node.clone(),
            signed: signed.clone(),
            hides_records,
            forgets_members,
            tombstone_ttl_micros,
        });

        if forgets_members {
            self.on_forget(node); // it may claim to have left first
        }
    }

    /// Whether nodes may disagree on `record` until it expires: digests omit expiring records.
    pub(crate) fn may_differ_until_expiry(&self, record: &SyncableState) -> bool {
        self.adversary
            .as_ref()
            .is_some_and(|adversary| adversary.may_redeliver(record))
    }

    /// Whether the adversary reports dots falsely as deleted or known.
    pub(crate) fn may_hide_records(&self) -> bool {
        self.adversary
            .as_ref()
            .is_some_and(|adversary| adversary.hides_records)
    }

    /// Records an epoch and incarnation that `node` has signed.
    pub(crate) fn on_signed_claim(&mut self, node: &NodeId, incarnation: (u64, u64)) {
        let claimed = self.claimed.entry(node.clone()).or_default();
        *claimed = incarnation.max(*claimed);
    }

    /// Checks that no lie makes an honest node close its connection to another honest node, unless
    /// that node has left.
    pub(crate) fn check_close(
        &self,
        peer: &NodeId,
        code: CloseCode,
        reason: &str,
    ) -> Result<(), String> {
        let Some(adversary) = &self.adversary else {
            return Ok(());
        };
        if adversary.id == *peer || self.has_left(peer) {
            return Ok(());
        }

        Err(format!(
            "closes the connection of {peer}, who is honest: {}, {reason}",
            code.name()
        ))
    }

    fn has_left(&self, node: &NodeId) -> bool {
        self.exits.get(node) == Some(&Exit::Left)
    }

    /// Whether the run has an adversary, and `node` is another node.
    fn is_potential_victim(&self, node: &NodeId) -> bool {
        self.adversary
            .as_ref()
            .is_some_and(|adversary| adversary.id != *node)
    }

    /// Records a process's own epoch and incarnation.
    pub(crate) fn on_own_claim(&mut self, pid: Pid, node: &NodeId, incarnation: (u64, u64)) {
        let (epoch, _) = incarnation;
        self.epochs.insert(pid, epoch);
        if epoch > WALL_BASE_MS + YEAR_MS {
            self.nodes_years_ahead.insert(node.clone());
        }

        self.on_signed_claim(node, incarnation);
    }

    /// Records a user's write.
    pub(crate) fn on_write(&mut self, pid: Pid, epoch: u64, record: &SyncableState, expires: bool) {
        self.write_count += 1;
        let write = Write {
            writer: pid,
            epoch,
            number: self.write_count,
            expires,
        };

        let value = (record.value.as_bytes().to_vec(), record.version);
        let written = self.written.entry(write_key(record)).or_default();
        written.insert(Some(value), write);

        if expires {
            written.insert(None, write);

            // Once the record expires, the records that it superseded may be applied again.
            let register = (pid, record.state_type.clone(), record.key.clone(), None);
            self.registers.remove(&register);
        } else if self.is_potential_victim(&record.source_node) {
            self.arrivals.on_write(self.now, record);
        }

        let own_write = (pid, write_key(record), record.version, record.timestamp);
        self.own_writes.insert(own_write);
    }

    /// Records a user's removal of a key.
    pub(crate) fn on_remove(
        &mut self,
        pid: Pid,
        epoch: u64,
        (state_type, key, node): (&StateType, &str, &NodeId),
    ) {
        self.write_count += 1;
        let write = Write {
            writer: pid,
            epoch,
            number: self.write_count,
            expires: false,
        };

        let write_key = (state_type.clone(), key.into(), node.clone());
        let written = self.written.entry(write_key).or_default();
        written.insert(None, write);

        let type_and_key = (state_type.clone(), key.to_owned());
        self.removed.insert(type_and_key.clone());
        self.removed_at.insert(type_and_key, self.now);
    }

    /// Records that a process drops a type and will receive it again.
    pub(crate) fn on_relearn(&mut self, observer: Pid, state_type: &StateType) {
        self.relearnt_types.insert((observer, state_type.clone()));
    }

    /// Allows a node that left to be declared dead.
    pub(crate) fn allow_lost_leaves(&mut self) {
        self.allows_lost_leaves = true;
    }

    /// Checks a delivery to a provider. The record must have been written by a user, and must
    /// arrive once per process, in its register's order. A process must not receive its own write,
    /// except as the tombstone of its expiry.
    pub(crate) fn check_delivery(
        &mut self,
        observer: Pid,
        record: &SyncableState,
    ) -> Result<(), String> {
        let state_type = &record.state_type;
        let label = describe(record);
        let write = self.originating_write(record);
        let may_be_dropped = self.may_be_dropped(record);

        let type_and_key = (state_type.clone(), record.key.clone());
        let may_be_removed = may_be_dropped || self.removed.contains(&type_and_key);
        let is_implied_removal = record.deleted && write.is_none() && may_be_removed;
        if record.deleted {
            self.removed_at.insert(type_and_key.clone(), self.now);
        }
        let may_resurface = self.may_resurface(record, &type_and_key);

        // Somebody must have written the record.
        let adversary = self.adversary.as_ref();
        let may_be_forged = adversary.is_some_and(|adversary| adversary.may_forge(record));
        let is_explained = write.is_some() || is_implied_removal || may_be_forged;
        let has_tracked_writes = !self.written.is_empty();
        if !is_explained && has_tracked_writes {
            return Err(format!("{label} was written by nobody"));
        }

        if adversary.is_some() {
            let is_genuine = write.is_some();
            let arrivals = &mut self.arrivals;
            arrivals.on_delivery(self.now, observer, record, is_genuine);
        }

        // With an adversary, tombstones may repeat: a divergence repair resends collected ones, and
        // a writer that raises its epoch republishes its own.
        let may_be_resent = record.deleted && adversary.is_some();
        // A record also expires at its writer, and its tombstone may arrive again after it was
        // collected.
        let is_expiry = record.deleted && write.is_some_and(|write| write.expires);
        let may_repeat = may_resurface || may_be_resent || is_expiry;

        // The record must not return to its writer.
        if !is_implied_removal && !may_repeat && self.is_own_write(observer, record) {
            return Err(format!("{label} came back to its writer"));
        }

        // The record must be applied only once.
        let register = register_key(observer, record);
        let is_republished = state_type.is_per_node() && self.is_republished(&register, write);
        let is_relearning = self
            .relearnt_types
            .contains(&(observer, state_type.clone()));
        let may_apply_again = may_repeat || may_be_dropped || is_republished || is_relearning;
        let is_new = self.applied.insert(applied_key(observer, record));
        if !is_new && !may_apply_again {
            return Err(format!("{label} was applied twice"));
        }

        // The record must be applied in its register's order.
        let applied = Applied {
            version: record.version,
            source: record.source_node.clone(),
            deleted: record.deleted,
            write,
        };
        let Some(previous) = self.registers.insert(register, applied) else {
            return Ok(());
        };
        if may_resurface || (state_type.is_per_node() && is_relearning) {
            return Ok(());
        }

        self.check_order(&previous, record, write)
            .map_err(|reason| format!("{label} {reason}"))
    }

    /// The user's write that produced `record`.
    fn originating_write(&self, record: &SyncableState) -> Option<Write> {
        self.find_write(record, &record.source_node, record.version)
            .or_else(|| self.adopted_write(record))
            .or_else(|| self.reissued_write(record))
    }

    /// Whether a node may drop `record` although nobody has removed it.
    fn may_be_dropped(&self, record: &SyncableState) -> bool {
        let is_years_ahead = self.nodes_years_ahead.contains(&record.source_node);
        (record.state_type.is_per_node() && is_years_ahead) || self.may_be_retired(record)
    }

    /// Whether the adversary can cause `record` to be delivered again or late.
    fn may_resurface(&self, record: &SyncableState, type_and_key: &(StateType, String)) -> bool {
        let Some(adversary) = &self.adversary else {
            return false;
        };

        if let Some(&removed_at) = self.removed_at.get(type_and_key) {
            let tombstone_age = self.now.saturating_sub(removed_at);
            if tombstone_age >= adversary.tombstone_ttl_micros {
                return true;
            }
        }

        adversary.may_redeliver(record) || self.may_be_retired(record)
    }

    fn is_own_write(&self, pid: Pid, record: &SyncableState) -> bool {
        let own_write = (pid, write_key(record), record.version, record.timestamp);
        self.own_writes.contains(&own_write)
    }

    /// Whether `write` may have been published again. A writer whose clock went back republishes
    /// its records once it has raised its epoch.
    fn is_republished(&self, register: &RegisterKey, write: Option<Write>) -> bool {
        let applied = self.registers.get(register);
        let previous = applied.and_then(|applied| applied.write);
        let (Some(previous), Some(write)) = (previous, write) else {
            return false;
        };

        // Only a writer that has reached the other write's epoch can publish over that write.
        let previous_may_have_won = self.last_epoch(previous) > write.epoch;
        let write_may_have_followed = self.last_epoch(write) >= previous.epoch;
        previous_may_have_won && write_may_have_followed
    }

    /// Checks that a record may follow the one that its register had before.
    fn check_order(
        &self,
        previous: &Applied,
        record: &SyncableState,
        write: Option<Write>,
    ) -> Result<(), String> {
        let Applied {
            version, source, ..
        } = previous;

        if !record.state_type.is_per_node() {
            let has_expiry = previous.write.is_some_and(|write| write.expires);
            // The later version wins, and among equal versions the greater source.
            let previous_wins = (*version, source) > (record.version, &record.source_node);
            if previous_wins && !has_expiry {
                return Err(format!("was applied after version {version} of {source}"));
            }
            return Ok(());
        }

        // A restarted writer's versions may be lower although its writes are later. Records of a
        // greater epoch still win, until the writer learns of that epoch and moves beyond it.
        let (Some(previous_write), Some(write)) = (previous.write, write) else {
            return Ok(());
        };
        let has_tombstone = previous.deleted || record.deleted;
        let is_earlier = write.number < previous_write.number;
        let may_have_greater_epoch = self.last_epoch(write) > previous_write.epoch;
        if !has_tombstone && is_earlier && !may_have_greater_epoch {
            return Err(format!(
                "was applied after a later write, version {version}"
            ));
        }

        Ok(())
    }

    fn find_write(&self, record: &SyncableState, writer: &NodeId, version: u64) -> Option<Write> {
        let key = (
            record.state_type.clone(),
            record.key.clone(),
            writer.clone(),
        );
        let written = self.written.get(&key)?;

        let value = if record.deleted {
            None
        } else {
            Some((record.value.as_bytes().to_vec(), version))
        };
        written.get(&value).copied()
    }

    /// Whether the adversary can make a node retire `record` early, and then receive it again from
    /// a peer. This applies to records that stop counting at their writer's death, if the epoch
    /// of the write has ended, because the adversary can advance a node's cluster clock. A forgery
    /// ends an epoch too: the writer moves on, and its republished records take time to arrive.
    fn may_be_retired(&self, record: &SyncableState) -> bool {
        if self.adversary.is_none() || !record.state_type.stops_counting_at_death() {
            return false;
        }
        let Some(&(latest_epoch, _)) = self.claimed.get(&record.source_node) else {
            return false;
        };
        let Some(written) = self.written.get(&write_key(record)) else {
            return false;
        };

        value_writes(written).any(|((_, version), write)| {
            let has_epoch_ended = write.epoch < latest_epoch;
            *version == record.version && has_epoch_ended
        })
    }

    /// The write from an epoch years in the future that the record's source has republished as its
    /// own, with the next version.
    fn adopted_write(&self, record: &SyncableState) -> Option<Write> {
        if record.state_type.is_per_node() {
            return None;
        }

        let version = record.version.checked_sub(1)?;
        self.nodes_years_ahead
            .iter()
            .find_map(|writer| self.find_write(record, writer, version))
    }

    /// The write that the record's source has repeated with a higher version, to supersede a write
    /// of its previous process.
    fn reissued_write(&self, record: &SyncableState) -> Option<Write> {
        if record.deleted {
            return None;
        }

        let written = self.written.get(&write_key(record))?;
        let mut latest: Option<Write> = None;
        for ((value, version), write) in value_writes(written) {
            let has_same_value = value[..] == *record.value.as_bytes();
            let passed_versions = *version..record.version;
            if !has_same_value || !has_earlier_write_in(written, write, passed_versions) {
                continue;
            }

            if latest.is_none_or(|latest| write.number >= latest.number) {
                latest = Some(write);
            }
        }

        latest
    }

    /// The latest epoch under which a write can have been published.
    fn last_epoch(&self, write: Write) -> u64 {
        match self.epochs.get(&write.writer) {
            Some(&writer_epoch) => write.epoch.max(writer_epoch),
            None => write.epoch,
        }
    }

    pub(crate) fn was_applied(&self, observer: Pid, record: &SyncableState) -> bool {
        self.applied.contains(&applied_key(observer, record))
    }

    /// Checks that a node that left is not declared dead, and that each member's events are in a
    /// legal order: it joins first, is suspected before it dies, and so on.
    pub(crate) fn check_event(
        &mut self,
        observer: Pid,
        observer_id: &NodeId,
        event: &ClusterEvent,
    ) -> Result<(), String> {
        let Some(node) = event.node_id.as_ref().filter(|node| *node != observer_id) else {
            return Ok(());
        };

        // The adversary can replay a forgotten member's claim to a joining node, which then finds
        // that member silent.
        let may_be_replayed = self.adversary.is_some() && self.forgotten.contains(node);
        let must_stay_left = self.has_left(node) && !self.allows_lost_leaves && !may_be_replayed;
        if event.kind == EventKind::NodeDead && must_stay_left {
            return Err(format!("{node} left, and was declared dead: {event}"));
        }

        // Runs with an adversary have no network faults, so only a lie can be the cause.
        let is_departure = matches!(event.kind, EventKind::NodeDead | EventKind::NodeLeave);
        let is_running = !self.exits.contains_key(node);
        if is_departure && is_running && self.is_potential_victim(node) {
            return Err(format!(
                "{node} is running and honest, but got the event: {event}"
            ));
        }

        self.check_transition(observer, node, event)
    }

    /// Checks that `event` may follow the member's previous event, and records the new status.
    fn check_transition(
        &mut self,
        observer: Pid,
        node: &NodeId,
        event: &ClusterEvent,
    ) -> Result<(), String> {
        let previous = self.statuses.get(&(observer, node.clone())).copied();
        let was_alive = previous == Some(NodeStatus::Alive);
        let was_suspect = previous == Some(NodeStatus::Suspect);

        let (status, is_legal) = match event.kind {
            EventKind::NodeJoin => {
                let was_absent = !was_alive && !was_suspect;
                let may_join = was_absent || self.forgotten.contains(node);
                (NodeStatus::Alive, may_join)
            }
            EventKind::NodeSuspect => (NodeStatus::Suspect, was_alive),
            EventKind::NodeAlive => (NodeStatus::Alive, was_suspect),
            EventKind::NodeUpdate => (NodeStatus::Alive, was_alive),
            EventKind::NodeDead => (NodeStatus::Dead, was_suspect),
            // A member that was first seen as dead has had no join event.
            EventKind::NodeLeave => (NodeStatus::Left, previous != Some(NodeStatus::Left)),
            _ => return Ok(()),
        };
        if !is_legal {
            let previous = previous.map_or("unheard of", NodeStatus::as_str);
            return Err(format!("{node} was {previous}, and then came: {event}"));
        }

        self.statuses.insert((observer, node.clone()), status);
        Ok(())
    }

    /// Checks that one input causes a bounded number of outputs.
    pub(crate) fn check_output_count(count: u64) -> Result<(), String> {
        if count > OUTPUTS_PER_INPUT_MAX {
            return Err(format!(
                "more than {OUTPUTS_PER_INPUT_MAX} outputs of one input: a loop"
            ));
        }

        Ok(())
    }

    /// Checks that no queue grows beyond what a small cluster can need.
    pub(crate) fn check_queues(queues: &[(&'static str, usize)]) -> Result<(), String> {
        for &(name, len) in queues {
            let max_len = match name {
                "exchanges" => 16,
                "pings" => 1_000,
                "news" | "hand-offs" => 5_000,
                _ => 300,
            };
            if len > max_len {
                return Err(format!("{len} {name} wait"));
            }
        }

        Ok(())
    }

    /// Checks that a core respects a stream's back-pressure.
    pub(crate) fn check_queued_frames(frame_count: usize) -> Result<(), String> {
        if frame_count > FRAMES_WAITING_MAX {
            return Err(format!(
                "{frame_count} frames of one stream wait; the transport would end it"
            ));
        }

        Ok(())
    }

    /// Checks that no timer is still due after `handle_timeout`.
    pub(crate) fn check_timers(deadline: Option<u64>, now: u64) -> Result<(), String> {
        if let Some(deadline) = deadline
            && deadline <= now
        {
            return Err(format!("a timer of {deadline} µs is still due at {now} µs"));
        }

        Ok(())
    }

    /// Checks that virtual time advances.
    pub(crate) fn check_step(&mut self, now: u64) -> Result<(), String> {
        if self.now != now {
            self.now = now;
            self.steps_at_now = 0;
        }

        self.steps_at_now += 1;
        if self.steps_at_now > STEPS_PER_INSTANT_MAX {
            return Err(format!(
                "more than {STEPS_PER_INSTANT_MAX} steps at {now} µs: a loop"
            ));
        }

        Ok(())
    }

    pub(crate) fn on_crash(&mut self, node: &NodeId, epoch: u64) {
        // A node that crashes while leaving may be declared dead.
        self.exits.insert(node.clone(), Exit::Crashed(epoch));
    }

    pub(crate) fn on_leave(&mut self, node: &NodeId) {
        self.exits.insert(node.clone(), Exit::Left);

        if let Some(adversary) = &self.adversary
            && adversary.forgets_members
        {
            self.on_forget(node);
        }
    }

    pub(crate) fn on_restart(&mut self, node: &NodeId) {
        self.exits.remove(node);
    }

    pub(crate) fn on_forget(&mut self, node: &NodeId) {
        self.forgotten.insert(node.clone());
    }
}

/// Names a record at the start of an error message.
fn describe(record: &SyncableState) -> String {
    let SyncableState {
        state_type,
        key,
        version,
        source_node,
        ..
    } = record;
    let removed = if record.deleted { " (removed)" } else { "" };

    format!("{state_type}/{key} of {source_node}, version {version}{removed},")
}

/// The writes of a key without its removals.
fn value_writes(written: &KeyWrites) -> impl Iterator<Item = (&VersionedValue, Write)> {
    written
        .iter()
        .filter_map(|(value, write)| Some((value.as_ref()?, *write)))
}

/// Whether another process wrote one of `versions` before `write` was made.
fn has_earlier_write_in(written: &KeyWrites, write: Write, versions: Range<u64>) -> bool {
    value_writes(written).any(|((_, version), other)| {
        let is_by_other_process = other.writer != write.writer;
        let is_earlier = other.number < write.number;
        is_by_other_process && is_earlier && versions.contains(version)
    })
}

fn register_key(observer: Pid, record: &SyncableState) -> RegisterKey {
    let state_type = &record.state_type;
    let writer = state_type.is_per_node().then(|| record.source_node.clone());
    (observer, state_type.clone(), record.key.clone(), writer)
}

fn write_key(record: &SyncableState) -> WriteKey {
    (
        record.state_type.clone(),
        record.key.clone(),
        record.source_node.clone(),
    )
}

fn applied_key(observer: Pid, record: &SyncableState) -> AppliedKey {
    let SyncableState {
        state_type,
        key,
        version,
        source_node,
        timestamp,
        deleted,
        ..
    } = record.clone();

    (
        observer,
        state_type,
        key,
        source_node,
        version,
        timestamp,
        deleted,
    )
}
