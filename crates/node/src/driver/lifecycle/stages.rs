//! The stages of a handle, and the transitions between them. A handle has at most one run at a
//! time.
//!
//! `Stopped → Starting → Running → Stopping → Stopped`; a failed or cancelled run skips stages.
//! Transitions name their run, so that a late caller cannot affect the next one.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};

use arc_swap::{ArcSwapOption, Guard};
use phalanx_proto::{NodeId, Status, types::members::LiveMembers};
use tokio::sync::watch;

use super::member_views::MemberViews;
use crate::{
    Membership,
    driver::running::Running,
    types::membership::{JobOwnership, MemberSnapshot},
    util::sync::lock,
};

#[derive(Default)]
pub(in crate::driver) struct Lifecycle {
    stage: Mutex<Stage>,
    /// Mirrors the run id and status, for waiters.
    progress: watch::Sender<(u64, Status)>,
    /// Mirrors whether the status is `Running`.
    is_running: Arc<AtomicBool>,
    /// True from a completed hand-over until the next start.
    is_handed_over: watch::Sender<bool>,
    /// Mirrors the run that answers reads, so that readers share no lock and no counter.
    readable: ArcSwapOption<Running>,
    /// The members of the run that answers reads, or none.
    members: watch::Sender<MemberSnapshot>,
    member_views: MemberViews,
}

#[derive(Default)]
struct Stage {
    status: Status,
    run_id: u64,
    run: Option<Arc<Running>>,
    /// A call of `end` is closing the run.
    is_ending: bool,
    hand_over: HandOver,
    members: LiveMembers,
    /// The id of the node, if it has `enabled = false`.
    alone_as: Option<NodeId>,
    /// The id of the node, once this run is synced.
    synced_as: Option<NodeId>,
}

impl Stage {
    fn is_in(&self, run_id: u64, status: Status) -> bool {
        self.run_id == run_id && self.status == status && !self.is_ending
    }

    /// Decides which jobs this node may run. The members of a cluster divide the jobs among them.
    fn job_ownership(&self) -> JobOwnership {
        if let Some(node_id) = &self.alone_as {
            return JobOwnership::AllJobs(node_id.clone());
        }

        let is_running = self.is_in(self.run_id, Status::Running);
        if is_running && let Some(node_id) = &self.synced_as {
            return JobOwnership::OwnedBy(node_id.clone());
        }

        JobOwnership::NoJobs
    }

    /// The run that answers reads: while it is running, and from a hand-over until the stop.
    fn readable(&self) -> Option<&Arc<Running>> {
        let has_hand_over_started = self.hand_over != HandOver::None;
        let is_readable = self.status == Status::Running || has_hand_over_started;
        if is_readable { self.run.as_ref() } else { None }
    }
}

#[cfg_attr(
    not(unix),
    allow(dead_code, reason = "a hand-over needs a Unix socket")
)]
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum HandOver {
    #[default]
    None,
    InProgress,
    /// In progress, and a stop waits for the outcome.
    StopWaiting,
    /// The next process serves. The last state stays readable until the stop.
    Done,
}

/// The outcome of `begin_start`. Each number is the id of a run.
pub(in crate::driver) enum StartDecision {
    Granted(u64),
    /// The node is starting or running, or was stopped during the hand-over.
    Refused,
    /// Try again when this run has ended.
    RetryAfter(u64),
}

/// The action that the caller of `begin_stop` must take.
pub(in crate::driver) enum StopAction {
    Leave(Arc<Running>),
    CancelStart,
    /// End the run without a leave: another process has taken the node over.
    End,
    Wait,
}

