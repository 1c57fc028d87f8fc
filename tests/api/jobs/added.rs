//! Jobs that are added and removed while the service runs.

use std::{
    assert_matches,
    future::pending,
    sync::atomic::{AtomicUsize, Ordering::SeqCst},
};

use phalanx::{Cluster, Config, Error, jobs::Job, state::StateType, testing::TestCluster};
use tokio::time::{sleep, timeout};

use super::{NAMES, assert_counts, count, jobs_at, millis, secs, spawn_counting, spawn_working};

async fn next_count(node: &Cluster, job: &str) -> String {
    let answer = jobs_at(node).request(job, "", secs(30)).await.unwrap();
    String::from_utf8(answer.into()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn an_added_job_runs_from_its_first_state_and_restarts_no_other() {
    static STARTS: AtomicUsize = AtomicUsize::new(0);
    let cluster = TestCluster::start(3).await.unwrap();
    for node in &cluster[..2] {
        spawn_working(node, |job| {
            STARTS.fetch_add(1, SeqCst);
            count(job)
        });
    }
    sleep(secs(1)).await;
    let starts_before = STARTS.load(SeqCst);

    assert!(jobs_at(&cluster[2]).add("new", &10).await.unwrap());
    assert_eq!(next_count(&cluster[2], "new").await, "11");
    assert!(!jobs_at(&cluster[0]).add("new", &50).await.unwrap());
    assert_eq!(next_count(&cluster[2], "new").await, "12");

    assert_eq!(STARTS.load(SeqCst), starts_before + 1);
    assert_eq!(jobs_at(&cluster[2]).names().len(), NAMES.len() + 1);
}

#[tokio::test(start_paused = true)]
async fn a_removed_job_leaves_no_state_although_its_task_still_saves() {
    let cluster = TestCluster::start(2).await.unwrap();
    cluster.delay(&[&[0]], millis(40));
    spawn_working(&cluster[0], async |job: Job| {
        if job.name() != "new" {
            return count(job).await;
        }
        for number in 0..500 {
            job.save(&number)?;
            sleep(millis(10)).await;
        }
        Ok(())
    });
    let jobs = jobs_at(&cluster[1]);
    jobs.add("new", &0).await.unwrap();
    sleep(secs(1)).await;
    assert_eq!(jobs.node_of("new"), Some(cluster[0].node_id()));

    jobs.remove("new").unwrap();
    sleep(secs(10)).await;

    assert_eq!(jobs.node_of("new"), None);
    for node in cluster.iter() {
        assert!(node.get(&StateType::shared("jobs.counts"), "new").is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_that_is_removed_and_added_at_once_starts_from_its_new_state() {
    let cluster = TestCluster::start(1).await.unwrap();
    let not_enabled = Cluster::new(Config::default()).unwrap();

    for node in [&cluster[0], &not_enabled] {
        let jobs = jobs_at(node);
        spawn_working(node, async |job| super::count_and_save_late(job, 0).await);
        jobs.add("new", &(10, "")).await.unwrap();
        assert_eq!(next_count(node, "new").await, "11");

        jobs.remove("new").unwrap();
        jobs.add("new", &(3, "")).await.unwrap();
        assert_eq!(next_count(node, "new").await, "4");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_cut_off_resets_no_job_by_adding_it() {
    let cluster = TestCluster::start(3).await.unwrap();
    spawn_counting(&cluster[0]);
    cluster.partition(&[&[2]]);
    jobs_at(&cluster[0]).add("new", &0).await.unwrap();
    assert_eq!(next_count(&cluster[0], "new").await, "1");
    sleep(secs(30)).await;

    jobs_at(&cluster[2]).add("new", &0).await.unwrap();
    cluster.heal();
    sleep(secs(60)).await;

    assert_eq!(next_count(&cluster[2], "new").await, "2");
}

#[tokio::test(start_paused = true)]
async fn a_node_that_has_just_started_adds_a_job_that_was_removed_before() {
    let mut cluster = TestCluster::start(2).await.unwrap();
    spawn_counting(&cluster[0]);
    jobs_at(&cluster[0]).remove("new").unwrap();
    cluster.delay(&[&[2]], millis(40));

    let joiner = cluster.add(|config| config).await.unwrap();
    assert!(!cluster[joiner].is_synced());
    jobs_at(&cluster[joiner]).add("new", &0).await.unwrap();

    assert_eq!(next_count(&cluster[0], "new").await, "1");
}

#[tokio::test(start_paused = true)]
async fn a_listed_job_starts_afresh_when_removed_and_keeps_its_state_when_added() {
    let cluster = TestCluster::start(1).await.unwrap();
    let jobs = jobs_at(&cluster[0]);
    let front = async {
        assert_counts(&cluster[0], 1).await;
        jobs.remove("a").unwrap();
        assert_eq!(next_count(&cluster[0], "a").await, "1");
    };
    jobs.run(NAMES, count, front).await.unwrap();

    assert!(!jobs.add("b", &0).await.unwrap());
    tokio::spawn(async move { jobs.run(None::<String>, count, pending()).await });
    assert_eq!(next_count(&cluster[0], "b").await, "2");
}

#[tokio::test(start_paused = true)]
async fn add_refuses_a_bad_name_and_a_stopped_node() {
    let cluster = TestCluster::start(1).await.unwrap();
    let jobs = jobs_at(&cluster[0]);
    assert_matches!(jobs.add("", &0).await, Err(Error::InvalidKey { .. }));

    cluster[0].stop().await.unwrap();
    assert_matches!(jobs.add("new", &0).await, Err(Error::NotRunning));
}

#[tokio::test(start_paused = true)]
async fn a_job_can_be_added_while_the_tombstone_of_its_removal_expires() {
    let forgetful = |mut config: Config| {
        config.tombstone_ttl = secs(60);
        config
    };
    // The nodes collect tombstones at different moments.
    let mut cluster = TestCluster::start_with(1, |_, config| forgetful(config))
        .await
        .unwrap();
    sleep(millis(3_370)).await;
    cluster.add(forgetful).await.unwrap();
    sleep(secs(5)).await;
    let sets = [jobs_at(&cluster[0]), jobs_at(&cluster[1])];
    for number in 0..200 {
        sets[0].remove(&number.to_string()).unwrap();
    }
    sleep(millis(59_500)).await;

    for number in 0..200 {
        sets[number % 2].add(&number.to_string(), &0).await.unwrap();
        sleep(millis(75)).await;
    }
    sleep(secs(60)).await;

    assert_eq!(sets.map(|jobs| jobs.names().len()), [200, 200]);
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_clock_is_behind_removes_a_job_that_saves_quickly() {
    let cluster = TestCluster::start(2).await.unwrap();
    cluster.delay(&[&[0]], millis(40));
    cluster.set_wall_clock(1, cluster.wall_clock(1) - secs(5));
    spawn_working(&cluster[0], async |mut job: Job| {
        for number in 0.. {
            if timeout(millis(20), job.next_request()).await.is_ok() {
                break;
            }
            if job.name() == "new" {
                job.save(&number)?;
            }
        }
        Ok(())
    });
    jobs_at(&cluster[0]).remove("new").unwrap();
    jobs_at(&cluster[0]).add("new", &0).await.unwrap();
    sleep(secs(2)).await;

    jobs_at(&cluster[1]).remove("new").unwrap();
    sleep(secs(2)).await;

    assert_eq!(jobs_at(&cluster[0]).node_of("new"), None);
}
