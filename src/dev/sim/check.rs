//! The simulator's invariants: safety after each step, and convergence once faults have ended. Each
//! check depends only on the observations it is given, so that a test can make it fire.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    time::{Duration, SystemTime},
};

use crate::{
    ClusterEvent, EventKind, NodeId, NodeStatus, StateType, SyncableState,
    dev::sim::{WALL_BASE_MS, arrivals::Arrivals, clock::micros, fault_kinds::Lie, process::Pid},
    proto::Signed,
    wire::CloseCode,
};

/// Steps that may happen at one instant before it counts as a loop.
pub(crate) const STEPS_AT_ONCE_MAX: u64 = 20_000;
/// Outputs of one input before it counts as a loop: a frame full of the smallest records gives some
/// 50,000.
pub(crate) const OUTPUTS_AT_ONCE_MAX: u64 = 100_000;
/// Frames that may be queued on one stream. The transport ends the stream beyond this.
pub(crate) const FRAMES_WAITING_MAX: usize = 32;

const YEAR_MS: u64 = 365 * 24 * 3_600_000;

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
/// A register at one process. The writer is set only for per-node types.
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
    /// Whether it has a time to live. After its expiry any record may follow.
    expires: bool,
}

/// Type, key and writer.
type WriteKey = (StateType, String, NodeId);
/// A value and its version.
type Versioned = (Vec<u8>, u64);

/// The liar, and the anomalies that it can cause at honest nodes.
#[derive(Debug)]
struct BadMember {
    id: NodeId,
    /// Types in which it cannot alter or forge other nodes' records.
    signed: Signed,
    /// Whether it reports dots falsely as deleted or known. A node can then miss a superseding
    /// record, and store neither version until the divergence is repaired.
    hides: bool,
    /// Whether it makes others forget dead or left members.
    forgets_members: bool,
    /// The tombstone lifetime in microseconds. After it, the liar can resurrect a deleted record.
    forgets_after: u64,
}

impl BadMember {
    /// Whether the liar can cause `record` to be delivered although nobody wrote it.
    fn may_invent(&self, record: &SyncableState) -> bool {
        let forgot = self.hides && record.deleted;
        record.source_node == self.id || !self.signed.covers(record.state_type.as_str()) || forgot
    }

    /// Whether the liar can cause `record` to be delivered again or late, by having its successor
    /// dropped.
    fn may_bring_back(&self, record: &SyncableState) -> bool {
        self.may_invent(record) || self.hides
    }
}

/// The state of the safety checks. The hash maps are never iterated, so their order cannot affect a
/// run.
#[derive(Debug, Default)]
pub(crate) struct Checker {
    /// The latest epoch and incarnation seen, by observer and member.
    lives: HashMap<(Pid, NodeId), (u64, u64)>,
    /// The latest epoch and incarnation that each node has claimed.
    claimed: HashMap<NodeId, (u64, u64)>,
    /// The latest epoch of each process.
    epochs: HashMap<Pid, u64>,
    /// The latest write of each value and version. `None` stands for a removal of any version.
    written: HashMap<WriteKey, HashMap<Option<Versioned>, Write>>,
    /// Removed keys. A node that was away for longer than the tombstone lived sees the removal with
    /// its old version.
    removed: HashSet<(StateType, String)>,
    /// When a key was last removed, or its removal last delivered.
    gone: HashMap<(StateType, String), u64>,
    /// Types that a process has disabled and enabled again, so that their records are delivered
    /// again.
    relearning: HashSet<(Pid, StateType)>,
    writes: u64,
    /// Each process's own writes, by version and timestamp.
    own: HashSet<(Pid, WriteKey, u64, SystemTime)>,
    /// Whether a leave may go unnoticed in this run, and look like a death.
    goodbyes_lost: bool,
    applied: HashSet<AppliedKey>,
    registers: HashMap<RegisterKey, Applied>,
    /// A member's status according to its latest event, by observer.
    paths: HashMap<(Pid, NodeId), NodeStatus>,
    /// Members forgotten on request. They may appear to join as new.
    forgotten: BTreeSet<NodeId>,
    /// Nodes that have begun an epoch years ahead. A peer that accepted it repeats their shared
    /// writes with the next version, and drops their registers.
    years_ahead: BTreeSet<NodeId>,
    ends: HashMap<NodeId, Exit>,
    bad: Option<BadMember>,
    pub(crate) arrivals: Arrivals,
    /// Steps so far at the present instant.
    instant: (u64, u64),
}

