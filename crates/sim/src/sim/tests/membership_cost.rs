//! Counts what membership costs each node of a cluster that is too large for a full mesh.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use phalanx_proto::{NodeId, NodeStatus, internals::LiveMemberInternals};

use super::{ms, secs};
use crate::sim::{World, seeds};

const SMALL: usize = 48;
const LARGE: usize = 128;

/// The work of all nodes so far, or the mean for one node.
#[derive(Clone, Copy, Debug, Default)]
struct Cost {
    push_pulls: usize,
    messages: usize,
    claim_checks: usize,
    connections: usize,
}

impl Cost {
    fn total(world: &World) -> Self {
        let to_usize = |count: u64| usize::try_from(count).unwrap();

        let mut cost = Self {
            claim_checks: to_usize(world.claim_checks.load(Relaxed)),
            connections: world.conns.len(),
            ..Self::default()
        };
        for process in &world.procs {
            let counters = process.core.counters();
            cost.push_pulls += to_usize(counters.exchanges_begun);
            cost.messages += to_usize(counters.messages_sent);
        }
        cost
    }

    /// Runs a scene, and returns its mean cost for each node, rounded up.
    fn of(world: &mut World, scene: impl FnOnce(&mut World)) -> Self {
        let before = Self::total(world);
        scene(world);
        let after = Self::total(world);

        let mean = |count: usize| count.div_ceil(world.names.len());
        Self {
            push_pulls: mean(after.push_pulls - before.push_pulls),
            messages: mean(after.messages - before.messages),
            claim_checks: mean(after.claim_checks - before.claim_checks),
            connections: mean(after.connections - before.connections),
        }
    }

    #[track_caller]
    fn assert_within(self, limit: Self) {
        let is_within = self.push_pulls <= limit.push_pulls
            && self.messages <= limit.messages
            && self.claim_checks <= limit.claim_checks
            && self.connections <= limit.connections;
        assert!(is_within, "{self:?} exceeds {limit:?}");
    }
}

/// Starts nodes that announce their sync, as a program's do, 5 ms apart.
fn start_workers(world: &mut World, count: usize) -> Vec<NodeId> {
    world.zones = None;
    world.is_checked = false;
    world.settings.announces_sync = true;

    let mut nodes = Vec::new();
    for _ in 0..count {
        nodes.extend(world.start(1));
        world.run(ms(5));
    }
    nodes
}

fn start_settled(world: &mut World, count: usize) -> Vec<NodeId> {
    let nodes = start_workers(world, count);
    world.run(secs(10));
    assert_all_work(world);
    nodes
}

/// Whether `observer` would give `node` jobs.
fn is_worker_at(world: &World, observer: &NodeId, node: &NodeId) -> bool {
    let members = world.process(observer).core.live_members(&[]);
    let member = members.iter().find(|member| member.node_id == *node);
    member.is_some_and(|member| !member.declines_jobs())
}

fn assert_all_work(world: &World) {
    assert_eq!(world.disagreement(), None);
    for node in world.live() {
        assert!(is_worker_at(world, &node, &node), "{node} takes no jobs");
    }
}

/// Starts more nodes, and returns the first of them as soon as it is synced.
fn join(world: &mut World, count: usize) -> NodeId {
    let joiners = world.start(count);
    let first_synced = |world: &World| {
        let mut joiners = joiners.iter();
        joiners
            .find(|node| world.process(node).core.is_synced())
            .cloned()
    };

    world.run_until(secs(5), |world| first_synced(world).is_some());
    first_synced(world).unwrap()
}

fn run_until_all_give_jobs(world: &mut World, node: &NodeId, limit: Duration) {
    world.run_until(limit, |world| {
        let mut live = world.live().into_iter();
        live.all(|observer| is_worker_at(world, &observer, node))
    });
}

mod slow {
    use super::*;

