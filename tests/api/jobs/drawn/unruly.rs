//! Takes a service whose tasks misbehave through drawn events.
//!
//! In an orderly event no job runs twice, and each starts from its last save. After any event,
//! each job has one task, and the furthest state that any side has saved.

use std::collections::{BTreeMap, BTreeSet};

use phalanx::{
    Cluster, Config, Error,
    jobs::Jobs,
    testing::{TestCluster, for_each_seed},
};
use tempfile::TempDir;
use tokio::{
    sync::oneshot,
    task::JoinHandle,
    time::{Instant, sleep},
};

use super::{
    seeds,
    tasks::{self, RELIABLE_KINDS, SharedWorld, State, UNRELIABLE_KINDS, kind_of},
};
use crate::jobs::{millis, secs};

const EVENTS_PER_HISTORY: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    Restarts,
    AddAndRemove,
    SlowLink,
    FullStore,
    Cut,
    Pause,
    RestartOfAll,
    /// It needs real time and does not replay, so it is the last event of its history.
    #[cfg(unix)]
    TakeOver,
}

/// The call of `Jobs::run` at one node, and the `stop` after it.
struct Process {
    sigterm: oneshot::Sender<()>,
    task: JoinHandle<Result<(), Error>>,
}

struct Service {
    cluster: TestCluster,
    /// The handle of each node's current process.
    nodes: Vec<Cluster>,
    processes: BTreeMap<usize, Process>,
    added: BTreeSet<String>,
    world: SharedWorld,
    rng: fastrand::Rng,
    dir: TempDir,
}

fn listed() -> impl Iterator<Item = String> {
    let kinds = RELIABLE_KINDS.into_iter().chain(UNRELIABLE_KINDS);
    kinds.map(|kind| format!("{kind}-listed"))
}

fn jobs_at(node: &Cluster) -> Jobs {
    Jobs::attach(node, "unruly").unwrap()
}

impl Service {
    async fn start(mut rng: fastrand::Rng, cluster: TestCluster, dir: TempDir) -> Self {
        let far_nodes: Vec<_> = (0..rng.usize(..cluster.len())).collect();
        cluster.delay(&[&far_nodes], millis([1, 10, 40][rng.usize(..3)]));

        let mut service = Self {
            nodes: cluster.to_vec(),
            cluster,
            processes: BTreeMap::new(),
            added: BTreeSet::new(),
            world: SharedWorld::new(rng.fork()),
            rng,
            dir,
        };
        for index in 0..service.nodes.len() {
            service.spawn(index);
        }
        for kind in RELIABLE_KINDS.into_iter().chain(UNRELIABLE_KINDS) {
            service.add(format!("{kind}-added")).await;
        }

        sleep(secs(5)).await;
        service
    }

    fn draw_node(&mut self) -> usize {
        self.rng.usize(..self.nodes.len())
    }

    fn all_jobs(&self) -> Vec<String> {
        listed().chain(self.added.iter().cloned()).collect()
    }

    fn spawn(&mut self, index: usize) {
        let node = self.nodes[index].clone();
        let world = self.world.clone();
        let (sigterm, termination) = oneshot::channel();

        let task = self.cluster.spawn(index, async move {
            let work = move |job| tasks::work(job, index, world.clone());
            let until = async { termination.await.unwrap_or_default() };
            jobs_at(&node).run(listed(), work, until).await?;
            node.stop().await
        });
        self.processes.insert(index, Process { sigterm, task });
    }

    async fn terminate(&mut self, index: usize) {
        let process = self.processes.remove(&index).unwrap();
        process.sigterm.send(()).unwrap();
        process.task.await.unwrap().unwrap();
    }

    async fn restart(&mut self, index: usize) {
        self.cluster.restart(index).await.unwrap();
        self.spawn(index);
    }

    async fn add(&mut self, job: String) {
        let node = self.draw_node();
        let jobs = jobs_at(&self.nodes[node]);
        assert!(jobs.add(&job, &State::default()).await.unwrap());
        self.added.insert(job);
    }

    async fn pause_up_to(&mut self, millis_max: u64) {
        sleep(millis(self.rng.u64(..=millis_max))).await;
    }

    /// Lets the quick tasks save 50 times a second. Doing so all the time would take too long.
    async fn rush(&mut self) {
        self.world.lock().is_rushing = true;
        sleep(secs(4)).await;
    }

    async fn go_through(&mut self, event: Event) {
        match event {
            Event::Restarts => {
                self.rush().await;
                self.restart_under_requests().await;
            }
            Event::AddAndRemove => self.add_and_remove().await,
            Event::SlowLink => self.restart_on_slow_link().await,
            Event::FullStore => self.restart_with_full_store().await,
            Event::Cut => self.cut().await,
            Event::Pause => self.pause_node().await,
            Event::RestartOfAll => self.restart_all().await,
            #[cfg(unix)]
            Event::TakeOver => self.take_over().await,
        }
    }

