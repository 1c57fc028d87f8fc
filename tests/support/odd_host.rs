//! Builds and steers `odd_host.c`, the library that plays a process's clocks and its disk.

use std::{fs, os::unix::fs::FileExt as _, process::Command};

use super::agents::Desk;

const LIBRARY: &str = "odd_host.so";
const STATE: &str = "odd-host";

/// Runs a command on the odd host of its working directory.
pub(crate) const ON_ODD_HOST: &[&str] = &["env", "LD_PRELOAD=./odd_host.so", "ODD_HOST=odd-host"];

/// The fields of `struct host` in `odd_host.c`, by their offsets.
#[derive(Clone, Copy)]
pub(crate) enum Oddity {
    /// The seconds by which the monotonic clock is ahead.
    MonotonicOffset = 0,
    /// The seconds by which the wall clock and the time since boot are ahead. The host has slept
    /// for the part that exceeds the monotonic offset.
    WallOffset = 8,
    IsDiskHung = 16,
}

/// Builds the library in the desk's directory. The host begins as an ordinary one.
pub(crate) fn prepare(desk: &Desk) {
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/support/odd_host.c");
    let mut compiler = Command::new("cc");
    compiler.args([
        "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC", source, "-o",
    ]);
    let status = compiler.arg(desk.path(LIBRARY)).status().unwrap();
    assert!(status.success());

    desk.write(STATE, [0; 24]);
}

/// Makes a command run on the desk's odd host, whatever its working directory.
pub(crate) fn preload<'a>(desk: &Desk, command: &'a mut Command) -> &'a mut Command {
    command
        .env("LD_PRELOAD", desk.path(LIBRARY))
        .env("ODD_HOST", desk.path(STATE))
}

pub(crate) fn set(desk: &Desk, oddity: Oddity, value: i64) {
    let file = fs::File::options().write(true).open(desk.path(STATE));
    file.unwrap()
        .write_all_at(&value.to_ne_bytes(), oddity as u64)
        .unwrap();
}
