//! One cluster across three data centres 80 ms apart. Requests stay in one until its backend dies,
//! and another is disconnected and reconnected.
//! `cargo run --release --example multi_datacenter`
//!
//! Six nodes run in this process, with all packets passing through a relay. Each step is printed
//! once it is observed. The example fails if one takes over 30 s.

#![expect(
    clippy::disallowed_methods,
    reason = "the example prints the real time of each step"
)]

mod links;
mod relay;
mod requests;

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
/// The site of nyc. Each zone is one site of the relay, numbered from 1 in the order of `ZONES`.
const NYC_SITE: u8 = 2;
const ONE_WAY_DELAY: Duration = Duration::from_millis(40);
const NODES_PER_ZONE: u8 = 2;
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

struct Node {
    name: String,
    zone: &'static str,
    cluster: Cluster,
    events: Arc<Mutex<Vec<ClusterEvent>>>,
}

impl Node {
    /// Starts a node behind a relay. Returns it with the address at which the others reach it.
    async fn start(
        authority: &Authority,
        network: &Arc<Network>,
        zone_index: usize,
        number: u8,
        seed: Option<SocketAddr>,
    ) -> Result<(Self, SocketAddr), Box<dyn Error>> {
        let front_socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = front_socket.local_addr()?;
        let zone = ZONES[zone_index];
        let name = format!("{zone}-{number}");

        let node_id = NodeId::new(&*name)?;
        let identity = authority.issue(&node_id)?;
        let mut config = Config::with_identity(identity);
        config.zone = Some(zone.into());
        config.bind_address = Ipv4Addr::LOCALHOST.into();
        config.bind_port = 0;
        config.advertise_address = Some(address.to_string()); // the relay's address

        // Detect failures faster than by default, to keep the example short.
        config.ping_interval = Duration::from_millis(400);
        config.ping_timeout = Duration::from_millis(200);

        let cluster = Cluster::new(config)?;
        let events = Arc::new(Mutex::new(Vec::new()));
        let event_log = Arc::clone(&events);
        cluster.subscribe(move |event| {
            let mut events = event_log.lock().unwrap_or_else(PoisonError::into_inner);
            events.push(event.clone());
        });

        let started = cluster.start().await?.ok_or("it is enabled")?;
        let site = u8::try_from(zone_index + 1)?;
        network.attach(started.address, site, front_socket);

        // A real node has `config.seeds`. This one can dial only now that the relays know its port.
        if let Some(seed) = seed {
            cluster.join(&[seed.to_string()]).await?;
        }

        let node = Self {
            name,
            zone,
            cluster,
            events,
        };
        Ok((node, address))
    }

    fn count_events(&self, kind: EventKind) -> usize {
        let events = self.events.lock().unwrap_or_else(PoisonError::into_inner);
        events.iter().filter(|event| event.kind == kind).count()
    }

    fn has_route(&self, key: &str, expected: &str) -> bool {
        let Some(record) = self.cluster.get(&StateType::shared("routes"), key) else {
            return false;
        };

        record
            .value
            .decode::<String>()
            .is_ok_and(|route| route == expected)
    }
}

/// Prints each step with the elapsed time.
struct Timeline {
    started_at: Instant,
}

impl Timeline {
    /// Waits for a condition, and returns the time taken.
    async fn wait_for(
        &self,
        description: &str,
        condition: impl Fn() -> bool,
    ) -> Result<Duration, Box<dyn Error>> {
        let step_started_at = Instant::now();
        while !condition() {
            if step_started_at.elapsed() > STEP_TIMEOUT {
                let message =
                    format!("it did not come to pass within {STEP_TIMEOUT:?}: {description}");
                return Err(message.into());
            }
            tokio::time::sleep(Duration::from_micros(200)).await;
        }

        println!(
            "{:6.2} s  ✓ {description}, after {:.1?}",
            self.started_at.elapsed().as_secs_f64(),
            step_started_at.elapsed()
        );
        Ok(step_started_at.elapsed())
    }

