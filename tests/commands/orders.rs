//! Orders through agents: how they name backends, that none cancels another, and the line that each
//! leaves.

use serde_json::{Value, json};

use crate::support::{
    agents::{Agent, Desk},
    process::outcome,
    wait::until,
};

#[track_caller]
fn order(desk: &Desk, agent: &Agent, line: &str) {
    let ran = desk.run(agent, &line.split(' ').collect::<Vec<_>>(), "");
    assert_eq!(ran.code, Some(0), "{line}\n{}{}", ran.out, ran.err);
}

/// Gives an order as a user, and returns the answer.
#[track_caller]
fn order_as(desk: &Desk, agent: &Agent, user: &str, line: &str) -> String {
    let mut command = desk.command(&line.split(' ').collect::<Vec<_>>());
    command
        .env("PHALANX_SOCKET", &agent.socket)
        .env("USER", user)
        .env_remove("SUDO_USER");
    let ran = outcome(&command.output().unwrap());
    assert_eq!(ran.code, Some(0), "{line}\n{}{}", ran.out, ran.err);
    ran.out
}

async fn persisting(desk: &Desk, name: &str) -> Agent {
    desk.configure(
        name,
        "bind-port = 0\nstate-dir = 'state'\npersist-state = true",
        "",
    );
    desk.start_configured(name).await
}

fn backends(desk: &Desk, agent: &Agent) -> Vec<Value> {
    serde_json::from_value(desk.json(agent, &["backends"])["backends"].take()).unwrap()
}

/// The names of the backends that take no requests.
fn out(desk: &Desk, agent: &Agent) -> String {
    let out = backends(desk, agent)
        .into_iter()
        .filter(|backend| backend["state"] != "ready");
    out.map(|backend| backend["name"].as_str().unwrap().to_owned())
        .collect::<Vec<_>>()
        .join(" ")
}

#[tokio::test]
async fn orders_on_both_sides_of_a_cut_all_take_effect() {
    let desk = Desk::new();
    let one = persisting(&desk, "lb-1").await;
    let two = persisting(&desk, "lb-2").await;
    order(&desk, &one, "backends add web-1 10.0.0.1:80 --pool web");
    order(&desk, &one, "disable web-1 --why disk");
    order(&desk, &two, "weight web-1 7 --force");
    order(&desk, &two, "backends add web-1 10.0.0.2:80");
    order(&desk, &one, &format!("join {}", two.address));
    let late = desk.start("lb-3", &[&two]).await;
    for agent in [&one, &two, &late] {
        until(&format!("{} has all fields", agent.name), || {
            backends(&desk, agent).first().is_some_and(|backend| {
                let fields =
                    ["address", "weight", "pool"].map(|field| backend["entry"][field].clone());
                backend["state"] == "disabled"
                    && fields == [json!("10.0.0.2:80"), json!(7), json!("web")]
            })
        })
        .await;
    }
}

#[tokio::test]
async fn a_second_drain_neither_shortens_the_first_nor_takes_its_name() {
    let desk = Desk::new();
    let agent = desk.start("lb-1", &[]).await;
    order(&desk, &agent, "backends add web-1 10.0.0.1:80");
    let why = || backends(&desk, &agent)[0]["why"].clone();
    order_as(&desk, &agent, "alice", "drain web-1 --why disk");
    order_as(&desk, &agent, "alice", "drain web-1");
    let since = backends(&desk, &agent)[0]["since"].clone();
    for user in ["deploy", "alice"] {
        assert!(
            order_as(&desk, &agent, user, "drain web-1 --for 1")
                .contains("it also has alice's order")
        );
        until("the timed order has ended", || why() == "disk (alice)").await;
    }
    order_as(&desk, &agent, "bob", "drain web-1 --why fan");
    assert_eq!(
        (why(), &backends(&desk, &agent)[0]["since"]),
        (json!("disk (alice); fan (bob)"), &since)
    );
    let said = order_as(&desk, &agent, "carol", "undrain web-1 --all");
    assert!(
        said.contains("this ends alice's order") && said.contains("this ends bob's order"),
        "{said}"
    );

    order_as(&desk, &agent, "deploy", "drain web-1 --for 1");
    order_as(&desk, &agent, "alice", "drain web-1");
    until("only the timed order has ended", || {
        why() == "ordered by alice"
    })
    .await;
}

