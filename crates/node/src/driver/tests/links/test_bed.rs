//! Builds the network and the nodes of a case, and observes them through the public API alone.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use fastrand::Rng;
use futures_util::{FutureExt as _, StreamExt as _};
use phalanx_proto::{
    EventKind,
    types::state::{StateType, WriteOptions},
};
use tempfile::NamedTempFile;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{
    authority::SeededAuthority,
    case::{LinkCase, SeedForm},
    ms, routes,
};
use crate::{
    Cluster, Config, EventStream, SeedSource,
    driver::tests::{PORT, address},
    net::memory::{self, Bottleneck, LinkConditions, Network},
    util::{
        clock,
        simulation::{Simulation, seed},
    },
};

pub(super) const SEED_HOST: &str = "lb.example";
/// The resolution of measured times. It is finer for a recent write.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The network's groups during a partition. Packets pass only within a group.
const MAIN_GROUP: u8 = 0;
pub(super) const ISOLATED_GROUP: u8 = 1;

pub(super) struct TestBed {
    pub(super) case: LinkCase,
    pub(super) rng: Rng,
    pub(super) network: Arc<Network>,
    pub(super) nodes: Vec<Cluster>,
    /// The zone of each node.
    pub(super) zones: Vec<usize>,
    /// Each declared death, as the declaring node and the dead node, in the order of the events.
    pub(super) deaths: Vec<(usize, usize)>,
    pub(super) suspicions: usize,
    pub(super) values_written: usize,
    /// The total length of those values.
    pub(super) bytes_written: usize,
    /// The nodes for which no write waits, because they are dead or have low bandwidth.
    pub(super) exempt: BTreeSet<usize>,
    writes: Vec<TrackedWrite>,
    events: Vec<EventStream>,
    started: BTreeSet<SocketAddr>,
    synced: BTreeSet<usize>,
    starts: JoinSet<()>,
    _seeds_file: NamedTempFile,
}

/// Records that were written together.
struct TrackedWrite {
    written_at: Instant,
    state_type: StateType,
    /// The keys that have not been seen yet, each with the node that is missing it.
    missing: Vec<(String, usize)>,
    latency: Duration,
}

struct Registry;

impl SeedSource for Registry {
    fn seeds(&self) -> Vec<String> {
        vec![seed_name()]
    }
}

impl TestBed {
    pub(super) fn new(case: LinkCase) -> Self {
        // The case itself is drawn from the sim seed, so the other generators get its inverse.
        // The test's seed gives the same case another history.
        let mut rng = Rng::with_seed(!case.sim_seed ^ seed::announce().reverse_bits());
        Simulation::start_for_runtime(rng.u64(..));
        let network = Network::new(rng.u64(..), LinkConditions::default());
        memory::enter(&network);

        let authority = SeededAuthority::new();
        let zones: Vec<_> = case
            .zones
            .iter()
            .enumerate()
            .flat_map(|(zone, size)| vec![zone; *size])
            .collect();

        let seeds_file = NamedTempFile::new().unwrap();
        std::fs::write(&seeds_file, seed_name()).unwrap();

        let mut nodes = Vec::new();
        for (node, zone) in zones.iter().enumerate() {
            let mut config = Config::with_identity(authority.issue(&format!("n{node}")));
            config.bind_address = address_of(node).ip();
            config.bind_port = PORT;
            config.zone = Some(format!("z{zone}"));

            match case.seeds {
                SeedForm::Addresses => {
                    config.seeds = (0..zones.len())
                        .map(|peer| address_of(peer).to_string())
                        .collect();
                }
                SeedForm::Name | SeedForm::GrowingName => config.seeds = vec![seed_name()],
                #[cfg(feature = "srv")]
                SeedForm::Service => {
                    config.seeds = vec![format!("dns+srv://_phalanx._udp.{SEED_HOST}")];
                }
                SeedForm::File => config.seeds_file = Some(seeds_file.path().into()),
                SeedForm::Source | SeedForm::Join => {}
            }
            nodes.push(Cluster::new(config).unwrap());
        }

        let mut bed = Self {
            rng,
            case,
            network,
            events: nodes.iter().map(Cluster::events).collect(),
            nodes,
            zones,
            deaths: Vec::new(),
            suspicions: 0,
            values_written: 0,
            bytes_written: 0,
            exempt: BTreeSet::new(),
            writes: Vec::new(),
            started: BTreeSet::new(),
            synced: BTreeSet::new(),
            starts: JoinSet::new(),
            _seeds_file: seeds_file,
        };

        bed.set_latencies();
        bed.network.set_bottleneck(bed.zone_links());
        bed.publish_names();
        bed
    }

