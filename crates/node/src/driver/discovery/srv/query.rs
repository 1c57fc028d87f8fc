//! Puts one question to one name server, through hickory's connections. The caller limits the time.
//!
//! hickory's `Resolver` is not used. It tries the next search domain after any error, which would
//! replace a pool's backends, and it does not tell whether an answer has come over TCP.

use std::{net::SocketAddr, time::Duration};

use hickory_resolver::{
    ConnectionProvider as _, PoolContext, TlsConfig,
    config::{ConnectionConfig, ResolverOpts},
    net::{
        NetError,
        runtime::TokioRuntimeProvider,
        xfer::{DnsHandle as _, FirstAnswer as _},
    },
    proto::op::{DnsRequestOptions, DnsResponse, Query, ResponseCode},
};
use tokio::time::{sleep, timeout};

/// The time between the three sendings of a datagram. Earlier ones may still be answered.
const RESEND_DELAY: Duration = Duration::from_secs(1);
/// hickory's own time limit, which is longer than that of any caller.
const EXCHANGE_TIMEOUT: Duration = Duration::from_hours(1);
/// The longest datagram that hickory reads.
const DATAGRAM_MAX: u16 = 4_096;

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
/// Some servers refuse EDNS, so the question has none. Others answer it with over 512 bytes, which
/// hickory reads only after a question with EDNS. One follows if no answer comes.
async fn send_by_datagram(query: &Query, server: SocketAddr) -> Result<DnsResponse, NetError> {
    let with_edns = async {
        sleep(RESEND_DELAY).await;
        let result = exchange(query, server, ConnectionConfig::udp(), true).await;
        result
            .ok()
            .filter(|response| response.response_code == ResponseCode::NoError)
    };
    let response = tokio::select! {
        biased;
        result = exchange(query, server, ConnectionConfig::udp(), false) => result?,
        Some(response) = with_edns => response,
    };

    if response.truncation {
        return send_over_tcp(query, server).await;
    }
    Ok(response)
}

async fn send_over_tcp(query: &Query, server: SocketAddr) -> Result<DnsResponse, NetError> {
    exchange(query, server, ConnectionConfig::tcp(), false).await
}

async fn exchange(
    query: &Query,
    server: SocketAddr,
    mut config: ConnectionConfig,
    has_edns: bool,
) -> Result<DnsResponse, NetError> {
    config.port = server.port();
    let mut settings = ResolverOpts::default();
    settings.timeout = EXCHANGE_TIMEOUT;
    settings.os_port_selection = true; // a random port may be one that a balancer is about to bind
    let context = PoolContext::new(settings, TlsConfig::new()?);

    // The connection's task ends when this is dropped.
    let runtime = TokioRuntimeProvider::default();
    let connecting = runtime.new_connection(server.ip(), &config, &context)?;
    let connection = connecting.await?;

    let mut options = DnsRequestOptions::default();
    options.retry_interval = RESEND_DELAY;
    options.use_edns = has_edns;
    options.edns_payload_len = DATAGRAM_MAX;
    connection
        .lookup(query.clone(), options)
        .first_answer()
        .await
}
