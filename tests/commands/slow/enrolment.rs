//! Hosts join with a token and renew by themselves, with real agents and commands.

use std::{
    collections::BTreeSet,
    fs,
    process::{Command, Stdio},
    time::{Duration, Instant, SystemTime},
};

use phalanx::{Cluster, Config};

use crate::support::{
    agents::{Agent, Desk},
    ports::reserved_udp_port,
    process::outcome,
    skip::require_openssl,
    wait::until,
};

async fn office(settings: &str) -> (Desk, Agent) {
    let desk = Desk::new();
    desk.line("ca init edge", 0);
    let issuer = desk.issuer("fra", &[], settings).await;
    (desk, issuer)
}

fn assert_openssl_accepts(desk: &Desk, dir: &str) {
    for purpose in ["sslclient", "sslserver"] {
        let line = format!(
            "verify -purpose {purpose} -CAfile ca/ca.pem -untrusted {dir}/cert.pem {dir}/cert.pem"
        );
        let ran = outcome(
            &Command::new("openssl")
                .args(line.split(' '))
                .current_dir(desk.dir.path())
                .output()
                .unwrap(),
        );
        assert_eq!(ran.code, Some(0), "{}{}", ran.out, ran.err);
    }
}

#[tokio::test]
async fn one_command_takes_a_new_host_into_the_cluster_and_its_token_works_once() {
    let (desk, issuer) = office("").await;
    desk.ok(&issuer, &["set", "routes", "web", "up"]);
    until("the issuer serves", || {
        desk.log("fra").contains("the issuer serves")
    })
    .await;
    let token = outcome(
        &desk
            .command(&["token", "lb-4", "--zone", "fra"])
            .output()
            .unwrap(),
    )
    .out;
    fs::write(desk.path("token"), &token).unwrap();

    let begun = Instant::now();
    let mut node = desk
        .start_in("lb-4", &["--token-file", "token"], "127.0.0.1:0")
        .await;
    until("it is synced", || {
        desk.run(&node, &["get", "routes", "web"], "").code == Some(0)
    })
    .await;
    println!(
        "enrolment: from one command until synced, {:.2?}",
        begun.elapsed()
    );
    assert_eq!(desk.json(&node, &["info"])["info"]["zone"], "fra");
    assert!(
        desk.line("doctor --config lb-4/agent.toml", 0)
            .contains("lb-4 of cluster edge")
    );
    assert!(
        desk.line("inspect token", 0)
            .contains("a token, whose key is not shown")
    );
    desk.ok(&node, &["reload"]);
    if require_openssl() {
        assert_openssl_accepts(&desk, "lb-4");
    }

    assert!(
        desk.line("enrol --token-file token --out new/thief", 3)
            .contains("it was used already")
    );
    assert!(!desk.path("new").exists());
    desk.line("enrol --token-file token --out lb-4", 0);
    node.kill();
    fs::remove_file(desk.path("token")).unwrap();
    let node = desk
        .start_in("lb-4", &["--token-file", "token"], "127.0.0.1:0")
        .await;
    until("it is back without its token", || {
        desk.status(&node, &["issuer-fra"]) == ["alive"]
    })
    .await;
    assert!(!(desk.log("fra") + &desk.log("lb-4")).contains(&token[40..80]));
}

