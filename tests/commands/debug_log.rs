//! Tests that an agent's debug log alone explains its decisions.

use std::net::UdpSocket;

use crate::support::{
    agents::Desk,
    ports::reserved_udp_port,
    wait::{Wait, until},
};

/// Waits for a debug line of `lb-1` that has all these parts.
async fn logged(desk: &Desk, parts: &[&str]) {
    let wait = Wait::begin();
    loop {
        let log = desk.log("lb-1");
        if log
            .lines()
            .any(|line| line.contains("DEBUG") && parts.iter().all(|part| line.contains(part)))
        {
            return;
        }
        wait.pause(&format!("{parts:?} in\n{log}")).await;
    }
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn the_log_explains_a_held_drain_and_a_refused_order() {
        let desk = Desk::new();
        desk.write(
            "list.tmpl",
            "{% for b in backends if not b.down %}{{ b.name }}{% endfor %}",
        );
        desk.configure(
            "lb-1",
            "bind-port = 0",
            "log = 'debug'\n[[template]]\nsource = 'list.tmpl'\ntarget = 'list'",
        );
        let agent = desk.start_configured("lb-1").await;
        desk.ok(&agent, &["backends", "add", "web-1", "10.0.0.1:80"]);
        desk.ok(&agent, &["backends", "add", "web-2", "10.0.0.2:80"]);
        until("the balancer has it", || {
            desk.ok(&agent, &["backends", "show", "web-1"])
                .contains("/template")
        })
        .await;

        desk.fails(&agent, &["drain", "webb-1"], 1);
        logged(
            &desk,
            &[
                "a command was refused",
                "command=\"drain\"",
                "no backend webb-1",
            ],
        )
        .await;

        desk.ok(&agent, &["freeze"]);
        desk.ok(&agent, &["drain", "web-1"]);
        logged(
            &desk,
            &[
                "a drain waits",
                "web-1",
                "at=\"lb-1\"",
                "the balancer is frozen",
            ],
        )
        .await;
        logged(
            &desk,
            &["a drain command is answered", "web-1", "waiting for lb-1"],
        )
        .await;
    }

    #[tokio::test]
    async fn the_log_explains_a_drain_that_was_held_before_debug_was_switched_on() {
        let desk = Desk::new();
        desk.write(
            "list.tmpl",
            "{% for b in backends if not b.down %}{{ b.name }}{% endfor %}",
        );
        desk.configure(
            "lb-2",
            "bind-port = 0",
            "[[template]]\nsource = 'list.tmpl'\ntarget = 'list'",
        );
        let balancer = desk.start_configured("lb-2").await;
        let cluster = format!("bind-port = 0\nseeds = ['{}']", balancer.address);
        desk.configure("lb-1", &cluster, "");
        let operator = desk.start_configured("lb-1").await;
        desk.ok(&operator, &["backends", "add", "web-1", "10.0.0.1:80"]);
        until("the balancer has it", || {
            desk.ok(&operator, &["backends", "show", "web-1"])
                .contains("/template")
        })
        .await;
        desk.ok(&balancer, &["freeze"]);
        desk.fails(&operator, &["drain", "web-1", "--wait", "2"], 1);

        desk.configure("lb-1", &cluster, "log = 'debug'");
        desk.ok(&operator, &["reload"]);
        // Any later change of the members logs the wait too, so the line must precede that of the
        // next command.
        desk.fails(&operator, &["drain", "webb-1"], 1);
        logged(&desk, &["a command was refused", "webb-1"]).await;
        let log = desk.log("lb-1");
        assert!(
            log.lines()
                .any(|line| line.contains("a drain waits") && line.contains("lb-2")),
            "{log}"
        );
    }

    #[tokio::test]
    async fn the_log_says_what_has_become_of_each_seed() {
        let desk = Desk::new();
        let member = desk.start("lb-2", &[]).await;
        let other_desk = Desk::new();
        let stranger = other_desk.start("lb-3", &[]).await;
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let silent = socket.local_addr().unwrap().to_string();
        let port = reserved_udp_port().port();
        let own = format!("127.0.0.1:{port}");
        let ipv6 = format!("[::1]:{port}");
        desk.write(
            "seeds",
            [
                &*member.address,
                &stranger.address,
                &silent,
                &own,
                &ipv6,
                "no:port",
            ]
            .join("\n"),
        );
        desk.configure(
            "lb-1",
            &format!("bind-port = {port}\nseeds-file = 'seeds'"),
            "log = 'debug'",
        );
        let _agent = desk.start_configured("lb-1").await;

        logged(&desk, &["a seed was resolved", "addresses=5"]).await;
        logged(&desk, &["skipping an unusable seed", "line 6"]).await;
        assert!(
            !desk
                .log("lb-1")
                .lines()
                .any(|line| line.contains("line 6") && line.contains("firewall"))
        );
        logged(&desk, &["skipping an address", &own, "own address"]).await;
        logged(&desk, &["skipping an address", &ipv6, "other IP version"]).await;
        logged(&desk, &["a seed has admitted this node", "peer=lb-2"]).await;
        logged(
            &desk,
            &["of a seed failed", &stranger.address, "certificate"],
        )
        .await;
        logged(&desk, &["of a seed failed", &silent, "did not answer"]).await;
        std::fs::remove_file(desk.path("seeds")).unwrap();
        logged(&desk, &["a seed cannot be resolved"]).await;
    }
}
