//! Founding a cluster while seeds are silent, with and without `require-most-seeds`.
//!
//! Nodes 1 to 6 are three zones of two.

use std::ops::RangeInclusive;
use std::{path::Path, time::Duration};

use futures_util::future::join_all;
use tokio::time::sleep;

use super::{TestEnv, address, start_node, test_env, until};
use crate::net::memory::LinkConditions;
use crate::{Cluster, Config};

const SERVICE_NAME: &str = "phalanx.edge.svc:7946";
/// Far longer than it takes to found a cluster.
const SYNC_TIMEOUT: Duration = Duration::from_secs(40);
/// The network's groups on both sides of the firewall. Packets pass only within a group.
const MAIN_GROUP: u8 = 0;
const FIREWALLED_GROUP: u8 = 1;

#[derive(Clone, Copy)]
struct Setup<'a> {
    requires_most_seeds: bool,
    /// The only seed is `SERVICE_NAME`, instead of the six addresses.
    uses_service_name: bool,
    state_dir: Option<&'a Path>,
}

const MOST_SEEDS_REQUIRED: Setup<'_> = Setup {
    requires_most_seeds: true,
    uses_service_name: false,
    state_dir: None,
};

impl Setup<'_> {
    async fn start(self, env: &TestEnv, numbers: RangeInclusive<u8>) -> Vec<Cluster> {
        let configs = numbers.map(|number| self.config(env, number));
        join_all(configs.map(start_node)).await
    }

    fn config(self, env: &TestEnv, number: u8) -> Config {
        let mut config = env.config(&format!("n{number}"), number, &[1, 2, 3, 4, 5, 6]);
        if self.uses_service_name {
            config.seeds = vec![SERVICE_NAME.into()];
        }

        Config {
            zone: Some(format!("z{}", number.div_ceil(2))),
            require_most_seeds: self.requires_most_seeds,
            persist_state: self.state_dir.is_some(),
            state_dir: self.state_dir.map(Into::into),
            ..config
        }
    }
}

fn env_with_service_name() -> TestEnv {
    let env = test_env(LinkConditions::default());
    set_service_addresses(&env, 1..=6);
    env
}

fn set_service_addresses(env: &TestEnv, numbers: RangeInclusive<u8>) {
    let addresses = numbers.map(address).collect();
    env.network.set_name(SERVICE_NAME, vec![addresses]);
}

fn close_firewall(env: &TestEnv) {
    set_group_of_third_zone(env, FIREWALLED_GROUP);
}

fn open_firewall(env: &TestEnv) {
    set_group_of_third_zone(env, MAIN_GROUP);
}

fn set_group_of_third_zone(env: &TestEnv, group: u8) {
    for number in [5, 6] {
        env.network.set_group(address(number), group);
    }
}

/// Waits until the nodes are synced, and returns the number of silent seeds that each reports.
async fn sync_and_count_silent_seeds(nodes: &[Cluster]) -> Vec<usize> {
    let results = join_all(nodes.iter().map(|node| node.wait_synced(SYNC_TIMEOUT))).await;
    results
        .into_iter()
        .map(|synced| synced.unwrap().silent_seeds)
        .collect()
}

