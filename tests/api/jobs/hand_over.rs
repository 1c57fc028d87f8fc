//! `Jobs` with tasks that fail, hang or are dropped, and with nodes that come and go.

use std::{
    assert_matches,
    collections::BTreeSet,
    future::pending,
    sync::atomic::{AtomicUsize, Ordering::SeqCst},
    sync::{Arc, Mutex},
};

use futures_util::future::try_join_all;
use phalanx::{Cluster, Config, Error, jobs::Job, testing::TestCluster};
use tokio::time::{sleep, timeout};

use super::{
    NAMES, assert_counts, count, count_and_save_late, jobs_at, millis, secs, spawn_counting,
    spawn_working,
};
use crate::support::lines::Lines;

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
        job.save(&["decoded"])?;
        Ok(())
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
async fn no_job_runs_twice_while_all_nodes_stop_at_once() {
    static OVERLAPS: AtomicUsize = AtomicUsize::new(0);
    let cluster = TestCluster::start(4).await.unwrap();
    cluster.delay(&[&[0, 1]], millis(150));
    let running = Arc::new(Mutex::new(BTreeSet::new()));

    let runs = cluster.iter().map(async |node| {
        let work = |mut job: Job| {
            let running = Arc::clone(&running);
            async move {
                let is_alone = running.lock().unwrap().insert(job.name().to_owned());
                OVERLAPS.fetch_add((!is_alone).into(), SeqCst);
                job.next_request().await;
                running.lock().unwrap().remove(job.name());
                Ok(())
            }
        };
        jobs_at(node).run(NAMES, work, sleep(secs(5))).await
    });

    try_join_all(runs).await.unwrap();
    assert_eq!(OVERLAPS.load(SeqCst), 0);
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

#[tokio::test(start_paused = true)]
async fn a_task_that_panics_is_started_again_and_ends_no_other() {
    let (lines, _kept) = Lines::keep();
    let cluster = TestCluster::start(1).await.unwrap();
    let work = |job: Job| {
        assert_ne!(job.name(), "early", "before the future");
        async {
            assert_ne!(job.name(), "late", "inside the future");
            count(job).await
        }
    };

    let jobs = jobs_at(&cluster[0]);
    let names = NAMES.into_iter().chain(["early", "late"]);
    let front = async {
        sleep(millis(2_500)).await;
        assert_counts(&cluster[0], 1).await;
    };
    jobs.run(names, work, front).await.unwrap();

    assert_eq!(lines.with(&["job=early", "before the future"]).len(), 3);
    assert_eq!(lines.with(&["job=late", "inside the future"]).len(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_task_that_does_not_end_is_logged_and_keeps_only_its_own_job() {
    let (lines, _kept) = Lines::keep();
    let cluster = TestCluster::start(2).await.unwrap();
    let work = async |job: Job| match job.name() {
        "stuck" => pending().await,
        _ => count(job).await,
    };
    let jobs = jobs_at(&cluster[0]);
    let names = NAMES.into_iter().chain(["stuck"]);
    let front = async {
        assert_counts(&cluster[0], 1).await;
        spawn_counting(&cluster[1]);
        sleep(secs(1)).await;
    };

    let mut run = Box::pin(jobs.run(names, work, front));
    timeout(secs(30), &mut run).await.unwrap_err();

    assert_eq!(
        lines.with(&["job=stuck", "has not ended 10s after"]).len(),
        1
    );
    assert_eq!(jobs.node_of("stuck"), Some(cluster[0].node_id()));
    assert_eq!(jobs.node_of("a"), Some(cluster[1].node_id()));
    assert_counts(&cluster[1], 2).await;
}

#[tokio::test(start_paused = true)]
async fn a_job_that_outlives_its_task_saves_nothing() {
    let cluster = TestCluster::start(2).await.unwrap();
    let leaked = Arc::new(Mutex::new(Vec::new()));
    let leak = |job| {
        leaked.lock().unwrap().push(job);
        async { Ok(()) }
    };
    jobs_at(&cluster[0])
        .run(NAMES, leak, sleep(millis(100)))
        .await
        .unwrap();
    spawn_counting(&cluster[1]);
    sleep(secs(1)).await;

    for job in leaked.lock().unwrap().iter() {
        job.save(&100).unwrap();
    }
    sleep(secs(1)).await;

    assert_counts(&cluster[1], 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_slow_heir_starts_no_job_before_the_last_save_has_arrived() {
    let cluster = TestCluster::start(3).await.unwrap();
    let work = |job| count_and_save_late(job, 200_000);
    let front = async {
        assert_counts(&cluster[0], 1).await;
        cluster.limit_rate(&[&[2]], 2_000_000);
        spawn_working(&cluster[2], work);
        sleep(millis(1)).await;
    };

    jobs_at(&cluster[0]).run(NAMES, work, front).await.unwrap();
    cluster[0].stop().await.unwrap();

    assert_counts(&cluster[2], 2).await;
}

#[tokio::test(start_paused = true)]
async fn last_saves_beyond_the_limit_of_the_backlog_are_kept() {
    let cluster = TestCluster::start(2).await.unwrap();
    let names = || (0..80).map(|number| number.to_string());
    let work = |job| count_and_save_late(job, 250_000);
    let ask_all = async |node: &Cluster, expected: &str| {
        for name in names() {
            let answer = jobs_at(node).request(&name, "", secs(5)).await.unwrap();
            assert_eq!(answer, expected);
        }
    };

    for (node, expected) in cluster.iter().zip(["1", "2"]) {
        jobs_at(node)
            .run(names(), work, ask_all(node, expected))
            .await
            .unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_store_idles_no_job_and_refuses_new_ones() {
    let small = |mut config: Config| {
        config.max_store_mib = 1;
        config
    };
    let mut cluster = TestCluster::start_with(1, |_, config| small(config))
        .await
        .unwrap();
    let cache = cluster[0].map::<String>("cache").unwrap();
    for value_len in [10_000, 0] {
        while cache
            .insert(&cache.len().to_string(), &"x".repeat(value_len))
            .is_ok()
        {}
    }

    let work = |job| count_and_save_late(job, 1_000);
    jobs_at(&cluster[0])
        .run(NAMES, work, assert_counts(&cluster[0], 1))
        .await
        .unwrap();
    let joiner = cluster.add(small).await.unwrap();
    spawn_working(&cluster[joiner], work);

    assert_counts(&cluster[0], 2).await;
    assert_matches!(
        jobs_at(&cluster[0]).add("new", &0).await,
        Err(Error::StoreFull { .. })
    );
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_joins_after_a_stop_waits_for_the_last_saves_that_it_lacks() {
    let cluster = TestCluster::start(3).await.unwrap();
    let work = |job| count_and_save_late(job, 200_000);
    let front = async {
        assert_counts(&cluster[0], 1).await;
        cluster.limit_rate(&[&[2]], 2_000_000);
    };
    jobs_at(&cluster[0]).run(NAMES, work, front).await.unwrap();
    cluster[0].stop().await.unwrap();

    spawn_working(&cluster[2], work);

    assert_counts(&cluster[2], 2).await;
}

#[tokio::test(start_paused = true)]
async fn an_heir_that_is_paused_during_the_hand_over_starts_from_the_last_saves() {
    let cluster = TestCluster::start(2).await.unwrap();
    let work = |job| count_and_save_late(job, 100_000);
    spawn_working(&cluster[1], work);
    let front = async {
        sleep(secs(5)).await;
        assert_counts(&cluster[0], 1).await;
        cluster.pause(1);
    };
    let wake = async {
        cluster
            .until("it is a suspect", |nodes| nodes[0].cluster_size() == 1)
            .await;
        sleep(secs(2)).await;
        cluster.resume(1);
    };

    let jobs = jobs_at(&cluster[0]);
    let (result, ()) = tokio::join!(jobs.run(NAMES, work, front), wake);
    result.unwrap();

    assert_counts(&cluster[1], 2).await;
}
