//! Runs a program's [`HealthRule::Custom`](crate::lb::HealthRule::Custom) outside the fleet's lock and thread, where it would
//! delay drains. The verdicts return as an input.

use std::sync::{Arc, Mutex, Weak, mpsc};

use super::running::{CustomVerdicts, RunningFleet};
use crate::lb::table::{HostedState as _, TableHost};
use crate::util::sync::{DeferredLogs, lock};
use crate::{Error, driver::Driver, driver::core_clock};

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
            let judging = Arc::clone(&judging);
            fleet.custom_rule = Some(Self { judge: Arc::new(move || judging.judge()), thread });
        });
        let serve = move || {
            for () in wakes {
                judging.judge();
            }
        };
        driver.threads().run("phalanx-rule", serve).map(drop).map_err(|source| Error::NoThread { source })
    }
}

impl RunningFleet {
    /// Judges on the caller's thread, so that it reads the verdict on its own report.
    pub(super) fn judge_after_unlock(&self, lines: &mut DeferredLogs<'static>) {
        if let Some(rule) = &self.custom_rule
            && !self.is_settled()
        {
            let judge = Arc::clone(&rule.judge);
            lines.push_first(move || judge());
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
