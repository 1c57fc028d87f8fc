//! Three zones, each a network namespace, and links between them that delay and lose IP packets.
//!
//! The links are TUN devices that this process serves, so TCP and QUIC meet the same network, and
//! no kernel module for traffic shaping is needed.

use std::{
    fs::File,
    net::Ipv4Addr,
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering::Relaxed},
        mpsc::{Receiver, Sender, channel},
    },
    thread,
    time::{Duration, Instant},
};

use nix::sched::{CloneFlags, setns, unshare};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tun::Device;

use crate::{Failure, machine};

pub const COUNT: usize = 3;
const ONE_WAY: Duration = Duration::from_millis(25);
/// The place of the destination in an IPv4 header.
const DESTINATION: std::ops::Range<usize> = 16..20;

/// The address that the nodes of a zone share.
pub fn host(zone: usize) -> Ipv4Addr {
    Ipv4Addr::new(
        192,
        0,
        2,
        u8::try_from(zone + 1).expect("there are three zones"),
    )
}

/// The zones. Their links last until the process ends.
pub struct Zones {
    namespaces: Vec<File>,
    loss_percent: Arc<AtomicU8>,
}

struct DelayedPacket {
    due: Instant,
    bytes: Vec<u8>,
}

impl Zones {
    /// Makes the zones, and leaves the calling thread in the last one.
    pub fn new() -> Result<Self, Failure> {
        let mut namespaces = Vec::new();
        let mut devices = Vec::new();
        let (sender, packets) = channel();
        for zone in 0..COUNT {
            unshare(CloneFlags::CLONE_NEWNET)?;
            namespaces.push(File::open("/proc/thread-self/ns/net")?);
            machine::open_network(false)?;
            let mut config = tun::Configuration::default();
            config.address(host(zone)).netmask((255, 255, 255, 0)).up();
            let device = Arc::new(tun::create(&config)?);
            devices.push(Arc::clone(&device));
            let sender = sender.clone();
            thread::spawn(move || collect(&device, &sender));
        }
        let loss_percent = Arc::new(AtomicU8::new(0));
        let loss = Arc::clone(&loss_percent);
        thread::spawn(move || deliver(&packets, &devices, &loss));
        Ok(Self {
            namespaces,
            loss_percent,
        })
    }

    /// Moves the calling thread to a zone. The sockets, threads and processes that it makes there
    /// stay there.
    pub fn enter(&self, zone: usize) -> Result<(), Failure> {
        Ok(setns(&self.namespaces[zone], CloneFlags::CLONE_NEWNET)?)
    }

    pub fn lose(&self, percent: u8) {
        self.loss_percent.store(percent, Relaxed);
    }
}

fn collect(device: &Device, sender: &Sender<DelayedPacket>) -> Result<(), Failure> {
    let mut buffer = [0; 2_048];
    loop {
        let length = device.recv(&mut buffer)?;
        sender.send(DelayedPacket {
            due: Instant::now() + ONE_WAY,
            bytes: buffer[..length].to_vec(),
        })?;
    }
}

fn deliver(packets: &Receiver<DelayedPacket>, devices: &[Arc<Device>], loss_percent: &AtomicU8) {
    let mut rng = StdRng::seed_from_u64(1);
    for DelayedPacket { due, bytes } in packets {
        let zone = (0..COUNT).find(|zone| bytes.get(DESTINATION) == Some(&host(*zone).octets()));
        let is_lost = rng.random_range(0..100) < loss_percent.load(Relaxed);
        if let Some(zone) = zone
            && !is_lost
        {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            devices[zone]
                .send(&bytes)
                .expect("a device that is up takes packets");
        }
    }
}
