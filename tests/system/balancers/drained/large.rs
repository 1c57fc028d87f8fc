//! Drains where an idle agent reads little: in a large HAProxy, and with connections that are
//! counted on demand.

use super::haproxy::{started, states};
use crate::support::{
    balancers::{Program, host::Host},
    wait::until,
};

/// Starts an HAProxy with 3,000 servers, which an idle agent reads every 2 s.
async fn large_haproxy() -> Option<Host> {
    started(
        "backend web\n server web-1 @0\n server web-2 @1\nbackend many\n server-template s 3000 127.0.0.1:1",
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_drain_in_a_large_haproxy_waits_for_its_request_and_outlasts_a_restart() {
    let Some(mut host) = large_haproxy().await else {
        return;
    };
    let request = host.open_request(0).await;
    host.waits("web-1", &["1 open"]);
    request.finish().await;
    let drained = host.drain(&["web-1"], &[0]).await;
    host.agent = None;
    host.program.restart().await;
    host.spares(&drained).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_drain_covers_a_server_that_was_added_since_the_last_full_poll() {
    let Some(host) = large_haproxy().await else {
        return;
    };
    let address = host.backends[2].address.to_string();
    for (name, word) in [("one", "one"), ("two", &address)] {
        host.program.ask_haproxy(&format!(
            "add server web/{name} {address}; enable server web/{name}"
        ));
        host.drain(&[word, "--force"], &[2]).await;
        assert_eq!(states(&host, name), ["DRAIN"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_manual_change_since_the_last_full_poll_outlasts_a_drain() {
    let Some(host) = large_haproxy().await else {
        return;
    };
    host.program.ask_haproxy("set server web/web-1 state maint");
    host.drain(&["web-1"], &[0]).await;
    host.run(&["undrain", "web-1"]);
    host.drain(&["s1"], &[]).await; // the agent has seen the end of the first drain
    assert_eq!(states(&host, "web-1"), ["MAINT"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_idle_agent_saves_a_manual_change_in_a_large_haproxy() {
    let Some(host) = large_haproxy().await else {
        return;
    };
    host.program
        .ask_haproxy("set server many/s2999 state maint");
    until("the state file has it", || {
        host.read("haproxy.state").contains(" s2999 ")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn connections_are_counted_when_someone_asks() {
    let Some(mut host) = Host::new(|desk, _| Program::nginx(desk)).await else {
        return;
    };
    host.start(2).await;
    host.drain(&["web-2"], &[1]).await; // no reload waits any more
    host.load = None;
    let open = || {
        host.desk.json(host.agent.as_ref().unwrap(), &["backends"])["backends"][0]["open"].clone()
    };
    until("nothing is open", || open() == 0).await;
    let request = host.open_request(0).await;
    until("the request is counted", || open() == 1).await;
    request.finish().await;
    until("its end is counted", || open() == 0).await;
}
