//! Clusters for the tests of applications: complete nodes, on a network in memory.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    ops::Deref,
    sync::{Arc, Mutex},
    time::Duration,
};

use phalanx_proto::{Error, NodeId, internals::LiveMemberInternals};
use tokio::{
    runtime::{Handle, RuntimeFlavor},
    time::{Instant, sleep},
};

use crate::{
    Cluster, Config,
    driver::test_clocks::TestClocks,
    identity::Authority,
    net::memory::{self, Bottleneck, LinkConditions, Network},
    util::sync::lock,
};

const PORT: u16 = 7946;
/// The seed of the random numbers that decide the network's faults.
const NETWORK_RNG_SEED: u64 = 7;
/// The maximum number of other nodes that a node has as its seeds.
const SEED_COUNT: usize = 2;
/// The partition of a node that is listed in no other.
const DEFAULT_PARTITION: u8 = 0;
/// The maximum number of packets that wait for a limited link: the usual length of a queue on
/// Linux.
const LINK_QUEUE_LEN: usize = 1_000;
/// The virtual time limit of `until`.
const CONDITION_TIMEOUT: Duration = Duration::from_secs(600);
/// The time limit for a node's initial sync. A lone node whose seeds do not answer is never synced.
const SYNC_TIMEOUT: Duration = Duration::from_secs(15);

/// A cluster of nodes `n0`, `n1` and so on, which dereferences to a slice of [`Cluster`]s.
///
/// Needs the feature `testing`.
///
/// The cluster needs a current-thread runtime, which is the default of `#[tokio::test]`. It is fast
/// only with paused time. Network faults come from a fixed seed, but the nodes, QUIC and TLS draw
/// their own random numbers, so two runs can differ in their timing.
///
/// Until it is dropped, every node that starts on its thread is on its network, and has no real
/// socket.
///
/// Attach [tables](../lb/index.html) inside the test, so that they follow simulated time.
/// Subscribers run on their own threads, so wait for them with [`until`](Self::until).
///
/// The wall clock is the machine's and barely advances during a test. All nodes therefore look
/// freshly started, and compare their state more often than they later would. They share one
/// version clock, so the later write always wins. Probes follow paused time, so a crash is detected
/// as quickly as in a real cluster.
pub struct TestCluster {
    network: Arc<Network>,
    authority: Authority,
    /// Nodes that are created later find the shared clocks while these exist.
    _clocks: Arc<TestClocks>,
    nodes: Vec<Cluster>,
    /// The partition of each node, running or not; `DEFAULT_PARTITION` if it has no entry.
    partitions: Mutex<BTreeMap<usize, u8>>,
}

impl TestCluster {
    /// Starts up to 250 nodes and waits until they see one another and are
    /// [synced](Cluster::wait_synced), which takes about three virtual seconds.
    ///
    /// # Errors
    /// Fails like [`Cluster::start`].
    ///
    /// # Panics
    /// Panics on a runtime with several threads.
    pub async fn start(node_count: usize) -> Result<Self, Error> {
        Self::start_with(node_count, |_, config| config).await
    }

    /// Starts nodes as [`start`](Self::start) does, but `configure` can change each node's
    /// configuration, given its index.
    ///
    /// # Errors
    /// Fails like [`Cluster::new`] and [`Cluster::start`].
    ///
    /// # Panics
    /// Panics on a runtime with several threads.
    pub async fn start_with(
        node_count: usize,
        configure: impl Fn(usize, Config) -> Config,
    ) -> Result<Self, Error> {
        let is_single_threaded = Handle::try_current()
            .is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::CurrentThread);
        assert!(
            is_single_threaded,
            "a test cluster needs a tokio runtime with one thread, as #[tokio::test] makes it"
        );

        let authority = Authority::generate("test")?;
        let network = Network::new(NETWORK_RNG_SEED, LinkConditions::default());
        memory::enter(&network);

        let mut cluster = Self {
            network,
            authority,
            _clocks: TestClocks::enter(),
            nodes: Vec::new(),
            partitions: Mutex::default(),
        };

        for index in 0..node_count {
            cluster.add(|config| configure(index, config)).await?;
        }

        cluster.until("all see all", is_converged).await;

