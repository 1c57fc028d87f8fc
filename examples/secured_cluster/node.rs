//! One node: a complete program around a `Cluster`. It reads its configuration, serves until it is
//! stopped, prints every event, and accepts a few commands on its input. With `--control` it prints
//! JSON lines, and otherwise plain text.

use std::{
    collections::BTreeSet,
    io::{self, BufRead, Write},
    path::Path,
    pin::pin,
    process::ExitCode,
    sync::Arc,
    thread,
};

use futures_util::StreamExt;
use phalanx::{
    Cluster, ClusterEvent, Config, Error, EventData, EventKind, NodeId,
    state::{Applied, StateProvider, StateType, SyncableState},
};
use tokio::sync::mpsc;
use tracing_subscriber::EnvFilter;

use crate::{
    balancer::Balancer,
    messages::{NodeMessage, Record, TimedMessage, now},
    report,
};

/// The example's own type of state, beside the built-in ones.
pub(crate) const WEIGHTS: &str = "weights";

const HELP: &str = "\
commands:
  broadcast TYPE KEY VALUE   write a record: `broadcast routes web backend-7`
  members                    who is there, and why it is what it is
  records                    every record this node holds
  refused                    how many connections were refused, and why
  join ADDRESS               contact one more seed
  leave                      leave the cluster and end (or Ctrl-C)";

/// Runs one node until a signal or `leave`. A child of the demo also stops at the end of its input.
pub(crate) async fn run(config: &Path, is_child: bool) -> ExitCode {
    let emitter = Emitter {
        is_child,
        started_at: now(),
    };
    init_logging(emitter);

    match serve(config, emitter).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let error = error.to_string();
            emitter.emit(NodeMessage::Failed { error });
            ExitCode::FAILURE
        }
    }
}

async fn serve(config: &Path, emitter: Emitter) -> Result<(), Error> {
    let cluster = Cluster::new(Config::load(config)?)?;
    let mut events = cluster.events(); // before the start, so that its event is seen too
    cluster.register_provider(Arc::new(Weights(emitter)))?;

    let mut commands = read_input();
    let mut has_input = true;
    let mut balancer = None;

    let mut shutdown = pin!(shutdown_signal());
    let mut start = pin!(cluster.start());
    let mut is_starting = true;

    loop {
        tokio::select! {
            started = &mut start, if is_starting => {
                is_starting = false;
                let is_enabled = started?.is_some();
                if !is_enabled {
                    eprintln!("enabled = false: this node takes no part");
                    return Ok(());
                }

                let alive = alive_names(&cluster);
                emitter.emit(NodeMessage::Started { alive });
            }
            Some(event) = events.next() => emitter.emit(message_for_event(&event, &cluster)),
            line = commands.recv(), if has_input => match line {
                Some(line) if line.trim() == "leave" => break,
                Some(line) => {
                    if let Err(error) = handle_command(&line, &cluster, &mut balancer, emitter) {
                        let error = error.to_string();
                        emitter.emit(NodeMessage::CommandFailed { error });
                    }
                }
                None if emitter.is_child => break, // the parent has exited
                None => has_input = false,
            },
            () = &mut shutdown => break,
        }
    }

    emitter.emit(NodeMessage::Leaving);
    cluster.stop().await?;
    emitter.emit(NodeMessage::Stopped);
    Ok(())
}

