//! Takes `examples/sharded_jobs.rs` through drawn events, under requests from every node.
//!
//! `--nocapture` prints the figures.

#[path = "../../../../examples/sharded_jobs.rs"]
#[expect(dead_code, reason = "the test replaces `main` and its sockets")]
mod program;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use phalanx::{Config, jobs::Jobs, testing::TestCluster};
use tokio::{
    sync::oneshot,
    task::{JoinHandle, JoinSet},
    time::{Instant, sleep},
};

use self::program::{FEED_COUNT, ITEM_INTERVAL};
use super::seeds;
use crate::jobs::{millis, secs};

const NODES_MIN: usize = 3;
const NODES_MAX: usize = 12;
const ZONE_COUNT: usize = 3;
const REQUEST_INTERVAL: Duration = millis(100);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    RollingRestart,
    Scaling,
    SlowJoiner,
    Crash,
    LostZone,
}

/// The costs of an event.
#[derive(Clone, Copy, Debug, Default)]
struct Figures {
    /// The times that a job has gone back to an older position, and the furthest that one has.
    setbacks: usize,
    items_repeated_max: u64,
    requests: usize,
    failed_requests: usize,
    /// The answered requests that a job has forgotten.
    forgotten_requests: usize,
    /// The longest time by which an item was late.
    longest_wait: Duration,
}

impl Figures {
    fn add(&mut self, other: Self) {
        self.setbacks += other.setbacks;
        self.items_repeated_max = self.items_repeated_max.max(other.items_repeated_max);
        self.requests += other.requests;
        self.failed_requests += other.failed_requests;
        self.forgotten_requests += other.forgotten_requests;
        self.longest_wait = self.longest_wait.max(other.longest_wait);
    }
}

/// The work of all nodes, as the world outside sees it.
#[derive(Default)]
struct Observed {
    last_items: BTreeMap<String, (u64, Instant)>,
    /// The number that each answer has had, by feed.
    answers: BTreeMap<String, Vec<u64>>,
    figures: Figures,
}

impl Observed {
    fn on_item(&mut self, feed: &str, item: u64) {
        let previous = self.last_items.insert(feed.into(), (item, Instant::now()));
        let Some((last_item, last_at)) = previous else {
            return;
        };

        let figures = &mut self.figures;
        let wait = last_at.elapsed().saturating_sub(ITEM_INTERVAL);
        figures.longest_wait = figures.longest_wait.max(wait);
        assert!(item <= last_item + 1, "{feed} has skipped to {item}");
        if item <= last_item {
            figures.setbacks += 1;
            figures.items_repeated_max = figures.items_repeated_max.max(last_item + 1 - item);
        }
    }

    fn on_answer(&mut self, feed: String, answer: Result<String, phalanx::Error>) {
        self.figures.requests += 1;
        let Ok(answer) = answer else {
            self.figures.failed_requests += 1;
            return;
        };

        let number = answer.split([' ', ',']).nth(1).unwrap().parse().unwrap();
        let numbers = self.answers.entry(feed).or_default();
        self.figures.forgotten_requests += usize::from(numbers.contains(&number));
        numbers.push(number);
    }

    fn has_all_worked_since(&self, time: Instant) -> bool {
        let recent = self.last_items.values().filter(|(_, at)| *at > time);
        recent.count() == FEED_COUNT
    }
}

/// One running copy of the example.
struct Process {
    sigterm: oneshot::Sender<()>,
    task: JoinHandle<Result<(), phalanx::Error>>,
}

struct Service {
    cluster: TestCluster,
    processes: BTreeMap<usize, Process>,
    observed: Arc<Mutex<Observed>>,
    rng: fastrand::Rng,
}

impl Service {
    async fn start(seed: u64) -> Self {
        let cluster = TestCluster::start_with(NODES_MIN, zoned).await.unwrap();
        let mut service = Self {
            cluster,
            processes: BTreeMap::new(),
            observed: Arc::default(),
            rng: fastrand::Rng::with_seed(seed),
        };

        let zones: Vec<Vec<_>> = (0..ZONE_COUNT)
            .map(|zone| (zone..NODES_MAX).step_by(ZONE_COUNT).collect())
            .collect();
        let zones: Vec<_> = zones.iter().map(Vec::as_slice).collect();
        let one_way = [1, 10, 40][service.rng.usize(..3)];
        service.cluster.delay(&zones, millis(one_way));

        for index in 0..NODES_MIN {
            service.spawn(index);
        }
        service
    }

