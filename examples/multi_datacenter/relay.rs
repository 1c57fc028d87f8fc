//! A UDP relay in front of each node, which delays or drops packets between data centres.

use std::{
    collections::{HashMap, hash_map::Entry},
    io::{self, ErrorKind},
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
};

use tokio::net::UdpSocket;

use crate::links::{Links, PACKET_MAX, PacketPath};

/// The links between the sites, and the nodes at each site.
pub(crate) struct Network {
    pub(crate) links: Links,
    /// The site of each node's socket. Only the ports differ, since macOS has no IPv4 loopback
    /// address but 127.0.0.1.
    sites: Mutex<HashMap<SocketAddr, u8>>,
}

impl Network {
    pub(crate) fn new(links: Links) -> Arc<Self> {
        Arc::new(Self {
            links,
            sites: Mutex::default(),
        })
    }

    /// Puts a node at a site, where the other nodes reach it through `front_socket`.
    pub(crate) fn attach(self: &Arc<Self>, node: SocketAddr, site: u8, front_socket: UdpSocket) {
        let mut sites = self.sites.lock().unwrap_or_else(PoisonError::into_inner);
        sites.insert(node, site);
        drop(sites);

        tokio::spawn(Arc::clone(self).serve(Arc::new(front_socket), node));
    }

    /// Relays packets between a node and the clients that reach it through `front_socket`.
    async fn serve(
        self: Arc<Self>,
        front_socket: Arc<UdpSocket>,
        node: SocketAddr,
    ) -> io::Result<()> {
        let mut clients: HashMap<SocketAddr, PacketPath> = HashMap::new();
        let mut packet = vec![0; PACKET_MAX];

        loop {
            let (len, client) = receive(&front_socket, &mut packet).await?;

            // Like a firewall, the relay admits only the nodes' own ports.
            let (Some(from), Some(to)) = (self.site_of(client), self.site_of(node)) else {
                continue;
            };

            if let Entry::Vacant(entry) = clients.entry(client) {
                let reply_sites = (to, from);
                let path = self
                    .open_path(&front_socket, client, node, reply_sites)
                    .await?;
                entry.insert(path);
            }

            let path = &clients[&client];
            self.links.transmit((from, to), &packet[..len], path);
        }
    }

    /// Opens the path from a new client to the node, and starts to relay the node's replies.
    async fn open_path(
        self: &Arc<Self>,
        front_socket: &Arc<UdpSocket>,
        client: SocketAddr,
        node: SocketAddr,
        reply_sites: (u8, u8),
    ) -> io::Result<PacketPath> {
        // The node sees another port on the client's host, as behind a NAT.
        let back_socket = Arc::new(UdpSocket::bind((client.ip(), 0)).await?);
        back_socket.connect(node).await?;

        let socket = Arc::clone(&back_socket);
        let path = PacketPath::new(move |packet| socket.try_send(packet).map(drop));

        let socket = Arc::clone(front_socket);
        let reply_path =
            PacketPath::new(move |packet| socket.try_send_to(packet, client).map(drop));
        tokio::spawn(Arc::clone(self).relay_replies(back_socket, reply_sites, reply_path));

        Ok(path)
    }

    /// Passes the node's replies back to one client.
    async fn relay_replies(
        self: Arc<Self>,
        back_socket: Arc<UdpSocket>,
        sites: (u8, u8),
        path: PacketPath,
    ) -> io::Result<()> {
        let mut packet = vec![0; PACKET_MAX];
        loop {
            let (len, _) = receive(&back_socket, &mut packet).await?;
            self.links.transmit(sites, &packet[..len], &path);
        }
    }

    fn site_of(&self, node: SocketAddr) -> Option<u8> {
        let sites = self.sites.lock().unwrap_or_else(PoisonError::into_inner);
        sites.get(&node).copied()
    }
}

/// Receives a packet. Skips the errors by which Windows reports that an earlier packet met a closed
/// port.
async fn receive(socket: &UdpSocket, packet: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
    loop {
        match socket.recv_from(packet).await {
            Err(error) if error.kind() == ErrorKind::ConnectionReset => {}
            received => return received,
        }
    }
}
