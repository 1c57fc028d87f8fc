//! The backends, the clients, and the router that spreads the clients' flows over the balancers.

use std::{
    collections::BTreeSet,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::{
    net::UdpSocket,
    task::JoinHandle,
    time::{interval, timeout},
};

const PACKET_INTERVAL: Duration = Duration::from_millis(500);

/// Starts a backend that answers each datagram with its name.
pub(super) async fn start_backend(name: &'static str) -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();

    tokio::spawn(async move {
        loop {
            let (_, balancer) = socket.recv_from(&mut [0; 64]).await.unwrap();
            socket.send_to(name.as_bytes(), balancer).await.unwrap();
        }
    });
    address
}

/// Hashes each flow over the balancers in service. As with ECMP, most flows move at each change.
#[derive(Clone, Default)]
pub(super) struct Router(Arc<Mutex<Vec<SocketAddr>>>);

impl Router {
    pub(super) fn set(&self, balancers: impl IntoIterator<Item = SocketAddr>) {
        *self.0.lock().unwrap() = balancers.into_iter().collect();
    }

    pub(super) fn balancer_of(&self, client: SocketAddr) -> SocketAddr {
        let balancers = self.0.lock().unwrap();
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(client);
        balancers[usize::try_from(hash).unwrap() % balancers.len()]
    }
}

/// The answers that a flow, or a series of flows, has had.
#[derive(Clone, Default)]
pub(super) struct Answers {
    pub(super) backends: BTreeSet<String>,
    pub(super) count: usize,
    pub(super) lost: usize,
}

/// A client that sends packets until it is dropped.
pub(super) struct Client {
    answers: Arc<Mutex<Answers>>,
    task: JoinHandle<()>,
}

impl Client {
    /// Starts one flow that goes on.
    pub(super) fn long(router: &Router) -> Self {
        Self::start(router, usize::MAX)
    }

    /// Starts a series of flows of two packets each.
    pub(super) fn short(router: &Router) -> Self {
        Self::start(router, 2)
    }

    fn start(router: &Router, packets: usize) -> Self {
        let answers = Arc::default();
        let task = tokio::spawn(send_flows(router.clone(), packets, Arc::clone(&answers)));
        Self { answers, task }
    }

    pub(super) fn answers(&self) -> Answers {
        self.answers.lock().unwrap().clone()
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn send_flows(router: Router, packets: usize, answers: Arc<Mutex<Answers>>) {
    let mut ticks = interval(PACKET_INTERVAL);
    let mut name = [0; 64];

    loop {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        for _ in 0..packets {
            ticks.tick().await;
            let balancer = router.balancer_of(socket.local_addr().unwrap());
            socket.send_to(b"hello", balancer).await.unwrap();
            let answer = timeout(PACKET_INTERVAL, socket.recv(&mut name)).await;

            let mut answers = answers.lock().unwrap();
            if let Ok(Ok(len)) = answer {
                answers
                    .backends
                    .insert(String::from_utf8_lossy(&name[..len]).into());
                answers.count += 1;
            } else {
                answers.lost += 1;
            }
        }
    }
}
