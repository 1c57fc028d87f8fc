//! Resumes TLS sessions, which saves both ends a signature and its check when a released connection
//! is dialled again.
//!
//! TLS verifies no certificate in a resumed handshake, but `hello` validates the session's chain as
//! it does any other. Tickets stay in memory, are used once, and are discarded with the credentials
//! under which they were issued. There is no early data.

use std::{
    hash::{BuildHasher as _, RandomState},
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use phalanx_proto::Error;
use quinn::{ClientConfig, ServerConfig};

use crate::{
    identity::Credentials,
    net::{endpoint, tls::Tls},
    util::sync::lock,
};

/// quinn's configurations, which own the tickets.
pub(super) struct SessionConfigs {
    credentials: Arc<Credentials>,
    pub(super) server: Arc<ServerConfig>,
    pub(super) client: ClientConfig,
    /// The client configuration for dials with a short timeout, as in `Transport::reconnect`.
    pub(super) reconnect_client: ClientConfig,
    /// The configurations for hosts that may be at another site.
    pub(super) far_client: ClientConfig,
    pub(super) far_server: Arc<ServerConfig>,
}

pub(super) struct Sessions {
    tls: Arc<Tls>,
    current: Mutex<Arc<SessionConfigs>>,
    name_hasher: RandomState,
}

impl Sessions {
    pub(super) fn new(tls: &Arc<Tls>) -> Result<Self, Error> {
        let configs = configure(tls, None)?;
        Ok(Self {
            tls: Arc::clone(tls),
            current: Mutex::new(configs),
            name_hasher: RandomState::new(),
        })
    }

    /// The configurations for the current credentials.
    pub(super) fn configs(&self) -> Arc<SessionConfigs> {
        let mut current = lock(&self.current);
        let is_current = Arc::ptr_eq(&current.credentials, &self.tls.credentials().get());
        if !is_current {
            *current = configure(&self.tls, Some(&current.server))
                .expect("the same provider worked at the start");
        }

        Arc::clone(&current)
    }

    /// The name under which rustls stores an address's ticket. It is neither sent nor checked.
    pub(super) fn server_name(&self, address: SocketAddr) -> String {
        format!("n{:x}", self.name_hasher.hash_one(address))
    }
}

fn configure(
    tls: &Arc<Tls>,
    previous: Option<&ServerConfig>,
) -> Result<Arc<SessionConfigs>, Error> {
    let credentials = Arc::clone(&tls.credentials().get());
    let [client, reconnect_client, far_client] = endpoint::client_configs(tls)?;

    let mut server = endpoint::server_config(tls)?;
    if let Some(previous) = previous {
        // Keeps the key with which the endpoint validates address tokens.
        let crypto = server.crypto;
        server = previous.clone();
        server.crypto = crypto;
    }

    let far_server = Arc::new(endpoint::for_far_clients(&server));
    Ok(Arc::new(SessionConfigs {
        credentials,
        server: Arc::new(server),
        client,
        reconnect_client,
        far_client,
        far_server,
    }))
}
