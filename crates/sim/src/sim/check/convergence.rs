//! The convergence checks: a synced node has the records that it should have, and the live nodes
//! agree with one another and with what really happened.

use std::collections::{BTreeMap, BTreeSet};

use phalanx_proto::{NodeId, NodeStatus, types::state::StateType};

use super::{Checker, Exit};

/// Time allowed for a write to propagate, in microseconds.
const PROPAGATION_DELAY_MICROS: u64 = 1_000_000;

/// Checks that a node that reports being synced has all but the newest records of a peer. Both maps
/// give the write time of each key.
pub(crate) fn check_synced(
    stored: &BTreeMap<String, u64>,
    peer: &NodeId,
    peer_records: &BTreeMap<String, u64>,
    now: u64,
) -> Result<(), String> {
    let missing_count = overdue_writes(peer_records, stored, now).count();
    if missing_count > 0 {
        return Err(format!(
            "reports synced, but lacks {missing_count} of {} records of {peer}",
            peer_records.len()
        ));
    }

    Ok(())
}

/// Checks that a synced node has all but the newest acknowledged writes.
pub(crate) fn check_acknowledged(
    acknowledged: &BTreeMap<String, u64>,
    stored: &BTreeMap<String, u64>,
    now: u64,
) -> Result<(), String> {
    let Some((key, time)) = overdue_writes(acknowledged, stored, now).next() else {
        return Ok(());
    };

    Err(format!(
        "has lost {key}, which was acknowledged at {time} µs"
    ))
}

/// The writes that are missing from `stored` although they have had time to propagate.
fn overdue_writes<'a>(
    writes: &'a BTreeMap<String, u64>,
    stored: &BTreeMap<String, u64>,
    now: u64,
) -> impl Iterator<Item = (&'a String, &'a u64)> {
    writes
        .iter()
        .filter(move |&(_, &written_at)| written_at + PROPAGATION_DELAY_MICROS < now)
        .filter(|(key, _)| !stored.contains_key(*key))
}

/// A member's status, epoch and incarnation, as one node sees them.
type ObservedMember = (NodeStatus, u64, u64);

/// The members and records of one live node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeSnapshot {
    pub(crate) observer: String,
    pub(crate) members: BTreeMap<NodeId, ObservedMember>,
    /// Version and value, by type, key and (for per-node types) source.
    pub(crate) states: BTreeMap<(StateType, String, NodeId), (u64, Vec<u8>)>,
}

/// Describes the first difference among live nodes, or between one of them and what really
/// happened.
pub(crate) fn disagreement(
    snapshots: &[NodeSnapshot],
    checker: &Checker,
    live: &BTreeSet<NodeId>,
) -> Option<String> {
    for snapshot in snapshots {
        if let Some(error) = membership_error(snapshot, checker, live) {
            return Some(error);
        }
    }

    let (first, others) = snapshots.split_first()?;
    others.iter().find_map(|other| difference(first, other))
}

/// Describes the first member that a node does not know, or sees with the wrong status.
fn membership_error(
    snapshot: &NodeSnapshot,
    checker: &Checker,
    live: &BTreeSet<NodeId>,
) -> Option<String> {
    let observer = &snapshot.observer;
    if let Some(unknown_member) = live.iter().find(|id| !snapshot.members.contains_key(*id)) {
        return Some(format!("{observer} does not know {unknown_member}"));
    }

    for (member, &(status, epoch, _)) in &snapshot.members {
        let result = if !live.contains(member) {
            checker.check_stopped_member(member, status, epoch)
        } else if status == NodeStatus::Alive {
            Ok(())
        } else {
            Err(NodeStatus::Alive)
        };
        if let Err(expected) = result {
            return Some(format!(
                "{observer} sees {member} as {status} instead of {expected}"
            ));
        }
    }

    None
}

impl Checker {
    /// Checks the observed status of a stopped node against how it stopped. The error is the
    /// expected status.
    fn check_stopped_member(
        &self,
        node: &NodeId,
        status: NodeStatus,
        epoch: u64,
    ) -> Result<(), NodeStatus> {
        let (expected, is_excused) = match self.exits.get(node) {
            None => return Ok(()),
            Some(Exit::Left) => {
                let missed_leave = self.allows_lost_leaves && status == NodeStatus::Dead;
                (NodeStatus::Left, missed_leave)
            }
            Some(Exit::Crashed(crash_epoch)) => {
                // The node may have left, restarted and crashed before any surviving node noticed.
                let left_earlier = status == NodeStatus::Left && epoch != *crash_epoch;
                (NodeStatus::Dead, left_earlier)
            }
        };

        if status == expected || is_excused {
            Ok(())
        } else {
            Err(expected)
        }
    }
}

/// Describes the first member or record in which two nodes differ.
fn difference(a: &NodeSnapshot, b: &NodeSnapshot) -> Option<String> {
    let observers = format!("{} and {}", a.observer, b.observer);

    if a.members != b.members {
        let id = first_differing_key(&a.members, &b.members)?;
        return Some(format!(
            "{observers} differ in {id}: {:?}, {:?}",
            a.members.get(id),
            b.members.get(id)
        ));
    }

    if a.states != b.states {
        let key = first_differing_key(&a.states, &b.states)?;
        return Some(format!(
            "{observers} differ in {key:?}: {:?}, {:?}",
            a.states.get(key),
            b.states.get(key)
        ));
    }

    None
}

fn first_differing_key<'a, K: Ord, V: PartialEq>(
    a: &'a BTreeMap<K, V>,
    b: &'a BTreeMap<K, V>,
) -> Option<&'a K> {
    let keys: BTreeSet<_> = a.keys().chain(b.keys()).collect();
    keys.into_iter().find(|key| a.get(*key) != b.get(*key))
}
