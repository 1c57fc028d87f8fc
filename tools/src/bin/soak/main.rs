//! Runs 16 node processes under faults for hours, and looks for lost writes, false deaths and
//! leaks.
//!
//! `cargo run --release --package phalanx-tools --bin soak -- --hours 2`, on Linux and as root.
//! Each round has writes, deletions and table updates during one fault of each kind, then a quiet
//! minute, then the checks. The exit code is 0 if all checks pass, 1 if one fails, and 2 if the
//! soak cannot run. `--seed` repeats the faults of a run, though not their exact timing.
//!
//! Networks and disks exist only in namespaces of the soak's own, which end with it, so several
//! soaks can run at once.

#![allow(clippy::disallowed_methods, reason = "it runs on real time")]

#[cfg(unix)]
mod checks;
#[cfg(unix)]
mod faults;
#[cfg(unix)]
mod maps;
#[cfg(unix)]
mod node;
#[cfg(unix)]
mod process;
#[cfg(unix)]
mod report;
#[cfg(unix)]
mod rounds;
#[cfg(unix)]
mod sandbox;
#[cfg(unix)]
mod tables;
#[cfg(unix)]
mod workload;

use std::{process::ExitCode, time::Duration};

const USAGE: &str =
    "usage: soak [--hours HOURS] [--seed NUMBER]; 2 hours by default, fractions are allowed";

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

fn main() -> ExitCode {
    let args: Vec<_> = std::env::args_os()
        .skip(1)
        .map(|arg| arg.to_string_lossy().into_owned())
        .collect();
    run(&args.iter().map(String::as_str).collect::<Vec<_>>()).unwrap_or_else(|error| {
        eprintln!("soak: {error}");
        ExitCode::from(2)
    })
}

fn run(args: &[&str]) -> Result<ExitCode> {
    match args {
        ["--help" | "-h"] => println!("{USAGE}"),
        #[cfg(unix)]
        ["node", config] => node::serve(config)?,
        _ => {
            let (length, seed) = parse(args).map_err(|error| format!("{error}\n{USAGE}"))?;
            return soak(length, seed);
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn parse(args: &[&str]) -> Result<(Duration, u64)> {
    let (mut length, mut seed) = (Duration::from_hours(2), fastrand::u64(..1_000_000));
    for option in args.chunks(2) {
        match option {
            ["--hours", hours] => {
                length = (hours.parse::<f64>().ok())
                    .and_then(|hours| Duration::try_from_secs_f64(hours * 3_600.0).ok())
                    .filter(|length| !length.is_zero())
                    .ok_or(format!(
                        "--hours {hours:?} is not a positive number of hours"
                    ))?;
            }
            ["--seed", number] => {
                seed = number
                    .parse()
                    .map_err(|error| format!("--seed {number:?}: {error}"))?;
            }
            _ => {
                return Err(
                    format!("{:?} is not an option with its value", option.join(" ")).into(),
                );
            }
        }
    }
    Ok((length, seed))
}

#[cfg(unix)]
fn soak(length: Duration, seed: u64) -> Result<ExitCode> {
    sandbox::enter()?;
    Ok(workload::Soak::new(seed)?.run(length))
}

#[cfg(not(unix))]
fn soak(_: Duration, _: u64) -> Result<ExitCode> {
    Err("network namespaces are needed; run it on Linux".into())
}
