//! Serves an issuer's UDP port: one request for each connection, and only to a client that a root
//! has certified.

use std::{
    collections::BTreeMap,
    net::{SocketAddr, UdpSocket},
    sync::{Arc, Mutex},
};

use phalanx_proto::{
    Error,
    wire::{
        codec,
        enrolment::{ALPN, EnrolAnswer, EnrolRequest, REQUEST_LEN_MAX, REQUEST_TIMEOUT},
        limits::{HANDSHAKE_TIMEOUT, HANDSHAKES, HANDSHAKES_ALL, RateBudget, UNWELCOMED_MAX},
    },
};
use quinn::{Endpoint, Incoming, ServerConfig, crypto::rustls::QuicServerConfig};
use rustls::{
    pki_types::{CertificateDer, UnixTime},
    sign::CertifiedKey,
};
use tokio::{
    task::{JoinSet, spawn_blocking},
    time::{Instant, timeout},
};

use crate::{
    identity::{CurrentCredentials, Role, enrolment::decision},
    net::{
        budget::{Bucket, HandshakeGate},
        conn::peer_chain,
        endpoint::{INCOMING_BYTES, INCOMING_BYTES_TOTAL},
        initial_filter::InitialFilter,
        tls::{self, HandshakeSide},
    },
    util::{clock, sync::lock},
};

/// The request rate of one token or node. The burst admits a group that starts simultaneously, and
/// each request costs a write to disk.
const REQUEST_RATE: RateBudget = RateBudget {
    per_second: 10,
    burst: 100,
};
/// The maximum number of clients tracked. At the limit, those with a full bucket are forgotten.
const CLIENTS_MAX: usize = 4_096;
/// Twice the longest request, so that a longer one is refused immediately instead of stalling.
const RECEIVE_WINDOW: u32 = 32 * 1024;
/// A client may open one stream, for its one request.
const INCOMING_STREAMS: u32 = 1;

/// Answers the request of a client with that address and chain. May block.
pub(crate) type Decide =
    dyn Fn(SocketAddr, &[CertificateDer<'static>], &EnrolRequest) -> EnrolAnswer + Send + Sync;

pub(crate) struct IssuerPort(Endpoint);

impl IssuerPort {
    /// Must be called inside a tokio runtime. Clients are checked against the node's current roots.
    pub(crate) fn new(
        socket: UdpSocket,
        key: Arc<CertifiedKey>,
        credentials: CurrentCredentials,
    ) -> Result<Self, Error> {
        let side = IssuerSide { key, credentials };
        let tls = tls::base_server_config(Arc::new(side), ALPN)?;
        let tls = QuicServerConfig::try_from(tls).map_err(tls::unusable_identity)?;

        let filter = InitialFilter(Arc::new(tls));
        let mut config = ServerConfig::with_crypto(Arc::new(filter));
        config
            .transport_config(super::transport_config(INCOMING_STREAMS, RECEIVE_WINDOW))
            .migration(false)
            .max_incoming(UNWELCOMED_MAX)
            .incoming_buffer_size(INCOMING_BYTES)
            .incoming_buffer_size_total(INCOMING_BYTES_TOTAL);

        let endpoint = super::open_endpoint(socket, Some(config));
        endpoint.map(Self).map_err(|source| Error::System {
            action: "serve on the issuer's socket",
            source,
        })
    }

    /// Serves until it is dropped, within the budgets of the cluster's port.
    pub(crate) async fn serve(self, decide: Arc<Decide>) {
        let mut gate = HandshakeGate::new(HANDSHAKES, HANDSHAKES_ALL, clock::monotonic());
        let clients = Arc::<Mutex<ClientBudgets>>::default();
        let mut tasks = JoinSet::new();

        while let Some(incoming) = self.0.accept().await {
            // Only running tasks may count against the limit.
            while tasks.try_join_next().is_some() {}

            if !incoming.remote_address_validated() {
                // Requests are rare, so every client can afford a round trip to prove its address.
                let _ = incoming.retry(); // fails only for a validated address
                continue;
            }
            if tasks.len() >= UNWELCOMED_MAX {
                incoming.ignore(); // an honest client retransmits
                continue;
            }

            let is_allowed = gate.take(incoming.remote_address().ip(), clock::monotonic());
            if !is_allowed {
                incoming.ignore();
                continue;
            }

            let task = serve_connection(incoming, Arc::clone(&clients), Arc::clone(&decide));
            tasks.spawn(task);
        }
    }
}

/// Serves one connection. Returns `None` if the client breaks a limit or goes away; dropping the
/// connection closes it.
async fn serve_connection(
    incoming: Incoming,
    clients: Arc<Mutex<ClientBudgets>>,
    decide: Arc<Decide>,
) -> Option<()> {
    let Ok(Ok(connection)) = timeout(HANDSHAKE_TIMEOUT, incoming).await else {
        return None;
    };
    let remote = connection.remote_address();
    let chain = peer_chain(&connection)?;

    let exchange = async {
        let (mut send, mut recv) = connection.accept_bi().await.ok()?;
        let bytes = recv.read_to_end(REQUEST_LEN_MAX).await.ok()?;
        let request: EnrolRequest = codec::decode(&bytes).ok()?;
        drop(bytes);

        let is_allowed = lock(&clients).take(decision::client_name(&chain), clock::monotonic());
        let answer = if is_allowed {
            let decision_task = spawn_blocking(move || decide(remote, &chain, &request));
            decision_task.await.ok()?
        } else {
            EnrolAnswer {
                reason: "it gets too many requests with this certificate".into(),
                ..EnrolAnswer::default()
            }
        };

        send.write_all(&codec::encode(&answer)).await.ok()?;
        send.finish().ok()?;

        // Closing the connection sooner could discard the answer.
        send.stopped().await.ok()?;
        Some(())
    };

    let Ok(outcome) = timeout(REQUEST_TIMEOUT, exchange).await else {
        return None; // the client is too slow
    };
    outcome
}

#[derive(Default)]
struct ClientBudgets(BTreeMap<String, Bucket>);

impl ClientBudgets {
    /// Takes a token from the client's bucket. Returns whether its request is allowed.
    fn take(&mut self, client: String, now: Instant) -> bool {
        if self.0.len() >= CLIENTS_MAX {
            self.0.retain(|_, bucket| !bucket.is_full(now));
        }

        let is_still_full = self.0.len() >= CLIENTS_MAX;
        if is_still_full && !self.0.contains_key(&client) {
            return false;
        }

        let new_bucket = || Bucket::new(REQUEST_RATE.per_second, REQUEST_RATE.burst, now);
        let bucket = self.0.entry(client).or_insert_with(new_bucket);
        bucket.take(now)
    }
}

struct IssuerSide {
    key: Arc<CertifiedKey>,
    credentials: CurrentCredentials,
}

impl HandshakeSide for IssuerSide {
    fn certified_key(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.key)
    }

    fn check(
        &self,
        chain: &[CertificateDer<'_>],
        _: Role,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        decision::check_client(&self.credentials.get().trust, chain, now)
            .map_err(|rejection| rejection.error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_certificate_cannot_use_up_the_requests_of_another() {
        let mut clients = ClientBudgets::default();
        let now = clock::monotonic();

        let mut granted = 0;
        for _ in 0..999 {
            if clients.take("flood".into(), now) {
                granted += 1;
            }
        }
        assert_eq!(granted, 100);
        assert!(clients.take("lb-1".into(), now));

        let later = now + std::time::Duration::from_millis(101);
        assert!(clients.take("flood".into(), later));
    }
}
