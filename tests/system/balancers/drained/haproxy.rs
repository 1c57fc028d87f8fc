//! Drains through HAProxy.

use std::{
    fmt::Write as _,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::Instant,
};

use tokio::{io::AsyncWriteExt as _, net::TcpListener};

use crate::support::{
    balancers::{
        HAPROXY_CFG, Program,
        host::{Host, REST},
        http::{Client, Load},
    },
    wait::until,
};

pub(super) const PLAIN: &str = "backend web\n server web-1 @0\n server web-2 @1";
const SLOTS: &str = "backend web\n server web-1 @0\n server-template slot 1-2 unused.invalid:80 init-addr last,127.0.0.1 disabled";

/// Configures an HAProxy whose frontend sends requests to section web. `sections` continues that
/// frontend.
pub(in crate::balancers) async fn configured(sections: &str) -> Option<Host> {
    let host = Host::new(|desk, backends| Program::haproxy(desk, "haproxy", backends)).await?;
    let (head, _) = HAPROXY_CFG.split_once("frontend").unwrap();
    let head = head.replace("@NAME", "haproxy") + " balance roundrobin\n";
    host.write(
        "haproxy.cfg",
        &format!("{head}frontend front\n bind @FRONT\n default_backend web\n{sections}\n"),
    );
    Some(host)
}

pub(super) async fn started(sections: &str) -> Option<Host> {
    let mut host = configured(sections).await?;
    start(&mut host).await;
    Some(host)
}

pub(in crate::balancers) async fn start(host: &mut Host) {
    host.start(0).await;
    host.settle().await;
}

/// The states of the servers of this name, as the statistics show them.
pub(super) fn states(host: &Host, server: &str) -> Vec<String> {
    let rows = host.program.ask_haproxy("show stat -1 4 -1");
    let rows = rows.lines().map(|row| row.split(',').collect::<Vec<_>>());
    rows.filter(|row| row.get(1) == Some(&server))
        .map(|row| row[17].into())
        .collect()
}

async fn drain_under_sticky_clients(sections: &str) {
    let Some(mut host) = configured(sections).await else {
        return;
    };
    host.program.table += "sticky-timeout = '2s'\n";
    start(&mut host).await;
    let sticky = || host.client().with_header("Cookie: server=web-1");
    let name = sticky().get("/").await.unwrap();
    let backend = host
        .backends
        .iter()
        .position(|backend| backend.name == name)
        .unwrap();

    let clients = Load::paced(REST, sticky);
    host.waits(&name, &["sticky clients get through"]);
    host.fails(&["drain", &name, "--wait", "3"]); // longer than the timeout
    assert_eq!(states(&host, &name), ["DRAIN"]);
    assert_eq!(sticky().get("/").await.unwrap(), name);
    drop(clients);

    let drained = host.drain(&[&name], &[backend]).await;
    assert_eq!(states(&host, &name), ["MAINT"]);
    assert_ne!(sticky().get("/").await.unwrap(), name);
    host.spares(&drained).await;
    host.undrain(&name, backend).await;
}

/// Starts a server for `agent-check` that answers "up ready". Returns the server's options and the
/// number of its answers.
async fn agent_check() -> (String, Arc<AtomicU64>) {
    let (listener, answers) = (
        TcpListener::bind("127.0.0.1:0").await.unwrap(),
        Arc::new(AtomicU64::new(0)),
    );
    let (port, counted) = (listener.local_addr().unwrap().port(), Arc::clone(&answers));
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let _ = stream.write_all(b"up ready\n").await; // HAProxy may have gone
            counted.fetch_add(1, SeqCst);
        }
    });
    (
        format!("agent-check agent-port {port} agent-inter 200ms"),
        answers,
    )
}

