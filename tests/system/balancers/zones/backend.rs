//! A backend that can die and return, and counts its requests by balancer.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use tokio::{
    io::{AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
    task::{JoinHandle, JoinSet},
};

use crate::support::{balancers::http::message, ports::reserved_port};

pub(super) type Counts = BTreeMap<String, u64>;

pub(super) struct MortalBackend {
    pub(super) name: String,
    pub(super) zone: &'static str,
    pub(super) address: SocketAddr,
    requests: Arc<Mutex<Counts>>,
    server: Option<JoinHandle<()>>,
}

impl MortalBackend {
    pub(super) async fn start(zone: &'static str, number: usize) -> Self {
        let mut backend = Self {
            name: format!("{zone}-{number}"),
            zone,
            address: reserved_port(),
            requests: Arc::default(),
            server: None,
        };
        backend.revive().await;
        backend
    }

    pub(super) async fn revive(&mut self) {
        let listener = TcpListener::bind(self.address).await.unwrap();
        let requests = Arc::clone(&self.requests);

        self.server = Some(tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                connections.spawn(serve(BufReader::new(stream), Arc::clone(&requests)));
                while connections.try_join_next().is_some() {}
            }
        }));
    }

    /// Closes the port and all connections.
    pub(super) fn kill(&mut self) {
        self.server.take().unwrap().abort();
    }

    pub(super) fn take_requests(&self) -> Counts {
        std::mem::take(&mut self.requests.lock().unwrap())
    }
}

async fn serve(mut stream: BufReader<TcpStream>, requests: Arc<Mutex<Counts>>) -> io::Result<()> {
    while let Some((head, _)) = message(&mut stream).await? {
        let mut headers = head.iter();
        if let Some(front) =
            headers.find_map(|line| line.strip_prefix("x-front: ")?.split(' ').next())
        {
            *requests.lock().unwrap().entry(front.into()).or_default() += 1;
        }

        stream
            .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
            .await?;
        let is_last =
            head[0].ends_with("http/1.0") || head.iter().any(|line| line == "connection: close");
        if is_last {
            break;
        }
    }
    Ok(())
}
