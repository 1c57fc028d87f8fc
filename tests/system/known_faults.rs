//! The faults of the agent that docs/internals/known-faults.md lists. Each test expects to fail.

use std::time::Duration;

use phalanx::{
    Config,
    lb::drain::{Drain, Drains},
};

use crate::support::{
    agents::{Agent, Desk},
    balancers::{Program, host::Host},
    nodes,
    wait::{LIMIT, until},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[should_panic(expected = "the drain is no success")]
async fn a_silent_agent_confirms_no_drain_after_its_nginx_has_lost_the_include() {
    let mut host = Host::new(|desk, _| Program::nginx(desk)).await.unwrap();
    host.start(2).await;
    host.settle().await;
    let agent = host.agent.as_ref().unwrap();

    let seeds = format!("bind-port = 0\nseeds = [{:?}]", agent.address);
    host.desk.configure("program", &seeds, "");
    let program = nodes::started(Config::load(host.desk.path("program.toml")).unwrap()).await;
    let drains = Drains::attach(&program).unwrap();
    program.wait_synced(LIMIT).await.unwrap();

    // The program's own connection holds the drain up, so that its success comes after the reload.
    drains
        .start("web-1", Drain::new("web", "alice", ""))
        .unwrap();
    drains.progress("web-1", 1).unwrap();
    until("the agent has confirmed", || {
        let progress = drains.status("web-1").nodes;
        progress
            .get(&nodes::id("lb-1"))
            .is_some_and(|node| node.done)
    })
    .await;

    agent.signal("STOP");
    let own_upstream = "upstream web { server @0; server @1; }";
    host.edit("nginx.conf", "include upstream.conf;", own_upstream);
    host.program.signal("HUP");
    host.uses(0).await;

    drains.complete("web-1").unwrap();
    let result = drains.wait_drained("web-1", Duration::from_secs(3)).await;
    agent.signal("CONT");
    assert!(result.is_err(), "the drain is no success");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[should_panic(expected = "the host is still listed")]
async fn a_departed_host_stays_listed_after_a_restart_of_all_nodes() {
    let mut host = Host::new(|desk, _| Program::nginx(desk)).await.unwrap();
    host.start(2).await;
    let mut agent = host.agent.take().unwrap();
    let mut operator = host.desk.start("operator", &[&agent]).await;
    let balancers = |at: &Agent| host.desk.run(at, &["balancers"], "").out;
    until("the balancer is known", || {
        balancers(&operator).contains("all answer, obey")
    })
    .await;

    host.load = None;
    host.program.stop().await;
    agent.signal("TERM");
    agent.ended().await;
    until("the host has departed", || {
        balancers(&operator).contains("1 departed")
    })
    .await;

    operator.signal("TERM");
    operator.ended().await;
    let operator = host.desk.start("operator", &[]).await;
    until("it is synced", || {
        host.desk.json(&operator, &["info"])["info"]["synced"] == true
    })
    .await;

    let is_listed = balancers(&operator).contains("lb-1");
    assert!(is_listed, "the host is still listed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[should_panic(expected = "the drain is no success")]
async fn a_site_whose_file_the_agent_cannot_read_holds_a_drain() {
    let mut host = Host::new(|desk, _| Program::nginx(desk)).await.unwrap();
    let site = "server { listen unix:shop.sock; location / { proxy_pass http://@0; } }";
    host.write("1-shop.conf", site);
    // Root reads a file whatever its mode, so a pattern that only nginx understands hides it.
    let includes = "include upstream.conf; include [[:digit:]]*.conf;";
    host.edit("nginx.conf", "include upstream.conf;", includes);
    host.start(2).await;
    host.settle().await;
    assert!(host.desk.path("shop.sock").exists());

    let agent = host.agent.as_ref().unwrap();
    let drain = host
        .desk
        .run(agent, &["drain", "web-1", "--wait", "45"], "");
    assert_ne!(drain.code, Some(0), "the drain is no success");
}

#[tokio::test]
#[should_panic(expected = "the state file is written again")]
async fn an_idle_agent_writes_a_deleted_state_file_again() {
    let desk = Desk::new();
    let agent = desk.start("lb-1", &[]).await;
    until("it is synced", || {
        desk.json(&agent, &["info"])["info"]["synced"] == true
    })
    .await;
    desk.ok(&agent, &["set", "notes", "kept", "1", "--wait", "60"]);

    // The changes of the agent's start are saved within 2 s, and would bring the file back.
    tokio::time::sleep(Duration::from_secs(5)).await;
    desk.lose_state("lb-1");

    let file = desk.path("lb-1.toml.state/lb-1.state");
    let written = until("the file exists", || file.exists());
    let outcome = tokio::time::timeout(Duration::from_secs(5), written).await;
    assert!(outcome.is_ok(), "the state file is written again");
}
