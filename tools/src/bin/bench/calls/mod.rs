//! Times each call that users make, with a usual amount of state and with ten times that. Three
//! nodes run in this process.

mod jobs;
mod leases;
mod library;
mod requests;
mod saved_state;

use std::{
    path::Path,
    time::{Duration, Instant},
};

use phalanx::{
    Cluster, NodeId,
    certs::Authority,
    lb::{Backend, Fleet},
};

use crate::{Fallible, LIMIT, config, until};

/// There is one backend for this many keys.
const KEYS_PER_BACKEND: usize = 100;
/// The state file has this many records for each key.
const SAVED_RECORDS_PER_KEY: usize = 10;
/// The time for which each call is repeated.
const TIME_PER_CALL: Duration = Duration::from_millis(100);

/// A node with a map, and a pool of backends.
struct Scene {
    node: Cluster,
    peer: Cluster,
    fleet: Fleet,
    keys: Vec<String>,
    backends: Vec<String>,
}

/// Runs `program` for the commands, if there is one.
pub(crate) fn run(usual_key_count: usize, program: Option<&Path>) -> Fallible<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    let _context = runtime.enter();

    for key_count in [usual_key_count, 10 * usual_key_count] {
        let nodes = runtime.block_on(start_nodes())?;
        let scene = Scene::new(&nodes, key_count)?;
        println!("{key_count} keys, {} backends", scene.backends.len());

        library::measure(&scene, &runtime)?;
        leases::measure(&nodes, &scene.backends, &runtime)?;
        jobs::measure(&nodes, &scene.backends, &runtime)?;
        requests::measure(&scene, &runtime, program)?;
        for node in &nodes {
            runtime.block_on(node.stop())?;
        }

        saved_state::measure(SAVED_RECORDS_PER_KEY * key_count, &runtime, program)?;
    }
    Ok(())
}

/// Times a step that runs once.
fn once<T>(name: &str, step: impl FnOnce() -> Fallible<T>) -> Fallible<T> {
    let begun = Instant::now();
    let result = step()?;
    println!("{name:42}{:12.0} ms", begun.elapsed().as_secs_f64() * 1e3);
    Ok(result)
}

async fn start_nodes() -> Fallible<Vec<Cluster>> {
    let authority = Authority::generate("bench")?;
    let mut nodes = Vec::new();
    for name in ["lb-1", "lb-2", "lb-3"] {
        let identity = authority.issue(&NodeId::new(name)?)?;
        let node = Cluster::new(config(identity, nodes.first()))?;
        node.start().await?;
        node.wait_synced(LIMIT).await?;
        nodes.push(node);
    }
    Ok(nodes)
}

impl Scene {
    fn new(nodes: &[Cluster], key_count: usize) -> Fallible<Self> {
        let mut random = fastrand::Rng::with_seed(1);
        let backend_count = key_count.div_ceil(KEYS_PER_BACKEND);
        let scene = Self {
            node: nodes[0].clone(),
            peer: nodes[1].clone(),
            fleet: Fleet::attach(&nodes[0])?,
            keys: (0..key_count)
                .map(|_| format!("{:016x}", random.u64(..)))
                .collect(),
            backends: (0..backend_count)
                .map(|number| format!("web-{number}"))
                .collect(),
        };

        for (port, name) in (1_024..).zip(&scene.backends) {
            let mut backend = Backend::at(format!("192.0.2.1:{port}"));
            backend.set_pools(["web"]);
            scene.fleet.backends().set(name, backend)?;
        }

        let map = scene.node.map::<u64>("map")?;
        for key in &scene.keys {
            map.insert(key, &1)?;
        }
        let copy = scene.peer.map::<u64>("map")?;
        until("a peer has the keys", || copy.len() == key_count)?;
        Ok(scene)
    }

    fn key(&self, number: usize) -> &str {
        &self.keys[number % self.keys.len()]
    }

    fn backend(&self, number: usize) -> &str {
        &self.backends[number % self.backends.len()]
    }
}
