//! Nodes whose configured or detected address is a loopback, with peers on other hosts and on their
//! own.

use phalanx::EventKind;

use crate::{
    netns::node::{agree, until_seen},
    support::{
        agents::{Desk, PHALANX},
        namespaces::Net,
        wait::until,
    },
};

const LAN: &str = "10.9.1";
const NAMES: &str = "127.0.0.1 localhost\n127.0.1.1 own.test\n10.9.1.1 seed.test\n";

#[tokio::test]
async fn another_host_never_learns_a_loopback_whichever_side_dials() {
    let Some(mut net) = Net::new(&["ip"]) else {
        return;
    };
    let (router, desk) = (net.router("lan"), Desk::new());
    desk.write("hosts", NAMES);
    let hosts = [1, 2].map(|number| {
        net.plug(&router, (LAN, number), &format!("n{number}"))
            .with_names(&desk.path("hosts"))
    });
    for host in &hosts {
        host.ip("route delete default");
    }
    for setting in [
        "",
        "advertise-address = 'own.test'",
        "advertise-address = 'own.test'\nbind-address = 'OWN'",
        "advertise-address = '127.0.0.1:9'",
        "advertise-address = 'unknown.test'",
    ] {
        let desk = Desk::new();
        let mut nodes = vec![
            desk.plan("n1", &[], &setting.replace("OWN", "10.9.1.1"))
                .start(&hosts[0])
                .await,
            desk.plan(
                "n2",
                &["seed.test:7946"],
                &setting.replace("OWN", "10.9.1.2"),
            )
            .start(&hosts[1])
            .await,
        ];
        until_seen(&mut nodes, "they meet", |seen| agree(seen, 2)).await;
        for (mut node, other) in nodes.into_iter().zip([2, 1]) {
            let look = node.look().await;
            let name = format!("n{other}");
            assert_eq!(look.at[&name], format!("{LAN}.{other}:7946"), "{setting}");
            assert!(
                !look.told.contains(&(EventKind::NodeUpdate, name)),
                "it came with another address: {setting}"
            );
            assert_eq!(
                look.warned(&["cannot reach a loopback"]),
                !setting.is_empty(),
                "{setting}"
            );
            node.kill().await;
        }
    }
}

#[tokio::test]
async fn a_cluster_on_one_host_keeps_its_loopbacks_until_another_host_joins() {
    let Some(mut net) = Net::new(&["ip"]) else {
        return;
    };
    let (router, desk) = (net.router("lan"), Desk::new());
    let [one, other] = [1, 2].map(|number| net.plug(&router, (LAN, number), &format!("n{number}")));
    let mut nodes = vec![
        desk.plan("n1", &[], "advertise-address = '127.0.0.1'")
            .start(&one)
            .await,
        desk.plan(
            "n2",
            &["127.0.0.1:7946"],
            "advertise-address = '127.0.0.1'\nbind-port = 7947",
        )
        .start(&one)
        .await,
    ];
    until_seen(&mut nodes, "both have their loopbacks", |seen| {
        agree(seen, 2) && seen[0].at.values().eq(["127.0.0.1:7946", "127.0.0.1:7947"])
    })
    .await;
    nodes.push(desk.plan("n3", &["10.9.1.1:7946"], "").start(&other).await);
    until_seen(&mut nodes, "none has a loopback", |seen| {
        agree(seen, 3)
            && seen[2]
                .at
                .values()
                .eq(["10.9.1.1:7946", "10.9.1.1:7947", "10.9.1.2:7946"])
    })
    .await;
}

#[tokio::test]
async fn doctor_names_an_advertised_loopback_unless_the_cluster_is_for_one_host() {
    let Some(mut net) = Net::new(&["ip"]) else {
        return;
    };
    let (router, desk) = (net.router("lan"), Desk::new());
    desk.write("hosts", NAMES);
    let host = net
        .plug(&router, (LAN, 2), "n2")
        .with_names(&desk.path("hosts"));
    for (advertised, seeds, warnings) in [
        ("own.test", &[][..], 1),
        ("127.0.0.1", &["seed.test:7946"], 1),
        ("127.0.0.1", &["10.9.1.1:7946"], 1),
        ("localhost", &["localhost:7947"], 0),
        ("seed.test", &[], 0),
    ] {
        let desk = Desk::new();
        let diagnosis = desk
            .plan("n2", seeds, &format!("advertise-address = '{advertised}'"))
            .diagnose(&host)
            .await;
        assert_eq!(
            diagnosis.matches("advertise-address").count(),
            warnings,
            "{advertised}: {diagnosis}"
        );
    }
}

#[tokio::test]
async fn a_host_that_enrols_joins_an_issuer_that_had_only_a_loopback() {
    let Some(mut net) = Net::new(&["ip"]) else {
        return;
    };
    let (router, desk) = (net.router("lan"), Desk::new());
    for line in [
        "ca init edge",
        "issuer create fra --address 10.9.1.1:7947 --out fra",
        "token lb-2 --out token",
    ] {
        desk.line(line, 0);
    }
    let mut agents = Vec::new();
    for (number, name, more) in [(1, "fra", ""), (2, "lb-2", "--token-file token")] {
        let host = net.plug(&router, (LAN, number), name);
        host.ip("route delete default");
        let line = format!(
            "agent --config {name}/agent.toml --socket {name}.sock --ready-file {name}.ready {more}"
        );
        let mut command = host.command(PHALANX);
        command
            .args(line.split_whitespace())
            .current_dir(desk.dir.path());
        agents.push(
            desk.serving(name, || desk.agent(name, desk.logged(name, &mut command)))
                .await,
        );
    }
    until("the host has joined", || {
        desk.status(&agents[0], &["lb-2"]) == ["alive"]
    })
    .await;
}
