//! The faults of jobs that `docs/internals/known-faults.md` lists.

use std::future::pending;

use phalanx::{Config, jobs::Job, testing::TestCluster};
use tokio::time::{sleep, timeout};

use super::{count, jobs_at, millis, secs, spawn_counting};

#[tokio::test(start_paused = true)]
#[should_panic(expected = "the job keeps its state")]
async fn a_late_addition_across_a_partition_resets_no_job() {
    // Additions then get a higher version every five minutes.
    let forgetful = |_, mut config: Config| {
        config.tombstone_ttl = secs(600);
        config
    };
    let cluster = TestCluster::start_with(2, forgetful).await.unwrap();
    let jobs = jobs_at(&cluster[0]);
    spawn_counting(&cluster[0]);

    cluster.partition(&[&[1]]);
    jobs.add("new", &0).await.unwrap();
    assert_eq!(jobs.request("new", "", secs(60)).await.unwrap(), "1");
    sleep(secs(310)).await;

    jobs_at(&cluster[1]).add("new", &0).await.unwrap();
    cluster.heal();
    sleep(secs(60)).await;

    let answer = jobs.request("new", "", secs(60)).await.unwrap();
    assert_eq!(answer, "2", "the job keeps its state");
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "the added job runs")]
async fn a_listed_job_that_saves_quickly_can_be_added() {
    let cluster = TestCluster::start(2).await.unwrap();
    cluster.delay(&[&[0]], millis(40));
    let save_quickly = async |mut job: Job| {
        let mut number = 0;
        while timeout(millis(20), job.next_request()).await.is_err() {
            number += 1;
            job.save(&number)?;
        }
        Ok(())
    };
    let front = jobs_at(&cluster[1]);
    let add = async {
        sleep(secs(2)).await;
        front.add("a", &0).await.unwrap();
        sleep(secs(1)).await;
    };
    let jobs = jobs_at(&cluster[0]);
    jobs.run(["a"], save_quickly, add).await.unwrap();

    tokio::spawn(async move { jobs.run(None::<String>, count, pending()).await });

    let answer = front.request("a", "", secs(5)).await;
    assert!(answer.is_ok(), "the added job runs");
}