impl Lifecycle {
    /// Begins a run, if the stage allows it. With `is_resuming`, the start follows a failed
    /// hand-over.
    pub(in crate::driver) fn begin_start(&self, is_resuming: bool) -> StartDecision {
        let mut stage = lock(&self.stage);
        if is_resuming && stage.hand_over != HandOver::InProgress {
            // A stop has arrived during the hand-over, so the node must stay stopped.
            return StartDecision::Refused;
        }

        match stage.status {
            Status::Stopped => {
                *stage = Stage {
                    run_id: stage.run_id + 1,
                    ..Stage::default()
                };
                self.enter(&mut stage, Status::Starting);
                self.is_handed_over.send_replace(false);
                StartDecision::Granted(stage.run_id)
            }
            Status::Starting | Status::Running => StartDecision::Refused,
            Status::Stopping => StartDecision::RetryAfter(stage.run_id),
        }
    }

    /// Lets `run` accept commands; `false` if it was stopped meanwhile.
    pub(in crate::driver) fn install(&self, run: &Arc<Running>) -> bool {
        let mut stage = lock(&self.stage);
        let is_current = stage.is_in(run.run_id, Status::Starting);
        if is_current {
            stage.run = Some(Arc::clone(run));
            self.enter(&mut stage, Status::Running);
        }
        is_current
    }

    /// Returns the id of the run to stop, and the caller's part in stopping it.
    pub(in crate::driver) fn begin_stop(&self) -> (u64, StopAction) {
        let mut stage = lock(&self.stage);
        if stage.hand_over == HandOver::InProgress {
            // Also while the node is stopped, so that it does not resume after a failed hand-over.
            stage.hand_over = HandOver::StopWaiting;
        }

        let action = match stage.status {
            Status::Stopping if stage.hand_over == HandOver::Done => StopAction::End,
            Status::Stopping | Status::Stopped => StopAction::Wait,
            Status::Starting | Status::Running => {
                self.enter(&mut stage, Status::Stopping);
                match &stage.run {
                    Some(run) => StopAction::Leave(Arc::clone(run)),
                    None => StopAction::CancelStart,
                }
            }
        };
        (stage.run_id, action)
    }

    /// Ends a run at any stage, once. `close` runs without the lock and before the status changes,
    /// or the next start would find the port in use.
    pub(in crate::driver) fn end(&self, run_id: u64, close: impl FnOnce(&Running)) -> bool {
        let mut stage = lock(&self.stage);
        let has_ended = stage.run_id != run_id || stage.status == Status::Stopped;
        if has_ended || stage.is_ending {
            return false;
        }

        stage.is_ending = true;
        let run = stage.run.take();
        self.readable.store(None);
        self.publish_members(&stage);
        drop(stage);

        if let Some(run) = &run {
            close(run);
        }

        let mut stage = lock(&self.stage);
        stage.is_ending = false;
        self.enter(&mut stage, Status::Stopped);
        true
    }

    fn enter(&self, stage: &mut Stage, next: Status) {
        let is_allowed = match next {
            Status::Starting => stage.status == Status::Stopped,
            Status::Running => stage.status == Status::Starting,
            Status::Stopping => matches!(stage.status, Status::Starting | Status::Running),
            Status::Stopped => stage.status != Status::Stopped,
        };
        debug_assert!(is_allowed, "{:?} to {next:?}", stage.status);

        stage.status = next;
        self.readable.store(stage.readable().cloned());
        self.is_running.store(next == Status::Running, SeqCst);
        self.publish_members(stage);
        self.progress.send_replace((stage.run_id, next));
    }

    /// Replaces a run's members with a function of the previous ones.
    pub(in crate::driver) fn update_members(
        &self,
        run_id: u64,
        update: impl FnOnce(&LiveMembers) -> LiveMembers,
    ) {
        let mut stage = lock(&self.stage);
        if stage.run_id == run_id {
            stage.members = update(&stage.members);
            self.publish_members(&stage);
        }
    }

    pub(in crate::driver) fn set_enabled(&self, node_id: &NodeId, is_enabled: bool) {
        let mut stage = lock(&self.stage);
        stage.alone_as = (!is_enabled).then(|| node_id.clone());
        self.publish_members(&stage);
    }

    pub(super) fn mark_synced(&self, run: &Running) {
        let mut stage = lock(&self.stage);
        if stage.run_id == run.run_id {
            stage.synced_as = Some(run.node_id.clone());
            self.publish_members(&stage);
        }
    }

