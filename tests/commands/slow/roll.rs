//! `phalanx roll` with real agents and commands, but without balancers.

mod plans;
mod releases;

use std::{fs, io::Write as _, process::Stdio};

use serde_json::{Value, json};

use crate::support::{
    agents::{Agent, Desk, PHALANX},
    process::{Process, outcome},
    skip::require_script,
    wait::until,
};

/// Notes each deploy, and waits while a file `hold` exists. A file `NAME.deploy` is a further
/// script for that backend.
const RUN: &str = concat!(
    r#"echo "$BACKEND $BACKEND_HOST $BACKEND_ADDRESS" >>runs; while [ -e hold ]; do sleep 0.05; done; "#,
    r#"[ ! -e "$BACKEND.deploy" ] || sh "$BACKEND.deploy""#
);
const COMMANDS: [&str; 6] = [
    "--run",
    RUN,
    "--ready",
    r#"test ! -e "$BACKEND.bad""#,
    "--steady",
    "0",
];

fn arguments<'a>(more: &[&'a str]) -> Vec<&'a str> {
    [more, &COMMANDS].concat()
}

fn roll<'a>(more: &[&'a str]) -> Vec<&'a str> {
    [&["roll"], more, &COMMANDS].concat()
}

/// Lists web-1 and the following backends in pool web, each on a host of its own.
fn list(desk: &Desk, agent: &Agent, count: usize) {
    for number in 1..=count {
        desk.ok(
            agent,
            &[
                "backends",
                "add",
                &format!("web-{number}"),
                &format!("10.0.0.{number}:80"),
                "--pool",
                "web",
            ],
        );
    }
    desk.write("runs", "");
}

async fn two_agents(desk: &Desk, backends: usize) -> [Agent; 2] {
    let one = desk.start("ops-1", &[]).await;
    let two = desk.start("ops-2", &[&one]).await;
    list(desk, &one, backends);
    until("both have the list", || {
        desk.ok(&two, &["backends"])
            .contains(&format!("{backends} ready"))
    })
    .await;
    [one, two]
}

fn runs(desk: &Desk) -> Vec<String> {
    desk.read("runs")
        .lines()
        .map(|line| line.split(' ').next().unwrap().into())
        .collect()
}

fn release(desk: &Desk, file: &str) {
    fs::remove_file(desk.path(file)).unwrap();
}

#[tokio::test]
async fn a_roll_reports_each_step_and_skips_what_others_have_taken_out() {
    let desk = Desk::new();
    let [agent, _] = &two_agents(&desk, 6).await;
    desk.ok(
        agent,
        &["backends", "add", "web-10", "[::1]:80", "--pool", "web"],
    );
    agent
        .connect()
        .ask(&json!({ "command": "drain", "backend": "web-2", "who": "zoe", "why": "disk swap" }));
    desk.ok(agent, &["disable", "web-3"]);
    let plan = desk.ok(agent, &roll(&["--pool", "web", "--dry-run"]));
    assert!(
        plan.contains("BACKEND=web-1 BACKEND_HOST=10.0.0.1 BACKEND_ADDRESS=10.0.0.1:80 sh -c"),
        "{plan}"
    );
    assert_eq!(runs(&desk), [""; 0]);

    let said = desk.ok(agent, &roll(&["--pool", "web"]));
    assert_eq!(said.lines().count(), 2 + 5 * 4 + 1, "{said}");
    assert!(
        said.contains("zoe has drained web-2: disk swap") && said.contains("web-3 is disabled"),
        "{said}"
    );
    assert!(
        said.ends_with("rolled 5 of 7; skipped web-2 and web-3\n"),
        "{said}"
    );
    assert_eq!(runs(&desk), ["web-1", "web-4", "web-5", "web-6", "web-10"]);
    assert!(desk.read("runs").ends_with("web-10 ::1 [::1]:80\n"));
    assert!(
        desk.ok(agent, &["backends"])
            .contains("1 drained, 1 disabled, 5 ready")
    );

    let lines = desk.ok(agent, &roll(&["web-1", "--json"]));
    let objects: Vec<Value> = lines
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let steps: Vec<_> = objects
        .iter()
        .map(|object| object["step"].as_str())
        .collect();
    assert_eq!(
        steps,
        [Some("drain"), Some("run"), Some("ready"), Some("use"), None]
    );
    assert_eq!(objects[4]["done"], json!(["web-1"]));
}

