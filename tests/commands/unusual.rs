//! Commands in unusual situations: a hung agent, a silent peer, a value of the wrong type, `doctor`
//! on a running node.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    net::UdpSocket,
    process::Stdio,
};

use serde_json::{Value, json};

use crate::support::{
    agents::{Agent, Desk},
    wait::until,
};

/// Suspends an agent until dropped.
struct Stopped<'a>(&'a Agent);

impl<'a> Stopped<'a> {
    fn new(agent: &'a Agent) -> Self {
        agent.signal("STOP");
        Self(agent)
    }
}

impl Drop for Stopped<'_> {
    fn drop(&mut self) {
        self.0.signal("CONT");
    }
}

#[tokio::test]
async fn set_wait_names_the_nodes_that_did_not_answer() {
    let desk = Desk::new();
    // Slow probes keep a suspended node a member.
    let slow = "ping-interval-ms = 5000\nping-timeout-ms = 4000";
    let calm = |name: &str, seeds: &str| {
        desk.configure(name, &format!("bind-port = 0\nseeds = [{seeds}]"), "");
        let file = desk.path(&format!("{name}.toml"));
        let text = fs::read_to_string(&file).unwrap();
        fs::write(
            file,
            text.replace("ping-interval-ms = 200\nping-timeout-ms = 100", slow),
        )
        .unwrap();
    };
    calm("lb-1", "");
    let one = desk.start_configured("lb-1").await;
    calm("lb-2", &format!("{:?}", one.address));
    let two = desk.start_configured("lb-2").await;
    until("both see both", || {
        desk.status(&one, &["lb-1", "lb-2"]) == ["alive"; 2]
    })
    .await;
    until("it knows its cluster", || {
        desk.json(&one, &["info"])["info"]["synced"] == true
    })
    .await;
    let stopped = Stopped::new(&two);
    let write = ["set", "routes", "web", "x", "--wait", "0.5"];
    let output = desk.fails(&one, &write, 1);
    assert!(
        output.contains("known to 1 node\n  no answer from lb-2, which may have it\n"),
        "{output}"
    );
    let write = ["set", "routes", "web", "7", "--wait", "0.5", "--json"];
    let output = desk.fails(&one, &write, 1);
    let output: Value = serde_json::from_str(&output).unwrap();
    assert_eq!(
        (&output["missing"], &output["silent"]),
        (&json!(["lb-2"]), &json!(["lb-2"])),
        "{output}"
    );
    drop(stopped);
    let output = desk.ok(&one, &["set", "routes", "web", "x", "--wait", "30"]);
    assert!(output.ends_with("known to 2 nodes\n"), "{output}");
}