    pub(super) fn is_handed_over(&self) -> bool {
        *self.is_handed_over.borrow()
    }

    pub(in crate::driver) fn is_synced(&self) -> bool {
        self.members().is_synced()
    }

    fn publish_members(&self, stage: &Stage) {
        let members = match stage.readable() {
            Some(_) => Arc::clone(&stage.members),
            None => LiveMembers::default(),
        };
        let snapshot = MemberSnapshot {
            members,
            jobs: stage.job_ownership(),
        };

        let has_changed = *self.members.borrow() != snapshot;
        if has_changed {
            self.members.send_replace(snapshot);
        }
    }

    pub(in crate::driver) fn members(&self) -> Membership {
        self.member_views.latest(&self.members)
    }

    pub(in crate::driver) fn status(&self) -> Status {
        lock(&self.stage).status
    }

    pub(in crate::driver) fn is_running(&self) -> bool {
        self.is_running.load(SeqCst)
    }

    pub(in crate::driver) fn running_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.is_running)
    }

    pub(in crate::driver) fn run_id(&self) -> u64 {
        lock(&self.stage).run_id
    }

    pub(in crate::driver) fn is_in(&self, run_id: u64, status: Status) -> bool {
        lock(&self.stage).is_in(run_id, status)
    }

    /// The run that accepts commands.
    pub(in crate::driver) fn running(&self) -> Option<Arc<Running>> {
        let stage = lock(&self.stage);
        if stage.status == Status::Running {
            stage.run.clone()
        } else {
            None
        }
    }

    /// The run that answers reads, which it also does between a hand-over and the stop.
    pub(in crate::driver) fn readable(&self) -> Option<Arc<Running>> {
        self.readable.load_full()
    }

    /// Like `readable`, for the time of one read.
    pub(in crate::driver) fn borrow_readable(&self) -> Guard<Option<Arc<Running>>> {
        self.readable.load()
    }

    /// Waits until the run is stopping or has ended.
    pub(in crate::driver) async fn stopping(&self, run_id: u64) {
        let mut progress = self.progress.subscribe();
        let wait = progress.wait_for(|&(current_id, status)| {
            current_id != run_id || matches!(status, Status::Stopping | Status::Stopped)
        });
        let _ = wait.await; // `self` owns the sender
    }

    pub(in crate::driver) async fn ended(&self, run_id: u64) {
        let mut progress = self.progress.subscribe();
        let wait = progress
            .wait_for(|&(current_id, status)| current_id != run_id || status == Status::Stopped);
        let _ = wait.await; // `self` owns the sender
    }
}

#[cfg(unix)]
impl Lifecycle {
    /// Returns `false` unless `run_id` is the current run and has the status `Running`.
    pub(super) fn begin_hand_over(&self, run_id: u64) -> bool {
        let mut stage = lock(&self.stage);
        let is_current = stage.is_in(run_id, Status::Running);
        if is_current {
            stage.hand_over = HandOver::InProgress;
            self.enter(&mut stage, Status::Stopping);
        }
        is_current
    }

    /// Returns whether a stop is waiting, in which case the caller must end the run.
    pub(super) fn finish_hand_over(&self, run_id: u64) -> bool {
        let mut stage = lock(&self.stage);
        if stage.run_id != run_id {
            return false;
        }

        self.is_handed_over.send_replace(true);
        let is_stop_waiting = stage.hand_over == HandOver::StopWaiting;
        stage.hand_over = HandOver::Done;
        is_stop_waiting
    }

    pub(super) async fn handed_over(&self) {
        let mut receiver = self.is_handed_over.subscribe();
        let _ = receiver.wait_for(|is_handed_over| *is_handed_over).await; // `self` owns the sender
    }

    pub(super) fn is_stop_waiting(&self) -> bool {
        lock(&self.stage).hand_over == HandOver::StopWaiting
    }
}
