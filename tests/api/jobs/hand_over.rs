//! `Jobs` with tasks that fail, are dropped, or run twice.

use std::{
    assert_matches,
    collections::BTreeSet,
    future::pending,
    sync::atomic::{AtomicUsize, Ordering::SeqCst},
    sync::{Arc, Mutex},
};

use futures_util::future::try_join_all;
use phalanx::{
    Cluster, Error,
    jobs::{Job, Jobs},
    testing::TestCluster,
};
use tokio::{task::JoinHandle, time::sleep};

use super::{millis, secs};

type TaskResult = Result<(), Box<dyn std::error::Error + Send + Sync>>;

const NAMES: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];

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

fn jobs_at(node: &Cluster) -> Jobs {
    Jobs::attach(node, "counts").unwrap()
}

fn spawn_counting(node: &Cluster) -> JoinHandle<Result<(), Error>> {
    let jobs = jobs_at(node);
    tokio::spawn(async move { jobs.run(NAMES, count, pending()).await })
}

/// Sends each job a request from this node, and checks the count that it answers.
async fn assert_counts(node: &Cluster, expected: u64) {
    for name in NAMES {
        let answer = jobs_at(node).request(name, "", secs(5)).await.unwrap();
        assert_eq!(answer, expected.to_string(), "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_that_does_not_run_the_jobs_gets_none_and_reaches_all() {
    let cluster = TestCluster::start(3).await.unwrap();
    spawn_counting(&cluster[0]);

    assert_counts(&cluster[2], 1).await;
}

#[tokio::test(start_paused = true)]
async fn the_jobs_of_a_dropped_run_move_although_its_node_stays() {
    let cluster = TestCluster::start(2).await.unwrap();
    let first = spawn_counting(&cluster[0]);
    assert_counts(&cluster[1], 1).await;
    spawn_counting(&cluster[1]);
    assert_counts(&cluster[1], 2).await;

    first.abort();
    sleep(millis(10)).await;

    assert_counts(&cluster[0], 3).await;
}

#[tokio::test(start_paused = true)]
async fn the_last_worker_leaves_the_state_to_a_later_one() {
    let cluster = TestCluster::start(2).await.unwrap();
    let front = assert_counts(&cluster[0], 1);
    jobs_at(&cluster[0]).run(NAMES, count, front).await.unwrap();
    cluster[0].stop().await.unwrap();

    let error = jobs_at(&cluster[1]).request("a", "", secs(1)).await;
    assert!(matches!(error, Err(Error::Timeout { .. })), "{error:?}");

    spawn_counting(&cluster[1]);
    assert_counts(&cluster[1], 2).await;
}

#[tokio::test(start_paused = true)]
async fn a_state_that_does_not_decode_stays_and_its_task_is_repeated_each_second() {
    static STARTS: AtomicUsize = AtomicUsize::new(0);
    let cluster = TestCluster::start(1).await.unwrap();
    let jobs = jobs_at(&cluster[0]);
    jobs.run(NAMES, count, assert_counts(&cluster[0], 1))
        .await
        .unwrap();

    let other_version = |job: Job| async move {
        STARTS.fetch_add(1, SeqCst);
        let _: Option<Vec<String>> = job.load()?;
        panic!("a number is no list")
    };
    jobs.run(["a"], other_version, sleep(millis(3_500)))
        .await
        .unwrap();

    assert_eq!(STARTS.load(SeqCst), 4);
    jobs.run(NAMES, count, assert_counts(&cluster[0], 2))
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn after_a_partition_each_job_goes_on_from_the_side_that_has_come_further() {
    let cluster = TestCluster::start(3).await.unwrap();
    for node in cluster.iter() {
        spawn_counting(node);
    }
    assert_counts(&cluster[0], 1).await;
    sleep(secs(1)).await;

    cluster.partition(&[&[2]]);
    let are_apart = |nodes: &[Cluster]| nodes[0].members().len() + nodes[2].members().len() == 3;
    cluster.until("the sides are apart", are_apart).await;
    for expected in 2..=20 {
        assert_counts(&cluster[0], expected).await;
    }
    // The writes of the side that is behind are the later ones.
    assert_counts(&cluster[2], 2).await;

    cluster.heal();
    sleep(secs(60)).await;
    assert_counts(&cluster[2], 21).await;
    assert_counts(&cluster[1], 22).await;
}

#[tokio::test(start_paused = true)]
async fn no_job_runs_twice_while_all_nodes_stop_at_once() {
    let cluster = TestCluster::start(4).await.unwrap();
    cluster.delay(&[&[0, 1]], millis(150));
    let running = Arc::new(Mutex::new(BTreeSet::new()));

    let runs = cluster.iter().map(async |node| {
        let work = |mut job: Job| {
            let running = Arc::clone(&running);
            async move {
                assert!(running.lock().unwrap().insert(job.name().to_owned()));
                job.next_request().await;
                running.lock().unwrap().remove(job.name());
                Ok(())
            }
        };
        jobs_at(node).run(NAMES, work, sleep(secs(5))).await
    });

    try_join_all(runs).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_node_that_restarts_far_away_loses_no_request_to_its_duplicate_connections() {
    let mut cluster = TestCluster::start(3).await.unwrap();
    cluster.delay(&[&[2]], millis(40));
    spawn_counting(&cluster[2]);
    assert_counts(&cluster[1], 1).await;

    for index in [0, 1].into_iter().cycle().take(8) {
        cluster[index].stop().await.unwrap();
        cluster.restart(index).await.unwrap();

        let jobs = jobs_at(&cluster[index]);
        let requests = (0..50).map(async |number| {
            sleep(millis(10 * number)).await;
            jobs.request("a", "", secs(5)).await
        });
        try_join_all(requests).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_run_ends_when_its_node_stops() {
    let cluster = TestCluster::start(2).await.unwrap();
    let run = spawn_counting(&cluster[0]);
    assert_counts(&cluster[0], 1).await;

    cluster[0].stop().await.unwrap();

    assert_matches!(run.await.unwrap(), Err(Error::NotRunning));
}
