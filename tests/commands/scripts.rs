//! Tests what a script relies on when it reads and writes records.

use std::net::UdpSocket;

use serde_json::json;

use crate::support::{agents::Desk, wait::until};

#[tokio::test]
async fn an_agent_without_state_does_not_say_that_there_is_nothing() {
    let desk = Desk::new();
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    desk.configure(
        "lb-1",
        &format!(
            "bind-port = 0\nseeds = ['{}']",
            silent.local_addr().unwrap()
        ),
        "",
    );
    let agent = desk.start_configured("lb-1").await;
    desk.ok(&agent, &["set", "local", "k", "1"]);
    let request = json!({ "command": "get", "state_type": "local" });
    assert_eq!(agent.connect().ask(&request)["lacks_state"], true);
    assert_eq!(desk.ok(&agent, &["get", "local", "k"]).trim(), "1");

    let desk = &desk;
    std::thread::scope(|scope| {
        for line in [
            "get bans",
            "get bans k",
            "keys bans",
            "keys",
            "get local",
            "keys local",
            "backends",
            "balancers",
            "limits",
            "sources",
        ] {
            scope.spawn(move || {
                let outcome = desk.run_line(&format!("{line} --socket lb-1.sock"));
                assert_eq!(
                    (outcome.code, outcome.out.as_str()),
                    (Some(3), ""),
                    "{line}"
                );
            });
        }
    });
}

#[tokio::test]
async fn get_and_keys_list_all_of_a_long_table() {
    const COUNT: usize = 1_200;
    let desk = Desk::new();
    let agent = desk.start("lb-1", &[]).await;
    let mut socket = agent.connect();
    for number in 0..COUNT {
        let key = number.to_string();
        socket.ask(&json!({ "command": "set", "state_type": "bans", "key": key, "value": 1 }));
    }

    for (command, field) in [("get", "records"), ("keys", "keys")] {
        let list = desk.json(&agent, &[command, "bans"]);
        assert_eq!(list[field].as_array().unwrap().len(), COUNT, "{command}");
    }
}

#[tokio::test]
async fn a_missing_key_a_cut_list_and_a_text_in_place_of_an_object_are_told_on_standard_error() {
    let desk = Desk::new();
    let agent = desk.start("lb-1", &[]).await;
    let run = |line: &str| desk.run(&agent, &line.split(' ').collect::<Vec<_>>(), "");
    let missing = run("get routes a");
    assert!(
        missing.code == Some(1) && missing.out.is_empty() && missing.err.contains("no such record")
    );
    assert_eq!(run(r#"set routes a {"port":1} --json"#).err, "");
    assert_eq!(run(r#"set routes b {"port":1}"#).err, "");
    for text in [r#"{"port":2}"#, "off"] {
        let refused = run(&format!("set routes a {text}"));
        assert!(refused.code == Some(3) && refused.err.contains("--json"));
    }
    assert!(run("get routes a").out.contains('1'));
    assert_eq!(run(r#"set routes a "off" --json"#).code, Some(0));
    for command in ["get", "keys"] {
        assert!(
            run(&format!("{command} routes --limit 1 --json"))
                .err
                .contains("--limit")
        );
        assert_eq!(run(&format!("{command} routes --limit 2")).err, "");
    }
    assert!(
        desk.run_line("freeze --socket lb-1.sock")
            .out
            .contains("next: phalanx thaw --socket lb-1.sock")
    );
}

#[tokio::test]
async fn a_template_that_feeds_no_balancer_follows_the_list_and_holds_up_no_drain() {
    let desk = Desk::new();
    desk.write(
        "targets.tmpl",
        "{% for backend in backends %}{{ backend.address }}\n{% endfor %}",
    );
    desk.configure(
        "lb-1",
        "bind-port = 0",
        "[[template]]\nsource = 'targets.tmpl'\ntarget = 'targets'\nbalancer = false",
    );
    let agent = desk.start_configured("lb-1").await;
    desk.ok(&agent, &["backends", "add", "web-1", "127.0.0.1:1"]);
    let is_written =
        || std::fs::read_to_string(desk.path("targets")).is_ok_and(|it| it.contains("127.0.0.1:1"));
    until("the file has it", is_written).await;
    desk.ok(&agent, &["drain", "web-1", "--wait", "30", "--strict"]);
    assert_eq!(desk.json(&agent, &["balancers"])["balancers"], json!([]));
    assert_eq!(desk.json(&agent, &["info"])["info"]["tags"]["lb"], "none");
}

#[tokio::test]
async fn a_command_of_the_agent_cannot_notify_systemd_in_its_name() {
    let desk = Desk::new();
    desk.write("in", "text");
    let table =
        "[[template]]\nsource = 'in'\ntarget = 'out'\ncommand = 'env >new; mv new variables'";
    desk.configure("lb-1", "bind-port = 0", table);

    let _agent = desk.start_configured("lb-1").await;
    until("the command has run", || desk.path("variables").exists()).await;
    assert!(!desk.read("variables").contains("NOTIFY_SOCKET"));
}

#[tokio::test]
async fn a_limit_hides_no_shared_record_that_is_asked_for_by_its_key() {
    let desk = Desk::new();
    let agent = desk.start("lb-1", &[]).await;
    desk.ok(&agent, &["set", "t", "k", "v"]);

    let value = desk.ok(&agent, &["get", "t", "k", "--limit", "0"]);
    assert_eq!(value.trim(), "v");
}
