//! Keeps a part of the shared list equal to a source's answer. The agent queries DNS or runs the
//! command.
//!
//! `claims` elects the one node that writes, and `follower` adds, drains and removes the backends.

mod claims;
mod follower;
mod samples;
mod vanished;

pub(super) use self::claims::{list, running, with_problems, without_grant};
pub use self::{claims::SourceCandidate, follower::SourceFollower};
use crate::lb::{drain::Order, drain_author::DrainAuthor};

/// Whether a source has given a drain, and so will cancel it.
pub(super) fn is_source_order(order: &Order) -> bool {
    matches!(DrainAuthor::from_order(order), DrainAuthor::Source(_))
}
