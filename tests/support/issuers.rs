//! Runs issuers and enrolled agents as the manual does: by the commands, with the configurations
//! that those write.

use std::{fs, io::Write as _, process::Command};

use phalanx::certs::Identity;

use crate::support::{
    agents::{Agent, Desk},
    ports::reserved_udp_port,
    process::Process,
};

impl Desk {
    /// Runs a command that needs no agent, asserts its exit code, and returns all output.
    #[track_caller]
    pub(crate) fn line(&self, line: &str, code: i32) -> String {
        let ran = self.run_line(line);
        assert_eq!(ran.code, Some(code), "{line}\n{}{}", ran.out, ran.err);
        assert!(
            !ran.err.contains("phalanx-token-1."),
            "{line} shows a token"
        );
        ran.out + &ran.err
    }

    pub(crate) fn append(&self, file: &str, text: &str) {
        fs::File::options()
            .append(true)
            .open(self.path(file))
            .unwrap()
            .write_all(text.as_bytes())
            .unwrap();
    }

    /// Creates an issuer in the directory `name`, with `settings` in its table, and starts its
    /// agent.
    pub(crate) async fn issuer(&self, name: &str, seeds: &[&Agent], settings: &str) -> Agent {
        let seeds: Vec<_> = seeds
            .iter()
            .map(|seed| format!(" --seed {}", seed.address))
            .collect();
        self.line(
            &format!(
                "issuer create {name} --address {} --out {name}{}",
                reserved_udp_port(),
                seeds.concat()
            ),
            0,
        );
        self.append(&format!("{name}/agent.toml"), settings);
        self.start_in(name, &[], &reserved_udp_port().to_string())
            .await
    }

    /// The command of the agent in the directory `name`.
    pub(crate) fn agent_in(&self, name: &str, more: &[&str], address: &str) -> Command {
        let line = format!(
            "agent --config {name}/agent.toml --socket {name}.sock --ready-file {name}.ready"
        );
        let mut command = self.command(&[&line.split(' ').collect::<Vec<_>>(), more].concat());
        let (ip, port) = address.split_once(':').unwrap();
        command
            .env("PHALANX_BIND_ADDRESS", ip)
            .env("PHALANX_BIND_PORT", port);
        command
    }

    pub(crate) fn spawn_in(&self, name: &str, more: &[&str], address: &str) -> Agent {
        let _ = fs::remove_file(self.path(&format!("{name}.ready")));
        let log = fs::File::options()
            .append(true)
            .create(true)
            .open(self.path(&format!("{name}.log")))
            .unwrap();
        let mut agent = self.agent(
            name,
            Process::spawn(self.agent_in(name, more, address).stderr(log)),
        );
        agent.address = address.into();
        agent
    }

    /// Starts the agent in the directory `name`, and waits until it serves.
    pub(crate) async fn start_in(&self, name: &str, more: &[&str], address: &str) -> Agent {
        self.serving(name, || self.spawn_in(name, more, address))
            .await
    }

    /// Makes a token for a node, and starts the node's agent with nothing else.
    pub(crate) async fn enrolled(&self, name: &str) -> Agent {
        self.line(&format!("token {name} --out {name}.token"), 0);
        self.start_in(
            name,
            &["--token-file", &format!("{name}.token")],
            "127.0.0.1:0",
        )
        .await
    }

    /// Publishes the revocation list at one agent.
    pub(crate) fn publish_at(&self, agent: &Agent) {
        self.line(&format!("crl publish --out {}/crl.pem", agent.name), 0);
        self.ok(agent, &["reload"]);
    }

    /// Adds lines to the table `[cluster]` of the agent in the directory `name`.
    pub(crate) fn add_settings(&self, name: &str, lines: &str) {
        let file = format!("{name}/agent.toml");
        self.write(
            &file,
            self.read(&file)
                .replace("[cluster]\n", &format!("[cluster]\n{lines}\n")),
        );
    }

    /// Configures a host in the directory `name`, which enrols with the token in the file `token`.
    pub(crate) fn joiner(&self, name: &str, token: &str) {
        fs::create_dir_all(self.path(name)).unwrap();
        let settings = format!(
            "[cluster]\nenabled = true\nstate-dir = 'state'\ntls.token-file = '../{token}'\n[agent]\n"
        );
        self.write(&format!("{name}/agent.toml"), settings);
    }

    pub(crate) fn summary(&self, agent: &Agent) -> String {
        let answer = agent
            .connect()
            .ask(&serde_json::json!({ "command": "members" }));
        answer["summary"]["text"]
            .as_str()
            .unwrap_or_else(|| panic!("{}", self.log(&agent.name)))
            .into()
    }

    /// The identity in the directory `dir`.
    pub(crate) fn identity(&self, dir: &str) -> Identity {
        let [ca, cert, key] =
            ["ca", "cert", "key"].map(|name| self.path(&format!("{dir}/{name}.pem")));
        Identity::from_pem_files(ca, cert, key).unwrap()
    }

    pub(crate) fn counter(&self, agent: &Agent, part: &str, name: &str) -> u64 {
        agent
            .connect()
            .ask(&serde_json::json!({ "command": "stats" }))["stats"][part][name]
            .as_u64()
            .unwrap_or_else(|| panic!("{part}.{name}:\n{}", self.log(&agent.name)))
    }
}