impl Checker {
    /// Checks that a member's epoch and incarnation never decrease at one observer, nor exceed what
    /// it claimed.
    pub(crate) fn see_incarnation(
        &mut self,
        observer: Pid,
        member: &NodeId,
        incarnation: (u64, u64),
    ) -> Result<(), String> {
        let previous = self.lives.entry((observer, member.clone())).or_default();
        if incarnation < *previous && !self.forgotten.contains(member) {
            return Err(format!(
                "{member} went back from epoch and incarnation {previous:?} to {incarnation:?}"
            ));
        }
        *previous = incarnation;
        match self.claimed.get(member) {
            Some(claimed) if incarnation > *claimed => Err(format!(
                "{member} is seen at {incarnation:?}, but has claimed at most {claimed:?}"
            )),
            None if self.bad.is_some() => {
                Err(format!("{member} is a member, and there is no such node"))
            }
            _ => Ok(()),
        }
    }

    /// Records that `node` is the liar. Assumes that it is the only one and that the network has no
    /// faults.
    pub(crate) fn set_liar(
        &mut self,
        node: &NodeId,
        signed: &Signed,
        lies: &BTreeSet<Lie>,
        tombstone_ttl: Duration,
    ) {
        let hides_records = lies.contains(&Lie::Bygone) || lies.contains(&Lie::Coverage);
        let forgets_members = lies.contains(&Lie::Forgets);
        let tombstone_ttl_micros = micros(tombstone_ttl);
        self.bad = Some(BadMember {
            id: node.clone(),
            signed: signed.clone(),
            hides: hides_records,
            forgets_members,
            forgets_after: tombstone_ttl_micros,
        });
        if forgets_members {
            self.forgotten(node); // it may claim to have left first
        }
    }

    /// Whether nodes may disagree on `record` until it expires: digests omit expiring records.
    pub(crate) fn may_differ_for_a_while(&self, record: &SyncableState) -> bool {
        self.bad
            .as_ref()
            .is_some_and(|adversary| adversary.may_bring_back(record))
    }

    /// Whether the liar reports dots falsely as deleted or known.
    pub(crate) fn may_be_hidden(&self) -> bool {
        self.bad.as_ref().is_some_and(|adversary| adversary.hides)
    }

    /// Records an epoch and incarnation that `node` has signed.
    pub(crate) fn signs(&mut self, node: &NodeId, incarnation: (u64, u64)) {
        let claimed = self.claimed.entry(node.clone()).or_default();
        *claimed = incarnation.max(*claimed);
    }

    /// Checks that no lie makes an honest node close the connection of another that has not left.
    pub(crate) fn closes(
        &self,
        peer: &NodeId,
        code: CloseCode,
        reason: &str,
    ) -> Result<(), String> {
        match &self.bad {
            Some(adversary)
                if adversary.id != *peer && self.ends.get(peer) != Some(&Exit::Left) =>
            {
                Err(format!(
                    "closes the connection of {peer}, who is honest: {}, {reason}",
                    code.name()
                ))
            }
            _ => Ok(()),
        }
    }

    /// Records a process's own epoch and incarnation.
    pub(crate) fn claims(&mut self, pid: Pid, node: &NodeId, incarnation: (u64, u64)) {
        self.epochs.insert(pid, incarnation.0);
        if incarnation.0 > WALL_BASE_MS + YEAR_MS {
            self.years_ahead.insert(node.clone());
        }
        let claimed = self.claimed.entry(node.clone()).or_default();
        *claimed = incarnation.max(*claimed);
    }

    /// Records a user's write.
    pub(crate) fn writes(&mut self, pid: Pid, epoch: u64, record: &SyncableState, expires: bool) {
        self.writes += 1;
        let write = Write {
            writer: pid,
            epoch,
            number: self.writes,
            expires,
        };
        let written = self.written.entry(write_key(record)).or_default();
        written.insert(
            Some((record.value.as_bytes().to_vec(), record.version)),
            write,
        );
        if expires {
            written.insert(None, write);
            // Once it expires, the records that it superseded may be applied again.
            self.registers
                .remove(&(pid, record.state_type.clone(), record.key.clone(), None));
        } else if self
            .bad
            .as_ref()
            .is_some_and(|adversary| adversary.id != record.source_node)
        {
            self.arrivals.writes(self.instant.0, record);
        }
        self.own
            .insert((pid, write_key(record), record.version, record.timestamp));
    }

