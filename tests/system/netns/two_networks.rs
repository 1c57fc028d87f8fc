//! Hosts with a network for their management, which has the default route and where nobody reaches
//! another, and one for the cluster; and hosts without a default route, as containers in an
//! internal network are.

use std::fs;

use crate::{
    netns::node::{Look, Node, agree, until_seen},
    support::{
        agents::Desk,
        namespaces::{Host, Net, tell},
    },
};

/// The cluster's network.
const LAN: &str = "10.9.1";

/// Gives a host a network of its own, to which its default route leads.
fn add_management(host: &Host, number: u8) {
    host.ip(&format!(
        "link add eth1 type veth peer name far\naddress add 172.31.{number}.1/24 dev eth1\nlink set eth1 up\n\
         link set far up\nroute replace default via 172.31.{number}.254"
    ));
}

fn remove_default_route(host: &Host) {
    host.ip("route delete default");
}

/// Whether all see all, each at its address in the cluster's network.
fn are_there(seen: &[Look], numbers: &[u8]) -> bool {
    let is_there = |look: &Look, number| {
        look.at.get(&format!("n{number}")) == Some(&format!("{LAN}.{number}:7946"))
    };
    agree(seen, numbers.len())
        && seen
            .iter()
            .all(|look| numbers.iter().all(|number| is_there(look, *number)))
}

#[tokio::test]
async fn nodes_advertise_a_reachable_address_with_any_kind_of_seed() {
    let Some(mut net) = Net::new(&["ip"]) else {
        return;
    };
    let (router, desk, files) = (net.router("lan"), Desk::new(), tempfile::tempdir().unwrap());
    let [names, list] = ["hosts", "seeds"].map(|name| files.path().join(name));
    fs::write(&names, format!("127.0.0.1 localhost\n{LAN}.1 lb-1.test\n")).unwrap();
    fs::write(&list, format!("{LAN}.1:7946\n")).unwrap();
    let by_name = ["lb-1.test:7946"];
    let by_file = format!("seeds-file = {list:?}");
    let mut nodes = Vec::new();
    for (number, has_management, seeds, more) in [
        (1, true, &[][..], ""), // learns where it is from who connects
        (2, true, &by_name, ""),
        (3, true, &[], &by_file),
        (4, false, &by_name, ""),
        (5, true, &by_name, ""),
    ] {
        let host = net
            .plug(&router, (LAN, number), &format!("n{number}"))
            .with_names(&names);
        if has_management {
            add_management(&host, number);
        } else {
            remove_default_route(&host);
        }
        let plan = desk.plan(&format!("n{number}"), seeds, more);
        if number == 5 {
            // Its address in the cluster's network comes after its start.
            host.ip(&format!("address delete {LAN}.5/24 dev eth0"));
            nodes.push(plan.start(&host).await);
            host.ip(&format!("address add {LAN}.5/24 dev eth0"));
        } else {
            nodes.push(plan.start(&host).await);
        }
    }
    until_seen(&mut nodes, "all are where they are reached", |seen| {
        are_there(seen, &[1, 2, 3, 4, 5])
    })
    .await;

    // They do not hang on the first alone.
    nodes.remove(0).kill().await;
    nodes[3].write("after", "it").await;
    until_seen(&mut nodes, "they reach one another", |seen| {
        seen.iter().all(|look| look.records.len() == 1)
    })
    .await;
}

/// Three hosts with a management network, and one without a default route.
fn four_hosts(net: &mut Net, router: &Host) -> [Host; 4] {
    [1, 2, 3, 4].map(|number| {
        let host = net.plug(router, (LAN, number), &format!("n{number}"));
        if number < 4 {
            add_management(&host, number);
        } else {
            remove_default_route(&host);
        }
        host
    })
}

/// Checks that four nodes advertise their addresses in the cluster's network, and replicate without
/// their seed.
async fn assert_four_reach_one_another(mut nodes: Vec<Node>) {
    until_seen(&mut nodes, "all are where they are reached", |seen| {
        are_there(seen, &[1, 2, 3, 4])
    })
    .await;
    nodes.remove(0).kill().await;
    nodes[0].write("after", "it").await;
    until_seen(&mut nodes, "they reach one another", |seen| {
        seen.iter().all(|look| look.records.len() == 1)
    })
    .await;
}

#[tokio::test]
async fn nodes_advertise_the_network_of_their_srv_seeds_and_not_that_of_the_name_server() {
    let Some(mut net) = Net::new(&["ip"]) else {
        return;
    };
    let (router, desk) = (net.router("lan"), Desk::new());
    let (mut nodes, mut name_servers) = (Vec::new(), Vec::new());
    for (number, host) in (1..).zip(four_hosts(&mut net, &router)) {
        name_servers.push(crate::netns::name_server::start(&host, "10.9.1.1:7946").await);
        let server = if number < 4 {
            format!("172.31.{number}.1")
        } else {
            "127.0.0.1".into()
        };
        let seed = format!("dns+srv://{server}:53/_phalanx._udp.test");
        nodes.push(
            desk.plan(&format!("n{number}"), &[&seed], "")
                .start(&host)
                .await,
        );
    }
    assert_four_reach_one_another(nodes).await;
}

#[tokio::test]
async fn nodes_advertise_a_reachable_address_with_seeds_from_the_programs_own_source() {
    let Some(mut net) = Net::new(&["ip"]) else {
        return;
    };
    let (router, desk) = (net.router("lan"), Desk::new());
    let (mut nodes, seeds) = (Vec::new(), ["10.9.1.1:7946"]);
    for (number, host) in (1..).zip(four_hosts(&mut net, &router)) {
        let plan = desk.plan(&format!("n{number}"), &[], "");
        // The third node's source is empty until after its start.
        plan.register(if number == 3 { &[] } else { &seeds });
        nodes.push(plan.start(&host).await);
        plan.register(&seeds);
    }
    assert_four_reach_one_another(nodes).await;
}

