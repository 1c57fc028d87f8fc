//! Nodes that are restarted as `docs/operating.md` says, or by a supervisor after a crash: nothing
//! is lost, and no setting is needed for it.

use std::time::Duration;

use phalanx::{Cluster, Error, EventKind};

use crate::support::{
    nodes::{Log, authority, id, node, started, text},
    wait::until,
};

/// Nothing that is waited for takes so long.
const SOON: Duration = Duration::from_secs(30);

#[tokio::test]
async fn a_node_without_seeds_comes_back_to_its_peers_in_the_same_process() {
    let authority = authority();
    let first = started(node(&authority, "lb-1", &[])).await;
    let second = started(node(&authority, "lb-2", &[&first])).await;
    second
        .broadcast_confirmed("routes", "web", "backend-3", SOON)
        .await
        .unwrap();
    for _ in 0..3 {
        first.stop().await.unwrap();
        first.start().await.unwrap(); // on another port, and without a seed
        assert_eq!(first.wait_synced(SOON).await.unwrap().peers, 1);
        assert_eq!(
            text(&first, &"routes".into(), "web").as_deref(),
            Some("backend-3")
        );
    }
    until("the second sees it", || second.is_alive(&id("lb-1"))).await;
}

#[tokio::test]
async fn the_first_node_confirms_nothing_before_it_knows_that_it_is_alone() {
    let first = started(node(&authority(), "lb-1", &[])).await;
    let log = Log::of(&first);
    let early = first
        .broadcast_confirmed("routes", "web", "backend-3", Duration::ZERO)
        .await
        .unwrap();
    assert!(
        early.reached.is_empty() && early.missing.iter().eq([&id("lb-1")]),
        "{early:?}"
    );
    let spread = first
        .broadcast_confirmed("routes", "web", "backend-4", SOON)
        .await
        .unwrap();
    assert!(
        spread.missing.is_empty() && spread.reached.iter().eq([&id("lb-1")]),
        "{spread:?}"
    );
    assert_eq!(first.wait_synced(Duration::ZERO).await.unwrap().peers, 0);
    until("it is told", || log.kinds().contains(&EventKind::Synced)).await;
}

async fn is_in_sync(cluster: &Cluster) -> bool {
    !matches!(
        cluster.wait_synced(Duration::ZERO).await,
        Err(Error::Timeout { .. })
    )
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn a_node_whose_seeds_do_not_answer_never_takes_itself_for_the_first() {
        let authority = authority();
        let silent = std::net::UdpSocket::bind((std::net::Ipv4Addr::LOCALHOST, 0)).unwrap();
        let mut config = node(&authority, "lb-1", &[]);
        config.seeds = vec![silent.local_addr().unwrap().to_string()];
        let alone = started(config).await;
        // Longer than a first node waits, by its own count.
        let first = started(node(&authority, "lb-2", &[])).await;
        first.wait_synced(SOON).await.unwrap();
        assert!(!is_in_sync(&alone).await);
    }
}