    /// Records a user's removal of a key.
    pub(crate) fn removes(
        &mut self,
        pid: Pid,
        epoch: u64,
        (state_type, key, node): (&StateType, &str, &NodeId),
    ) {
        self.writes += 1;
        let place = (state_type.clone(), key.into(), node.clone());
        let write = Write {
            writer: pid,
            epoch,
            number: self.writes,
            expires: false,
        };
        self.written.entry(place).or_default().insert(None, write);
        self.removed.insert((state_type.clone(), key.into()));
        self.gone
            .insert((state_type.clone(), key.into()), self.instant.0);
    }

    /// Records that a process drops a type and will receive it again.
    pub(crate) fn relearns(&mut self, observer: Pid, state_type: &StateType) {
        self.relearning.insert((observer, state_type.clone()));
    }

    /// Allows a node that left to be declared dead.
    pub(crate) fn allow_lost_leaves(&mut self) {
        self.goodbyes_lost = true;
    }

    /// Checks a delivery to a provider: the record was written, arrives once per process and in its
    /// register's order, and is not the process's own, except as its expiry.
    pub(crate) fn apply(&mut self, observer: Pid, record: &SyncableState) -> Result<(), String> {
        let SyncableState {
            state_type,
            key,
            version,
            source_node,
            ..
        } = record;
        let removed = if record.deleted { " (removed)" } else { "" };
        let what = format!("{state_type}/{key} of {source_node}, version {version}{removed},");
        let write = self
            .write_of(record, source_node, *version)
            .or_else(|| self.repeated_write(record));
        let write = write.or_else(|| self.rewritten(record));
        let dropped = state_type.is_per_node() && self.years_ahead.contains(source_node)
            || self.may_be_retired(record);
        let bygone = record.deleted
            && write.is_none()
            && (dropped || self.removed.contains(&(state_type.clone(), key.clone())));
        let gone = (state_type.clone(), key.clone());
        if record.deleted {
            self.gone.insert(gone.clone(), self.instant.0);
        }
        let gone = self.gone.get(&gone).copied();
        let adversary = self.bad.as_ref();
        let is_forgotten = |adversary: &BadMember| {
            gone.is_some_and(|gone| self.instant.0.saturating_sub(gone) >= adversary.forgets_after)
        };
        let (invented, back) = (
            adversary.is_some_and(|adversary| adversary.may_invent(record)),
            adversary.is_some_and(|adversary| {
                is_forgotten(adversary) || adversary.may_bring_back(record)
            }) || self.may_be_retired(record),
        );
        if write.is_none() && !bygone && !invented && !self.written.is_empty() {
            return Err(format!("{what} was written by nobody"));
        }
        if adversary.is_some() {
            self.arrivals
                .delivers(self.instant.0, observer, record, write.is_some());
        }
        // With a liar, tombstones may repeat: a divergence repair resends collected ones, and a
        // writer that raises its epoch republishes its own.
        let resent = record.deleted && adversary.is_some();
        // A record also expires at its writer, and its tombstone may arrive again after it was
        // collected.
        let ends = record.deleted && write.is_some_and(|write| write.expires);
        if !bygone
            && !back
            && !resent
            && !ends
            && self
                .own
                .contains(&(observer, write_key(record), *version, record.timestamp))
        {
            return Err(format!("{what} came back to its writer"));
        }
        let per_node = state_type.is_per_node();
        let register = (
            observer,
            state_type.clone(),
            key.clone(),
            per_node.then(|| source_node.clone()),
        );
        // A writer whose clock went back republishes its records once it has raised its epoch.
        let both = self
            .registers
            .get(&register)
            .and_then(|before| before.write.zip(write));
        let again = both.is_some_and(|(before, write)| {
            per_node
                && self.last_epoch(before) > write.epoch
                && self.last_epoch(write) >= before.epoch
        });
        let relearns = self.relearning.contains(&(observer, state_type.clone()));
        let may_be_again = again || dropped || relearns || back || resent || ends;
        if !self.applied.insert(applied_key(observer, record)) && !may_be_again {
            return Err(format!("{what} was applied twice"));
        }

        let applied = Applied {
            version: *version,
            source: source_node.clone(),
            deleted: record.deleted,
            write,
        };
        let Some(before) = self.registers.insert(register, applied) else {
            return Ok(());
        };
        if back || (per_node && relearns) {
            return Ok(());
        }
        self.check_order(&before, record, write)
            .map_err(|reason| format!("{what} {reason}"))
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
            if !has_expiry && (*version, source) > (record.version, &record.source_node) {
                return Err(format!("was applied after version {version} of {source}"));
            }
            return Ok(());
        }