/// Runs the command on one line of input.
fn handle_command(
    line: &str,
    cluster: &Cluster,
    balancer: &mut Option<Balancer>,
    emitter: Emitter,
) -> Result<(), Error> {
    if let Some(command) = line.strip_prefix("pool ") {
        // The earlier phases write plain records, so a node has no fleet until it needs one.
        let balancer = if let Some(balancer) = balancer {
            balancer
        } else {
            let new_balancer = Balancer::attach(cluster, emitter)?;
            balancer.insert(new_balancer)
        };

        return balancer.handle_command(command);
    }

    // The fourth word is the rest of the line, so a value may contain spaces.
    let words: Vec<_> = line.splitn(4, ' ').map(str::trim).collect();
    match words[..] {
        ["broadcast", state_type, key, value] => {
            let value = parse_value(value);
            let time = now();
            let state = cluster.broadcast(state_type, key, &value)?;
            let state = state.ok_or(Error::NotRunning)?;

            let record = Record::from(&state);
            emitter.emit_at(time, NodeMessage::Wrote { record });
        }
        ["members"] => {
            for id in cluster.all_nodes().keys() {
                let text = match cluster.explain(id) {
                    Some(explanation) => explanation.to_string(),
                    None => id.to_string(),
                };
                emitter.emit(NodeMessage::Event { text });
            }
        }
        ["records"] => {
            let records = records(cluster);
            emitter.emit(NodeMessage::Records { records });
        }
        ["refused"] => {
            let counts = cluster.stats().net.refused;
            let refused = counts
                .iter()
                .map(|(cause, count)| ((*cause).into(), *count))
                .collect();
            emitter.emit(NodeMessage::RefusalCounts { refused });
        }
        ["join", address] => {
            // A join waits for an answer, and must not block the event loop.
            tokio::spawn(join(cluster.clone(), address.to_owned(), emitter));
        }
        ["", ..] => {}
        _ => emitter.emit(NodeMessage::Event { text: HELP.into() }),
    }

    Ok(())
}

/// Parses a value as JSON. A value that is not JSON becomes a string.
fn parse_value(text: &str) -> serde_json::Value {
    serde_json::from_str(text).unwrap_or_else(|_| text.into())
}

async fn join(cluster: Cluster, address: String, emitter: Emitter) {
    let message = match cluster.join(&[address]).await {
        Ok(answered) => NodeMessage::Joined { answered },
        Err(error) => NodeMessage::CommandFailed {
            error: error.to_string(),
        },
    };
    emitter.emit(message);
}

fn alive_names(cluster: &Cluster) -> BTreeSet<String> {
    cluster
        .alive_nodes()
        .iter()
        .map(ToString::to_string)
        .collect()
}

fn records(cluster: &Cluster) -> Vec<Record> {
    let types = [
        StateType::HEALTH,
        StateType::CIRCUIT_BREAKER,
        StateType::DRAIN,
        StateType::shared(WEIGHTS),
    ];

    let mut records: Vec<_> = types
        .iter()
        .flat_map(|state_type| cluster.states(state_type))
        .map(|state| Record::from(&state))
        .collect();

    records.sort();
    records
}

fn message_for_event(event: &ClusterEvent, cluster: &Cluster) -> NodeMessage {
    match (&event.data, &event.node_id) {
        (EventData::Started { address }, _) => NodeMessage::Listening {
            address: address.to_string(),
        },
        (EventData::Member { cause, .. }, Some(about)) => NodeMessage::Member {
            kind: event.kind.as_str().into(),
            about: about.to_string(),
            cause: cause.clone(),
            alive: alive_names(cluster),
        },
        (EventData::State { record, removed }, _) if event.kind == EventKind::StateChanged => {
            NodeMessage::Record {
                record: Record::from(&**record),
                removed: *removed,
            }
        }
        _ => NodeMessage::Event {
            text: event.to_string(),
        },
    }
}

/// A provider of shared state. This one only reports the records that it receives.
struct Weights(Emitter);

impl StateProvider for Weights {
    fn provider_type(&self) -> StateType {
        StateType::shared(WEIGHTS)
    }

    fn sync_state(&self) -> Vec<SyncableState> {
        Vec::new() // weights are broadcast when they are set, so there is no unsent state
    }

    fn apply_remote_state(&self, states: Vec<SyncableState>) -> Applied {
        for state in &states {
            let record = Record::from(state);
            self.0.emit(NodeMessage::Applied { record });
        }

        Applied {
            applied: states.len(),
            ..Applied::default()
        }
    }

    fn on_node_failure(&self, node: &NodeId) {
        tracing::info!(%node, "its weights stay in force");
    }
}

/// Resolves on Ctrl-C, SIGINT or SIGTERM.
pub(crate) async fn shutdown_signal() {
    #[cfg(unix)]
    {
        use tokio::signal::unix::{SignalKind, signal};

        if let Ok(mut terminate) = signal(SignalKind::terminate()) {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = tokio::signal::ctrl_c() => {}
            }
            return;
        }
    }

    let _ = tokio::signal::ctrl_c().await;
}

