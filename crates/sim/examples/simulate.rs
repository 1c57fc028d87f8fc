//! Runs simulated clusters under random faults, and checks their invariants. `cargo simulate help`
//! lists the commands.

use std::process::ExitCode;

fn main() -> ExitCode {
    phalanx_sim::sim::simulate(std::env::args().skip(1))
}
