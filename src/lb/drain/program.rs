//! Counts the embedding application's open requests, and knows whether it may have some that it
//! does not count.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex};

use crate::lb::views::Views;
use crate::lb::{error_streak::Streak, failure_rate::Failures};
use crate::util::cold::CollectMap as _;
use crate::util::sync::lock;

/// The maximum number of targets that are remembered as seen. An application that has seen more may
/// use any target.
const SEEN_MAX: usize = 1_024;

/// The application's open requests and recent failures for a target.
#[repr(C)] // keeps the fields that a pick reads together, and so mostly in one cache line
pub(in crate::lb) struct Count {
    pub(in crate::lb) open: AtomicU64,
    pub(in crate::lb) streak: Streak,
    pub(in crate::lb) failures: Failures,
    /// The backend has left the list, so the counter is removed with its last request.
    is_removed: AtomicBool,
    /// A request was counted since the last sweep.
    was_used: AtomicBool,
    pub(in crate::lb) target: Arc<str>,
}

impl Count {
    fn new(target: Arc<str>) -> Self {
        Self {
            target,
            open: AtomicU64::new(0),
            failures: Failures::default(),
            streak: Streak::default(),
            is_removed: AtomicBool::new(false),
            was_used: AtomicBool::new(false),
        }
    }
}

/// Sets a flag on the request path. Only a change writes, so that cores keep sharing its cache
/// line.
fn set_seldom(flag: &AtomicBool, value: bool) {
    if flag.load(Relaxed) != value {
        flag.store(value, SeqCst);
    }
}

/// The load of the application that embeds the node, as opposed to that of external balancers.
#[derive(Default)]
pub(crate) struct ProgramLoad {
    counts: Views<Count>,
    /// The application counts its requests.
    is_counting: AtomicBool,
    /// The application has queried which targets take requests, so it may use any.
    has_asked: AtomicBool,
    /// The targets that the application has seen ready in a view.
    seen: Mutex<BTreeSet<String>>,
}

impl ProgramLoad {
    pub(in crate::lb) fn is_counting(&self) -> bool {
        self.is_counting.load(SeqCst)
    }

    /// Marks the application as counting its requests. Returns whether it did not count them
    /// before.
    pub(in crate::lb) fn begin_counting(&self) -> bool {
        if self.is_counting.load(Relaxed) {
            return false; // without a write, since every request comes here
        }

        !self.is_counting.swap(true, SeqCst)
    }

    pub(in crate::lb) fn note_asked(&self) {
        set_seldom(&self.has_asked, true);
    }

    pub(in crate::lb) fn note_seen(&self, target: &str) {
        if self.is_counting() || self.may_use(target) {
            return;
        }

        let mut seen_targets = lock(&self.seen);
        if seen_targets.len() < SEEN_MAX {
            seen_targets.insert(target.into());
        } else {
            self.note_asked();
        }
    }

    /// Whether the application has had reason to send the target requests.
    pub(in crate::lb) fn may_use(&self, target: &str) -> bool {
        self.has_asked.load(SeqCst) || lock(&self.seen).contains(target)
    }

    /// Counts a request. Returns the counter, and whether it was zero.
    pub(in crate::lb) fn open(&self, target: &str) -> (Arc<Count>, bool) {
        let mut was_idle = false;
        let count = self.counts.get_or(target, Count::new, |count| {
            was_idle = count.open.fetch_add(1, SeqCst) == 0;
            set_seldom(&count.was_used, true);
        });

        (count, was_idle)
    }

    /// The counter of a listed backend, which stays for as long as the caller keeps it and the
    /// backend is listed.
    pub(in crate::lb) fn counter(&self, target: &str) -> Arc<Count> {
        self.counts.get_or(target, Count::new, |count| {
            count.is_removed.store(false, SeqCst);
        })
    }

    /// The number of open requests; `None` if the target has no counter.
    pub(in crate::lb) fn counted(&self, target: &str) -> Option<u64> {
        self.counts
            .look(target, |count| count.map(|count| count.open.load(SeqCst)))
    }

    /// The number of open requests; `None` if the application may have some and does not count
    /// them.
    pub(in crate::lb) fn open_at(&self, target: &str) -> Option<u64> {
        let is_known = self.is_counting() || !self.may_use(target);
        is_known.then(|| self.counted(target).unwrap_or(0))
    }

    pub(in crate::lb) fn all(&self) -> BTreeMap<String, u64> {
        self.counts
            .all()
            .into_iter()
            .map(|(target, count)| (target, count.open.load(SeqCst)))
            .collect_map()
    }

    /// Forgets a backend that has left the list, now or with its last request.
    pub(in crate::lb) fn note_removed(&self, target: &str) {
        if let Some(count) = self.counts.get(target) {
            count.is_removed.store(true, SeqCst);
            self.forget_if_removed(&count);
        }
    }

    pub(in crate::lb) fn forget_if_removed(&self, count: &Count) {
        if !count.is_removed.load(SeqCst) {
            return;
        }

        self.counts.remove_if(&count.target, |count| {
            count.is_removed.load(SeqCst) && count.open.load(SeqCst) == 0
        });
    }

    /// Forgets the counters that no request or pool refers to, and that were not used since the
    /// last call.
    pub(super) fn sweep(&self) {
        self.counts
            .retain(|count| count.was_used.swap(false, SeqCst) || Arc::strong_count(count) > 1);
    }
}
