//! The agent of `phalanx` with its defaults. Clients write and watch through its control socket.

use std::{
    fs,
    io::{self, BufRead as _, BufReader, Write as _},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    process::Command,
    sync::{Mutex, OnceLock},
};

use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;

use super::{
    CONFIRMED_KEY, Node, Observer, Setup, key,
    server::{ServerNode, ServerProcess, read_lines, when_open},
    value,
};
use crate::Failure;

/// The program beside this one, if it has been built.
pub(super) fn program() -> Option<PathBuf> {
    let path = std::env::current_exe().ok()?.with_file_name("phalanx");
    path.exists().then_some(path)
}

pub(super) fn spawn(setup: &Setup) -> Result<ServerProcess, Failure> {
    let path = setup.home.join(setup.name()).join("agent.toml");
    fs::write(&path, config(setup))?;
    let program = program().ok_or("the agent is not built")?;
    Ok(ServerProcess::spawn(
        Command::new(program).args(["agent", "--config"]).arg(path),
    )?)
}

pub(super) async fn start(setup: &Setup, observer: Observer) -> Result<Box<dyn Node>, Failure> {
    let process = spawn(setup)?;
    let socket = setup.home.join(setup.name()).join("sock");
    let writer = when_open(|| UnixStream::connect(&socket)).await?;
    let mut answers = writer.try_clone()?;
    std::thread::spawn(move || io::copy(&mut answers, &mut io::sink())); // it ends with the agent
    let mut reader = tokio::net::UnixStream::connect(&socket).await?;
    reader
        .write_all(line(&json!({ "command": "watch", "state_type": "updates" })).as_bytes())
        .await?;
    tokio::spawn(read_lines(reader, move |line| {
        let field = |head| line.split_once(head)?.1.split('"').next();
        if let Some((key, value)) = field(r#""key":""#).zip(field(r#""value":""#)) {
            observer.store(key, value.into());
        }
    }));
    let confirmer = OnceLock::new();
    let confirm_at = socket.clone();
    Ok(Box::new(ServerNode {
        process,
        writer: Mutex::new(Box::new(writer)),
        request,
        count_members: Box::new(move || count_members(&socket)),
        confirm: Box::new(move || {
            let connection = confirmer.get_or_init(|| UnixStream::connect(&confirm_at));
            confirm(connection.as_ref().map_err(ToString::to_string)?)
        }),
    }))
}

fn config(setup: &Setup) -> String {
    let host = setup.address().ip();
    let port = setup.address().port();
    let seed = setup.address_of(0);
    let zone = setup
        .zone()
        .map(|zone| format!("zone = {zone:?}"))
        .unwrap_or_default();
    format!(
        r#"[cluster]
           enabled = true
           bind-address = "{host}"
           bind-port = {port}
           seeds = ["{seed}"]
           tls = {{ ca = "ca.pem", cert = "cert.pem", key = "key.pem" }}
           {zone}
           [agent]
           socket = "sock""#
    )
}

fn line(request: &Value) -> String {
    format!("{request}\n")
}

fn request(update: u64) -> String {
    let key = key(update);
    let value = value(update, 0);
    format!(r#"{{"command":"set","state_type":"updates","key":"{key}","value":"{value}"}}"#) + "\n"
}

fn confirm(mut stream: &UnixStream) -> Result<usize, Failure> {
    let request = json!({
        "command": "set",
        "state_type": "updates",
        "key": CONFIRMED_KEY,
        "value": value(0, 0),
        "wait": 5_000,
    });
    stream.write_all(line(&request).as_bytes())?;

    let mut answer = String::new();
    BufReader::new(stream).read_line(&mut answer)?;
    let reached = serde_json::from_str::<Value>(&answer)?["reached"].take();
    Ok(reached.as_array().map_or(0, Vec::len))
}

fn count_members(socket: &Path) -> Result<usize, Failure> {
    let mut stream = UnixStream::connect(socket)?;
    stream.write_all(line(&json!({ "command": "info" })).as_bytes())?;
    let mut answer = String::new();
    BufReader::new(stream).read_line(&mut answer)?;
    let alive = serde_json::from_str::<Value>(&answer)?["info"]["alive"].take();
    Ok(serde_json::from_value(alive)?)
}
