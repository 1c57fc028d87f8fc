//! Hosts that get another address: under a node that runs, and between its crash and its next
//! start.

use std::time::{Duration, Instant};

use crate::{
    netns::node::{Look, Node, Plan, agree, assert_nobody_died, looks, until_seen},
    support::{
        agents::Desk,
        namespaces::{Host, Net, tell},
    },
};

const LAN: &str = "10.9.1";

/// The first is dialled by all others, the last dials them.
async fn four(net: &mut Net, desk: &Desk) -> (Vec<Host>, Vec<Plan>, Vec<Node>) {
    let router = net.router("lan");
    let (mut hosts, mut plans, mut nodes) = (Vec::new(), Vec::new(), Vec::new());
    for number in 1..=4 {
        let host = net.plug(&router, (LAN, number), &format!("n{number}"));
        let plan = desk.plan(&format!("n{number}"), &["10.9.1.1:7946"], "");
        nodes.push(plan.start(&host).await);
        hosts.push(host);
        plans.push(plan);
    }
    until_seen(&mut nodes, "all see all", |seen| agree(seen, 4)).await;
    (hosts, plans, nodes)
}

/// Gives the host with that number another address, by a hundred higher.
fn move_away(host: &Host, number: u8) {
    host.ip(&format!(
        "address delete {LAN}.{number}/24 dev eth0\naddress add {LAN}.{}/24 dev eth0\nroute add default via {LAN}.254",
        100 + number
    ));
}

/// Whether all see the node with that number at its new address, and have so many records.
fn is_followed(seen: &[Look], number: u8, records: usize) -> bool {
    let moved = format!("{LAN}.{}:7946", 100 + number);
    let knows = |look: &Look| {
        look.at.get(&format!("n{number}")) == Some(&moved) && look.records.len() == records
    };
    agree(seen, 4) && seen.iter().all(knows)
}

/// Moves the host of the node with that number, one that `who`, and looks whether all follow.
async fn follow(number: u8, who: &str) {
    let Some(mut net) = Net::new(&["ip"]) else {
        return;
    };
    let desk = Desk::new();
    let (hosts, _, mut nodes) = four(&mut net, &desk).await;
    move_away(&hosts[usize::from(number) - 1], number);
    nodes[usize::from(number) - 1]
        .write("from", "elsewhere")
        .await;
    let has_it = |look: &Look| look.records.len() == 1;
    let heard = until_seen(&mut nodes, "it is heard", |seen| seen.iter().all(has_it)).await;
    let followed = until_seen(&mut nodes, "all know where it is", |seen| {
        is_followed(seen, number, 1)
    })
    .await;
    // A silent node would be declared dead within this time.
    tokio::time::sleep(Duration::from_secs(8)).await;
    assert!(agree(&looks(&mut nodes).await, 4));
    assert_nobody_died(&looks(&mut nodes).await);
    let followed = heard + followed;
    tell(&format!(
        "a host moves under a node that {who}: heard by all after {heard:.1?}, known there after {followed:.1?}, nobody died"
    ));
}

#[tokio::test]
async fn a_node_that_restarts_at_another_address_is_never_declared_dead() {
    let Some(mut net) = Net::new(&["ip"]) else {
        return;
    };
    let desk = Desk::new();
    let (hosts, plans, mut nodes) = four(&mut net, &desk).await;
    nodes.remove(1).kill().await;
    move_away(&hosts[1], 2);
    let begun = Instant::now();
    nodes.insert(1, plans[1].start(&hosts[1]).await);
    nodes[1].write("from", "elsewhere").await;
    until_seen(&mut nodes, "all know where it is", |seen| {
        is_followed(seen, 2, 1)
    })
    .await;
    assert_nobody_died(&looks(&mut nodes).await);
    tell(&format!(
        "a node is killed, and starts at another address: known there {:.1?} after its start, nobody died",
        begun.elapsed()
    ));
}

#[tokio::test]
async fn a_node_that_was_dialled_by_the_others_is_followed_when_its_host_gets_another_address() {
    follow(1, "was dialled by the others").await;
}

#[tokio::test]
async fn a_node_that_had_dialled_the_others_is_followed_when_its_host_gets_another_address() {
    follow(4, "had dialled the others").await;
}
