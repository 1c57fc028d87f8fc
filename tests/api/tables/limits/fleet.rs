//! A fleet of nodes with `Limits`, whose nodes can be stopped, killed and replaced.

use std::time::Duration;

use futures_util::future::join_all;
use phalanx::{
    Cluster, Config, NodeId,
    certs::Authority,
    lb::limits::{Charge, Decision, Limits, Rate},
    testing::TestCluster,
};
use tokio::time::sleep;

pub(super) async fn pause(millis: u64) {
    sleep(Duration::from_millis(millis)).await;
}

pub(super) struct Balancers {
    pub(super) network: TestCluster,
    authority: Authority,
    nodes: Vec<Option<(Cluster, Limits)>>,
    /// The wait of requests; `None` for the usual one.
    pub(super) wait: Option<Duration>,
}

fn config(authority: &Authority, place: usize, name: &str, seeds: Vec<String>) -> Config {
    let mut config = Config::default();
    config.enabled = true;
    config.bind_address = [10, 0, 0, u8::try_from(place).unwrap() + 1].into();
    config.bind_port = 7946;
    config.seeds = seeds;
    config.identity = Some(authority.issue(&NodeId::new(name).unwrap()).unwrap());
    config
}

impl Balancers {
    pub(super) async fn start(count: usize) -> Self {
        Self::in_zones(count, 1).await
    }

    /// Starts the nodes `n0`, `n1` and so on, in turn in zones that are a round trip of 60 ms
    /// apart.
    pub(super) async fn in_zones(count: usize, zones: usize) -> Self {
        Self::apart(count, zones, 30).await
    }

    /// Starts them in zones that are `one_way` milliseconds apart.
    pub(super) async fn apart(count: usize, zones: usize, one_way: u64) -> Self {
        let authority = Authority::generate("test").unwrap();
        let configure = |place, usual: Config| {
            let mut config = config(&authority, place, &format!("n{place}"), usual.seeds);
            config.zone = (zones > 1).then(|| format!("zone-{}", place % zones));
            config
        };
        let network = TestCluster::start_with(count, configure).await.unwrap();
        let members: Vec<Vec<_>> = (0..zones)
            .map(|zone| (zone..count).step_by(zones).collect())
            .collect();
        network.delay(
            &members.iter().map(Vec::as_slice).collect::<Vec<_>>(),
            Duration::from_millis(one_way),
        );
        let nodes = network
            .iter()
            .map(|node| Some((node.clone(), Limits::attach(node).unwrap())))
            .collect();
        let fleet = Self {
            network,
            authority,
            nodes,
            wait: None,
        };
        for limits in fleet.all() {
            assert!(limits.wait_ready(Duration::from_secs(60)).await);
        }
        pause(1_000).await;
        fleet
    }

    /// Starts the first nodes of a new cluster, and does not wait until they are synced.
    pub(super) async fn unsynced(count: usize) -> Self {
        // Its one node belongs to another cluster. It provides the network, and has the address of
        // place 0.
        let network = TestCluster::start(1).await.unwrap();
        let authority = Authority::generate("test").unwrap();
        let mut nodes = Vec::new();
        for place in 1..=count {
            let seeds = vec!["10.0.0.2:7946".into()];
            let node =
                Cluster::new(config(&authority, place, &format!("n{place}"), seeds)).unwrap();
            let limits = Limits::attach(&node).unwrap();
            node.start().await.unwrap();
            nodes.push(Some((node, limits)));
        }
        Self {
            network,
            authority,
            nodes,
            wait: None,
        }
    }

    pub(super) async fn is_any_synced(&self) -> bool {
        let waits = self
            .nodes
            .iter()
            .flatten()
            .map(|(node, _)| node.wait_synced(Duration::from_millis(1)));
        join_all(waits).await.iter().any(Result::is_ok)
    }

    pub(super) fn all(&self) -> Vec<&Limits> {
        self.nodes
            .iter()
            .flatten()
            .map(|(_, limits)| limits)
            .collect()
    }

    /// The running nodes in turn.
    pub(super) fn at(&self, turn: usize) -> &Limits {
        let all = self.all();
        all[turn % all.len()]
    }

    /// The place of a key's keeper, among the first nodes.
    pub(super) async fn keeper(&self, key: &str, rate: Rate) -> usize {
        let keeper = Limits::usage(&self.network[0], &Charge::new(key, rate))
            .await
            .unwrap()
            .keeper;
        self.network
            .iter()
            .position(|node| node.node_id() == keeper)
            .unwrap()
    }

    pub(super) async fn stop(&mut self, place: usize) {
        let (node, _limits) = self.nodes[place].take().unwrap();
        node.stop().await.unwrap();
    }

    /// Cuts the power of one of the first nodes.
    pub(super) fn kill(&mut self, place: usize) {
        self.network.crash(place);
        self.nodes[place] = None;
    }

    /// Creates a node that has running ones as its seeds.
    pub(super) fn newcomer(&self, place: usize, name: &str, zone: Option<String>) -> Cluster {
        let running = (0..self.nodes.len()).filter(|place| self.nodes[*place].is_some());
        let seeds = running
            .take(2)
            .map(|place| format!("10.0.0.{}:7946", place + 1))
            .collect();
        let mut config = config(&self.authority, place, name, seeds);
        config.zone = zone;
        Cluster::new(config).unwrap()
    }

    /// Starts a node, and waits until it is synced.
    pub(super) async fn add(&mut self, place: usize, name: &str) {
        let node = self.newcomer(
            place,
            name,
            self.network.get(place).and_then(|node| node.config().zone),
        );
        let limits = Limits::attach(&node).unwrap();
        node.start().await.unwrap();
        node.wait_synced(Duration::from_secs(60)).await.unwrap();
        self.nodes
            .resize_with(self.nodes.len().max(place + 1), || None);
        self.nodes[place] = Some((node, limits));
    }

    pub(super) fn ask(
        &self,
        turn: usize,
        key: &str,
        rate: Rate,
    ) -> impl Future<Output = Decision> + use<> {
        let (limits, key) = (self.at(turn).clone(), key.to_owned());
        let wait = self.wait.unwrap_or_else(|| limits.usual_wait());
        async move { limits.check_within(key, rate, 1, wait).await }
    }

    /// Makes requests one after another, 20 ms apart, each `stride` nodes further. Returns how many
    /// passed.
    pub(super) async fn in_turn(
        &self,
        count: usize,
        stride: usize,
        key: &str,
        rate: Rate,
    ) -> usize {
        let mut passed = 0;
        for request in 0..count {
            passed += usize::from(self.ask(request * stride, key, rate).await.is_allowed());
            pause(20).await;
        }
        passed
    }

    /// Makes requests all at once, each `stride` nodes further. Returns how many passed.
    pub(super) async fn at_once(
        &self,
        count: usize,
        stride: usize,
        key: &str,
        rate: Rate,
    ) -> usize {
        let decisions =
            join_all((0..count).map(|request| self.ask(request * stride, key, rate))).await;
        decisions
            .iter()
            .filter(|decision| decision.is_allowed())
            .count()
    }

    /// Has 12 clients each make `count` requests, `stride` nodes apart, and returns how many passed
    /// for each.
    pub(super) async fn clients(&self, count: usize, stride: usize, rate: Rate) -> Vec<usize> {
        let client = async |client| {
            self.in_turn(count, stride, &format!("client-{client}"), rate)
                .await
        };
        join_all((0..12).map(client)).await
    }

    pub(super) fn messages(&self) -> u64 {
        self.all()
            .iter()
            .map(|limits| limits.stats().messages)
            .sum()
    }
}
