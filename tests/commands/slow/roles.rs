//! Roles with real agents: refused orders, the signer in the log, the way to `enforce`, and revoked
//! operators.

use std::fs;

use serde_json::{Value, json};

use crate::support::{
    agents::{Agent, Desk},
    nodes::id,
    process::outcome,
    wait::until,
};

/// Starts an agent. A name that begins with `ops` is an operator's, and one that ends in `disk`
/// persists its state.
async fn start(desk: &Desk, name: &str, roles: &str, seeds: &[&Agent]) -> Agent {
    if name.starts_with("ops") && !desk.path(name).exists() {
        desk.grant(name, "operator");
    }
    if !desk.path("crl.pem").exists() {
        fs::write(desk.path("crl.pem"), desk.authority.crl_pem()).unwrap();
    }
    let seeds: Vec<_> = seeds.iter().map(|seed| &seed.address).collect();
    let state = if name.ends_with("disk") {
        "state-dir = 'state'\npersist-state = true"
    } else {
        ""
    };
    let settings = format!(
        "bind-port = 0\nseeds = {seeds:?}\ntls.crl = 'crl.pem'\nroles = '{roles}'\nguard-types = ['routes']\n{state}"
    );
    // A reset needs a node that serves limits.
    desk.configure(
        name,
        &settings,
        "limits-http = 0\nlog = 'info,phalanx::state=debug,phalanx::control=debug'",
    );
    desk.start_configured(name).await
}

/// Starts an agent, and waits until it has the state of its seeds.
async fn join(desk: &Desk, name: &str, roles: &str, seeds: &[&Agent]) -> Agent {
    let agent = start(desk, name, roles, seeds).await;
    until(&format!("{name} is synced under {roles}"), || {
        is_synced(&agent)
    })
    .await;
    agent
}

async fn stop(agent: &mut Agent) {
    agent.signal("TERM");
    assert_eq!(agent.ended().await, Some(0));
}

fn ask(agent: &Agent, command: &str) -> Value {
    agent.connect().ask(&json!({ "command": command }))
}

fn list(agent: &Agent, command: &str, field: &str) -> Vec<Value> {
    serde_json::from_value(ask(agent, command)[field].take()).unwrap()
}

fn is_synced(agent: &Agent) -> bool {
    ask(agent, "info")["info"]["synced"] == true
}

/// Runs a command as alice, asserts its exit code, and returns all output.
#[track_caller]
fn run(desk: &Desk, agent: &Agent, line: &str, code: i32) -> String {
    let mut command = desk.command(&line.split(' ').collect::<Vec<_>>());
    let ran = outcome(
        &command
            .env("PHALANX_SOCKET", &agent.socket)
            .env("SUDO_USER", "alice")
            .output()
            .unwrap(),
    );
    assert_eq!(
        ran.code,
        Some(code),
        "{line} at {}\n{}{}",
        agent.name,
        ran.out,
        ran.err
    );
    ran.out + &ran.err
}

/// Gives each kind of order, for names that begin with `prefix`.
fn give_orders(desk: &Desk, agent: &Agent, prefix: &str) {
    let orders = "backends add @1 10.0.0.1:80, backends add @2 10.0.0.2:80, backends add @3 10.0.0.3:80, \
                  disable @1 --why disk, weight @2 7, drain @1 --why kernel, drain @2 --for 1h, drain @3 --below-floor, \
                  undrain @3, backends remove @3 --below-floor, limits set @ @/* 5/s, set drain @4 {\"proxy_name\":\"web\"} --json";
    for line in orders.replace('@', prefix).split(", ") {
        run(desk, agent, line, 0);
    }
}

/// The orders in force at an agent, without their writers.
fn view(agent: &Agent) -> Vec<Value> {
    let orders = |backend: Value| {
        let drains = backend["drain"]["orders"].as_array().into_iter().flatten();
        let drains: Vec<_> = drains
            .map(|order| [&order["drain"]["why"], &order["drain"]["deadline_ms"]])
            .collect();
        json!([backend["name"], backend["entry"], drains])
    };
    list(agent, "backends", "backends")
        .into_iter()
        .map(orders)
        .chain(list(agent, "limits", "rules"))
        .collect()
}

