//! A node acts as a balancer: it sends requests through a [`Pool`], which follows the fleet's list
//! of backends and its drains. No request is repeated, so each failure counts as a loss.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::future::join_all;
use phalanx::{
    Cluster, Error,
    lb::{Backend, Fleet, drain::Drain, pool::Pool},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{
    BoxError,
    backend::{ANSWER, REQUEST},
    demo::STEP_TIMEOUT,
    messages::NodeMessage,
    node::Emitter,
};

pub(crate) const POOL: &str = "web";
pub(crate) const BACKENDS: [&str; 3] = ["web-1", "web-2", "web-3"];
/// The number of requests that a node has open at a time.
const CLIENT_COUNT: usize = 4;
/// The delay before a node picks from its pool again after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(10);

pub(crate) struct Balancer {
    fleet: Fleet,
    emitter: Emitter,
    is_stopped: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl Balancer {
    pub(crate) fn attach(cluster: &Cluster, emitter: Emitter) -> Result<Self, Error> {
        let fleet = Fleet::attach(cluster)?;
        Ok(Self {
            fleet,
            emitter,
            is_stopped: Arc::default(),
            tasks: JoinSet::new(),
        })
    }

    /// Handles a `pool` command from the parent process.
    pub(crate) fn handle_command(&mut self, command: &str) -> Result<(), Error> {
        let words: Vec<_> = command.split_whitespace().collect();
        match words[..] {
            ["add", name, address] => self.add(name, address)?,
            ["send"] => {
                let pool = self.fleet.pool(POOL);
                let is_stopped = Arc::clone(&self.is_stopped);
                let task = send_requests(pool, is_stopped, self.emitter);
                self.tasks.spawn(task);
            }
            ["drain", name] => self.drain(name.into())?,
            ["stop"] => self.is_stopped.store(true, Ordering::Relaxed),
            _ => {
                let error = "use add NAME ADDRESS, send, drain NAME or stop".into();
                self.emitter.emit(NodeMessage::CommandFailed { error });
            }
        }

        Ok(())
    }

    /// Puts a backend on the list that all nodes share.
    fn add(&self, name: &str, address: &str) -> Result<(), Error> {
        let mut backend = Backend::at(address);
        backend.pool = Some(POOL.into());
        self.fleet.backends().set(name, backend)
    }

    /// Orders a drain for the whole fleet, and reports when every node has confirmed it.
    fn drain(&mut self, name: String) -> Result<(), Error> {
        let drains = self.fleet.drains().clone();
        drains.start(&name, Drain::new(POOL, "alice", "update"))?;

        let emitter = self.emitter;
        self.tasks.spawn(async move {
            match drains.wait_drained(&name, STEP_TIMEOUT * 2).await {
                Ok(view) => {
                    let confirmations = view.nodes.values().filter(|node| node.done).count();
                    emitter.emit(NodeMessage::Drained { confirmations });
                }
                Err(error) => {
                    let error = error.to_string();
                    emitter.emit(NodeMessage::CommandFailed { error });
                }
            }
        });

        Ok(())
    }
}

async fn send_requests(pool: Pool, is_stopped: Arc<AtomicBool>, emitter: Emitter) {
    // Another node has listed the backends a moment ago, so their records may still be in flight.
    for backend in BACKENDS {
        while pool.pick_where(|name, _| name == backend).is_err() {
            sleep(RETRY_DELAY).await;
        }
    }

    emitter.emit(NodeMessage::Sending);

    let clients = (0..CLIENT_COUNT).map(|_| run_client(&pool, &is_stopped, emitter));
    let request_counts = join_all(clients).await;
    let requests = request_counts.iter().sum();

    emitter.emit(NodeMessage::Sent { requests });
}

/// Sends requests one at a time until the balancer is stopped, and returns their number.
async fn run_client(pool: &Pool, is_stopped: &AtomicBool, emitter: Emitter) -> usize {
    let mut requests = 0;
    while !is_stopped.load(Ordering::Relaxed) {
        requests += 1;
        if let Err(error) = send_request(pool).await {
            let error = error.to_string();
            emitter.emit(NodeMessage::Lost { error });
            sleep(RETRY_DELAY).await;
        }
    }

    requests
}

async fn send_request(pool: &Pool) -> Result<(), BoxError> {
    let picked = pool.pick()?;

    let connection = TcpStream::connect(picked.address()).await;
    let mut stream = match connection {
        Ok(stream) => stream,
        Err(error) => {
            picked.unreachable();
            return Err(error.into());
        }
    };

    if let Err(error) = exchange(&mut stream).await {
        picked.erred();
        return Err(error);
    }

    picked.succeeded();
    Ok(()) // a drain waits for this request until `picked` is dropped
}

async fn exchange(stream: &mut TcpStream) -> Result<(), BoxError> {
    stream.write_all(REQUEST.as_bytes()).await?;

    let mut answer = String::new();
    let read_result = timeout(STEP_TIMEOUT * 2, stream.read_to_string(&mut answer)).await?;
    read_result?;

    if answer != ANSWER {
        return Err(format!("the backend answered {answer:?}").into());
    }

    Ok(())
}
