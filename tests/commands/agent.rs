//! Black-box tests of the agent, its commands and its control socket, with real processes and
//! certificates.

use std::{
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::{Shutdown, UdpSocket},
    os::{
        fd::OwnedFd,
        unix::{
            fs::{MetadataExt, PermissionsExt},
            net::UnixStream,
        },
    },
    process::{Command, Stdio},
};

use phalanx::control::Control;
use serde_json::json;

use crate::support::{
    agents::{Agent, Desk},
    nodes::{id, node, started},
    process::{Outcome, Process, outcome},
    service_manager::ServiceManager,
    skip::require_script,
    wait::until,
};

#[tokio::test]
async fn a_signal_has_the_node_leave_and_clears_up() {
    let desk = Desk::new();
    let manager = ServiceManager::bind(&desk);
    let output = || manager.next_notification();
    let stays = desk.start("stays", &[]).await;
    assert!(output().starts_with("READY=1\nSTATUS=stays serves at 127.0.0.1:"));
    for signal in ["TERM", "INT"] {
        let mut goes = desk.start("goes", &[&stays]).await;
        assert!(output().starts_with("READY=1\n"));
        let mode = fs::metadata(&goes.socket).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        goes.signal(signal);
        assert_eq!(goes.ended().await, Some(0), "{}", desk.log("goes"));
        assert_eq!(output(), "STOPPING=1");
        until("it has left", || desk.status(&stays, &["goes"]) == ["left"]).await;
        assert!(!goes.socket.exists() && !desk.path("goes.ready").exists());
        assert!(
            desk.log("goes").contains("the node has stopped"),
            "its last lines are written"
        );
    }
}

#[tokio::test]
async fn a_killed_agent_is_found_dead_and_starts_again_over_its_socket() {
    let desk = Desk::new();
    let one = desk.start("lb-1", &[]).await;
    let mut two = desk.start("lb-2", &[&one]).await;
    two.signal("KILL");
    assert_eq!(two.ended().await, None);
    assert!(desk.fails(&two, &["info"], 4).contains("its agent is gone"));
    until("it is dead", || desk.status(&one, &["lb-2"]) == ["dead"]).await;
    assert!(desk.json(&one, &["members"])["members"][1]["since_ago"].is_number());
    let two = desk.start("lb-2", &[&one]).await;
    until("it is back", || desk.status(&one, &["lb-2"]) == ["alive"]).await;
    assert_eq!(desk.json(&two, &["info"])["info"]["node_id"], "lb-2");
}

/// The error of an agent that refuses to start.
#[track_caller]
fn refused(desk: &Desk, arguments: &[&str]) -> String {
    let Outcome { code, err, .. } = outcome(&desk.command(arguments).output().unwrap());
    assert_eq!(code, Some(3), "{err}");
    err.lines()
        .filter(|line| line.starts_with("error: "))
        .collect()
}

#[tokio::test]
async fn the_ready_file_waits_for_the_clusters_state() {
    let desk = Desk::new();
    let seed = desk.start("lb-1", &[]).await;
    until("the seed is ready", || desk.path("lb-1.ready").exists()).await;
    seed.signal("STOP");

    let joiner = desk.start("lb-2", &[&seed]).await;
    assert!(!desk.path("lb-2.ready").exists());
    seed.signal("CONT");

    until("it is ready", || desk.path("lb-2.ready").exists()).await;
    assert_eq!(desk.json(&joiner, &["info"])["info"]["synced"], true);
    assert_eq!(
        desk.read("lb-2.ready"),
        format!("lb-2 {}\n", joiner.address)
    );
}

