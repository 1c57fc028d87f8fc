//! Tests a pool's choice when backends fail: errors in a row, a peer's circuit, the floor and
//! checks.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering::SeqCst};

use futures_util::FutureExt as _;
use phalanx::lb::{
    FleetRules,
    health::{Health, HealthStatus},
    pool::Pool,
};
use tokio::{net::TcpStream, time::sleep};

use super::pool::{alone, assert_near, hold, set, shares, used};
use super::{fleets, list, order, secs};
use crate::support::{ports::reserved_port, wait::until};

/// Sends a request every 10 ms, which fails at the backends in `failing`. Returns how many have
/// failed.
async fn traffic(pool: &Pool, requests: usize, failing: &[u16]) -> usize {
    let mut failed = 0;
    for _ in 0..requests {
        let picked = pool.pick().unwrap();
        if failing.contains(&picked.address().port()) {
            picked.erred();
            failed += 1;
        } else {
            picked.succeeded();
        }
        sleep(secs(1) / 100).await;
    }
    failed
}

#[tokio::test(start_paused = true)]
async fn a_backend_that_keeps_failing_gets_only_trials_and_a_success_returns_it() {
    let (_cluster, fleet) = alone(FleetRules::default(), None);
    list(&fleet, 3);
    let pool = fleet.pool("web");
    let failed = traffic(&pool, 3_000, &[3]).await;
    assert!((7..20).contains(&failed), "{failed}");
    sleep(secs(15)).await;
    traffic(&pool, 30, &[]).await;
    assert_near(
        &shares(|| pool.pick().unwrap()),
        &[(1, 33), (2, 33), (3, 33)],
    );
}

#[tokio::test(start_paused = true)]
async fn errors_at_all_backends_leave_all_in_use_and_all_return_soon() {
    let (_cluster, fleet) = alone(FleetRules::default(), None);
    list(&fleet, 4);
    let pool = fleet.pool("web");
    traffic(&pool, 6_000, &[1, 2, 3, 4]).await;
    assert!(used(&pool) == [1, 2, 3, 4] && pool.has_working() && fleet.circuits().all().is_empty());
    traffic(&pool, 300, &[]).await;
    assert_near(
        &shares(|| pool.pick().unwrap()),
        &[(1, 25), (2, 25), (3, 25), (4, 25)],
    );
}

