//! Keeps a part of the shared list equal to a source's answer. The agent asks DNS or the command.
//!
//! `claims` elects the one node that writes, and `follower` adds, drains and removes the backends.

mod claims;
mod follower;

pub(super) use self::claims::{list, running, troubles, without_grant};
pub use self::{claims::SourceCandidate, follower::SourceFollower};
use crate::lb::Order;

/// The author of a source's orders is this text and its name. No user's name has a space.
const AUTHOR: &str = "source ";

/// Whether a source has given a drain, and so will cancel it.
pub(super) fn has_given(order: &Order) -> bool {
    order.drain.who.starts_with(AUTHOR)
}
