//! The bounds hold through deaths, pauses, joins, restarts, loss and partitions.

use phalanx_proto::proto::testing::cases;

use super::{
    traffic::SkewedLoad,
    world::{COST, DETECTION_TIMEOUT_MS, EscrowWorld},
};
use crate::lb::limits::rate::{Concurrency, Rate};

const RATE: Rate = Rate::per_second(1_000).burst(100);
const SEED: u64 = 1;

/// A load with even demand, on a fleet in which half of the nodes are behind a partition.
fn partitioned_load(rate: Rate) -> SkewedLoad {
    let mut load = SkewedLoad::new(rate, 4_000, SEED);
    load.run(300);

    load.busy_node = None;
    load.world.partition_mask = 0b1111;
    load
}

#[test]
#[should_panic(expected = "over the bound")]
fn the_checker_fires_when_both_sides_of_a_partition_use_the_whole_limit() {
    partitioned_load(RATE).run(2 * DETECTION_TIMEOUT_MS);
}

#[test]
fn each_side_of_a_partition_gets_a_fair_limit_once() {
    let mut load = partitioned_load(RATE);
    load.run(DETECTION_TIMEOUT_MS - 300);

    // Once they have declared each other dead, both sides allow the whole limit.
    load.bound.rate = 2_000.0;
    load.bound.burst = 200.0;
    load.run(1_000);
    assert!(load.run(500) >= 950);

    load.world.partition_mask = 0;
    load.run(1_000);
    let used = load.run(500);
    assert!((475..=600).contains(&used));
}

#[test]
fn the_sides_of_a_partition_share_a_strict_limit_even_if_nodes_join_both() {
    let mut load = partitioned_load(RATE.strict());
    load.run(DETECTION_TIMEOUT_MS + 500);

    load.nodes = 10;
    load.world.partition_mask = 0b1_0000_1111;
    load.world.start(8);
    load.world.start(9);
    load.run(2_600);

    assert!(load.run(500) >= 475);
}

#[test]
fn a_dead_node_keeps_its_strict_home_share_until_it_is_forgotten_but_not_its_loans() {
    let mut load = SkewedLoad::new(RATE.strict(), 2_000, SEED);
    load.run(300);

    load.world.kill(0);
    load.busy_node = Some(1);
    load.run(1_500);
    // Seven of the eight home shares are usable.
    let used = load.run(1_000);
    assert!((830..=900).contains(&used));

    load.world.forget(0);
    load.run(2_600);
    assert!(load.run(500) >= 475);
}

#[test]
fn open_leases_count_after_a_join_and_after_their_lender_restarts() {
    let mut world = EscrowWorld::new(4, SEED);
    let limit = Concurrency::new(40).strict().0;
    assert_eq!(world.count_allowed(0, limit, 40), 40);

    world.start(1);
    world.start(4);

    for _ in 0..3_500 {
        world.step();
        for node in 0..5 {
            assert!(!world.check(node, limit, COST));
        }
    }
}

#[test]
fn the_leases_of_a_dead_node_end_at_its_death_if_fair_and_when_it_is_forgotten_if_strict() {
    let mut world = EscrowWorld::new(4, SEED);
    let limits = [Concurrency::new(20).0, Concurrency::new(20).strict().0];

    let leases = limits.map(|limit| world.count_allowed(0, limit, 25));
    assert_eq!(leases, [20, 20]);

    world.kill(0);
    world.idle(5_000);
    let leases = limits.map(|limit| world.count_allowed(1, limit, 25));
    assert_eq!(leases, [20, 0]);

    world.forget(0);
    world.idle(5_000);
    let leases = limits.map(|limit| world.count_allowed(1, limit, 25));
    assert_eq!(leases, [0, 20]);
}

fn disturb_network(world: &mut EscrowWorld) {
    match world.rng.u8(..5) {
        0 => world.partition_mask = world.rng.u64(..),
        1 => {
            world.loss = world.rng.f64() * 0.3;
            world.delay_max = world.rng.u64(1..40);
        }
        2 => {
            let node = world.rng.usize(..8);
            let duration_ms = world.rng.u64(..3_000);
            world.pause(node, duration_ms);
        }
        _ => heal_network(world),
    }
}