/// Waits until the agents have the same orders, those of `batches` calls of `give_orders`. Returns
/// them.
async fn agreed(agents: &[&Agent], batches: usize) -> Vec<Value> {
    let mut first = Vec::new();
    until(&format!("all have {batches} batches of orders"), || {
        first = view(agents[0]);
        let last_orders = first
            .iter()
            .filter(|one| one[0].as_str().is_some_and(|name| name.ends_with('4')));
        last_orders.count() == batches
            && first.len() == 4 * batches
            && agents.iter().all(|agent| view(agent) == first)
    })
    .await;
    first
}

fn logged_orders(agent: &Agent) -> Vec<Value> {
    list(agent, "events", "events")
        .into_iter()
        .filter(|event| event["kind"] == "order")
        .collect()
}

/// Waits for the history's entry of an order.
async fn logged(agent: &Agent, what: &str) -> Value {
    let find = || {
        logged_orders(agent)
            .into_iter()
            .find(|order| order["what"] == what)
    };
    until(&format!("{} logs `{what}`", agent.name), || {
        find().is_some()
    })
    .await;
    find().unwrap()
}

/// The beginning of the lines of the orders that a node signs.
fn signed_by(desk: &Desk, name: &str) -> String {
    let issued = desk
        .authority
        .issued()
        .into_iter()
        .find(|issued| issued.node_id == Some(id(name)))
        .unwrap();
    format!("{name} (certificate {}) signed the order: ", issued.serial)
}

fn revoke(desk: &Desk, name: &str, at: &[&Agent]) {
    desk.authority.revoke_node(&id(name)).unwrap();
    fs::write(desk.path("crl.pem"), desk.authority.crl_pem()).unwrap();
    for agent in at {
        desk.ok(agent, &["reload"]);
    }
}

