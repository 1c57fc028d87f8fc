//! Shares follow demand in a fleet without faults.

use super::{
    traffic::SkewedLoad,
    world::{COST, EscrowWorld},
};
use crate::lb::limits::rate::{Concurrency, Decision, LimitMode, Rate};

const MODES: [LimitMode; 2] = [LimitMode::Fair, LimitMode::Strict];
const SEED: u64 = 1;

#[test]
fn a_steady_demand_needs_few_messages_and_none_once_it_ends() {
    let mut load = SkewedLoad::new(Rate::per_second(1_000).burst(100), 2_000, SEED);
    load.run(1_000);

    let messages_before = load.world.messages;
    load.run(1_000);
    let messages = load.world.messages - messages_before;
    assert!(messages < 400, "{messages}");

    load.world.idle(8_000);
    assert!((0..8).all(|node| load.world.stats(node).hot_keys == 0));
}

#[test]
fn a_key_within_the_home_shares_causes_no_message() {
    let mut load = SkewedLoad::new(Rate::per_second(1_000), 800, SEED);
    load.busy_node = None;

    load.run(2_000);

    assert_eq!(load.world.messages, 0);
    assert!((0..8).all(|node| load.world.stats(node).denied == 0));
}

#[test]
fn a_small_fair_limit_allows_its_count_at_any_nodes_without_waiting() {
    // Each request arrives `stride` nodes after the previous one.
    for (count, stride) in [(1, 1), (5, 0), (5, 1), (8, 0), (10, 3), (20, 0), (20, 1)] {
        let mut world = EscrowWorld::new(8, SEED);
        for request in 0..count + 10 {
            let limit = Rate::per_hour(count as u64).0;
            let node = request * stride % 8;
            let is_allowed = world.check(node, limit, COST);
            assert_eq!(
                is_allowed,
                request < count,
                "request {request} of {count}, stride {stride}"
            );
            world.idle(10);
        }
    }
}

#[test]
fn a_fair_node_overdraws_by_one_request_at_most_and_repays_it() {
    let mut world = EscrowWorld::new(8, SEED);
    let limit = Rate::per_second(5).0;

    let allowed = (0..80).filter(|request| world.check(request % 8, limit, COST));
    assert_eq!(allowed.count(), 8);

    world.idle(750);
    assert!(!world.check(0, limit, COST));

    world.idle(60);
    assert!(world.check(0, limit, COST));
}

#[test]
fn requests_that_wait_get_exactly_the_burst_wherever_they_arrive() {
    let cases = [
        (1, 1, 1),
        (5, 1, 0),
        (5, 1, 3),
        (50, 1, 0),
        (50, 1, 1),
        (3, 40, 1),
    ];
    for mode in MODES {
        for (count, cost, stride) in cases {
            let mut world = EscrowWorld::new(7, SEED);
            let limit = Rate::per_hour(count as u64 * cost).with_mode(mode).0;

            for request in 0..count + 8 {
                let node = request * stride % 7;
                let decision = world.check_waiting(node, limit, cost);
                assert_eq!(
                    decision.is_allowed(),
                    request < count,
                    "{limit}: request {request}, stride {stride}"
                );
                world.idle(5);
            }
        }
    }
}

#[test]
fn nodes_that_compete_for_a_small_burst_leave_one_token_at_most_and_lose_none() {
    let cases = [(3, 4), (2, 7), (9, 7)].into_iter().cycle();
    for (seed, (count, nodes)) in (0..30).zip(cases) {
        let mut world = EscrowWorld::new(nodes, seed);
        let limit = Rate::per_hour(count).strict().0;

        let request_nodes = (0..nodes).cycle().take(60);
        let allowed = world.compete(request_nodes, limit);
        world.idle(5_000);
        let allowed_later = world.compete(0..1, limit);

        assert_eq!(allowed + allowed_later, count, "seed {seed}");
    }
}

#[test]
fn a_denied_request_is_allowed_after_its_retry_after() {
    for mode in MODES {
        let mut world = EscrowWorld::new(8, SEED);
        let limit = Rate::per_minute(5).with_mode(mode).0;
        assert_eq!(world.count_allowed(0, limit, 5), 5);

        let Decision::Denied { retry_after } = world.check_waiting(0, limit, COST) else {
            panic!("a sixth request was allowed")
        };
        assert_eq!(retry_after.as_secs(), 11, "{mode}");

        let retry_after_ms = u64::try_from(retry_after.as_millis()).unwrap();
        world.idle(retry_after_ms + 10);
        assert!(world.check_waiting(0, limit, COST).is_allowed(), "{mode}");
    }
}

#[test]
fn unspent_tokens_return_to_the_lenders_with_their_loans() {
    let mut world = EscrowWorld::new(4, SEED);
    let limit = Rate::per_day(100).strict().0;
    assert_eq!(world.count_allowed(0, limit, 60), 60);

    world.idle(90_000);

    assert!((0..4).all(|node| world.stats(node).hot_keys == 0));
    assert_eq!(world.count_allowed(1, limit, 60), 40);
}

#[test]
fn one_node_can_take_all_leases_and_another_gets_those_that_end() {
    let cases = MODES.map(|mode| [(mode, 1), (mode, 5), (mode, 100)]);
    for (mode, max) in cases.into_iter().flatten() {
        let mut world = EscrowWorld::new(8, SEED);
        let limit = Concurrency::new(max).with_mode(mode).0;
        assert_eq!(world.count_allowed(0, limit, max), max, "{limit}");

        world.idle(3_000);
        for node in 0..8 {
            assert!(
                !world.check_waiting(node, limit, COST).is_allowed(),
                "{limit}"
            );
        }

        world.release(0, limit);
        world.idle(20);
        assert!(world.check_waiting(3, limit, COST).is_allowed(), "{limit}");

        world.release(3, limit);
        for _ in 1..max {
            world.release(0, limit);
        }
        world.idle(8_000);
        for node in 0..8 {
            assert_eq!(world.stats(node).hot_keys, 0, "{limit}");
        }
    }
}

mod slow {
    use super::*;

    #[test]
    fn the_limit_is_used_100_ms_after_demand_moves_to_another_node() {
        let cases = [(50, 1_100), (50, 2_000), (100, 10_000), (1_000, 3_000)];
        for (seed, (burst, demand)) in (0..).zip(cases) {
            let rate = Rate::per_second(1_000).burst(burst).strict();
            let mut load = SkewedLoad::new(rate, demand, seed);
            load.run(1_000);

            load.busy_node = Some(5);
            load.run(100);

            let used = load.run(500);
            assert!(used >= 475, "burst {burst}, demand {demand}: {used} of 500");
        }
    }
}
