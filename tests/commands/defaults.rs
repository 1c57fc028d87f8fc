//! The sample configuration, the default path and the manual pages, as the package has them.
//! `docs/try` installs the package.

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path, process::Command};

use crate::support::{
    agents::{Agent, Desk},
    ports::reserved_udp_port,
    skip::skip,
    wait::until,
};

#[test]
fn without_the_default_file_agent_and_doctor_ask_for_a_configuration() {
    if Path::new("/etc/phalanx").exists() {
        return skip("this machine has /etc/phalanx");
    }
    for command in ["agent", "agent --token-file token", "doctor"] {
        let error = Desk::new().line(command, 2);
        assert!(
            error.contains("no /etc/phalanx/agent.toml") && error.contains("--config"),
            "{error}"
        );
    }
}

#[test]
fn a_token_that_is_redirected_into_a_file_is_private() {
    let desk = Desk::new();
    desk.line("ca init edge", 0);
    desk.line("issuer create fra --address 127.0.0.2:7947 --out fra", 0);

    let status = Command::new("sh")
        .args(["-c", "umask 022; \"$0\" token lb-1 >token 2>log"])
        .arg(env!("CARGO_BIN_EXE_phalanx"))
        .current_dir(desk.dir.path())
        .status()
        .unwrap();

    assert!(status.success());
    let mode = fs::metadata(desk.path("token"))
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o600);
}

#[tokio::test]
async fn an_issuers_agent_can_be_an_operator_that_passes_no_grant_on() {
    let desk = Desk::new();
    desk.line("ca init edge", 0);
    desk.line(
        &format!(
            "issuer create one --address {} --zone fra --operator --out one",
            reserved_udp_port()
        ),
        0,
    );
    let agent = desk.start_in("one", &[], "127.0.0.1:0").await;
    assert_eq!(desk.json(&agent, &["members"])["members"][0]["zone"], "fra");
    assert!(
        desk.line("token lb-1 --grant operator --out token", 3)
            .contains("grant")
    );
    assert!(
        desk.line("issuer revoke one", 3)
            .contains("the last operator (issuer-one)")
    );
    desk.line(
        "issuer create two --address 127.0.0.2:7947 --operator --out two",
        0,
    );
    assert!(
        desk.line("issuer revoke one", 0)
            .contains("operators on record: issuer-two)")
    );
}

#[test]
fn the_manual_has_the_subcommands_with_their_examples() {
    let desk = Desk::new();
    desk.line("manual --out man", 0);
    let page = |name: &str| fs::read_to_string(desk.path("man").join(name)).unwrap();
    assert!(page("phalanx.1").contains("EXIT CODES"));
    assert!(
        page("phalanx-ca-init.1")
            .split_once(".SH EXAMPLE")
            .unwrap()
            .1
            .contains("phalanx ca init edge")
    );
    assert!(
        desk.line("manual --out man/phalanx.1", 3)
            .contains("choose another directory")
    );
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn the_sample_enrols_and_keeps_a_drain_over_a_restart_of_all_nodes() {
        let desk = Desk::new();
        desk.line("ca init edge", 0);
        let issuer = desk.issuer("fra", &[], "").await;
        let sample = include_str!("../../contrib/agent.toml").replace("/var/lib/phalanx", "state");
        let mut agents = Vec::new();
        for name in ["lb-1", "lb-2"] {
            fs::create_dir(desk.path(name)).unwrap();
            fs::write(desk.path(name).join("agent.toml"), &sample).unwrap();
            desk.line(&format!("token {name} --out {name}/token"), 0);
            agents.push(
                desk.start_in(name, &[], &reserved_udp_port().to_string())
                    .await,
            );
        }
        desk.ok(
            &agents[0],
            &["drain", "web-1", "--force", "--why", "kernel update"],
        );
        let has_drain = |agent: &Agent| {
            desk.run(agent, &["backends", "--json"], "")
                .out
                .contains("kernel update")
        };
        until("both nodes have the drain", || agents.iter().all(has_drain)).await;
        for agent in &mut agents {
            agent.signal("TERM");
            assert_eq!(agent.ended().await, Some(0));
        }
        drop(issuer);

        // Each node starts alone, so it can have the drain only from its own disk.
        for old in &agents {
            fs::remove_file(desk.path(&old.name).join("token")).unwrap();
            let agent = desk.start_in(&old.name, &[], &old.address).await;
            assert!(has_drain(&agent), "{}", desk.log(&agent.name));
        }
    }
}
