//! Restarts real agents one after the other while clients write to all of them. No acknowledged
//! write may be lost.

use std::{
    collections::BTreeSet,
    io::{BufRead, BufReader, Write},
    os::unix::net::UnixStream,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    thread,
    time::Duration,
};

use serde_json::{Value, json};

use crate::support::{
    agents::{Agent, Desk},
    cases,
    ports::reserved_udp_port,
    wait::{LIMIT, Wait},
};

/// How long a write may take to be on every node.
const ACKNOWLEDGED_MS: u64 = 5_000;
/// Clients that write at a time.
const CLIENTS: u32 = 25;
/// The pause between two writes of a client.
const PAUSE: Duration = Duration::from_millis(500);

#[test]
fn a_rolling_restart_of_agents_with_one_seed_loses_nothing() {
    roll(2);
    if cases::all() {
        roll(3);
    }
}

/// Stops each of so many agents in turn, and then kills each in turn.
fn roll(size: usize) {
    let desk = Desk::new();
    let ports: Vec<_> = (0..size).map(|_| reserved_udp_port().port()).collect();
    let mut agents = Vec::new();
    for (at, port) in ports.iter().enumerate() {
        let name = format!("lb-{}", at + 1);
        configure(&desk, &name, *port, ports[0]);
        agents.push(desk.spawn(&name));
    }
    let wait = Wait::begin();
    while !agents
        .iter()
        .all(|agent| sees(agent, &agents).is_some() && is_synced(agent))
    {
        wait.block("all are in sync");
    }

    let sockets: Vec<_> = agents.iter().map(|agent| agent.socket.clone()).collect();
    let written = AtomicUsize::new(0);
    let acknowledged = Mutex::new(BTreeSet::new());
    thread::scope(|scope| {
        let restarts = Arc::new(scope.spawn(|| {
            for signal in ["TERM", "KILL"] {
                for at in 0..size {
                    restart(&desk, &mut agents, at, signal);
                }
            }
        }));
        for client in 0..CLIENTS {
            let restarts = Arc::clone(&restarts);
            let write_one = || {
                let number = written.fetch_add(1, SeqCst);
                if write(&sockets[number % size], number) {
                    acknowledged.lock().unwrap().insert(number);
                }
            };
            scope.spawn(move || {
                thread::park_timeout(PAUSE * client / CLIENTS);
                while !restarts.is_finished() {
                    write_one();
                    thread::park_timeout(PAUSE);
                }
            });
        }
    });

    let acknowledged = acknowledged.into_inner().unwrap();
    assert!(!acknowledged.is_empty());
    let wait = Wait::begin();
    while !sockets
        .iter()
        .all(|socket| held(socket).is_superset(&acknowledged))
    {
        wait.block("every agent has every acknowledged write");
    }
}

/// Ends an agent with a signal, starts it again, and waits until it is back and in sync.
fn restart(desk: &Desk, agents: &mut [Agent], at: usize, signal: &str) {
    let other = &agents[(at + 1) % agents.len()];
    let before = sees(other, agents).map_or(0, |epochs| epochs[at]);
    let name = agents[at].name.clone();
    agents[at].signal(signal);
    agents[at].process.0.wait().unwrap();
    agents[at] = desk.spawn(&name);
    let sees_it = |agent| sees(agent, agents).is_some_and(|epochs| epochs[at] > before);
    let wait = Wait::begin();
    while !(agents.iter().all(sees_it) && is_synced(&agents[at])) {
        wait.block(&format!("{name} is back and in sync after {signal}"));
    }
}

/// Configures a node with the default timers.
fn configure(desk: &Desk, name: &str, port: u16, seed: u16) {
    desk.certify(name);
    let text = format!(
        "[cluster]\nenabled = true\nbind-address = \"127.0.0.1\"\nbind-port = {port}\nseeds = ['127.0.0.1:{seed}']\n\
         tls.ca = \"{name}/ca.pem\"\ntls.cert = \"{name}/cert.pem\"\ntls.key = \"{name}/key.pem\"\n\
         [agent]\nsocket = \"{name}.sock\"\n"
    );
    desk.write(&format!("{name}.toml"), text);
}

/// What an agent answers, line by line; nothing if it is not there.
fn ask(socket: &Path, request: &Value) -> Option<Vec<Value>> {
    let mut stream = UnixStream::connect(socket).ok()?;
    stream.set_read_timeout(Some(LIMIT)).ok()?;
    stream.write_all(format!("{request}\n").as_bytes()).ok()?;
    let mut answer = Vec::new();
    for line in BufReader::new(stream).lines() {
        let line: Value = serde_json::from_str(&line.ok()?).ok()?;
        let is_last = line.get("ok").is_some();
        answer.push(line);
        if is_last {
            return Some(answer);
        }
    }
    None
}

/// The epochs of all nodes, if that agent holds all alive.
fn sees(agent: &Agent, all: &[Agent]) -> Option<Vec<u64>> {
    let answer = ask(&agent.socket, &json!({ "command": "members" }))?;
    let members = answer.last()?["members"].as_array()?.clone();
    let epoch = |other: &Agent| {
        let member = members
            .iter()
            .find(|member| member["node_id"] == other.name)?;
        (member["status"] == "alive")
            .then(|| member["epoch"].as_u64())
            .flatten()
    };
    all.iter().map(epoch).collect()
}

fn is_synced(agent: &Agent) -> bool {
    let answer = ask(&agent.socket, &json!({ "command": "info" }));
    answer.is_some_and(|answer| {
        answer
            .last()
            .is_some_and(|answer| answer["info"]["synced"] == true)
    })
}

/// Whether every node is known to have it.
fn write(socket: &Path, number: usize) -> bool {
    let request = json!({
        "command": "set", "state_type": "routes", "key": format!("w{number}"), "value": "on", "wait": ACKNOWLEDGED_MS
    });
    let Some(answer) = ask(socket, &request) else {
        return false;
    };
    answer.last().is_some_and(|end| {
        end["ok"] == true && end["missing"].as_array().is_some_and(Vec::is_empty)
    })
}

fn held(socket: &Path) -> BTreeSet<usize> {
    let answer = ask(
        socket,
        &json!({ "command": "keys", "state_type": "routes", "limit": 10_000_000 }),
    );
    let number = |line: Value| line["item"].as_str()?.strip_prefix('w')?.parse().ok();
    answer
        .unwrap_or_default()
        .into_iter()
        .filter_map(number)
        .collect()
}
