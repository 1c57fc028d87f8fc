//! One node of a secured cluster, as a program to copy. It reads its certificate from files, joins
//! through seeds, prints the changes of members, shares a map, and leaves the cluster on Ctrl-C or
//! SIGTERM.
//!
//! Install the `phalanx` command with `cargo install --path . --features cli`. Then make a
//! certificate authority (CA), and a certificate for each node:
//!
//! ```sh
//! phalanx ca init edge --dir certs/ca
//! phalanx node issue lb-1 --dir certs/ca --out certs/lb-1
//! phalanx node issue lb-2 --dir certs/ca --out certs/lb-2
//! phalanx node issue lb-3 --dir certs/ca --out certs/lb-3
//! ```
//!
//! Run each node in a terminal of its own. `SEEDS` may have several addresses, separated by commas.
//!
//! ```sh
//! CERTS=certs/lb-1 LISTEN=127.0.0.1:7001 cargo run --example secured_node
//! CERTS=certs/lb-2 LISTEN=127.0.0.1:7002 SEEDS=127.0.0.1:7001 cargo run --example secured_node
//! CERTS=certs/lb-3 LISTEN=127.0.0.1:7003 SEEDS=127.0.0.1:7001 cargo run --example secured_node
//! ```
//!
//! Type `alice web-7` into one terminal, and all three print `session alice is at web-7`. Type
//! `alice` alone, and they print `session alice has ended`.
//!
//! A stranger knows the cluster's name and its public `ca.pem`, but has a certificate from another
//! CA:
//!
//! ```sh
//! phalanx ca init edge --dir certs/other-ca
//! phalanx node issue stranger --dir certs/other-ca --out certs/stranger
//! cat certs/ca/ca.pem >> certs/stranger/ca.pem
//! CERTS=certs/stranger LISTEN=127.0.0.1:7004 SEEDS=127.0.0.1:7001 cargo run --example secured_node
//! ```
//!
//! lb-1 refuses the handshake, and both log `unknown_ca`. The stranger sees no member and no
//! session.
//!
//! Finally, press Ctrl-C at lb-3. The other two members print `node-leave lb-3`.
//!
//! A copy of this program needs the crates `phalanx`, `futures-util`, `tracing-subscriber`, and
//! `tokio` with the features `macros`, `rt-multi-thread` and `signal`.

use std::{env, error::Error, io, net::SocketAddr, path::PathBuf, thread};

use futures_util::StreamExt;
use phalanx::{Cluster, Config, EventKind, EventStream, Map, MapChanges, TlsOptions};
#[cfg(unix)]
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::filter::LevelFilter;

#[tokio::main]
pub(crate) async fn main() -> Result<(), Box<dyn Error>> {
    // The node's warnings say why it cannot join, and what to do about it.
    tracing_subscriber::fmt()
        .with_max_level(LevelFilter::WARN)
        .with_writer(io::stderr)
        .init();

    // systemd, Docker and Kubernetes stop a program with SIGTERM.
    #[cfg(unix)]
    let mut terminate = signal(SignalKind::terminate())?;
    #[cfg(windows)]
    let mut terminate = tokio::signal::windows::ctrl_close()?;

    let cluster = Cluster::new(read_config()?)?;
    let sessions: Map<String> = cluster.map("sessions")?;

    // The event stream is opened before the start, so that it includes the first joins.
    tokio::spawn(print_events(cluster.events()));
    tokio::spawn(print_sessions(sessions.changes()));

    // A server would also call `wait_synced` before it accepts requests, so that it has its peers'
    // sessions.
    cluster.start().await?;

    // A read from the terminal cannot be cancelled, so on the runtime it would delay the exit.
    thread::spawn(move || store_sessions_from_stdin(&sessions));

    tokio::select! {
        result = tokio::signal::ctrl_c() => result?,
        _ = terminate.recv() => {}
    }

    // Without this call, the peers would treat the exit as a crash.
    cluster.stop().await?;
    Ok(())
}

fn read_config() -> Result<Config, Box<dyn Error>> {
    let certs = env::var_os("CERTS").ok_or("set CERTS to the certificate's directory")?;
    let certs = PathBuf::from(certs);
    let tls = TlsOptions::from_files(
        certs.join("ca.pem"),
        certs.join("cert.pem"),
        certs.join("key.pem"),
    );

    let listen = env::var("LISTEN").unwrap_or_default();
    let listen: SocketAddr = listen
        .parse()
        .map_err(|_| "set LISTEN to an IP address and a port")?;
    let seeds = env::var("SEEDS").unwrap_or_default();

    let mut config = Config::default();
    config.enabled = true;
    config.bind_address = listen.ip();
    config.bind_port = listen.port();
    config.seeds = seeds.split_terminator(',').map(String::from).collect();

    // The node watches its files, and uses a renewed certificate without a restart.
    config.set_tls(tls);
    Ok(config)
}

async fn print_events(mut events: EventStream) {
    while let Some(event) = events.next().await {
        if event.kind != EventKind::StateChanged {
            println!("{event}");
        }
    }
}

async fn print_sessions(mut changes: MapChanges<String>) {
    while let Some((user, backend)) = changes.next().await {
        match backend {
            Some(backend) => println!("session {user} is at {backend}"),
            None => println!("session {user} has ended"),
        }
    }
}

fn store_sessions_from_stdin(sessions: &Map<String>) {
    for line in io::stdin().lines().map_while(Result::ok) {
        let line = line.trim();
        let result = match line.split_once(' ') {
            Some((user, backend)) => sessions.insert(user, &backend.to_owned()),
            None => sessions.remove(line),
        };

        if let Err(error) = result {
            eprintln!("{error}");
        }
    }
}
