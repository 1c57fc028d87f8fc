//! Decides what happens to a test that this machine cannot run. Every test that gives up early goes
//! through `skip`.

#![allow(
    dead_code,
    reason = "the unit tests and an example include this file too, and use a part"
)]

use std::{
    env, fs,
    io::{self, Write as _},
    path::PathBuf,
    process::Command,
    thread,
};

/// Set by `.ci/run` and `.ci/release`.
pub(crate) const REQUIRE_ALL: &str = "PHALANX_REQUIRE_ALL";

/// Tells the user that the current test, or a part of it, does not run. Fails the test if
/// `REQUIRE_ALL` is set.
#[track_caller]
pub(crate) fn skip(reason: &str) {
    assert!(
        env::var_os(REQUIRE_ALL).is_none(),
        "{REQUIRE_ALL} is set, so no test may be skipped: {reason}"
    );
    let line = format!(
        "SKIPPED {}: {reason}\n",
        thread::current().name().unwrap_or("a test")
    );
    // Not `eprintln!`, which the harness hides when a test passes.
    let _ = io::stderr().write_all(line.as_bytes());
}

/// Whether a program answers to `argument`, such as `--version`. Skips the test if not.
#[track_caller]
pub(crate) fn require(program: &str, argument: &str) -> bool {
    let is_installed = Command::new(program)
        .arg(argument)
        .output()
        .is_ok_and(|run| run.status.success());
    if !is_installed {
        skip(&format!("{program} is not installed"));
    }
    is_installed
}

/// Whether `openssl` is OpenSSL's. Skips the test if not: that of macOS is `LibreSSL`, which has
/// other options.
#[track_caller]
pub(crate) fn require_openssl() -> bool {
    require_from("OpenSSL", "openssl", "version")
}

/// Whether `script`, which provides a terminal, is that of util-linux. Skips the test if not: BSD's
/// has other options.
#[track_caller]
pub(crate) fn require_script() -> bool {
    require_from("util-linux", "script", "--version")
}

#[track_caller]
fn require_from(project: &str, program: &str, argument: &str) -> bool {
    let answer = Command::new(program).arg(argument).output();
    let is_installed =
        answer.is_ok_and(|run| String::from_utf8_lossy(&run.stdout).contains(project));
    if !is_installed {
        skip(&format!("{project}'s {program} is not installed"));
    }
    is_installed
}

/// Finds a program by the variable of its name, such as `HAPROXY`, or on the `PATH`. Skips the test
/// if it is missing.
pub(crate) fn find(program: &str) -> Option<PathBuf> {
    let variable = program.to_uppercase().replace('-', "_");
    let given = env::var_os(&variable).map(|path| fs::canonicalize(path).expect(&variable));
    let path = env::var_os("PATH").unwrap_or_default();
    let dirs = env::split_paths(&path).chain(["/usr/sbin".into(), "/usr/local/sbin".into()]);
    let found = given.or_else(|| {
        dirs.map(|dir| dir.join(program))
            .find(|path| path.is_file())
    });
    if found.is_none() {
        skip(&format!(
            "{program} is not installed; or set {variable} to its binary"
        ));
    }
    found
}

/// The library that gives a process another wall clock. Skips the test if it is missing.
pub(crate) fn faketime() -> Option<PathBuf> {
    let folders = std::fs::read_dir("/usr/lib")
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    let mut libraries = folders
        .chain(["/usr/lib".into()])
        .map(|folder| folder.join("faketime/libfaketimeMT.so.1"));
    let library = libraries.find(|library| library.exists());
    if library.is_none() {
        skip("libfaketime is not installed");
    }
    library
}
