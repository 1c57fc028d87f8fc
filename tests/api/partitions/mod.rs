//! Tests what holds through a partition with no option set: a logout, and that only one side
//! confirms a write.

mod known_faults;

use std::time::Duration;

use phalanx::{Cluster, Error, Map, state::WriteOptions, testing::TestCluster};
use tokio::time::sleep;

const IDLE: Duration = Duration::from_secs(120);
/// Long enough for each side to declare the other dead.
const CUT_DURATION: Duration = Duration::from_secs(100);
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

#[tokio::test(start_paused = true)]
async fn a_node_that_restarts_during_a_partition_confirms_as_its_side_does() -> Result<(), Error> {
    for sides in [[&[0, 1, 2][..], &[3, 4]], [&[0, 3], &[1, 2]]] {
        let mut nodes = TestCluster::start(sides.concat().len()).await?;
        nodes.partition(&sides);
        sleep(CUT_DURATION).await;

        for side in sides {
            let index = side[1];
            nodes.crash(index);
            nodes.restart(index).await?;

            let is_confirmed = confirms(&nodes[index]).await?;
            assert_eq!(is_confirmed, side == sides[0], "n{index}");
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_node_that_restarts_after_many_single_deaths_confirms_a_write() -> Result<(), Error> {
    let mut nodes = TestCluster::start(5).await?;
    for index in 2..5 {
        nodes.crash(index);
        sleep(CUT_DURATION).await;
    }

    nodes.crash(1);
    nodes.restart(1).await?;

    assert!(confirms(&nodes[1]).await?);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_new_node_confirms_a_write_after_most_have_died_together() -> Result<(), Error> {
    let mut nodes = TestCluster::start(4).await?;
    (1..4).for_each(|index| nodes.crash(index));
    sleep(CUT_DURATION).await;

    let index = nodes.add(|config| config).await?;

    assert!(confirms(&nodes[index]).await?);
    Ok(())
}

async fn confirms(node: &Cluster) -> Result<bool, Error> {
    node.wait_synced(Duration::from_secs(60)).await?;

    let flags: Map<bool> = node.map("flags")?;
    let written = flags.insert_confirmed("on", &true, Duration::from_secs(5));
    Ok(written.await.is_ok_and(|spread| spread.missing.is_empty()))
}
