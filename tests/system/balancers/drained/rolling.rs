//! A rolling deploy under traffic, with reloads and an HTTP/2 client with long streams, loses no
//! request.

use std::net::SocketAddr;

use super::haproxy::configured;
use crate::support::{
    balancers::{Program, host::Host, http2::LongStreams},
    ports::reserved_port,
    wait::until,
};

/// Drains a backend, asserts that it then gets nothing, and puts it back. Returns the output of the
/// drain.
async fn deploy(host: &Host, index: usize, options: &[&str]) -> String {
    let backend = &host.backends[index];
    let said = host.run(&[&["drain", backend.name, "--wait", "120"], options].concat());
    let load = host.load.as_ref().unwrap();
    let requests = backend.requests();
    let answered = load.answered();
    until("the traffic goes on", || load.answered() > answered + 30).await;
    assert_eq!(
        backend.requests(),
        requests,
        "requests to {} after exit code 0",
        backend.name
    );
    host.undrain(backend.name, index).await;
    said
}

/// The streams go to web-3 through `front`. `has_old_workers` if a reload leaves them in a process
/// of their own.
async fn roll(mut host: Host, front: SocketAddr, has_old_workers: bool) {
    host.start(3).await;
    host.settle().await;
    host.load.as_ref().unwrap().faults();
    let streams = LongStreams::open(front, &host.backends[2]).await;
    let is_haproxy = host.program.name == "haproxy";
    if is_haproxy {
        host.program.reload_haproxy().await;
    }
    if has_old_workers {
        let said = host.run(&["drain", "web-1", "--wait", "120"]);
        assert!(
            said.contains("the old worker") && said.contains("may still send it a request"),
            "{said}"
        );
        let strict = || host.fails(&["drain", "web-1", "--wait", "2", "--strict"]);
        until("a strict drain names it", || {
            strict().contains("the old worker")
        })
        .await;
    }
    deploy(&host, 0, &[]).await;
    host.waits("web-3", &["2 open"]);
    streams.finish().await;
    for index in [2, 1] {
        if is_haproxy {
            host.program.reload_haproxy().await;
        }
        let said = deploy(&host, index, &["--strict"]).await;
        assert!(
            said.trim_end()
                .ends_with("no balancer has a connection left"),
            "{said}"
        );
    }
    let mut faults = host.load.as_ref().unwrap().faults();
    if host.program.name == "caddy" {
        // Caddy alone drops the connections that arrive in the instant of a reload. A backend's
        // failure would be a 502.
        faults.retain(|fault| !fault.contains("reset by peer") && !fault.contains("end of file"));
    }
    assert_eq!(faults, [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn haproxy() {
    let servers = "server web-1 @0\n server web-2 @1\n server web-3 @2";
    let Some(host) = configured(&format!("backend web\n default-server check\n {servers}")).await
    else {
        return;
    };
    let front = host.program.front;
    roll(host, front, true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn envoy() {
    let Some(host) = Host::new(|desk, _| Program::envoy(desk)).await else {
        return;
    };
    let front = host.program.front;
    roll(host, front, false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn nginx() {
    let Some(host) = Host::new(|desk, _| Program::nginx(desk)).await else {
        return;
    };
    let front = reserved_port();
    host.edit(
        "nginx.conf",
        "location /",
        &format!("listen {front} http2; proxy_read_timeout 1h; location /"),
    );
    roll(host, front, true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn traefik() {
    let Some(host) = Host::new(|desk, _| Program::traefik(desk)).await else {
        return;
    };
    let front = host.program.front;
    roll(host, front, false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn caddy() {
    let Some(host) = Host::new(|desk, _| Program::caddy(desk)).await else {
        return;
    };
    host.edit(
        "Caddyfile.tmpl",
        "\tadmin",
        "\tservers {\n\t\tprotocols h1 h2c\n\t}\n\tadmin",
    );
    let front = host.program.front;
    roll(host, front, false).await;
}
