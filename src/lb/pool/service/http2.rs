//! A client of HTTP/2 for one backend, with one connection for all hosts.

use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::{error::Error, fmt, future::poll_fn, pin::Pin};

use http::{Request, Response, Uri, Version, header::HOST};
use hyper::client::conn::http2::{self, SendRequest};
use hyper::{body::Incoming, rt};
use hyper_util::rt::TokioExecutor;
use tokio::sync::OnceCell;
use tower_service::Service;

use super::{BoxError, request_body::RequestBody};
use crate::util::sync::lock;

/// One attempt to connect, whose result all waiting requests share.
type Connecting = OnceCell<Result<SendRequest<RequestBody>, NotConnected>>;

/// A client of HTTP/2 for the closure of [`Pool::client`](crate::lb::Pool::client). Needs the feature `tower`.
///
/// It sends each request's host as `:authority`, over one connection, and connects again when that ends. hyper-util's `Client`
/// cannot do that: it would send the backend's address, or else open a connection for each host.
///
/// Make one for each backend. It takes the connectors of hyper-util's `Client`; one with TLS must offer `h2` by ALPN.
///
/// # Examples
/// ```
/// use hyper_util::client::legacy::connect::HttpConnector;
/// use phalanx::lb::Http2Client;
///
/// # fn example(pool: phalanx::lb::Pool) {
/// let client = pool.client(|_| Http2Client::new(HttpConnector::new()));
/// # }
/// ```
pub struct Http2Client<C>(Arc<Link<C>>);

struct Link<C> {
    connector: C,
    latest: Mutex<Arc<Connecting>>,
}

impl<C> Http2Client<C> {
    /// Makes a client that connects at its first request, to that request's backend.
    pub fn new(connector: C) -> Self {
        Self(Arc::new(Link { connector, latest: Mutex::default() }))
    }
}

impl<C> Service<Request<RequestBody>> for Http2Client<C>
where
    C: Service<Uri, Error: Into<BoxError>, Future: Send> + Clone + Send + Sync + 'static,
    C::Response: rt::Read + rt::Write + Unpin + Send,
{
    type Response = Response<Incoming>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Incoming>, BoxError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<RequestBody>) -> Self::Future {
        let link = Arc::clone(&self.0);
        Box::pin(async move {
            let connecting = link.connecting();
            let backend = request.uri().clone();
            let connected = connecting.get_or_init(|| async {
                connect(link.connector.clone(), backend).await.map_err(|error| NotConnected(error.into()))
            });
            let mut sender = connected.await.clone()?;
            move_host_to_uri(&mut request)?;
            let answer = sender.send_request(request).await;
            if answer.as_ref().is_err_and(is_go_away) {
                link.give_up(&connecting); // hyper may take it for open until its next request
            }
            Ok(answer?)
        })
    }
}

impl<C> Link<C> {
    /// The connection that is open or being made, or else a new one.
    fn connecting(&self) -> Arc<Connecting> {
        let mut latest = lock(&self.latest);
        if latest.get().is_some_and(|made| made.as_ref().map_or(true, SendRequest::is_closed)) {
            *latest = Arc::default();
        }
        Arc::clone(&latest)
    }

    fn give_up(&self, connection: &Arc<Connecting>) {
        let mut latest = lock(&self.latest);
        if Arc::ptr_eq(&latest, connection) {
            *latest = Arc::default();
        }
    }
}

async fn connect<C>(mut connector: C, backend: Uri) -> Result<SendRequest<RequestBody>, BoxError>
where
    C: Service<Uri, Error: Into<BoxError>>,
    C::Response: rt::Read + rt::Write + Unpin + Send + 'static,
{
    poll_fn(|cx| connector.poll_ready(cx)).await.map_err(Into::into)?;
    let stream = connector.call(backend).await.map_err(Into::into)?;
    let (sender, connection) = http2::handshake(TokioExecutor::new(), stream).await?;
    tokio::spawn(connection); // it ends with the last sender, and its requests report its errors
    Ok(sender)
}

fn move_host_to_uri(request: &mut Request<RequestBody>) -> Result<(), BoxError> {
    *request.version_mut() = Version::HTTP_2;
    let Some(host) = request.headers_mut().remove(HOST) else { return Ok(()) };
    let mut uri = std::mem::take(request.uri_mut()).into_parts();
    uri.authority = Some(host.as_bytes().try_into()?);
    *request.uri_mut() = Uri::from_parts(uri)?;
    Ok(())
}

fn is_go_away(error: &hyper::Error) -> bool {
    error.source().and_then(|source| source.downcast_ref()).is_some_and(h2::Error::is_go_away)
}

impl<C> Clone for Http2Client<C> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<C> fmt::Debug for Http2Client<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Http2Client").finish_non_exhaustive()
    }
}

/// The error of a connection that could not be made, so that no request was sent.
#[derive(Clone, Debug)]
pub(super) struct NotConnected(Arc<dyn Error + Send + Sync>);

impl fmt::Display for NotConnected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("no connection could be made")
    }
}

impl Error for NotConnected {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(&*self.0)
    }
}
