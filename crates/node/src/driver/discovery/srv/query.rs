//! Puts one question to one name server. The caller limits the time.
//!
//! hickory's `Resolver` is not used. It tries the next search domain after any error, which would
//! replace a pool's backends, and it does not tell whether an answer has come over TCP.

use std::{
    future::pending,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use hickory_resolver::{
    ConnectionProvider as _, PoolContext, TlsConfig,
    config::{ConnectionConfig, ResolverOpts},
    net::{
        NetError,
        runtime::TokioRuntimeProvider,
        xfer::{DnsHandle as _, FirstAnswer as _},
    },
    proto::op::{DnsRequestOptions, DnsResponse, Message, Query, ResponseCode},
};
use tokio::{
    net::UdpSocket,
    time::{sleep, timeout},
};

const SENDINGS: usize = 3;
/// The time between the sendings of a datagram. Earlier ones may still be answered.
const RESEND_DELAY: Duration = Duration::from_secs(1);
/// hickory's own time limit, which is longer than that of any caller.
const EXCHANGE_TIMEOUT: Duration = Duration::from_hours(1);
/// The longest answer that is read from a datagram.
const DATAGRAM_MAX: usize = 4_096;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DnsTransport {
    /// A datagram, and TCP if the answer is truncated.
    Datagram,
    /// TCP, and a datagram if that fails or exceeds this timeout. Some servers shorten a datagram
    /// without marking it as truncated.
    TcpFirst(Duration),
    Tcp,
}

pub(super) struct DnsReply {
    pub(super) response: DnsResponse,
    /// TCP has failed first, and the server may have shortened this datagram.
    pub(super) is_fallback: bool,
}

pub(super) async fn send(
    query: Query,
    server: SocketAddr,
    transport: DnsTransport,
) -> Result<DnsReply, NetError> {
    let mut is_fallback = false;

    let response = match transport {
        DnsTransport::Datagram => send_by_datagram(&query, server).await?,
        DnsTransport::Tcp => send_over_tcp(&query, server).await?,
        DnsTransport::TcpFirst(tcp_timeout) => {
            if let Ok(Ok(response)) = timeout(tcp_timeout, send_over_tcp(&query, server)).await {
                response
            } else {
                is_fallback = true;
                send_by_datagram(&query, server).await?
            }
        }
    };

    Ok(DnsReply {
        response,
        is_fallback,
    })
}

/// Sends a datagram, and turns to TCP if the answer is truncated.
///
/// hickory's own exchange takes a refusal without a question for a forgery, and reads no more than
/// 512 bytes unless the question has EDNS, which some servers refuse.
async fn send_by_datagram(query: &Query, server: SocketAddr) -> Result<DnsResponse, NetError> {
    let mut request = Message::query();
    request.metadata.recursion_desired = true;
    request.add_query(query.clone());
    let datagram = request.to_vec()?;

    let any_address = match server {
        SocketAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
        SocketAddr::V6(_) => IpAddr::from(Ipv6Addr::UNSPECIFIED),
    };
    let socket = UdpSocket::bind((any_address, 0)).await?;

    let sending = async {
        for _ in 0..SENDINGS {
            socket.send_to(&datagram, server).await?;
            sleep(RESEND_DELAY).await;
        }
        pending().await
    };
    let response = tokio::select! {
        biased;
        response = receive_answer(&socket, server, &request) => response?,
        result = sending => return result,
    };

    if response.truncation {
        return send_over_tcp(query, server).await;
    }
    Ok(response)
}

/// Waits for the server's answer to a request, and ignores all other datagrams.
async fn receive_answer(
    socket: &UdpSocket,
    server: SocketAddr,
    request: &Message,
) -> Result<DnsResponse, NetError> {
    let mut buffer = vec![0; DATAGRAM_MAX];
    loop {
        let (len, sender) = socket.recv_from(&mut buffer).await?;
        let Ok(response) = DnsResponse::from_buffer(buffer[..len].into()) else {
            continue;
        };

        let is_conclusive = matches!(
            response.response_code,
            ResponseCode::NoError | ResponseCode::NXDomain
        );
        let is_bare_refusal = response.queries.is_empty() && !is_conclusive;
        let has_question = response.queries == request.queries || is_bare_refusal;

        let is_from_server = sender.ip() == server.ip() && sender.port() == server.port();
        if is_from_server && response.id == request.id && has_question {
            return Ok(response);
        }
    }
}

async fn send_over_tcp(query: &Query, server: SocketAddr) -> Result<DnsResponse, NetError> {
    let mut config = ConnectionConfig::tcp();
    config.port = server.port();
    let mut settings = ResolverOpts::default();
    settings.timeout = EXCHANGE_TIMEOUT;
    let context = PoolContext::new(settings, TlsConfig::new()?);

    // The connection's task ends when this is dropped.
    let runtime = TokioRuntimeProvider::default();
    let connecting = runtime.new_connection(server.ip(), &config, &context)?;
    let connection = connecting.await?;

    let mut options = DnsRequestOptions::default();
    options.use_edns = false;
    connection
        .lookup(query.clone(), options)
        .first_answer()
        .await
}
