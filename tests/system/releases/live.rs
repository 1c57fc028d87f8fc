//! This build next to the last release, whose program `RELEASED_PHALANX` names. `.ci/run mixed`
//! builds that from the repository's history, and `.ci/release arm64` names an emulated agent
//! instead.

mod jobs;
mod leases;
mod limits;
mod programs;
mod templates;

use std::{
    ffi::{OsStr, OsString},
    fs,
    io::{BufRead as _, BufReader},
    net::SocketAddr,
    process::{Command, Stdio},
};

use serde_json::{Value, json};

use crate::support::{
    agents::{Agent, Desk, PHALANX},
    nodes,
    ports::reserved_udp_port,
    process::outcome,
    skip::skip,
    wait::{LIMIT, until},
};

const NODES: [&str; 3] = ["lb-1", "lb-2", "lb-3"];

/// The released program and this one.
fn programs() -> Option<[OsString; 2]> {
    let Some(released) = std::env::var_os("RELEASED_PHALANX") else {
        skip(
            "RELEASED_PHALANX does not name a released program; `.ci/release releases` builds one",
        );
        return None;
    };
    Some([fs::canonicalize(released).unwrap().into(), PHALANX.into()])
}

fn command(desk: &Desk, program: &OsStr, line: &str) -> Command {
    let mut command = desk.command_of(program, &line.split(' ').collect::<Vec<_>>());
    command.env("PHALANX_SOCKET", "lb-1.sock");
    command
}

/// Runs a command, asserts its exit code, and returns all output.
#[track_caller]
fn run(desk: &Desk, program: &OsStr, line: &str, code: i32) -> String {
    let ran = outcome(&command(desk, program, line).output().unwrap());
    assert_eq!(
        ran.code,
        Some(code),
        "{} {line}\n{}{}",
        program.display(),
        ran.out,
        ran.err
    );
    ran.out + &ran.err
}

/// Starts an agent without seeds, at the address of its previous process if there was one.
async fn start(desk: &Desk, program: &OsStr, name: &str, previous: Option<&Agent>) -> Agent {
    start_with(desk, program, name, previous, "").await
}

/// Starts an agent with `settings` in its `[agent]` section.
async fn start_with(
    desk: &Desk,
    program: &OsStr,
    name: &str,
    previous: Option<&Agent>,
    settings: &str,
) -> Agent {
    let address = previous.map_or_else(reserved_udp_port, |agent| agent.address.parse().unwrap());
    let port = address.port();
    desk.configure(
        name,
        &format!("bind-port = {port}\nstate-dir = 'state'\npersist-state = true\nsign = 'all'"),
        settings,
    );
    start_configured(desk, program, name).await
}

async fn start_configured(desk: &Desk, program: &OsStr, name: &str) -> Agent {
    let mut command = command(desk, program, &format!("agent --config {name}.toml"));
    desk.serving(name, || desk.agent(name, desk.logged(name, &mut command)))
        .await
}

/// Replaces an agent that has understood all its peers and its state file.
async fn replace(desk: &Desk, agent: &mut Agent, program: &OsStr) {
    let stats = desk.json(agent, &["stats"]);
    for counter in [
        "malformed",
        "violations",
        "claims_refused",
        "claims_forged",
        "records_forged",
    ] {
        assert_eq!(
            stats["stats"]["gossip"][counter], 0,
            "{counter} of {}",
            agent.name
        );
    }
    agent.signal("TERM");
    assert_eq!(agent.ended().await, Some(0));
    *agent = start(desk, program, &agent.name, Some(agent)).await;
    let log = desk.log(&agent.name);
    assert!(
        !log.contains("the state file") && !log.contains(".damaged"),
        "{log}"
    );
}

/// Takes an agent back to the release by the steps of the manual. It gets its state from `peer`.
async fn downgrade(desk: &Desk, agent: &mut Agent, release: &OsStr, peer: &str, settings: &str) {
    agent.signal("TERM");
    assert_eq!(agent.ended().await, Some(0));

    let name = agent.name.clone();
    let state_file = desk.path(&format!("state/{name}.state"));
    fs::rename(&state_file, state_file.with_extension("kept")).unwrap();

    let port = agent.address.parse::<SocketAddr>().unwrap().port();
    let cluster =
        format!("bind-port = {port}\nseeds = ['{peer}']\nstate-dir = 'state'\nsign = 'all'");
    desk.configure(&name, &cluster, settings);
    *agent = start_configured(desk, release, &name).await;
    until_synced(desk, agent).await;
}

