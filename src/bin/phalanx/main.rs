//! The `phalanx` command: manages certificates, runs the agent and talks to it.

#[cfg(feature = "agent")]
mod agent;
mod aliases;
mod ca;
#[cfg(feature = "agent")]
mod client;
mod default_config;
mod doctor;
mod help;
#[cfg(feature = "agent")]
mod man_pages;
mod options;
mod report;
#[cfg(feature = "agent")]
mod shell;
#[cfg(test)]
#[path = "../../../tests/support/skip.rs"]
mod skip;
mod systemd_unit;

use std::{env, process::ExitCode};

use clap::{ArgMatches, CommandFactory, FromArgMatches};
use phalanx_node::util::utc;
use phalanx_proto::util::display;

use self::{
    ca::{authority, enrol, inspect, issuer, node, rotate, token},
    options::{Ca, Cli, CliCommand, Crl, IssuerCommand, NodeCommand, Rotate},
    report::{EXIT_USAGE, Failure},
};

fn main() -> ExitCode {
    #[cfg(feature = "agent")]
    if let Err(code) = shell::exec_in_new_session_if_requested() {
        return code;
    }

    let (options, name) = match parse_options() {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };

    let json = options.json;
    run(options, &name).unwrap_or_else(|failure| failure.print(&name, json))
}

/// Parses the arguments, and returns them with the command's name.
///
/// Refuses key material, except as shared state, because error messages quote arguments.
fn parse_options() -> Result<(Cli, String), ExitCode> {
    let parsed = parse_arguments();

    // The executable's path is skipped, because a hash in it may look like a key.
    let arguments: Vec<_> = env::args_os()
        .skip(1)
        .map(|argument| argument.to_string_lossy().into_owned())
        .collect();
    let has_key_material = match &parsed {
        Ok((options, _)) if options.has_state_argument() => false,
        Ok(_) => arguments.iter().any(|argument| display::is_pem(argument)),
        Err(_) => arguments
            .iter()
            .any(|argument| display::may_be_key(argument)),
    };

    if has_key_material && arguments.iter().any(|argument| display::is_token(argument)) {
        eprintln!(
            "error: an argument is a token, which other users can see there; put it in a file or in PHALANX_TOKEN"
        );
        return Err(ExitCode::from(EXIT_USAGE));
    }
    if has_key_material {
        eprintln!(
            "error: an argument is a key or certificate, or looks like one; pass the path of its file instead"
        );
        return Err(ExitCode::from(EXIT_USAGE));
    }

    match parsed {
        Ok(parsed) => Ok(parsed),
        Err(error) => error.exit(),
    }
}

fn parse_arguments() -> Result<(Cli, String), clap::Error> {
    let matches = aliases::parse(&env::args_os().collect::<Vec<_>>())?;
    let options =
        Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut Cli::command()))?;
    default_config::check(&matches)?;

    Ok((options, command_name(&matches)))
}

/// The field `command` of the JSON output: the subcommands as they were typed, such as
/// `ca rotate begin`.
fn command_name(matches: &ArgMatches) -> String {
    let mut words = Vec::new();
    let mut current = matches;
    while let Some((word, subcommand)) = current.subcommand() {
        words.push(word);
        current = subcommand;
    }

    // `list` is the default of `limits`, so both are one command.
    if words == ["limits", "list"] {
        "limits".into()
    } else {
        words.join(" ")
    }
}

