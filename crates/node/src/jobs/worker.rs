//! Decides which jobs run at this node, and passes the others on.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::{pending, poll_fn},
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

use futures_core::Stream;
use phalanx_proto::{Error, LiveMember, NodeId, NodeStatus, types::error::OneLine};
use tokio::time::{Instant, sleep_until};

use super::{
    TaskResult,
    board::{JobBoard, WorkerStatus, WorkerStatuses},
    claim::{ClaimStep, JobClaim, JobHolder},
    job::{HeldJob, Job},
    tasks::{EndedTask, JobTaskEvent, JobTasks, STUCK_TIMEOUT},
};
use crate::{
    DirectMessage, DirectMessages, MapChanges, Membership,
    util::{clock, task::race},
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
        key: String,
    },
    Claim {
        job: String,
    },
    Request(DirectMessage),
    Task(JobTaskEvent),
    Retry,
}

pub(super) struct JobWorker<'a, W> {
    board: Arc<JobBoard>,
    node_id: NodeId,
    names: &'a BTreeSet<String>,
    work: W,
    stage: WorkerStage,
    members: Membership,
    tasks: JobTasks,
    /// The last claim of each task that has ended, while a node of 0.2.0 could still undo it.
    ended: BTreeMap<String, JobClaim>,
    /// The jobs that wait for `retry_at`.
    resting: BTreeSet<String>,
    retry_at: Instant,
    rng: fastrand::Rng,
    requests: DirectMessages,
    claim_changes: MapChanges<JobClaim>,
    status_changes: MapChanges<WorkerStatuses>,
}

