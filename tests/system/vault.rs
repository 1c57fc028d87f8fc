//! Runs the recipe for Vault in `docs/vault.md` against a real Vault on 127.0.0.1.

use std::{env, fs, mem, net::SocketAddr, path::Path, process::Command};

use phalanx::certs::{Identity, Inspected};
use serde_json::{Value, json};
use tokio::net::TcpSocket;

use crate::support::{
    agents::{Agent, Desk},
    ports::reserved_port,
    process::{Outcome, Process, outcome},
    skip::{require, skip},
    wait::until,
};

const PAGE: &str = include_str!("../../docs/vault.md");
const AGENT_HCL: &str = include_str!("../../contrib/vault/agent.hcl");
const ROOT_TOKEN: &str = "root";
const NODES: [&str; 2] = ["lb-1", "lb-2"];

#[tokio::test]
#[ignore = "needs Vault; `.ci/release services` runs it"]
async fn nodes_with_certificates_from_vault_form_a_cluster_and_shut_out_a_revoked_node() {
    if !require("openssl", "version") {
        return;
    }
    let desk = Desk::new();
    let Some(mut vault) = Vault::start(&desk).await else {
        return skip("vault is not installed");
    };
    vault.follow("The authorities", "lb-1", ROOT_TOKEN);
    for node in NODES {
        vault.follow("A role and a policy for each node", node, ROOT_TOKEN);
        vault.start_agent(node);
    }
    let one = vault.start_node("lb-1", &[]).await;
    let two = vault.start_node("lb-2", &[&one.address]).await;
    for agent in [&one, &two] {
        until("all see all", || desk.status(agent, &NODES) == ["alive"; 2]).await;
    }

    let login = "vault write -field=token auth/approle/login role_id=@role-id secret_id=@secret-id";
    let token = vault.shell(login, "lb-2", "").out;
    let is_refused = |role: &str, node: &str, reason: &str| {
        let issue =
            format!("vault write edge-nodes/issue/{role} uri_sans=spiffe://edge/node/{node}");
        let Outcome { code, err, .. } = vault.shell(&issue, "lb-2", &token);
        assert!(code == Some(2) && err.contains(reason), "{issue}\n{err}");
    };
    is_refused("lb-1", "lb-1", "permission denied");
    is_refused("lb-2", "lb-1", "URI Subject Alternative Names");

    // This gives lb-2 a second valid certificate, which the revocation must find too.
    let issued = vault.shell(&issue_by_hand("edge-nodes", "lb-2"), "lb-2", &token);
    assert_eq!(issued.code, Some(0), "{}", issued.err);
    let [ca, issued] =
        ["lb-2/ca.pem", "lb-2/issued.pem"].map(|file| fs::read(desk.path(file)).unwrap());
    Identity::from_pem(&ca, &issued, &issued).unwrap();

    vault.follow("Revoking a node", "lb-2", ROOT_TOKEN);
    is_refused("lb-2", "lb-2", "unknown role");
    until("lb-1 loses lb-2", || {
        desk.status(&one, &["lb-2"]) != ["alive"]
    })
    .await;
    desk.fails(&two, &["join", &one.address], 1);
    desk.fails(&one, &["join", &two.address], 1);
    let stats = &desk.json(&one, &["stats"])["stats"];
    assert!(
        stats["net"]["refused"]["certificate_revoked"].as_u64() > Some(0),
        "{stats}"
    );
    let lists = stats["identity"]["revocation_lists"].as_array().unwrap();
    assert_eq!(
        lists
            .iter()
            .map(|list| list["entries"].as_u64().unwrap())
            .sum::<u64>(),
        2,
        "{stats}"
    );

    // These share the server, whose start takes seconds.
    a_plain_role_takes_no_grant_from_the_caller(&vault);
    a_role_grants_only_under_an_intermediate_with_the_grant(&vault);
    an_expired_operator_is_revoked_only_with_its_intermediate(&vault);
}

