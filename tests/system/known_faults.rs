//! The faults of the agent that docs/internals/known-faults.md lists. Each test expects to fail.

use std::time::Duration;

use phalanx::{
    Config,
    lb::drain::{Drain, Drains},
};

use crate::support::{
    agents::{Agent, Desk, PHALANX},
    balancers::{Program, host::Host},
    nodes,
    wait::{LIMIT, until},
};

const TEMPLATE: &str = "{% for backend in backends %}{{ backend.address }}\n{% endfor %}";

/// Starts an agent that reaches no name server, and knows only the names in the file `hosts`.
async fn start_without_name_server(desk: &Desk) -> Agent {
    let script = "ip link set lo up && mount --bind hosts /etc/hosts && exec \"$0\" agent --config lb-1.toml";
    let mut command = desk.command_of("unshare", &["--mount", "--net", "sh", "-c", script]);
    command.arg(PHALANX);

    let spawn = || desk.agent("lb-1", desk.logged("lb-1", &mut command));
    let agent = desk.serving("lb-1", spawn).await;
    until("it is synced", || {
        desk.json(&agent, &["info"])["info"]["synced"] == true
    })
    .await;
    agent
}

#[tokio::test]
#[should_panic(expected = "web-1 keeps its address")]
async fn an_agent_that_restarts_without_a_name_server_keeps_the_addresses_of_names() {
    let desk = Desk::new();
    desk.write("in", TEMPLATE);
    desk.write("out", "");
    desk.write("hosts", "10.0.0.1 web-1.example\n");
    let template = "[[template]]\nsource = 'in'\ntarget = 'out'\nbalancer = false";
    desk.configure("lb-1", "bind-port = 0", template);

    let mut agent = start_without_name_server(&desk).await;
    desk.ok(&agent, &["backends", "add", "web-1", "web-1.example:80"]);
    until("it has web-1", || desk.read("out").contains("10.0.0.1:80")).await;
    agent.signal("TERM");
    agent.ended().await;

    desk.write("hosts", "");
    let agent = start_without_name_server(&desk).await;
    desk.ok(&agent, &["backends", "add", "web-2", "10.0.0.2:80"]);
    until("it has web-2", || desk.read("out").contains("10.0.0.2:80")).await;
    let has_web_1 = desk.read("out").contains("10.0.0.1:80");
    assert!(has_web_1, "web-1 keeps its address");
}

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