async fn five_more(answers: &AtomicU64) {
    let before = answers.load(SeqCst);
    until("the agent-check is asked", || {
        answers.load(SeqCst) >= before + 5
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn clients_with_a_cookie_hold_a_drain_until_they_stay_away() {
    let servers = "server web-1 @0 cookie web-1\n server web-2 @1 cookie web-2";
    drain_under_sticky_clients(&format!(
        "backend web\n cookie server insert indirect\n {servers}"
    ))
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn clients_in_a_stick_table_hold_a_drain_until_they_stay_away() {
    let table = "stick-table type string size 10\n stick on req.cook(server)";
    drain_under_sticky_clients(&format!("{PLAIN}\n {table}")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn forced_persistence_is_unknown() {
    let servers = "cookie server insert\n server web-1 @0 cookie web-1\n server web-2 @1";
    let Some(host) = started(&format!("backend web\n force-persist if TRUE\n {servers}")).await
    else {
        return;
    };
    host.is_unknown("web-1", "force-persist");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_agent_check_that_answers_ready_undoes_no_drain_and_resumes_after_it() {
    let ((one, answers), (two, other_answers)) = (agent_check().await, agent_check().await);
    let sections = format!("backend web\n server web-1 @0 {one}\n server web-2 @1 {two}");
    let Some(host) = started(&sections).await else {
        return;
    };
    five_more(&answers).await;
    let drained = host.drain(&["web-1"], &[0]).await;
    five_more(&other_answers).await;
    host.spares(&drained).await;

    host.program.reload_haproxy().await;
    five_more(&other_answers).await;
    host.spares(&drained).await;

    host.undrain("web-1", 0).await;
    five_more(&answers).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_request_stays_counted_when_the_address_changes() {
    let Some(mut host) = configured(SLOTS).await else {
        return;
    };
    host.start(2).await;
    super::change_the_address_under_a_request(&host).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_request_in_a_slot_stays_counted_when_the_entry_is_removed() {
    let Some(mut host) = configured(SLOTS).await else {
        return;
    };
    host.start(2).await;
    super::remove_the_entry_under_a_request(&host).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_dynamic_server_that_is_deleted_and_added_again_is_drained_again() {
    let Some(host) = started(PLAIN).await else {
        return;
    };
    let add = format!(
        "add server web/new {}; enable server web/new",
        host.backends[2].address
    );
    host.run(&["backends"]); // the agent reuses this answer for a moment, but not for an order
    host.program.ask_haproxy(&add);
    host.drain(&["new"], &[2]).await;
    until("it is deleted", || {
        host.program
            .ask_haproxy("disable server web/new; del server web/new")
            .contains("deleted")
    })
    .await;
    host.program.ask_haproxy(&add);
    until("it has the order", || states(&host, "new") == ["DRAIN"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_socket_below_level_admin_is_unknown() {
    let Some(mut host) = configured(PLAIN).await else {
        return;
    };
    let correct = host.edit("haproxy.cfg", "level admin", "level operator");
    host.start(0).await;
    until("it is shown", || {
        host.run(&["balancers"]).contains("refusing")
    })
    .await;
    host.is_unknown("web-1", "level admin");
    host.write("haproxy.cfg", &correct);
    host.program.reload_haproxy().await;
    host.drain(&["web-1"], &[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_socket_that_never_answered_is_unknown_and_a_stopped_haproxy_is_drained() {
    let Some(mut host) = configured(PLAIN).await else {
        return;
    };
    host.program.table = host.program.table.replace("'haproxy.sock'", "'wrong.sock'");
    host.start(2).await;
    host.is_unknown("web-1", "wrong.sock");
    std::os::unix::fs::symlink("haproxy.sock", host.desk.path("wrong.sock")).unwrap();
    host.drain(&["web-1"], &[0]).await;
    host.undrain("web-1", 0).await;

    host.program.stop().await;
    let drained = host.drain(&["web-2"], &[1]).await;
    host.program.start().await;
    host.uses(0).await;
    host.spares(&drained).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_drain_reaches_200_sections_through_a_small_buffer() {
    let mut sections = format!(" use_backend site-of-customer-number-%[rand(200)]\n{PLAIN}\n");
    for number in 0..200 {
        writeln!(
            sections,
            "backend site-of-customer-number-{number}\n server web-1 @0\n server web-2 @1"
        )
        .unwrap();
    }
    let Some(mut host) = configured(&sections).await else {
        return;
    };
    host.edit(
        "haproxy.cfg",
        "nbthread 1",
        "nbthread 1\n tune.bufsize 4096",
    );
    start(&mut host).await;
    host.drain(&["web-1"], &[0]).await;
    assert_eq!(states(&host, "web-1"), ["DRAIN"; 201]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_agent_that_has_left_its_haproxy_is_waited_for_until_it_is_forgotten() {
    let Some(mut host) = started(PLAIN).await else {
        return;
    };
    let mut agent = host.agent.take().unwrap();
    host.agent = Some(host.desk.start("operator", &[&agent]).await);
    until("the operator sees the balancer", || {
        host.run(&["balancers"]).contains("lb-1/haproxy")
    })
    .await;
    agent.signal("TERM");
    agent.ended().await;

    // The name is known only to that HAProxy.
    let said = host.fails(&["drain", "web-1", "--force", "--wait", "2"]);
    assert!(
        said.contains("has left") && said.contains("phalanx forget lb-1"),
        "{said}"
    );
    host.uses(0).await;
    host.program.stop().await;
    host.run(&["forget", "lb-1"]);
    host.drain(&["web-1"], &[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_drain_of_a_pools_backend_leaves_it_in_other_sections() {
    let api = "backend api\n server web-1 @0\n server web-2 @1";
    let sections = format!(" use_backend api if {{ hdr_beg(x-front) api }}\n{PLAIN}\n{api}");
    let Some(host) = started(&sections).await else {
        return;
    };
    let clients = Load::paced(REST, || Client::new("api", host.program.front));
    let last = || host.backends[0].last("api").map(|last| last.arrived);
    until("section api uses web-1", || last().is_some()).await;

    host.run(&["drain", "api/web-1", "--wait", "45"]);
    let (drained, before) = (Instant::now(), clients.answered());
    until("section api answers", || clients.answered() > before + 30).await;
    assert!(
        last() < Some(drained),
        "section api has used web-1 after exit code 0"
    );
    host.uses(0).await;
    host.run(&["undrain", "api/web-1"]);
    until("section api uses web-1 again", || last() > Some(drained)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_name_of_two_machines_is_refused_and_an_address_drains_one_of_them() {
    let sections = " use_backend api if { rand(2) eq 0 }\n\
        backend web\n server srv1 @0\n server srv2 @1\nbackend api\n server srv1 @2\n server srv2 @1";
    let Some(host) = started(sections).await else {
        return;
    };
    let said = host.fails(&["drain", "srv1", "--wait", "1"]);
    assert!(
        said.contains("different machines") && said.contains("api/srv1, web/srv1"),
        "{said}"
    );
    for address in [host.backends[2].address.to_string(), "127.0.0.2".into()] {
        host.uses(2).await;
        host.drain(&[&address], &[2]).await;
        host.uses(0).await;
        host.run(&["undrain", &address]);
    }
}
