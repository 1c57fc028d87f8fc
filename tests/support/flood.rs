//! First packets of handshakes that are never gone on with, from any address of this machine's own
//! loop.

use std::{
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    sync::Arc,
    time::Instant,
};

/// A socket at one of 65,536 loopback addresses.
pub(crate) fn socket(number: u16) -> UdpSocket {
    let [high, low] = number.to_be_bytes();
    let socket = UdpSocket::bind((Ipv4Addr::new(127, 9, high, low), 0)).unwrap();
    socket.set_nonblocking(true).unwrap();
    socket
}

/// What a client says first, in as many packets as it needs.
pub(crate) fn initials(config: &quinn::ClientConfig, door: SocketAddr) -> Vec<Vec<u8>> {
    let settings = Arc::new(quinn::EndpointConfig::default());
    let mut endpoint = quinn_proto::Endpoint::new(settings, None, true, None);
    let now = Instant::now();
    let (_, mut connection) = endpoint
        .connect(now, config.clone(), door, "phalanx.cluster")
        .unwrap();
    let mut packets = Vec::new();
    let mut buffer = Vec::new();
    while let Some(transmit) = connection.poll_transmit(now, 1, &mut buffer) {
        packets.push(buffer[..transmit.size].to_vec());
        buffer.clear();
    }
    packets
}
