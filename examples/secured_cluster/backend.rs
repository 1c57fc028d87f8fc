//! A backend is a TCP server that answers one line with another. It knows nothing of the cluster,
//! and counts the requests that reach it.

use std::{io, net::SocketAddr, time::Duration};

use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{BoxError, demo::STEP_TIMEOUT, messages::now};

pub(crate) const REQUEST: &str = "hello\n";
pub(crate) const ANSWER: &str = "ok\n";
/// The time that a request takes. It also paces the clients, so that 32 nodes fit on a small
/// machine.
const RESPONSE_DELAY: Duration = Duration::from_millis(100);

pub(crate) struct Backend {
    pub(crate) name: &'static str,
    pub(crate) address: SocketAddr,
    state: watch::Sender<State>,
    server: JoinSet<()>,
}

#[derive(Default)]
struct State {
    /// The time at which each request arrived.
    arrival_times: Vec<u64>,
    /// The time at which each request was answered.
    answer_times: Vec<u64>,
    is_stalled: bool,
}

impl Backend {
    pub(crate) async fn start(name: &'static str) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;

        let state = watch::Sender::new(State::default());
        let mut server = JoinSet::new();
        server.spawn(serve(listener, state.clone()));

        Ok(Self {
            name,
            address,
            state,
            server,
        })
    }

    /// Waits until `count` more requests have arrived.
    pub(crate) async fn wait_for_requests(&self, count: usize) -> Result<(), BoxError> {
        let total = self.state.borrow().arrival_times.len() + count;
        let mut state = self.state.subscribe();

        let arrivals = state.wait_for(|state| state.arrival_times.len() >= total);
        match timeout(STEP_TIMEOUT, arrivals).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(error.into()),
            Err(_elapsed) => Err(format!("{} gets too few requests", self.name).into()),
        }
    }

    /// Delays all answers until [`resume`](Self::resume).
    pub(crate) fn stall(&self) {
        self.state.send_modify(|state| state.is_stalled = true);
    }

    pub(crate) fn resume(&self) {
        self.state.send_modify(|state| state.is_stalled = false);
    }

    /// Closes the port and aborts every open connection.
    pub(crate) async fn shut_down(&mut self) {
        self.server.shutdown().await;
    }

    pub(crate) fn open_requests(&self) -> usize {
        let state = self.state.borrow();
        state.arrival_times.len() - state.answer_times.len()
    }

    /// Counts the requests that were answered by `time`.
    pub(crate) fn count_answers_by(&self, time: u64) -> usize {
        let answer_times = &self.state.borrow().answer_times;
        answer_times
            .iter()
            .filter(|answered_at| **answered_at <= time)
            .count()
    }

    /// Counts the requests that arrived before `time`, and those that arrived from then on.
    pub(crate) fn count_requests_around(&self, time: u64) -> (usize, usize) {
        let arrival_times = &self.state.borrow().arrival_times;
        let before = arrival_times
            .iter()
            .filter(|arrived_at| **arrived_at < time)
            .count();
        (before, arrival_times.len() - before)
    }
}

async fn serve(listener: TcpListener, state: watch::Sender<State>) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        connections.spawn(handle_request(stream, state.clone()));
    }
}

async fn handle_request(
    mut stream: TcpStream,
    state: watch::Sender<State>,
) -> Result<(), BoxError> {
    let mut request = String::new();
    BufReader::new(&mut stream).read_line(&mut request).await?;
    state.send_modify(|state| state.arrival_times.push(now()));

    sleep(RESPONSE_DELAY).await;
    let mut updates = state.subscribe();
    updates.wait_for(|state| !state.is_stalled).await?;

    state.send_modify(|state| state.answer_times.push(now()));
    stream.write_all(ANSWER.as_bytes()).await?;
    Ok(())
}
