//! States whether the records of a state file are the cluster's complete state.

use std::sync::atomic::Ordering::SeqCst;

use phalanx_proto::proto::Protocol;
use serde::{Deserialize, Serialize};

use crate::driver::running::Running;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(in crate::driver) enum StateOrigin {
    /// The writer was synced, or its release does not record the origin.
    #[default]
    Synced,
    /// The writer was not synced, but had restored a complete state.
    Restored,
    /// The writer never had the cluster's complete state.
    #[serde(other)]
    Partial,
}

impl Running {
    /// Whether the saved state that this run has restored had all of the cluster's records.
    pub(in crate::driver) fn had_complete_state(&self) -> bool {
        self.saving.was_complete.load(SeqCst)
    }

    pub(super) fn state_origin(&self) -> StateOrigin {
        if self.read_core(Protocol::is_synced) == Some(true) {
            StateOrigin::Synced
        } else if self.had_complete_state() {
            StateOrigin::Restored
        } else {
            StateOrigin::Partial
        }
    }
}
