//! Nodes of the library on real sockets, and a record of their events.

use std::{
    collections::BTreeMap,
    net::Ipv4Addr,
    sync::{Arc, Mutex},
    time::Duration,
};

use phalanx::{
    Cluster, ClusterEvent, Config, EventData, EventKind, NodeId,
    certs::{Authority, Identity},
    state::{Applied, StateProvider, StateType, SyncableState},
};

use crate::support::wait::until;

pub(crate) fn id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

pub(crate) fn authority() -> Authority {
    Authority::generate("test").unwrap()
}

/// A node's configuration, with quick probes.
///
/// A suspicion lasts three seconds, as by default. With the default multiplier it would last 0.6 s,
/// and a process that a busy machine stalls for so long would be declared dead.
pub(crate) fn config(identity: Identity, seeds: &[&Cluster]) -> Config {
    #[cfg(unix)]
    super::process::allow_open_files();
    let mut config = Config::default();
    config.enabled = true;
    config.bind_address = Ipv4Addr::LOCALHOST.into();
    config.bind_port = 0;
    config.ping_interval = Duration::from_millis(200);
    config.ping_timeout = Duration::from_millis(100);
    config.suspicion_mult = 15;
    config.push_pull_interval = Duration::from_secs(2);
    config.seeds = seeds
        .iter()
        .map(|seed| seed.local_node().address.to_string())
        .collect();
    config.identity = Some(identity);
    config
}

pub(crate) fn node(authority: &Authority, name: &str, seeds: &[&Cluster]) -> Config {
    config(authority.issue(&id(name)).unwrap(), seeds)
}

pub(crate) async fn started(config: Config) -> Cluster {
    let cluster = Cluster::new(config).unwrap();
    cluster.start().await.unwrap().expect("it is enabled");
    cluster
}

/// That many nodes, `n0` first, which see one another.
pub(crate) async fn fleet(authority: &Authority, size: usize) -> Vec<Cluster> {
    fleet_of(authority, size, |config| config).await
}

/// The same with what `set` sets.
pub(crate) async fn fleet_of(
    authority: &Authority,
    size: usize,
    set: fn(Config) -> Config,
) -> Vec<Cluster> {
    let mut fleet: Vec<Cluster> = Vec::new();
    for number in 0..size {
        let seeds: Vec<_> = fleet.first().into_iter().collect();
        fleet.push(started(set(node(authority, &format!("n{number}"), &seeds))).await);
    }
    until("all see all", || {
        fleet.iter().all(|node| node.cluster_size() == size)
    })
    .await;
    fleet
}

/// A record's value as text.
pub(crate) fn text(cluster: &Cluster, of: &StateType, key: &str) -> Option<String> {
    cluster
        .get(of, key)
        .map(|record| record.value.decode().unwrap())
}

/// Proof that a cluster goes on serving: one more node joins it, and what that one writes arrives.
pub(crate) async fn still_serves(cluster: &Cluster, authority: &Authority, name: &str) {
    let good = started(node(authority, name, &[cluster])).await;
    good.broadcast("proof", name, name).unwrap();
    until("the cluster goes on serving", || {
        text(cluster, &"proof".into(), name).as_deref() == Some(name)
    })
    .await;
    good.stop().await.unwrap();
}

/// What a cluster has told its subscribers so far.
#[derive(Clone)]
pub(crate) struct Log(Arc<Mutex<Vec<ClusterEvent>>>);

impl Log {
    pub(crate) fn of(cluster: &Cluster) -> Self {
        let log = Self(Arc::default());
        let events = Arc::clone(&log.0);
        cluster.subscribe(move |event: &ClusterEvent| events.lock().unwrap().push(event.clone()));
        log
    }

    pub(crate) fn told(&self, kind: EventKind, node: &str) -> usize {
        let is = |event: &&ClusterEvent| {
            event.kind == kind && event.node_id.as_ref().is_some_and(|id| id.as_str() == node)
        };
        self.0.lock().unwrap().iter().filter(is).count()
    }

    /// What the events of that kind say, in words.
    pub(crate) fn reasons(&self, kind: EventKind) -> Vec<String> {
        let reason = |event: &ClusterEvent| match &event.data {
            EventData::Reason(reason) if event.kind == kind => Some(reason.clone()),
            _ => None,
        };
        self.0.lock().unwrap().iter().filter_map(reason).collect()
    }

    pub(crate) fn kinds(&self) -> Vec<EventKind> {
        self.0
            .lock()
            .unwrap()
            .iter()
            .map(|event| event.kind)
            .collect()
    }
}

/// A provider that keeps weights in a map of its own.
pub(crate) struct Weights(StateType, Mutex<BTreeMap<String, u32>>);

impl Weights {
    pub(crate) fn at(cluster: &Cluster) -> Arc<Self> {
        Self::of_type(cluster, "weights".into())
    }

    pub(crate) fn of_type(cluster: &Cluster, state_type: StateType) -> Arc<Self> {
        let weights = Arc::new(Self(state_type, Mutex::default()));
        cluster.register_provider(weights.clone()).unwrap();
        weights
    }

    pub(crate) fn all(&self) -> BTreeMap<String, u32> {
        self.1.lock().unwrap().clone()
    }
}

impl StateProvider for Weights {
    fn provider_type(&self) -> StateType {
        self.0.clone()
    }

    fn sync_state(&self) -> Vec<SyncableState> {
        Vec::new()
    }

    fn apply_remote_state(&self, states: Vec<SyncableState>) -> Applied {
        let mut weights = self.1.lock().unwrap();
        for state in states {
            if state.deleted {
                weights.remove(&state.key);
            } else {
                weights.insert(state.key, state.value.decode().unwrap_or_default());
            }
        }
        Applied::default()
    }
}
