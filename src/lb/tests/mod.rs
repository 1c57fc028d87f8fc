//! Tests of the tables' logic without a cluster.
//!
//! `converge` runs on the `model`; `rules`, `checks`, `many` (paging) and `foreign` (bad values) test single rules.

mod checks;
mod converge;
mod foreign;
mod many;
mod model;
mod record_checks;
mod rules;

use std::sync::Arc;

use super::{CounterView, DrainView, counters::Counted, drain::Drained, table::TableLogic as _};

impl Drained {
    pub(crate) fn view(&self, target: &str) -> Option<Arc<DrainView>> {
        self.views().get(target)
    }
}

impl Counted {
    pub(crate) fn view(&self, key: &str) -> Option<Arc<CounterView>> {
        self.views().get(key)
    }
}
