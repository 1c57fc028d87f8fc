//! A time in half the memory of a [`Moment`], for the fields that every flow has.

use std::{num::NonZeroU64, time::Duration};

use crate::lb::live_nodes::Moment;

/// Nanoseconds plus one, so that `None` takes no memory of its own. The range is 584 years.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ShortMoment(NonZeroU64);

impl From<Moment> for ShortMoment {
    fn from(time: Moment) -> Self {
        let nanos = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        Self(NonZeroU64::MIN.saturating_add(nanos))
    }
}

impl ShortMoment {
    pub(super) const fn get(self) -> Moment {
        Duration::from_nanos(self.0.get() - 1)
    }
}
