//! Certificates are renewed under traffic, while their issuers die in turn.

use crate::support::{
    agents::{Agent, Desk},
    balancers::{
        Program,
        http::{Backend, Load},
    },
    wait::until,
};

/// A renewal begins with a third of the lifetime left. One whose issuer is killed under it ends
/// after the 5 s that a handshake or a request may take, and must still succeed at the other issuer
/// before the warning of expiry.
const LIFETIME: &str = "lifetime = '30s'";

/// How often an issuer has begun to serve, which it does only after its agent is ready.
fn times_served(desk: &Desk, issuer: &Agent) -> usize {
    desk.log(&issuer.name).matches("the issuer serves").count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn thirty_renewals_at_issuers_that_are_killed_in_turn_cost_no_request_and_no_member() {
    let backends = [Backend::start("web-1").await, Backend::start("web-2").await];
    let desk = Desk::new();
    let Some(mut haproxy) = Program::haproxy(&desk, "haproxy-1", &backends) else {
        return;
    };
    desk.line("ca init edge", 0);
    let first = desk.issuer("fra", &[], LIFETIME).await;
    let mut issuers = [desk.issuer("lon", &[&first], LIFETIME).await, first];
    haproxy.start().await;
    desk.line("token lb-0 --out token", 0);
    desk.line("enrol --token-file token --out lb-0", 0);
    desk.append(
        "lb-0/agent.toml",
        &haproxy
            .table
            .replace("'haproxy-1.", "'../haproxy-1.")
            .replace("'haproxy-1-", "'../haproxy-1-"),
    );
    let mut nodes = vec![desk.start_in("lb-0", &[], "127.0.0.1:0").await];
    for number in 1..6 {
        nodes.push(desk.enrolled(&format!("lb-{number}")).await);
    }
    until("the agent steers HAProxy", || {
        desk.run(&nodes[5], &["backends", "show", "web-1"], "").code == Some(0)
    })
    .await;
    let load = Load::start(haproxy.name, haproxy.front);

    let renewals = |node: &Agent| desk.counter(node, "identity", "renewals");
    for round in 0..5 {
        let issuer = &mut issuers[round % 2];
        let before: Vec<_> = nodes.iter().map(renewals).collect();
        issuer.kill();
        // The order is refused if the agent of HAProxy is stalled for longer than a query may take.
        let order = [if round % 2 == 0 { "drain" } else { "undrain" }, "web-1"];
        until("the order is given", || {
            desk.run(&nodes[round + 1], &order, "").code == Some(0)
        })
        .await;
        for (node, before) in nodes.iter().zip(before) {
            until("each node renews", || renewals(node) > before).await;
        }
        let before = times_served(&desk, issuer);
        *issuer = desk.start_in(&issuer.name, &[], &issuer.address).await;
        until("it serves before the other is killed", || {
            times_served(&desk, issuer) > before
        })
        .await;
    }
    desk.ok(&nodes[1], &["drain", "web-1", "--wait", "60"]);

    let total: u64 = nodes.iter().map(renewals).sum();
    println!("renewal: {total} renewals, {} requests", load.answered());
    assert_eq!(load.faults(), [""; 0]);
    assert!(load.answered() > 100);
    for node in &nodes {
        let events = desk.json(node, &["events"])["events"].take();
        let is_of_a_node = |event: &&serde_json::Value| {
            event["node_id"]
                .as_str()
                .is_some_and(|id| id.starts_with("lb-"))
        };
        let events: Vec<_> = events
            .as_array()
            .unwrap()
            .iter()
            .filter(is_of_a_node)
            .collect();
        assert!(
            events.iter().any(|event| event["kind"] == "node-join"),
            "{events:?}"
        );
        // A suspicion proves nothing here. Probes follow the round trips, so a process that is
        // stalled for 0.2 s is rightly suspected. `tests/api/reload.rs` shows within one process
        // that a renewal causes none.
        let bad = events.iter().find(|event| {
            ["node-dead", "identity-expiring"].contains(&event["kind"].as_str().unwrap())
        });
        assert_eq!(bad, None, "{}", desk.log(&node.name));
    }
}
