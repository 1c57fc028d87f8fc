//! A snapshot of the live members, and the owner of a key among them.

use std::{fmt, iter, slice, sync::Arc};

use phalanx_proto::{
    LiveMember, NodeId, NodeStatus,
    internals::LiveMemberInternals,
    types::members::{LiveMembers, owner_hash},
};
use tokio::sync::watch;

/// The content of a [`Membership`].
#[derive(Clone, Default, PartialEq)]
pub(crate) struct MemberSnapshot {
    pub(crate) members: LiveMembers,
    pub(crate) jobs: JobOwnership,
}

/// The jobs that a node considers its own.
#[derive(Clone, Default, PartialEq)]
pub(crate) enum JobOwnership {
    /// The node does not run, or may not know all members yet.
    #[default]
    NoJobs,
    /// The node is synced, and has this id.
    OwnedBy(NodeId),
    /// The node has `enabled = false`, and this id.
    AllJobs(NodeId),
}

/// The alive and suspect members at one moment, this node included. See
/// [`Cluster::members`](crate::Cluster::members).
///
/// A snapshot never changes, and clones are cheap.
///
/// # Examples
/// ```
/// # async fn follow(cluster: &phalanx::Cluster) {
/// let mut members = cluster.members();
/// loop {
///     println!("{} members, and job-17 belongs to {:?}", members.len(), members.owner("job-17"));
///     let Some(next) = members.changed().await else { break };
///     members = next;
/// }
/// # }
/// ```
#[derive(Clone)]
pub struct Membership(Arc<MemberView>);

/// Aligned, so that the reference counts of two threads' views share no cache line.
#[repr(align(64))]
struct MemberView {
    members: LiveMembers,
    alive_count: usize,
    jobs: JobOwnership,
    latest: watch::Receiver<MemberSnapshot>,
}

impl Membership {
    pub(crate) fn new(mut latest: watch::Receiver<MemberSnapshot>) -> Self {
        let MemberSnapshot { members, jobs } = latest.borrow_and_update().clone();
        let alive = members
            .iter()
            .filter(|member| member.status == NodeStatus::Alive);

        Self(Arc::new(MemberView {
            alive_count: alive.count(),
            members,
            jobs,
            latest,
        }))
    }

    /// Returns the members, in the order of their ids.
    pub fn iter(&self) -> <&Self as IntoIterator>::IntoIter {
        self.into_iter()
    }

    /// Returns the member with this id, if it is alive or suspect.
    #[must_use]
    pub fn get(&self, node: &NodeId) -> Option<&LiveMember> {
        let index = self
            .0
            .members
            .binary_search_by(|member| member.node_id.cmp(node))
            .ok()?;
        Some(&self.0.members[index])
    }

