//! The membership as tables see it, and the rendezvous hashing that assigns work to nodes.

use std::{collections::BTreeMap, hash::Hasher as _, time::Duration};

use siphasher::sip::SipHasher13;

use crate::driver::Presence;
pub(crate) use crate::map::link::Moment;
use crate::{NodeId, NodeStatus, util::small_map::SmallMap};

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

pub(crate) fn has_tables(tags: &BTreeMap<String, String>) -> bool {
    tags.get(ONLOOKER.0).is_none_or(|value| value != ONLOOKER.1)
}

/// The grace period after a node is gone: its checks count until others replace them, drains wait
/// for its connections, and a node that may itself be isolated treats it as alive.
pub(crate) const ABSENCE: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Liveness {
    Alive,
    Suspected,
    /// Silent but possibly alive: its zone is unreachable, or the local node is isolated or
    /// stopped.
    Unreachable,
    Dead,
    Left,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LiveNode {
    pub(crate) liveness: Liveness,
    /// The node's status or epoch changed less than [`ABSENCE`] ago, or the table's own grace
    /// period.
    pub(crate) is_recent: bool,
    pub(crate) epoch: u64,
    /// Times the node was declared dead in this epoch and came back.
    pub(crate) returns: u32,
    pub(crate) zone: Option<String>,
}

impl LiveNode {
    /// A node that has been alive for long.
    pub(crate) const fn alive(zone: Option<String>) -> Self {
        Self {
            liveness: Liveness::Alive,
            is_recent: false,
            epoch: 0,
            returns: 0,
            zone,
        }
    }

    /// Whether the node takes part: its reports count, and it can be given work.
    pub(crate) const fn is_here(&self) -> bool {
        matches!(self.liveness, Liveness::Alive | Liveness::Suspected)
    }

    pub(crate) const fn may_live(&self) -> bool {
        self.is_here() || matches!(self.liveness, Liveness::Unreachable)
    }
}

/// How much this node sees of its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sight {
    /// The node is synced.
    Whole,
    /// The node has started and may not know all members yet.
    Joining,
    /// The node is stopped and keeps its last view.
    None,
}

/// The nodes that have tables, as this node sees them: itself, and all that its cluster remembers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Live {
    pub(crate) me: NodeId,
    pub(crate) nodes: SmallMap<NodeId, LiveNode>,
    pub(crate) sight: Sight,
}

impl Live {
    pub(crate) fn alone(local_node: NodeId) -> Self {
        Self {
            nodes: SmallMap::from([(local_node.clone(), LiveNode::alive(None))]),
            me: local_node,
            sight: Sight::Whole,
        }
    }

    /// Builds the view, and returns when it next changes by itself. Each member comes with the end
    /// of its grace period.
    pub(crate) fn of(
        local_node: NodeId,
        members: impl IntoIterator<Item = (NodeId, Presence, Moment)>,
        now: Moment,
    ) -> (Self, Option<Moment>) {
        let mut nodes = SmallMap::new();
        let mut next = None::<Moment>;
        for (
            id,
            Presence {
                status,
                is_doubtful,
                epoch,
                returns,
                zone,
                ..
            },
            ends,
        ) in members
        {
            let is_recent = now < ends;
            let liveness = match status {
                _ if id == local_node => Liveness::Alive,
                NodeStatus::Suspect if is_doubtful => Liveness::Unreachable,
                NodeStatus::Dead if is_doubtful && is_recent => Liveness::Unreachable,
                NodeStatus::Alive => Liveness::Alive,
                NodeStatus::Suspect => Liveness::Suspected,
                NodeStatus::Dead => Liveness::Dead,
                NodeStatus::Left => Liveness::Left,
            };
            if is_recent && next.is_none_or(|next| ends < next) {
                next = Some(ends);
            }
            nodes.insert(
                id,
                LiveNode {
                    liveness,
                    is_recent,
                    epoch,
                    returns,
                    zone,
                },
            );
        }
        (
            Self {
                me: local_node,
                nodes,
                sight: Sight::Whole,
            },
            next,
        )
    }

    /// Adds the nodes that were known before a restart: they may be there, and this node has not
    /// heard of all members yet.
    pub(crate) fn joining(mut self, previous: &Self) -> Self {
        self.sight = Sight::Joining;
        for (node, peer) in previous.stopped().nodes {
            self.nodes.entry(node).or_insert(peer);
        }
        self
    }

    /// The view of a stopped node: members that were alive at the stop may still be.
    pub(crate) fn stopped(&self) -> Self {
        let mut live = Self {
            sight: Sight::None,
            ..self.clone()
        };
        for (node, peer) in live.nodes.iter_mut() {
            if *node != self.me && peer.may_live() {
                peer.liveness = Liveness::Unreachable;
                peer.is_recent = true;
            }
        }
        live
    }

    pub(super) fn get(&self, node: &NodeId) -> Option<&LiveNode> {
        self.nodes.get(node)
    }

    pub(super) fn my_zone(&self) -> Option<&str> {
        self.nodes.get(&self.me)?.zone.as_deref()
    }

