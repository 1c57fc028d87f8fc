//! Clusters for the tests of applications: complete nodes, on a network in memory.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    ops::Deref,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use phalanx_proto::{Error, NodeId, internals::LiveMemberInternals};
use tokio::{
    runtime::{Builder, Handle, RuntimeFlavor},
    task::{AbortHandle, JoinHandle},
    time::{Instant, sleep},
};

use crate::{
    Cluster, Config,
    identity::Authority,
    net::memory::{self, Bottleneck, LinkConditions, Network},
    util::{
        clock,
        process::Process,
        simulation::{
            Simulation,
            seed::{self, SeedScope},
        },
        sync::lock,
    },
};

const PORT: u16 = 7946;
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
/// The cluster needs a current-thread runtime, which is the default of `#[tokio::test]`, and paused
/// time. Until it is dropped, every node that starts on its thread is on its network, and has no
/// real socket.
///
/// # Seeds
/// A seed decides the network's faults, the nodes' random numbers, and the order of their tasks. A
/// test that runs again with the same seed has the same history. The seed is 0, unless
/// [`for_each_seed`] or the variable `PHALANX_TEST_SEED` gives another. The cluster prints it, so
/// the output of a failed test shows it.
///
/// The seed does not decide:
/// - What the test draws itself. Derive that from [`seed`](Self::seed), and write `biased;` in a
///   `tokio::select!`. The order of a `HashMap` is random too.
/// - The order in which the tasks of a plain `tokio::spawn` see one change. Use
///   [`spawn`](Self::spawn).
/// - Real sockets, the test's own threads, and the thread of a
///   [`SigningKey`](crate::identity::SigningKey).
/// - Keys and the date, and so the values of versions and timestamps. Certificates that were not
///   made by [`Authority`] can differ in length.
///
/// # Threads
/// Subscribers and providers have their own threads, which take turns with the runtime. They run
/// only while the test awaits something, such as [`until`](Self::until), and their calls take no
/// simulated time. If one call takes over three real seconds, the cluster goes on without it, and
/// the run may not replay. That also happens when a thread is busy for a minute without a break.
///
/// # Clocks
/// The nodes' [wall clocks](Self::wall_clock) start at the machine's time, and follow paused time.
/// The nodes share one version clock, so the later write always wins, also within a millisecond.
/// A value that the test makes itself, such as a flow or a record, has the cluster's common time.
/// Within [`spawn`](Self::spawn) it has that of the node.
pub struct TestCluster {
    network: Arc<Network>,
    authority: Authority,
    seed: u64,
    nodes: Vec<Cluster>,
    /// The tasks from `spawn`, by node index.
    tasks: Mutex<BTreeMap<usize, Vec<AbortHandle>>>,
    /// The partition of each node, running or not; `DEFAULT_PARTITION` if it has no entry.
    partitions: Mutex<BTreeMap<usize, u8>>,
    /// The last field, so that the nodes are dropped within the simulation.
    simulation: Simulation,
}

impl TestCluster {
    /// Starts up to 250 nodes and waits until they see one another and are
    /// [synced](Cluster::wait_synced), which takes about three virtual seconds.
    ///
    /// # Errors
    /// Fails like [`Cluster::start`].
    ///
    /// # Panics
    /// Panics on a runtime with several threads, and if `PHALANX_TEST_SEED` is no number.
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
    /// Panics on a runtime with several threads, and if `PHALANX_TEST_SEED` is no number.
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

        let seed = seed::announce();
        let simulation = Simulation::start(seed);
        simulation.test_process().begin_sharing_versions();

        let authority = Authority::generate("test")?;
        let network = Network::new(clock::entropy(), LinkConditions::default());
        memory::enter(&network);

        let mut cluster = Self {
            network,
            authority,
            seed,
            nodes: Vec::new(),
            tasks: Mutex::default(),
            partitions: Mutex::default(),
            simulation,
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

        let config = configure(default_config(index, &self.authority)?);
        let node = self.create_in_own_process(config)?;
        node.start().await?;
        self.nodes.push(node);
        Ok(index)
    }

    fn create_in_own_process(&self, config: Config) -> Result<Cluster, Error> {
        let process = self.simulation.test_process().sibling();
        process.begin_sharing_versions();

        let _process = process.enter();
        Cluster::new(config)
    }

    /// Returns the seed, from which the test can derive its own random numbers.
    #[must_use]
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// Spawns a task of the program on a node. A [`pause`](Self::pause) of the node holds it, and a
    /// [`crash`](Self::crash) aborts it.
    ///
    /// # Panics
    /// Panics if there is no node with this index.
    pub fn spawn<F>(&self, index: usize, task: F) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let handle = tokio::spawn(self.process(index).run(task));

        let mut tasks = lock(&self.tasks);
        let node_tasks = tasks.entry(index).or_default();
        node_tasks.retain(|task| !task.is_finished());
        node_tasks.push(handle.abort_handle());
        handle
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

    /// Drops the packets from one node to another, until [`heal`](Self::heal). Packets in the
    /// other direction still pass.
    pub fn cut(&self, from: usize, to: usize) {
        self.network.cut(address(from), address(to));
    }

