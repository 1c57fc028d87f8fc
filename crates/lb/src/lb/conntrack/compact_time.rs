//! A time in half the memory of a [`MonoTime`], for the fields that every flow has.

use std::{num::NonZeroU64, time::Duration};

use crate::lb::live_nodes::MonoTime;

/// Nanoseconds plus one, so that `None` takes no memory of its own. The range is 584 years.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CompactTime(NonZeroU64);

impl From<MonoTime> for CompactTime {
    fn from(time: MonoTime) -> Self {
        let nanos = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        // `MIN` is 1.
        Self(NonZeroU64::MIN.saturating_add(nanos))
    }
}

impl CompactTime {
    pub(super) const fn get(self) -> MonoTime {
        Duration::from_nanos(self.0.get() - 1)
    }
}
