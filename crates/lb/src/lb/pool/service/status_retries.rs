//! The statuses after which a request is repeated, and the budget for that.
//!
//! Only other responses refill the budget, as with gRPC's retry throttling. So a pool that fails
//! everywhere soon gets no repetition at all.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use http::StatusCode;

/// The price of a repetition, in responses with another status.
const RETRY_COST: u32 = 2;
/// The budget for a hundred repetitions in a row.
const BUDGET_MAX: u32 = 100 * RETRY_COST;

pub(super) struct StatusRetries {
    statuses: Vec<StatusCode>,
    budget: AtomicU32,
}

impl StatusRetries {
    pub(super) const fn new(statuses: Vec<StatusCode>) -> Self {
        Self {
            statuses,
            budget: AtomicU32::new(BUDGET_MAX),
        }
    }

    pub(super) fn applies_to(&self, status: StatusCode) -> bool {
        self.statuses.contains(&status)
    }

    /// Counts a response with another status. While the budget is full, this writes nothing.
    pub(super) fn deposit(&self) {
        let refill = |budget| (budget < BUDGET_MAX).then_some(budget + 1);
        let _ = self.budget.try_update(Relaxed, Relaxed, refill);
    }

    /// Pays for a repetition, and returns whether the budget allows it.
    pub(super) fn withdraw(&self) -> bool {
        let pay = |budget: u32| budget.checked_sub(RETRY_COST);
        self.budget.try_update(Relaxed, Relaxed, pay).is_ok()
    }
}
