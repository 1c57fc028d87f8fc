//! Runs a program's [`HealthRule::Custom`](crate::lb::HealthRule::Custom) outside the fleet's lock and thread, where it would
//! delay drains. The verdicts return as an input.

use std::sync::{Arc, Mutex, Weak, mpsc};

use super::running::RunningFleet;
use crate::lb::table::{HostedState as _, TableHost};
use crate::util::sync::{DeferredLogs, lock};
use crate::{Error, driver::Driver, driver::core_clock};

pub(super) struct CustomVerdicts {
    judging: Arc<Judging>,
    /// Wakes the rule's thread, and ends it when dropped.
    thread: mpsc::SyncSender<()>,
}

struct Judging {
    host: Weak<TableHost<RunningFleet>>,
    /// Locked from the reading of reports until their verdict is shown, so that verdicts keep their order.
    turn: Mutex<()>,
}

impl CustomVerdicts {
    pub(super) fn start(driver: &Driver, host: &Arc<TableHost<RunningFleet>>) -> Result<(), Error> {
        if core_clock::paused().is_some() {
            return Ok(()); // no time passes while the rule runs in line
        }
        let judging = Arc::new(Judging { host: Arc::downgrade(host), turn: Mutex::default() });
        let (thread, wakes) = mpsc::sync_channel(1);
        host.act(|fleet, _, _| {
            fleet.state.health.observations.defer_views();
            fleet.custom_rule = Some(Self { judging: Arc::clone(&judging), thread });
        });
        let serve = move || {
            for () in wakes {
                judging.judge();
            }
        };
        driver.threads().run("phalanx-rule", serve).map(drop).map_err(|source| Error::NoThread { source })
    }

    pub(super) fn wake(&self) {
        let _ = self.thread.try_send(()); // a full queue wakes it too
    }
}

impl RunningFleet {
    /// Judges on the caller's thread, so that it reads the verdict on its own report.
    pub(super) fn judge_after_unlock(&self, lines: &mut DeferredLogs<'static>) {
        if let Some(rule) = &self.custom_rule
            && !self.is_settled()
        {
            let judging = Arc::clone(&rule.judging);
            lines.push_first(move || judging.judge());
        }
    }
}

impl Judging {
    fn judge(&self) {
        let Some(host) = self.host.upgrade() else { return };
        let mut lines = DeferredLogs::default();
        let _turn = lock(&self.turn);
        let compute = host.act(|fleet, _, _| fleet.state.health.observations.take_deferred());
        let views = compute(&mut lines);
        host.act(|fleet, now, lines| {
            fleet.step(now, lines, |state, effects| {
                state.health.observations.show_deferred(views, &mut effects.health);
            });
        });
        host.link.wake();
    }
}
