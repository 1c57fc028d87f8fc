//! The trait that the rules of every table implement.

use std::{sync::Arc, time::Duration};

use super::changes::Changes;
use crate::{
    StateChange, StateType,
    lb::views::Views,
    lb::{
        live_nodes::{ABSENCE, Live, Moment},
        registers::TableWrite,
    },
    map::link::FeedThread,
};

/// An input from the cluster. A type stands for the table that has it.
pub(crate) enum FeedInput<'a> {
    /// A change of a record, with the epoch in which its source wrote it.
    Record(&'a StateChange, u64),
    Members(&'a StateType, &'a Arc<Live>),
    BeginReading {
        of: &'a StateType,
        is_new: bool,
    },
    EndReading(&'a StateType),
    Timeout,
    /// All tables have the cluster's whole state.
    Synced,
    /// All tables have the saved state on which an unsynced node has fallen back.
    Restored,
}

impl FeedInput<'_> {
    /// `None` if the input is for all tables.
    pub(crate) fn state_type(&self) -> Option<&StateType> {
        match self {
            Self::Record(change, _) => Some(&change.record()?.state_type),
            Self::Members(of, _) | Self::BeginReading { of, .. } | Self::EndReading(of) => Some(of),
            Self::Timeout | Self::Synced | Self::Restored => None,
        }
    }
}

/// The rules of a table: a state machine without clock, thread or cluster.
pub(crate) trait TableLogic: Send + Sync + 'static {
    /// The value that readers see under a key.
    type View: Clone + Send + Sync + 'static;

    /// The thread of a table that is attached alone.
    const THREAD: FeedThread = FeedThread::Own("phalanx-table");

    fn types(&self) -> Vec<StateType>;
    /// The views by key that readers see, if the table has any.
    fn views(&self) -> Arc<Views<Self::View>> {
        Arc::default()
    }
    /// How long the table waits for a node that has vanished.
    fn absence(&self) -> Duration {
        ABSENCE
    }

    fn handle(&mut self, input: &FeedInput<'_>, now: Moment, changes: &mut Changes<Self::View>) {
        match *input {
            FeedInput::Record(change, epoch) => self.on_change(change, epoch, now, changes),
            FeedInput::Members(_, live) => self.set_live(Arc::clone(live), now, changes),
            FeedInput::BeginReading { is_new, .. } => self.begin_reading(is_new, now),
            FeedInput::EndReading(_) => self.end_reading(now, changes),
            FeedInput::Timeout => self.handle_timeout(now, changes),
            FeedInput::Synced | FeedInput::Restored => {}
        }
    }

    /// Applies a change of a record that its source wrote in `epoch`.
    fn on_change(&mut self, change: &StateChange, epoch: u64, now: Moment, changes: &mut Changes<Self::View>);
    fn set_live(&mut self, live: Arc<Live>, now: Moment, changes: &mut Changes<Self::View>);
    /// Starts a full read of the store. A store that `is_new` has lost this table's writes.
    fn begin_reading(&mut self, is_new: bool, now: Moment);
    /// Ends a full read, and drops the records that it did not include.
    fn end_reading(&mut self, now: Moment, changes: &mut Changes<Self::View>);

    fn handle_timeout(&mut self, now: Moment, changes: &mut Changes<Self::View>);
    fn next_timeout(&self) -> Option<Moment>;

    fn has_writes(&self) -> bool;
    /// Takes the next pending writes, in order: as many as may be written under one lock of the core.
    fn take_writes(&mut self, now: Moment) -> Vec<TableWrite>;
    /// Queues a write again that the core refused.
    fn retry(&mut self, write: &TableWrite);

    fn unreadable(&self) -> u64;
}
