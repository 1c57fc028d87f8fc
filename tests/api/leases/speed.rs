//! The time until the next holder, and the cost of an idle lease. `--nocapture` prints the figures.

use std::future::ready;

use phalanx::{Cluster, lease::Voters, testing::TestCluster};
use tokio::time::{sleep, timeout};

use super::{Gains, attach, millis, secs, start};

/// The way of a release, and the round trip of a claim. Each timer of the simulation adds 1 ms.
const HAND_OVER_MAX_MS: u64 = 3 * 40 + 5;

async fn start_competing(node_count: usize, one_way: u64) -> (TestCluster, Gains) {
    let (cluster, all_voters) = start(node_count, node_count, one_way).await;
    let gains = Gains::default();
    for (index, voters) in all_voters.into_iter().enumerate() {
        gains.compete(&cluster, index, voters);
    }

    sleep(secs(4)).await;
    assert_eq!(gains.count(), 1);
    (cluster, gains)
}

#[tokio::test(start_paused = true)]
async fn a_fail_over_takes_at_most_five_seconds() {
    for step in 0..6 {
        let (mut cluster, gains) = start_competing([3, 5][step % 2], 40).await;
        sleep(millis(170 * step as u64)).await;

        let holder = gains.holder();
        match step % 3 {
            0 => cluster.crash(holder),
            1 => cluster.partition(&[&[holder]]),
            _ => cluster.pause(holder),
        }

        let fail_over = gains.time_of_next(ready(())).await;
        println!("fail-over: {fail_over:?}");
        assert!(fail_over <= secs(5), "{fail_over:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn survivors_that_are_far_apart_do_not_split_their_votes() {
    let (mut cluster, gains) = start_competing(3, 150).await;
    sleep(secs(10)).await;

    cluster.crash(gains.holder());

    let fail_over = gains.time_of_next(ready(())).await;
    assert!(fail_over <= millis(4_800 + 3 * 150), "{fail_over:?}");
}

#[tokio::test(start_paused = true)]
async fn a_candidate_that_is_no_voter_gets_its_turns_among_short_holds() {
    let (_cluster, all_voters) = start(4, 3, 1).await;
    let compete = async |voters: &Voters| {
        for _ in 0..10 {
            let _lease = voters.acquire("leader").await.unwrap();
            sleep(millis(200)).await;
        }
    };
    let compete_for_ever = async |voters| loop {
        compete(voters).await;
    };

    tokio::select! {
        biased;
        () = compete_for_ever(&all_voters[0]) => {}
        () = compete_for_ever(&all_voters[1]) => {}
        result = timeout(secs(15), compete(&all_voters[3])) => result.unwrap(),
    }
}

#[tokio::test(start_paused = true)]
async fn a_release_a_drop_and_a_stop_hand_over_in_one_and_a_half_round_trips() {
    // The only candidate is the next voter, the last one, or no voter.
    for (voter_count, candidate) in [(3, 1), (5, 4), (3, 4)] {
        for way in ["release", "drop", "stop"] {
            let (cluster, voters) = start(5, voter_count, 40).await;
            let lease = voters[0].acquire("leader").await.unwrap();
            let gains = Gains::default();
            gains.compete(&cluster, candidate, voters[candidate].clone());
            sleep(millis(3_500)).await;

            let end = async {
                match way {
                    "release" => lease.release().await,
                    "drop" => drop(lease),
                    _ => cluster[0].stop().await.unwrap(),
                }
            };
            let hand_over = gains.time_of_next(end).await;
            println!("{way}: {hand_over:?}");
            assert!(
                hand_over <= millis(HAND_OVER_MAX_MS),
                "{way} to {candidate}: {hand_over:?}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_rolling_restart_leaves_the_lease_vacant_only_for_hand_overs() {
    let (mut cluster, gains) = start_competing(3, 40).await;

    for index in [0, 1, 2, 2, 1, 0] {
        let count = gains.count();
        let is_holder = gains.holder() == index;
        let stop = async { cluster[index].stop().await.unwrap() };
        if is_holder {
            let vacancy = gains.time_of_next(stop).await;
            assert!(vacancy <= millis(HAND_OVER_MAX_MS), "{vacancy:?}");
        } else {
            stop.await;
        }

        cluster.restart(index).await.unwrap();
        gains.compete(&cluster, index, attach(&cluster[index], 3));
        sleep(secs(6)).await;
        assert_eq!(gains.count(), count + usize::from(is_holder));
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_lease_costs_two_requests_a_second_at_three_voters() {
    let (cluster, _gains) = start_competing(3, 1).await;
    let sent_by = |node: &Cluster| node.stats().net.directs_sent;
    let sent_before: u64 = cluster.iter().map(sent_by).sum();

    sleep(secs(30)).await;

    assert_eq!(cluster.iter().map(sent_by).sum::<u64>() - sent_before, 60);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_returns_does_not_depose_the_holder() {
    let (cluster, gains) = start_competing(3, 1).await;

    for other in (0..3).filter(|index| *index != gains.holder()) {
        cluster.partition(&[&[other]]);
        sleep(secs(30)).await;
        cluster.heal();
        sleep(secs(30)).await;
    }

    assert_eq!(gains.count(), 1);
}
