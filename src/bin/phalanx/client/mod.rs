//! The commands that talk to a running agent.

mod apply;
mod backends;
mod balancers;
mod confirm;
mod connection;
mod empty_answers;
mod event_line;
mod limits;
pub(crate) mod list_file;
mod one_shot;
pub(crate) mod options;
mod orders;
mod records;
mod roles;
mod roll;
mod screen;
mod show;
mod socket_owner;
mod top;
mod undrain_wait;
mod watch;

use std::{
    io,
    path::{Path, PathBuf},
    pin::Pin,
    process::ExitCode,
};

#[cfg(feature = "ui")]
pub(crate) use phalanx::control::json;
pub(crate) use phalanx::control::protocol;
use tokio::{
    runtime::{self, Runtime},
    signal::unix::{Signal, SignalKind, signal},
};

use self::{
    connection::Agent,
    options::Ask,
    protocol::{InfoAnswer, Request},
};
use crate::report::Failure;

pub(crate) fn run(
    command: &Ask,
    name: &str,
    socket: Option<PathBuf>,
    json: bool,
) -> Result<ExitCode, Failure> {
    match new_runtime() {
        Ok(runtime) => runtime.block_on(asked(command, name, socket, json)),
        Err(error) => {
            let failure = Failure::new(format!("{error}; raise this user's limits"));
            Ok(failure.print("ask", json))
        }
    }
}

/// Whether the agent at `socket` was started with this configuration file.
pub(crate) fn runs_by(config: &Path, socket: &Path) -> bool {
    let Ok(runtime) = new_runtime() else {
        return false;
    };

    let file = runtime.block_on(async {
        let mut agent = Agent::connect(Some(socket.into())).await.ok()?;
        let answer: InfoAnswer = agent.ask_for(&Request::Info {}).await.ok()?;
        answer.info.config
    });

    let Some(file) = file else { return false };
    let Ok(running) = Path::new(&file).canonicalize() else {
        return false;
    };
    config.canonicalize().is_ok_and(|config| config == running)
}

fn new_runtime() -> io::Result<Runtime> {
    runtime::Builder::new_current_thread().enable_all().build()
}

async fn asked(
    command: &Ask,
    name: &str,
    socket: Option<PathBuf>,
    json: bool,
) -> Result<ExitCode, Failure> {
    let watch_interval = match command {
        Ask::Members { every }
        | Ask::Stats { every }
        | Ask::Backends { every, .. }
        | Ask::Balancers { every }
        | Ask::Limits { every, .. } => every.watch,
        _ => None,
    };

    match (command, watch_interval) {
        (Ask::Top { filter }, _) if !json => top::top(socket, filter.clone()).await?,
        (Ask::Watch { .. }, _) => {
            let request = one_shot::request(command, json)?;
            watch::watch(request, socket, json).await?;
        }
        (Ask::Apply(options), _) => {
            let report = apply::apply(options, socket).await?;
            return Ok(report.print(name, json));
        }
        (Ask::Roll(options), _) => {
            let report = roll::roll(options, socket, json).await?;
            return Ok(report.print(name, json));
        }
        (_, Some(interval)) => watch::refresh(command, name, interval, socket, json).await?,
        (_, None) => {
            let report = one_shot::once(command, socket.clone(), json).await?;
            return Ok(report.next_at(socket.as_deref()).print(name, json));
        }
    }

    Ok(ExitCode::SUCCESS)
}

/// Completes on SIGINT or SIGTERM, so that the command can restore the terminal.
fn stop_signal() -> Pin<Box<dyn Future<Output = ()>>> {
    let interrupt = signal(SignalKind::interrupt());
    let terminate = signal(SignalKind::terminate());
    Box::pin(async move {
        tokio::select! {
            () = received(interrupt) => {}
            () = received(terminate) => {}
        }
    })
}

async fn received(signal: io::Result<Signal>) {
    match signal {
        Ok(mut signal) => {
            signal.recv().await;
        }
        // Without a handler, the signal's default action ends the process.
        Err(_) => std::future::pending().await,
    }
}
