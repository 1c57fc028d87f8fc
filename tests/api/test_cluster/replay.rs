//! One seed gives one history, whatever else the machine does.

use std::{
    future::pending,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
};

use phalanx::{
    Cluster, Config, Error, NodeId,
    certs::Authority,
    jobs::{Job, Jobs},
    lb::{
        Backend, Counters, Fleet,
        conntrack::{Conntrack, Flow, FlowKey},
        limits::{Limits, Rate},
    },
    testing::{TestCluster, for_each_seed},
};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::{Tally, is_converged, millis, secs};

const NODE_COUNT: usize = 4;
const STEPS_PER_PHASE: u16 = 40;

/// Everything that the programs have seen, and that the nodes have sent, each with its time.
#[derive(Clone)]
struct History {
    began_at: Instant,
    lines: Arc<Mutex<Vec<String>>>,
}

impl History {
    fn add(&self, node: &NodeId, text: impl std::fmt::Debug) {
        let line = format!("{:?} {node} {text:?}", self.began_at.elapsed());
        self.lines.lock().unwrap().push(line);
    }

    fn add_traffic(&self, nodes: &[Cluster]) {
        for node in nodes {
            let counters = node.stats().gossip.counters;
            let gossip = ("messages", counters.messages_sent, counters.bytes_sent);
            self.add(&node.node_id(), gossip);

            for peer in nodes.iter().map(Cluster::node_id) {
                let connection = node.explain(&peer).and_then(|link| link.connection);
                let sent = connection.map(|sent| (sent.packets_sent, sent.bytes_sent));
                self.add(&node.node_id(), ("packets", peer, sent));
            }
        }
    }
}

/// A program that uses each part of the library.
struct Program {
    node: Cluster,
    history: History,
    sessions: phalanx::Map<u16>,
    fleet: Fleet,
    flows: Conntrack,
    counters: Counters,
    limits: Limits,
    tally: Arc<Tally>,
}

impl Program {
    fn start(cluster: &TestCluster, index: usize, history: &History) -> Result<Self, Error> {
        let node = cluster[index].clone();
        let tally = Arc::new(Tally::new(&node));
        node.register_provider(Arc::clone(&tally) as _)?;

        // A subscriber that writes makes its thread's timing part of the traffic.
        let (id, log) = (node.node_id(), history.clone());
        let seen = node.node_map::<usize>("seen")?;
        let _subscription = node.subscribe(move |event| {
            log.add(&id, (event.kind, &event.node_id));
            if event.kind != phalanx::EventKind::StateChanged {
                let _ = seen.insert("events", &log.lines.lock().unwrap().len());
            }
        });

        let jobs = Jobs::attach(&node, "feeds")?;
        let (id, log) = (node.node_id(), history.clone());
        let work = move |job| count(job, id.clone(), log.clone());
        cluster.spawn(index, async move {
            jobs.run(["a", "b", "c", "d", "e"], work, pending()).await
        });

        Ok(Self {
            history: history.clone(),
            sessions: node.map("sessions")?,
            fleet: Fleet::attach(&node)?,
            flows: Conntrack::attach(&node)?,
            counters: Counters::attach(&node)?,
            limits: Limits::attach(&node)?,
            tally,
            node,
        })
    }

    fn step(&self, step: u16) {
        let key = format!("key-{}", step % 7);
        let client = ([198, 51, 100, 1], step % 9).into();
        let flow = FlowKey::udp(client, ([203, 0, 113, 1], 443).into());
        if self.flows.route(&flow, 100).is_none() {
            self.flows.insert(flow, Flow::new(Some(client)));
        }

        let mut listed = Backend::at(format!("192.0.2.1:{}", 1 + step % 5));
        listed.pool = Some("web".into());
        let outcomes = (
            self.sessions.insert(&key, &step).is_ok(),
            self.counters.add(&key, 1, secs(2)).is_ok(),
            self.fleet.backends().set(&key, listed).is_ok(),
        );

        let picked = self.fleet.pool("web").pick();
        let readings = (
            self.sessions.entries(),
            self.counters.sum(&key),
            self.limits.check("client", Rate::per_second(2)),
            picked.map(|picked| picked.name().to_owned()).ok(),
            self.tally.calls().last().cloned(),
        );
        self.history.add(&self.node.node_id(), (outcomes, readings));
    }
}

async fn count(
    mut job: Job,
    node: NodeId,
    history: History,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let mut count: u64 = job.load()?.unwrap_or_default();
    history.add(&node, (job.name(), count));

    loop {
        tokio::select! {
            biased;
            None = job.next_request() => return Ok(()),
            () = sleep(millis(300)) => count += 1,
        }
        job.save(&count)?;
    }
}

async fn run_phase(cluster: &TestCluster, programs: &[Program]) {
    for step in 0..STEPS_PER_PHASE {
        programs[usize::from(step) % NODE_COUNT].step(step);
        sleep(millis(200)).await;
    }
    programs[0].history.add_traffic(cluster);
}

