//! Takes competing nodes through drawn faults. `PHALANX_LEASE_SEEDS=FIRST..END` chooses other
//! seeds.
//!
//! The judge stands for the guarded resource. It sees only the holders' steps, in their true order.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use phalanx::{
    Error,
    lease::Voters,
    testing::{TestCluster, for_each_seed},
};
use tokio::time::{Instant, sleep};

use super::{millis, secs};

const EVENTS_PER_HISTORY: usize = 10;

#[derive(Default)]
struct Judge {
    /// The number of the tenure of the last step, and its term.
    last_step: Option<(usize, u64)>,
    last_step_at: Option<Instant>,
    tenure_count: usize,
    faults: Vec<String>,
}

impl Judge {
    fn begin_tenure(&mut self, term: u64) -> usize {
        if let Some((_, last_term)) = self.last_step
            && term <= last_term
        {
            self.faults.push(format!("term {term} follows {last_term}"));
        }

        self.tenure_count += 1;
        self.last_step = Some((self.tenure_count, term));
        self.tenure_count
    }

    fn on_step(&mut self, tenure: usize) {
        if tenure != self.tenure_count {
            self.faults
                .push(format!("tenure {tenure} overlaps {}", self.tenure_count));
        }
        self.last_step_at = Some(Instant::now());
    }
}

#[test]
fn the_judge_finds_an_overlap_and_a_term_that_does_not_rise() {
    let mut judge = Judge::default();
    let first = judge.begin_tenure(7);
    judge.begin_tenure(7);
    judge.on_step(first);

    assert_eq!(judge.faults, ["term 7 follows 7", "tenure 1 overlaps 2"]);
}

/// Holds the lease for drawn times, and sometimes gives up waiting for it.
async fn compete(voters: Voters, judge: Arc<Mutex<Judge>>, mut rng: fastrand::Rng) {
    loop {
        let patience = millis(rng.u64(10..20_000));
        let lease = match tokio::time::timeout(patience, voters.acquire("leader")).await {
            Ok(Ok(lease)) => lease,
            Ok(Err(_)) => return,
            Err(_) => continue,
        };

        let step_count = rng.u32(1..150);
        let work = async {
            let tenure = judge.lock().unwrap().begin_tenure(lease.term());
            for _ in 0..step_count {
                judge.lock().unwrap().on_step(tenure);
                sleep(millis(100)).await;
            }
        };
        lease.while_held(work).await;

        if rng.bool() {
            lease.release().await;
        }
    }
}

struct History {
    cluster: TestCluster,
    voter_count: usize,
    /// The nodes that have another list: one with a further voter, or with one fewer.
    stray_counts: BTreeMap<usize, usize>,
    judge: Arc<Mutex<Judge>>,
    rng: fastrand::Rng,
}

impl History {
    fn spawn(&mut self, index: usize) {
        let voter_count = self.stray_counts.get(&index).unwrap_or(&self.voter_count);
        let voters = super::attach(&self.cluster[index], *voter_count);

        let candidate = compete(voters, Arc::clone(&self.judge), self.rng.fork());
        self.cluster.spawn(index, candidate);
    }

    async fn restart(&mut self, index: usize) {
        self.cluster.crash(index);
        sleep(millis(self.rng.u64(..500))).await;

        // Peers refuse a start while they cannot tell that the previous run has ended.
        if self.cluster.restart(index).await.is_ok() {
            self.spawn(index);
        }
    }

    async fn draw_event(&mut self, other_count: usize) {
        let node_count = self.cluster.len();
        let node = self.rng.usize(..node_count);
        let peer = (node + self.rng.usize(1..node_count)) % node_count;

        match self.rng.u8(..13) {
            0 => self.cluster.partition(&[&[node]]),
            1 => self.cluster.partition(&[&[node, peer]]),
            2 => self.cluster.cut(node, peer),
            3 => (0..node_count).for_each(|from| self.cluster.cut(from, node)),
            4 | 5 => self.cluster.heal(),
            6 => {
                self.cluster.pause(node);
                sleep(millis(self.rng.u64(..8_000))).await;
                self.cluster.resume(node);
            }
            7 => self.restart(node).await,
            8 => {
                for index in 0..node_count {
                    self.restart(index).await;
                }
            }
            9 => {
                self.cluster[node].stop().await.unwrap();
                self.restart(node).await;
            }
            10 => {
                // No voter may start with its clock set back.
                let ahead = millis(self.rng.u64(..20_000));
                let wrong_time = self.cluster.wall_clock(node) + ahead;
                self.cluster.set_wall_clock(node, wrong_time);
            }
            11 => {
                self.stray_counts.insert(node, other_count);
                self.restart(node).await;
            }
            _ => self.cluster.lose([0, 10, 30][self.rng.usize(..3)]),
        }
    }

    /// Ends all faults, and waits for a holder.
    async fn recover(&mut self) {
        self.cluster.heal();
        self.cluster.lose(0);

        let strays = std::mem::take(&mut self.stray_counts);
        for index in 0..self.cluster.len() {
            if strays.contains_key(&index) || !self.cluster[index].is_running() {
                self.restart(index).await;
            }
        }

        let since = Some(Instant::now() + secs(4));
        let has_holder = |_: &[_]| self.judge.lock().unwrap().last_step_at > since;
        self.cluster
            .until("a node holds the lease", has_holder)
            .await;
    }
}

async fn go_through_history(seed: u64) -> usize {
    let mut rng = fastrand::Rng::with_seed(seed);
    let node_count = rng.usize(3..=5);
    let voter_count = rng.usize(3..=node_count);
    let other_count = if voter_count < node_count {
        voter_count + 1
    } else {
        voter_count - 1
    };

    let cluster = TestCluster::start(node_count).await.unwrap();
    cluster.delay(&[&[0], &[1, 3]], millis([1, 40, 150][rng.usize(..3)]));
    for index in 0..node_count {
        let ahead = millis(rng.u64(..10_000));
        cluster.set_wall_clock(index, cluster.wall_clock(index) + ahead);
    }

    let mut history = History {
        cluster,
        voter_count,
        stray_counts: BTreeMap::new(),
        judge: Arc::default(),
        rng,
    };
    (0..node_count).for_each(|index| history.spawn(index));
    sleep(secs(6)).await;

    for _ in 0..EVENTS_PER_HISTORY {
        history.draw_event(other_count).await;
        sleep(millis(history.rng.u64(..7_000))).await;
    }
    history.recover().await;

    let judge = history.judge.lock().unwrap();
    assert!(judge.faults.is_empty(), "seed {seed}: {:?}", judge.faults);
    judge.tenure_count
}

#[test]
fn two_holders_never_overlap_and_terms_always_rise() {
    let seeds = std::env::var("PHALANX_LEASE_SEEDS").unwrap_or("0..4".into());
    let (first, end) = seeds.split_once("..").unwrap();
    let mut tenure_count = 0;

    for seed in first.parse().unwrap()..end.parse().unwrap() {
        let run = async || {
            tenure_count += go_through_history(seed).await;
            Ok::<(), Error>(())
        };
        for_each_seed([seed], run).unwrap();
    }
    println!("{tenure_count} tenures");
}
