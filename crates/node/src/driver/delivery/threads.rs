//! Spawns a node's threads, but none before the first `start`: a daemon forks between its set-up
//! and `start`, and a fork keeps only the calling thread.
//!
//! Each callback of the application gets a thread. The library's own tasks share the *background
//! thread*, where busy workers of the application cannot delay them. That thread ends with its last
//! task.

use std::{
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
    time::Duration,
};

use phalanx_proto::{Error, util::small_map::SmallMap};
use tokio::{runtime::Builder, sync::mpsc, time::Instant};

use crate::{
    driver::{Driver, core_clock},
    util::{
        clock,
        process::Process,
        sync::lock,
        task::{BoxedTask, ThreadJob, boxed, spawn_blocking},
    },
};

/// The delay after a failed spawn, for all queues together.
const SPAWN_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The number of threads for `run_blocking`: two, so that a disk that hangs delays no query.
const BLOCKING_THREADS_MAX: usize = 2;

pub struct Threads {
    process: Process,
    has_started: AtomicBool,
    deferred: Mutex<DeferredJobs>,
    spawn: fn(&str, ThreadJob) -> io::Result<()>,
    failed_at: Mutex<Option<Instant>>,
    /// The queue to the background thread. Each of its tasks has a strong sender.
    background: Mutex<Option<mpsc::WeakSender<BoxedTask>>>,
}

impl Default for Threads {
    fn default() -> Self {
        Self::new(spawn_os_thread)
    }
}

fn spawn_os_thread(name: &str, job: ThreadJob) -> io::Result<()> {
    thread::Builder::new().name(name.into()).spawn(job)?;
    Ok(())
}

/// Jobs and tasks that wait for the first start, by id.
#[derive(Default)]
struct DeferredJobs {
    jobs: SmallMap<u64, DeferredJob>,
    tasks: SmallMap<u64, BoxedTask>,
    last_id: u64,
}

struct DeferredJob {
    thread_name: &'static str,
    job: ThreadJob,
}

impl DeferredJobs {
    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}

impl Threads {
    pub(in crate::driver) fn new(spawn: fn(&str, ThreadJob) -> io::Result<()>) -> Self {
        Self {
            process: Process::current(),
            has_started: false.into(),
            deferred: Mutex::default(),
            spawn,
            failed_at: Mutex::default(),
            background: Mutex::default(),
        }
    }

    /// Spawns a queue's thread, unless `has_thread` is set. Called after each push, so that a
    /// failed spawn is retried. The job must wait only through `parking`.
    pub(super) fn ensure_thread(
        &self,
        name: &str,
        has_thread: &AtomicBool,
        make_job: impl FnOnce() -> ThreadJob,
    ) -> io::Result<()> {
        if !self.has_started() {
            return Ok(());
        }

        let already_has_thread = has_thread.swap(true, SeqCst);
        if already_has_thread {
            return Ok(());
        }

        let mut failed_at = lock(&self.failed_at);
        let now = clock::monotonic();
        let has_failed_recently =
            failed_at.is_some_and(|last| now.duration_since(last) < SPAWN_RETRY_DELAY);
        if has_failed_recently {
            has_thread.store(false, SeqCst);
            return Err(io::ErrorKind::WouldBlock.into());
        }

        let job = self.process.take_turns(make_job());
        let spawned = (self.spawn)(name, job);
        if spawned.is_err() {
            *failed_at = Some(now);
        }
        has_thread.store(spawned.is_ok(), SeqCst);
        spawned
    }

    pub(crate) fn has_started(&self) -> bool {
        self.has_started.load(SeqCst)
    }

    /// Runs a job on its own thread. Before the first `start` it is deferred, and its id for
    /// `cancel_deferred` is returned.
    pub fn run(
        &self,
        name: &'static str,
        job: impl FnOnce() + Send + 'static,
    ) -> io::Result<Option<u64>> {
        let mut deferred = lock(&self.deferred);
        if !self.has_started() {
            let id = deferred.next_id();
            let deferred_job = DeferredJob {
                thread_name: name,
                job: Box::new(job),
            };
            deferred.jobs.insert(id, deferred_job);
            return Ok(Some(id));
        }
        drop(deferred);

        (self.spawn)(name, Box::new(job))?;
        Ok(None)
    }

    /// Like `run`, for a task of the background thread. It must not block, and has timers but no
    /// sockets.
    pub fn run_task(&self, task: BoxedTask) -> io::Result<Option<u64>> {
        // Paused time advances as soon as the test's runtime is idle, and would not wait for a
        // thread.
        let _process = self.process.enter();
        if let Some(runtime) = core_clock::paused_runtime() {
            runtime.spawn(self.process.run_boxed(task));
            return Ok(None);
        }

        let mut deferred = lock(&self.deferred);
        if !self.has_started() {
            let id = deferred.next_id();
            deferred.tasks.insert(id, task);
            return Ok(Some(id));
        }
        drop(deferred);

        let queue = self.ensure_background_thread()?;
        send_task(&queue, task)?;
        Ok(None)
    }

