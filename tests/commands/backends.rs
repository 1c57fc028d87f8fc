//! The backend commands, against agents and against programs that serve the control socket.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::UdpSocket,
    os::unix::net::UnixStream,
    process::Stdio,
    time::Duration,
};

use phalanx::{
    Cluster, control,
    lb::{
        BackendState, Fleet, FleetRules,
        drain::Drain,
        external::{BalancerCondition, BalancerStatus},
    },
};
use serde_json::{Value, json};

use crate::support::{
    agents::{Agent, Desk},
    nodes::{authority, node, started},
    process::{Outcome, outcome},
    wait::until,
};

fn run(desk: &Desk, socket: &str, arguments: &[&str]) -> Outcome {
    outcome(
        &desk
            .command(&[arguments, &["--socket", socket]].concat())
            .output()
            .unwrap(),
    )
}

#[track_caller]
fn output(desk: &Desk, socket: &str, arguments: &[&str], code: i32) -> String {
    let outcome = run(desk, socket, arguments);
    assert_eq!(
        outcome.code,
        Some(code),
        "{arguments:?}: {}{}",
        outcome.out,
        outcome.err
    );
    outcome.out + &outcome.err
}

#[tokio::test(flavor = "multi_thread")]
async fn a_program_opens_the_socket_and_the_commands_work_there() {
    let desk = Desk::new();
    let cluster = Cluster::new(node(&authority(), "lb-1", &[])).unwrap();
    let fleet = Fleet::attach(&cluster).unwrap();
    cluster.start().await.unwrap();
    let socket = "run/program.sock";
    let control = control::serve(&cluster, Some(&fleet), desk.path(socket))
        .await
        .unwrap();
    let command = |arguments: &[&str], code| output(&desk, socket, arguments, code);

    assert!(command(&["members"], 0).starts_with("1 alive\n"));
    for (order, what) in [
        ("leave", "leaves the cluster when it ends"),
        ("reload", "reads its configuration"),
    ] {
        let refusal = command(&[order], 3);
        assert!(
            refusal.contains("part of a program") && refusal.contains(what),
            "{refusal}"
        );
    }
    assert!(cluster.is_running());

    cluster.wait_synced(Duration::from_secs(60)).await.unwrap();
    let request = fleet.opened("web-1");
    let unknown = command(&["drain", "webb-1"], 1);
    assert!(
        unknown.contains("no backend webb-1; did you mean web-1?"),
        "{unknown}"
    );
    assert!(
        fleet.drains().all().is_empty(),
        "nobody else's name was drained in its place"
    );
    let waiting = command(
        &["drain", "web-1", "--why", "kernel update", "--wait", "0.3"],
        1,
    );
    assert!(waiting.contains("lb-1/program: 1 open"), "{waiting}");
    assert!(!fleet.takes_requests("web-1"));
    let ended = tokio::task::spawn_blocking({
        let mut command = desk.command(&["drain", "web-1", "--wait", "60", "--socket", socket]);
        move || outcome(&command.output().unwrap())
    });
    drop(request);
    let ended = ended.await.unwrap();
    assert_eq!(
        (ended.code, ended.out.as_str()),
        (
            Some(0),
            "web-1 is drained: no balancer has a connection left in use; a program may keep idle ones\n"
        )
    );
    assert!(
        fleet.view("web-1").why.starts_with("kernel update"),
        "to wait again gives no new order"
    );

    fleet
        .drains()
        .start("web-2", Drain::new("web", "deploy", "new release"))
        .unwrap();
    assert!(command(&["undrain", "web-2"], 1).contains("deploy's order"));
    assert!(command(&["undrain", "web-2", "--all"], 0).contains("takes requests again"));
    assert_eq!(fleet.view("web-2").state, BackendState::Ready);
    assert!(command(&["undrain", "web-2"], 1).contains("no backend web-2"));

    control.close().await;
    assert!(!desk.path(socket).exists());
    command(&["members"], 4);
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_condition_that_balancers_has_shown_is_in_the_nodes_record() {
    let desk = Desk::new();
    let cluster = started(node(&authority(), "lb-1", &[])).await;
    let fleet = Fleet::attach(&cluster).unwrap();
    let _control = control::serve(&cluster, Some(&fleet), desk.path("sock"))
        .await
        .unwrap();
    let balancer = fleet.balancer("haproxy");
    for why in ["first reason", "second reason"] {
        balancer.report_silence(BalancerStatus::new(BalancerCondition::Stopped, why));
        until("it is shown", || {
            run(&desk, "sock", &["balancers"]).out.contains(why)
        })
        .await;
        let record = output(&desk, "sock", &["get", "lb-balancers", "--json"], 0);
        assert!(record.contains(why), "{record}");
    }
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_that_takes_the_node_over_has_the_socket_too() {
    let desk = Desk::new();
    let authority = authority();
    let [one, two] = [(); 2].map(|()| Cluster::new(node(&authority, "lb-1", &[])).unwrap());
    one.take_over(desk.path("upgrade")).await.unwrap();
    let _old = control::serve(&one, None, desk.path("sock")).await.unwrap();
    let other = started(node(&authority, "lb-2", &[&one])).await;
    let taken = control::serve(&other, None, desk.path("sock")).await;
    assert!(
        matches!(taken, Err(phalanx::Error::SocketTaken { .. })),
        "another node does not get it"
    );
    two.take_over(desk.path("upgrade")).await.unwrap();
    let _new = control::serve(&two, None, desk.path("sock")).await.unwrap();
    assert!(output(&desk, "sock", &["members"], 0).contains("2 alive"));
    assert!(output(&desk, "sock", &["backends"], 3).contains("shares no backends"));
    for cluster in [one, two, other] {
        cluster.stop().await.unwrap();
    }
}

#[tokio::test]
async fn set_refuses_an_order_that_nobody_can_read_and_warns_of_other_records() {
    let desk = Desk::new();
    let one = desk.start("lb-1", &[]).await;
    let two = desk.start("lb-2", &[&one]).await;
    let listed = |agent| {
        desk.json(agent, &["backends"])["backends"]
            .as_array()
            .unwrap()
            .len()
    };
    // Also asserts that there is no warning.
    desk.ok(&one, &["set", "backend", "web-1", "10.0.0.1:80"]);
    until("the entry is listed", || listed(&two) == 1).await;

    for of in ["health", "circuit-breaker"] {
        let Outcome { code, out, err } = desk.run(&one, &["set", of, "web-1", "up"], "");
        assert_eq!(
            (code, out),
            (Some(0), format!("{of}/web-1 = up\n")),
            "{err}"
        );
        assert!(
            err.starts_with("warning: the record is stored, but "),
            "{err}"
        );
        let stored = || desk.run(&two, &["get", of, "web-1", "--json"], "").out;
        until(of, || stored().contains(r#""value":"up""#)).await;
    }

    let refusal = desk.fails(&one, &["set", "backend", "web-1", "10.0.0.1"], 3);
    assert!(refusal.contains("10.0.0.4:80"), "{refusal}");
    assert_eq!(listed(&one), 1);

    desk.fails(&one, &["set", "lb-limit-rule", "all", "up"], 3);
    assert!(
        desk.fails(&one, &["set", "drain", "web-1", "{}", "--json"], 3)
            .contains("proxy_name")
    );
}

#[tokio::test]
async fn an_agent_without_a_balancer_keeps_no_drain_waiting() {
    let desk = Desk::new();
    let one = desk.start("lb-1", &[]).await;
    desk.ok(&one, &["backends", "add", "web-1", "10.0.0.1:80"]);
    assert!(
        desk.ok(&one, &["drain", "web-1", "--wait", "60"])
            .contains("no balancer has it")
    );
}

#[tokio::test]
async fn odd_names_and_reasons_stay_text_in_every_command() {
    let desk = Desk::new();
    let one = desk.start("lb-1", &[]).await;
    let odd = "a\nb\x1b[2J\u{202e}'$x";
    for command in [
        &["backends", "add", odd, "127.0.0.1:1"][..],
        &["drain", odd, "--why", odd],
        &["disable", odd, "--why", odd],
        &["backends"],
        &["backends", "show", odd],
        &["top"],
        &["events"],
        &["undrain", odd],
        &["backends", "remove", odd],
    ] {
        let text = desk.ok(&one, command);
        assert!(
            !text.contains(['\x1b', '\u{202e}']) && !text.contains("a\nb"),
            "{command:?}: {text:?}"
        );
    }
}

#[tokio::test]
async fn commands_report_what_an_order_did_and_did_not_change() {
    let desk = Desk::new();
    let one = desk.start("lb-1", &[]).await;
    assert!(
        desk.fails(&one, &["backends", "add", "web-1"], 3)
            .contains("nothing to add")
    );
    for number in [10, 2, 3] {
        desk.ok(
            &one,
            &[
                "backends",
                "add",
                &format!("web-{number}"),
                &format!("127.0.0.1:{number}"),
            ],
        );
    }
    assert!(
        !desk
            .ok(&one, &["drain", "web-3", "--why", "kernel update"])
            .contains("waiting for \n")
    );
    desk.ok(&one, &["drain", "web-3", "--for", "600"]);
    let shown = desk.ok(&one, &["backends", "show", "web-3"]);
    assert!(
        shown.contains("for 10 min: kernel update") && shown.contains("\n  since "),
        "{shown}"
    );
    assert!(
        desk.ok(&one, &["enable", "web-3"])
            .contains("it takes no requests: it is drain")
    );
    let list = desk.ok(&one, &["backends"]);
    assert!(
        ["web-3", "web-2", "web-10"]
            .map(|name| list.find(name).unwrap())
            .is_sorted(),
        "{list}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn watchers_that_give_up_on_an_unsynced_node_free_their_connections() {
    let desk = Desk::new();
    // Never started, so never synced.
    let cluster = Cluster::new(node(&authority(), "lb-1", &[])).unwrap();
    let fleet = Fleet::attach(&cluster).unwrap();
    let _control = control::serve(&cluster, Some(&fleet), desk.path("sock"))
        .await
        .unwrap();
    for _ in 0..64 {
        let mut watcher = UnixStream::connect(desk.path("sock")).unwrap();
        writeln!(
            watcher,
            "{}",
            json!({ "command": "watch", "backends": true })
        )
        .unwrap();
    }
    until("commands are answered again", || {
        run(&desk, "sock", &["events"]).code == Some(0)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_has_never_joined_confirms_no_drain() {
    let desk = Desk::new();
    let silent_seed = UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut config = node(&authority(), "ops", &[]);
    config.seeds = vec![silent_seed.local_addr().unwrap().to_string()];
    let cluster = started(config).await;
    let mut rules = FleetRules::default();
    rules.drains.absence = Duration::from_millis(100);
    let fleet = Fleet::attach_with(&cluster, rules).unwrap();
    let _control = control::serve(&cluster, Some(&fleet), desk.path("sock"))
        .await
        .unwrap();

    let answer = output(
        &desk,
        "sock",
        &["drain", "web-1", "--force", "--wait", "60"],
        1,
    );
    assert!(
        answer.contains("this node has not joined its cluster"),
        "{answer}"
    );
    let refusal = output(&desk, "sock", &["drain", "api-2"], 1);
    assert!(
        refusal.contains("not in sync") && !refusal.contains("--force"),
        "{refusal}"
    );
    cluster.stop().await.unwrap();
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_founder_without_most_seeds_names_them_and_confirms_no_drain() {
        let (desk, authority) = (Desk::new(), authority());
        let silent_seed = UdpSocket::bind("127.0.0.1:0").unwrap();
        let silent = silent_seed.local_addr().unwrap().to_string();
        let mut config = node(&authority, "lb-1", &[]);
        config.seeds = vec![silent.clone()];
        config.require_most_seeds = false;
        let cluster = started(config).await;

        let mut config = node(&authority, "lb-2", &[&cluster]);
        config.seeds.push(silent.clone());
        config.require_most_seeds = false;
        let peer = started(config).await;
        let _peer_fleet = Fleet::attach(&peer).unwrap();

        let fleet = Fleet::attach(&cluster).unwrap();
        let _control = control::serve(&cluster, Some(&fleet), desk.path("sock"))
            .await
            .unwrap();
        let synced = cluster.wait_synced(Duration::from_secs(60)).await.unwrap();
        assert_eq!(synced.silent_seeds, 1);
        drop(fleet.opened("web-1"));

        let top: Value =
            serde_json::from_str(&output(&desk, "sock", &["top", "--json"], 0)).unwrap();
        assert_eq!(top["summary"]["level"], "warn");
        assert!(top["summary"]["text"].as_str().unwrap().contains(&silent));

        let skipping = ["drain", "web-1", "--force", "--wait", "60", "--skip-lost"];
        assert!(output(&desk, "sock", &skipping, 0).contains(&silent));
        let refusal = output(&desk, "sock", &skipping[..5], 1);
        assert!(refusal.contains(&silent) && refusal.contains("--skip-lost"));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_list_of_backends_is_kept_by_hand_at_any_agent() {
        let desk = Desk::new();
        let one = desk.start("lb-1", &[]).await;
        let two = desk.start("lb-2", &[&one]).await;
        let entry = |agent, name: &str| {
            let output = desk.json(agent, &["backends"]);
            output["backends"]
                .as_array()
                .unwrap()
                .iter()
                .find(|one| one["name"] == name)
                .cloned()
                .unwrap_or_default()
        };
        assert!(
            desk.ok(&one, &["backends"])
                .contains("phalanx backends add")
        );
        desk.ok(
            &one,
            &[
                "backends",
                "add",
                "web-1",
                "10.0.0.1:80",
                "--weight",
                "5",
                "--pool",
                "web",
            ],
        );
        until("the other has it", || {
            entry(&two, "web-1")["entry"]["address"] == "10.0.0.1:80"
        })
        .await;
        desk.ok(&two, &["backends", "add", "web-1", "--zone", "fra"]);
        until("what was left out stays", || {
            let entry = &entry(&one, "web-1")["entry"];
            entry["zone"] == "fra" && entry["weight"] == 5 && entry["address"] == "10.0.0.1:80"
        })
        .await;
        assert!(
            desk.fails(&one, &["backends", "add", "web-2", "10.0.0.1"], 3)
                .contains("ip:port")
        );

        disable_under_watch(&desk, &two);
        assert!(desk.ok(&one, &["backends"]).contains("1 disabled"));
        desk.ok(&one, &["enable", "web-1"]);
        desk.ok(&one, &["weight", "web-1", "default"]);
        until("it is on, and weighs what it is configured with", || {
            let shown = entry(&two, "web-1");
            shown["state"] == "ready" && shown["entry"]["weight"].is_null()
        })
        .await;
        assert!(
            desk.fails(&one, &["weight", "wbe-1", "3"], 1)
                .contains("did you mean web-1?")
        );
        assert!(
            desk.ok(&one, &["disable", "db-1", "--force"])
                .contains("db-1: disabled")
        );
        desk.ok(&one, &["enable", "db-1"]);
        assert_eq!(
            entry(&one, "db-1"),
            Value::Null,
            "nothing is left to say of it"
        );
        let happened = desk.ok(&one, &["events"]);
        assert!(
            happened.contains("backend web-1 is disabled: wrong release"),
            "{happened}"
        );
        desk.ok(&one, &["backends", "remove", "web-1"]);
        assert!(
            desk.fails(&one, &["backends", "remove", "web-1"], 1)
                .contains("no backend web-1")
        );
    }

    /// Disables web-1 at an agent, and checks what a watch at lb-1 shows.
    fn disable_under_watch(desk: &Desk, agent: &Agent) {
        let mut command = desk.command(&["watch", "--backends", "--json", "--socket", "lb-1.sock"]);
        let mut watch = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();
        let mut next = || serde_json::from_str::<Value>(&lines.next().unwrap().unwrap()).unwrap();
        let first = next();
        assert_eq!(
            (&first["kind"], &first["backend"]["name"]),
            (&json!("backend"), &json!("web-1")),
            "{first}"
        );
        let complete = next();
        assert_eq!(
            (&complete["kind"], &complete["backends"]),
            (&json!("complete"), &json!(1))
        );
        desk.ok(agent, &["disable", "web-1", "--why", "wrong release"]);
        let off = next();
        assert_eq!(
            (&off["was"], &off["backend"]["state"]),
            (&json!("ready"), &json!("disabled")),
            "{off}"
        );
        assert!(
            off["backend"]["why"]
                .as_str()
                .unwrap()
                .starts_with("wrong release"),
            "{off}"
        );
        watch.kill().unwrap();
        watch.wait().unwrap();
    }
}
