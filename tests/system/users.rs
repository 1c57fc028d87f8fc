//! Agents and commands that run as different users, as under `socket-readers`, or with mounts of
//! their own.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    os::unix::fs::{PermissionsExt as _, chown, lchown, symlink},
    process::{Command, Stdio},
};

use phalanx::Cluster;

use crate::support::{
    agents::{Agent, Desk},
    nodes::node,
    process::{Process, outcome},
    skip::skip,
};

const SERVICE_ID: u32 = 61_001;
const GROUP_ID: u32 = 61_100;
const SERVICE: &str = "--reuid=61001 --regid=61001 --groups=61100";
const READER: &str = "--reuid=61002 --regid=61002 --groups=61100";
const STRANGER: &str = "--reuid=61003 --regid=61003 --clear-groups";

/// A directory that all users can enter, with the program and a service's directory `run`.
struct SharedDesk(Desk);

impl SharedDesk {
    fn new() -> Option<Self> {
        if !Command::new("setpriv")
            .args(READER.split(' '))
            .arg("true")
            .output()
            .is_ok_and(|ran| ran.status.success())
        {
            skip("only root can run a command as another user, with setpriv");
            return None;
        }
        let host = Self(Desk::new());
        host.set_mode("", 0o755);
        // The build directory may be closed to other users. A copy by this process could be busy
        // when it is run, because the children of other tests inherit the open file.
        let (built, program) = (env!("CARGO_BIN_EXE_phalanx"), host.0.path("phalanx"));
        if fs::hard_link(built, &program).is_err() {
            assert!(
                Command::new("cp")
                    .arg(built)
                    .arg(program)
                    .status()
                    .unwrap()
                    .success()
            );
        }
        host.0.configure(
            "lb-1",
            "bind-port = 0",
            &format!("socket-readers = {GROUP_ID}"),
        );
        fs::create_dir(host.0.path("run")).unwrap();
        for path in [
            "run",
            "lb-1.toml",
            "lb-1",
            "lb-1/ca.pem",
            "lb-1/cert.pem",
            "lb-1/key.pem",
        ] {
            chown(host.0.path(path), Some(SERVICE_ID), Some(SERVICE_ID)).unwrap();
        }
        host.set_mode("run", 0o751);
        Some(host)
    }

    fn set_mode(&self, path: &str, mode: u32) {
        fs::set_permissions(self.0.path(path), fs::Permissions::from_mode(mode)).unwrap();
    }

    fn command(&self, user: &str, line: &str) -> Command {
        let mut command = Command::new("setpriv");
        command
            .args(user.split(' '))
            .arg("./phalanx")
            .args(line.split(' '))
            .current_dir(self.0.dir.path());
        command
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.env("PHALANX_SOCKET", "run/agent.sock");
        command
    }

    #[track_caller]
    fn run(&self, user: &str, line: &str, code: i32) -> String {
        let ran = outcome(&self.command(user, line).output().unwrap());
        assert_eq!(ran.code, Some(code), "{line}\n{}{}", ran.out, ran.err);
        ran.out + &ran.err
    }

    async fn start(&self, socket: &str) -> Agent {
        // The service may not write the ready file of the configuration.
        let ready = format!("run/{}.ready", socket.replace('/', "-"));
        let line =
            format!("agent --config lb-1.toml --socket {socket} --ready-file {ready} --log error");
        let process = Process::spawn(&mut self.command(SERVICE, &line));
        let agent = Agent {
            name: "lb-1".into(),
            process,
            address: String::new(),
            socket: self.0.path(socket),
        };
        self.0.serving("lb-1", || agent).await
    }
}

