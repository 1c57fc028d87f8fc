//! Tests what a program in another language needs to mirror records, and to share the socket.

use serde_json::json;

use crate::support::{agents::Desk, skip::require, wait::until};

const PAGE: &str = include_str!("../../docs/control-socket.md");
const MIRROR: &str = include_str!("../../contrib/mirror.py");
/// Appends each state of the mirror to the log.
const CALLER: &str = "import sys\n\
    for values in mirror('lb-2.sock', 'bans'): print(sorted(values), file=sys.stderr, flush=True)";

/// The page's last block in this language.
fn block(language: &str) -> &'static str {
    let (_, rest) = PAGE.rsplit_once(&format!("```{language}\n")).unwrap();
    rest.split("```").next().unwrap()
}

#[tokio::test]
async fn the_manuals_mirror_follows_a_restarted_agent_and_never_has_a_part_of_the_list() {
    if !require("python3", "--version") {
        return;
    }
    let desk = Desk::new();
    let writer = desk.start("lb-1", &[]).await;
    for key in ["a", "b", "c"] {
        desk.ok(&writer, &["set", "bans", key, "1"]);
    }
    let mut agent = desk.start("lb-2", &[&writer]).await;
    let program = format!("{MIRROR}\n{CALLER}");
    let _mirror = desk.logged("mirror", &mut desk.command_of("python3", &["-c", &program]));
    until("it has the list", || desk.log("mirror").contains("'c'")).await;

    // The agent returns without the state, and takes a write before it has met its peer.
    agent.kill();
    desk.ok(&writer, &["remove", "bans", "a"]);
    writer.signal("STOP");
    desk.restart(&mut agent).await;
    desk.ok(&agent, &["set", "bans", "d", "1"]);
    writer.signal("CONT");
    until("it has the new list", || desk.log("mirror").contains("'d'")).await;

    desk.ok(&writer, &["remove", "bans", "b"]);
    until("it has the removal", || {
        desk.log("mirror").ends_with("['c', 'd']\n")
    })
    .await;
    assert_eq!(
        desk.log("mirror"),
        "['a', 'b', 'c']\n['b', 'c', 'd']\n['c', 'd']\n"
    );
}

#[tokio::test]
async fn a_mirror_follows_a_last_survivor_that_has_only_its_saved_state() {
    let desk = Desk::new();
    let mut peer = desk.start("lb-1", &[]).await;
    let mut agent = desk.start("lb-2", &[&peer]).await;
    until("it is synced", || {
        desk.json(&agent, &["info"])["info"]["synced"] == true
    })
    .await;
    desk.ok(&agent, &["set", "bans", "a", "1", "--wait", "60"]);

    agent.signal("TERM");
    agent.ended().await;
    peer.kill();
    desk.restart(&mut agent).await;

    let mut watcher = agent.connect();
    watcher.say(b"{\"command\":\"watch\",\"state_type\":\"bans\",\"complete\":true}\n");
    assert_eq!(watcher.line()["item"]["record"]["key"], "a");
    assert_eq!(watcher.line()["item"]["kind"], "complete");

    desk.ok(&agent, &["remove", "bans", "a"]);
    assert_eq!(watcher.line()["item"]["kind"], "removed");
    assert_eq!(desk.json(&agent, &["info"])["info"]["synced"], false);
}

#[tokio::test]
async fn an_empty_list_ends_only_on_request_and_a_record_has_the_manuals_fields() {
    let desk = Desk::new();
    let agent = desk.start("lb-1", &[]).await;
    let mut marked = agent.connect();
    marked.say(b"{\"command\":\"watch\",\"state_type\":\"bans\",\"complete\":true}\n");
    assert_eq!(marked.line(), json!({ "item": { "kind": "complete" } }));

    desk.ok(&agent, &["set", "bans", "a", "1"]);
    let mut plain = agent.connect();
    plain.say(b"{\"command\":\"watch\",\"state_type\":\"bans\"}\n");
    let listed = plain.line();
    desk.ok(&agent, &["remove", "bans", "a"]);
    assert_eq!(plain.line()["item"]["kind"], "removed");

    let shown: serde_json::Map<_, _> = serde_json::from_str(block("json")).unwrap();
    let record = listed["item"]["record"].as_object().unwrap();
    assert!(record.keys().eq(shown.keys()), "{listed}");
}

#[tokio::test]
async fn writers_that_hold_every_connection_do_not_lock_out_a_drain() {
    let desk = Desk::new();
    let agent = desk.start("lb-1", &[]).await;
    desk.ok(&agent, &["backends", "add", "web-1", "127.0.0.1:1"]);
    let set = json!({ "command": "set", "state_type": "notes", "key": "k", "value": 1 });

    let mut writers = Vec::new();
    until("64 writers are served", || {
        let mut writer = agent.connect();
        if writer.ask(&set)["ok"] == true {
            writers.push(writer);
        }
        writers.len() == 64
    })
    .await;
    let refusal = agent.connect().ask(&set);
    assert!(
        refusal["error"].to_string().contains("64 clients"),
        "{refusal}"
    );

    let mut silent: Vec<_> = (0..100).map(|_| agent.connect()).collect();
    desk.ok(&agent, &["drain", "web-1", "--wait", "30"]);
    assert!(silent[0].line()["error"].to_string().contains("64 clients"));
}