    fn spawn(&mut self, index: usize) {
        let node = self.cluster[index].clone();
        let (sigterm, termination) = oneshot::channel();
        let (observed, rng) = (Arc::clone(&self.observed), self.rng.fork());

        // A node that may be slow gets clients only once it is synced, as with a readiness probe.
        let is_probed = index >= NODES_MIN;

        let task = tokio::spawn(async move {
            let items = Arc::clone(&observed);
            let process = move |feed: &str, item| items.lock().unwrap().on_item(feed, item);
            let front = async |jobs| {
                if is_probed {
                    node.wait_synced(secs(600)).await.unwrap();
                }
                send_requests(jobs, observed, rng, termination).await;
            };
            program::serve(&node, process, front).await
        });
        self.processes.insert(index, Process { sigterm, task });
    }

    /// Starts the node with the lowest index that is not running.
    async fn start_node(&mut self) {
        let index = self.free_index();
        if index < self.cluster.len() {
            self.cluster.restart(index).await.unwrap();
        } else {
            let configure = |config| zoned(index, config);
            self.cluster.add(configure).await.unwrap();
        }
        self.spawn(index);
    }

    fn free_index(&self) -> usize {
        (0..=NODES_MAX)
            .find(|index| !self.processes.contains_key(index))
            .unwrap()
    }

    /// Sends SIGTERM to these nodes, a drawn moment apart, and waits until all have ended.
    async fn terminate(&mut self, indexes: impl IntoIterator<Item = usize>) {
        let mut tasks = Vec::new();
        for index in indexes {
            let process = self.processes.remove(&index).unwrap();
            process.sigterm.send(()).unwrap();
            tasks.push(process.task);
            self.pause().await;
        }

        for task in tasks {
            task.await.unwrap().unwrap();
        }
    }

    fn crash(&mut self, index: usize) {
        self.cluster.crash(index);
        self.processes.remove(&index).unwrap().task.abort();
    }

    /// Waits for no time, or for a moment within a hand-over, or until well after one.
    async fn pause(&mut self) {
        let limit = [0, 10, 400][self.rng.usize(..3)];
        sleep(millis(self.rng.u64(..=limit))).await;
    }

    async fn until_synced(&self) {
        for index in self.processes.keys() {
            self.cluster[*index].wait_synced(secs(600)).await.unwrap();
        }
    }

    async fn until_all_jobs_run(&self) {
        let since = Instant::now();
        let have_all_worked = |_: &[_]| self.observed.lock().unwrap().has_all_worked_since(since);
        self.cluster.until("all jobs run", have_all_worked).await;
    }

    async fn scale_up(&mut self, size: usize) {
        while self.processes.len() < size {
            self.start_node().await;
            self.pause().await;
        }
        self.until_synced().await;
    }

    async fn scale_down(&mut self) {
        let mut surplus: Vec<_> = (NODES_MIN..self.processes.len()).collect();
        self.rng.shuffle(&mut surplus);
        self.terminate(surplus).await;
    }

    async fn go_through(&mut self, event: Event) {
        match event {
            Event::RollingRestart => {
                for index in 0..NODES_MIN {
                    self.terminate([index]).await;
                    self.scale_up(NODES_MIN).await;
                }
            }
            Event::Scaling => {
                self.scale_up(NODES_MAX).await;
                self.until_all_jobs_run().await;
            }
            Event::SlowJoiner => self.join_slowly().await,
            Event::Crash => {
                let victim = self.rng.usize(..=NODES_MIN);
                self.lose_nodes(NODES_MIN + 1, &[victim]).await;
            }
            Event::LostZone => {
                let zone = self.rng.usize(..ZONE_COUNT);
                self.lose_nodes(2 * ZONE_COUNT, &[zone, zone + ZONE_COUNT])
                    .await;
            }
        }
        self.scale_down().await;
    }

