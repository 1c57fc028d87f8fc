//! Follows the instructions at the head of `examples/secured_node.rs`, with ports that the system
//! chooses.

#[path = "../../examples/secured_node.rs"]
mod example;

use std::{collections::BTreeMap, env, fs::File, io::Write as _, process::Stdio};

use crate::support::{
    agents::{Desk, PHALANX},
    process::{Process, alone, outcome},
    wait::until,
};

const SOURCE: &str = include_str!("../../examples/secured_node.rs");
const MEMBERS: [&str; 3] = ["lb-1", "lb-2", "lb-3"];

#[test]
#[ignore = "the process of a node, which the test below starts"]
fn run_example() {
    if env::var_os("CERTS").is_some() {
        example::main().unwrap();
    }
}

#[tokio::test]
async fn three_nodes_share_a_session_refuse_a_stranger_and_see_two_of_them_leave() {
    let [certificates, members, stranger] = shell_blocks().try_into().unwrap();
    let mut terminals = Terminals {
        nodes: BTreeMap::new(),
        addresses: BTreeMap::new(),
        desk: Desk::new(),
    };
    terminals.run(certificates).await;
    terminals.run(members).await;
    terminals
        .wait_for(&["lb-1", "lb-2"], "node-join lb-3")
        .await;

    terminals.type_line("lb-2", quoted("alice web-7"));
    terminals
        .wait_for(&MEMBERS, quoted("session alice is at web-7"))
        .await;
    terminals.type_line("lb-3", quoted("alice"));
    terminals
        .wait_for(&MEMBERS, quoted("session alice has ended"))
        .await;

    terminals.run(stranger).await;
    terminals
        .wait_for(&["lb-1", "stranger"], quoted("unknown_ca"))
        .await;
    terminals.type_line("lb-1", "bob web-8");
    terminals
        .wait_for(&MEMBERS, "session bob is at web-8")
        .await;
    assert!(!terminals.desk.log("stranger").contains("session bob"));
    assert!(!terminals.desk.log("stranger").contains("node-join lb-"));
    assert!(!terminals.desk.log("lb-1").contains("node-join stranger"));

    let leaving = terminals.nodes.get_mut("lb-3").unwrap();
    leaving.signal("INT");
    assert_eq!(leaving.ended().await, Some(0));
    terminals
        .wait_for(&["lb-1", "lb-2"], quoted("node-leave lb-3"))
        .await;

    let terminated = terminals.nodes.get_mut("lb-2").unwrap();
    terminated.signal("TERM");
    assert_eq!(terminated.ended().await, Some(0));
    terminals.wait_for(&["lb-1"], "node-leave lb-2").await;
}

/// Returns the head's blocks of commands.
fn shell_blocks() -> Vec<&'static str> {
    SOURCE
        .split("//! ```sh\n")
        .skip(1)
        .map(|rest| rest.split_once("//! ```").unwrap().0)
        .collect()
}

/// Checks that the head quotes a text, and returns it.
fn quoted(text: &str) -> &str {
    assert!(
        SOURCE.contains(&format!("`{text}`")),
        "the example does not mention {text:?}"
    );
    text
}

/// The processes of the example. Each prints into the log that has its node's name.
struct Terminals {
    nodes: BTreeMap<&'static str, Process>,
    /// The real address for each address in the head.
    addresses: BTreeMap<&'static str, String>,
    desk: Desk,
}

impl Terminals {
    async fn run(&mut self, block: &'static str) {
        for line in block.lines() {
            let command = line.strip_prefix("//! ").unwrap();
            match command.strip_suffix(" cargo run --example secured_node") {
                Some(variables) => self.start_node(variables).await,
                None => self.run_in_shell(command),
            }
        }
    }

    fn run_in_shell(&self, command: &str) {
        let script = format!("phalanx() {{ \"$PROGRAM\" \"$@\"; }}; {command}");
        let output = self
            .desk
            .command_of("sh", &["-c", &script])
            .env("PROGRAM", PHALANX)
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "{command}: {}",
            outcome(&output).err
        );
    }

    async fn start_node(&mut self, variables: &'static str) {
        let variables: BTreeMap<_, _> = variables
            .split(' ')
            .map(|variable| variable.split_once('=').unwrap())
            .collect();
        let name = variables["CERTS"].strip_prefix("certs/").unwrap();
        let log = File::create(self.desk.path(&format!("{name}.log"))).unwrap();
        let mut command = alone("secured_node::run_example");
        command.current_dir(self.desk.dir.path());
        command
            .stdin(Stdio::piped())
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        command
            .env("CERTS", variables["CERTS"])
            .env("LISTEN", "127.0.0.1:0")
            .env_remove("SEEDS");
        if let Some(seed) = variables.get("SEEDS") {
            command.env("SEEDS", &self.addresses[seed]);
        }
        self.nodes.insert(name, Process::spawn(&mut command));

        until(&format!("{name} prints its address"), || {
            self.address_of(name).is_some()
        })
        .await;
        self.addresses
            .insert(variables["LISTEN"], self.address_of(name).unwrap());
    }

    fn address_of(&self, name: &str) -> Option<String> {
        let log = self.desk.log(name);
        let (_, rest) = log.split_once(&format!("cluster-started {name} at "))?;
        let (address, _) = rest.split_once('\n')?;
        Some(address.into())
    }

    fn type_line(&self, name: &str, line: &str) {
        writeln!(self.nodes[name].0.stdin.as_ref().unwrap(), "{line}").unwrap();
    }

    async fn wait_for(&self, names: &[&str], text: &str) {
        for name in names {
            until(&format!("{name} prints {text:?}"), || {
                self.desk.log(name).contains(text)
            })
            .await;
        }
    }
}
