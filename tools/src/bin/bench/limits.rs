//! Measures `Limits` on eight nodes over loopback: the cost of a check, memory and traffic of cold
//! keys, and how closely a limit is used and kept through faults.

use std::{
    hint::black_box,
    net::{Ipv4Addr, SocketAddr},
    num::NonZeroU32,
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use governor::{Quota, RateLimiter};
use phalanx::{
    Cluster, NodeId,
    certs::Authority,
    lb::{
        Counters,
        limits::{Limits, Rate},
    },
};
use tokio::{net::UdpSocket, runtime::Runtime};

use crate::{Fallible, config};

const NODES: usize = 8;
/// The rounds of a comparison, of which the fastest counts.
const ROUNDS: usize = 15;
const LIMIT: u64 = 1_000;
const RATE: Rate = Rate::per_second(LIMIT).burst(100);
/// Requests a second, of which nine in ten go to one node.
const DEMAND: f64 = 2_000.0;

/// Runs both parts, or `only` one of them: `checks` or `faults`.
pub(crate) fn run(only: Option<&str>) -> Fallible<()> {
    let mut fleet = Fleet::start()?;
    if only != Some("faults") {
        checks(&fleet)?;
    }
    if only != Some("checks") {
        faults(&mut fleet)?;
    }
    if only != Some("faults") {
        let counters = Counters::attach(&fleet.nodes[0].cluster)?;
        time("Counters add + sum, 10000 keys", 10_000, |key| {
            black_box((
                counters.add(key, 1, Duration::from_secs(10)).is_ok(),
                counters.sum(key),
            ));
        });
    }
    Ok(())
}

fn checks(fleet: &Fleet) -> Fallible<()> {
    let limits = &fleet.nodes[0].limits;
    // The bucket neither runs low nor fills up, so each key stays cold and stored.
    let cold = Rate::per_hour(1).burst(1 << 30);
    let denying = Rate::per_hour(1);
    for keys in [1, 10_000] {
        compare(limits, "cold", keys, cold)?;
        compare(limits, "denied", keys, denying)?;
    }
    let before = (resident()?, limits.stats());
    (0..1_000_000).for_each(|number| _ = limits.check(key(number), cold));
    let (bytes, after) = (resident()?.saturating_sub(before.0), limits.stats());
    let (keys, messages) = (
        after.cold_keys - before.1.cold_keys,
        after.messages - before.1.messages,
    );
    println!(
        "{keys} more cold keys: {} bytes each, {messages} messages",
        bytes / keys
    );
    compare(limits, "cold", 1_000_000, cold)
}

/// Times `check` and `governor`'s keyed limiter in turn, with the same keys.
fn compare(limits: &Limits, what: &str, keys: u32, rate: Rate) -> Fallible<()> {
    // Governor counts a burst in nanoseconds, of which 2^30 hours are too many.
    let burst =
        NonZeroU32::new(u32::try_from(rate.burst_size().min(1 << 21))?).ok_or("no burst")?;
    let quota = Quota::with_period(rate.period())
        .ok_or("no period")?
        .allow_burst(burst);
    let (yardstick, keys) = (
        RateLimiter::dashmap(quota),
        (0..keys).map(key).collect::<Vec<_>>(),
    );
    for key in &keys {
        _ = (limits.check(key, rate), yardstick.check_key(key));
    }
    let [mut ours, mut theirs] = [f64::MAX; 2];
    for _ in 0..ROUNDS {
        ours = ours.min(mean(&keys, |key| _ = black_box(limits.check(key, rate))));
        theirs = theirs.min(mean(&keys, |key| _ = black_box(yardstick.check_key(key))));
    }
    println!(
        "check, {} {what} keys: {ours:.0} ns, governor {theirs:.0} ns, ratio {:.2}",
        keys.len(),
        ours / theirs
    );
    Ok(())
}

/// The mean time of a call with a random key on one thread, in nanoseconds.
fn mean(keys: &[String], call: impl Fn(&String)) -> f64 {
    const CALLS: u32 = 100_000;
    let (mut rng, begun) = (fastrand::Rng::with_seed(fastrand::u64(..)), Instant::now());
    (0..CALLS).for_each(|_| call(&keys[rng.usize(..keys.len())]));
    begun.elapsed().as_secs_f64() * 1e9 / f64::from(CALLS)
}

/// Times single calls with random keys on two threads.
fn time(what: &str, keys: u32, call: impl Fn(&str) + Sync) {
    let run = |seed| {
        let mut rng = fastrand::Rng::with_seed(seed);
        let one = |_| {
            let (key, begun) = (key(rng.u32(..keys)), Instant::now());
            call(&key);
            begun.elapsed()
        };
        (0..500_000).map(one).collect::<Vec<_>>()
    };
    let mut times = std::thread::scope(|scope| {
        let other = scope.spawn(|| run(1));
        [run(2), other.join().expect("the call does not panic")].concat()
    });
    times.sort_unstable();
    println!(
        "{what}: median {:?}, p99 {:?}",
        times[times.len() / 2],
        times[times.len() * 99 / 100]
    );
}

fn key(number: u32) -> String {
    Ipv4Addr::from(0x0a00_0000 + number).to_string()
}

fn resident() -> Fallible<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let kilobytes = status
        .split_whitespace()
        .skip_while(|word| *word != "VmRSS:")
        .nth(1);
    Ok(kilobytes
        .ok_or("the system does not state the resident memory")?
        .parse::<u64>()?
        * 1_024)
}

