//! `foca`: membership and broadcasts as a state machine; the program brings the rest. Here that is
//! the least: UDP, plain, and a set of what has come before.

use std::{
    collections::HashSet,
    net::SocketAddr,
    num::{NonZeroU32, NonZeroUsize},
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use foca::{
    AccumulatingRuntime, BroadcastHandler, Config, Foca, Invalidates, OwnedNotification,
    PeriodicParams, PostcardCodec, Timer,
};
use rand::rngs::StdRng;
use serde::{Deserialize, Serialize};
use tokio::{
    net::UdpSocket,
    sync::mpsc::{Receiver, Sender, channel},
    time::Instant,
};

use super::{Node, Observer, Setup, key, name, value};
use crate::Failure;

const KEY_LEN: usize = 16;
/// Updates of the program that wait.
const ORDERS: usize = 1_024;

pub(super) async fn start(setup: &Setup, observer: Observer) -> Result<Box<dyn Node>, Failure> {
    let socket = UdpSocket::bind(setup.address()).await?;
    let config = config(setup)?;
    let (orders, ordered) = channel(ORDERS);
    let sees = Arc::new(AtomicUsize::new(1));
    let mut driver = Driver {
        foca: Foca::with_custom_broadcast(
            Member {
                address: setup.address(),
                life: 0,
            },
            config,
            rand::make_rng(),
            PostcardCodec,
            Program {
                observer: observer.clone(),
                known: HashSet::new(),
            },
        ),
        effects: AccumulatingRuntime::new(),
        timers: Vec::new(),
        socket,
        port: setup.port,
        observer,
        sees: Arc::clone(&sees),
    };
    if let Some(address) = setup.seed() {
        driver
            .foca
            .announce(Member { address, life: 0 }, &mut driver.effects)?;
    }
    tokio::spawn(driver.run(ordered));
    Ok(Box::new(Started { orders, sees }))
}

fn config(setup: &Setup) -> Result<Config, Failure> {
    let nodes = u32::try_from(setup.nodes)?;
    let mut config = Config::new_lan(NonZeroU32::new(nodes).ok_or("a cluster has nodes")?);
    if setup.system.aligned {
        let frequency = Duration::from_millis(200);
        config.periodic_gossip = NonZeroUsize::new(2).map(|num_members| PeriodicParams {
            frequency,
            num_members,
        });
        config.suspect_to_down_after =
            Duration::from_secs_f64(3.0 * f64::from(nodes).log10().max(1.0));
    }
    Ok(config)
}

struct Started {
    orders: Sender<Vec<u8>>,
    sees: Arc<AtomicUsize>,
}

impl Node for Started {
    fn sees(&self) -> usize {
        self.sees.load(SeqCst)
    }

    fn write(&self, updates: Range<u64>) {
        for update in updates {
            let data = (key(update) + &value(update, 0)).into_bytes();
            self.orders
                .blocking_send(data)
                .expect("its driver runs as long as it does");
        }
    }
}

/// Who a member is. One that was declared dead comes back in another life.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Member {
    address: SocketAddr,
    life: u32,
}

impl foca::Identity for Member {
    type Addr = SocketAddr;

    fn renew(&self) -> Option<Self> {
        Some(Self {
            life: self.life + 1,
            ..*self
        })
    }

    fn addr(&self) -> SocketAddr {
        self.address
    }

    fn win_addr_conflict(&self, other: &Self) -> bool {
        self.life > other.life
    }
}

/// Keeps what has come before, so that each update is passed on once.
struct Program {
    observer: Observer,
    known: HashSet<[u8; KEY_LEN]>,
}

/// No update replaces another.
struct Distinct;

impl Invalidates for Distinct {
    fn invalidates(&self, _: &Self) -> bool {
        false
    }
}

impl BroadcastHandler<Member> for Program {
    type Key = Distinct;
    type Error = std::convert::Infallible;

    fn receive_item(
        &mut self,
        data: &[u8],
        sender: Option<&Member>,
    ) -> Result<Option<Distinct>, Self::Error> {
        let Some(key) = data.first_chunk::<KEY_LEN>() else {
            return Ok(None);
        };
        let is_new = self.known.insert(*key);
        if is_new && sender.is_some() {
            self.observer.message(data);
        }
        Ok(is_new.then_some(Distinct))
    }
}

struct Driver {
    foca: Foca<Member, PostcardCodec, StdRng, Program>,
    effects: AccumulatingRuntime<Member>,
    /// A few at a time: the next is looked for, not kept in order.
    timers: Vec<(Instant, Timer<Member>)>,
    socket: UdpSocket,
    /// Of the first node.
    port: u16,
    observer: Observer,
    sees: Arc<AtomicUsize>,
}

impl Driver {
    async fn run(mut self, mut ordered: Receiver<Vec<u8>>) {
        let mut datagram = vec![0; usize::from(u16::MAX)];
        loop {
            self.perform().await;
            let next = self
                .timers
                .iter()
                .enumerate()
                .min_by_key(|(_, (due, _))| *due);
            let next = next.map(|(place, (due, _))| (place, *due));
            let due = next.map_or_else(|| Instant::now() + Duration::from_secs(1), |(_, due)| due);
            // It refuses what it cannot use, and goes on.
            let _ = tokio::select! {
                Ok((len, _)) = self.socket.recv_from(&mut datagram) => {
                    self.foca.handle_data(&datagram[..len], &mut self.effects)
                }
                order = ordered.recv() => match order {
                    Some(data) => self.foca.add_broadcast(&data).map(drop),
                    None => return,
                },
                () = tokio::time::sleep_until(due) => match next {
                    Some((place, _)) => {
                        let (_, timer) = self.timers.remove(place);
                        self.foca.handle_timer(timer, &mut self.effects)
                    }
                    None => Ok(()),
                },
            };
        }
    }

    async fn perform(&mut self) {
        while let Some((to, data)) = self.effects.to_send() {
            let _ = self.socket.send_to(&data, to.address).await; // lost, as datagrams may be
        }
        while let Some((wait, timer)) = self.effects.to_schedule() {
            self.timers.push((Instant::now() + wait, timer));
        }
        while let Some(notification) = self.effects.to_notify() {
            if let OwnedNotification::MemberDown(member) = notification {
                self.observer
                    .death(&name(usize::from(member.address.port() - self.port)));
            }
        }
        self.sees.store(self.foca.num_members() + 1, SeqCst);
    }
}
