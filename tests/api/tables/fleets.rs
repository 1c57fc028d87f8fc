//! Tests that a `Fleet` reports drain progress by itself, through restarts and with differing
//! backend lists.

use std::collections::BTreeMap;

use phalanx::{
    Cluster, Error,
    lb::{
        Fleet,
        drain::DrainState,
        external::{Balancer, Carried},
    },
    state::StateType,
    testing::TestCluster,
};
use tokio::time::sleep;

use super::{attached, order, secs};

fn tells(balancer: &Balancer, carried: impl IntoIterator<Item = (String, u64)>) {
    let carried = carried
        .into_iter()
        .map(|(name, open)| (name, Carried { open, obeys: true }));
    balancer.report(carried.collect::<BTreeMap<_, _>>());
}

fn is_drained(fleet: &Fleet, backend: &str) -> bool {
    fleet.drains().status(backend).state == DrainState::Drained
}

/// Replaces a crashed process.
async fn started_anew(nodes: &mut TestCluster, at: usize, fleet: Fleet) -> Result<Fleet, Error> {
    nodes.crash(at);
    drop(fleet);
    let fleet = Fleet::attach(&nodes[at])?;
    nodes.restart(at).await?;
    Ok(fleet)
}

#[tokio::test(start_paused = true)]
async fn a_drain_ends_though_a_balancer_restarts_in_its_middle() -> Result<(), Error> {
    for has_asked in [false, true] {
        let mut nodes = TestCluster::start(3).await?;
        let mut fleets = attached(&nodes, Fleet::attach);
        let request = fleets[2].opened("web-1");
        let other = fleets[0].opened("web-1");
        fleets[0].drains().start("web-1", order())?;
        nodes
            .until("it waits for both", |_| {
                fleets[1].drains().status("web-1").open == 2
            })
            .await;
        let restarted = started_anew(&mut nodes, 2, fleets.remove(2)).await?;
        drop(request);
        nodes
            .until("it is current", |_| {
                // From its first request on it sends nothing there.
                let is_current = restarted.is_current();
                assert!(!is_current || !restarted.takes_requests("web-1"));
                is_current
            })
            .await;
        if has_asked {
            assert!(!restarted.takes_requests("web-1") && restarted.takes_requests("web-2"));
            drop(restarted.opened("web-2"));
        }
        assert!(!is_drained(&fleets[1], "web-1"), "one request is open");
        drop(other);
        let ends = nodes
            .until("it ends", |_| is_drained(&fleets[1], "web-1"))
            .await;
        assert!(ends < secs(10), "{ends:?} after the last request");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_drain_waits_a_minute_for_a_program_that_leaves_with_a_request_open() -> Result<(), Error>
{
    let nodes = TestCluster::start(3).await?;
    let fleets = attached(&nodes, Fleet::attach);
    let _download = fleets[2].opened("web-1");
    fleets[0].drains().start("web-1", order())?;
    nodes
        .until("it waits", |_| fleets[0].drains().status("web-1").open == 1)
        .await;
    nodes[2].stop().await?;
    sleep(secs(55)).await;
    assert_eq!(
        fleets[0].drains().status("web-1").waiting_for,
        [nodes[2].node_id()].into()
    );
    fleets[0].drains().wait_drained("web-1", secs(10)).await?;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn nobody_waits_for_a_balancer_that_does_not_have_the_backend() -> Result<(), Error> {
    let nodes = TestCluster::start(4).await?;
    let fleets = attached(&nodes, Fleet::attach);
    let balancers: Vec<_> = fleets[..3]
        .iter()
        .map(|fleet| fleet.balancer("haproxy"))
        .collect();
    tells(&balancers[0], [("new-1".into(), 1), ("web-1".into(), 7)]);
    tells(&balancers[1], [("web-1".into(), 7)]);
    fleets[3].drains().start("new-1", order())?;
    sleep(secs(5)).await;
    let waiting: Vec<_> = fleets[3]
        .drains()
        .status("new-1")
        .waiting_for
        .into_iter()
        .collect();
    assert_eq!(
        waiting,
        [nodes[0].node_id(), nodes[2].node_id()],
        "the third has not told yet what it has"
    );
    tells(&balancers[2], []);
    tells(&balancers[0], [("new-1".into(), 0), ("web-1".into(), 7)]);
    let ends = nodes
        .until("it ends", |_| is_drained(&fleets[1], "new-1"))
        .await;
    assert!(ends < secs(5), "{ends:?}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_order_ends_wherever_and_however_it_was_given() -> Result<(), Error> {
    let nodes = TestCluster::start(2).await?;
    let fleets = attached(&nodes, Fleet::attach);
    let by_hand = serde_json::json!({ "proxy_name": "web", "who": "bob" });
    let is_open = |is: bool| {
        fleets
            .iter()
            .all(|fleet| fleet.takes_requests("web-1") == is)
    };
    let give: [&dyn Fn() -> Result<(), Error>; 2] = [
        &|| fleets[0].drains().start("web-1", order()).map(drop),
        &|| {
            nodes[0]
                .broadcast(StateType::DRAIN, "web-1", &by_hand)
                .map(drop)
        },
    ];
    let end: [&dyn Fn() -> Result<bool, Error>; 2] =
        [&|| fleets[1].drains().cancel("web-1"), &|| {
            nodes[1]
                .remove(StateType::DRAIN, "web-1")
                .map(|removed| removed.is_some())
        }];
    for give in give {
        for end in end {
            give()?;
            nodes.until("it is drained", |_| is_open(false)).await;
            assert!(end()?, "there is an order");
            nodes.until("it is back", |_| is_open(true)).await;
        }
    }
    Ok(())
}

mod slow {
    use super::*;
    use crate::support::cases;

    #[tokio::test(start_paused = true)]
    async fn many_backends_are_drained_at_once() -> Result<(), Error> {
        let nodes = TestCluster::start(3).await?;
        let fleets = attached(&nodes, Fleet::attach);
        let count = if cases::all() { 2_000 } else { 500 };
        let names = || (0..count).map(|number| format!("web-{number}"));
        let balancers: Vec<_> = fleets
            .iter()
            .map(|fleet| fleet.balancer("haproxy"))
            .collect();
        for balancer in &balancers {
            tells(balancer, names().map(|name| (name, 1)));
        }
        for name in names() {
            fleets[0].drains().start(&name, order())?;
        }
        let none_sends = |_: &[Cluster]| {
            fleets
                .iter()
                .all(|fleet| names().all(|name| !fleet.takes_requests(name)))
        };
        nodes.until("all know", none_sends).await;
        assert!(!is_drained(&fleets[2], &format!("web-{}", count - 1)));
        for balancer in &balancers {
            tells(balancer, names().map(|name| (name, 0)));
        }
        nodes
            .until("all are drained", |_| {
                names().all(|name| is_drained(&fleets[2], &name))
            })
            .await;
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_drain_waits_for_a_balancer_that_outlasts_a_leave() -> Result<(), Error> {
        for comes_back in [true, false] {
            let nodes = TestCluster::start(3).await?;
            let fleets = attached(&nodes, Fleet::attach);
            let haproxy = fleets[2].balancer("haproxy");
            tells(&haproxy, [("web-1".into(), 2)]);
            fleets[0].drains().start("web-1", order())?;
            nodes
                .until("it waits", |_| fleets[0].drains().status("web-1").open == 2)
                .await;
            nodes[2].stop().await?;
            sleep(secs(300)).await;
            assert_eq!(
                fleets[0].drains().status("web-1").waiting_for,
                [nodes[2].node_id()].into()
            );
            if comes_back {
                nodes[2].start().await?;
                assert!(
                    fleets[0]
                        .drains()
                        .wait_drained("web-1", secs(20))
                        .await
                        .is_err(),
                    "it still has them"
                );
                tells(&haproxy, [("web-1".into(), 0)]);
            } else {
                nodes[0].forget(&nodes[2].node_id())?;
            }
            fleets[0].drains().wait_drained("web-1", secs(10)).await?;
        }
        Ok(())
    }
}