    /// Restarts a node, while another asks the reliable jobs and floods one that hangs.
    async fn restart_under_requests(&mut self) {
        let index = self.draw_node();
        let front = jobs_at(&self.nodes[(index + 1) % self.nodes.len()]);
        let mut jobs = self.all_jobs();
        jobs.retain(|job| RELIABLE_KINDS.contains(&kind_of(job)));

        let world = self.world.clone();
        let client = tokio::spawn(async move {
            for job in jobs.iter().cycle() {
                for flooder in std::iter::repeat_n(front.clone(), 2) {
                    tokio::spawn(async move { flooder.request("hangs-added", "", secs(5)).await });
                }
                if let Err(error) = front.request(job, "", secs(5)).await {
                    world.lock().judge.faults.push(format!("{job}: {error}"));
                }
                sleep(millis(100)).await;
            }
        });

        self.world.lock().is_rushing = self.rng.u8(..4) == 0;
        self.terminate(index).await;
        self.pause_up_to(1_000).await;
        self.restart(index).await;
        sleep(secs(3)).await;
        client.abort();
    }

    async fn add_and_remove(&mut self) {
        let starts = |world: &SharedWorld, job: &str| world.lock().judge.jobs[job].start_count;
        let starts_before =
            RELIABLE_KINDS.map(|kind| starts(&self.world, &format!("{kind}-listed")));

        let added = Vec::from_iter(self.added.iter().cloned());
        let job = self.rng.choice(added).unwrap();
        let node = self.draw_node();
        jobs_at(&self.nodes[node]).remove(&job).unwrap();

        let has_ended = |_: &[_]| self.world.lock().judge.jobs[&job].task_count == 0;
        self.cluster.until("its task ends", has_ended).await;
        sleep(secs(2)).await;
        assert_eq!(self.world.lock().judge.jobs[&job].task_count, 0);
        for node in &self.nodes {
            assert!(!jobs_at(node).names().contains(&job));
        }

        // The judge now expects the job to start from nothing.
        self.world.lock().judge.jobs.remove(&job);
        self.add(job).await;
        sleep(secs(2)).await;

        let starts_after =
            RELIABLE_KINDS.map(|kind| starts(&self.world, &format!("{kind}-listed")));
        assert_eq!(starts_before, starts_after);
    }

    /// The slow link is that of the node which restarts, or that of an heir.
    async fn restart_on_slow_link(&mut self) {
        let slow_node = self.draw_node();
        let rate = self.rng.u64(400_000..4_000_000);
        self.cluster.limit_rate(&[&[slow_node]], rate);

        let index = self.draw_node();
        self.terminate(index).await;
        self.restart(index).await;
        self.nodes[index].wait_synced(secs(120)).await.unwrap();
        sleep(secs(5)).await;

        self.cluster.limit_rate(&[], u64::MAX);
    }

    async fn restart_with_full_store(&mut self) {
        let cache = self.nodes[0].map::<String>("cache").unwrap();
        let mut keys = Vec::new();
        for value_len in [50_000, 2_000, 0] {
            while cache
                .insert(&keys.len().to_string(), &"x".repeat(value_len))
                .is_ok()
            {
                keys.push(keys.len().to_string());
            }
        }
        sleep(secs(1)).await;

        self.restart_under_requests().await;

        self.nodes[0].wait_synced(secs(120)).await.unwrap();
        for key in keys {
            cache.remove(&key).unwrap();
        }
    }

    /// Cuts some nodes off. The tasks of one side may only fail meanwhile.
    async fn cut(&mut self) {
        let mut indexes: Vec<_> = (0..self.nodes.len()).collect();
        self.rng.shuffle(&mut indexes);
        let side = &indexes[..self.rng.usize(1..indexes.len())];

        self.world.lock().judge.is_disorderly = true;
        if self.rng.bool() {
            self.world.lock().without_source.extend(side);
        }
        self.cluster.partition(&[side]);
        self.pause_up_to(70_000).await;
        self.rush().await;

        self.world.lock().without_source.clear();
        self.world.lock().is_quiet = self.rng.bool();
        self.cluster.heal();
        sleep(secs(2)).await;
    }

    async fn pause_node(&mut self) {
        let index = self.draw_node();
        self.world.lock().judge.is_disorderly = true;
        self.cluster.pause(index);
        self.pause_up_to(30_000).await;

        self.rush().await;
        self.cluster.resume(index);
        sleep(secs(2)).await;
    }