#[tokio::test]
async fn bad_input_is_refused_before_any_order() {
    let desk = Desk::new();
    let [agent, _] = &two_agents(&desk, 4).await;
    for (name, address, pool) in [
        ("db-1", "10.0.1.1:5432", "db"),
        ("a;reboot", "10.0.2.1:80", "semicolon"),
        ("dash", "-oProxyCommand:80", "dash"),
    ] {
        let entry = json!({ "address": address, "pool": pool }).to_string();
        desk.ok(agent, &["set", "backend", name, &entry, "--json"]);
    }
    for (more, code, words) in [
        (&["--pool", "wbe"][..], 1, "no backend in pool wbe"),
        (&["--pool", "webs"], 1, "did you mean --pool web?"),
        (&["web-1", "web-9"], 1, "no backend web-9"),
        (&["db-1", "--pool", "web"], 1, "no backend db-1 in pool web"),
        (&["--pool", "db"], 1, "too small"),
        (
            &["--pool", "web", "--min-ready", "4"],
            1,
            "lower --min-ready",
        ),
        (
            &["--pool", "semicolon", "--min-ready", "0"],
            3,
            "a shell or a command could misread \"a;reboot\"",
        ),
        (&["web-1", "dash", "--min-ready", "0"], 3, "-oProxyCommand"),
        (&["--pool", "web", "--at-once", "0"], 2, "--at-once"),
        (&[], 2, "BACKEND"),
    ] {
        let said = desk.fails(agent, &roll(more), code);
        assert!(said.contains(words), "{more:?}: {said}");
    }
    for (commands, words) in [
        (&["--run", "true"][..], "--ready"),
        (&["--run", " ", "--ready", "true"], "--run: it is empty"),
        (
            &["--run", "./runs v2", "--ready", "true"],
            "there is no program \"./runs\"",
        ),
        (
            &["--run", "true", "--ready", "crul -f"],
            "--ready: there is no program \"crul\"",
        ),
        (
            &["--run", "echo 'v2", "--ready", "true"],
            "the shell cannot read it",
        ),
    ] {
        let said = desk.fails(agent, &[&["roll", "--pool", "web"], commands].concat(), 2);
        assert!(said.contains(words), "{commands:?}: {said}");
    }
    assert!(!desk.ok(agent, &["events"]).contains("order: drain"));
    desk.ok(agent, &roll(&["--pool", "db", "--min-ready", "0"]));
}

#[tokio::test]
async fn a_host_goes_with_all_its_backends_and_an_address_with_all_its_names() {
    let desk = Desk::new();
    let [agent, _] = &two_agents(&desk, 4).await;
    for (name, address) in [
        ("api-1", "10.0.0.1:81"),
        ("api-2", "10.0.0.2:80"),
        ("api-3", "10.0.0.3:81"),
    ] {
        desk.ok(agent, &["backends", "add", name, address, "--pool", "api"]);
    }
    for (word, drained) in [
        ("10.0.0.1", ["web-1", "api-1"]),
        ("web-2", ["web-2", "api-2"]),
    ] {
        desk.write("runs", "");
        desk.write("hold", "");
        let rolling = desk.roll("alice", agent, &arguments(&[word]));
        until("the command runs", || runs(&desk).len() == 1).await;
        for name in drained {
            assert!(
                desk.ok(agent, &["backends", "show", name])
                    .contains("is drained"),
                "{name}"
            );
        }
        release(&desk, "hold");
        rolling.ends(0, "rolled 1 of 1").await;
        assert_eq!(runs(&desk).len(), 1);
    }
    desk.write("web-1.bad", "");
    assert!(
        desk.fails(agent, &roll(&["10.0.0.1", "--wait", "2"]), 5)
            .contains("10.0.0.1 is not ready")
    );
    assert!(
        desk.fails(agent, &roll(&["web-3", "10.0.0.3"]), 3)
            .contains("both take web-3 out")
    );
}

