//! The membership as tables see it, and the rendezvous hashing that assigns work to nodes.

use std::{collections::BTreeMap, hash::Hasher as _, time::Duration};

use phalanx_node::driver::Presence;
pub use phalanx_node::map::feed::MonoTime;
use phalanx_proto::{NodeId, NodeStatus, util::small_map::SmallMap};
use siphasher::sip::SipHasher13;

/// The tag of a node that serves no traffic and has none of these tables, as `phalanx agent` sets
/// it. Such a node is assigned no health checks, trial requests or flows, drains do not wait for
/// it, and its reports are ignored.
///
/// # Examples
/// ```
/// let mut config = phalanx::Config::default();
/// let (tag, value) = phalanx::lb::ONLOOKER;
/// config.tags.insert(tag.into(), value.into());
/// ```
pub const ONLOOKER: (&str, &str) = ("lb", "none");

/// Whether a node does not have the tag [`ONLOOKER`], and so is assumed to serve traffic.
pub(crate) fn is_not_onlooker(tags: &BTreeMap<String, String>) -> bool {
    let (tag, onlooker_value) = ONLOOKER;
    tags.get(tag).is_none_or(|value| value != onlooker_value)
}

/// The grace period after a node is gone: its checks count until others replace them, and a node
/// that may itself be isolated treats it as alive.
pub const ABSENCE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness {
    Alive,
    Suspected,
    /// The node does not answer but may be alive: its zone is unreachable, or the local node is
    /// isolated or stopped.
    Unreachable,
    Dead,
    Left,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LiveNode {
    pub liveness: Liveness,
    /// The node's status or epoch changed within the grace period, which is [`ABSENCE_TIMEOUT`]
    /// unless the table has its own.
    pub(crate) is_recent: bool,
    /// The node is dead, and this node has found its port closed.
    pub(crate) is_port_closed: bool,
    pub epoch: u64,
    /// The number of times that the node was declared dead in this epoch and came back.
    pub(crate) return_count: u32,
    pub(crate) zone: Option<String>,
}

impl LiveNode {
    /// A node that has been alive for longer than the grace period.
    pub(crate) const fn alive(zone: Option<String>) -> Self {
        Self {
            liveness: Liveness::Alive,
            is_recent: false,
            is_port_closed: false,
            epoch: 0,
            return_count: 0,
            zone,
        }
    }

    /// Whether the node takes part: its reports count, and it can be given work.
    pub const fn is_present(&self) -> bool {
        matches!(self.liveness, Liveness::Alive | Liveness::Suspected)
    }

    pub(crate) const fn may_be_alive(&self) -> bool {
        self.is_present() || matches!(self.liveness, Liveness::Unreachable)
    }
}

/// The state of this node's synchronisation with its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SyncPhase {
    /// The node is synced.
    Synced,
    /// The node has started and may not know all members yet.
    Joining,
    /// The tables have stopped waiting for the sync, and work with what the node has.
    Unsynced,
    /// The node is stopped and keeps its last view.
    Stopped,
}

/// The nodes that have tables, as this node sees them: itself, and all that its cluster remembers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LiveNodes {
    pub local_node: NodeId,
    pub nodes: SmallMap<NodeId, LiveNode>,
    pub(crate) phase: SyncPhase,
}

impl LiveNodes {
    /// The number of times that this node has returned after an absence.
    pub(super) fn local_return_count(&self) -> u32 {
        self.get(&self.local_node)
            .map_or(0, |node| node.return_count)
    }

    pub fn alone(local_node: NodeId) -> Self {
        Self {
            nodes: SmallMap::from([(local_node.clone(), LiveNode::alive(None))]),
            local_node,
            phase: SyncPhase::Synced,
        }
    }

    /// Builds the view, and returns when it next changes by itself. Each member comes with the end
    /// of its grace period.
    pub fn from_members(
        local_node: NodeId,
        members: impl IntoIterator<Item = (NodeId, Presence, MonoTime)>,
        now: MonoTime,
    ) -> (Self, Option<MonoTime>) {
        let mut nodes = SmallMap::new();
        let mut next_change = None::<MonoTime>;

        for (id, presence, grace_ends_at) in members {
            let is_recent = now < grace_ends_at;
            if is_recent && next_change.is_none_or(|next| grace_ends_at < next) {
                next_change = Some(grace_ends_at);
            }

            let liveness = if id == local_node {
                Liveness::Alive
            } else {
                peer_liveness(&presence, is_recent)
            };
            let node = LiveNode {
                liveness,
                is_recent,
                is_port_closed: presence.is_port_closed,
                epoch: presence.epoch,
                return_count: presence.revivals,
                zone: presence.zone,
            };
            nodes.insert(id, node);
        }

        let live = Self {
            local_node,
            nodes,
            phase: SyncPhase::Synced,
        };
        (live, next_change)
    }

