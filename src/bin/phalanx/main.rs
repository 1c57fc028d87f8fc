//! The `phalanx` command: manages certificates, runs the agent and talks to it.

#[cfg(feature = "agent")]
mod agent;
mod ca;
#[cfg(feature = "agent")]
mod client;
mod doctor;
mod options;
mod report;
#[cfg(test)]
#[path = "../../../tests/common/skip.rs"]
mod skip;

use std::{env, process::ExitCode};

use clap::Parser;
use phalanx::for_command::{shown, utc};

use self::{
    ca::{authority, inspect, node, rotate},
    options::{Ca, Cli, CliCommand, Crl, NodeCommand, Rotate},
    report::{Failure, Report},
};

fn main() -> ExitCode {
    let options = match options() {
        Ok(options) => options,
        Err(code) => return code,
    };
    let json = options.json;
    #[cfg(feature = "agent")]
    if let CliCommand::Agent(command) = options.command {
        return run_agent_command(command, options.socket, json)
            .unwrap_or_else(|failure| failure.print(json));
    }
    match run(options.command) {
        Ok(report) => report.print(json),
        Err(failure) => failure.print(json),
    }
}

/// Parses the arguments. Refuses key material, except as shared state, because messages quote arguments.
fn options() -> Result<Cli, ExitCode> {
    let parsed = Cli::try_parse();
    let is_about_key = match &parsed {
        Ok(options) => {
            !options.names_state()
                && env::args_os().any(|argument| shown::is_pem(&argument.to_string_lossy()))
        }
        Err(_) => env::args_os().any(|argument| shown::may_be_key(&argument.to_string_lossy())),
    };
    if is_about_key {
        eprintln!(
            "error: an argument is a key or certificate, or looks like one; pass the path of its file instead"
        );
        return Err(ExitCode::from(2));
    }
    parsed.map_err(|error| error.exit())
}

#[cfg(feature = "agent")]
fn run_agent_command(
    command: client::options::AgentCommand,
    socket: Option<std::path::PathBuf>,
    json: bool,
) -> Result<ExitCode, Failure> {
    use std::{
        io::{Write, stdout},
        time::Duration,
    };

    use clap::CommandFactory;
    use client::options::AgentCommand;

    match command {
        AgentCommand::Ask(ask) => client::run(ask, socket, json),
        AgentCommand::Agent(options) => Ok(match agent::run(&options, socket) {
            Ok(()) => ExitCode::SUCCESS,
            Err(fault) => Failure::new("agent", fault).print_within(Duration::from_secs(1), json),
        }),
        AgentCommand::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "phalanx", &mut script);
            report::is_read("completions", stdout().write_all(&script).and_then(|()| stdout().flush()))?;
            Ok(ExitCode::SUCCESS)
        }
    }
}

fn run(command: CliCommand) -> Result<Report, Failure> {
    match command {
        CliCommand::Ca(Ca::Init { cluster, home }) => authority::init(&cluster, &home.dir),
        CliCommand::Ca(Ca::Rotate(Rotate::Begin { home })) => rotate::begin(&home.dir),
        CliCommand::Ca(Ca::Rotate(Rotate::Status { home, seen })) => rotate::status(&home.dir, &seen),
        CliCommand::Ca(Ca::Rotate(Rotate::Finish { home, seen })) => rotate::finish(&home.dir, &seen),
        CliCommand::Crl(Crl::Publish { out, home }) => authority::publish(&home.dir, &out),
        CliCommand::Node(NodeCommand::Issue { id, out, terms, home }) => {
            node::issue(&home.dir, &id, &out, &terms)
        }
        CliCommand::Node(NodeCommand::Csr { id, out, keep_key }) => node::csr(&id, &out, keep_key),
        CliCommand::Node(NodeCommand::Sign { csr, id, out, terms, home }) => {
            node::sign(&home.dir, &csr, &id, &out, &terms)
        }
        CliCommand::Node(NodeCommand::Renew { id, out, terms, keep_key, home }) => {
            node::renew(&home.dir, &id, &out, &terms, keep_key)
        }
        CliCommand::Node(NodeCommand::Revoke { what, cert, home }) => {
            node::revoke(&home.dir, what.as_deref(), cert.as_deref())
        }
        CliCommand::Node(NodeCommand::List { home }) => node::list(&home.dir),
        CliCommand::Inspect { file } => inspect::inspect(&file),
        CliCommand::Doctor { config } => Ok(doctor::doctor(&config)),
        #[cfg(feature = "agent")]
        CliCommand::Agent(_) => Err(Failure::new("agent", "main runs it")),
    }
}