#[test]
fn a_canary_gets_at_most_three_times_its_share_however_fast_it_answers() {
    let (_cluster, fleet) = alone(FleetRules::default(), None);
    set(&fleet, 1, |entry| entry.weight = Some(99));
    set(&fleet, 2, |_| {});
    let pool = fleet.pool("web");
    for users in [1, 4, 500] {
        let _open: Vec<_> = (0..users).map(|_| hold(&pool, "web-1")).collect();
        assert!(
            (1..=3).contains(&shares(|| pool.pick().unwrap())[&2]),
            "{users}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_peers_circuit_counts_until_an_own_check_or_trial_reaches_the_backend() {
    let (nodes, fleets) = fleets(3).await;
    list(&fleets[0], 4);
    let pools: Vec<_> = fleets.iter().map(|fleet| fleet.pool("web")).collect();
    fleets[2]
        .health()
        .report("web-2", Health::healthy())
        .unwrap();
    (0..4).for_each(|_| hold(&pools[0], "web-2").unreachable());
    nodes
        .until("the peer spares it", |_| used(&pools[1]) == [1, 3, 4])
        .await;
    traffic(&pools[1], 200, &[]).await;
    for pool in &pools[1..] {
        assert_near(
            &shares(|| pool.pick().unwrap()),
            &[(1, 25), (2, 25), (3, 25), (4, 25)],
        );
    }
    assert_eq!(used(&pools[0]), [1, 3, 4]);
}

#[test]
fn what_the_floor_spares_is_preferred_neither_for_its_zone_nor_for_its_load() {
    let (_cluster, fleet) = alone(FleetRules::default(), Some("fra"));
    let pool = fleet.pool("web").prefer_zone();
    set(&fleet, 4, |_| {});
    for number in 1..=3 {
        set(&fleet, number, |entry| entry.zone = Some("fra".into()));
        fleet
            .health()
            .report(format!("web-{number}"), Health::unhealthy("503"))
            .unwrap();
    }
    let _busy = hold(&pool, "web-4");
    assert_near(
        &shares(|| pool.pick().unwrap()),
        &[(1, 25), (2, 25), (3, 25), (4, 25)],
    );
    assert!(pool.has_working());
    fleet
        .health()
        .report("web-4", Health::unhealthy("503"))
        .unwrap();
    assert!(!pool.has_working());
}

#[tokio::test(start_paused = true)]
async fn each_pool_follows_its_own_check_at_every_node() {
    let (_nodes, fleets) = fleets(3).await;
    for number in 1..=2 {
        set(&fleets[0], number, |entry| {
            entry.set_pools(["primary", "replica"]);
        });
    }
    let primary = Arc::new(AtomicU16::new(1));
    for (fleet, name) in fleets
        .iter()
        .flat_map(|fleet| [(fleet, "primary"), (fleet, "replica")])
    {
        let primary = Arc::clone(&primary);
        tokio::spawn(
            fleet
                .pool(name)
                .check_every(secs(1), move |address: SocketAddr| {
                    let has_role = (address.port() == primary.load(SeqCst)) == (name == "primary");
                    std::future::ready(has_role.then_some(()).ok_or("wrong role"))
                }),
        );
    }
    for (writes, reads) in [(1, 2), (2, 1)] {
        primary.store(writes, SeqCst);
        sleep(secs(6)).await;
        for fleet in &fleets {
            assert_eq!(
                [used(&fleet.pool("primary")), used(&fleet.pool("replica"))],
                [[writes], [reads]]
            );
            assert_eq!(fleet.health().status("web-1").status, HealthStatus::Healthy);
        }
    }
}

#[tokio::test]
async fn a_refused_check_keeps_a_backend_out_below_the_floor_even_if_its_error_is_only_text() {
    let (_cluster, fleet) = alone(FleetRules::default(), None);
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let listening = listener.local_addr().unwrap();
    for (number, address) in [(1, listening), (2, reserved_port()), (3, reserved_port())] {
        set(&fleet, number, |entry| {
            entry.address = Some(address.to_string());
        });
    }
    let pool = fleet.pool("web");
    let check = |address| TcpStream::connect(address).map(|_| Err::<(), _>("not 200"));
    tokio::spawn(pool.check_every(secs(30), check));
    until("only the one that listens is used", || {
        !pool.has_working() && used(&pool) == [listening.port()]
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn only_an_order_ends_the_wait_for_a_drain() {
    let (_nodes, fleets) = fleets(1).await;
    let (fleet, pool) = (&fleets[0], fleets[0].pool("web"));
    list(fleet, 4);
    let long = [hold(&pool, "web-1"), hold(&pool, "web-2")];
    set(fleet, 1, |entry| entry.weight = Some(2));
    fleet
        .health()
        .report("web-2", Health::unhealthy("503"))
        .unwrap();
    assert!(
        long.iter()
            .all(|picked| picked.draining().now_or_never().is_none())
    );
    fleet.drains().start("web-1", order()).unwrap();
    fleet.backends().remove("web-2").unwrap();
    assert!(
        long.iter()
            .all(|picked| picked.draining().now_or_never().is_some())
    );
    fleet.drains().cancel("web-1").unwrap();
    assert!(hold(&pool, "web-1").draining().now_or_never().is_none());
}

#[test]
fn errors_that_a_visitor_can_provoke_set_aside_only_the_first_half_of_a_pool() {
    let (_cluster, fleet) = alone(FleetRules::default(), None);
    list(&fleet, 6);
    let pool = fleet.pool("web");
    for name in ["web-5", "web-1", "web-3", "web-2", "web-4"] {
        (0..5).for_each(|_| hold(&pool, name).erred());
    }
    let shares = shares(|| pool.pick().unwrap());
    assert!(
        [2, 4, 6].iter().all(|port| shares[port] >= 28),
        "{shares:?}"
    );
}

#[test]
fn backends_that_are_set_aside_are_missing_from_their_zone() {
    let (_cluster, fleet) = alone(FleetRules::default(), Some("fra"));
    list(&fleet, 6);
    for number in 1..=3 {
        set(&fleet, number, |entry| entry.zone = Some("fra".into()));
    }
    let pool = fleet.pool("web").prefer_zone();
    for (failing, expected) in [("web-1", 45..=55), ("web-2", 20..=30)] {
        (0..5).for_each(|_| hold(&pool, failing).erred());
        assert!(
            expected.contains(&shares(|| pool.pick().unwrap())[&3]),
            "{failing}"
        );
    }
}

#[test]
fn the_errors_of_one_key_move_only_that_key() {
    let (_cluster, fleet) = alone(FleetRules::default(), None);
    list(&fleet, 3);
    let pool = fleet.pool("web");
    let is_home = |key: &String| pool.pick_by(key).unwrap().name() == "web-1";
    let keys: Vec<_> = (0..100)
        .map(|number| number.to_string())
        .filter(is_home)
        .collect();
    (0..5).for_each(|_| pool.pick_by(&keys[0]).unwrap().erred());
    assert!(!is_home(&keys[0]) && is_home(&keys[2]));
    pool.pick_by(&keys[1]).unwrap().erred();
    assert!(!is_home(&keys[2]));
}

#[test]
fn a_key_that_has_failed_everywhere_finds_the_backend_that_has_recovered() {
    let (_cluster, fleet) = alone(FleetRules::default(), None);
    list(&fleet, 2);
    let pool = fleet.pool("web");
    let pick = || pool.pick_by("user").unwrap();
    let home = pick().address();
    (0..30).for_each(|_| pick().erred());
    assert!((0..250).any(|_| pick().address() != home));
}

#[tokio::test(start_paused = true)]
async fn backends_that_fail_while_another_succeeds_are_set_aside_however_many() {
    let (_cluster, fleet) = alone(FleetRules::default(), None);
    list(&fleet, 6);
    let pool = fleet.pool("web");

    // Chance decides how long the proof takes for the two that the cap keeps in use. Until then,
    // at least half of the requests fail.
    let failing = [1, 2, 3, 4, 5];
    let setting_aside = async { while traffic(&pool, 30, &failing).await > 0 {} };
    tokio::time::timeout(secs(60), setting_aside).await.unwrap();

    // Each gets a trial after about 200 requests, and the first may be due at once.
    let trials_each = 400 / 200 + 1;
    let failed = traffic(&pool, 400, &failing).await;
    assert!(
        failed <= 5 * trials_each,
        "{failed} are more than their trials"
    );
}

#[tokio::test(start_paused = true)]
async fn all_backends_are_tried_again_once_the_last_working_one_fails() {
    let (_cluster, fleet) = alone(FleetRules::default(), None);
    list(&fleet, 3);
    let pool = fleet.pool("web");
    traffic(&pool, 3_000, &[1, 2]).await;

    let failed = traffic(&pool, 500, &[3]).await;
    assert!(failed <= 15, "{failed}");
}

#[test]
fn a_flood_of_poisonous_requests_leaves_no_backend_with_most_of_the_others() {
    for poison_percent in [50, 80, 95] {
        let (_cluster, fleet) = alone(FleetRules::default(), None);
        list(&fleet, 6);
        let pool = fleet.pool("web");

        let shares = shares(|| {
            while fastrand::u8(..100) < poison_percent {
                pool.pick().unwrap().erred();
            }
            let picked = pool.pick().unwrap();
            picked.succeeded();
            picked
        });
        assert!(
            shares.values().all(|share| *share <= 40),
            "{poison_percent}: {shares:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_visitor_who_aims_with_keys_needs_a_second_without_other_visitors() {
    let (_cluster, fleet) = alone(FleetRules::default(), None);
    list(&fleet, 3);
    let pool = fleet.pool("web");
    let keys_of = |name: &str| -> Vec<_> {
        let keys = (0..200).map(|number| number.to_string());
        keys.filter(|key| pool.pick_by(key).unwrap().name() == name)
            .collect()
    };
    let [first, second, sound] = ["web-1", "web-2", "web-3"].map(keys_of);

    first[..5]
        .iter()
        .for_each(|key| pool.pick_by(key).unwrap().erred());
    for key in &second[..40] {
        pool.pick_by(key).unwrap().erred();
        pool.pick_by(&sound[0]).unwrap().succeeded();
    }
    assert_eq!(pool.pick_by(&second[0]).unwrap().name(), "web-2");

    sleep(secs(1)).await;
    pool.pick_by(&second[0]).unwrap().erred();
    assert_eq!(pool.pick_by(&second[0]).unwrap().name(), "web-3");
}