    /// Starts a node whose link needs four seconds for the cluster's state.
    async fn join_slowly(&mut self) {
        let ballast = self.cluster[0].map::<String>("ballast").unwrap();
        let keys = || (0..10).map(|key| key.to_string());
        for key in keys() {
            ballast.insert(&key, &"x".repeat(100_000)).unwrap();
        }
        self.until_all_jobs_run().await;

        self.cluster.limit_rate(&[&[NODES_MIN]], 2_000_000);
        let started_at = Instant::now();
        self.scale_up(NODES_MIN + 1).await;
        assert!(started_at.elapsed() > secs(3));
        self.until_all_jobs_run().await;

        self.cluster.limit_rate(&[], u64::MAX);
        for key in keys() {
            ballast.remove(&key).unwrap();
        }
    }

    /// Grows to `size` nodes, crashes some, and starts them again once their jobs have moved.
    async fn lose_nodes(&mut self, size: usize, victims: &[usize]) {
        self.scale_up(size).await;
        self.until_all_jobs_run().await;
        self.pause().await;

        for victim in victims {
            self.crash(*victim);
        }
        self.until_all_jobs_run().await;
        self.scale_up(size).await;
    }

    async fn take_figures(&mut self) -> Figures {
        self.until_all_jobs_run().await;
        std::mem::take(&mut self.observed.lock().unwrap().figures)
    }
}

fn zoned(index: usize, mut config: Config) -> Config {
    config.zone = Some(format!("zone-{}", index % ZONE_COUNT));
    config
}

/// Stands for the example's clients: asks drawn feeds until SIGTERM, and awaits all answers.
async fn send_requests(
    jobs: Jobs,
    observed: Arc<Mutex<Observed>>,
    mut rng: fastrand::Rng,
    mut termination: oneshot::Receiver<()>,
) {
    let mut requests = JoinSet::new();
    loop {
        let feed = format!("feed-{}", rng.usize(..FEED_COUNT));
        let (jobs, observed) = (jobs.clone(), Arc::clone(&observed));
        requests.spawn(async move {
            let answer = program::ask(&jobs, &feed).await;
            observed.lock().unwrap().on_answer(feed, answer);
        });

        tokio::select! {
            _ = &mut termination => break,
            () = sleep(REQUEST_INTERVAL.mul_f64(2.0 * rng.f64())) => {}
        }
    }
    requests.join_all().await;
}

/// Goes through all events in a drawn order, and returns the figures of each.
async fn run(seed: u64) -> Vec<(Event, Figures)> {
    use Event::{Crash, LostZone, RollingRestart, Scaling, SlowJoiner};

    let mut service = Service::start(seed).await;
    let mut events = [RollingRestart, Scaling, SlowJoiner, Crash, LostZone];
    service.rng.shuffle(&mut events);

    let mut all_figures = Vec::new();
    for event in events {
        service.go_through(event).await;
        if matches!(event, Crash | LostZone) {
            sleep(secs(5)).await; // the requests to a crashed node time out
        }
        all_figures.push((event, service.take_figures().await));
    }
    all_figures
}

#[test]
fn an_orderly_change_loses_nothing_and_a_crash_little() {
    let mut totals = BTreeMap::<Event, Figures>::new();

    for seed in seeds(0..3) {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().start_paused(true).build().unwrap();

        for (event, figures) in runtime.block_on(run(seed)) {
            let context = format!("seed {seed}, {event:?}: {figures:?}");
            if matches!(event, Event::Crash | Event::LostZone) {
                // Only an item whose save was still on its way is read again.
                assert!(figures.items_repeated_max <= 1, "{context}");
                assert!(figures.longest_wait < secs(60), "{context}");
            } else {
                let losses =
                    figures.setbacks + figures.failed_requests + figures.forgotten_requests;
                assert!(losses == 0 && figures.longest_wait < secs(1), "{context}");
            }
            totals.entry(event).or_default().add(figures);
        }
    }

    for (event, figures) in totals {
        println!("{event:?}: {figures:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_adds_and_removes_a_feed() {
    let cluster = TestCluster::start(1).await.unwrap();
    let client = async |jobs: Jobs| {
        assert_eq!(program::obey(&jobs, "add news").await.unwrap(), "done");
        let answer = program::obey(&jobs, "news").await.unwrap();
        assert!(answer.starts_with("request 1,"), "{answer}");

        assert_eq!(program::obey(&jobs, "remove news").await.unwrap(), "done");
        program::obey(&jobs, "news").await.unwrap_err();
    };

    program::serve(&cluster[0], |_, _| {}, client)
        .await
        .unwrap();
}
