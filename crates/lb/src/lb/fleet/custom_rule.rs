//! Runs an application's [`HealthRule::Custom`](crate::lb::health::HealthRule::Custom) outside the
//! fleet's lock and thread, where it would delay drains. The verdicts are passed back to the fleet
//! as an input.
//!
//! The *host* holds the lock around the fleet's state, and a *step* applies one input under it.

use std::sync::{Arc, Mutex, Weak, mpsc};

use phalanx_node::{
    driver::{Driver, core_clock},
    util::sync::{AfterUnlock, lock},
};
use phalanx_proto::Error;

use super::running::{CustomRuleRunner, RunningFleet};
use crate::lb::table::{HostedState as _, TableHost};

impl CustomRuleRunner {
    /// Makes the health table leave its verdicts to the runner, and starts the rule's thread.
    pub(super) fn start(driver: &Driver, host: &Arc<TableHost<RunningFleet>>) -> Result<(), Error> {
        // With a paused clock no time passes while the rule runs, so it needs no thread.
        if core_clock::paused_runtime().is_some() {
            return Ok(());
        }

        let fleet = Arc::downgrade(host);
        let rule_lock = Mutex::default();
        let evaluate = Arc::new(move || run_rule(&fleet, &rule_lock));
        // One pending wake-up is enough, since an evaluation covers all pending reports.
        let (wake_sender, wake_receiver) = mpsc::sync_channel(1);

        host.update(|fleet, _, _| {
            fleet.state.health.observations.defer_views();
            fleet.custom_rule = Some(Self {
                evaluate: evaluate.clone(),
                wake_sender,
            });
        });

        let spawned = driver.threads().run("phalanx-rule", move || {
            for () in wake_receiver {
                evaluate();
            }
        });
        spawned.map_err(|source| Error::NoThread { source })?;
        Ok(())
    }
}

impl RunningFleet {
    /// Runs the rule on the caller's thread, so that the caller can read the verdict on its own
    /// report.
    pub(super) fn run_custom_rule_after_unlock(&self, after_unlock: &mut AfterUnlock<'static>) {
        if let Some(rule) = &self.custom_rule
            && !self.are_views_current()
        {
            let evaluate = Arc::clone(&rule.evaluate);
            after_unlock.push_first(move || evaluate());
        }
    }
}

/// Evaluates the rule on the pending reports, and publishes its verdicts. `rule_lock` is held
/// throughout, so that verdicts keep their order.
fn run_rule(host: &Weak<TableHost<RunningFleet>>, rule_lock: &Mutex<()>) {
    let Some(host) = host.upgrade() else { return };

    let mut after_unlock = AfterUnlock::default();
    let _guard = lock(rule_lock);

    let compute_views = host.update(|fleet, _, _| fleet.state.health.observations.take_deferred());
    let views = compute_views(&mut after_unlock);

    host.update(|fleet, now, _| {
        fleet.step(now, &mut after_unlock, |state, effects| {
            let observations = &mut state.health.observations;
            observations.publish_deferred(views, &mut effects.health);
        });
    });

    // The task that feeds the tables may be waiting for these verdicts.
    host.link.wake();
}
