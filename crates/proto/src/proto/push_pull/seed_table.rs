//! Tells a node in a mass start when it knows all members: once its table equals that of its seed,
//! and the seed's has stopped growing.
//!
//! Its own quiet table is no proof, since a busy seed's news may be seconds late. Dials by an
//! incomplete table are wasted, and would delay that news further.

use std::time::Duration;

use super::bootstrap::newcomer_delay_max;
use crate::NodeId;
use crate::proto::{Protocol, Time};
use crate::wire::Digests;

/// The wait for the seed's ack before the next ping.
const ACK_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest wait for the seed's table while the cluster may be a full mesh.
const MESH_TIMEOUT: Duration = Duration::from_secs(4);
/// The longest wait in a larger cluster, in multiples of the time for which a seed awaits newcomers.
const TIMEOUT_PER_FOUNDING_DELAY: u32 = 2;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum SeedTable {
    #[default]
    Unknown,
    Asked(Time),
    /// It is stable, but differs from this node's. A push-pull repairs as much of that as it can.
    Differs,
    Reached,
}

impl Protocol {
    /// Decides whether this node still waits for members, and asks the seed if it may have them all.
    pub(super) fn compare_with_seed(&mut self) {
        let seed = self.awaited_seed();
        self.sync_state.awaits_members = seed.is_some();

        let Some(seed) = seed else {
            return;
        };
        let now = self.cx.now.time;
        let is_asked = match self.sync.seed_table {
            SeedTable::Asked(time) => now.since(time) < ACK_TIMEOUT,
            SeedTable::Unknown | SeedTable::Differs | SeedTable::Reached => false,
        };
        if is_asked || self.cx.is_growing() {
            return;
        }

        if self.sync.seed_table != SeedTable::Differs {
            self.sync.seed_table = SeedTable::Asked(now);
            self.send_liveness_ping(&seed);
        } else if !self.bootstrap.is_busy(&seed, now) {
            self.begin_exchange(&seed);
        }
    }

    /// The seed whose members this node may still lack.
    fn awaited_seed(&self) -> Option<NodeId> {
        let bootstrap = &self.bootstrap;
        if self.sync.seed_table == SeedTable::Reached || bootstrap.has_met_synced_peer() {
            return None;
        }

        let timeout = if self.cx.is_meshed() && !bootstrap.is_turned_away() {
            MESH_TIMEOUT
        } else {
            newcomer_delay_max(&self.cx) * TIMEOUT_PER_FOUNDING_DELAY
        };
        if self.cx.now.time.since(bootstrap.started_at?) >= timeout {
            return None;
        }

        let is_mass_start = bootstrap.is_turned_away() || self.cx.has_started_in_crowd();
        if !is_mass_start {
            return None;
        }

        let mut seeds = self.swim.first_contacts.members(&self.cx.members);
        let seed = seeds.find(|seed| seed.is_live() && seed.is_connected)?;
        Some(seed.body.node_id.clone())
    }

    /// Compares the tables, if these digests of a ping or an ack are the seed's.
    pub(in crate::proto) fn on_seed_digests(&mut self, peer: &NodeId, remote: &Digests) {
        if !self.is_awaited_seed(peer) {
            return;
        }

        self.sync.seed_table = match remote.members {
            0 => SeedTable::Unknown, // it still changes
            hash if hash == self.cx.members.hash() => SeedTable::Reached,
            _ => SeedTable::Differs,
        };
        self.sync_state.awaits_members = self.awaited_seed().is_some();
    }

    /// Ends the wait after a push-pull with a seed whose table is stable. What still differs are
    /// claims that one of the two refuses.
    pub(super) fn on_seed_exchange(&mut self, peer: &NodeId) {
        if self.sync.seed_table == SeedTable::Differs && self.is_awaited_seed(peer) {
            self.sync.seed_table = SeedTable::Reached;
        }
    }

    fn is_awaited_seed(&self, peer: &NodeId) -> bool {
        self.sync_state.awaits_members && self.awaited_seed().as_ref() == Some(peer)
    }
}
