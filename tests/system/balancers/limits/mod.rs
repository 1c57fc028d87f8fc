//! Two real balancers of each kind keep one limit, with the manual's recipes.

mod comparison;
mod envoy;
mod haproxy;
mod layer;
mod manual;
mod sites;
mod tonic_layer;

use self::manual::Kind;
use crate::support::balancers::{
    pair::Pair,
    request::{Reply, Request, allowed},
};

async fn keep_one_limit(kind: Kind) {
    let Some(mut pair) = Pair::documented(kind).await else {
        return;
    };
    let fronts = pair.fronts();
    pair.set(&["per-client", "edge/remote_address=*", "20/d"])
        .await;
    pair.set(&["blocked", "edge/remote_address=127.0.0.9", "0/s"])
        .await;
    let (client, blocked) = (Request::get("/").client(2), Request::get("/").client(9));

    assert_eq!(
        allowed(&client, &fronts, 20).await,
        20,
        "one client at both balancers"
    );
    assert_eq!(
        allowed(&Request::get("/").client(3), &fronts[..1], 20).await,
        20,
        "another, at only one"
    );
    let retry_after: u32 = client
        .send(fronts[0])
        .await
        .header("retry-after")
        .unwrap()
        .parse()
        .unwrap();
    assert!((1..=86_400).contains(&retry_after), "{retry_after}");

    // A client that obeyed the header would stay away long after the rule has ended.
    let closed = blocked.send(fronts[0]).await;
    assert_eq!((closed.status, closed.header("retry-after")), (429, None));

    let headers = |reply: Reply| {
        ["limit", "remaining", "reset"].map(|name| {
            reply
                .header(&format!("x-ratelimit-{name}"))?
                .split(',')
                .next()?
                .parse::<u32>()
                .ok()
        })
    };
    let denied = headers(client.send(fronts[0]).await);
    assert!(
        matches!(denied, [Some(20), Some(0), Some(1..=4_320)]),
        "{denied:?}"
    );
    if kind != Kind::Traefik {
        let first = headers(Request::get("/").client(6).send(fronts[0]).await);
        assert!(
            matches!(first, [Some(20), Some(1..20), Some(1..)]),
            "{first:?}"
        );
    }

    for forged in [
        Request::get("/")
            .header("X-Forwarded-For", "192.0.2.1")
            .header("X-Real-Ip", "192.0.2.1"),
        Request::get("/")
            .header("X-Forwarded-For", "192.0.2.1,")
            .header("X-Forwarded-For", "nobody"),
        Request::get("/cost=0?cost=0&status=200"),
        Request::post("/", "a body"),
    ] {
        assert_eq!(
            forged.clone().client(2).send(fronts[0]).await.status,
            429,
            "{forged:?}"
        );
    }
    // A check that fails must not count as an agent that is down.
    let long = "x".repeat(500_000);
    for odd in [
        Request::get("/").header("Connection", "X-Forwarded-For"),
        Request::get("/").header("Cookie", &long),
        Request::get(&format!("/?{long}")),
    ] {
        assert_ne!(odd.client(2).send(fronts[0]).await.status, 200);
    }
    let reply = Request::post("/", "a body").client(4).send(fronts[0]).await;
    assert_eq!(
        (reply.status, reply.body.as_str()),
        (200, pair.backend.name)
    );

    pair.agents[1].kill();
    assert_eq!(blocked.send(fronts[1]).await.status, 200);
    assert_eq!(
        client.send(fronts[0]).await.status,
        429,
        "the other balancer still limits"
    );
    assert_eq!(
        Request::get("/").client(5).send(fronts[0]).await.status,
        200,
        "and serves"
    );
    pair.restart_agent(1).await;
    blocked.until(fronts[1], 429).await;

    pair.order(&["limits", "remove", "per-client"]);
    for front in fronts {
        client.until(front, 200).await;
    }
}

#[tokio::test]
async fn two_nginx_keep_one_limit() {
    keep_one_limit(Kind::Nginx).await;
}

#[tokio::test]
async fn two_traefiks_keep_one_limit() {
    keep_one_limit(Kind::Traefik).await;
}

#[tokio::test]
async fn two_caddies_keep_one_limit() {
    keep_one_limit(Kind::Caddy).await;
}

#[tokio::test]
async fn two_envoys_keep_one_limit() {
    keep_one_limit(Kind::Envoy).await;
}

#[tokio::test]
async fn nginx_charges_once_despite_an_internal_redirect() {
    let redirect =
        "location /page { include snippets/limit.conf; try_files /missing /; } location / {";
    let Some(pair) = Pair::edited(Kind::Nginx, |text| text.replace("location / {", redirect)).await
    else {
        return;
    };
    pair.set(&["per-client", "edge/remote_address=*", "12/d"])
        .await;
    let page = Request::get("/page");
    assert_eq!(
        page.send(pair.fronts()[0])
            .await
            .header("x-ratelimit-limit"),
        Some("12")
    );
    assert_eq!(allowed(&page, &pair.fronts(), 11).await, 11);
}

#[tokio::test]
async fn only_a_trusted_proxy_names_the_client() {
    let caddy = "admin off\nservers {\ntrusted_proxies static 127.0.0.7\ntrusted_proxies_strict\n}";
    for (kind, from, to) in [
        (Kind::Nginx, "$remote_addr", "$proxy_add_x_forwarded_for"),
        (
            Kind::Traefik,
            "trustForwardHeader: false",
            "trustForwardHeader: true",
        ),
        (Kind::Caddy, "admin off", caddy),
        (
            Kind::Envoy,
            "use_remote_address: true",
            "use_remote_address: true\n          xff_num_trusted_hops: 1",
        ),
    ] {
        let Some(pair) = Pair::edited(kind, |text| text.replace(from, to)).await else {
            continue;
        };
        pair.set(&["blocked", "edge/remote_address=2001:db8::/64", "0/s"])
            .await;
        // Envoy trusts any peer by the number of hops.
        let direct = if kind == Kind::Envoy { 429 } else { 200 };
        for (peer, list, status) in [
            (7, "192.0.2.1, 2001:db8::5", 429),
            (7, "2001:db8::5, 192.0.2.1", 200),
            (2, "2001:db8::5", direct),
        ] {
            let request = Request::get("/")
                .client(peer)
                .header("X-Forwarded-For", list);
            assert_eq!(
                request.send(pair.fronts()[0]).await.status,
                status,
                "{kind:?} {peer} {list}"
            );
        }
    }
}
