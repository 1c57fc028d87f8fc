//! Gives each thread its own view of the latest members. Threads that counted their references to
//! one view would wait for one another on every request.

use std::sync::{
    Mutex,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use tokio::sync::watch;

use crate::{Membership, types::membership::MemberSnapshot, util::sync::lock};

/// Further threads share the views.
const VIEW_COUNT: usize = 64;

static THREAD_COUNT: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static VIEW_INDEX: usize = THREAD_COUNT.fetch_add(1, Relaxed) % VIEW_COUNT;
}

pub(super) struct MemberViews(Box<[ViewSlot]>);

/// Aligned, so that two locks share no cache line.
#[derive(Default)]
#[repr(align(64))]
struct ViewSlot(Mutex<Option<Membership>>);

impl Default for MemberViews {
    fn default() -> Self {
        Self((0..VIEW_COUNT).map(|_| ViewSlot::default()).collect())
    }
}

impl MemberViews {
    /// The latest snapshot of `source`, which must be the same in every call.
    pub(super) fn latest(&self, source: &watch::Sender<MemberSnapshot>) -> Membership {
        let mut slot = lock(&self.0[VIEW_INDEX.with(|index| *index)].0);
        let view = slot.get_or_insert_with(|| Membership::new(source.subscribe()));

        if let Some(newer) = view.newer_snapshot() {
            *view = newer;
        }
        view.clone()
    }
}
