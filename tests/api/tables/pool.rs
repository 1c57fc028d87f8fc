//! Tests the choice of a `Pool`, and how it follows orders, checks and circuits.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use phalanx::{
    Cluster, Config, Error,
    lb::{
        Backend, BackendState, Fleet, FleetRules, MinReady,
        drain::DrainState,
        health::Health,
        pool::{Picked, Pool},
    },
    testing::TestCluster,
};
use tokio::time::sleep;

use super::{entry, fleets, list, order, secs};

/// A fleet whose cluster is switched off. Picks on this thread follow the test's seed.
pub(super) fn alone(rules: FleetRules, zone: Option<&str>) -> (Cluster, Fleet) {
    let seed = std::env::var("PHALANX_TEST_SEED").map_or(7, |seed| seed.parse().unwrap());
    fastrand::seed(seed);
    let mut config = Config::default();
    config.zone = zone.map(Into::into);
    let cluster = Cluster::new(config).unwrap();
    let fleet = Fleet::attach_with(&cluster, rules).unwrap();
    (cluster, fleet)
}

pub(super) fn set(fleet: &Fleet, number: u16, change: impl FnOnce(&mut Backend)) {
    let mut entry = entry(number);
    change(&mut entry);
    fleet
        .backends()
        .set(format!("web-{number}"), entry)
        .unwrap();
}

/// Each backend's share of 10,000 picks, in whole percent.
pub(super) fn shares(mut pick: impl FnMut() -> Picked) -> BTreeMap<u16, u32> {
    let mut counts = BTreeMap::new();
    for _ in 0..10_000 {
        *counts.entry(pick().address().port()).or_insert(0) += 1;
    }
    counts
        .into_iter()
        .map(|(port, count)| (port, (count + 50) / 100))
        .collect()
}

/// The numbers of the backends that get picks.
pub(super) fn used(pool: &Pool) -> Vec<u16> {
    let ports: BTreeSet<_> = (0..500)
        .filter_map(|_| pool.pick().ok())
        .map(|it| it.address().port())
        .collect();
    ports.into_iter().collect()
}

#[track_caller]
pub(super) fn assert_near(shares: &BTreeMap<u16, u32>, expected: &[(u16, u32)]) {
    let is_near =
        |(port, share): &(u16, u32)| shares.get(port).is_some_and(|it| it.abs_diff(*share) <= 2);
    assert!(
        shares.len() == expected.len() && expected.iter().all(is_near),
        "{shares:?}"
    );
}

pub(super) fn hold(pool: &Pool, name: &str) -> Picked {
    pool.pick_where(|other, _| other == name).unwrap()
}

#[tokio::test]
async fn a_pool_works_without_a_cluster() -> Result<(), Error> {
    let mut rules = FleetRules::default();
    rules.backend_networks = vec!["127.0.0.0/8".parse()?];
    let (cluster, fleet) = alone(rules, None);
    let pool = fleet.pool("web");
    cluster.start().await?;
    pool.wait_ready(Duration::ZERO).await?;
    list(&fleet, 2);
    assert!(fleet.is_current() && fleet.is_synced());
    assert_eq!(used(&pool), [1, 2]);
    assert!(fleet.backends().remove("web-1")? && !fleet.backends().remove("web-1")?);
    assert_eq!(used(&pool), [2]);
    Ok(())
}

#[test]
fn an_idle_pool_is_picked_by_weight_with_any_filter() {
    let (_cluster, fleet) = alone(FleetRules::default(), None);
    list(&fleet, 300);
    set(&fleet, 300, |entry| entry.weight = Some(8));
    let pool = fleet.pool("web");
    let few = |name: &str, _: &Backend| ["web-1", "web-150", "web-300"].contains(&name);
    assert_near(
        &shares(|| pool.pick_where(few).unwrap()),
        &[(1, 10), (150, 10), (300, 80)],
    );
    for number in (2..300).filter(|number| *number != 150) {
        fleet.backends().remove(format!("web-{number}")).unwrap();
    }
    assert_near(
        &shares(|| pool.pick().unwrap()),
        &[(1, 10), (150, 10), (300, 80)],
    );
    set(&fleet, 1, |entry| entry.weight = Some(u32::MAX));
    set(&fleet, 150, |entry| entry.weight = Some(u32::MAX));
    assert_near(&shares(|| pool.pick().unwrap()), &[(1, 50), (150, 50)]);
}