    /// Stops all nodes in turn, while the others work on, and starts them in another order.
    async fn restart_all(&mut self) {
        let mut indexes: Vec<_> = (0..self.nodes.len()).collect();
        self.rng.shuffle(&mut indexes);
        for index in &indexes {
            self.terminate(*index).await;
            self.pause_up_to(4_000).await;
        }

        self.world.lock().judge.is_disorderly = true;
        self.world.lock().is_quiet = self.rng.bool();
        self.rng.shuffle(&mut indexes);
        for index in indexes {
            self.restart(index).await;
            self.pause_up_to(8_000).await;
        }
    }

    #[cfg(unix)]
    async fn take_over(&mut self) {
        let socket = self.dir.path().join("upgrade");
        let index = self.rng.usize(1..self.nodes.len()); // the first node has no seeds
        let old_node = self.nodes[index].clone();

        self.world.lock().hang_max = millis(300);
        self.terminate(index).await;
        old_node.take_over(&socket).await.unwrap();
        self.spawn(index);
        sleep(secs(20)).await;

        // The old process answers on a thread that a simulation does not wait for.
        let new_node = Cluster::new(old_node.config()).unwrap();
        tokio::time::resume();
        new_node.take_over(&socket).await.unwrap();
        let old_process = self.processes.remove(&index).unwrap();
        old_process.task.await.unwrap().unwrap();
        tokio::time::pause();

        self.nodes[index] = new_node;
        self.spawn(index);
        sleep(secs(5)).await;
    }

    /// Returns the jobs that do not have exactly one task, or that lack their furthest state.
    async fn unsettled_jobs(&self) -> Vec<String> {
        let front = jobs_at(&self.nodes[0]);
        let mut unsettled = Vec::new();
        for job in self.all_jobs() {
            let answer = front.request_value::<u64>(&job, &(), secs(20)).await;
            let record = self.world.lock().judge.jobs[&job];

            if record.task_count != 1 || answer.as_ref().ok() != Some(&record.furthest) {
                unsettled.push(format!("{job}: {answer:?}, {record:?}"));
            }
        }
        unsettled
    }

    /// Waits without items until the service has settled, and reports the faults so far.
    async fn check(&mut self, context: &str) {
        self.world.lock().is_quiet = true;
        self.world.lock().is_rushing = false;

        let is_whole = |node: &Cluster| node.is_synced() && node.cluster_size() == self.nodes.len();
        let are_all_whole = |_: &[_]| self.nodes.iter().all(is_whole);
        self.cluster.until("all see all", are_all_whole).await;

        // A task may hang while it holds a job that is to move.
        let hang_max = self.world.lock().hang_max;
        sleep(hang_max + secs(2)).await;

        let deadline = Instant::now() + secs(60);
        let mut unsettled = self.unsettled_jobs().await;
        while !unsettled.is_empty() && Instant::now() < deadline {
            sleep(secs(5)).await;
            unsettled = self.unsettled_jobs().await;
        }

        let faults = std::mem::take(&mut self.world.lock().judge.faults);
        assert!(faults.is_empty(), "{context}: {faults:#?}");
        assert!(unsettled.is_empty(), "{context}: {unsettled:#?}");

        self.world.lock().judge.is_disorderly = false;
        self.world.lock().is_quiet = false;
    }
}

fn draw_events(rng: &mut fastrand::Rng) -> Vec<Event> {
    use Event::{AddAndRemove, Cut, FullStore, Pause, RestartOfAll, Restarts, SlowLink};

    let mut events = vec![
        Restarts,
        AddAndRemove,
        SlowLink,
        FullStore,
        Cut,
        Pause,
        RestartOfAll,
    ];
    rng.shuffle(&mut events);
    events.truncate(EVENTS_PER_HISTORY);

    #[cfg(unix)]
    if rng.u8(..3) == 0 {
        events.push(Event::TakeOver);
    }
    events
}

async fn go_through_history(seed: u64) {
    let mut rng = fastrand::Rng::with_seed(seed);
    let events = draw_events(&mut rng);
    let dir = tempfile::tempdir().unwrap();

    let configure = |_, mut config: Config| {
        config.max_store_mib = 1;
        if events.contains(&Event::RestartOfAll) {
            config.state_dir = Some(dir.path().into());
        }
        config
    };
    let cluster = TestCluster::start_with(rng.usize(3..=5), configure).await;
    let mut service = Service::start(rng, cluster.unwrap(), dir).await;

    for event in &events {
        service.go_through(*event).await;
        service
            .check(&format!("seed {seed}, {event:?} of {events:?}"))
            .await;
    }
    println!("seed {seed}: {events:?}");
}

#[test]
fn no_job_goes_back_after_an_orderly_change_and_the_furthest_side_wins() {
    for seed in seeds(0..3) {
        let history = async || {
            go_through_history(seed).await;
            Ok::<(), Error>(())
        };
        for_each_seed([seed], history).unwrap();
    }
}
