//! Tests that an agent with no option set saves its orders, wherever it is killed.

use std::{fs, os::unix::fs::MetadataExt as _, process::Stdio};

use serde_json::json;

use crate::support::{
    agents::{Agent, Desk},
    skip::require,
    wait::until,
};

const STATE_DIR: &str = "lb-1.toml.state";
/// The system calls with which the agent appends to its state file.
const SAVING_CALLS: [&str; 2] = ["write", "fdatasync"];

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

    let file = desk.path(&format!("{STATE_DIR}/lb-1.state"));
    let last =
        json!({ "command": "set", "state_type": "t", "key": "k", "value": 1, "wait": 60_000 });
    assert_eq!(talk.ask(&last)["ok"], true);
    let before = fs::metadata(&file).unwrap();

    for number in 0..20 {
        assert!(add(&desk, &agent, &format!("web-{number}")));
    }

    let after = fs::metadata(&file).unwrap();
    assert_eq!(after.ino(), before.ino(), "the file is not replaced");
    assert!(after.len() - before.len() < 40_000, "{after:?}");
}

#[tokio::test]
async fn an_unsynced_agent_does_not_present_its_saved_records_as_the_fleets() {
    let desk = Desk::new();
    let mut seed = desk.start("lb-1", &[]).await;
    let mut laptop = desk.start("laptop", &[&seed]).await;
    until_synced(&desk, &laptop).await;
    assert!(add(&desk, &laptop, "web-1"));
    desk.ok(
        &laptop,
        &["set", "bans", "192.0.2.1", "old", "--wait", "60"],
    );

    laptop.kill();
    seed.signal("STOP");
    desk.restart(&mut laptop).await;

    // Each of these waits some seconds for the sync.
    let lines = ["get bans 192.0.2.1", "keys bans", "export", "disable web-1"];
    std::thread::scope(|scope| {
        for line in lines {
            let (desk, laptop) = (&desk, &laptop);
            scope.spawn(move || desk.fails(laptop, &line.split(' ').collect::<Vec<_>>(), 3));
        }
    });

    let view = desk.run(&laptop, &["backends"], "");
    assert!(view.out.contains("web-1"), "{}", view.out);
    assert!(view.err.contains("the state that it saved"), "{}", view.err);
    desk.ok(&laptop, &["drain", "web-1", "--force"]);

    seed.signal("CONT");
    until_synced(&desk, &laptop).await;
    desk.ok(&laptop, &["get", "bans", "192.0.2.1"]);
    seed.kill();
}

#[tokio::test]
async fn no_confirmed_order_is_lost_when_the_agent_is_killed_at_a_drawn_system_call() {
    if !require("strace", "-V") {
        return;
    }

    let desk = Desk::new();
    let mut agent = desk.start("lb-1", &[]).await;
    let mut draw = fastrand::Rng::with_seed(1);
    let mut confirmed = Vec::new();
    let mut kills = 0;

    for round in 0..12 {
        let call = SAVING_CALLS[round % SAVING_CALLS.len()];
        let injection = format!("inject={call}:signal=KILL:when={}", draw.u8(1..=4));
        let pid = agent.process.id().to_string();
        let mut command = desk.command_of("strace", &["-f", "-e", &injection, "-p", &pid]);
        command
            .arg("-P")
            .arg(desk.path(STATE_DIR).join("lb-1.state"));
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

    assert!(kills > 6, "{kills} kills");
    assert!(confirmed.len() > 6, "{confirmed:?}");
}