    /// Gives each pair of zones its share of the case's round trip.
    pub(super) fn set_latencies(&mut self) {
        // The first two zones have the full round trip. Every other pair draws its percentage of
        // it.
        let mut percents = BTreeMap::from([((0, 1), 100)]);
        let mut latencies = BTreeMap::new();
        for (from, from_zone) in self.zones.iter().enumerate() {
            for (to, to_zone) in self.zones.iter().enumerate() {
                if to_zone == from_zone {
                    continue;
                }

                let pair = (*from_zone.min(to_zone), *from_zone.max(to_zone));
                let percent = *percents
                    .entry(pair)
                    .or_insert_with(|| self.rng.u32(50..=100));
                let one_way_latency = self.case.round_trip * percent / 100 / 2;
                latencies.insert((address_of(from), address_of(to)), one_way_latency);
            }
        }

        self.network.set_latencies(latencies);
    }

    pub(super) fn zone_links(&self) -> Bottleneck {
        let zones = self
            .zones
            .iter()
            .enumerate()
            .map(|(node, zone)| (address_of(node), *zone))
            .collect();
        Bottleneck::new(zones, self.case.kbit * 1_000, self.case.queue)
    }

    fn publish_names(&self) {
        let by_zone = (0..self.case.zones.len())
            .map(|zone| self.nodes_in(zone).into_iter().map(address_of).collect())
            .collect();
        let service = format!("dns+srv://_phalanx._udp.{SEED_HOST}");
        self.network.set_name(&service, by_zone);

        let all_addresses = (0..self.nodes.len()).map(address_of).collect();
        self.network.set_name(&seed_name(), vec![all_addresses]);
    }

    pub(super) fn nodes_in(&self, zone: usize) -> Vec<usize> {
        (0..self.nodes.len())
            .filter(|node| self.zones[*node] == zone)
            .collect()
    }

    /// Starts a node without waiting for it.
    pub(super) fn start(&mut self, index: usize) {
        let node = self.nodes[index].clone();
        let form = self.case.seeds;
        self.started.insert(address_of(index));
        self.exempt.remove(&index);

        match form {
            SeedForm::GrowingName => {
                let addresses = self.started.clone();
                self.network.set_name(&seed_name(), vec![addresses]);
            }
            SeedForm::Source => node.add_seed_source(Arc::new(Registry)),
            _ => {}
        }

        self.starts.spawn(async move {
            node.start().await.unwrap();
            if form == SeedForm::Join {
                node.join(&[seed_name()]).await.unwrap();
            }
        });
    }

    /// Stops a node as if its host had lost power.
    pub(super) fn crash(&mut self, node: usize) {
        self.network.unplug(address_of(node));
        self.nodes[node].driver().crash();
        self.synced.remove(&node);
        self.exempt.insert(node);

        for write in &mut self.writes {
            write.missing.retain(|(_, reader)| *reader != node);
        }
    }

    /// Replaces a crashed node with one that remembers nothing.
    pub(super) fn reinstall(&mut self, node: usize) {
        self.nodes[node] = Cluster::new(self.nodes[node].config()).unwrap();
        self.events[node] = self.nodes[node].events();
    }

    /// The nodes that are alive, and do not have low bandwidth.
    pub(super) fn healthy(&self) -> impl Iterator<Item = usize> {
        (0..self.nodes.len()).filter(|node| !self.exempt.contains(node))
    }

    /// Partitions one zone from the others.
    pub(super) fn isolate_zone(&self, zone: usize) {
        for (node, node_zone) in self.zones.iter().enumerate() {
            let group = if *node_zone == zone {
                ISOLATED_GROUP
            } else {
                MAIN_GROUP
            };
            self.network.set_group(address_of(node), group);
        }
    }

    pub(super) fn end_partition(&self) {
        for node in 0..self.zones.len() {
            self.network.set_group(address_of(node), MAIN_GROUP);
        }
    }

    /// Writes `count` values of `len` bytes together, and returns the number of this write.
    pub(super) fn write(&mut self, writer: usize, (count, len): (usize, usize)) -> usize {
        self.write_with(writer, routes(), (count, len), &WriteOptions::new())
    }

    /// Writes one small record of another type.
    pub(super) fn write_other_type(&mut self, writer: usize) -> usize {
        let state_type = StateType::shared("notes");
        self.write_with(writer, state_type, (1, 32), &WriteOptions::new())
    }

