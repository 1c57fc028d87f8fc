//! An in-memory network for tests on paused time, with seeded latency, loss, duplication, an MTU,
//! partitions, and a `bottleneck` between zones.

mod bottleneck;
mod steady_header;

use std::{
    cell::RefCell,
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap},
    fmt,
    io::{self, IoSliceMut},
    net::SocketAddr,
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker},
    time::Duration,
};

use quinn::{
    AsyncUdpSocket, UdpPoller,
    udp::{RecvMeta, Transmit},
};
use tokio::time::{Instant, Sleep};

pub(crate) use self::bottleneck::Bottleneck;
pub(super) use self::steady_header::SteadyHeaderKey;
use crate::util::{
    clock,
    simulation::{Simulation, seed},
    sync::lock,
};

/// The bytes of IPv4 and UDP around a packet.
const HEADERS_LEN: usize = 28;
/// A duplicated packet arrives twice.
const COPIES_MAX: u64 = 2;

/// The addresses of a name, in order of priority.
#[cfg(test)]
type NameAnswer = Vec<BTreeSet<SocketAddr>>;

/// The time since the trace began, and the source, destination and length of a packet.
#[cfg(test)]
pub(crate) type TracedPacket = (Duration, SocketAddr, SocketAddr, usize);

thread_local! {
    /// The networks that this thread has entered. Its transports bind to the last one, instead of
    /// the machine's.
    static ENTERED: RefCell<Vec<Arc<Network>>> = const { RefCell::new(Vec::new()) };
}

/// Starts a simulation with the test's seed, and enters a new network. For the tests that build
/// their nodes without a `TestCluster`.
pub fn simulate(conditions: LinkConditions) -> Arc<Network> {
    Simulation::start_for_runtime(seed::announce());

    let network = Network::new(clock::entropy(), conditions);
    enter(&network);
    network
}

/// Makes transports created on this thread bind to `network`.
pub(crate) fn enter(network: &Arc<Network>) {
    leave(network);
    ENTERED.with_borrow_mut(|entered| entered.push(Arc::clone(network)));
}

pub(crate) fn leave(network: &Arc<Network>) {
    // A thread that is ending has dropped `ENTERED` already.
    let _ = ENTERED.try_with(|entered| {
        let mut entered = entered.borrow_mut();
        entered.retain(|other| !Arc::ptr_eq(other, network));
    });
}

pub(crate) fn current() -> Option<Arc<Network>> {
    ENTERED.with_borrow(|entered| entered.last().cloned())
}

pub struct Network(Mutex<State>);

struct State {
    rng: fastrand::Rng,
    sockets: BTreeMap<SocketAddr, Arc<Mutex<Inbox>>>,
    /// Addresses of different groups do not reach one another.
    groups: BTreeMap<SocketAddr, u8>,
    /// The sources and destinations between which nothing passes in that direction.
    cuts: BTreeSet<(SocketAddr, SocketAddr)>,
    /// The latency between pairs of addresses, where it is not that of the link conditions.
    latencies: BTreeMap<(SocketAddr, SocketAddr), Duration>,
    /// The jitter between the pairs in `latencies`, beyond that of the link conditions.
    far_jitter: Duration,
    /// A packet passes these in order.
    bottlenecks: Vec<Bottleneck>,
    #[cfg(test)]
    names: BTreeMap<String, NameAnswer>,
    /// The packets that were sent since `begin_trace`, lost ones included.
    #[cfg(test)]
    trace: Option<(Instant, Vec<TracedPacket>)>,
    conditions: LinkConditions,
    sent: u64,
    lost: u64,
}

/// The simulated latency and loss of every path.
#[derive(Clone)]
pub struct LinkConditions {
    pub(crate) latency: Duration,
    pub(crate) jitter: Duration,
    pub(crate) loss: f64,
    pub(crate) duplication: f64,
    pub(crate) mtu: usize,
}

impl Default for LinkConditions {
    fn default() -> Self {
        Self {
            latency: Duration::from_millis(1),
            jitter: Duration::ZERO,
            loss: 0.0,
            duplication: 0.0,
            mtu: 1_500,
        }
    }
}

/// A packet in flight. Packets are ordered by arrival, and then by `sequence`, which is unique.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Packet {
    arrives_at: Instant,
    sequence: u64,
    from: SocketAddr,
    payload: Vec<u8>,
}

