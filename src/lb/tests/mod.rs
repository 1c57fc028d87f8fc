//! Tests of the tables' logic without a cluster.
//!
//! `converge` runs on the `model`; `rules`, `drains`, `checks`, `many` (paging) and `foreign` (bad
//! values) test single rules.

mod checks;
mod converge;
mod drains;
mod foreign;
mod many;
mod model;
mod record_checks;
mod rules;

use std::sync::Arc;

use super::{
    CounterView, DrainView,
    counters::CounterLogic,
    drain::DrainLogic,
    live_nodes::{Live, Moment},
    table::{Changes, FeedInput, TableLogic},
};
use crate::StateChange;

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

/// Passes a table one input of each kind.
pub(super) trait TableInputs: TableLogic {
    fn on_change(
        &mut self,
        change: &StateChange,
        epoch: u64,
        now: Moment,
        changes: &mut Changes<Self::View>,
    ) {
        self.handle(&FeedInput::Record(change, epoch), now, changes);
    }

    fn set_live(&mut self, live: Arc<Live>, now: Moment, changes: &mut Changes<Self::View>) {
        self.handle(&FeedInput::Members(&Self::TYPES[0], &live), now, changes);
    }

    fn begin_reading(&mut self, is_new: bool, now: Moment) {
        self.handle(
            &FeedInput::BeginReading {
                of: &Self::TYPES[0],
                is_new,
            },
            now,
            &mut Changes::default(),
        );
    }

    fn end_reading(&mut self, now: Moment, changes: &mut Changes<Self::View>) {
        self.handle(&FeedInput::EndReading(&Self::TYPES[0]), now, changes);
    }

    fn handle_timeout(&mut self, now: Moment, changes: &mut Changes<Self::View>) {
        self.handle(&FeedInput::Timeout, now, changes);
    }
}

impl<H: TableLogic> TableInputs for H {}
