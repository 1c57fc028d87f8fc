//! A node's process. Its standard input is a socket, on which it answers requests until the soak
//! closes it.

use std::{
    alloc::System,
    fs::File,
    io::{self, Write as _},
    os::{fd::AsFd as _, unix::net},
    time::Duration,
};

use phalanx::{Cluster, Config, EventKind, state::WriteOptions};
use serde::{Deserialize, Serialize};
use serde_json::to_string as json;
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::UnixStream,
};

use crate::{
    Result,
    checks::{Death, Records, View},
    tables::Tables,
};

/// The file to which all nodes append the deaths that they declare, so that none is lost with a
/// killed observer.
pub(crate) const DEATHS: &str = "/run/phalanx-soak/deaths";
const ROUTES: &str = "routes";
const LEASES: &str = "leases";

#[global_allocator]
static HEAP: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Writes a key, or deletes it.
    Write(u16, Option<u64>),
    /// Writes a record that expires within the quiet minute.
    Lease(u8),
    /// Changes a table, as the seed decides.
    ChangeTable(u64),
    IsSynced,
    Alive,
    Renewals,
    HeapKib,
    Records,
    View,
    Stop,
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn serve(config: &str) -> Result {
    let filter = std::env::var("RUST_LOG").unwrap_or_else(|_| "phalanx=info".into());
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(false)
        .with_writer(io::stderr)
        .init();
    let cluster = Cluster::new(Config::load(config)?)?;
    record_deaths(&cluster)?;
    let mut tables = Tables::attach(&cluster)?;
    cluster.start().await?;

    let socket = net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    socket.set_nonblocking(true)?;
    let (requests, mut answers) = UnixStream::from_std(socket)?.into_split();
    let mut requests = BufReader::new(requests).lines();
    let mut ticks = tokio::time::interval(Duration::from_secs(5));
    loop {
        tokio::select! {
            _ = ticks.tick() => tables.tick()?,
            line = requests.next_line() => {
                let Some(line) = line? else { return Ok(()) };
                let request = serde_json::from_str(&line)?;
                let answer = answer(&cluster, &tables, &request).await? + "\n";
                answers.write_all(answer.as_bytes()).await?;
                if matches!(request, Request::Stop) {
                    return Ok(cluster.stop().await?);
                }
            }
        }
    }
}

fn record_deaths(cluster: &Cluster) -> Result {
    let (file, observer) = (
        File::options().append(true).open(DEATHS)?,
        cluster.node_id(),
    );
    cluster.subscribe(move |event| match (event.kind, &event.node_id) {
        (EventKind::NodeDead, Some(node)) => {
            let death = Death {
                observer: observer.to_string(),
                node: node.to_string(),
                at: event.timestamp,
            };
            let line = json(&death).expect("the clock is past 1970") + "\n";
            if let Err(error) = (&file).write_all(line.as_bytes()) {
                give_up(&error);
            }
        }
        (EventKind::Lagged | EventKind::StateFileFault, _) => give_up(event),
        _ => {}
    });
    Ok(())
}

/// Ends the process, and thus fails the soak. The library would contain a subscriber's panic.
fn give_up(reason: &dyn std::fmt::Display) -> ! {
    eprintln!("soak: {reason}");
    std::process::exit(1)
}

async fn answer(cluster: &Cluster, tables: &Tables, request: &Request) -> Result<String> {
    match *request {
        Request::Write(key, Some(value)) => {
            _ = cluster.broadcast(ROUTES, key.to_string(), &value)?;
        }
        Request::Write(key, None) => _ = cluster.remove(ROUTES, key.to_string())?,
        Request::Lease(key) => {
            let options = WriteOptions::new().with_ttl(Duration::from_secs(20));
            cluster.write(LEASES, key.to_string(), &true, options)?;
        }
        Request::ChangeTable(seed) => tables.change(seed)?,
        Request::IsSynced => {
            return Ok(json(
                &cluster.wait_synced(Duration::from_millis(1)).await.is_ok(),
            )?);
        }
        Request::Alive => return Ok(json(&cluster.alive_nodes())?),
        Request::Renewals => return Ok(json(&cluster.stats().identity.renewals)?),
        Request::HeapKib => {
            let stats = HEAP.stats();
            return Ok(json(
                &(stats
                    .bytes_allocated
                    .saturating_sub(stats.bytes_deallocated)
                    / 1_024),
            )?);
        }
        Request::Records => return Ok(json(&records(cluster)?)?),
        Request::View => return Ok(json(&view(cluster, tables))?),
        Request::Stop => {}
    }
    Ok(json(&())?)
}

fn records(cluster: &Cluster) -> Result<Records> {
    let records = cluster.states(&ROUTES.into()).into_iter();
    records
        .map(|record| Ok((record.key.parse()?, record.value.decode()?)))
        .collect()
}

fn view(cluster: &Cluster, tables: &Tables) -> View {
    View {
        alive: cluster
            .alive_nodes()
            .iter()
            .map(ToString::to_string)
            .collect(),
        leases: cluster.states(&LEASES.into()).len(),
        tables: tables.rows(),
    }
}
