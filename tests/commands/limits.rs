//! The agent's side of limits: commands, settings and metrics.

use std::{
    io::{self, BufRead, BufReader, Write},
    net::{TcpListener, TcpStream},
    os::unix::net::UnixListener,
};

use serde_json::json;

use crate::support::{
    agents::Desk,
    balancers::request::{Request, allowed},
    ports::reserved_port,
    process::outcome,
    wait::until,
};

#[tokio::test]
async fn an_agent_without_balancers_edits_rules_and_sees_who_is_limited() {
    let (desk, port, metrics) = (Desk::new(), reserved_port(), reserved_port());
    desk.configure(
        "lb-1",
        "bind-port = 0",
        &format!("limits-http = '{port}'\nmetrics = '{metrics}'"),
    );
    let agent = desk.start_configured("lb-1").await;
    let operator = desk.start("operator", &[&agent]).await;
    let check = |user| Request::get("/check/api/header=x-user/cost=2").header("x-user", user);
    assert_eq!(check("ann").send(port).await.status, 200);

    desk.ok(
        &operator,
        &["limits", "set", "users", "*", "1/s", "--strict"],
    );
    let set = desk.ok(
        &operator,
        &["limits", "set", "users", "api/*", "1/d", "--burst", "6"],
    );
    assert_eq!(
        set,
        "users: 1/d burst 6 for each key matching api/*\n  replaces 1/s strict for each key matching *\n"
    );
    desk.ok(
        &operator,
        &["limits", "set", "total", "*", "10/d", "--shared"],
    );
    let rules = desk.json(&operator, &["limits", "list"])["rules"].take();
    assert_eq!(
        (&rules[0]["shared"], &rules[1]["burst"]),
        (&json!(true), &json!(6))
    );
    until("the rules arrive", || {
        desk.json(&agent, &["limits"])["rules"] == rules
    })
    .await;

    assert_eq!(allowed(&check("ann\u{202e}"), &[port], 3).await, 3);
    let row = "users api/x-user=ann\u{fffd}";
    until(row, || {
        desk.ok(&operator, &["limits"])
            .lines()
            .any(|line| line.starts_with(row) && line.ends_with("lb-1"))
    })
    .await;
    assert_eq!(
        allowed(&check("bob"), &[port], 2).await,
        2,
        "denied requests are not charged to the total"
    );

    let mut scrape = TcpStream::connect(metrics).unwrap();
    scrape
        .write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n")
        .unwrap();
    let page = io::read_to_string(scrape).unwrap();
    for series in [
        r#"rule="total",outcome="allowed"} 5"#,
        r#"rule="",outcome="unmatched"} 1"#,
    ] {
        assert!(
            page.contains(&format!(
                "phalanx_limit_checks_total{{node_id=\"lb-1\",{series}\n"
            )),
            "{page}"
        );
    }

    desk.ok(&agent, &["limits", "remove", "total"]);
    assert_eq!(
        allowed(&check("bob"), &[port], 1).await,
        1,
        "nor are the total's denials charged to the user"
    );

    for (user, status) in [("bob", 429), ("eve", 200)] {
        let free = Request::get("/check/api/header=x-user/cost=0").header("x-user", user);
        assert_eq!(free.send(port).await.status, status);
    }
    assert_eq!(
        allowed(&check("eve"), &[port], 3).await,
        3,
        "a cost of 0 takes nothing"
    );

    desk.ok(&operator, &["limits", "remove", "users"]);
    assert!(
        desk.fails(&operator, &["limits", "remove", "users"], 1)
            .contains("no rule users")
    );
    assert!(
        desk.fails(&operator, &["limits", "set", "users", "*", "fast"], 2)
            .contains("100/s")
    );
    assert!(
        desk.fails(&operator, &["limits", "set", "", "*", "1/s"], 3)
            .contains("name")
    );
}

/// A balancer whose write fails takes the agent for down, and lets the client pass.
#[tokio::test]
async fn a_check_that_is_too_large_can_be_sent_whole_and_gets_its_refusal() {
    let (desk, port) = (Desk::new(), reserved_port());
    desk.configure("lb-1", "bind-port = 0", &format!("limits-http = '{port}'"));
    let _agent = desk.start_configured("lb-1").await;
    let more_than_sockets_hold = "x".repeat(32 << 20);
    let check = format!("GET /check/edge HTTP/1.1\r\nCookie: {more_than_sockets_hold}\r\n\r\n");

    let mut stream = TcpStream::connect(port).unwrap();
    stream.write_all(check.as_bytes()).unwrap();

    let answer = io::read_to_string(stream).unwrap();
    assert!(answer.starts_with("HTTP/1.1 431"), "{answer}");
}

