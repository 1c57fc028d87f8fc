//! Diagnostics for unreachable addresses. Cases that need their own networks are in
//! `tests/system/netns`.

use crate::support::{agents::Desk, ports::reserved_udp_port, process::outcome, wait::until};

#[test]
fn doctor_names_a_seed_of_a_family_that_the_node_does_not_speak() {
    let desk = Desk::new();
    desk.configure(
        "lb-1",
        "bind-port = 0\nseeds = [\"[2001:db8::1]:7946\", \"127.0.0.1:1\"]",
        "",
    );
    let told = outcome(
        &desk
            .command(&["doctor", "--config", "lb-1.toml"])
            .output()
            .unwrap(),
    );
    let warned: Vec<_> = told
        .out
        .lines()
        .filter(|line| line.contains("seeds = "))
        .collect();
    // Nobody listens at the other yet, which is no fault of the configuration.
    assert_eq!(
        (told.code, warned.len()),
        (Some(0), 1),
        "{}{}",
        told.out,
        told.err
    );
    assert!(
        warned[0].contains("2001:db8::1") && warned[0].contains("speaks IPv4 alone"),
        "{}",
        warned[0]
    );
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn a_seed_that_cannot_be_reached_is_logged_with_the_reason_on_one_line() {
        let desk = Desk::new();
        let closed = reserved_udp_port();
        let more = format!(
            "bind-port = 0\nseeds = [\"[2001:db8::1]:7946\", \"{closed}\"]\nseeds-file = \"of\\nthe fleet\""
        );
        desk.configure("lb-1", &more, "");
        let _agent = desk.start_configured("lb-1").await;
        for reason in [
            "speaks IPv4 alone",
            "nobody listens there",
            "of\\nthe fleet: ",
        ] {
            until(reason, || desk.log("lb-1").contains(reason)).await;
        }
        let log = desk.log("lb-1");
        assert!(
            log.lines().all(|line| line.starts_with("20")),
            "a line without its time:\n{log}"
        );
    }
}
