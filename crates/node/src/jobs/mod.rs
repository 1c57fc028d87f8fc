//! Jobs that are shared out among the nodes, and move between them with their state.

// `claim` is the shared record of a job, and `board` reads and writes those of a set. `worker`
// decides which jobs run at this node, and `tasks` runs them. `job` is a task's handle. `request`
// and `mailbox` are the two ends of a request.

mod board;
mod claim;
mod job;
mod mailbox;
mod request;
mod tasks;
mod worker;

use std::{collections::BTreeSet, fmt, future::pending, sync::Arc, time::Duration};

use bytes::Bytes;
use phalanx_proto::{
    Error, NodeId, Status, internals::ValueInternals, types::state::Value, wire::limits,
};
use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::Notify;

pub use self::job::Job;
use self::{board::JobBoard, request::JobRequest, worker::JobWorker};
use crate::Cluster;

type TaskResult = Result<(), Box<dyn std::error::Error + Send + Sync>>;

/// A named set of jobs. Clones are cheap, and keep the node alive as a [`Cluster`] does.
///
/// # Examples
/// ```
/// use std::time::Duration;
/// use phalanx::jobs::{Job, Jobs};
///
/// async fn count(mut job: Job) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
///     let mut visits: u64 = job.load()?.unwrap_or_default();
///     while let Some(request) = job.next_request().await {
///         visits += 1;
///         job.save(&visits)?;
///         request.answer(visits.to_string());
///     }
///     Ok(()) // the job moves
/// }
///
/// # async fn example(cluster: phalanx::Cluster) -> Result<(), phalanx::Error> {
/// let jobs = Jobs::attach(&cluster, "visits")?;
/// let serve = async {
///     let answer = jobs.request("/cart", "", Duration::from_secs(5)).await;
///     assert_eq!(answer.expect("the job runs"), "1");
/// };
/// jobs.run(["/cart", "/search"], count, serve).await?;
/// cluster.stop().await
/// # }
/// # let cluster = phalanx::Cluster::new(phalanx::Config::default())?;
/// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(example(cluster))?;
/// # Ok::<(), phalanx::Error>(())
/// ```
#[derive(Clone)]
pub struct Jobs(Arc<JobBoard>);

impl Jobs {
    /// Opens the set of this name, before or after [`start`](Cluster::start). It uses a map and a
    /// channel that are both called `jobs.NAME`.
    ///
    /// # Errors
    /// Fails like [`Cluster::map`]. The name may have up to 59 bytes.
    pub fn attach(cluster: &Cluster, name: &str) -> Result<Self, Error> {
        let board = JobBoard::open(cluster, name)?;
        Ok(Self(Arc::new(board)))
    }

    /// Runs this node's share of the jobs until `until` ends, and then hands them over. Call
    /// [`Cluster::stop`] afterwards.
    ///
    /// The jobs are those in `names`, and the [added](Self::add) ones. They are shared among the
    /// nodes that are in this call, as by [`worker`](crate::Membership::worker). A node joins them
    /// once it is synced, so call this when the program is ready. All nodes should list the same
    /// jobs: a job waits while its worker does not list it.
    ///
    /// `work` returns the task of one job, which is spawned. It must end once
    /// [`Job::next_request`] returns `None`, since the job's move waits for that. A task that ends
    /// earlier, fails or panics is started again after a second.
    ///
    /// The jobs are also handed over when another process
    /// [takes the node over](Cluster::take_over), which waits up to 10 s for that. The call then
    /// returns, or continues if that process fails to start.
    ///
    /// Dropping the future aborts the tasks. Their jobs then move as after a crash, but at once.
    ///
    /// # Errors
    /// - [`Error::HandlerExists`] if this node is already running the set.
    /// - [`Error::InvalidKey`] unless each name has 1 to 512 bytes.
    /// - [`Error::NotRunning`] if the node stops.
    /// - The errors of [`Job::save`], if the node cannot announce itself.
    ///
    /// # Panics
    /// Outside a tokio runtime with timers.
    pub async fn run<F>(
        &self,
        names: impl IntoIterator<Item: Into<String>>,
        work: impl FnMut(Job) -> F,
        until: impl Future<Output = ()>,
    ) -> Result<(), Error>
    where
        F: Future<Output = TaskResult> + Send + 'static,
    {
        let names: BTreeSet<String> = names.into_iter().map(Into::into).collect();
        for name in &names {
            limits::check_key(name)?;
        }

        // `until` may serve the program's clients, so it is polled even during a hand-over.
        let end = Notify::new();
        let signal_end = async {
            until.await;
            end.notify_one();
            pending().await
        };
        let working = Box::pin(async {
            tokio::select! {
                biased;
                never = signal_end => never,
                result = self.work_until(&names, work, &end) => result,
            }
        });
        self.0.cluster.driver().process().run(working).await
    }