    /// Writes an order: a record with the size and the urgency of an operator's drain.
    pub(super) fn write_order(&mut self, writer: usize) -> usize {
        let options = WriteOptions::new().urgent();
        self.write_with(writer, routes(), (1, 200), &options)
    }

    fn write_with(
        &mut self,
        writer: usize,
        state_type: StateType,
        (count, len): (usize, usize),
        options: &WriteOptions,
    ) -> usize {
        let value = "x".repeat(len);
        let mut missing = Vec::new();
        for _ in 0..count {
            let key = self.values_written.to_string();
            self.nodes[writer]
                .write(state_type.clone(), &key, &value, options.clone())
                .unwrap();
            missing.extend(self.healthy().map(|node| (key.clone(), node)));
            self.values_written += 1;
            self.bytes_written += len;
        }

        self.writes.push(TrackedWrite {
            written_at: clock::monotonic(),
            state_type,
            missing,
            latency: Duration::ZERO,
        });

        self.writes.len() - 1
    }

    /// The time until all nodes had a write; its age if one is still missing it.
    pub(super) fn latency(&self, write: usize) -> Duration {
        self.writes[write].latency
    }

    pub(super) fn has_arrived(&self, write: usize) -> bool {
        self.writes[write].missing.is_empty()
    }

    pub(super) fn has_all_writes(&self) -> bool {
        self.writes.iter().all(|write| write.missing.is_empty())
    }

    pub(super) fn is_synced(&self, node: usize) -> bool {
        self.synced.contains(&node)
    }

    pub(super) fn is_one_cluster(&self) -> bool {
        let size = self.nodes.len();
        (0..size).all(|node| self.is_synced(node) && self.nodes[node].alive_nodes().len() == size)
    }

    /// The bytes that all other zones have sent towards each zone, with their headers.
    pub(super) fn bytes_into_zones(&self) -> Vec<usize> {
        (0..self.case.zones.len())
            .map(|zone| self.network.bytes_into(zone))
            .collect()
    }

    pub(super) async fn run(&mut self, duration: Duration) {
        self.run_until(duration, |_| false).await;
    }

    /// Lets time pass until a condition holds, and returns whether it did within the timeout.
    pub(super) async fn run_until(
        &mut self,
        timeout: Duration,
        mut condition: impl FnMut(&Self) -> bool,
    ) -> bool {
        let deadline = clock::monotonic() + timeout;
        while !condition(self) {
            if clock::monotonic() >= deadline {
                return false;
            }

            let remaining = deadline - clock::monotonic();
            sleep(self.poll_interval().min(remaining)).await;
            self.observe_writes();
            self.observe_events();
        }
        true
    }

    /// The interval that measures the latency of the latest write within 2 %, where speed counts.
    fn poll_interval(&self) -> Duration {
        let latest = self.writes.iter().rfind(|write| !write.missing.is_empty());
        match latest {
            Some(write) if !self.case.is_low_bandwidth() => {
                let one_percent_of_age = write.written_at.elapsed() / 100;
                one_percent_of_age.clamp(ms(1), POLL_INTERVAL)
            }
            _ => POLL_INTERVAL,
        }
    }

    fn observe_writes(&mut self) {
        let now = clock::monotonic();
        for write in &mut self.writes {
            if write.missing.is_empty() {
                continue;
            }

            // A long backlog has thousands of writes, so each is checked only when its age has
            // grown by 1 %.
            let age = now - write.written_at;
            if age < write.latency + write.latency / 100 {
                continue;
            }

            write.latency = age;
            while let Some((key, reader)) = write.missing.last()
                && self.nodes[*reader].get(&write.state_type, key).is_some()
            {
                write.missing.pop();
            }
        }
    }

    fn observe_events(&mut self) {
        for (observer, events) in self.events.iter_mut().enumerate() {
            while let Some(Some(event)) = events.next().now_or_never() {
                match event.kind {
                    EventKind::NodeDead => {
                        let dead = self
                            .nodes
                            .iter()
                            .position(|node| Some(node.node_id()) == event.node_id);
                        self.deaths.push((observer, dead.unwrap()));
                    }
                    EventKind::NodeSuspect => self.suspicions += 1,
                    EventKind::Synced => {
                        self.synced.insert(observer);
                    }
                    _ => {}
                }
            }
        }
    }
}

pub(super) fn address_of(node: usize) -> SocketAddr {
    address(u8::try_from(node + 1).unwrap())
}

pub(super) fn seed_name() -> String {
    format!("{SEED_HOST}:{PORT}")
}