    /// Adds the nodes that were known before a restart: they may still be alive, and this node has
    /// not heard of all members yet.
    #[must_use]
    pub fn joining(mut self, previous: &Self) -> Self {
        self.phase = SyncPhase::Joining;
        for (node, peer) in previous.stopped().nodes {
            self.nodes.entry(node).or_insert(peer);
        }
        self
    }

    /// The view of a stopped node: members that were alive at the stop may still be.
    #[must_use]
    pub fn stopped(&self) -> Self {
        let mut live = Self {
            phase: SyncPhase::Stopped,
            ..self.clone()
        };

        for (node, peer) in live.nodes.iter_mut() {
            if *node != self.local_node && peer.may_be_alive() {
                peer.liveness = Liveness::Unreachable;
                peer.is_recent = true;
            }
        }

        live
    }

    pub(super) fn get(&self, node: &NodeId) -> Option<&LiveNode> {
        self.nodes.get(node)
    }

    pub(crate) fn local_zone(&self) -> Option<&str> {
        let local_node = self.nodes.get(&self.local_node)?;
        local_node.zone.as_deref()
    }

    /// The nodes of a zone that can be given work. A suspected node is excluded, since it may be
    /// down.
    pub(super) fn alive_in(&self, zone: Option<&str>) -> impl Iterator<Item = &NodeId> {
        self.alive_where(move |other| other == zone)
    }

    /// Like `alive_in`, for all zones that `accepts_zone` accepts.
    pub(super) fn alive_where(
        &self,
        accepts_zone: impl Fn(Option<&str>) -> bool,
    ) -> impl Iterator<Item = &NodeId> {
        self.nodes
            .iter()
            .filter(move |(_, peer)| {
                peer.liveness == Liveness::Alive && accepts_zone(peer.zone.as_deref())
            })
            .map(|(node, _)| node)
    }

    /// The number of participating nodes that have a higher rank for `key` than `node`.
    pub(super) fn position_of(&self, node: &NodeId, key: &[u8]) -> usize {
        let node_rank = rank(node, key);
        self.nodes
            .iter()
            .filter(|(other, peer)| peer.is_present() && rank(other, key) > node_rank)
            .count()
    }
}

/// Another node's liveness. A dead node that may be alive counts as unreachable only during its
/// grace period.
const fn peer_liveness(presence: &Presence, is_recent: bool) -> Liveness {
    match presence.status {
        NodeStatus::Alive => Liveness::Alive,
        NodeStatus::Suspect if presence.may_be_alive => Liveness::Unreachable,
        NodeStatus::Suspect => Liveness::Suspected,
        NodeStatus::Dead if presence.may_be_alive && is_recent => Liveness::Unreachable,
        NodeStatus::Dead => Liveness::Dead,
        NodeStatus::Left => Liveness::Left,
    }
}

/// The `count` nodes with the highest ranks for `key`, the highest first.
pub(super) fn highest_ranked<'a>(
    nodes: impl Iterator<Item = &'a NodeId>,
    key: &[u8],
    count: usize,
) -> Vec<&'a NodeId> {
    let mut ranked: Vec<_> = nodes.map(|node| rank(node, key)).collect();
    ranked.sort_unstable_by(|left, right| right.cmp(left));

    ranked
        .into_iter()
        .take(count)
        .map(|(_, node)| node)
        .collect()
}

