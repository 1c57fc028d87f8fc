//! Nodes whose seeds lead to one another become one cluster.

use std::{collections::BTreeSet, net::SocketAddr};

use super::{
    case::{LinkCase, SEED_FORMS, SeedForm, StartOrder},
    known_faults, ms, on_paused_time, phases, routes, secs,
    test_bed::{TestBed, address_of, seed_name},
};

fn assert_starts(case: &LinkCase) {
    let violations = on_paused_time(async { phases::start(&mut TestBed::new(case.clone())).await });
    assert!(violations.is_empty(), "{case:?}: {violations:?}");
}

fn silent_addresses(count: u16) -> BTreeSet<SocketAddr> {
    (1..=count)
        .map(|port| ([10, 1, 0, 1], port).into())
        .collect()
}

#[tokio::test(start_paused = true)]
async fn join_returns_at_the_first_admission_among_silent_addresses() {
    let mut bed = TestBed::new(LinkCase {
        seeds: SeedForm::Name,
        ..LinkCase::baseline()
    });
    bed.network.set_name(&seed_name(), Vec::new());
    let mut addresses = silent_addresses(5);
    addresses.insert(address_of(0));
    bed.network.set_name("other.example:1", vec![addresses]);

    bed.start(0);
    bed.start(1);
    bed.run(secs(1)).await;

    let seeds = ["other.example:1".into()];
    let joined = tokio::time::timeout(secs(1), bed.nodes[1].join(&seeds)).await;
    assert_eq!(joined.unwrap().unwrap(), 1);
}

mod slow {
    use super::*;

    #[test]
    fn a_new_site_with_half_of_the_seeds_waits_for_the_state_behind_a_low_bandwidth_link() {
        known_faults::assert_new_site_gets_the_state(3);
    }

    #[test]
    fn the_handshakes_of_new_sites_do_not_keep_a_low_bandwidth_link_full() {
        for sim_seed in [132, 190] {
            let violations = phases::run_on_own_runtime(&LinkCase::random(sim_seed));
            assert!(violations.is_empty(), "sim seed {sim_seed}: {violations:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_name_of_a_thousand_addresses_is_tried_to_its_end_with_few_dials_at_a_time() {
        let mut bed = TestBed::new(LinkCase {
            zones: vec![1, 2],
            seeds: SeedForm::Join,
            ..LinkCase::baseline()
        });

        bed.start(0);
        bed.run(secs(12)).await;
        bed.nodes[0].broadcast(routes(), "old", "site").unwrap();

        let answer = vec![
            [address_of(1), address_of(2)].into(),
            silent_addresses(1_000),
            [address_of(0)].into(),
        ];
        bed.network.set_name(&seed_name(), answer);
        for node in &bed.nodes[1..] {
            let config = crate::Config {
                seeds: vec![seed_name()],
                ..node.config()
            };
            node.update_config(config).unwrap();
            node.start().await.unwrap();
        }
        assert!(bed.nodes[2].stats().net.dials <= 16);

        assert!(bed.run_until(secs(90), |bed| bed.is_synced(2)).await);
        assert!(
            bed.nodes[2].get(&routes(), "old").is_some(),
            "the node has founded a second cluster"
        );

        let before = bed.nodes[2].stats().net.dials;
        bed.run(secs(30)).await;
        assert!(bed.nodes[2].stats().net.dials - before < 200);
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_new_site_founds_no_cluster_while_the_state_crosses_a_low_bandwidth_link() {
        let mut bed = TestBed::new(LinkCase {
            zones: vec![1, 10],
            kbit: 1_000,
            seeds: SeedForm::Name,
            ..LinkCase::baseline()
        });
        let seeds = [address_of(0)].into();
        bed.network.set_name(&seed_name(), vec![seeds]);

        bed.start(0);
        bed.run(secs(10)).await;
        bed.write(0, (6, 250_000));

        for node in bed.nodes_in(1) {
            bed.start(node);
        }

        assert!(bed.run_until(secs(120), |bed| bed.is_synced(1)).await);
        assert_eq!(bed.nodes[1].states(&routes()).len(), 6);
    }

    #[tokio::test(start_paused = true)]
    async fn far_seeds_that_reboot_beside_dead_hosts_are_not_synced_without_the_state() {
        let mut bed = TestBed::new(LinkCase {
            zones: vec![6, 2],
            round_trip: ms(80),
            seeds: SeedForm::Name,
            ..LinkCase::baseline()
        });
        let seeds = [address_of(0), address_of(1)].into();
        bed.network.set_name(&seed_name(), vec![seeds]);
        assert!(phases::start(&mut bed).await.is_empty());

        bed.nodes[6].broadcast(routes(), "old", "site").unwrap();
        for node in 2..6 {
            bed.crash(node);
        }

        for downtime in [10, 40, 100] {
            bed.run(secs(10)).await;
            bed.crash(0);
            bed.crash(1);
            bed.run(secs(downtime)).await;

            for seed in [0, 1] {
                bed.reinstall(seed);
                bed.start(seed);
            }

            assert!(bed.run_until(secs(30), |bed| bed.is_synced(0)).await);
            assert!(
                bed.nodes[0].get(&routes(), "old").is_some(),
                "after {downtime} s"
            );
        }
    }

    #[test]
    fn a_new_site_joins_the_cluster_through_every_form_of_seed() {
        for &seeds in SEED_FORMS {
            assert_starts(&LinkCase {
                seeds,
                order: StartOrder::NewSites,
                round_trip: ms(240),
                ..LinkCase::baseline()
            });
        }
    }

    #[test]
    fn sites_that_started_behind_a_firewall_merge_when_it_opens() {
        for &seeds in SEED_FORMS.iter().filter(|form| **form != SeedForm::Join) {
            assert_starts(&LinkCase {
                seeds,
                order: StartOrder::BehindFirewall,
                ..LinkCase::baseline()
            });
        }
    }
}
