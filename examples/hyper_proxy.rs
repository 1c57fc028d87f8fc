//! A complete proxy on hyper for the pool `web`. It uses the pool `backup` when all of `web` is
//! drained or down. It reads `cluster.toml`, and on Unix accepts the commands of `phalanx` at
//! `proxy.sock`.
//!
//! | variable | meaning | default |
//! |---|---|---|
//! | `LISTEN` | the address for clients, who speak HTTP/1.1 | 127.0.0.1:8080 |
//! | `METRICS` | the address for Prometheus | none |
//! | `ANSWER_SECONDS` | the timeout for the head of a backend's response | 60 |
//! | `CHECK_PATH` | the health check's path; any status below 500 within 2 s passes | /health |
//! | `HTTP2` | if set, the backends speak HTTP/2, and so get no `WebSocket` | |
//! | `RETRY_STATUS` | a status after which an idempotent request goes to another backend | none |
//! | `SLOW_START_SECONDS` | the time in which a new backend reaches its full share | 0 |

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::{env, pin::Pin, pin::pin, sync::Arc, time::Duration};

use hyper::body::{Body, Bytes, Frame, Incoming, SizeHint};
use hyper::header::{CONNECTION, EXPECT, HOST, HeaderValue, UPGRADE, USER_AGENT};
use hyper::http::uri::{Authority, PathAndQuery};
use hyper::{HeaderMap, Method, Request, Response, StatusCode};
use hyper::{server::conn::http1, upgrade::OnUpgrade};
use hyper_util::client::legacy::{Client, connect::HttpConnector};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use phalanx::lb::Fleet;
use phalanx::lb::limits::{LimitLayer, LimitRules, Limits, client_key};
use phalanx::lb::pool::{Http2Client, Picked, Pool, PoolBody, UpstreamError};
use phalanx::{Cluster, Config};
use tokio::net::{TcpListener, TcpStream};
#[cfg(unix)]
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tower::{BoxError, ServiceBuilder, ServiceExt, util::BoxCloneSyncService};

/// The time that a client has to send the head of a request. It also ends an idle connection.
const REQUEST_HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// The time without progress in any response after which a client's connection is closed.
const STALL_TIMEOUT: Duration = Duration::from_hours(1);
/// The maximum lifetime of a `WebSocket`.
const TUNNEL_TTL: Duration = Duration::from_hours(1);
/// The time that open requests have to finish when their connection shuts down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval between the health checks of a backend, and the timeout of each.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum interval between two calls of the metrics recorder's `run_upkeep`.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// The headers that concern only one connection (RFC 9110, 7.6.1).
const HOP_BY_HOP: [&str; 7] = [
    "connection",
    "keep-alive",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "transfer-encoding",
    "upgrade",
];

type ProxyResponse = Response<PoolBody<Incoming>>;
type Upstreams = BoxCloneSyncService<Request<Incoming>, ProxyResponse, BoxError>;

struct Proxy {
    /// The pools in the order of preference.
    pools: [(Pool, Upstreams); 2],
    limit: LimitLayer,
    /// Becomes true at SIGTERM. Each connection has a receiver, so that the process can wait for
    /// all connections to end.
    is_stopping: watch::Sender<bool>,
}

