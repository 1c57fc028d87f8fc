//! Checks whether a process listens on a member's port. Only a connected socket receives ICMP
//! errors, so each probe has its own, whose random port a forger off the path would have to guess.

use std::{
    io::ErrorKind,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use phalanx_proto::NodeId;
use tokio::{net::UdpSocket, time::timeout};

use crate::net::{Transport, reachability};

/// The maximum number of probes in flight. Further ones are dropped, which the core treats as
/// silence.
pub(super) const IN_FLIGHT_MAX: usize = 16;
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
/// Only the arrival of an answer matters, not its contents.
const ANSWER_BUFFER_LEN: usize = 128;

impl Transport {
    /// Probes a port in the background. Ends in `port_probed` if there is an answer.
    pub(crate) fn probe_port(&self, peer: NodeId, address: SocketAddr, probe: u64) {
        if self.shared.socket.is_none() {
            return; // the addresses of an in-memory network are not real
        }
        let Ok(permit) = Arc::clone(&self.shared.port_probe_permits).try_acquire_owned() else {
            return;
        };

        let shared = Arc::clone(&self.shared);
        self.shared.spawn(async move {
            let check = check_port(shared.local_address.ip(), address);
            let answer = timeout(ANSWER_TIMEOUT, check).await;
            drop(permit);

            if let Ok(Some(is_open)) = answer {
                shared.host.port_probed(&peer, probe, is_open);
            }
        });
    }
}

/// Returns `true` if a process answers, `false` if the host reports a closed port, and `None` for
/// any other error, such as a missing route.
async fn check_port(bind_ip: IpAddr, address: SocketAddr) -> Option<bool> {
    // Without the options of quinn's socket, which take a dozen system calls to set.
    let socket = reachability::connect(bind_ip, address).ok()?;
    socket.send(&reachability::probe_packet()).ok()?;

    let socket = UdpSocket::from_std(socket).ok()?;
    match socket.recv(&mut [0; ANSWER_BUFFER_LEN]).await {
        Ok(_) => Some(true),
        Err(error) => match error.kind() {
            // Windows reports a closed port as a reset.
            ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset => Some(false),
            _ => None,
        },
    }
}
