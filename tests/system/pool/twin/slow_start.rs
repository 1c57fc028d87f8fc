//! Adds a fourth backend at the example proxy and at Envoy, which both start it slowly.

use std::{fs, net::SocketAddr, time::Duration};

use http_body_util::BodyExt as _;
use hyper::Request;
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use serde_json::json;
use tokio::time::{Instant, interval, sleep};

use super::envoy_for;
use crate::pool::Proxy;
use crate::pool::faulty::{Arrivals, Faulty};
use crate::support::agents::Desk;

const WINDOW: Duration = Duration::from_secs(20);
const REQUEST_INTERVAL: Duration = Duration::from_millis(4);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_backends_share_is_within_a_fifth_of_envoys() {
    let arrivals_at_new = Arrivals::default();
    let old = [(); 3].map(|()| Faulty::start(&Arrivals::default()));
    let new = Faulty::start(&arrivals_at_new);
    let old_addresses = old.each_ref().map(|backend| backend.address);

    let desk = Desk::new();
    write_endpoints(&desk, &old_addresses);
    let Some(envoy) = envoy_for(&desk, &envoy_config(), old_addresses).await else {
        return;
    };

    let seconds = WINDOW.as_secs().to_string();
    let proxy = Proxy::start(&[("SLOW_START_SECONDS", &seconds)]).await;
    for (number, address) in old_addresses.iter().enumerate() {
        proxy.order(&format!("backends add web-{number} {address} --pool web"));
    }
    sleep(WINDOW).await; // the first backends start slowly too

    proxy.order(&format!("backends add new {} --pool web", new.address));
    write_endpoints(&desk, &[&old_addresses[..], &[new.address]].concat());
    let sent = send_for_a_window([(proxy.front, "ours"), (envoy.front, "envoy")]).await;

    let arrivals = arrivals_at_new.lock().unwrap();
    let [ours, envoys] = ["GET /ours", "GET /envoy"].map(|request| arrivals[request]);
    println!("slow start: of {sent} requests, the new backend gets {ours}; at Envoy {envoys}");
    assert!(ours.abs_diff(envoys) <= envoys / 5, "{ours} and {envoys}");
}

/// Returns the number of requests that each balancer has got.
async fn send_for_a_window(fronts: [(SocketAddr, &str); 2]) -> u32 {
    let client = Client::builder(TokioExecutor::new()).build_http();
    let end = Instant::now() + WINDOW;
    let mut ticks = interval(REQUEST_INTERVAL);
    let mut sent = 0;

    while Instant::now() < end {
        ticks.tick().await;
        for (front, path) in fronts {
            let request = Request::get(format!("http://{front}/{path}")).body(String::new());
            let response = client.request(request.unwrap()).await.unwrap();
            assert_eq!(response.collect().await.unwrap().to_bytes(), "good");
        }
        sent += 1;
    }
    sent
}

fn envoy_config() -> String {
    let (listener_and_cluster, _endpoints) = include_str!("../envoy.yaml")
        .split_once("      load_assignment:")
        .unwrap();
    let seconds = WINDOW.as_secs();

    format!(
        "{listener_and_cluster}      type: EDS
      eds_cluster_config: {{ eds_config: {{ path_config_source: {{ path: ./web.json }} }} }}
      round_robin_lb_config: {{ slow_start_config: {{ slow_start_window: {seconds}s }} }}
node: {{ id: twin, cluster: twin }}
"
    )
}

/// Envoy notices only a rename.
fn write_endpoints(desk: &Desk, addresses: &[SocketAddr]) {
    let endpoints: Vec<_> = addresses
        .iter()
        .map(|address| json!({ "address": address.ip(), "port_value": address.port() }))
        .map(|socket| json!({ "endpoint": { "address": { "socket_address": socket } } }))
        .collect();
    let assignment = json!({
        "@type": "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment",
        "cluster_name": "web",
        "endpoints": [{ "lb_endpoints": endpoints }],
    });

    desk.write(
        "next.json",
        json!({ "resources": [assignment] }).to_string(),
    );
    fs::rename(desk.path("next.json"), desk.path("web.json")).unwrap();
}
