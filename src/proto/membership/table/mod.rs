//! The member table, and the updates that change it.
//!
//! `members` is changed by signed `claims` and unsigned `accusations`, within a `rate_limit` per sender. `stored_claim`
//! and `chains` keep it small, and `forgetting` removes from it. `piggyback`, `announcements` and `mass_start` pass
//! updates on.

pub(super) mod accusations;
pub(super) mod announcements;
pub(in crate::proto) mod chains;
pub(in crate::proto) mod claims;
pub(super) mod forgetting;
pub(in crate::proto) mod mass_start;
pub(in crate::proto) mod members;
pub(super) mod piggyback;
pub(super) mod rate_limit;
pub(super) mod stored_claim;
