//! Releases that fail late or move, and orders by others during a deploy.

use serde_json::{Value, json};

use super::{PHALANX, arguments, release, roll, runs, two_agents};
use crate::support::{agents::Desk, wait::until};

#[tokio::test]
async fn a_backend_that_fails_after_its_return_is_drained_again_and_shown_until_it_is_undrained() {
    let desk = Desk::new();
    let [here, there] = &two_agents(&desk, 4).await;
    // After a deploy, the check passes once.
    let commands = [
        "--run",
        r#"touch "$BACKEND.works""#,
        "--ready",
        r#"rm "$BACKEND.works""#,
    ];
    let rolling = desk.roll(
        "alice",
        here,
        &[
            &["--pool", "web", "--steady", "0", "--at-once", "2"],
            &commands[..],
        ]
        .concat(),
    );
    let stopped = rolling.ends(5, "the release seems bad: web-1 failed").await;
    assert!(
        stopped
            .err
            .contains("web-1 is drained again; web-2, web-3 and web-4 are untouched"),
        "{}",
        stopped.err
    );

    let shown = "1 backend left drained by a stopped roll: web-1 (roll ";
    until("the other node shows the stop", || {
        desk.summary(there).contains(shown)
    })
    .await;
    assert_eq!(desk.json(there, &["top"])["summary"]["level"], "warn");
    desk.ok(there, &["undrain", "web-1", "--all"]);
    assert!(!desk.summary(there).contains("stopped roll"));
}

#[tokio::test]
async fn a_backend_that_dies_during_a_later_turn_stops_the_roll_even_after_the_last() {
    let desk = Desk::new();
    let [agent, _] = &two_agents(&desk, 3).await;
    for (killer, done, untouched) in [
        ("web-2", json!(["web-2"]), json!(["web-3"])),
        ("web-3", json!(["web-2", "web-3"]), json!([])),
    ] {
        desk.write(&format!("{killer}.deploy"), "rm $0; touch web-1.bad");
        let stopped = desk.run(agent, &roll(&["--pool", "web", "--json"]), "");
        assert!(
            stopped.code == Some(5) && stopped.err.contains("the release seems bad: web-1"),
            "{}",
            stopped.err
        );
        let last: Value = serde_json::from_str(stopped.out.lines().last().unwrap()).unwrap();
        assert_eq!(
            [&last["left_out"], &last["done"], &last["untouched"]],
            [&json!(["web-1"]), &done, &untouched]
        );
        assert!(
            stopped
                .err
                .contains("next: phalanx roll web-1 web-2 web-3 "),
            "{}",
            stopped.err
        );
        release(&desk, "web-1.bad");
    }
    desk.write(
        "web-2.deploy",
        format!("{PHALANX} drain web-1 --socket ops-1.sock >/dev/null; touch web-1.bad"),
    );
    desk.ok(agent, &roll(&["--pool", "web", "--min-ready", "1"]));
}

#[tokio::test]
async fn ready_is_asked_about_the_address_that_the_deploy_has_listed() {
    let desk = Desk::new();
    let [agent, _] = &two_agents(&desk, 2).await;
    let run = format!("{PHALANX} backends add web-1 10.0.0.1:81 --socket ops-1.sock >/dev/null");
    let ready = r#"echo "$BACKEND_ADDRESS" >>asked"#;
    desk.ok(
        agent,
        &[
            "roll", "web-1", "--run", &run, "--ready", ready, "--steady", "0",
        ],
    );
    assert!(
        desk.read("asked").lines().all(|line| line == "10.0.0.1:81"),
        "{}",
        desk.read("asked")
    );
}

#[tokio::test]
async fn a_backend_that_leaves_the_list_stops_the_roll() {
    let desk = Desk::new();
    let [agent, _] = &two_agents(&desk, 4).await;
    desk.write(
        "web-2.deploy",
        format!("{PHALANX} backends remove web-1 --socket ops-1.sock"),
    );
    let said = desk.fails(agent, &roll(&["--pool", "web"]), 5);
    assert!(
        said.contains("web-1 went down after the deploy (neither the shared list nor"),
        "{said}"
    );
    desk.write(
        "web-3.deploy",
        format!("{PHALANX} backends remove web-3 --socket ops-1.sock"),
    );
    let said = desk.fails(agent, &roll(&["web-3", "web-4", "--wait", "5"]), 5);
    assert!(
        said.contains("web-3 is not ready within 5s (no address of it is known now)"),
        "{said}"
    );
    assert_eq!(runs(&desk), ["web-1", "web-2", "web-3"]);
}

#[tokio::test]
async fn an_undrain_during_a_deploy_names_the_roll_and_stops_it() {
    let desk = Desk::new();
    let [agent, _] = &two_agents(&desk, 2).await;
    desk.write("hold", "");
    let rolling = desk.roll("alice", agent, &arguments(&["--pool", "web"]));
    until("the command runs", || runs(&desk) == ["web-1"]).await;
    let said = desk.ok(agent, &["undrain", "web-1", "--all"]);
    assert!(
        said.contains("of alice at ops-1 is running there, and stops"),
        "{said}"
    );
    release(&desk, "hold");
    rolling
        .ends(5, "somebody has ended the drain of web-1; web-1 may have got requests before it was ready")
        .await;
    assert_eq!(runs(&desk), ["web-1"]);
}