async fn until_synced(desk: &Desk, agent: &Agent) {
    until("it is synced", || {
        desk.json(agent, &["info"])["info"]["synced"] == true
    })
    .await;
}

/// Writes the record of a step, and deletes that of the step before.
fn write(agent: &Agent, step: usize) {
    let (mut talk, key) = (agent.connect(), |step| format!("{}/{step}", agent.name));
    let set = json!({ "command": "set", "state_type": "steps", "key": key(step), "value": step });
    let remove = json!({ "command": "remove", "state_type": "steps", "key": key(step - 1) });
    for request in [set, remove] {
        assert_eq!(talk.ask(&request)["ok"], true);
    }
}

fn steps(desk: &Desk, agent: &Agent) -> Vec<Value> {
    let records = desk.json(agent, &["get", "steps"])["records"].take();
    records
        .as_array()
        .unwrap()
        .iter()
        .map(|record| record["value"].clone())
        .collect()
}

#[tokio::test]
async fn a_cluster_stays_whole_through_a_rolling_upgrade_and_back() {
    let Some([old, new]) = programs() else { return };
    let (desk, mut agents) = (Desk::new(), Vec::new());
    for name in NODES {
        agents.push(start(&desk, &old, name, None).await);
    }
    desk.ok(
        &agents[0],
        &["join", &agents[1].address, &agents[2].address],
    );
    for (step, program) in (1..).zip([&new, &new, &new, &old, &old, &old, &new]) {
        for agent in &agents {
            write(agent, step);
        }
        let agrees =
            |agent| desk.status(agent, &NODES) == ["alive"; 3] && steps(&desk, agent) == [step; 3];
        until(&format!("all agree on step {step}"), || {
            agents.iter().all(agrees)
        })
        .await;

        let peer = agents[(step + 1) % 3].address.clone();
        if *program == old {
            downgrade(&desk, &mut agents[step % 3], program, &peer, "").await;
        } else {
            replace(&desk, &mut agents[step % 3], program).await;
        }
    }
}

#[tokio::test]
async fn a_lone_node_has_its_latest_state_after_each_upgrade_and_downgrade() {
    let Some([old, new]) = programs() else { return };
    let desk = Desk::new();
    let mut agent = start(&desk, &old, "lb-1", None).await;
    let orders = |agent: &Agent| {
        let lines = ["export", "keys drain"].map(|line| line.split(' ').collect::<Vec<_>>());
        lines.map(|line| desk.ok(agent, &line))
    };

    for step in [1, 3] {
        write(&agent, step);
        replace(&desk, &mut agent, &new).await;
        assert_eq!(steps(&desk, &agent), [step]);

        write(&agent, step + 1);
        for line in [
            format!("backends add web-{step} 10.0.0.{step}:80"),
            format!("weight web-{step} 7"),
            format!("drain web-{step} --below-floor"),
            format!("limits set rule-{step} {step}/* 5/min"),
        ] {
            run(&desk, &new, &line, 0);
        }
        let before = orders(&agent);

        // A second agent holds the state meanwhile.
        let name = format!("helper-{step}");
        let seeds = format!("bind-port = 0\nseeds = ['{}']\nsign = 'all'", agent.address);
        desk.configure(&name, &seeds, "");
        let mut helper = start_configured(&desk, &new, &name).await;
        until_synced(&desk, &helper).await;

        downgrade(&desk, &mut agent, &old, &helper.address, "").await;
        helper.signal("TERM");
        assert_eq!(helper.ended().await, Some(0));

        assert_eq!(steps(&desk, &agent), [step + 1]);
        assert_eq!(orders(&agent), before);
    }
}