#[tokio::test]
async fn a_value_that_the_agents_tables_cannot_read_is_answered_with_what_is_expected() {
    let desk = Desk::new();
    let one = desk.start("lb-1", &[]).await;
    for (of, bad, expected) in [
        ("drain", r#""draining""#, r#"{"proxy_name":"web""#),
        ("drain", r#"{"who": "alice"}"#, "missing field `proxy_name`"),
        ("health", r#""down""#, r#"{"status":"healthy"}"#),
        (
            "health",
            r#"{"status": "down"}"#,
            "there is no status \"down\"",
        ),
        (
            "circuit-breaker",
            r#"{"state": "opened"}"#,
            r#"{"state":"open""#,
        ),
        ("lb-drain-progress", "[]", "lb::drain::Drains"),
    ] {
        let is_refused = of == "drain";
        let output = desk.run(&one, &["set", of, "web-1", bad, "--json"], "");
        assert_eq!(
            output.code,
            Some(if is_refused { 3 } else { 0 }),
            "{}",
            output.err
        );
        assert!(output.err.contains(expected), "{}", output.err);
        assert_eq!(
            desk.run(&one, &["get", of, "web-1"], "").code,
            Some(i32::from(is_refused)),
            "{of}"
        );
    }
    for of in ["lb-counter", "conntrack"] {
        desk.ok(&one, &["set", of, "web-1", "12"]); // the agent has no such table
    }
    for (of, good) in [
        ("drain", r#"{"proxy_name": "web", "deadline_ms": 60000}"#),
        ("health", r#"{"status": "unhealthy", "reason": "down"}"#),
        (
            "circuit-breaker",
            r#"{"state": "open", "period_ms": 30000}"#,
        ),
        ("lb-counter", r#"{"value": 12}"#),
    ] {
        desk.ok(&one, &["set", of, "web-1", good, "--json"]);
    }
}

#[tokio::test]
async fn a_257th_type_of_state_is_refused_and_the_others_go_on() {
    let desk = Desk::new();
    let one = desk.start("lb-1", &[]).await;
    let mut talk = one.connect();
    let mut write = |of: String| {
        talk.ask(&json!({ "command": "set", "state_type": of, "key": "k", "value": 1 }))
    };
    for number in 0..256 {
        assert_eq!(write(format!("t{number}"))["ok"], true);
    }
    let output = write("one-more".into());
    assert!(
        output["error"]
            .as_str()
            .unwrap()
            .contains("one more than the 256"),
        "{output}"
    );
    assert_eq!(write("t255".into())["ok"], true);
    assert!(desk.ok(&one, &["keys"]).starts_with("256 types of state\n"));
    desk.ok(&one, &["backends", "add", "web-1", "127.0.0.1:1"]);
    desk.ok(&one, &["drain", "web-1"]);
}

#[tokio::test]
async fn a_reload_prints_changes_in_toml_syntax() {
    let desk = Desk::new();
    desk.configure("lb-1", "bind-port = 0\ntags = { rack = \"r1\" }", "");
    let one = desk.start_configured("lb-1").await;
    let seeds = "seeds = [\"127.0.0.1:1\"]\nadvertise-address = \"127.0.0.1\"";
    desk.configure(
        "lb-1",
        &format!("bind-port = 0\ntags = {{ rack = \"r2\" }}\n{seeds}"),
        "",
    );
    let output = desk.ok(&one, &["reload"]);
    for change in [
        "  tags: { lb = \"none\", rack = \"r1\" } to { lb = \"none\", rack = \"r2\" }\n",
        "  seeds: [] to [\"127.0.0.1:1\"]\n",
        "  advertise-address: none to \"127.0.0.1\"\n",
    ] {
        assert!(output.contains(change), "{change}{output}");
    }
    for rust in ["Some(", "None", "::"] {
        assert!(!output.contains(rust), "{rust}: {output}");
    }
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn a_refreshing_list_survives_a_paused_agent_and_is_marked_stale() {
        let desk = Desk::new();
        let one = desk.start("lb-1", &[]).await;
        let mut command = desk.command(&["members", "--watch", "0.1", "--socket", "lb-1.sock"]);
        let mut shown = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(shown.stdout.take().unwrap())
            .lines()
            .map(Result::unwrap);
        assert!(lines.any(|line| line == "1 alive"));
        let stopped = Stopped::new(&one);
        assert!(lines.any(|line| line == "The agent has not answered for 5 s; this view is out of date."));
        drop(stopped);
        assert!(lines.any(|line| line == "1 alive") && lines.any(|line| line == "1 alive"));
        shown.kill().unwrap();
        shown.wait().unwrap();
    }

    #[tokio::test]
    async fn a_configuration_whose_node_runs_has_no_fault_and_a_port_of_somebody_else_is_one() {
        let desk = Desk::new();
        let other = UdpSocket::bind("127.0.0.1:0").unwrap();
        let free = UdpSocket::bind("127.0.0.1:0").unwrap();
        let port = |of: &UdpSocket| of.local_addr().unwrap().port();
        desk.configure("lb-1", &format!("bind-port = {}", port(&free)), "");
        drop(free);
        let one = desk.start_configured("lb-1").await;
        let output = desk.ok(&one, &["doctor", "--config", "lb-1.toml"]);
        assert!(output.contains("no faults found"), "{output}");
        assert!(
            output.contains(&format!("running  the node serves at {} now", one.address)),
            "{output}"
        );
        let output = desk.json(&one, &["doctor", "--config", "lb-1.toml"]);
        assert_eq!(
            (&output["running"], &output["faults"]),
            (&json!(true), &json!([]))
        );

        // Another node's port and socket, and a port of a program that is no node.
        for (taken, socket) in [
            (one.address.rsplit_once(':').unwrap().1, "lb-1"),
            (&port(&other).to_string(), "lb-2"),
        ] {
            desk.configure("lb-2", &format!("bind-port = {taken}"), "");
            let file = desk.path("lb-2.toml");
            let text = fs::read_to_string(&file).unwrap();
            fs::write(
                file,
                text.replace("\"lb-2.sock\"", &format!("\"{socket}.sock\"")),
            )
            .unwrap();
            let output = desk.fails(&one, &["doctor", "--config", "lb-2.toml"], 1);
            assert!(
                output.contains("cannot listen on") && output.contains(taken),
                "{output}"
            );
            assert_eq!(
                output.contains("an agent answers there already"),
                socket == "lb-1",
                "{output}"
            );
        }
    }

    #[tokio::test]
    async fn a_command_gives_up_on_an_agent_that_stands_still_and_says_so() {
        let desk = Desk::new();
        let one = desk.start("lb-1", &[]).await;
        let stopped = Stopped::new(&one);
        for command in [
            &["members"][..],
            &["set", "routes", "web", "x", "--wait", "600"],
            &["watch"],
            &["top"],
        ] {
            let output = desk.fails(&one, command, 4);
            assert!(
                output.contains("has not answered within 5 s") && output.contains("kill -CONT"),
                "{output}"
            );
            assert!(
                output.contains(&format!("process {}", one.process.id())),
                "{output}"
            );
        }
        drop(stopped);
        desk.ok(&one, &["members"]);
    }
}

#[tokio::test]
async fn keys_and_state_are_private_under_any_umask() {
    let desk = Desk::new();
    desk.configure(
        "lb-1",
        "bind-port = 0\nstate-dir = 'state'\npersist-state = true",
        "",
    );
    let script = r#"umask 0; mkdir new; (cd new; "$0" ca init edge; "$0" node issue lb-2 --out lb-2); exec "$0" agent --config lb-1.toml"#;
    let mut command = desk.command_of("sh", &["-ec", script, env!("CARGO_BIN_EXE_phalanx")]);
    command.stdout(std::process::Stdio::null());
    let mut agent = desk
        .serving("lb-1", || {
            desk.agent("lb-1", desk.logged("lb-1", &mut command))
        })
        .await;
    desk.ok(&agent, &["set", "secrets", "k", "v"]);
    agent.signal("TERM");
    assert_eq!(agent.ended().await, Some(0));
    let modes = "stat -c %a state/lb-1.state state/lb-1.lock $(grep -rl 'PRIVATE KEY' new)";
    let modes = desk
        .command_of("sh", &["-c", modes])
        .output()
        .unwrap()
        .stdout;
    assert_eq!(String::from_utf8_lossy(&modes), "600\n".repeat(4));
}
