//! Floods one node of a writing cluster with handshakes: with a valid certificate from one address
//! and from many, and from addresses that never answer. Measures CPU, memory, false deaths, update
//! latency and the time to join.

#![expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "figures are round numbers"
)]
#![expect(clippy::unwrap_used, reason = "it may fail")]

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    process::{Command, Stdio},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use phalanx::{ClusterEvent, EventData, EventKind};
use tokio::runtime::Runtime;

use crate::{
    Fallible, flood,
    mint::{self, Mint},
    processes::{Fleet, Role, Writes, wall_us},
};

/// Handshakes that are tried in a second.
const RATE: u64 = 2_000;
/// Source addresses of the distributed flood.
const PLACES: u8 = 250;
/// The number of QUIC Initial packets, and of their source addresses.
const INITIALS: usize = 100_000;
const SOURCES: u16 = 10_000;
/// A light load, which leaves CPU for the floods and does not grow the store.
const WRITES: Writes = Writes {
    every: Duration::from_millis(100),
    keys: 100,
};
/// The flooded node, which is also the newcomers' seed.
const ATTACKED: &str = "n00";

pub(crate) fn run(nodes: u64, seconds: u64) -> Fallible<()> {
    if nodes < 2 || seconds < 4 {
        return Err("there must be two nodes at least, and four seconds for each flood".into());
    }
    attack(nodes, Duration::from_secs(seconds))
}

// ---- a node

/// A node's status line. Counters are cumulative; latencies cover the current phase.
#[derive(Clone, Copy, Debug, Default)]
struct Told {
    /// The number in the last order.
    phase: u64,
    alive: u64,
    suspicions: u64,
    deaths: u64,
    seen: u64,
    retried: u64,
    ignored: u64,
    median_us: u64,
    longest_us: u64,
}

pub(crate) fn node(role: &Role) -> Fallible<()> {
    let doubts = [(); 2].map(|()| Arc::new(AtomicU64::new(0)));
    let times = Arc::new(Mutex::new(Vec::<u64>::new()));
    let ([suspicions, deaths], heard, me) =
        (doubts.clone(), Arc::clone(&times), role.name().to_owned());
    let hear = move |event: &ClusterEvent| match (event.kind, &event.data) {
        (EventKind::NodeSuspect, _) => _ = suspicions.fetch_add(1, SeqCst),
        (EventKind::NodeDead, _) => _ = deaths.fetch_add(1, SeqCst),
        (EventKind::StateChanged, EventData::State { record, .. })
            if record.source_node.as_str() != me =>
        {
            let written: u64 = record.value.decode().unwrap();
            heard
                .lock()
                .unwrap()
                .push(wall_us().saturating_sub(written));
        }
        _ => {}
    };
    let mut phase = 0;
    role.serve(role.config(), WRITES, hear, move |cluster, order, _| {
        let mut times = times.lock().unwrap();
        let ordered = order.parse().unwrap_or(0);
        if std::mem::replace(&mut phase, ordered) != ordered {
            times.clear();
        }
        times.sort_unstable();
        let median_us = times.get(times.len() / 2).copied().unwrap_or(0);
        let longest_us = times.last().copied().unwrap_or(0);

        let net = cluster.stats().net;
        let [suspicions, deaths] = doubts.each_ref().map(|doubts| doubts.load(SeqCst));
        let handshakes = [
            net.handshakes_seen,
            net.handshakes_retried,
            net.handshakes_ignored,
        ];
        let alive = cluster.cluster_size() as u64;
        Ok([
            &[phase, alive, suspicions, deaths][..],
            &handshakes,
            &[median_us, longest_us],
        ]
        .concat())
    })
}

fn told(fleet: &Fleet, name: &str) -> Told {
    match fleet.told(name)[..] {
        [
            phase,
            alive,
            suspicions,
            deaths,
            seen,
            retried,
            ignored,
            median_us,
            longest_us,
        ] => Told {
            phase,
            alive,
            suspicions,
            deaths,
            seen,
            retried,
            ignored,
            median_us,
            longest_us,
        },
        _ => Told::default(),
    }
}

// ---- resource usage, from /proc

/// Processor time, in hundredths of a second.
fn ticks(pid: u32) -> Fallible<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let fields: Vec<_> = stat
        .rsplit_once(')')
        .ok_or("it has a name")?
        .1
        .split_whitespace()
        .collect();
    Ok(fields[11].parse::<u64>()? + fields[12].parse::<u64>()?)
}

