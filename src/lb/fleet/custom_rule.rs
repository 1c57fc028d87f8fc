//! Runs a program's [`HealthRule::Custom`](crate::lb::HealthRule::Custom) outside the fleet's lock
//! and thread, where it would delay drains. The verdicts return as an input.

use std::sync::{Arc, Mutex, Weak, mpsc};

use super::running::{CustomVerdicts, RunningFleet};
use crate::lb::table::{HostedState as _, TableHost};
use crate::util::sync::{DeferredLogs, lock};
use crate::{Error, driver::Driver, driver::core_clock};

impl CustomVerdicts {
    pub(super) fn start(driver: &Driver, host: &Arc<TableHost<RunningFleet>>) -> Result<(), Error> {
        if core_clock::paused().is_some() {
            return Ok(()); // no time passes while the rule runs in line
        }
        let fleet = Arc::downgrade(host);
        let turn = Mutex::default();
        let judge = Arc::new(move || run_rule(&fleet, &turn));
        let (thread, wakes) = mpsc::sync_channel(1);
        host.act(|fleet, _, _| {
            fleet.state.health.observations.defer_views();
            fleet.custom_rule = Some(Self {
                judge: judge.clone(),
                thread,
            });
        });
        let serve = move || {
            for () in wakes {
                judge();
            }
        };
        driver
            .threads()
            .run("phalanx-rule", serve)
            .map(drop)
            .map_err(|source| Error::NoThread { source })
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

/// `turn` is locked from the reading of the reports until their verdicts are published, so that
/// verdicts keep their order.
fn run_rule(host: &Weak<TableHost<RunningFleet>>, turn: &Mutex<()>) {
    let Some(host) = host.upgrade() else { return };
    let mut lines = DeferredLogs::default();
    let _turn = lock(turn);
    let compute = host.act(|fleet, _, _| fleet.state.health.observations.take_deferred());
    let views = compute(&mut lines);
    host.act(|fleet, now, _| {
        fleet.step(now, &mut lines, |state, effects| {
            state
                .health
                .observations
                .publish_deferred(views, &mut effects.health);
        });
    });
    host.link.wake();
}