fn has_ban(node: &Cluster) -> bool {
    node.get(&"bans".into(), "client-7").is_some()
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn without_require_most_seeds_a_new_site_founds_a_cluster_and_reports_it_until_its_seeds_answer()
     {
        let env = env_with_service_name();
        let setup = Setup {
            requires_most_seeds: false,
            ..MOST_SEEDS_REQUIRED
        };
        close_firewall(&env);

        let old_sites = setup.start(&env, 1..=4).await;
        let new_site = setup.start(&env, 5..=6).await;
        assert_eq!(sync_and_count_silent_seeds(&old_sites).await, [0; 4]);
        assert_eq!(sync_and_count_silent_seeds(&new_site).await, [4; 2]);

        open_firewall(&env);
        sleep(SYNC_TIMEOUT / 4).await;
        assert_eq!(sync_and_count_silent_seeds(&new_site).await, [0; 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_joins_despite_silent_seeds_has_nothing_to_report() {
        let env = env_with_service_name();
        let first = start_node(env.config("n1", 1, &[])).await;
        first.wait_synced(SYNC_TIMEOUT).await.unwrap();

        let joiner = MOST_SEEDS_REQUIRED.start(&env, 2..=2).await;
        assert_eq!(sync_and_count_silent_seeds(&joiner).await, [0]);
    }

    #[tokio::test(start_paused = true)]
    async fn with_require_most_seeds_a_new_site_waits_until_its_firewall_opens() {
        for uses_service_name in [false, true] {
            let env = env_with_service_name();
            let setup = Setup {
                uses_service_name,
                ..MOST_SEEDS_REQUIRED
            };
            close_firewall(&env);

            let old_sites = setup.start(&env, 1..=4).await;
            sync_and_count_silent_seeds(&old_sites).await;
            old_sites[0].broadcast("bans", "client-7", &true).unwrap();

            let new_site = setup.start(&env, 5..=6).await;
            assert!(new_site[0].wait_synced(SYNC_TIMEOUT).await.is_err());
            assert_eq!(new_site[1].driver().silent_seeds().unwrap().len(), 4);

            open_firewall(&env);
            assert_eq!(sync_and_count_silent_seeds(&new_site).await, [0; 2]);
            assert!(new_site.iter().all(has_ban));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn with_require_most_seeds_a_cold_start_needs_two_zones_of_three() {
        for uses_service_name in [false, true] {
            let env = env_with_service_name();
            let setup = Setup {
                uses_service_name,
                ..MOST_SEEDS_REQUIRED
            };

            let all_nodes = setup.start(&env, 1..=6).await;
            assert_eq!(sync_and_count_silent_seeds(&all_nodes).await, [0; 6]);
            join_all(all_nodes.iter().map(Cluster::stop)).await;

            // Half of the seeds are not a majority.
            let mut nodes = setup.start(&env, 1..=3).await;
            sleep(SYNC_TIMEOUT).await;
            assert!(!nodes.iter().any(Cluster::is_synced));

            nodes.extend(setup.start(&env, 4..=4).await);
            assert_eq!(sync_and_count_silent_seeds(&nodes).await, [0; 4]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn saved_state_lets_one_zone_start_alone_despite_require_most_seeds() {
        let env = env_with_service_name();
        let dir = tempfile::tempdir().unwrap();
        let setup = Setup {
            state_dir: Some(dir.path()),
            ..MOST_SEEDS_REQUIRED
        };

        let all_nodes = setup.start(&env, 1..=6).await;
        sync_and_count_silent_seeds(&all_nodes).await;
        all_nodes[0].broadcast("bans", "client-7", &true).unwrap();
        let is_replicated = || all_nodes.iter().all(has_ban);
        until("all nodes have the ban", is_replicated).await;
        join_all(all_nodes.iter().map(Cluster::stop)).await;

        let restarted = setup.start(&env, 1..=6).await;
        assert_eq!(sync_and_count_silent_seeds(&restarted).await, [0; 6]);
        join_all(restarted.iter().map(Cluster::stop)).await;

        let survivors = setup.start(&env, 1..=2).await;
        assert_eq!(sync_and_count_silent_seeds(&survivors).await, [4; 2]);
        assert!(survivors.iter().all(has_ban));
    }

    #[tokio::test(start_paused = true)]
    async fn a_headless_service_counts_by_the_pods_that_it_lists_now() {
        let env = env_with_service_name();
        let setup = Setup {
            uses_service_name: true,
            ..MOST_SEEDS_REQUIRED
        };

        let pods = setup.start(&env, 1..=2).await;
        sleep(SYNC_TIMEOUT).await;
        assert!(!pods.iter().any(Cluster::is_synced));

        set_service_addresses(&env, 1..=3);
        assert_eq!(sync_and_count_silent_seeds(&pods).await, [0; 2]);
    }
}