/// A memory figure in MB: `VmRSS` is the current size, `VmHWM` the peak since `forget_peak`.
fn memory(pid: u32, line: &str) -> Fallible<f64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let found = status
        .lines()
        .find_map(|text| text.strip_prefix(line)?.strip_prefix(':'));
    let kb: f64 = found
        .ok_or("there is no such line")?
        .trim()
        .trim_end_matches(" kB")
        .parse()?;
    Ok(kb / 1_024.0)
}

/// Packets for a port that did not fit into its socket's buffer.
fn dropped(port: u16) -> Fallible<u64> {
    let table = fs::read_to_string("/proc/net/udp")?;
    let port = format!(":{port:04X}");
    let line = table.lines().find(|line| {
        line.split_whitespace()
            .nth(1)
            .is_some_and(|local| local.ends_with(&port))
    });
    Ok(line
        .and_then(|line| line.split_whitespace().last())
        .ok_or("nobody serves there")?
        .parse()?)
}

/// The machine's busy and total CPU time.
fn busy() -> Fallible<(f64, f64)> {
    let stat = fs::read_to_string("/proc/stat")?;
    let line = stat.lines().next().ok_or("it is empty")?;
    let times: Vec<f64> = line
        .split_whitespace()
        .skip(1)
        .take(8)
        .filter_map(|time| time.parse().ok())
        .collect();
    let all = times.iter().sum::<f64>();
    Ok((all - times[3] - times[4], all))
}

/// Pins a process to these CPUs, and returns whether that worked.
fn pin(pid: u32, cores: &str) -> bool {
    let mut taskset = Command::new("taskset");
    taskset.args([
        "--all-tasks",
        "--cpu-list",
        "--pid",
        cores,
        &pid.to_string(),
    ]);
    taskset
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .is_ok_and(|status| status.success())
}

fn forget_peak(pid: u32) -> Fallible<()> {
    Ok(fs::write(format!("/proc/{pid}/clear_refs"), "5")?)
}

// ---- floods

/// Handshakes attempted and completed.
type Tries = (u64, u64);

