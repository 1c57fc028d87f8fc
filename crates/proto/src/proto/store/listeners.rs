//! Lets the store ask which types have listeners, so that it builds no effects that would be
//! discarded.

use std::{fmt, sync::Arc};

use crate::types::state::StateType;

/// The effects of a type that have listeners.
#[derive(Clone, Copy, Debug)]
pub struct ListenerInterest {
    /// Local and remote changes, as `StateChange` events.
    pub changes: bool,
    /// Peers' records, for a provider.
    pub records: bool,
    /// Every change, in the journal.
    pub map: bool,
}

type InterestCallback = dyn Fn(&StateType) -> ListenerInterest + Send + Sync;

/// The callback that reports a type's listeners. Without one, all effects are built, and no
/// journal is kept.
#[derive(Clone, Default)]
pub struct RecordListeners(Option<Arc<InterestCallback>>);

impl RecordListeners {
    pub fn new(callback: impl Fn(&StateType) -> ListenerInterest + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(callback)))
    }

    /// Call once per batch: the callback takes locks.
    pub(crate) fn interest_in(&self, state_type: &StateType) -> ListenerInterest {
        match &self.0 {
            Some(callback) => callback(state_type),
            None => ListenerInterest {
                changes: true,
                records: true,
                map: false,
            },
        }
    }
}

impl fmt::Debug for RecordListeners {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecordListeners").finish_non_exhaustive()
    }
}
