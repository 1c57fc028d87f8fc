//! Keeps this node's share claim in the store, and reads the other nodes' claims against the
//! membership.

use std::collections::BTreeSet;
use std::time::Duration;

use phalanx_node::driver::{Driver, MemberValues};
use phalanx_proto::{
    NodeId, NodeStatus,
    types::{
        built_in::BuiltIn,
        state::{Options, StateType, Value},
    },
    util::small_map::SmallMap,
};
use serde::{Deserialize, Serialize};

use super::escrow::message::NodeNumber;
use super::escrow::shares::{MemberClaims, ShareClaim};
use super::keeper::placement::{Candidacy, Candidate, Candidates, RunId};
use crate::lb::live_nodes::{MonoTime, is_not_onlooker};
use crate::lb::registers::decode;

const KEY: &str = "seat";
/// The time after which an unchanged claim is written again. It expires only after its node would
/// have been forgotten.
const REFRESH_INTERVAL: Duration = Duration::from_hours(1);
/// The time after which a write that failed is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(100);

pub(super) const fn claim_type() -> StateType {
    BuiltIn::LimitShare.state_type()
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct ClaimRecord {
    /// The node's epoch, so that the claim ends with its process even if the next one has no
    /// `Limits`.
    epoch: u64,
    /// The node's share claim. The field's name is part of the record's format.
    seat: ShareClaim,
    candidacy: Candidacy,
}

impl ClaimRecord {
    /// The id of the node's run. A handle that is stopped and started again keeps its node number,
    /// but has a new epoch.
    const fn run(&self) -> RunId {
        self.seat.node ^ self.epoch
    }

    fn candidate(&self, node: &NodeId, zone: Option<String>) -> Candidate {
        Candidate {
            node: node.clone(),
            run: self.run(),
            zone,
            candidacy: self.candidacy,
        }
    }
}

#[derive(Default)]
pub(super) struct ClaimRegistry {
    claims: MemberClaims,
    nodes: SmallMap<NodeNumber, NodeId>,
    /// This node's epoch, and its record as the store has it; `None` while the node does not run.
    local: Option<(u64, Option<ClaimRecord>)>,
    candidates: Candidates,
    /// The silent (dead or unreachable) nodes that another node has replaced. They stay replaced if
    /// the fleet shrinks later.
    replaced: BTreeSet<RunId>,
    /// Whether this node reaches some of its peers only through others.
    has_indirect_peers: bool,
    next_write_at: Option<MonoTime>,
}

impl ClaimRegistry {
    pub(super) fn node_id(&self, number: NodeNumber) -> Option<&NodeId> {
        self.nodes.get(&number)
    }

    pub(super) const fn candidates(&self) -> &Candidates {
        &self.candidates
    }

    /// Whether this node reaches some of its peers only through others.
    pub(super) const fn has_indirect_peers(&self) -> bool {
        self.has_indirect_peers
    }

    /// The id of this node's run; `None` while the node does not run.
    pub(super) fn run(&self, number: NodeNumber) -> Option<RunId> {
        self.local.map(|(epoch, _)| number ^ epoch)
    }

    /// This node's candidacy for keeping buckets, as the last reading found it. `is_seeded` is
    /// whether the node has received its initial snapshots.
    pub(super) fn candidacy(&self, is_seeded: bool) -> Candidacy {
        Candidacy {
            is_seeded,
            is_remote: self.has_indirect_peers,
            nodes: self.live_nodes(),
        }
    }

    /// The number of live nodes that have a claim, including this one.
    fn live_nodes(&self) -> usize {
        self.claims.live.len() + 1
    }

    pub(super) const fn next_timeout(&self) -> Option<MonoTime> {
        self.next_write_at
    }

    /// Reads the members' claims. A stopped node keeps its last reading, and a node with clustering
    /// disabled is a fleet of one.
    pub(super) fn read(&mut self, driver: &Driver) -> &MemberClaims {
        if let Some(member_values) = driver.member_values(&claim_type(), KEY, is_not_onlooker) {
            self.read_from(member_values, &driver.node_id());
        } else {
            self.local = None;
            self.next_write_at = None;
            self.claims.is_synced = !driver.config().enabled;
        }

        &self.claims
    }

    /// Writes the claim, unless the store has it.
    pub(super) fn publish(
        &mut self,
        driver: &Driver,
        claim: ShareClaim,
        candidacy: Candidacy,
        now: MonoTime,
    ) {
        let Some((epoch, stored)) = self.local else {
            return;
        };

        let record = ClaimRecord {
            epoch,
            seat: claim,
            candidacy,
        };
        let is_write_due = self.next_write_at.is_none_or(|write_at| now >= write_at);
        if stored == Some(record) && !is_write_due {
            return;
        }

        let ttl = driver
            .dead_node_reclaim()
            .saturating_add(2 * REFRESH_INTERVAL);
        let options = Options {
            ttl: Some(ttl),
            urgent: true,
        };
        let result = Value::encode(&record).and_then(|value| {
            let outcome = driver.write_record(&claim_type(), KEY, value, options);
            outcome.transpose()
        });

        let delay = if result.is_ok() {
            REFRESH_INTERVAL
        } else {
            RETRY_DELAY
        };
        self.next_write_at = Some(now + delay);
    }

    fn read_from(&mut self, member_values: MemberValues, local_node: &NodeId) {
        let MemberValues {
            values,
            members,
            matching: balancers,
            indirect,
            is_synced,
        } = member_values;

        self.claims = MemberClaims {
            is_synced,
            ..MemberClaims::default()
        };
        self.nodes.clear();
        self.candidates = Candidates::default();
        self.has_indirect_peers = false;

        let mut silent = Vec::new();
        for (node, member) in members {
            let record = values
                .get(&node)
                .and_then(|value| decode::<ClaimRecord>(value).ok());
            // A claim of an earlier epoch has ended with its process.
            let record = record.filter(|record| record.epoch >= member.epoch);

            // A suspect counts as live unless it is marked as unreachable (`may_be_alive`).
            let is_live = match member.status {
                NodeStatus::Alive => true,
                NodeStatus::Suspect => !member.may_be_alive,
                _ => false,
            };
            let candidate = record.map(|record| record.candidate(&node, member.zone));
            let is_local = node == *local_node;
            if is_live || is_local {
                self.candidates.live.extend(candidate.clone());
            }

            self.claims.members += 1;
            if is_local {
                self.local = Some((member.epoch, record));
                continue;
            }
            if member.status == NodeStatus::Left {
                continue;
            }

            let Some(record) = record else {
                if is_live && balancers.contains_key(&node) {
                    self.claims.without_claim += 1;
                }
                continue;
            };

            if is_live {
                if indirect.contains(&node) {
                    self.has_indirect_peers = true;
                }

                self.claims.live.push(record.seat);
                self.nodes.insert(record.seat.node, node);
            } else {
                silent.push((record, candidate));
            }
        }

        self.reserve_silent_shares(silent);
    }

    /// Reserves the share of each silent node, until the fleet is again as large as that node last
    /// saw it.
    fn reserve_silent_shares(&mut self, silent: Vec<(ClaimRecord, Option<Candidate>)>) {
        let already_replaced = std::mem::take(&mut self.replaced);
        let nodes = self.live_nodes();

        for (record, candidate) in silent {
            let has_fleet_regrown = record.candidacy.nodes <= nodes;
            let is_replaced = already_replaced.contains(&record.run()) || has_fleet_regrown;
            if is_replaced {
                self.replaced.insert(record.run());
            } else {
                self.claims.silent.push(record.seat);
                self.candidates.silent.extend(candidate);
            }
        }
    }
}

/// Withdraws this node's share claim.
pub(super) fn withdraw(driver: &Driver) {
    driver.edit_records(|editor| editor.remove(&claim_type(), KEY));
}
