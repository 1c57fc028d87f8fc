//! Leases while their calls are cancelled, and their nodes start, stop or are taken over.

use std::{
    assert_matches,
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
};

use phalanx::{Cluster, Config, Error, lease::Voters};
use tokio::time::{Instant, sleep, timeout};

use super::{millis, secs, start};

#[tokio::test(start_paused = true)]
async fn a_cancelled_call_returns_its_votes() {
    let (_cluster, voters) = start(3, 3, 40).await;
    timeout(millis(50), voters[0].acquire("leader"))
        .await
        .unwrap_err();

    let next = timeout(secs(1), voters[1].acquire("leader")).await;
    assert!(next.unwrap().unwrap().is_valid());
}

#[tokio::test(start_paused = true)]
async fn two_calls_at_one_node_take_turns() {
    let (_cluster, voters) = start(3, 3, 1).await;
    let first = voters[0].acquire("leader").await.unwrap();
    let mut second = Box::pin(voters[0].acquire("leader"));
    timeout(secs(20), &mut second).await.unwrap_err();

    let term = first.term();
    drop(first);

    assert!(timeout(secs(1), second).await.unwrap().unwrap().term() > term);
}

#[tokio::test(start_paused = true)]
async fn a_stop_ends_the_nodes_leases_and_its_waiting_calls() {
    let (cluster, voters) = start(3, 3, 1).await;
    let lease = voters[0].acquire("own").await.unwrap();
    let _foreign = voters[1].acquire("foreign").await.unwrap();

    let stop = async {
        sleep(secs(2)).await;
        cluster[0].stop().await.unwrap();
    };
    let (work, waiting, ()) = tokio::join!(
        lease.while_held(pending::<()>()),
        voters[0].acquire("foreign"),
        stop
    );

    assert_eq!(work, None);
    assert_matches!(waiting, Err(Error::NotRunning));
}

#[tokio::test(start_paused = true)]
async fn a_stop_inside_the_work_releases_the_lease() {
    let (cluster, voters) = start(3, 3, 40).await;
    let lease = voters[0].acquire("leader").await.unwrap();

    assert!(lease.while_held(cluster[0].stop()).await.is_none());

    let next = timeout(secs(1), voters[1].acquire("leader")).await;
    assert!(next.unwrap().unwrap().is_valid());
    cluster
        .until("it stops", |nodes| !nodes[0].is_running())
        .await;
}

#[tokio::test(start_paused = true)]
async fn work_does_not_resume_when_a_paused_holder_wakes() {
    let (cluster, voters) = start(3, 3, 1).await;
    let lease = voters[0].acquire("leader").await.unwrap();
    let has_resumed = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&has_resumed);
    let holder = cluster.spawn(0, async move {
        let work = async {
            sleep(secs(2)).await;
            flag.store(true, SeqCst);
        };
        lease.while_held(work).await
    });
    sleep(secs(1)).await;

    cluster.pause(0);
    sleep(secs(6)).await;
    cluster.resume(0);

    assert_eq!(holder.await.unwrap(), None);
    assert!(!has_resumed.load(SeqCst));
}

#[tokio::test(start_paused = true)]
async fn a_voter_is_quiet_after_each_start_of_its_node() {
    let (mut cluster, voters) = start(1, 1, 1).await;
    cluster[0].stop().await.unwrap();
    assert_matches!(voters[0].acquire("leader").await, Err(Error::NotRunning));

    let started_at = Instant::now();
    cluster.restart(0).await.unwrap();
    let _lease = voters[0].acquire("leader").await.unwrap();

    assert_eq!(started_at.elapsed().as_secs(), 5);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_not_enabled_is_its_own_voter_until_it_stops() {
    for is_started in [false, true] {
        let node = Cluster::new(Config::default()).unwrap();
        if is_started {
            node.start().await.unwrap();
        }
        let voters = Voters::attach(&node, [node.node_id()]).unwrap();

        let lease = voters.acquire("leader").await.unwrap();
        assert_eq!(lease.while_held(sleep(secs(60))).await, Some(()));

        node.stop().await.unwrap();
        assert!(!lease.is_valid());
    }
}

#[tokio::test(start_paused = true)]
async fn no_handle_of_a_lease_keeps_its_node_alive() {
    let (cluster, voters) = start(1, 1, 1).await;
    let lease = voters[0].acquire("leader").await.unwrap();

    drop(cluster);

    assert!(!lease.is_valid());
    assert_matches!(voters[0].acquire("other").await, Err(Error::NotRunning));
}

#[cfg(unix)]
#[tokio::test]
async fn a_process_that_is_taken_over_releases_its_lease_and_votes_no_more() {
    use crate::support::nodes::{authority, node};

    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("upgrade");
    let config = node(&authority(), "app", &[]);
    let [old, new] = [(); 2].map(|()| Cluster::new(config.clone()).unwrap());
    let [old_voters, new_voters] = [&old, &new].map(|node| Voters::attach(node, ["app"]).unwrap());
    old.take_over(&socket).await.unwrap();
    let old_lease = old_voters.acquire("leader").await.unwrap();

    let started_at = Instant::now();
    new.take_over(&socket).await.unwrap();
    assert!(!old_lease.is_valid());
    assert_matches!(old_voters.acquire("leader").await, Err(Error::NotRunning));

    // The new process has attached long ago, but is quiet from its start.
    let new_lease = new_voters.acquire("leader").await.unwrap();
    assert!(started_at.elapsed() >= secs(5));
    assert!(new_lease.term() > old_lease.term());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn a_stop_frees_no_vote_while_a_step_of_the_work_runs() {
    use crate::support::nodes::{authority, fleet};

    let nodes = fleet(&authority(), 3).await;
    let voters: Vec<_> = nodes.iter().map(|node| super::attach(node, 3)).collect();
    let lease = voters[0].acquire("leader").await.unwrap();
    let (step_begun, in_step) = tokio::sync::oneshot::channel();
    let (successor_began, successor) = std::sync::mpsc::channel();

    // The step blocks its thread, and looks out for the next holder.
    let holder = tokio::spawn(async move {
        let step = async move {
            step_begun.send(()).unwrap();
            successor.recv_timeout(millis(800)).is_ok()
        };
        lease.while_held(step).await
    });
    in_step.await.unwrap();
    let succeed = async {
        let _lease = voters[1].acquire("leader").await.unwrap();
        let _ = successor_began.send(());
    };
    let (stopped, ()) = tokio::join!(nodes[0].stop(), succeed);

    stopped.unwrap();
    assert_eq!(holder.await.unwrap(), Some(false));
}
