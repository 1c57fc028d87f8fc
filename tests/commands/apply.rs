//! `export` and `apply`, several pools, labels, and the limits of the shared list.

use std::{fmt::Write as _, fs};

use serde_json::{Value, json};

use crate::support::{
    agents::{Agent, Desk},
    ports::reserved_port,
    wait::until,
};

async fn alone(desk: &Desk, settings: &str) -> Agent {
    desk.configure("lb-1", "bind-port = 0", settings);
    desk.start_configured("lb-1").await
}

#[track_caller]
fn run(desk: &Desk, agent: &Agent, line: &str, input: &str, code: i32) -> String {
    let ran = desk.run(agent, &line.split(' ').collect::<Vec<_>>(), input);
    assert_eq!(ran.code, Some(code), "{line}\n{}{}", ran.out, ran.err);
    ran.out + &ran.err
}

fn row(agent: &Agent, name: &str) -> Value {
    agent
        .connect()
        .ask(&json!({ "command": "backends", "backend": name }))["backends"][0]
        .clone()
}

/// A table for each number, with further lines in which `@` stands for the number.
fn file(numbers: impl IntoIterator<Item = u32>, lines: &str) -> String {
    let mut text = String::new();
    for n in numbers {
        let (address, lines) = (
            std::net::Ipv4Addr::from(0x7f01_0000 + n),
            lines.replace('@', &n.to_string()),
        );
        writeln!(
            text,
            "[[backend]]\nname = 'web-{n}'\naddress = '{address}:80'\n{lines}"
        )
        .unwrap();
    }
    text
}

/// Starts an agent with a floor of three quarters, whose balancer is a file.
async fn balancer(desk: &Desk, tables: &str) -> Agent {
    desk.write(
        "list.tmpl",
        "{% for b in backends if not b.down %}{{ b.name }}\n{% endfor %}",
    );
    alone(
        desk,
        &format!(
            "min-ready = '75%'\n[[template]]\nsource = 'list.tmpl'\ntarget = 'list'\n{tables}"
        ),
    )
    .await
}

const RULE: &str = "[[limit]]\nname = 'all'\nkeys = 'edge/*'\nrate = '5/s'\n";

#[tokio::test]
async fn an_export_restores_the_list_and_applying_it_changes_nothing() {
    let desk = Desk::new();
    let agent = alone(&desk, "").await;
    let ok = |line: &str, input: &str| run(&desk, &agent, line, input, 0);
    ok(
        "backends add web-1 127.0.0.1:80 --pool web --pool api --pool web --weight 5 --label a.b/c=\"ü\\ --label x=1",
        "",
    );
    let added = ok("backends add web-1 --remove-label x --label rack=7", "");
    assert!(
        added.contains("labels a.b/c=\"ü\\ rack=7, pool web,api, weight 5"),
        "{added}"
    );
    ok("backends add odd\"\n'name [::1]:80 --zone fra", "");
    ok(
        "limits set ip edge/remote_address=* 20/10s --burst 7 --strict --dry-run",
        "",
    );
    ok(
        "limits set office edge/remote_address=192.0.2.0/24 unlimited",
        "",
    );
    let (exported, version) = (ok("export", ""), || {
        desk.json(&agent, &["get", "backend", "web-1"])["records"][0]["version"].clone()
    });
    let (before, windows) = (
        version(),
        format!("\u{feff}{}", exported.replace('\n', "\r\n")),
    );
    let utf16 = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [exported.clone().into_bytes(), windows.into_bytes(), utf16] {
        fs::write(desk.path("fleet.toml"), bytes).unwrap();
        assert_eq!(
            desk.json(&agent, &["apply", "fleet.toml", "--prune"])["changed"],
            false
        );
    }
    assert!(!before.is_null() && before == version());

    assert!(run(&desk, &agent, "apply - --prune", "", 3).contains("would remove all 2"));
    desk.ok(&agent, &["limits", "set", "login", "edge/*", "5/s"]);
    let without_rules = "[[backend]]\nname = 'web-1'\naddress = '10.0.0.1:80'";
    assert!(run(&desk, &agent, "apply - --prune", without_rules, 3).contains("no limit rule"));
    desk.ok(&agent, &["limits", "remove", "login"]);
    let cut = &exported[..exported.rfind("[[backend]]").unwrap()];
    assert!(run(&desk, &agent, "apply - --prune", cut, 3).contains("cut off"));
    assert!(ok("apply - --prune --allow-empty --dry-run", "").contains("  - web-1"));
    assert_eq!(ok("export", ""), exported);
    assert!(ok("apply - --prune --allow-empty", "").contains("pool api has no ready backend left"));
    assert_eq!(
        desk.json(&agent, &["export"])["message"],
        "0 backends, 0 limit rules"
    );
    ok("apply -", &exported);
    assert_eq!(ok("export", ""), exported);

    assert!(ok("drain api/web-1", "").starts_with("api/web-1"));
    assert!(ok("backends add web-1 --pool api", "").contains("it has left pool web"));
}

