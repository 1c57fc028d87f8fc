//! The commands that manage a certificate authority and the certificates of nodes.

pub(crate) mod ask;
pub(crate) mod authority;
pub(crate) mod inspect;
pub(crate) mod node;
pub(crate) mod rotate;
