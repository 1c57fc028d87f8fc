//! Times the requests of the control socket, and the commands that send them.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    os::unix::net::UnixStream,
    path::Path,
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use phalanx::{control::Control, lb::limits::LimitRules};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::{Scene, TIME_PER_CALL};
use crate::Fallible;

/// The time that the peers get for the writes of the library's rows.
const REST: Duration = Duration::from_secs(2);

pub(super) fn measure(scene: &Scene, runtime: &Runtime, program: Option<&Path>) -> Fallible<()> {
    let dir = tempfile::tempdir()?;
    let socket = dir.path().join("control.sock");
    let rules = LimitRules::attach(&scene.node)?;
    let control = Control::new(&scene.node)
        .with_fleet(&scene.fleet)
        .with_limit_rules(&rules);
    let serving = runtime.block_on(control.serve(&socket))?;
    let mut connection = BufReader::new(UnixStream::connect(&socket)?);
    thread::park_timeout(REST);

    println!("{:34}{:>12}{:>12}", "µs a request", "socket", "command");
    for (words, request) in requests(scene.key(0)) {
        let by_socket = median_micros(|| ask(&mut connection, &request))?;
        let by_command = match program {
            Some(program) => median_micros(|| run(program, &socket, &words))?.to_string(),
            None => "-".into(),
        };
        println!("{words:34}{by_socket:12}{by_command:>12}");
    }

    runtime.block_on(serving.close());
    Ok(())
}

/// Each command, with the request that does its work.
fn requests(key: &str) -> Vec<(String, Value)> {
    let plain = [
        "info",
        "members",
        "stats",
        "events",
        "roles",
        "balancers",
        "sources",
        "backends",
        "limits",
        "export",
    ];
    let plain = plain.map(|name| (name, json!({ "command": name })));

    let get_one = format!("get map {key}");
    let others = [
        (
            "explain lb-2",
            json!({ "command": "explain", "node": "lb-2" }),
        ),
        (
            &get_one,
            json!({ "command": "get", "state_type": "map", "key": key }),
        ),
        (
            "get node-map web-0",
            json!({ "command": "get", "state_type": "node-map", "key": "web-0" }),
        ),
        ("get map", json!({ "command": "get", "state_type": "map" })),
        ("keys", json!({ "command": "keys" })),
        (
            "keys map",
            json!({ "command": "keys", "state_type": "map" }),
        ),
        (
            "keys map --limit 10",
            json!({ "command": "keys", "state_type": "map", "limit": 10 }),
        ),
        (
            "set plain a b",
            json!({ "command": "set", "state_type": "plain", "key": "a", "value": "b" }),
        ),
        (
            "backends show web-0",
            json!({ "command": "backends", "backend": "web-0" }),
        ),
        (
            "weight web-0 50",
            json!({ "command": "weight", "backend": "web-0", "weight": 50 }),
        ),
        (
            "drain web-0",
            json!({ "command": "drain", "backend": "web-0" }),
        ),
    ];

    let all = plain.into_iter().chain(others);
    all.map(|(words, request)| (words.to_owned(), request))
        .collect()
}

/// Reads the items of an answer, and its last line.
fn ask(connection: &mut BufReader<UnixStream>, request: &Value) -> Fallible<()> {
    connection
        .get_mut()
        .write_all(format!("{request}\n").as_bytes())?;

    let mut line = String::new();
    while connection.read_line(&mut line)? > 0 && line.starts_with(r#"{"item":"#) {
        line.clear();
    }

    if !line.contains(r#""ok":true"#) {
        return Err(format!("{request} has failed: {line}").into());
    }
    Ok(())
}

fn run(program: &Path, socket: &Path, words: &str) -> Fallible<()> {
    let mut command = Command::new(program);
    command.args(words.split(' ')).env("PHALANX_SOCKET", socket);

    let output = command.stdout(Stdio::null()).output()?;
    if !output.status.success() {
        let error = String::from_utf8_lossy(&output.stderr);
        return Err(format!("`{words}` has failed: {error}").into());
    }
    Ok(())
}

fn median_micros(mut call: impl FnMut() -> Fallible<()>) -> Fallible<u128> {
    let begun = Instant::now();
    let mut times = Vec::new();
    while begun.elapsed() < TIME_PER_CALL {
        let called_at = Instant::now();
        call()?;
        times.push(called_at.elapsed());
    }

    times.sort_unstable();
    Ok(times[times.len() / 2].as_micros())
}
