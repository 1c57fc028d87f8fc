//! The member table, and the updates that change it.
//!
//! `members` holds a row for each `member`. It is changed by signed `claims` and unsigned `accusations`, within a
//! `rate_limit` per sender. `conflicts` reports ids and keys that are used twice. `stored_claim` and `chains` keep the
//! table small, and `forgetting` removes from it. `piggyback`, `announcements` and `mass_start` pass updates on.

pub(super) mod accusations;
pub(super) mod announcements;
pub(in crate::proto) mod chains;
pub(in crate::proto) mod claims;
mod conflicts;
pub(super) mod forgetting;
pub(in crate::proto) mod mass_start;
mod member;
pub(in crate::proto) mod members;
pub(super) mod piggyback;
pub(super) mod rate_limit;
pub(super) mod stored_claim;
