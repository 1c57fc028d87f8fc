//! Three axum servers, each with its own node, enforce one rate limit for each client. The example
//! prints their addresses for `wrk`.

use std::net::SocketAddr;

use axum::{Router, extract::ConnectInfo, routing::get};
use phalanx::{
    lb::limits::{LimitLayer, Limits, Rate, client_key},
    testing::TestCluster,
};
use tokio::net::TcpListener;

const RATE: Rate = Rate::per_second(100);

type Error = Box<dyn std::error::Error>;

#[tokio::main(flavor = "current_thread")] // a test cluster needs this runtime
async fn main() -> Result<(), Error> {
    let fleet = TestCluster::start(3).await?;
    for node in fleet.iter() {
        let address = serve(Limits::attach(node)?).await?;
        println!("wrk -d 10s http://{address}/ &");
    }

    tokio::signal::ctrl_c().await?;
    Ok(())
}

/// Starts a rate-limited server on a free port, and returns its address.
async fn serve(limits: Limits) -> Result<SocketAddr, Error> {
    let limit = LimitLayer::new(limits, RATE, |request| {
        let client = request.extensions.get::<ConnectInfo<SocketAddr>>()?;
        Some(client_key(client.ip()))
    });
    let app = Router::new()
        .route("/", get(async || "hello\n"))
        .layer(limit);

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;

    let service = app.into_make_service_with_connect_info::<SocketAddr>();
    tokio::spawn(axum::serve(listener, service).into_future());
    Ok(address)
}

#[cfg(test)]
#[path = "../tests/support/skip.rs"]
mod skip;

#[cfg(test)]
#[expect(
    clippy::disallowed_methods,
    reason = "the test measures a real program"
)]
mod tests {
    use std::time::{Duration, Instant};

    use axum::{body::Body, http::Request, response::Response};
    use phalanx::Cluster;
    use tokio::process::Command;
    use tower_service::Service;

    use super::*;

    async fn send_request(app: &mut Router, content_type: &str) -> Response {
        let request = Request::get("/")
            .header("content-type", content_type)
            .body(Body::empty());
        app.call(request.unwrap()).await.unwrap()
    }

    fn rate_limit_headers(response: &Response) -> [&str; 3] {
        ["limit", "remaining", "reset"].map(|name| {
            let value = &response.headers()[format!("x-ratelimit-{name}")];
            value.to_str().unwrap()
        })
    }

    fn hourly_layer(limits: &Limits, count: u64) -> LimitLayer {
        let rate = Rate::per_hour(count);
        LimitLayer::new(limits.clone(), rate, |_| Some("ann".into()))
    }

    #[tokio::test]
    async fn stacked_layers_report_the_closest_limit_and_deny_in_the_protocol_of_the_request() {
        let cluster = Cluster::new(phalanx::Config::default()).unwrap();
        let limits = Limits::attach(&cluster).unwrap();
        drop(cluster);

        let keyless = LimitLayer::new(limits.clone(), Rate::per_hour(0), |_| None);
        let mut app = Router::new()
            .route("/", get(async || ""))
            .layer(hourly_layer(&limits, 1))
            .layer(hourly_layer(&limits, 9))
            .layer(keyless);

        let allowed = send_request(&mut app, "text/plain").await;
        assert_eq!(allowed.status(), 200);
        assert_eq!(rate_limit_headers(&allowed), ["1", "0", "3600"]);

        let denied = send_request(&mut app, "text/plain").await;
        assert_eq!(denied.status(), 429);
        let retry_after = denied.headers()["retry-after"].to_str().unwrap();
        assert_eq!(rate_limit_headers(&denied), ["1", "0", retry_after]);

        let grpc = send_request(&mut app, "application/grpc").await;
        assert_eq!(grpc.status(), 200);
        assert_eq!(grpc.headers()["grpc-status"], "8");
    }

    mod slow {
        use super::*;

        #[derive(Default)]
        struct RequestCounts {
            sent: u32,
            denied: u32,
        }

        fn parse_wrk_report(report: &str) -> RequestCounts {
            let mut counts = RequestCounts::default();
            for line in report.lines().map(str::trim) {
                if let Some((count, _)) = line.split_once(" requests in") {
                    counts.sent += count.parse::<u32>().unwrap();
                }
                if let Some(count) = line.strip_prefix("Non-2xx or 3xx responses: ") {
                    counts.denied += count.parse::<u32>().unwrap();
                }
            }

            counts
        }

        #[tokio::test]
        async fn three_servers_enforce_one_limit_under_wrk() {
            let wrk_version = Command::new("wrk").arg("-v").output().await;
            if wrk_version.is_err() {
                return skip::skip("wrk is not installed");
            }

            let fleet = TestCluster::start(3).await.unwrap();
            let node_limits = [0, 1, 2].map(|node| Limits::attach(&fleet[node]).unwrap());

            let mut urls = Vec::new();
            for limits in node_limits {
                assert!(limits.wait_ready(Duration::from_secs(60)).await);
                let address = serve(limits).await.unwrap();
                urls.push(format!("http://{address}/"));
            }

            let started_at = Instant::now();
            let runs = urls.iter().map(|url| {
                Command::new("wrk")
                    .args(["-t1", "-c8", "-d3s", url])
                    .output()
            });

            let mut sent = 0;
            let mut denied = 0;
            for run in futures_util::future::join_all(runs).await {
                let report = String::from_utf8(run.unwrap().stdout).unwrap();
                let counts = parse_wrk_report(&report);
                sent += counts.sent;
                denied += counts.denied;
            }

            // A quarter of the burst may pass without a query to the keeper, and on a busy host the
            // answers to all 24 connections may be late. Three separate limits would allow 1,200.
            let burst = 100.0;
            let refill = 100.0 * started_at.elapsed().as_secs_f64();
            let allowed_without_query = burst / 4.0;
            let late_answers = 24.0;
            let allowed_max = burst + allowed_without_query + late_answers + refill;

            let allowed = f64::from(sent - denied);
            println!("{allowed} of {sent} allowed; at most {allowed_max:.0}");
            assert!(denied > 0);
            assert!((2.0 * burst..=allowed_max).contains(&allowed));
        }
    }
}
