//! The backends and the name server that both twins share, and the faults that a script can give
//! them.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard},
};

use tokio::{
    io::{AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream, UdpSocket},
};

use crate::support::balancers::http::message;

/// Each pool has three backends.
const POOLS: [&str; 12] = [
    "db",
    "shop",
    "mail",
    "tcp",
    "sticky",
    "chat",
    "dns",
    "slots",
    "unchecked",
    "checked",
    "plain",
    "web",
];
/// The index of the backend that has the role `primary`.
pub(super) const PRIMARY: usize = 2;

#[derive(Default)]
pub(super) struct Faults {
    /// The backend of each pool that answers everything with an error.
    pub(super) dead: Option<usize>,
    /// The nodes whose checks fail although the backends serve.
    pub(super) blind: Vec<&'static str>,
    /// All backends but the primary fail their checks, and serve.
    pub(super) are_most_sick: bool,
    /// The number of checks of one reference backend, by the path that they ask for.
    checks: BTreeMap<String, u64>,
}

pub(super) struct Backends {
    addresses: BTreeMap<&'static str, Vec<SocketAddr>>,
    faults: Arc<Mutex<Faults>>,
    pub(super) name_server: SocketAddr,
}

impl Backends {
    pub(super) async fn start() -> Self {
        let (mut addresses, faults) = (
            BTreeMap::<_, Vec<_>>::new(),
            Arc::<Mutex<Faults>>::default(),
        );
        for (pool, index) in POOLS
            .into_iter()
            .flat_map(|pool| (0..3).map(move |index| (pool, index)))
        {
            let (listener, faults) = (
                TcpListener::bind("127.0.0.1:0").await.unwrap(),
                Arc::clone(&faults),
            );
            addresses
                .entry(pool)
                .or_default()
                .push(listener.local_addr().unwrap());
            tokio::spawn(async move {
                loop {
                    let Ok((stream, _)) = listener.accept().await else {
                        continue;
                    };
                    tokio::spawn(serve(BufReader::new(stream), index, Arc::clone(&faults)));
                }
            });
        }
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let name_server = socket.local_addr().unwrap();
        tokio::spawn(serve_names(
            socket,
            addresses["dns"].iter().map(SocketAddr::port).collect(),
        ));
        Self {
            addresses,
            faults,
            name_server,
        }
    }

    pub(super) fn of(&self, pool: &str) -> &[SocketAddr] {
        &self.addresses[pool]
    }

    /// Replaces each `@AT(pool,index)` with that backend's address.
    pub(super) fn fill(&self, text: &str) -> String {
        let all = self
            .addresses
            .iter()
            .flat_map(|(pool, all)| all.iter().enumerate().map(move |one| (pool, one)));
        all.fold(text.into(), |text, (pool, (index, at))| {
            text.replace(&format!("@AT({pool},{index})"), &at.to_string())
        })
    }

    pub(super) fn faults(&self) -> MutexGuard<'_, Faults> {
        self.faults.lock().unwrap()
    }

    pub(super) fn checks(&self, path: &str) -> u64 {
        self.faults().checks.get(path).copied().unwrap_or_default()
    }
}

/// Answers requests, and checks of `/health/NODE` or `/health/NODE/ROLE`.
async fn serve(
    mut stream: BufReader<TcpStream>,
    index: usize,
    faults: Arc<Mutex<Faults>>,
) -> io::Result<()> {
    while let Some((head, _)) = message(&mut stream).await? {
        let check = head[0]
            .split(' ')
            .nth(1)
            .and_then(|path| path.strip_prefix("/health/"));
        let is_well = {
            let faults = &mut *faults.lock().unwrap();
            let passes = check.is_none_or(|check| {
                *faults.checks.entry(check.into()).or_default() += u64::from(index == PRIMARY);
                let (node, role) = check.split_once('/').unwrap_or((check, ""));
                let is_sick = faults.are_most_sick && index != PRIMARY;
                !is_sick
                    && !faults.blind.contains(&node)
                    && role
                        != if index == PRIMARY {
                            "replica"
                        } else {
                            "primary"
                        }
            });
            passes && faults.dead != Some(index)
        };
        let status = if is_well { "200 OK" } else { "500 Failed" };
        // Closed, so that a TCP proxy chooses a backend for each request.
        let answer = format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
        stream.get_mut().write_all(answer.as_bytes()).await?;
    }
    Ok(())
}

/// Answers every SRV query with these ports on loopback, in another order for each client.
async fn serve_names(socket: UdpSocket, mut ports: Vec<u16>) -> io::Result<()> {
    const SRV: u8 = 33;
    let record = |name: &[u8], kind: u8, data: &[u8]| {
        [
            name,
            &[
                0,
                kind,
                0,
                1,
                0,
                0,
                0,
                60,
                0,
                u8::try_from(data.len()).unwrap(),
            ],
            data,
        ]
        .concat()
    };
    let host = |port: &u16| format!("\x06p{port:05}\x04test\0").into_bytes();
    let mut query = [0; 2_048];
    loop {
        let (_, client) = socket.recv_from(&mut query).await?;
        let end = 13 + query[12..].iter().position(|byte| *byte == 0).unwrap();
        let (name, count) = (&query[12..end], u8::try_from(ports.len()).unwrap());
        let is_srv = query[end + 1] == SRV;
        let mut answer = [
            &query[..2],
            &[0x81, 0x80, 0, 1, 0, if is_srv { count } else { 1 }, 0, 0, 0],
        ]
        .concat();
        answer.push(if is_srv { count } else { 0 });
        answer.extend(&query[12..end + 4]);
        if is_srv {
            ports.rotate_left(1);
            for port in &ports {
                answer.extend(record(
                    name,
                    SRV,
                    &[&[0, 1, 1, 0], &port.to_be_bytes()[..], &host(port)].concat(),
                ));
            }
            answer.extend(
                ports
                    .iter()
                    .flat_map(|port| record(&host(port), 1, &[127, 0, 0, 1])),
            );
        } else {
            answer.extend(record(name, 1, &[127, 0, 0, 1]));
        }
        socket.send_to(&answer, client).await?;
    }
}
