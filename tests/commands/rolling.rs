//! Real agents that are restarted one after the other while clients write to all of them: how soon each is back, and
//! whether anything is lost that was acknowledged. The benchmark `restarts` prints what the test looks at.

#![allow(dead_code, reason = "not every user needs all of it")]

use std::{
    collections::BTreeSet,
    fmt, fs,
    io::{BufRead, BufReader, Write},
    net::{Ipv4Addr, UdpSocket},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    process::Child,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use serde_json::{Value, json};

use crate::agents::Desk;

/// Whatever is waited for has come by then, or never.
const LIMIT: Duration = Duration::from_secs(60);
/// How long a write may take to be on every node.
const ACKNOWLEDGED_MS: u64 = 5_000;
/// Clients that write at a time.
const CLIENTS: usize = 25;
/// Between two looks at an agent.
const LOOK: Duration = Duration::from_millis(2);

/// How a node ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// It is told to, and says goodbye.
    Stop,
    Kill,
}

/// Whom the nodes ask for the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Seeds {
    /// All have the first as their only one, itself included.
    First,
    /// All have the list of all.
    All,
    /// Each has only itself, once the cluster stands.
    Itself,
}

/// What came of it.
#[derive(Debug, Default)]
pub(crate) struct Figures {
    pub(crate) written: usize,
    pub(crate) acknowledged: usize,
    /// Acknowledged writes that some node does not have in the end.
    pub(crate) lost: usize,
    /// From the start of each process until it and all others knew one another, and until it was in sync.
    pub(crate) back: Vec<Duration>,
    pub(crate) synced: Vec<Duration>,
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |spans: &[Duration]| {
            let mut spans: Vec<_> = spans.iter().map(Duration::as_millis).collect();
            spans.sort_unstable();
            format!("{} ms (median), {} ms (worst)", spans[spans.len() / 2], spans[spans.len() - 1])
        };
        let Self { written, acknowledged, lost, back, synced } = self;
        write!(
            f,
            "{} restarts: back after {}, in sync after {}; {written} writes, {acknowledged} acknowledged, {lost} lost",
            back.len(),
            ms(back),
            ms(synced)
        )
    }
}

struct Node {
    name: String,
    port: u16,
    child: Child,
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Restarts each of so many agents in turn, `restarts` in all, while clients write so often a second.
pub(crate) fn roll(
    size: usize,
    seeds: Seeds,
    restarts: usize,
    ends: &[End],
    writes_a_second: usize,
) -> Figures {
    let desk = Desk::new();
    let ports = free_ports(size);
    let mut nodes: Vec<Node> = Vec::new();
    for (at, port) in ports.iter().enumerate() {
        let name = format!("lb-{}", at + 1);
        configure(&desk, &name, *port, &ports[..1]);
        let child = desk.spawn(&name);
        nodes.push(Node { name, port: *port, child });
    }
    let names: BTreeSet<String> = nodes.iter().map(|node| node.name.clone()).collect();
    wait("all are in sync", || {
        nodes.iter().all(|node| sees(&desk, node, &names).is_some() && is_synced(&desk, node))
    });
    for node in &nodes {
        let own = [node.port];
        let seeds = match seeds {
            Seeds::First => &ports[..1],
            Seeds::All => &ports[..],
            Seeds::Itself => &own,
        };
        configure(&desk, &node.name, node.port, seeds);
    }
    let mut figures = Figures::default();
    let sockets: Vec<_> = nodes.iter().map(|node| socket(&desk, node)).collect();
    let (written, over, acknowledged) = (AtomicUsize::new(0), AtomicBool::new(false), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for client in 0..CLIENTS.min(writes_a_second) {
            let (sockets, written, over, acknowledged) = (&sockets, &written, &over, &acknowledged);
            let pause = Duration::from_secs(1) * u32::try_from(CLIENTS.min(writes_a_second)).unwrap()
                / u32::try_from(writes_a_second).unwrap();
            scope.spawn(move || {
                let mut next = Instant::now() + pause * u32::try_from(client).unwrap() / 25;
                while !over.load(SeqCst) {
                    std::thread::park_timeout(next.saturating_duration_since(Instant::now()));
                    next = (next + pause).max(Instant::now());
                    let number = written.fetch_add(1, SeqCst);
                    if write(&sockets[number % sockets.len()], number) {
                        acknowledged.lock().unwrap().push(number);
                    }
                }
            });
        }
        for turn in 0..restarts {
            let at = turn % size;
            let end = ends[turn / size % ends.len()];
            let (back, synced) = restart(&desk, &mut nodes, at, end, &names);
            figures.back.push(back);
            figures.synced.push(synced);
        }
        over.store(true, SeqCst);
    });
    let acknowledged = acknowledged.into_inner().unwrap();
    (figures.written, figures.acknowledged) = (written.load(SeqCst), acknowledged.len());
    // What was written last may be on its way.
    let lost = || {
        let held: Vec<_> = nodes.iter().map(|node| held(&socket(&desk, node))).collect();
        acknowledged.iter().filter(|number| held.iter().any(|held| !held.contains(*number))).count()
    };
    let begun = Instant::now();
    figures.lost = lost();
    while figures.lost > 0 && begun.elapsed() < Duration::from_secs(5) {
        figures.lost = lost();
    }
    figures
}