#[tokio::test]
async fn a_confirmed_order_outlasts_a_kill_with_its_author_and_time() {
    let desk = Desk::new();
    let mut agent = persisting(&desk, "lb-1").await;
    for number in 1..=3 {
        order(
            &desk,
            &agent,
            &format!("backends add web-{number} 10.0.0.{number}:80"),
        );
    }
    for line in [
        "disable web-1",
        "weight web-2 0",
        "drain web-3 --below-floor",
    ] {
        order_as(&desk, &agent, "bob", line);
    }
    let times = |agent: &Agent| {
        backends(&desk, agent)
            .iter()
            .map(|row| row["since"].clone())
            .collect::<Vec<_>>()
    };
    let before = times(&agent);
    agent.kill();
    let agent = desk.start_configured("lb-1").await;
    until("all orders are back", || {
        out(&desk, &agent) == "web-1 web-2 web-3"
    })
    .await;
    assert_eq!(times(&agent), before);
    for name in ["web-1", "web-2", "web-3"] {
        assert!(
            desk.ok(&agent, &["backends", "show", name])
                .contains(" by bob ")
        );
    }
}

#[tokio::test]
async fn forget_is_an_order_with_an_author_and_a_date() {
    let desk = Desk::new();
    let [one, two, mut three] = desk.three().await;
    three.kill();
    until("it is dead", || desk.status(&one, &["lb-3"]) == ["dead"]).await;
    order_as(&desk, &one, "bob", "forget lb-3");
    let line = || {
        desk.ok(&two, &["events"])
            .lines()
            .find(|line| line.contains("forget lb-3, by bob"))
            .map(String::from)
    };
    until("another node has the line", || line().is_some()).await;
    let shape = line()
        .unwrap()
        .replace(|letter: char| letter.is_ascii_digit(), "0");
    assert!(shape.starts_with("0000-00-00 00:00:00  order: "), "{shape}");
}

#[tokio::test]
async fn after_a_restart_a_repeated_drain_is_no_news_and_an_order_has_its_own_author() {
    let desk = Desk::new();
    let mut agent = persisting(&desk, "lb-1").await;
    for line in [
        "drain a b c --force",
        "undrain a b c",
        "drain a b c --force --why disk",
        "drain a b c --force",
    ] {
        order_as(&desk, &agent, "alice", line);
    }
    desk.restart(&mut agent).await;
    order_as(&desk, &agent, "bob", "undrain a b c --all");
    let orders = || {
        let events = desk.ok(&agent, &["events"]);
        events
            .lines()
            .filter_map(|line| Some(line.split_once("order: ")?.1.to_owned()))
            .collect::<Vec<_>>()
    };
    until("the orders are logged", || orders().len() >= 3).await;
    assert_eq!(
        orders(),
        ["a", "b", "c"].map(|name| format!("undrain {name}, by bob, at lb-1"))
    );
}

#[tokio::test]
async fn a_trial_drain_says_once_that_its_balancers_only_observe() {
    let desk = Desk::new();
    desk.write(
        "list.tmpl",
        "{% for b in backends if not b.down %}{{ b.name }}{% endfor %}",
    );
    let mut agents: Vec<Agent> = Vec::new();
    for name in ["lb-1", "lb-2"] {
        let seeds: Vec<_> = agents.iter().map(|agent| &agent.address).collect();
        let tables =
            format!("observe = true\n[[template]]\nsource = 'list.tmpl'\ntarget = '{name}.list'");
        desk.configure(name, &format!("bind-port = 0\nseeds = {seeds:?}"), &tables);
        agents.push(desk.start_configured(name).await);
    }
    order(&desk, &agents[0], "backends add web-1 10.0.0.1:80");
    order(&desk, &agents[0], "backends add web-2 10.0.0.2:80");
    until("both balancers have it", || {
        desk.ok(&agents[0], &["backends", "show", "web-1"])
            .matches("/template")
            .count()
            >= 2
    })
    .await;
    let said = desk.ok(&agents[0], &["drain", "web-1"]);
    assert!(
        said.contains("waiting for lb-1, lb-2; at each of them, the balancer only observes\n"),
        "{said}"
    );
}

#[tokio::test]
async fn an_unknown_request_or_field_is_refused_in_the_words_that_later_commands_recognise() {
    let desk = Desk::new();
    let agent = desk.start("lb-1", &[]).await;
    for request in [
        json!({ "command": "later" }),
        json!({ "command": "freeze", "later": true }),
    ] {
        let answer = agent.connect().ask(&request);
        assert!(
            answer["error"]
                .as_str()
                .unwrap()
                .starts_with("no request: unknown "),
            "{answer}"
        );
    }
}

