//! Runs real agents with real certificates in a temporary directory, and the commands and sockets that control them.

#![allow(dead_code, reason = "not every test binary uses all of it")]
#![allow(clippy::unwrap_used, reason = "a test may fail")]

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::SocketAddr,
    os::unix::net::UnixStream,
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::Duration,
};

use phalanx::Authority;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::common::{id, skip::REQUIRE_ALL, until};

/// The time limit of blocking calls.
pub(crate) const LIMIT: Duration = Duration::from_secs(30);

/// A directory with an authority's nodes, and the agents that live in it.
pub(crate) struct Desk {
    pub(crate) dir: TempDir,
    pub(crate) authority: Authority,
}

/// A running agent, killed when dropped.
pub(crate) struct Agent {
    pub(crate) name: String,
    pub(crate) child: Child,
    /// The node's cluster address.
    pub(crate) address: String,
    pub(crate) socket: PathBuf,
}

pub(crate) struct Outcome {
    pub(crate) code: Option<i32>,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl Drop for Agent {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Desk {
    pub(crate) fn new() -> Self {
        Self { dir: tempfile::tempdir().unwrap(), authority: Authority::generate("edge").unwrap() }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Certificates and a configuration for a node; `cluster` is added to its settings, `agent` to the agent's.
    pub(crate) fn configure(&self, name: &str, cluster: &str, agent: &str) {
        if !self.path(name).exists() {
            self.authority.issue(&id(name)).unwrap().write_to(self.path(name)).unwrap();
        }
        let text = format!(
            "[cluster]\nenabled = true\nbind-address = \"127.0.0.1\"\nping-interval-ms = 200\nping-timeout-ms = 100\n\
             tls.ca = \"{name}/ca.pem\"\ntls.cert = \"{name}/cert.pem\"\ntls.key = \"{name}/key.pem\"\n{cluster}\n\
             [agent]\nsocket = \"{name}.sock\"\nready-file = \"{name}.ready\"\n{agent}\n"
        );
        fs::write(self.path(&format!("{name}.toml")), text).unwrap();
    }

    /// Gives a node a certificate with a grant, such as `operator`. Call it before `configure`.
    pub(crate) fn grant(&self, name: &str, grant: &str) {
        let identity = self.authority.issue_granted(&id(name), &grant.parse().unwrap()).unwrap();
        identity.write_to(self.path(name)).unwrap();
    }

    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_phalanx"));
        command.args(arguments).current_dir(self.dir.path());
        for variable in ["PHALANX_SOCKET", "NOTIFY_SOCKET", "XDG_RUNTIME_DIR", REQUIRE_ALL] {
            command.env_remove(variable);
        }
        command
    }

    /// Starts the agent of a configured node, without waiting for it.
    pub(crate) fn spawn(&self, name: &str) -> Child {
        let log = fs::File::create(self.path(&format!("{name}.log"))).unwrap();
        let mut command = self.command(&["agent", "--config", &format!("{name}.toml")]);
        command.env("PHALANX_SOCKET", "other.sock"); // must not override the configured socket
        command.env("NOTIFY_SOCKET", self.path("notify")).stderr(log).spawn().unwrap()
    }

    pub(crate) fn log(&self, name: &str) -> String {
        fs::read_to_string(self.path(&format!("{name}.log"))).unwrap()
    }

    /// Starts an agent that joins `seeds`, and waits until it serves.
    pub(crate) async fn start(&self, name: &str, seeds: &[&Agent]) -> Agent {
        let seeds: Vec<_> = seeds.iter().map(|seed| seed.address.as_str()).collect();
        self.configure(name, &format!("bind-port = 0\nseeds = {seeds:?}\nzone = \"fra\""), "");
        self.start_configured(name).await
    }

    pub(crate) async fn start_configured(&self, name: &str) -> Agent {
        let ready = self.path(&format!("{name}.ready"));
        let _ = fs::remove_file(&ready);
        let mut child = self.spawn(name);
        until(&format!("{name} serves"), || {
            assert!(child.try_wait().unwrap().is_none(), "it ended:\n{}", self.log(name));
            ready.exists()
        })
        .await;
        let reply = fs::read_to_string(&ready).unwrap();
        let (node, address) = reply.trim().split_once(' ').unwrap();
        assert_eq!(node, name);
        Agent {
            name: name.into(),
            child,
            address: address.into(),
            socket: self.path(&format!("{name}.sock")),
        }
    }

    /// Starts three agents that see one another.
    pub(crate) async fn three(&self) -> [Agent; 3] {
        let one = self.start("lb-1", &[]).await;
        let two = self.start("lb-2", &[&one]).await;
        let three = self.start("lb-3", &[&one]).await;
        let agents = [one, two, three];
        for agent in &agents {
            until("all see all", || self.status(agent, &["lb-1", "lb-2", "lb-3"]) == ["alive"; 3]).await;
        }
        agents
    }

    pub(crate) fn run(&self, agent: &Agent, arguments: &[&str], input: &str) -> Outcome {
        let mut command = self.command(arguments);
        command.env("PHALANX_SOCKET", &agent.socket);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let _ = child.stdin.take().unwrap().write_all(input.as_bytes()); // most do not read it
        outcome(&child.wait_with_output().unwrap())
    }

    #[track_caller]
    pub(crate) fn ok(&self, agent: &Agent, arguments: &[&str]) -> String {
        let Outcome { code, out, err } = self.run(agent, arguments, "");
        assert_eq!((code, err.as_str()), (Some(0), ""), "{arguments:?}\n{out}");
        out
    }

    /// Asserts the exit code and returns all output.
    #[track_caller]
    pub(crate) fn fails(&self, agent: &Agent, arguments: &[&str], with: i32) -> String {
        let Outcome { code, out, err } = self.run(agent, arguments, "");
        assert_eq!(code, Some(with), "{arguments:?}\n{out}{err}");
        out + &err
    }

    #[track_caller]
    pub(crate) fn json(&self, agent: &Agent, arguments: &[&str]) -> Value {
        let out = self.ok(agent, &[arguments, &["--json"]].concat());
        let reply: Value = serde_json::from_str(&out).unwrap_or_else(|error| panic!("{error}: {out}"));
        assert_eq!((&reply["ok"], &reply["command"]), (&json!(true), &json!(arguments[0])), "{out}");
        reply
    }

    /// The status of these nodes in an agent's view.
    pub(crate) fn status(&self, agent: &Agent, nodes: &[&str]) -> Vec<String> {
        let reply = self.json(agent, &["members"]);
        let of = |node: &&str| {
            let member =
                reply["members"].as_array().unwrap().iter().find(|member| member["node_id"] == **node);
            member.map_or("unknown", |member| member["status"].as_str().unwrap()).to_owned()
        };
        nodes.iter().map(of).collect()
    }
}

/// A TCP port that refuses connections until a server binds it with `SO_REUSEADDR`.
///
/// On Linux a socket stays bound to it without listening, so the kernel gives the port to no other process.
pub(crate) fn reserved_port() -> SocketAddr {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    if cfg!(target_os = "linux") {
        std::mem::forget(socket);
    }
    address
}

pub(crate) fn outcome(output: &std::process::Output) -> Outcome {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    Outcome { code: output.status.code(), out: text(&output.stdout), err: text(&output.stderr) }
}

impl Agent {
    pub(crate) fn signal(&self, name: &str) {
        let pid = self.child.id().to_string();
        assert!(Command::new("kill").args([&format!("-{name}"), &pid]).status().unwrap().success());
    }

    /// Waits for the exit code.
    pub(crate) async fn ended(&mut self) -> Option<i32> {
        let mut status = None;
        until(&format!("{} ends", self.name), || {
            status = self.child.try_wait().unwrap();
            status.is_some()
        })
        .await;
        status.unwrap().code()
    }

    /// Connects to the control socket.
    pub(crate) fn connect(&self) -> Talk {
        let stream = UnixStream::connect(&self.socket).unwrap();
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        stream.set_write_timeout(Some(LIMIT)).unwrap();
        Talk(BufReader::new(stream))
    }
}

pub(crate) struct Talk(pub(crate) BufReader<UnixStream>);

impl Talk {
    pub(crate) fn say(&mut self, bytes: &[u8]) {
        self.0.get_mut().write_all(bytes).unwrap();
    }

    pub(crate) fn line(&mut self) -> Value {
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        serde_json::from_str(&line).unwrap_or_else(|error| panic!("{error}: {line:?}"))
    }

    /// The line that ends the answer to a request.
    pub(crate) fn ask(&mut self, request: &Value) -> Value {
        self.say(format!("{request}\n").as_bytes());
        loop {
            let line = self.line();
            if line.get("ok").is_some() {
                return line;
            }
        }
    }
}