/// Starts handshakes with a valid certificate from each endpoint in turn, and sends no hello.
async fn shake(
    places: Vec<quinn::Endpoint>,
    config: quinn::ClientConfig,
    door: SocketAddr,
    time: Duration,
) -> Tries {
    let (done, begun) = (Arc::new(AtomicU64::new(0)), Instant::now());
    let mut tried = 0;
    while begun.elapsed() < time {
        let due = (begun.elapsed().as_secs_f64() * RATE as f64) as u64;
        for number in tried..due {
            let place = &places[number as usize % places.len()];
            let connecting = place
                .connect_with(config.clone(), door, "phalanx.cluster")
                .unwrap();
            let done = Arc::clone(&done);
            tokio::spawn(async move {
                let patience = Duration::from_millis(500);
                if let Ok(Ok(connection)) = tokio::time::timeout(patience, connecting).await {
                    done.fetch_add(1, SeqCst);
                    connection.close(0_u32.into(), b"");
                }
            });
        }
        tried = tried.max(due);
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    (tried, done.load(SeqCst))
}

/// Sends Initial packets, a few from each address.
async fn spoof(packets: Vec<Vec<u8>>, door: SocketAddr, time: Duration) -> Tries {
    let (begun, mut sent) = (Instant::now(), 0);
    for (number, few) in (0..SOURCES).zip(packets.chunks(packets.len().div_ceil(SOURCES.into()))) {
        let from = flood::socket(number);
        sent += few
            .iter()
            .filter(|packet| from.send_to(packet, door).is_ok())
            .count() as u64;
        let due = time * u32::from(number) / u32::from(SOURCES);
        tokio::time::sleep(due.saturating_sub(begun.elapsed())).await;
    }
    (sent, 0)
}

/// Builds the packets in advance, because that costs more than sending them.
fn initials(config: &quinn::ClientConfig) -> Vec<Vec<u8>> {
    let nowhere = (Ipv4Addr::LOCALHOST, 1).into();
    let make = || {
        let packets = std::iter::repeat_with(|| flood::initials(config, nowhere)).flatten();
        packets.take(INITIALS / 2).collect::<Vec<_>>()
    };
    std::thread::scope(|scope| {
        let half = scope.spawn(make);
        [make(), half.join().unwrap()].concat()
    })
}

// ---- measurement

/// A snapshot of all measurements. The flooded node is the first.
struct Moment {
    at: Instant,
    nodes: Vec<Told>,
    ticks: Vec<u64>,
    memory: f64,
    peak: f64,
    dropped: u64,
    busy: (f64, f64),
}

impl Moment {
    fn sum(&self, of: fn(&Told) -> u64) -> u64 {
        self.nodes.iter().map(of).sum()
    }

    /// Prints the changes since `before`.
    fn tell(&self, before: &Self, what: &str, (tried, done): Tries) {
        let took = self.at - before.at;
        let worked = (self.busy.0 - before.busy.0) / (self.busy.1 - before.busy.1) * 100.0;
        println!("{what}, {took:.0?}, the machine at {worked:.0} %:");
        if tried > 0 {
            let [seen, retried, ignored]: [fn(&Told) -> u64; 3] =
                [|told| told.seen, |told| told.retried, |told| told.ignored];
            let grown = |of: fn(&Told) -> u64| of(&self.nodes[0]) - of(&before.nodes[0]);
            let (seen, retried, ignored) = (grown(seen), grown(retried), grown(ignored));
            println!(
                "  {tried} tried, {done} came to their end; the node saw {seen}, ignored {ignored} and had"
            );
            println!(
                "  {retried} prove their address; {} packets did not fit its buffer",
                self.dropped - before.dropped
            );
        }
        let grown = |of: fn(&Told) -> u64| self.sum(of) - before.sum(of);
        let (suspicions, deaths) = (grown(|told| told.suspicions), grown(|told| told.deaths));
        println!("  {suspicions} suspicions and {deaths} deaths among all");
        self.tell_costs(before);
    }

    fn tell_costs(&self, before: &Self) {
        let seconds = (self.at - before.at).as_secs_f64();
        let shares = self
            .ticks
            .iter()
            .zip(&before.ticks)
            .map(|(now, then)| (now - then) as f64 / seconds);
        let shares: Vec<_> = shares.collect();
        let (mean, most) = (
            shares[1..].iter().sum::<f64>() / (shares.len() - 1) as f64,
            shares[1..].iter().copied().fold(0.0, f64::max),
        );
        println!(
            "  of a core: the node {:.0} %, the others {mean:.0} %, {most:.0} % at most",
            shares[0]
        );
        let (now, peak) = (self.memory, self.peak);
        println!(
            "  its memory: {:.1} MB before, {peak:.1} at the peak, {now:.1} after",
            before.memory
        );
        let slowest = |of: fn(&Told) -> u64| self.nodes[1..].iter().map(of).max().unwrap_or(0);
        let ms = |us: u64| us as f64 / 1_000.0;
        let first = &self.nodes[0];
        println!(
            "  an update reaches it within {:.1} ms, all within {:.0} ms; the slowest other {:.1} and {:.0} ms",
            ms(first.median_us),
            ms(first.longest_us),
            ms(slowest(|told| told.median_us)),
            ms(slowest(|told| told.longest_us)),
        );
    }
}

struct Watch {
    fleet: Fleet,
    runtime: Runtime,
    mint: Mint,
    names: Vec<String>,
    door: SocketAddr,
    /// The processors that the nodes have.
    cores: String,
    phase: u64,
}

impl Watch {
    fn start(nodes: u64) -> Fallible<Self> {
        let (mint, mut fleet) = (Mint::new("bench"), Fleet::new()?);
        let names: Vec<_> = (0..nodes).map(|number| format!("n{number:02}")).collect();
        let mut seed = "-".to_owned();
        for name in &names {
            let address = fleet.start(&mint.identity(&spiffe(name)), name, &seed)?;
            seed = if name == ATTACKED { address } else { seed };
        }
        let took = fleet.until("all see all", |fleet| {
            names.iter().all(|name| told(fleet, name).alive == nodes)
        })?;
        println!(
            "{nodes} processes see one another after {took:.1?}; each writes ten records a second"
        );
        let last = std::thread::available_parallelism()?.get() - 1;
        let cores = format!("0-{}", last.max(1) - 1);
        // As if the attacker had a machine of its own.
        let apart = last > 0
            && names.iter().all(|name| pin(fleet.pid(name), &cores))
            && pin(std::process::id(), &last.to_string());
        let whose = if apart {
            "the attacker has one, the nodes the rest"
        } else {
            "the attacker shares them"
        };
        println!("{} processors: {whose}", last + 1);
        let runtime = Runtime::new()?;
        Ok(Self {
            fleet,
            runtime,
            mint,
            names,
            door: seed.parse()?,
            cores,
            phase: 0,
        })
    }

    fn pause(&self, time: Duration) {
        self.runtime
            .block_on(async { tokio::time::sleep(time).await });
    }

    fn moment(&self) -> Fallible<Moment> {
        let attacked = self.fleet.pid(ATTACKED);
        Ok(Moment {
            at: Instant::now(),
            nodes: self
                .names
                .iter()
                .map(|name| told(&self.fleet, name))
                .collect(),
            ticks: self
                .names
                .iter()
                .map(|name| ticks(self.fleet.pid(name)))
                .collect::<Fallible<_>>()?,
            memory: memory(attacked, "VmRSS")?,
            peak: memory(attacked, "VmHWM")?,
            dropped: dropped(self.door.port())?,
            busy: busy()?,
        })
    }

    /// Measures one phase, in which `flood` runs and a newcomer joins.
    fn measure(
        &mut self,
        what: &str,
        time: Duration,
        flood: impl Future<Output = Tries> + Send + 'static,
    ) -> Fallible<()> {
        self.phase += 1;
        let (phase, newcomer) = (self.phase, format!("late-{}", self.phase));
        self.fleet.order(&phase.to_string())?;
        self.fleet.until("all have heard", |fleet| {
            self.names
                .iter()
                .all(|name| told(fleet, name).phase == phase)
        })?;
        forget_peak(self.fleet.pid(ATTACKED))?;
        let before = self.moment()?;
        let flooding = self.runtime.spawn(flood);
        self.pause(time / 4);
        let joined = self.join(&newcomer)?;
        let tries = self.runtime.block_on(flooding)?;
        self.pause(time.saturating_sub(before.at.elapsed()));
        let after = self.moment()?;
        after.tell(&before, what, tries);
        println!("  a newcomer that asks it is in, and sees all, after {joined:.0?}");
        self.fleet.dismiss(&newcomer)?;
        if after.sum(|told| told.deaths) > 0 {
            return Err("somebody was taken for dead".into());
        }
        Ok(())
    }

    /// How long one more process takes from its start until it sees all.
    fn join(&mut self, name: &str) -> Fallible<Duration> {
        let begun = Instant::now();
        self.fleet.start(
            &self.mint.identity(&spiffe(name)),
            name,
            &self.door.to_string(),
        )?;
        pin(self.fleet.pid(name), &self.cores);
        let all = self.names.len() as u64 + 1;
        self.fleet.until("a newcomer sees all", |fleet| {
            told(fleet, name).alive == all
        })?;
        Ok(begun.elapsed())
    }
}

fn spiffe(name: &str) -> String {
    format!("spiffe://test/node/{name}")
}

fn attack(nodes: u64, time: Duration) -> Fallible<()> {
    let mut watch = Watch::start(nodes)?;
    let shown = watch.mint.certificate(&spiffe("mallory"), |_| {});
    let tls = mint::client(Some(&shown), &["phalanx/1"]);
    let tls = quinn::crypto::rustls::QuicClientConfig::try_from(tls)?;
    let config = quinn::ClientConfig::new(Arc::new(tls));
    let packets = initials(&config);
    let door = watch.door;
    let place = |number: u8| quinn::Endpoint::client((Ipv4Addr::new(127, 8, 0, number), 0).into());
    let places = watch
        .runtime
        .block_on(async { (1..=PLACES).map(place).collect::<Result<Vec<_>, _>>() })?;
    let calm = || async { (0, 0) };
    watch.measure("calm", time / 2, calm())?;
    let one = vec![places[0].clone()];
    watch.measure(
        "handshakes with one good certificate, from one address",
        time,
        shake(one, config.clone(), door, time),
    )?;
    watch.measure("calm again", time / 2, calm())?;
    let what = format!("the same from {PLACES} addresses");
    watch.measure(&what, time, shake(places, config, door, time))?;
    watch.measure("calm again", time / 2, calm())?;
    let what = format!("{INITIALS} first packets from {SOURCES} addresses that nobody serves");
    watch.measure(&what, time, spoof(packets, door, time))?;
    watch.measure("calm again", time / 2, calm())?;
    Ok(())
}