#[tokio::test]
async fn an_order_without_the_grant_fails_first_and_names_the_operators() {
    let desk = Desk::new();
    desk.grant("job", "writes:drain");
    let operator = start(&desk, "ops-1", "enforce", &[]).await;
    run(&desk, &operator, "backends add web-1 10.0.0.1:80", 0);
    let (plain, job) = (
        join(&desk, "lb-1", "enforce", &[&operator]).await,
        join(&desk, "job", "enforce", &[&operator]).await,
    );
    let before = view(&operator);
    let drains =
        "drain web-1, drain unknown --wait, undrain web-1, set drain web-1 text, remove drain none";
    let others = "enable web-1, disable web-1, weight unknown 5, backends add web-1, backends remove unknown, \
                  backends remove web-1 --below-floor, limits set all * 5/s, limits remove none, limits reset key, \
                  set backend web-1 10.0.0.2:80, set routes a b, remove routes none, forget unknown, forget job";
    for (agent, lines) in [
        (&plain, drains),
        (&plain, others),
        (&plain, "roles --adopt-from job"),
        (&job, others),
    ] {
        for line in lines.split(", ") {
            let text = run(&desk, agent, line, 3);
            assert!(
                text.contains("grant") && text.contains("ops-1"),
                "{line}: {text}"
            );
        }
    }
    let is_refusal =
        |line: &str| line.contains(r#"command="undrain""#) && line.contains("lacks the grant");
    until("the debug log has the refusal", || {
        desk.log("lb-1").lines().any(is_refusal)
    })
    .await;
    for agent in [&operator, &plain, &job] {
        assert_eq!(view(agent), before);
    }
    for line in ["set notes a b", "freeze", "thaw"] {
        run(&desk, &plain, line, 0);
    }
    for line in ["drain web-1", "undrain web-1"] {
        run(&desk, &job, line, 0);
        assert_eq!(logged(&plain, line).await["signer"]["node_id"], "job");
    }
}

#[tokio::test]
async fn the_line_of_an_order_begins_with_the_certificate_that_signed_it() {
    let desk = Desk::new();
    let operator = start(&desk, "ops-1", "enforce", &[]).await;
    let plain = join(&desk, "lb-1", "enforce", &[&operator]).await;
    let signed = signed_by(&desk, "ops-1");
    let orders = "backends add a 10.0.0.1:80, weight a 5, drain a, undrain a, backends remove a, disable b --force, \
                  enable b, limits set all * 5/s, limits reset key, limits remove all, drain c --for 1s --force";
    for line in orders.split(", ") {
        run(&desk, &operator, line, 0);
        let what = line.trim_end_matches(" --force");
        for agent in [&operator, &plain] {
            let text = format!("{signed}{what}, by alice, at ops-1");
            assert_eq!(logged(agent, what).await["text"], text);
            until("the line is in the log", || {
                desk.log(&agent.name).contains(&text)
            })
            .await;
        }
    }
    run(
        &desk,
        &operator,
        r#"set drain d {"proxy_name":"web"} --json"#,
        0,
    );
    assert_eq!(
        logged(&plain, "drain d").await["signer"]["node_id"],
        "ops-1"
    );
    assert_eq!(
        logged(&plain, "undrain c").await["signer"],
        Value::Null,
        "its time is over"
    );
}

#[tokio::test]
async fn neither_the_caller_nor_another_node_can_choose_the_signer_of_a_line() {
    let desk = Desk::new();
    let one = start(&desk, "ops-1", "enforce", &[]).await;
    let two = join(&desk, "ops-2", "enforce", &[&one]).await;
    let (signed, name) = (signed_by(&desk, "ops-1"), "x".repeat(400));
    let other = format!("\n{}", signed_by(&desk, "ops-2"));
    let drain =
        json!({ "command": "drain", "backend": name, "who": other, "why": other, "force": true });
    assert_eq!(one.connect().ask(&drain)["ok"], true);
    assert_eq!(
        logged(&two, &format!("drain {name}")).await["signer"]["node_id"],
        "ops-1"
    );
    until("the truncated line has the signer", || {
        desk.log("ops-2").contains(&format!("{signed}drain xxx"))
    })
    .await;

    let (what, note) = (
        "backends add a 10.0.0.1:80",
        r#"{"who":"mallory","at_ms":1}"#,
    );
    desk.json(&two, &["set", "lb-order", what, note]);
    run(&desk, &one, "set backend a 10.0.0.1:80", 0);
    assert_eq!(
        logged(&two, what).await["text"],
        format!("{signed}{what}, at ops-1")
    );
}

#[tokio::test]
async fn roles_lists_obstacles_and_adopted_orders_and_a_reload_does_not_change_the_setting() {
    let desk = Desk::new();
    let plain = start(&desk, "lb-1", "off", &[]).await;
    assert!(run(&desk, &plain, "roles --check", 1).contains("no operator is alive"));
    run(&desk, &plain, "set routes a\x1b[2Jb c", 0);
    let operator = join(&desk, "ops-1", "report", &[&plain]).await;
    until("the order is adopted", || {
        !list(&operator, "roles", "adopted").is_empty()
    })
    .await;
    let text = run(&desk, &operator, "roles", 0);
    assert!(
        text.contains("lb-1: roles are off") && text.contains("a\u{fffd}[2Jb"),
        "{text}"
    );
    assert_eq!(
        desk.json(&operator, &["roles"])["members"]["ops-1"]["roles"],
        "report"
    );

    desk.configure(
        "lb-1",
        "bind-port = 0\ntls.crl = 'crl.pem'\nroles = 'enforce'",
        "socket-readers = 7",
    );
    let waiting = desk.json(&plain, &["reload"])["needs_restart"].to_string();
    assert!(
        ["roles", "guard-types", "socket-readers"]
            .iter()
            .all(|key| waiting.contains(key)),
        "{waiting}"
    );
}

async fn no_obstacles(agent: &Agent) {
    until("nothing is in the way", || {
        list(agent, "roles", "obstacles").is_empty()
    })
    .await;
}

#[tokio::test]
async fn a_running_cluster_goes_from_off_to_enforce_and_loses_no_order() {
    let desk = Desk::new();
    let plain = start(&desk, "lb-1", "off", &[]).await;
    let operator = join(&desk, "ops-1", "off", &[&plain]).await;
    let saving = join(&desk, "lb-disk", "off", &[&plain]).await;
    let mut agents = [plain, operator, saving];
    give_orders(&desk, &agents[0], "plain-");
    let (mut batches, mut orders) = (1, agreed(&agents.each_ref(), 1).await);
    for (roles, verdict) in [
        ("report", "nothing is in the way"),
        ("enforce", "all members enforce"),
    ] {
        for at in 0..3 {
            stop(&mut agents[at]).await;
            agents[at] = join(&desk, &agents[at].name, roles, &[&agents[(at + 1) % 3]]).await;
            assert_eq!(
                agreed(&agents.each_ref(), batches).await,
                orders,
                "{roles} at {at}"
            );
            give_orders(&desk, &agents[1], &format!("{roles}-{at}-"));
            batches += 1;
            let before = std::mem::replace(&mut orders, agreed(&agents.each_ref(), batches).await);
            assert!(before.iter().all(|order| orders.contains(order)));
        }
        let check = || {
            desk.command(&["roles", "--check"])
                .env("PHALANX_SOCKET", &agents[1].socket)
                .output()
        };
        until(verdict, || {
            let ran = outcome(&check().unwrap());
            ran.code == Some(0) && ran.out.contains(verdict)
        })
        .await;
    }
    let fresh = join(&desk, "lb-3", "enforce", &[&agents[2]]).await;
    assert_eq!(agreed(&[&fresh], batches).await, orders);
    for agent in &agents {
        assert_eq!(
            desk.counter(agent, "gossip", "orders_refused"),
            0,
            "{}",
            agent.name
        );
    }
}

#[tokio::test]
async fn revoking_one_of_two_operators_changes_no_view_and_logs_no_order() {
    let desk = Desk::new();
    let plain = start(&desk, "lb-1", "enforce", &[]).await;
    let revoked = join(&desk, "ops-1", "enforce", &[&plain]).await;
    let kept = join(&desk, "ops-2", "enforce", &[&plain]).await;
    give_orders(&desk, &revoked, "web-");
    let orders = agreed(&[&revoked, &plain, &kept], 1).await;
    run(&desk, &revoked, "drain brief --force --for 5s", 0);
    logged(&plain, "drain brief --for 5s").await;
    run(&desk, &revoked, "limits reset web-/key", 0);
    logged(&plain, "limits reset web-/key").await;
    let lines = logged_orders(&plain).len();

    revoke(&desk, "ops-1", &[&plain]);
    let is_listed = |order: &Value| order["key"] == "web-1" && order["writer"] == "ops-1";
    until("the orders are adopted", || {
        list(&kept, "roles", "adopted").iter().any(is_listed)
    })
    .await;
    no_obstacles(&kept).await;
    assert_eq!(
        logged(&plain, "undrain brief").await["why"],
        "its time is over"
    );
    let fresh = join(&desk, "lb-2", "enforce", &[&plain]).await;
    assert_eq!(agreed(&[&plain, &kept, &fresh], 1).await, orders);
    assert_eq!(
        logged_orders(&plain).len(),
        lines + 1,
        "{}",
        desk.log("lb-1")
    );
}

/// Gives orders through an operator, which then leaves and is revoked. Returns the orders.
async fn orphaned_orders(desk: &Desk, members: &[&Agent]) -> Vec<Value> {
    let mut revoked = join(desk, "ops-1", "enforce", members).await;
    give_orders(desk, &revoked, "web-");
    let orders = agreed(&[&[&revoked], members].concat(), 1).await;
    stop(&mut revoked).await;
    desk.grant("ops-2", "operator");
    revoke(desk, "ops-1", members);
    orders
}

#[tokio::test]
async fn an_operator_that_starts_after_a_revocation_adopts_what_most_members_hold() {
    let desk = Desk::new();
    let one = start(&desk, "lb-1", "enforce", &[]).await;
    let two = join(&desk, "lb-2", "enforce", &[&one]).await;
    let orders = orphaned_orders(&desk, &[&one, &two]).await;
    let operator = join(&desk, "ops-2", "enforce", &[&one]).await;
    assert_eq!(agreed(&[&one, &two, &operator], 1).await, orders);
    no_obstacles(&operator).await;
}

#[tokio::test]
async fn the_orders_that_one_member_holds_are_disputed_until_they_are_adopted_from_it() {
    let desk = Desk::new();
    let holder = start(&desk, "lb-1", "enforce", &[]).await;
    let orders = orphaned_orders(&desk, &[&holder]).await;
    let operator = start(&desk, "ops-2", "enforce", &[&holder]).await;
    until("the orders are disputed", || {
        list(&operator, "roles", "disputed").len() >= 8
    })
    .await;
    assert!(!is_synced(&operator) && view(&operator).is_empty());
    let refusal =
        r#"peer=lb-1 writer=ops-1 state_type=backend key="web-1" why="its signer is revoked""#;
    until("the debug log explains it", || {
        desk.log("ops-2").contains(refusal)
    })
    .await;
    assert!(run(&desk, &operator, "roles --check", 1).contains("--adopt-from"));
    assert!(run(&desk, &operator, "roles --adopt-from lb-1", 0).contains("orders from lb-1"));
    assert_eq!(agreed(&[&holder, &operator], 1).await, orders);
    no_obstacles(&operator).await;
    assert!(run(&desk, &operator, "roles --adopt-from lb-1", 1).contains("no disputed order"));
    run(&desk, &operator, "weight web-2 9", 0);
    let line = logged(&operator, "weight web-2 9").await;
    assert_eq!(logged_orders(&operator), [line], "an adoption is no order");
}
