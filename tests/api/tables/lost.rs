//! Tests that a drain succeeds only once every known balancer has confirmed it.

use phalanx::{
    Config, Error,
    lb::drain::{DrainState, Drains},
    testing::TestCluster,
};
use tokio::time::sleep;

use super::{attached, order, secs};

/// Nodes that remember a dead member for only a minute. The last one uses `web-1`.
async fn forgetful(count: usize) -> Result<(TestCluster, Vec<Drains>), Error> {
    let configure = |_, mut config: Config| {
        config.dead_node_reclaim = secs(60);
        config.tombstone_ttl = secs(60);
        config
    };
    let nodes = TestCluster::start_with(count, configure).await?;

    let drains = attached(&nodes, Drains::attach);
    for (index, table) in drains.iter().enumerate() {
        table.set_serving("web-1", index == count - 1)?;
    }

    sleep(secs(3)).await;
    Ok((nodes, drains))
}

#[tokio::test(start_paused = true)]
async fn a_forgotten_balancer_that_returns_is_known_again() -> Result<(), Error> {
    let (nodes, drains) = forgetful(3).await?;
    let balancer = nodes[2].node_id();

    for _ in 0..2 {
        nodes.partition(&[&[0, 1], &[2]]);
        drains[0].start("web-1", order())?;
        let error = drains[0]
            .wait_drained("web-1", secs(300))
            .await
            .unwrap_err();
        assert!(error.to_string().contains("n2 (missing"), "{error}");
        assert!(!nodes[0].all_nodes().contains_key(&balancer));

        nodes[1].forget(&balancer)?;
        drains[0].wait_drained("web-1", secs(5)).await?;
        assert!(nodes[1].forget(&balancer).is_err(), "it is unknown now");

        drains[0].cancel("web-1")?;
        nodes.heal();
        nodes[2]
            .join(&[nodes[0].local_node().address.to_string()])
            .await?;
        sleep(secs(30)).await;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_node_that_was_away_undoes_no_forget() -> Result<(), Error> {
    let (mut nodes, drains) = forgetful(5).await?;
    let balancer = nodes[4].node_id();
    nodes.crash(4);
    nodes.partition(&[&[0, 1, 2], &[3]]);
    sleep(secs(120)).await;

    nodes[0].forget(&balancer)?;
    sleep(secs(600)).await;
    nodes.heal();
    nodes[3]
        .join(&[nodes[0].local_node().address.to_string()])
        .await?;
    sleep(secs(30)).await;

    drains[3].start("web-1", order())?;
    for table in &drains[..4] {
        table.wait_drained("web-1", secs(10)).await?;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_program_that_has_left_holds_up_no_drain_once_it_is_no_member() -> Result<(), Error> {
    let (nodes, drains) = forgetful(3).await?;
    nodes[2].stop().await?;
    sleep(secs(300)).await;

    drains[0].start("web-1", order())?;
    drains[0].wait_drained("web-1", secs(5)).await?;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_node_that_has_never_synced_confirms_no_drain_until_it_has() -> Result<(), Error> {
    let mut nodes = TestCluster::start(2).await?;
    nodes[0].set_tags(
        [(
            phalanx::lb::ONLOOKER.0.into(),
            phalanx::lb::ONLOOKER.1.into(),
        )]
        .into(),
    )?;
    nodes.crash(1);
    nodes.partition(&[&[0], &[1]]);
    nodes.restart(1).await?;

    let drains = Drains::attach(&nodes[1])?;
    drains.start("web-1", order())?;
    drains.complete("web-1")?;
    let error = drains.wait_drained("web-1", secs(300)).await.unwrap_err();
    assert!(error.to_string().contains("not synced"), "{error}");

    nodes.heal();
    nodes
        .until("it is drained", |_| {
            drains.status("web-1").state == DrainState::Drained
        })
        .await;
    Ok(())
}
