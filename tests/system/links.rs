//! Root's agents and commands in folders where another user has put symbolic links.

use std::{
    fs, io,
    os::unix::fs::{lchown, symlink},
    path::Path,
};

use phalanx_node::util::files::{self, Replacement};

use crate::support::{
    agents::{Agent, Desk},
    skip::skip,
    wait::until,
};

const OTHER_USER: u32 = 61_003;
const SECRET: &str = "only root may read this";
const REFUSAL: &str = "is a symbolic link of user 61003";

/// A desk with root's file `private/file`, and the folder `out` for links to it.
fn desk() -> Option<Desk> {
    let desk = Desk::new();
    for dir in ["private", "out"] {
        fs::create_dir(desk.path(dir)).unwrap();
    }
    desk.write("private/file", SECRET);
    if lchown(desk.path("out"), Some(OTHER_USER), None).is_err() {
        skip("only root can give a file to another user");
        return None;
    }
    Some(desk)
}

/// Makes a link that belongs to the other user.
fn plant(desk: &Desk, link: &str, target: &str) {
    symlink(desk.path(target), desk.path(link)).unwrap();
    lchown(desk.path(link), Some(OTHER_USER), None).unwrap();
}

#[track_caller]
fn assert_private_is_untouched(desk: &Desk) {
    assert_eq!(desk.read("private/file"), SECRET);
    assert_eq!(fs::read_dir(desk.path("private")).unwrap().count(), 1);
    for entry in fs::read_dir(desk.path("out")).unwrap().map(Result::unwrap) {
        if entry.file_type().is_ok_and(|kind| kind.is_file()) {
            assert_ne!(
                fs::read_to_string(entry.path()).unwrap_or_default(),
                SECRET,
                "{entry:?}"
            );
        }
    }
}

/// Starts an agent that renders `out/web`, and lists a backend there.
async fn start_template(desk: &Desk) -> Agent {
    desk.write(
        "web.tmpl",
        "{% for backend in backends %}{{ backend.name }}{% endfor %}",
    );
    let template = "[[template]]\nsource = 'web.tmpl'\ntarget = 'out/web'\ncommand = 'true'";
    desk.configure("lb-1", "bind-port = 0", template);
    let agent = desk.start_configured("lb-1").await;
    desk.run(&agent, &["backends", "add", "web-1", "127.0.0.1:1"], "");
    agent
}

#[test]
fn no_operation_follows_another_users_link_in_any_part_of_a_path() {
    type Operation = fn(&Path) -> io::Result<()>;

    let Some(desk) = desk() else { return };
    plant(&desk, "out/file", "private/file");
    plant(&desk, "out/missing", "private/missing");
    plant(&desk, "out/folder", "private");
    symlink("out/file", desk.path("own-file")).unwrap();
    symlink("out/folder", desk.path("own-folder")).unwrap();
    let of_targets: [Operation; 4] = [
        |path| files::replace(path, b"new").map(drop),
        |path| files::read(path).map(drop),
        |path| files::create_marker(path).map(drop),
        files::create_dir,
    ];
    let of_names: [Operation; 3] = [
        |path| {
            Replacement::without_inheriting(path, 0o600)?
                .publish()
                .map(drop)
        },
        |path| files::create_new(path, 0o600).map(drop),
        files::remove,
    ];
    let assert_refused = |operations: &[Operation], path: &str| {
        for (number, operation) in operations.iter().enumerate() {
            let error = operation(&desk.path(path)).unwrap_err().to_string();
            assert!(
                error.contains(REFUSAL),
                "operation {number} on {path}: {error}"
            );
        }
    };
    for path in ["out/file", "out/missing", "own-file"] {
        assert_refused(&of_targets, path);
    }
    for path in [
        "out/folder/file",
        "out/folder/missing",
        "own-folder/file",
        "out/folder/../private/file",
    ] {
        assert_refused(&of_targets, path);
        assert_refused(&of_names, path);
    }
    assert_private_is_untouched(&desk);
}

#[tokio::test]
async fn a_generated_file_behind_another_users_link_is_neither_written_nor_backed_up() {
    for (link, target) in [
        ("out/web", "private/file"),
        ("out/.web.phalanx-pending", "private/file"),
    ] {
        let Some(desk) = desk() else { return };
        plant(&desk, link, target);
        let agent = start_template(&desk).await;
        until("the agent names the link", || {
            desk.log("lb-1").contains(REFUSAL)
        })
        .await;
        assert_private_is_untouched(&desk);

        fs::remove_file(desk.path(link)).unwrap();
        desk.run(&agent, &["backends", "add", "web-2", "127.0.0.1:2"], "");
        let is_written =
            || fs::read_to_string(desk.path("out/web")).is_ok_and(|text| text.contains("web-2"));
        until("it writes the file once the link is gone", is_written).await;
    }
}

#[tokio::test]
async fn links_in_place_of_hidden_files_are_not_followed() {
    let Some(desk) = desk() else { return };
    desk.write("out/web", "the user's own");
    for name in ["old", "last", "neutral", "addresses", "output", "new"] {
        plant(&desk, &format!("out/.web.phalanx-{name}"), "private/file");
    }
    plant(&desk, "out/.web.phalanx-in-use", "private/missing");
    let _agent = start_template(&desk).await;
    until("the file is written", || {
        desk.read("out/web").contains("web-1")
    })
    .await;
    assert_private_is_untouched(&desk);
}

#[tokio::test]
async fn a_state_file_behind_another_users_link_is_not_written() {
    let Some(desk) = desk() else { return };
    plant(&desk, "out/lb-1.state", "private/missing");
    desk.configure(
        "lb-1",
        "bind-port = 0\nstate-dir = 'out'\npersist-state = true",
        "",
    );
    let agent = desk.start_configured("lb-1").await;
    desk.run(&agent, &["set", "notes", "key", "value"], "");
    until("the agent names the link", || {
        desk.log("lb-1").contains(REFUSAL)
    })
    .await;
    assert_private_is_untouched(&desk);
}

#[test]
fn no_command_writes_into_a_folder_behind_another_users_link() {
    let Some(desk) = desk() else { return };
    plant(&desk, "out/folder", "private");
    desk.configure("lb-1", "bind-port = 0", "");
    desk.line("ca init edge", 0);
    for line in [
        "ca init edge --dir out/folder/ca",
        "node issue lb-2 --out out/folder",
        "crl publish --out out/folder/file",
        "agent --config lb-1.toml --socket out/folder/run/agent.sock",
        "agent --config lb-1.toml --socket out/folder/agent.sock",
        "agent --config lb-1.toml --ready-file out/folder/file",
    ] {
        let ran = desk.run_line(line);
        assert!(
            ran.code != Some(0) && ran.err.contains(REFUSAL),
            "{line}\n{}{}",
            ran.out,
            ran.err
        );
    }
    assert_private_is_untouched(&desk);
}
