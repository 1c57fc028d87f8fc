//! Drains of a backend that is in several pools. The traffic goes to pool web, which is its second.

use super::haproxy::{started, states};
use crate::support::balancers::{Program, host::Host};

async fn list_web_2_in_both(host: &Host) {
    let address = host.backends[1].address.to_string();
    host.run(&[
        "backends", "add", "web-2", &address, "--pool", "api", "--pool", "web",
    ]);
    host.uses(1).await;
}

async fn drain_web_2_under_a_request(host: &Host) {
    let request = host.open_request(1).await;
    host.waits("web-2", &["1 open"]);
    request.finish().await;
    host.drain(&["web-2"], &[1]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_backend_gets_a_slot_in_each_of_its_pools() {
    let slot = " server-template slot 1 unused.invalid:80 init-addr last,127.0.0.1 disabled";
    let Some(host) = started(&format!(
        "backend web\n server web-1 @0\n{slot}\nbackend api\n{slot}"
    ))
    .await
    else {
        return;
    };
    list_web_2_in_both(&host).await;
    host.drain(&["api/web-2"], &[]).await;
    assert_eq!(states(&host, "slot1"), ["no check", "DRAIN"]);
    drain_web_2_under_a_request(&host).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn envoy_has_a_backend_in_the_file_of_each_of_its_pools() {
    let Some(mut host) = Host::new(|desk, _| Program::envoy(desk)).await else {
        return;
    };
    let text = host.read("envoy.yaml");
    let (_, cluster) = text.split_once("  - name: web\n").unwrap();
    host.write(
        "envoy.yaml",
        &format!(
            "{text}  - name: api\n{}",
            cluster.replace("web.json", "api.json, watched_directory: { path: eds }")
        ),
    );
    host.program.table = host.program.table.replace("pools = [", "pools = ['api', ");
    host.start(1).await;
    list_web_2_in_both(&host).await;
    let api = host
        .program
        .generated
        .as_ref()
        .unwrap()
        .with_file_name("api.json");
    assert!(std::fs::read_to_string(api).unwrap().contains("web-2"));
    host.drain(&["api/web-2"], &[]).await;
    drain_web_2_under_a_request(&host).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_template_cannot_confirm_a_drain_in_only_one_of_the_pools() {
    let Some(mut host) = Host::new(|desk, _| Program::nginx(desk)).await else {
        return;
    };
    host.start(1).await;
    list_web_2_in_both(&host).await;
    // Until its first report, nginx holds up only the drains in the template's pool.
    host.settle().await;
    host.is_unknown("api/web-2", "stays in another pool");
    drain_web_2_under_a_request(&host).await;
}