fn faults(fleet: &mut Fleet) -> Fallible<()> {
    println!(
        "\n{RATE}, {DEMAND} requests a second. Excess: the most allowed above the rate in any interval."
    );
    println!("{:40}strict: used, excess    fair: used, excess", "");
    let mut load = Load::new();
    load.run(fleet, "90 % at one node", 0, 2_000);
    load.run(fleet, "at another, the first 100 ms", 7, 100);
    load.run(fleet, "  the next 100 ms", 7, 100);
    load.run(fleet, "  the next second", 7, 1_000);
    fleet.kill_last();
    load.run(fleet, "that node is killed, the first second", 1, 1_000);
    load.run(fleet, "  the next 8 s", 1, 8_000);
    fleet.add()?;
    load.run(fleet, "it restarts", 7, 3_000);
    fleet.add()?;
    load.run(fleet, "a ninth joins", 8, 3_000);
    fleet.cut.store(0b1111, Relaxed);
    load.run(fleet, "four nodes are cut off, the first 14 s", 0, 14_000);
    load.run(fleet, "  the next 2 s", 0, 2_000);
    fleet.cut.store(0, Relaxed);
    load.run(fleet, "the cut ends, the first 5 s", 0, 5_000);
    load.run(fleet, "  the next second", 0, 1_000);
    Ok(())
}

/// The requests that one limit allowed, against an ideal bucket.
struct Meter {
    rate: Rate,
    allowed: u64,
    excess: f64,
    peak: f64,
    at: Instant,
}

impl Meter {
    fn check(&mut self, limits: &Limits) {
        let before = Instant::now();
        if limits.check("client", self.rate).is_allowed() {
            self.excess =
                (self.excess - (before - self.at).as_secs_f64() * LIMIT as f64).max(0.0) + 1.0;
            self.allowed += 1;
            self.peak = self.peak.max(self.excess);
            self.at = before;
        }
    }
}

struct Load {
    meters: [Meter; 2],
    rng: fastrand::Rng,
}

impl Load {
    fn new() -> Self {
        let meter = |rate| Meter {
            rate,
            allowed: 0,
            excess: 0.0,
            peak: 0.0,
            at: Instant::now(),
        };
        Self {
            meters: [RATE.strict(), RATE].map(meter),
            rng: fastrand::Rng::with_seed(1),
        }
    }

