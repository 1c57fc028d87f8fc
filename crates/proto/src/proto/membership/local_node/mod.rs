//! This node as a member: its `own_claim` and `synced_claim`, the `refutation` of suspicions, its
//! `epoch`, and its `leave`.

pub(in crate::proto) mod epoch;
pub(super) mod leave;
pub(super) mod own_claim;
pub(super) mod refutation;
pub(super) mod synced_claim;
