//! Tests that an agent's debug log alone explains its decisions.

use std::net::UdpSocket;

use crate::support::{agents::Desk, ports::reserved_udp_port, wait::Wait};

/// Waits for a debug line of `lb-1` that has all these parts.
async fn logged(desk: &Desk, parts: &[&str]) {
    let wait = Wait::begin();
    loop {
        let log = desk.log("lb-1");
        if log.lines().any(|line| line.contains("DEBUG") && parts.iter().all(|part| line.contains(part))) {
            return;
        }
        wait.pause(&format!("{parts:?} in\n{log}")).await;
    }
}

#[tokio::test]
async fn the_log_says_what_has_become_of_each_seed() {
    let desk = Desk::new();
    let member = desk.start("lb-2", &[]).await;
    let other_desk = Desk::new();
    let stranger = other_desk.start("lb-3", &[]).await;
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let silent = socket.local_addr().unwrap().to_string();
    let port = reserved_udp_port().port();
    let own = format!("127.0.0.1:{port}");
    let ipv6 = format!("[::1]:{port}");
    desk.write("seeds", [&*member.address, &stranger.address, &silent, &own, &ipv6, "no:port"].join("\n"));
    desk.configure("lb-1", &format!("bind-port = {port}\nseeds-file = 'seeds'"), "log = 'debug'");
    let _agent = desk.start_configured("lb-1").await;

    logged(&desk, &["a seed was resolved", "addresses=5"]).await;
    logged(&desk, &["skipping an unusable seed", "line 6"]).await;
    logged(&desk, &["skipping an address", &own, "own address"]).await;
    logged(&desk, &["skipping an address", &ipv6, "other IP version"]).await;
    logged(&desk, &["a seed has admitted this node", "peer=lb-2"]).await;
    logged(&desk, &["of a seed failed", &stranger.address, "certificate"]).await;
    logged(&desk, &["of a seed failed", &silent, "did not answer"]).await;
    std::fs::remove_file(desk.path("seeds")).unwrap();
    logged(&desk, &["a seed cannot be resolved"]).await;
}
