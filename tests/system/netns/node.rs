//! Nodes as processes with configuration files, and the queries that tests make of them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::join_all;
use phalanx::{Cluster, ClusterView, Config, EventKind, NodeId, SeedSource, stats::Stats};
use serde::{Deserialize, Serialize};

use crate::{
    netns::worker::warnings,
    support::{
        agents::Desk,
        namespaces::Host,
        process::{Worker, questions, say},
        wait::Wait,
    },
};

const ROUTES: &str = "routes";
/// The file next to a node's configuration that its [`Registry`] reads.
const REGISTRY: &str = "registry";

/// A node's view of the cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Look {
    pub(crate) alive: BTreeSet<String>,
    /// Where each node is to be reached.
    pub(crate) at: BTreeMap<String, String>,
    pub(crate) is_isolated: bool,
    /// Everything written.
    pub(crate) records: BTreeMap<String, String>,
    /// Events so far, by node; those about no node are under the empty name.
    pub(crate) told: Vec<(EventKind, String)>,
    /// The warnings that it has logged.
    pub(crate) warned: Vec<String>,
}

impl Look {
    pub(crate) fn told(&self, kind: EventKind) -> usize {
        self.told.iter().filter(|(told, _)| *told == kind).count()
    }

    /// Whether it has logged a warning with all of these in it.
    pub(crate) fn warned(&self, parts: &[&str]) -> bool {
        self.warned
            .iter()
            .any(|line| parts.iter().all(|part| line.contains(part)))
    }
}

impl Desk {
    /// Writes the certificate and configuration of a node of the library, the settings `more`
    /// included.
    pub(crate) fn plan(&self, name: &str, seeds: &[&str], more: &str) -> Plan {
        self.certify(name);
        let config = self.path(name).join("node.toml");
        let plan = Plan {
            name: name.into(),
            config,
        };
        plan.write(seeds, more);
        plan
    }
}

/// A node that can be started, again and again.
#[derive(Clone)]
pub(crate) struct Plan {
    name: String,
    config: PathBuf,
}

impl Plan {
    fn write(&self, seeds: &[&str], more: &str) {
        let tls = "tls = { ca = \"ca.pem\", cert = \"cert.pem\", key = \"key.pem\" }";
        let text = format!("[cluster]\nenabled = true\nseeds = {seeds:?}\n{tls}\n{more}\n");
        fs::write(&self.config, text).unwrap();
    }

    /// Gives its program a source of seeds that returns these, or changes what the source returns.
    pub(crate) fn register(&self, seeds: &[&str]) {
        fs::write(self.config.with_file_name(REGISTRY), seeds.join("\n")).unwrap();
    }

    /// The warnings about its configuration on that host.
    pub(crate) async fn diagnose(&self, host: &Host) -> String {
        Worker::on(host, &format!("doctor {}", self.config.display()))
            .line()
            .await
    }

    /// Starts it; it serves once this returns.
    pub(crate) async fn start(&self, host: &Host) -> Node {
        let mut worker = Worker::on(host, &format!("node {}", self.config.display()));
        assert_eq!(worker.line().await, "serves");
        Node {
            name: self.name.clone(),
            worker,
        }
    }
}

/// A node that runs.
pub(crate) struct Node {
    pub(crate) name: String,
    worker: Worker,
}

impl Node {
    pub(crate) async fn look(&mut self) -> Look {
        serde_json::from_str(&self.worker.ask("look").await).unwrap()
    }

    /// A figure of its statistics, by the path in them.
    pub(crate) async fn figure(&mut self, pointer: &str) -> serde_json::Value {
        let stats: serde_json::Value =
            serde_json::from_str(&self.worker.ask("stats").await).unwrap();
        stats.pointer(pointer).cloned().unwrap_or_default()
    }

    /// The node's `explain` output for a peer.
    pub(crate) async fn explain(&mut self, other: &str) -> String {
        self.worker.ask(&format!("explain {other}")).await
    }

    /// Sends a command to its process, and returns the answer.
    pub(crate) async fn ask(&mut self, command: &str) -> String {
        self.worker.ask(command).await
    }

    pub(crate) async fn write(&mut self, key: &str, value: &str) {
        assert_eq!(
            self.worker.ask(&format!("write {key} {value}")).await,
            "written"
        );
    }

