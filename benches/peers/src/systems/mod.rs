//! The systems that are compared, behind one small trait. Here: which there are, how a node of one
//! is asked for, and what it tells. No rule of any of them.

mod agent;
mod bare_quinn;
mod catalogue;
mod chitchat;
mod etcd;
mod foca;
mod iroh;
mod memberlist;
mod nats;
mod nats_kv;
mod phalanx;
mod redis;
mod serf;
mod server;
pub mod store;

use std::{
    collections::HashMap,
    net::{Ipv4Addr, SocketAddr},
    ops::Range,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
        mpsc::Sender,
    },
    time::Instant,
};

pub use self::catalogue::{Product, System};
use crate::{Failure, zones};

/// The length of a key, in bytes.
const KEY_LEN: usize = 16;
/// The key of a server's confirmed writes, which is no update's.
const CONFIRMED_KEY: &str = "confirmed";

/// A node that is to be started.
#[derive(Clone, Debug)]
pub struct Setup {
    pub system: System,
    pub number: usize,
    /// How many the cluster will have.
    pub nodes: usize,
    /// Node 0 has this port, and so on.
    pub port: u16,
    /// Where `prepare` has put what nodes prove themselves with.
    pub home: PathBuf,
    /// Nothing is to be sent but what compares state; that once a second, where it has a setting.
    pub quiet: bool,
    pub reporting: Reporting,
    /// The nodes are dealt out to the zones in turn.
    pub has_zones: bool,
}

/// The detail in which a node reports the updates that it receives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reporting {
    /// The program reads the state when it wants to, and is not called.
    Off,
    /// How many came.
    Counts,
    /// Each, with the time.
    Each,
}

impl Setup {
    pub fn name(&self) -> String {
        name(self.number)
    }

    pub fn address(&self) -> SocketAddr {
        self.address_of(self.number)
    }

    pub fn address_of(&self, number: usize) -> SocketAddr {
        let host = if self.has_zones {
            zones::host(number % zones::COUNT)
        } else {
            Ipv4Addr::LOCALHOST
        };
        (
            host,
            self.port + u16::try_from(number).expect("a thousand nodes at most"),
        )
            .into()
    }

    pub fn zone(&self) -> Option<String> {
        self.has_zones
            .then(|| format!("z{}", self.number % zones::COUNT))
    }

    /// Whom it joins: the first node, unless it is that one.
    pub fn seed(&self) -> Option<SocketAddr> {
        (self.number > 0).then(|| self.address_of(0))
    }
}

pub fn name(number: usize) -> String {
    format!("n{number:03}")
}

fn number_of(name: &str) -> Option<usize> {
    name.strip_prefix('n')?.parse().ok()
}

/// A node of any system.
pub trait Node: Send + Sync {
    /// How many members it believes alive, itself included.
    fn sees(&self) -> usize;

    /// Writes updates, and has them spread. Returns once it may write more.
    fn write(&self, updates: Range<u64>);

    /// Has these in its state, changed so many times; whoever compares state with it is to find
    /// them.
    fn load(&self, _updates: Range<u64>, _changed: u64) {
        unreachable!("only nodes of this process that keep state are loaded");
    }

    /// How many updates it holds, whoever wrote them.
    fn holds(&self) -> usize {
        0
    }

    /// Writes a key, and returns the number of nodes that have confirmed it.
    fn confirm(&self) -> Result<usize, Failure> {
        Err("this system confirms no write".into())
    }

    /// Reads a key, as the path of a request would.
    fn has(&self, _key: &str) -> bool {
        false
    }

    /// The process that is this node and nothing else.
    fn process(&self) -> Option<u32> {
        None
    }
}

/// An event at a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum News {
    /// It has received this update.
    Update(u64),
    /// It believes this node dead.
    Death(usize),
}

pub struct Observation {
    pub by: usize,
    pub news: News,
    pub at: Instant,
}

/// Counts a node's updates, and passes its observations to the benchmark.
#[derive(Clone)]
pub struct Observer {
    by: usize,
    reporting: Reporting,
    received: Arc<AtomicU64>,
    /// The program's map, for a system that keeps none.
    entries: Arc<Mutex<HashMap<String, String>>>,
    observations: Sender<Observation>,
}

impl Observer {
    pub fn new(setup: &Setup, observations: Sender<Observation>) -> Self {
        Self {
            by: setup.number,
            reporting: setup.reporting,
            received: Arc::default(),
            entries: Arc::default(),
            observations,
        }
    }

    pub fn update(&self, key: &str) {
        if self.reporting == Reporting::Off {
            return;
        }
        if let Ok(update) = u64::from_str_radix(key, 16) {
            self.received.fetch_add(1, Relaxed);
            if self.reporting == Reporting::Each {
                self.report(News::Update(update), Instant::now());
            }
        }
    }

