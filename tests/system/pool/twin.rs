//! The example proxy and its twin get the same backends, traffic and faults. `--nocapture` shows
//! the table.

mod outages;
mod slow_start;
mod visitors;

use std::{net::SocketAddr, time::Duration};

use futures_util::future::join_all;
use http_body_util::BodyExt as _;
use hyper::Request;
use hyper_util::{client::legacy::Client, rt::TokioExecutor};

use super::faulty::{Arrivals, Fault, Faulty};
use super::{Proxy, nginx};
use crate::support::{agents::Desk, balancers::Program};

const USERS: usize = 3;
const REQUESTS_EACH: usize = 100;
/// Five errors set a backend aside, while the other users may be on their way to it, and a few
/// trials follow.
const TO_NOTICE: usize = 5 + (USERS - 1) + 3;
const COMMON: [Fault; 6] = [
    Fault::Refused,
    Fault::AcceptsAndCloses,
    Fault::Hangs,
    Fault::Blackholed,
    Fault::Only5xx,
    Fault::Restarts,
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn over_http1_the_proxy_fails_no_more_requests_than_nginx() {
    join_all(
        COMMON
            .into_iter()
            .chain([Fault::ClosesKept])
            .map(|fault| compare("nginx", fault)),
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn over_http2_the_proxy_fails_no_more_requests_than_envoy() {
    join_all(COMMON.map(|fault| compare("envoy", fault))).await;
    let own = [
        Fault::GoAway,
        Fault::GoAwayAtOnce,
        Fault::GoAwayTooLate,
        Fault::GrpcInHead,
        Fault::GrpcInTrailers,
    ];
    join_all(own.map(|fault| compare("envoy", fault))).await;
}

async fn compare(name: &str, fault: Fault) {
    let arrivals = Arrivals::default();
    let backends = [0, 1, 2].map(|_| Faulty::start(&arrivals));
    let addresses = backends.each_ref().map(|backend| backend.address);
    let desk = Desk::new();
    let twin = if name == "nginx" {
        nginx_for(&desk, addresses).await
    } else {
        envoy_for(&desk, include_str!("envoy.yaml"), addresses).await
    };
    let Some(twin) = twin else { return };
    let mut variables = vec![("ANSWER_SECONDS", "3")];
    variables.extend((name == "envoy").then_some(("HTTP2", "1")));
    let proxy = Proxy::start(&variables).await;
    for (number, address) in addresses.iter().enumerate() {
        proxy.order(&format!("backends add web-{number} {address} --pool web"));
    }
    let fronts = [proxy.front, twin.front];
    assert_eq!(
        join_all(fronts.map(|front| failures(front, "before", 10))).await,
        [0, 0],
        "{}",
        twin.log()
    );

    backends[2].fault.send_replace(fault);
    let failed = join_all(fronts.map(|front| failures(front, "after", REQUESTS_EACH))).await;
    println!(
        "twin: | {fault:?} | {} | {name} | {} |",
        failed[0], failed[1]
    );
    let is_harmless = matches!(fault, Fault::GoAway);
    assert!(
        failed[0] <= failed[1] + if is_harmless { 0 } else { TO_NOTICE },
        "{fault:?}: {failed:?}"
    );
    let arrivals = arrivals.lock().unwrap();
    for (request, times) in arrivals
        .iter()
        .filter(|(request, _)| request.contains(&format!("/{}/", proxy.front)))
    {
        assert!(
            *times <= if request.starts_with("POST") { 1 } else { 2 },
            "{fault:?}: {request} {times} times"
        );
    }
}

/// Sends requests from each user, of which every tenth is a POST. Returns how many have failed.
async fn failures(front: SocketAddr, phase: &str, requests: usize) -> usize {
    let users = (0..USERS).map(|user| async move {
        let client = Client::builder(TokioExecutor::new()).build_http();
        let mut failed = 0;
        for number in 0..requests {
            let (method, body) = if number % 10 == 3 * user + 1 {
                ("POST", "order")
            } else {
                ("GET", "")
            };
            let request = Request::builder()
                .method(method)
                .uri(format!("http://{front}/{front}/{phase}/{user}/{number}"));
            let response = client
                .request(request.body(body.to_owned()).unwrap())
                .await
                .unwrap();
            failed += usize::from(
                !response
                    .collect()
                    .await
                    .is_ok_and(|body| body.to_bytes() == "good"),
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        failed
    });
    join_all(users).await.into_iter().sum()
}

async fn nginx_for(desk: &Desk, backends: [SocketAddr; 3]) -> Option<Program> {
    let servers = backends
        .map(|address| format!("server {address};"))
        .concat();
    let http = format!(
        "upstream web {{ {servers} keepalive 16; }}
         proxy_http_version 1.1; proxy_set_header Connection ''; proxy_connect_timeout 1s; proxy_read_timeout 3s;
         server {{ listen @FRONT; location / {{ proxy_pass http://web; }} }}"
    );
    nginx(desk, &http).await
}

async fn envoy_for(desk: &Desk, template: &str, backends: [SocketAddr; 3]) -> Option<Program> {
    let mut envoy = Program::envoy(desk)?;
    let endpoints = backends.map(|address| {
        let socket = serde_json::json!({ "address": address.ip(), "port_value": address.port() });
        serde_json::json!({ "endpoint": { "address": { "socket_address": socket } } }).to_string()
    });
    let text = template.replace("@ENDPOINTS", &endpoints.join(","));
    desk.write(
        "envoy.yaml",
        text.replace("@PORT", &envoy.front.port().to_string()),
    );
    envoy.generated = None;
    envoy.start().await;
    Some(envoy)
}