#[tokio::test]
async fn a_reader_can_read_everything_and_change_nothing() {
    let Some(host) = SharedDesk::new() else {
        return;
    };
    let _agent = host.start("run/agent.sock").await;
    host.run(SERVICE, "backends add web-1 10.0.0.1:80", 0);
    host.run(SERVICE, "limits set all api/* 5/s", 0);
    let reads = "members, info, stats, top --json, explain lb-1, keys, get backend, events, backends, balancers, \
                 limits, roles, export, sources, apply /dev/null --dry-run";
    for line in reads.split(", ") {
        host.run(READER, line, 0);
    }
    assert!(
        host.run(READER, "limits show k", 1)
            .contains("no rule applies")
    );
    let changes = "drain web-1, undrain web-1, disable web-1, enable web-1, weight web-1 5, backends add b 10.0.0.2:80, \
                   backends remove web-1, limits set all * 1/s, limits reset k, limits remove all, set notes k v, \
                   remove notes k, forget lb-9, join no-port, freeze, thaw, reload, leave, roles --adopt-from lb-2, \
                   apply /dev/null";
    for line in changes.split(", ") {
        assert!(
            host.run(READER, line, 3).contains("may only read"),
            "{line}"
        );
    }
    assert!(
        host.run(READER, "backends", 0)
            .contains("1 backend: 1 ready")
    );
    assert!(
        host.run(STRANGER, "members", 4)
            .contains("it is another user's")
    );
}

#[tokio::test]
async fn readers_cannot_use_up_the_connections_of_the_owner() {
    let Some(host) = SharedDesk::new() else {
        return;
    };
    let agent = host.start("run/agent.sock").await;
    host.run(SERVICE, "set notes k v", 0);
    let watch = |_| {
        host.command(READER, "watch notes")
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap()
    };
    let mut watches: Vec<_> = (0..32).map(watch).collect();
    for watch in &mut watches {
        assert!(
            BufReader::new(watch.stdout.as_mut().unwrap())
                .lines()
                .next()
                .is_some()
        );
    }
    assert!(
        host.run(READER, "members", 3)
            .contains("32 readers are connected")
    );
    for talk in &mut [(); 64].map(|()| agent.connect()) {
        assert_eq!(
            talk.ask(&serde_json::json!({ "command": "latency" }))["ok"],
            true
        );
    }
    for mut watch in watches {
        watch.kill().and_then(|()| watch.wait()).unwrap();
    }
}

#[tokio::test]
async fn a_command_refuses_another_users_socket_at_a_path_that_anybody_could_take() {
    let Some(host) = SharedDesk::new() else {
        return;
    };
    fs::create_dir(host.0.path("tmp")).unwrap();
    host.set_mode("tmp", 0o1777);
    let _agents = [
        host.start("tmp/a.sock").await,
        host.start("tmp/own/a.sock").await,
        host.start("run/own/a.sock").await,
    ];
    for (link, target) in [
        ("tmp/link", "../run/own"),
        ("to-tmp", "tmp/own"),
        ("to-run", "run/own"),
    ] {
        symlink(target, host.0.path(link)).unwrap();
    }
    lchown(host.0.path("tmp/link"), Some(SERVICE_ID), None).unwrap();
    for dir in ["tmp", "tmp/own", "tmp/link", "to-tmp"] {
        assert!(
            host.run(READER, &format!("info --socket {dir}/a.sock"), 4)
                .contains("not reserved"),
            "{dir}"
        );
    }
    for dir in ["run/own", "to-run"] {
        host.run(READER, &format!("info --socket {dir}/a.sock"), 0);
    }
}

#[tokio::test]
async fn a_new_process_takes_no_state_from_another_users_listener() {
    let Some(host) = SharedDesk::new() else {
        return;
    };
    let listener = host.start("run/agent.sock").await;
    let next = Cluster::new(node(&host.0.authority, "lb-2", &[])).unwrap();
    let error = next
        .take_over(&listener.socket)
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("a process of user 61001 listens"), "{error}");
}

