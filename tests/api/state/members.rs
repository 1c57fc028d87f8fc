//! The snapshot of the members.

use futures_util::{FutureExt as _, StreamExt as _};
use phalanx::{Cluster, Config, EventKind, Membership, NodeId, testing::TestCluster};

use crate::support::{lines::Lines, nodes::id};

fn owners(members: &Membership) -> Vec<NodeId> {
    (0..30)
        .map(|key| members.owner(key.to_string()).unwrap().clone())
        .collect()
}

#[tokio::test(start_paused = true)]
async fn the_jobs_of_a_lost_zone_are_done_by_others_while_its_keys_stay() {
    let configure = |number: usize, mut config: Config| {
        config.zone = Some(format!("z{}", number / 2));
        config
    };
    let nodes = TestCluster::start_with(6, configure).await.unwrap();
    let jobs: Vec<_> = (0..300).map(|job| format!("job-{job}")).collect();
    let is_done_once = |nodes: &[phalanx::Cluster]| {
        let members: Vec<_> = nodes.iter().map(phalanx::Cluster::members).collect();
        let workers = |job| members.iter().filter(|view| view.is_mine(job)).count();
        jobs.iter().all(|job| workers(job) == 1)
    };
    let before = nodes[0].members();

    nodes.partition(&[&[4, 5]]);
    tokio::time::sleep(super::secs(120)).await;
    assert!(is_done_once(&nodes[..4]));
    let after = nodes[0].members();
    assert!(jobs.iter().all(|job| after.owner(job) == before.owner(job)));

    nodes.heal();
    tokio::time::sleep(super::secs(30)).await;
    assert!(is_done_once(&nodes));
}

#[tokio::test(start_paused = true)]
async fn the_members_agree_with_each_event_and_only_a_death_moves_keys() {
    let mut nodes = TestCluster::start(3).await.unwrap();
    let before = nodes[0].members();
    assert_eq!(owners(&before), owners(&nodes[1].members()));
    let mut events = nodes[0].events();
    nodes.crash(2);
    assert_eq!(events.next().await.unwrap().kind, EventKind::NodeSuspect);
    assert!(!nodes[0].is_alive(&id("n2")) && nodes[0].cluster_size() == 2);
    assert_eq!(owners(&nodes[0].members()), owners(&before));
    assert_eq!(events.next().await.unwrap().kind, EventKind::NodeDead);
    assert!(
        !owners(&nodes[0].members()).contains(&id("n2")) && owners(&before).contains(&id("n2"))
    );
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_awaits_the_next_until_the_cluster_is_dropped() {
    let nodes = TestCluster::start(2).await.unwrap();
    let first = nodes[0].members();
    assert!(first.changed().now_or_never().is_none());
    nodes[1]
        .set_tags([("role".into(), "cache".into())].into())
        .unwrap();
    let tagged = first.changed().await.unwrap();
    assert_eq!(tagged.get(&id("n1")).unwrap().tags["role"], "cache");
    nodes[0].stop().await.unwrap();
    let stopped = first.changed().await.unwrap();
    assert!(stopped.is_empty());
    drop(nodes);
    assert!(stopped.changed().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn a_node_takes_its_jobs_only_between_its_sync_and_its_stop() {
    let jobs = |members: &Membership| {
        (0..30)
            .filter(|job| members.is_mine(job.to_string()))
            .count()
    };
    let nodes = TestCluster::start(3).await.unwrap();
    assert_eq!(
        nodes
            .iter()
            .map(|node| jobs(&node.members()))
            .sum::<usize>(),
        30
    );
    let node = &nodes[2];
    let share = jobs(&node.members());
    assert!(
        node.members()
            .is_mine_where("any", |member| member.node_id == id("n2"))
    );
    node.stop().await.unwrap();
    assert!(!node.is_synced());
    let first_jobs = async {
        let mut members = node.members();
        while jobs(&members) == 0 {
            members = members.changed().await.unwrap();
        }
        (jobs(&members), node.is_synced())
    };
    assert_eq!(tokio::join!(first_jobs, node.start()).0, (share, true));
}

#[tokio::test]
async fn a_node_that_is_not_enabled_names_the_setting_and_takes_every_job() {
    let (lines, _kept) = Lines::keep_at(tracing::Level::INFO);
    let node = Cluster::new(Config::default()).unwrap();
    node.start().await.unwrap();
    assert_eq!(lines.with(&["runs alone", "enabled"]).len(), 1);
    assert!(
        node.wait_synced(super::secs(1))
            .await
            .unwrap_err()
            .to_string()
            .contains("`enabled`")
    );
    assert!(node.members().is_mine("renew") && !node.is_synced());
}
