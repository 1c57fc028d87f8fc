//! The description of a backend that a pool passes to the application.

use std::{fmt, net::SocketAddr, sync::Arc};

use crate::lb::Backend;

/// A backend as a [`Pool`](super::Pool) has chosen it. Unlike a [`Picked`](super::Picked), it does
/// not count as an open request. Clones are cheap.
#[derive(Clone, Debug)]
pub struct Upstream(Arc<UpstreamInner>);

#[derive(Debug)]
struct UpstreamInner {
    name: Arc<str>,
    address: SocketAddr,
    entry: Arc<Backend>,
}

impl Upstream {
    pub(super) fn new(name: Arc<str>, address: SocketAddr, entry: Arc<Backend>) -> Self {
        Self(Arc::new(UpstreamInner {
            name,
            address,
            entry,
        }))
    }

    /// The backend's name in the shared list.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// The backend's address. A host name is resolved already.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.0.address
    }

    /// The backend's entry in the shared list, with its labels.
    #[must_use]
    pub fn entry(&self) -> &Backend {
        &self.0.entry
    }
}

impl fmt::Display for Upstream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = phalanx_proto::util::display::escaped(self.name());
        write!(f, "{name} at {}", self.address())
    }
}