    /// Moves a task's slow work to a temporary thread. Returns `None` if it panics.
    pub async fn run_blocking<R: Send + 'static>(
        work: impl FnOnce() -> R + Send + 'static,
    ) -> Option<R> {
        spawn_blocking(work).await.ok()
    }

    /// Starts the background thread unless it is running.
    fn ensure_background_thread(&self) -> io::Result<mpsc::Sender<BoxedTask>> {
        let mut background = lock(&self.background);
        if let Some(queue) = background.as_ref().and_then(mpsc::WeakSender::upgrade) {
            return Ok(queue);
        }

        let (queue, tasks) = mpsc::channel(UNSTARTED_TASKS_MAX);
        (self.spawn)("phalanx-tasks", Box::new(move || serve_tasks(tasks)))?;
        *background = Some(queue.downgrade());
        Ok(queue)
    }

    pub fn cancel_deferred(&self, id: Option<u64>) {
        let Some(id) = id else { return };
        let job = lock(&self.deferred).jobs.remove(&id);
        let task = lock(&self.deferred).tasks.remove(&id);
        drop((job, task)); // outside the lock, since a drop may run user code
    }

    /// Spawns the deferred jobs. If the system runs out of threads, the rest wait for the next
    /// call.
    pub(in crate::driver) fn start(&self) -> io::Result<()> {
        let mut deferred = lock(&self.deferred);
        while let Some((id, deferred_job)) = deferred.jobs.pop_first() {
            let DeferredJob { thread_name, job } = deferred_job;

            // Shared, because a failed spawn drops its closure.
            let slot = Arc::new(Mutex::new(Some(job)));
            let thread_slot = Arc::clone(&slot);
            let thread_job: ThreadJob = Box::new(move || run_from_slot(&thread_slot));
            let spawned = (self.spawn)(thread_name, thread_job);

            if let Err(error) = spawned {
                let job = lock(&slot).take();
                if let Some(job) = job {
                    deferred.jobs.insert(id, DeferredJob { thread_name, job });
                }
                return Err(error);
            }
        }

        if !deferred.tasks.is_empty() {
            let queue = self.ensure_background_thread()?;
            for task in std::mem::take(&mut deferred.tasks).into_values() {
                send_task(&queue, task)?;
            }
        }

        self.has_started.store(true, SeqCst);
        Ok(())
    }

    /// Drops all deferred jobs.
    pub(in crate::driver) fn close(&self) {
        let jobs = std::mem::take(&mut lock(&self.deferred).jobs);
        let tasks = std::mem::take(&mut lock(&self.deferred).tasks);
        drop((jobs, tasks)); // outside the lock
    }
}

fn run_from_slot(slot: &Mutex<Option<ThreadJob>>) {
    let job = lock(slot).take(); // the lock is free while the job runs
    if let Some(job) = job {
        job();
    }
}

/// The maximum number of tasks that wait for the background thread to start them. A further one is
/// refused.
const UNSTARTED_TASKS_MAX: usize = 65_536;

fn send_task(queue: &mpsc::Sender<BoxedTask>, task: BoxedTask) -> io::Result<()> {
    let keep_alive = queue.clone();
    let task = boxed(async move {
        task.await;
        drop(keep_alive);
    });

    queue
        .try_send(task)
        .map_err(|_| io::Error::other("the background thread takes no further task"))
}

fn serve_tasks(mut tasks: mpsc::Receiver<BoxedTask>) {
    let runtime = Builder::new_current_thread()
        .enable_time()
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .thread_name("phalanx-slow")
        .build()
        .expect("a runtime without sockets needs nothing of the system");

    runtime.block_on(async {
        while let Some(task) = tasks.recv().await {
            tokio::spawn(task);
        }
    });
}

impl Driver {
    pub fn threads(&self) -> &Arc<Threads> {
        &self.threads
    }

    pub(in crate::driver) fn start_threads(&self) -> Result<(), Error> {
        self.threads
            .start()
            .map_err(|source| Error::NoThread { source })?;
        self.subscribers.start_threads();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn a_job_is_deferred_before_the_start_and_runs_immediately_after_it() {
        let threads = Threads::default();
        let (sender, finished) = mpsc::channel();

        let first = threads.run("first", reporting_job(&sender, 1)).unwrap();
        let second = threads.run("second", reporting_job(&sender, 2)).unwrap();
        assert!(first.is_some());
        assert!(finished.try_recv().is_err());

        threads.cancel_deferred(first);
        threads.start().unwrap();
        assert_eq!(finished.recv_timeout(Duration::from_secs(20)), Ok(2));

        threads.cancel_deferred(second); // no effect: the job has already started
        let third = threads.run("third", reporting_job(&sender, 3)).unwrap();
        assert_eq!(third, None);
        assert_eq!(finished.recv_timeout(Duration::from_secs(20)), Ok(3));

        threads.start().unwrap();
        assert!(finished.try_recv().is_err());
    }

    /// A job that sends `number` when it runs.
    fn reporting_job(sender: &mpsc::Sender<u32>, number: u32) -> impl FnOnce() + Send + use<> {
        let sender = sender.clone();
        move || sender.send(number).unwrap()
    }
}
