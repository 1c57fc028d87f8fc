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
};

/// The rules of a table: a state machine without clock, thread or cluster.
pub(crate) trait TableLogic: Send + Sync + 'static {
    /// The value that readers see under a key.
    type View: Clone + Send + Sync + 'static;

    fn types(&self) -> Vec<StateType>;
    /// The views by key that readers see, if the table has any.
    fn views(&self) -> Arc<Views<Self::View>> {
        Arc::default()
    }
    /// How long the table waits for a node that has vanished.
    fn absence(&self) -> Duration {
        ABSENCE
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