#[tokio::test]
async fn an_agent_that_cannot_start_says_why_and_harms_nobody() {
    let desk = Desk::new();
    let one = desk.start("lb-1", &[]).await;
    let port = one.address.rsplit_once(':').unwrap().1;

    desk.configure("lb-2", "bind-port = 0", "");
    let two = ["agent", "--config", "lb-2.toml"];
    let output = refused(&desk, &[&two[..], &["--socket", "lb-1.sock"]].concat());
    assert!(
        output.contains("an agent answers there already"),
        "{output}"
    );
    desk.configure("lb-2", &format!("bind-port = {port}"), "");
    fs::write(desk.path("lb-2.ready"), format!("lb-2 {}\n", one.address)).unwrap();
    let output = refused(&desk, &two);
    assert!(
        output.contains("cannot listen on") && output.contains(port),
        "{output}"
    );
    assert!(
        desk.path("lb-2.ready").exists(),
        "it may be that of the agent which has the port"
    );
    fs::write(desk.path("lb-2.ready"), "lb-2 127.0.0.1:1\n").unwrap();
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    desk.configure(
        "lb-2",
        &format!(
            "bind-port = 0\nseeds = [\"{}\"]",
            silent.local_addr().unwrap()
        ),
        "",
    );
    let mut seeks = desk.spawn("lb-2");
    until("a killed agent's is gone before the node serves", || {
        !desk.path("lb-2.ready").exists()
    })
    .await;
    seeks.signal("TERM");
    seeks.ended().await;
    assert!(!desk.path("lb-2.sock").exists(), "it cleared up");
    fs::write(desk.path("lb-2.sock"), "precious").unwrap();
    assert!(refused(&desk, &two).contains("not a socket"));
    assert_eq!(
        fs::read_to_string(desk.path("lb-2.sock")).unwrap(),
        "precious"
    );
    desk.configure("lb-2", "bind-port = 0", "sokcet = \"x\"");
    assert!(refused(&desk, &two).contains("unknown field `sokcet`"));
    desk.configure("lb-2", "bind-prot = 0", "");
    assert!(refused(&desk, &two).contains("1 fault"));
    desk.configure("lb-2", "bind-port = 0", "[agnet]");
    assert!(refused(&desk, &two).contains("an agent has no table \"agnet\""));
    // `doctor` reports the same errors, and leaves no files behind.
    for (agent, fault) in [
        ("socket = \"lb-1.sock\"", "an agent answers there already"),
        ("socket = \"no/such/sock\"", "its directory cannot be made"),
        (
            "socket = \"made/sock\"\nready-file = \"no/such/ready\"",
            "it cannot be written",
        ),
    ] {
        let text = fs::read_to_string(desk.path("lb-1.toml")).unwrap();
        let node = text.split_once("[agent]").unwrap().0;
        fs::write(desk.path("lb-2.toml"), format!("{node}[agent]\n{agent}\n")).unwrap();
        assert!(refused(&desk, &two).contains(fault), "{fault}");
        let output = outcome(
            &desk
                .command(&["doctor", "--config", "lb-2.toml"])
                .output()
                .unwrap(),
        );
        assert!(
            output.code == Some(1) && output.out.contains(fault),
            "{}",
            output.out
        );
    }
    assert!(!desk.path("made").join("sock").exists());
    for log in ["loud", "info,phalanx=", "phalanx=loud"] {
        desk.configure("lb-2", "bind-port = 0", &format!("log = {log:?}"));
        assert!(
            refused(&desk, &two).contains("there is no such level"),
            "{log}"
        );
    }
    fs::write(desk.path("lb-2.toml"), "[cluster]\n").unwrap();
    assert!(refused(&desk, &two).contains("set enabled = true"));
    assert!(refused(&desk, &["agent", "--config", "none.toml"]).contains("none.toml"));

    assert_eq!(desk.status(&one, &["lb-1", "lb-2"]), ["alive", "unknown"]);
}