#[tokio::test]
async fn each_command_works_with_the_agent_of_the_other_version() {
    let Some([old, new]) = programs() else { return };
    for (client, server) in [(&new, &old), (&old, &new)] {
        let desk = Desk::new();
        let (agent, peer) = (
            start(&desk, server, "lb-1", None).await,
            start(&desk, server, "lb-2", None).await,
        );
        let shows = |line: &str, words: &str| {
            let text = run(&desk, client, line, 0);
            assert!(text.contains(words), "{line}: {text}");
        };
        shows(&format!("join {}", peer.address), "1 of 1");
        for (line, words) in [
            ("set routes k 4711 --wait 20", "4711"),
            ("set routes lease 12 --ttl 600 --urgent", "12"),
            ("get routes k", "4711"),
            ("keys", "routes"),
            ("keys routes --prefix le", "lease"),
            ("members", "lb-2"),
            ("info", "running"),
            ("top", "4711"),
            ("stats", "messages_sent"),
            ("explain lb-2", "alive"),
            ("reload", "nothing new"),
        ] {
            shows(line, words);
            shows(&format!("{line} --json"), words);
        }
        shows("set backend web-1 10.0.0.1:80", "10.0.0.1:80");
        shows("remove routes lease", "removed");
        let mut watch = command(&desk, client, "watch routes")
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let first = BufReader::new(watch.stdout.take().unwrap()).lines().next();
        watch.kill().and_then(|()| watch.wait()).unwrap();
        assert!(first.unwrap().unwrap().contains("4711"));
        shows("leave --socket lb-2.sock", "has left");
        until("lb-2 has left", || {
            desk.status(&agent, &["lb-2"]) == ["left"]
        })
        .await;
        shows("forget lb-2", "forgotten");
    }
}

#[tokio::test]
async fn each_order_works_with_the_agent_of_the_other_version() {
    let Some([old, new]) = programs() else { return };
    for (client, server) in [(&new, &old), (&old, &new)] {
        let desk = Desk::new();
        let _agent = start(&desk, server, "lb-1", None).await;
        for (line, words) in [
            ("backends add web-1 10.0.0.1:80 --pool web", "web-1"),
            ("weight web-1 50", "50"),
            ("drain web-1 --why update --wait 20", "web-1"),
            ("backends show web-1", "update"),
            ("undrain web-1", "takes requests again"),
            ("disable web-1", "disabled"),
            ("enable web-1", "web-1"),
            ("backends", "10.0.0.1:80"),
            ("events", "web-1"),
            ("backends remove web-1", "removed"),
            ("limits set logins login/* 5/min", "logins"),
            ("limits", "login/*"),
            ("limits remove logins", "logins"),
            ("roles", "lb-1"),
        ] {
            let text = run(&desk, client, line, 0);
            assert!(text.contains(words), "{line}: {text}");
        }
    }
}

#[tokio::test]
async fn orders_outlast_an_upgrade_and_reach_the_other_version() {
    let Some([old, new]) = programs() else { return };
    let desk = Desk::new();
    let mut agent = start(&desk, &old, "lb-1", None).await;
    run(
        &desk,
        &old,
        r#"set backend web-1 {"address":"10.0.0.1:80","weight":50} --json"#,
        0,
    );
    run(
        &desk,
        &old,
        r#"set drain web-1 {"proxy_name":"web","who":"alice","why":"update"} --json"#,
        0,
    );
    let obeys = |agent: &Agent| {
        let backend = desk.json(agent, &["backends"])["backends"][0].clone();
        backend["entry"]["weight"] == 50
            && backend["why"]
                .as_str()
                .is_some_and(|why| why.contains("update"))
    };
    let mut peer = start(&desk, &new, "lb-2", None).await;
    desk.ok(&peer, &["join", &agent.address]);
    until("the new version obeys the orders of the old", || {
        obeys(&peer)
    })
    .await;
    peer.signal("TERM");
    assert_eq!(peer.ended().await, Some(0));
    replace(&desk, &mut agent, &new).await;
    until("the orders are read from the old state file", || {
        obeys(&agent)
    })
    .await;
}

