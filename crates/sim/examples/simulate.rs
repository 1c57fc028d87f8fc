//! Runs simulated clusters under random faults, and checks their invariants.
//! `cargo run --release --features sim --example simulate -- help` lists the commands.

use std::process::ExitCode;

fn main() -> ExitCode {
    phalanx::sim::simulate(std::env::args().skip(1))
}
