//! Drains through Envoy.

use crate::support::balancers::{Program, host::Host};

async fn configured() -> Option<Host> {
    Host::new(|desk, _| Program::envoy(desk)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_second_cluster_that_reads_the_pool_through_service_name_is_counted() {
    let Some(mut host) = configured().await else { return };
    let route = r#"routes: [{ match: { prefix: "/slow" }, route: { cluster: long, timeout: 0s } }, "#;
    host.edit("envoy.yaml", "routes: [", route);
    let text = host.read("envoy.yaml");
    let (_, cluster) = text.split_once("  - name: web\n").unwrap();
    host.write("envoy.yaml", &format!("{text}  - name: long\n{cluster}      service_name: web\n"));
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
    let Some(mut host) = configured().await else { return };
    let correct = host.edit("envoy.yaml", "cluster: web", "cluster: site");
    let text = host.read("envoy.yaml");
    let (head, _) = text.split_once("  - name: web\n").unwrap();
    let endpoints = [0, 1].map(|index| {
        let port = host.backends[index].address.port();
        format!("{{ endpoint: {{ address: {{ socket_address: {{ address: 127.0.0.1, port_value: {port} }} }} }} }}")
    });
    let assignment =
        format!("{{ cluster_name: site, endpoints: [{{ lb_endpoints: [{}] }}] }}", endpoints.join(", "));
    host.write("envoy.yaml", &format!("{head}  - name: site\n    load_assignment: {assignment}\n"));
    host.start(2).await;
    host.is_unknown("web-1", "no cluster of Envoy has the name or the service_name \"web\"");
    host.write("envoy.yaml", &correct);
    host.program.restart().await;
    let drained = host.drain(&["web-1"], &[0]).await;
    host.uses(1).await;
    host.spares(&drained).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_request_stays_counted_when_the_address_changes_or_the_entry_is_removed() {
    let Some(mut host) = configured().await else { return };
    host.start(2).await;
    super::change_the_address_under_a_request(&host).await;
    host.undrain("web-1", 2).await;
    super::remove_the_entry_under_a_request(&host).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_admin_port_that_never_answered_is_unknown() {
    let Some(mut host) = configured().await else { return };
    let correct = host.edit("envoy.yaml", "admin:\n  address:", "#");
    host.start(2).await;
    host.is_unknown("web-1", "Envoy does not answer at 127.0.0.1:");
    host.write("envoy.yaml", &correct);
    host.program.restart().await;
    let drained = host.drain(&["web-1"], &[0]).await;
    host.uses(1).await;
    host.spares(&drained).await;
}
