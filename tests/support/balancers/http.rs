//! Minimal HTTP: backends that record their requests, and clients that generate load.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::{
        Arc, LazyLock, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use socket2::SockRef;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    task::JoinHandle,
};

use crate::support::wait::LIMIT;

/// The pause between a client's requests.
const REST: Duration = Duration::from_millis(4);
/// The origin of the timestamps in requests.
static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Reads a message's header lines and body; `None` if the peer has closed the connection.
pub(crate) async fn message(
    stream: &mut BufReader<TcpStream>,
) -> io::Result<Option<(Vec<String>, String)>> {
    let mut head = Vec::new();
    loop {
        let mut line = String::new();
        if stream.read_line(&mut line).await? == 0 {
            return if head.is_empty() {
                Ok(None)
            } else {
                Err(io::ErrorKind::UnexpectedEof.into())
            };
        }
        match line.trim_end() {
            "" => break,
            line => head.push(line.to_ascii_lowercase()),
        }
    }
    let length = head
        .iter()
        .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    stream.read_exact(&mut body).await?;
    Ok(Some((head, String::from_utf8_lossy(&body).into_owned())))
}

/// Opens upgraded connections through a balancer until one reaches the backend.
pub(crate) async fn websocket(front: SocketAddr, backend: &str) -> BufReader<TcpStream> {
    // HAProxy compares the backend's answer with the key.
    let request = "GET / HTTP/1.1\r\nHost: test\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
        Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n";
    for _ in 0..200 {
        let mut stream = BufReader::new(TcpStream::connect(front).await.unwrap());
        stream.write_all(request.as_bytes()).await.unwrap();
        let (head, _) = message(&mut stream).await.unwrap().unwrap();
        if head.contains(&format!("x-backend: {backend}")) {
            return stream;
        }
    }
    panic!("no WebSocket reaches {backend}");
}

/// A backend that answers with its name.
#[derive(Clone)]
pub(crate) struct Backend {
    pub(crate) name: &'static str,
    pub(crate) address: SocketAddr,
    pub(crate) is_healthy: Arc<AtomicBool>,
    /// Requests for `/slow` stay open while this is locked; those for `/slow?at=NAME` only at that
    /// backend.
    pub(crate) gate: Arc<tokio::sync::Mutex<()>>,
    last: Arc<Mutex<BTreeMap<String, Last>>>,
    requests: Arc<AtomicU64>,
    slow_requests: Arc<AtomicU64>,
}

/// The latest request through one balancer.
#[derive(Clone, Copy)]
pub(crate) struct Last {
    /// When the client began. Assertions use this, because a stalled test can read a request
    /// arbitrarily late.
    pub(crate) begun: Instant,
    pub(crate) arrived: Instant,
}

impl Backend {
    pub(crate) async fn start(name: &'static str) -> Self {
        Self::start_at(name, "127.0.0.1").await
    }

    pub(crate) async fn start_at(name: &'static str, host: &str) -> Self {
        let listener = TcpListener::bind((host, 0)).await.unwrap();
        let (address, is_healthy) = (
            listener.local_addr().unwrap(),
            Arc::new(AtomicBool::new(true)),
        );
        let (gate, last, requests, slow_requests) = Default::default();
        let backend = Self {
            name,
            address,
            is_healthy,
            gate,
            last,
            requests,
            slow_requests,
        };
        let serving = backend.clone();
        tokio::spawn(async move {
            loop {
                let Ok((stream, _)) = listener.accept().await else {
                    continue;
                };
                tokio::spawn(serving.clone().serve(BufReader::new(stream)));
            }
        });
        backend
    }

    pub(crate) fn last(&self, front: &str) -> Option<Last> {
        self.last.lock().unwrap().get(front).copied()
    }

    /// The number of clients' requests that have arrived. Health checks do not count.
    pub(crate) fn requests(&self) -> u64 {
        self.requests.load(SeqCst)
    }

    /// The number of requests for `/slow` that have arrived, from clients or checks.
    pub(crate) fn slow_requests(&self) -> u64 {
        self.slow_requests.load(SeqCst)
    }

    /// The balancers that have forwarded a request begun after `since`.
    pub(crate) fn users_since(&self, since: Instant) -> Vec<String> {
        let last = self.last.lock().unwrap();
        last.iter()
            .filter(|(_, last)| last.begun > since)
            .map(|(front, _)| front.clone())
            .collect()
    }

    async fn serve(self, mut stream: BufReader<TcpStream>) -> io::Result<()> {
        stream.get_ref().set_nodelay(true)?;
        while let Some((head, _)) = message(&mut stream).await? {
            let client = head
                .iter()
                .find_map(|line| line.strip_prefix("x-front: ")?.split_once(' '));
            if let Some((front, micros)) = client {
                let (begun, arrived) = (
                    *EPOCH + Duration::from_micros(micros.parse().unwrap()),
                    Instant::now(),
                );
                let mut all = self.last.lock().unwrap();
                let begun = all.get(front).map_or(begun, |last| last.begun.max(begun));
                all.insert(front.into(), Last { begun, arrived });
                self.requests.fetch_add(1, SeqCst);
            }
            if head.iter().any(|line| line == "upgrade: websocket") {
                return self.echo(stream).await;
            }
            let at = head[0]
                .strip_prefix("get /slow?at=")
                .and_then(|rest| rest.split(' ').next());
            if head[0].starts_with("get /slow") && at.is_none_or(|name| name == self.name) {
                self.slow_requests.fetch_add(1, SeqCst);
                drop(self.gate.lock().await);
            }
            let status = if client.is_some() || self.is_healthy.load(SeqCst) {
                "200 OK"
            } else {
                "500 Unhealthy"
            };
            let answer = format!(
                "HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{}",
                self.name.len(),
                self.name
            );
            stream.get_mut().write_all(answer.as_bytes()).await?;
        }
        Ok(())
    }

