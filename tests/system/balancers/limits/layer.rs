//! The tower layer in a plain hyper server. `tonic_layer.rs` has it in tonic, and
//! `examples/axum_limit.rs` in axum.

use std::{convert::Infallible, net::SocketAddr};

use hyper::{Response, server::conn::http1};
use hyper_util::{rt::TokioIo, service::TowerToHyperService};
use phalanx::{
    Cluster, Config,
    lb::limits::{LimitLayer, Limits, Rate},
};
use tokio::net::TcpListener;
use tower::Layer as _;

use crate::support::balancers::request::Request;

/// Allows each `x-user` two requests a day.
pub(super) fn two_a_day() -> LimitLayer {
    let limits = Limits::attach(&Cluster::new(Config::default()).unwrap()).unwrap();
    LimitLayer::new(limits, Rate::per_day(2), |request| {
        Some(request.headers.get("x-user")?.to_str().ok()?.into())
    })
}

#[derive(Clone)]
struct Hello;

impl<B> tower_service::Service<hyper::Request<B>> for Hello {
    type Response = Response<String>;
    type Error = Infallible;
    type Future = std::future::Ready<Result<Response<String>, Infallible>>;

    fn poll_ready(
        &mut self,
        _: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Result<(), Infallible>> {
        Ok(()).into()
    }

    fn call(&mut self, _: hyper::Request<B>) -> Self::Future {
        std::future::ready(Ok(Response::new("hello".into())))
    }
}

async fn serve() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, service) = (
        listener.local_addr().unwrap(),
        TowerToHyperService::new(two_a_day().layer(Hello)),
    );
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(
                http1::Builder::new().serve_connection(TokioIo::new(stream), service.clone()),
            );
        }
    });
    address
}

#[tokio::test]
async fn a_hyper_server_answers_429_to_a_key_over_its_limit() {
    let (server, user) = (serve().await, |name| {
        Request::get("/").header("x-user", name)
    });
    for (request, expected) in [
        (user("ann"), (200, "hello", Some("1"))),
        (user("ann"), (200, "hello", Some("0"))),
        (user("ann"), (429, "", Some("0"))),
        (user("bob"), (200, "hello", Some("1"))),
        (Request::get("/"), (200, "hello", None)),
    ] {
        let reply = request.send(server).await;
        assert_eq!(
            (
                reply.status,
                &*reply.body,
                reply.header("x-ratelimit-remaining")
            ),
            expected
        );
        assert_eq!(reply.header("retry-after").is_some(), reply.status == 429);
    }
}