#[tokio::test]
async fn an_operators_orders_outlast_a_changed_file() {
    let desk = Desk::new();
    let agent = alone(&desk, "").await;
    let ok = |line: &str, input: &str| run(&desk, &agent, line, input, 0);
    ok("apply -", &file(1..=3, "weight = 10"));
    let exported = ok("export", "");
    for order in [
        "weight web-1 3",
        "disable web-2",
        "drain web-3",
        "disable static --force",
    ] {
        ok(order, "");
    }
    assert_eq!(ok("export", ""), exported);
    ok(r#"set backend web-4 {"weight":4} --json"#, ""); // as an earlier release writes `weight`
    until("the record is read", || !row(&agent, "web-4").is_null()).await;
    let said = ok("apply - --prune", &file(1..=4, "weight = 20"));
    assert!(
        said.contains("~ web-2: weight 10 to 20") && said.contains("web-1 keeps the weight 3"),
        "{said}"
    );
    for (name, weight, state) in [
        ("web-1", 3, "ready"),
        ("web-2", 20, "disabled"),
        ("web-3", 20, "drained"),
        ("web-4", 4, "ready"),
    ] {
        let row = row(&agent, name);
        assert_eq!(
            (&row["entry"]["weight"], &row["state"]),
            (&json!(weight), &json!(state)),
            "{name}"
        );
    }
    assert!(ok("weight web-1 default", "").contains("weight 20"));
    ok("apply - --prune", &file([1], ""));
    assert!(row(&agent, "web-2")["entry"]["address"].is_null() && row(&agent, "web-4").is_null());
    assert!(
        ["web-2", "static"]
            .iter()
            .all(|name| row(&agent, name)["state"] == "disabled")
    );
}

#[tokio::test]
async fn backends_that_await_their_first_check_replace_no_working_ones() {
    let desk = Desk::new();
    let agent = balancer(&desk, "[[check]]\ntcp = true").await;
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let at = |name: &str, address| {
        format!("[[backend]]\nname = '{name}'\naddress = '{address}'\npool = 'web'\n")
    };
    run(
        &desk,
        &agent,
        "apply -",
        &at("old", listener.local_addr().unwrap()),
        0,
    );
    until("it is checked", || {
        row(&agent, "old")["health"]["verdict"] == "healthy"
    })
    .await;
    for name in ["new", "old"] {
        let said = run(
            &desk,
            &agent,
            "apply - --prune",
            &at(name, reserved_port()),
            1,
        );
        assert!(said.contains("add new backends first"), "{said}");
    }
}

#[tokio::test]
async fn a_file_needs_the_grants_for_all_that_it_changes() {
    let desk = Desk::new();
    desk.grant("deploy", "writes:backend");
    desk.configure("deploy", "bind-port = 0\nroles = 'enforce'", "");
    let agent = desk.start_configured("deploy").await;
    assert!(
        run(&desk, &agent, "apply -", &(file([1], "") + RULE), 3)
            .contains("may not write lb-limit-rule")
    );
    assert!(run(&desk, &agent, "apply -", &file([1], ""), 0).contains("+ web-1"));
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn another_nodes_floor_counts_for_more_names_than_fit_a_value() {
        let desk = Desk::new();
        let balancer = balancer(&desk, "").await;
        let laptop = desk.start("ops", &[&balancer]).await;
        run(
            &desk,
            &laptop,
            "apply -",
            &file(0..600, "pool = 'web'").replace("web-", &"w".repeat(470)),
            0,
        );
        let has_all =
            || desk.json(&balancer, &["export"])["message"] == "600 backends, 0 limit rules";
        until("the balancer has the list", has_all).await;
        assert!(
            run(&desk, &laptop, "apply - --prune --allow-empty", "", 1)
                .contains("its floor is 450")
        );
    }

    #[tokio::test]
    async fn the_list_does_not_grow_beyond_its_limits() {
        let desk = Desk::new();
        let agent = alone(&desk, "").await;
        // 125 backends have 2,000 pools, whose names do not fit one request.
        let pools: Vec<_> = (0..16).map(|n| format!("@-{n:z>600}")).collect();
        run(
            &desk,
            &agent,
            "apply -",
            &file(0..125, &format!("pools = {pools:?}")),
            0,
        );
        assert_eq!(
            run(&desk, &agent, "export", "", 0)
                .matches("[[backend]]")
                .count(),
            125
        );
        for line in [
            "backends add more --pool more",
            r#"set backend more {"pool":"more"} --json"#,
        ] {
            assert!(run(&desk, &agent, line, "", 3).contains("2001 pools"));
        }
        for line in ["backends remove web-1", "backends add more --pool more"] {
            run(&desk, &agent, line, "", 0);
        }
        assert!(
            run(&desk, &agent, "apply -", &file(125..=20_000, ""), 3).contains("20001 backends")
        );
    }

    #[tokio::test]
    async fn the_floor_of_any_balancer_is_judged_on_the_end_state() {
        let desk = Desk::new();
        let balancer = balancer(&desk, "").await;
        let laptop = desk.start("ops", &[&balancer]).await;
        let apply = |flags: &str, text: String, code| {
            run(
                &desk,
                &laptop,
                &format!("apply - --prune{flags}"),
                &text,
                code,
            )
        };
        let web = |numbers| file(numbers, "pools = ['web', 'api']");
        let uses = |count: usize, last: &str| {
            desk.ok(&balancer, &["backends"])
                .contains(&format!(": {count} ready\n"))
                && row(&balancer, last)["state"] == "ready"
        };
        apply("", web(1..=4), 0);
        until("the balancer has the list", || uses(4, "web-4")).await;
        for shrunk in [
            web(1..=2),
            web(1..=2) + &file(3..=4, "pool = 'web'"),
            web(1..=2) + &file(3..=4, "pool = 'api'\nweight = 0"),
        ] {
            let said = apply("", shrunk + RULE, 1);
            assert!(said.contains("pool api would have 2 of 4"), "{said}");
        }
        assert_eq!(
            desk.json(&laptop, &["export"])["message"],
            "4 backends, 0 limit rules"
        );
        apply("", web(5..=8), 0);
        until("all are replaced, and no removal is held", || {
            uses(4, "web-8")
        })
        .await;
        apply(" --below-floor", web(5..=5), 0);
        until("the floor gives way", || uses(1, "web-5")).await;
    }

    #[tokio::test]
    async fn a_mistake_names_its_line_and_changes_nothing() {
        let desk = Desk::new();
        let agent = alone(&desk, "").await;
        let pools = format!(
            "pools = {:?}",
            (0..17).map(|n| n.to_string()).collect::<Vec<_>>()
        );
        for (wrong, line, says) in [
            (file([2], "wieght = 1"), 8, "unknown field `wieght`"),
            (file([2], "weight = -1"), 8, "a whole number"),
            (file([2], "zone = fra"), 8, "quoted"),
            (file([2], "labels = { 'a b' = 'c' }"), 8, "label name"),
            (file([2], "labels.a = \"b\\n\""), 8, "control characters"),
            (file([2], "pool = 'web '"), 8, "white space"),
            (file([2], "pool = 'web,api'"), 8, "pools = ["),
            (file([2], &pools), 8, "at most 16 pools"),
            (file([2], "").replace(":80", ""), 7, "use ip:port"),
            (file([1], ""), 6, "declared twice"),
            ("[[backend]]\nname = 'x'".into(), 6, "only a name"),
            ("[[backend]]\nzone = 'x'".into(), 5, "missing field `name`"),
            ("[[backends]]".into(), 5, "unknown field"),
            (RULE.replace("5/s", "5"), 8, "no period"),
            (RULE.replace("edge/*", "10.0.0.0/8"), 7, "never match"),
            (RULE.repeat(2), 10, "declared twice"),
        ] {
            let said = run(&desk, &agent, "apply -", &(file([1], "") + &wrong), 3);
            assert!(
                said.contains(&format!(" line {line}: ")) && said.contains(says),
                "{wrong}\n{said}"
            );
        }
        assert!(
            run(&desk, &agent, "apply -", &file(0..=20_000, ""), 3).contains("the limit is 20000")
        );
        assert!(
            run(&desk, &agent, "apply -", &file(0..=2_000, "pool = 'p@'"), 3)
                .contains("2001 pools")
        );
        let part = |part, more| json!({ "command": "apply", "part": part, "more": more, "backends": [{ "name": "a", "zone": "z" }] });
        assert_eq!(agent.connect().ask(&part(0, true))["ok"], true);
        assert_eq!(agent.connect().ask(&part(1, false))["ok"], false);
        assert_eq!(
            desk.json(&agent, &["export"])["message"],
            "0 backends, 0 limit rules"
        );
    }

    #[tokio::test]
    async fn every_order_obeys_the_floor_of_a_balancer_at_a_node_without_one() {
        let desk = Desk::new();
        let balancer = balancer(&desk, "").await;
        desk.configure(
            "ops",
            &format!("bind-port = 0\nseeds = ['{}']", balancer.address),
            "min-ready = '100%'",
        );
        let laptop = desk.start_configured("ops").await;
        run(&desk, &laptop, "apply -", &file(1..=4, "pool = 'web'"), 0);
        let has_records = || {
            desk.run(&laptop, &["get", "lb-balancers", "--json"], "")
                .out
                .contains("75%")
        };
        until("the balancer has the list", || {
            has_records() && !row(&balancer, "web-4").is_null()
        })
        .await;
        run(&desk, &laptop, "drain web-1", "", 0);
        assert_ne!(
            row(&laptop, "web-1")["state"],
            "ready",
            "its own floor holds nothing"
        );
        until("the balancer obeys", || {
            row(&balancer, "web-1")["state"] != "ready"
        })
        .await;
        for line in [
            "drain web-2",
            "disable web-2",
            "weight web-2 0",
            "backends remove web-2",
        ] {
            assert!(
                run(&desk, &laptop, line, "", 1)
                    .contains("2 of 4 backends ready, and its floor is 3")
            );
        }

        // The balancer's record decides, so nobody is waited for.
        balancer.signal("STOP");
        run(&desk, &laptop, "undrain web-1", "", 0);
        assert!(!run(&desk, &laptop, "disable web-2", "", 0).contains("no answer from"));
    }

    #[tokio::test]
    async fn an_unsynced_agent_neither_applies_nor_exports() {
        let (desk, silent) = (
            Desk::new(),
            std::net::UdpSocket::bind("127.0.0.1:0").unwrap(),
        );
        desk.configure(
            "lb-1",
            &format!(
                "bind-port = 0\nseeds = ['{}']",
                silent.local_addr().unwrap()
            ),
            "",
        );
        let agent = desk.start_configured("lb-1").await;
        let mut export = agent.connect();
        export.say(b"{\"command\":\"export\"}\n");
        assert!(run(&desk, &agent, "apply -", &file([1], ""), 3).contains("not in sync"));
        assert!(
            export.line()["error"]
                .as_str()
                .unwrap()
                .contains("not in sync")
        );
    }
}
