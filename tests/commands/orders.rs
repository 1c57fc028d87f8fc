//! Orders through agents: how they name backends, that none cancels another, and the line that each leaves.

use serde_json::{Value, json};

use crate::support::{
    agents::{Agent, Desk},
    wait::until,
};

#[track_caller]
fn order(desk: &Desk, agent: &Agent, line: &str) {
    let ran = desk.run(agent, &line.split(' ').collect::<Vec<_>>(), "");
    assert_eq!(ran.code, Some(0), "{line}\n{}{}", ran.out, ran.err);
}

fn backends(desk: &Desk, agent: &Agent) -> Vec<Value> {
    serde_json::from_value(desk.json(agent, &["backends"])["backends"].take()).unwrap()
}

/// The names of the backends that take no requests.
fn out(desk: &Desk, agent: &Agent) -> String {
    let out = backends(desk, agent).into_iter().filter(|backend| backend["state"] != "ready");
    out.map(|backend| backend["name"].as_str().unwrap().to_owned()).collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn an_order_names_backends_by_name_pool_address_or_zone() {
    let desk = Desk::new();
    let agent = desk.start("lb-1", &[]).await;
    for (name, place) in [
        ("a", "10.0.0.1:80 --pool web --zone fra"),
        ("b", "10.0.0.1:81 --pool api --zone fra"),
        ("c", "10.0.0.2:80 --pool web --zone lon"),
        ("d", "10.0.0.3:80 --pool api --zone lon"),
    ] {
        order(&desk, &agent, &format!("backends add {name} {place}"));
    }
    for (words, meant) in
        [("a d", "a d"), ("api/b", "b"), ("10.0.0.1:81", "b"), ("10.0.0.1", "a b"), ("--zone lon", "c d")]
    {
        for (give, lift) in [("drain", "undrain"), ("disable", "enable")] {
            order(&desk, &agent, &format!("{give} {words}"));
            assert_eq!(out(&desk, &agent), meant, "{give} {words}");
            order(&desk, &agent, &format!("{lift} {words}"));
            assert_eq!(out(&desk, &agent), "", "{lift} {words}");
        }
    }
    for (words, hint) in
        [(&["a", "e-9"][..], "e-9"), (&["web/b"], "web/b"), (&["--zone", "lonn"], "--zone lon")]
    {
        assert!(desk.fails(&agent, &[&["drain"], words].concat(), 1).contains(hint), "{words:?}");
        assert_eq!(out(&desk, &agent), "", "a refused order changes nothing");
    }
}

#[tokio::test]
async fn orders_on_both_sides_of_a_cut_all_take_effect() {
    let desk = Desk::new();
    let start = async |name: &str| {
        desk.configure(name, "bind-port = 0\nstate-dir = 'state'\npersist-state = true", "");
        desk.start_configured(name).await
    };
    let (one, two) = (start("lb-1").await, start("lb-2").await);
    order(&desk, &one, "backends add web-1 10.0.0.1:80 --pool web");
    order(&desk, &one, "disable web-1 --why disk");
    order(&desk, &two, "weight web-1 7 --force");
    order(&desk, &two, "backends add web-1 10.0.0.2:80");
    order(&desk, &one, &format!("join {}", two.address));
    let late = desk.start("lb-3", &[&two]).await;
    for agent in [&one, &two, &late] {
        until(&format!("{} has all fields", agent.name), || {
            backends(&desk, agent).first().is_some_and(|backend| {
                let fields = ["address", "weight", "pool"].map(|field| backend["entry"][field].clone());
                backend["state"] == "disabled" && fields == [json!("10.0.0.2:80"), json!(7), json!("web")]
            })
        })
        .await;
    }
}

#[tokio::test]
async fn each_order_and_its_end_is_one_line_at_every_agent() {
    let desk = Desk::new();
    let agents = desk.three().await;
    for (line, logged) in [
        ("backends add web-1 10.0.0.1:80 --pool web", "backends add web-1 10.0.0.1:80 --pool web"),
        ("weight web-1 50", "weight web-1 50"),
        ("drain web-1 --why kernel", "drain web-1"),
        ("undrain web-1", "undrain web-1"),
        ("disable web-1 --why disk", "disable web-1"),
        ("enable web-1", "enable web-1"),
        ("limits set logins login/* 5/min", "limits set logins login/* 5/min"),
        ("limits remove logins", "limits remove logins"),
        ("backends remove web-1", "backends remove web-1"),
    ] {
        let mut command = desk.command(&line.split(' ').collect::<Vec<_>>());
        command.env("PHALANX_SOCKET", &agents[1].socket).env("USER", "alice").env_remove("SUDO_USER");
        assert!(command.output().unwrap().status.success(), "{line}");
        let why = line.split_once("--why ").map(|(_, why)| format!(": {why}")).unwrap_or_default();
        let text = format!("order: {logged}, by alice, at lb-2{why}");
        for agent in &agents {
            until(&format!("{} logs `{line}`", agent.name), || {
                desk.ok(agent, &["events"]).contains(&format!("order: {logged}"))
            })
            .await;
            let log = desk.log(&agent.name);
            assert_eq!(log.matches(&text).count(), 1, "{text}\n{log}");
        }
    }
}
