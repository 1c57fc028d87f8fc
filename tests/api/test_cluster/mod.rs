//! Tests `TestCluster` itself: that a seed replays, and the faults that a test can cause.

mod faults;
mod replay;
mod threads;

use std::{sync::Mutex, time::Duration};

use phalanx::{
    Cluster, Error, NodeId,
    lb::{Backend, Fleet},
    state::{Applied, StateProvider, StateType, SyncableState, Value},
};

const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn is_converged(nodes: &[Cluster]) -> bool {
    nodes
        .iter()
        .all(|node| nodes.iter().all(|peer| node.is_alive(&peer.node_id())))
}

/// A fleet with this number of backends in the pool `web`.
fn fleet_of(node: &Cluster, backend_count: u8) -> Result<Fleet, Error> {
    let fleet = Fleet::attach(node)?;
    for number in 1..=backend_count {
        let mut backend = Backend::at(format!("192.0.2.{number}:80"));
        backend.pool = Some("web".into());
        fleet.backends().set(format!("web-{number}"), backend)?;
    }
    Ok(fleet)
}

/// A provider that offers one more record of its own for each call that it has received.
struct Tally {
    node: NodeId,
    /// The keys of the records in each call.
    calls: Mutex<Vec<Vec<String>>>,
}

impl Tally {
    fn new(node: &Cluster) -> Self {
        Self {
            node: node.node_id(),
            calls: Mutex::default(),
        }
    }

    fn calls(&self) -> Vec<Vec<String>> {
        self.calls.lock().unwrap().clone()
    }
}

impl StateProvider for Tally {
    fn provider_type(&self) -> StateType {
        "tally".into()
    }

    fn sync_state(&self) -> Vec<SyncableState> {
        let record = |number: usize| {
            let key = format!("{}/{number}", self.node);
            let value = Value::encode(&number).unwrap();
            SyncableState::new("tally", key, value, 1, self.node.clone())
        };
        (0..=self.calls().len()).map(record).collect()
    }

    fn apply_remote_state(&self, states: Vec<SyncableState>) -> Applied {
        let keys = states.into_iter().map(|state| state.key).collect();
        self.calls.lock().unwrap().push(keys);
        Applied::default()
    }
}
