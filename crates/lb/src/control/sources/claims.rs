//! Elects the writer of a source among the nodes that run it, and reports their condition.
//!
//! Each node has one record for each of its sources. A writer keeps its role for as long as it is
//! able to write. If there is no writer, the node with the lowest id that is able to write claims
//! the source. Of two claims, that of the lower id wins.
//!
//! This is not a lock: both halves of an evenly split cluster have a writer. Their writes merge,
//! and the one writer after the split corrects the result.

use std::{collections::BTreeSet, time::Duration};

use phalanx_node::{Cluster, util::clock};
use phalanx_proto::{
    NodeId,
    internals::ValueInternals,
    types::{
        built_in::BuiltIn,
        roles::{Roles, RolesStatus},
        state::WriteOptions,
    },
    util::small_map::SmallMap,
};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::control::{
    Service, lost_nodes,
    messages::{
        answers::{SourceList, SourceRow, SourceState},
        protocol::{BACKENDS, DRAINS},
    },
};

/// A record expires, so that a node that has restarted without the source loses its claim.
const RECORD_TTL: Duration = Duration::from_secs(30);
const RENEW_INTERVAL: Duration = Duration::from_secs(10);
/// The time between a claim and the first write, so that a concurrent claim from another continent
/// can arrive.
const FIRST_WRITE_DELAY: Duration = Duration::from_millis(500);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct SourceRecord {
    state: SourceState,
    why: String,
    found: Option<usize>,
}

/// This node's part in the election of a source's writer.
pub struct SourceCandidate {
    service: Service,
    name: String,
    claimed_at: Option<Instant>,
    last_shared: Option<(SourceRecord, Instant)>,
}

impl SourceCandidate {
    /// Creates a candidate that has claimed nothing.
    #[must_use]
    pub fn new(service: &Service, name: &str) -> Self {
        Self {
            service: service.clone(),
            name: name.into(),
            claimed_at: None,
            last_shared: None,
        }
    }

    /// Shares this node's condition, given the size of its last answer or the error, and a writer's
    /// `problem`. Returns the time of its claim, if it may write now.
    pub fn update(&mut self, answer: Result<usize, &str>, problem: &str) -> Option<Instant> {
        let blocker = self.blocker();
        let (state, reason) = if let Err(error) = answer {
            (SourceState::Failing, error.into())
        } else if let Some(blocker) = blocker {
            (SourceState::Unable, blocker)
        } else if self.is_elected() {
            (SourceState::Writing, problem.into())
        } else {
            (SourceState::Standby, String::new())
        };

        let now = clock::monotonic();
        self.claimed_at = if state == SourceState::Writing {
            self.claimed_at.or(Some(now))
        } else {
            None
        };

        let record = SourceRecord {
            state,
            why: reason,
            found: answer.ok(),
        };
        if self.needs_sharing(&record) {
            self.share_record(record, now);
        }
        if self.last_shared.is_none() {
            self.claimed_at = None; // the other nodes have not been notified of the claim
        }

        let claimed_at = self.claimed_at?;
        let may_write = claimed_at.elapsed() >= FIRST_WRITE_DELAY || self.is_alone();
        may_write.then_some(claimed_at)
    }

    fn is_alone(&self) -> bool {
        self.service.cluster().cluster_size() == 1
    }

    fn needs_sharing(&self, record: &SourceRecord) -> bool {
        match &self.last_shared {
            Some((shared, shared_at)) => shared != record || shared_at.elapsed() >= RENEW_INTERVAL,
            None => true,
        }
    }

    fn share_record(&mut self, record: SourceRecord, now: Instant) {
        let cluster = self.service.cluster();
        let state_type = BuiltIn::SourceClaim.state_type();
        let options = WriteOptions::new().with_ttl(RECORD_TTL).urgent();

        let result = cluster.write(state_type, &self.name, &record, options);
        self.last_shared = result.is_ok().then_some((record, now));
    }

