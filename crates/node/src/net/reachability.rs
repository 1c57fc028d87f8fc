//! Diagnoses why an address is unreachable. quinn's socket only sees silence; a connected one
//! receives ICMP errors.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    time::Duration,
};

use quinn::udp::UdpSocketState;

/// The minimum size of a QUIC Initial datagram, which must not be fragmented (RFC 9000 §14).
const INITIAL_PACKET_LEN: usize = 1_200;
/// How long to wait for an ICMP error, which takes one round trip.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
/// Only the arrival of an answer matters, so its buffer may be too short for it.
const ANSWER_BUFFER_LEN: usize = 64;
/// The port of the destination in a route lookup. Nothing is sent to it.
pub(crate) const DISCARD_PORT: u16 = 9;
/// Documentation addresses (RFC 5737, RFC 3849): nobody has them, so the default route leads there.
pub(crate) const UNASSIGNED_IPV4: SocketAddr =
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), DISCARD_PORT);
pub(crate) const UNASSIGNED_IPV6: SocketAddr = SocketAddr::new(
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
    DISCARD_PORT,
);

/// The reason why an address is unreachable.
#[derive(Debug)]
pub(crate) struct UnreachableReason {
    pub(crate) text: String,
    /// The port is closed, which may be temporary.
    pub(crate) is_port_closed: bool,
}

impl UnreachableReason {
    fn new(text: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            is_port_closed: false,
        }
    }

    fn from_error(error: &io::Error, address: SocketAddr) -> Self {
        let family = if address.ip().to_canonical().is_ipv4() {
            "IPv4"
        } else {
            "IPv6"
        };

        match error.kind() {
            // Windows reports a closed port as a reset.
            io::ErrorKind::ConnectionRefused | io::ErrorKind::ConnectionReset => Self {
                text: format!("nobody listens there ({error})"),
                is_port_closed: true,
            },
            io::ErrorKind::NetworkUnreachable | io::ErrorKind::AddrNotAvailable => {
                let text = format!(
                    "this host has no {family} route there ({error}); give it an {family} address \
                     in that network, or use an address of the other family"
                );
                Self::new(text)
            }
            io::ErrorKind::PermissionDenied => Self::new(format!(
                "this host's firewall blocks packets to it ({error})"
            )),
            _ if is_too_long(error) => Self::new(format!(
                "the path takes no packets of {INITIAL_PACKET_LEN} bytes, which QUIC needs ({error}); raise the MTU of the \
                 interface or tunnel to 1280 or more"
            )),
            _ => Self::new(error.to_string()),
        }
    }
}

#[cfg(unix)]
fn is_too_long(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::EMSGSIZE)
}

#[cfg(not(unix))]
fn is_too_long(_: &io::Error) -> bool {
    false
}

/// The address that a node binds. In place of `0.0.0.0` that is `::`, which serves both families,
/// if the node advertises IPv6, or the host's only default route is for IPv6.
pub(crate) fn bind_ip(configured: IpAddr, advertised: Option<IpAddr>) -> IpAddr {
    if configured != Ipv4Addr::UNSPECIFIED {
        return configured;
    }

    let any_ipv6 = Ipv6Addr::UNSPECIFIED.into();
    let has_route = |address| connect(any_ipv6, address).is_ok();
    let needs_ipv6 = match advertised {
        Some(advertised) => advertised.to_canonical().is_ipv6(),
        None => !has_route(UNASSIGNED_IPV4) && has_route(UNASSIGNED_IPV6),
    };

    if needs_ipv6 { any_ipv6 } else { configured }
}

/// The reason, if a socket bound to `bound` cannot reach the address's family.
pub(crate) fn wrong_family(bound: IpAddr, address: SocketAddr) -> Option<UnreachableReason> {
    match (bound, address.ip().to_canonical()) {
        (IpAddr::V4(_), IpAddr::V6(_)) => Some(UnreachableReason::new(format!(
            "this is an IPv6 address, and the node speaks IPv4 alone, since its bind-address is {bound}; set that to \
             \"::\" for both"
        ))),
        (IpAddr::V6(ip), IpAddr::V4(_)) if !ip.is_unspecified() => {
            Some(UnreachableReason::new(format!(
                "this is an IPv4 address, and the node speaks IPv6 alone, since its bind-address is {bound}; set that to \
             \"::\" for both"
            )))
        }
        _ => None,
    }
}

