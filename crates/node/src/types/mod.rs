//! The public types that only a running node uses: snapshots of its members, and providers.

pub(crate) mod membership;
pub mod provider;
