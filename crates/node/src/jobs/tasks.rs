//! Spawns the tasks of this node's jobs, routes their requests, and reports their ends.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    future::pending,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::Arc,
    time::Duration,
};

use phalanx_proto::wire::codec;
use tokio::{
    task::{self, JoinError, JoinSet},
    time::{Instant, sleep_until},
};

use super::{
    TaskResult,
    claim::JobClaim,
    job::{HeldJob, Job},
};
use crate::{
    DirectMessage,
    util::{clock, sync::drop_panic_payload, task::inherit},
};

/// The interval at which unread requests are checked for senders that have given up.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);
/// The time after which a task that has been told to end is reported.
pub(super) const STUCK_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) enum JobTaskEvent {
    Ended(EndedTask),
    /// The task of this job was told to end `STUCK_TIMEOUT` ago.
    Stuck(String),
}

pub(super) struct EndedTask {
    pub(super) job: String,
    pub(super) last_claim: JobClaim,
    pub(super) was_told_to_end: bool,
    /// A panic is an error too.
    pub(super) result: TaskResult,
}

struct RunningTask {
    id: task::Id,
    held: Arc<HeldJob>,
    is_told_to_end: bool,
}

/// Dropping this aborts the tasks.
pub(super) struct JobTasks {
    by_job: BTreeMap<String, RunningTask>,
    jobs_by_id: HashMap<task::Id, String>,
    set: JoinSet<TaskResult>,
    /// The tasks that were told to end, each with the time at which it counts as stuck.
    ending: VecDeque<(Instant, task::Id)>,
    /// The jobs that may have unread requests, and wait for `sweep_at`.
    unswept: BTreeSet<String>,
    sweep_at: Instant,
}

impl JobTasks {
    pub(super) fn new() -> Self {
        Self {
            by_job: BTreeMap::new(),
            jobs_by_id: HashMap::new(),
            set: JoinSet::new(),
            ending: VecDeque::new(),
            unswept: BTreeSet::new(),
            sweep_at: clock::monotonic(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_job.is_empty()
    }

    pub(super) fn get(&self, job: &str) -> Option<&HeldJob> {
        self.by_job.get(job).map(|task| &*task.held)
    }

    pub(super) fn spawn<F>(&mut self, job: &str, held: HeldJob, work: impl FnOnce(Job) -> F)
    where
        F: Future<Output = TaskResult> + Send + 'static,
    {
        let held = Arc::new(held);

        // A panic before the future exists is the task's failure too.
        let future = catch_unwind(AssertUnwindSafe(|| work(Job(Arc::clone(&held)))));
        let handle = self.set.spawn(inherit(async move {
            match future {
                Ok(future) => future.await,
                Err(payload) => resume_unwind(payload),
            }
        }));

        let task = RunningTask {
            id: handle.id(),
            held,
            is_told_to_end: false,
        };
        self.jobs_by_id.insert(task.id, job.into());
        self.by_job.insert(job.into(), task);
    }

    pub(super) fn tell_to_end(&mut self, job: &str) {
        if let Some(task) = self.by_job.get_mut(job)
            && !task.is_told_to_end
        {
            task.is_told_to_end = true;
            task.held.mailbox.close();

            let stuck_at = clock::monotonic() + STUCK_TIMEOUT;
            self.ending.push_back((stuck_at, task.id));
        }
    }

    pub(super) fn route(&mut self, mut request: DirectMessage) {
        let Ok((job, message)) = codec::head_and_rest(request.bytes()) else {
            return request.refuse("the channel is for `Jobs::request`");
        };
        let job = str::from_utf8(&job).unwrap_or_default();
        let Some(task) = self.by_job.get(job) else {
            return request.decline();
        };

        request.set_bytes(message);
        task.held.mailbox.push(request);

        if self.unswept.is_empty() {
            self.sweep_at = clock::monotonic() + SWEEP_INTERVAL;
        }
        if !self.unswept.contains(job) {
            self.unswept.insert(job.into());
        }
    }

    /// It is safe to cancel.
    pub(super) async fn next_event(&mut self) -> JobTaskEvent {
        loop {
            let stuck_at = self.ending.front().map(|(stuck_at, _)| *stuck_at);
            let sweep_at = (!self.unswept.is_empty()).then_some(self.sweep_at);

            let event = tokio::select! {
                biased;
                Some(outcome) = self.set.join_next_with_id() => self.take_ended(outcome),
                () = sleep_until_some(stuck_at) => self.take_stuck(),
                () = sleep_until_some(sweep_at) => {
                    self.sweep();
                    None
                }
            };

            if let Some(event) = event {
                return event;
            }
        }
    }

    fn take_ended(
        &mut self,
        outcome: Result<(task::Id, TaskResult), JoinError>,
    ) -> Option<JobTaskEvent> {
        let (id, result) = match outcome {
            Ok(ended) => ended,
            Err(error) => {
                let id = error.id();
                let text = error.to_string();

                // Any other error means that the runtime is shutting down.
                drop_panic_payload(error.try_into_panic().ok()?);
                (id, Err(text.into()))
            }
        };

        let job = self.jobs_by_id.remove(&id)?;
        let task = self.by_job.remove(&job)?;
        Some(JobTaskEvent::Ended(EndedTask {
            job,
            last_claim: task.held.release(),
            was_told_to_end: task.is_told_to_end,
            result,
        }))
    }

    fn take_stuck(&mut self) -> Option<JobTaskEvent> {
        let (_, id) = self.ending.pop_front()?;
        let job = self.jobs_by_id.get(&id)?;
        Some(JobTaskEvent::Stuck(job.clone()))
    }

    fn sweep(&mut self) {
        self.unswept.retain(|job| {
            let task = self.by_job.get(job);
            task.is_some_and(|task| task.held.mailbox.sweep())
        });
        self.sweep_at = clock::monotonic() + SWEEP_INTERVAL;
    }
}

impl Drop for JobTasks {
    fn drop(&mut self) {
        // A task may have passed its `Job` to another, which the abort does not reach.
        for task in self.by_job.values() {
            task.held.release();
        }
    }
}

async fn sleep_until_some(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => pending().await,
    }
}