#[tokio::test]
async fn a_reload_applies_a_changed_file() {
    let desk = Desk::new();
    let one = desk.start("lb-1", &[]).await;
    let tags = |rack: &str| {
        let output = desk.json(&one, &["info"]);
        output["info"]["tags"]["rack"] == rack
    };
    let certificate = || desk.json(&one, &["info"])["info"]["certificate_end"].clone();
    let port = one.address.rsplit_once(':').unwrap().1;
    desk.configure(
        "lb-1",
        "bind-port = 0\ntags = { rack = \"r1\" }\nzone = \"fra\"",
        "",
    );
    assert!(desk.ok(&one, &["reload"]).contains("tags"));
    assert!(tags("r1"));

    desk.configure(
        "lb-1",
        "bind-port = 0\ntags = { rack = \"r2\" }\nzone = \"fra\"",
        "",
    );
    one.signal("HUP");
    until("the signal is heeded", || tags("r2")).await;

    // The agent's own settings: the log alone can change.
    let settings = "bind-port = 0\ntags = { rack = \"r2\" }\nzone = \"fra\"";
    desk.configure("lb-1", settings, "log = \"debug\"");
    let output = desk.ok(&one, &["reload"]);
    assert_eq!(output, "taken over:\n  log: \"info\" to \"debug\"\n");
    let view = if cfg!(feature = "ui") {
        "ui = 8946"
    } else {
        ""
    };
    desk.configure(
        "lb-1",
        settings,
        &format!("log = \"debug\"\nmetrics = 9946\n{view}"),
    );
    let file = desk.path("lb-1.toml");
    let moved = fs::read_to_string(&file)
        .unwrap()
        .replace("lb-1.sock", "new.sock")
        .replace("lb-1.ready", "new.ready");
    fs::write(&file, moved).unwrap();
    let output = desk.json(&one, &["reload"]);
    assert_eq!(output["changes"], json!([]));
    let mut postponed = vec![
        r#"socket: "lb-1.sock" to "new.sock""#,
        r#"ready-file: "lb-1.ready" to "new.ready""#,
        r#"metrics: none to "127.0.0.1:9946""#,
    ];
    if cfg!(feature = "ui") {
        postponed.push(r#"ui: none to "127.0.0.1:8946""#);
    }
    assert_eq!(output["needs_restart"], json!(postponed));

    // A setting that needs a restart does not block the others.
    desk.configure(
        "lb-1",
        "bind-port = 0\ntags = { rack = \"r1\" }\nzone = \"ams\"",
        "",
    );
    let output = desk.json(&one, &["reload"]);
    assert_eq!(
        output["needs_restart"],
        json!([r#"zone: "fra" to "ams""#]),
        "{output}"
    );
    assert!(tags("r1"));

    let state = "bind-port = 0\ntags = { rack = \"r2\" }\nzone = \"fra\"\nstate-dir = \"state\"";
    desk.configure("lb-1", state, "");
    let output = desk.json(&one, &["reload"])["needs_restart"].to_string();
    assert!(output.contains("state-dir: "), "{output}");
    assert!(tags("r2"));
    desk.configure(
        "lb-1",
        "bind-port = 0\ntags = { rack = \"r1\" }\nzone = \"fra\"",
        "",
    );
    desk.ok(&one, &["reload"]);

    // A file with a fault changes nothing, and the agent says which.
    desk.configure(
        "lb-1",
        "bind-port = 0\ntags = { rack = \"r3\" }\ngossip-fanout = 0",
        "",
    );
    assert!(desk.fails(&one, &["reload"], 3).contains("gossip-fanout"));
    assert!(tags("r1"));

    // New certificates under the old names.
    let before = certificate();
    let short = desk.authority.validity(7).unwrap();
    let renewed = desk.authority.renew_for(&id("lb-1"), short).unwrap();
    renewed.write_to(desk.path("lb-1")).unwrap();
    desk.configure("lb-1", "bind-port = 0\nzone = \"fra\"", "");
    desk.ok(&one, &["reload"]);
    assert_ne!(certificate(), before);
    assert_eq!(
        desk.json(&one, &["info"])["info"]["address"],
        format!("127.0.0.1:{port}")
    );
}

#[tokio::test]
async fn whatever_comes_to_the_socket_is_answered_and_the_node_serves_on() {
    let desk = Desk::new();
    let agent = desk.start("lb-1", &[]).await;
    let mut talk = agent.connect();
    for (garbage, says) in [
        (&b"hello\n"[..], "no request"),
        (b"\n", "no request"),
        (b"\xff\xfe\x00\n", "no request"),
        (b"[[[[[[[[\n", "no request"),
        (
            b"{\"command\":\"obey\"}\n",
            "unknown variant `obey`, expected one of `members`",
        ),
        (
            b"{\"command\":\"members\",\"more\":1}\n",
            "unknown field `more`",
        ),
        (b"{\"command\":\"get\"}\n", "missing field `state_type`"),
        (b"{\"command\":\"explain\",\"node\":\"../x\"}\n", "node id"),
        (
            b"{\"command\":\"set\",\"state_type\":\"a\",\"key\":\"\",\"value\":1}\n",
            "key of 0 bytes",
        ),
    ] {
        talk.say(garbage);
        let output = talk.line();
        assert_eq!(output["ok"], false);
        assert!(
            output["error"].as_str().unwrap().contains(says),
            "{garbage:?}: {output}"
        );
    }
    let huge = [&vec![b'x'; 3 << 20][..], b"\n"].concat();
    talk.say(&huge);
    assert!(
        talk.line()["error"]
            .as_str()
            .unwrap()
            .contains("more than 1048576 bytes")
    );
    let deep = format!("{{\"command\":\"set\",\"value\":{}1\n", "[".repeat(200_000));
    talk.say(deep.as_bytes());
    assert_eq!(talk.line()["ok"], false);
    assert_eq!(
        talk.ask(&json!({ "command": "info" }))["info"]["status"],
        "running",
        "the same connection serves on"
    );

    // Clients that disconnect mid-line, or never read, do no harm.
    agent.connect().say(b"{\"command\":");
    let mut crowd: Vec<_> = (0..63).map(|_| agent.connect()).collect();
    for member in &mut crowd {
        // The last one is refused if the disconnected client still holds its slot.
        let _ = member.0.get_mut().write_all(b"{\"command\":\"members\"}\n");
    }
    until("the one too many is told so", || {
        let mut late = agent.connect();
        let refused = late
            .0
            .get_mut()
            .write_all(b"{\"command\":\"get\",\"state_type\":\"none\"}\n")
            .is_err()
            || late.line()["error"]
                .as_str()
                .is_some_and(|error| error.contains("64 clients"));
        if !refused {
            crowd.push(late); // the disconnected client still held its slot
        }
        refused
    })
    .await;
    drop(crowd);
    until("there is room again", || {
        desk.run(&agent, &["info"], "").code == Some(0)
    })
    .await;
}

#[tokio::test]
async fn a_half_closed_client_is_still_answered() {
    let desk = Desk::new();
    let agent = desk.start("lb-1", &[]).await;
    for round in 0..50 {
        let set =
            |key| json!({ "command": "set", "state_type": "notes", "key": key, "value": round });
        let mut talk = agent.connect();
        talk.say(format!("{}\n{}\n{}\n", set("a"), set("b"), set("c")).as_bytes());
        talk.0.get_ref().shutdown(Shutdown::Write).unwrap();
        for key in ["a", "b", "c"] {
            assert_eq!(talk.line()["record"]["key"], key, "round {round}");
        }
    }
}

#[tokio::test]
async fn a_log_that_nobody_reads_does_not_hold_up_the_node() {
    let desk = Desk::new();
    desk.configure("lb-1", "bind-port = 0", "");
    let (mut log, mut full) = std::io::pipe().unwrap();
    let mut command = desk.command(&["agent", "--config", "lb-1.toml"]);
    let mut agent = desk.agent(
        "lb-1",
        Process::spawn(command.stderr(full.try_clone().unwrap())),
    );
    drop(command); // it holds an end of the pipe
    // More than fits, so that there is no room until somebody reads.
    let filler = std::thread::spawn(move || full.write_all(&vec![b'\n'; 4 << 20]));
    until("the node serves", || desk.path("lb-1.ready").exists()).await;
    desk.ok(&agent, &["set", "notes", "a", "b"]);
    let reader = std::thread::spawn(move || {
        let mut text = String::new();
        log.read_to_string(&mut text).map(|_| text)
    });
    filler.join().unwrap().unwrap();
    agent.signal("TERM");
    assert_eq!(agent.ended().await, Some(0));
    let text = reader.join().unwrap().unwrap();
    assert!(
        text.contains("the node serves") && text.contains("the node has stopped"),
        "{}",
        text.trim()
    );
}

#[tokio::test]
async fn an_agent_that_fails_ends_also_where_nobody_reads_why() {
    let desk = Desk::new();
    fs::write(desk.path("lb-1.toml"), "[cluster]\n").unwrap(); // it is switched off
    let (mut full, _unread) = UnixStream::pair().unwrap();
    full.set_nonblocking(true).unwrap();
    while full.write(b"\n").is_ok() {}
    full.set_nonblocking(false).unwrap();
    let mut command = desk.command(&["agent", "--config", "lb-1.toml"]);
    let mut agent = Process::spawn(command.stderr(OwnedFd::from(full)));
    assert_eq!(agent.ended().await, Some(3));
}

#[tokio::test]
async fn a_program_opens_its_socket_to_readers() {
    let desk = Desk::new();
    let cluster = started(node(&desk.authority, "lb-1", &[])).await;
    let (group, path) = (
        desk.dir.path().metadata().unwrap().gid(),
        desk.path("program.sock"),
    );
    let _serving = Control::new(&cluster)
        .with_readers(group)
        .serve(&path)
        .await
        .unwrap();
    let file = path.metadata().unwrap();
    assert_eq!((file.gid(), file.mode() & 0o777), (group, 0o660));
}

#[tokio::test]
async fn watch_prints_events_as_they_happen() {
    let desk = Desk::new();
    let one = desk.start("lb-1", &[]).await;
    let mut command = desk.command(&["watch", "--socket", "lb-1.sock"]);
    let mut watch = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    // Only an event shows that the watch has subscribed.
    let begun = std::thread::spawn(move || {
        let first = lines.next().unwrap().unwrap();
        (first, lines)
    });
    until("the watch has begun", || {
        desk.ok(&one, &["set", "orders", "backend-3", "draining"]);
        begun.is_finished()
    })
    .await;
    let (first, mut lines) = begun.join().unwrap();
    assert!(
        first.ends_with("put      orders/backend-3 = draining  by lb-1"),
        "{first}"
    );
    let two = desk.start("lb-2", &[&one]).await;
    assert!(lines.any(|line| line.unwrap().contains("node-join lb-2 at ")));
    drop((one, two));
    let ended = outcome(&watch.wait_with_output().unwrap());
    assert_eq!(ended.code, Some(4), "the agent is gone: {}", ended.err);
}

#[tokio::test]
async fn top_follows_backend_events_and_restores_the_terminal() {
    if !require_script() {
        return;
    }
    let desk = Desk::new();
    let agent = desk.start("lb-1", &[]).await;
    let phalanx = env!("CARGO_BIN_EXE_phalanx");
    let line =
        format!("stty cols 80 rows 24; '{phalanx}' top --socket lb-1.sock; stty -a; echo ended $?");
    let mut command = Command::new("script");
    command
        .args(["-qec", &line, "/dev/null"])
        .current_dir(desk.dir.path())
        .env("TERM", "xterm")
        .env_remove("NO_COLOR");
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut script = command.spawn().unwrap();
    let mut out = script.stdout.take().unwrap();
    let (mut output, mut part) = (String::new(), [0; 4_096]);
    // It draws once a second, so this loop ends.
    let mut wait_for = |text: &str| {
        for _ in 0..120 {
            let size = out.read(&mut part).unwrap();
            output += &String::from_utf8_lossy(&part[..size]);
            if output.contains(text) {
                return;
            }
        }
        panic!("no {text:?} in {output}");
    };
    wait_for("zone fra");
    desk.ok(&agent, &["disable", "web-1", "--force"]);
    wait_for("backend web-1 is disabled");
    wait_for("No backend takes requests");
    script.stdin.take().unwrap().write_all(b"q").unwrap();
    out.read_to_string(&mut output).unwrap();
    script.wait().unwrap();
    let (picture, after) = output
        .rsplit_once("\x1b[?25h\x1b[?1049l")
        .expect("the screen is given back");
    assert!(
        picture.starts_with("\x1b[?1049h\x1b[?25l")
            && picture.contains("lb-1 of cluster edge: 1 alive")
    );
    assert!(
        after.contains(" icanon") && after.contains(" echo ") && after.contains("susp = ^Z"),
        "{after}"
    );
    assert_eq!(desk.json(&agent, &["info"])["info"]["status"], "running");
}

#[test]
fn the_example_configuration_is_one_that_an_agent_starts_with() {
    let desk = Desk::new();
    desk.authority
        .issue(&id("lb-1"))
        .unwrap()
        .write_to(desk.path("etc"))
        .unwrap();
    desk.authority
        .issue(&id("lb-2"))
        .unwrap()
        .write_to(desk.path("etc/state/tls"))
        .unwrap();
    desk.authority
        .write_crl_with_issuers(desk.path("etc/state/tls/crl.pem"))
        .unwrap();
    let example = include_str!("../../contrib/agent.toml").replace("/var/lib/phalanx", "state");
    let example = example.replace("/run/phalanx/", ""); // only root may write there
    // Once as shipped and once with its commented settings, except those that need a missing file,
    // group or feature.
    let is_usable = |setting: &str| {
        !setting.contains("tls.crl")
            && !setting.contains("socket-readers")
            && (cfg!(feature = "ui") || !setting.starts_with("ui = "))
            && (cfg!(feature = "envoy-limits") || !setting.contains("limits-envoy"))
    };
    let whole: Vec<_> = example
        .lines()
        .map(|line| match line.strip_prefix("# ") {
            Some(setting)
                if setting.starts_with("[[") || setting.contains(" = ") && is_usable(setting) =>
            {
                setting
            }
            _ => line,
        })
        .collect();
    for text in [example.clone(), whole.join("\n")] {
        fs::write(desk.path("etc/agent.toml"), &text).unwrap();
        let mut doctor = desk.command(&["doctor", "--config", "etc/agent.toml"]);
        let output = outcome(&doctor.env("PHALANX_BIND_PORT", "0").output().unwrap());
        assert_eq!(output.code, Some(0), "{}\n{text}", output.out);
    }
    fs::write(
        desk.path("etc/agent.toml"),
        example.replace("[agent]", "[agent]\nlogg = 1"),
    )
    .unwrap();
    let output = outcome(
        &desk
            .command(&["doctor", "--config", "etc/agent.toml"])
            .env("PHALANX_BIND_PORT", "0")
            .output()
            .unwrap(),
    );
    assert_eq!(output.code, Some(1));
    assert!(
        output.out.contains("unknown field `logg`"),
        "{}",
        output.out
    );
}

#[test]
fn help_and_completions_need_no_agent() {
    let desk = Desk::new();
    for shell in ["bash", "zsh", "fish"] {
        let output = outcome(&desk.command(&["completions", shell]).output().unwrap());
        assert_eq!(output.code, Some(0));
        assert!(output.out.contains("explain"), "{shell}");
    }
    let output = outcome(&desk.command(&["--help"]).output().unwrap()).out;
    assert!(
        output.contains("4  No agent answers") && output.contains("PHALANX_SOCKET"),
        "{output}"
    );
    let no = output
        .split("\n  1  ")
        .nth(1)
        .unwrap()
        .split("\n  2  ")
        .next()
        .unwrap();
    assert!(
        no.contains("nobody answered join") && no.contains("--wait"),
        "{no}"
    );
    let output = outcome(
        &desk
            .command(&["info", "--socket", "none.sock"])
            .output()
            .unwrap(),
    );
    assert_eq!((output.code, output.out.as_str()), (Some(4), ""));
    // The system refuses a file as it does the socket of an agent that was killed.
    fs::write(desk.path("file"), "").unwrap();
    for place in ["file", "."] {
        let output = outcome(&desk.command(&["info", "--socket", place]).output().unwrap());
        assert_eq!(output.code, Some(4));
        assert!(
            output.err.contains(&format!("{place}: it is not a socket")),
            "{}",
            output.err
        );
    }
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn every_command_reports_its_result_and_exit_code() {
        let desk = Desk::new();
        let [one, two, mut three] = desk.three().await;
        // Latency is measured only after the initial sync.
        until("it is in sync", || {
            desk.json(&one, &["info"])["info"]["synced"] == true
        })
        .await;

        let output = desk.ok(&one, &["members"]);
        let rows: Vec<_> = output.lines().collect();
        assert_eq!((rows[0], rows.len()), ("3 alive", 5), "{output}");
        assert!(
            rows[1].starts_with("NODE") && rows[2].starts_with("lb-1") && rows[2].contains("self"),
            "{output}"
        );
        let output = desk.json(&one, &["info"])["info"].clone();
        let known = ["node_id", "cluster", "status", "address", "zone", "alive"]
            .map(|field| output[field].clone());
        let wanted = [
            json!("lb-1"),
            json!("edge"),
            json!("running"),
            json!(one.address),
            json!("fra"),
            json!(3),
        ];
        assert_eq!(known, wanted);
        assert!(desk.ok(&one, &["info"]).starts_with("lb-1: running\n"));

        write_records(&desk, &one, &two).await;
        list_and_remove_records(&desk, &one);
        inspect_the_cluster(&desk, &one, &two);

        let leave = || {
            desk.command(&["leave", "--socket", "lb-3.sock"])
                .stdout(Stdio::piped())
                .spawn()
                .unwrap()
        };
        for leaver in [leave(), leave()] {
            let output = outcome(&leaver.wait_with_output().unwrap());
            assert!(
                output.code == Some(0) && output.out.contains("has left"),
                "{}",
                output.out
            );
        }
        assert_eq!(three.ended().await, Some(0));
        until("the others know", || {
            desk.status(&one, &["lb-3"]) == ["left"]
        })
        .await;
        until("a node that left is not missed", || {
            desk.ok(&one, &["top"]).contains("All 2 nodes alive")
        })
        .await;
        desk.ok(&one, &["forget", "lb-3"]);
        assert_eq!(desk.status(&one, &["lb-3"]), ["unknown"]);
        let output = desk.fails(&three, &["members"], 4);
        assert!(
            output.contains("no agent answers") && output.contains("there is no socket"),
            "{output}"
        );
    }

    async fn write_records(desk: &Desk, one: &Agent, two: &Agent) {
        assert_eq!(
            desk.ok(one, &["set", "orders", "backend-3", "draining"]),
            "orders/backend-3 = draining\n"
        );
        until("it spreads", || {
            desk.run(two, &["get", "orders", "backend-3"], "").out == "draining\n"
        })
        .await;
        desk.ok(
            one,
            &[
                "set",
                "weights",
                "pool",
                r#"{"a": [1, -2.5, null]}"#,
                "--json",
            ],
        );
        let output = desk.json(one, &["get", "weights", "pool"]);
        assert_eq!(
            output["records"][0]["value"],
            json!({ "a": [1, -2.5, null] })
        );
        assert_eq!(output["records"][0]["source_node"], "lb-1");
        assert_eq!(
            desk.run(one, &["set", "notes", "long", "-"], "two\nlines\n")
                .code,
            Some(0)
        );
        assert_eq!(
            desk.json(one, &["get", "notes", "long"])["records"][0]["value"],
            "two\nlines"
        );
        assert!(
            desk.fails(one, &["set", "weights", "pool", "up", "--json"], 3)
                .contains("not valid JSON")
        );
        desk.ok(
            one,
            &[
                "set",
                "health",
                "web-1",
                r#"{"status": "healthy"}"#,
                "--json",
            ],
        );
        desk.ok(
            two,
            &[
                "set",
                "health",
                "web-1",
                r#"{"status": "unhealthy"}"#,
                "--json",
                "--urgent",
            ],
        );
        until("each node has its own word", || {
            desk.json(one, &["get", "health", "web-1"])["records"]
                .as_array()
                .unwrap()
                .len()
                == 2
        })
        .await;
        let output = desk.ok(one, &["set", "leases", "job", "lb-1", "--wait", "30"]);
        assert!(output.ends_with("known to 3 nodes\n"), "{output}");
        desk.ok(one, &["set", "leases", "short", "x", "--ttl", "0.1"]);
        until("it ends", || {
            desk.run(one, &["get", "leases", "short"], "").code == Some(1)
        })
        .await;
    }

    fn list_and_remove_records(desk: &Desk, one: &Agent) {
        let output = desk.ok(one, &["keys"]);
        assert!(
            output.starts_with("5 types of state\n") && output.contains("each node"),
            "{output}"
        );
        assert_eq!(
            desk.ok(one, &["keys", "orders"]),
            "1 key of orders\nbackend-3\n"
        );
        assert_eq!(
            desk.ok(one, &["keys", "orders", "--prefix", "x"]),
            "0 keys of orders\n"
        );
        assert!(
            desk.fails(one, &["get", "health", "--limit", "1"], 0)
                .starts_with("1 record of health, and more")
        );
        assert_eq!(
            desk.ok(one, &["remove", "orders", "backend-3"]),
            "removed orders/backend-3\n"
        );
        assert!(
            desk.fails(one, &["remove", "orders", "backend-3"], 1)
                .contains("no such record")
        );
        assert!(
            desk.fails(one, &["get", "orders", "backend-3"], 1)
                .contains("no such record")
        );
        assert!(
            desk.fails(one, &["set", "", "k", "v"], 3)
                .contains("state type")
        );
        assert!(
            desk.fails(one, &["set", "drain", "web-1", "yes"], 3)
                .contains("give one with --json")
        );
    }

    fn inspect_the_cluster(desk: &Desk, one: &Agent, two: &Agent) {
        assert_eq!(
            desk.json(one, &["stats"])["stats"]["membership"]["alive_count"],
            3
        );
        assert!(desk.ok(one, &["stats"]).contains("membership.alive_count"));
        assert!(desk.ok(one, &["explain", "lb-2"]).starts_with("lb-2 at "));
        assert!(
            desk.fails(one, &["explain", "lb-9"], 1)
                .contains("no node of that name")
        );
        assert!(
            desk.fails(one, &["forget", "lb-2"], 3)
                .contains("only dead and left nodes")
        );
        assert!(
            desk.fails(one, &["forget", "lb-9"], 1)
                .contains("no node of that name")
        );
        assert_eq!(desk.ok(one, &["join", &two.address]), "1 of 1 answered\n");
        assert!(desk.fails(one, &["join", "nowhere"], 3).contains("nowhere"));
        let output = desk.ok(one, &["top"]);
        assert!(
            output.contains("lb-1 of cluster edge: 3 alive")
                && output.contains("zone fra: 3 alive"),
            "{output}"
        );
        assert!(
            !output.contains('\x1b'),
            "no colours and no cursor where there is no terminal: {output:?}"
        );
        for part in [
            "health: 2 records",
            "web-1  lb-2",
            "Replication latency:\n",
            "  lb-2 ",
        ] {
            assert!(output.contains(part), "{part}: {output}");
        }
        let output = desk.json(one, &["top"]);
        assert_eq!(output["members"].as_array().unwrap().len(), 3);
        assert!(
            output["summary"]["text"].is_string() && output["backends"].is_array(),
            "{output}"
        );
        let health = output["state"]
            .as_array()
            .unwrap()
            .iter()
            .find(|of| of["state_type"] == "health")
            .unwrap();
        assert_eq!(health["items"][1]["source_node"], "lb-2");
        assert_eq!(output["latencies"][0]["node_id"], "lb-2");
        assert!(output["latencies"][0]["p99"].is_number(), "{output}");
    }

    #[tokio::test]
    async fn a_slow_watcher_gets_lagged_and_then_all_records() {
        let desk = Desk::new();
        let agent = desk.start("lb-1", &[]).await;
        let mut watcher = agent.connect();
        watcher.say(b"{\"command\":\"watch\",\"state_type\":\"notes\"}\n");
        let mut writer = agent.connect();
        let long = "x".repeat(2_000);
        for number in 0..5_000 {
            let key = format!("k{}", number % 100);
            let set = json!({ "command": "set", "state_type": "notes", "key": key, "value": format!("{number} {long}") });
            assert_eq!(writer.ask(&set)["ok"], true);
        }
        let mut held = std::collections::BTreeMap::new();
        let mut missed = 0;
        while held.len() < 100 || held.values().any(|number| *number < 4_900) {
            let item = watcher.line()["item"].take();
            if item["kind"] == "lagged" {
                missed += item["missed"].as_u64().unwrap();
                held.clear();
            } else {
                let record = &item["record"];
                let number: u64 = record["value"]
                    .as_str()
                    .unwrap()
                    .split(' ')
                    .next()
                    .unwrap()
                    .parse()
                    .unwrap();
                held.insert(record["key"].to_string(), number);
            }
        }
        assert!(missed > 0, "nothing was left out: the watcher was not slow");
    }
}