#[derive(Default)]
struct Inbox {
    packets: BinaryHeap<Reverse<Packet>>,
    waker: Option<Waker>,
}

impl Inbox {
    fn next_arrival(&self) -> Option<Instant> {
        let Reverse(packet) = self.packets.peek()?;
        Some(packet.arrives_at)
    }
}

impl Network {
    pub(crate) fn new(seed: u64, conditions: LinkConditions) -> Arc<Self> {
        Arc::new(Self(Mutex::new(State {
            rng: fastrand::Rng::with_seed(seed),
            sockets: BTreeMap::new(),
            groups: BTreeMap::new(),
            cuts: BTreeSet::new(),
            latencies: BTreeMap::new(),
            far_jitter: Duration::ZERO,
            bottlenecks: Vec::new(),
            #[cfg(test)]
            names: BTreeMap::new(),
            #[cfg(test)]
            trace: None,
            conditions,
            sent: 0,
            lost: 0,
        })))
    }

    pub(crate) fn socket(self: &Arc<Self>, address: SocketAddr) -> Arc<MemorySocket> {
        let inbox = Arc::default();
        lock(&self.0).sockets.insert(address, Arc::clone(&inbox));

        Arc::new(MemorySocket {
            network: Arc::clone(self),
            address,
            inbox,
            timer: Mutex::default(),
        })
    }

    pub(crate) fn set_group(&self, address: SocketAddr, group: u8) {
        lock(&self.0).groups.insert(address, group);
    }

    #[cfg(feature = "testing")]
    pub(crate) fn cut(&self, from: SocketAddr, to: SocketAddr) {
        lock(&self.0).cuts.insert((from, to));
    }

    #[cfg(feature = "testing")]
    pub(crate) fn remove_cuts(&self) {
        lock(&self.0).cuts.clear();
    }

    pub(crate) fn set_loss(&self, loss: f64) {
        lock(&self.0).conditions.loss = loss;
    }

    pub(crate) fn set_latencies(&self, latencies: BTreeMap<(SocketAddr, SocketAddr), Duration>) {
        lock(&self.0).latencies = latencies;
    }

    pub(crate) fn set_bottleneck(&self, bottleneck: Bottleneck) {
        lock(&self.0).bottlenecks = vec![bottleneck];
    }

    /// Adds a bottleneck behind the others.
    #[cfg(test)]
    pub(crate) fn add_bottleneck(&self, bottleneck: Bottleneck) {
        lock(&self.0).bottlenecks.push(bottleneck);
    }

    #[cfg(test)]
    pub(crate) fn set_far_jitter(&self, jitter: Duration) {
        lock(&self.0).far_jitter = jitter;
    }

    /// The bytes that the first bottleneck has carried into a zone.
    #[cfg(test)]
    pub(crate) fn bytes_into(&self, zone: usize) -> usize {
        lock(&self.0)
            .bottlenecks
            .first()
            .map_or(0, |bottleneck| bottleneck.bytes_into(zone))
    }

    /// Sets the addresses to which a seed's DNS name resolves on this network.
    #[cfg(test)]
    pub(crate) fn set_name(&self, seed: &str, answer: NameAnswer) {
        lock(&self.0).names.insert(seed.into(), answer);
    }

    #[cfg(test)]
    pub(crate) fn resolve(&self, seed: &str) -> Option<NameAnswer> {
        lock(&self.0).names.get(seed).cloned()
    }

    #[cfg(test)]
    pub(crate) fn lost(&self) -> u64 {
        lock(&self.0).lost
    }

    #[cfg(test)]
    pub(crate) fn begin_trace(&self) {
        lock(&self.0).trace = Some((clock::monotonic(), Vec::new()));
    }

    #[cfg(test)]
    pub(crate) fn take_trace(&self) -> Vec<TracedPacket> {
        let trace = lock(&self.0).trace.take();
        trace.map_or_default(|(_, packets)| packets)
    }

    /// Disconnects the socket bound at `address` in both directions.
    pub(crate) fn unplug(&self, address: SocketAddr) {
        lock(&self.0).sockets.remove(&address);
    }

