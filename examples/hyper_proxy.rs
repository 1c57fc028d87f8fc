//! A proxy on hyper for the pool `web`. It reads `cluster.toml`, and listens at `LISTEN` or else at 127.0.0.1:8080.
//!
//! It speaks HTTP/1.1. A proxy for the open internet must also remove hop-by-hop headers and limit its clients' time.

use std::time::Duration;

use hyper::{Response, server::conn::http1};
use hyper_util::client::legacy::{Client, connect::HttpConnector};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use phalanx::lb::{Fleet, NoBackend};
use phalanx::{Cluster, Config};
use tokio::net::{TcpListener, TcpStream};
use tower::{BoxError, ServiceBuilder};

#[tokio::main]
pub(crate) async fn main() -> Result<(), BoxError> {
    let cluster = Cluster::new(Config::load("cluster.toml")?)?;
    let pool = Fleet::attach(&cluster)?.pool("web");
    cluster.start().await?;
    tokio::spawn(pool.check_every(Duration::from_secs(2), TcpStream::connect));
    pool.wait_ready(Duration::from_secs(30)).await?;

    let mut connector = HttpConnector::new();
    connector.set_connect_timeout(Some(Duration::from_secs(1)));
    let client = Client::builder(TokioExecutor::new()).build(connector);
    let proxy = ServiceBuilder::new().map_result(or_bad_gateway).layer(pool.layer()).service(client);

    let listener = TcpListener::bind(std::env::var("LISTEN").unwrap_or("127.0.0.1:8080".into())).await?;
    loop {
        let (stream, _) = listener.accept().await?;
        let service = TowerToHyperService::new(proxy.clone());
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

fn or_bad_gateway<B: Default>(answer: Result<Response<B>, BoxError>) -> Result<Response<B>, BoxError> {
    answer.or_else(|error| {
        let status = if error.is::<NoBackend>() { 503 } else { 502 };
        Ok(Response::builder().status(status).body(B::default())?)
    })
}