        // Without this wait, chance would decide whether the survivors of an early crash can
        // bootstrap the cluster.
        for node in &cluster.nodes {
            let _ = node.wait_synced(SYNC_TIMEOUT).await;
        }

        cluster
            .until("all know who is synced", knows_who_is_synced)
            .await;
        Ok(cluster)
    }

    /// Starts a further node, and returns its index. `configure` can change its configuration.
    /// Like [`restart`](Self::restart), this does not wait until the node is synced.
    ///
    /// # Errors
    /// Fails like [`Cluster::new`] and [`Cluster::start`].
    pub async fn add(&mut self, configure: impl FnOnce(Config) -> Config) -> Result<usize, Error> {
        let index = self.nodes.len();
        self.plug_in(index);

        let config = default_config(index, &self.authority)?;
        let node = Cluster::new(configure(config))?;
        node.start().await?;
        self.nodes.push(node);
        Ok(index)
    }

    /// Partitions the network by node index. Nodes that are not listed form one more partition.
    pub fn partition(&self, partitions: &[&[usize]]) {
        let mut partition_by_node = BTreeMap::new();
        let partition_numbers = (DEFAULT_PARTITION + 1)..;
        for (partition, nodes) in partition_numbers.zip(partitions) {
            for index in *nodes {
                partition_by_node.insert(*index, partition);
            }
        }

        self.set_partitions(partition_by_node);
    }

    /// Removes all partitions.
    pub fn heal(&self) {
        self.set_partitions(BTreeMap::new());
    }

    fn set_partitions(&self, partitions: BTreeMap<usize, u8>) {
        for (index, node) in self.nodes.iter().enumerate() {
            if node.is_running() {
                let partition = partitions.get(&index).copied().unwrap_or(DEFAULT_PARTITION);
                self.network.set_group(address(index), partition);
            }
        }

        *lock(&self.partitions) = partitions;
    }

    /// Delays the packets between zones, which are given by node index, by `one_way`. Other packets
    /// take a millisecond. Nodes that are not listed form one more zone. Replaces the delays of an
    /// earlier call, and leaves [`Config::zone`] alone.
    pub fn delay(&self, zones: &[&[usize]], one_way: Duration) {
        let zone_of = |node: usize| zones.iter().position(|zone| zone.contains(&node));

        // A zone may list a node that has not been started.
        let listed_nodes = zones.iter().copied().flatten();
        let node_count = listed_nodes
            .map(|node| node + 1)
            .fold(self.nodes.len(), usize::max);

        let mut latencies = BTreeMap::new();
        for from in 0..node_count {
            for to in 0..node_count {
                if zone_of(from) != zone_of(to) {
                    latencies.insert((address(from), address(to)), one_way);
                }
            }
        }

        self.network.set_latencies(latencies);
    }

    /// Limits the rate between zones, which are given as for [`delay`](Self::delay). Replaces the
    /// limit of an earlier call.
    ///
    /// Each pair of zones has one link for each direction, which their nodes share. Up to 1,000
    /// packets wait for a link, and further ones are dropped. The rate includes the headers of IP
    /// and UDP; at a rate of 0 nothing passes.
    pub fn limit_rate(&self, zones: &[&[usize]], bits_per_second: u64) {
        let mut zone_by_address = BTreeMap::new();
        for (zone, nodes) in zones.iter().enumerate() {
            zone_by_address.extend(nodes.iter().map(|node| (address(*node), zone)));
        }

        let bottleneck = Bottleneck::new(zone_by_address, bits_per_second, LINK_QUEUE_LEN);
        self.network.set_bottleneck(bottleneck);
    }

    /// Sets the packet loss, in percent.
    pub fn lose(&self, percent: u8) {
        let loss_fraction = f64::from(percent.min(100)) / 100.0;
        self.network.set_loss(loss_fraction);
    }

    /// Stops a node as if its host had lost power, without notice to its peers.
    pub fn crash(&mut self, index: usize) {
        self.network.unplug(address(index));
        self.nodes[index].driver().crash();
    }

    /// Starts a crashed or stopped node, in the partition currently assigned to it. Like a new
    /// process, it has only the tags of its configuration.
    ///
    /// # Errors
    /// Fails like [`Cluster::start`].
    pub async fn restart(&mut self, index: usize) -> Result<(), Error> {
        self.plug_in(index);

        let node = &self.nodes[index];
        node.driver().reset_tags();

        let mut config = node.config();
        if config.seeds.is_empty() && self.nodes.len() > 1 {
            // The first node has no seeds, and would bootstrap a new cluster without them.
            let others = (0..self.nodes.len()).filter(|other| *other != index);
            config.seeds = others
                .take(SEED_COUNT)
                .map(|other| address(other).to_string())
                .collect();
            node.update_config(config)?;
        }

        node.start().await?;
        Ok(())
    }

    /// Puts the address of a node that is about to start on the network, in its partition.
    fn plug_in(&self, index: usize) {
        memory::enter(&self.network);
        let partition = lock(&self.partitions)
            .get(&index)
            .copied()
            .unwrap_or(DEFAULT_PARTITION);
        self.network.set_group(address(index), partition);
    }

    /// Waits for a condition, and returns the virtual time that has elapsed.
    ///
    /// # Panics
    /// Panics after ten minutes of virtual time, with `label` in the message.
    pub async fn until(
        &self,
        label: &str,
        mut condition: impl FnMut(&[Cluster]) -> bool,
    ) -> Duration {
        let started_at: Instant = crate::util::clock::monotonic();
        while !condition(&self.nodes) {
            assert!(
                started_at.elapsed() < CONDITION_TIMEOUT,
                "condition not met in time: {label}"
            );
            sleep(Duration::from_millis(1)).await;
        }
        started_at.elapsed()
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        memory::leave(&self.network);
    }
}

