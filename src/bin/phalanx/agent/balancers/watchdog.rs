//! Marks a balancer's report as outdated while its driver is stuck, as on a disk that hangs.

use std::{
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use phalanx::lb::external::{Balancer, BalancerCondition, BalancerStatus, BalancerView};
use tokio::time::{Instant, sleep};

use crate::agent::{clock, sync::lock};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The part of a poll in which a driver is.
#[derive(Clone, Copy, Default)]
enum Activity {
    #[default]
    Polling,
    RunningCommand,
}

impl Activity {
    /// The age of a poll at which its report is overdue, and the reason to give.
    const fn limit(self) -> (Duration, &'static str) {
        match self {
            // Longer than the timeout for a balancer that does not answer, which explains more.
            Self::Polling => (
                Duration::from_millis(2_500),
                "its agent is stuck in a poll; check its disk",
            ),
            // The check and the reload of a large configuration take seconds.
            Self::RunningCommand => (
                Duration::from_millis(4_500),
                "its `check` or `command` is still running",
            ),
        }
    }
}

/// A balancer whose reports are watched.
pub(super) struct WatchedBalancer {
    pub(super) handle: Balancer,
    /// Locked during a report, so that the watchdog does not overwrite a fresh one.
    progress: Mutex<Progress>,
}

#[derive(Default)]
struct Progress {
    /// The start of the current poll, or its last report; `None` while the driver waits.
    busy_since: Option<Instant>,
    activity: Activity,
    last_report: LastReport,
}

#[derive(Default, PartialEq, Eq)]
enum LastReport {
    /// The driver has said why the balancer's state is unknown. That stays true with age.
    #[default]
    Silent,
    Current,
    Overdue,
}

impl WatchedBalancer {
    /// Starts the watchdog on the current runtime, which must not be the driver's.
    pub(super) fn new(handle: Balancer) -> Arc<Self> {
        let progress = Mutex::default();
        let balancer = Arc::new(Self { handle, progress });

        tokio::spawn(watch(Arc::downgrade(&balancer)));
        balancer
    }

    pub(super) fn begin_poll(&self) {
        let mut progress = lock(&self.progress);
        progress.busy_since = Some(clock::now());
        progress.activity = Activity::Polling;
    }

    /// Gives the rest of the current poll the time limit of a command.
    pub(super) fn begin_command(&self) {
        lock(&self.progress).activity = Activity::RunningCommand;
    }

    pub(super) fn end_poll(&self) {
        lock(&self.progress).busy_since = None;
    }

    /// Whether the balancer counts as outdated until the driver reports again.
    pub(super) fn is_overdue(&self) -> bool {
        lock(&self.progress).last_report == LastReport::Overdue
    }

    pub(super) fn report(&self, view: BalancerView) {
        let mut progress = lock(&self.progress);
        progress.busy_since = Some(clock::now());
        progress.last_report = if view.is_silent {
            LastReport::Silent
        } else {
            LastReport::Current
        };

        self.handle.report_all(view);
    }

    pub(super) fn report_silence(&self, status: BalancerStatus) {
        let mut progress = lock(&self.progress);
        progress.last_report = LastReport::Silent;
        self.handle.report_silence(status);
    }

    fn check(&self) {
        let mut progress = lock(&self.progress);
        let (timeout, reason) = progress.activity.limit();
        let is_stuck = progress
            .busy_since
            .is_some_and(|since| since.elapsed() >= timeout);

        if is_stuck && progress.last_report == LastReport::Current {
            progress.last_report = LastReport::Overdue;
            let status = BalancerStatus::new(BalancerCondition::Outdated, reason);
            self.handle.report_silence(status);
        }
    }
}

/// Checks the balancer until its driver has ended.
async fn watch(balancer: Weak<WatchedBalancer>) {
    loop {
        sleep(CHECK_INTERVAL).await;

        let Some(balancer) = balancer.upgrade() else {
            return;
        };
        balancer.check();
    }
}
