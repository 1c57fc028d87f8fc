//! The state that a run shares with the writer of its state file: requests, errors and the end.

use std::{
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    task::Waker,
    time::Duration,
};

use phalanx_proto::types::state::StateType;
use tokio::sync::{oneshot, watch};

use super::{saved_crls::UnsavedCrls, slow_disk::DiskWait};
use crate::util::{clock, sync::lock};

/// A disk that has not answered one call for this long hangs.
pub(super) const HUNG_DISK: Duration = Duration::from_secs(10);
pub(super) const HUNG_DISK_REASON: &str = "its disk does not answer";

#[derive(Default)]
pub(in crate::driver) struct SaveProgress {
    /// The saved state had all of the cluster's records.
    pub(in crate::driver) was_complete: AtomicBool,
    pub(in crate::driver) unsaved_crls: UnsavedCrls,
    /// Counts the frames that have been written, which shows progress.
    pub(in crate::driver) frame_count: AtomicU64,
    /// The uptime of the earlier runs that have written the log.
    pub(super) earlier_uptime_ms: AtomicU64,
    pub(super) log_ids: LogIds,
    pub(super) disk: DiskWait,
    /// The reason why changes are not being saved.
    pub(super) last_error: Mutex<Option<String>>,
    inbox: Mutex<WriterInbox>,
    pub(super) has_writer: watch::Sender<bool>,
}

/// Numbers the logs of a run, from one random start.
pub(super) struct LogIds(AtomicU64);

impl Default for LogIds {
    fn default() -> Self {
        Self(clock::entropy().into())
    }
}

impl LogIds {
    pub(super) fn take(&self) -> u64 {
        self.0.fetch_add(1, SeqCst)
    }
}

#[derive(Default)]
struct WriterInbox {
    requests: Vec<SaveRequest>,
    phase: WriterPhase,
    waker: Option<Waker>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum WriterPhase {
    #[default]
    Running,
    /// The writer saves everything, and ends.
    Closing,
    /// The writer ends without a further write.
    Aborted,
}

pub(super) struct SaveRequest {
    pub(super) scope: SaveScope,
    pub(super) answer: oneshot::Sender<Result<(), String>>,
}

/// The changes that a request waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::driver) enum SaveScope {
    /// The records of this type are to survive a kill.
    Records(StateType),
    /// All orders are to survive a power cut.
    Orders,
}

impl SaveScope {
    pub(super) fn names(&self, state_type: &StateType) -> bool {
        matches!(self, Self::Records(named) if named == state_type)
    }
}

impl SaveProgress {
    /// Takes the new requests, and has the next one wake the writer.
    pub(super) fn take_requests(&self, waker: &Waker) -> (Vec<SaveRequest>, WriterPhase) {
        let mut inbox = lock(&self.inbox);
        inbox.waker.get_or_insert_with(|| waker.clone());
        (std::mem::take(&mut inbox.requests), inbox.phase)
    }

    pub(super) fn phase(&self) -> WriterPhase {
        lock(&self.inbox).phase
    }

    fn update_inbox(&self, change: impl FnOnce(&mut WriterInbox)) {
        let mut inbox = lock(&self.inbox);
        change(&mut inbox);
        if inbox.phase == WriterPhase::Aborted {
            inbox.requests.clear();
        }

        let waker = inbox.waker.take();
        drop(inbox);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    pub(super) fn add_request(&self, request: SaveRequest) {
        self.update_inbox(|inbox| inbox.requests.push(request));
    }

    pub(in crate::driver) fn wake_writer(&self) {
        self.update_inbox(|_| ());
    }

    /// Saves everything, and returns once the writer has released the files.
    pub(in crate::driver) async fn close(&self) {
        self.update_inbox(|inbox| inbox.phase = inbox.phase.max(WriterPhase::Closing));

        let mut has_writer = self.has_writer.subscribe();
        let _ = has_writer.wait_for(|has_writer| !has_writer).await; // `self` has the sender
    }

    /// Ends the writer as a crash would.
    pub(in crate::driver) fn abort(&self) {
        self.update_inbox(|inbox| inbox.phase = WriterPhase::Aborted);
    }

    /// The reason why changes are not being saved.
    pub(super) fn failure(&self) -> Option<String> {
        if self.disk.is_older_than(HUNG_DISK) {
            return Some(HUNG_DISK_REASON.into());
        }
        lock(&self.last_error).clone()
    }
}
