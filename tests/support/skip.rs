//! Decides what happens to a test that this machine cannot run. Every test that gives up early goes through `skip`.

#![allow(dead_code, reason = "not every test binary uses all of it")]

use std::{
    env,
    io::{self, Write as _},
    process::Command,
    thread,
};

/// Set by `.ci/run`. Tests remove it from an agent's environment, where any `PHALANX_` variable counts as a setting.
pub(crate) const REQUIRE_ALL: &str = "PHALANX_REQUIRE_ALL";

/// Tells the user that the current test, or a part of it, does not run. Fails the test if `REQUIRE_ALL` is set.
#[track_caller]
pub(crate) fn skip(reason: &str) {
    assert!(env::var_os(REQUIRE_ALL).is_none(), "{REQUIRE_ALL} is set, so no test may be skipped: {reason}");
    let line = format!("SKIPPED {}: {reason}\n", thread::current().name().unwrap_or("a test"));
    // Not `eprintln!`, which the harness hides when a test passes.
    let _ = io::stderr().write_all(line.as_bytes());
}

/// Whether a program answers to `argument`, such as `--version`. Skips the test if not.
#[track_caller]
pub(crate) fn require(program: &str, argument: &str) -> bool {
    let is_installed = Command::new(program).arg(argument).output().is_ok_and(|run| run.status.success());
    if !is_installed {
        skip(&format!("{program} is not installed"));
    }
    is_installed
}
