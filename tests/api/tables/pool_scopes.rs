//! Tests how a `Pool` obeys the orders on a backend in one pool, and on an address.

use phalanx::lb::pool::{Picked, Pool};
use phalanx::lb::{
    Backend, Fleet, FleetRules, MinReady,
    drain::{Drain, DrainState},
};
use phalanx::testing::TestCluster;
use tokio::time::sleep;

use super::pool::{assert_near, set, shares, used};
use super::{attached, entry, fleets, order, secs};

/// Lists three backends, each in the pools `web` and `api`.
fn list_in_two_pools(fleet: &Fleet) {
    for number in 1..=3 {
        set(fleet, number, |entry| {
            entry.other_pools = vec!["api".into()];
        });
    }
}

fn request_to(pool: &Pool, name: &str) -> Picked {
    let mut picks = (0..1_000).map(|key| pool.pick_by(key.to_string()).unwrap());
    picks.find(|picked| picked.name() == name).unwrap()
}

fn is_drained(fleet: &Fleet, target: &str) -> bool {
    fleet.drains().status(target).state == DrainState::Drained
}

#[tokio::test(start_paused = true)]
async fn a_drain_in_one_pool_waits_for_that_pools_requests_alone() {
    let (_cluster, fleets) = fleets(2).await;
    let [operator, balancer] = [&fleets[0], &fleets[1]];
    let [web, api] = ["web", "api"].map(|name| balancer.pool(name));
    list_in_two_pools(operator);
    sleep(secs(5)).await;

    let _web_request = request_to(&web, "web-1");
    let api_request = request_to(&api, "web-1");

    // A new weight gives the backend a new slot, and the request stays on the old one.
    set(operator, 1, |entry| {
        entry.other_pools = vec!["api".into()];
        entry.weight = Some(2);
    });
    sleep(secs(2)).await;
    operator.drains().start("api/web-1", order()).unwrap();
    api_request.draining().await;
    sleep(secs(60)).await;

    drop(request_to(&web, "web-1"));
    assert!((0..100).all(|key| api.pick_by(key.to_string()).unwrap().name() != "web-1"));
    assert!(!is_drained(operator, "api/web-1"));

    drop(api_request);
    sleep(secs(2)).await;
    assert!(is_drained(operator, "api/web-1"));

    operator.drains().cancel("api/web-1").unwrap();
    sleep(secs(2)).await;
    drop(request_to(&api, "web-1"));
}

#[tokio::test(start_paused = true)]
async fn a_drain_of_an_address_applies_in_every_pool_and_in_one_that_is_made_later() {
    let (_cluster, fleets) = fleets(2).await;
    let [operator, balancer] = [&fleets[0], &fleets[1]];
    let web = balancer.pool("web");
    list_in_two_pools(operator);
    sleep(secs(5)).await;

    let address = entry(2).address.unwrap();
    operator.drains().start(&address, order()).unwrap();
    sleep(secs(5)).await;

    assert!(is_drained(operator, &address));
    assert_eq!(used(&web), [1, 3]);
    assert_eq!(used(&balancer.pool("api")), [1, 3]);
}

#[tokio::test(start_paused = true)]
async fn the_floor_holds_an_order_on_a_scope_and_counts_those_that_it_has_applied() {
    for last_target in ["api/web-3", "web-3"] {
        let mut rules = FleetRules::default();
        rules.min_ready.orders = MinReady::count(1);
        let cluster = TestCluster::start(2).await.unwrap();
        let fleets = attached(&cluster, |node| Fleet::attach_with(node, rules.clone()));
        let [operator, balancer] = [&fleets[0], &fleets[1]];
        let api = balancer.pool("api");
        list_in_two_pools(operator);
        sleep(secs(5)).await;

        for target in ["api/web-1", "api/web-2", last_target] {
            operator.drains().start(target, order()).unwrap();
            sleep(secs(5)).await;
        }
        assert!(used(&api).contains(&3), "{last_target}");
        assert!(!is_drained(operator, last_target), "{last_target}");

        operator.drains().cancel("api/web-1").unwrap();
        operator.drains().cancel("api/web-2").unwrap();
        sleep(secs(5)).await;
        assert_eq!(used(&api), [1, 2], "{last_target}");
        assert!(is_drained(operator, last_target), "{last_target}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_weight_and_a_disabled_entry_for_one_pool_leave_the_other_alone() {
    let (_cluster, fleets) = fleets(1).await;
    let fleet = &fleets[0];
    let [web, api] = ["web", "api"].map(|name| fleet.pool(name));
    list_in_two_pools(fleet);

    let mut heavy = Backend::default();
    heavy.weight = Some(3);
    fleet.backends().set("api/web-1", heavy).unwrap();
    let mut disabled = Backend::default();
    disabled.disabled = Some("a new disk".into());
    fleet.backends().set("api/web-2", disabled).unwrap();

    assert_near(&shares(|| api.pick().unwrap()), &[(1, 75), (3, 25)]);
    assert_near(
        &shares(|| web.pick().unwrap()),
        &[(1, 33), (2, 33), (3, 33)],
    );
}

#[tokio::test(start_paused = true)]
async fn a_drain_of_a_scope_is_unknown_beside_a_program_that_chooses_by_name() {
    for scope in ["web/web-1".to_owned(), entry(1).address.unwrap()] {
        let (_cluster, fleets) = fleets(2).await;
        let [operator, program] = [&fleets[0], &fleets[1]];
        list_in_two_pools(operator);
        sleep(secs(5)).await;
        drop(program.try_open("web-1").unwrap());

        let drains = operator.drains();
        for target in [&scope, "web/web-2"] {
            drains.start(target, order()).unwrap();
        }

        let error = drains.wait_drained(&scope, secs(120)).await.unwrap_err();
        assert!(error.to_string().contains("only as web-1"), "{error}");
        assert!(is_drained(operator, "web/web-2"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_drain_replaces_only_the_orders_of_its_author() {
    let (_cluster, fleets) = fleets(2).await;
    let start = |index: usize, who, why| {
        let drain = Drain::new("web", who, why);
        fleets[index].drains().start("web-1", drain).unwrap()
    };

    let first = start(0, "alice", "new disk");
    start(0, "deploy", "first try");
    sleep(secs(5)).await;
    start(1, "deploy", "second try");
    sleep(secs(5)).await;

    let orders = fleets[0].drains().status("web-1").orders;
    let reasons: Vec<_> = orders.iter().map(|order| &order.drain.why).collect();
    assert_eq!(reasons, ["new disk", "second try"]);
    assert_eq!(orders[0].given_at, first.given_at);
}