#[tokio::test]
#[ignore = "needs Vault; `.ci/release services` runs it"]
async fn a_rotation_of_vaults_authorities_cuts_no_connection() {
    const HEADING: &str = "Rotating the authorities";

    let desk = Desk::new();
    let Some(mut vault) = Vault::start(&desk).await else {
        return skip("vault is not installed");
    };
    vault.follow("The authorities", "lb-1", ROOT_TOKEN);
    for node in NODES {
        vault.follow("A role and a policy for each node", node, ROOT_TOKEN);
        vault.start_agent(node);
    }
    let one = vault.start_node("lb-1", &[]).await;
    let two = vault.start_node("lb-2", &[&one.address]).await;
    let agents = [&one, &two];
    until("they meet", || desk.status(&one, &NODES) == ["alive"; 2]).await;

    vault.run(&vault.nth_block(HEADING, 0, "lb-1"));
    until_all_trust(&desk, 2).await;
    vault.run(&vault.nth_block(HEADING, 1, "lb-1"));

    for (node, agent) in NODES.into_iter().zip(agents) {
        let replaced = count(&desk, agent, "/net/closed/duplicate-connection");
        vault.renew_now(node);
        until("the connection is replaced", || {
            count(&desk, agent, "/net/closed/duplicate-connection") > replaced
        })
        .await;
    }

    let reloads = agents.map(|agent| count(&desk, agent, "/identity/renewals"));
    vault.run(&vault.nth_block(HEADING, 2, "lb-1"));
    until_all_trust(&desk, 1).await;
    for (agent, reloads) in agents.into_iter().zip(reloads) {
        until("the node has loaded that", || {
            count(&desk, agent, "/identity/renewals") > reloads
        })
        .await;
    }

    for agent in agents {
        assert_eq!(desk.status(agent, &NODES), ["alive"; 2]);
        let stats = &desk.json(agent, &["stats"])["stats"];
        assert_eq!(stats["net"]["refused"], json!({}), "{stats}");
        assert!(
            stats["net"]["closed"]["no-longer-trusted"].is_null(),
            "{stats}"
        );
        assert_eq!(stats["gossip"]["claims_forged"], 0, "{stats}");
    }
}

/// A counter of `stats`, or 0 if it has not counted anything yet.
fn count(desk: &Desk, agent: &Agent, path: &str) -> u64 {
    let stats = &desk.json(agent, &["stats"])["stats"];
    stats.pointer(path).and_then(Value::as_u64).unwrap_or(0)
}

async fn until_all_trust(desk: &Desk, roots: usize) {
    for node in NODES {
        until(&format!("doctor names {roots} roots at {node}"), || {
            let said = desk.run_line(&format!("doctor --config {node}.toml")).out;
            said.matches("trusts \"CN=edge root\"").count() == roots
        })
        .await;
    }
}

/// A script that writes a new key with its chain to `issued.pem`.
fn issue_by_hand(mount: &str, node: &str) -> String {
    let request =
        format!("{mount}/issue/{node} uri_sans=spiffe://edge/node/{node} format=pem_bundle");
    format!("umask 077\nvault write -field=certificate {request} >issued.pem")
}

fn a_plain_role_takes_no_grant_from_the_caller(vault: &Vault<'_>) {
    vault.run("openssl req -new -key node.pem -subj /OU=phalanx:operator -out asking.csr");
    for endpoint in ["issue/lb-1", "sign/lb-1 csr=@asking.csr"] {
        vault.run(&format!(
            "vault write -field=certificate edge-nodes/{endpoint} ou=phalanx:operator >asked.pem"
        ));
        let found = vault.inspect("asked.pem");
        assert!(
            matches!(&found, Inspected::Certificate(leaf) if leaf.grants.is_empty()),
            "{found:?}"
        );
    }
}

