//! A server that can die and return. It counts its requests by balancer, and notes those that break
//! a rule of the site.

use std::{
    collections::{BTreeMap, BTreeSet},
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

/// The requests that a server expects.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Role {
    Web,
    /// Only those of members, with a rewritten path.
    GuardedWeb,
    /// Answers 401 unless the request has a password.
    Login,
    SecondService,
    /// None, since some backend of the pool always works.
    LastResort,
    ErrorPages,
}

impl Role {
    /// The rule that a request with this `head` has broken by arriving here.
    fn breach(self, head: &[String]) -> Option<&'static str> {
        let is_for_second_service = has_line(head, "x-service: second");
        match self {
            Self::GuardedWeb if is_for_second_service => Some("leaves its service for the pool"),
            Self::GuardedWeb if !has_line(head, "x-user: member") => Some("skips the login"),
            Self::GuardedWeb if !head[0].starts_with("get /app/") => Some("skips the rewrite"),
            Self::SecondService if !is_for_second_service => Some("reaches the second service"),
            Self::LastResort => Some("reaches the site's own backup"),
            _ => None,
        }
    }
}

fn has_line(head: &[String], wanted: &str) -> bool {
    head.iter().any(|line| line == wanted)
}

/// The requests since they were last taken.
#[derive(Default)]
pub(super) struct Arrivals {
    pub(super) counts: Counts,
    /// Pairs of a balancer and the rule that one of its requests has broken.
    pub(super) breaches: BTreeSet<(String, &'static str)>,
}

pub(super) struct MortalBackend {
    pub(super) name: String,
    /// Empty for a backend without a zone.
    pub(super) zone: &'static str,
    pub(super) address: SocketAddr,
    role: Role,
    arrivals: Arc<Mutex<Arrivals>>,
    server: Option<JoinHandle<()>>,
}

impl MortalBackend {
    pub(super) async fn start(name: &str, zone: &'static str, role: Role) -> Self {
        let mut backend = Self {
            name: name.into(),
            zone,
            address: reserved_port(),
            role,
            arrivals: Arc::default(),
            server: None,
        };
        backend.revive().await;
        backend
    }

    /// Starts the server, unless it runs.
    pub(super) async fn revive(&mut self) {
        if self.server.is_some() {
            return;
        }

        let listener = TcpListener::bind(self.address).await.unwrap();
        let (name, role) = (self.name.clone(), self.role);
        let arrivals = Arc::clone(&self.arrivals);

        self.server = Some(tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let stream = BufReader::new(stream);
                connections.spawn(serve(stream, name.clone(), role, Arc::clone(&arrivals)));
                while connections.try_join_next().is_some() {}
            }
        }));
    }

    /// Closes the port and all connections.
    pub(super) fn kill(&mut self) {
        self.server.take().unwrap().abort();
    }

    pub(super) fn take_arrivals(&self) -> Arrivals {
        std::mem::take(&mut self.arrivals.lock().unwrap())
    }
}

async fn serve(
    mut stream: BufReader<TcpStream>,
    name: String,
    role: Role,
    arrivals: Arc<Mutex<Arrivals>>,
) -> io::Result<()> {
    while let Some((head, _)) = message(&mut stream).await? {
        let mut lines = head.iter();
        let front = lines.find_map(|line| line.strip_prefix("x-front: ")?.split(' ').next());
        if let Some(front) = front {
            let mut arrivals = arrivals.lock().unwrap();
            *arrivals.counts.entry(front.into()).or_default() += 1;

            let breach = role.breach(&head).map(|rule| (front.to_owned(), rule));
            arrivals.breaches.extend(breach);
        }

        let status = match role {
            Role::Login if has_line(&head, "authorization: secret") => "200 OK\r\nX-User: member",
            Role::Login => "401 Unauthorized",
            _ => "200 OK",
        };
        let length = name.len();
        let answer = format!("HTTP/1.1 {status}\r\nContent-Length: {length}\r\n\r\n{name}");
        stream.write_all(answer.as_bytes()).await?;

        if head[0].ends_with("http/1.0") || has_line(&head, "connection: close") {
            break;
        }
    }
    Ok(())
}