#[tokio::test]
async fn a_released_node_carries_the_claim_of_a_roll_and_obeys_its_drains() {
    let Some([old, new]) = programs() else { return };
    let desk = Desk::new();
    let released = start(&desk, &old, "lb-1", None).await;
    let agent = start(&desk, &new, "lb-2", None).await;
    desk.ok(&agent, &["join", &released.address]);
    for name in ["1", "2"] {
        desk.ok(
            &agent,
            &[
                "backends",
                "add",
                &format!("web-{name}"),
                &format!("10.0.0.{name}:80"),
                "--pool",
                "web",
            ],
        );
    }
    desk.write("hold", "");
    let hold = "while [ -e hold ]; do sleep 0.05; done";
    let roll = [
        "--pool", "web", "--run", hold, "--ready", "true", "--steady", "0",
    ];
    let rolling = desk.roll("alice", &agent, &roll);
    let stores = |state_type| {
        desk.run(&released, &["get", state_type, "--json"], "")
            .out
            .contains("alice")
    };
    until("the release has the claim and the drain", || {
        stores("lb-roll") && stores("drain")
    })
    .await;
    until("it obeys", || {
        run(&desk, &old, "backends", 0).contains("1 drained")
    })
    .await;
    let second_roll = [&["roll"], &roll[..]].concat();
    assert!(
        desk.fails(&released, &second_roll, 1).contains("alice"),
        "the release respects the claim"
    );
    fs::remove_file(desk.path("hold")).unwrap();
    rolling.ends(0, "rolled 2 of 2").await;
    until("both have ended there", || {
        !stores("lb-roll") && !stores("drain")
    })
    .await;
}

#[tokio::test]
async fn the_roll_of_each_version_runs_at_the_agent_of_the_other() {
    let Some([old, new]) = programs() else { return };
    for (client, server) in [(&old, &new), (&new, &old)] {
        let desk = Desk::new();
        let _agent = start(&desk, server, "lb-1", None).await;
        for number in 1..=2 {
            run(
                &desk,
                client,
                &format!("backends add web-{number} 10.0.0.{number}:80 --pool web"),
                0,
            );
        }
        let said = run(
            &desk,
            client,
            "roll --pool web --run true --ready true --steady 0",
            0,
        );
        assert!(said.contains("rolled 2 of 2"), "{said}");
    }
}

#[tokio::test]
async fn orders_of_both_versions_on_both_sides_of_a_cut_take_effect() {
    let Some([old, new]) = programs() else { return };
    let orders = [
        "disable web-1 --why disk",
        "weight web-1 7",
        "backends add web-1 10.0.0.2:80",
    ];
    // Which of the orders the release gives.
    for by_old in [
        [true, false, false],
        [false, true, false],
        [false, false, true],
        [false, true, true],
    ] {
        let desk = Desk::new();
        let sides = [
            start(&desk, &new, "lb-1", None).await,
            start(&desk, &old, "lb-2", None).await,
        ];
        for socket in ["lb-1.sock", "lb-2.sock"] {
            run(
                &desk,
                &new,
                &format!("backends add web-1 10.0.0.1:80 --socket {socket}"),
                0,
            );
        }
        for (order, by_old) in orders.into_iter().zip(by_old) {
            let (program, socket) = if by_old {
                (&old, "lb-2.sock")
            } else {
                (&new, "lb-1.sock")
            };
            run(&desk, program, &format!("{order} --socket {socket}"), 0);
        }
        desk.ok(&sides[0], &["join", &sides[1].address]);
        for agent in &sides {
            until(
                &format!("{} has all orders of {by_old:?}", agent.name),
                || {
                    let entry = desk.json(agent, &["backends"])["backends"][0]["entry"].clone();
                    entry["disabled"].is_string()
                        && entry["weight"] == 7
                        && entry["address"] == "10.0.0.2:80"
                },
            )
            .await;
        }
    }
}

#[tokio::test]
async fn a_released_node_shares_orders_under_report_and_receives_them_under_enforce() {
    let Some([old, new]) = programs() else { return };
    let desk = Desk::new();
    desk.configure("lb-1", "bind-port = 0", "");
    let released = start_configured(&desk, &old, "lb-1").await;
    // The release drops signatures that it does not require, so an enforcing node cannot get its
    // orders back from there.
    let state = "state-dir = 'state'\npersist-state = true";
    let start_operator = async |roles: &str| {
        desk.configure(
            "ops",
            &format!(
                "bind-port = 0\nseeds = ['{}']\nroles = '{roles}'\n{state}",
                released.address
            ),
            "",
        );
        start_configured(&desk, &new, "ops").await
    };
    let writers = |agent: &Agent| -> Vec<Value> {
        let records = desk.json(agent, &["get", "backend"])["records"].take();
        records
            .as_array()
            .unwrap()
            .iter()
            .map(|record| record["source_node"].clone())
            .collect()
    };
    desk.grant("ops", "operator");
    let mut operator = start_operator("report").await;
    run(&desk, &old, "set backend web-1 10.0.0.1:80", 0);
    run(
        &desk,
        &new,
        "backends add web-2 10.0.0.2:80 --socket ops.sock",
        0,
    );
    until("the release has both orders in the operator's name", || {
        writers(&released) == ["ops"; 2]
    })
    .await;
    let text = desk.fails(&operator, &["roles", "--check"], 1);
    assert!(text.contains("lb-1: roles are off"), "{text}");

    operator.signal("TERM");
    assert_eq!(operator.ended().await, Some(0));
    let operator = start_operator("enforce").await;
    until("the operator has kept its orders", || {
        writers(&operator).len() == 2
    })
    .await;
    run(
        &desk,
        &new,
        "backends add web-3 10.0.0.3:80 --socket ops.sock",
        0,
    );
    until("the release gets a new order", || {
        writers(&released).len() == 3
    })
    .await;
    desk.ok(&operator, &["remove", "backend", "web-1"]);
    until("the release gets a removal", || {
        writers(&released).len() == 2
    })
    .await;
}

