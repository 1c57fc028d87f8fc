//! Rate limits while a fleet is upgraded and downgraded.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::{Ipv4Addr, SocketAddr, TcpStream},
};

use serde_json::Value;

use super::{NODES, downgrade, programs, run, start_with};
use crate::support::{
    agents::{Agent, Desk},
    ports::reserved_port,
    wait::until,
};

/// Checks a request of the client with that number, and returns whether it is allowed.
fn is_allowed(port: SocketAddr, client: u32) -> bool {
    let client = Ipv4Addr::from_bits(0x0a00_0000 + client);
    let mut stream = TcpStream::connect(port).unwrap();
    let request =
        format!("GET /check/api HTTP/1.1\r\nHost: a\r\nX-Forwarded-For: {client}\r\n\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    BufReader::new(stream)
        .lines()
        .next()
        .unwrap()
        .unwrap()
        .contains("200")
}

#[tokio::test]
async fn a_strict_limit_holds_at_each_step_of_a_rolling_upgrade_and_back() {
    let Some([old, new]) = programs() else { return };
    let (desk, mut agents, ports) = (Desk::new(), Vec::new(), NODES.map(|_| reserved_port()));
    let settings = ports.map(|port| format!("limits-http = '{port}'"));
    for (name, settings) in NODES.iter().zip(&settings) {
        agents.push(start_with(&desk, &old, name, None, settings).await);
    }
    desk.ok(
        &agents[0],
        &["join", &agents[1].address, &agents[2].address],
    );
    run(
        &desk,
        &old,
        "limits set quota api/remote_address=* 30/d --strict",
        0,
    );
    until_keepers_settle(&desk, &agents).await;

    // While a keeper changes, it may grant its last tokens again (docs/limit-bounds.md). No request
    // is sent at such a time, so the limit is exact.
    let mut clients = 1..;
    for (step, program) in [&new, &new, &new, &old, &old, &old].into_iter().enumerate() {
        let at = step % NODES.len();
        let name = NODES[at];
        let old_client = clients.next().unwrap();
        let mut used = count_allowed(&ports, old_client, 10);

        if *program == old {
            let peer = agents[(at + 1) % NODES.len()].address.clone();
            downgrade(&desk, &mut agents[at], program, &peer, &settings[at]).await;
        } else {
            agents[at].signal("TERM");
            assert_eq!(agents[at].ended().await, Some(0));
            agents[at] = start_with(&desk, program, name, Some(&agents[at]), &settings[at]).await;
        }
        until_keepers_settle(&desk, &agents).await;

        until("an old client gets the rest of its quota", || {
            used += count_allowed(&ports, old_client, 60);
            assert!(used <= 30, "{used} passed across step {step}");
            used >= 28
        })
        .await;

        until("a new client gets nearly all of its quota", || {
            let passed = count_allowed(&ports, clients.next().unwrap(), 60);
            assert!(passed <= 30, "{passed} passed after step {step}");
            passed >= 28
        })
        .await;
    }
}

/// Sends requests of one client to the agents in turn, and returns how many pass.
fn count_allowed(ports: &[SocketAddr], client: u32, requests: usize) -> usize {
    let in_turn = ports.iter().cycle().take(requests);
    in_turn.filter(|port| is_allowed(**port, client)).count()
}

/// The records by which nodes announce that they serve limits.
fn seats(desk: &Desk, agent: &Agent) -> Vec<Value> {
    let records = desk.json(agent, &["get", "lb-limit-seat"])["records"].take();
    serde_json::from_value(records).unwrap()
}

/// Waits until each agent has the rule, and knows that every running process has its buckets.
async fn until_keepers_settle(desk: &Desk, agents: &[Agent]) {
    until("all have the rule, and agree on the keepers", || {
        agents.iter().all(|agent| {
            let has_rule = desk.json(agent, &["limits"])["rules"][0]["name"] == "quota";
            has_rule && knows_all_keepers(desk, agent)
        })
    })
    .await;
}

fn knows_all_keepers(desk: &Desk, agent: &Agent) -> bool {
    let members = desk.json(agent, &["members"])["members"].take();
    let seats = seats(desk, agent);
    let is_seated = |member: &&Value| seats.iter().any(|seat| is_ready_seat_of(seat, member));

    members.as_array().unwrap().iter().filter(is_seated).count() == NODES.len()
}

fn is_ready_seat_of(seat: &Value, member: &Value) -> bool {
    let is_current =
        seat["source_node"] == member["node_id"] && seat["value"]["epoch"] == member["epoch"];
    let candidacy = &seat["value"]["candidacy"];
    let is_seeded = candidacy["is_seeded"] == true && candidacy["nodes"] == NODES.len();

    member["status"] == "alive" && is_current && is_seeded
}

#[tokio::test]
async fn a_rule_for_a_network_and_a_dry_run_mean_the_same_to_both_versions() {
    let Some([old, new]) = programs() else { return };
    for (writer, reader) in [(&new, &old), (&old, &new)] {
        let desk = Desk::new();
        let port = reserved_port();
        let _writer = start_with(&desk, writer, "lb-1", None, "").await;
        let settings = format!("limits-http = '{port}'");
        let reader = start_with(&desk, reader, "lb-2", None, &settings).await;
        run(&desk, writer, &format!("join {}", reader.address), 0);

        for rule in [
            "closed api/remote_address=10.0.0.0/24 0/s",
            "trial api/remote_address=10.0.1.0/24 0/s --dry-run",
        ] {
            run(&desk, writer, &format!("limits set {rule}"), 0);
        }
        until("the reader has both rules", || {
            desk.json(&reader, &["limits"])["rules"][1]["name"] == "trial"
        })
        .await;

        assert!(!is_allowed(port, 7), "10.0.0.7");
        assert!(is_allowed(port, 256 + 7), "10.0.1.7");
    }
}
