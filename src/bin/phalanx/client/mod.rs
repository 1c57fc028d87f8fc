//! The commands that talk to a running agent.

mod apply;
mod backends;
mod balancers;
mod connection;
mod event_line;
mod first_sync;
mod format;
mod limits;
pub(crate) mod list_file;
mod one_shot;
pub(crate) mod options;
mod orders;
mod records;
mod roles;
mod roll;
mod screen;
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
pub(crate) use phalanx_lb::control::json;
pub(crate) use phalanx_lb::control::protocol;
use tokio::{
    runtime::{self, Runtime},
    signal::unix::{Signal, SignalKind, signal},
};

use self::{
    connection::Agent,
    options::ClientCommand,
    protocol::{InfoAnswer, Request},
};
use crate::report::Failure;

pub(crate) fn run(
    command: &ClientCommand,
    name: &str,
    socket: Option<PathBuf>,
    json: bool,
) -> Result<ExitCode, Failure> {
    match new_runtime() {
        Ok(runtime) => runtime.block_on(dispatch(command, name, socket, json)),
        Err(error) => {
            let failure = Failure::new(format!("{error}; raise this user's limits"));
            Ok(failure.print("ask", json))
        }
    }
}

/// Whether the agent at `socket` was started with this configuration file.
pub(crate) fn is_started_with(config: &Path, socket: &Path) -> bool {
    let Ok(runtime) = new_runtime() else {
        return false;
    };

    let running_config = runtime.block_on(async {
        let mut agent = Agent::connect(Some(socket.into())).await.ok()?;
        let answer: InfoAnswer = agent.query(&Request::Info {}).await.ok()?;
        answer.info.config
    });

    let Some(running_config) = running_config else {
        return false;
    };
    let Ok(running_config) = Path::new(&running_config).canonicalize() else {
        return false;
    };
    config
        .canonicalize()
        .is_ok_and(|config| config == running_config)
}

fn new_runtime() -> io::Result<Runtime> {
    runtime::Builder::new_current_thread().enable_all().build()
}

async fn dispatch(
    command: &ClientCommand,
    name: &str,
    socket: Option<PathBuf>,
    json: bool,
) -> Result<ExitCode, Failure> {
    let watch_interval = match command {
        ClientCommand::Members { every }
        | ClientCommand::Stats { every }
        | ClientCommand::Backends { every, .. }
        | ClientCommand::Balancers { every }
        | ClientCommand::Limits { every, .. } => every.watch,
        _ => None,
    };

    match command {
        ClientCommand::Top { filter } if !json => top::top(socket, filter.clone()).await?,
        ClientCommand::Watch { .. } => {
            let request = one_shot::request(command, json)?;
            watch::watch(request, socket, json).await?;
        }
        ClientCommand::Apply(options) => {
            let report = apply::apply(options, socket).await?;
            return Ok(report.print(name, json));
        }
        ClientCommand::Roll(options) => {
            let report = roll::roll(options, socket, json).await?;
            return Ok(report.print(name, json));
        }
        _ => {
            let Some(interval) = watch_interval else {
                let report = one_shot::run_once(command, socket.clone(), json).await?;
                return Ok(report.with_socket(socket.as_deref()).print(name, json));
            };
            watch::refresh(command, name, interval, socket, json).await?;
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
            () = wait_for_signal(interrupt) => {}
            () = wait_for_signal(terminate) => {}
        }
    })
}

async fn wait_for_signal(signal: io::Result<Signal>) {
    match signal {
        Ok(mut signal) => {
            signal.recv().await;
        }
        // Without a handler, the signal's default action ends the process.
        Err(_) => std::future::pending().await,
    }
}
