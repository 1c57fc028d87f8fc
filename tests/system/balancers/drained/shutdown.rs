//! A host that shuts down in order has departed. An agent that leaves its balancer running is lost.

use std::process::Stdio;

use crate::support::agents::{Agent, Desk};
use crate::support::balancers::host::{Host, REST};
use crate::support::balancers::http::{Client, Load};
use crate::support::balancers::{CONTAINER, Program, has_containers};
use crate::support::wait::until;

/// Stops the host's agent, and asserts whether a strict drain at another node succeeds afterwards.
async fn shut_down(mut host: Host, stops_balancer: bool) {
    host.start(2).await;
    host.settle().await;
    let mut agent = host.agent.take().unwrap();
    let operator = host.desk.start("operator", &[&agent]).await;
    until("the balancer is known", || {
        host.desk
            .ok(&operator, &["balancers"])
            .contains("all answer, obey")
    })
    .await;
    host.load = None;
    if stops_balancer {
        host.program.stop().await;
    }
    agent.signal("TERM");
    assert_eq!(agent.ended().await, Some(0));
    until("it has left", || {
        host.desk.status(&operator, &["lb-1"]) == ["left"]
    })
    .await;
    let (seconds, code) = if stops_balancer { ("30", 0) } else { ("2", 1) };
    let drain = ["drain", "web-1", "--strict", "--wait", seconds];
    let said = host.desk.fails(&operator, &drain, code);
    let listed = host.desk.run(&operator, &["balancers"], "").out;
    assert_eq!(listed.contains("unattended"), !stops_balancer);
    assert_eq!(listed.contains("1 departed"), stops_balancer, "{listed}");
    if !stops_balancer {
        assert!(said.contains("--wait 600 --strict"), "{said}");
        return;
    }

    assert!(said.contains("departed, and not asked: lb-1"), "{said}");
    host.desk.ok(&operator, &["forget", "lb-1"]);
    let listed = host.desk.ok(&operator, &["balancers"]);
    assert!(!listed.contains("lb-1"), "{listed}");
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
    // HAProxy 3.2 leaves this behind when it refuses its configuration.
    drop(std::os::unix::net::UnixListener::bind(desk.path("master.sock")).unwrap());
    let cluster = format!(
        "bind-port = 0\nseeds = [{:?}]\ntags.phalanx-pod = 'edge-7'",
        operator.address
    );
    desk.configure(
        "pod",
        &cluster,
        "[haproxy]\nsocket = 'admin.sock'\nmaster = 'master.sock'",
    );
    let words = [
        &CONTAINER[..],
        &[
            env!("CARGO_BIN_EXE_phalanx"),
            "agent",
            "--config",
            "pod.toml",
        ],
    ]
    .concat();
    let mut command = desk.command_of(words[0], &words[1..]);
    let mut pod = desk
        .serving("pod", || {
            desk.agent("pod", desk.logged("pod", &mut command))
        })
        .await;
    until("its balancer is known", || {
        desk.run(&operator, &["balancers"], "")
            .out
            .contains("pod edge-7")
    })
    .await;
    assert_ne!(
        desk.json(&pod, &["info"])["info"]["pid"],
        1,
        "process 1 only reaps orphans"
    );
    desk.ok(&pod, &["leave"]);
    assert_eq!(pod.ended().await, Some(0));

    let drained = desk.ok(&operator, &["drain", "web-1", "--strict", "--wait", "30"]);
    let listed = desk.ok(&operator, &["balancers"]);
    assert!(!(drained + &listed).contains("departed"), "{listed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_summary_is_bad_while_every_balancer_is_stopped() {
    let Some(mut host) = super::haproxy::started(super::haproxy::PLAIN).await else {
        return;
    };
    host.load = None;
    host.program.stop().await;
    let summary = || host.desk.json(host.agent.as_ref().unwrap(), &["top"])["summary"].take();
    until("it has stopped", || {
        summary()["text"].to_string().contains("balancer stopped")
    })
    .await;
    assert_eq!(summary()["level"], "bad");
}

/// Gives the pool `api` a second server, without which a roll would empty it.
fn widen_api(host: &Host, balancer: &str) {
    host.edit(
        &format!("{balancer}.cfg"),
        "\nbackend api\n",
        "\nbackend api\n server web-2 @1\n",
    );
}

/// A further host of the fleet, with its own visitors.
async fn scale_out(host: &Host, name: &'static str) -> (Program, Agent, Load) {
    let mut program = Program::haproxy(&host.desk, name, &host.backends).unwrap();
    let cluster = format!(
        "bind-port = 0\nseeds = [{:?}]",
        host.agent.as_ref().unwrap().address
    );
    widen_api(host, name);
    let node = format!("agent-{name}");
    host.desk.configure(&node, &cluster, &program.table);
    let agent = host.desk.start_configured(&node).await;
    program.start().await;
    until("it obeys", || {
        host.desk
            .run(&agent, &["balancers"], "")
            .out
            .contains("all answer, obey")
    })
    .await;
    let load = Load::paced(REST, || Client::new(name, program.front));
    until("it serves", || load.answered() > 30).await;
    (program, agent, load)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn hosts_come_and_go_under_load_during_a_roll() {
    let Some(mut host) =
        Host::new(|desk, backends| Program::haproxy(desk, "haproxy", backends)).await
    else {
        return;
    };
    widen_api(&host, "haproxy");
    host.start(2).await;
    host.settle().await;
    let mut extra = scale_out(&host, "lb-2").await;
    let deploy = r#"touch "$BACKEND.out"; until [ -e "$BACKEND.done" ]; do sleep 0.1; done"#;
    let mut command = host.desk.command(&[
        "--socket",
        "lb-1.sock",
        "roll",
        "web-1",
        "web-2",
        "--strict",
    ]);
    command
        .args(["--run", deploy, "--ready", "true", "--steady", "0"])
        .stdin(Stdio::null())
        .stdout(Stdio::null());
    let mut roll = host.desk.logged("roll", &mut command);
    for (backend, newcomer) in host.backends.iter().zip(["lb-3", "lb-4"]) {
        until("it is deployed", || {
            host.desk.path(&format!("{}.out", backend.name)).exists()
        })
        .await;
        let requests = backend.requests();
        let (mut program, mut agent, load) =
            std::mem::replace(&mut extra, scale_out(&host, newcomer).await);
        assert_eq!(load.faults(), [""; 0]);
        drop(load);
        program.stop().await;
        agent.signal("TERM");
        assert_eq!(agent.ended().await, Some(0));
        assert_eq!(
            backend.requests(),
            requests,
            "requests to the drained {}",
            backend.name
        );
        host.write(&format!("{}.done", backend.name), "");
    }
    assert_eq!(roll.ended().await, Some(0));
}
