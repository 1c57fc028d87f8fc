//! Times the calls of jobs, and how long many jobs take to start and to move.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use phalanx::{
    Cluster,
    jobs::{Job, Jobs},
};
use tokio::{runtime::Runtime, sync::oneshot, task::JoinHandle};

use super::{library::row, once};
use crate::{Fallible, LIMIT, until};

/// A node that runs jobs.
struct Worker {
    running_count: Arc<AtomicUsize>,
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<(), phalanx::Error>>,
}

impl Worker {
    fn start(node: &Cluster, names: &[String], runtime: &Runtime) -> Fallible<Self> {
        let jobs = Jobs::attach(node, "bench")?;
        let names = names.to_vec();
        let running_count = Arc::new(AtomicUsize::new(0));
        let (stop, stopped) = oneshot::channel();

        let count = Arc::clone(&running_count);
        let work = move |job| save_and_answer(job, Arc::clone(&count));
        let until_stopped = async {
            let _ = stopped.await; // a dropped sender also stops it
        };
        let task = runtime.spawn(async move { jobs.run(names, work, until_stopped).await });

        Ok(Self {
            running_count,
            stop,
            task,
        })
    }

    fn running(&self) -> usize {
        self.running_count.load(Relaxed)
    }

    fn stop(self, runtime: &Runtime) -> Fallible<()> {
        drop(self.stop);
        Ok(runtime.block_on(self.task)??)
    }
}

/// The first node sends the requests, and the other two run the jobs.
pub(super) fn measure(nodes: &[Cluster], names: &[String], runtime: &Runtime) -> Fallible<()> {
    let count = names.len();
    let jobs = Jobs::attach(&nodes[0], "bench")?;
    let name = |number: usize| names[number % count].as_str();

    let first = once(&format!("{count} jobs start"), || {
        let worker = Worker::start(&nodes[1], names, runtime)?;
        until("all jobs run", || worker.running() == count)?;
        Ok(worker)
    })?;

    row("Jobs::request, which saves", |n| {
        runtime.block_on(jobs.request(name(n), "", LIMIT))
    });
    row("Jobs::node_of", |n| jobs.node_of(name(n)));
    row("Jobs::names", |_| jobs.names());

    let second = once("… all move to another node", || {
        let worker = Worker::start(&nodes[2], names, runtime)?;
        first.stop(runtime)?;
        until("all jobs have moved", || worker.running() >= count)?;
        Ok(worker)
    })?;

    // This row comes last, since its writes outrun the workers.
    row("Jobs::add, and remove", |n| {
        let added = format!("added-{n}");
        let result = runtime.block_on(jobs.add(&added, &0));
        (result, jobs.remove(&added))
    });
    second.stop(runtime)
}

async fn save_and_answer(mut job: Job, running_count: Arc<AtomicUsize>) -> Fallible<()> {
    let mut request_count: u64 = job.load()?.unwrap_or_default();
    let is_listed = !job.name().starts_with("added-");
    running_count.fetch_add(usize::from(is_listed), Relaxed);

    while let Some(request) = job.next_request().await {
        request_count += 1;
        job.save(&request_count)?;
        request.answer("");
    }

    running_count.fetch_sub(usize::from(is_listed), Relaxed);
    Ok(())
}
