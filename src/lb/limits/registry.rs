//! Keeps this node's share claim in the store, and reads the other nodes' claims against the
//! membership.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::escrow::message::NodeNumber;
use super::escrow::seats::{Roster, Seat};
use super::keeper::message::FORMAT;
use super::keeper::placement::{Candidacy, Candidate, Candidates, RunId};
use crate::driver::{Driver, MemberValues};
use crate::lb::live_nodes::{Moment, has_tables};
use crate::lb::registers::decode;
use crate::{
    NodeId, NodeStatus, Options, StateType, Value, types::built_in::BuiltIn,
    util::small_map::SmallMap,
};

const KEY: &str = "seat";
/// The time after which an unchanged claim is written again. It expires only after its node would
/// have been forgotten.
const REFRESH: Duration = Duration::from_secs(3_600);
/// The time after which a write that failed is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(100);

pub(super) const fn seat_type() -> StateType {
    BuiltIn::LimitSeat.state_type()
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    /// The node's epoch, so that the claim ends with its process even if the next one has no
    /// `Limits`.
    epoch: u64,
    seat: Seat,
    #[serde(default)]
    candidacy: Option<Candidacy>,
}

impl Record {
    /// A handle that is stopped and started again keeps its number, and has a new epoch.
    const fn run(&self) -> RunId {
        self.seat.node ^ self.epoch
    }

    fn candidate(&self, node: &NodeId, zone: Option<String>) -> Option<Candidate> {
        Some(Candidate {
            node: node.clone(),
            run: self.run(),
            zone,
            candidacy: self.candidacy?,
        })
    }
}

#[derive(Default)]
pub(super) struct SeatRegistry {
    roster: Roster,
    nodes: SmallMap<NodeNumber, NodeId>,
    /// This node's epoch, and its record as the store has it; `None` while the node does not run.
    own: Option<(u64, Option<Record>)>,
    candidates: Candidates,
    /// The silent nodes that another node has replaced. They stay replaced if the fleet shrinks
    /// later.
    replaced: BTreeSet<RunId>,
    has_old_seats: bool,
    is_remote: bool,
    due: Option<Moment>,
}

impl SeatRegistry {
    pub(super) fn node_of(&self, number: NodeNumber) -> Option<&NodeId> {
        self.nodes.get(&number)
    }

    pub(super) const fn candidates(&self) -> &Candidates {
        &self.candidates
    }

    /// Whether a live node shares the limits and knows no keepers.
    pub(super) const fn has_old_seats(&self) -> bool {
        self.has_old_seats
    }

    /// The run of this node while it runs.
    pub(super) fn run(&self, number: NodeNumber) -> Option<RunId> {
        self.own.map(|(epoch, _)| number ^ epoch)
    }

    /// This node's candidacy, as the last reading found it.
    pub(super) fn candidacy(&self, is_seeded: bool) -> Candidacy {
        Candidacy {
            is_seeded,
            is_remote: self.is_remote,
            nodes: self.roster.live.len() + 1,
            format: FORMAT,
        }
    }

    pub(super) const fn next_timeout(&self) -> Option<Moment> {
        self.due
    }

    /// Reads the members' claims. A stopped node keeps its last reading, and a node with clustering
    /// disabled is a fleet of one.
    pub(super) fn read(&mut self, driver: &Driver) -> &Roster {
        if let Some(member_values) = driver.member_values(&seat_type(), KEY, has_tables) {
            self.read_from(member_values, &driver.node_id());
        } else {
            self.own = None;
            self.due = None;
            self.roster.is_synced = !driver.config().enabled;
        }

        &self.roster
    }

    /// Writes the claim, unless the store has it.
    pub(super) fn publish(
        &mut self,
        driver: &Driver,
        claim: Seat,
        candidacy: Candidacy,
        now: Moment,
    ) {
        let Some((epoch, stored)) = self.own else {
            return;
        };

        let record = Record {
            epoch,
            seat: claim,
            candidacy: Some(candidacy),
        };
        if stored == Some(record) && self.due.is_some_and(|write_at| now < write_at) {
            return;
        }

        let ttl = driver.dead_node_reclaim().saturating_add(2 * REFRESH);
        let written = Value::encode(&record).and_then(|value| {
            let options = Options {
                ttl: Some(ttl),
                urgent: true,
            };
            driver
                .write_record(&seat_type(), KEY, value, options)
                .transpose()
        });

        let delay = if written.is_ok() {
            REFRESH
        } else {
            RETRY_DELAY
        };
        self.due = Some(now + delay);
    }

    fn read_from(&mut self, member_values: MemberValues, local_node: &NodeId) {
        let MemberValues {
            values,
            members,
            matching: balancers,
            indirect,
            is_synced,
        } = member_values;

        self.roster = Roster {
            is_synced,
            ..Roster::default()
        };
        self.nodes.clear();
        self.candidates = Candidates::default();
        self.has_old_seats = false;
        self.is_remote = false;

        let mut silent = Vec::new();
        for (node, member) in members {
            let record = values
                .get(&node)
                .and_then(|value| decode::<Record>(value).ok());
            let record = record.filter(|record| record.epoch >= member.epoch);

            let is_live = match member.status {
                NodeStatus::Alive => true,
                NodeStatus::Suspect => !member.is_doubtful,
                _ => false,
            };
            let candidate = record.and_then(|record| record.candidate(&node, member.zone));
            if is_live || node == *local_node {
                self.candidates.live.extend(candidate.clone());
            }

            match record {
                _ if node == *local_node => self.own = Some((member.epoch, record)),
                _ if member.status == NodeStatus::Left => {}
                Some(record) if is_live => {
                    self.has_old_seats |= record.candidacy.is_none();
                    self.is_remote |= indirect.contains(&node);
                    self.roster.live.push(record.seat);
                    self.nodes.insert(record.seat.node, node);
                }
                Some(record) => silent.push((record, candidate)),
                None => {
                    self.roster.unseated += usize::from(is_live && balancers.contains_key(&node));
                }
            }
            self.roster.members += 1;
        }

        self.note_silent(silent);
    }

    /// Reserves the share of each silent node, until the fleet is again as large as that node last
    /// saw it.
    fn note_silent(&mut self, silent: Vec<(Record, Option<Candidate>)>) {
        let already_replaced = std::mem::take(&mut self.replaced);
        let nodes = self.roster.live.len() + 1;

        for (record, candidate) in silent {
            let has_fleet_regrown = record
                .candidacy
                .is_some_and(|candidacy| candidacy.nodes <= nodes);
            let is_replaced = already_replaced.contains(&record.run()) || has_fleet_regrown;
            if is_replaced && !self.has_old_seats {
                self.replaced.insert(record.run());
            } else {
                self.roster.silent.push(record.seat);
                self.candidates.vacant.extend(candidate);
            }
        }
    }
}

/// Withdraws this node's share claim.
pub(super) fn withdraw(driver: &Driver) {
    driver.edit_records(|editor| editor.remove(&seat_type(), KEY));
}
