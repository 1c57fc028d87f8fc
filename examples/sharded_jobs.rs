//! A service that shares jobs out among its nodes, as a program to copy. Each job reads one feed,
//! item by item, and saves its position. Any node accepts a request for any feed. On SIGTERM or
//! Ctrl-C, a node hands its feeds over, so no item is read twice and no request fails.
//!
//! Make certificates as the head of `secured_node.rs` shows, and run each node in a terminal:
//!
//! ```sh
//! CERTS=certs/lb-1 LISTEN=127.0.0.1:7001 cargo run --example sharded_jobs
//! CERTS=certs/lb-2 LISTEN=127.0.0.1:7002 SEEDS=127.0.0.1:7001 cargo run --example sharded_jobs
//! echo feed-7 | nc 127.0.0.1 7002
//! echo add news | nc 127.0.0.1 7001    # and later `remove news`
//! ```
//!
//! A copy of this program needs the crates `phalanx`, `tracing-subscriber`, `serde` with the feature
//! `derive`, and `tokio` with the features `macros`, `rt-multi-thread` and `signal`.

use std::{env, error::Error, io, net::SocketAddr, path::PathBuf, time::Duration};

use phalanx::jobs::{Job, Jobs};
use phalanx::{Cluster, Config, TlsOptions};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tracing_subscriber::filter::LevelFilter;

pub(crate) const FEED_COUNT: usize = 24;
pub(crate) const ITEM_INTERVAL: Duration = Duration::from_millis(500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_LEN_MAX: u64 = 512;

type Failure = Box<dyn Error + Send + Sync>;

/// The state of one feed. With the default, any version of the program reads that of any other.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Progress {
    position: u64,
    requests: u64,
}

#[tokio::main]
async fn main() -> Result<(), Failure> {
    tracing_subscriber::fmt()
        .with_max_level(LevelFilter::WARN)
        .with_writer(io::stderr)
        .init();

    let listen = env::var("LISTEN").unwrap_or_default().parse();
    let listen = listen.map_err(|_| "set LISTEN to an IP address and a port")?;
    let listener = TcpListener::bind(listen).await?;
    let termination = termination()?;

    let cluster = Cluster::new(read_config(listen)?)?;
    cluster.start().await?;

    let process = |feed: &str, item| println!("{feed}: item {item}");
    let front = |jobs| accept_requests(jobs, listener, termination);
    Ok(serve(&cluster, process, front).await?)
}

/// Works on this node's feeds until `front` ends. Then hands them over, and leaves the cluster.
pub(crate) async fn serve<F: Future<Output = ()>>(
    cluster: &Cluster,
    process: impl Fn(&str, u64) + Clone + Send + 'static,
    front: impl FnOnce(Jobs) -> F,
) -> Result<(), phalanx::Error> {
    let jobs = Jobs::attach(cluster, "feeds")?;
    let feeds = (0..FEED_COUNT).map(|number| format!("feed-{number}"));
    let work = |job| read_feed(job, process.clone());

    jobs.run(feeds, work, front(jobs.clone())).await?;
    cluster.stop().await
}

/// Reads one feed, and answers its requests, for as long as the feed is this node's.
async fn read_feed(mut job: Job, process: impl Fn(&str, u64)) -> Result<(), Failure> {
    let mut progress: Progress = job.load()?.unwrap_or_default();
    let mut items = interval(ITEM_INTERVAL);
    items.set_missed_tick_behavior(MissedTickBehavior::Delay); // a node that wakes has lost its feeds

    loop {
        tokio::select! {
            _ = items.tick() => {
                progress.position += 1;
                process(job.name(), progress.position);
                job.save(&progress)?;
            }
            request = job.next_request() => {
                let Some(request) = request else {
                    return Ok(()); // the feed moves, and all is saved
                };

                progress.requests += 1;
                job.save(&progress)?;
                request.answer(format!("request {}, at item {}", progress.requests, progress.position));
            }
        }
    }
}

/// Asks a feed how far it is, at whichever node it runs.
pub(crate) async fn ask(jobs: &Jobs, feed: &str) -> Result<String, phalanx::Error> {
    let answer = jobs.request(feed, "", REQUEST_TIMEOUT).await?;
    Ok(String::from_utf8_lossy(&answer).into_owned())
}

/// Carries out a client's line. An added feed runs beside the listed ones, until it is removed.
pub(crate) async fn obey(jobs: &Jobs, line: &str) -> Result<String, phalanx::Error> {
    match line.split_once(' ') {
        Some(("add", feed)) => _ = jobs.add(feed, &Progress::default()).await?,
        Some(("remove", feed)) => jobs.remove(feed)?,
        _ => return ask(jobs, line).await,
    }
    Ok("done".into())
}

/// Serves clients until `termination`, and then finishes the requests that it has accepted.
async fn accept_requests(jobs: Jobs, listener: TcpListener, termination: impl Future) {
    let mut termination = std::pin::pin!(termination);
    let mut clients = JoinSet::new();

    loop {
        tokio::select! {
            _ = &mut termination => break,
            Some(_) = clients.join_next() => {}
            accepted = listener.accept() => match accepted {
                Ok((client, _)) => drop(clients.spawn(answer_client(jobs.clone(), client))),
                Err(error) => eprintln!("{error}"),
            },
        }
    }

    drop(listener);
    clients.join_all().await;
}

/// Reads one line, and writes the answer as another.
async fn answer_client(jobs: Jobs, mut client: TcpStream) -> io::Result<()> {
    let mut line = String::new();
    let mut reader = BufReader::new((&mut client).take(REQUEST_LEN_MAX));
    timeout(REQUEST_TIMEOUT, reader.read_line(&mut line)).await??;

    let answer = obey(&jobs, line.trim()).await;
    let line = answer.unwrap_or_else(|error| error.to_string()) + "\n";
    client.write_all(line.as_bytes()).await
}

fn read_config(listen: SocketAddr) -> Result<Config, Failure> {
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