#[test]
fn a_group_that_cannot_be_admitted_is_reported() {
    let Some(host) = SharedDesk::new() else {
        return;
    };
    for (group, fault) in [
        ("no-such-group", "there is no such group"),
        ("root", "cannot be opened to group 0"),
        ("4294967295", "cannot be opened to group"),
    ] {
        let line =
            format!("agent --config lb-1.toml --socket run/agent.sock --socket-readers {group}");
        assert!(host.run(SERVICE, &line, 3).contains(fault), "{group}");
        assert!(!host.0.path("run/agent.sock").exists());
    }
    host.set_mode("run", 0o777);
    host.set_mode("lb-1", 0o755);
    chown(host.0.path("lb-1/key.pem"), Some(65_534), None).unwrap();
    let nobody = "--reuid=65534 --regid=61100 --clear-groups";
    assert!(
        host.run(
            nobody,
            "agent --config lb-1.toml --socket run/agent.sock",
            3
        )
        .contains("a user of its own")
    );
    host.set_mode("", 0o700);
    assert!(
        host.0
            .line("doctor --config lb-1.toml", 0)
            .contains("the group cannot enter")
    );
}

#[tokio::test]
async fn a_foreign_user_is_turned_away_at_both_ends() {
    let Some(host) = SharedDesk::new() else {
        return;
    };
    let agent = host.0.start("lb-2", &[]).await;
    let refusal = host.run(STRANGER, "info --socket lb-2.sock", 4);
    assert!(refusal.contains("another user's"), "{refusal}");
    host.set_mode("lb-2.sock", 0o666);
    let refusal = host.run(STRANGER, "info --socket lb-2.sock", 3);
    assert!(
        refusal.contains("user 61003 may not control the agent of user 0"),
        "{refusal}"
    );
    assert_eq!(host.0.json(&agent, &["info"])["info"]["status"], "running");
}

#[test]
fn a_key_on_a_read_only_mount_gets_a_remedy_that_works_there() {
    let desk = Desk::new();
    desk.configure("lb-1", "bind-port = 0", "");
    // As Kubernetes mounts a secret: 0644, links into a directory of the moment, nothing can be
    // changed.
    let script = "mkdir mounted && mount -t tmpfs none mounted && cp -r lb-1 mounted/..now && chmod 644 mounted/..now/key.pem
        ln -s ..now mounted/..data && ln -s ..data/key.pem mounted/key.pem && mount -o remount,bind,ro mounted
        ! chmod 600 mounted/key.pem 2>/dev/null && sed -i s,lb-1/key.pem,mounted/key.pem, lb-1.toml
        exec \"$0\" doctor --config lb-1.toml";
    let mut shell = Command::new("unshare");
    shell
        .args(["-m", "sh", "-ec", script, env!("CARGO_BIN_EXE_phalanx")])
        .current_dir(desk.dir.path());
    let told = outcome(&shell.output().unwrap());
    if told.err.contains("unshare") || told.err.contains("mount:") {
        return skip(&format!(
            "this user may not mount anything: {}",
            told.err.trim()
        ));
    }
    assert!(
        told.out.contains("defaultMode: 0400") && told.out.contains("fsGroup"),
        "{}{}",
        told.out,
        told.err
    );
    assert!(!told.out.contains("run: chmod"), "{}", told.out);
}

#[test]
fn the_runner_of_ci_drops_root_and_shows_only_the_checkout_of_a_closed_folder() {
    let Some(host) = SharedDesk::new() else {
        return;
    };
    fs::create_dir_all(host.0.path("checkout/src")).unwrap();
    host.0.write("checkout/src/file", "text\n");

    // The runner takes the folder above its own for the checkout.
    let mut copying = Command::new("cp");
    copying.args(["-r", concat!(env!("CARGO_MANIFEST_DIR"), "/.ci")]);
    let copied = copying.arg(host.0.path("checkout")).status().unwrap();
    assert!(copied.success());

    host.set_mode("checkout", 0o700);
    host.set_mode("", 0o700);
    let mut runner = Command::new(host.0.path("checkout/.ci/unprivileged"));
    runner.args([
        "/bin/sh",
        "-c",
        "id -u; ulimit -Hn; cat \"$PWD/src/file\"; ls ..",
    ]);
    let ran = outcome(
        &runner
            .current_dir(host.0.path("checkout"))
            .output()
            .unwrap(),
    );
    assert_eq!(ran.out, "61000\n1024\ntext\ncheckout\n", "{}", ran.err);
    assert_eq!(
        host.0.path("").metadata().unwrap().permissions().mode() & 0o777,
        0o700
    );
}
