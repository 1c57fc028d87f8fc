//! Compares the proxy of `examples/hyper_proxy.rs` with the same proxy on a fixed list of backends, under `wrk`.
//!
//! The two take turns of a second, because the machine's speed varies more than they differ.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::{convert::Infallible, process::Command, sync::Arc, time::Duration};

use hyper::body::{Body, Bytes, Incoming};
use hyper::http::uri::{Authority as UriAuthority, Scheme};
use hyper::{Request, Response, Uri, server::conn::http1};
use hyper_util::client::legacy::{Client, connect::HttpConnector};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use phalanx::lb::{Backend, Fleet, Pool};
use phalanx::{Authority, Cluster, NodeId};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tower::{BoxError, Service, ServiceBuilder, service_fn};

use crate::{Fallible, LIMIT, config};

pub(crate) fn run(rounds: usize) -> Fallible<()> {
    let (of_backends, of_proxies) = (runtime()?, runtime()?);
    let hello = service_fn(|_| async { Ok::<_, Infallible>(Response::new("hello".to_owned())) });
    let backends = (0..3).map(|_| of_backends.block_on(serve(hello))).collect::<Fallible<Vec<_>>>()?;
    let (_cluster, pool) = of_proxies.block_on(pool(&backends))?;
    let with_pool =
        of_proxies.block_on(serve(ServiceBuilder::new().layer(pool.layer()).service(client())))?;
    let with_list = of_proxies.block_on(serve_fixed_list(&backends))?;

    let mut ratios = Vec::new();
    let (mut pool_total, mut list_total) = (0.0, 0.0);
    for round in 0..rounds.max(1) {
        let mut fronts = [with_pool, with_list];
        fronts.rotate_left(round % 2);
        let mut rates = [wrk(fronts[0])?, wrk(fronts[1])?];
        rates.rotate_left(round % 2);
        ratios.push(rates[0] / rates[1]);
        pool_total += rates[0];
        list_total += rates[1];
    }
    ratios.sort_by(f64::total_cmp);
    let count = ratios.len();
    let [low, median, high] = [1, 2, 3].map(|quarter| ratios[count * quarter / 4]);
    println!(
        "requests a second: {:.0} with the pool, {:.0} with a fixed list",
        pool_total / count as f64,
        list_total / count as f64
    );
    println!("ratio in {count} rounds: median {median:.3}, quartiles {low:.3} and {high:.3}");
    Ok(())
}

fn runtime() -> Fallible<Runtime> {
    Ok(Builder::new_multi_thread().enable_all().build()?)
}

/// A running node whose pool has these backends, and checks them as the example does.
async fn pool(backends: &[SocketAddr]) -> Fallible<(Cluster, Pool)> {
    let cluster = Cluster::new(config(Authority::generate("bench")?.issue(&NodeId::new("lb-1")?)?, None))?;
    let fleet = Fleet::attach(&cluster)?;
    cluster.start().await?;
    for (number, address) in backends.iter().enumerate() {
        fleet.backends().set(format!("web-{number}"), Backend::at(address.to_string()))?;
    }
    let pool = fleet.pool("");
    tokio::spawn(pool.check_every(Duration::from_secs(2), TcpStream::connect));
    pool.wait_ready(LIMIT).await?;
    Ok((cluster, pool))
}

fn client<B: Body<Data = Bytes> + Send>() -> Client<HttpConnector, B> {
    let mut connector = HttpConnector::new();
    connector.set_connect_timeout(Some(Duration::from_secs(1)));
    Client::builder(TokioExecutor::new()).build(connector)
}

/// Serves the least that a proxy can do: it takes the backends in turn, and neither counts nor repeats a request.
async fn serve_fixed_list(backends: &[SocketAddr]) -> Fallible<SocketAddr> {
    let list: Arc<[UriAuthority]> =
        backends.iter().map(|at| at.to_string().parse()).collect::<Result<_, _>>()?;
    let turn = Arc::new(AtomicUsize::new(0));
    let to_next = move |mut request: Request<Incoming>| {
        let mut uri = std::mem::take(request.uri_mut()).into_parts();
        uri.scheme = Some(Scheme::HTTP);
        uri.authority = Some(list[turn.fetch_add(1, Relaxed) % list.len()].clone());
        *request.uri_mut() = Uri::from_parts(uri).expect("wrk asks for a path");
        request
    };
    serve(ServiceBuilder::new().map_request(to_next).service(client())).await
}

async fn serve<S, B>(service: S) -> Fallible<SocketAddr>
where
    S: Service<Request<Incoming>, Response = Response<B>, Error: Into<BoxError>, Future: Send>
        + Clone
        + Send
        + 'static,
    B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let service = TowerToHyperService::new(service.clone());
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
        }
    });
    Ok(address)
}

/// The requests a second that a proxy answers.
fn wrk(front: SocketAddr) -> Fallible<f64> {
    let output = Command::new("wrk").args(["-t1", "-c32", "-d1s", &format!("http://{front}/")]).output();
    let report = String::from_utf8(output.map_err(|error| format!("wrk: {error}; install it"))?.stdout)?;
    let rate = report.lines().find_map(|line| line.strip_prefix("Requests/sec:"));
    match rate {
        Some(rate) if !report.contains("Non-2xx") && !report.contains("Socket errors") => {
            Ok(rate.trim().parse()?)
        }
        _ => Err(format!("requests have failed:\n{report}").into()),
    }
}
