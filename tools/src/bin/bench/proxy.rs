//! Compares a proxy on `Pool::client` with the same proxy on a fixed list of backends, under `wrk`.
//!
//! The two take short turns, because the machine's speed varies from second to second by more than
//! they differ.

use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};
use std::{convert::Infallible, sync::Arc, thread};

use hyper::body::{Body, Bytes, Incoming};
use hyper::http::uri::{Authority as UriAuthority, Scheme};
use hyper::{Request, Response, Uri, server::conn::http1};
use hyper_util::client::legacy::{Client, connect::HttpConnector};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use phalanx::lb::{Backend, Fleet, pool::Pool};
use phalanx::{Cluster, NodeId, certs::Authority};
use rustix::process::{Pid, Signal, kill_process};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tower::{BoxError, Service, ServiceBuilder, service_fn};

use crate::{Fallible, LIMIT, config};

const TURN: Duration = Duration::from_millis(50);

/// The requests that the backends have answered. The report of `wrk` would count its pauses too.
static SERVED: AtomicU64 = AtomicU64::new(0);

pub(crate) fn run(runs: usize, seconds: u64) -> Fallible<()> {
    let (of_backends, of_proxies) = (runtime()?, runtime()?);
    let hello = service_fn(|_| async {
        SERVED.fetch_add(1, Relaxed);
        Ok::<_, Infallible>(Response::new("hello".to_owned()))
    });
    let backends = (0..3)
        .map(|_| of_backends.block_on(serve(hello)))
        .collect::<Fallible<Vec<_>>>()?;
    let (_cluster, pool) = of_proxies.block_on(pool(&backends))?;
    let with_pool = of_proxies.block_on(serve(pool.client(|_| client())))?;
    let with_list = of_proxies.block_on(serve_fixed_list(&backends))?;

    let mut ratios = Vec::new();
    for _ in 0..runs.max(1) {
        let mut loads = [
            Load::begin(with_pool, seconds)?,
            Load::begin(with_list, seconds)?,
        ];
        let begun = Instant::now();
        while begun.elapsed() < Duration::from_secs(seconds) {
            loads.iter_mut().try_for_each(Load::take_turn)?;
        }
        let [pool, list] = loads.each_ref().map(Load::rate);
        if pool == 0.0 || list == 0.0 {
            return Err("no request has reached the backends".into());
        }
        println!(
            "requests a second: {pool:.0} with the pool, {list:.0} with a fixed list, ratio {:.3}",
            pool / list
        );
        ratios.push(pool / list);
    }
    ratios.sort_by(f64::total_cmp);
    println!(
        "median ratio of {} runs: {:.3}",
        ratios.len(),
        ratios[ratios.len() / 2]
    );
    Ok(())
}

fn runtime() -> Fallible<Runtime> {
    Ok(Builder::new_multi_thread().enable_all().build()?)
}

/// A running node whose pool has these backends, and checks them as the example does.
async fn pool(backends: &[SocketAddr]) -> Fallible<(Cluster, Pool)> {
    let cluster = Cluster::new(config(
        Authority::generate("bench")?.issue(&NodeId::new("lb-1")?)?,
        None,
    ))?;
    let fleet = Fleet::attach(&cluster)?;
    cluster.start().await?;
    for (number, address) in backends.iter().enumerate() {
        fleet
            .backends()
            .set(format!("web-{number}"), Backend::at(address.to_string()))?;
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

/// Serves the least that a proxy can do: it takes the backends in turn, and neither counts nor
/// repeats a request.
async fn serve_fixed_list(backends: &[SocketAddr]) -> Fallible<SocketAddr> {
    let list: Arc<[UriAuthority]> = backends
        .iter()
        .map(|at| at.to_string().parse())
        .collect::<Result<_, _>>()?;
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

/// A `wrk` that runs only in its turns.
struct Load {
    wrk: Child,
    has_run: Duration,
    requests: u64,
}

impl Load {
    fn begin(front: SocketAddr, seconds: u64) -> Fallible<Self> {
        let mut command = Command::new("wrk");
        command.args([
            "-t1",
            "-c32",
            &format!("-d{}s", seconds + 60),
            &format!("http://{front}/"),
        ]);
        let wrk = command
            .stdout(Stdio::null())
            .spawn()
            .map_err(|error| format!("wrk: {error}; install it"))?;
        let load = Self {
            wrk,
            has_run: Duration::ZERO,
            requests: 0,
        };
        load.signal(Signal::STOP)?;
        Ok(load)
    }

    fn take_turn(&mut self) -> Fallible<()> {
        let begun = Instant::now();
        let before = SERVED.load(Relaxed);
        self.signal(Signal::CONT)?;
        thread::park_timeout(TURN);
        self.signal(Signal::STOP)?;
        self.requests += SERVED.load(Relaxed) - before;
        self.has_run += begun.elapsed();
        Ok(())
    }

    fn rate(&self) -> f64 {
        self.requests as f64 / self.has_run.as_secs_f64()
    }

    fn signal(&self, signal: Signal) -> Fallible<()> {
        Ok(kill_process(Pid::from_child(&self.wrk), signal)?)
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        let _ = self.wrk.kill(); // it may have ended
        let _ = self.wrk.wait();
    }
}
