//! A node behind an nftables NAT, with and without a forwarded port and `advertise-address`.

use std::time::Duration;

use crate::{
    netns::node::{Node, agree, assert_nobody_died, looks, until_seen},
    support::{
        agents::Desk,
        namespaces::{Host, Net, tell},
        skip::skip,
    },
};

const OUTSIDE: &str = "10.9.1";
/// Nobody outside has a way there.
const INSIDE: &str = "10.8.1";
const GATE: u8 = 200;

/// Hosts `n1`, `n3` and `n4` outside, `n2` behind the gate, and the gate.
fn hosts(net: &mut Net) -> (Vec<Host>, Host) {
    let router = net.router("outside");
    let gate = net.plug(&router, (OUTSIDE, GATE), "gate");
    gate.set(&[("ip_forward", 1)]);
    let inside = net.plug(&gate, (INSIDE, 2), "n2");
    let mut hosts = Vec::new();
    for number in [1, 3, 4] {
        hosts.push(net.plug(&router, (OUTSIDE, number), &format!("n{number}")));
    }
    hosts.insert(1, inside);
    (hosts, gate)
}

/// Translates what leaves, from those ports if any are named, and forwards what comes for the node.
fn translate(gate: &Host, ports: &str) {
    gate.nft(&format!(
        "table ip gate\ndelete table ip gate\ntable ip gate {{\n\
         chain out {{ type nat hook postrouting priority 100; oif eth0 ip protocol udp masquerade {ports}; }}\n\
         chain in {{ type nat hook prerouting priority -100; iif eth0 udp dport 7946 dnat to {INSIDE}.2:7946; }}\n}}"
    ));
}

/// Starts all four with one seed: the first outside, or the gate, behind which the second is then
/// dialled by all others.
async fn start(desk: &Desk, hosts: &[Host], seed: u8, inner: &str) -> Vec<Node> {
    let mut nodes = Vec::new();
    for (host, number) in hosts.iter().zip(1..) {
        let more = if number == 2 { inner } else { "" };
        let plan = desk.plan(
            &format!("n{number}"),
            &[&format!("{OUTSIDE}.{seed}:7946")],
            more,
        );
        nodes.push(plan.start(host).await);
    }
    until_seen(&mut nodes, "all see all", |seen| agree(seen, 4)).await;
    nodes
}

/// Flushes the NAT's table and checks that all nodes still reach the one behind it.
async fn forget(seed: u8, who: &str) {
    let Some(mut net) = Net::new(&["ip", "nft"]) else {
        return;
    };
    let (hosts, gate) = hosts(&mut net);
    translate(&gate, "");
    let advertised = format!("advertise-address = \"{OUTSIDE}.{GATE}:7946\"");
    let mut nodes = start(&Desk::new(), &hosts, seed, &advertised).await;
    nodes[1].write("from", "inside").await;
    nodes[3].write("to", "inside").await;
    until_seen(&mut nodes, "all have both", |seen| {
        seen.iter().all(|look| look.records.len() == 2)
    })
    .await;

    // Other ports from now on; and all that was remembered is forgotten, as it is when the link
    // goes down.
    translate(&gate, "to :40000-50000 random");
    gate.ip(&format!(
        "link set eth0 down\nlink set eth0 up\nroute add default via {OUTSIDE}.254"
    ));
    nodes[1].write("after", "it").await;
    let again = until_seen(&mut nodes, "it is heard", |seen| {
        seen.iter().all(|look| look.records.len() == 3)
    })
    .await;
    watch_for_deaths(&mut nodes).await;
    tell(&format!(
        "a translation forgets a node that {who}: heard by all after {again:.1?}, nobody died"
    ));
}

#[tokio::test]
async fn a_dialling_node_survives_a_nat_flush() {
    forget(1, "had dialled the others").await;
}

/// A silent node would be declared dead within this time.
async fn watch_for_deaths(nodes: &mut [Node]) {
    tokio::time::sleep(Duration::from_secs(8)).await;
    until_seen(nodes, "all see all", |seen| agree(seen, 4)).await;
    assert_nobody_died(&looks(nodes).await);
}

async fn end(nodes: Vec<Node>) {
    for node in nodes {
        node.kill().await;
    }
}

#[tokio::test]
async fn a_node_with_an_unusable_address_learns_the_observed_one() {
    let Some(mut net) = Net::new(&["ip", "nft"]) else {
        return;
    };
    let (hosts, gate) = hosts(&mut net);
    translate(&gate, "");
    for wrong in ["", "advertise-address = \"127.0.0.1\""] {
        let mut nodes = start(&Desk::new(), &hosts, 1, wrong).await;
        nodes[3].write("to", "inside").await;
        until_seen(&mut nodes, "all have it", |seen| {
            seen.iter().all(|look| look.records.len() == 1)
        })
        .await;
        let seen = nodes[1].figure("/membership/seen_at").await.to_string();
        assert!(
            seen.contains(&format!("{OUTSIDE}.{GATE}:")),
            "{wrong}: {seen}"
        );
        let explained = nodes[1].explain("n1").await;
        assert!(
            explained.contains(&format!("sees this node at {OUTSIDE}.{GATE}:")),
            "{wrong}: {explained}"
        );
        assert!(
            nodes[0].figure("/membership/seen_at").await.is_null(),
            "it tells where it is"
        );
        assert_nobody_died(&looks(&mut nodes).await);
        end(nodes).await;
    }
    tell(
        "behind a translation and without advertise-address, or with a loopback, a node is told where it is seen",
    );
}

#[tokio::test]
async fn an_idle_connection_keeps_its_nat_entry() {
    let Some(mut net) = Net::new(&["ip", "nft"]) else {
        return;
    };
    let (hosts, gate) = hosts(&mut net);
    translate(&gate, "");
    let desk = Desk::new();
    // Nobody probes, gossips or compares for as long as this lasts.
    let silent =
        "ping-interval-ms = 600000\ngossip-interval-ms = 600000\npush-pull-interval-ms = 600000";
    let mut nodes = Vec::new();
    for (number, host) in [(1, &hosts[0]), (2, &hosts[1])] {
        let plan = desk.plan(
            &format!("n{number}"),
            &[&format!("{OUTSIDE}.1:7946")],
            silent,
        );
        nodes.push(plan.start(host).await);
    }
    let flow = || {
        let read = gate
            .command("cat")
            .arg("/proc/net/nf_conntrack")
            .output()
            .unwrap();
        let flows = String::from_utf8_lossy(&read.stdout).into_owned();
        read.status.success().then(|| {
            flows
                .lines()
                .filter(|line| line.contains("dport=7946"))
                .collect::<String>()
        })
    };
    if flow().is_none() {
        return skip(
            "the kernel does not show what it remembers of flows (/proc/net/nf_conntrack)",
        );
    }
    until_seen(&mut nodes, "the flow is kept for longer", |_| {
        flow().unwrap().contains("[ASSURED]")
    })
    .await;
    tell(&format!(
        "a translation remembers a silent connection: {}",
        flow().unwrap()
    ));
}

#[tokio::test]
async fn a_dialled_node_survives_a_nat_flush() {
    forget(GATE, "was dialled by the others").await;
}