/// Opens a non-blocking UDP socket that is connected to the address.
pub(super) fn connect(bind_ip: IpAddr, address: SocketAddr) -> io::Result<UdpSocket> {
    // A node that is bound to `::` also speaks IPv4, for which this socket must be an IPv4 one.
    let local_ip = match address {
        SocketAddr::V4(_) if bind_ip.is_unspecified() => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        _ => bind_ip,
    };

    let socket = UdpSocket::bind((local_ip, 0))?;
    socket.connect(address)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Sends a probe the size of an Initial packet from a connected socket.
fn send_probe(bind_ip: IpAddr, address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = connect(bind_ip, address)?;
    UdpSocketState::new((&socket).into())?; // forbids fragmentation, as on quinn's socket
    socket.send(&probe_packet())?;
    Ok(socket)
}

/// A packet of a reserved QUIC version, which a listener answers statelessly (RFC 9000 §6.3).
pub(super) fn probe_packet() -> [u8; INITIAL_PACKET_LEN] {
    const LONG_HEADER: u8 = 0xc0;
    const RESERVED_VERSION: [u8; 4] = [0x1a, 0x2a, 0x3a, 0x4a];
    const ID_LEN: u8 = 8;
    // The destination and source connection ids are all zeros. Each follows its length.
    const DESTINATION_LEN_OFFSET: usize = 1 + RESERVED_VERSION.len();
    const SOURCE_LEN_OFFSET: usize = DESTINATION_LEN_OFFSET + 1 + ID_LEN as usize;

    let mut packet = [0; INITIAL_PACKET_LEN];
    packet[0] = LONG_HEADER;
    packet[1..DESTINATION_LEN_OFFSET].copy_from_slice(&RESERVED_VERSION);
    packet[DESTINATION_LEN_OFFSET] = ID_LEN;
    packet[SOURCE_LEN_OFFSET] = ID_LEN;
    packet
}

/// Probes an address. Completes only if it turns out to be unreachable.
pub(crate) async fn diagnose(bind_ip: IpAddr, address: SocketAddr) -> UnreachableReason {
    let probe = async {
        let socket = send_probe(bind_ip, address)?;
        let socket = tokio::net::UdpSocket::from_std(socket)?;
        socket.recv(&mut [0; ANSWER_BUFFER_LEN]).await
    };
    match probe.await {
        Err(error) => UnreachableReason::from_error(&error, address),
        Ok(_) => std::future::pending().await, // reachable
    }
}

/// Like `diagnose`, but blocks. Returns `None` if nothing is found within `ANSWER_TIMEOUT`.
pub(crate) fn diagnose_blocking(bind_ip: IpAddr, address: SocketAddr) -> Option<UnreachableReason> {
    if let Some(reason) = wrong_family(bind_ip, address) {
        return Some(reason);
    }

    let Err(error) = await_answer(bind_ip, address) else {
        return None; // reachable
    };

    let is_silence = matches!(
        error.kind(),
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut | io::ErrorKind::Interrupted
    );
    if is_silence {
        None
    } else {
        Some(UnreachableReason::from_error(&error, address))
    }
}

/// Sends a probe, and blocks until it is answered or `ANSWER_TIMEOUT` is over.
fn await_answer(bind_ip: IpAddr, address: SocketAddr) -> io::Result<usize> {
    let socket = send_probe(bind_ip, address)?;
    socket.set_nonblocking(false)?;
    socket.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    socket.recv(&mut [0; ANSWER_BUFFER_LEN])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_of_the_other_family_is_diagnosed() {
        let v4 = SocketAddr::from(([192, 0, 2, 1], 9));
        let v6 = "[2001:db8::1]:9".parse().unwrap();
        let any_v4 = Ipv4Addr::UNSPECIFIED.into();
        let any_v6 = Ipv6Addr::UNSPECIFIED.into();

        let reason = wrong_family(any_v4, v6).unwrap();
        assert!(reason.text.contains("speaks IPv4 alone"));

        let reason = wrong_family(Ipv6Addr::LOCALHOST.into(), v4).unwrap();
        assert!(reason.text.contains("speaks IPv6 alone"));

        for (bind_ip, address) in [(any_v4, v4), (any_v6, v4), (any_v6, v6)] {
            assert!(wrong_family(bind_ip, address).is_none());
        }
    }

    #[test]
    fn a_refusal_and_a_reset_both_mean_a_closed_port() {
        for kind in [
            io::ErrorKind::ConnectionRefused,
            io::ErrorKind::ConnectionReset,
        ] {
            let address = (Ipv4Addr::LOCALHOST, 9).into();
            let reason = UnreachableReason::from_error(&kind.into(), address);
            assert!(reason.is_port_closed, "{kind}");
        }
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_closed_port_is_distinguished_from_a_silent_one() {
        let [bind_ip, localhost] = [Ipv4Addr::UNSPECIFIED, Ipv4Addr::LOCALHOST].map(IpAddr::from);
        let silent = UdpSocket::bind((localhost, 0)).unwrap();
        let address = silent.local_addr().unwrap();

        assert!(diagnose_blocking(bind_ip, address).is_none());

        drop(silent);
        assert!(diagnose_blocking(bind_ip, address).unwrap().is_port_closed);
    }
}
