//! Requests to jobs, some of whose tasks do not read them.

use std::{assert_matches, future::pending, time::Duration};

use futures_util::future::try_join_all;
use phalanx::{Cluster, Error, jobs::Job, testing::TestCluster};
use tokio::time::{Instant, sleep};

use super::{NAMES, TaskResult, count, jobs_at, millis, secs, spawn_working};

async fn count_unless_busy(job: Job) -> TaskResult {
    if job.name().starts_with("busy") {
        pending::<()>().await;
    }
    count(job).await
}

/// Starts a worker at the first node, with this many jobs that read no request.
async fn start_with_busy_jobs(node_count: usize, busy_count: usize) -> TestCluster {
    let cluster = TestCluster::start(node_count).await.unwrap();
    spawn_working(&cluster[0], count_unless_busy);
    for number in 0..busy_count {
        jobs_at(&cluster[0])
            .add(&format!("busy-{number}"), &0)
            .await
            .unwrap();
    }

    sleep(secs(1)).await;
    cluster
}

fn flood(node: &Cluster, job: &str, callers: usize, message_len: usize, timeout: Duration) {
    for _ in 0..callers {
        let jobs = jobs_at(node);
        let job = job.to_owned();
        tokio::spawn(async move { jobs.request(&job, vec![0; message_len], timeout).await });
    }
}

async fn assert_answers_promptly(node: &Cluster) {
    jobs_at(node)
        .request("a", vec![0; 500_000], secs(1))
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn busy_jobs_with_patient_callers_hold_up_no_other() {
    for front in [0, 1] {
        let cluster = start_with_busy_jobs(2, 100).await;
        for number in 0..100 {
            flood(&cluster[front], &format!("busy-{number}"), 6, 0, secs(600));
        }
        sleep(secs(1)).await;

        assert_answers_promptly(&cluster[front]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn long_requests_for_busy_jobs_hold_up_no_other() {
    let cluster = start_with_busy_jobs(2, 8).await;
    for number in 0..8 {
        flood(
            &cluster[0],
            &format!("busy-{number}"),
            4,
            900_000,
            secs(600),
        );
    }
    sleep(secs(1)).await;

    assert_answers_promptly(&cluster[0]).await;
}

#[tokio::test(start_paused = true)]
async fn abandoned_requests_take_no_place() {
    let cluster = start_with_busy_jobs(2, 300).await;
    for number in 0..300 {
        flood(&cluster[1], &format!("busy-{number}"), 1, 0, secs(1));
        sleep(millis(20)).await;
    }
    sleep(secs(2)).await;

    assert_answers_promptly(&cluster[1]).await;
}

#[tokio::test(start_paused = true)]
async fn busy_jobs_leave_their_neighbour_many_requests_at_a_time() {
    let cluster = start_with_busy_jobs(2, 5).await;
    cluster.delay(&[&[0]], millis(50));
    for number in 0..5 {
        flood(&cluster[1], &format!("busy-{number}"), 100, 0, secs(600));
    }
    sleep(secs(5)).await;

    let jobs = jobs_at(&cluster[1]);
    let started_at = Instant::now();
    try_join_all((0..60).map(|_| jobs.request("a", "", secs(60))))
        .await
        .unwrap();

    assert!(started_at.elapsed() < secs(1), "{:?}", started_at.elapsed());
}

#[tokio::test(start_paused = true)]
async fn many_callers_cost_one_message_each() {
    let cluster = TestCluster::start(2).await.unwrap();
    spawn_working(&cluster[0], async |mut job: Job| {
        while let Some(request) = job.next_request().await {
            sleep(millis(20)).await;
            request.answer("");
        }
        Ok(())
    });
    let jobs = jobs_at(&cluster[1]);
    for number in 0..60 {
        jobs.add(&number.to_string(), &0).await.unwrap();
    }
    sleep(secs(1)).await;
    let sent_count = || cluster[1].stats().net.directs_sent;
    let sent_before = sent_count();

    let ask = async |caller: usize| jobs.request(&(caller % 60).to_string(), "", secs(60)).await;
    try_join_all((0..600).map(ask)).await.unwrap();

    assert_eq!(sent_count() - sent_before, 600);
}

#[tokio::test(start_paused = true)]
async fn a_request_and_its_answer_can_be_values() {
    let cluster = TestCluster::start(2).await.unwrap();
    spawn_working(&cluster[0], async |mut job: Job| {
        while let Some(request) = job.next_request().await {
            match request.value::<Vec<u32>>() {
                Ok(numbers) => request.answer_value(&numbers.iter().sum::<u32>())?,
                Err(error) => request.refuse(error.to_string()),
            }
        }
        Ok(())
    });
    let jobs = jobs_at(&cluster[1]);

    let sum = jobs.request_value::<u32>("a", &[1, 2], secs(5)).await;
    assert_eq!(sum.unwrap(), 3);
    let wrong_answer = jobs.request_value::<String>("a", &[1], secs(5)).await;
    assert_matches!(wrong_answer, Err(Error::Decode { .. }));
    let wrong_request = jobs.request_value::<u32>("a", "text", secs(5)).await;
    assert_matches!(wrong_request, Err(Error::Direct { .. }));
}

#[tokio::test(start_paused = true)]
async fn requests_that_have_waited_for_busy_jobs_arrive_once_each() {
    let cluster = TestCluster::start(2).await.unwrap();
    cluster.delay(&[&[0]], millis(50));
    spawn_working(&cluster[0], async |job| {
        sleep(secs(5)).await;
        count(job).await
    });
    let jobs = jobs_at(&cluster[1]);

    let ask = async |caller: usize| jobs.request(NAMES[caller % 4], "", secs(7)).await;
    try_join_all((0..400).map(ask)).await.unwrap();

    assert_eq!(ask(0).await.unwrap(), "101");
}