    /// Puts an update into the program's map, and notes it.
    pub fn store(&self, key: &str, value: String) {
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        // A watch that has lagged repeats all records, which must not count twice.
        if entries.get(key) != Some(&value) {
            entries.insert(key.into(), value);
            self.update(key);
        }
    }

    /// Stores the update in a message: a key, and then its value. A line of a server's own protocol
    /// is skipped.
    pub fn message(&self, message: &[u8]) {
        if let Ok(text) = str::from_utf8(message)
            && let Some((key, value)) = text.split_at_checked(KEY_LEN)
            && key.bytes().all(|byte| byte.is_ascii_hexdigit())
        {
            self.store(key, value.into());
        }
    }

    pub fn death(&self, name: &str) {
        if let Some(number) = number_of(name) {
            self.report(News::Death(number), Instant::now());
        }
    }

    pub fn report(&self, news: News, at: Instant) {
        let _ = self.observations.send(Observation {
            by: self.by,
            news,
            at,
        }); // nobody listens any more: the case is over
    }

    pub fn received(&self) -> u64 {
        self.received.load(Relaxed)
    }
}

pub fn majority(nodes: usize) -> usize {
    nodes / 2 + 1
}

pub fn key(update: u64) -> String {
    format!("{update:0KEY_LEN$x}")
}

/// An update for a system that has messages and no keys.
fn message(update: u64) -> String {
    key(update) + &value(update, 0)
}

/// A value of 32 bytes that compresses no better than letters at random do.
pub fn value(update: u64, changed: u64) -> String {
    const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let mut state = update ^ (changed << 48);
    let mut word = 0;
    let letter = |place: usize| {
        if place.is_multiple_of(10) {
            // SplitMix64: ten letters of six bits from each number.
            state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
            word = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            word ^= word >> 31;
        }
        word >>= 6;
        char::from(LETTERS[(word & 63) as usize])
    };
    (0..32).map(letter).collect()
}

/// Makes what the nodes of a cluster prove themselves with.
pub fn prepare(system: System, home: &Path, nodes: usize) -> Result<(), Failure> {
    match system.product {
        Product::Phalanx
        | Product::PhalanxWatch
        | Product::PhalanxProvider
        | Product::PhalanxAgent => phalanx::prepare(home, nodes),
        Product::BareQuinn => bare_quinn::prepare(home),
        Product::Nats | Product::NatsKv | Product::Redis | Product::Etcd => nats::prepare(home),
        Product::MemberlistQuic => memberlist::certificates::prepare(home, nodes),
        _ => Ok(()),
    }
}

/// Starts a node. A library's runs on the present runtime.
pub async fn start(setup: Setup, observer: Observer) -> Result<Box<dyn Node>, Failure> {
    match setup.system.product {
        Product::Phalanx | Product::PhalanxWatch | Product::PhalanxProvider => {
            phalanx::start(&setup, observer).await
        }
        Product::PhalanxAgent => agent::start(&setup, observer).await,
        Product::BareQuinn => bare_quinn::start(&setup, observer),
        Product::Iroh => iroh::start(&setup, observer).await,
        Product::Nats => nats::start(&setup, observer).await,
        Product::NatsKv => nats_kv::start(&setup, observer).await,
        Product::Etcd => etcd::start(&setup, observer),
        Product::Redis => Err("Redis does only the work `store`".into()),
        Product::Chitchat => chitchat::start(&setup, observer).await,
        Product::Memberlist => memberlist::start_over_tcp(&setup, observer).await,
        Product::MemberlistQuic => memberlist::start_over_quic(&setup, observer).await,
        Product::Serf => serf::start(&setup, observer).await,
        Product::Foca => foca::start(&setup, observer).await,
    }
}

/// Whether the program that a system needs is there.
pub fn is_installed(system: System) -> bool {
    match system.product {
        Product::PhalanxAgent => agent::program().is_some(),
        Product::Nats | Product::NatsKv => nats::version().is_some(),
        Product::Etcd => etcd::version().is_some(),
        Product::Redis => redis::version().is_some(),
        Product::Serf => serf::version().is_some(),
        _ => true,
    }
}

/// The names and versions of the installed peers that are programs.
pub fn program_versions() -> impl Iterator<Item = String> {
    let versions = [
        ("serf", serf::version()),
        ("nats-server", nats::version()),
        ("etcd", etcd::version()),
        ("redis-server", redis::version()),
    ];
    versions
        .into_iter()
        .filter_map(|(name, version)| Some(format!("`{name}` {}", version?)))
}
