//! Gives the example proxy, nginx and Envoy the same outages, each with backends of its own.
//!
//! `PHALANX_OTHER_PROXIES` may name further builds of `examples/hyper_proxy.rs`, such as those of
//! earlier releases, separated by colons. Each gets a column.

#[path = "../../../support/outage.rs"]
mod outage;

use std::{env, net::SocketAddr, process::Command, sync::Arc, time::Duration};

use futures_util::future::join_all;
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::{interval, sleep};

use self::outage::{HANDSHAKE_TIME, Outage, Site};
use super::envoy_for;
use crate::pool::{Proxy, nginx};
use crate::support::{agents::Desk, ports::reserved_port, process::alone};

const REQUESTS: usize = 400;
const REQUEST_INTERVAL: Duration = Duration::from_millis(40);
/// Long enough for a balancer to give up on a backend, and to try another.
const VISITOR_TIMEOUT: Duration = Duration::from_secs(5);
const BODY_TIME: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
struct Case {
    outage: Outage,
    /// The number of broken backends, of three.
    broken: usize,
    is_http2: bool,
}

impl Case {
    /// The failures that the pool may have beyond those of the best other balancer: ten for each
    /// broken backend, and 2 % of the requests.
    const fn margin(self) -> usize {
        10 * self.broken + REQUESTS / 50
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_an_outage_the_proxy_fails_about_as_few_requests_as_the_best_twin() {
    let mut behind = Vec::new();

    for outage in Outage::ALL {
        let counts: &[usize] = if outage == Outage::Poison {
            &[0]
        } else {
            &[1, 2]
        };
        let cases = counts.iter().flat_map(|&broken| {
            [false, true].map(|is_http2| Case {
                outage,
                broken,
                is_http2,
            })
        });
        let cases = cases.filter(|case| case.is_http2 || outage != Outage::GrpcTrailers);

        for (case, failed) in join_all(cases.map(compare)).await.into_iter().flatten() {
            println!("outage: {case:?}: ours, nginx, Envoy and others fail {failed:?}");
            let best = failed[1..].iter().min().unwrap();
            if failed[0] > best + case.margin() {
                behind.push((case, failed));
            }
        }
    }

    assert!(behind.is_empty(), "{behind:?}");
}

/// Returns the failed requests of each balancer, ours first; `None` if a twin is not installed.
async fn compare(case: Case) -> Option<(Case, Vec<usize>)> {
    let mut backends = JoinSet::new();
    let desks = [Desk::new(), Desk::new()];
    let nginx = nginx(
        &desks[0],
        &nginx_config(case, start_backends(case, &mut backends).await),
    )
    .await?;
    let addresses = start_backends(case, &mut backends).await;
    let envoy = envoy_for(&desks[1], &envoy_config(case), addresses).await?;

    let others = env::var("PHALANX_OTHER_PROXIES").unwrap_or_default();
    let mut commands = vec![alone("pool::run_hyper_proxy")];
    commands.extend(others.split_terminator(':').map(Command::new));
    let mut proxies = Vec::new();
    for command in commands {
        let addresses = start_backends(case, &mut backends).await;
        proxies.push(start_proxy(case, command, addresses).await);
    }

    let mut fronts = vec![proxies[0].front, nginx.front, envoy.front];
    fronts.extend(proxies[1..].iter().map(|proxy| proxy.front));
    let failed = join_all(fronts.into_iter().map(|front| failures(case, front))).await;
    Some((case, failed))
}

async fn start_backends(case: Case, tasks: &mut JoinSet<()>) -> [SocketAddr; 3] {
    let addresses = [(); 3].map(|()| reserved_port());
    let has_streams = matches!(case.outage, Outage::BrokenBody | Outage::Poison);
    let body_time = if has_streams {
        BODY_TIME
    } else {
        Duration::ZERO
    };

    for (number, address) in addresses.iter().enumerate() {
        let site = Site::new(case.outage, body_time, number < case.broken);
        if !site.has(Outage::Refused) {
            tasks.spawn(accept(TcpListener::bind(address).await.unwrap(), site));
        }
    }
    addresses
}

async fn accept(listener: TcpListener, site: Arc<Site>) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        let _ = stream.set_nodelay(true); // a check may be gone already
        let site = Arc::clone(&site);

        connections.spawn(async move {
            // The example has no TLS, so the wait comes after the handshake of TCP.
            if site.has(Outage::SlowHandshake) {
                sleep(HANDSHAKE_TIME).await;
            }
            site.serve(stream).await;
        });
    }
}