#[tokio::test]
async fn only_a_rule_with_debt_charges_a_cost_above_what_is_left() {
    let (desk, port) = (Desk::new(), reserved_port());
    desk.configure("lb-1", "bind-port = 0", &format!("limits-http = '{port}'"));
    let agent = desk.start_configured("lb-1").await;
    let set = desk.ok(
        &agent,
        &["limits", "set", "tokens", "llm/*", "1000/d", "--debt"],
    );
    assert_eq!(
        set,
        "tokens: 1000/d with debt for each key matching llm/*\n"
    );
    desk.ok(&agent, &["limits", "set", "plain", "api/*", "1000/d"]);
    for (domain, used) in [("llm", 1_201), ("api", 602)] {
        for cost in [1, 600, 600, 1] {
            let check = Request::get(&format!("/check/{domain}/header=x-user/cost={cost}"));
            check.header("x-user", "ann").send(port).await;
        }
        let shown = desk.ok(
            &agent,
            &["limits", "show", &format!("{domain}/x-user=ann"), "--json"],
        );
        let shown: serde_json::Value = serde_json::from_str(&shown).unwrap();
        assert_eq!(shown["rules"][0]["usage"]["used"], used, "{shown}");
    }
    assert!(desk.ok(&agent, &["export"]).contains("debt = true"));
    assert!(
        desk.fails(
            &agent,
            &["limits", "set", "free", "*", "unlimited", "--debt"],
            2
        )
        .contains("--debt")
    );
}

#[tokio::test]
async fn doctor_and_reload_know_the_ports() {
    let (desk, free, taken) = (
        Desk::new(),
        reserved_port(),
        TcpListener::bind("127.0.0.1:0").unwrap(),
    );
    let run = |command| {
        outcome(
            &desk
                .command(&[command, "--config", "lb-1.toml"])
                .output()
                .unwrap(),
        )
    };
    let taken = taken.local_addr().unwrap();
    let of_envoy = if cfg!(feature = "envoy-limits") {
        "limits-envoy: cannot listen"
    } else {
        "--features envoy-limits"
    };
    for (settings, fault) in [
        (
            format!("limits-http = '{taken}'"),
            "limits-http: cannot listen",
        ),
        (format!("limits-envoy = '{taken}'"), of_envoy),
        (
            format!("limits-http = '{free}'\nmetrics = '{free}'"),
            "a port of its own",
        ),
        ("limits-http = true".into(), "use a port"),
    ] {
        desk.configure("lb-1", "bind-port = 0", &settings);
        let doctor = run("doctor");
        assert!(
            doctor.code == Some(1) && doctor.out.contains(fault),
            "{settings}\n{}",
            doctor.out
        );
        let agent = run("agent");
        assert!(
            agent.code == Some(3) && agent.err.contains(fault),
            "{settings}\n{}",
            agent.err
        );
    }

    desk.configure("lb-1", "bind-port = 0", &format!("limits-http = '{free}'"));
    let agent = desk.start_configured("lb-1").await;
    assert_eq!(run("doctor").code, Some(0), "the agent itself has the port");
    desk.configure("lb-1", "bind-port = 0", "");
    let reloaded = agent.connect().ask(&json!({ "command": "reload" }));
    assert_eq!(
        reloaded["needs_restart"],
        json!([format!("limits-http: \"{free}\" to none")])
    );
}

#[test]
fn an_agent_that_predates_the_command_is_named_as_the_cause() {
    for (version, advice) in [("0.2.0", "upgrade the agent"), ("0.1.5", "to 0.2.0 first")] {
        let desk = Desk::new();
        let listener = UnixListener::bind(desk.path("old.sock")).unwrap();
        let old = std::thread::spawn(move || {
            let (stream, _) = listener.accept().unwrap();
            let error = "no request: unknown variant `limits`, expected one of `members`, `info`";
            let answers = [
                json!({ "ok": true, "version": version }),
                json!({ "ok": false, "error": error }),
            ];
            for (answer, _request) in answers.iter().zip(BufReader::new(&stream).lines()) {
                writeln!(&stream, "{answer}").unwrap();
            }
        });

        let asked = desk.run_line("limits --socket old.sock");

        assert_eq!(asked.code, Some(3));
        assert!(asked.err.contains(advice), "{}", asked.err);
        old.join().unwrap();
    }
}
