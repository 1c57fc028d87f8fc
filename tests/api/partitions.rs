//! Tests what holds through a partition with no option set: a logout, and that only one side
//! confirms a write.

use std::time::Duration;

use phalanx::{Error, Map, state::WriteOptions, testing::TestCluster};
use tokio::time::sleep;

const IDLE: Duration = Duration::from_secs(120);
const VISIT_INTERVAL: Duration = Duration::from_secs(30);

#[tokio::test(start_paused = true)]
async fn a_logout_holds_through_a_cut_that_outlasts_the_session() -> Result<(), Error> {
    let nodes = TestCluster::start(3).await?;
    let logins: Vec<Map<u64>> = nodes
        .iter()
        .map(|node| node.map("logins").unwrap())
        .collect();
    logins[0].insert_with("id", &7, WriteOptions::new().with_ttl(IDLE))?;
    nodes
        .until("it has spread", |_| logins[2].contains_key("id"))
        .await;

    nodes.partition(&[&[0, 1], &[2]]);
    logins[0].remove("id")?;
    for _ in 0..60 {
        sleep(VISIT_INTERVAL).await;
        logins[2].touch("id", IDLE)?;
    }
    assert!(logins[2].contains_key("id"));

    nodes.heal();
    for _ in 0..4 {
        sleep(VISIT_INTERVAL).await;
        logins[2].touch("id", IDLE)?;
    }
    assert!(logins.iter().all(|map| !map.contains_key("id")));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn of_two_halves_only_that_with_the_lowest_id_confirms_a_write() -> Result<(), Error> {
    for halves in [[&[0][..], &[1]], [&[0, 3], &[1, 2]]] {
        let nodes = TestCluster::start(halves[0].len() * 2).await?;
        nodes.partition(&halves);
        sleep(Duration::from_secs(300)).await;

        for (index, node) in nodes.iter().enumerate() {
            let flags: Map<bool> = node.map("flags")?;
            let written = flags
                .insert_confirmed("on", &true, Duration::from_secs(5))
                .await;
            let is_confirmed = written.is_ok_and(|spread| spread.missing.is_empty());
            assert_eq!(is_confirmed, halves[0].contains(&index), "n{index}");
        }
    }
    Ok(())
}
