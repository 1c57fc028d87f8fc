//! Refuses local writes that peers would refuse, or that would let the outbox grow without bound.

use std::collections::BTreeSet;

use super::{SendLane, Store, lamport};
use crate::proto::Now;
use crate::wire::limits;
use crate::{
    Error,
    types::state::{StateType, SyncableState},
};

/// Unsent bytes above which writes fail with `Error::Overloaded`. It bounds the backlog of a fast
/// writer.
const UNSENT_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The lower limit for bulk writes, which leaves a quarter to the others.
const UNSENT_BULK_BYTES_MAX: usize = UNSENT_BYTES_MAX / 4 * 3;

impl Store {
    /// Validates records whose source and version the application has chosen.
    pub(crate) fn check_writes(&self, states: &[SyncableState], now: Now) -> Result<(), Error> {
        let version_bound = lamport::bound(now.wall_ms);
        for (index, record) in states.iter().enumerate() {
            if record.source_node != self.config.local_id {
                return Err(Error::ForeignSource {
                    index,
                    key: record.key.clone(),
                    source_node: record.source_node.clone(),
                    node_id: self.config.local_id.clone(),
                });
            }

            if record.version > version_bound {
                return Err(Error::VersionTooHigh {
                    version: record.version,
                    bound: version_bound,
                });
            }

            if !record.deleted {
                limits::check_value(record.value.as_bytes())?;
            }
        }

        self.check_types(states.iter().map(|record| &record.state_type))
    }

    /// Refuses types beyond the limit, as peers would.
    pub(crate) fn check_types<'a>(
        &self,
        types: impl IntoIterator<Item = &'a StateType>,
    ) -> Result<(), Error> {
        let mut new_types = BTreeSet::new();
        let mut previous_type = None;

        for state_type in types {
            // Most records of a long batch share one type.
            if previous_type == Some(state_type) {
                continue;
            }
            previous_type = Some(state_type);

            if self.has_type(state_type) || state_type.is_built_in() {
                continue;
            }

            new_types.insert(state_type);
            if new_types.len() > self.capacity_for_types() {
                return Err(Error::TooManyTypes {
                    state_type: state_type.to_string(),
                    limit: limits::TYPES_MAX,
                });
            }
        }

        Ok(())
    }

    /// Whether a type without a table may get one. Built-in types do not count against the limit,
    /// so no application can crowd them out.
    pub(super) fn has_capacity_for_type(&self, state_type: &StateType) -> bool {
        state_type.is_built_in() || self.capacity_for_types() > 0
    }

    /// The number of types that applications may still add.
    pub(crate) fn capacity_for_types(&self) -> usize {
        let user_defined = self
            .tables
            .keys()
            .filter(|state_type| !state_type.is_built_in());
        limits::TYPES_MAX.saturating_sub(user_defined.count())
    }

    pub(crate) fn set_enforces_limits(&mut self, enforces_limits: bool) {
        self.enforces_limits = enforces_limits;
    }

    /// Refuses a write while too much is unsent. The limit depends on the write's lane (its
    /// priority in the outbox). Urgent records are never refused.
    pub fn check_backlog(&self, lane: SendLane) -> Result<(), Error> {
        let limit = match lane {
            SendLane::Urgent => return Ok(()),
            SendLane::State => UNSENT_BYTES_MAX,
            SendLane::Bulk => UNSENT_BULK_BYTES_MAX,
        };

        let waiting = self.unsent_bytes();
        if waiting > limit && self.enforces_limits {
            return Err(Error::Overloaded { waiting, limit });
        }

        Ok(())
    }
}
