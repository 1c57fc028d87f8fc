//! A gRPC client on tonic that balances its calls over the pool `grpc`. It reads `cluster.toml`.
//!
//! It calls the standard health service for each line of its input, and prints the outcome. The line `watch` opens a stream,
//! and a drain waits until that has ended. Any generated client works the same way.

use std::time::Duration;

use hyper::Request;
use phalanx::lb::{Fleet, RequestBody};
use phalanx::{Cluster, Config};
use tokio::io::{AsyncBufReadExt, BufReader, stdin};
use tonic::{Status, body::Body, transport::Endpoint};
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
use tower::{BoxError, ServiceBuilder, ServiceExt};

#[tokio::main]
pub(crate) async fn main() -> Result<(), BoxError> {
    let cluster = Cluster::new(Config::load("cluster.toml")?)?;
    let pool = Fleet::attach(&cluster)?.pool("grpc").prefer_zone();
    cluster.start().await?;
    pool.wait_ready(Duration::from_secs(30)).await?;

    let channels = pool.client(|backend| {
        let endpoint =
            Endpoint::from_shared(format!("http://{}", backend.address())).expect("an address is a URI");
        // Without pings, a stream to a lost host would never end. The server must allow them this often.
        let endpoint = endpoint.http2_keep_alive_interval(Duration::from_secs(10));
        let channel = endpoint.connect_timeout(Duration::from_secs(1)).connect_lazy();
        channel.map_request(|request: Request<RequestBody>| request.map(Body::new))
    });
    let channels = channels.answer_within(Duration::from_secs(10));
    // Callers repeat a call after `Unavailable`. tonic would report the pool's errors as `Unknown`.
    let unavailable = |error: BoxError| Status::unavailable(error.to_string());
    let channels = ServiceBuilder::new().boxed_clone().map_err(unavailable).service(channels);
    let client = HealthClient::new(channels);

    let mut lines = BufReader::new(stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        let mut client = client.clone();
        let call = async move {
            if line == "watch" {
                let mut updates = client.watch(HealthCheckRequest::default()).await?.into_inner();
                while updates.message().await?.is_some() {}
            } else {
                client.check(HealthCheckRequest::default()).await?;
            }
            Ok::<_, Status>(line)
        };
        tokio::spawn(async move {
            match call.await {
                Ok(line) => println!("answered {line}"),
                Err(status) => println!("failed with {:?}: {}", status.code(), status.message()),
            }
        });
    }
    Ok(cluster.stop().await?)
}