fn heal_network(world: &mut EscrowWorld) {
    world.partition_mask = 0;
    world.loss = 0.0;
    world.delay_max = 1;
}

fn check_rate_under_random_faults(seed: u64) {
    let bursts = [100, 3, 20, 1_000];
    let burst = bursts[(seed % 4) as usize];
    let mut load = SkewedLoad::new(RATE.burst(burst).strict(), 2_000, seed);
    load.nodes = 10;
    load.cost_max = 1 + seed % 3;

    for _ in 0..16 {
        let world = &mut load.world;
        let node = world.rng.usize(1..10);
        match world.rng.u8(..7) {
            0 => world.kill(node),
            1 | 2 if world.has_reachable_peer(node) => world.start(node),
            _ => disturb_network(world),
        }

        // Three times in thirteen, no node is busier than the others.
        let busy_node = world.rng.usize(..13);
        load.busy_node = (busy_node < load.nodes).then_some(busy_node);
        let demands = [0, 500, 2_000, 8_000];
        load.demand = demands[world.rng.usize(..demands.len())];
        let duration_ms = world.rng.u64(..1_000);
        load.run(duration_ms);
    }

    heal_network(&mut load.world);
    load.world.idle(3_000);

    for node in 0..10 {
        if !load.world.is_running(node) {
            load.world.start(node);
        }
    }
    load.world.idle(6_000);

    load.busy_node = Some(0);
    load.demand = 4_000;
    load.cost_max = 1;
    load.run(200);
    let used = load.run(500);

    let used_min = if burst < 50 { 300 } else { 475 };
    assert!(
        used >= used_min,
        "seed {seed}: {used} of 500 after the faults"
    );
}

fn check_leases_under_random_faults(seed: u64) {
    let lease_limits = [40, 1, 5];
    let max = lease_limits[(seed % 3) as usize];
    let mut world = EscrowWorld::new(8, seed);
    let limit = Concurrency::new(max).strict().0;
    let mut open_leases = Vec::new();
    let mut peak = 0;

    for _ in 0..10 {
        let busy_node = world.rng.usize(..8);
        let lease_ms_max = world.rng.u64(100..4_000);
        for _ in 0..world.rng.u64(300..900) {
            world.step();
            let goes_to_busy_node = world.rng.u8(..10) > 0;
            let node = if goes_to_busy_node {
                busy_node
            } else {
                world.rng.usize(..8)
            };
            if world.check(node, limit, COST) {
                let ends_at = world.now + world.rng.u64(..lease_ms_max);
                open_leases.push((node, ends_at));
            }
            peak = peak.max(open_leases.len() as u64);

            let ended_leases = open_leases.extract_if(.., |(node, ends_at)| {
                *ends_at <= world.now && world.is_running(*node)
            });
            for (node, _) in ended_leases {
                world.release(node, limit);
            }
        }

        disturb_network(&mut world);
    }

    // Nine tenths of the limit must have been used, and at least one lease.
    let peak_min = (max * 9 / 10).max(1);
    assert!(
        (peak_min..=max).contains(&peak),
        "seed {seed}: {peak} of {max} were open"
    );
}

mod slow {
    use super::*;

    #[test]
    fn strict_limits_hold_under_random_faults() {
        check_rate_under_random_faults(0);
        check_leases_under_random_faults(0);
    }

    /// `LIMIT_SEEDS` sets the number of seeds.
    #[test]
    fn strict_limits_hold_under_many_random_faults() {
        let default_seeds = if cases::all() { 12 } else { 2 };
        let seeds = match std::env::var("LIMIT_SEEDS") {
            Ok(seeds) => seeds.parse().unwrap(),
            Err(_) => default_seeds,
        };

        for seed in 1..=seeds {
            println!("seed {seed}");
            check_rate_under_random_faults(seed);
            check_leases_under_random_faults(seed);
        }
    }
}
