//! The trait that the rules of every table implement.
//!
//! The *feed* is the task that passes the cluster's records and members to the tables. A *full
//! read* passes all stored records to a table again. The *core* is the node's protocol state
//! machine, which owns the store of records.

use std::{sync::Arc, time::Duration};

use phalanx_node::map::feed::FeedThread;
use phalanx_proto::types::state::{StateChange, StateType, SyncableState};

use super::changes::Changes;
use crate::lb::{
    live_nodes::{ABSENCE_TIMEOUT, LiveNodes, MonoTime},
    registers::TableWrite,
    views::Views,
};

/// An input from the cluster. Its record type, if any, selects the table.
pub enum FeedInput<'a> {
    /// A change of a record, with the epoch in which its source wrote it.
    Record(&'a StateChange, u64),
    /// The current members, for the table that has this type.
    Members(&'a StateType, &'a Arc<LiveNodes>),
    /// A full read of the store begins. A store that `is_new` has lost the table's writes.
    BeginReading {
        state_type: &'a StateType,
        is_new: bool,
    },
    /// The full read is over, so the table drops the records that it did not include.
    EndReading(&'a StateType),
    Timeout,
    /// All tables have the cluster's complete state.
    Synced,
    /// All tables have the saved state on which an unsynced node has fallen back.
    Restored,
}

impl FeedInput<'_> {
    pub(in crate::lb) fn record(&self) -> Option<&SyncableState> {
        if let Self::Record(change, _) = self {
            change.record()
        } else {
            None
        }
    }

    /// Whether the input concerns the table that has these types.
    pub fn is_for(&self, types: &[StateType]) -> bool {
        match self {
            Self::Record(change, _) => change
                .record()
                .is_some_and(|record| types.contains(&record.state_type)),
            Self::Members(state_type, _)
            | Self::BeginReading { state_type, .. }
            | Self::EndReading(state_type) => types.contains(state_type),
            Self::Timeout | Self::Synced | Self::Restored => true,
        }
    }
}

/// The rules of a table: a state machine without clock, thread or cluster.
pub trait TableLogic: Send + Sync + 'static {
    /// The value that readers see under a key.
    type View: Clone + Send + Sync + 'static;

    const TYPES: &[StateType];
    /// The thread of a table that is attached alone.
    const THREAD: FeedThread = FeedThread::Dedicated("phalanx-table");

    /// The views by key that readers see, if the table has any.
    fn views(&self) -> Arc<Views<Self::View>> {
        Arc::default()
    }

    /// How long the table waits for a node that has vanished.
    fn absence_timeout(&self) -> Duration {
        ABSENCE_TIMEOUT
    }

    fn handle(&mut self, input: &FeedInput<'_>, now: MonoTime, changes: &mut Changes<Self::View>);
    fn next_timeout(&self) -> Option<MonoTime>;

    fn has_writes(&self) -> bool;
    /// Removes and returns the next pending writes, in order: as many as may be written under one
    /// lock of the protocol core.
    fn take_writes(&mut self, now: MonoTime) -> Vec<TableWrite>;
    /// Queues a write again that the core refused.
    fn requeue_write(&mut self, write: &TableWrite);

    /// The number of other nodes' values that were skipped as unreadable.
    fn unreadable(&self) -> u64;
}
