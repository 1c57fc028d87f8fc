//! Starts and ends the tasks of this node's jobs, passes jobs on, and routes requests to the tasks.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::{pending, poll_fn},
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

use futures_core::Stream;
use phalanx_proto::{
    Error, LiveMember, NodeId,
    types::error::OneLine,
    wire::{codec, limits},
};
use tokio::{
    sync::mpsc,
    task::{JoinError, JoinSet},
    time::{Instant, sleep_until},
};

use super::{
    TaskResult,
    claim::{JobBoard, JobClaim, JobHolder, WorkerStatus},
    job::{HeldClaim, Job},
};
use crate::{
    DirectMessage, DirectMessages, MapChanges, Membership,
    util::{
        clock,
        task::{inherit, race},
    },
};

/// The pause after a task has ended by itself, or a claim could not be written. Without it, a
/// lasting error would keep a core busy.
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
enum WorkerStage {
    /// The other nodes do not know of this one yet.
    Syncing,
    /// The node's new status is on its way. It takes the jobs that it is given, but none without a
    /// holder: other nodes that join or leave at the same time would take those too.
    Announcing,
    Working,
    Leaving,
}

enum WorkerEvent {
    /// `None` if the cluster has been dropped.
    Members(Option<Membership>),
    Status {
        set: String,
    },
    Claim {
        job: String,
    },
    Request(DirectMessage),
    TaskEnded(Result<(String, TaskResult), JoinError>),
    Retry,
}

/// A job whose task is running.
struct JobTask {
    claim: Arc<HeldClaim>,
    /// `None` once the task has been told to end.
    requests: Option<mpsc::Sender<DirectMessage>>,
}

pub(super) struct JobWorker<W> {
    board: Arc<JobBoard>,
    node_id: NodeId,
    names: BTreeSet<String>,
    work: W,
    stage: WorkerStage,
    members: Membership,
    running: BTreeMap<String, JobTask>,
    tasks: JoinSet<(String, TaskResult)>,
    /// The last claim of each task that has ended, until an heir has built on it.
    ended: BTreeMap<String, JobClaim>,
    /// The jobs that wait for `retry_at`.
    resting: BTreeSet<String>,
    retry_at: Instant,
    rng: fastrand::Rng,
    requests: DirectMessages,
    claim_changes: MapChanges<JobClaim>,
    status_changes: MapChanges<BTreeMap<NodeId, Arc<WorkerStatus>>>,
}

