//! A service in which one node at a time leads, as a program to copy. The leader appends to a
//! journal, which stands for any guarded resource, and refuses a leader that has been deposed.
//!
//! Make certificates as the head of `secured_node.rs` shows, and run each node in a terminal:
//!
//! ```sh
//! export VOTERS=lb-1,lb-2,lb-3 JOURNAL=journal.txt
//! CERTS=certs/lb-1 LISTEN=127.0.0.1:7001 cargo run --example leader
//! CERTS=certs/lb-2 LISTEN=127.0.0.1:7002 SEEDS=127.0.0.1:7001 cargo run --example leader
//! CERTS=certs/lb-3 LISTEN=127.0.0.1:7003 SEEDS=127.0.0.1:7001 cargo run --example leader
//! ```
//!
//! Then stop the leader with Ctrl-C, or freeze it with Ctrl-Z, and watch `tail -f journal.txt`.
//!
//! A copy of this program needs the crates `phalanx`, `tracing-subscriber`, and `tokio` with the
//! features `macros`, `rt-multi-thread` and `signal`.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::{env, error::Error, net::SocketAddr, time::Duration};

use phalanx::lease::Voters;
use phalanx::{Cluster, Config, TlsOptions};
use tokio::time::sleep;
use tracing_subscriber::filter::LevelFilter;

const ENTRY_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_secs(1);

type Failure = Box<dyn Error + Send + Sync>;

#[tokio::main]
pub(crate) async fn main() -> Result<(), Failure> {
    tracing_subscriber::fmt()
        .with_max_level(LevelFilter::INFO)
        .with_writer(io::stderr)
        .init();

    let ids = env::var("VOTERS").map_err(|_| "set VOTERS to node ids, separated by commas")?;
    let journal = env::var_os("JOURNAL").ok_or("set JOURNAL to a file that all nodes reach")?;
    let termination = termination()?;

    let cluster = Cluster::new(read_config()?)?;
    let voters = Voters::attach(&cluster, ids.split_terminator(','))?;
    cluster.start().await?;

    let node_id = cluster.node_id();
    tokio::select! {
        result = lead(&voters, journal.as_ref(), node_id.as_str()) => result?,
        _ = termination => {}
    }

    Ok(cluster.stop().await?) // also releases the lease
}

/// Writes entries whenever this node holds the lease.
async fn lead(voters: &Voters, journal: &Path, node_id: &str) -> Result<(), phalanx::Error> {
    loop {
        let lease = voters.acquire("journal").await?;
        let work = write_entries(journal, lease.term(), node_id);
        let outcome = lease.while_held(work).await; // `None` if the lease was lost
        lease.release().await;

        if let Some(error) = outcome {
            eprintln!("{}: {error}", journal.display());
            sleep(RETRY_DELAY).await; // another node may have more luck
        }
    }
}

/// Runs until an entry fails.
async fn write_entries(journal: &Path, term: u64, node_id: &str) -> io::Error {
    loop {
        if let Err(error) = append(journal, term, node_id) {
            return error;
        }
        sleep(ENTRY_INTERVAL).await;
    }
}

/// The guarded resource. It checks the term and writes in one step, as a database does with
/// `UPDATE … SET term = $1 WHERE term <= $1`.
pub(crate) fn append(journal: &Path, term: u64, entry: &str) -> io::Result<()> {
    let mut options = File::options();
    let mut file = options.read(true).append(true).create(true).open(journal)?;
    file.lock()?;

    let entries = io::read_to_string(&file)?;
    let last_term = entries
        .lines()
        .last()
        .and_then(|line| line.split(' ').next());
    let last_term: u64 = last_term.unwrap_or("0").parse().map_err(io::Error::other)?;
    if term < last_term {
        return Err(io::Error::other(format!(
            "term {term} is deposed by {last_term}"
        )));
    }

    file.write_all(format!("{term} {entry}\n").as_bytes())
}

fn read_config() -> Result<Config, Failure> {
    let listen = env::var("LISTEN").unwrap_or_default().parse();
    let listen: SocketAddr = listen.map_err(|_| "set LISTEN to an IP address and a port")?;
    let certs = env::var_os("CERTS").ok_or("set CERTS to the certificate's directory")?;
    let [ca, cert, key] =
        ["ca.pem", "cert.pem", "key.pem"].map(|name| PathBuf::from(&certs).join(name));
    let seeds = env::var("SEEDS").unwrap_or_default();

    let mut config = Config::default();
    config.enabled = true;
    config.bind_address = listen.ip();
    config.bind_port = listen.port();
    config.seeds = seeds.split_terminator(',').map(String::from).collect();
    config.set_tls(TlsOptions::from_files(ca, cert, key));
    Ok(config)
}

/// A future that ends at Ctrl-C, or at the signal with which systemd and Kubernetes stop a program.
fn termination() -> io::Result<impl Future> {
    #[cfg(unix)]
    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    #[cfg(windows)]
    let mut terminate = tokio::signal::windows::ctrl_close()?;

    Ok(async move {
        tokio::select! {
            _ = tokio::signal::ctrl_c() => {}
            _ = terminate.recv() => {}
        }
    })
}