#[tokio::test]
async fn a_bad_token_gets_its_cause_and_leaves_no_directory() {
    let (desk, issuer) = office("").await;
    let address = desk
        .line("issuer list", 0)
        .split_whitespace()
        .last()
        .unwrap()
        .to_owned();
    for line in [
        "token old --for 1s --out expired",
        "token lb-5 --out revoked",
        "token revoke lb-5",
        "token lb-6 --out good",
    ] {
        desk.line(line, 0);
    }
    desk.publish_at(&issuer);
    for (cluster, name) in [("core", "foreign"), ("edge", "namesake")] {
        desk.line(&format!("ca init {cluster} --dir {name}-ca"), 0);
        desk.line(
            &format!("issuer create fra --address {address} --out {name}-issuer --dir {name}-ca"),
            0,
        );
        desk.line(&format!("token lb-7 --out {name} --dir {name}-ca"), 0);
    }
    let good = fs::read_to_string(desk.path("good")).unwrap();
    let wrapped = format!("{}\n{}", &good[..80], &good[80..]);
    for (name, text) in [
        ("cut", &good[..500]),
        ("quoted", &format!("'{}'", good.trim())),
        ("wrapped", &wrapped),
    ] {
        fs::write(desk.path(name), text).unwrap();
    }
    let end = phalanx::certs::Token::read_file(desk.path("expired"))
        .unwrap()
        .info()
        .not_after;
    until("the token expires", || SystemTime::now() > end).await;
    for (file, cause) in [
        ("cut", "cut short"),
        ("quoted", "in quotes"),
        ("wrapped", "wrapped over lines"),
        ("expired", "it expired at"),
        ("revoked", "it was revoked"),
        ("foreign", "another cluster, \"edge\""),
        ("namesake", "with another root"),
    ] {
        for line in [
            format!("enrol --token-file {file} --out host"),
            format!("agent --token-file {file} --config host/agent.toml"),
        ] {
            let said = desk.line(&line, 3);
            assert!(
                said.contains(cause) && !desk.path("host").exists(),
                "{line}: {said}"
            );
        }
    }
    assert!(
        desk.line(&format!("enrol --token-file {} --out host", good.trim()), 2)
            .contains("an argument is a token")
    );
    let by_variable = desk
        .command(&["enrol", "--out", "host"])
        .env("PHALANX_TOKEN", good)
        .output()
        .unwrap();
    assert!(
        by_variable.status.success(),
        "{}",
        outcome(&by_variable).err
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_enrols_and_renews_by_the_same_setting() {
    let (desk, issuer) = office("lifetime = '6s'").await;
    desk.line("token --group edge --out token", 0);
    let settings = "[cluster]\nenabled = true\nbind-address = '127.0.0.1'\nbind-port = 0\nstate-dir = 'state'\n";
    fs::write(
        desk.path("lb.toml"),
        format!("{settings}tls.token-file = 'token'"),
    )
    .unwrap();
    assert!(
        desk.line("doctor --config lb.toml", 0)
            .contains("enrols with its token")
    );
    let node = Cluster::new(Config::load(desk.path("lb.toml")).unwrap()).unwrap();
    assert!(
        !desk.path("state").exists(),
        "nothing is written before the start"
    );
    node.start().await.unwrap();
    let first = desk.identity("state/tls");
    assert_eq!(first.node_id(), Some(node.node_id()));
    until("it renews its file", || {
        desk.identity("state/tls").not_after() > first.not_after()
    })
    .await;
    assert_eq!(desk.status(&issuer, &[node.node_id().as_str()]), ["alive"]);
    node.stop().await.unwrap();

    fs::write(desk.path("lb.toml"), settings).unwrap();
    assert_eq!(
        Cluster::new(Config::load(desk.path("lb.toml")).unwrap())
            .unwrap()
            .node_id(),
        node.node_id()
    );
}

#[tokio::test]
async fn a_clone_of_an_enrolled_host_enrols_anew_or_is_named() {
    let (desk, issuer) = office("").await;
    desk.line("token --group edge --out token", 0);
    desk.joiner("image", "token");
    let image = desk.start_in("image", &[], "127.0.0.1:0").await;
    let id_of = |agent: &Agent| desk.json(agent, &["info"])["info"]["node_id"].to_string();
    let image_id = id_of(&image);
    until("the issuer's node knows it", || {
        desk.summary(&issuer).contains("2 nodes alive")
    })
    .await;

    for name in ["clone", "tokenless"] {
        let mut copy = desk.command_of("cp", &["-a", "image", name]);
        assert!(copy.status().unwrap().success());
    }

    std::os::unix::fs::symlink("image", desk.path("twin")).unwrap();
    let key = desk.read("image/state/tls/key.pem");
    let mut twin = desk.spawn_in("twin", &[], "127.0.0.1:0");
    assert_ne!(twin.ended().await, Some(0));
    assert_eq!(desk.read("image/state/tls/key.pem"), key);

    let clone = desk.start_in("clone", &[], "127.0.0.1:0").await;
    assert_ne!(id_of(&clone), image_id);
    assert_eq!(id_of(&image), image_id);

    fs::remove_file(desk.path("token")).unwrap();
    let mut tokenless = desk.spawn_in("tokenless", &[], "127.0.0.1:0");
    assert_ne!(tokenless.ended().await, Some(0));
    assert!(desk.summary(&issuer).contains("whose clone was refused"));
}

#[tokio::test]
async fn fifty_hosts_enrol_at_once_from_one_group_token() {
    let (desk, _issuer) = office("").await;
    desk.line("token --group edge --uses 50 --out token", 0);
    let hosts: Vec<_> = (0..50).map(|number| format!("host-{number}")).collect();
    let enrol = |host: &String| {
        let mut command = desk.command(&["enrol", "--token-file", "token", "--out", host]);
        command
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap()
    };
    for child in hosts.iter().map(enrol).collect::<Vec<_>>() {
        let ran = outcome(&child.wait_with_output().unwrap());
        assert_eq!(ran.code, Some(0), "{}", ran.err);
    }
    let ids: BTreeSet<_> = hosts
        .iter()
        .map(|host| desk.identity(host).node_id().unwrap())
        .collect();
    assert_eq!(ids.len(), 50);
    assert!(
        desk.line("enrol --token-file token --out one-more", 3)
            .contains("used up")
    );
    if require_openssl() {
        hosts
            .iter()
            .step_by(10)
            .for_each(|host| assert_openssl_accepts(&desk, host));
    }
}

#[tokio::test]
async fn a_revoked_id_stays_out_through_renewals_and_restarts_until_it_has_a_new_token() {
    let (desk, mut issuer) = office("lifetime = '8s'").await;
    let (mut peer, mut bad) = (desk.enrolled("lb-1").await, desk.enrolled("lb-2").await);
    let is_in = |agent: &Agent| desk.status(agent, &["lb-2"]) == ["alive"];
    until("all see it", || is_in(&peer) && is_in(&issuer)).await;
    desk.line("node revoke lb-2", 0);
    desk.publish_at(&issuer);
    until("it is shut out", || !is_in(&peer) && !is_in(&issuer)).await;
    until("its renewal is refused", || {
        desk.log("lb-2")
            .contains("it was revoked, and the node cannot enrol")
    })
    .await;

    // The peer has the list only from gossip, and now nobody can send it again.
    issuer.kill();
    peer.kill();
    bad.kill();
    issuer = desk.start_in("fra", &[], &issuer.address).await;
    peer = desk.start_in("lb-1", &[], &peer.address).await;
    until("its certificate expires", || {
        SystemTime::now() > desk.identity("lb-2").not_after()
    })
    .await;
    let ran = outcome(&desk.agent_in("lb-2", &[], "127.0.0.1:0").output().unwrap());
    assert!(
        ran.code == Some(3) && ran.err.contains("it was revoked"),
        "{}",
        ran.err
    );

    desk.line("token lb-2 --out again", 0);
    desk.line("enrol --token-file again --out lb-2", 0);
    let _readmitted = desk.start_in("lb-2", &[], "127.0.0.1:0").await;
    until("a new token readmits it", || is_in(&peer) && is_in(&issuer)).await;
}

#[tokio::test]
async fn a_peer_that_restarts_alone_still_refuses_a_revoked_id() {
    let (desk, mut issuer) = office("").await;
    let (mut peer, bad) = (desk.enrolled("lb-1").await, desk.enrolled("lb-2").await);
    desk.line("node revoke lb-2", 0);
    desk.publish_at(&issuer);
    until("the peer saves the list", || {
        desk.path("lb-1/state/lb-1.lists").exists()
    })
    .await;
    issuer.kill();
    peer.kill();
    peer = desk.start_in("lb-1", &[], &peer.address).await;
    assert_eq!(desk.run(&bad, &["join", &peer.address], "").code, Some(1));
    assert_ne!(desk.status(&peer, &["lb-2"]), ["alive"]);
}

#[tokio::test]
async fn a_node_that_was_off_past_its_expiry_returns_through_an_issuer_that_is_younger_than_its_token()
 {
    let (desk, mut first) = office("lifetime = '6s'").await;
    let mut node = desk.enrolled("lb-1").await;
    let second = desk.issuer("lon", &[&first], "").await;
    let issuers = || {
        fs::read_to_string(desk.path("lb-1/cert.contacts"))
            .unwrap()
            .matches("\nissuer ")
            .count()
    };
    until("the node saves the new address", || issuers() == 2).await;
    node.kill();
    first.kill();
    until("its certificate expires", || {
        SystemTime::now() > desk.identity("lb-1").not_after()
    })
    .await;
    let _node = desk.start_in("lb-1", &[], "127.0.0.1:0").await;
    assert!(desk.identity("lb-1").not_after() > SystemTime::now() + Duration::from_hours(29 * 24));
    until("it is back", || {
        desk.status(&second, &["lb-1"]) == ["alive"]
    })
    .await;
}

#[tokio::test]
async fn a_member_that_requires_lists_admits_enrolled_nodes() {
    let (desk, issuer) = office("").await;
    desk.line("node issue strict --out strict", 0);
    desk.line("crl publish --out crl.pem", 0);
    let settings = format!(
        "bind-port = 0\nseeds = ['{}']\ntls.crl = 'crl.pem'\ntls.crl-required = true",
        issuer.address
    );
    desk.configure("strict", &settings, "");
    let (strict, node) = (
        desk.start_configured("strict").await,
        desk.enrolled("lb-1").await,
    );
    desk.ok(&node, &["join", &strict.address]);
    assert!(
        !desk.log("strict").contains("unknown issuer"),
        "{}",
        desk.log("strict")
    );
}

#[tokio::test]
async fn without_an_issuer_the_command_names_its_address_and_leaves_nothing() {
    let (desk, address) = (Desk::new(), reserved_udp_port().to_string());
    for line in [
        "ca init edge",
        &format!("issuer create fra --address {address} --out fra"),
        "token lb-1 --out token",
    ] {
        desk.line(line, 0);
    }
    let said = desk.line("enrol --token-file token --out host", 3);
    assert!(
        said.contains(&format!("{address} cannot be reached")) && !desk.path("host").exists(),
        "{said}"
    );
}