impl Deref for TestCluster {
    type Target = [Cluster];

    fn deref(&self) -> &[Cluster] {
        &self.nodes
    }
}

/// The configuration of the node with this index. The first two nodes are the seeds.
fn default_config(index: usize, authority: &Authority) -> Result<Config, Error> {
    let seeds = (0..index.min(SEED_COUNT))
        .map(|seed| address(seed).to_string())
        .collect();
    let node_id = NodeId::new(format!("n{index}"))?;
    let identity = authority.issue(&node_id)?;

    Ok(Config {
        enabled: true,
        bind_address: address(index).ip(),
        bind_port: PORT,
        seeds,
        identity: Some(identity),
        ..Config::default()
    })
}

/// Whether every node believes that all nodes are alive.
fn is_converged(nodes: &[Cluster]) -> bool {
    nodes.iter().all(|node| node.cluster_size() == nodes.len())
}

/// Whether no node takes a synced one for one that is still syncing.
fn knows_who_is_synced(nodes: &[Cluster]) -> bool {
    let synced = nodes.iter().filter(|node| node.is_synced());
    let synced_ids: Vec<_> = synced.map(Cluster::node_id).collect();

    nodes.iter().all(|node| {
        let members = node.members();
        let mut syncing = members.iter().filter(|member| member.is_syncing());
        !syncing.any(|member| synced_ids.contains(&member.node_id))
    })
}

