//! The limit for anything built on quinn: one datagram goes down a tree with the fanout of
//! `phalanx`.
//!
//! Nothing is acknowledged beyond QUIC's own acks, repeated or stored. A datagram begins with the
//! number of nodes that its receiver has to serve, which are the next ones on the ring.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::SocketAddr,
    ops::Range,
    path::Path,
    sync::{Arc, OnceLock},
};

use quinn::{ClientConfig, Connection, Endpoint, Incoming, ServerConfig, TransportConfig};
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, PrivatePkcs8KeyDer},
};

use super::{Node, Observer, Setup, message};
use crate::Failure;

const FANOUT: u16 = 8;
const SERVER_NAME: &str = "node";

pub(super) fn prepare(home: &Path) -> Result<(), Failure> {
    let made = rcgen::generate_simple_self_signed([SERVER_NAME.into()])?;
    fs::write(home.join("cert.der"), made.cert.der())?;
    Ok(fs::write(
        home.join("key.der"),
        made.signing_key.serialize_der(),
    )?)
}

pub(super) fn start(setup: &Setup, observer: Observer) -> Result<Box<dyn Node>, Failure> {
    let endpoint = bind(setup)?;
    let others = u16::try_from(setup.nodes - 1)?;
    let children = distances(others)
        .into_iter()
        .map(|distance| (distance, OnceLock::new()))
        .collect();
    let node = Arc::new(TreeNode {
        others,
        children,
        observer,
    });
    for &distance in node.children.keys() {
        let address = setup.address_of((setup.number + usize::from(distance)) % setup.nodes);
        tokio::spawn(Arc::clone(&node).dial(endpoint.clone(), distance, address));
    }
    let accepting = Arc::clone(&node);
    tokio::spawn(async move {
        while let Some(incoming) = endpoint.accept().await {
            tokio::spawn(Arc::clone(&accepting).serve(incoming));
        }
    });
    Ok(Box::new(node))
}

fn bind(setup: &Setup) -> Result<Endpoint, Failure> {
    let certificate = CertificateDer::from(fs::read(setup.home.join("cert.der"))?);
    let key = PrivatePkcs8KeyDer::from(fs::read(setup.home.join("key.der"))?);
    let mut transport = TransportConfig::default();
    transport.max_idle_timeout(None);
    let transport = Arc::new(transport);
    let mut roots = RootCertStore::empty();
    roots.add(certificate.clone())?;
    let mut client = ClientConfig::with_root_certificates(roots.into())?;
    client.transport_config(Arc::clone(&transport));
    let mut server = ServerConfig::with_single_cert(vec![certificate], key.into())?;
    server.transport_config(transport);
    let mut endpoint = Endpoint::server(server, setup.address())?;
    endpoint.set_default_client_config(client);
    Ok(endpoint)
}

/// Splits the next `count` nodes into ranges. Yields each relay's distance, and the number of nodes
/// that it serves.
fn relays(count: u16) -> impl Iterator<Item = (u16, u16)> {
    let size = count.div_ceil(FANOUT).max(1);
    (1..=count)
        .step_by(size.into())
        .map(move |distance| (distance, (size - 1).min(count - distance)))
}

/// The distances to a node's children, at any level of the tree.
fn distances(count: u16) -> BTreeSet<u16> {
    relays(count)
        .flat_map(|(distance, served)| distances(served).into_iter().chain([distance]))
        .collect()
}

struct TreeNode {
    others: u16,
    children: BTreeMap<u16, OnceLock<Connection>>,
    observer: Observer,
}

impl TreeNode {
    async fn dial(
        self: Arc<Self>,
        endpoint: Endpoint,
        distance: u16,
        address: SocketAddr,
    ) -> Result<(), Failure> {
        let connection = endpoint.connect(address, SERVER_NAME)?.await?;
        self.children[&distance].get_or_init(|| connection);
        Ok(())
    }

    async fn serve(self: Arc<Self>, incoming: Incoming) -> Result<(), Failure> {
        let connection = incoming.await?;
        loop {
            let datagram = connection.read_datagram().await?;
            let (count, message) = datagram
                .split_first_chunk()
                .ok_or("a datagram has no count")?;
            self.forward(u16::from_be_bytes(*count), message)?;
            self.observer.message(message);
        }
    }

    fn forward(&self, count: u16, message: &[u8]) -> Result<(), Failure> {
        for (distance, served) in relays(count) {
            let child = self.children[&distance]
                .get()
                .ok_or("a child is not connected")?;
            child.send_datagram([&served.to_be_bytes(), message].concat().into())?;
        }
        Ok(())
    }
}

impl Node for Arc<TreeNode> {
    fn sees(&self) -> usize {
        let is_connected = self.children.values().all(|child| child.get().is_some());
        if is_connected {
            usize::from(self.others) + 1
        } else {
            1
        }
    }

    fn write(&self, updates: Range<u64>) {
        for update in updates {
            self.forward(self.others, message(update).as_bytes())
                .expect("a connected node takes updates");
        }
    }
}
