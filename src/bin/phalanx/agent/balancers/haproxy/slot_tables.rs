//! Agrees with the fleet on the *slot* of each listed backend: the spare server of HAProxy that
//! gets its address. Hashes and replicated stick tables choose by slot, so they would otherwise
//! send a key to another backend at each balancer.
//!
//! A section's table is a shared record: the names of the backends, in the order of the slots. Any
//! agent adds a backend that is missing from it. Of two such writes one wins, and the other agent's
//! backends move.

use std::collections::{BTreeMap, BTreeSet};

use phalanx::{Cluster, state::SyncableState};
use phalanx_proto::types::built_in::BuiltIn;

#[derive(Default)]
pub(super) struct SlotTables {
    /// A slot that was never used has an empty name, and one whose backend has gone keeps the name.
    pub(super) sections: BTreeMap<String, Vec<String>>,
    /// The sections whose table has changed here.
    pub(super) edited: BTreeSet<String>,
    records: Vec<SyncableState>,
}

impl SlotTables {
    /// Loads the fleet's tables, and returns whether they have changed.
    pub(super) fn refresh(&mut self, cluster: &Cluster) -> bool {
        let records = cluster.states(&BuiltIn::Slots.state_type());
        if records == self.records {
            return false;
        }

        self.sections.clear();
        for record in &records {
            if let Ok(table) = record.value.decode() {
                self.sections.insert(record.key.clone(), table);
            }
        }

        self.records = records;
        true
    }

    /// Broadcasts the tables that have changed here, and clears `edited`.
    pub(super) fn publish(&mut self, cluster: &Cluster) {
        for pool in std::mem::take(&mut self.edited) {
            // After a failed write, the table still applies on this node.
            let table = &self.sections[&pool];
            let _ = cluster.broadcast(BuiltIn::Slots.state_type(), &pool, table);
        }
    }
}