    /// The reason why this node cannot be the writer, if there is one.
    fn blocker(&self) -> Option<String> {
        let cluster = self.service.cluster();
        let has_grant = |state_type: &str| cluster.check_grant(&state_type.into()).is_ok();

        let fleet = match self.service.fleet() {
            Ok(fleet) => fleet,
            Err(error) => return Some(error),
        };

        let blocker = if !has_grant(BACKENDS) || !has_grant(DRAINS) {
            "its certificate lacks the grants for backend and drain"
        } else if fleet.is_observing() {
            "it only observes"
        } else if fleet.is_frozen() {
            "it is frozen"
        } else if !self.service.has_complete_list() {
            return Some(lost_nodes::out_of_sync_reason(&self.service));
        } else {
            return None;
        };
        Some(blocker.into())
    }

    fn is_elected(&self) -> bool {
        let cluster = self.service.cluster();
        let local_id = cluster.node_id();
        let has_claim = self.claimed_at.is_some();

        let mut rivals = rows(cluster, Some(&self.name));
        rivals.retain(|row| outranks(row, &local_id, has_claim));
        if rivals.is_empty() {
            return true;
        }
        if cluster.config().roles != Roles::Enforce {
            return false;
        }

        // Any member can write a claim, but only one with the grant can act on it.
        let Ok(roles) = cluster.roles() else {
            return false;
        };
        !rivals
            .iter()
            .any(|rival| may_write_backends(&roles, &rival.node_id))
    }
}

/// Whether another node is able to write, and takes precedence over the local one.
fn outranks(row: &SourceRow, local_id: &NodeId, has_claim: bool) -> bool {
    let can_write = matches!(row.state, SourceState::Writing | SourceState::Standby);
    if !can_write || row.node_id == *local_id {
        return false;
    }

    // A node with a claim goes before one without. Otherwise the lower id does.
    let rival_has_claim = row.state == SourceState::Writing;
    if rival_has_claim == has_claim {
        row.node_id < *local_id
    } else {
        rival_has_claim
    }
}

fn may_write_backends(roles: &RolesStatus, node: &NodeId) -> bool {
    let member = roles.members.get(node);
    member.is_some_and(|member| member.grants.may_write(BACKENDS))
}

/// The records of the live nodes, for one source or for all.
fn rows(cluster: &Cluster, only_source: Option<&str>) -> Vec<SourceRow> {
    let mut rows = Vec::new();
    cluster.for_each(&BuiltIn::SourceClaim.state_type(), |record| {
        if only_source.is_some_and(|source| source != record.key) {
            return;
        }

        let node = &record.source_node;
        if !cluster.is_alive(node) && !cluster.is_suspected(node) {
            return;
        }

        if let Ok(SourceRecord { state, why, found }) = record.value.decode_compact() {
            rows.push(SourceRow {
                source: record.key,
                node_id: record.source_node,
                state,
                why,
                found,
            });
        }
    });
    rows
}

/// All records, sorted by source, then by state (the best candidate first), then by node.
pub(in crate::control) fn list(cluster: &Cluster) -> SourceList {
    let mut sources = rows(cluster, None);
    sources.sort_by(|a, b| (&a.source, a.state, &a.node_id).cmp(&(&b.source, b.state, &b.node_id)));
    SourceList { sources }
}

/// The names of the sources that some live node runs.
pub(in crate::control) fn running(cluster: &Cluster) -> BTreeSet<String> {
    rows(cluster, None)
        .into_iter()
        .map(|row| row.source)
        .collect()
}

/// The names of the sources that no node can write, or whose writer cannot follow its answer.
pub(in crate::control) fn with_problems(cluster: &Cluster) -> Vec<String> {
    // The list is sorted by state, so a source's first row is that of its best candidate.
    let mut reasons = SmallMap::new();
    for row in list(cluster).sources {
        reasons.entry(row.source).or_insert(row.why);
    }

    reasons
        .into_iter()
        .filter(|(_, reason)| !reason.is_empty())
        .map(|(name, _)| name)
        .collect()
}

/// The names of the sources that only nodes without the grants run.
pub(in crate::control) fn without_grant(
    cluster: &Cluster,
    roles: &RolesStatus,
) -> BTreeSet<String> {
    let mut names = running(cluster);
    for row in rows(cluster, None) {
        let grants = roles.members.get(&row.node_id).map(|member| &member.grants);
        if grants.is_some_and(|grants| grants.may_write(BACKENDS) && grants.may_write(DRAINS)) {
            names.remove(&row.source);
        }
    }

    names
}