fn a_role_grants_only_under_an_intermediate_with_the_grant(vault: &Vault<'_>) {
    let grants_after = |script: &str, mount: &str| {
        vault.run(script);
        vault.run(&issue_by_hand(mount, "ops-1"));
        let [ca, issued] = ["lb-1/ca.pem", "lb-1/issued.pem"].map(|file| vault.desk.path(file));
        let Inspected::Certificate(leaf) = vault.inspect("issued.pem") else {
            panic!("no certificate")
        };
        [
            leaf.grants,
            Identity::from_pem_files(ca, &issued, &issued)
                .unwrap()
                .grants(),
        ]
        .map(|it| it.to_string())
    };
    let recipe = vault.block("Operators", "lb-1");
    let (_, role) = recipe.split_once("\n\n").unwrap();
    assert_eq!(grants_after(&recipe, "edge-operators"), ["operator"; 2]);
    assert_eq!(
        grants_after(&role.replace("edge-operators", "edge-nodes"), "edge-nodes"),
        ["operator", "none"]
    );
    let several = role.replace(
        "phalanx:operator",
        "phalanx:writes:a,sales,phalanx:writes:B_c",
    );
    assert_eq!(
        grants_after(&several, "edge-operators"),
        ["writes:B_c, writes:a"; 2]
    );
}

fn an_expired_operator_is_revoked_only_with_its_intermediate(vault: &Vault<'_>) {
    // Vault takes a certificate for expired two seconds early.
    let answer = vault.run(
        "serial=$(vault write -field=serial_number edge-operators/issue/ops-1 ttl=1s)\n\
         vault write edge-operators/revoke serial_number=$serial 2>&1",
    );
    assert!(answer.contains("already expired"), "{answer}");
    vault.follow("Retiring an operator", "lb-1", ROOT_TOKEN);
    vault.run("vault read -field=certificate edge-root/cert/crl >root.crl");
    let found = ["operators.pem", "root.crl"].map(|file| vault.inspect(file));
    let [Inspected::Certificate(intermediate), Inspected::List(list)] = &found else {
        panic!("{found:?}")
    };
    assert_eq!(list.revoked[0].0, intermediate.serial);
}

/// A Vault server in development mode, and the nodes' Vault Agents. All are killed when dropped.
struct Vault<'a> {
    desk: &'a Desk,
    address: SocketAddr,
    processes: Vec<Process>,
}

impl<'a> Vault<'a> {
    /// Starts the server. Returns `None` where Vault is not installed.
    async fn start(desk: &'a Desk) -> Option<Self> {
        for node in NODES {
            fs::create_dir(desk.path(node)).unwrap();
        }
        let mut vault = Self {
            desk,
            address: reserved_port_pair(),
            processes: Vec::new(),
        };
        vault
            .command("vault", desk.dir.path())
            .arg("version")
            .output()
            .ok()?;
        let listen = format!("-dev-listen-address={}", vault.address);
        vault.spawn(
            "vault",
            &[
                "server",
                "-dev",
                &listen,
                &format!("-dev-root-token-id={ROOT_TOKEN}"),
            ],
        );
        until("Vault serves", || {
            let log = desk.log("vault");
            assert!(!vault.processes[0].has_ended(), "Vault has ended");
            log.contains("Root Token:")
        })
        .await;
        Some(vault)
    }

    fn start_agent(&mut self, node: &str) {
        let file = format!("{node}/agent.hcl");
        fs::write(
            self.desk.path(&file),
            self.adapt(AGENT_HCL, node).replace("\"10s\"", "\"1s\""),
        )
        .unwrap();
        self.spawn(&format!("{node}.vault"), &["agent", "-config", &file]);
    }

    /// Restarts a node's Vault Agent without its certificate. Expects the agents in the order of
    /// `NODES`.
    fn renew_now(&mut self, node: &str) {
        drop(self.processes.remove(1));
        fs::remove_file(self.desk.path(&format!("{node}/node.pem"))).unwrap();
        self.start_agent(node);
    }

    /// Starts phalanx once Vault Agent has rendered the node's files.
    async fn start_node(&self, node: &str, seeds: &[&str]) -> Agent {
        for file in ["ca.pem", "node.pem", "crl.pem"].map(|file| format!("{node}/{file}")) {
            until(&format!("Vault Agent renders {file}"), || {
                self.desk.path(&file).exists()
            })
            .await;
            // phalanx accepts an indented PEM block, but `openssl` skips it.
            assert!(
                fs::read(self.desk.path(&file))
                    .unwrap()
                    .starts_with(b"-----BEGIN"),
                "{file}"
            );
        }
        let settings = format!(
            "{}tls.watch-interval-ms = 100\nenabled = true\nbind-address = \"127.0.0.1\"\nbind-port = 0\n\
             seeds = {seeds:?}\nping-interval-ms = 200\nping-timeout-ms = 100\n\
             [agent]\nsocket = \"{node}.sock\"\nready-file = \"{node}.ready\"\n",
            self.block("The node", node)
        );
        fs::write(self.desk.path(&format!("{node}.toml")), settings).unwrap();
        self.desk.start_configured(node).await
    }

