//! Tests of the tables' logic without a cluster.
//!
//! `converge` has property tests on the `model` cluster. The other files test single rules, one
//! topic each.

mod checkers;
mod checks;
mod circuits;
mod converge;
mod counters;
mod drains;
mod flows;
mod known_faults;
mod model;
mod paging;
mod record_checks;
mod support;
mod unreadable;
mod verdicts;

use std::sync::Arc;

use phalanx_proto::types::state::StateChange;

use super::{
    CounterView,
    counters::CounterLogic,
    drain::{DrainLogic, DrainView},
    live_nodes::{LiveNodes, MonoTime},
    table::{Changes, FeedInput, TableLogic},
};

impl DrainLogic {
    pub(crate) fn view(&self, target: &str) -> Option<Arc<DrainView>> {
        self.views().get(target)
    }
}

impl CounterLogic {
    pub(crate) fn view(&self, key: &str) -> Option<Arc<CounterView>> {
        self.views().get(key)
    }
}

/// Methods that pass each kind of input to a table.
pub(super) trait TableInputs: TableLogic {
    fn on_change(
        &mut self,
        change: &StateChange,
        epoch: u64,
        now: MonoTime,
        changes: &mut Changes<Self::View>,
    ) {
        self.handle(&FeedInput::Record(change, epoch), now, changes);
    }

    /// Passes a change of a record at time zero.
    fn receive(&mut self, change: &StateChange) {
        self.receive_at(change, MonoTime::ZERO);
    }

    fn receive_at(&mut self, change: &StateChange, now: MonoTime) {
        let epoch = 0;
        self.on_change(change, epoch, now, &mut support::changes());
    }

    /// Passes the membership at time zero.
    fn set_members(&mut self, live: Arc<LiveNodes>) {
        self.set_members_at(live, MonoTime::ZERO);
    }

    fn set_members_at(&mut self, live: Arc<LiveNodes>, now: MonoTime) {
        self.set_live(live, now, &mut support::changes());
    }

    fn set_live(&mut self, live: Arc<LiveNodes>, now: MonoTime, changes: &mut Changes<Self::View>) {
        self.handle(&FeedInput::Members(&Self::TYPES[0], &live), now, changes);
    }

    fn begin_reading(&mut self, is_new: bool, now: MonoTime) {
        let input = FeedInput::BeginReading {
            state_type: &Self::TYPES[0],
            is_new,
        };
        self.handle(&input, now, &mut Changes::default());
    }

    fn end_reading(&mut self, now: MonoTime, changes: &mut Changes<Self::View>) {
        self.handle(&FeedInput::EndReading(&Self::TYPES[0]), now, changes);
    }

    fn handle_timeout(&mut self, now: MonoTime, changes: &mut Changes<Self::View>) {
        self.handle(&FeedInput::Timeout, now, changes);
    }
}

impl<L: TableLogic> TableInputs for L {}