mod slow {
    use super::*;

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
        for (words, meant) in [
            ("a d", "a d"),
            ("api/b", "b"),
            ("10.0.0.1:81", "b"),
            ("10.0.0.1", "a b"),
            ("--zone lon", "c d"),
        ] {
            for (give, lift) in [("drain", "undrain"), ("disable", "enable")] {
                order(&desk, &agent, &format!("{give} {words}"));
                assert_eq!(out(&desk, &agent), meant, "{give} {words}");
                order(&desk, &agent, &format!("{lift} {words}"));
                assert_eq!(out(&desk, &agent), "", "{lift} {words}");
            }
        }
        for (words, hint) in [
            (&["a", "e-9"][..], "e-9"),
            (&["web/b"], "web/b"),
            (&["--zone", "lonn"], "--zone lon"),
        ] {
            assert!(
                desk.fails(&agent, &[&["drain"], words].concat(), 1)
                    .contains(hint),
                "{words:?}"
            );
            assert_eq!(out(&desk, &agent), "", "a refused order changes nothing");
        }
    }

    #[tokio::test]
    async fn each_order_and_its_end_is_one_line_at_every_agent() {
        let desk = Desk::new();
        let agents = desk.three().await;
        for (line, logged) in [
            (
                "backends add web-1 10.0.0.1:80 --pool web",
                "backends add web-1 10.0.0.1:80 --pool web",
            ),
            ("weight web-1 50", "weight web-1 50"),
            ("drain web-1 --why kernel", "drain web-1"),
            ("undrain web-1", "undrain web-1"),
            ("disable web-1 --why disk", "disable web-1"),
            ("enable web-1", "enable web-1"),
            (
                "limits set logins login/* 5/min",
                "limits set logins login/* 5/min",
            ),
            ("limits remove logins", "limits remove logins"),
            ("backends remove web-1", "backends remove web-1"),
        ] {
            order_as(&desk, &agents[1], "alice", line);
            let why = line
                .split_once("--why ")
                .map_or_default(|(_, why)| format!(": {why}"));
            let text = format!("order: {logged}, by alice, at lb-2{why}");
            for agent in &agents {
                until(&format!("{} logs `{line}`", agent.name), || {
                    desk.ok(agent, &["events"])
                        .contains(&format!("order: {logged}"))
                })
                .await;
                let log = desk.log(&agent.name);
                assert_eq!(log.matches(&text).count(), 1, "{text}\n{log}");
            }
        }
    }

    #[tokio::test]
    async fn one_full_disk_fails_no_order_and_every_summary_names_it() {
        let desk = Desk::new();
        desk.write(
            "list.tmpl",
            "{% for b in backends if not b.down %}{{ b.name }}{% endfor %}",
        );
        let tables = "[[template]]\nsource = 'list.tmpl'\ntarget = 'list'\nbalancer = false";
        desk.configure("lb-1", "bind-port = 0\nstate-dir = 'state'", tables);
        let saver = desk.start_configured("lb-1").await;
        let mut other = desk.start("lb-2", &[&saver]).await;
        order(&desk, &saver, "backends add web-1 10.0.0.1:80");
        until("the file has it", || {
            desk.path("list").exists() && desk.read("list").contains("web-1")
        })
        .await;
        until("both have it", || backends(&desk, &other).len() == 1).await;
        let draft = desk.path("state/.lb-1.state.phalanx-new");
        until("no write is under way", || {
            std::fs::create_dir(&draft).is_ok()
        })
        .await;

        std::fs::remove_file(desk.path("state/lb-1.state")).unwrap();

        desk.ok(&saver, &["weight", "web-1", "2"]);
        let state = std::fs::read(desk.path("lb-2.toml.state/lb-2.state")).unwrap();
        assert!(String::from_utf8_lossy(&state).contains("weight web-1"));

        desk.ok(&other, &["drain", "web-1", "--wait", "60"]);
        let summary = || desk.json(&other, &["top"])["summary"].take();
        until("the summary has it", || {
            summary()["text"]
                .to_string()
                .contains("unable to save orders: lb-1")
        })
        .await;

        other.kill();
        let refusal = desk.fails(&saver, &["weight", "web-1", "3"], 3);
        assert!(refusal.contains("a restart may lose it"), "{refusal}");

        std::fs::remove_dir(draft).unwrap();
        desk.ok(&saver, &["weight", "web-1", "4"]);
    }
}

#[tokio::test]
async fn an_undrain_ends_only_its_users_drains() {
    let desk = Desk::new();
    let agent = desk.start("lb-1", &[]).await;
    order_as(&desk, &agent, "alice", "drain web-1 --force --why disk");
    desk.ok(&agent, &["drain", "web-1", "--why", "nightly"]);

    for undrain in [&["undrain", "web-1"][..], &["undrain", "web-1", "--wait"]] {
        let said = desk.fails(&agent, undrain, 1);
        assert!(said.contains("it still has alice's order"), "{said}");
        assert!(said.contains("undrain web-1 --all"), "{said}");
        assert_eq!(out(&desk, &agent), "web-1");
    }

    let said = desk.ok(&agent, &["undrain", "web-1", "--all"]);
    assert!(said.contains("this ends alice's order"), "{said}");
    assert!(!said.contains("nightly"), "{said}");
}
