//! States whether the records of a state file are the cluster's complete state.

use serde::{Deserialize, Serialize};

/// The field `basis` of the header. Readers that do not know this field skip it.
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

impl StateOrigin {
    #[expect(
        clippy::trivially_copy_pass_by_ref,
        reason = "serde passes a reference"
    )]
    pub(super) fn is_synced(&self) -> bool {
        *self == Self::Synced
    }
}