    /// Accepts an upgrade, names this backend in a header, and returns every byte that follows.
    async fn echo(&self, stream: BufReader<TcpStream>) -> io::Result<()> {
        let head = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
            Sec-WebSocket-Accept: ICX+Yqv66kxgM0FcWaLWlFLwTAI=";
        let (mut from, mut to) = tokio::io::split(stream);
        to.write_all(format!("{head}\r\nX-Backend: {}\r\n\r\n", self.name).as_bytes())
            .await?;
        tokio::io::copy(&mut from, &mut to).await.map(drop)
    }
}

/// A connection to a balancer.
pub(crate) struct Client {
    front: String,
    address: SocketAddr,
    stream: Option<BufReader<TcpStream>>,
    /// Further header lines of each request.
    headers: String,
}

impl Client {
    pub(crate) fn new(front: &str, address: SocketAddr) -> Self {
        Self {
            front: front.into(),
            address,
            stream: None,
            headers: String::new(),
        }
    }

    pub(crate) fn with_header(mut self, line: &str) -> Self {
        self.headers.extend([line, "\r\n"]);
        self
    }

    /// Returns the backend's name. Like a browser, retries if the balancer has closed an idle
    /// connection.
    pub(crate) async fn get(&mut self, path: &str) -> io::Result<String> {
        let begun = EPOCH.elapsed().as_micros();
        let (front, headers) = (&self.front, &self.headers);
        let request = format!(
            "GET {path} HTTP/1.1\r\nHost: test\r\nX-Front: {front} {begun}\r\n{headers}\r\n"
        );
        if let Some(stream) = self.stream.take() {
            match self.ask(stream, &request).await {
                Ok(None) => {}
                Err(error)
                    if matches!(
                        error.kind(),
                        io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe
                    ) => {}
                Ok(Some(answer)) => return Ok(answer),
                Err(error) => return Err(error),
            }
        }
        let stream = TcpStream::connect(self.address).await?;
        stream.set_nodelay(true)?;
        self.ask(BufReader::new(stream), &request)
            .await?
            .ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }

    /// Ends the connection without `TIME_WAIT`. Every template's agent reads all such sockets of
    /// this host for a drain.
    fn reset(&mut self) {
        if let Some(stream) = self.stream.take() {
            SockRef::from(stream.get_ref())
                .set_linger(Some(Duration::ZERO))
                .unwrap();
        }
    }

    async fn ask(
        &mut self,
        mut stream: BufReader<TcpStream>,
        request: &str,
    ) -> io::Result<Option<String>> {
        let asking = async {
            stream.get_mut().write_all(request.as_bytes()).await?;
            message(&mut stream).await
        };
        let answer = tokio::time::timeout(LIMIT, asking)
            .await
            .map_err(|_| io::ErrorKind::TimedOut)??;
        let Some((head, body)) = answer else {
            return Ok(None);
        };
        if !head[0].starts_with("http/1.1 200") {
            return Err(io::Error::other(head[0].clone()));
        }
        if !head.iter().any(|line| line == "connection: close")
            && !request.contains("Connection: close")
        {
            self.stream = Some(stream);
        }
        Ok(Some(body))
    }
}

/// Two clients, one with keep-alive and one without, that send requests until this is dropped.
pub(crate) struct Load {
    clients: Vec<JoinHandle<()>>,
    answered: Arc<AtomicU64>,
    faults: Arc<Mutex<Vec<String>>>,
}

impl Load {
    pub(crate) fn start(front: &str, address: SocketAddr) -> Self {
        Self::paced(REST, || Client::new(front, address))
    }

    /// Starts clients that pause for `rest` between their requests.
    pub(crate) fn paced(rest: Duration, new_client: impl Fn() -> Client) -> Self {
        let (answered, faults) = (
            Arc::new(AtomicU64::new(0)),
            Arc::new(Mutex::new(Vec::new())),
        );
        let client = |keeps: bool| {
            let (mut client, answered, faults) =
                (new_client(), Arc::clone(&answered), Arc::clone(&faults));
            tokio::spawn(async move {
                loop {
                    if let Err(error) = client.get("/").await {
                        faults.lock().unwrap().push(error.to_string());
                    } else {
                        answered.fetch_add(1, SeqCst);
                    }
                    if !keeps {
                        client.reset();
                    }
                    tokio::time::sleep(rest).await;
                }
            })
        };
        Self {
            clients: vec![client(true), client(false)],
            answered,
            faults,
        }
    }

    pub(crate) fn answered(&self) -> u64 {
        self.answered.load(SeqCst)
    }

    /// Takes the errors of the requests that failed since the last call.
    pub(crate) fn faults(&self) -> Vec<String> {
        std::mem::take(&mut *self.faults.lock().unwrap())
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        for client in &self.clients {
            client.abort();
        }
    }
}