    #[test]
    fn a_mass_start_costs_each_node_few_push_pulls_and_messages() {
        for count in [SMALL, LARGE] {
            seeds(0..1, |world| {
                let cost = Cost::of(world, |world| {
                    start_workers(world, count);
                    world.run(secs(20));
                });

                assert_all_work(world);
                cost.assert_within(Cost {
                    push_pulls: 14,
                    messages: 300,
                    claim_checks: 2 * count + 8,
                    connections: 16,
                });
            });
        }
    }

    #[test]
    fn nodes_that_their_seeds_turn_away_learn_of_all_members_without_dialling_them() {
        seeds(0..1, |world| {
            world.zones = None;
            world.is_checked = false;

            let cost = Cost::of(world, |world| {
                let nodes = world.start(LARGE);
                world.run_until(ms(900), |world| {
                    let knows_all =
                        |node| world.process(node).core.live_members(&[]).len() == LARGE;
                    nodes.iter().all(knows_all)
                });
            });

            // There are three seeds.
            cost.assert_within(Cost {
                push_pulls: 6,
                messages: 150,
                claim_checks: LARGE + 8,
                connections: 4,
            });
        });
    }

    #[test]
    fn a_rolling_restart_costs_each_node_few_messages_for_each_other() {
        seeds(0..1, |world| {
            let nodes = start_settled(world, SMALL);

            let cost = Cost::of(world, |world| {
                for node in &nodes {
                    world.leave(node);
                    world.run_until(secs(3), |world| !world.is_up(node));
                    world.restart(node);
                    world.run_until(secs(5), |world| world.process(node).core.is_synced());
                    world.run(ms(300));
                }
                world.run(secs(5));
            });

            assert_all_work(world);
            // A node checks three claims of each other: its leave, its start and its sync. After
            // its own restart it checks all members again, and some of them twice in handshakes.
            cost.assert_within(Cost {
                push_pulls: 8,
                messages: 14 * SMALL,
                claim_checks: 4 * SMALL + 16,
                connections: 24,
            });
        });
    }

    #[test]
    fn two_halves_meet_again_with_few_push_pulls_and_messages() {
        seeds(0..1, |world| {
            let nodes = start_settled(world, 72);
            let (left, right) = nodes.split_at(36);
            world.partition(&[left, right]);
            world.run(secs(60));
            assert_eq!(world.status(&left[0], &right[0]), Some(NodeStatus::Dead));

            let cost = Cost::of(world, |world| {
                world.heal();
                world.run_to_agreement(secs(20));
            });

            assert_all_work(world);
            cost.assert_within(Cost {
                push_pulls: 4,
                messages: 300,
                claim_checks: 2 * nodes.len(),
                connections: 20,
            });
        });
    }

    #[test]
    fn a_lone_joiner_becomes_a_worker_without_waiting_for_a_batch() {
        seeds(0..2, |world| {
            start_settled(world, SMALL);

            let joiner = join(world, 1);

            assert!(is_worker_at(world, &joiner, &joiner));
            run_until_all_give_jobs(world, &joiner, ms(20));
        });
    }

    #[test]
    fn a_joiner_becomes_a_worker_although_its_seeds_die_with_its_claim() {
        seeds(0..2, |world| {
            let nodes = start_settled(world, SMALL);

            let joiner = join(world, 12);
            assert!(!is_worker_at(world, &joiner, &joiner));
            for seed in &nodes[..3] {
                world.crash(seed);
            }

            run_until_all_give_jobs(world, &joiner, secs(4));
        });
    }

    #[test]
    fn a_seed_that_leaves_spreads_the_claims_that_wait_for_their_batch() {
        seeds(0..2, |world| {
            let nodes = start_settled(world, SMALL);
            let joiners = world.start(12);
            world.run(ms(20));

            for seed in &nodes[..3] {
                world.leave(seed);
            }

            for joiner in &joiners {
                world.run_until(ms(200), |world| world.all_see(joiner, NodeStatus::Alive));
            }
        });
    }
}
