//! The errors of leases, and the warnings that say why `acquire` waits.

use std::{assert_matches, iter};

use phalanx::{Cluster, Config, Error, lease::Voters, testing::TestCluster};
use tokio::time::{sleep, timeout};

use super::{attach, secs, start};
use crate::support::lines::Lines;

async fn assert_waits_and_warns(voters: &Voters, reason: &str, advice: &str) {
    let (lines, _kept) = Lines::keep();
    timeout(secs(30), voters.acquire("leader"))
        .await
        .unwrap_err();

    let warnings = lines.with(&["a lease cannot be acquired", "lease=leader"]);
    assert_eq!(warnings.len(), 1, "{warnings:#?}");
    assert!(
        warnings[0].contains(reason) && warnings[0].contains(advice),
        "{warnings:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_warning_names_the_voters_that_do_not_answer() {
    let mut cluster = TestCluster::start(3).await.unwrap();
    cluster.crash(2);

    let voters = attach(&cluster[0], 3);
    assert_waits_and_warns(&voters, "no answer from n1, n2", "call `Voters::attach`").await;
}

#[tokio::test(start_paused = true)]
async fn a_warning_names_another_list() {
    let (cluster, _voters) = start(4, 3, 1).await;

    let stray = attach(&cluster[3], 4);
    assert_waits_and_warns(&stray, "n0 has another list: n0, n1, n2", "the same list").await;
}

#[tokio::test(start_paused = true)]
async fn a_warning_names_a_wrong_clock() {
    let cluster = TestCluster::start(2).await.unwrap();
    cluster.set_wall_clock(1, cluster.wall_clock(1) + secs(3_600));
    attach(&cluster[1], 2);

    let voters = attach(&cluster[0], 2);
    let reason = "the terms of n1 are ahead of the clock of n0";
    assert_waits_and_warns(&voters, reason, "correct the wall clocks").await;
}

#[tokio::test(start_paused = true)]
async fn gains_and_losses_are_logged_and_counted_and_a_standby_is_silent() {
    let (lines, _kept) = Lines::keep();
    let (cluster, voters) = start(3, 3, 1).await;
    voters[0].acquire("leader").await.unwrap().release().await;
    let lease = voters[0].acquire("leader").await.unwrap();
    timeout(secs(20), voters[1].acquire("leader"))
        .await
        .unwrap_err();

    cluster.partition(&[&[0]]);
    assert_eq!(lease.while_held(sleep(secs(5))).await, None);
    drop(lease);
    sleep(secs(1)).await;

    let stats = cluster[0].stats();
    assert_eq!([stats.leases_gained, stats.leases_lost], [2, 1]);
    let counts = ["has gained", "has released", "has lost", "cannot be"]
        .map(|text| lines.with(&["phalanx::lease", text]).len());
    assert_eq!(counts, [2, 1, 1, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_bad_list_is_refused() {
    let cluster = TestCluster::start(1).await.unwrap();
    let not_enabled = Cluster::new(Config::default()).unwrap();
    let many = (0..16).map(|index| index.to_string());

    for (result, text) in [
        (
            Voters::attach(&cluster[0], iter::empty::<&str>()),
            "is empty",
        ),
        (Voters::attach(&cluster[0], ["a", "b", "a"]), "twice"),
        (Voters::attach(&cluster[0], many), "over 15"),
        (Voters::attach(&cluster[0], ["a, b"]), "node id"),
        (Voters::attach(&not_enabled, ["a"]), "enabled = false"),
    ] {
        let error = result.unwrap_err().to_string();
        assert!(error.contains(text), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_bad_name_too_many_names_and_a_replaced_list_are_refused() {
    let (cluster, voters) = start(1, 1, 1).await;
    for name in ["", &"x".repeat(129)] {
        assert_matches!(
            voters[0].acquire(name).await,
            Err(Error::InvalidLease { .. })
        );
    }

    let mut leases = Vec::new();
    for number in 0..1_024 {
        leases.push(voters[0].acquire(&number.to_string()).await.unwrap());
    }
    assert_matches!(
        voters[0].acquire("further").await,
        Err(Error::TooLarge { .. })
    );
    leases.pop().unwrap().release().await;
    drop(voters[0].acquire("further").await.unwrap());

    attach(&cluster[0], 2);
    assert_matches!(
        voters[0].acquire("a").await,
        Err(Error::InvalidLease { .. })
    );
}
