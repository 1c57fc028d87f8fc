//! The systems that are compared, behind one small trait. Here: which there are, how a node of one is asked for, and
//! what it tells. No rule of any of them.

mod chitchat;
mod foca;
mod memberlist;
mod phalanx;
mod serf;

use std::{
    net::{Ipv4Addr, SocketAddr},
    ops::Range,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
        mpsc::Sender,
    },
    time::{Duration, Instant},
};

use crate::{Failure, works::Work};

/// What can be bought in place of what.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Product {
    Phalanx,
    Chitchat,
    Memberlist,
    MemberlistQuic,
    Serf,
    Foca,
}

/// A product with its settings: its own for a local network, or as close to those of `phalanx` as it can be set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct System {
    pub product: Product,
    pub aligned: bool,
}

impl System {
    /// `phalanx` first. Its defaults are what the others are aligned to; an agent of Serf has no finer setting than a
    /// profile.
    pub const ALL: [Self; 10] = [
        Self { product: Product::Phalanx, aligned: true },
        Self { product: Product::Chitchat, aligned: false },
        Self { product: Product::Chitchat, aligned: true },
        Self { product: Product::Memberlist, aligned: false },
        Self { product: Product::Memberlist, aligned: true },
        Self { product: Product::MemberlistQuic, aligned: false },
        Self { product: Product::MemberlistQuic, aligned: true },
        Self { product: Product::Serf, aligned: false },
        Self { product: Product::Foca, aligned: false },
        Self { product: Product::Foca, aligned: true },
    ];

    pub fn is_ours(self) -> bool {
        self.product == Product::Phalanx
    }

    pub fn name(self) -> String {
        let product = match self.product {
            Product::Phalanx => return "phalanx".into(),
            Product::Chitchat => "chitchat",
            Product::Memberlist => "memberlist",
            Product::MemberlistQuic => "memberlist-quic",
            Product::Serf => "serf",
            Product::Foca => "foca",
        };
        format!("{product}{}", if self.aligned { "-aligned" } else { "" })
    }

    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|system| system.name() == name)
    }

    /// Who may take part, and what a listener on the network sees.
    pub fn security(self) -> &'static str {
        match self.product {
            Product::Phalanx | Product::MemberlistQuic => "a certificate each, TLS 1.3",
            Product::Memberlist | Product::Serf => "one shared key, AES",
            Product::Chitchat | Product::Foca => "anybody, in clear",
        }
    }

    /// Why it cannot do some work; `None` if it can.
    pub fn cannot(self, work: Work) -> Option<&'static str> {
        match (self.product, work) {
            (Product::Serf, Work::Join | Work::Repair) => {
                Some("`serf` keeps no state to hand over: events of at most 512 bytes, and tags")
            }
            (Product::Foca, Work::Join | Work::Repair) => {
                Some("`foca` keeps no state to hand over: it carries what the program gives it a few times")
            }
            _ => None,
        }
    }

    /// How often it tells what is new, where that waits for a tick.
    pub fn gossip_interval(self) -> Duration {
        match self.product {
            Product::Chitchat if !self.aligned => Duration::from_secs(1),
            _ => Duration::from_millis(200),
        }
    }
}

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
    pub listens: Listens,
}

/// How much of the updates that a node receives is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listens {
    /// The program reads the state when it wants to, and is not called.
    Not,
    /// How many came.
    Counts,
    /// Each, with the time.
    Tells,
}

impl Setup {
    pub fn name(&self) -> String {
        name(self.number)
    }

    pub fn address(&self) -> SocketAddr {
        let number = u16::try_from(self.number).expect("a thousand nodes at most");
        (Ipv4Addr::LOCALHOST, self.port + number).into()
    }

    /// Whom it joins: the first node, unless it is that one.
    pub fn seed(&self) -> Option<SocketAddr> {
        (self.number > 0).then(|| (Ipv4Addr::LOCALHOST, self.port).into())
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

    /// Writes updates, and has them told. Returns once it may write more.
    fn write(&self, updates: Range<u64>);

    /// Has these in its state, changed so many times; whoever compares state with it is to find them.
    fn load(&self, updates: Range<u64>, changed: u64);

    /// How many updates it holds, whoever wrote them.
    fn holds(&self) -> usize;

    /// The process that is this node and nothing else.
    fn process(&self) -> Option<u32> {
        None
    }
}

/// What a node tells of itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum News {
    /// It has received this update.
    Update(u64),
    /// It believes this node dead.
    Death(usize),
}

pub struct Told {
    pub by: usize,
    pub news: News,
    pub at: Instant,
}

/// Where a node tells it.
#[derive(Clone)]
pub struct Ear {
    by: usize,
    listens: Listens,
    heard: Arc<AtomicU64>,
    tells: Sender<Told>,
}

impl Ear {
    pub fn new(setup: &Setup, tells: Sender<Told>) -> Self {
        Self { by: setup.number, listens: setup.listens, heard: Arc::default(), tells }
    }

    pub fn update(&self, key: &str) {
        if self.listens == Listens::Not {
            return;
        }
        if let Ok(update) = u64::from_str_radix(key, 16) {
            self.heard.fetch_add(1, Relaxed);
            if self.listens == Listens::Tells {
                self.tell(News::Update(update), Instant::now());
            }
        }
    }

    pub fn death(&self, name: &str) {
        if let Some(number) = number_of(name) {
            self.tell(News::Death(number), Instant::now());
        }
    }

    pub fn tell(&self, news: News, at: Instant) {
        let _ = self.tells.send(Told { by: self.by, news, at }); // nobody listens any more: the case is over
    }

    pub fn heard(&self) -> u64 {
        self.heard.load(Relaxed)
    }
}

/// A key of 16 bytes.
pub fn key(update: u64) -> String {
    format!("{update:016x}")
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
        Product::Phalanx => phalanx::prepare(home, nodes),
        Product::MemberlistQuic => memberlist::certificates::prepare(home, nodes),
        _ => Ok(()),
    }
}

/// Starts a node. A library's runs on the present runtime.
pub async fn start(setup: Setup, ear: Ear) -> Result<Box<dyn Node>, Failure> {
    match setup.system.product {
        Product::Phalanx => phalanx::start(&setup, ear).await,
        Product::Chitchat => chitchat::start(&setup, ear).await,
        Product::Memberlist => memberlist::start_over_tcp(&setup, ear).await,
        Product::MemberlistQuic => memberlist::start_over_quic(&setup, ear).await,
        Product::Serf => serf::start(&setup, ear).await,
        Product::Foca => foca::start(&setup, ear).await,
    }
}

/// What `serf version` says, if it is installed.
pub fn serf_version() -> Option<String> {
    serf::version()
}