impl<'a, W, F> JobWorker<'a, W>
where
    W: FnMut(Job) -> F,
    F: Future<Output = TaskResult> + Send + 'static,
{
    pub(super) fn new(
        board: Arc<JobBoard>,
        names: &'a BTreeSet<String>,
        work: W,
    ) -> Result<Self, Error> {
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
            tasks: JobTasks::new(),
            ended: BTreeMap::new(),
            resting: BTreeSet::new(),
            retry_at: clock::monotonic(),
            rng: fastrand::Rng::with_seed(clock::entropy()),
        })
    }

    /// Waits for the node's sync, joins the workers, and runs this node's share until an error.
    pub(super) async fn work(&mut self) -> Result<(), Error> {
        self.wait_synced().await;
        self.announce(WorkerStatus::Working).await?;

        self.stage = WorkerStage::Working;
        self.settle_all();
        self.serve_until(pending()).await
    }

    pub(super) async fn hand_over(mut self) -> Result<(), Error> {
        if self.stage == WorkerStage::Syncing {
            return Ok(());
        }

        // The jobs keep running until the heirs know of the leave, or those would pass them back.
        self.announce(WorkerStatus::Leaving).await?;

        self.stage = WorkerStage::Leaving;
        self.resting.clear();
        self.settle_all();
        while !self.tasks.is_empty() {
            self.handle_next_event().await?;
        }

        // The status `Stopped`, which the drop announces, must not overtake the last claims. Any
        // worker that lacks one could start its job from an older state.
        let statuses = self.board.all_statuses();
        let working = statuses
            .iter()
            .filter(|(_, status)| ***status == WorkerStatus::Working);
        let heirs = working.map(|(node_id, _)| node_id.clone()).collect();
        self.serve_until_confirmed(&heirs).await
    }

    async fn wait_synced(&mut self) {
        while !self.members.takes_jobs() {
            tokio::select! {
                biased;
                Some(members) = self.members.changed() => self.members = members,
                // A peer may still take this node for its previous run.
                Some(request) = next(&mut self.requests) => request.decline(),
            }
        }
    }

    async fn announce(&mut self, status: WorkerStatus) -> Result<(), Error> {
        self.board.announce(status)?;
        self.stage = WorkerStage::Announcing;
        self.serve_until_confirmed(&BTreeSet::new()).await
    }

    async fn serve_until_confirmed(&mut self, heirs: &BTreeSet<NodeId>) -> Result<(), Error> {
        let cluster = self.board.cluster.clone();
        let claims_type = self.board.claims_type();

        let confirmed = cluster.driver().confirm_last_writes(&claims_type, heirs);
        self.serve_until(confirmed).await
    }

    async fn serve_until(&mut self, end: impl Future<Output = ()>) -> Result<(), Error> {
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
            WorkerEvent::Status { key } => {
                if self.board.is_status_key(&key) {
                    self.settle_all();
                }
            }
            WorkerEvent::Claim { job } => self.settle(&job),
            WorkerEvent::Request(request) => self.tasks.route(request),
            WorkerEvent::Task(JobTaskEvent::Ended(task)) => self.on_task_ended(task),
            WorkerEvent::Task(JobTaskEvent::Stuck(job)) => self.warn_of_stuck_task(&job),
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
                Some((key, _)) = next(&mut self.status_changes) => WorkerEvent::Status { key },
                event = self.tasks.next_event() => WorkerEvent::Task(event),
                () = sleep_until(self.retry_at), if !self.resting.is_empty() => WorkerEvent::Retry,
                Some((job, _)) = next(&mut self.claim_changes) => WorkerEvent::Claim { job },
            }
        };
        race(&mut self.rng, request, change).await
    }

    fn on_task_ended(&mut self, task: EndedTask) {
        if let Err(error) = &task.result {
            self.warn_of_failure(&task.job, &**error);
        }
        if !task.was_told_to_end {
            self.rest(&task.job);
        }

        self.ended.insert(task.job.clone(), task.last_claim);
        self.settle(&task.job);
    }

    fn settle_all(&mut self) {
        // A node that lists further jobs may have passed one of them to this node.
        let claims = self.board.claims.entries();
        let unlisted = claims.keys().filter(|job| !self.names.contains(*job));

        for job in self.names.iter().chain(unlisted) {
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

        if let Some(held) = self.tasks.get(job)
            && let Err(error) = held.restore_if_undone()
        {
            self.warn_of_failure(job, &error);
        }

        let stored = self.board.claim_of(job);
        let worker = self.worker_of(job, &stored, &members);

        if let Some(held) = self.tasks.get(job) {
            let this_run = JobHolder::of(&self.node_id, &members);
            if worker != Some(&self.node_id) || !held.is_held_by(&this_run) {
                self.tasks.tell_to_end(job);
            }
        } else if let Err(error) = self.settle_idle(job, &stored, worker, &members) {
            self.warn_of_failure(job, &error);
            self.rest(job);
        }
    }

    fn worker_of<'m>(
        &self,
        job: &str,
        claim: &JobClaim,
        members: &'m Membership,
    ) -> Option<&'m NodeId> {
        let is_leaving = self.stage == WorkerStage::Leaving;
        let statuses = self.board.all_statuses();
        let holder = claim.holder.as_ref().map(|holder| &holder.node_id);

        let is_eligible = |member: &LiveMember| {
            if member.node_id == self.node_id {
                return !is_leaving;
            }

            // A suspect keeps its jobs, but gets none. A joiner cannot tell yet if a zone is lost.
            let may_hold = member.status == NodeStatus::Alive || holder == Some(&member.node_id);
            let status = statuses.get(&member.node_id).map(|status| **status);
            let can_run = !claim.is_added || self.board.runs_added_jobs(&member.node_id);
            may_hold && can_run && status == Some(WorkerStatus::Working)
        };

        // A node with `enabled = false` is the worker of every job, even while it leaves.
        let worker = members.worker_where(job, is_eligible);
        worker.filter(|worker| !is_leaving || **worker != self.node_id)
    }

    /// Starts a job that has no task here, or passes it on to its worker.
    fn settle_idle(
        &mut self,
        job: &str,
        stored: &JobClaim,
        worker: Option<&NodeId>,
        members: &Membership,
    ) -> Result<(), Error> {
        let undone = self.undone_claim(job, stored);
        let (claim, step) = match &undone {
            Some(own) => (own, ClaimStep::Restore),
            None => (stored, ClaimStep::Move),
        };

        let this_run = JobHolder::of(&self.node_id, members);
        let is_held_here = claim.holder.as_ref() == Some(&this_run);
        if worker != Some(&self.node_id) {
            if is_held_here {
                let heir = worker.map(|worker| JobHolder::of(worker, members));
                self.board
                    .replace(job, stored, &claim.held_by(heir), step)?;
            }
            return Ok(());
        }

        let holder = claim.holder.as_ref();
        let has_holder = holder.is_some_and(|holder| self.board.is_live(holder, members));
        let may_take = is_held_here || (!has_holder && self.stage == WorkerStage::Working);
        let exists = claim.is_added || self.names.contains(job);
        if !may_take || !exists || self.resting.contains(job) {
            return Ok(());
        }

        if !is_held_here && holder.is_some_and(|holder| self.board.awaits_claims_of(holder)) {
            self.rest(job);
            return Ok(());
        }

        let claim = claim.held_by(Some(this_run));
        if let Some(version) = self.board.replace(job, stored, &claim, step)? {
            let held = HeldJob::new(Arc::clone(&self.board), job, claim, version);
            self.tasks.spawn(job, held, &mut self.work);
        }
        Ok(())
    }

    /// The last claim of this node's task, if a node of 0.2.0 has written a lesser one over it.
    fn undone_claim(&mut self, job: &str, stored: &JobClaim) -> Option<JobClaim> {
        let own = self.ended.get(job)?;
        if stored.has_undone(own) {
            return Some(own.clone());
        }

        if stored.is_added || stored.progress != own.progress {
            self.ended.remove(job);
        }
        None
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

    fn warn_of_stuck_task(&self, job: &str) {
        tracing::warn!(
            target: "phalanx::jobs::worker",
            node = %self.node_id,
            set = %OneLine(&self.board.name),
            job = %OneLine(job),
            advice = "end the task once `next_request` returns `None`; its job waits for that",
            "a task has not ended {STUCK_TIMEOUT:?} after it was told to"
        );
    }
}

impl<W> Drop for JobWorker<'_, W> {
    fn drop(&mut self) {
        if self.stage != WorkerStage::Syncing {
            // This fails if the node has stopped, which frees its jobs too.
            let _ = self.board.announce(WorkerStatus::Stopped);
        }
    }
}

async fn next<S: Stream + Unpin>(stream: &mut S) -> Option<S::Item> {
    poll_fn(|cx| Pin::new(&mut *stream).poll_next(cx)).await
}