    fn run(&mut self, fleet: &Fleet, what: &str, favourite: usize, ms: u64) {
        let (begun, nodes, mut sent) = (Instant::now(), fleet.nodes.len(), 0.0);
        while begun.elapsed() < Duration::from_millis(ms) {
            fleet
                .network
                .block_on(async { tokio::time::sleep(Duration::from_micros(500)).await });
            while sent < begun.elapsed().as_secs_f64() * DEMAND {
                let offset = if self.rng.u8(..10) > 0 {
                    0
                } else {
                    self.rng.usize(1..nodes)
                };
                let limits = &fleet.nodes[(favourite + offset) % nodes].limits;
                self.meters.iter_mut().for_each(|meter| meter.check(limits));
                sent += 1.0;
            }
        }
        let limit = begun.elapsed().as_secs_f64() * LIMIT as f64;
        let [strict, fair] = self.meters.each_mut().map(|meter| {
            let used = 100.0 * std::mem::take(&mut meter.allowed) as f64 / limit;
            format!("{used:10.0} % {:7.0}", std::mem::take(&mut meter.peak))
        });
        println!("{what:40}{strict}  {fair}");
    }
}

struct Node {
    _runtime: Runtime,
    limits: Limits,
    cluster: Cluster,
}

/// Nodes that reach one another through relays, which drop the packets that would cross the cut.
struct Fleet {
    nodes: Vec<Node>,
    authority: Authority,
    relays: Arc<[Relay]>,
    /// The nodes behind the cut, as bits.
    cut: Arc<AtomicU16>,
    network: Runtime,
}

/// The address that a node advertises, and the port on which it listens.
struct Relay {
    socket: UdpSocket,
    port: AtomicU16,
}

impl Fleet {
    fn start() -> Fallible<Self> {
        let (network, cut) = (runtime()?, Arc::<AtomicU16>::default());
        let bind = |_| network.block_on(UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)));
        let relays = (0..=NODES).map(bind).map(|socket| {
            Ok(Relay {
                socket: socket?,
                port: 0.into(),
            })
        });
        let relays = relays.collect::<Fallible<Arc<[_]>>>()?;
        for to in 0..=NODES {
            network.spawn(relay(Arc::clone(&relays), to, Arc::clone(&cut)));
        }
        let mut fleet = Self {
            nodes: Vec::new(),
            authority: Authority::generate("bench")?,
            relays,
            cut,
            network,
        };
        (0..NODES).try_for_each(|_| fleet.add())?;
        let (waiter, limit) = (runtime()?, Duration::from_secs(30));
        if !fleet
            .nodes
            .iter()
            .all(|node| waiter.block_on(node.limits.wait_ready(limit)))
        {
            return Err("the nodes did not agree on their shares".into());
        }
        Ok(fleet)
    }

    fn add(&mut self) -> Fallible<()> {
        let (number, runtime) = (self.nodes.len(), runtime()?);
        let port = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?
            .local_addr()?
            .port();
        self.relays[number].port.store(port, Relaxed);
        let mut config = config(
            self.authority
                .issue(&NodeId::new(format!("lb-{number}"))?)?,
            None,
        );
        config.bind_port = port;
        config.advertise_address = Some(self.relays[number].socket.local_addr()?.to_string());
        if number > 0 {
            config.seeds = vec![self.relays[0].socket.local_addr()?.to_string()];
        }
        let cluster = Cluster::new(config)?;
        let limits = Limits::attach(&cluster)?;
        runtime.block_on(cluster.start())?;
        runtime.block_on(cluster.wait_synced(Duration::from_secs(30)))?;
        self.nodes.push(Node {
            _runtime: runtime,
            limits,
            cluster,
        });
        Ok(())
    }

    fn kill_last(&mut self) {
        self.relays[self.nodes.len() - 1].port.store(0, Relaxed);
        self.nodes.pop();
    }
}

/// Passes packets on to a node, from the address that their sender advertises.
async fn relay(relays: Arc<[Relay]>, to: usize, cut: Arc<AtomicU16>) {
    let mut packet = vec![0; 65_536];
    while let Ok((len, sender)) = relays[to].socket.recv_from(&mut packet).await {
        let side = |node: usize| (cut.load(Relaxed) >> node) & 1;
        let from = relays
            .iter()
            .position(|relay| relay.port.load(Relaxed) == sender.port());
        let target = SocketAddr::from((Ipv4Addr::LOCALHOST, relays[to].port.load(Relaxed)));
        if let Some(from) = from.filter(|from| side(*from) == side(to) && target.port() > 0) {
            _ = relays[from].socket.send_to(&packet[..len], target).await;
        }
    }
}

fn runtime() -> std::io::Result<Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
}
