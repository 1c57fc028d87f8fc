//! Tracks the running commands of a roll, and passes its signals on to them.

use std::{collections::BTreeMap, future::poll_fn, io, pin::pin, process::Stdio, task::Poll};

use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind, signal};

use crate::{
    client::protocol::RollEndpoint,
    shell::{self, ShellCommand},
};

/// Starts a command for one address of a backend.
pub(super) fn start(
    command_line: &str,
    endpoint: &RollEndpoint,
    stdout: Stdio,
    stderr: Stdio,
) -> io::Result<ShellCommand> {
    ShellCommand::start_without_terminal(command_line, &variables(endpoint), stdout, stderr)
}

/// The environment of a command.
pub(super) fn variables(endpoint: &RollEndpoint) -> [(&'static str, &str); 3] {
    [
        ("BACKEND", &endpoint.name),
        ("BACKEND_HOST", &endpoint.host),
        ("BACKEND_ADDRESS", &endpoint.address),
    ]
}

pub(super) struct Commands {
    /// The running command of each turn. Removing a command from this map kills it.
    pub(super) running: BTreeMap<usize, ShellCommand>,
    /// The roll has received a signal.
    pub(super) is_interrupted: bool,
    signals: Vec<(Signal, unix::Signal)>,
}

impl Commands {
    pub(super) async fn new() -> io::Result<Self> {
        let interrupts = signal(SignalKind::interrupt())?;
        let terminations = signal(SignalKind::terminate())?;
        let mut signals = vec![(Signal::INT, interrupts), (Signal::TERM, terminations)];
        if !shell::ignores_hangups().await {
            let hangups = signal(SignalKind::hangup())?;
            signals.push((Signal::HUP, hangups));
        }

        Ok(Self {
            running: BTreeMap::new(),
            is_interrupted: false,
            signals,
        })
    }

    /// Awaits `work`, and passes the signals that arrive meanwhile to the commands.
    pub(super) async fn forward_signals_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        poll_fn(|context| {
            for (signal, stream) in &mut self.signals {
                while stream.poll_recv(context) == Poll::Ready(Some(())) {
                    self.is_interrupted = true;
                    for command in self.running.values() {
                        command.signal(*signal);
                    }
                }
            }

            work.as_mut().poll(context)
        })
        .await
    }

    /// Removes the commands that have ended. Returns their turns, each with the reason if the
    /// command has failed.
    pub(super) fn take_ended(&mut self) -> Vec<(usize, Result<(), String>)> {
        let mut ended = Vec::new();
        for (index, command) in &mut self.running {
            match command.child.try_wait() {
                Ok(None) => {}
                Ok(Some(status)) if status.success() => ended.push((*index, Ok(()))),
                Ok(Some(status)) => ended.push((*index, Err(format!("ended with {status}")))),
                Err(error) => ended.push((*index, Err(format!("cannot be awaited ({error})")))),
            }
        }

        for (index, _) in &ended {
            self.running.remove(index);
        }

        ended
    }
}
