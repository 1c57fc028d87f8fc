//! Lets a node serve from saved or inherited state while no peer answers.
//!
//! The core stays unsynced: such a node must not found a cluster, nor confirm a drain for peers
//! that it does not know.

use std::sync::Weak;

use tokio::time::sleep;

use crate::driver::{
    Driver, FIRST_ROUND_TIMEOUT, TableInput,
    running::{Fallback, Running},
};

/// Falls back on the restored state once the node finds itself without a peer. Returns early if the
/// node syncs first.
pub(in crate::driver) async fn fall_back_when_alone(run: Weak<Running>, fallback: Fallback) {
    loop {
        sleep(FIRST_ROUND_TIMEOUT).await;
        let Some(run) = run.upgrade() else { return };

        let status = run.read_core(|core| (core.is_synced(), core.alive_ids().len()));
        let Some((is_synced, alive_count)) = status else {
            return;
        };
        if is_synced {
            return;
        }

        let is_alone = alive_count <= 1; // the count includes this node
        if is_alone {
            fall_back(&run, fallback);
            return;
        }
    }
}

fn fall_back(run: &Running, fallback: Fallback) {
    run.fallback.get_or_init(|| fallback);
    tracing::info!(target: "phalanx::node", "no peer answers; the node has only its saved state");

    let Some(driver) = run.driver() else { return };
    driver.watchers.notify_tables(&TableInput::Members);

    // State from the previous process of an upgrade counts as a sync, unlike state from the disk.
    let is_inherited = fallback != Fallback::Saved;
    if is_inherited {
        run.finish_inherited_sync(&driver);
    }
}

impl Driver {
    /// The state that the running node has fallen back on, if any.
    pub fn fallback(&self) -> Option<Fallback> {
        let run = self.run()?;
        run.fallback.get().copied()
    }
}
