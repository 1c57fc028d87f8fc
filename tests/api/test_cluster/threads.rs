//! The threads of subscribers take turns with the runtime, and may still block.

use std::{
    sync::{Arc, Mutex, mpsc},
    thread,
};

use phalanx::{
    Cluster, Config, Error, EventKind,
    state::{SyncableState, Value},
    testing::TestCluster,
};
use tokio::time::{Instant, sleep};

use super::{fleet_of, millis, secs};

#[tokio::test(start_paused = true)]
async fn a_slow_subscriber_takes_no_simulated_time() -> Result<(), Error> {
    let cluster = TestCluster::start(1).await?;
    let (sender, mut finished) = tokio::sync::mpsc::channel(1);
    let _subscription = cluster[0].subscribe(move |event| {
        if event.kind == EventKind::StateChanged {
            thread::sleep(millis(50));
            let _ = sender.blocking_send(Instant::now()); // this would panic on the runtime
        }
    });

    let written_at = Instant::now();
    cluster[0].broadcast("routes", "web", &1)?;

    assert_eq!(finished.recv().await, Some(written_at));
    assert_eq!(Instant::now(), written_at);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_subscriber_that_waits_for_the_test_holds_up_no_node() -> Result<(), Error> {
    let cluster = TestCluster::start(2).await?;
    let (release, gate) = mpsc::channel::<()>();
    let gate = Mutex::new(gate);
    let (sender, mut finished) = tokio::sync::mpsc::channel(2);
    let _subscription = cluster[0].subscribe(move |event| {
        if event.kind == EventKind::StateChanged {
            let _ = gate.lock().unwrap().recv();
            let _ = sender.try_send(());
        }
    });

    cluster[0].broadcast("routes", "web", &1)?;
    cluster[0].broadcast("routes", "api", &1)?;
    sleep(secs(10)).await;
    assert_eq!(cluster[1].states(&"routes".into()).len(), 2);
    assert!(finished.is_empty());

    drop(release);
    finished.recv().await.unwrap();
    finished.recv().await.unwrap();
    Ok(())
}

#[test]
fn the_threads_of_a_paused_node_end_with_the_test() {
    let (alive, ended) = mpsc::channel::<()>();
    let run = async || {
        let cluster = TestCluster::start(1).await?;
        let alive = Arc::new(alive.clone());
        let _subscription = cluster[0].subscribe(move |_| drop(Arc::clone(&alive)));
        cluster.pause(0);
        Ok::<(), Error>(())
    };
    phalanx::testing::for_each_seed(0..2, run).unwrap();

    drop(alive);
    let outcome = ended.recv_timeout(secs(60));
    assert_eq!(outcome, Err(mpsc::RecvTimeoutError::Disconnected));
}

#[test]
fn a_node_outside_a_test_cluster_has_the_machines_clock_and_random_numbers() {
    let draw_after_test_cluster = || {
        let run = async || {
            let _cluster = TestCluster::start(1).await?;
            sleep(secs(60)).await;
            Ok::<(), Error>(())
        };
        phalanx::testing::for_each_seed([1], run).unwrap();

        let node = Cluster::new(Config::default()).unwrap();
        let value = Value::encode(&1).unwrap();
        let record = SyncableState::new("routes", "web", value, 1, node.node_id());
        assert!(record.timestamp <= std::time::SystemTime::now());
        fastrand::u64(..)
    };

    assert_ne!(draw_after_test_cluster(), draw_after_test_cluster());
}

#[test]
fn the_picks_of_a_subscriber_replay() {
    let picks_of_run = || {
        let (sender, picks) = mpsc::channel();
        let run = async || {
            let cluster = TestCluster::start(1).await?;
            let pool = fleet_of(&cluster[0], 8)?.pool("web");
            let sender = sender.clone();
            let _subscription = cluster[0].subscribe(move |_| {
                let _ = sender.send(pool.pick().unwrap().name().to_owned());
            });

            for number in 0..20 {
                cluster[0].broadcast("routes", "web", &number)?;
            }
            sleep(secs(1)).await;
            Ok::<(), Error>(())
        };
        phalanx::testing::for_each_seed([1], run).unwrap();
        picks.try_iter().take(20).collect::<Vec<_>>()
    };

    let picks = picks_of_run();
    assert_eq!(picks.len(), 20);
    assert_eq!(picks, picks_of_run());
}

#[tokio::test(start_paused = true)]
async fn a_subscriber_with_many_short_calls_takes_no_simulated_time() -> Result<(), Error> {
    let cluster = TestCluster::start(1).await?;
    let (sender, finished) = mpsc::channel();
    let _subscription = cluster[0].subscribe(move |_| {
        thread::sleep(millis(100));
        let _ = sender.send(());
    });

    // Together, the calls take longer than one may.
    for number in 0..35 {
        cluster[0].broadcast("routes", "web", &number)?;
    }
    sleep(millis(1)).await;

    assert_eq!(finished.try_iter().count(), 35);
    Ok(())
}