/// Goes through each kind of fault, with certificates and state files of the test's own.
async fn live_through_faults() -> Result<Vec<String>, Error> {
    let authority = Authority::generate("edge")?;
    let state_dir = TempDir::new().unwrap();
    let configure = |index, mut config: Config| {
        let id = NodeId::new(format!("n{index}")).unwrap();
        config.identity = Some(authority.issue(&id).unwrap());
        config.state_dir = Some(state_dir.path().join(id.as_str()));
        config
    };

    let mut cluster = TestCluster::start_with(NODE_COUNT, configure).await?;
    let history = History {
        began_at: Instant::now(),
        lines: Arc::default(),
    };
    let programs = (0..NODE_COUNT)
        .map(|index| Program::start(&cluster, index, &history))
        .collect::<Result<Vec<_>, _>>()?;

    cluster.lose(3);
    cluster.cut(0, 1);
    run_phase(&cluster, &programs).await;

    cluster.pause(2);
    cluster.set_wall_clock(3, cluster.wall_clock(3) + secs(90));
    run_phase(&cluster, &programs).await;

    cluster.resume(2);
    cluster.heal();
    cluster.crash(1);
    cluster[3].stop().await?;
    run_phase(&cluster, &programs).await;

    cluster.restart(1).await?;
    cluster.restart(3).await?;
    cluster.until("all are back", is_converged).await;
    run_phase(&cluster, &programs).await;

    let lines = history.lines.lock().unwrap().clone();
    Ok(lines)
}

fn history_of(seed: u64) -> Vec<String> {
    let mut lines = Vec::new();
    let run = async || {
        lines = live_through_faults().await?;
        Ok::<(), Error>(())
    };
    for_each_seed([seed], run).unwrap();
    lines
}

#[track_caller]
fn assert_same(first: &[String], second: &[String]) {
    for (number, (first, second)) in first.iter().zip(second).enumerate() {
        assert_eq!(first, second, "line {number} differs");
    }
    assert_eq!(first.len(), second.len());
}

#[test]
fn the_seeds_of_a_loop_give_different_histories_unless_the_variable_names_one() {
    let mut runs = Vec::new();
    let run = async || {
        let cluster = TestCluster::start(3).await?;
        sleep(secs(10)).await;
        let bytes_sent = |node: &Cluster| node.stats().gossip.counters.bytes_sent;
        runs.push((cluster.seed(), cluster.iter().map(bytes_sent).collect()));
        Ok::<(), Error>(())
    };
    for_each_seed(5..9, run).unwrap();

    let (seeds, mut traffic): (Vec<u64>, Vec<Vec<u64>>) = runs.into_iter().unzip();
    if let Ok(seed) = std::env::var("PHALANX_TEST_SEED") {
        assert_eq!(seeds, [seed.parse::<u64>().unwrap()]);
        return;
    }

    traffic.dedup();
    assert_eq!(seeds, [5, 6, 7, 8]);
    assert!(traffic.len() > 1, "{traffic:?}");
}

#[test]
fn a_loop_ends_at_the_first_error() {
    let mut run_count = 0;
    let result = for_each_seed(0..5, async || {
        run_count += 1;
        Err("failed")
    });

    assert_eq!((result, run_count), (Err("failed"), 1));
}

/// Runs a test of this file in a child process, and returns what the harness shows.
fn output_with_variable(value: &str) -> String {
    let output = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["--ignored", "a_child_that_fails_by_an_error"])
        .env("PHALANX_TEST_SEED", value)
        .output()
        .unwrap();

    assert!(!output.status.success());
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test(start_paused = true)]
#[ignore = "only the test of the variable runs it"]
async fn a_child_that_fails_by_an_error() -> Result<(), String> {
    let seed = TestCluster::start(1).await.unwrap().seed();
    Err(format!("ran with {seed}"))
}

#[test]
fn the_variable_sets_the_seed_and_a_failed_test_shows_it() {
    let output = output_with_variable("41");
    assert!(output.contains("ran with 41"), "{output}");
    assert!(output.contains("PHALANX_TEST_SEED=41"), "{output}");

    let output = output_with_variable("0..50");
    assert!(output.contains("set it to a seed"), "{output}");
}

mod slow {
    use super::*;

    #[test]
    fn a_seed_gives_the_same_history_beside_a_busy_loop() {
        let first = history_of(1);

        let is_done = AtomicBool::new(false);
        let second = thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(Relaxed) {
                    std::hint::spin_loop();
                }
            });

            let second = scope.spawn(|| history_of(1)).join();
            is_done.store(true, Relaxed);
            second.unwrap()
        });

        assert_same(&first, &second);
        let traffic = first.iter().filter(|line| line.contains("messages"));
        for line in traffic.rev().take(NODE_COUNT) {
            println!("twice: {line}");
        }
    }
}
