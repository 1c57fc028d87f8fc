//! Tests of complete transports against each other and against bad peers, mostly in memory and on
//! paused time.

mod admission;
mod connections;
mod direct;
mod messages;
mod sockets;

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::atomic::AtomicU64,
    time::Duration,
};

use bytes::Bytes;
use phalanx_proto::wire::limits;
use tokio::time::{sleep, timeout};

use super::{
    memory::{LinkConditions, Network},
    *,
};
use crate::identity::{Authority, Identity, Policy, SpiffeName, Validity};

/// The outcome bytes of `TestHost`'s replies to direct messages.
const ANSWERED: u8 = 1;
const REFUSED: u8 = 3;
/// Groups of the in-memory network. Nodes of different groups do not reach each other.
const MAIN_GROUP: u8 = 0;
const ISOLATED_GROUP: u8 = 1;
/// Opened streams get the odd ids and accepted streams the even ones, so that they never collide.
const FIRST_OPENED_STREAM: u64 = 1;
const FIRST_ACCEPTED_STREAM: u64 = 2;
const STREAM_ID_STEP: u64 = 2;

struct TestHost {
    introduction: Mutex<Introduction>,
    decision: Mutex<AdmissionDecision>,
    log: Mutex<Vec<String>>,
    messages: Mutex<Vec<(NodeId, Bytes)>>,
    events: Mutex<Vec<(StreamId, StreamEvent)>>,
    /// How many records each message is reported to hold.
    records: AtomicUsize,
    next_stream_id: AtomicU64,
}

impl TestHost {
    /// The number of log lines that contain `text`.
    fn count_logged(&self, text: &str) -> usize {
        lock(&self.log)
            .iter()
            .filter(|line| line.contains(text))
            .count()
    }

    fn log_line(&self, line: String) {
        lock(&self.log).push(line);
    }
}

impl TransportHost for TestHost {
    fn introduce(&self, _peer: Option<&NodeId>) -> Introduction {
        lock(&self.introduction).clone()
    }

    fn decide_admission(&self, _peer: &Introduction) -> AdmissionDecision {
        lock(&self.decision).clone()
    }

    fn connected(&self, peer: &NodeId, introduction: Introduction, _info: ConnectionInfo) {
        self.log_line(format!("connected {peer} {}", introduction.epoch));
    }

    fn disconnected(&self, peer: &NodeId, closed: &Closed) {
        let code = closed.cause.number();
        self.log_line(format!("disconnected {peer} {code:#x} {}", closed.reason));
    }

    fn dial_failed(&self, peer: &NodeId, _address: SocketAddr, error: &Error) {
        self.log_line(format!("dial-failed {peer} {error}"));
    }

    fn message<'a>(
        &'a self,
        from: &'a NodeId,
        bytes: Bytes,
        _mode: SendMode,
    ) -> super::HostWork<'a, usize> {
        lock(&self.messages).push((from.clone(), bytes));
        Box::pin(async { self.records.load(Relaxed) })
    }

    fn frame<'a>(
        &'a self,
        peer: &'a NodeId,
        stream: StreamId,
        bytes: Bytes,
    ) -> super::HostWork<'a, ()> {
        Box::pin(async move { self.stream(peer, stream, StreamEvent::Frame(bytes)) })
    }

    fn stream(&self, _peer: &NodeId, stream: StreamId, event: StreamEvent) {
        lock(&self.events).push((stream, event));
    }

    /// Echoes head and body. Refuses the head `no`, and never answers the head `silence`.
    fn direct(&self, peer: &NodeId, head: &[u8], size: usize) -> Result<BodyHandler, Reply> {
        let head = String::from_utf8_lossy(head).into_owned();
        self.log_line(format!("direct {peer} {head} {size}"));
        if head == "no" {
            return Err((REFUSED, Bytes::new()));
        }

        Ok(Box::new(move |body| {
            let (sender, receiver) = tokio::sync::oneshot::channel();
            if head == "silence" {
                std::mem::forget(sender); // dropping it would end the request
            } else {
                let echo = [head.as_bytes(), &body].concat();
                let _ = sender.send((ANSWERED, echo.into()));
            }
            receiver
        }))
    }

    fn stream_id(&self) -> StreamId {
        StreamId(self.next_stream_id.fetch_add(STREAM_ID_STEP, Relaxed))
    }

    fn conflict(&self, node: &NodeId, reason: &str) {
        self.log_line(format!("conflict {node} {reason}"));
    }
}

fn id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

/// The id that a test gives to the stream that it opens as number `index`, counting from 0.
fn opened_stream(index: u64) -> StreamId {
    StreamId(FIRST_OPENED_STREAM + STREAM_ID_STEP * index)
}

/// The id that `TestHost` gives to the stream that it accepts as number `index`, counting from 0.
fn accepted_stream(index: u64) -> StreamId {
    StreamId(FIRST_ACCEPTED_STREAM + STREAM_ID_STEP * index)
}

fn introduction(name: &str, epoch: u64) -> Introduction {
    Introduction {
        versions: (2, 2),
        cluster: "edge".into(),
        node_id: id(name),
        epoch,
        incarnation: 0,
        zone: None,
        listen: None,
        your_epoch: 0,
        core: Bytes::new(),
    }
}