    fn transmit(&self, socket: &MemorySocket, to: SocketAddr, bytes: &[u8]) {
        let mut state = lock(&self.0);
        let state = &mut *state;
        let from = socket.address;

        let bound_inbox = state.sockets.get(&from);
        let is_bound = bound_inbox.is_some_and(|inbox| Arc::ptr_eq(inbox, &socket.inbox));
        if !is_bound {
            return; // unplugged or replaced
        }

        state.sent += 1;
        #[cfg(test)]
        if let Some((began_at, packets)) = &mut state.trace {
            packets.push((began_at.elapsed(), from, to, bytes.len()));
        }

        let conditions = &state.conditions;
        let group = |address| state.groups.get(&address).copied().unwrap_or(0);
        let ip_packet_len = bytes.len() + HEADERS_LEN;
        let is_partitioned = group(from) != group(to);
        let is_cut = state.cuts.contains(&(from, to));
        let is_blocked = is_partitioned || is_cut || ip_packet_len > conditions.mtu;
        let is_lost = is_blocked || state.rng.f64() < conditions.loss;
        if is_lost {
            state.lost += 1;
            return;
        }

        let mut leaves_at = clock::monotonic();
        for bottleneck in &mut state.bottlenecks {
            let Some(passed_at) = bottleneck.enqueue(from, to, ip_packet_len, leaves_at) else {
                state.lost += 1;
                return;
            };
            leaves_at = passed_at;
        }

        let is_duplicated = state.rng.f64() < conditions.duplication;
        let copies = if is_duplicated { COPIES_MAX } else { 1 };
        let Some(inbox) = state.sockets.get(&to) else {
            return;
        };

        let (latency, jitter) = match state.latencies.get(&(from, to)) {
            Some(latency) => (*latency, conditions.jitter + state.far_jitter),
            None => (conditions.latency, conditions.jitter),
        };
        for copy in 0..copies {
            let extra_delay = jitter.mul_f64(state.rng.f64());
            let packet = Packet {
                arrives_at: leaves_at + latency + extra_delay,
                sequence: state.sent * COPIES_MAX + copy,
                from,
                payload: bytes.to_vec(),
            };

            let mut inbox = lock(inbox);
            inbox.packets.push(Reverse(packet));
            if let Some(waker) = inbox.waker.take() {
                waker.wake();
            }
        }
    }
}

pub(crate) struct MemorySocket {
    network: Arc<Network>,
    address: SocketAddr,
    inbox: Arc<Mutex<Inbox>>,
    timer: Mutex<Option<Pin<Box<Sleep>>>>,
}

impl fmt::Debug for MemorySocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MemorySocket({})", self.address)
    }
}

#[derive(Debug)]
struct AlwaysReady;

impl UdpPoller for AlwaysReady {
    fn poll_writable(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl AsyncUdpSocket for MemorySocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysReady)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let packet_len = transmit.segment_size.unwrap_or(transmit.contents.len());
        let chunk_len = packet_len.max(1); // `chunks` panics on a length of 0

        for packet in transmit.contents.chunks(chunk_len) {
            self.network.transmit(self, transmit.destination, packet);
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut inbox = lock(&self.inbox);
        let now = clock::monotonic();
        let mut count = 0;

        while count < bufs.len().min(meta.len()) {
            let has_arrived = inbox
                .next_arrival()
                .is_some_and(|arrives_at| arrives_at <= now);
            if !has_arrived {
                break;
            }

            let Some(Reverse(Packet { from, payload, .. })) = inbox.packets.pop() else {
                break;
            };

            bufs[count][..payload.len()].copy_from_slice(&payload);
            meta[count] = RecvMeta {
                addr: from,
                len: payload.len(),
                stride: payload.len(),
                ecn: None,
                dst_ip: None,
            };
            count += 1;
        }

        if count > 0 {
            return Poll::Ready(Ok(count));
        }

        // Wake up for a new packet, or when the next queued one arrives.
        inbox.waker = Some(cx.waker().clone());

        let mut timer = lock(&self.timer);
        let next_arrival = inbox.next_arrival();
        *timer = next_arrival.map(|arrives_at| Box::pin(tokio::time::sleep_until(arrives_at)));
        if let Some(timer) = timer.as_mut() {
            let has_fired = timer.as_mut().poll(cx).is_ready();
            if has_fired {
                cx.waker().wake_by_ref();
            }
        }

        Poll::Pending
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    fn may_fragment(&self) -> bool {
        false
    }
}
