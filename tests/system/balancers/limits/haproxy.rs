//! Two HAProxy processes keep the limits of the configuration in `docs/limits.md`.

use tokio::net::TcpStream;

use super::manual::excerpt;
use crate::support::balancers::{pair::Pair, request::Request};

#[tokio::test]
async fn two_haproxies_keep_one_rate_limit() {
    let sections = excerpt("localpeer")
        .replace("(1s)", "(1h)")
        .replace("10s", "1h")
        .replace("ge 100", "ge 7");
    let Some(peers) = Pair::of_peers(&sections).await else {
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
}

#[tokio::test]
async fn two_haproxies_keep_one_maxconn() {
    let Some(peers) = Pair::of_peers(&excerpt("localpeer").replace("gt 5000", "gt 6")).await else {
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