#[tokio::test]
async fn a_roll_is_shown_everywhere_keeps_others_out_and_ends_only_its_own_order() {
    let desk = Desk::new();
    let [here, there] = &two_agents(&desk, 4).await;
    desk.write("hold", "");
    let first = desk.roll("alice", here, &arguments(&["--pool", "web", "--why", "v2"]));
    let shown = "of alice at ops-1 is at web-1 in pool web (1 of 4): v2";
    until("the other node shows the roll", || {
        desk.summary(there).contains(shown)
    })
    .await;
    assert!(desk.ok(there, &["backends"]).contains(shown));
    assert!(
        desk.ok(there, &roll(&["web-4", "--dry-run"]))
            .contains(shown)
    );
    for agent in [here, there] {
        assert!(desk.fails(agent, &roll(&["web-4"]), 1).contains(shown));
    }

    until("the command runs", || runs(&desk) == ["web-1"]).await;
    desk.ok(here, &["drain", "web-1", "--why", "disk swap"]);
    release(&desk, "hold");
    first.ends(0, "web-1 (1 of 4): kept out: ").await;
    let orders = desk.json(here, &["backends"])["backends"][0]["drain"]["orders"].take();
    assert_eq!(orders.as_array().unwrap().len(), 1);
    assert_eq!(orders[0]["drain"]["why"], "disk swap");
    until("the claim has ended", || {
        !desk.summary(there).contains("alice")
    })
    .await;
}

#[tokio::test]
async fn of_rolls_that_begin_at_once_exactly_one_runs() {
    let desk = Desk::new();
    let agents = two_agents(&desk, 4).await;
    desk.write("hold", "");
    let start = |(name, at): (&'static str, usize)| {
        desk.roll(name, &agents[at], &arguments(&["--pool", "web"]))
    };
    let mut rolls = Vec::from([("alice", 0), ("bob", 1), ("carol", 0), ("dave", 1)].map(start));
    until("three have ended", || {
        rolls
            .iter_mut()
            .map(|it| it.process.has_ended())
            .filter(|ended| *ended)
            .count()
            == 3
    })
    .await;
    release(&desk, "hold");
    let mut codes = Vec::new();
    for rolling in rolls {
        codes.push(rolling.ended().await.code.unwrap());
    }
    codes.sort_unstable();
    assert_eq!(codes, [0, 1, 1, 1]);
    assert_eq!(runs(&desk), ["web-1", "web-2", "web-3", "web-4"]);
}

#[tokio::test]
async fn the_command_that_an_error_names_takes_over_the_drain_first() {
    let desk = Desk::new();
    let [here, there] = &two_agents(&desk, 4).await;
    desk.write("web-2.deploy", "rm $0; touch web-2.bad");
    let rolling = desk.roll(
        "alice",
        here,
        &arguments(&["--pool", "web", "--wait", "3", "--why=-it's v2"]),
    );
    let error =
        "error: web-2 is not ready within 3s, and stays drained; web-3 and web-4 are untouched\n";
    let stopped = rolling.ends(5, error).await;
    assert!(
        stopped
            .err
            .contains("next: phalanx roll web-2 web-3 web-4 --pool web --run"),
        "{}",
        stopped.err
    );
    until("the drain has spread", || {
        desk.ok(there, &["backends"]).contains("1 drained")
    })
    .await;
    assert!(
        desk.ok(there, &roll(&["--pool", "web", "--dry-run"]))
            .contains("web-2 (1 of 4): an earlier roll")
    );

    release(&desk, "web-2.bad");
    desk.go_on(there, &stopped);
    assert_eq!(runs(&desk), ["web-1", "web-2", "web-2", "web-3", "web-4"]);
    assert!(desk.ok(there, &["backends"]).contains("4 ready"));
}

