//! One cluster across three data centres 80 ms apart, one of which is cut off and reconnected.
//! `cargo run --release --example multi_datacenter`
//!
//! Six nodes run in this process, with all packets passing through a relay. Each step is printed
//! once it is observed. The program fails if one takes over 30 s.

#![expect(
    clippy::disallowed_methods,
    reason = "a story has a beginning, told on the wall"
)]

mod links;
mod relay;

use std::{
    error::Error,
    net::{Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use phalanx::{
    Cluster, ClusterEvent, ClusterView, Config, EventKind, NodeId, certs::Authority,
    state::StateType,
};
use tokio::net::UdpSocket;

use self::{links::Links, relay::Network};

const ZONES: [&str; 3] = ["fra", "nyc", "sin"];
const NODES_EACH: u8 = 2;
const LIMIT: Duration = Duration::from_secs(30);

struct Node {
    name: String,
    zone: &'static str,
    cluster: Cluster,
    events: Arc<Mutex<Vec<ClusterEvent>>>,
}

impl Node {
    async fn start(
        authority: &Authority,
        network: &Arc<Network>,
        (zone, number): (usize, u8),
        seed: Option<SocketAddr>,
    ) -> Result<(Self, SocketAddr), Box<dyn Error>> {
        let front_socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = front_socket.local_addr()?;
        let name = format!("{}-{number}", ZONES[zone]);

        let mut config = Config::with_identity(authority.issue(&NodeId::new(&*name)?)?);
        config.zone = Some(ZONES[zone].into());
        config.bind_address = Ipv4Addr::LOCALHOST.into();
        config.bind_port = 0;
        config.advertise_address = Some(address.to_string()); // the relay's address
        // Detect failures faster than by default, to keep the example short.
        config.ping_interval = Duration::from_millis(400);
        config.ping_timeout = Duration::from_millis(200);
        let cluster = Cluster::new(config)?;
        let events = Arc::new(Mutex::new(Vec::new()));
        let heard = Arc::clone(&events);
        cluster.subscribe(move |event| {
            heard
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .push(event.clone());
        });
        let served = cluster.start().await?.ok_or("it is enabled")?.address;
        network.attach(served, u8::try_from(zone + 1)?, front_socket);
        // A real node has `config.seeds`. This one can dial only now that the relays know its port.
        if let Some(seed) = seed {
            cluster.join(&[seed.to_string()]).await?;
        }
        Ok((
            Self {
                name,
                zone: ZONES[zone],
                cluster,
                events,
            },
            address,
        ))
    }

    fn was_told(&self, kind: EventKind) -> usize {
        let events = self.events.lock().unwrap_or_else(PoisonError::into_inner);
        events.iter().filter(|event| event.kind == kind).count()
    }

    fn reads(&self, key: &str) -> Option<String> {
        self.cluster
            .get(&StateType::shared("routes"), key)?
            .value
            .decode()
            .ok()
    }
}

/// Prints each step with the elapsed time.
struct Story(Instant);

impl Story {
    /// Waits for a condition, and returns the time taken.
    async fn tell(
        &self,
        description: &str,
        condition: impl Fn() -> bool,
    ) -> Result<Duration, Box<dyn Error>> {
        let started_at = Instant::now();
        while !condition() {
            if started_at.elapsed() > LIMIT {
                return Err(
                    format!("it did not come to pass within {LIMIT:?}: {description}").into(),
                );
            }
            tokio::time::sleep(Duration::from_micros(200)).await;
        }
        println!(
            "{:6.2} s  ✓ {description}, after {:.1?}",
            self.0.elapsed().as_secs_f64(),
            started_at.elapsed()
        );
        Ok(started_at.elapsed())
    }

    fn note(&self, description: &str) {
        println!("{:6.2} s    {description}", self.0.elapsed().as_secs_f64());
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let story = Story(Instant::now());
    let authority = Authority::generate("edge")?;
    let network = Network::new(Links::new(Duration::from_millis(40)));
    let (mut nodes, mut seed) = (Vec::new(), None);
    for zone in 0..ZONES.len() {
        for number in 1..=NODES_EACH {
            let (node, address) = Node::start(&authority, &network, (zone, number), seed).await?;
            seed.get_or_insert(address);
            nodes.push(node);
        }
    }
    let size = nodes.len();
    let all_see = |count| {
        nodes
            .iter()
            .all(|node| node.cluster.cluster_size() == count)
    };
    story
        .tell("six nodes in three data centres see one another", || {
            all_see(size)
        })
        .await?;

    let first = &nodes[0];
    let near = |node: &&Node| node.zone == first.zone;
    let route = |key: &str, value: &str| first.cluster.broadcast("routes", key, value).map(drop);
    show_round_trips(&story, first, &nodes[1..]);
    route("/api", "v1")?;
    let has = |node: &Node, key: &str, value: &str| node.reads(key).as_deref() == Some(value);
    story
        .tell("what fra-1 writes is known in fra", || {
            nodes
                .iter()
                .filter(near)
                .all(|node| has(node, "/api", "v1"))
        })
        .await?;
    story
        .tell("and everywhere", || {
            nodes.iter().all(|node| has(node, "/api", "v1"))
        })
        .await?;

    *network
        .links
        .cut_off
        .lock()
        .unwrap_or_else(PoisonError::into_inner) = Some(2);
    story.note("the links of nyc are cut");
    let (cut, rest): (Vec<_>, Vec<_>) = nodes.iter().partition(|node| node.zone == "nyc");
    story
        .tell("in fra and sin all know that nyc cannot be reached", || {
            rest.iter()
                .all(|node| node.was_told(EventKind::ZoneUnreachable) == 1)
        })
        .await?;
    story
        .tell("in nyc all know that they are cut off", || {
            cut.iter()
                .all(|node| matches!(node.cluster.view(), ClusterView::Isolated(_)))
        })
        .await?;
    first.cluster.broadcast("routes", "/api", "v2")?;
    cut[0].cluster.broadcast("routes", "/status", "v1")?;
    story.note("both sides go on: fra-1 writes /api, nyc-1 writes /status");

    *network
        .links
        .cut_off
        .lock()
        .unwrap_or_else(PoisonError::into_inner) = None;
    story.note("the links are mended");
    story
        .tell("all six see one another again", || all_see(size))
        .await?;
    story
        .tell("and all have what both sides wrote", || {
            nodes
                .iter()
                .all(|node| has(node, "/api", "v2") && has(node, "/status", "v1"))
        })
        .await?;
    let dead: usize = nodes
        .iter()
        .map(|node| node.was_told(EventKind::NodeDead))
        .sum();
    if dead > 0 {
        return Err(format!("{dead} times a node was taken for dead that was not").into());
    }
    story.note("nobody was ever taken for dead");
    let stops = nodes.iter().map(|node| node.cluster.stop());
    futures_util::future::try_join_all(stops).await?;
    Ok(())
}

fn show_round_trips(story: &Story, first: &Node, others: &[Node]) {
    for node in others {
        let rtt = first
            .cluster
            .all_nodes()
            .get(&node.cluster.node_id())
            .and_then(|info| info.rtt);
        story.note(&format!(
            "{} to {} and back: {:.1?}",
            first.name,
            node.name,
            rtt.unwrap_or_default()
        ));
    }
}
