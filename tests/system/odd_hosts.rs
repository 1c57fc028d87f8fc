//! Agents on hosts that sleep, whose disk hangs, or whose memory is scarce.

use std::fs;

use serde_json::{Value, json};

use crate::support::{
    agents::{Agent, Desk, PHALANX},
    balancers::{Program, host::Host},
    odd_host::{self, ON_ODD_HOST, Oddity},
    skip::faketime,
    wait::until,
};

const VALUE_LEN: usize = 100_000;

/// Starts a balancer on an odd host, and an operator's agent beside it.
async fn start(host: &mut Host, listed: usize) -> Agent {
    odd_host::prepare(&host.desk);
    host.agent_wrapper = ON_ODD_HOST;
    host.start(listed).await;

    let operator = host
        .desk
        .start("ops", &[host.agent.as_ref().unwrap()])
        .await;
    until("the operator sees the balancer", || {
        host.desk
            .ok(&operator, &["balancers"])
            .contains("all answer")
    })
    .await;
    operator
}

fn events(desk: &Desk, agent: &Agent) -> Vec<Value> {
    let events = desk.json(agent, &["events"])["events"].take();
    serde_json::from_value(events).unwrap()
}

/// Writes this many long values, and returns the errors.
fn fill(agent: &Agent, count: usize) -> Vec<String> {
    let mut talk = agent.connect();
    let value = "x".repeat(VALUE_LEN);

    let mut errors = Vec::new();
    for number in 0..count {
        let key = format!("{}-{number}", agent.name);
        let answer = talk
            .ask(&json!({ "command": "set", "state_type": "cache", "key": key, "value": value }));
        if answer["ok"] != true {
            errors.push(answer.to_string());
        }
    }
    errors
}

