//! A Redis primary with replicas, mutual TLS between them, and no Sentinel. It saves nothing to
//! disk.

use std::{fs, net::SocketAddr, process::Command};

use super::{Setup, server::ServerProcess};
use crate::{Failure, machine};

/// The distance of the port for far clients, which has no TLS, from that for replicas.
const CLIENTS: u16 = 250;
/// A replica gets the state at once, and loads it from the socket.
const SETTINGS: &str = "--unixsocket sock --protected-mode no --tls-replication yes --tls-cert-file ../cert.pem \
    --tls-key-file ../key.pem --tls-ca-cert-file ../cert.pem --repl-diskless-sync-delay 0 --repl-diskless-load swapdb";

pub(super) fn version() -> Option<String> {
    Some(
        machine::said("redis-server", &["--version"])
            .split_once("v=")?
            .1
            .split(' ')
            .next()?
            .into(),
    )
}

pub(super) fn for_clients(server: SocketAddr) -> SocketAddr {
    SocketAddr::new(server.ip(), server.port() + CLIENTS)
}

pub(super) fn spawn(setup: &Setup) -> Result<ServerProcess, Failure> {
    let dir = setup.home.join(setup.name());
    fs::create_dir(&dir)?;
    let address = setup.address();
    let mut command = Command::new("redis-server");
    command
        .current_dir(dir)
        .args(SETTINGS.split(' '))
        .args(["--save", ""]);
    command.args([
        "--bind",
        &address.ip().to_string(),
        "--tls-port",
        &address.port().to_string(),
    ]);
    command.args(["--port", &for_clients(address).port().to_string()]);
    if let Some(primary) = setup.seed() {
        command.args([
            "--replicaof",
            &primary.ip().to_string(),
            &primary.port().to_string(),
        ]);
    }
    Ok(ServerProcess::spawn(&mut command)?)
}
