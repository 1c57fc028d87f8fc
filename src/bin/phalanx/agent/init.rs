//! Stands in for an init process. As process 1 of a container, the agent inherits the orphans of
//! its commands.
//!
//! The agent itself cannot reap them: it would also take the exit codes that it waits for. So it
//! runs as a child.

use std::process::{Command, ExitCode};
use std::{env, io};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, wait};
use tokio::signal::unix::{SignalKind, signal};

use super::{Signalled, Signals};

/// Runs this command again as a child, and returns its exit code.
pub(crate) fn run_as_init() -> io::Result<ExitCode> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut signals = Signals::new()?;
        let mut ends = signal(SignalKind::child())?;
        let child = Command::new(env::current_exe()?).args(env::args_os().skip(1)).spawn()?;
        let agent = Pid::from_child(&child);
        loop {
            tokio::select! {
                signal = signals.next() => {
                    let signal = if matches!(signal, Signalled::Reload) { Signal::HUP } else { Signal::TERM };
                    let _ = kill_process(agent, signal); // it may have just ended
                }
                _ = ends.recv() => if let Some(code) = reap(agent) {
                    return Ok(code);
                },
            }
        }
    })
}

/// Reaps the processes that have ended. Returns the agent's exit code as a shell has it, if that is
/// among them.
fn reap(agent: Pid) -> Option<ExitCode> {
    let mut exited = std::iter::from_fn(|| wait(WaitOptions::NOHANG).ok()?);
    let (_, status) = exited.find(|(process, _)| *process == agent)?;
    let code = status
        .exit_status()
        .unwrap_or_else(|| 128 + status.terminating_signal().unwrap_or(0));
    Some(u8::try_from(code).map_or(ExitCode::FAILURE, ExitCode::from))
}
