//! Tests that an agent with no option set saves its orders, wherever it is killed.

use std::{fs, process::Stdio};

use serde_json::json;

use crate::support::{
    agents::{Agent, Desk},
    skip::require,
    wait::until,
};

const STATE_DIR: &str = "lb-1.toml.state";
/// The system calls with which the agent appends to its journal, and replaces its files.
const SAVING_CALLS: [&str; 4] = ["write", "fdatasync", "fsync", "renameat"];

async fn until_synced(desk: &Desk, agent: &Agent) {
    until("it is synced", || {
        desk.json(agent, &["info"])["info"]["synced"] == true
    })
    .await;
}

fn add(desk: &Desk, agent: &Agent, name: &str) -> bool {
    let outcome = desk.run(agent, &["backends", "add", name, "10.0.0.1:80"], "");
    outcome.code == Some(0)
}

#[tokio::test]
async fn an_order_writes_as_much_beside_a_large_state_as_beside_none() {
    let desk = Desk::new();
    let agent = desk.start("lb-1", &[]).await;
    until_synced(&desk, &agent).await;
    let mut talk = agent.connect();
    for key in 0..100 {
        let value = "x".repeat(10_000);
        let set =
            json!({ "command": "set", "state_type": "t", "key": key.to_string(), "value": value });
        assert_eq!(talk.ask(&set)["ok"], true);
    }

    // A compaction may come in between, but not for each order.
    let file = desk.path(&format!("{STATE_DIR}/lb-1.state"));
    let mut writes = std::collections::BTreeSet::new();
    for number in 0..20 {
        assert!(add(&desk, &agent, &format!("web-{number}")));
        writes.insert(fs::metadata(&file).unwrap().modified().unwrap());
    }

    let journal = fs::metadata(file.with_extension("journal")).unwrap();
    assert!(writes.len() < 10, "{} writes", writes.len());
    assert!(journal.len() < 20_000, "{} bytes", journal.len());
}

#[tokio::test]
async fn no_confirmed_order_is_lost_at_a_drawn_point_of_a_save_or_a_compaction() {
    if !require("strace", "-V") {
        return;
    }

    let desk = Desk::new();
    let mut agent = desk.start("lb-1", &[]).await;
    let mut draw = fastrand::Rng::with_seed(1);
    let mut confirmed = Vec::new();
    let mut kills = 0;

    for round in 0..24 {
        // The first order of a run writes the state file, and so does the stop.
        let call = SAVING_CALLS[round % SAVING_CALLS.len()];
        let injection = format!("inject={call}:signal=KILL:when={}", draw.u8(1..=4));
        let pid = agent.process.id().to_string();
        let mut command = desk.command_of("strace", &["-f", "-e", &injection, "-p", &pid]);
        for name in [
            "lb-1.state",
            ".lb-1.state.phalanx-new",
            "lb-1.journal",
            ".lb-1.journal.phalanx-new",
            "",
        ] {
            command.arg("-P").arg(desk.path(STATE_DIR).join(name));
        }
        let mut tracer = desk.logged("strace", command.stdout(Stdio::null()));
        until("strace is attached", || {
            desk.log("strace").contains(&format!("{pid} attached"))
        })
        .await;

        let names = (0..5).map(|number| format!("web-{round}-{number}"));
        confirmed.extend(names.filter(|name| add(&desk, &agent, name)));
        if !agent.process.has_ended() {
            agent.signal("TERM");
        }
        until("strace has ended", || tracer.has_ended()).await;
        kills += usize::from(desk.log("strace").contains("killed by SIGKILL"));

        desk.restart(&mut agent).await;
        let listed = desk.run(&agent, &["keys", "backend"], "").out;
        for name in &confirmed {
            assert!(
                listed.contains(name),
                "{injection} has lost {name}: {listed}"
            );
        }
    }

    assert!(kills > 12, "{kills} kills");
    assert!(confirmed.len() > 24, "{confirmed:?}");
}
