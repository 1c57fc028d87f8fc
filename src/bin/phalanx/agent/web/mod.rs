//! The agent's read-only HTTP server for metrics and the live view, with its host check and
//! connection limits.

mod gauges;
mod metrics;
#[cfg(feature = "ui")]
mod pools;
mod response;
#[cfg_attr(not(feature = "ui"), path = "no_view.rs")]
mod view;

use std::{
    collections::BTreeMap,
    convert::Infallible,
    io,
    net::{IpAddr, SocketAddr},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use hyper::{
    Method, Request, StatusCode,
    body::Incoming,
    header::HOST,
    http::{request::Parts, uri::Authority},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use phalanx_node::util::task::boxed;
use socket2::SockRef;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{Semaphore, watch},
    task::JoinSet,
    time::{sleep, timeout},
};

use self::{
    metrics::Exporter,
    response::{HttpAnswer, plain},
    view::LiveView,
};
use crate::agent::Service;

/// The maximum number of connections. Further clients wait.
const CLIENTS_MAX: usize = 256;
/// The maximum number of connections from one host. Further ones are closed, so that no host can
/// lock out the others.
const CLIENTS_PER_HOST_MAX: usize = 32;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_LEN_MAX: usize = 16 * 1024;
/// A client that reads nothing for this timeout is disconnected. Data in the kernel's buffer counts
/// as read, so the buffer is small: otherwise a quiet stream would keep a stalled client for an
/// hour.
const CLIENT_READ_TIMEOUT: Duration = Duration::from_secs(10);
const SEND_BUFFER_LEN: usize = 64 * 1024;
/// Time allowed at shutdown for responses in progress.
const SHUTDOWN_GRACE_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between attempts to bind a port that is in use.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(5);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Selects the first 64 bits of an IPv6 address.
const IPV6_PREFIX_MASK: u128 = u128::MAX << 64;

/// A listening address and its endpoints.
#[derive(Clone)]
pub(super) struct Site {
    address: SocketAddr,
    exporter: Option<Exporter>,
    view: Option<LiveView>,
}

/// Creates one site per distinct address, and installs the metrics recorder if it is needed.
pub(super) fn sites(
    metrics_address: Option<SocketAddr>,
    view_address: Option<SocketAddr>,
) -> Result<Vec<Site>, String> {
    let mut sites = Vec::new();
    if let Some(address) = metrics_address {
        let recorder = Exporter::install()?;
        sites.push(Site {
            address,
            exporter: Some(recorder),
            view: None,
        });
    }

    if let Some(address) = view_address {
        let live_view = LiveView::new()?;
        let view = Some(live_view);

        // Port 0 requests any free port, so two such addresses are distinct.
        let has_fixed_port = address.port() != 0;
        let same_address = sites
            .iter_mut()
            .find(|site| site.address == address && has_fixed_port);
        match same_address {
            Some(site) => site.view = view,
            None => sites.push(Site {
                address,
                exporter: None,
                view,
            }),
        }
    }

    Ok(sites)
}

/// Fails if the command was built without the live view.
pub(super) fn check_view_is_built() -> Result<(), String> {
    LiveView::new().map(drop)
}

impl Site {
    /// Serves until shutdown. If the port is in use, the site retries, and the node keeps running.
    pub(super) async fn serve(self, service: Service) {
        let upkeep = async {
            if let Some(exporter) = &self.exporter {
                exporter.run_upkeep(&service).await;
            }
        };
        tokio::join!(upkeep, self.accept_clients(&service));
    }

    async fn accept_clients(&self, service: &Service) {
        let Some(listener) = self.listen(service).await else {
            return;
        };

        let permits = Arc::new(Semaphore::new(CLIENTS_MAX));
        let mut hosts = BTreeMap::<IpAddr, Arc<Semaphore>>::new();
        let mut clients = JoinSet::new();
        loop {
            // Forget the clients that have finished, and the hosts without a connection.
            while clients.try_join_next().is_some() {}
            hosts.retain(|_, host_permits| host_permits.available_permits() < CLIENTS_PER_HOST_MAX);

            let accepting = async {
                // Take the permit first, so that excess clients wait in the listen backlog.
                let permit = Arc::clone(&permits).acquire_owned().await;
                let accepted = listener.accept().await;
                (accepted, permit)
            };
            let (accepted, permit) = tokio::select! {
                accepted = accepting => accepted,
                () = service.stopped() => break,
            };

            match accepted {
                Ok((stream, peer)) => {
                    let host_permits = hosts
                        .entry(host_key(peer.ip()))
                        .or_insert_with(|| Semaphore::new(CLIENTS_PER_HOST_MAX).into());
                    let Ok(host_permit) = Arc::clone(host_permits).try_acquire_owned() else {
                        continue;
                    };

                    let client = Client {
                        site: self.clone(),
                        service: service.clone(),
                    };
                    clients.spawn(boxed(async move {
                        client.serve(stream).await;
                        drop((permit, host_permit));
                    }));
                }
                Err(error) => {
                    tracing::debug!(%error, "a client could not be accepted");
                    sleep(ACCEPT_RETRY_DELAY).await; // probably out of file descriptors
                }
            }
        }

        drop(listener);
        while clients.join_next().await.is_some() {}
    }

    async fn listen(&self, service: &Service) -> Option<TcpListener> {
        let mut has_warned = false;
        loop {
            match TcpListener::bind(self.address).await {
                Ok(listener) => {
                    let address = listener.local_addr().unwrap_or(self.address);
                    tracing::info!("{} at http://{address}{}", self.name(), self.path());
                    return Some(listener);
                }
                Err(error) if !has_warned => {
                    has_warned = true;
                    self.warn_cannot_listen(&error);
                }
                Err(_) => {} // the warning is not repeated
            }

            tokio::select! {
                () = sleep(BIND_RETRY_INTERVAL) => {}
                () = service.stopped() => return None,
            }
        }
    }

    fn warn_cannot_listen(&self, error: &io::Error) {
        let name = self.name();
        let address = self.address;
        tracing::warn!(
            %error,
            advice = "free the port, or choose another",
            "no {name}: cannot listen on {address}; the node keeps running and retries every {BIND_RETRY_INTERVAL:?}"
        );
    }

    fn name(&self) -> &'static str {
        match (&self.exporter, &self.view) {
            (Some(_), Some(_)) => "live view and metrics",
            (Some(_), None) => "metrics",
            (None, _) => "live view",
        }
    }

    fn path(&self) -> &'static str {
        if self.view.is_some() {
            "/"
        } else {
            metrics::PATH
        }
    }
}

