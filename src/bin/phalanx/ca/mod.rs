//! The commands that manage a certificate authority and the certificates of nodes.

pub(crate) mod authority;
pub(crate) mod enrol;
pub(crate) mod fetch_certificate;
mod grants;
pub(crate) mod inspect;
pub(crate) mod issuer;
pub(crate) mod node;
pub(crate) mod rotate;
pub(crate) mod token;