    /// Leaves the cluster, gracefully, and ends.
    pub(crate) async fn stop(mut self) {
        assert_eq!(self.worker.ask("stop").await, "stopped");
    }

    pub(crate) async fn kill(self) {
        self.worker.kill().await;
    }
}

/// The current view of each node.
pub(crate) async fn looks(nodes: &mut [Node]) -> Vec<Look> {
    join_all(nodes.iter_mut().map(Node::look)).await
}

/// Waits until the views of the nodes meet the condition. Returns how long that took.
pub(crate) async fn until_seen(
    nodes: &mut [Node],
    what: &str,
    is_so: impl Fn(&[Look]) -> bool,
) -> Duration {
    let wait = Wait::begin();
    loop {
        let seen = looks(nodes).await;
        if is_so(&seen) {
            return wait.elapsed();
        }
        let names = nodes.iter().map(|node| &node.name);
        let seen: Vec<_> = names
            .zip(&seen)
            .map(|(name, look)| format!("{name}: {look:?}"))
            .collect();
        wait.pause(&format!("{what}\n{}", seen.join("\n"))).await;
    }
}

/// Whether all see that many alive, and hold the same.
pub(crate) fn agree(seen: &[Look], size: usize) -> bool {
    seen.iter()
        .all(|look| look.alive.len() == size && look.records == seen[0].records)
}

/// Fails if any node has seen a death.
#[track_caller]
pub(crate) fn assert_nobody_died(seen: &[Look]) {
    for look in seen {
        assert_eq!(look.told(EventKind::NodeDead), 0, "{:?}", look.told);
    }
}

/// A program's own source of seeds.
struct Registry(PathBuf);

impl SeedSource for Registry {
    fn seeds(&self) -> Vec<String> {
        fs::read_to_string(&self.0)
            .unwrap()
            .lines()
            .map(Into::into)
            .collect()
    }
}

/// The process of a node.
pub(crate) async fn serve(config: &Path) {
    let cluster = Cluster::new(Config::load(config).unwrap()).unwrap();
    let registry = config.with_file_name(REGISTRY);
    if registry.exists() {
        cluster.add_seed_source(Arc::new(Registry(registry)));
    }
    let told = Arc::new(Mutex::new(Vec::new()));
    let events = Arc::clone(&told);
    cluster.subscribe(move |event| {
        let about = event.node_id.as_ref().map_or_default(ToString::to_string);
        if event.kind != EventKind::StateChanged {
            events.lock().unwrap().push((event.kind, about));
        }
    });
    cluster.start().await.unwrap().expect("it is enabled");
    say("serves");
    let mut asked = questions();
    while let Some(line) = asked.next_line().await.unwrap() {
        let mut words = line.split(' ');
        match (words.next().unwrap(), words.next(), words.next()) {
            ("look", ..) => {
                say(&serde_json::to_string(&look(&cluster, &told.lock().unwrap())).unwrap());
            }
            ("stats", ..) => say(&serde_json::to_string::<Stats>(&cluster.stats()).unwrap()),
            ("explain", Some(node), _) => {
                let explanation = cluster.explain(&NodeId::new(node).unwrap());
                say(&explanation.map_or_default(|why| why.to_string().replace('\n', ";")));
            }
            ("write", Some(key), Some(value)) => {
                cluster
                    .broadcast(ROUTES, key, value)
                    .unwrap()
                    .expect("it runs");
                say("written");
            }
            ("slow", ..) => say(&crate::netns::slow_links::answer(&cluster, &line).await),
            ("stop", ..) => {
                cluster.stop().await.unwrap();
                return say("stopped");
            }
            _ => panic!("{line}: no such command"),
        }
    }
}

fn look(cluster: &Cluster, told: &[(EventKind, String)]) -> Look {
    let records = cluster.states(&ROUTES.into()).into_iter();
    Look {
        alive: cluster
            .alive_nodes()
            .iter()
            .map(ToString::to_string)
            .collect(),
        at: cluster
            .all_nodes()
            .iter()
            .map(|(id, node)| (id.to_string(), node.address.to_string()))
            .collect(),
        is_isolated: matches!(cluster.view(), ClusterView::Isolated(_)),
        records: records
            .map(|record| (record.key, record.value.decode().unwrap()))
            .collect(),
        told: told.to_vec(),
        warned: warnings(),
    }
}
