//! The task of one bid. It claims the lease, renews it until it ends, and returns the votes.
//!
//! It runs on the background thread, so that a stop can wait for it on any executor.

use std::{
    collections::BTreeSet,
    future::pending,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use phalanx_proto::{
    Error, NodeId,
    lease::{Bid, BidObstacle, BidStep, LeaseAnswer, LeaseEnding, ROUND},
    types::error::OneLine,
};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{sleep, sleep_until},
};

use crate::{
    driver::{Driver, GateEntry},
    util::{
        clock,
        sync::lock,
        task::{boxed, inherit},
    },
};

/// The interval at which a release looks whether the work's current step has ended.
const STEP_POLL_INTERVAL: Duration = Duration::from_millis(1);

pub(super) struct Tenure {
    driver: Arc<Driver>,
    pub(super) name: String,
    bid: Mutex<Bid>,
    /// The number of stops and hand-overs before the bid. Any further one ends it at once.
    exit_count: u64,
    progress: watch::Sender<TenureProgress>,
    /// The number of threads that are in a step of the guarded work.
    pub(super) working_count: AtomicUsize,
}

#[derive(Default)]
struct TenureProgress {
    claim_result: Option<Result<(), Option<BidObstacle>>>,
    has_ended: bool,
    is_released: bool,
}

/// Marks the end of the task, even if its runtime drops it.
struct RunningTenure {
    tenure: Arc<Tenure>,
    _hold: GateEntry,
}

impl Drop for RunningTenure {
    fn drop(&mut self) {
        self.tenure.end();
        self.tenure.progress.send_modify(|progress| {
            progress.claim_result.get_or_insert(Err(None));
            progress.is_released = true;
        });
    }
}

impl Tenure {
    pub(super) fn start(driver: &Arc<Driver>, name: &str, bid: Bid) -> Result<Arc<Self>, Error> {
        let tenure = Arc::new(Self {
            driver: Arc::clone(driver),
            name: name.into(),
            bid: Mutex::new(bid),
            exit_count: driver.leases().gate.requests_so_far(),
            progress: watch::Sender::default(),
            working_count: AtomicUsize::new(0),
        });
        let running = RunningTenure {
            tenure: Arc::clone(&tenure),
            _hold: driver.leases().gate.hold(),
        };
        let task = boxed(async move {
            running.tenure.run().await;
            drop(running);
        });

        // A node with `enabled = false` need not be started, and then has no threads.
        if driver.is_enabled() {
            let spawned = driver.threads().run_task(task);
            spawned.map_err(|source| Error::System {
                action: "start a thread for a lease",
                source,
            })?;
        } else {
            tokio::spawn(task);
        }
        Ok(tenure)
    }

    pub(super) fn term(&self) -> u64 {
        lock(&self.bid).term()
    }

    pub(super) fn time_left(&self) -> Duration {
        if self.driver.leases().gate.requests_so_far() != self.exit_count {
            return Duration::ZERO;
        }

        // The clock is read under the lock, so that no renewal follows a reading of zero.
        let bid = lock(&self.bid);
        bid.time_left(self.driver.lease_time())
    }

    pub(super) fn teach(&self, next: &mut Bid) {
        next.learn_from(&lock(&self.bid));
    }

    /// Makes the lease invalid, and has its votes returned.
    pub(super) fn end(&self) {
        lock(&self.bid).end(self.driver.lease_time());
        self.progress.send_modify(|it| it.has_ended = true);
    }

    pub(super) async fn claim_result(&self) -> Result<(), Option<BidObstacle>> {
        self.wait_for(|it| it.claim_result.is_some()).await;
        self.progress
            .borrow()
            .claim_result
            .clone()
            .unwrap_or(Err(None))
    }

    pub(super) async fn ended(&self) {
        self.wait_for(|it| it.has_ended).await;
    }

    pub(super) async fn released(&self) {
        self.wait_for(|it| it.is_released).await;
    }

    async fn wait_for(&self, condition: fn(&TenureProgress) -> bool) {
        let _ = self.progress.subscribe().wait_for(condition).await; // `self` owns the sender
    }

