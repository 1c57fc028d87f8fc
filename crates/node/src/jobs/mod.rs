//! Jobs that are shared out among the nodes, and move between them with their state.

// `claim` is the shared record of a job, `worker` decides which tasks run at this node, and `job`
// is a task's handle.

mod claim;
mod job;
mod worker;

use std::{collections::BTreeSet, fmt, future::pending, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use phalanx_proto::{Error, util::display, wire::codec};
use tokio::time::sleep;

pub use self::job::Job;
use self::{claim::JobBoard, worker::JobWorker};
use crate::{Cluster, util::clock};

/// The pause before a request is repeated that has not reached its job. A move takes a round trip.
const RETRY_DELAY: Duration = Duration::from_millis(10);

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

    /// Runs this node's share of the jobs in `names` until `until` ends, and then hands them over.
    /// Call [`Cluster::stop`] afterwards.
    ///
    /// The jobs are shared among the nodes that are in this call, as by
    /// [`worker`](crate::Membership::worker). A node joins them once it is synced, so call this
    /// when the program is ready. All nodes should list the same jobs: a job waits while its worker
    /// does not list it.
    ///
    /// `work` returns the task of one job, which is spawned. It must end once
    /// [`Job::next_request`] returns `None`, since the job's move waits for that. A task that ends
    /// earlier is started again after a second.
    ///
    /// Dropping the future aborts the tasks. Their jobs then move as after a crash, but at once.
    ///
    /// # Errors
    /// - [`Error::HandlerExists`] if this node is already running the set.
    /// - [`Error::InvalidKey`] unless each name has 1 to 512 bytes.
    /// - [`Error::NotRunning`] if the node stops, or is handed over to another process.
    /// - The errors of [`Map::insert`](crate::Map::insert), if the node cannot announce itself.
    ///
    /// # Panics
    /// If a task panics, and outside a tokio runtime with timers.
    pub async fn run<F>(
        &self,
        names: impl IntoIterator<Item: Into<String>>,
        work: impl FnMut(Job) -> F,
        until: impl Future<Output = ()>,
    ) -> Result<(), Error>
    where
        F: Future<Output = TaskResult> + Send + 'static,
    {
        let names = names.into_iter().map(Into::into).collect();
        let process = self.0.cluster.driver().process();
        process.run(self.work_until(names, work, until)).await
    }

    /// Sends a request to the task of a job, wherever that runs, and returns its answer. While the
    /// job moves, the request waits for its next task. It arrives at most once.
    ///
    /// # Errors
    /// - [`Error::Timeout`] if the request has reached no task within `timeout`. It is safe to
    ///   repeat.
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
        let board = &self.0;
        let message = [&codec::prefix(job.len()), job.as_bytes(), &message.into()].concat();
        let message = Bytes::from(message);
        let started_at = clock::monotonic();

        while let Some(time_left) = timeout.checked_sub(started_at.elapsed()) {
            if let Some(holder) = board.live_holder_of(job) {
                let cluster = &board.cluster;
                let request = cluster.request(&holder, &board.channel, message.clone(), time_left);
                match request.await {
                    Err(Error::Direct { fault, .. }) if !fault.may_have_arrived() => {}
                    result => return result,
                }
            }

            sleep(RETRY_DELAY).await;
        }

        Err(Error::Timeout {
            what: format!(
                "the delivery of a request to the job {}",
                display::quoted(job)
            ),
            limit: timeout,
            remedy: "check that the nodes are synced, and list that job in `Jobs::run`".into(),
        })
    }

    async fn work_until<F>(
        &self,
        names: BTreeSet<String>,
        work: impl FnMut(Job) -> F,
        until: impl Future<Output = ()>,
    ) -> Result<(), Error>
    where
        F: Future<Output = TaskResult> + Send + 'static,
    {
        let mut worker = JobWorker::new(Arc::clone(&self.0), names, work)?;
        let mut until = pin!(until);

        tokio::select! {
            biased;
            () = &mut until => return Ok(()),
            () = worker.wait_synced() => {}
        }

        let working = async {
            worker.join().await?;
            worker.serve_until(pending()).await
        };
        tokio::select! {
            biased;
            result = working => result?,
            () = until => {}
        }

        worker.hand_over().await
    }
}

impl fmt::Debug for Jobs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Jobs")
            .field("name", &self.0.name)
            .finish_non_exhaustive()
    }
}