#[test]
fn the_second_draw_wins_with_less_load_for_its_weight_unless_its_last_request_erred() {
    let (_cluster, fleet) = alone(FleetRules::default(), None);
    list(&fleet, 2);
    set(&fleet, 2, |entry| entry.weight = Some(3));
    let pool = fleet.pool("web");
    let held = [
        hold(&pool, "web-1"),
        hold(&pool, "web-2"),
        hold(&pool, "web-2"),
    ];
    assert_near(&shares(|| pool.pick().unwrap()), &[(2, 100)]);
    held[1].erred();
    assert_near(&shares(|| pool.pick().unwrap()), &[(1, 25), (2, 75)]);
    held[1].succeeded();
    assert_near(&shares(|| pool.pick().unwrap()), &[(2, 100)]);
}

#[test]
fn a_pick_allocates_nothing() {
    let (_cluster, fleet) = alone(FleetRules::default(), None);
    list(&fleet, 200);
    let (pool, empty) = (fleet.pool("web"), fleet.pool("api"));
    let _held: Vec<_> = (0..400).map(|_| pool.pick().unwrap()).collect();
    let counted = allocation_counter::measure(|| {
        pool.pick().unwrap().succeeded();
        hold(&pool, "web-7").erred();
        assert!(empty.pick().is_err());
    });
    assert_eq!(counted.count_total, 0);
}

#[tokio::test(start_paused = true)]
async fn an_empty_pool_says_why() -> Result<(), Error> {
    let mut rules = FleetRules::default();
    rules.min_ready.pools.insert("web".into(), MinReady::NONE);
    let nodes = TestCluster::start(1).await?;
    let fleet = Fleet::attach_with(&nodes[0], rules)?;
    let pool = fleet.pool("web");
    assert!(
        pool.pick()
            .unwrap_err()
            .to_string()
            .starts_with("pool \"web\" has no backends")
    );
    list(&fleet, 6);
    fleet.drains().start("web-1", order())?;
    set(&fleet, 2, |entry| {
        entry.disabled = Some("wrong release".into());
    });
    set(&fleet, 3, |entry| entry.weight = Some(0));
    fleet
        .health()
        .report("web-4", Health::unhealthy("refused"))?;
    set(&fleet, 5, |entry| entry.address = None);
    let why = "1 drained, 2 disabled, 1 down, 1 without a usable address, 1 not accepted";
    assert!(
        pool.pick_where(|_, _| false)
            .unwrap_err()
            .to_string()
            .ends_with(why)
    );
    fleet.backends().remove("web-6")?;
    assert_eq!(
        pool.pick().unwrap_err().down,
        1,
        "its floor is switched off"
    );
    Ok(())
}

#[test]
fn a_removed_backend_gets_no_pick_and_is_forgotten_with_its_last_request() {
    let (_cluster, fleet) = alone(FleetRules::default(), None);
    list(&fleet, 3);
    let pool = fleet.pool("web");
    let download = hold(&pool, "web-1");
    fleet.backends().remove("web-1").unwrap();
    fleet.backends().remove("web-2").unwrap();
    assert_eq!(used(&pool), [3]);
    assert_eq!(Vec::from_iter(fleet.names()), ["web-1", "web-3"]);
    drop(download);
    assert_eq!(Vec::from_iter(fleet.names()), ["web-3"]);
    set(&fleet, 3, |entry| entry.pool = Some("api".into()));
    assert_eq!((used(&pool), used(&fleet.pool("api"))), (vec![], vec![3]));
}

#[tokio::test(start_paused = true)]
async fn only_an_unreachable_backend_opens_its_circuit() {
    let (nodes, fleets) = fleets(2).await;
    list(&fleets[0], 4);
    let pools = [fleets[0].pool("web"), fleets[1].pool("web")];
    (0..100).for_each(|_| hold(&pools[0], "web-1").erred());
    (0..4).for_each(|_| hold(&pools[0], "web-2").unreachable());
    nodes
        .until("the other spares it", |_| used(&pools[1]) == [1, 3, 4])
        .await;
    assert!(!used(&pools[0]).contains(&2));
    sleep(secs(11)).await;
    assert_eq!(used(&pools[1]), [1, 2, 3, 4]);
}

