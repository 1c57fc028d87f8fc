//! Reserves ports on loopback for servers that bind them later, or again after a restart.

use std::{
    io::ErrorKind,
    net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
};

/// A TCP port that refuses connections until a server binds it with `SO_REUSEADDR`.
///
/// On Linux a socket stays bound to it without listening, so the kernel gives the port to no other
/// process.
pub(crate) fn reserved_port() -> SocketAddr {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    if cfg!(target_os = "linux") {
        std::mem::forget(socket);
    }
    address
}

/// A UDP port that stays free until a node binds it, and again while that node is down.
///
/// The system hands out no port of this range. Tests claim a number by listening on the TCP port of
/// the same number until their process ends. The UDP port is probed at another address, since a
/// child that is being forked would keep a probe open.
pub(crate) fn reserved_udp_port() -> SocketAddr {
    for port in 12_000..30_000 {
        let Ok(claim) = TcpListener::bind((Ipv4Addr::LOCALHOST, port)) else {
            continue;
        };
        std::mem::forget(claim);
        // A host without that address, such as a Mac, has to do without the probe.
        let probe = UdpSocket::bind((Ipv4Addr::new(127, 0, 79, 1), port));
        if probe
            .err()
            .is_none_or(|error| error.kind() == ErrorKind::AddrNotAvailable)
        {
            return (Ipv4Addr::LOCALHOST, port).into();
        }
    }
    panic!("no port from 12000 to 29999 is free");
}