#[tokio::main]
pub(crate) async fn main() -> Result<(), BoxError> {
    if let Ok(address) = env::var("METRICS") {
        let recorder = PrometheusBuilder::new().install_recorder()?;
        let listener = TcpListener::bind(address).await?;
        tokio::spawn(serve_metrics(listener, recorder));
    }

    let cluster = Cluster::new(Config::load("cluster.toml")?)?;
    let fleet = Fleet::attach(&cluster)?;
    let rules = LimitRules::attach(&cluster)?;
    let limits = Limits::attach(&cluster)?;
    let limit = LimitLayer::by_rules(limits, rules.clone(), |head| {
        let client_ip = *head.extensions.get::<IpAddr>()?;
        Some(format!("edge/remote_address={}", client_key(client_ip)))
    });

    cluster.start().await?;
    #[cfg(unix)]
    let _control = phalanx::control::Control::new(&cluster)
        .with_fleet(&fleet)
        .with_limit_rules(&rules)
        .serve("proxy.sock")
        .await?;

    let pools = [
        open_pool(&fleet, "web").await?,
        open_pool(&fleet, "backup").await?,
    ];
    let proxy = Arc::new(Proxy {
        pools,
        limit,
        is_stopping: watch::Sender::new(false),
    });

    #[cfg(unix)]
    let mut terminate = signal(SignalKind::terminate())?;
    #[cfg(windows)]
    let mut terminate = tokio::signal::windows::ctrl_c()?;

    let address = env::var("LISTEN").unwrap_or("127.0.0.1:8080".into());
    let listener = TcpListener::bind(address).await?;
    loop {
        let (stream, client) = tokio::select! {
            accepted = accept(&listener) => accepted,
            _ = terminate.recv() => break,
        };

        let is_stopping = proxy.is_stopping.subscribe();
        tokio::spawn(Arc::clone(&proxy).serve(stream, client.ip(), is_stopping));
    }

    drop(listener);
    proxy.is_stopping.send_replace(true);
    proxy.is_stopping.closed().await;

    // The node stops last, because a drain does not wait for a node that has left.
    cluster.stop().await?;
    Ok(())
}

/// Starts a pool's health checks, waits until it is ready, and builds its HTTP client.
async fn open_pool(fleet: &Fleet, name: &str) -> Result<(Pool, Upstreams), BoxError> {
    let mut pool = fleet.pool(name);
    if let Ok(seconds) = env::var("SLOW_START_SECONDS") {
        pool = pool.slow_start(Duration::from_secs(seconds.parse()?));
    }

    let is_http2 = env::var_os("HTTP2").is_some();

    let check_path = env::var("CHECK_PATH");
    let check_path: PathAndQuery = check_path.as_deref().unwrap_or("/health").parse()?;
    let check_backend = move |address| check_health(address, check_path.clone(), is_http2);
    tokio::spawn(pool.check_every(CHECK_INTERVAL, check_backend));
    pool.wait_ready(Duration::from_secs(30)).await?;

    let mut connector = HttpConnector::new();
    connector.set_connect_timeout(Some(Duration::from_secs(1)));
    connector.set_keepalive(Some(Duration::from_secs(30)));
    connector.set_nodelay(true);

    let response_timeout = match env::var("ANSWER_SECONDS") {
        Ok(seconds) => Duration::from_secs(seconds.parse()?),
        Err(_) => Duration::from_secs(60),
    };

    let retry_status: Option<StatusCode> = match env::var("RETRY_STATUS") {
        Ok(status) => Some(status.parse()?),
        Err(_) => None,
    };

    let upstreams = if is_http2 {
        let client = pool.client(move |_| Http2Client::new(connector.clone()));
        Upstreams::new(
            client
                .answer_within(response_timeout)
                .retry_on(retry_status),
        )
    } else {
        // The idle timeout must be shorter than a backend's own, or a POST could meet a connection
        // that is closing. It works only with a timer.
        let mut http1 = Client::builder(TokioExecutor::new());
        http1.pool_timer(TokioTimer::new());
        http1.pool_idle_timeout(Duration::from_secs(4));

        let client = pool.client(move |_| http1.build(connector.clone()));
        Upstreams::new(
            client
                .answer_within(response_timeout)
                .retry_on(retry_status),
        )
    };

    Ok((pool, upstreams))
}

/// Requests a page from a backend, on a new connection. A bad release or a frozen process would
/// still pass a check that only connects.
async fn check_health(
    address: SocketAddr,
    path: PathAndQuery,
    is_http2: bool,
) -> Result<(), BoxError> {
    let client = Client::builder(TokioExecutor::new())
        .http2_only(is_http2)
        .build_http();
    let request = Request::get(format!("http://{address}{path}"))
        .header(USER_AGENT, "health-check")
        .body(String::new())?;

    let status = client.request(request).await?.status();
    if status.is_server_error() {
        return Err(status.to_string().into());
    }

    Ok(())
}