#[tokio::test(start_paused = true)]
async fn health_never_empties_a_pool() -> Result<(), Error> {
    let (nodes, fleets) = fleets(2).await;
    let names = list(&fleets[0], 4);
    let pools = [fleets[0].pool("web"), fleets[1].pool("web")];
    let fail = |name| {
        fleets[0]
            .health()
            .report(name, Health::unhealthy("no route"))
    };
    names[..2].iter().try_for_each(fail)?;
    nodes
        .until("half is left", |_| used(&pools[1]) == [3, 4])
        .await;
    fail(&names[2])?;
    nodes
        .until("the other follows its own results", |_| {
            used(&pools[1]) == [1, 2, 3, 4]
        })
        .await;
    assert_eq!(
        used(&pools[0]),
        [1, 2, 3, 4],
        "its own results leave too little"
    );
    let mut refused = Health::unhealthy("connection refused");
    refused.is_unreachable = true;
    names[..3]
        .iter()
        .try_for_each(|name| fleets[0].health().report(name, refused.clone()))?;
    assert_eq!(used(&pools[0]), [4]);
    fleets[0].health().report(&names[3], refused)?;
    fleets[0].drains().start("web-1", order())?;
    assert_eq!(used(&pools[0]), [2, 3, 4]);
    set(&fleets[0], 5, |entry| entry.address = None);
    assert_eq!(
        used(&pools[0]),
        [2, 3, 4],
        "the only healthy entry has no address"
    );
    Ok(())
}

#[test]
fn a_failing_backend_is_used_only_in_the_pool_that_needs_it() {
    let (_cluster, fleet) = alone(FleetRules::default(), None);
    list(&fleet, 3);
    set(&fleet, 1, |entry| entry.set_pools(["web", "admin"]));
    let (web, admin) = (fleet.pool("web"), fleet.pool("admin"));
    fleet
        .health()
        .report("web-1", Health::unhealthy("refused"))
        .unwrap();
    assert_eq!((used(&web), used(&admin)), (vec![2, 3], vec![1]));
}

#[test]
fn a_zone_is_preferred_while_half_of_its_weight_is_ready() {
    let (_cluster, fleet) = alone(FleetRules::default(), Some("fra"));
    let place = |number, zone: &str, weight, is_on: bool| {
        set(&fleet, number, |entry| {
            entry.zone = Some(zone.into());
            entry.weight = Some(weight);
            entry.disabled = (!is_on).then(String::new);
        });
    };
    let near = fleet.pool("web").prefer_zone();
    place(4, "lon", 1, true);
    assert_eq!(used(&near), [4]);
    place(1, "fra", 1, true);
    place(2, "fra", 1, true);
    place(3, "fra", 2, false);
    assert_eq!(
        (used(&near), used(&fleet.pool("web"))),
        (vec![1, 2], vec![1, 2, 4])
    );
    assert_eq!(hold(&near, "web-4").name(), "web-4");
    place(3, "fra", 3, false);
    assert_eq!(used(&near), [1, 2, 4]);
}

