//! Runs real agents with real certificates in a temporary directory, and the commands and sockets
//! that control them.

use std::{
    ffi::OsStr,
    fs,
    io::{BufRead, BufReader, Write},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use phalanx::certs::Authority;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::support::{
    nodes::id,
    process::{Outcome, Process, outcome, without_settings},
    wait::{LIMIT, Wait, until},
};

/// The program under test.
pub(crate) const PHALANX: &str = env!("CARGO_BIN_EXE_phalanx");

/// A directory with an authority's nodes, and the agents that live in it. A test that fails prints
/// the logs in it.
pub(crate) struct Desk {
    pub(crate) dir: TempDir,
    pub(crate) authority: Authority,
}

/// A running agent, killed when dropped.
pub(crate) struct Agent {
    pub(crate) name: String,
    pub(crate) process: Process,
    /// The node's cluster address.
    pub(crate) address: String,
    pub(crate) socket: PathBuf,
}

impl Drop for Desk {
    fn drop(&mut self) {
        if std::thread::panicking() {
            print_logs(self.dir.path());
        }
    }
}

/// Prints the end of each log in and below a directory.
fn print_logs(dir: &Path) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            print_logs(&path);
        } else if path.extension().is_some_and(|extension| extension == "log") {
            let log = fs::read_to_string(&path).unwrap_or_default();
            let lines: Vec<_> = log.lines().collect();
            println!("--- {}", path.display());
            for line in &lines[lines.len().saturating_sub(25)..] {
                println!("{line:.400}");
            }
        }
    }
}

impl Desk {
    pub(crate) fn new() -> Self {
        Self {
            dir: tempfile::tempdir().unwrap(),
            authority: Authority::generate("edge").unwrap(),
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    #[track_caller]
    pub(crate) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
    }

    pub(crate) fn write(&self, name: &str, text: impl AsRef<[u8]>) {
        fs::write(self.path(name), text).unwrap();
    }

    /// Issues a node's certificate into the directory of its name, unless that exists.
    pub(crate) fn certify(&self, name: &str) {
        if !self.path(name).exists() {
            self.authority
                .issue(&id(name))
                .unwrap()
                .write_to(self.path(name))
                .unwrap();
        }
    }

    /// Certificates and a configuration for a node; `cluster` is added to its settings, `agent` to
    /// the agent's. The timers are those of `nodes::config`.
    pub(crate) fn configure(&self, name: &str, cluster: &str, agent: &str) {
        self.certify(name);
        let text = format!(
            "[cluster]\nenabled = true\nbind-address = \"127.0.0.1\"\nping-interval-ms = 200\nping-timeout-ms = 100\n\
             suspicion-mult = 15\n\
             tls.ca = \"{name}/ca.pem\"\ntls.cert = \"{name}/cert.pem\"\ntls.key = \"{name}/key.pem\"\n{cluster}\n\
             [agent]\nsocket = \"{name}.sock\"\nready-file = \"{name}.ready\"\n{agent}\n"
        );
        fs::write(self.path(&format!("{name}.toml")), text).unwrap();
    }

    /// Gives a node a certificate with a grant, such as `operator`. Call it before `configure`.
    pub(crate) fn grant(&self, name: &str, grant: &str) {
        let identity = self
            .authority
            .issue_granted(&id(name), &grant.parse().unwrap())
            .unwrap();
        identity.write_to(self.path(name)).unwrap();
    }

    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        self.command_of(PHALANX, arguments)
    }

    /// The command of any program in this directory, without the variables that an agent would
    /// obey.
    pub(crate) fn command_of(&self, program: impl AsRef<OsStr>, arguments: &[&str]) -> Command {
        let mut command = Command::new(program);
        without_settings(&mut command)
            .env_remove("NOTIFY_SOCKET")
            .env_remove("XDG_RUNTIME_DIR");
        command.args(arguments).current_dir(self.dir.path());
        command
    }

    /// Runs a command that needs no agent. Spaces separate its arguments.
    pub(crate) fn run_line(&self, line: &str) -> Outcome {
        outcome(
            &self
                .command(&line.split_whitespace().collect::<Vec<_>>())
                .output()
                .unwrap(),
        )
    }

    /// Starts a process whose standard error goes to a new log of that name.
    pub(crate) fn logged(&self, name: &str, command: &mut Command) -> Process {
        Process::spawn(command.stderr(fs::File::create(self.path(&format!("{name}.log"))).unwrap()))
    }

    /// Makes a process the agent of a node, whose socket has the node's name.
    pub(crate) fn agent(&self, name: &str, process: Process) -> Agent {
        Agent {
            name: name.into(),
            process,
            address: String::new(),
            socket: self.path(&format!("{name}.sock")),
        }
    }

    /// Starts the agent of a configured node, without waiting for it.
    pub(crate) fn spawn(&self, name: &str) -> Agent {
        let mut command = self.command(&["agent", "--config", &format!("{name}.toml")]);
        command.env("PHALANX_SOCKET", "other.sock"); // must not override the configured socket
        command.env("NOTIFY_SOCKET", self.path("notify"));
        self.agent(name, self.logged(name, &mut command))
    }

