//! Tests when agents with no option set found a cluster, and when they say that they are ready.

use std::{net::UdpSocket, time::Duration};

use tokio::time::sleep;

use crate::support::{
    agents::{Agent, Desk},
    ports::reserved_udp_port,
    service_manager::ServiceManager,
    wait::until,
};

fn is_synced(desk: &Desk, agent: &Agent) -> bool {
    desk.json(agent, &["info"])["info"]["synced"] == true
}

/// Starts two agents whose seeds are the first of them, and `other_seed`.
async fn pair_beside(desk: &Desk, other_seed: &str, setting: &str) -> [Agent; 2] {
    let first = reserved_udp_port();
    let shared = format!("seeds = ['{first}', '{other_seed}']\n{setting}");
    desk.configure(
        "lb-1",
        &format!("bind-port = {}\n{shared}", first.port()),
        "",
    );
    desk.configure("lb-2", &format!("bind-port = 0\n{shared}"), "");

    let one = desk.start_configured("lb-1").await;
    let two = desk.start_configured("lb-2").await;
    [one, two]
}

#[tokio::test]
async fn without_require_most_seeds_a_founding_beside_a_closed_port_warns() {
    let desk = Desk::new();
    let closed = reserved_udp_port().to_string();
    let agents = pair_beside(&desk, &closed, "require-most-seeds = false").await;
    until("both are synced", || {
        agents.iter().all(|agent| is_synced(&desk, agent))
    })
    .await;

    let summaries = agents.each_ref().map(|agent| desk.summary(agent)).concat();
    assert!(summaries.contains("second cluster"), "{summaries}");
}

#[tokio::test]
async fn a_closed_port_is_no_answer() {
    let desk = Desk::new();
    let rejecting = reserved_udp_port().to_string();
    let agents = pair_beside(&desk, &rejecting, "").await;

    until("it says why it waits, or founds a cluster", || {
        let summary = desk.summary(&agents[0]);
        summary.contains("waits for most of its seeds") || is_synced(&desk, &agents[0])
    })
    .await;
    assert!(agents.iter().all(|agent| !is_synced(&desk, agent)));

    let drain = ["drain", "web-1", "--force", "--wait", "1"];
    let refusal = desk.fails(&agents[0], &drain, 1);
    assert!(refusal.contains(&rejecting), "{refusal}");
}

#[tokio::test]
async fn a_silent_seed_of_two_forbids_a_founding_and_delays_no_boot_for_long() {
    let desk = Desk::new();
    let manager = ServiceManager::bind(&desk);
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let began = std::time::Instant::now();
    let agents = pair_beside(&desk, &silent.local_addr().unwrap().to_string(), "").await;

    assert!(manager.next_notification().starts_with("READY=1"));
    assert!(began.elapsed() < Duration::from_secs(55));

    until("it says why", || {
        desk.summary(&agents[0])
            .contains("waits for most of its seeds")
    })
    .await;
    sleep(Duration::from_secs(8)).await;
    assert!(agents.iter().all(|agent| !is_synced(&desk, agent)));
}

#[tokio::test]
async fn nodes_with_only_their_issuers_seeds_found_no_cluster() {
    let desk = Desk::new();
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut far_site = desk.agent("fra", desk.logged("fra", &mut desk.command(&["--version"])));
    far_site.address = silent.local_addr().unwrap().to_string();
    desk.line("ca init edge", 0);
    let _issuer = desk.issuer("lon", &[&far_site], "").await;

    let mut nodes = Vec::new();
    for name in ["lb-1", "lb-2"] {
        desk.joiner(name, &format!("{name}.token"));
        nodes.push(desk.enrolled(name).await);
    }

    sleep(Duration::from_secs(15)).await; // thrice the time that a founding takes
    assert!(nodes.iter().all(|node| !is_synced(&desk, node)));
}

#[tokio::test]
async fn an_agent_without_a_balancer_is_ready_only_with_the_state() {
    let desk = Desk::new();
    let manager = ServiceManager::bind(&desk);
    let agent = desk.start("lb-1", &[]).await;

    let is_ready = manager.next_notification().starts_with("READY=1");
    let has_waited = is_synced(&desk, &agent) || desk.log("lb-1").contains("fleet's state yet");
    assert!(is_ready && has_waited);
}