    /// Removes all partitions and cuts.
    pub fn heal(&self) {
        self.network.remove_cuts();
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

    /// Freezes a node like a stopped process, until [`resume`](Self::resume). Its clocks run on,
    /// and its packets wait for it.
    ///
    /// The pause holds the node's tables, health checks, providers, subscribers, handlers and jobs,
    /// and the tasks from [`spawn`](Self::spawn). It does not hold the test, whose writes on the
    /// node are sent after the pause. A `stop` or a request waits for the end of the pause.
    ///
    /// # Panics
    /// Panics if there is no node with this index.
    pub fn pause(&self, index: usize) {
        self.process(index).pause();
    }

    /// Ends the pause of a node, if it has one.
    ///
    /// # Panics
    /// Panics if there is no node with this index.
    pub fn resume(&self, index: usize) {
        self.process(index).resume();
    }

    /// Reads a node's wall clock.
    ///
    /// # Panics
    /// Panics if there is no node with this index.
    #[must_use]
    pub fn wall_clock(&self, index: usize) -> SystemTime {
        let _process = self.process(index).enter();
        clock::wall_now()
    }

    /// Sets a node's wall clock, which runs on from there, also through a restart. The node no
    /// longer shares the version clock, so its writes win or lose as on a real host.
    ///
    /// Derive the time from [`wall_clock`](Self::wall_clock). A fixed date does not replay, since
    /// the other nodes start at the machine's.
    ///
    /// # Panics
    /// Panics if there is no node with this index.
    pub fn set_wall_clock(&self, index: usize, time: SystemTime) {
        self.process(index).set_wall_clock(time);
    }

    fn process(&self, index: usize) -> &Process {
        self.nodes[index].driver().process()
    }

    /// Stops a node as if its host had lost power, without notice to its peers. This ends a pause.
    /// The node's handle lives on, so its subscribers still get the events from before the crash.
    pub fn crash(&mut self, index: usize) {
        self.network.unplug(address(index));
        self.nodes[index].driver().crash();

        let tasks = lock(&self.tasks).remove(&index);
        for task in tasks.into_iter().flatten() {
            task.abort();
        }
        self.resume(index);
    }

    /// Starts a crashed or stopped node, in the partition currently assigned to it. Like a new
    /// process, it has only the tags of its configuration.
    ///
    /// # Errors
    /// Fails like [`Cluster::start`].
    pub async fn restart(&mut self, index: usize) -> Result<(), Error> {
        self.plug_in(index);
        self.resume(index);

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
        let started_at: Instant = clock::monotonic();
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
        // A paused node's threads could not end.
        for index in 0..self.nodes.len() {
            self.resume(index);
        }

        memory::leave(&self.network);
    }
}

impl Deref for TestCluster {
    type Target = [Cluster];

    fn deref(&self) -> &[Cluster] {
        &self.nodes
    }
}

/// Runs a test once for each seed, which its [`TestCluster`]s get. If `PHALANX_TEST_SEED` is set,
/// it runs only with that seed.
///
/// Call it from a plain `#[test]`. Each run has a new runtime with paused time, so that it does
/// not depend on the runs before it.
///
/// # Errors
/// Returns the first error of `test`, and tries no further seed.
///
/// # Panics
/// Panics inside a tokio runtime, and if `PHALANX_TEST_SEED` is no number.
///
/// # Examples
/// ```
/// use phalanx::testing::{TestCluster, for_each_seed};
///
/// for_each_seed(0..3, async || {
///     let cluster = TestCluster::start(3).await?;
///     cluster.pause(2);
///     cluster.until("it is declared dead", |nodes| nodes[0].cluster_size() == 2).await;
///     cluster.resume(2);
///     cluster.until("it is back", |nodes| nodes[0].cluster_size() == 3).await;
///     Ok::<(), phalanx::Error>(())
/// })?;
/// # Ok::<(), phalanx::Error>(())
/// ```
pub fn for_each_seed<E>(
    seeds: impl IntoIterator<Item = u64>,
    mut test: impl AsyncFnMut() -> Result<(), E>,
) -> Result<(), E> {
    assert!(
        Handle::try_current().is_err(),
        "for_each_seed makes its own runtimes; call it from a #[test], not a #[tokio::test]"
    );

    if let Some(seed) = seed::from_variable() {
        return run_with_seed(seed, &mut test);
    }
    for seed in seeds {
        run_with_seed(seed, &mut test)?;
    }
    Ok(())
}

fn run_with_seed<T>(seed: u64, test: impl AsyncFnOnce() -> T) -> T {
    let _seed = SeedScope::enter(seed);
    let runtime = Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build()
        .expect("the system has the files for a runtime");

    runtime.block_on(test())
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
        let mut syncing = members.iter().filter(|member| member.declines_jobs());
        !syncing.any(|member| synced_ids.contains(&member.node_id))
    })
}

fn address(index: usize) -> SocketAddr {
    let host = u8::try_from(index + 1).unwrap_or(u8::MAX);
    (Ipv4Addr::new(10, 0, 0, host), PORT).into()
}

#[cfg(test)]
mod tests;
