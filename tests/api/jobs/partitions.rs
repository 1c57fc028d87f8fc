//! `Jobs` after a job has run twice, and while nodes are cut off.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::SeqCst},
};

use bytes::Bytes;
use phalanx::{Cluster, Config, NodeId, state::Value, testing::TestCluster};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::{NAMES, assert_counts, count, jobs_at, millis, secs, spawn_counting, spawn_working};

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
async fn a_side_whose_tasks_only_fail_or_save_the_same_state_undoes_no_save() {
    let cluster = TestCluster::start(3).await.unwrap();
    let is_cut = Arc::new(AtomicBool::new(false));
    let has_no_source = Arc::clone(&is_cut);
    spawn_counting(&cluster[0]);
    spawn_counting(&cluster[1]);
    spawn_working(&cluster[2], move |job| {
        let has_no_source = has_no_source.load(SeqCst);
        async move {
            if has_no_source {
                job.save(&job.load::<u64>()?)?;
                return Err("the source does not answer".into());
            }
            count(job).await
        }
    });
    assert_counts(&cluster[0], 1).await;
    sleep(secs(1)).await;

    is_cut.store(true, SeqCst);
    cluster.partition(&[&[2]]);
    sleep(secs(400)).await;
    assert_counts(&cluster[0], 2).await;

    is_cut.store(false, SeqCst);
    cluster.heal();
    sleep(secs(60)).await;
    assert_counts(&cluster[2], 3).await;
}

#[tokio::test(start_paused = true)]
async fn a_restart_of_all_nodes_keeps_the_furthest_state_in_any_order() {
    let dir = tempfile::tempdir().unwrap();
    let saving = |_, mut config: Config| {
        config.state_dir = Some(dir.path().into());
        config
    };
    let mut cluster = TestCluster::start_with(3, saving).await.unwrap();
    let front = async {
        assert_counts(&cluster[2], 1).await;
        sleep(secs(1)).await;
        cluster[0].stop().await.unwrap();
        cluster[1].stop().await.unwrap();
        assert_counts(&cluster[2], 2).await;
    };
    jobs_at(&cluster[2]).run(NAMES, count, front).await.unwrap();
    cluster[2].stop().await.unwrap();

    for index in 0..3 {
        cluster.restart(index).await.unwrap();
        spawn_counting(&cluster[index]);
        sleep(secs(20)).await;
    }

    assert_counts(&cluster[0], 3).await;
}

/// A claim as release 0.2.0 reads and writes it, with the version of the clock.
#[derive(Clone, Serialize, Deserialize)]
struct ReleasedClaim {
    holder: Option<ReleasedHolder>,
    progress: u64,
    state: Option<Bytes>,
}

#[derive(Clone, Serialize, Deserialize)]
struct ReleasedHolder {
    node_id: NodeId,
    epoch: u64,
}

/// Overwrites the claims of all jobs with a count of `progress`, and without a holder.
fn write_released_claims(node: &Cluster, progress: u64) {
    let state = Value::encode(&progress).unwrap();
    let claim = ReleasedClaim {
        holder: None,
        progress,
        state: Some(Bytes::copy_from_slice(state.as_bytes())),
    };

    let claims = node.map::<ReleasedClaim>("jobs.counts").unwrap();
    for name in NAMES {
        claims.insert(name, &claim).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_claim_of_release_0_2_0_wins_only_if_it_has_come_further() {
    let cluster = TestCluster::start(2).await.unwrap();
    spawn_counting(&cluster[0]);
    for expected in 1..=3 {
        assert_counts(&cluster[0], expected).await;
    }

    write_released_claims(&cluster[1], 2);
    sleep(secs(1)).await;
    assert_counts(&cluster[0], 4).await;

    write_released_claims(&cluster[1], 20);
    sleep(secs(1)).await;
    assert_counts(&cluster[0], 21).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_returns_with_stale_claims_of_release_0_2_0_resets_no_job() {
    for is_cut_off in [false, true] {
        let cluster = TestCluster::start(2).await.unwrap();
        spawn_working(&cluster[0], async |job| {
            let result = count(job).await;
            sleep(secs(2)).await; // the last item
            result
        });
        for expected in 1..=5 {
            assert_counts(&cluster[0], expected).await;
        }
        sleep(secs(1)).await;

        // Behind a cut, the node takes the jobs before their holder has seen the stale claims.
        if is_cut_off {
            cluster.cut(1, 0);
        }
        write_released_claims(&cluster[1], 2);
        spawn_counting(&cluster[1]);
        sleep(secs(3)).await;
        cluster.heal();

        sleep(secs(30)).await;
        assert_counts(&cluster[1], 6).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_joins_while_a_zone_is_lost_passes_no_job_to_that_zone() {
    let in_zone = |index: usize, mut config: Config| {
        config.zone = Some(if matches!(index, 2 | 3) { "lon" } else { "fra" }.into());
        config
    };
    let mut cluster = TestCluster::start_with(4, in_zone).await.unwrap();
    for node in cluster.iter() {
        spawn_counting(node);
    }
    let jobs = jobs_at(&cluster[0]);
    for number in 0..24 {
        jobs.add(&number.to_string(), &0).await.unwrap();
    }
    sleep(secs(3)).await;
    cluster.crash(2);
    cluster.crash(3);
    sleep(secs(90)).await;

    let joiner = cluster.add(|config| in_zone(4, config)).await.unwrap();
    spawn_counting(&cluster[joiner]);
    sleep(millis(500)).await;

    for name in jobs.names() {
        jobs.request(&name, "", secs(2)).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn jobs_answer_after_their_node_has_raised_its_epoch() {
    let mut cluster = TestCluster::start(3).await.unwrap();
    spawn_counting(&cluster[1]);
    assert_counts(&cluster[0], 1).await;
    let epoch = cluster[1].local_node().epoch;

    // A spare host stands in for the node while that is cut off.
    cluster.partition(&[&[1]]);
    sleep(secs(60)).await;
    let identity = cluster[1].config().identity;
    let as_spare = |mut config: Config| {
        config.identity = identity;
        config
    };
    let spare = cluster.add(as_spare).await.unwrap();
    sleep(secs(30)).await;
    cluster[spare].stop().await.unwrap();

    cluster.heal();
    sleep(secs(120)).await;
    assert_ne!(cluster[1].local_node().epoch, epoch);
    timeout(secs(5), assert_counts(&cluster[0], 2))
        .await
        .unwrap();
}
