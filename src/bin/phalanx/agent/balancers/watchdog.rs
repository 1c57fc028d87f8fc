//! Marks a balancer's report as outdated while its driver is stuck, as on a disk that hangs.

use std::{
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use phalanx::lb::external::{Balancer, BalancerCondition, BalancerStatus, BalancerView};
use tokio::time::{Instant, sleep};

use crate::agent::{clock, sync::lock};

/// The time after which a poll without a report is overdue. It is longer than the timeout for a
/// balancer that does not answer, which is the better explanation.
const POLL_TIMEOUT: Duration = Duration::from_millis(2_500);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const OVERDUE_REASON: &str =
    "its agent is stuck in a poll; check the disk, and the commands that it runs";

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
        lock(&self.progress).busy_since = Some(clock::now());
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
        let is_stuck = progress
            .busy_since
            .is_some_and(|since| since.elapsed() >= POLL_TIMEOUT);

        if is_stuck && progress.last_report == LastReport::Current {
            progress.last_report = LastReport::Overdue;
            let status = BalancerStatus::new(BalancerCondition::Outdated, OVERDUE_REASON);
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