fn address(index: usize) -> SocketAddr {
    let host = u8::try_from(index + 1).unwrap_or(u8::MAX);
    (Ipv4Addr::new(10, 0, 0, host), PORT).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn has_route(node: &Cluster, key: &str) -> bool {
        node.get(&"routes".into(), key).is_some()
    }

    async fn until_has_route(cluster: &TestCluster, index: usize, key: &str) -> Duration {
        let label = format!("node {index} has the route {key}");
        cluster
            .until(&label, |nodes| has_route(&nodes[index], key))
            .await
    }

    #[tokio::test(start_paused = true)]
    async fn all_nodes_are_synced_at_the_start() {
        for size in [1, 3] {
            for node in TestCluster::start(size).await.unwrap().iter() {
                assert!(node.is_synced());
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_starts_after_a_test_cluster_has_a_real_socket() {
        let cluster = TestCluster::start(1).await.unwrap();
        let config = Config {
            bind_address: Ipv4Addr::LOCALHOST.into(),
            bind_port: 0,
            ..cluster[0].config()
        };
        drop(cluster);

        let node = Cluster::new(config).unwrap();
        let address = node.start().await.unwrap().unwrap().address;

        assert_ne!(address.port(), 0);
        assert!(std::net::UdpSocket::bind(address).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_limited_rate_delays_a_value_only_between_zones() {
        let cluster = TestCluster::start(3).await.unwrap();
        let bits_per_second = 800_000;
        cluster.limit_rate(&[&[2]], bits_per_second);

        // At that rate, the value takes two seconds.
        let value = "x".repeat(200_000);
        cluster[0].broadcast("routes", "large", &value).unwrap();
        let same_zone = until_has_route(&cluster, 1, "large").await;
        let other_zone = same_zone + until_has_route(&cluster, 2, "large").await;

        assert!(same_zone.as_millis() < 200, "{same_zone:?}");
        assert!((2..10).contains(&other_zone.as_secs()), "{other_zone:?}");
    }

    /// Among three nodes, a fixed probe target can leave a survivor that gets no answer at all.
    /// That survivor's local health score (Lifeguard) would worsen.
    #[tokio::test(start_paused = true)]
    async fn a_crash_is_detected_as_quickly_as_in_a_real_cluster() {
        let run_count = 24;
        for victim in (0..3).cycle().take(run_count) {
            let mut cluster = TestCluster::start(3).await.unwrap();
            let id = cluster[victim].node_id();
            cluster.crash(victim);

            let is_detected = |nodes: &[Cluster]| count_declaring_dead(nodes, &id) == 2;
            let elapsed = cluster.until("both survivors detect it", is_detected).await;

            // A period until a probe fails, three for the suspicion, and the timeouts of both.
            assert!(elapsed < Duration::from_secs(6), "{elapsed:?}");
        }
    }

    fn count_declaring_dead(nodes: &[Cluster], id: &NodeId) -> usize {
        nodes.iter().filter(|node| node.is_dead(id)).count()
    }

    #[tokio::test(start_paused = true)]
    async fn a_lone_node_whose_seed_is_missing_starts_unsynced() {
        let with_missing_seed = |_, config| Config {
            seeds: vec![address(9).to_string()],
            ..config
        };
        let cluster = TestCluster::start_with(1, with_missing_seed).await.unwrap();

        assert!(!cluster[0].is_synced());
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_restarts_in_its_partition() {
        let mut cluster = TestCluster::start(3).await.unwrap();
        cluster.partition(&[&[0, 1], &[2]]);

        cluster.crash(1);
        cluster.restart(1).await.unwrap();

        cluster[0].broadcast("routes", "web", "backend-3").unwrap();
        until_has_route(&cluster, 1, "web").await;
        assert!(!has_route(&cluster[2], "web"));

        cluster.crash(1);
        cluster.heal();
        cluster.restart(1).await.unwrap();

        cluster.until("membership converges", is_converged).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_handler_may_send_requests_and_one_that_never_answers_times_out() {
        let cluster = TestCluster::start(3).await.unwrap();
        let proxy_id = cluster[1].node_id();
        let origin_id = cluster[2].node_id();
        let timeout = Duration::from_secs(5);

        // The proxy's handler forwards each request to the origin.
        cluster[2]
            .on_message("weight", |_, _| async { Ok("7") })
            .unwrap();
        let proxy = cluster[1].clone();
        cluster[1]
            .on_message("weight", move |_, _| {
                let proxy = proxy.clone();
                let origin_id = origin_id.clone();
                async move { Ok(proxy.request(&origin_id, "weight", "", timeout).await?) }
            })
            .unwrap();

        let answer = cluster[0].request(&proxy_id, "weight", "", timeout).await;
        assert_eq!(answer.unwrap(), "7");

        cluster[1]
            .on_message("never", |_, _| std::future::pending::<Result<&str, _>>())
            .unwrap();

        let answer = cluster[0].request(&proxy_id, "never", "", timeout).await;
        let error = answer.unwrap_err();
        assert!(error.to_string().contains("5s"), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_node_rejoins_the_others_instead_of_bootstrapping_a_cluster() {
        let mut cluster = TestCluster::start(3).await.unwrap();
        cluster.crash(0);
        cluster[1].broadcast("routes", "web", "backend-3").unwrap();
        let is_dead = |nodes: &[Cluster]| nodes[1].is_dead(&nodes[0].node_id());
        cluster.until("node 0 is declared dead", is_dead).await;

        cluster.restart(0).await.unwrap();
        let synced = cluster[0].wait_synced(CONDITION_TIMEOUT).await.unwrap();

        assert!(synced.peers > 0);
        assert!(has_route(&cluster[0], "web"));
    }
}