async fn start_proxy(case: Case, command: Command, backends: [SocketAddr; 3]) -> Proxy {
    let mut variables = vec![("ANSWER_SECONDS", "1")];
    variables.extend(case.is_http2.then_some(("HTTP2", "1")));
    if matches!(case.outage, Outage::Share | Outage::ServerError) {
        variables.push(("RETRY_STATUS", "503")); // as nginx has it
    }

    let proxy = Proxy::start_from(command, &variables).await;
    for (number, address) in backends.iter().enumerate() {
        proxy.order(&format!("backends add web-{number} {address} --pool web"));
    }
    proxy
}

/// nginx counts a 503 as a failure only if `next_upstream` names it, and then repeats a GET too.
/// It speaks HTTP/2 to backends only through `grpc_pass`.
fn nginx_config(case: Case, backends: [SocketAddr; 3]) -> String {
    let servers = backends.map(|address| format!("server {address} max_fails=1 fail_timeout=10s;"));
    let (module, scheme) = if case.is_http2 {
        ("grpc", "grpc")
    } else {
        ("proxy", "http")
    };

    format!(
        "upstream web {{ {} keepalive 16; }}
         proxy_http_version 1.1; proxy_set_header Connection ''; proxy_buffering off;
         {module}_connect_timeout 1s; {module}_read_timeout {};
         {module}_next_upstream error timeout http_503;
         server {{ listen @FRONT; location / {{ {module}_pass {scheme}://web; }} }}",
        servers.concat(),
        head_timeout(case),
    )
}

/// Envoy gets the cap on ejections that suits the case: none, or its default against poison.
fn envoy_config(case: Case) -> String {
    let protocol = if case.is_http2 {
        "http2_protocol_options"
    } else {
        "http_protocol_options"
    };
    let cap = if case.outage == Outage::Poison {
        10
    } else {
        100
    };
    let detection = format!(
        "max_ejection_percent: {cap} }}\n      common_lb_config: {{ healthy_panic_threshold: {{ value: 0 }} }}"
    );

    include_str!("../envoy.yaml")
        .replace("max_ejection_percent: 50 }", &detection)
        .replace("http2_protocol_options", protocol)
        .replace(" timeout: 3s", &format!(" timeout: {}", head_timeout(case)))
}

/// Every balancer waits a second for a head. The twins' timeouts cover the body too, so they are
/// longer where no head is late.
const fn head_timeout(case: Case) -> &'static str {
    match case.outage {
        Outage::Frozen | Outage::SlowHandshake => "1s",
        _ => "3s",
    }
}

async fn failures(case: Case, front: SocketAddr) -> usize {
    let client = Client::builder(TokioExecutor::new()).build_http();
    let origin = format!("http://{front}");
    let mut ticks = interval(REQUEST_INTERVAL);
    let mut pages = JoinSet::new();

    for number in 0..REQUESTS {
        ticks.tick().await;
        pages.spawn(outage::is_served(
            client.request(outage::page_request(&origin, number)),
            VISITOR_TIMEOUT,
        ));
        if case.outage == Outage::Poison {
            for request in outage::poison_requests(&origin, number) {
                tokio::spawn(outage::is_served(client.request(request), VISITOR_TIMEOUT));
            }
        }
    }

    let results = pages.join_all().await;
    results.into_iter().filter(|is_served| !is_served).count()
}
