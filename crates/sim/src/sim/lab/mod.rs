//! The `simulate` command: long checked runs over many sim seeds.
//!
//! Each subcommand has a file. `args`, `parallel` and `table` are shared.

mod args;
mod byzantine;
mod epochs;
mod fleet;
mod keys;
mod long_run;
mod parallel;
mod restarts;
mod roles;
mod table;
mod years;

use std::{fmt::Write as _, process::ExitCode};

use self::args::Args;

type Failure = Box<dyn std::error::Error>;

/// The exit code for an unknown subcommand.
const USAGE_ERROR: u8 = 2;

/// A subcommand. Each option is a name, a default and a description.
struct Command {
    name: &'static str,
    about: &'static str,
    options: &'static [(&'static str, &'static str, &'static str)],
    run: fn(&Args) -> Result<(), Failure>,
}

const COMMANDS: &[Command] = &[
    long_run::COMMAND,
    byzantine::COMMAND,
    restarts::COMMAND,
    fleet::COMMAND,
    keys::COMMAND,
    roles::COMMAND,
    years::COMMAND,
    epochs::COMMAND,
];

/// Runs the `simulate` example with these arguments.
pub fn simulate(args: impl Iterator<Item = String>) -> ExitCode {
    let args: Vec<String> = args.collect();
    let name = args.first().map_or("help", String::as_str);
    let Some(command) = COMMANDS.iter().find(|command| command.name == name) else {
        print!("{}", help());
        let is_help = name == "help" || name == "--help";
        return if is_help {
            ExitCode::SUCCESS
        } else {
            ExitCode::from(USAGE_ERROR)
        };
    };

    if args[1..].iter().any(|arg| arg == "--help") {
        print!("{}", command.help());
        return ExitCode::SUCCESS;
    }

    let outcome = Args::parse(&args[1..], command.options).and_then(|args| (command.run)(&args));
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("simulate {name}: {failure}");
            ExitCode::FAILURE
        }
    }
}

fn help() -> String {
    let mut text = "simulate <command> [--option value …]\n".to_owned();
    for command in COMMANDS {
        text.push('\n');
        text.push_str(&command.help());
    }

    text
}

impl Command {
    fn help(&self) -> String {
        let mut text = format!("{}\n    {}\n", self.name, self.about);
        for (name, default, description) in self.options {
            let _ = writeln!(text, "      --{name:<13} {description} [{default}]");
        }

        text
    }
}