impl<W, F> JobWorker<W>
where
    W: FnMut(Job) -> F,
    F: Future<Output = TaskResult> + Send + 'static,
{
    pub(super) fn new(
        board: Arc<JobBoard>,
        names: BTreeSet<String>,
        work: W,
    ) -> Result<Self, Error> {
        for name in &names {
            limits::check_key(name)?;
        }

        Ok(Self {
            requests: board.cluster.messages(&board.channel)?,
            claim_changes: board.claims.changes(),
            status_changes: board.statuses.changes(),
            node_id: board.cluster.node_id(),
            members: board.cluster.members(),
            board,
            names,
            work,
            stage: WorkerStage::Syncing,
            running: BTreeMap::new(),
            tasks: JoinSet::new(),
            ended: BTreeMap::new(),
            resting: BTreeSet::new(),
            retry_at: clock::monotonic(),
            rng: fastrand::Rng::with_seed(clock::entropy()),
        })
    }

    pub(super) async fn wait_synced(&mut self) {
        while !self.members.takes_jobs() {
            tokio::select! {
                biased;
                Some(members) = self.members.changed() => self.members = members,
                // A peer may still take this node for its previous run.
                Some(request) = next(&mut self.requests) => request.decline(),
            }
        }
    }

    pub(super) async fn join(&mut self) -> Result<(), Error> {
        self.announce(WorkerStatus::Working).await?;

        self.stage = WorkerStage::Working;
        self.settle_all();
        Ok(())
    }

    pub(super) async fn hand_over(mut self) -> Result<(), Error> {
        // The jobs keep running until the heirs know of the leave, or those would pass them back.
        self.announce(WorkerStatus::Leaving).await?;

        self.stage = WorkerStage::Leaving;
        self.resting.clear();
        self.settle_all();
        while !self.running.is_empty() {
            self.handle_next_event().await?;
        }

        // The status `Stopped`, which the drop announces, must not overtake the last claims.
        self.serve_until_confirmed().await
    }

    async fn announce(&mut self, status: WorkerStatus) -> Result<(), Error> {
        self.board.announce(status)?;
        self.stage = WorkerStage::Announcing;
        self.serve_until_confirmed().await
    }

    async fn serve_until_confirmed(&mut self) -> Result<(), Error> {
        let cluster = self.board.cluster.clone();
        self.serve_until(cluster.driver().confirm_last_writes())
            .await
    }

    pub(super) async fn serve_until(&mut self, end: impl Future<Output = ()>) -> Result<(), Error> {
        let mut end = pin!(end);
        loop {
            tokio::select! {
                biased;
                () = &mut end => return Ok(()),
                result = self.handle_next_event() => result?,
            }
        }
    }

    async fn handle_next_event(&mut self) -> Result<(), Error> {
        match self.next_event().await {
            WorkerEvent::Members(members) => {
                self.members = members
                    .filter(Membership::takes_jobs)
                    .ok_or(Error::NotRunning)?;
                self.settle_all();
            }
            WorkerEvent::Status { set } => {
                if set == self.board.name {
                    self.settle_all();
                }
            }
            WorkerEvent::Claim { job } => self.settle(&job),
            WorkerEvent::Request(request) => self.route(request),
            WorkerEvent::TaskEnded(outcome) => self.on_task_ended(outcome),
            WorkerEvent::Retry => {
                for job in std::mem::take(&mut self.resting) {
                    self.settle(&job);
                }
            }
        }
        Ok(())
    }

    /// Requests and claims can both arrive without end, so neither may always go first.
    async fn next_event(&mut self) -> WorkerEvent {
        let request = async {
            match next(&mut self.requests).await {
                Some(request) => WorkerEvent::Request(request),
                None => pending().await,
            }
        };
        let change = async {
            tokio::select! {
                biased;
                members = self.members.changed() => WorkerEvent::Members(members),
                Some((set, _)) = next(&mut self.status_changes) => WorkerEvent::Status { set },
                Some(outcome) = self.tasks.join_next() => WorkerEvent::TaskEnded(outcome),
                () = sleep_until(self.retry_at), if !self.resting.is_empty() => WorkerEvent::Retry,
                Some((job, _)) = next(&mut self.claim_changes) => WorkerEvent::Claim { job },
            }
        };
        race(&mut self.rng, request, change).await
    }

    fn route(&self, mut request: DirectMessage) {
        let Ok((job, message)) = codec::head_and_rest(request.bytes()) else {
            return request.refuse("the channel is for `Jobs::request`");
        };
        let task = str::from_utf8(&job)
            .ok()
            .and_then(|job| self.running.get(job));
        let Some(requests) = task.and_then(|task| task.requests.as_ref()) else {
            return request.decline();
        };

        request.set_bytes(message);
        if let Err(error) = requests.try_send(request) {
            error.into_inner().decline();
        }
    }

    fn on_task_ended(&mut self, outcome: Result<(String, TaskResult), JoinError>) {
        let (job, result) = match outcome {
            Ok(ended) => ended,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => return, // the runtime is shutting down
        };
        let Some(task) = self.running.remove(&job) else {
            return;
        };
        self.ended.insert(job.clone(), task.claim.latest());

        if let Err(error) = &result {
            self.warn_of_failure(&job, &**error);
        }
        let was_told_to_end = task.requests.is_none();
        if !was_told_to_end {
            self.rest(&job);
        }
        self.settle(&job);
    }

    fn settle_all(&mut self) {
        // A node that lists further jobs may have passed one of them to this node.
        let mut jobs = self.names.clone();
        jobs.extend(self.board.claims.entries().into_keys());

        for job in &jobs {
            self.settle(job);
        }
    }

    /// Takes the next step towards running a job at its worker.
    fn settle(&mut self, job: &str) {
        // The snapshot that the loop waits on may be older than the claim.
        let members = self.board.cluster.members();
        if !members.takes_jobs() {
            return;
        }

        let worker = members.worker_where(job, |member| self.takes_jobs(member));
        let is_leaving = self.stage == WorkerStage::Leaving;
        let worker = worker.filter(|worker| !is_leaving || **worker != self.node_id);

        let result = if let Some(task) = self.running.get_mut(job) {
            settle_running(task, worker == Some(&self.node_id))
        } else {
            self.settle_idle(job, worker, &members)
        };

        if let Err(error) = result {
            self.warn_of_failure(job, &error);
            self.rest(job);
        }
    }

    fn takes_jobs(&self, member: &LiveMember) -> bool {
        if member.node_id == self.node_id {
            return self.stage != WorkerStage::Leaving;
        }
        self.board.status_of(&member.node_id) == Some(WorkerStatus::Working)
    }

    /// Starts a job that has no task here, or passes it on to its worker.
    fn settle_idle(
        &mut self,
        job: &str,
        worker: Option<&NodeId>,
        members: &Membership,
    ) -> Result<(), Error> {
        let this_run = JobHolder::of(&self.node_id, members);
        let mut claim = self.furthest_claim(job);
        let is_held_here = claim.holder.as_ref() == Some(&this_run);

        if worker != Some(&self.node_id) {
            if is_held_here {
                claim.holder = worker.map(|worker| JobHolder::of(worker, members));
                self.board.claims.insert(job, &claim)?;
            }
            return Ok(());
        }

        let holder = claim.holder.as_ref();
        let has_holder = holder.is_some_and(|holder| self.board.is_live(holder, members));
        let may_take = is_held_here || (!has_holder && self.stage == WorkerStage::Working);
        if !may_take || !self.names.contains(job) || self.resting.contains(job) {
            return Ok(());
        }

        claim.holder = Some(this_run);
        self.start(job, claim)
    }

    /// The stored claim of a job, unless that has overwritten one with which a task of this node
    /// had come further.
    fn furthest_claim(&mut self, job: &str) -> JobClaim {
        let stored = self.board.claim_of(job);
        match self.ended.get(job) {
            Some(own) if own.progress > stored.progress => return own.clone(),
            Some(own) if own.progress < stored.progress => drop(self.ended.remove(job)),
            _ => {}
        }
        JobClaim::clone(&stored)
    }

    fn start(&mut self, job: &str, claim: JobClaim) -> Result<(), Error> {
        let claim = Arc::new(HeldClaim::new(Arc::clone(&self.board), job, claim));
        let same_state = None;
        claim.advance(same_state)?;

        let (sender, requests) = mpsc::channel(limits::DIRECT_WAITING_MAX);
        let task = JobTask {
            claim: Arc::clone(&claim),
            requests: Some(sender),
        };
        self.running.insert(job.into(), task);

        let future = (self.work)(Job { claim, requests });
        let job = job.to_owned();
        self.tasks
            .spawn(inherit(async move { (job, future.await) }));
        Ok(())
    }

    fn rest(&mut self, job: &str) {
        if self.resting.is_empty() {
            self.retry_at = clock::monotonic() + RETRY_DELAY;
        }
        self.resting.insert(job.into());
    }

    fn warn_of_failure(&self, job: &str, error: &(dyn std::error::Error + 'static)) {
        tracing::warn!(
            target: "phalanx::jobs::worker",
            node = %self.node_id,
            set = %OneLine(&self.board.name),
            job = %OneLine(job),
            error = %OneLine(error),
            advice = "remove the cause; the job keeps its saved state",
            "a job has failed, and is tried again"
        );
    }
}

impl<W> Drop for JobWorker<W> {
    fn drop(&mut self) {
        if self.stage != WorkerStage::Syncing {
            // This fails if the node has stopped, which frees its jobs too.
            let _ = self.board.announce(WorkerStatus::Stopped);
        }
    }
}

/// Tells a task to end if its job belongs elsewhere, and otherwise keeps its claim in place.
fn settle_running(task: &mut JobTask, is_worker: bool) -> Result<(), Error> {
    if !is_worker || task.claim.is_overtaken() {
        task.requests = None;
    }

    if task.requests.is_some() && task.claim.is_overwritten() {
        let same_state = None;
        return task.claim.advance(same_state);
    }
    Ok(())
}

async fn next<S: Stream + Unpin>(stream: &mut S) -> Option<S::Item> {
    poll_fn(|cx| Pin::new(&mut *stream).poll_next(cx)).await
}
