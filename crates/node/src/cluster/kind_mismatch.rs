//! Detects calls that name a type with the wrong kind, shared or per-node. A plain name always
//! means a shared type, so a call with it misses the records of a per-node type.
//!
//! Released applications may use one name for both kinds. So a call fails only if it clearly means
//! the other kind, and is otherwise logged.

use phalanx_proto::{Error, internals::StateTypeInternals, types::state::StateType};

use super::Cluster;
use crate::util::{clock, sync::lock};

impl Cluster {
    /// The type of this node's provider or map with that name.
    pub(crate) fn declared_type(&self, name: &str) -> Option<StateType> {
        self.driver()
            .provided_type(name)
            .or_else(|| self.0.maps.type_by_name(name))
    }

    /// Refuses a type that differs from a provider's or a map's only in its kind.
    pub(super) fn check_kind(&self, state_type: &StateType) -> Result<(), Error> {
        let Some(declared) = self.declared_type(state_type.as_str()) else {
            return Ok(());
        };

        if declared != *state_type {
            return Err(declared.wrong_kind_error());
        }
        Ok(())
    }

    /// Refuses a call about a record that exists, but only under the other kind.
    pub(super) fn check_kind_of_record(
        &self,
        state_type: &StateType,
        key: &str,
    ) -> Result<(), Error> {
        let Some(other) = self.read(|core| core.type_of_other_kind(state_type)) else {
            return Ok(());
        };

        if self.get(&other, key).is_some() {
            return Err(other.wrong_kind_error());
        }

        self.warn_wrong_kind(Some(other));
        Ok(())
    }

    /// Logs that a call has missed the records of `other`, if there is such a type.
    pub(super) fn warn_wrong_kind(&self, other: Option<StateType>) {
        let Some(other) = other else { return };
        if other.is_reserved() {
            return;
        }

        let times = lock(&self.0.wrong_kind_warnings).record(other.clone(), clock::monotonic());
        if let Some(times) = times {
            tracing::warn!(
                target: "phalanx::cluster::kind_mismatch",
                fault = %other.wrong_kind_error(),
                times,
                advice = "a plain name means a shared type; name the same kind in every call",
                "a call names a type whose records are all of the other kind"
            );
        }
    }
}
