//! Orders, addresses and freezing at the floor, with real balancers under traffic. No request may
//! fail.

use std::{sync::atomic::Ordering::SeqCst, time::Instant};

use crate::support::{
    agents::Desk,
    balancers::{
        http::Load,
        site::{FRA, LON, OPERATOR, Site, all_balancers},
    },
    wait::until,
};

/// HAProxy's section `api` has only web-1, which a floor would never let go.
const SETTINGS: &str =
    "min-ready = '50%'\nbackend-networks = ['127.0.0.1']\n[pool.api]\nmin-ready = 0\n";

async fn site(balancers: &[&'static str]) -> Option<Site> {
    let site = Site::start_with(balancers, SETTINGS).await?;
    site.serves().await;
    // From before the balancers had their backends.
    site.load.iter().for_each(|load| drop(load.faults()));
    Some(site)
}

#[track_caller]
fn none_failed(site: &Site) {
    assert_eq!(
        site.load.iter().flat_map(Load::faults).collect::<Vec<_>>(),
        [""; 0]
    );
}

fn summary(site: &Site, agent: usize) -> String {
    site.desk.json(&site.agents[agent], &["top"])["summary"]["text"].to_string()
}

#[tokio::test]
async fn without_a_floor_no_command_empties_a_pool_of_two() {
    let desk = Desk::new();
    desk.configure("lb-1", "bind-port = 0", "");
    let agent = desk.start_configured("lb-1").await;
    for (name, address, pool) in [
        ("api-1", "127.0.0.1:1", "api"),
        ("api-2", "127.0.0.1:2", "api"),
        ("web-1", "127.0.0.1:3", "web"),
    ] {
        desk.ok(&agent, &["backends", "add", name, address, "--pool", pool]);
    }
    desk.ok(&agent, &["drain", "api-1"]);

    for order in [
        &["drain", "api-2"][..],
        &["disable", "api-2"],
        &["weight", "api-2", "0"],
        &["backends", "remove", "api-2"],
    ] {
        let refusal = desk.fails(&agent, order, 1);
        assert!(refusal.contains("pool api would have 0 of 2"), "{refusal}");
        assert!(refusal.contains("--below-floor"), "{refusal}");
    }

    // A backend that returns while the order waits lets it pass.
    std::thread::scope(|scope| {
        let mut talk = agent.connect();
        talk.say(b"{\"command\":\"drain\",\"backend\":\"api-2\"}\n");
        scope.spawn(move || assert_eq!(talk.line()["ok"], true));

        // The agent has the order already, and a new process needs far longer than its first check.
        desk.ok(&agent, &["undrain", "api-1"]);
    });

    desk.ok(&agent, &["disable", "api-1", "--below-floor"]);
    let summary = &desk.json(&agent, &["top"])["summary"];
    assert_eq!(summary["level"], "bad");
    assert!(
        summary["text"].to_string().contains("in pool api"),
        "{summary}"
    );

    // The only backend of a pool must be drained some day, too.
    let drained = desk.ok(&agent, &["drain", "web-1"]);
    assert!(
        drained.contains("pool web has no ready backend left"),
        "{drained}"
    );
}

#[tokio::test]
async fn without_a_floor_a_pool_can_be_renamed() {
    let desk = Desk::new();
    let agent = desk.start("lb-1", &[]).await;

    for pool in ["old", "new"] {
        let entry = |number| {
            format!(
                "[[backend]]\nname = 'web-{number}'\naddress = '127.0.0.1:{number}'\npools = ['{pool}']\n"
            )
        };
        let file = desk.path("list.toml");
        std::fs::write(&file, entry(1) + &entry(2)).unwrap();
        desk.ok(&agent, &["apply", file.to_str().unwrap()]);
    }

    assert!(!desk.ok(&agent, &["export"]).contains("old"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_order_address_or_failing_check_takes_a_pool_below_its_floor() {
    let Some(site) = site(&all_balancers()).await else {
        return;
    };
    let (operator, [one, two, three]) = (&site.agents[OPERATOR], &site.backends);
    let drained = site.drain(one);
    for order in [
        &["drain", "web-2"][..],
        &["disable", "web-2"],
        &["weight", "web-2", "0"],
        &["backends", "remove", "web-2"],
    ] {
        let refusal = site.desk.fails(operator, order, 1);
        assert!(
            refusal.contains("pool web would have 1 of 3 backends ready, and its floor is 2"),
            "{refusal}"
        );
    }

    // Records that are written directly pass no check of a command.
    site.order(&["--json", "set", "drain", "web-2", r#"{"proxy_name":"web"}"#]);
    site.order(&["backends", "add", "web-2", "127.0.0.2:1"]);
    let mut holders = vec!["lb-1", "lb-2"];
    if site.has("pingora") {
        holders.push("pingora");
    }
    let is_named = |refusal: String| {
        let Some((places, _)) = refusal.rsplit_once(", the order is held") else {
            return false;
        };
        let Some((awaited, named)) = places.split_once("; at ") else {
            return false;
        };
        let named = if named == "each of them" {
            awaited
        } else {
            named
        };
        holders.iter().all(|node| named.contains(node))
    };
    until("every holder is named", || {
        is_named(
            site.desk
                .fails(operator, &["drain", "web-2", "--wait", "1"], 1),
        )
    })
    .await;
    assert!(summary(&site, FRA).contains("1 backend with an order held by the floor"));
    site.all_use(two).await;
    site.all_use(three).await;

    // The held backend stays well: once it failed, its drain would need no room.
    three.is_healthy.store(false, SeqCst);
    until("the verdicts are doubted", || {
        summary(&site, LON).contains("failing, but kept by the floor")
    })
    .await;
    three.is_healthy.store(true, SeqCst);
    site.all_use(two).await;
    site.all_use(three).await;
    site.load.iter().for_each(|load| drop(load.faults())); // HAProxy alone fails these too
    site.is_unused(one, drained, "although the floor was reached")
        .await;

    // The held order is obeyed once there is room.
    site.undrain(one).await;
    site.drain(two);
    assert!(summary(&site, FRA).contains("1 backend with a refused address"));
    site.order(&["backends", "remove", "web-3", "--below-floor"]);
    site.none_uses(three).await;
    none_failed(&site);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_agent_ignores_the_fleet_across_a_restart() {
    let Some(mut site) = site(&["haproxy-2", "nginx"]).await else {
        return;
    };
    let drained = site.drain(&site.backends[0]);
    site.network.cut(Some("lon"));
    assert!(
        site.desk
            .ok(&site.agents[LON], &["freeze"])
            .contains("lb-2 is frozen")
    );
    site.network.cut(None);
    site.order(&["undrain", "web-1"]);
    site.order(&["drain", "web-2"]);
    site.restart_agent(LON).await;
    site.synced().await;
    let refusal = || {
        site.desk.fails(
            &site.agents[OPERATOR],
            &["drain", "web-2", "--wait", "1"],
            1,
        )
    };
    until("the drain names it", || {
        refusal().contains("at lb-2, the balancer is frozen")
    })
    .await;
    assert!(summary(&site, LON).contains("his node is frozen"));
    site.all_use(&site.backends[1]).await;
    site.is_unused(&site.backends[0], drained, "while frozen")
        .await;

    site.desk.ok(&site.agents[LON], &["thaw"]);
    site.drain(&site.backends[1]);
    site.all_use(&site.backends[0]).await;
    site.is_unused(&site.backends[1], Instant::now(), "after the thaw")
        .await;
    none_failed(&site);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_envoy_in_panic_sends_nothing_to_a_drained_backend() {
    let Some(site) = site(&["envoy"]).await else {
        return;
    };
    let drained = site.drain(&site.backends[0]);
    site.backends
        .iter()
        .for_each(|backend| backend.is_healthy.store(false, SeqCst));
    site.shows("web-2 at lb-1/envoy: Envoy's own checks fail")
        .await;
    site.shows("web-3 at lb-1/envoy: Envoy's own checks fail")
        .await;
    site.is_unused(&site.backends[0], drained, "in a panic")
        .await;
    none_failed(&site);
}