#[derive(Clone)]
struct Client {
    site: Site,
    service: Service,
}

impl Client {
    async fn serve(self, stream: TcpStream) {
        let _ = SockRef::from(&stream).set_send_buffer_size(SEND_BUFFER_LEN); // best effort
        // A streamed response signals each time that the client reads a chunk of it.
        let (progress, mut progress_receiver) = watch::channel(());

        let service = self.service.clone();
        let handler = service_fn(|request| {
            let client = self.clone();
            let progress = progress.clone();
            async move {
                let answer = client.answer(request, progress).await;
                Ok::<_, Infallible>(answer.into_response())
            }
        });

        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(REQUEST_TIMEOUT)
            .max_buf_size(REQUEST_LEN_MAX)
            .keep_alive(false) // an idle connection would hold a permit
            .serve_connection(TokioIo::new(stream), handler);

        let mut connection = pin!(connection);
        loop {
            tokio::select! {
                _ = &mut connection => return,
                read = timeout(CLIENT_READ_TIMEOUT, progress_receiver.changed()) => {
                    if read.is_err() {
                        return;
                    }
                }
                () = service.stopped() => {
                    let _ = timeout(SHUTDOWN_GRACE_TIMEOUT, connection).await;
                    return;
                }
            }
        }
    }

    async fn answer(&self, request: Request<Incoming>, progress: watch::Sender<()>) -> HttpAnswer {
        let (request, _) = request.into_parts();
        if let Err(refusal) = self.validate_request(&request) {
            return refusal;
        }

        if request.uri.path() == metrics::PATH
            && let Some(exporter) = &self.site.exporter
        {
            return exporter.page(&self.service);
        }

        let page = match &self.site.view {
            Some(view) => view.answer(&request.uri, &self.service, progress).await,
            None => None,
        };
        page.unwrap_or_else(|| plain(StatusCode::NOT_FOUND, "Not found.\n"))
    }

    /// Checks method and host. Only IP addresses and `localhost` are accepted, which prevents DNS
    /// rebinding.
    fn validate_request(&self, request: &Parts) -> Result<(), HttpAnswer> {
        let is_read = [Method::GET, Method::HEAD].contains(&request.method);
        if !is_read {
            return Err(plain(
                StatusCode::METHOD_NOT_ALLOWED,
                "This server is read-only: use GET.\n",
            ));
        }

        let host_text = request
            .headers
            .get(HOST)
            .and_then(|host| host.to_str().ok());
        let host = host_text.and_then(|text| text.parse::<Authority>().ok());
        let Some(host) = host else {
            return Err(plain(
                StatusCode::BAD_REQUEST,
                "The request names no host.\n",
            ));
        };

        // Metrics on a public address may be scraped under any name.
        let is_metrics = request.uri.path() == metrics::PATH;
        let is_public = is_metrics && !self.site.address.ip().is_loopback();
        if is_public || is_address_or_localhost(host.host()) {
            return Ok(());
        }

        let port = host.port().map_or_default(|port| format!(":{port}"));
        let remedy = format!(
            "Use an IP address, as in http://127.0.0.1{port}/: names allow DNS rebinding.\n"
        );
        Err(plain(StatusCode::MISDIRECTED_REQUEST, &remedy))
    }
}

/// The key of the per-host limit. An IPv6 host can use its whole /64.
fn host_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => {
            let prefix = address.to_bits() & IPV6_PREFIX_MASK;
            IpAddr::V6(prefix.into())
        }
        address @ IpAddr::V4(_) => address,
    }
}

fn is_address_or_localhost(host: &str) -> bool {
    let address = host.trim_start_matches('[').trim_end_matches(']');
    host.eq_ignore_ascii_case("localhost") || address.parse::<IpAddr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_and_localhost_pass_the_host_check() {
        for (host, expected) in [
            ("127.0.0.1", true),
            ("[::1]", true),
            ("LocalHost", true),
            ("evil.example", false),
        ] {
            assert_eq!(is_address_or_localhost(host), expected, "{host}");
        }
        assert!(!is_address_or_localhost("127.0.0.1.evil.example"));
    }
}
