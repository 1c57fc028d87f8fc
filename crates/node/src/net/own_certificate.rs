//! Identifies the certificate that this node has presented on a connection.

use std::{
    hash::{DefaultHasher, Hash as _, Hasher as _},
    time::SystemTime,
};

use crate::net::Shared;

/// The certificate that this node presents in a handshake.
#[derive(Clone, Copy, Debug)]
pub(super) struct OwnCertificate {
    chain_hash: u64,
    pub(super) not_after: SystemTime,
}

impl OwnCertificate {
    pub(super) fn current(shared: &Shared) -> Self {
        let identity = &shared.tls.credentials().get().identity;
        let mut hasher = DefaultHasher::new();
        identity.chain().hash(&mut hasher);

        Self {
            chain_hash: hasher.finish(),
            not_after: identity.not_after(),
        }
    }

    pub(super) const fn is_same(self, other: Self) -> bool {
        self.chain_hash == other.chain_hash
    }
}
