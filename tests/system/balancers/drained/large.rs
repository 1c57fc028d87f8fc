//! Drains where the agent reads only what it needs: in a large HAProxy, and with connections that are counted on demand.

use std::sync::{Arc, Mutex};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{UnixListener, UnixStream},
};

use super::haproxy::{configured, start, states};
use crate::support::{
    balancers::{Program, host::Host},
    wait::until,
};

/// Starts an HAProxy with 3,000 servers. Returns the command lines that the agent sends it.
async fn large_haproxy() -> Option<(Host, Arc<Mutex<Vec<String>>>)> {
    let sections =
        "backend web\n server web-1 @0\n server web-2 @1\nbackend many\n server-template s 3000 @2";
    let mut host = configured(sections).await?;
    host.program.table = host.program.table.replace("haproxy.sock", "relay.sock");
    let (relay, socket) =
        (UnixListener::bind(host.desk.path("relay.sock")).unwrap(), host.desk.path("haproxy.sock"));
    let lines = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&lines);
    tokio::spawn(async move {
        while let Ok((mut agent, _)) = relay.accept().await {
            let mut line = String::new();
            if let (Ok(_), Ok(mut haproxy)) =
                (agent.read_to_string(&mut line).await, UnixStream::connect(&socket).await)
            {
                let _ = haproxy.write_all(line.as_bytes()).await;
                seen.lock().unwrap().push(line);
                let _ = tokio::io::copy(&mut haproxy, &mut agent).await;
            }
        }
    });
    start(&mut host).await;
    Some((host, lines))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_drain_in_a_large_haproxy_reads_only_its_own_server_and_outlasts_a_restart() {
    let Some((mut host, lines)) = large_haproxy().await else { return };
    let request = host.open_request(0).await;
    host.waits("web-1", &["1 open"]);
    request.finish().await;
    host.drain(&["web-1"], &[0]).await;
    host.undrain("web-1", 0).await;
    let drained = host.drain(&["web-1"], &[0]).await;
    let is_targeted = |line: &String| line.starts_with("show info;show stat ") && line.ends_with(" 4 1\n");
    let lines = lines.lock().unwrap().clone();
    let is_drain =
        |it: &[String]| it[1].contains("web/web-1 state drain") && is_targeted(&it[0]) && is_targeted(&it[2]);
    assert!(lines.windows(3).any(is_drain), "{lines:?}");

    host.agent = None;
    host.program.restart().await;
    host.spares(&drained).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_manual_change_since_the_last_full_poll_outlasts_a_drain() {
    let Some((host, _)) = large_haproxy().await else { return };
    host.program.ask_haproxy("set server web/web-1 state maint");
    host.drain(&["web-1"], &[0]).await;
    host.run(&["undrain", "web-1"]);
    host.drain(&["s1"], &[]).await; // the agent has seen the end of the first drain
    assert_eq!(states(&host, "web-1"), ["MAINT"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_idle_agent_saves_a_manual_change_in_a_large_haproxy() {
    let Some((host, _)) = large_haproxy().await else { return };
    host.program.ask_haproxy("set server many/s2999 state maint");
    until("the state file has it", || host.read("haproxy.state").contains(" s2999 ")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn connections_are_counted_when_someone_asks() {
    let Some(mut host) = Host::new(|desk, _| Program::nginx(desk)).await else { return };
    host.start(2).await;
    host.drain(&["web-2"], &[1]).await; // no reload waits any more
    host.load = None;
    let open = || host.desk.json(host.agent.as_ref().unwrap(), &["backends"])["backends"][0]["open"].clone();
    until("nothing is open", || open() == 0).await;
    let request = host.open_request(0).await;
    until("the request is counted", || open() == 1).await;
    request.finish().await;
    until("its end is counted", || open() == 0).await;
}
