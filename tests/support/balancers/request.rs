//! Single requests from a chosen loopback address.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use tokio::{
    io::{AsyncWriteExt, BufReader},
    net::TcpSocket,
    time::{interval, timeout},
};

use crate::support::{
    balancers::http::message,
    wait::{LIMIT, Wait},
};

const POLL: Duration = Duration::from_millis(5);

#[derive(Clone, Debug)]
pub(crate) struct Request {
    client: u8,
    head: Vec<u8>,
    body: &'static str,
}

/// A response. Its status is 0 if the server has closed the connection instead.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    pub(crate) body: String,
    head: Vec<String>,
}

impl Request {
    pub(crate) fn get(path: &str) -> Self {
        Self {
            client: 1,
            head: format!("GET {path} HTTP/1.1\r\n").into(),
            body: "",
        }
    }

    pub(crate) fn post(path: &str, body: &'static str) -> Self {
        Self {
            client: 1,
            head: format!("POST {path} HTTP/1.1\r\n").into(),
            body,
        }
        .header("Content-Length", body.len().to_string())
    }

    /// Sends from `127.0.0.{client}`.
    pub(crate) fn client(self, client: u8) -> Self {
        Self { client, ..self }
    }

    pub(crate) fn header(mut self, name: &str, value: impl AsRef<[u8]>) -> Self {
        self.head
            .extend([name.as_bytes(), b": ", value.as_ref(), b"\r\n"].concat());
        self
    }

    pub(crate) async fn send(&self, to: SocketAddr) -> Reply {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, self.client], 0).into()).unwrap();
        let mut stream = BufReader::new(socket.connect(to).await.unwrap());
        let request = [&self.head[..], b"Host: test\r\n\r\n", self.body.as_bytes()].concat();
        let _ = stream.write_all(&request).await; // a server may answer without reading it all
        let (head, body) = timeout(LIMIT, message(&mut stream))
            .await
            .unwrap()
            .ok()
            .flatten()
            .unwrap_or_default();
        let status = head
            .first()
            .map_or(0, |line| line.split(' ').nth(1).unwrap().parse().unwrap());
        Reply { status, body, head }
    }

    /// Repeats the request until it gets `status`.
    pub(crate) async fn until(&self, to: SocketAddr, status: u16) -> Reply {
        let wait = Wait::begin();
        loop {
            let reply = self.send(to).await;
            if reply.status == status {
                return reply;
            }
            wait.pause(&format!("the status is {status}: {reply:?}"))
                .await;
        }
    }
}

impl Reply {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.head
            .iter()
            .find_map(|line| {
                line.split_once(": ")
                    .filter(|(it, _)| it.eq_ignore_ascii_case(name))
            })
            .map(|(_, value)| value)
    }
}

/// Sends to the fronts in turn, and counts the allowed requests until 20 in a row are denied.
/// Denials before `expected` is reached do not end the count, because tokens may be on their way
/// from the other agent.
pub(crate) async fn allowed(request: &Request, fronts: &[SocketAddr], expected: u32) -> u32 {
    let (begun, mut ticks) = (Instant::now(), interval(POLL));
    let (mut allowed, mut denied) = (0, 0);
    for front in fronts.iter().cycle() {
        ticks.tick().await;
        match request.send(*front).await {
            Reply { status: 200, .. } => (allowed, denied) = (allowed + 1, 0),
            Reply { status: 429, .. } => denied += 1,
            other => panic!("{other:?}"),
        }
        if allowed > 2 * expected
            || (allowed >= expected && denied >= 20)
            || begun.elapsed() > LIMIT
        {
            break;
        }
    }
    allowed
}