    /// Nodes of a zone that can be given work. A suspected one may not be there to do it.
    pub(super) fn alive_in(&self, zone: Option<&str>) -> impl Iterator<Item = &NodeId> {
        self.alive_where(move |other| other == zone)
    }

    /// Like `alive_in`, for all zones that fit.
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

    /// How many nodes that take part have a higher rank for `key` than `node`.
    pub(super) fn turn_of(&self, node: &NodeId, key: &[u8]) -> usize {
        let node_rank = rank(node, key);
        self.nodes
            .iter()
            .filter(|(other, peer)| peer.is_here() && rank(other, key) > node_rank)
            .count()
    }
}

/// The `count` nodes with the highest ranks for `key`, the highest first.
pub(super) fn chosen<'a>(
    nodes: impl Iterator<Item = &'a NodeId>,
    key: &[u8],
    count: usize,
) -> Vec<&'a NodeId> {
    let mut ranked: Vec<_> = nodes.map(|node| rank(node, key)).collect();
    ranked.sort_unstable_by(|a, b| b.cmp(a));
    ranked
        .into_iter()
        .take(count)
        .map(|(_, node)| node)
        .collect()
}

/// A node's rendezvous rank for a key (Thaler and Ravishankar, 1998). A join or leave moves only
/// the keys for which that node ranks first.
pub(super) fn rank<'a>(node: &'a NodeId, key: &[u8]) -> (u64, &'a NodeId) {
    let mut hasher = SipHasher13::new_with_keys(0x7068_616c_616e_7801, 0x6c62);
    // `write_usize` differs between machines.
    hasher.write(&(node.as_str().len() as u64).to_le_bytes());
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

    fn live(count: usize) -> Live {
        let nodes = (0..count)
            .map(|number| (id(number), LiveNode::alive(None)))
            .collect();
        Live {
            me: id(0),
            nodes,
            sight: Sight::Whole,
        }
    }

    #[test]
    fn each_node_is_chosen_about_as_often_as_any_other() {
        let live = live(10);
        let mut first = SmallMap::<_, usize>::new();
        for key in 0..10_000_u32 {
            *first
                .entry(chosen(live.alive_in(None), &key.to_be_bytes(), 1)[0])
                .or_default() += 1;
        }
        assert_eq!(first.len(), 10);
        assert!(
            first.values().all(|count| (850..1_150).contains(count)),
            "{first:?}"
        );
    }

    #[test]
    fn a_death_moves_only_the_keys_of_the_dead_node() {
        let before = live(10);
        let mut after = before.clone();
        let gone = id(3);
        after.nodes.get_mut(&gone).unwrap().liveness = Liveness::Dead;
        for key in 0..1_000_u32 {
            let key = key.to_be_bytes();
            let (old, new) = (
                chosen(before.alive_in(None), &key, 1)[0],
                chosen(after.alive_in(None), &key, 1)[0],
            );
            assert!(*old == gone || old == new);
            assert_eq!(after.turn_of(new, &key), 0);
            assert_eq!(
                before.turn_of(chosen(before.alive_in(None), &key, 4)[3], &key),
                3
            );
        }
    }

    #[test]
    fn no_work_is_assigned_to_unreachable_nodes_or_other_zones() {
        let mut live = live(5).stopped();
        live.nodes
            .insert(id(4), LiveNode::alive(Some("fra".into())));
        for key in 0..100_u32 {
            assert_eq!(
                chosen(live.alive_in(None), &key.to_be_bytes(), 2),
                [&live.me]
            );
            assert_eq!(
                chosen(live.alive_in(Some("fra")), &key.to_be_bytes(), 2),
                [&id(4)]
            );
        }
        assert!(live.nodes.values().all(LiveNode::may_live));
    }

    #[test]
    fn a_doubted_death_becomes_certain_after_the_grace_period() {
        use Liveness::{Alive, Dead, Unreachable};

        let presence = |status, is_doubtful| Presence {
            status,
            is_doubtful,
            since: crate::proto::Time::ZERO,
            epoch: 1,
            returns: 0,
            zone: None,
        };
        let members = || {
            let member = |number, status, is_doubtful, ends| {
                (
                    id(number),
                    presence(status, is_doubtful),
                    Duration::from_secs(ends),
                )
            };
            [
                member(0, NodeStatus::Left, false, 0), // this node, on its way out
                member(1, NodeStatus::Dead, true, 60),
                member(2, NodeStatus::Dead, false, 70),
                member(3, NodeStatus::Suspect, true, 50), // its zone cannot be reached
            ]
        };
        let liveness = |now| {
            let (live, next) = Live::of(id(0), members(), Duration::from_secs(now));
            (
                live.nodes
                    .values()
                    .map(|peer| peer.liveness)
                    .collect::<Vec<_>>(),
                next,
            )
        };
        assert_eq!(
            liveness(10),
            (
                vec![Alive, Unreachable, Dead, Unreachable],
                Some(Duration::from_secs(50))
            )
        );
        assert_eq!(
            liveness(60),
            (
                vec![Alive, Dead, Dead, Unreachable],
                Some(Duration::from_secs(70))
            )
        );
        assert_eq!(liveness(70).1, None);
    }
}
