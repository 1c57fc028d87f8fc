//! Starts the node processes, collects their messages, and ends them.
//!
//! No node outlives this process: each is killed when the fleet is dropped, and exits by itself
//! when its input ends.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::Path,
    process::Stdio,
    time::Duration,
};

use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    process::{Child, ChildStdin, ChildStdout, Command},
    sync::mpsc,
    time::timeout,
};

use crate::{
    BoxError,
    messages::{NodeMessage, TimedMessage, now},
};

pub(crate) struct Fleet {
    processes: BTreeMap<String, Process>,
    sender: mpsc::Sender<(String, TimedMessage)>,
    inbox: mpsc::Receiver<(String, TimedMessage)>,
    pub(crate) journal: Journal,
    /// Builds the command that runs a node with a configuration file. Tests replace it.
    pub(crate) node_command: fn(&Path) -> io::Result<Command>,
}

struct Process {
    child: Child,
    input: ChildStdin,
}

/// The messages of all nodes, in the order of their arrival.
#[derive(Default)]
pub(crate) struct Journal {
    entries: Vec<Entry>,
    views: BTreeMap<String, View>,
}

/// The nodes that one node sees alive.
#[derive(Default)]
struct View {
    alive: BTreeSet<String>,
    changed_at: u64,
}

pub(crate) struct Entry {
    pub(crate) node: String,
    pub(crate) time: u64,
    pub(crate) message: NodeMessage,
}

/// A position in the journal.
#[derive(Clone, Copy)]
pub(crate) struct JournalPosition(usize);

impl Fleet {
    pub(crate) fn new() -> Self {
        let (sender, inbox) = mpsc::channel(1_024);
        Self {
            processes: BTreeMap::new(),
            sender,
            inbox,
            journal: Journal::default(),
            node_command,
        }
    }

    /// Starts a node by running this program again in a new process. Returns the start time.
    pub(crate) fn start(&mut self, name: &str, config: &Path) -> Result<u64, BoxError> {
        let mut command = (self.node_command)(config)?;
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true);

        // The environment must not override the demo's configuration.
        for (variable, _) in std::env::vars_os() {
            if variable.to_string_lossy().starts_with("PHALANX_") {
                command.env_remove(variable);
            }
        }

        // Ctrl-C must reach only this process, which then ends the nodes.
        #[cfg(unix)]
        command.process_group(0);

        let started_at = now();
        let mut child = command.spawn()?;
        let (Some(input), Some(output)) = (child.stdin.take(), child.stdout.take()) else {
            return Err("a process without input and output".into());
        };

        self.journal.views.remove(name);
        self.processes.insert(name.into(), Process { child, input });

        tokio::spawn(read_output(name.to_owned(), output, self.sender.clone()));
        Ok(started_at)
    }

    /// Writes a command to a node. Errors are ignored, since a later check notices a missing node.
    pub(crate) async fn send_command(&mut self, name: &str, command: &str) {
        if let Some(process) = self.processes.get_mut(name) {
            let line = format!("{command}\n");
            let _ = process.input.write_all(line.as_bytes()).await;
            let _ = process.input.flush().await;
        }
    }

    /// Ends a node with SIGKILL. Returns the time of the kill.
    pub(crate) fn kill(&mut self, name: &str) -> Result<u64, BoxError> {
        let killed_at = now();
        if let Some(process) = self.processes.get_mut(name) {
            process.child.start_kill()?;
        }

        Ok(killed_at)
    }

    /// Waits until a node's process has ended. Returns whether it exited successfully and in time.
    pub(crate) async fn wait_for_exit(&mut self, name: &str, max_wait: Duration) -> bool {
        let Some(process) = self.processes.get_mut(name) else {
            return false;
        };

        match timeout(max_wait, process.child.wait()).await {
            Ok(Ok(status)) => status.success(),
            _ => false,
        }
    }

    /// Receives messages until `find` returns a value for the journal, for at most `max_wait`.
    pub(crate) async fn wait_for<T>(
        &mut self,
        max_wait: Duration,
        mut find: impl FnMut(&Journal) -> Option<T>,
    ) -> Option<T> {
        let search = async {
            loop {
                if let Some(value) = find(&self.journal) {
                    return Some(value);
                }

                let (node, message) = self.inbox.recv().await?;
                self.journal.add(node, message);
            }
        };

        timeout(max_wait, search).await.unwrap_or(None)
    }
}