#[tokio::test]
async fn a_signal_reaches_all_processes_of_the_command_and_leaves_the_drain() {
    let desk = Desk::new();
    let [agent, _] = &two_agents(&desk, 2).await;
    desk.write(
        "child",
        "trap 'echo child >>told; exit' TERM; echo web-1 >>runs; while :; do sleep 0.05; done",
    );
    let run = "trap 'wait; echo parent >>told; exit 7' TERM; sh child & wait";
    let rolling = desk.roll(
        "alice",
        agent,
        &["--pool", "web", "--run", run, "--ready", "true", "--json"],
    );
    until("the command runs", || runs(&desk).len() == 1).await;
    rolling.process.signal("TERM");
    let stopped = rolling.ends(5, "exit status: 7").await;
    assert_eq!(desk.read("told"), "child\nparent\n");
    let last: Value = serde_json::from_str(stopped.out.lines().last().unwrap()).unwrap();
    assert_eq!(
        [&last["left_out"], &last["untouched"]],
        [&json!(["web-1"]), &json!(["web-2"])]
    );
    assert!(desk.ok(agent, &["backends"]).contains("1 drained"));
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_hangup_interrupts_a_roll_unless_it_runs_under_nohup() {
    let desk = Desk::new();
    let [agent, _] = &two_agents(&desk, 2).await;
    for (wrapper, code) in [(&["env", "--default-signal=HUP"][..], 5), (&["nohup"], 0)] {
        desk.write("runs", "");
        desk.write("hold", "");
        let mut command = desk.command_of(
            wrapper[0],
            &[&wrapper[1..], &[PHALANX], &roll(&["web-1"])].concat(),
        );
        let mut rolling = desk.logged(
            "roll",
            command
                .env("PHALANX_SOCKET", &agent.socket)
                .stdout(Stdio::null()),
        );
        until("the command runs", || runs(&desk).len() == 1).await;
        rolling.signal("HUP");
        if code == 0 {
            release(&desk, "hold");
        }
        assert_eq!(rolling.ended().await, Some(code));
    }
}

#[tokio::test]
async fn a_roll_waits_for_room_and_a_lost_balancer_stops_it() {
    let desk = Desk::new();
    let [agent, _] = &two_agents(&desk, 2).await;
    desk.ok(agent, &["drain", "web-2"]);
    let said = desk.fails(agent, &roll(&["web-1", "--wait", "1"]), 1);
    assert!(
        said.contains("web-1 has no room within 1s (pool web would have 0 of 2"),
        "{said}"
    );
    desk.ok(agent, &["undrain", "web-2"]);

    desk.configure(
        "lb-1",
        &format!("bind-port = 0\nseeds = ['{}']", agent.address),
        "[haproxy]\nsocket = 'nowhere.sock'",
    );
    let mut lost = desk.start_configured("lb-1").await;
    until("it is a member", || {
        desk.status(agent, &["lb-1"]) == ["alive"]
    })
    .await;
    lost.kill();
    until("it is dead", || desk.status(agent, &["lb-1"]) == ["dead"]).await;
    let said = desk.fails(agent, &roll(&["web-1", "--wait", "2"]), 1);
    assert!(
        said.contains("lb-1") && said.contains("--skip-lost"),
        "{said}"
    );
    assert_eq!(runs(&desk), [""; 0]);
    assert!(desk.ok(agent, &["backends"]).contains("2 ready"));

    // The agent may only be restarting, so the roll first waits for it.
    let rolled = desk.run(agent, &roll(&["web-1", "--skip-lost"]), "");
    assert_eq!(rolled.code, Some(0), "{}", rolled.err);
    assert!(rolled.err.contains("draining, 20 s"), "{}", rolled.err);
    assert!(
        rolled.out.contains("lb-1 never confirmed"),
        "{}",
        rolled.out
    );
}

#[tokio::test]
async fn with_roles_only_an_operator_rolls_and_no_other_member_can_claim_a_pool() {
    let desk = Desk::new();
    let mut agents: Vec<Agent> = Vec::new();
    desk.grant("ops", "operator");
    desk.grant("drainer", "writes:drain");
    for name in ["ops", "drainer", "plain"] {
        let seeds: Vec<_> = agents.iter().map(|agent| &agent.address).collect();
        desk.configure(
            name,
            &format!("bind-port = 0\nseeds = {seeds:?}\nroles = 'enforce'"),
            "",
        );
        agents.push(desk.start_configured(name).await);
    }
    list(&desk, &agents[0], 2);
    assert!(
        desk.fails(&agents[1], &roll(&["web-1"]), 3)
            .contains("only an operator may roll")
    );
    assert!(
        desk.fails(&agents[2], &roll(&["web-1"]), 3)
            .contains("lacks the grant")
    );

    desk.write("hold", "");
    let rolling = desk.roll("alice", &agents[0], &arguments(&["--pool", "web"]));
    let claims = |agent| desk.run(agent, &["get", "lb-roll", "--json"], "").out;
    until("the type is known", || claims(&agents[2]).contains("alice")).await;
    let claim =
        json!({ "epoch": u64::MAX, "pools": ["web"], "who": "mallory", "is_running": true });
    desk.ok(
        &agents[2],
        &["set", "lb-roll", "1", &claim.to_string(), "--json"],
    );
    until("the false claim has arrived", || {
        claims(&agents[0]).contains("mallory")
    })
    .await;
    release(&desk, "hold");
    rolling.ends(0, "rolled 2 of 2").await;
}

#[tokio::test]
async fn a_terminal_shows_the_current_step_and_one_line_for_each_backend() {
    if !require_script() {
        return;
    }
    let desk = Desk::new();
    let [agent, _] = &two_agents(&desk, 2).await;
    let line = format!("{PHALANX} roll web-1 --run 'printf deployed' --ready true --steady 2");
    let mut terminal = desk.command_of("script", &["-qec", &line, "/dev/null"]);
    terminal
        .env("PHALANX_SOCKET", &agent.socket)
        .env("TERM", "xterm")
        .stdin(Stdio::null());
    let screen = outcome(&terminal.output().unwrap()).out;
    assert!(
        screen.contains("web-1 (1 of 1): waiting until ready, "),
        "{screen:?}"
    );
    let lines: Vec<_> = screen
        .lines()
        .map(|line| line.rsplit("\x1b[K").next().unwrap().trim_end())
        .collect();
    assert_eq!(
        [lines[0], lines[2]],
        ["deployed", "rolled 1 of 1"],
        "{screen:?}"
    );
    assert!(
        lines[1].starts_with("web-1 (1 of 1): drained in")
            && lines[1].contains(" s, returned, but no balancer"),
        "{screen:?}"
    );
}

#[tokio::test]
async fn a_command_that_asks_at_the_terminal_fails_at_once() {
    if !require_script() {
        return;
    }
    let desk = Desk::new();
    let [agent, _] = &two_agents(&desk, 2).await;
    let line = format!("{PHALANX} roll web-1 --run 'timeout 600 sh ask' --ready true --wait 100");
    desk.write(
        "ask",
        "printf 'pass%s: ' word >/dev/tty; read answer </dev/tty",
    );
    let mut terminal = desk.command_of("script", &["-qec", &line, "/dev/null"]);
    terminal
        .env("PHALANX_SOCKET", &agent.socket)
        .env("TERM", "xterm")
        .stdin(Stdio::null());
    let ran = outcome(&terminal.output().unwrap());
    assert_eq!(ran.code, Some(5), "{}", ran.out);
    assert!(
        ran.out.contains("have no terminal") && ran.out.contains("--run ended with"),
        "{}",
        ran.out
    );
    assert!(!ran.out.contains("password:"), "{}", ran.out);
}

#[tokio::test]
async fn an_answer_to_a_remote_prompt_is_neither_echoed_nor_left_for_the_shell() {
    if !require_script() {
        return;
    }
    let desk = Desk::new();
    let [agent, _] = &two_agents(&desk, 2).await;
    let roll = format!("{PHALANX} roll web-1 --run 'sh ask' --ready true");
    // A signal from the keyboard would discard the input by itself, so the test ends the command.
    desk.write("ask", "echo $$ >pid; printf 'Password: '; exec sleep 600");
    let line = format!("{roll}; echo ended; read next; echo \"shell: $next\"");
    let mut terminal = desk.command_of("script", &["-qec", &line, "/dev/null"]);
    terminal
        .env("PHALANX_SOCKET", &agent.socket)
        .env("TERM", "xterm")
        .stdin(Stdio::piped());
    let mut session =
        Process::spawn(terminal.stdout(fs::File::create(desk.path("screen")).unwrap()));
    let mut keyboard = session.0.stdin.take().unwrap();
    until("the prompt is shown", || {
        desk.read("screen").contains("Password: ")
    })
    .await;
    keyboard.write_all(b"hunter2\n").unwrap();
    let seconds = || desk.read("screen").matches("running, ").count();
    let before = seconds();
    until("the terminal has passed on the screen twice since", || {
        seconds() > before + 1
    })
    .await;
    assert!(
        desk.command_of("kill", &[desk.read("pid").trim()])
            .status()
            .unwrap()
            .success()
    );
    until("the roll has ended", || {
        desk.read("screen").contains("ended\r\n")
    })
    .await;
    keyboard.write_all(b"ls\n").unwrap();
    session.ended().await;
    let screen = desk.read("screen");
    assert!(
        screen.ends_with("ls\r\nshell: ls\r\n") && !screen.contains("hunter2"),
        "{screen:?}"
    );
}

#[tokio::test]
async fn a_job_logs_what_it_waits_for_beside_its_steps() {
    let desk = Desk::new();
    let [agent, _] = &two_agents(&desk, 2).await;
    desk.ok(agent, &["drain", "web-2"]);
    let rolling = desk.roll("alice", agent, &arguments(&["web-1", "--json"]));
    until("the log has the wait", || {
        desk.log("alice")
            .contains("web-1 (1 of 1): waiting for room, ")
    })
    .await;
    assert_eq!(rolling.output(), "");
    desk.ok(agent, &["undrain", "web-2"]);
    rolling.ends(0, "rolled 1 of 1").await;
}
