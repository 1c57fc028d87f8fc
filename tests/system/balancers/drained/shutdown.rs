//! A host that shuts down in order is gone. An agent that leaves its balancer running is lost.

use crate::support::balancers::{CONTAINER, Program, has_containers, host::Host};
use crate::support::{agents::Desk, wait::until};

/// Stops the host's agent, and asserts whether a strict drain at another node succeeds afterwards.
async fn shut_down(mut host: Host, stops_balancer: bool) {
    host.start(2).await;
    host.settle().await;
    let mut agent = host.agent.take().unwrap();
    let operator = host.desk.start("operator", &[&agent]).await;
    until("the balancer is known", || host.desk.ok(&operator, &["balancers"]).contains("all answer, obey"))
        .await;
    host.load = None;
    if stops_balancer {
        host.program.stop().await;
    }
    agent.signal("TERM");
    assert_eq!(agent.ended().await, Some(0));
    until("it has left", || host.desk.status(&operator, &["lb-1"]) == ["left"]).await;
    let (seconds, code) = if stops_balancer { ("30", 0) } else { ("2", 1) };
    host.desk.fails(&operator, &["drain", "web-1", "--strict", "--wait", seconds], code);
    assert_eq!(host.desk.run(&operator, &["balancers"], "").out.contains("unattended"), !stops_balancer);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_agent_looks_at_its_balancer_once_more_before_it_leaves() {
    for stops_balancer in [true, false] {
        let hosts = [
            Host::new(|desk, backends| Program::haproxy(desk, "haproxy", &backends[..2])).await,
            Host::new(|desk, _| Program::envoy(desk)).await,
            Host::new(|desk, _| Program::nginx(desk)).await,
        ];
        for host in hosts.into_iter().flatten() {
            shut_down(host, stops_balancer).await;
        }
    }
}

#[tokio::test]
async fn a_pod_whose_haproxy_never_started_holds_up_nothing_once_it_has_left() {
    if !has_containers() {
        return;
    }
    let desk = Desk::new();
    let operator = desk.start("operator", &[]).await;
    desk.ok(&operator, &["backends", "add", "web-1", "127.0.0.1:1"]);
    let cluster = format!("bind-port = 0\nseeds = [{:?}]", operator.address);
    desk.configure("pod", &cluster, "[haproxy]\nsocket = 'admin.sock'\nmaster = 'master.sock'");
    let words = [&CONTAINER[..], &[env!("CARGO_BIN_EXE_phalanx"), "agent", "--config", "pod.toml"]].concat();
    let mut command = desk.command_of(words[0], &words[1..]);
    let mut pod = desk.serving("pod", || desk.agent("pod", desk.logged("pod", &mut command))).await;
    until("its balancer is known", || desk.run(&operator, &["balancers"], "").out.contains("pod/haproxy"))
        .await;
    assert_ne!(desk.json(&pod, &["info"])["info"]["pid"], 1, "process 1 only reaps orphans");
    desk.ok(&pod, &["leave"]);
    assert_eq!(pod.ended().await, Some(0));
    desk.ok(&operator, &["drain", "web-1", "--strict", "--wait", "30"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_summary_is_bad_while_every_balancer_is_stopped() {
    let Some(mut host) = super::haproxy::started(super::haproxy::PLAIN).await else { return };
    host.load = None;
    host.program.stop().await;
    let summary = || host.desk.json(host.agent.as_ref().unwrap(), &["top"])["summary"].take();
    until("it has stopped", || summary()["text"].to_string().contains("balancer stopped")).await;
    assert_eq!(summary()["level"], "bad");
}
