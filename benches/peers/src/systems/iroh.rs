//! `iroh-gossip`: Plumtree over QUIC, without relays, discovery or port mapping. It keeps no state
//! and no list of members.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::StreamExt as _;
use iroh::{
    Endpoint, EndpointAddr, RelayMode, SecretKey, address_lookup::memory::MemoryLookup,
    endpoint::presets, protocol::Router,
};
use iroh_gossip::{
    Gossip, TopicId,
    api::{Event, GossipReceiver, GossipSender, JoinOptions},
    proto::PlumtreeConfig,
};
use tokio::{runtime::Handle, time::timeout};

use super::{Node, Observer, Setup, message};
use crate::Failure;

/// The messages that may wait for the program. The default of 2,048 is a tenth of a second at the
/// higher rates.
const UNREAD_MAX: usize = 65_536;
/// A node that takes no message for this long has stalled.
const STALLED: Duration = Duration::from_secs(2);
/// The wait before a node asks for an announced message, across zones. It gives faster updates than
/// the default of 80 ms, and 400 ms gives much slower ones.
const FAR_GRAFT_TIMEOUT: Duration = Duration::from_millis(10);

pub(super) async fn start(setup: &Setup, observer: Observer) -> Result<Box<dyn Node>, Failure> {
    let known = MemoryLookup::new();
    known
        .add_endpoint_info(EndpointAddr::new(secret(0).public()).with_ip_addr(setup.address_of(0)));
    let endpoint = Endpoint::builder(presets::Minimal)
        .relay_mode(RelayMode::Disabled)
        .secret_key(secret(setup.number))
        .address_lookup(known)
        .clear_ip_transports()
        .bind_addr(setup.address())?
        .bind()
        .await?;
    let gossip = Gossip::builder()
        .broadcast_config(plumtree(setup))
        .spawn(endpoint.clone());
    let router = Router::builder(endpoint)
        .accept(iroh_gossip::ALPN, gossip.clone())
        .spawn();
    let bootstrap = setup.seed().iter().map(|_| secret(0).public()).collect();
    let options = JoinOptions {
        bootstrap,
        subscription_capacity: UNREAD_MAX,
    };
    let (sender, events) = gossip
        .subscribe_with_opts(TopicId::from_bytes([1; 32]), options)
        .await?
        .split();
    let has_neighbour = Arc::default();
    tokio::spawn(listen(events, observer, Arc::clone(&has_neighbour)));
    Ok(Box::new(Started {
        _router: router,
        sender,
        has_neighbour,
        nodes: setup.nodes,
        runtime: Handle::current(),
    }))
}

fn plumtree(setup: &Setup) -> PlumtreeConfig {
    let mut config = PlumtreeConfig::default();
    if setup.has_zones {
        config.graft_timeout_1 = FAR_GRAFT_TIMEOUT;
        config.graft_timeout_2 = FAR_GRAFT_TIMEOUT / 2;
    }
    config
}

fn secret(number: usize) -> SecretKey {
    let mut bytes = [7; 32];
    bytes[..8].copy_from_slice(&(number as u64).to_le_bytes());
    SecretKey::from_bytes(&bytes)
}

async fn listen(mut events: GossipReceiver, observer: Observer, has_neighbour: Arc<AtomicBool>) {
    while let Some(Ok(event)) = events.next().await {
        match event {
            Event::Received(received) => observer.message(&received.content),
            Event::NeighborUp(_) => has_neighbour.store(true, Relaxed),
            Event::NeighborDown(_) | Event::Lagged => {}
        }
    }
}

struct Started {
    _router: Router,
    sender: GossipSender,
    has_neighbour: Arc<AtomicBool>,
    nodes: usize,
    runtime: Handle,
}

impl Node for Started {
    /// A node knows only its neighbours, so it counts as joined once it has one.
    fn sees(&self) -> usize {
        if self.has_neighbour.load(Relaxed) {
            self.nodes
        } else {
            1
        }
    }

    fn write(&self, updates: Range<u64>) {
        self.runtime.block_on(async {
            for update in updates {
                let Ok(sent) =
                    timeout(STALLED, self.sender.broadcast(message(update).into())).await
                else {
                    eprintln!("iroh-gossip has stalled at update {update}");
                    return;
                };
                sent.expect("a running node takes updates");
            }
        });
    }
}
