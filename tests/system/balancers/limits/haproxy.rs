//! Two HAProxy processes keep the limits of `contrib/haproxy/limits.cfg`.

use tokio::net::TcpStream;

use super::manual::HAPROXY;
use crate::support::balancers::{pair::Pair, request::Request};

#[tokio::test]
async fn two_haproxies_keep_one_rate_limit() {
    let sections = HAPROXY
        .replace("(1s)", "(1h)")
        .replace("10s", "1h")
        .replace("ge 100", "ge 7");
    let Some(mut peers) = Pair::of_peers(&sections).await else {
        return;
    };
    peers.request("/", [3, 3]).await;
    peers
        .both_show("phalanx/rates_others", "http_req_rate", 3)
        .await;
    for (client, status) in [(1, 200), (1, 429), (2, 200)] {
        assert_eq!(
            Request::get("/")
                .client(client)
                .send(peers.programs[0].front)
                .await
                .status,
            status
        );
    }

    peers.programs[1].restart().await;
    peers.hands_back(1, "phalanx/rates", 3).await;
    for front in peers.fronts() {
        Request::get("/").until(front, 429).await;
    }
}

#[tokio::test]
async fn haproxy_counts_an_ipv6_client_by_its_network() {
    let sections = HAPROXY
        .replace("(1s)", "(1h)")
        .replace("10s", "1h")
        .replace("ge 100", "ge 2")
        .replace(":8080", ":8080\n    http-request set-src hdr(x-client)");
    let Some(peers) = Pair::of_peers(&sections).await else {
        return;
    };

    for (client, status) in [
        ("2001:db8::1", 200),
        ("2001:db8::2", 200),
        ("2001:db8::3", 429),
        ("2001:db8:0:1::1", 200),
        // A listener for both families sees IPv4 clients in this form.
        ("::ffff:192.0.2.1", 200),
        ("::ffff:192.0.2.2", 200),
        ("::ffff:192.0.2.3", 200),
    ] {
        let request = Request::get("/").header("X-Client", client);
        let reply = request.send(peers.programs[0].front).await;
        assert_eq!(reply.status, status, "{client}");
    }
}

#[tokio::test]
async fn two_haproxies_keep_one_maxconn() {
    let Some(peers) = Pair::of_peers(&HAPROXY.replace("gt 5000", "gt 6")).await else {
        return;
    };
    // After the connections that waited for the start.
    peers.both_show("phalanx/open_others", "gpt0", 0).await;
    let mut open = Vec::new();
    for program in peers.programs.iter().cycle().take(6) {
        open.push(TcpStream::connect(program.front).await.unwrap());
    }
    peers.both_show("phalanx/open_others", "gpt0", 3).await;
    assert_eq!(
        Request::get("/").send(peers.programs[0].front).await.status,
        0
    );
    open.pop(); // at the second HAProxy
    Request::get("/").until(peers.programs[0].front, 200).await;
}