    /// Runs the commands under a heading of the page, and asserts that they succeed.
    #[track_caller]
    fn follow(&self, heading: &str, node: &str, token: &str) {
        let Outcome { code, err, .. } = self.shell(&self.block(heading, node), node, token);
        assert_eq!(code, Some(0), "{heading}\n{err}");
    }

    /// Runs a script as the administrator in the directory of lb-1, and returns its output.
    #[track_caller]
    fn run(&self, script: &str) -> String {
        let Outcome { code, out, err } = self.shell(script, "lb-1", ROOT_TOKEN);
        assert_eq!(code, Some(0), "{script}\n{out}{err}");
        out
    }

    /// Returns the first certificate or list of a file of lb-1.
    fn inspect(&self, file: &str) -> Inspected {
        let found = Inspected::read_file(self.desk.path("lb-1").join(file)).unwrap();
        found
            .into_iter()
            .find(|item| !matches!(item, Inspected::Key(_)))
            .unwrap()
    }

    /// Returns the code block under a heading of the page, with this node's id and directory.
    fn block(&self, heading: &str, node: &str) -> String {
        self.nth_block(heading, 0, node)
    }

    fn nth_block(&self, heading: &str, index: usize, node: &str) -> String {
        let (_, section) = PAGE.split_once(&format!("\n## {heading}\n")).unwrap();
        let (_language, code) = section
            .split("```")
            .nth(2 * index + 1)
            .unwrap()
            .split_once('\n')
            .unwrap();
        self.adapt(code, node)
    }

    /// Gives a text of the manual the node's name and folder.
    fn adapt(&self, text: &str, node: &str) -> String {
        text.replace("lb-1", node)
            .replace("/etc/phalanx/vault", self.desk.path(node).to_str().unwrap())
    }

    fn shell(&self, script: &str, node: &str, token: &str) -> Outcome {
        let mut shell = self.command("sh", &self.desk.path(node));
        outcome(
            &shell
                .args(["-ec", script])
                .env("VAULT_TOKEN", token)
                .output()
                .unwrap(),
        )
    }

    fn spawn(&mut self, name: &str, arguments: &[&str]) {
        let log = fs::File::create(self.desk.path(&format!("{name}.log"))).unwrap();
        let mut vault = self.command("vault", self.desk.dir.path());
        vault
            .args(arguments)
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        self.processes.push(Process::spawn(&mut vault));
    }

    /// Builds a command that cannot see the developer's own Vault address, token or proxy.
    fn command(&self, program: &str, directory: &Path) -> Command {
        let mut command = Command::new(program);
        command
            .current_dir(directory)
            .env_clear()
            .env("PATH", env::var_os("PATH").unwrap());
        command
            .env("HOME", directory)
            .env("VAULT_ADDR", format!("http://{}", self.address));
        // Vault links Snowflake's driver, which otherwise may probe the clouds' metadata addresses
        // at each start.
        command.env("SNOWFLAKE_DISABLE_PLATFORM_DETECTION", "true");
        command
    }
}

/// Reserves a port as `reserved_port` does, and also the next one, which Vault binds for its
/// cluster listener.
fn reserved_port_pair() -> SocketAddr {
    loop {
        let (address, next) = (reserved_port(), TcpSocket::new_v4().unwrap());
        next.set_reuseaddr(true).unwrap();
        if address
            .port()
            .checked_add(1)
            .is_some_and(|port| next.bind((address.ip(), port).into()).is_ok())
        {
            if cfg!(target_os = "linux") {
                mem::forget(next);
            }
            return address;
        }
    }
}