#[tokio::test]
async fn the_first_node_without_a_default_route_learns_its_address_from_who_connects() {
    let Some(mut net) = Net::new(&["ip"]) else {
        return;
    };
    let (router, desk) = (net.router("lan"), Desk::new());
    let mut nodes = Vec::new();
    for (number, seeds) in [(1, &[][..]), (2, &["10.9.1.1:7946"])] {
        let host = net.plug(&router, (LAN, number), &format!("n{number}"));
        remove_default_route(&host);
        nodes.push(
            desk.plan(&format!("n{number}"), seeds, "")
                .start(&host)
                .await,
        );
    }
    until_seen(&mut nodes, "both are where they are reached", |seen| {
        are_there(seen, &[1, 2])
    })
    .await;
}

#[tokio::test]
async fn unreachable_nodes_warn_with_the_advertised_and_observed_address() {
    let Some(mut net) = Net::new(&["ip"]) else {
        return;
    };
    let (router, desk) = (net.router("lan"), Desk::new());
    let mut nodes = Vec::new();
    for number in 1..=3 {
        let host = net.plug(&router, (LAN, number), &format!("n{number}"));
        add_management(&host, number);
        let wrong = format!("advertise-address = \"172.31.{number}.1\"");
        nodes.push(
            desk.plan(&format!("n{number}"), &["10.9.1.1:7946"], &wrong)
                .start(&host)
                .await,
        );
    }
    let took = until_seen(&mut nodes, "both say so", |seen| {
        let says = |number: usize, other| {
            let told = [
                format!("address=172.31.{other}.1:7946"),
                format!("told=172.31.{number}.1:7946"),
            ];
            seen[number - 1].warned(&[&told[0], &told[1], &format!("seen={LAN}.{number}:")])
        };
        says(2, 3) && says(3, 2)
    });
    tell(&format!(
        "two nodes that tell addresses of no use say so after {:.1?}",
        took.await
    ));
}

#[tokio::test]
async fn a_way_that_takes_no_packet_of_quic_is_named_as_such() {
    let Some(mut net) = Net::new(&["ip"]) else {
        return;
    };
    let (router, desk) = (net.router("between"), Desk::new());
    let host = net.plug(&router, (LAN, 1), "n1");
    let behind = net.plug(&router, ("10.9.2", 2), "n2");
    let mut nodes = Vec::new();
    // Once the interface, once the network behind the router.
    host.ip("link set eth0 mtu 1200");
    let plan = desk.plan("n1", &["10.9.2.2:7946"], "");
    let diagnosis = plan.diagnose(&host).await;
    assert!(
        diagnosis.contains("10.9.2.2:7946") && diagnosis.contains("MTU"),
        "{diagnosis}"
    );
    nodes.push(plan.start(&host).await);
    until_seen(&mut nodes, "it is named", |seen| {
        seen[0].warned(&["seed", "10.9.2.2:7946", "MTU"])
    })
    .await;
    host.ip("link set eth0 mtu 1500");
    router.ip("link set lan2 mtu 1200");
    behind.ip("link set eth0 mtu 1200");
    nodes.remove(0).kill().await;
    nodes.push(plan.start(&host).await);
    until_seen(&mut nodes, "it is named", |seen| {
        seen[0].warned(&["seed", "10.9.2.2:7946", "MTU"])
    })
    .await;
}

#[tokio::test]
async fn a_seed_of_a_family_that_the_node_has_not_is_named_as_such() {
    let Some(mut net) = Net::new(&["ip"]) else {
        return;
    };
    let (router, desk) = (net.router("lan"), Desk::new());
    let (v4, v6) = (net.plug(&router, (LAN, 1), "n1"), net.host("n2"));
    v6.ip("link add eth0 type veth peer name far\naddress add fd00::2/64 dev eth0 nodad\nlink set eth0 up");
    let mut nodes = vec![
        desk.plan("n1", &["[fd00::2]:7946"], "").start(&v4).await,
        desk.plan("n2", &["10.9.1.1:7946"], "bind-address = \"::\"")
            .start(&v6)
            .await,
    ];
    until_seen(&mut nodes, "both are named", |seen| {
        seen[0].warned(&["[fd00::2]:7946", "speaks IPv4 alone"])
            && seen[1].warned(&["10.9.1.1:7946", "no IPv4 route"])
    })
    .await;
}

#[tokio::test]
async fn hosts_that_have_only_ipv6_join_with_default_settings() {
    let Some(mut net) = Net::new(&["ip"]) else {
        return;
    };
    let (router, desk) = (net.router("lan"), Desk::new());
    let hosts = [1, 2].map(|number| net.plug(&router, (LAN, number), &format!("n{number}")));
    for (host, number) in hosts.iter().zip(1..) {
        host.ip(&format!(
            "address flush dev eth0 scope global\naddress add fd00::{number}/64 dev eth0 nodad\nroute add ::/0 dev eth0"
        ));
    }

    // The second has the address of its pod, as in contrib/kubernetes.yaml.
    let first = desk.plan("n1", &[], "");
    let second = desk.plan("n2", &["[fd00::1]:7946"], "advertise-address = 'fd00::2'");
    let mut nodes = vec![first.start(&hosts[0]).await, second.start(&hosts[1]).await];

    until_seen(&mut nodes, "they meet", |seen| agree(seen, 2)).await;
    assert_eq!(nodes[1].look().await.at["n1"], "[fd00::1]:7946");
}
