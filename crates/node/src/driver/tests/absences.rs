//! Nodes that stop, restart or are absent for a long time.

use std::assert_matches;

use phalanx_proto::DirectFault;

use super::*;

/// The network's groups during a partition. Packets pass only within a group.
const MAIN_GROUP: u8 = 0;
const ISOLATED_GROUP: u8 = 1;

/// Starts nodes that remember dead members for a minute. The first two are each other's seed, and
/// the first is the seed of the others.
async fn fleet_with_short_reclaim(env: &TestEnv, size: u8) -> Vec<Cluster> {
    let mut fleet = Vec::new();
    for number in 1..=size {
        let seed = if number == 1 { 2 } else { 1 };
        let config = Config {
            dead_node_reclaim: Duration::from_secs(60),
            ..env.config(&format!("n{number}"), number, &[seed])
        };
        fleet.push(start_node(config).await);
    }

    let is_converged = || fleet.iter().all(|node| node.cluster_size() == fleet.len());
    until("all nodes see each other", is_converged).await;
    fleet
}

async fn restart(node: &Cluster) {
    node.stop().await.unwrap();
    node.start().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_send_that_a_stop_interrupts_says_whether_it_may_have_arrived() {
    let mut unsent = 0;
    let mut maybe_arrived = 0;
    for yields in 0..3 {
        let fleet = test_env(LinkConditions::default()).fleet(2).await;
        let mut messages = fleet[1].messages("news").unwrap();
        let receiver = id("n2");

        let mut sending = Box::pin(fleet[0].send(&receiver, "news", "hello"));
        assert!(sending.as_mut().now_or_never().is_none());
        for _ in 0..yields {
            tokio::task::yield_now().await;
        }
        let (_, result) = tokio::join!(fleet[0].stop(), sending);

        match result {
            Err(Error::NotRunning) => {
                unsent += 1;
                assert!(messages.next().now_or_never().is_none());
            }
            Err(error) if may_have_arrived(&error) => maybe_arrived += 1,
            other => panic!("{other:?}"),
        }
    }

    assert!(unsent > 0 && maybe_arrived > 0);
}

fn may_have_arrived(error: &Error) -> bool {
    let Error::Direct {
        fault: DirectFault::Lost { may_have_arrived },
        ..
    } = error
    else {
        return false;
    };
    *may_have_arrived
}

#[tokio::test(start_paused = true)]
async fn a_wait_that_a_stop_interrupts_is_dropped_before_the_error_is_returned() {
    let node = test_env(LinkConditions::default()).node(1).await;
    let (sender, receiver) = tokio::sync::oneshot::channel::<()>();
    let timeout = Duration::from_secs(60);
    let mut wait = Box::pin(node.driver().wait_with_timeout(timeout, receiver));
    assert!(wait.as_mut().now_or_never().is_none());

    assert!(node.stop().now_or_never().is_none());

    assert_matches!(wait.now_or_never(), Some(Err(Error::NotRunning)));
    assert!(sender.is_closed());
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_dead_node_is_forgotten_although_its_peers_restart_in_turn() {
        let env = test_env(LinkConditions::default());
        let mut fleet = fleet_with_short_reclaim(&env, 3).await;

        env.network.set_group(address(3), ISOLATED_GROUP);
        fleet.pop();
        let sees_n3_dead = |node| has_status(node, "n3", NodeStatus::Dead);
        until("n3 is declared dead", || fleet.iter().all(sees_n3_dead)).await;

        for node in fleet.iter().cycle().take(6) {
            restart(node).await;
            sleep(Duration::from_secs(20)).await;
        }

        assert!(fleet.iter().all(|node| node.explain(&id("n3")).is_none()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_forgotten_node_is_readmitted_by_all_even_if_its_seed_restarted() {
        for seed_restarts in [false, true] {
            let env = test_env(LinkConditions::default());
            let fleet = fleet_with_short_reclaim(&env, 4).await;

            env.network.set_group(address(4), ISOLATED_GROUP);
            until("n4 is forgotten", || {
                let member_counts = fleet.iter().map(|node| node.all_nodes().len());
                member_counts.eq([3, 3, 3, 1])
            })
            .await;
            sleep(Duration::from_secs(20)).await; // until the last dial has failed

            if seed_restarts {
                restart(&fleet[0]).await;
            }
            env.network.set_group(address(4), MAIN_GROUP);

            let is_converged = || fleet.iter().all(|node| node.cluster_size() == 4);
            let elapsed = until("all nodes see each other", is_converged).await;
            assert!(elapsed < Duration::from_secs(120), "{elapsed:?}");
        }
    }
}
