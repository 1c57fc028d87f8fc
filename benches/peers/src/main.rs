//! The same work on `phalanx` and on what its users would pick instead, in turn, and one table of
//! it. README.md says how to run it. Measures, and decides nothing for the library.
//!
//! `options` what is asked for · `plan` the cases in their order · `works` what is measured ·
//! `systems` who is measured · `pressure` more than can be followed · `fleet`, `child_node` nodes
//! in this process, and in their own · `zones` far links · `machine` counters · `measures`,
//! `report` the page

#![expect(clippy::disallowed_methods, reason = "it measures real time")]

mod chart;
mod child_node;
mod fleet;
mod machine;
mod measures;
mod options;
mod plan;
mod pressure;
mod report;
mod systems;
mod table;
mod work;
mod works;
mod zones;

use std::process::ExitCode;

use self::options::{HELP, Options};

/// Why something could not be done.
pub type Failure = Box<dyn std::error::Error + Send + Sync>;

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let done = match words.first().map(String::as_str) {
        Some("case") => works::carry_out(&words[1..]),
        Some("node") => child_node::serve(&words[1..]),
        Some("pressure") => pressure(&words[1..]),
        Some("--help" | "help") => {
            print!("{HELP}");
            Ok(())
        }
        _ => Options::parse(&words).and_then(|mut options| plan::run(&mut options)),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(fault) => {
            eprintln!("{fault}");
            ExitCode::FAILURE
        }
    }
}

fn pressure(words: &[String]) -> Result<(), Failure> {
    let rate = words.first().map_or(Ok(50_000), |rate| rate.parse())?;
    pressure::run(rate)
}