    /// Starts an agent with `spawn`, and waits until it answers. It need not be synced by then.
    pub(crate) async fn serving(&self, name: &str, spawn: impl FnOnce() -> Agent) -> Agent {
        let mut agent = spawn();
        let wait = Wait::begin();

        loop {
            assert!(!agent.process.has_ended(), "{name} has ended");
            if let Ok(Some(address)) = timeout(LIMIT, address_at(&agent.socket)).await {
                agent.address = address;
                return agent;
            }
            wait.pause(&format!("{name} serves")).await;
        }
    }

    pub(crate) fn log(&self, name: &str) -> String {
        self.read(&format!("{name}.log"))
    }

    /// Starts an agent that joins `seeds`, and waits until it serves.
    pub(crate) async fn start(&self, name: &str, seeds: &[&Agent]) -> Agent {
        let seeds: Vec<_> = seeds.iter().map(|seed| seed.address.as_str()).collect();
        self.configure(
            name,
            &format!("bind-port = 0\nseeds = {seeds:?}\nzone = \"fra\""),
            "",
        );
        self.start_configured(name).await
    }

    pub(crate) async fn start_configured(&self, name: &str) -> Agent {
        self.serving(name, || self.spawn(name)).await
    }

    /// Deletes the state file in the default folder of an agent that does not run.
    pub(crate) fn lose_state(&self, name: &str) {
        fs::remove_file(self.path(&format!("{name}.toml.state/{name}.state"))).unwrap();
    }

    /// Kills an agent if it still runs, and starts it again.
    pub(crate) async fn restart(&self, agent: &mut Agent) {
        agent.kill();
        *agent = self.start_configured(&agent.name).await;
    }

    /// Starts three agents that see one another.
    pub(crate) async fn three(&self) -> [Agent; 3] {
        let one = self.start("lb-1", &[]).await;
        let two = self.start("lb-2", &[&one]).await;
        let three = self.start("lb-3", &[&one]).await;
        let agents = [one, two, three];
        for agent in &agents {
            until("all see all", || {
                self.status(agent, &["lb-1", "lb-2", "lb-3"]) == ["alive"; 3]
            })
            .await;
        }
        agents
    }

    pub(crate) fn run(&self, agent: &Agent, arguments: &[&str], input: &str) -> Outcome {
        let mut command = self.command(arguments);
        command.env("PHALANX_SOCKET", &agent.socket);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let _ = child.stdin.take().unwrap().write_all(input.as_bytes()); // most do not read it
        outcome(&child.wait_with_output().unwrap())
    }

    #[track_caller]
    pub(crate) fn ok(&self, agent: &Agent, arguments: &[&str]) -> String {
        let Outcome { code, out, err } = self.run(agent, arguments, "");

        // An agent that has just restarted says so until it is synced.
        let is_quiet = err
            .lines()
            .all(|line| line.contains("shows the state that it saved"));
        assert!(
            code == Some(0) && is_quiet,
            "{arguments:?}: {code:?}\n{out}{err}"
        );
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
        let reply: Value =
            serde_json::from_str(&out).unwrap_or_else(|error| panic!("{error}: {out}"));
        assert_eq!(
            (&reply["ok"], &reply["command"]),
            (&json!(true), &json!(arguments[0])),
            "{out}"
        );
        reply
    }

    /// The status of these nodes in an agent's view.
    pub(crate) fn status(&self, agent: &Agent, nodes: &[&str]) -> Vec<String> {
        let reply = self.json(agent, &["members"]);
        let of = |node: &&str| {
            let member = reply["members"]
                .as_array()
                .unwrap()
                .iter()
                .find(|member| member["node_id"] == **node);
            member
                .map_or("unknown", |member| member["status"].as_str().unwrap())
                .to_owned()
        };
        nodes.iter().map(of).collect()
    }
}

impl Agent {
    pub(crate) fn signal(&self, name: &str) {
        self.process.signal(name);
    }

    pub(crate) fn kill(&mut self) {
        self.process.kill();
    }

    /// Waits for the exit code.
    pub(crate) async fn ended(&mut self) -> Option<i32> {
        self.process.ended().await
    }

    /// Connects to the control socket.
    pub(crate) fn connect(&self) -> Talk {
        let stream = UnixStream::connect(&self.socket).unwrap();
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        stream.set_write_timeout(Some(LIMIT)).unwrap();
        Talk(BufReader::new(stream))
    }
}

/// The address of the node whose agent answers at this socket, if one does.
async fn address_at(socket: &Path) -> Option<String> {
    let mut stream = tokio::net::UnixStream::connect(socket).await.ok()?;
    stream.write_all(b"{\"command\":\"info\"}\n").await.ok()?;

    let mut lines = tokio::io::BufReader::new(stream).lines();
    let answer: Value = serde_json::from_str(&lines.next_line().await.ok()??).ok()?;
    answer["info"]["address"].as_str().map(String::from)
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
