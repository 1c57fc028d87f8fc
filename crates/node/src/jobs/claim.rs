//! The shared records of a set of jobs: a claim for each job, and a status for each node.
//!
//! Only a job's holder changes its claim, and names its heir there. So two nodes that disagree on
//! the members still do not both start the job. A node takes a job unasked only if its holder is
//! gone.

use std::sync::Arc;

use bytes::Bytes;
use phalanx_proto::{Error, LiveMember, NodeId, internals::LiveMemberInternals};
use serde::{Deserialize, Serialize};

use crate::{Cluster, Map, Membership, NodeMap};

/// The per-node map of all sets, whose keys are their names.
const STATUSES_MAP: &str = "job-workers";

/// A job's holder and state. They are one value, since keys have no order among them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct JobClaim {
    pub(super) holder: Option<JobHolder>,
    /// The number of times that the job has been started or saved. If it has run twice, the claim
    /// that has come further wins. The later write might be that of a node that has just woken.
    pub(super) progress: u64,
    /// The encoded state. A program that cannot decode it still sees the holder.
    pub(super) state: Option<Bytes>,
}

/// One run of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct JobHolder {
    pub(super) node_id: NodeId,
    pub(super) epoch: u64,
}

impl JobHolder {
    pub(super) fn of(node_id: &NodeId, members: &Membership) -> Self {
        // A node with `enabled = false` is no member.
        let epoch = members.get(node_id).map_or(0, |member| member.epoch);
        Self {
            node_id: node_id.clone(),
            epoch,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum WorkerStatus {
    Working,
    /// The node takes no further job, but still holds some.
    Leaving,
    Stopped,
}

/// One node's view of the shared records.
pub(super) struct JobBoard {
    pub(super) cluster: Cluster,
    pub(super) name: String,
    pub(super) channel: String,
    pub(super) claims: Map<JobClaim>,
    pub(super) statuses: NodeMap<WorkerStatus>,
}

impl JobBoard {
    pub(super) fn open(cluster: &Cluster, name: &str) -> Result<Self, Error> {
        let channel = format!("jobs.{name}");
        Ok(Self {
            claims: cluster.map(&channel)?,
            statuses: cluster.node_map(STATUSES_MAP)?,
            cluster: cluster.clone(),
            name: name.into(),
            channel,
        })
    }

    pub(super) fn claim_of(&self, job: &str) -> Arc<JobClaim> {
        self.claims.get(job).unwrap_or_default()
    }

    pub(super) fn status_of(&self, node_id: &NodeId) -> Option<WorkerStatus> {
        let statuses = self.statuses.get(&self.name);
        statuses.get(node_id).map(|status| **status)
    }

    pub(super) fn announce(&self, status: WorkerStatus) -> Result<(), Error> {
        self.statuses.insert(&self.name, &status)
    }

    pub(super) fn live_holder_of(&self, job: &str) -> Option<NodeId> {
        let claim = self.claims.get(job)?;
        let holder = claim.holder.as_ref()?;
        let is_live = self.is_live(holder, &self.cluster.members());
        is_live.then(|| holder.node_id.clone())
    }

    /// Whether a holder may still be running its jobs. Its status may arrive after its claims, so
    /// a missing one proves nothing.
    pub(super) fn is_live(&self, holder: &JobHolder, members: &Membership) -> bool {
        let is_same_run =
            |member: &LiveMember| member.epoch == holder.epoch && !member.is_in_unreachable_zone();
        let is_member = members.get(&holder.node_id).is_some_and(is_same_run);
        let is_alone = !self.cluster.driver().is_enabled();

        (is_member || is_alone) && self.status_of(&holder.node_id) != Some(WorkerStatus::Stopped)
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;

    use phalanx_proto::internals::ValueInternals;
    use phalanx_proto::types::state::Value;
    use serde::de::DeserializeOwned;

    use super::*;

    /// Asserts that a map writes the entry as these bytes, and reads it from them.
    fn assert_bytes<T: Debug + PartialEq + Serialize + DeserializeOwned>(entry: &T, bytes: &[u8]) {
        assert_eq!(Value::encode_readable(entry).unwrap().into_bytes(), bytes);
        assert_eq!(Value::decode_readable::<T>(bytes).unwrap(), *entry);
    }

    #[test]
    fn the_encoding_matches_release_0_2_0() {
        let holder = JobHolder {
            node_id: NodeId::new("lb-1").unwrap(),
            epoch: 7,
        };
        let claim = JobClaim {
            holder: Some(holder),
            progress: 3,
            state: Some("s".into()),
        };

        assert_bytes(
            &claim,
            b"\x83\xa6holder\x82\xa7node_id\xa4lb-1\xa5epoch\x07\xa8progress\x03\xa5state\xc4\x01s",
        );
        assert_bytes(&WorkerStatus::Working, b"\xa7working");
        assert_bytes(&WorkerStatus::Leaving, b"\xa7leaving");
        assert_bytes(&WorkerStatus::Stopped, b"\xa7stopped");
    }
}