/// A node's rendezvous rank for a key (Thaler and Ravishankar, 1998). A join or leave moves only
/// the keys for which that node ranks first. The node's id breaks ties between hashes.
pub(super) fn rank<'a>(node: &'a NodeId, key: &[u8]) -> (u64, &'a NodeId) {
    // All nodes must use the same hash keys. In ASCII, these are "phalanx\x01" and "lb".
    const HASH_KEY_0: u64 = 0x7068_616c_616e_7801;
    const HASH_KEY_1: u64 = 0x6c62;

    let mut hasher = SipHasher13::new_with_keys(HASH_KEY_0, HASH_KEY_1);

    // `write_usize` differs between machines.
    let id_len = node.as_str().len() as u64;
    hasher.write(&id_len.to_le_bytes());
    hasher.write(node.as_str().as_bytes());
    hasher.write(key);

    (hasher.finish(), node)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: usize) -> NodeId {
        NodeId::new(format!("lb-{number}")).unwrap()
    }

    fn alive_nodes(count: usize) -> LiveNodes {
        let nodes = (0..count)
            .map(|number| (id(number), LiveNode::alive(None)))
            .collect();
        LiveNodes {
            local_node: id(0),
            nodes,
            phase: SyncPhase::Synced,
        }
    }

    fn first_choice<'a>(live: &'a LiveNodes, key: &[u8]) -> &'a NodeId {
        highest_ranked(live.alive_in(None), key, 1)[0]
    }

    #[test]
    fn each_node_is_chosen_about_as_often_as_any_other() {
        let live = alive_nodes(10);
        let mut times_chosen = SmallMap::<_, usize>::new();

        for key in 0..10_000_u32 {
            let node = first_choice(&live, &key.to_be_bytes());
            *times_chosen.entry(node).or_default() += 1;
        }

        assert_eq!(times_chosen.len(), 10);
        let about_a_tenth_of_the_keys = 850..1_150;
        for count in times_chosen.values() {
            assert!(
                about_a_tenth_of_the_keys.contains(count),
                "{times_chosen:?}"
            );
        }
    }

    #[test]
    fn a_death_moves_only_the_keys_of_the_dead_node() {
        let before = alive_nodes(10);
        let mut after = before.clone();
        let dead_node = id(3);
        after.nodes.get_mut(&dead_node).unwrap().liveness = Liveness::Dead;

        for key in 0..1_000_u32 {
            let key = key.to_be_bytes();
            let old = first_choice(&before, &key);
            let new = first_choice(&after, &key);
            assert!(*old == dead_node || old == new);
            assert_eq!(after.position_of(new, &key), 0);

            let fourth = highest_ranked(before.alive_in(None), &key, 4)[3];
            assert_eq!(before.position_of(fourth, &key), 3);
        }
    }

    #[test]
    fn no_work_is_assigned_to_unreachable_nodes_or_other_zones() {
        let mut live = alive_nodes(5).stopped();
        let in_frankfurt = LiveNode::alive(Some("fra".into()));
        live.nodes.insert(id(4), in_frankfurt);

        for key in 0..100_u32 {
            let key = key.to_be_bytes();
            let without_zone = highest_ranked(live.alive_in(None), &key, 2);
            assert_eq!(without_zone, [&live.local_node]);

            let in_zone = highest_ranked(live.alive_in(Some("fra")), &key, 2);
            assert_eq!(in_zone, [&id(4)]);
        }
        assert!(live.nodes.values().all(LiveNode::may_be_alive));
    }

    #[test]
    fn a_dead_node_that_may_be_alive_counts_as_unreachable_until_the_grace_period_ends() {
        use Liveness::{Alive, Dead, Unreachable};

        let (liveness, next_change) = liveness_at(10);
        assert_eq!(liveness, [Alive, Unreachable, Dead, Unreachable]);
        assert_eq!(next_change, Some(Duration::from_secs(50)));

        let (liveness, next_change) = liveness_at(60);
        assert_eq!(liveness, [Alive, Dead, Dead, Unreachable]);
        assert_eq!(next_change, Some(Duration::from_secs(70)));

        let (_, next_change) = liveness_at(70);
        assert_eq!(next_change, None);
    }

    /// The liveness of four members at a time in seconds, and the time of its next change.
    fn liveness_at(seconds: u64) -> (Vec<Liveness>, Option<MonoTime>) {
        let may_be_alive = true;
        let cannot_be_alive = false;
        let members = [
            // The last argument is the end of the grace period, in seconds.
            member(0, NodeStatus::Left, cannot_be_alive, 0), // this node, which is leaving
            member(1, NodeStatus::Dead, may_be_alive, 60),
            member(2, NodeStatus::Dead, cannot_be_alive, 70),
            member(3, NodeStatus::Suspect, may_be_alive, 50), // its zone cannot be reached
        ];

        let now = Duration::from_secs(seconds);
        let (live, next_change) = LiveNodes::from_members(id(0), members, now);
        let liveness = live.nodes.values().map(|peer| peer.liveness).collect();
        (liveness, next_change)
    }

    fn member(
        number: usize,
        status: NodeStatus,
        may_be_alive: bool,
        grace_seconds: u64,
    ) -> (NodeId, Presence, MonoTime) {
        let presence = Presence {
            status,
            may_be_alive,
            is_port_closed: false,
            since: phalanx_proto::proto::Time::ZERO,
            epoch: 1,
            revivals: 0,
            zone: None,
        };
        (id(number), presence, Duration::from_secs(grace_seconds))
    }
}
