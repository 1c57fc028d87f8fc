//! Agents whose `state-dir` is full, read-only, or was once used by root.

use std::{
    fs,
    os::unix::fs::{MetadataExt as _, chown},
    path::PathBuf,
};

use serde_json::json;

use crate::support::{
    agents::{Agent, Desk, PHALANX},
    skip::skip,
    wait::until,
};

const STATE_DIR: &str = "lb-1.toml.state";
const PAGES: usize = 20;

/// A desk with the configuration of `lb-1` and its default folder; `None` without root.
fn desk() -> Option<Desk> {
    let desk = Desk::new();
    let unshared = desk.command_of("unshare", &["--mount", "true"]).status();
    if !unshared.is_ok_and(|status| status.success()) {
        skip("only root can mount a file system");
        return None;
    }

    desk.configure("lb-1", "bind-port = 0", "");
    fs::create_dir(desk.path(STATE_DIR)).unwrap();
    Some(desk)
}

/// Starts `lb-1` after a mount that only it sees.
async fn start_after(desk: &Desk, mount: &str) -> Agent {
    let script = format!("{mount} && exec \"$0\" agent --config lb-1.toml");
    let mut command = desk.command_of("unshare", &["--mount", "sh", "-c", &script, PHALANX]);
    let start = || desk.agent("lb-1", desk.logged("lb-1", &mut command));
    desk.serving("lb-1", start).await
}

/// A file of the folder as the agent sees it.
fn mounted(agent: &Agent, name: &str) -> PathBuf {
    format!("/proc/{}/cwd/{STATE_DIR}/{name}", agent.process.id()).into()
}

/// Writes pages of 100 kB to `PAGES` keys, and returns whether all writes were confirmed.
fn write_pages(agent: &Agent, count: usize) -> bool {
    let mut talk = agent.connect();
    let value = "x".repeat(100_000);
    (0..count).all(|number| {
        let key = (number % PAGES).to_string();
        let set = json!({ "command": "set", "state_type": "t", "key": key, "value": value, "wait": 60_000 });
        talk.ask(&set)["ok"] == true
    })
}

#[tokio::test]
async fn a_compaction_without_room_is_reported_once_and_repeated_when_there_is_room() {
    let Some(desk) = desk() else { return };
    let mount = format!("mount -t tmpfs -o size=12m none {STATE_DIR}");
    let agent = start_after(&desk, &mount).await;
    let is_warning = |line: &&str| line.contains("WARN") && line.contains("cannot be compacted");
    let warnings = || desk.log("lb-1").lines().filter(is_warning).count();

    // That leaves room for a log of 5.2 MB, which must be compacted, but not for its draft.
    fs::write(mounted(&agent, "other"), vec![0; 6_300_000]).unwrap();
    assert!(write_pages(&agent, 52));
    until("the compaction has failed", || warnings() > 0).await;
    desk.ok(&agent, &["drain", "web-1", "--force"]);

    fs::remove_file(mounted(&agent, "other")).unwrap();
    let state_file = mounted(&agent, "lb-1.state");
    until("the file has shrunk", || {
        fs::metadata(&state_file).unwrap().len() < 3_000_000
    })
    .await;
    assert!(write_pages(&agent, PAGES));
    assert_eq!(warnings(), 1);
}

#[tokio::test]
async fn a_default_folder_that_has_turned_read_only_is_still_read() {
    let Some(desk) = desk() else { return };
    let mut agent = desk.start_configured("lb-1").await;
    desk.ok(&agent, &["drain", "web-1", "--force"]);
    agent.kill();

    let mount =
        format!("mount --bind {STATE_DIR} {STATE_DIR} && mount -o remount,bind,ro {STATE_DIR}");
    let agent = start_after(&desk, &mount).await;

    assert!(desk.ok(&agent, &["keys", "drain"]).contains("web-1"));
    until("it says that it cannot save", || {
        desk.log("lb-1").contains("cannot be written")
    })
    .await;
}

#[tokio::test]
async fn a_lock_that_root_creates_belongs_to_the_owner_of_the_folder() {
    const SERVICE_USER: u32 = 61_003;

    let Some(desk) = desk() else { return };
    chown(desk.path(STATE_DIR), Some(SERVICE_USER), None).unwrap();
    let _agent = desk.start_configured("lb-1").await;

    let lock = fs::metadata(desk.path(STATE_DIR).join("lb-1.lock")).unwrap();
    assert_eq!(lock.uid(), SERVICE_USER);
}