#[test]
fn both_versions_take_turns_at_one_authority() {
    let Some([old, new]) = programs() else { return };
    for (first, second) in [(&new, &old), (&old, &new)] {
        let desk = Desk::new();
        run(&desk, first, "ca init edge", 0);
        for (node, issuer, revoker) in [("a", second, first), ("b", first, second)] {
            run(&desk, issuer, &format!("node issue {node} --out {node}"), 0);
            run(&desk, revoker, &format!("node revoke {node}"), 0);
        }
        let issued = phalanx::certs::Authority::load(desk.path("ca"))
            .unwrap()
            .issued();
        assert_eq!(
            issued
                .iter()
                .map(|one| one.standing.as_str())
                .collect::<Vec<_>>(),
            ["revoked"; 2]
        );
        assert!(desk.path("ca/ca.format").exists());
    }
}

#[tokio::test]
async fn a_released_node_follows_the_renewals_and_the_revocation_of_an_enrolled_one() {
    let Some([old, new]) = programs() else { return };
    let desk = Desk::new();
    run(&desk, &old, "ca init edge", 0);
    run(&desk, &old, "node issue lb-1 --out lb-1", 0);
    let released = start(&desk, &old, "lb-1", None).await;

    let issuer = desk.issuer("fra", &[&released], "lifetime = '8s'").await;
    let enrolled = desk.enrolled("lb-4").await;
    let nodes = ["lb-1", "lb-4", "issuer-fra"];
    let all_see_all = || {
        [&released, &issuer, &enrolled]
            .iter()
            .all(|agent| desk.status(agent, &nodes) == ["alive"; 3])
    };
    until("all see all", all_see_all).await;
    until("the first certificate has expired", || {
        desk.counter(&enrolled, "identity", "renewals") >= 3
    })
    .await;
    until("all still see all", all_see_all).await;
    assert_eq!(desk.counter(&released, "gossip", "deaths"), 0);

    // The released command keeps the entry for an id, and the released node takes the list that has
    // it.
    run(&desk, &new, "node revoke lb-4", 0);
    run(&desk, &old, "crl publish --out fra/crl.pem", 0);
    desk.ok(&issuer, &["reload"]);
    until("the list spreads", || {
        desk.counter(&released, "gossip", "lists_taken") > 0
    })
    .await;
    until("the revoked node ends everywhere", || {
        desk.status(&released, &["lb-4"]) != ["alive"]
    })
    .await;
}

#[tokio::test]
async fn a_node_of_each_version_enrols_and_renews_at_an_issuer_of_the_other() {
    let Some([old, new]) = programs() else { return };
    for (of_issuer, of_node) in [(&old, &new), (&new, &old)] {
        let desk = Desk::new();
        run(&desk, of_issuer, "ca init edge", 0);
        run(
            &desk,
            of_issuer,
            &format!(
                "issuer create fra --address {} --out fra",
                reserved_udp_port()
            ),
            0,
        );
        desk.append("fra/agent.toml", "lifetime = '8s'");
        run(&desk, of_issuer, "token lb-4 --out token", 0);
        let start = async |program, name: &str, more: &str| {
            let files = format!(
                "--config {name}/agent.toml --socket {name}.sock --ready-file {name}.ready"
            );
            let mut agent = command(&desk, program, &format!("agent {files}{more}"));
            agent
                .env("PHALANX_BIND_ADDRESS", "127.0.0.1")
                .env("PHALANX_BIND_PORT", "0");
            desk.serving(name, || desk.agent(name, desk.logged(name, &mut agent)))
                .await
        };
        let issuer = start(of_issuer, "fra", "").await;
        let node = start(of_node, "lb-4", " --token-file token").await;
        until("the node has renewed", || {
            desk.counter(&node, "identity", "renewals") > 0
        })
        .await;
        until("the issuer sees it", || {
            desk.status(&issuer, &["lb-4"]) == ["alive"]
        })
        .await;
    }
}

