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

/// The words of a command, with the request that does its work.
type Step = (String, Value);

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

    print_head();
    let single_steps = requests(scene.key(0)).into_iter().map(|step| vec![step]);
    for steps in single_steps.chain(changes_and_reversals()) {
        print_row(&steps, &mut connection, &socket, program)?;
    }

    runtime.block_on(serving.close());
    Ok(())
}

pub(super) fn print_head() {
    println!("{:46}{:>12}{:>12}", "µs a request", "socket", "command");
}

/// Times steps as requests on a connection, and as commands if there is a program.
pub(super) fn print_row(
    steps: &[Step],
    connection: &mut BufReader<UnixStream>,
    socket: &Path,
    program: Option<&Path>,
) -> Fallible<()> {
    let by_socket = median_micros(steps, |(_, request)| ask(connection, request))?;
    let by_command = match program {
        Some(program) => {
            median_micros(steps, |(words, _)| run(program, socket, words))?.to_string()
        }
        None => "-".into(),
    };

    let words = steps.iter().map(|(words, _)| words.as_str());
    let words = words.collect::<Vec<_>>().join("; ");
    println!("{words:46}{by_socket:12}{by_command:>12}");
    Ok(())
}

/// The commands that can be repeated.
fn requests(key: &str) -> Vec<Step> {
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
            "set plain a b --wait 5",
            json!({ "command": "set", "state_type": "plain", "key": "a", "value": "b", "wait": 5_000 }),
        ),
        (
            "backends show web-0",
            json!({ "command": "backends", "backend": "web-0" }),
        ),
        (
            "weight web-0 50",
            json!({ "command": "weight", "backend": "web-0", "weight": 50 }),
        ),
    ];

    let all = plain.into_iter().chain(others);
    all.map(|(words, request)| (words.to_owned(), request))
        .collect()
}

/// The commands that can be repeated only in turn with their reversal. Both are timed together.
fn changes_and_reversals() -> [Vec<Step>; 6] {
    let step = |words: &str, request| (words.to_owned(), request);
    let order = |command: &str| {
        let request = json!({ "command": command, "backend": "web-0" });
        (format!("{command} web-0"), request)
    };

    let set = json!({ "command": "set", "state_type": "t", "key": "a", "value": "b" });
    let remove = json!({ "command": "remove", "state_type": "t", "key": "a" });
    let add_backend = json!({ "command": "add-backend", "backend": "a", "weight": 1 });
    let remove_backend = json!({ "command": "remove-backend", "backend": "a" });
    let set_limit = json!({ "command": "set-limit", "name": "a", "keys": "a", "rate": "5/s" });
    let remove_limit = json!({ "command": "remove-limit", "name": "a" });

    [
        vec![step("set t a b", set), step("remove t a", remove)],
        vec![order("drain"), order("undrain")],
        vec![order("disable"), order("enable")],
        vec![
            step("backends add a --weight 1", add_backend),
            step("backends remove a", remove_backend),
        ],
        vec![
            step("limits set a a 5/s", set_limit),
            step("limits remove a", remove_limit),
        ],
        vec![
            step("freeze", json!({ "command": "freeze" })),
            step("thaw", json!({ "command": "thaw" })),
        ],
    ]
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

fn median_micros(steps: &[Step], mut call: impl FnMut(&Step) -> Fallible<()>) -> Fallible<u128> {
    let begun = Instant::now();
    let mut times = Vec::new();
    while begun.elapsed() < TIME_PER_CALL {
        let called_at = Instant::now();
        for step in steps {
            call(step)?;
        }
        times.push(called_at.elapsed());
    }

    times.sort_unstable();
    Ok(times[times.len() / 2].as_micros())
}