#[cfg(feature = "agent")]
fn run_agent_command(
    command: client::options::AgentCommand,
    name: &str,
    socket: Option<std::path::PathBuf>,
    json: bool,
) -> Result<ExitCode, Failure> {
    use std::{
        io::{Write, stdout},
        time::Duration,
    };

    use client::options::AgentCommand;

    /// The time limit for printing the agent's failure, in case nobody reads its output.
    const PRINT_TIMEOUT: Duration = Duration::from_secs(1);

    let is_init_process = std::process::id() == 1;
    match command {
        AgentCommand::Ask(command) => client::run(&command, name, socket, json),
        AgentCommand::Agent(_) if is_init_process => match agent::init::run_as_init() {
            Ok(code) => Ok(code),
            Err(error) => Err(Failure::new(format!(
                "process 1 cannot start the agent: {error}; give the container an init process"
            ))),
        },
        AgentCommand::Agent(options) => {
            enrol::enrol_if_unconfigured(options.token_file.as_deref(), &options.config)?;

            let Err(error) = agent::run(&options, socket) else {
                return Ok(ExitCode::SUCCESS);
            };
            Ok(Failure::new(error).print_within(PRINT_TIMEOUT, name, json))
        }
        AgentCommand::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "phalanx", &mut script);

            let written = stdout().write_all(&script).and_then(|()| stdout().flush());
            // A reader that has stopped early is not an error.
            let _is_output_open = report::has_reader(written)?;
            Ok(ExitCode::SUCCESS)
        }
    }
}

fn run(options: Cli, name: &str) -> Result<ExitCode, Failure> {
    let report = match options.command {
        CliCommand::Ca(Ca::Init { cluster, home }) => authority::init(&cluster, &home.dir),
        CliCommand::Ca(Ca::AllowIssuers { home }) => authority::allow_issuers(&home.dir),
        CliCommand::Ca(Ca::Rotate(Rotate::Begin { home })) => rotate::begin(&home.dir),
        CliCommand::Ca(Ca::Rotate(Rotate::Status {
            home,
            seen: evidence,
        })) => rotate::status(&home.dir, &evidence),
        CliCommand::Ca(Ca::Rotate(Rotate::Finish {
            home,
            seen: evidence,
        })) => rotate::finish(&home.dir, &evidence),
        CliCommand::Crl(Crl::Publish { out, home, .. }) => authority::publish(&home.dir, &out),
        CliCommand::Issuer(IssuerCommand::Create(new_issuer)) => issuer::create(&new_issuer),
        CliCommand::Issuer(IssuerCommand::Renew {
            name,
            out,
            days,
            home,
        }) => issuer::renew(&home.dir, &name, &out, days),
        CliCommand::Issuer(IssuerCommand::List { home }) => issuer::list(&home.dir),
        CliCommand::Issuer(IssuerCommand::Revoke {
            what: target,
            revoking: revoke_options,
        }) => issuer::revoke(&revoke_options, &target),
        CliCommand::Token(options) => token::run(&options),
        CliCommand::Enrol { token_file, out } => {
            enrol::enrol(token_file.as_deref(), &out.join("agent.toml"))
        }
        CliCommand::Node(NodeCommand::Issue {
            id,
            out,
            terms: params,
            home,
        }) => node::issue(&home.dir, &id, &out, &params),
        CliCommand::Node(NodeCommand::Csr { id, out, keep_key }) => node::csr(&id, &out, keep_key),
        CliCommand::Node(NodeCommand::Sign {
            csr,
            id,
            out,
            terms: params,
            home,
        }) => node::sign(&home.dir, &csr, &id, &out, &params),
        CliCommand::Node(NodeCommand::Renew {
            id,
            out,
            terms: params,
            keep_key,
            home,
        }) => node::renew(&home.dir, &id, &out, &params, keep_key),
        CliCommand::Node(NodeCommand::Revoke {
            what: target,
            cert,
            force,
            revoking: revoke_options,
        }) => node::revoke(&revoke_options, target.as_deref(), cert.as_deref(), force),
        CliCommand::Node(NodeCommand::List { home }) => node::list(&home.dir),
        CliCommand::Inspect { file } => inspect::inspect(&file),
        CliCommand::Doctor { config } => Ok(doctor::doctor(&config)),
        #[cfg(feature = "agent")]
        CliCommand::Manual { out } => man_pages::write(&out),
        #[cfg(feature = "agent")]
        CliCommand::Agent(command) => {
            return run_agent_command(command, name, options.socket, options.json);
        }
    };

    let report = report?;
    Ok(report.print(name, options.json))
}
