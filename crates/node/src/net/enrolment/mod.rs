//! Enrolment over QUIC: an issuer's `port`, and its `client`. The port is separate from the
//! cluster's, whose verifier would otherwise have to admit tokens: quinn cannot choose a verifier
//! by ALPN.

pub(crate) mod client;
pub(crate) mod port;

use std::{io, net::UdpSocket, sync::Arc};

use phalanx_proto::wire::enrolment::REQUEST_TIMEOUT;
use quinn::{Endpoint, EndpointConfig, ServerConfig, TokioRuntime, TransportConfig, VarInt};

use super::{endpoint::INITIAL_RTT, socket::ClosableSocket};

/// Configures a connection without datagrams, on which the peer may open `streams` and send
/// `window` bytes ahead.
fn transport_config(streams: u32, window: u32) -> Arc<TransportConfig> {
    let idle_timeout = REQUEST_TIMEOUT * 2;
    let mut config = TransportConfig::default();
    config
        .max_idle_timeout(idle_timeout.try_into().ok())
        .initial_rtt(INITIAL_RTT)
        .max_concurrent_bidi_streams(VarInt::from_u32(streams))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .stream_receive_window(VarInt::from_u32(window))
        .receive_window(VarInt::from_u32(window))
        .datagram_receive_buffer_size(None);
    Arc::new(config)
}

/// Opens an endpoint on the kind of socket that the cluster uses, so that both work on the same
/// paths.
fn open_endpoint(socket: UdpSocket, server: Option<ServerConfig>) -> io::Result<Endpoint> {
    let socket = Arc::new(ClosableSocket::adopt(socket)?);
    let runtime = Arc::new(TokioRuntime);
    Endpoint::new_with_abstract_socket(EndpointConfig::default(), server, socket, runtime)
}
