//! A gRPC client on tonic that balances its calls over the pool `grpc`. It reads `cluster.toml`.
//!
//! It calls the standard health service for each line of its input, and prints the outcome. The line `watch` opens a stream,
//! and a drain waits until that has ended. Any generated client works the same way, without tonic's `Channel`.

use std::time::Duration;

use hyper::Uri;
use hyper_util::client::legacy::{Client, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use phalanx::{Cluster, Config, lb::Fleet};
use tokio::io::{AsyncBufReadExt, BufReader, stdin};
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
use tower::{BoxError, ServiceBuilder};

#[tokio::main]
pub(crate) async fn main() -> Result<(), BoxError> {
    let cluster = Cluster::new(Config::load("cluster.toml")?)?;
    let pool = Fleet::attach(&cluster)?.pool("grpc").prefer_zone();
    cluster.start().await?;
    pool.wait_ready(Duration::from_secs(30)).await?;

    let mut connector = HttpConnector::new();
    connector.set_connect_timeout(Some(Duration::from_secs(1)));
    let http2 = Client::builder(TokioExecutor::new()).http2_only(true).build(connector);
    let service = ServiceBuilder::new().timeout(Duration::from_secs(30)).layer(pool.layer()).service(http2);
    let client = HealthClient::with_origin(service, Uri::from_static("http://grpc"));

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
            Ok::<_, BoxError>(line)
        };
        tokio::spawn(async move {
            match call.await {
                Ok(line) => println!("answered {line}"),
                Err(error) => println!("failed: {error}"),
            }
        });
    }
    Ok(cluster.stop().await?)
}
