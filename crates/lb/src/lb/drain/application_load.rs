//! Counts the embedding application's open requests, and tracks whether it may have some that it
//! does not count.
//!
//! A *target* is a backend, by the name that a drain uses for it. It is *listed* while it is on the
//! shared list of backends.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex};

use phalanx_node::util::sync::lock;

use crate::lb::views::Views;
use crate::lb::{consecutive_errors::ConsecutiveErrors, failure_rate::FailureRate};

/// The maximum number of targets that are remembered as seen. An application that has seen more may
/// use any target.
const SEEN_TARGETS_MAX: usize = 1_024;

/// The application's open requests and recent failures for a target.
#[repr(C)] // keeps the fields that backend selection reads mostly in one cache line
pub(in crate::lb) struct TargetCounter {
    pub(in crate::lb) open: AtomicU64,
    pub(in crate::lb) consecutive_errors: ConsecutiveErrors,
    pub(in crate::lb) failures: FailureRate,
    /// The backend has left the list, so the counter is removed with its last request.
    is_removed: AtomicBool,
    /// A request was counted since the last call of `ApplicationLoad::drop_unused_counters`.
    was_used: AtomicBool,
    pub(in crate::lb) target: Arc<str>,
}

impl TargetCounter {
    fn new(target: Arc<str>) -> Self {
        Self {
            target,
            open: AtomicU64::new(0),
            failures: FailureRate::default(),
            consecutive_errors: ConsecutiveErrors::default(),
            is_removed: AtomicBool::new(false),
            was_used: AtomicBool::new(false),
        }
    }
}

/// Sets a flag on the request path. Only a change writes, so that cores keep sharing its cache
/// line.
fn store_if_changed(flag: &AtomicBool, value: bool) {
    if flag.load(Relaxed) != value {
        flag.store(value, SeqCst);
    }
}

/// The load of the application that embeds the node, as opposed to that of external balancers.
#[derive(Default)]
pub struct ApplicationLoad {
    counters: Views<TargetCounter>,
    /// The application counts its requests.
    is_counting: AtomicBool,
    /// The application may use any target, for example because it has queried which ones take
    /// requests.
    may_use_any: AtomicBool,
    /// The application chooses backends itself, by names that show no pool and no address.
    chooses_by_name: AtomicBool,
    /// The targets that the application has seen ready in a view.
    seen_targets: Mutex<BTreeSet<String>>,
}

impl ApplicationLoad {
    pub(in crate::lb) fn is_counting(&self) -> bool {
        self.is_counting.load(SeqCst)
    }

    /// Marks the application as counting its requests. Returns whether it did not count them
    /// before.
    pub(in crate::lb) fn begin_counting(&self) -> bool {
        if self.is_counting.load(Relaxed) {
            return false; // without a write, since every request comes here
        }

        let was_counting = self.is_counting.swap(true, SeqCst);
        !was_counting
    }

    pub(in crate::lb) fn mark_may_use_any(&self) {
        store_if_changed(&self.may_use_any, true);
    }

    pub(in crate::lb) fn mark_chooses_by_name(&self) {
        store_if_changed(&self.chooses_by_name, true);
    }

    pub(in crate::lb) fn chooses_by_name(&self) -> bool {
        self.chooses_by_name.load(SeqCst)
    }

    /// Records that the application has seen a target ready, and so may use it. Beyond
    /// `SEEN_TARGETS_MAX` targets, it is assumed to use any.
    pub(in crate::lb) fn mark_may_use(&self, target: &str) {
        if self.is_counting() || self.may_use(target) {
            return;
        }

        let mut seen_targets = lock(&self.seen_targets);
        if seen_targets.len() < SEEN_TARGETS_MAX {
            seen_targets.insert(target.into());
        } else {
            self.mark_may_use_any();
        }
    }

    /// Whether the application has had reason to send the target requests.
    pub(in crate::lb) fn may_use(&self, target: &str) -> bool {
        self.may_use_any.load(SeqCst) || lock(&self.seen_targets).contains(target)
    }

    /// Counts a request, and exempts its counter from the next `drop_unused_counters`. Returns the
    /// counter, which is created if needed, and whether it was zero.
    pub(in crate::lb) fn open_request(&self, target: &str) -> (Arc<TargetCounter>, bool) {
        let mut was_idle = false;
        let counters = &self.counters;
        let counter = counters.get_or_insert_with(target, TargetCounter::new, |counter| {
            let previous_count = counter.open.fetch_add(1, SeqCst);
            was_idle = previous_count == 0;
            store_if_changed(&counter.was_used, true);
        });

        (counter, was_idle)
    }

    /// Registers a listed backend: creates its counter, or cancels the pending removal of the
    /// existing one. The counter stays for as long as the caller keeps it and the backend is
    /// listed.
    pub(in crate::lb) fn register_listed(&self, target: &str) -> Arc<TargetCounter> {
        let cancel_removal = |counter: &TargetCounter| counter.is_removed.store(false, SeqCst);
        self.counters
            .get_or_insert_with(target, TargetCounter::new, cancel_removal)
    }

    /// The number of open requests; `None` if the target has no counter.
    pub(in crate::lb) fn open_count(&self, target: &str) -> Option<u64> {
        self.counters.with_view(target, |counter| {
            let counter = counter?;
            Some(counter.open.load(SeqCst))
        })
    }

    /// The number of open requests; `None` if the application may have some and does not count
    /// them.
    pub(in crate::lb) fn known_open_count(&self, target: &str) -> Option<u64> {
        let is_known = self.is_counting() || !self.may_use(target);
        if !is_known {
            return None;
        }

        Some(self.open_count(target).unwrap_or(0))
    }

    pub(in crate::lb) fn open_counts(&self) -> BTreeMap<String, u64> {
        self.counters
            .all()
            .into_iter()
            .map(|(target, counter)| (target, counter.open.load(SeqCst)))
            .collect()
    }

    /// Forgets a backend that has left the list, now or with its last request.
    pub(in crate::lb) fn on_unlisted(&self, target: &str) {
        if let Some(counter) = self.counters.get(target) {
            counter.is_removed.store(true, SeqCst);
            self.forget_if_removed(&counter);
        }
    }

    /// Drops the counter of a backend that has left the list, unless a request is still open.
    pub(in crate::lb) fn forget_if_removed(&self, counter: &TargetCounter) {
        if !counter.is_removed.load(SeqCst) {
            return;
        }

        self.counters.remove_if(&counter.target, |counter| {
            counter.is_removed.load(SeqCst) && counter.open.load(SeqCst) == 0
        });
    }

    /// Forgets the counters that no request or pool refers to, and that were not used since the
    /// last call. Clears `was_used` on the others.
    pub(super) fn drop_unused_counters(&self) {
        self.counters.retain(|counter| {
            let was_used = counter.was_used.swap(false, SeqCst);
            let is_referenced_elsewhere = Arc::strong_count(counter) > 1;
            was_used || is_referenced_elsewhere
        });
    }
}