    async fn run(&self) {
        tokio::select! {
            biased;
            () = self.ended() => {}
            () = self.driver.leases().gate.requested_since(self.exit_count) => {}
            () = self.claim_and_renew() => {}
        }
        self.end();
        self.report_end();

        // A step that blocks its thread may still run. If it lasts, the promises expire instead.
        let due_at = clock::monotonic() + ROUND;
        while self.working_count.load(SeqCst) > 0 {
            if clock::monotonic() >= due_at {
                return;
            }
            sleep(STEP_POLL_INTERVAL).await;
        }
        self.send_round(BidStep::Release).await;
    }

    async fn claim_and_renew(&self) {
        let mut renew_at = clock::monotonic() + ROUND;
        self.send_round(BidStep::Claim).await;

        if !lock(&self.bid).has_won() {
            let obstacle = lock(&self.bid).obstacle();
            self.progress
                .send_modify(|it| it.claim_result = Some(Err(obstacle)));
            return;
        }

        loop {
            sleep_until(renew_at).await;
            if self.time_left().is_zero() {
                break;
            }

            renew_at = clock::monotonic() + ROUND;
            self.send_round(BidStep::Renew).await;
        }

        // The work may not have noticed the loss, so only the drop of the lease frees the votes.
        lock(&self.bid).end(self.driver.lease_time());
        self.report_end();
        pending::<()>().await;
    }

    /// Sends a request to all, and takes their answers. Membership is only a hint: a claim and a
    /// release need not wait for a suspect's timeout if the other voters are a majority.
    async fn send_round(&self, step: BidStep) {
        let (request, recipients) = lock(&self.bid).begin_round(step, self.driver.lease_time());
        let mut awaited = self.awaited(step, &recipients);

        let request = Arc::new(request);
        let mut answers = JoinSet::new();
        for voter in recipients {
            let driver = Arc::clone(&self.driver);
            let request = Arc::clone(&request);
            answers.spawn(inherit(async move {
                let answer = driver.ask_voter(&voter, &request).await;
                (voter, answer)
            }));
        }

        while !awaited.is_empty()
            && let Some(Ok((voter, answer))) = answers.join_next().await
        {
            awaited.remove(&voter);
            if let Some(answer) = answer {
                self.take_answer(voter, answer);
            }
        }
    }

    fn awaited(&self, step: BidStep, recipients: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let members = self.driver.members();
        let alive = members.alive().map(|member| &member.node_id);
        let alive: BTreeSet<_> = alive
            .filter(|id| recipients.contains(*id))
            .cloned()
            .collect();

        let is_enough = step != BidStep::Renew && lock(&self.bid).has_majority_among(&alive);
        if is_enough { alive } else { recipients.clone() }
    }

    fn take_answer(&self, voter: NodeId, answer: LeaseAnswer) {
        let mut bid = lock(&self.bid);
        let had_won = bid.has_won();
        bid.on_answer(voter, answer, self.driver.lease_time());
        let is_gain = bid.has_won() && !had_won;
        drop(bid);

        if is_gain {
            self.driver.leases().gained_count.fetch_add(1, SeqCst);
            self.progress
                .send_modify(|it| it.claim_result = Some(Ok(())));
            tracing::info!(
                target: "phalanx::lease",
                node = %self.driver.node_id(),
                lease = %OneLine(&self.name),
                term = self.term(),
                "this node has gained a lease"
            );
        }
    }

    fn report_end(&self) {
        let ending = lock(&self.bid).take_ending();
        match ending {
            None => {}
            Some(LeaseEnding::Released) => tracing::info!(
                target: "phalanx::lease",
                node = %self.driver.node_id(),
                lease = %OneLine(&self.name),
                term = self.term(),
                "this node has released a lease"
            ),
            Some(LeaseEnding::Lost) => {
                self.driver.leases().lost_count.fetch_add(1, SeqCst);
                tracing::warn!(
                    target: "phalanx::lease",
                    node = %self.driver.node_id(),
                    lease = %OneLine(&self.name),
                    term = self.term(),
                    advice = "check the network and the voters, and whether this process was paused",
                    "this node has lost a lease, since no majority renewed it in time"
                );
            }
        }
    }
}
