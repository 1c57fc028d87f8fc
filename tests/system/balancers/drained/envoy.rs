//! Drains through Envoy.

use std::process::Command;

use tokio::net::{TcpSocket, TcpStream};

use crate::support::{
    balancers::{CONTAINER, Program, has_containers, host::Host},
    wait::until,
};

const BY_COUNTERS: &str = "only Envoy's own counters were read";

async fn configured() -> Option<Host> {
    Host::new(|desk, _| Program::envoy(desk)).await
}

/// The answer of Envoy's admin port; empty if there is none.
fn ask_admin(host: &Host, path: &str) -> String {
    let (_, admin) = host.program.table.split_once("admin = '").unwrap();
    let url = format!("http://{}{path}", admin.trim_end_matches(['\'', '\n']));

    let output = Command::new("curl")
        .args(["-s", "--noproxy", "*", &url])
        .output();
    String::from_utf8(output.unwrap().stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_second_cluster_that_reads_the_pool_through_service_name_is_counted() {
    let Some(mut host) = configured().await else {
        return;
    };
    let route =
        r#"routes: [{ match: { prefix: "/slow" }, route: { cluster: long, timeout: 0s } }, "#;
    host.edit("envoy.yaml", "routes: [", route);
    let text = host.read("envoy.yaml");
    let (_, cluster) = text.split_once("  - name: web\n").unwrap();
    host.write(
        "envoy.yaml",
        &format!("{text}  - name: long\n{cluster}      service_name: web\n"),
    );
    host.start(2).await;
    let request = host.open_request(0).await;
    host.waits("web-1", &["1 open"]);
    request.finish().await;
    let drained = host.drain(&["web-1"], &[0]).await;
    for _ in 0..6 {
        host.client().get("/slow").await.unwrap();
    }
    host.spares(&drained).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_pool_that_no_cluster_reads_is_unknown() {
    let Some(mut host) = configured().await else {
        return;
    };
    let correct = host.edit("envoy.yaml", "cluster: web", "cluster: site");
    let text = host.read("envoy.yaml");
    let (head, _) = text.split_once("  - name: web\n").unwrap();
    let endpoints = [0, 1].map(|index| {
        let port = host.backends[index].address.port();
        format!("{{ endpoint: {{ address: {{ socket_address: {{ address: 127.0.0.1, port_value: {port} }} }} }} }}")
    });
    let assignment = format!(
        "{{ cluster_name: site, endpoints: [{{ lb_endpoints: [{}] }}] }}",
        endpoints.join(", ")
    );
    host.write(
        "envoy.yaml",
        &format!("{head}  - name: site\n    load_assignment: {assignment}\n"),
    );
    host.start(2).await;
    host.is_unknown(
        "web-1",
        "no cluster of Envoy has the name or the service_name \"web\"",
    );
    host.write("envoy.yaml", &correct);
    host.program.restart().await;
    let drained = host.drain(&["web-1"], &[0]).await;
    host.uses(1).await;
    host.spares(&drained).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_request_stays_counted_when_the_address_changes_or_the_entry_is_removed() {
    let Some(mut host) = configured().await else {
        return;
    };
    host.start(2).await;
    super::change_the_address_under_a_request(&host).await;
    host.undrain("web-1", 2).await;
    super::remove_the_entry_under_a_request(&host).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_admin_port_that_never_answered_is_unknown() {
    let Some(mut host) = configured().await else {
        return;
    };
    let correct = host.edit("envoy.yaml", "admin:\n  address:", "#");
    host.start(2).await;
    host.is_unknown("web-1", "Envoy does not answer at 127.0.0.1:");
    host.write("envoy.yaml", &correct);
    host.program.restart().await;
    let drained = host.drain(&["web-1"], &[0]).await;
    host.uses(1).await;
    host.spares(&drained).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_request_stays_counted_across_a_change_of_zone_and_a_restart_of_the_agent() {
    let Some(mut host) = configured().await else {
        return;
    };
    host.start(2).await;
    let request = host.open_request(0).await;
    host.run(&["backends", "add", "web-1", "--zone", "fra"]);
    until("Envoy has made a new host", || {
        host.read("eds/web.json").contains("fra")
    })
    .await;
    host.run(&[
        "backends",
        "add",
        "web-1",
        &host.backends[2].address.to_string(),
    ]);
    host.uses(2).await;
    host.agent = None;
    host.start_agent("").await;
    for (name, backend) in [("web-2", 1), ("web-1", 2)] {
        host.run(&[
            "backends",
            "add",
            name,
            &host.backends[backend].address.to_string(),
            "--pool",
            "web",
        ]);
    }
    host.waits("web-1", &["1 open"]);
    assert!(
        !host.read("eds/web.json").contains("DRAINING"),
        "a panic or a cookie would reach it"
    );
    request.finish().await;
    host.drain(&["web-1"], &[0, 2]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_request_that_waits_for_its_connection_holds_a_drain() {
    let Some(mut host) = configured().await else {
        return;
    };
    let text = host.read("envoy.yaml");
    let (head, rest) = text.split_once("    health_checks:").unwrap();
    host.write(
        "envoy.yaml",
        &format!(
            "{head}{}",
            &rest[rest.find("    eds_cluster_config").unwrap()..]
        ),
    );
    host.start(1).await;
    // An overloaded backend: its queue of connections is full.
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let full = socket.listen(0).unwrap();
    let address = full.local_addr().unwrap();
    let _queued = TcpStream::connect(address).await.unwrap();
    host.run(&[
        "backends",
        "add",
        "full",
        &address.to_string(),
        "--pool",
        "web",
    ]);
    // SYN_SENT
    let connecting = format!(":{:04X} 02 ", address.port());
    until("Envoy connects", || {
        std::fs::read_to_string("/proc/net/tcp")
            .unwrap()
            .contains(&connecting)
    })
    .await;
    host.waits("full", &[" open"]);
    drop(full);
    host.run(&["drain", "full", "--wait", "120"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_drain_counts_the_old_process_of_a_hot_restart_and_waits_if_the_restart_fails() {
    let Some(mut host) = configured().await else {
        return;
    };
    let base = host.program.front.port().to_string();
    host.program.arguments = host
        .program
        .arguments
        .replace("--disable-hot-restart", &format!("--base-id {base}"));
    host.start(2).await;
    host.settle().await;
    let request = host.open_request(0).await;
    // The new process takes the admin port, and then waits for a check that hangs.
    let correct = host.edit("envoy.yaml", "path: /health", "path: \"/slow?at=web-1\"");
    let before = host.backends[0].slow_requests();
    let mut successor = host.program.spawn(&["--restart-epoch", "1"]);
    until("the new process checks", || {
        host.backends[0].slow_requests() > before
    })
    .await;
    host.waits("web-1", &[" open"]);
    host.run(&["undrain", "web-1"]);
    successor.kill();
    host.is_unknown("web-2", "Envoy does not answer");
    request.finish().await;
    host.write("envoy.yaml", &correct);
    host.program.stop().await;
    host.drain(&["web-2", "--strict"], &[1]).await;
    std::fs::remove_file(format!("/dev/shm/envoy_shared_memory_{base}0")).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_old_process_that_follows_the_file_holds_up_no_strict_drain() {
    let Some(mut host) = configured().await else {
        return;
    };
    let base = host.program.front.port().to_string();
    let arguments = &mut host.program.arguments;
    *arguments = arguments.replace("--disable-hot-restart", &format!("--base-id {base}"));
    host.start(2).await;
    let request = host.open_request(0).await;

    let _successor = host.program.spawn(&["--restart-epoch", "1"]);
    until("the new process has the admin port", || {
        ask_admin(&host, "/server_info").contains("\"restart_epoch\": 1")
    })
    .await;

    host.waits("web-1", &["1 open"]);
    request.finish().await;
    host.drain(&["web-1", "--strict"], &[0]).await;
    std::fs::remove_file(format!("/dev/shm/envoy_shared_memory_{base}0")).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_agent_that_sees_no_process_of_envoy_counts_its_requests_and_confirms_no_drain() {
    let Some(mut host) = configured().await.filter(|_| has_containers()) else {
        return;
    };
    host.agent_wrapper = &CONTAINER;
    host.start(2).await;
    let request = host.open_request(1).await;
    host.waits("web-2", &["1 open"]);
    request.finish().await;
    super::containers::is_unknown_and_a_fault(&host, 1, "sees no process of Envoy").await;
    host.program.stop().await;
    host.is_unknown("web-1", "Envoy does not answer");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_cluster_that_keeps_removed_endpoints_is_drained_and_doctor_says_what_it_lacks() {
    let Some(mut host) = configured().await else {
        return;
    };
    let correct = host.edit("envoy.yaml", "ignore_health_on_host_removal: true", "");
    host.edit("envoy.yaml", "update_merge_window: 0s", "");
    host.edit(
        "envoy.yaml",
        "ignore_new_hosts_until_first_hc: true",
        "healthy_panic_threshold: { value: 0 }",
    );
    host.edit(
        "envoy.yaml",
        "web.json",
        "web.json, watched_directory: { path: eds }",
    );
    host.start(2).await;
    let said = host.doctor();
    for setting in [
        "ignore_health_on_host_removal",
        "update_merge_window",
        "ignore_new_hosts",
        "watched_directory",
    ] {
        assert!(said.contains(setting), "{said}");
    }
    let drained = host.drain(&["web-1"], &[0]).await;
    assert!(
        host.run(&["drain", "web-1", "--wait", "120"])
            .contains(BY_COUNTERS)
    );
    host.write("envoy.yaml", &correct);
    host.program.restart().await;
    host.spares(&drained).await;
    assert!(!host.doctor().contains("envoy:"), "{}", host.doctor());
}
