//! `phalanx` with its defaults: a certificate for each node, mutual TLS, nothing tuned.

use std::{fs, ops::Range, path::Path, sync::Arc, time::Duration};

use futures_util::StreamExt as _;
use phalanx::{
    Cluster, Config, Error, Map, NodeId,
    certs::Authority,
    state::{Applied, StateChange, StateProvider, StateStream, StateType, SyncableState},
};
use tokio::runtime::Handle;

use super::{Node, Observer, Product, Reporting, Setup, key, name, value};
use crate::Failure;

const OF: &str = "updates";
/// The longest interval there is.
const DAY: Duration = Duration::from_hours(24);
/// The pause of a writer whose node has too much unsent.
const RETRY: Duration = Duration::from_millis(1);
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn prepare(home: &Path, nodes: usize) -> Result<(), Failure> {
    let authority = Authority::generate("peers")?;
    for number in 0..nodes {
        let dir = home.join(name(number));
        fs::create_dir(&dir)?;
        authority
            .issue(&NodeId::new(name(number))?)?
            .write_to(dir)?;
    }
    Ok(())
}

pub(super) async fn start(setup: &Setup, observer: Observer) -> Result<Box<dyn Node>, Failure> {
    let mut config = Config::default();
    config.enabled = true;
    config.bind_address = setup.address().ip();
    config.bind_port = setup.address().port();
    config.seeds = setup.seed().iter().map(ToString::to_string).collect();
    config.zone = setup.zone();
    let dir = setup.home.join(setup.name());
    config.tls.ca = Some(dir.join("ca.pem"));
    config.tls.cert = Some(dir.join("cert.pem"));
    config.tls.key = Some(dir.join("key.pem"));
    if setup.quiet {
        config.ping_interval = DAY;
        config.gossip_interval = DAY;
        config.push_pull_interval = Duration::from_secs(1);
    }
    let cluster = Cluster::new(config)?;
    let map = (setup.system.product == Product::Phalanx)
        .then(|| cluster.map(OF))
        .transpose()?;
    if setup.reporting != Reporting::Off {
        listen(&cluster, setup, observer)?;
    }
    cluster.start().await?;
    Ok(Box::new(Started {
        cluster,
        map,
        runtime: Handle::current(),
    }))
}

/// Passes updates and deaths to `observer`. Updates are read by a task, as those of `iroh-gossip`
/// are.
fn listen(cluster: &Cluster, setup: &Setup, observer: Observer) -> Result<(), Failure> {
    let product = setup.system.product;
    if product == Product::PhalanxProvider {
        cluster.register_provider(Arc::new(Listener { of: OF, observer }))?;
        return Ok(());
    }
    cluster.register_provider(Arc::new(Listener {
        of: "unwritten",
        observer: observer.clone(),
    }))?; // for the deaths
    if product == Product::Phalanx {
        tokio::spawn(read_map(cluster.map(OF)?, observer));
    } else {
        tokio::spawn(read_watch(cluster.watch(&OF.into()), observer));
    }
    Ok(())
}

async fn read_map(map: Map<String>, observer: Observer) {
    let mut changes = map.changes();
    while let Some((key, _)) = changes.next().await {
        observer.update(&key);
    }
}

async fn read_watch(mut changes: StateStream, observer: Observer) {
    while let Some(change) = changes.next().await {
        if let StateChange::Put { new, .. } = change {
            observer.store(&new.key, new.value.decode().expect("every value is a text"));
        }
    }
}

struct Started {
    cluster: Cluster,
    /// `None` for the columns that use the untyped store.
    map: Option<Map<String>>,
    runtime: Handle,
}

impl Started {
    fn put(&self, update: u64, changed: u64) -> Result<(), Error> {
        match &self.map {
            Some(map) => map.insert(&key(update), &value(update, changed)),
            None => self
                .cluster
                .broadcast(OF, key(update), &value(update, changed))
                .map(drop),
        }
    }
}

impl Node for Started {
    fn sees(&self) -> usize {
        self.cluster.cluster_size()
    }

    fn write(&self, updates: Range<u64>) {
        self.load(updates, 0);
    }

    fn load(&self, updates: Range<u64>, changed: u64) {
        for update in updates {
            while let Err(error) = self.put(update, changed) {
                assert!(matches!(error, Error::Overloaded { .. }), "{error}");
                std::thread::park_timeout(RETRY);
            }
        }
    }

    fn confirm(&self) -> Result<usize, Failure> {
        let map = self.map.as_ref().ok_or("this column has no map")?;
        let value = value(0, 0);

        let confirmation = map.insert_confirmed("k", &value, CONFIRM_TIMEOUT);
        let spread = self.runtime.block_on(confirmation)?;
        Ok(spread.reached.len())
    }

    fn has(&self, key: &str) -> bool {
        self.map.as_ref().is_some_and(|map| map.get(key).is_some())
    }

    fn holds(&self) -> usize {
        self.map.as_ref().map_or(0, Map::len)
    }
}

/// A program that takes part: it is handed what others wrote.
struct Listener {
    of: &'static str,
    observer: Observer,
}

impl StateProvider for Listener {
    fn provider_type(&self) -> StateType {
        self.of.into()
    }

    fn sync_state(&self) -> Vec<SyncableState> {
        Vec::new()
    }

    fn apply_remote_state(&self, states: Vec<SyncableState>) -> Applied {
        for record in &states {
            self.observer.store(
                &record.key,
                record.value.decode().expect("every value is a text"),
            );
        }
        Applied {
            applied: states.len(),
            ..Applied::default()
        }
    }

    fn on_node_failure(&self, node: &NodeId) {
        self.observer.death(node.as_str());
    }
}
