//! Flows with long pauses survive cuts, restarts, and balancers that join.

use std::net::SocketAddr;

use phalanx::{
    Error,
    lb::conntrack::{Conntrack, ConntrackRules, Flow},
    testing::TestCluster,
};
use tokio::time::sleep;

use super::{attached, client, secs};

const WEB: Option<SocketAddr> = Some(SocketAddr::new(
    std::net::IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1)),
    443,
));

/// Three nodes that know a flow of the first.
async fn with_flow() -> Result<(TestCluster, Vec<Conntrack>), Error> {
    let cluster = TestCluster::start(3).await?;
    let flows = attached(&cluster, Conntrack::attach);

    // The flow has been quiet for a while.
    let mut flow = Flow::new(WEB);
    flow.created -= secs(10);
    flow.last_seen = flow.created;
    flows[0].insert(client(0), flow);

    let is_shared = || flows.iter().all(|table| table.lookup(&client(0)).is_some());
    cluster.until("the flow is shared", |_| is_shared()).await;
    Ok((cluster, flows))
}

/// Replaces a node and its table, as an upgrade does.
async fn restart(
    cluster: &mut TestCluster,
    flows: &mut Vec<Conntrack>,
    index: usize,
) -> Result<(), Error> {
    cluster[index].stop().await?;
    flows.remove(index);
    flows.insert(index, Conntrack::attach(&cluster[index])?);
    cluster.restart(index).await?;

    let has_flow = || flows[index].lookup(&client(0)).is_some();
    cluster.until("it has the flow", |_| has_flow()).await;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_packet_during_a_cut_keeps_its_flow_afterwards() -> Result<(), Error> {
    let (cluster, flows) = with_flow().await?;

    cluster.partition(&[&[0]]);
    sleep(secs(50)).await;
    assert_eq!(flows[0].route(&client(0), 100), WEB);
    sleep(secs(5)).await;
    cluster.heal();

    sleep(secs(50)).await;
    assert_eq!(flows[0].route(&client(0), 100), WEB);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_packet_that_was_not_shared_before_a_restart_keeps_its_flow() -> Result<(), Error> {
    let (mut cluster, mut flows) = with_flow().await?;

    sleep(secs(17)).await;
    assert_eq!(flows[0].route(&client(0), 100), WEB);
    restart(&mut cluster, &mut flows, 0).await?;

    sleep(secs(50)).await;
    assert_eq!(flows[0].route(&client(0), 100), WEB);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_late_packet_at_a_balancer_that_has_just_joined_keeps_its_flow() -> Result<(), Error> {
    let (mut cluster, mut flows) = with_flow().await?;

    sleep(secs(55)).await;
    restart(&mut cluster, &mut flows, 2).await?;
    assert_eq!(flows[2].route(&client(0), 100), WEB);

    sleep(secs(50)).await;
    assert_eq!(flows[1].route(&client(0), 100), WEB);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_fin_at_a_balancer_that_has_just_joined_ends_a_busy_flow() -> Result<(), Error> {
    let (mut cluster, mut flows) = with_flow().await?;

    assert_eq!(flows[0].route(&client(0), 100), WEB);
    restart(&mut cluster, &mut flows, 2).await?;
    assert_eq!(flows[2].route(&client(0), 40), WEB);
    assert!(flows[2].remove(&client(0)));

    sleep(secs(5)).await;
    assert!(flows.iter().all(|table| table.lookup(&client(0)).is_none()));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn packets_that_another_node_counts_with_seen_keep_their_flow() -> Result<(), Error> {
    let (_cluster, flows) = with_flow().await?;

    for _ in 0..4 {
        sleep(secs(45)).await;
        assert!(flows[1].seen(&client(0), 1, 100));
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_minimum_age_beyond_any_clock_is_refused() -> Result<(), Error> {
    let cluster = TestCluster::start(1).await?;
    let mut rules = ConntrackRules::default();
    rules.min_age = std::time::Duration::MAX;

    let error = Conntrack::attach_with(&cluster[0], rules).unwrap_err();
    assert!(error.to_string().contains("the minimum age"), "{error}");
    Ok(())
}