    /// Adds a job with its first state, and returns whether it is new. A job that exists keeps its
    /// state, so every node may add the same job. It runs at a node that is in
    /// [`run`](Self::run), until it is [removed](Self::remove). Add no job that a node still lists,
    /// since its task's next save can undo that.
    ///
    /// This waits until the node is synced, since an earlier removal could otherwise undo it. Like
    /// [`Map::insert`](crate::Map::insert), it waits for no peer.
    ///
    /// # Errors
    /// Fails like [`Map::insert`](crate::Map::insert).
    pub async fn add(&self, job: &str, state: &(impl Serialize + ?Sized)) -> Result<bool, Error> {
        limits::check_key(job)?;
        let state = Value::encode(state)?.into_bytes();

        let cluster = &self.0.cluster;
        let mut members = cluster.members();
        while !members.takes_jobs() {
            if cluster.status() != Status::Running {
                return Err(Error::NotRunning);
            }
            members = members.changed().await.ok_or(Error::NotRunning)?;
        }

        self.0.add(job, &state)
    }

    /// Removes a job with its state, and tells its task to end. The task itself may call this when
    /// its work is done. A job that [`run`](Self::run) lists starts again, without a state.
    ///
    /// The removal also wins over an addition by a node that had not heard of it.
    ///
    /// # Errors
    /// Fails like [`Map::remove`](crate::Map::remove).
    pub fn remove(&self, job: &str) -> Result<(), Error> {
        self.0.remove(job)
    }

    /// Returns the jobs that have been added or started, and not removed, in the order of their
    /// names.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        self.0.claims.entries().into_keys().collect()
    }

    /// Returns the node that has a job and gets its requests, as far as this node knows. Returns
    /// `None` if there is no such job, or it waits for a node.
    #[must_use]
    pub fn node_of(&self, job: &str) -> Option<NodeId> {
        self.0.live_holder_of(job)
    }

    /// Sends a request to the task of a job, wherever that runs, and returns its answer. While the
    /// job moves, the request waits for its next task. It arrives at most once.
    ///
    /// Up to 64 requests for one job are in flight, and further ones wait at this node. A task that
    /// reads no requests holds up no other, unless 128 tasks of one node do so.
    ///
    /// # Errors
    /// - [`Error::Timeout`] if the request has reached no task within `timeout`. It is safe to
    ///   repeat.
    /// - [`Error::InvalidKey`] unless the name has 1 to 512 bytes.
    /// - The errors of [`Cluster::request`], if the task is too slow, or its node crashes.
    ///
    /// # Panics
    /// Outside a tokio runtime with timers.
    pub async fn request(
        &self,
        job: &str,
        message: impl Into<Bytes>,
        timeout: Duration,
    ) -> Result<Bytes, Error> {
        let request = JobRequest::new(&self.0, job, &message.into(), timeout)?;
        request.send().await
    }

    /// Serialises a value, sends it as a [`request`](Self::request), and decodes the answer. The
    /// task uses [`value`](crate::DirectMessage::value) and
    /// [`answer_value`](crate::DirectMessage::answer_value).
    ///
    /// # Errors
    /// Fails like [`request`](Self::request) and [`Value::encode`]. Returns [`Error::Decode`] or
    /// [`Error::MalformedValue`] if the answer is not an `A`.
    ///
    /// # Panics
    /// Outside a tokio runtime with timers.
    pub async fn request_value<A: DeserializeOwned>(
        &self,
        job: &str,
        value: &(impl Serialize + ?Sized),
        timeout: Duration,
    ) -> Result<A, Error> {
        let value = Value::encode(value)?.into_bytes();
        let answer = self.request(job, value, timeout).await?;
        Value::from_bytes(answer)?.decode()
    }

    async fn work_until<F>(
        &self,
        names: &BTreeSet<String>,
        mut work: impl FnMut(Job) -> F,
        end: &Notify,
    ) -> Result<(), Error>
    where
        F: Future<Output = TaskResult> + Send + 'static,
    {
        let driver = self.0.cluster.driver();
        let gate = driver.jobs_gate();

        // Repeats if another process fails to take the node over.
        loop {
            let hold = gate.hold();
            let mut worker = JobWorker::new(Arc::clone(&self.0), names, &mut work)?;
            let has_ended = tokio::select! {
                biased;
                () = end.notified() => true,
                () = gate.requested() => false,
                result = worker.work() => return result,
            };

            let result = worker.hand_over().await;
            if has_ended {
                return result;
            }

            drop(hold);
            tokio::select! {
                biased;
                () = end.notified() => return Ok(()),
                () = gate.decided() => {}
            }

            if driver.is_handed_over() {
                return Ok(());
            }
            if !driver.is_running() {
                return Err(Error::NotRunning);
            }
        }
    }
}

impl fmt::Debug for Jobs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Jobs")
            .field("name", &self.0.name)
            .finish_non_exhaustive()
    }
}
