//! One node's view of the shared records of a set: a claim for each job, and a status for each
//! node.
//!
//! Only a job's holder changes its claim, and names its heir there. So two nodes that disagree on
//! the members still do not both start the job. A node takes a job unasked only if its holder is
//! gone.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use phalanx_proto::{
    Error, LiveMember, NodeId,
    internals::{LiveMemberInternals, ValueInternals},
    types::state::{StateType, Value},
};
use serde::{Deserialize, Serialize};

use super::claim::{ClaimStep, JobClaim, JobHolder};
use crate::{Cluster, Map, Membership, NodeMap};

/// The per-node map of all sets, whose keys are their names.
const STATUSES_MAP: &str = "job-workers";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum WorkerStatus {
    Working,
    /// The node takes no further job, but still holds some.
    Leaving,
    Stopped,
}

pub(super) type WorkerStatuses = BTreeMap<NodeId, Arc<WorkerStatus>>;

pub(super) struct JobBoard {
    pub(super) cluster: Cluster,
    pub(super) name: String,
    pub(super) channel: String,
    pub(super) claims: Map<JobClaim>,
    pub(super) statuses: NodeMap<WorkerStatus>,
    /// The key under which a node says that it runs added jobs. One of 0.2.0 would drop them.
    added_key: String,
}

impl JobBoard {
    pub(super) fn open(cluster: &Cluster, name: &str) -> Result<Self, Error> {
        let channel = format!("jobs.{name}");
        let claims = cluster.map(&channel)?;
        let statuses = cluster.node_map(STATUSES_MAP)?;

        // A refused write would idle a job or lose its last save. Only `add` makes more keys.
        claims.exempt_from_limits();
        statuses.exempt_from_limits();

        Ok(Self {
            claims,
            statuses,
            cluster: cluster.clone(),
            name: name.into(),
            channel,
            added_key: format!("{name} (added)"),
        })
    }

    pub(super) fn claims_type(&self) -> StateType {
        StateType::shared(&self.channel)
    }

    pub(super) fn claim_of(&self, job: &str) -> Arc<JobClaim> {
        self.claims.get(job).unwrap_or_default()
    }

    /// Returns whether the job is new.
    pub(super) fn add(&self, job: &str, first_state: &Bytes) -> Result<bool, Error> {
        loop {
            let (claim, mut version) = self.stored_claim(job);
            if claim.is_added {
                return Ok(false);
            }

            let growth = job.len() + first_state.len();
            let driver = self.cluster.driver();
            let room = driver.edit_records(|records| records.check_room(growth));
            room.transpose()?;

            // With the clock's version, a node that has not heard of the job would reset it.
            if claim.is_unstarted() {
                version = version.max(driver.version_above_old_tombstones());
            }

            let added = claim.added(first_state);
            let version = version.saturating_add(ClaimStep::Add as u64);
            if self.claims.insert_at(job, &added, version, |_| true)? {
                return Ok(claim.is_unstarted());
            }
        }
    }

    pub(super) fn remove(&self, job: &str) -> Result<(), Error> {
        // The tombstone must win over the saves that are on their way, even if this clock is
        // behind.
        let (claim, version) = self.stored_claim(job);
        if claim.is_added || !claim.is_unstarted() {
            let version = version.saturating_add(ClaimStep::Remove as u64);
            self.cluster.driver().observe_version(version);
        }

        self.claims.remove(job)
    }

    /// Replaces the claim `previous`, and returns the version of `next`. Returns `None` if the job
    /// has another claim by now, which the map is about to report.
    pub(super) fn replace(
        &self,
        job: &str,
        previous: &JobClaim,
        next: &JobClaim,
        step: ClaimStep,
    ) -> Result<Option<u64>, Error> {
        let (stored, version) = self.stored_claim(job);
        if stored != *previous {
            return Ok(None);
        }
        if stored == *next {
            return Ok(Some(version));
        }

        let version = version.saturating_add(step as u64);
        let is_unchanged = |claim: Option<Arc<JobClaim>>| *claim.unwrap_or_default() == *previous;
        let has_won = self.claims.insert_at(job, next, version, is_unchanged)?;
        Ok(has_won.then_some(version))
    }

    /// A job's claim in the store, which the map follows, and the version of its record or
    /// tombstone.
    fn stored_claim(&self, job: &str) -> (JobClaim, u64) {
        let driver = self.cluster.driver();
        let state_type = self.claims_type();

        match driver.edit_records(|records| records.last_write(&state_type, job)) {
            // A node with `enabled = false` has only the map.
            None => (JobClaim::clone(&self.claim_of(job)), 0),
            Some(None) => (JobClaim::default(), 0),
            Some(Some(record)) if record.deleted => (JobClaim::default(), record.version),
            Some(Some(record)) => {
                let claim = Value::decode_readable(record.value.as_bytes());
                (claim.unwrap_or_default(), record.version)
            }
        }
    }

    pub(super) fn announce(&self, status: WorkerStatus) -> Result<(), Error> {
        if status == WorkerStatus::Working {
            self.statuses.insert(&self.added_key, &status)?;
        }
        self.statuses.insert(&self.name, &status)
    }

    pub(super) fn is_status_key(&self, key: &str) -> bool {
        key == self.name || key == self.added_key
    }

    pub(super) fn all_statuses(&self) -> Arc<WorkerStatuses> {
        self.statuses.get(&self.name)
    }

    pub(super) fn runs_added_jobs(&self, node_id: &NodeId) -> bool {
        self.statuses.get(&self.added_key).contains_key(node_id)
    }

    pub(super) fn live_holder_of(&self, job: &str) -> Option<NodeId> {
        let claim = self.claims.get(job)?;
        let holder = claim.holder.as_ref()?;
        let is_live = self.is_live(holder, &self.cluster.members());
        is_live.then(|| holder.node_id.clone())
    }

    /// Whether the last claims of a holder that is gone are still on their way here.
    pub(super) fn awaits_claims_of(&self, holder: &JobHolder) -> bool {
        let driver = self.cluster.driver();
        driver.awaits_writes(&self.claims_type(), &holder.node_id, holder.epoch)
    }

    /// Whether a holder may still be running its jobs. Its status may arrive after its claims, so
    /// a missing one proves nothing.
    pub(super) fn is_live(&self, holder: &JobHolder, members: &Membership) -> bool {
        let is_same_run =
            |member: &LiveMember| member.epoch == holder.epoch && !member.is_in_unreachable_zone();
        let is_member = members.get(&holder.node_id).is_some_and(is_same_run);
        let is_alone = !self.cluster.driver().is_enabled();

        let statuses = self.all_statuses();
        let status = statuses.get(&holder.node_id).map(|status| **status);
        (is_member || is_alone) && status != Some(WorkerStatus::Stopped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_statuses_match_release_0_2_0() {
        let statuses = [
            (WorkerStatus::Working, b"\xa7working"),
            (WorkerStatus::Leaving, b"\xa7leaving"),
            (WorkerStatus::Stopped, b"\xa7stopped"),
        ];

        for (status, bytes) in statuses {
            assert_eq!(Value::encode_readable(&status).unwrap().as_bytes(), bytes);
            assert_eq!(
                Value::decode_readable::<WorkerStatus>(bytes).unwrap(),
                status
            );
        }
    }
}
