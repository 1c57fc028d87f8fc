//! Follows a type of the store from outside the core: the base of `lb`'s tables.

pub(crate) mod feed;
pub(crate) mod sharded;
pub(crate) mod views;