        // A restarted writer's versions may be lower although its writes are later. Records of a
        // greater epoch still win, until the writer learns of that epoch and moves beyond it.
        if let Some((late, write)) = previous.write.zip(write)
            && !previous.deleted
            && !record.deleted
            && write.number < late.number
            && self.last_epoch(write) <= late.epoch
        {
            return Err(format!(
                "was applied after a later write, version {version}"
            ));
        }
        Ok(())
    }

    fn write_of(&self, record: &SyncableState, writer: &NodeId, version: u64) -> Option<Write> {
        let written = self.written.get(&(
            record.state_type.clone(),
            record.key.clone(),
            writer.clone(),
        ))?;
        written
            .get(&(!record.deleted).then(|| (record.value.as_bytes().to_vec(), version)))
            .copied()
    }

    /// Whether this is an observation of a run that has ended. A liar can advance a node's
    /// calendar, so that the node retires it early, and gets it again from a peer.
    fn may_be_retired(&self, record: &SyncableState) -> bool {
        if self.bad.is_none() || !record.state_type.stops_counting_at_death() {
            return false;
        }
        let Some((latest, _)) = self.claimed.get(&record.source_node) else {
            return false;
        };
        let mut writes = self.written.get(&write_key(record)).into_iter().flatten();
        writes.any(|(value, write)| {
            value
                .as_ref()
                .is_some_and(|(_, version)| *version == record.version)
                && self.last_epoch(*write) < *latest
        })
    }

    /// The write in a wrong epoch that the record's source has taken over.
    fn repeated_write(&self, record: &SyncableState) -> Option<Write> {
        let version = record
            .version
            .checked_sub(1)
            .filter(|_| !record.state_type.is_per_node())?;
        self.years_ahead
            .iter()
            .find_map(|writer| self.write_of(record, writer, version))
    }

    /// The write that the record's source has repeated with a higher version, to supersede one of
    /// its earlier run.
    fn rewritten(&self, record: &SyncableState) -> Option<Write> {
        let written = self
            .written
            .get(&write_key(record))
            .filter(|_| !record.deleted)?;
        let values = || {
            written
                .iter()
                .filter_map(|(value, write)| Some((value.as_ref()?, *write)))
        };
        let is_beaten = |version: u64, write: Write| {
            values().any(|((_, other), earlier)| {
                earlier.writer != write.writer
                    && earlier.number < write.number
                    && (version..record.version).contains(other)
            })
        };
        let same = values().filter(|((value, _), _)| value[..] == *record.value.as_bytes());
        same.filter(|((_, version), write)| is_beaten(*version, *write))
            .map(|(_, write)| write)
            .max_by_key(|write| write.number)
    }

    /// The latest epoch under which a write can have been published.
    fn last_epoch(&self, write: Write) -> u64 {
        self.epochs
            .get(&write.writer)
            .map_or(write.epoch, |last| write.epoch.max(*last))
    }

    pub(crate) fn was_applied(&self, observer: Pid, record: &SyncableState) -> bool {
        self.applied.contains(&applied_key(observer, record))
    }

    /// Checks that a node that left is not declared dead, and that each member's events are in a
    /// legal order: it joins first, is suspected before it dies, and so on.
    pub(crate) fn event(
        &mut self,
        observer: Pid,
        observer_id: &NodeId,
        event: &ClusterEvent,
    ) -> Result<(), String> {
        let Some(node) = event.node_id.as_ref().filter(|node| *node != observer_id) else {
            return Ok(());
        };
        // The liar can replay a forgotten member's claim to a joining node, which then finds that
        // member silent.
        let taken_back = self.bad.is_some() && self.forgotten.contains(node);
        let left = !self.goodbyes_lost && !taken_back && self.ends.get(node) == Some(&Exit::Left);
        if event.kind == EventKind::NodeDead && left {
            return Err(format!("{node} left, and was declared dead: {event}"));
        }
        // Runs with a liar have no network faults, so only a lie can be the cause.
        let is_gone = matches!(event.kind, EventKind::NodeDead | EventKind::NodeLeave);
        if is_gone
            && !self.ends.contains_key(node)
            && self
                .bad
                .as_ref()
                .is_some_and(|adversary| adversary.id != *node)
        {
            return Err(format!(
                "{node} is running and honest, but got the event: {event}"
            ));
        }
        let was = self.paths.get(&(observer, node.clone())).copied();
        let (is, legal) = match event.kind {
            EventKind::NodeJoin => {
                let gone = matches!(was, None | Some(NodeStatus::Dead | NodeStatus::Left));
                (NodeStatus::Alive, gone || self.forgotten.contains(node))
            }
            EventKind::NodeSuspect => (NodeStatus::Suspect, was == Some(NodeStatus::Alive)),
            EventKind::NodeAlive => (NodeStatus::Alive, was == Some(NodeStatus::Suspect)),
            EventKind::NodeUpdate => (NodeStatus::Alive, was == Some(NodeStatus::Alive)),
            EventKind::NodeDead => (NodeStatus::Dead, was == Some(NodeStatus::Suspect)),
            // A member that was first seen as dead has had no join event.
            EventKind::NodeLeave => (NodeStatus::Left, was != Some(NodeStatus::Left)),
            _ => return Ok(()),
        };
        if !legal {
            let was = was.map_or("unheard of", NodeStatus::as_str);
            return Err(format!("{node} was {was}, and then came: {event}"));
        }
        self.paths.insert((observer, node.clone()), is);
        Ok(())
    }

    /// Checks that one input causes a bounded number of outputs.
    pub(crate) fn outputs(count: u64) -> Result<(), String> {
        if count > OUTPUTS_AT_ONCE_MAX {
            return Err(format!(
                "more than {OUTPUTS_AT_ONCE_MAX} outputs of one input: a loop"
            ));
        }
        Ok(())
    }

    /// No queue grows beyond what a small cluster can need.
    pub(crate) fn queues(queues: &[(&'static str, usize)]) -> Result<(), String> {
        let over = queues.iter().find(|(name, len)| {
            let most = match *name {
                "exchanges" => 16,
                "pings" => 1_000,
                "news" | "hand-offs" => 5_000,
                _ => 300,
            };
            *len > most
        });
        over.map_or(Ok(()), |(name, len)| Err(format!("{len} {name} wait")))
    }

    /// Checks that a core respects a stream's back-pressure.
    pub(crate) fn frames(waiting: usize) -> Result<(), String> {
        if waiting > FRAMES_WAITING_MAX {
            return Err(format!(
                "{waiting} frames of one stream wait; the transport would end it"
            ));
        }
        Ok(())
    }

    /// After `handle_timeout` nothing is due any more.
    pub(crate) fn timers(deadline: Option<u64>, now: u64) -> Result<(), String> {
        match deadline {
            Some(deadline) if deadline <= now => {
                Err(format!("a timer of {deadline} µs is still due at {now} µs"))
            }
            _ => Ok(()),
        }
    }

    /// Checks that virtual time advances.
    pub(crate) fn step(&mut self, now: u64) -> Result<(), String> {
        if self.instant.0 != now {
            self.instant = (now, 0);
        }
        self.instant.1 += 1;
        if self.instant.1 > STEPS_AT_ONCE_MAX {
            return Err(format!(
                "more than {STEPS_AT_ONCE_MAX} steps at {now} µs: a loop"
            ));
        }
        Ok(())
    }

    pub(crate) fn crashed(&mut self, node: &NodeId, epoch: u64) {
        // A node that crashes while leaving may be declared dead.
        self.ends.insert(node.clone(), Exit::Crashed(epoch));
    }

    pub(crate) fn leaves(&mut self, node: &NodeId) {
        self.ends.insert(node.clone(), Exit::Left);
        if self
            .bad
            .as_ref()
            .is_some_and(|adversary| adversary.forgets_members)
        {
            self.forgotten(node);
        }
    }

    pub(crate) fn restarted(&mut self, node: &NodeId) {
        self.ends.remove(node);
    }

    pub(crate) fn forgotten(&mut self, node: &NodeId) {
        self.forgotten.insert(node.clone());
    }

    /// Checks a belief about a stopped node against how it stopped. The error is the expected
    /// status.
    fn fits(&self, node: &NodeId, (status, epoch, _): Belief) -> Result<(), NodeStatus> {
        let (fits, expected) = match self.ends.get(node) {
            None => return Ok(()),
            Some(Exit::Left) => {
                let unheard = self.goodbyes_lost && status == NodeStatus::Dead;
                (status == NodeStatus::Left || unheard, NodeStatus::Left)
            }
            // It may have left, restarted and crashed before any surviving node noticed.
            Some(Exit::Crashed(life)) => {
                let before = status == NodeStatus::Left && epoch != *life;
                (status == NodeStatus::Dead || before, NodeStatus::Dead)
            }
        };
        if fits { Ok(()) } else { Err(expected) }
    }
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

/// Time allowed for a write to propagate, in microseconds.
const PROPAGATION: u64 = 1_000_000;

/// Checks that a node that reports `synced` has all but the newest records of a peer. Both maps
/// give write times.
pub(crate) fn synced(
    stored: &BTreeMap<String, u64>,
    peer: &NodeId,
    theirs: &BTreeMap<String, u64>,
    now: u64,
) -> Result<(), String> {
    let is_old = |at: u64| at + PROPAGATION < now;
    let lacks = theirs
        .iter()
        .filter(|(key, at)| is_old(**at) && !stored.contains_key(*key))
        .count();
    if lacks > 0 {
        return Err(format!(
            "reports synced, but lacks {lacks} of {} records of {peer}",
            theirs.len()
        ));
    }
    Ok(())
}

/// Checks that a synced node has all but the newest acknowledged writes.
pub(crate) fn acknowledged(
    acknowledged: &BTreeMap<String, u64>,
    stored: &BTreeMap<String, u64>,
    now: u64,
) -> Result<(), String> {
    let lost = acknowledged
        .iter()
        .find(|(key, at)| **at + PROPAGATION < now && !stored.contains_key(*key));
    match lost {
        Some((key, at)) => Err(format!("has lost {key}, which was acknowledged at {at} µs")),
        None => Ok(()),
    }
}

/// A member's status, epoch and incarnation, as one node sees them.
pub(crate) type Belief = (NodeStatus, u64, u64);

/// The members and records of one live node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeSnapshot {
    pub(crate) observer: String,
    pub(crate) members: BTreeMap<NodeId, Belief>,
    /// Version and value, by type, key and (for per-node types) source.
    pub(crate) states: BTreeMap<(StateType, String, NodeId), (u64, Vec<u8>)>,
}

/// Describes the first difference among live nodes, or between one of them and the truth.
pub(crate) fn disagreement(
    views: &[NodeSnapshot],
    ends: &Checker,
    live: &BTreeSet<NodeId>,
) -> Option<String> {
    for view in views {
        let observer = &view.observer;
        if let Some(missing) = live.iter().find(|id| !view.members.contains_key(*id)) {
            return Some(format!("{observer} does not know {missing}"));
        }
        for (member, belief) in &view.members {
            let status = belief.0;
            let fits = match (live.contains(member), status) {
                (true, NodeStatus::Alive) => Ok(()),
                (true, _) => Err(NodeStatus::Alive),
                (false, _) => ends.fits(member, *belief),
            };
            if let Err(expected) = fits {
                return Some(format!(
                    "{observer} sees {member} as {status} instead of {expected}"
                ));
            }
        }
    }
    let first = views.first()?;
    views
        .iter()
        .skip(1)
        .find_map(|view| difference(first, view))
}

fn difference(a: &NodeSnapshot, b: &NodeSnapshot) -> Option<String> {
    let who = format!("{} and {}", a.observer, b.observer);
    if a.members != b.members {
        let ids: BTreeSet<_> = a.members.keys().chain(b.members.keys()).collect();
        let id = ids
            .into_iter()
            .find(|id| a.members.get(*id) != b.members.get(*id))?;
        return Some(format!(
            "{who} differ in {id}: {:?}, {:?}",
            a.members.get(id),
            b.members.get(id)
        ));
    }
    if a.states != b.states {
        let keys: BTreeSet<_> = a.states.keys().chain(b.states.keys()).collect();
        let key = keys
            .into_iter()
            .find(|key| a.states.get(*key) != b.states.get(*key))?;
        return Some(format!(
            "{who} differ in {key:?}: {:?}, {:?}",
            a.states.get(key),
            b.states.get(key)
        ));
    }
    None
}
