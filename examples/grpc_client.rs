//! A gRPC client on tonic that balances its calls over the pool `grpc`. It reads `cluster.toml`.
//!
//! It calls the standard health service for each line of its input, and prints the outcome. The
//! line `watch` opens a stream, and a drain waits until that has ended. Any generated client works
//! the same way.

use std::time::Duration;

use hyper::{Request, Response, body::Incoming};
use hyper_util::client::legacy::connect::HttpConnector;
use phalanx::lb::Fleet;
use phalanx::lb::pool::{Http2Client, Pool, PoolBody};
use phalanx::{Cluster, Config};
use tokio::io::{AsyncBufReadExt, BufReader, stdin};
use tokio::time::{error::Elapsed, timeout};
use tonic::{Status, body::Body};
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
use tower::{BoxError, ServiceExt, service_fn, util::BoxCloneService};

type PoolChannel = BoxCloneService<Request<Body>, Response<PoolBody<Incoming>>, Status>;

#[tokio::main]
pub(crate) async fn main() -> Result<(), BoxError> {
    let cluster = Cluster::new(Config::load("cluster.toml")?)?;
    let pool = Fleet::attach(&cluster)?.pool("grpc").prefer_zone();

    cluster.start().await?;
    pool.wait_ready(Duration::from_secs(30)).await?;

    let client = HealthClient::new(channel(&pool));

    let mut lines = BufReader::new(stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        let client = client.clone();
        tokio::spawn(async move {
            match call(client, &line).await {
                Ok(()) => println!("answered {line}"),
                Err(status) => println!("failed with {:?}: {}", status.code(), status.message()),
            }
        });
    }

    cluster.stop().await?;
    Ok(())
}

/// Makes the call that a line of input selects.
async fn call(mut client: HealthClient<PoolChannel>, line: &str) -> Result<(), Status> {
    let message = HealthCheckRequest::default();

    if line == "watch" {
        let mut updates = client.watch(message).await?.into_inner();

        // Discard the updates until the server ends the stream.
        while updates.message().await?.is_some() {}
    } else {
        let mut request = tonic::Request::new(message);
        request.set_timeout(Duration::from_secs(60));
        client.check(request).await?;
    }

    Ok(())
}

/// Builds a replacement for tonic's `Channel`. A client that is created by `with_origin` sends the
/// origin's host to the backends.
pub(crate) fn channel(
    pool: &Pool,
) -> BoxCloneService<Request<Body>, Response<PoolBody<Incoming>>, Status> {
    let mut connector = HttpConnector::new();
    connector.set_connect_timeout(Some(Duration::from_secs(1)));
    connector.set_nodelay(true);

    // TCP keepalives end a stream to a lost host. HTTP/2 pings would too, but gRPC servers allow
    // only one in five minutes.
    connector.set_keepalive(Some(Duration::from_secs(10)));
    connector.set_keepalive_interval(Some(Duration::from_secs(5)));
    connector.set_keepalive_retries(Some(4));

    let backends = pool.client(move |_| Http2Client::new(connector.clone()));

    BoxCloneService::new(service_fn(move |request| {
        let call_timeout = grpc_timeout(&request).unwrap_or(Duration::MAX);
        let response = backends.clone().oneshot(request);
        let timed_response = timeout(call_timeout, response);

        async move { to_grpc_result(timed_response.await) }
    }))
}

/// Converts a timeout or a transport error to a gRPC status.
fn to_grpc_result<T>(outcome: Result<Result<T, BoxError>, Elapsed>) -> Result<T, Status> {
    let Ok(result) = outcome else {
        return Err(Status::deadline_exceeded("no answer in time"));
    };

    // As in all of gRPC, a call whose connection has broken may have arrived.
    result.map_err(|error| Status::unavailable(error.to_string()))
}

/// Returns the timeout that the caller has set with `set_timeout`.
fn grpc_timeout(request: &Request<Body>) -> Option<Duration> {
    let text = request.headers().get("grpc-timeout")?.to_str().ok()?;

    // The header is a number and one letter for the unit, such as `60S`.
    let unit_offset = text.len().checked_sub(1)?;
    let (digits, unit_letter) = text.split_at(unit_offset);

    let unit = match unit_letter {
        "H" => Duration::from_hours(1),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };

    let count = digits.parse().ok()?;
    unit.checked_mul(count)
}
