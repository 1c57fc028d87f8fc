//! Drains through nginx.

use crate::support::{
    balancers::{
        Program,
        host::{Host, end_request},
    },
    wait::until,
};

const TEMPLATE: &str = "upstream.conf.tmpl";

async fn configured() -> Option<Host> {
    Host::new(|desk, _| Program::nginx(desk)).await
}

async fn started() -> Option<Host> {
    let mut host = configured().await?;
    host.start(2).await;
    host.settle().await;
    Some(host)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_file_that_passes_the_check_and_that_the_master_rejects_is_unknown() {
    let Some(host) = started().await else { return };
    // `nginx -t` does not mind a port that is taken.
    let correct =
        host.edit("nginx.conf", "include upstream.conf;", "include upstream.conf; server { listen @2; }");
    host.is_unknown("web-1", "the program has not loaded");
    host.uses(0).await;
    let shown = host.run(&["balancers"]);
    assert!(shown.lines().any(|line| line.contains("lb-1/nginx") && line.contains("outdated")), "{shown}");
    host.write("nginx.conf", &correct);
    host.drain(&["web-1"], &[0]).await;
    host.settle().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_failed_check_is_unknown() {
    let Some(host) = started().await else { return };
    let correct = host.edit("nginx.conf", "access_log off;", "no_such_directive on;");
    host.is_unknown("web-1", "the check failed");
    host.uses(0).await;
    host.write("nginx.conf", &correct);
    host.drain(&["web-1"], &[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_old_worker_with_a_client_that_is_still_uploading_holds_a_drain() {
    let Some(host) = started().await else { return };
    // nginx reads the whole body before it chooses a backend.
    let client = host.begin_request("POST / HTTP/1.1\r\nHost: test\r\nContent-Length: 2\r\n\r\na").await;
    host.waits("web-1", &["the replaced worker", "has clients"]);
    assert!(end_request(client, "b").await.is_some());
    host.drain(&["web-1"], &[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn neither_idle_connections_nor_a_stream_to_another_backend_hold_a_drain() {
    let Some(mut host) = configured().await else { return };
    host.edit(TEMPLATE, "upstream web {", "upstream web {\n    keepalive 8;");
    host.start(2).await;
    host.settle().await;
    host.uses(0).await;
    let request = host.open_request(1).await;
    let drained = host.drain(&["web-1"], &[0]).await;
    request.finish().await;
    host.spares(&drained).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_request_stays_counted_when_the_address_changes() {
    let Some(host) = started().await else { return };
    super::change_the_address_under_a_request(&host).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_request_stays_counted_when_the_entry_is_removed() {
    let Some(host) = started().await else { return };
    super::remove_the_entry_under_a_request(&host).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_backend_that_only_the_template_names_is_counted_at_the_address_written_there() {
    let Some(mut host) = configured().await else { return };
    let server = r#"server @0{% if backends["db"].down %} down{% endif %};"#;
    host.write(TEMPLATE, &format!("upstream web {{\n{server}\nserver @1;\n}}\n"));
    host.start(0).await;
    host.settle().await;
    // A worker whose file the agent has not confirmed yet would hold the drain with its request to the other server.
    host.drain(&["db"], &[0]).await;
    host.undrain("db", 0).await;
    let (request, other) = (host.open_request(0).await, host.open_request(1).await);
    host.waits("db", &["1 open"]);
    request.finish().await;
    host.drain(&["db"], &[0]).await;
    other.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_template_that_ignores_the_state_is_unknown() {
    let Some(mut host) = configured().await else { return };
    let correct = host.edit(TEMPLATE, "{% elif backend.down %} down", "");
    host.start(2).await;
    host.is_unknown("web-1", "let it test `.down`");
    host.uses(0).await;
    host.write(TEMPLATE, &correct);
    host.drain(&["web-1"], &[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_agents_own_hanging_check_holds_no_drain() {
    let Some(mut host) = configured().await else { return };
    // A template without `process` counts the connections of the whole host.
    host.program.table += "[[template]]\nname = 'any'\nsource = 'upstream.conf.tmpl'\ntarget = 'copy'\n\
        [[check]]\npool = 'web'\nhttp = '/slow'\ninterval = '60s'\ntimeout = '60s'\n";
    host.start(2).await;
    let backend = &host.backends[2];
    let _gate = backend.gate.lock().await;
    host.run(&["backends", "add", "web-3", &backend.address.to_string(), "--pool", "web"]);
    until("its first check hangs", || backend.slow_requests() > 0).await;
    host.drain(&["web-3"], &[2]).await;
}
