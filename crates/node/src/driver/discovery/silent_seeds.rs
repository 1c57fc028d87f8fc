//! Tracks which of a running node's seeds have answered, and warns of those that never have.

use super::seed_tracker::{SeedCount, SilentSeeds};
use crate::driver::{Driver, running::Running};
use crate::util::sync::lock;

impl Running {
    /// Replaces a seed's count, or with `None` drops it. Call it before the core gets the seed's
    /// answer, which may let it found a cluster.
    pub(super) fn set_seed_count(&self, seed_number: u64, count: Option<SeedCount>) {
        let requires_most = self.requires_most_seeds();
        self.step(|core, _| {
            lock(&self.seed_tracker).update(core, seed_number, count, requires_most);
        });
    }

    fn requires_most_seeds(&self) -> bool {
        let Some(driver) = self.driver() else {
            return false;
        };

        // A node whose saved state had all of the cluster's records is exempt.
        driver.setup().config.require_most_seeds && !self.had_complete_state()
    }

    /// Repeats the warning of silent seeds, if one is due.
    pub(super) fn repeat_seed_warning(&self) {
        let silent = lock(&self.seed_tracker).take_warning();
        if let Some(silent) = silent {
            self.warn_of_seeds(&silent);
        }
    }

    pub(in crate::driver) fn warn_of_seeds(&self, silent: &SilentSeeds) {
        tracing::warn!(
            target: "phalanx::driver::seeds",
            node = %self.node_id,
            fault = silent.describe(),
            advice = "open UDP to those seeds both ways, start them, or remove them from the seeds",
            "half or more of the seeds have never answered"
        );
    }
}

impl Driver {
    pub(crate) fn silent_seeds(&self) -> Option<SilentSeeds> {
        let run = self.run()?;
        lock(&run.seed_tracker).silent_seeds()
    }
}
