//! `phalanx` with its defaults: a certificate for each node, mutual TLS, nothing tuned.

use std::{fs, ops::Range, path::Path, sync::Arc, time::Duration};

use futures_util::StreamExt as _;
use phalanx::{
    Applied, Authority, Cluster, Config, Map, NodeId, StateChange, StateProvider, StateStream, StateType,
    SyncableState, Value,
};
use tokio::runtime::Handle;

use super::{Node, Observer, Product, Reporting, Setup, key, name, value};
use crate::Failure;

const OF: &str = "updates";
/// The longest interval there is.
const DAY: Duration = Duration::from_hours(24);
/// As many records as one call is given.
const BATCH: usize = 10_000;
const LIMIT: Duration = Duration::from_mins(2);

pub(super) fn prepare(home: &Path, nodes: usize) -> Result<(), Failure> {
    let authority = Authority::generate("peers")?;
    for number in 0..nodes {
        let dir = home.join(name(number));
        fs::create_dir(&dir)?;
        authority.issue(&NodeId::new(name(number))?)?.write_to(dir)?;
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
    if setup.reporting != Reporting::Off {
        listen(&cluster, setup, observer)?;
    }
    cluster.start().await?;
    Ok(Box::new(Started { cluster, runtime: Handle::current() }))
}

/// Passes updates and deaths to `observer`. Timed updates are read by a task, as those of `iroh-gossip` are.
fn listen(cluster: &Cluster, setup: &Setup, observer: Observer) -> Result<(), Failure> {
    let product = setup.system.product;
    if product == Product::PhalanxProvider || setup.reporting == Reporting::Counts {
        cluster.register_provider(Arc::new(Listener { of: OF, observer }))?;
        return Ok(());
    }
    cluster.register_provider(Arc::new(Listener { of: "unwritten", observer: observer.clone() }))?; // for the deaths
    if product == Product::PhalanxMap {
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
            observer.update(&new.key);
        }
    }
}

struct Started {
    cluster: Cluster,
    runtime: Handle,
}

impl Started {
    fn put(&self, updates: Range<u64>, changed: u64) -> Result<(), Failure> {
        let id = self.cluster.node_id();
        let record = |update| {
            let value = Value::encode(&value(update, changed))?;
            Ok(SyncableState::new(OF, key(update), value, self.cluster.next_version(), id.clone()))
        };
        for first in updates.clone().step_by(BATCH) {
            let batch = first..updates.end.min(first + BATCH as u64);
            let records = batch.map(record).collect::<Result<Vec<_>, phalanx::Error>>()?;
            self.runtime.block_on(self.cluster.broadcast_many_flushed(records, LIMIT))?;
        }
        Ok(())
    }
}

impl Node for Started {
    fn sees(&self) -> usize {
        self.cluster.cluster_size()
    }

    fn write(&self, updates: Range<u64>) {
        let done = if updates.end - updates.start == 1 {
            let (key, value) = (key(updates.start), value(updates.start, 0));
            self.cluster.broadcast(OF, key, &value).map(drop).map_err(Into::into)
        } else {
            self.put(updates, 0)
        };
        done.expect("a running node takes updates");
    }

    fn load(&self, updates: Range<u64>, changed: u64) {
        self.put(updates, changed).expect("a running node takes updates");
    }

    fn holds(&self) -> usize {
        usize::try_from(self.cluster.stats().gossip.counters.records_held).unwrap_or(usize::MAX)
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
            self.observer.update(&record.key);
        }
        Applied { applied: states.len(), ..Applied::default() }
    }

    fn on_node_failure(&self, node: &NodeId) {
        self.observer.death(node.as_str());
    }
}
