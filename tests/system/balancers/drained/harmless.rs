//! The agent's orders cost HAProxy no request and no start.

use std::sync::atomic::Ordering::SeqCst;

use super::haproxy::{configured, start, started, states};
use crate::support::wait::until;

const SLOTS: &str = "server-template slot 1-4 unused.invalid:1 init-addr last,127.0.0.1";

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn haproxy_with_zero_warning_reloads_and_starts_with_a_failure_a_drain_and_a_slot() {
    let servers = "default-server check inter 100ms\n server web-1 @0\n server web-2 @1";
    let sections = format!(
        "backend web\n option httpchk\n {servers}\n {SLOTS}\nbackend other\n {SLOTS} disabled"
    );
    let Some(mut host) = configured(&sections).await else {
        return;
    };
    host.edit("haproxy.cfg", "nbthread 1", "nbthread 1\n zero-warning");
    host.write("haproxy.state", "1\n");
    host.start(2).await;
    host.run(&[
        "backends",
        "add",
        "web-3",
        &host.backends[2].address.to_string(),
        "--pool",
        "web",
        "--pool",
        "other",
    ]);
    host.uses(2).await;
    host.backends[1].is_healthy.store(false, SeqCst);
    until("web-2 is down", || states(&host, "web-2") == ["DOWN"]).await;
    let drained = host.drain(&["web-1", "--below-floor"], &[0]).await;

    host.program.reload_haproxy().await;
    until("the slots and the drain are back", || {
        states(&host, "slot1") == ["UP", "no check"] && states(&host, "web-1") == ["DRAIN"]
    })
    .await;
    assert!(host.doctor().contains("section other has `disabled` slots"));
    host.agent = None;
    host.program.restart().await;
    host.uses(2).await;
    host.spares(&drained).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_server_that_leaves_maintenance_gets_no_request_before_its_next_good_check() {
    let servers = "server web-1 @0\n server web-2 @1 check inter 2s fall 1";
    let Some(host) = started(&format!("backend web\n option httpchk\n {servers}")).await else {
        return;
    };
    host.run(&["disable", "web-2"]);
    until("it is in maintenance", || {
        states(&host, "web-2") == ["MAINT"]
    })
    .await;
    host.backends[1].is_healthy.store(false, SeqCst); // it comes back as a replica
    let disabled = host.drain(&["web-2"], &[1]).await;
    host.run(&["undrain", "web-2"]);
    host.run(&["enable", "web-2"]);
    until("its check has failed", || {
        states(&host, "web-2") == ["DOWN"]
    })
    .await;
    host.spares(&disabled).await;
    host.backends[1].is_healthy.store(true, SeqCst);
    host.uses(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn no_order_cuts_a_request_of_a_server_that_tracks_the_backend() {
    let sections = " use_backend sockets if { path_beg /slow }\n\
        backend web\n cookie server insert\n server web-1 @0 check cookie 1\n server web-2 @1 check cookie 2\n\
        backend sockets\n default-server on-marked-down shutdown-sessions\n\
        server socket-1 @0 track web/web-1\n server socket-2 @1 track web/web-2";
    let Some(mut host) = configured(sections).await else {
        return;
    };
    host.program.table += "sticky-timeout = '100ms'\n";
    start(&mut host).await;
    let request = host.open_request(0).await;
    host.waits("web-1", &["a server that tracks web/web-1 has connections"]);
    host.run(&["disable", "web-1"]);
    host.waits("web-1", &["a server that tracks"]);
    request.finish().await;
    host.drain(&["web-1"], &[0]).await;
    assert_eq!(states(&host, "web-1"), ["MAINT"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_backend_in_a_slot_moves_to_another_address_without_a_failure_or_a_reused_connection() {
    let sections = format!("backend web\n http-reuse always\n {SLOTS} check inter 200ms disabled");
    let Some(mut host) = configured(&sections).await else {
        return;
    };
    host.start(1).await;
    let request = host.open_request(0).await;
    host.load.as_ref().unwrap().faults();
    host.run(&[
        "backends",
        "add",
        "web-1",
        &host.backends[1].address.to_string(),
    ]);
    until("the old slot is closed", || {
        states(&host, "slot1") == ["MAINT"]
    })
    .await;
    let before = host.backends[0].requests();
    request.finish().await;
    until("it is back in its own slot", || {
        states(&host, "slot1") == ["UP"] && states(&host, "slot4") == ["MAINT"]
    })
    .await;
    host.uses(1).await;
    // The two clients may each have had a request on its way.
    assert!(host.backends[0].requests() <= before + 2);
    assert_eq!(host.load.as_ref().unwrap().faults(), [""; 0]);
}