/// Accepts the next connection. An error, such as exhausted file descriptors, must not end the
/// proxy.
async fn accept(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) => eprintln!("cannot accept a connection: {error}"),
        }
        sleep(Duration::from_millis(100)).await;
    }
}

impl Proxy {
    async fn serve(
        self: Arc<Self>,
        stream: TcpStream,
        client_ip: IpAddr,
        mut is_stopping: watch::Receiver<bool>,
    ) {
        let _ = stream.set_nodelay(true); // the client may have disconnected already

        let progress = Progress::default();
        let tracker = progress.clone();
        let track_progress = move |response: ProxyResponse| tracker.track(response);

        let service = ServiceBuilder::new()
            .map_response(track_progress)
            .map_request(move |request: Request<Incoming>| with_client_ip(request, client_ip))
            .layer(self.limit.clone())
            .service_fn(move |request| Arc::clone(&self).forward(request, client_ip));
        let service = TowerToHyperService::new(service);

        let mut server = http1::Builder::new();
        server.timer(TokioTimer::new());
        server.header_read_timeout(REQUEST_HEAD_TIMEOUT);
        let connection = server.serve_connection(TokioIo::new(stream), service);
        let mut connection = pin!(connection.with_upgrades());

        tokio::select! {
            _ = connection.as_mut() => return,
            () = progress.wait_for_stall() => {}
            _ = is_stopping.wait_for(|is_stopping| *is_stopping) => {}
        }

        connection.as_mut().graceful_shutdown();
        let _ = timeout(SHUTDOWN_TIMEOUT, connection).await;
    }

    async fn forward(
        self: Arc<Self>,
        mut request: Request<Incoming>,
        client_ip: IpAddr,
    ) -> hyper::http::Result<ProxyResponse> {
        if request.method() == Method::CONNECT {
            return empty_response(StatusCode::METHOD_NOT_ALLOWED);
        }
        if !has_valid_host(&request) {
            return empty_response(StatusCode::BAD_REQUEST);
        }

        // Any other upgrade, such as to h2c, would let a client send requests past this proxy.
        let client_upgrade = if is_websocket(request.headers()) {
            Some(hyper::upgrade::on(&mut request))
        } else {
            None
        };

        let headers = request.headers_mut();
        remove_hop_by_hop(headers);
        // hyper sends the client `100 Continue` itself, and does not wait for the backend's.
        headers.remove(EXPECT);
        if client_upgrade.is_some() {
            add_upgrade_headers(headers);
        }
        headers.insert("x-forwarded-for", client_ip.to_string().parse()?);

        let upstreams = self.choose_upstreams().clone();
        let mut response = match upstreams.oneshot(request).await {
            Ok(response) => response,
            Err(error) => {
                eprintln!("{error}");
                return empty_response(status_for_error(&error));
            }
        };

        remove_hop_by_hop(response.headers_mut());
        *response.version_mut() = hyper::Version::HTTP_11;

        // Only a response that switches protocols carries its `Picked`. A drain of the backend
        // waits until that is dropped.
        let picked = response.extensions_mut().remove::<Arc<Picked>>();
        if let (Some(client_upgrade), Some(picked)) = (client_upgrade, picked) {
            add_upgrade_headers(response.headers_mut());

            let backend_upgrade = hyper::upgrade::on(&mut response);
            let is_stopping = self.is_stopping.subscribe();
            tokio::spawn(tunnel(client_upgrade, backend_upgrade, picked, is_stopping));
        }

        Ok(response)
    }

    /// Returns the HTTP client of the first pool that has a working backend, or else that of the
    /// preferred pool.
    fn choose_upstreams(&self) -> &Upstreams {
        let working_pool = self.pools.iter().find(|(pool, _)| pool.has_working());
        let (_, upstreams) = working_pool.unwrap_or(&self.pools[0]);
        upstreams
    }
}

