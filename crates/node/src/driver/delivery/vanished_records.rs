//! Reports the records that vanished while the node was stopped.
//!
//! The store ends with a run, but a stream's reader and a provider keep their copies. A record that
//! expires meanwhile leaves no tombstone, and a tombstone removes nothing from an empty store. So
//! the driver remembers the last records of these readers, and compares them with the store after
//! the next sync.

use std::{collections::BTreeMap, sync::atomic::Ordering::SeqCst};

use phalanx_proto::{
    NodeId,
    internals::SyncableStateInternals,
    proto::Protocol,
    types::state::{StateChange, StateType, SyncableState},
};

use crate::{driver::Driver, util::sync::lock};

/// The number of records that are compared under one lock of the core.
const PAGE_LEN: usize = 1_024;

/// The records of earlier runs that no sync has confirmed yet.
#[derive(Default)]
pub(in crate::driver) struct LastSeenRecords {
    records: BTreeMap<RegisterId, SyncableState>,
    /// The last handle was dropped, so there is no next run.
    is_closed: bool,
}

/// Identifies a register, which holds one record at a time.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RegisterId {
    state_type: StateType,
    key: String,
    /// The record's source, if the type is per-node.
    owner: Option<NodeId>,
}

impl RegisterId {
    fn for_record(record: &SyncableState) -> Self {
        let owner = if record.state_type.is_per_node() {
            Some(record.source_node.clone())
        } else {
            None
        };

        Self {
            state_type: record.state_type.clone(),
            key: record.key.clone(),
            owner,
        }
    }
}

impl LastSeenRecords {
    pub(in crate::driver) fn extend(&mut self, records: impl IntoIterator<Item = SyncableState>) {
        for record in records {
            let register = RegisterId::for_record(&record);

            // A removal that a provider has missed must not hide a later record from the streams.
            let is_removal_of_known_record = record.deleted && self.records.contains_key(&register);
            if !is_removal_of_known_record {
                self.records.insert(register, record);
            }
        }
    }

    pub(in crate::driver) fn close(&mut self) {
        self.is_closed = true;
    }

    fn take_page(&mut self) -> Vec<SyncableState> {
        let mut page = Vec::new();
        while page.len() < PAGE_LEN {
            let Some((_register, record)) = self.records.pop_first() else {
                break;
            };
            page.push(record);
        }
        page
    }
}

impl Driver {
    /// Remembers the records that streams and providers have received from a run that ends.
    pub(in crate::driver) fn remember_records(&self, core: &Protocol) {
        if lock(&self.last_seen).is_closed {
            return;
        }

        let mut types = self.watchers.streamed_types();
        types.extend(self.providers.types());

        for state_type in types {
            let mut next_page = Some(0);
            while let Some(page_start) = next_page {
                let (page, next_start) = core.visible_page(&state_type, page_start);
                lock(&self.last_seen).extend(page);
                next_page = next_start;
            }
        }

        let has_records = self.has_records_to_compare();
        self.watchers
            .readers_have_old_records
            .store(has_records, SeqCst);
    }

    pub(in crate::driver) fn has_records_to_compare(&self) -> bool {
        !lock(&self.last_seen).records.is_empty()
    }

    /// Reports a page of vanished records, after a sync with `peer_count` nodes. Returns whether
    /// there may be more.
    pub(in crate::driver) fn report_vanished_page(
        &self,
        core: &Protocol,
        peer_count: usize,
    ) -> bool {
        let page = lock(&self.last_seen).take_page();
        let may_have_more = page.len() == PAGE_LEN;

        for old in page {
            if core.is_key_visible(&old) {
                continue;
            }

            // A node without peers has only lost its store. A provider may have the last copy, so
            // it keeps that.
            if peer_count > 0 {
                self.providers.queue_vanished(old.to_deletion());
            }

            // A tombstone here is a removal that only a provider has missed.
            if !old.deleted {
                let removal = StateChange::Removed { old };
                self.watchers.publish_to_streams(&removal);
            }
        }

        self.watchers
            .readers_have_old_records
            .store(may_have_more, SeqCst);
        may_have_more
    }
}
