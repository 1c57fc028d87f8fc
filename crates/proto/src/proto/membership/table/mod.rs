//! The member table, and the updates that change it.
//!
//! `members` holds a row for each `member`. It is changed by signed `claims` and unsigned
//! `accusations`, within a `rate_limit` per sender. `conflicts` reports ids and keys that are used
//! twice, and `unverified` reports claims that cannot be verified. `stored_claim` keeps the table
//! small, and `forgetting` removes from it. `piggyback`, `announcements` and `claim_batches` pass
//! updates on, and `warm_up` concerns members that have just started.

pub(super) mod accusations;
pub(super) mod announcements;
pub(super) mod claim_batches;
pub(in crate::proto) mod claims;
mod conflicts;
pub(super) mod forgetting;
mod member;
pub(in crate::proto) mod members;
pub(super) mod piggyback;
pub(super) mod rate_limit;
pub(crate) mod stored_claim;
pub(in crate::proto) mod unverified;
pub(in crate::proto) mod warm_up;
