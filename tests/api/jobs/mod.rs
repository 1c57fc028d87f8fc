//! Tests how jobs move between nodes, on paused time: by `worker` alone, and with `Jobs`.

mod added;
mod drawn;
mod hand_over;
mod known_faults;
mod partitions;
mod requests;
mod stop;
#[cfg(unix)]
mod upgrades;
mod workers;

use std::{future::pending, time::Duration};

use phalanx::{
    Cluster, Error,
    jobs::{Job, Jobs},
};
use tokio::task::JoinHandle;

type TaskResult = Result<(), Box<dyn std::error::Error + Send + Sync>>;

const NAMES: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];

const fn secs(count: u64) -> Duration {
    Duration::from_secs(count)
}

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Counts the job's requests, and answers with their number.
async fn count(mut job: Job) -> TaskResult {
    let mut count: u64 = job.load()?.unwrap_or_default();
    while let Some(request) = job.next_request().await {
        count += 1;
        job.save(&count)?;
        request.answer(count.to_string());
    }
    Ok(())
}

/// Counts like `count`, but saves only when it is told to end, and adds ballast.
async fn count_and_save_late(mut job: Job, ballast_len: usize) -> TaskResult {
    let (mut count, _): (u64, String) = job.load()?.unwrap_or_default();
    while let Some(request) = job.next_request().await {
        count += 1;
        request.answer(count.to_string());
    }
    Ok(job.save(&(count, "x".repeat(ballast_len)))?)
}

fn jobs_at(node: &Cluster) -> Jobs {
    Jobs::attach(node, "counts").unwrap()
}

fn spawn_counting(node: &Cluster) -> JoinHandle<Result<(), Error>> {
    spawn_working(node, count)
}

fn spawn_working<F: Future<Output = TaskResult> + Send + 'static>(
    node: &Cluster,
    work: impl FnMut(Job) -> F + Send + 'static,
) -> JoinHandle<Result<(), Error>> {
    let jobs = jobs_at(node);
    tokio::spawn(async move { jobs.run(NAMES, work, pending()).await })
}

/// Sends each job a request from this node, and checks the count that it answers.
async fn assert_counts(node: &Cluster, expected: u64) {
    for name in NAMES {
        let answer = jobs_at(node).request(name, "", secs(60)).await.unwrap();
        assert_eq!(answer, expected.to_string(), "{name}");
    }
}