/// Ends a node and starts it again; how long it took to be back, and to be in sync.
fn restart(
    desk: &Desk,
    nodes: &mut [Node],
    at: usize,
    end: End,
    names: &BTreeSet<String>,
) -> (Duration, Duration) {
    let other = &nodes[(at + 1) % nodes.len()];
    let before = sees(desk, other, names).and_then(|epochs| epochs.get(at).copied()).unwrap_or(0);
    match end {
        End::Kill => nodes[at].child.kill().unwrap(),
        End::Stop => {
            let pid = nodes[at].child.id().to_string();
            assert!(std::process::Command::new("kill").args(["-TERM", &pid]).status().unwrap().success());
        }
    }
    nodes[at].child.wait().unwrap();
    let begun = Instant::now();
    nodes[at].child = desk.spawn(&nodes[at].name);
    let name = nodes[at].name.clone();
    wait(&format!("{name} is back after {end:?}"), || {
        nodes.iter().all(|node| sees(desk, node, names).is_some_and(|epochs| epochs[at] > before))
    });
    let back = begun.elapsed();
    wait(&format!("{name} is in sync after {end:?}"), || is_synced(desk, &nodes[at]));
    (back, begun.elapsed())
}

fn free_ports(count: usize) -> Vec<u16> {
    let sockets: Vec<_> = (0..count).map(|_| UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap()).collect();
    sockets.iter().map(|socket| socket.local_addr().unwrap().port()).collect()
}

fn configure(desk: &Desk, name: &str, port: u16, seeds: &[u16]) {
    let seeds: Vec<_> = seeds.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let dir = desk.path(name);
    if !dir.exists() {
        desk.authority.issue(&crate::common::id(name)).unwrap().write_to(dir).unwrap();
    }
    let text = format!(
        "[cluster]\nenabled = true\nbind-address = \"127.0.0.1\"\nbind-port = {port}\nseeds = {seeds:?}\n\
         tls.ca = \"{name}/ca.pem\"\ntls.cert = \"{name}/cert.pem\"\ntls.key = \"{name}/key.pem\"\n\
         [agent]\nsocket = \"{name}.sock\"\n"
    );
    fs::write(desk.path(&format!("{name}.toml")), text).unwrap();
}

fn socket(desk: &Desk, node: &Node) -> PathBuf {
    desk.path(&format!("{}.sock", node.name))
}

/// What an agent answers, line by line; nothing if it is not there.
fn ask(socket: &Path, request: &Value) -> Option<Vec<Value>> {
    let mut stream = UnixStream::connect(socket).ok()?;
    stream.set_read_timeout(Some(LIMIT)).ok()?;
    stream.write_all(format!("{request}\n").as_bytes()).ok()?;
    let mut answer = Vec::new();
    for line in BufReader::new(stream).lines() {
        let line: Value = serde_json::from_str(&line.ok()?).ok()?;
        let is_last = line.get("ok").is_some();
        answer.push(line);
        if is_last {
            return Some(answer);
        }
    }
    None
}

/// The epochs of all nodes, in the order of their names, if that one holds all alive.
fn sees(desk: &Desk, node: &Node, names: &BTreeSet<String>) -> Option<Vec<u64>> {
    let answer = ask(&socket(desk, node), &json!({ "command": "members" }))?;
    let members = answer.last()?["members"].as_array()?.clone();
    let epoch = |name: &String| {
        let member = members.iter().find(|member| member["node_id"] == **name)?;
        (member["status"] == "alive").then(|| member["epoch"].as_u64()).flatten()
    };
    names.iter().map(epoch).collect()
}

fn is_synced(desk: &Desk, node: &Node) -> bool {
    let answer = ask(&socket(desk, node), &json!({ "command": "info" }));
    answer.is_some_and(|answer| answer.last().is_some_and(|answer| answer["info"]["synced"] == true))
}

/// Whether every node is known to have it.
fn write(socket: &Path, number: usize) -> bool {
    let request = json!({
        "command": "set", "state_type": "routes", "key": format!("w{number}"), "value": "on", "wait": ACKNOWLEDGED_MS
    });
    let Some(answer) = ask(socket, &request) else { return false };
    answer.last().is_some_and(|end| end["ok"] == true && end["missing"].as_array().is_some_and(Vec::is_empty))
}

fn held(socket: &Path) -> BTreeSet<usize> {
    let answer = ask(socket, &json!({ "command": "keys", "state_type": "routes", "limit": 10_000_000 }));
    let number = |line: Value| line["item"].as_str()?.strip_prefix('w')?.parse().ok();
    answer.unwrap_or_default().into_iter().filter_map(number).collect()
}

fn wait(what: &str, mut condition: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !condition() {
        assert!(begun.elapsed() < LIMIT, "not within {LIMIT:?}: {what}");
        std::thread::park_timeout(LOOK);
    }
}
