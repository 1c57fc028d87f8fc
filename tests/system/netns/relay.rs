//! The network between data centres, where the kernel cannot delay or lose packets: the router
//! between them takes in what goes from one to another, and a relay on it sends that on in the
//! sender's name, if and when it arrives. Nodes see nothing of it but the time it takes.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;

use crate::{
    netns::links::{Links, PACKET_MAX, PacketPath},
    support::{
        namespaces::Host,
        process::{Worker, questions, say},
    },
};

/// The properties of each link between zones.
pub(crate) const ONE_WAY: Duration = Duration::from_millis(40);
/// Packets lost per thousand.
pub(crate) const LOST: u32 = 10;
pub(crate) const REORDER_PER_MILLE: u32 = 10;
/// Bytes a millisecond from one zone to another: 10 Mbit/s.
const RATE: u32 = 1_250;

pub(crate) struct Relay(Worker);

impl Relay {
    /// Stands between the networks of a router, whose packets for one another it takes over.
    pub(crate) async fn between(router: &Host, lans: &[&str], nodes: &[SocketAddr]) -> Self {
        Self::with(router, lans, nodes, (ONE_WAY, LOST)).await
    }

    /// Like `between`, with another delay and another number of packets lost per thousand.
    pub(crate) async fn with(
        router: &Host,
        lans: &[&str],
        nodes: &[SocketAddr],
        (one_way, lost): (Duration, u32),
    ) -> Self {
        for lan in lans {
            let switch = format!("lan{}", lan.rsplit('.').next().unwrap());
            router.ip(&format!("rule add iif {switch} lookup 100"));
        }
        router.ip("route add local default dev lo table 100");
        let nodes: Vec<_> = nodes.iter().map(ToString::to_string).collect();
        let mut worker = Worker::on(
            router,
            &format!("relay {} {lost} {}", one_way.as_millis(), nodes.join(" ")),
        );
        assert_eq!(worker.line().await, "ready");
        Self(worker)
    }

    /// Cuts all links of the zone with that number, or of none.
    pub(crate) async fn cut(&mut self, zone: Option<u8>) {
        let zone = zone.map_or_default(|zone| zone.to_string());
        assert_eq!(self.0.ask(&zone).await, "done");
    }
}

/// The process on the router.
pub(crate) async fn serve(words: &str) {
    let mut words = words.split(' ');
    let one_way = Duration::from_millis(words.next().unwrap().parse().unwrap());
    let loss_per_mille = words.next().unwrap().parse().unwrap();
    let links = Arc::new(Links {
        loss_per_mille,
        reorder_per_mille: REORDER_PER_MILLE,
        bytes_per_milli: RATE,
        ..Links::new(one_way)
    });
    let nodes = words.map(|node| node.parse().unwrap());
    let sockets: BTreeMap<SocketAddr, _> = nodes
        .map(|node| (node, Arc::new(socket_of(node))))
        .collect();
    let sockets = Arc::new(sockets);
    for node in sockets.keys() {
        tokio::spawn(pass_on(Arc::clone(&links), Arc::clone(&sockets), *node));
    }
    say("ready");
    let mut zones = questions();
    while let Some(zone) = zones.next_line().await.unwrap() {
        *links.isolated_site.lock().unwrap() = zone.parse().ok();
        say("done");
    }
}

/// A socket with the address of another host: it receives what is for that host, and sends in its
/// name.
fn socket_of(node: SocketAddr) -> UdpSocket {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::UDP)).unwrap();
    socket.set_ip_transparent_v4(true).unwrap();
    let _ = socket.set_recv_buffer_size(4 << 20);
    socket.set_nonblocking(true).unwrap();
    socket.bind(&node.into()).unwrap();
    UdpSocket::from_std(socket.into()).unwrap()
}

/// Passes on what comes for one node.
async fn pass_on(
    links: Arc<Links>,
    sockets: Arc<BTreeMap<SocketAddr, Arc<UdpSocket>>>,
    node: SocketAddr,
) {
    let mut ways = BTreeMap::new();
    let mut packet = vec![0; PACKET_MAX];
    loop {
        // An error refers to an earlier packet sent to a closed port.
        let Ok((len, sender)) = sockets[&node].recv_from(&mut packet).await else {
            continue;
        };
        let Some(socket) = sockets.get(&sender) else {
            continue;
        };
        let way = ways.entry(sender).or_insert_with(|| {
            let socket = Arc::clone(socket);
            PacketPath::new(move |packet| socket.try_send_to(packet, node).map(drop))
        });
        links.transmit((site(sender), site(node)), &packet[..len], way);
    }
}

/// A node's site, which is the third octet of its address.
fn site(address: SocketAddr) -> u8 {
    match address.ip() {
        IpAddr::V4(ip) => ip.octets()[2],
        IpAddr::V6(_) => 0,
    }
}
