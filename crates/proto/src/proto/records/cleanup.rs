//! Spreads a mass expiry and the collection of many tombstones over several inputs, a page at a
//! time.

use std::time::Duration;

use super::deferred_writes::DeferredWrites;
use crate::NodeStatus;
use crate::proto::{Context, Store, Timer, store::PAGE};

/// The interval between two pages. Any delay moves the next page to another input, and a longer one
/// would let writes outrun the cleanup.
pub(in crate::proto) const PAGE_INTERVAL: Duration = Duration::from_micros(1);

/// Leaves the records that are still due after a page to the next input.
pub(in crate::proto) fn pace_expiry(cx: &mut Context, store: &Store) {
    let next_expiry = store.next_expiry();
    if next_expiry.is_some_and(|expires_at| expires_at <= cx.now.time) {
        cx.io.timers.set(Timer::Expire, cx.now.time + PAGE_INTERVAL);
    }
}

/// Collects a page of tombstones, and schedules the next if more may be due.
pub(in crate::proto) fn collect_page(
    cx: &mut Context,
    store: &mut Store,
    writes: &mut DeferredWrites,
) {
    let mut statuses = cx.members.others().map(|(_, member)| member.status);
    if statuses.any(|status| matches!(status, NodeStatus::Suspect | NodeStatus::Dead)) {
        store.hold_removals(cx.now);
    }

    let collected_count = store.collect_tombstones(cx.now);
    writes.track_collected(store, &cx.members);

    let was_page_full = collected_count >= PAGE as usize;
    if was_page_full {
        let next_page_at = cx.now.time + PAGE_INTERVAL;
        cx.io.timers.set_at_latest(Timer::Purge, next_page_at);
    }
}