/// Returns the lines of the input. A read cannot be cancelled, so it runs on a detached thread.
fn read_input() -> mpsc::Receiver<String> {
    let (sender, receiver) = mpsc::channel(64);
    thread::spawn(move || {
        for line in io::stdin().lock().lines().map_while(Result::ok) {
            if sender.blocking_send(line).is_err() {
                break;
            }
        }
    });

    receiver
}

/// Prints a node's messages: as JSON lines for a parent process, and otherwise as plain text.
#[derive(Clone, Copy)]
pub(crate) struct Emitter {
    is_child: bool,
    started_at: u64,
}

impl Emitter {
    pub(crate) fn emit(self, message: NodeMessage) {
        self.emit_at(now(), message);
    }

    fn emit_at(self, time: u64, message: NodeMessage) {
        let text = if self.is_child {
            let timed_message = TimedMessage { time, message };
            serde_json::to_string(&timed_message).unwrap_or_default()
        } else {
            let millis = time.saturating_sub(self.started_at) / 1_000;
            // Further lines are indented by the width of the timestamp.
            let text = format_message(&message).replace('\n', "\n              ");
            format!("{:>6}.{:03} s  {text}", millis / 1_000, millis % 1_000)
        };

        // A closed output is no reason to end the node.
        let _ = writeln!(io::stdout().lock(), "{text}");
    }
}

fn format_message(message: &NodeMessage) -> String {
    match message {
        NodeMessage::Listening { address } => format!("serves at {address}"),
        NodeMessage::Started { alive } => format!("started; alive: {}", format_names(alive)),
        NodeMessage::Failed { error } => format!("failed: {error}"),
        NodeMessage::Member {
            kind,
            about,
            cause,
            alive,
        } => {
            format!("{kind} {about}: {cause}; alive: {}", format_names(alive))
        }
        NodeMessage::Record {
            record,
            removed: false,
        } => format!("state: {record}"),
        NodeMessage::Record {
            record,
            removed: true,
        } => format!("state removed: {record}"),
        NodeMessage::Applied { record } => format!("the provider takes over {record}"),
        NodeMessage::Event { text } | NodeMessage::Log { text } => text.clone(),
        NodeMessage::Wrote { record } => format!("written: {record}"),
        NodeMessage::CommandFailed { error } => format!("not done: {error}"),
        NodeMessage::Joined { answered } => format!("{answered} answered"),
        NodeMessage::Records { records } if records.is_empty() => "no records".into(),
        NodeMessage::Records { records } => {
            let lines: Vec<_> = records.iter().map(ToString::to_string).collect();
            lines.join("\n")
        }
        NodeMessage::RefusalCounts { refused } if refused.is_empty() => {
            "no connection was refused".into()
        }
        NodeMessage::RefusalCounts { refused } => format!("connections refused: {refused:?}"),
        NodeMessage::Sending => "sends requests".into(),
        NodeMessage::Lost { error } => format!("a request is lost: {error}"),
        NodeMessage::Sent { requests } => format!("has sent {requests} requests"),
        NodeMessage::Drained { confirmations } => {
            format!("{confirmations} nodes confirm the drain")
        }
        NodeMessage::Leaving => "leaves".into(),
        NodeMessage::Stopped | NodeMessage::Exited => "has left".into(),
    }
}

fn format_names(ids: &BTreeSet<String>) -> String {
    let names: Vec<_> = ids.iter().map(String::as_str).collect();
    names.join(" ")
}

/// Sends the library's log to the parent process, or else to the terminal.
fn init_logging(emitter: Emitter) {
    let filter = match EnvFilter::try_from_default_env() {
        Ok(filter) if !emitter.is_child => filter,
        _ => EnvFilter::new("phalanx=warn"),
    };
    let format = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_target(false);

    if emitter.is_child {
        format
            .without_time()
            .with_ansi(false)
            .with_writer(move || LogWriter(emitter))
            .init();
    } else {
        let colour = report::has_colour(&io::stderr());
        format.with_ansi(colour).with_writer(io::stderr).init();
    }
}

/// Turns each log line into a message. The logger writes each line in one call.
struct LogWriter(Emitter);

impl Write for LogWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(bytes).trim().into();
        self.0.emit(NodeMessage::Log { text });
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