/// Relays a `WebSocket`. A drain ends it, and the client's script connects again.
async fn tunnel(
    client_upgrade: OnUpgrade,
    backend_upgrade: OnUpgrade,
    picked: Arc<Picked>,
    mut is_stopping: watch::Receiver<bool>,
) {
    let Ok((client, backend)) = tokio::try_join!(client_upgrade, backend_upgrade) else {
        return;
    };

    let mut client = TokioIo::new(client);
    let mut backend = TokioIo::new(backend);
    let shutdown = is_stopping.wait_for(|is_stopping| *is_stopping);

    tokio::select! {
        _ = tokio::io::copy_bidirectional(&mut client, &mut backend) => {}
        () = picked.draining() => {}
        _ = shutdown => {}
        () = sleep(TUNNEL_TTL) => {}
    }
}

/// Whether a connection's responses have made progress since the last check.
#[derive(Clone, Default)]
struct Progress {
    has_progressed: Arc<AtomicBool>,
}

impl Progress {
    /// Records the response's head as progress, and wraps its body to record each frame.
    fn track(self, response: ProxyResponse) -> Response<TrackedBody> {
        self.has_progressed.store(true, Relaxed);
        response.map(|body| TrackedBody {
            body,
            progress: self,
        })
    }

    /// Returns after a full period without progress.
    async fn wait_for_stall(&self) {
        loop {
            sleep(STALL_TIMEOUT).await;

            let has_progressed = self.has_progressed.swap(false, Relaxed);
            if !has_progressed {
                return;
            }
        }
    }
}

/// A response's body that reports its progress.
struct TrackedBody {
    body: PoolBody<Incoming>,
    progress: Progress,
}

impl Body for TrackedBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        self.progress.has_progressed.store(true, Relaxed);
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Stores the client's address in the request's extensions, where the limit layer reads it.
fn with_client_ip(mut request: Request<Incoming>, client_ip: IpAddr) -> Request<Incoming> {
    request.extensions_mut().insert(client_ip);
    request
}

fn empty_response(status: StatusCode) -> hyper::http::Result<ProxyResponse> {
    Response::builder().status(status).body(PoolBody::default())
}

fn status_for_error(error: &BoxError) -> StatusCode {
    match error.downcast_ref::<UpstreamError>() {
        Some(error) if error.is_timeout() => StatusCode::GATEWAY_TIMEOUT,
        Some(_) => StatusCode::BAD_GATEWAY,
        None => StatusCode::SERVICE_UNAVAILABLE,
    }
}

/// Whether a request has the one `Host` that RFC 9112, 3.2 demands.
fn has_valid_host(request: &Request<Incoming>) -> bool {
    let mut hosts = request.headers().get_all(HOST).iter();
    let Some(host) = hosts.next() else {
        return request.version() == hyper::Version::HTTP_10;
    };

    let is_only_host = hosts.next().is_none();
    is_only_host && Authority::try_from(host.as_bytes()).is_ok()
}

fn is_websocket(headers: &HeaderMap) -> bool {
    let Some(protocol) = headers.get(UPGRADE) else {
        return false;
    };

    protocol.as_bytes().eq_ignore_ascii_case(b"websocket")
}

/// Removes the standard hop-by-hop headers, and those that `Connection` lists, except `Host`.
fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let listed_names: Vec<_> = headers
        .get_all(CONNECTION)
        .iter()
        .filter_map(|list| list.to_str().ok())
        .flat_map(|list| list.split(','))
        .map(|name| name.trim().to_lowercase())
        .collect();

    for name in &listed_names {
        if name != "host" {
            headers.remove(name);
        }
    }

    for name in HOP_BY_HOP {
        headers.remove(name);
    }
}

fn add_upgrade_headers(headers: &mut HeaderMap) {
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
}

async fn serve_metrics(listener: TcpListener, recorder: PrometheusHandle) {
    loop {
        recorder.run_upkeep(); // or samples would pile up while nobody scrapes

        let Ok((stream, _)) = timeout(UPKEEP_INTERVAL, accept(&listener)).await else {
            continue;
        };

        let recorder = recorder.clone();
        let service = hyper::service::service_fn(move |_| {
            let head = Response::builder().header("content-type", "text/plain; version=0.0.4");
            std::future::ready(head.body(recorder.render()))
        });

        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .serve_connection(TokioIo::new(stream), service);
        tokio::spawn(connection);
    }
}
