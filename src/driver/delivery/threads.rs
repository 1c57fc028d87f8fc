//! Spawns the threads that run user code, but none before the first `start`: a daemon forks between its set-up and
//! `start`, and a fork keeps only the calling thread.

use std::{
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
    time::Duration,
};

use tokio::time::Instant;

use crate::{
    Error,
    driver::Driver,
    util::{clock, small_map::SmallMap, sync::lock},
};

/// The pause after a failed spawn, for all queues together.
const RETRY: Duration = Duration::from_secs(1);

type Job = Box<dyn FnOnce() + Send>;

pub(crate) struct Threads {
    have_begun: AtomicBool,
    waiting: Mutex<Waiting>,
    spawn: fn(&str, Job) -> io::Result<()>,
    failed_at: Mutex<Option<Instant>>,
}

impl Default for Threads {
    fn default() -> Self {
        Self::new(|name, job| thread::Builder::new().name(name.into()).spawn(job).map(drop))
    }
}

/// Jobs that wait for the first start, by id, with their thread names.
#[derive(Default)]
struct Waiting {
    jobs: SmallMap<u64, (&'static str, Job)>,
    last: u64,
}

impl Threads {
    pub(in crate::driver) fn new(spawn: fn(&str, Job) -> io::Result<()>) -> Self {
        Self { have_begun: false.into(), waiting: Mutex::default(), spawn, failed_at: Mutex::default() }
    }

    /// Gives a queue its thread unless it `has_thread`. Called after each push, so that a failed spawn is retried.
    pub(super) fn ensure(
        &self,
        name: &str,
        has_thread: &AtomicBool,
        job: impl FnOnce() -> Job,
    ) -> io::Result<()> {
        if !self.have_begun() || has_thread.swap(true, SeqCst) {
            return Ok(());
        }
        let mut failed_at = lock(&self.failed_at);
        let now = clock::monotonic();
        if failed_at.is_some_and(|last| now.duration_since(last) < RETRY) {
            has_thread.store(false, SeqCst);
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let spawned = (self.spawn)(name, job());
        if spawned.is_err() {
            *failed_at = Some(now);
        }
        has_thread.store(spawned.is_ok(), SeqCst);
        spawned
    }

    pub(crate) fn have_begun(&self) -> bool {
        self.have_begun.load(SeqCst)
    }

    /// Runs a job on its own thread. Before the first `start` it is deferred, and its id for `forget` is returned.
    pub(crate) fn run(
        &self,
        name: &'static str,
        job: impl FnOnce() + Send + 'static,
    ) -> io::Result<Option<u64>> {
        {
            let mut waiting = lock(&self.waiting);
            if !self.have_begun() {
                waiting.last += 1;
                let number = waiting.last;
                waiting.jobs.insert(number, (name, Box::new(job)));
                return Ok(Some(number));
            }
        }
        (self.spawn)(name, Box::new(job))?;
        Ok(None)
    }

    pub(crate) fn forget(&self, number: Option<u64>) {
        let Some(number) = number else { return };
        let job = lock(&self.waiting).jobs.remove(&number);
        drop(job); // user code may run in a drop: not under the lock
    }

    /// Spawns the deferred jobs. If the system runs out of threads, the rest wait for the next call.
    pub(in crate::driver) fn begin(&self) -> io::Result<()> {
        let mut waiting = lock(&self.waiting);
        while let Some((number, (name, job))) = waiting.jobs.pop_first() {
            // Shared, because a failed spawn drops its closure.
            let lent = Arc::new(Mutex::new(Some(job)));
            let job = Arc::clone(&lent);
            let run = move || {
                let job = lock(&job).take(); // the lock is free while it runs
                if let Some(job) = job {
                    job();
                }
            };
            if let Err(error) = (self.spawn)(name, Box::new(run)) {
                let job = lock(&lent).take();
                if let Some(job) = job {
                    waiting.jobs.insert(number, (name, job));
                }
                return Err(error);
            }
        }
        self.have_begun.store(true, SeqCst);
        Ok(())
    }

    /// Drops all deferred jobs.
    pub(in crate::driver) fn close(&self) {
        let jobs = std::mem::take(&mut lock(&self.waiting).jobs);
        drop(jobs); // outside the lock
    }
}

impl Driver {
    pub(crate) fn threads(&self) -> &Arc<Threads> {
        &self.threads
    }

    pub(in crate::driver) fn begin_threads(&self) -> Result<(), Error> {
        self.threads.begin().map_err(|source| Error::NoThread { source })?;
        self.subscribers.begin();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn a_job_waits_for_the_beginning_and_runs_at_once_after_it() {
        let threads = Threads::default();
        let (ran, runs) = mpsc::channel();
        let job = |number| {
            let ran = ran.clone();
            move || ran.send(number).unwrap()
        };
        let first = threads.run("first", job(1)).unwrap();
        let second = threads.run("second", job(2)).unwrap();
        assert!(first.is_some() && runs.try_recv().is_err());
        threads.forget(first);
        threads.begin().unwrap();
        assert_eq!(runs.recv_timeout(Duration::from_secs(20)), Ok(2));
        threads.forget(second); // it runs: nothing waits
        assert_eq!(threads.run("third", job(3)).unwrap(), None);
        assert_eq!(runs.recv_timeout(Duration::from_secs(20)), Ok(3));
        threads.begin().unwrap();
        assert!(runs.try_recv().is_err());
    }
}