/// A field of `/proc/PID/status`, in kB.
fn memory(agent: &Agent, field: &str) -> usize {
    let status = fs::read_to_string(format!("/proc/{}/status", agent.process.id())).unwrap();
    let line = status.lines().find(|line| line.starts_with(field)).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

#[tokio::test]
async fn a_ban_that_ends_while_its_host_sleeps_is_gone_when_it_wakes() {
    let Some(mut host) = Host::new(|desk, _| Program::nginx(desk)).await else {
        return;
    };
    odd_host::prepare(&host.desk);
    host.agent_wrapper = ON_ODD_HOST;
    host.start_agent("").await;
    host.run(&["set", "bans", "ended", "ssh", "--ttl", "1h"]);
    host.run(&["set", "bans", "lasting", "ssh", "--ttl", "3h"]);

    odd_host::set(&host.desk, Oddity::WallOffset, 7_200);

    until("the ban has ended", || {
        !host.run(&["get", "bans"]).contains("ended")
    })
    .await;
    assert!(host.run(&["get", "bans"]).contains("lasting"));
}

#[tokio::test]
async fn haproxy_takes_one_drain_after_another_while_its_disk_hangs() {
    let haproxy = |desk: &Desk, backends: &[_]| Program::haproxy(desk, "haproxy", backends);
    let Some(mut host) = Host::new(haproxy).await else {
        return;
    };
    let operator = start(&mut host, 0).await;
    odd_host::set(&host.desk, Oddity::IsDiskHung, 1);

    host.drain(&["web-1"], &[0]).await;
    host.undrain("web-1", 0).await;
    host.drain(&["web-2"], &[1]).await;

    let summary = || host.desk.json(&operator, &["top"])["summary"].to_string();
    until("the disk is reported", || {
        summary().contains("its disk does not answer")
    })
    .await;
    odd_host::set(&host.desk, Oddity::IsDiskHung, 0);
    until("the disk is reported no more", || {
        !summary().contains("disk")
    })
    .await;
}

#[tokio::test]
async fn nginx_on_a_hung_disk_is_outdated_until_it_has_the_order() {
    let Some(mut host) = Host::new(|desk, _| Program::nginx(desk)).await else {
        return;
    };
    let operator = start(&mut host, 3).await;
    let balancers = || host.desk.ok(&operator, &["balancers"]);

    odd_host::set(&host.desk, Oddity::IsDiskHung, 1);
    host.desk.ok(&operator, &["disable", "web-2"]);
    until("it is outdated", || balancers().contains("outdated")).await;
    until("that is an event", || {
        let events = events(&host.desk, &operator);
        events.iter().any(|event| event["condition"] == "outdated")
    })
    .await;

    odd_host::set(&host.desk, Oddity::IsDiskHung, 0);
    until("it is up to date", || balancers().contains("all answer")).await;
}

#[tokio::test]
async fn after_a_restart_old_orders_make_no_new_events() {
    let desk = Desk::new();
    let mut agent = desk.start("lb-1", &[]).await;
    for number in 1..=5 {
        desk.ok(
            &agent,
            &[
                "backends",
                "add",
                &format!("web-{number}"),
                &format!("10.0.0.{number}:80"),
            ],
        );
    }
    desk.ok(&agent, &["drain", "web-1", "--wait"]);
    desk.ok(&agent, &["disable", "web-2"]);

    desk.restart(&mut agent).await;
    desk.ok(&agent, &["drain", "web-1", "--wait"]);

    let events = events(&desk, &agent);
    let start = events
        .iter()
        .position(|event| event["kind"] == "cluster-started");
    let since_start = &events[start.unwrap()..];
    assert!(
        since_start.iter().all(|event| event["kind"] != "backend"),
        "{events:#?}"
    );
}

#[tokio::test]
async fn writers_at_all_nodes_are_refused_at_the_limit_and_orders_still_work() {
    let desk = Desk::new();
    desk.configure("lb-1", "bind-port = 0\nmax-store-mib = 8", "");
    let one = desk.start_configured("lb-1").await;
    let cluster = format!(
        "bind-port = 0\nmax-store-mib = 8\nseeds = [{:?}]",
        one.address
    );
    desk.configure("lb-2", &cluster, "");
    let two = desk.start_configured("lb-2").await;

    for agent in [&one, &two] {
        let errors = fill(agent, 200);
        assert!(errors.len() > 100);
        assert!(
            errors[0].contains("max-store-mib = 8; the largest types are cache ("),
            "{}",
            errors[0]
        );
    }

    let summary = desk.json(&one, &["top"])["summary"].to_string();
    assert!(summary.contains("% of max-store-mib: cache"), "{summary}");
    desk.ok(&two, &["backends", "add", "web-1", "10.0.0.1:80"]);
    desk.ok(&two, &["drain", "web-1", "--wait"]);
}

#[tokio::test]
async fn a_restart_needs_little_more_memory_than_the_running_node() {
    let desk = Desk::new();
    let mut agent = desk.start("lb-1", &[]).await;
    assert_eq!(fill(&agent, 1_000), [""; 0]);
    let running = memory(&agent, "VmRSS");

    agent.signal("TERM");
    assert_eq!(agent.ended().await, Some(0));
    desk.restart(&mut agent).await;

    assert!(desk.ok(&agent, &["keys"]).contains("1000"));
    let peak = memory(&agent, "VmHWM");
    assert!(peak * 4 <= running * 5, "{peak} kB, after {running} kB");
}

#[tokio::test]
async fn a_restart_after_all_records_have_expired_needs_little_more_memory() {
    let Some(faketime) = faketime() else { return };
    let desk = Desk::new();
    let mut agent = desk.start("lb-1", &[]).await;

    let mut talk = agent.connect();
    let value = "x".repeat(100_000);
    for key in 0..500 {
        let key = key.to_string();
        let set = json!({ "command": "set", "state_type": "t", "key": key, "value": value, "ttl": 3_600_000 });
        assert_eq!(talk.ask(&set)["ok"], true);
    }
    let running = memory(&agent, "VmRSS");
    agent.signal("TERM");
    assert_eq!(agent.ended().await, Some(0));

    let mut command = desk.command_of(PHALANX, &["agent", "--config", "lb-1.toml"]);
    command
        .env("LD_PRELOAD", faketime)
        .env("FAKETIME", "+2h")
        .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    let start = || desk.agent("lb-1", desk.logged("lb-1", &mut command));
    let agent = desk.serving("lb-1", start).await;

    assert!(!desk.ok(&agent, &["keys"]).contains("500"));
    let peak = memory(&agent, "VmHWM");
    assert!(peak * 4 <= running * 5, "{peak} kB, after {running} kB");
}
