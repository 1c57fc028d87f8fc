//! Receives the notifications that agents send to systemd.

use std::{io::ErrorKind, os::unix::net::UnixDatagram};

use super::{agents::Desk, wait::LIMIT};

/// The socket at which the agents that start from now on notify systemd.
pub(crate) struct ServiceManager(UnixDatagram);

impl ServiceManager {
    pub(crate) fn bind(desk: &Desk) -> Self {
        let socket = UnixDatagram::bind(desk.path("notify")).unwrap();
        socket.set_read_timeout(Some(LIMIT)).unwrap();
        Self(socket)
    }

    pub(crate) fn next_notification(&self) -> String {
        let mut bytes = [0; 512];
        loop {
            match self.0.recv(&mut bytes) {
                // Linux does not restart a read that has a timeout. Once tokio handles `SIGCHLD`,
                // any test's process can interrupt it.
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                result => return String::from_utf8(bytes[..result.unwrap()].into()).unwrap(),
            }
        }
    }
}