/// Forwards each line of a node's output to the fleet, and then reports that the process has ended.
async fn read_output(
    name: String,
    output: ChildStdout,
    sender: mpsc::Sender<(String, TimedMessage)>,
) {
    let mut lines = BufReader::new(output).lines();
    while let Ok(Some(text)) = lines.next_line().await {
        let message = match serde_json::from_str(&text) {
            Ok(message) => message,
            Err(_) => TimedMessage::now(NodeMessage::Log { text }),
        };

        if sender.send((name.clone(), message)).await.is_err() {
            return;
        }
    }

    let exit = TimedMessage::now(NodeMessage::Exited);
    let _ = sender.send((name, exit)).await;
}

fn node_command(config: &Path) -> io::Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command
        .args(["--node", "--control", "--config"])
        .arg(config);
    Ok(command)
}

impl Journal {
    fn add(&mut self, node: String, timed_message: TimedMessage) {
        let TimedMessage { time, message } = timed_message;

        if let NodeMessage::Started { alive } | NodeMessage::Member { alive, .. } = &message {
            let view = self.views.entry(node.clone()).or_default();
            if view.alive != *alive {
                view.alive.clone_from(alive);
                view.changed_at = time;
            }
        }

        self.entries.push(Entry {
            node,
            time,
            message,
        });
    }

    pub(crate) fn position(&self) -> JournalPosition {
        JournalPosition(self.entries.len())
    }

    pub(crate) fn since(&self, position: JournalPosition) -> impl Iterator<Item = &Entry> {
        self.entries.iter().skip(position.0)
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter()
    }

    /// Returns the time since which all of `nodes` see exactly one another alive.
    pub(crate) fn agreed_since(&self, nodes: &BTreeSet<String>) -> Option<u64> {
        let mut agreed_at = 0;
        for node in nodes {
            let view = self.views.get(node)?;
            if view.alive != *nodes {
                return None;
            }
            agreed_at = agreed_at.max(view.changed_at);
        }
        Some(agreed_at)
    }

    /// Lists the nodes that a node sees alive, separated by spaces.
    pub(crate) fn format_view(&self, node: &str) -> Option<String> {
        let view = self.views.get(node)?;
        let names: Vec<_> = view.alive.iter().map(String::as_str).collect();
        Some(names.join(" "))
    }

    /// Returns the sorted times at which each of `nodes` first sent a matching message, or `None`
    /// while one of them has not.
    pub(crate) fn times_at_all_nodes(
        &self,
        position: JournalPosition,
        nodes: &BTreeSet<String>,
        is_match: impl Fn(&NodeMessage) -> bool,
    ) -> Option<Vec<u64>> {
        let mut first_times: BTreeMap<&str, u64> = BTreeMap::new();
        for entry in self.since(position) {
            if nodes.contains(&entry.node) && is_match(&entry.message) {
                first_times.entry(&entry.node).or_insert(entry.time);
            }
        }

        if first_times.len() != nodes.len() {
            return None;
        }

        let mut times: Vec<_> = first_times.into_values().collect();
        times.sort_unstable();
        Some(times)
    }

    /// Finds the first message of `node` from which `extract` gets a value. Returns the message's
    /// time and that value.
    pub(crate) fn find_first<T>(
        &self,
        position: JournalPosition,
        node: &str,
        extract: impl Fn(&NodeMessage) -> Option<T>,
    ) -> Option<(u64, T)> {
        let mut entries = self.since(position).filter(|entry| entry.node == node);
        entries.find_map(|entry| {
            let value = extract(&entry.message)?;
            Some((entry.time, value))
        })
    }
}