    /// Returns the number of members.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.members.len()
    }

    /// Returns whether there is no member, which means that the node is not running.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.members.is_empty()
    }

    /// Returns the member that owns a key, or `None` if there is no member. The owner is chosen by
    /// rendezvous hashing.
    ///
    /// Nodes that see the same ids name the same owner, in every release and on every platform. A
    /// suspicion moves no key. A node that joins takes an even share from the others, and only the
    /// keys of a departed node move.
    ///
    /// **Ownership is not a lock.** During a join, a death or a partition, two nodes can each
    /// consider themselves the owner.
    #[must_use]
    pub fn owner(&self, key: impl AsRef<[u8]>) -> Option<&NodeId> {
        self.owner_where(key, |_| true)
    }

    /// Returns the [`owner`](Self::owner) of a key among the eligible members. Use it if some
    /// members, such as an operator's agent, do not run your application.
    #[must_use]
    pub fn owner_where(
        &self,
        key: impl AsRef<[u8]>,
        mut is_eligible: impl FnMut(&LiveMember) -> bool,
    ) -> Option<&NodeId> {
        let key_hash = owner_hash(key.as_ref());

        self.iter()
            .filter(|member| is_eligible(member))
            .max_by_key(|member| member.rendezvous_weight(key_hash))
            .map(|member| &member.node_id)
    }

    /// Returns the node that does a job, and so should get its requests; `None` if no member can.
    ///
    /// That is the job's [`owner`](Self::owner) among the members that are
    /// [synced](crate::Cluster::is_synced), are no agents, and whose zone answers. So a job stays
    /// with its worker until a joiner is ready, and both sides of a partition do it. With
    /// `enabled = false`, the node is its own worker.
    #[must_use]
    pub fn worker(&self, job: impl AsRef<[u8]>) -> Option<&NodeId> {
        self.worker_where(job, |_| true)
    }

    /// Returns the [`worker`](Self::worker) of a job among the eligible members.
    #[must_use]
    pub fn worker_where(
        &self,
        job: impl AsRef<[u8]>,
        mut is_eligible: impl FnMut(&LiveMember) -> bool,
    ) -> Option<&NodeId> {
        if let JobOwnership::AllJobs(local_id) = &self.0.jobs {
            return Some(local_id);
        }

        self.owner_where(job, |member| member.can_work() && is_eligible(member))
    }

    /// Returns whether this node is a job's [`worker`](Self::worker).
    ///
    /// A node takes no job before it is synced, nor after it has stopped or was handed over. Like
    /// `owner`, this is not a lock. [`Jobs`](crate::jobs::Jobs) also passes a job's state on.
    #[must_use]
    pub fn is_mine(&self, job: impl AsRef<[u8]>) -> bool {
        self.is_mine_where(job, |_| true)
    }

    /// Returns whether this node should do a job, as [`is_mine`](Self::is_mine) does, but chooses
    /// the worker with [`worker_where`](Self::worker_where).
    #[must_use]
    pub fn is_mine_where(
        &self,
        job: impl AsRef<[u8]>,
        is_eligible: impl FnMut(&LiveMember) -> bool,
    ) -> bool {
        match &self.0.jobs {
            JobOwnership::NoJobs => false,
            JobOwnership::OwnedBy(local_id) | JobOwnership::AllJobs(local_id) => {
                self.worker_where(job, is_eligible) == Some(local_id)
            }
        }
    }

    /// Whether this node is synced and running, or runs alone.
    pub(crate) fn takes_jobs(&self) -> bool {
        self.0.jobs != JobOwnership::NoJobs
    }

    /// Waits until the members or this node's jobs have changed since this snapshot, and returns
    /// the latest one. Returns `None` once the last handle of the cluster is dropped. The future
    /// can be awaited on any executor.
    pub async fn changed(&self) -> Option<Self> {
        let mut latest = self.0.latest.clone();
        if latest.changed().await.is_err() {
            return None;
        }
        Some(Self::new(latest))
    }

    /// Returns the latest snapshot, or `None` if this one is still current.
    pub(crate) fn newer_snapshot(&self) -> Option<Self> {
        // The call fails once the sender is dropped, which may have sent a last snapshot.
        let has_changed = self.0.latest.has_changed().unwrap_or(true);
        if !has_changed {
            return None;
        }

        Some(Self::new(self.0.latest.clone()))
    }

    /// Whether this node is synced and running.
    pub(crate) fn is_synced(&self) -> bool {
        matches!(self.0.jobs, JobOwnership::OwnedBy(_))
    }

    pub(crate) fn alive_count(&self) -> usize {
        self.0.alive_count
    }

    pub(crate) fn alive(&self) -> impl Iterator<Item = &LiveMember> {
        self.iter()
            .filter(|member| member.status == NodeStatus::Alive)
    }
}

impl<'a> IntoIterator for &'a Membership {
    type Item = &'a LiveMember;
    type IntoIter =
        iter::Map<slice::Iter<'a, Arc<LiveMember>>, fn(&Arc<LiveMember>) -> &LiveMember>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.members.iter().map(|member| member)
    }
}

impl fmt::Debug for Membership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let statuses = self.iter().map(|member| (&member.node_id, member.status));
        f.debug_map().entries(statuses).finish()
    }
}

#[cfg(test)]
mod tests {
    use phalanx_proto::proto::testing::fixtures::live_member;

    use super::*;

    fn members(count: usize) -> Membership {
        let snapshot = MemberSnapshot {
            members: (1..=count).map(member).collect(),
            jobs: JobOwnership::NoJobs,
        };
        let (_, receiver) = watch::channel(snapshot);
        Membership::new(receiver)
    }

    fn member(number: usize) -> Arc<LiveMember> {
        let node_id = NodeId::new(format!("lb-{number}")).unwrap();
        Arc::new(live_member(node_id))
    }

    fn owners(members: &Membership, keys: usize) -> Vec<String> {
        (0..keys)
            .map(|job| members.owner(format!("job-{job}")).unwrap().to_string())
            .collect()
    }

    /// The expected owners were computed with `openssl mac SIPHASH`.
    #[test]
    fn the_owner_of_a_key_is_the_same_in_every_release() {
        assert_eq!(
            owners(&members(9), 12).join(" "),
            "lb-3 lb-4 lb-5 lb-9 lb-3 lb-6 lb-8 lb-9 lb-2 lb-2 lb-1 lb-8"
        );
        assert_eq!(members(0).owner("job-0"), None);
    }

    #[test]
    fn a_join_moves_an_even_share_of_the_keys_and_only_to_the_new_member() {
        let key_count = 18_000;
        let before = owners(&members(8), key_count);
        let after = owners(&members(9), key_count);

        for (old, new) in before.iter().zip(&after) {
            assert!(old == new || new == "lb-9");
        }

        // An even share is 2,000 keys.
        for member in &members(9) {
            let share = after
                .iter()
                .filter(|owner| *owner == member.node_id.as_str())
                .count();
            assert!((1_850..2_150).contains(&share), "{share}");
        }
    }

    #[test]
    fn a_member_that_is_not_eligible_owns_nothing_and_moves_nothing() {
        let all = members(4);
        let others = members(3);

        for key in 0..=u8::MAX {
            let owner = all.owner_where([key], |member| member.node_id.as_str() != "lb-4");
            assert_eq!(owner, others.owner([key]));
        }
    }
}
