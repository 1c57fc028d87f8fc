//! The faults of leases that `docs/internals/known-faults.md` lists.

use phalanx::{lease::Voters, testing::TestCluster};
use tokio::time::sleep;

use super::secs;

#[tokio::test(start_paused = true)]
#[should_panic(expected = "the term rises")]
async fn terms_rise_while_voters_with_slow_clocks_become_the_majority() {
    let cluster = TestCluster::start(4).await.unwrap();
    for index in [2, 3] {
        cluster.set_wall_clock(index, cluster.wall_clock(index) - secs(300));
    }
    let roll_out = async |ids: &[&str]| {
        let attach = |node| Voters::attach(node, ids).unwrap();
        let all_voters: Vec<_> = cluster.iter().map(attach).collect();
        sleep(secs(7)).await;
        all_voters
    };

    let first_voters = roll_out(&["n0", "n1", "n2"]).await;
    let first_term = first_voters[0].acquire("leader").await.unwrap().term();
    roll_out(&["n0", "n1", "n2", "n3"]).await;
    let last_voters = roll_out(&["n1", "n2", "n3"]).await;

    let lease = last_voters[3].acquire("leader").await.unwrap();
    assert!(lease.term() > first_term, "the term rises");
}