/// Starts a program's node that signs like the agents, and joins through one.
async fn program_beside(desk: &Desk, agent: &Agent, name: &str) -> phalanx::Cluster {
    let mut config = nodes::node(&desk.authority, name, &[]);
    config.seeds = vec![agent.address.clone()];
    config.sign = phalanx::Sign::All;
    nodes::started(config).await
}

#[tokio::test]
async fn a_release_carries_keeps_and_edits_the_entries_of_maps() {
    let Some([old, _]) = programs() else { return };
    let desk = Desk::new();
    let mut agent = start(&desk, &old, "lb-1", None).await;
    let writer = program_beside(&desk, &agent, "writer").await;
    let address = SocketAddr::from(([10, 0, 0, 7], 80));
    let routes = writer.map("routes").unwrap();
    routes.remove("/never").unwrap();
    routes
        .insert_confirmed("/api", &address, LIMIT)
        .await
        .unwrap();
    writer
        .node_map("online")
        .unwrap()
        .insert_confirmed("alice", &address, LIMIT)
        .await
        .unwrap();
    run(&desk, &old, "set routes /shop 10.0.0.7:80", 0);
    until("the map has the operator's entry", || {
        routes.get("/shop").as_deref() == Some(&address)
    })
    .await;
    writer.stop().await.unwrap();

    replace(&desk, &mut agent, &old).await;
    for line in ["get routes /api", "get online alice"] {
        assert!(run(&desk, &old, line, 0).contains("10.0.0.7:80"), "{line}");
    }
    let reader = program_beside(&desk, &agent, "reader").await;
    let routes = reader.map::<SocketAddr>("routes").unwrap();
    until("the release has passed them on", || {
        routes.entries().keys().eq(["/api", "/shop"])
    })
    .await;
}

#[tokio::test]
async fn a_release_obeys_a_prolongation_and_its_removal_wins_over_a_later_one() {
    let Some([old, _]) = programs() else { return };
    let desk = Desk::new();
    let agent = start(&desk, &old, "lb-1", None).await;
    let mut config = nodes::node(&desk.authority, "program", &[]);
    config.seeds = vec![agent.address.clone()];
    config.sign = phalanx::Sign::All;
    config.state_dir = Some(desk.path("program-state"));
    config.persist_state = true;
    let program = nodes::started(config).await;
    let sessions = program.map::<String>("sessions").unwrap();
    for user in ["alice", "bob"] {
        run(
            &desk,
            &old,
            &format!("set sessions {user} cart --ttl 600"),
            0,
        );
    }
    until("the map has both", || sessions.len() == 2).await;
    program.wait_synced(LIMIT).await.unwrap();

    // If the program has founded the cluster, a slow agent may not be synced yet.
    until("the release has the cluster's state", || {
        let answer = agent.connect().ask(&json!({ "command": "info" }));
        answer["info"]["lacks_state"].is_null()
    })
    .await;

    program.stop().await.unwrap();
    let removal = json!({ "command": "remove", "state_type": "sessions", "key": "alice" });
    assert_eq!(agent.connect().ask(&removal)["ok"], true);
    agent.signal("STOP"); // so the program has only its saved state
    program.start().await.unwrap();
    for user in ["alice", "bob"] {
        assert!(
            sessions
                .touch(user, std::time::Duration::from_hours(1))
                .unwrap()
        );
        assert_eq!(
            program.get(&"sessions".into(), user).unwrap().source_node,
            program.node_id()
        );
    }
    agent.signal("CONT");
    until("the release has the prolongation", || {
        run(&desk, &old, "get sessions --json", 0).contains("program")
    })
    .await;
    until("the map has the removal", || {
        sessions.entries().keys().eq(["bob"])
    })
    .await;
    assert!(!run(&desk, &old, "get sessions", 0).contains("alice"));
}