    fn print(&self, description: &str) {
        println!(
            "{:6.2} s    {description}",
            self.started_at.elapsed().as_secs_f64()
        );
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let timeline = Timeline {
        started_at: Instant::now(),
    };
    let authority = Authority::generate("edge")?;
    let network = Network::new(Links::new(ONE_WAY_DELAY));

    let mut nodes = Vec::new();
    let mut seed = None;
    for zone_index in 0..ZONES.len() {
        for number in 1..=NODES_PER_ZONE {
            let (node, address) =
                Node::start(&authority, &network, zone_index, number, seed).await?;
            // The first node is the seed of all others.
            seed.get_or_insert(address);
            nodes.push(node);
        }
    }

    let step = "six nodes in three data centres see one another";
    let is_converged = || all_see_one_another(&nodes);
    timeline.wait_for(step, is_converged).await?;
    print_round_trips(&timeline, &nodes[0], &nodes[1..]);

    requests::fail_over(&timeline, &nodes).await?;
    broadcast_route(&timeline, &nodes).await?;
    partition(&timeline, &network, &nodes).await?;
    heal(&timeline, &network, &nodes).await?;

    let deaths: usize = nodes
        .iter()
        .map(|node| node.count_events(EventKind::NodeDead))
        .sum();
    if deaths > 0 {
        return Err(format!("{deaths} times a node was taken for dead that was not").into());
    }
    timeline.print("nobody was ever taken for dead");

    let stops = nodes.iter().map(|node| node.cluster.stop());
    futures_util::future::try_join_all(stops).await?;
    Ok(())
}

/// Writes a record in one zone, and waits for it there and then in all zones.
async fn broadcast_route(timeline: &Timeline, nodes: &[Node]) -> Result<(), Box<dyn Error>> {
    let writer = &nodes[0];
    writer.cluster.broadcast("routes", "/api", "v1")?;
    let has_route = |node: &Node| node.has_route("/api", "v1");

    let step = "what fra-1 writes is known in fra";
    let writer_zone = || nodes.iter().filter(|node| node.zone == writer.zone);
    let is_in_zone = || writer_zone().all(has_route);
    timeline.wait_for(step, is_in_zone).await?;

    let step = "and everywhere";
    let is_everywhere = || nodes.iter().all(has_route);
    timeline.wait_for(step, is_everywhere).await?;
    Ok(())
}

/// Disconnects one zone from the others, and writes a record on each side.
async fn partition(
    timeline: &Timeline,
    network: &Network,
    nodes: &[Node],
) -> Result<(), Box<dyn Error>> {
    set_isolated_site(network, Some(NYC_SITE));
    timeline.print("the links of nyc are cut");
    let (minority, majority): (Vec<_>, Vec<_>) = nodes.iter().partition(|node| node.zone == "nyc");

    let step = "in fra and sin all know that nyc cannot be reached";
    let sees_outage = |node: &&Node| node.count_events(EventKind::ZoneUnreachable) == 1;
    let all_see_outage = || majority.iter().all(sees_outage);
    timeline.wait_for(step, all_see_outage).await?;

    let step = "in nyc all know that they are cut off";
    let is_isolated = |node: &&Node| matches!(node.cluster.view(), ClusterView::Isolated(_));
    let all_are_isolated = || minority.iter().all(is_isolated);
    timeline.wait_for(step, all_are_isolated).await?;

    nodes[0].cluster.broadcast("routes", "/api", "v2")?;
    minority[0].cluster.broadcast("routes", "/status", "v1")?;
    timeline.print("both sides go on: fra-1 writes /api, nyc-1 writes /status");
    Ok(())
}

/// Restores the links, and waits until the two sides have merged.
async fn heal(
    timeline: &Timeline,
    network: &Network,
    nodes: &[Node],
) -> Result<(), Box<dyn Error>> {
    set_isolated_site(network, None);
    timeline.print("the links are mended");

    let step = "all six see one another again";
    let is_converged = || all_see_one_another(nodes);
    timeline.wait_for(step, is_converged).await?;

    let step = "and all have what both sides wrote";
    let has_both = |node: &Node| node.has_route("/api", "v2") && node.has_route("/status", "v1");
    let all_have_both = || nodes.iter().all(has_both);
    timeline.wait_for(step, all_have_both).await?;
    Ok(())
}

fn set_isolated_site(network: &Network, site: Option<u8>) {
    let isolated_site = &network.links.isolated_site;
    *isolated_site.lock().unwrap_or_else(PoisonError::into_inner) = site;
}

fn all_see_one_another(nodes: &[Node]) -> bool {
    nodes
        .iter()
        .all(|node| node.cluster.cluster_size() == nodes.len())
}

fn print_round_trips(timeline: &Timeline, source: &Node, peers: &[Node]) {
    for peer in peers {
        let members = source.cluster.all_nodes();
        let member = members.get(&peer.cluster.node_id());
        let rtt = member.and_then(|member| member.rtt).unwrap_or_default();

        let line = format!("{} to {} and back: {rtt:.1?}", source.name, peer.name);
        timeline.print(&line);
    }
}
