//! Requests a certificate from issuers: one at a time with a token, which must be spent only once,
//! and concurrently otherwise.

use std::{
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use phalanx_proto::{
    Error,
    util::display::one_line,
    wire::{
        codec,
        enrolment::{ALPN, ANSWER_LEN_MAX, EnrolAnswer, EnrolRequest, REQUEST_TIMEOUT},
        limits::HANDSHAKE_TIMEOUT,
    },
};
use quinn::{ClientConfig, Connection, Endpoint, crypto::rustls::QuicClientConfig};
use rustls::{
    CertificateError,
    pki_types::{CertificateDer, UnixTime},
    sign::CertifiedKey,
};
use tokio::{
    net::lookup_host,
    task::JoinSet,
    time::{Instant, sleep, timeout, timeout_at},
};

use crate::{
    identity::{
        Role,
        enrolment::{issuer_check::IssuerClient, refusal::IssuerRefusal},
    },
    net::tls::{self, HandshakeSide},
    util::{clock, sync::lock, task::inherit},
};

/// The time between the dials of two issuers (RFC 8305 §5).
const STAGGER_DELAY: Duration = Duration::from_millis(250);
/// The maximum number of addresses of one name that are dialled.
const ADDRESSES_MAX: usize = 4;
/// The time allowed for sending the last packet, which frees the issuer's slot immediately.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(5);
const RECEIVE_WINDOW: u32 = 1024 * 1024;
/// The error codes in which QUIC carries TLS alerts.
const TLS_ALERT_CODES: std::ops::Range<u64> = 0x100..0x200;

/// The reason why one issuer gave no certificate.
#[derive(Debug)]
pub(crate) enum EnrolFailure {
    /// The issuer's final refusal, other than for a revocation.
    Refused(IssuerRefusal),
    /// The issuer claims that the token or certificate was revoked. It has sent these revocation
    /// lists as proof.
    Revoked(Vec<Bytes>),
    /// The server is not an issuer of this cluster. It has seen nothing of the client.
    UntrustedServer(String),
    /// No connection could be established.
    Unavailable(String),
    /// The request was sent, and the issuer may have granted it.
    Lost(String),
    /// The issuer granted the request, but the answer could not be used.
    Unusable(Error),
}

/// The answers of several issuers, each with its address.
#[derive(Debug, Default)]
pub(crate) struct IssuerAnswers {
    pub(crate) granted: Vec<(String, EnrolAnswer)>,
    pub(crate) failures: Vec<(String, EnrolFailure)>,
    /// The revocation lists by which a root has revoked the client's certificate, if an issuer has
    /// sent them.
    pub(crate) proof: Option<Vec<Bytes>>,
}

impl IssuerAnswers {
    /// Whether an issuer claims that the client is revoked, and no other contradicts it. A proof
    /// outweighs all other answers, since their issuers may be missing the revocation list. A claim
    /// without proof does not, since its issuer may be compromised.
    pub(crate) fn indicates_revocation(&self) -> bool {
        let is_claimed = self
            .failures
            .iter()
            .any(|(_, failure)| matches!(failure, EnrolFailure::Revoked(_)));
        self.proof.is_some() || (is_claimed && self.granted.is_empty())
    }
}

/// Queries all issuers concurrently. After the first certificate or proof of revocation, the others
/// have `grace_period` to answer.
pub(crate) async fn request_from_all(
    applicant: &Arc<IssuerClient>,
    issuers: &[String],
    request: &EnrolRequest,
    grace_period: Duration,
) -> IssuerAnswers {
    let mut requests = JoinSet::new();
    for address in issuers.iter().cloned() {
        let applicant = Arc::clone(applicant);
        let request = request.clone();
        requests.spawn(inherit(async move {
            let answer = match dial_with_timeout(applicant, &address).await {
                Ok(dialled) => send_request(dialled, &request).await,
                Err(failure) => Err(failure),
            };
            (address, answer)
        }));
    }

    let mut answers = IssuerAnswers::default();
    // Each request has its own timeouts, so this deadline is only a backstop.
    let request_duration_max = HANDSHAKE_TIMEOUT + REQUEST_TIMEOUT;
    let backstop_timeout = 2 * request_duration_max;
    let mut deadline: Instant = clock::monotonic() + backstop_timeout;
    while let Ok(joined) = timeout_at(deadline, requests.join_next()).await {
        let Some(Ok((address, answer))) = joined else {
            break; // all requests have ended, or a task has failed
        };

        if let Err(EnrolFailure::Revoked(crls)) = &answer
            && let Some(proof) = applicant.proof_of_revocation(crls, clock::wall_now())
        {
            answers.proof = Some(proof);
        }

        match answer {
            Ok(answer) => answers.granted.push((address, answer)),
            Err(failure) => answers.failures.push((address, failure)),
        }

        let has_conclusive_answer = !answers.granted.is_empty() || answers.proof.is_some();
        if has_conclusive_answer {
            deadline = deadline.min(clock::monotonic() + grace_period);
        }
    }

    answers
}

/// Queries each issuer once, until `validate` accepts a certificate. `Err` has each address with
/// its reason. The dials are staggered, so that a dead issuer costs little.
pub(crate) async fn request_in_sequence<T>(
    applicant: &Arc<IssuerClient>,
    issuers: &[String],
    request: &EnrolRequest,
    validate: impl Fn(&EnrolAnswer) -> Result<T, Error>,
) -> Result<T, Vec<(String, EnrolFailure)>> {
    let mut dials = JoinSet::new();
    let mut failures = Vec::new();
    for (index, address) in (0..).zip(issuers.iter().cloned()) {
        let applicant = Arc::clone(applicant);
        dials.spawn(inherit(async move {
            sleep(STAGGER_DELAY * index).await;
            let dialled = dial_with_timeout(applicant, &address).await;
            (address, dialled)
        }));
    }

    while let Some(Ok((address, dialled))) = dials.join_next().await {
        let answer = match dialled {
            Ok(dialled) => send_request(dialled, request).await,
            Err(failure) => Err(failure),
        };

        let validated = answer.and_then(|answer| validate(&answer).map_err(EnrolFailure::Unusable));
        match validated {
            Ok(accepted) => return Ok(accepted),
            Err(failure) => failures.push((address, failure)),
        }
    }

    Err(failures)
}

async fn send_request(
    (endpoint, connection): (Endpoint, Connection),
    request: &EnrolRequest,
) -> Result<EnrolAnswer, EnrolFailure> {
    let answer = timeout(REQUEST_TIMEOUT, exchange(&connection, request)).await;

    // Draining the connection completely would take longer, and has no benefit.
    let no_error = 0_u32.into();
    connection.close(no_error, b"");
    let _ = timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await;

    let Ok(answer) = answer else {
        let reason = format!("no answer to the request within {REQUEST_TIMEOUT:?}");
        return Err(EnrolFailure::Lost(reason));
    };
    answer
}

async fn dial_with_timeout(
    applicant: Arc<IssuerClient>,
    address: &str,
) -> Result<(Endpoint, Connection), EnrolFailure> {
    let Ok(dialled) = timeout(HANDSHAKE_TIMEOUT, dial(applicant, address)).await else {
        let reason = format!("no answer within {HANDSHAKE_TIMEOUT:?}");
        return Err(EnrolFailure::Unavailable(reason));
    };
    dialled
}

/// Dials all addresses of a name concurrently, and returns the first connection.
async fn dial(
    applicant: Arc<IssuerClient>,
    address: &str,
) -> Result<(Endpoint, Connection), EnrolFailure> {
    let resolved = lookup_host(address).await.map_err(|error| {
        EnrolFailure::Unavailable(format!("its name cannot be resolved ({error})"))
    })?;

    let mut dials: JoinSet<_> = resolved
        .take(ADDRESSES_MAX)
        .map(|socket_address| dial_one(Arc::clone(&applicant), socket_address))
        .collect();

    let mut failure = EnrolFailure::Unavailable("its name has no address".into());
    while let Some(Ok(dialled)) = dials.join_next().await {
        match dialled {
            Ok(dialled) => return Ok(dialled),
            Err(untrusted @ EnrolFailure::UntrustedServer(_)) => return Err(untrusted),
            Err(other) => failure = other,
        }
    }

    Err(failure)
}

async fn dial_one(
    applicant: Arc<IssuerClient>,
    address: SocketAddr,
) -> Result<(Endpoint, Connection), EnrolFailure> {
    let side = Arc::new(ClientSide {
        applicant,
        refusal: Mutex::default(),
    });
    let tls = tls::base_client_config(Arc::clone(&side) as _, &[ALPN]).map_err(unavailable)?;
    let tls = QuicClientConfig::try_from(tls).map_err(unavailable)?;
    let mut config = ClientConfig::new(Arc::new(tls));
    let incoming_streams = 0;
    config.transport_config(super::transport_config(incoming_streams, RECEIVE_WINDOW));

    let bind_address: SocketAddr = if address.is_ipv4() {
        (Ipv4Addr::UNSPECIFIED, 0).into()
    } else {
        (Ipv6Addr::UNSPECIFIED, 0).into()
    };
    let socket = std::net::UdpSocket::bind(bind_address).map_err(unavailable)?;
    let server_config = None;
    let endpoint = super::open_endpoint(socket, server_config).map_err(unavailable)?;

    let connecting = endpoint
        .connect_with(config, address, "phalanx.issuer")
        .map_err(unavailable)?;
    let error = match connecting.await {
        Ok(connection) => return Ok((endpoint, connection)),
        Err(error) => error,
    };

    let refusal = lock(&side.refusal).take();
    match refusal {
        Some(reason) => Err(EnrolFailure::UntrustedServer(reason)),
        None => Err(unavailable(error)),
    }
}

async fn exchange(
    connection: &Connection,
    request: &EnrolRequest,
) -> Result<EnrolAnswer, EnrolFailure> {
    let Some(bytes) = send_and_receive(connection, request).await else {
        return Err(failure_without_answer(connection));
    };

    let answer: EnrolAnswer = codec::decode(&bytes)
        .map_err(|_| EnrolFailure::Lost("its answer cannot be read".into()))?;
    let is_granted = !answer.chain.is_empty();
    if is_granted {
        return Ok(answer);
    }

    let reason = one_line(&answer.reason);
    if !answer.is_final {
        // The issuer may have failed after it had recorded the key.
        return Err(EnrolFailure::Lost(reason));
    }

    match IssuerRefusal::parse(&reason) {
        IssuerRefusal::Revoked => Err(EnrolFailure::Revoked(answer.lists)),
        refusal => Err(EnrolFailure::Refused(refusal)),
    }
}

async fn send_and_receive(connection: &Connection, request: &EnrolRequest) -> Option<Vec<u8>> {
    let (mut send, mut recv) = connection.open_bi().await.ok()?;
    send.write_all(&codec::encode(request)).await.ok()?;
    send.finish().ok()?;

    recv.read_to_end(ANSWER_LEN_MAX).await.ok()
}

/// Explains why a request on this connection got no complete answer.
fn failure_without_answer(connection: &Connection) -> EnrolFailure {
    let Some(error) = connection.close_reason() else {
        return EnrolFailure::Lost("the answer was cut off".into());
    };

    // A client's handshake ends before the server has checked its certificate, so the server's TLS
    // alert arrives only now.
    if let quinn::ConnectionError::ConnectionClosed(close) = &error
        && TLS_ALERT_CODES.contains(&u64::from(close.error_code))
    {
        let reason = "the issuer does not trust its root".into();
        return EnrolFailure::Refused(IssuerRefusal::Other(reason));
    }

    EnrolFailure::Lost(one_line(&error.to_string()))
}

fn unavailable(error: impl std::fmt::Display) -> EnrolFailure {
    EnrolFailure::Unavailable(one_line(&error.to_string()))
}

/// The client's part in the TLS handshake: presents its certificate, and checks the issuer's.
struct ClientSide {
    applicant: Arc<IssuerClient>,
    /// The reason why the server's chain was refused, which TLS would reduce to an alert.
    refusal: Mutex<Option<String>>,
}

impl HandshakeSide for ClientSide {
    fn certified_key(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.applicant.certified_key)
    }

    fn check(
        &self,
        chain: &[CertificateDer<'_>],
        _: Role,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        if let Err(reason) = self.applicant.check_issuer(chain, now) {
            *lock(&self.refusal) = Some(reason);
            return Err(CertificateError::UnknownIssuer.into());
        }

        Ok(())
    }
}
