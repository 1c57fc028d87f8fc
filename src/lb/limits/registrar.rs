//! Keeps this node's seat in the store, and reads the other nodes' seats against the membership.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

use super::escrow::{
    message::PartyId,
    seats::{Roster, Seat},
};
use crate::{
    Error, NodeId, NodeStatus, Options, StateType, Value,
    driver::{Core, Driver},
    error::OneLine,
    lb::{
        live_nodes::{Moment, has_tables},
        registers::decode,
    },
};

const KEY: &str = "seat";
/// The time after which an unchanged seat is written again. It expires only after its node would have been forgotten.
const REFRESH: Duration = Duration::from_secs(3_600);

pub(super) fn seat_type() -> StateType {
    StateType::per_node("lb-limit-seat")
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    /// The node's epoch, so that the seat ends with its process even if the next one has no `Limits`.
    epoch: u64,
    seat: Seat,
}

#[derive(Default)]
pub(super) struct Registrar {
    roster: Roster,
    nodes: BTreeMap<PartyId, NodeId>,
    /// This node's epoch, and its record as the store has it; `None` while the node does not run.
    own: Option<(u64, Option<Record>)>,
    due: Option<Moment>,
    has_warned: bool,
}

impl Registrar {
    pub(super) fn node_of(&self, party: PartyId) -> Option<&NodeId> {
        self.nodes.get(&party)
    }

    pub(super) const fn next_timeout(&self) -> Option<Moment> {
        self.due
    }

    /// Reads the roster. A stopped node keeps its last one, and a node with clustering disabled is a fleet of one.
    pub(super) fn read(&mut self, driver: &Driver) -> &Roster {
        let me = driver.node_id();
        if driver.read(|core| self.read_from(core, &me)).is_none() {
            (self.own, self.due, self.roster.is_synced) = (None, None, !driver.config().enabled);
        }
        &self.roster
    }

    /// Writes the seat, unless the store has it.
    pub(super) fn publish(&mut self, driver: &Driver, seat: Seat, now: Moment) {
        let Some((epoch, stored)) = self.own else { return };
        let record = Record { epoch, seat };
        if stored == Some(record) && self.due.is_some_and(|due| now < due) {
            return;
        }
        let ttl = driver.config().dead_node_reclaim.saturating_add(2 * REFRESH);
        let written = Value::encode(&record).and_then(|value| {
            let options = Options { ttl: Some(ttl), urgent: true };
            driver.command(|core, now| core.broadcast(&seat_type(), KEY, value, options, now)).transpose()
        });
        self.due = Some(now + if written.is_ok() { REFRESH } else { Duration::from_millis(100) });
        if let Err(error @ Error::TooManyTypes { .. }) = written
            && !std::mem::replace(&mut self.has_warned, true)
        {
            tracing::warn!(error = %OneLine(&error), "a table's records cannot be shared");
        }
    }

    fn read_from(&mut self, core: &Core, me: &NodeId) {
        let (mut records, mut page) = (BTreeMap::new(), Some(0));
        while let Some((stored, next)) = page.map(|first| core.states_from(&seat_type(), first)) {
            let seats = stored.into_iter().filter(|record| record.key == KEY);
            records.extend(
                seats.filter_map(|record| Some((record.source_node, decode::<Record>(&record.value).ok()?))),
            );
            page = next;
        }
        self.roster = Roster { is_synced: core.is_synced(), ..Roster::default() };
        self.nodes.clear();
        let balancers = core.presences(has_tables);
        for (node, member) in core.presences(|_| true) {
            let record = records.remove(&node);
            let is_live = member.status == NodeStatus::Alive
                || (member.status == NodeStatus::Suspect && !member.is_doubtful);
            match record.filter(|record| record.epoch >= member.epoch) {
                _ if node == *me => self.own = Some((member.epoch, record)),
                _ if member.status == NodeStatus::Left => {}
                Some(Record { seat, .. }) if is_live => {
                    self.roster.live.push(seat);
                    self.nodes.insert(seat.party, node);
                }
                Some(Record { seat, .. }) => self.roster.silent.push(seat),
                None => self.roster.unseated += usize::from(is_live && balancers.contains_key(&node)),
            }
            self.roster.members += 1;
        }
    }
}

/// Gives up this node's seat.
pub(super) fn withdraw(driver: &Driver) {
    driver.command(|core, now| core.remove(&seat_type(), KEY, now));
}
