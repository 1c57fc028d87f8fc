//! Envoy's own judgement of its endpoints, and the fleet's floor.

use std::sync::atomic::Ordering::SeqCst;

use crate::support::{
    balancers::{Program, host::Host},
    ports::reserved_port,
    wait::until,
};

async fn configured() -> Option<Host> {
    Host::new(|desk, _| Program::envoy(desk)).await
}

fn replace_checks(host: &Host, replacement: &str) {
    let text = host.read("envoy.yaml");
    let start = text.find("    health_checks:").unwrap();
    let end = text.find("    eds_cluster_config").unwrap();

    let edited = [&text[..start], replacement, &text[end..]].concat();
    host.write("envoy.yaml", &edited);
}

async fn shows(host: &Host, backend: &str, text: &str) {
    let show = ["backends", "show", backend];
    until(text, || host.run(&show).contains(text)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_floor_does_not_count_an_outlier_and_it_stays_in_the_file() {
    let Some(mut host) = configured().await else {
        return;
    };
    let detection = "    outlier_detection: \
        { consecutive_5xx: 2, base_ejection_time: 300s, max_ejection_percent: 50 }\n";
    replace_checks(&host, detection);
    host.start(1).await;

    let dead = reserved_port();
    let address = dead.to_string();
    host.run(&["backends", "add", "dead", &address, "--pool", "web"]);
    shows(&host, "dead", "Envoy has ejected it").await;

    let said = host.fails(&["drain", "web-1", "--wait", "5"]);
    assert!(said.contains("--below-floor"), "{said}");
    assert!(host.read("eds/web.json").contains(&dead.port().to_string()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn envoys_checks_are_shared_whatever_its_statistics_are() {
    let few_statistics = "stats_config: \
        { stats_matcher: { inclusion_list: { patterns: [{ prefix: http. }] } } }\nadmin:";

    for (from, to) in [
        ("type: EDS", "type: EDS\n    alt_stat_name: shop"),
        ("admin:", few_statistics),
    ] {
        let Some(mut host) = configured().await else {
            return;
        };
        host.edit("envoy.yaml", from, to);
        host.start(2).await;

        host.backends[1].is_healthy.store(false, SeqCst);
        shows(&host, "web-2", "its health checks fail").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn without_a_floor_the_last_failing_backend_leaves_the_file() {
    let Some(mut host) = configured().await else {
        return;
    };
    replace_checks(&host, "");
    let table = &mut host.program.table;
    *table = format!("min-ready = 0\n{table}[[check]]\nhttp = '/health'\ninterval = 1\n");
    host.start(1).await;

    host.backends[0].is_healthy.store(false, SeqCst);
    let port = host.backends[0].address.port().to_string();
    until("Envoy can turn to a standby", || {
        !host.read("eds/web.json").contains(&port)
    })
    .await;
}
