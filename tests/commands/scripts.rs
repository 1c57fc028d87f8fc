//! Tests what a script relies on when it reads and writes records.

use std::net::UdpSocket;

use crate::support::agents::Desk;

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
    let _agent = desk.start_configured("lb-1").await;
    let desk = &desk;
    std::thread::scope(|scope| {
        for line in [
            "get bans",
            "get bans k",
            "keys bans",
            "keys",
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
    assert!(run(r#"set routes a {"port":2}"#).err.contains("--json"));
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
    crate::support::wait::until("the file has it", is_written).await;
    desk.ok(&agent, &["drain", "web-1", "--wait", "30", "--strict"]);
    assert_eq!(
        desk.json(&agent, &["balancers"])["balancers"],
        serde_json::json!([])
    );
}
