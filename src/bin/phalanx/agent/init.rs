//! Acts as an init process. As process 1 of a container, the agent inherits the orphans of
//! its commands.
//!
//! The agent itself cannot reap them: it would also take the exit codes that it waits for. So it
//! runs as a child.

use std::process::{Command, ExitCode};
use std::{env, io};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, wait};
use tokio::signal::unix::{SignalKind, signal};

use super::{SignalAction, Signals};

/// A shell reports a process that a signal has ended as this plus the signal's number.
const SIGNAL_EXIT_BASE: i32 = 128;

/// Runs this command again as a child, and returns its exit code.
pub(crate) fn run_as_init() -> io::Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(supervise_agent())
}

/// Starts the agent, forwards signals to it, and reaps orphans until it exits.
async fn supervise_agent() -> io::Result<ExitCode> {
    let mut signals = Signals::new()?;
    let mut child_exits = signal(SignalKind::child())?;

    let arguments = env::args_os().skip(1);
    let program = env::current_exe()?;
    let child = Command::new(program).args(arguments).spawn()?;
    let agent = Pid::from_child(&child);

    loop {
        tokio::select! {
            action = signals.next() => {
                let is_reload = matches!(action, SignalAction::Reload);
                let signal = if is_reload { Signal::HUP } else { Signal::TERM };
                let _ = kill_process(agent, signal); // it may have just exited
            }
            _ = child_exits.recv() => {
                if let Some(code) = reap(agent) {
                    return Ok(code);
                }
            }
        }
    }
}

/// Reaps the processes that have exited. If the agent is among them, returns its exit code as a
/// shell reports it.
fn reap(agent: Pid) -> Option<ExitCode> {
    while let Ok(Some((process, status))) = wait(WaitOptions::NOHANG) {
        if process != agent {
            continue;
        }

        let exit_code = match status.exit_status() {
            Some(code) => code,
            None => SIGNAL_EXIT_BASE + status.terminating_signal().unwrap_or(0),
        };
        return Some(u8::try_from(exit_code).map_or(ExitCode::FAILURE, ExitCode::from));
    }

    None
}