struct Node {
    host: Arc<TestHost>,
    transport: Transport,
}

impl Node {
    fn id(&self) -> NodeId {
        self.transport.shared.config.node_id.clone()
    }

    fn address(&self) -> SocketAddr {
        self.transport.local_address()
    }

    fn connection_count(&self) -> usize {
        lock(&self.transport.shared.pool).all().len()
    }

    /// Dials a node that must refuse or be refused. Returns the error's text.
    async fn dial_error(&self, other: &Self) -> String {
        let result = self.transport.dial_seed(other.address()).await;
        result.unwrap_err().to_string()
    }

    /// Dials a node that must admit this one. Returns its id.
    async fn connect_to(&self, other: &Self) -> NodeId {
        self.transport.dial_seed(other.address()).await.unwrap()
    }

    /// The current connection to a peer.
    fn conn_to(&self, peer: &Self) -> Arc<Conn> {
        lock(&self.transport.shared.pool)
            .current(&peer.id())
            .unwrap()
    }

    /// Sends a short message. Returns `false` if it was dropped.
    fn send_to(&self, peer: &Self, message: &'static [u8]) -> bool {
        self.transport.send(&peer.id(), Bytes::from_static(message))
    }
}

/// An in-memory network and a CA, from which a test creates its nodes.
struct World {
    network: Arc<Network>,
    authority: Authority,
    next_port: std::cell::Cell<u16>,
}

fn world(conditions: LinkConditions) -> World {
    World {
        network: super::memory::simulate(conditions),
        authority: Authority::generate("edge").unwrap(),
        next_port: std::cell::Cell::new(1),
    }
}

fn address(port: u16) -> SocketAddr {
    (Ipv4Addr::new(10, 0, 0, 1), port).into()
}

fn host(introduction: Introduction) -> Arc<TestHost> {
    Arc::new(TestHost {
        introduction: Mutex::new(introduction),
        decision: Mutex::new(AdmissionDecision::Admit),
        log: Mutex::default(),
        messages: Mutex::default(),
        events: Mutex::default(),
        records: AtomicUsize::new(0),
        next_stream_id: AtomicU64::new(FIRST_ACCEPTED_STREAM),
    })
}

fn credentials(identity: &Identity) -> CurrentCredentials {
    CurrentCredentials::new(identity, Policy::default()).unwrap()
}

/// Reloads the identity as the driver does. Returns the number of connections closed.
fn reload(transport: &Transport, identity: &Identity) -> usize {
    let current = transport.shared.tls.credentials();
    let successor = current
        .prepare_replacement(identity, Policy::default(), clock::wall_now())
        .unwrap();

    current.replace(successor);
    transport.reverify_peers()
}

fn config(name: &str, cluster: &str) -> NetConfig {
    NetConfig {
        bind: (Ipv4Addr::LOCALHOST, 0).into(),
        cluster: cluster.into(),
        node_id: id(name),
        max_connections: 512,
        has_zone: false,
    }
}

impl World {
    fn node(&self, name: &str) -> Node {
        let identity = self.authority.issue(&id(name)).unwrap();
        self.node_as(introduction(name, 1), config(name, "edge"), &identity)
    }

    fn node_as(&self, introduction: Introduction, config: NetConfig, identity: &Identity) -> Node {
        let port = self.next_port.get();
        self.next_port.set(port + 1);

        let host = host(introduction);
        let socket = self.network.socket(address(port));
        let credentials = credentials(identity);
        let transport = Transport::bind_on(socket, config, credentials, Arc::clone(&host) as _);

        Node {
            host,
            transport: transport.unwrap(),
        }
    }

    /// Asserts that the dial of `bad` fails with the `expected` text, and that the server keeps
    /// serving others.
    async fn assert_refused(&self, server: &Node, bad: &Node, expected: &str) {
        let error = bad.dial_error(server).await;
        assert!(
            error.contains(expected),
            "{error:?} does not say {expected:?}"
        );

        let connected = format!("connected {}", bad.id());
        assert_eq!(server.host.count_logged(&connected), 0);
        self.assert_serves(server).await;
    }

    /// Asserts that a new node can connect to the server and send it a message.
    async fn assert_serves(&self, server: &Node) {
        let good = self.node("good");
        assert_eq!(good.connect_to(server).await, id("server"));

        assert!(good.send_to(server, b"hi"));
        until(|| {
            let messages = lock(&server.host.messages);
            messages.iter().any(|(from, _)| *from == id("good"))
        })
        .await;
    }
}

/// Waits until a node's host has logged exactly `count` lines that contain `text`.
async fn until_logged(node: &Node, text: &str, count: usize) {
    until(|| node.host.count_logged(text) == count).await;
}

async fn until(mut condition: impl FnMut() -> bool) {
    let poll = async {
        while !condition() {
            sleep(Duration::from_millis(5)).await;
        }
    };

    let result = timeout(Duration::from_secs(60), poll).await;
    result.expect("condition not met in time");
}
