//! Core NATS: a full mesh of servers with mutual TLS. It keeps no state and repeats nothing beyond
//! what TCP does.
//!
//! The clients answer no `PING`, which a server tolerates for four minutes.

use std::{
    fs,
    io::{self, Write as _},
    net::{Ipv4Addr, SocketAddr, TcpStream},
    ops::Range,
    path::Path,
    process::Command,
    sync::Mutex,
};

use tokio::io::AsyncWriteExt as _;

use super::{
    Node, Observer, Setup, message,
    server::{ServerNode, ServerProcess, read_lines, when_open},
};
use crate::{Failure, machine, zones};

/// The distances of a server's ports for clients and for monitoring from its port for routes.
const CLIENTS: u16 = 250;
const MONITORING: u16 = 500;
pub(super) const CONNECT: &str = "CONNECT {\"verbose\":false}\r\n";

pub(super) fn version() -> Option<String> {
    machine::said("nats-server", &["--version"])
        .strip_prefix("nats-server: v")
        .map(Into::into)
}

pub(super) fn prepare(home: &Path) -> Result<(), Failure> {
    let hosts = (0..zones::COUNT)
        .map(zones::host)
        .chain([Ipv4Addr::LOCALHOST]);
    let made =
        rcgen::generate_simple_self_signed(hosts.map(|host| host.to_string()).collect::<Vec<_>>())?;
    fs::write(home.join("cert.pem"), made.cert.pem())?;
    Ok(fs::write(
        home.join("key.pem"),
        made.signing_key.serialize_pem(),
    )?)
}

pub(super) fn for_clients(setup: &Setup) -> SocketAddr {
    let address = setup.address();
    SocketAddr::new(address.ip(), address.port() + CLIENTS)
}

/// Starts a server with routes to these others, and with further settings.
pub(super) fn spawn(
    setup: &Setup,
    others: Range<usize>,
    settings: &str,
) -> Result<ServerProcess, Failure> {
    let address = setup.address();
    let clients = for_clients(setup);
    let routes: Vec<_> = others
        .map(|other| format!("nats://{}", setup.address_of(other)))
        .collect();
    let config = format!(
        "listen: {clients}
         {settings}
         cluster {{
             name: peers, listen: {address}, routes: {routes:?}
             tls {{ cert_file: cert.pem, key_file: key.pem, ca_file: cert.pem, timeout: 10 }}
         }}"
    );
    let path = setup.home.join(setup.name());
    fs::write(&path, config)?;

    let mut command = Command::new("nats-server");
    command.arg("-c").arg(path).current_dir(&setup.home);
    Ok(ServerProcess::spawn(&mut command)?)
}

pub(super) async fn start(setup: &Setup, observer: Observer) -> Result<Box<dyn Node>, Failure> {
    let address = setup.address();
    let monitoring = SocketAddr::new(address.ip(), address.port() + MONITORING);
    let process = spawn(setup, 0..setup.number, &format!("http: {monitoring}"))?;

    let clients = for_clients(setup);
    let mut writer = when_open(|| TcpStream::connect(clients)).await?;
    writer.set_nodelay(true)?;
    writer.write_all(CONNECT.as_bytes())?;
    let mut reader = tokio::net::TcpStream::connect(clients).await?;
    reader
        .write_all(format!("{CONNECT}SUB updates 1\r\n").as_bytes())
        .await?;
    tokio::spawn(read_lines(reader, move |line| {
        observer.message(line.as_bytes())
    }));
    Ok(Box::new(ServerNode {
        process,
        writer: Mutex::new(Box::new(writer)),
        request,
        count_members: Box::new(move || count_members(monitoring)),
        confirm: Box::new(|| Err("core NATS confirms no write".into())),
    }))
}

fn request(update: u64) -> String {
    let message = message(update);
    format!("PUB updates {}\r\n{message}\r\n", message.len())
}

fn count_members(monitoring: SocketAddr) -> Result<usize, Failure> {
    let mut stream = TcpStream::connect(monitoring)?;
    stream.write_all(b"GET /varz HTTP/1.0\r\n\r\n")?;
    let response = io::read_to_string(stream)?;
    let (_, body) = response
        .split_once("\r\n\r\n")
        .ok_or("the response has no body")?;
    let remotes = serde_json::from_str::<serde_json::Value>(body)?["remotes"].take();
    Ok(1 + serde_json::from_value::<usize>(remotes)?)
}