#[tokio::test(start_paused = true)]
async fn three_checks_that_hang_mark_a_backend_down_and_two_that_pass_mark_it_up()
-> Result<(), Error> {
    let (_nodes, fleets) = fleets(1).await;
    list(&fleets[0], 2);
    let pool = fleets[0].pool("web");
    let hanging = Arc::new(Mutex::new(None));
    let seen = Arc::clone(&hanging);
    tokio::spawn(pool.check_every(secs(10), move |address: SocketAddr| {
        let hangs = *seen.lock().unwrap() == Some(address.port());
        async move {
            if hangs {
                std::future::pending().await
            } else {
                Ok::<_, String>(())
            }
        }
    }));
    sleep(secs(5)).await;
    *hanging.lock().unwrap() = Some(1);
    sleep(secs(30)).await; // two have failed
    assert_eq!(used(&pool), [1, 2]);
    *hanging.lock().unwrap() = None;
    sleep(secs(10)).await; // the third has failed, and the next has passed
    assert_eq!(used(&pool), [2]);
    assert!(fleets[0].view("web-1").why.contains("no answer within 10s"));
    sleep(secs(10)).await;
    assert_eq!(used(&pool), [1, 2]);
    fleets[0].backends().remove("web-1")?;
    sleep(secs(10)).await;
    assert_eq!(
        Vec::from_iter(fleets[0].names()),
        ["web-2"],
        "its report is withdrawn"
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_host_name_is_used_only_within_the_allowed_networks() -> Result<(), Error> {
    for (network, expected) in [("127.0.0.0/8", &[1][..]), ("10.0.0.0/8", &[])] {
        let mut rules = FleetRules::default();
        rules.backend_networks = vec![network.parse()?];
        let nodes = TestCluster::start(1).await?;
        let fleet = Fleet::attach_with(&nodes[0], rules)?;
        let pool = fleet.pool("web");
        set(&fleet, 1, |entry| {
            entry.address = Some("localhost:1".into());
        });
        pool.wait_ready(secs(60)).await?;
        assert_eq!(used(&pool), expected);
        assert_eq!(fleet.view("web-1").held.is_some(), expected.is_empty());
        assert_eq!(fleet.view("web-1").state, BackendState::Ready);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_pool_is_not_ready_while_its_seeds_are_silent_and_nothing_is_saved() -> Result<(), Error>
{
    let with_lost_seed = |_, mut config: Config| {
        config.seeds = vec!["10.0.0.9:7946".into()];
        config
    };
    let nodes = TestCluster::start_with(1, with_lost_seed).await?;
    let late = Fleet::attach(&nodes[0])?
        .pool("web")
        .wait_ready(secs(120))
        .await
        .unwrap_err();
    assert!(late.to_string().contains("seeds answer"), "{late}");
    Ok(())
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_drain_waits_for_a_pick_and_an_idle_pool_confirms_at_once() -> Result<(), Error> {
        let (nodes, fleets) = fleets(3).await;
        list(&fleets[0], 2);
        let pools = [fleets[1].pool("web"), fleets[2].pool("web")];
        let _status_page = fleets[2].changes();
        nodes
            .until("both have the list", |_| {
                pools.iter().all(|pool| used(pool) == [1, 2])
            })
            .await;
        let download = hold(&pools[0], "web-1");
        set(&fleets[0], 1, |entry| entry.weight = Some(2)); // the pick outlives its entry
        fleets[0].drains().start("web-1", order())?;
        sleep(secs(1)).await;
        assert_eq!(
            fleets[0].drains().status("web-1").waiting_for,
            [nodes[1].node_id()].into()
        );
        assert!(
            pools.iter().all(|pool| used(pool) == [2]) && fleets[2].try_open("web-1").is_none()
        );
        sleep(secs(90)).await;
        assert_eq!(fleets[0].drains().status("web-1").open, 1);
        drop(download);
        fleets[0]
            .drains()
            .wait_drained("web-1", Duration::from_millis(500))
            .await?;
        fleets[0].drains().cancel("web-1")?;
        nodes
            .until("it is back", |_| used(&pools[0]) == [1, 2])
            .await;
        Ok(())
    }

    #[test]
    fn listing_a_backend_costs_about_the_same_in_a_pool_of_any_size() {
        let (_cluster, fleet) = alone(FleetRules::default(), None);
        let pool = fleet.pool("web");
        let bytes_for = |numbers: std::ops::Range<u16>| {
            let listing = || {
                for number in numbers {
                    set(&fleet, number, |_| {});
                    drop(pool.pick().unwrap());
                }
            };
            allocation_counter::measure(listing).bytes_total
        };
        let [first, _, last] = [1..513, 513..4_609, 4_609..5_121].map(bytes_for);
        assert!(last < first * 2, "{first} bytes, then {last}");
    }

    #[tokio::test(start_paused = true)]
    async fn no_request_begins_after_its_drain_has_completed() -> Result<(), Error> {
        let (_nodes, fleets) = fleets(1).await;
        let (fleet, pool) = (&fleets[0], fleets[0].pool("web"));
        list(fleet, 1);
        let (is_drained, is_over) = (AtomicBool::new(false), AtomicBool::new(false));
        let send = |open: &dyn Fn() -> Option<Box<dyn Send>>| {
            while !is_over.load(SeqCst) {
                let request = open();
                assert!(
                    request.is_none() || !is_drained.load(SeqCst),
                    "a request is open at a drained backend"
                );
            }
        };
        std::thread::scope(|scope| {
            let senders = [
                scope.spawn(|| send(&|| Some(Box::new(pool.pick().ok()?)))),
                scope.spawn(|| send(&|| Some(Box::new(fleet.try_open("web-1")?)))),
            ];
            let has_failed = || {
                senders
                    .iter()
                    .any(std::thread::ScopedJoinHandle::is_finished)
            };
            for _ in 0..300 {
                fleet.drains().start("web-1", order()).unwrap();
                let begun = std::time::Instant::now();
                while fleet.drains().status("web-1").state != DrainState::Drained && !has_failed() {
                    if begun.elapsed() > Duration::from_secs(60) {
                        is_over.store(true, SeqCst); // the scope waits for the senders
                        panic!("the drain does not complete");
                    }
                    std::thread::yield_now();
                }
                is_drained.store(true, SeqCst);
                (0..20).for_each(|_| _ = fleet.drains().status("web-1"));
                is_drained.store(false, SeqCst);
                fleet.drains().cancel("web-1").unwrap();
            }
            is_over.store(true, SeqCst);
        });
        Ok(())
    }
}
