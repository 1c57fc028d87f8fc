//! An HTTP/2 client for one backend, whose connections serve all hosts.

use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::{fmt, panic::AssertUnwindSafe, pin::Pin};

use http::{Request, Response, Uri, Version, header::HOST};
use hyper::client::conn::{TrySendError, http2::Builder};
use hyper::{body::Incoming, rt};
use phalanx_node::util::sync::lock;
use tower_service::Service;

use super::http2_connection::{AdjustBuilder, Http2Connection, Http2Executor};
use super::large_head::{SIZE_CLASSES, size_class};
use super::{BoxError, http2_dial::Http2Dial, request_body::RequestBody};

/// A request's reservation of a stream on a connection. It travels in the response's extensions,
/// and the response's body then holds it.
#[derive(Clone)]
pub(super) struct StreamLease {
    dial: Arc<Http2Dial>,
}

/// An HTTP/2 client for one backend, to be returned by the closure of
/// [`Pool::client`](crate::lb::pool::Pool::client). Needs the feature `tower`.
///
/// It sends each request's host as `:authority`, over one connection. It opens another when that
/// connection ends or has no free stream. hyper-util's `Client` does neither: it sends the
/// backend's address, and lets a request wait behind the open streams.
///
/// A connection has 10 s until the backend's first frame, even if the request that started it is
/// dropped. Meanwhile later requests try again beside it, at most once a second.
///
/// A head of over 8 KiB shares a connection only with heads of about its size, since the backend
/// may end the connection for it.
///
/// A paused download blocks no other response, and buffers up to 2 MiB. A response's headers may
/// have 64 KiB.
///
/// Make one for each backend. It accepts the connectors of hyper-util's `Client`; one with TLS must
/// offer `h2` by ALPN.
///
/// # Examples
/// ```
/// use hyper_util::client::legacy::connect::HttpConnector;
/// use phalanx::lb::pool::Http2Client;
///
/// # fn example(pool: phalanx::lb::pool::Pool) {
/// let client = pool.client(|_| Http2Client::new(HttpConnector::new()));
/// # }
/// ```
pub struct Http2Client<C>(Arc<ClientInner<C>>);

struct ClientInner<C> {
    connector: C,
    adjust: AssertUnwindSafe<Arc<AdjustBuilder>>,
    /// The connections for each size class of request heads (see `large_head`). Each further
    /// reference to a connection is a `StreamLease`.
    connections: [Mutex<Vec<Arc<Http2Dial>>>; SIZE_CLASSES],
}

impl<C> Http2Client<C> {
    /// Makes a client that connects at its first request, to that request's backend.
    pub fn new(connector: C) -> Self {
        Self::with_builder(connector, |_| {})
    }

    /// Like [`new`](Self::new), but lets `adjust` change hyper's builder for each connection. The
    /// builder has a timer and this client's defaults already.
    ///
    /// # Examples
    /// ```
    /// use std::time::Duration;
    /// use hyper_util::client::legacy::connect::HttpConnector;
    ///
    /// let client = phalanx::lb::pool::Http2Client::with_builder(HttpConnector::new(), |builder| {
    ///     // gRPC's own servers allow a ping only every five minutes.
    ///     builder.keep_alive_interval(Duration::from_secs(30));
    /// });
    /// ```
    pub fn with_builder(
        connector: C,
        adjust: impl Fn(&mut Builder<Http2Executor>) + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(ClientInner {
            connector,
            adjust: AssertUnwindSafe(Arc::new(adjust)),
            connections: Default::default(),
        }))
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
        let inner = Arc::clone(&self.0);
        Box::pin(async move {
            let size_class = size_class(&request);

            // Until the backend's limit of streams is known, a reservation may be beyond it. Such a
            // request reserves again.
            let (lease, mut sender) = loop {
                let (lease, streams_ahead) = inner.reserve_stream(size_class);
                let connecting = lease.dial.connection(|| {
                    let connector = inner.connector.clone();
                    let adjust = Arc::clone(&inner.adjust);
                    Http2Connection::open(connector, request.uri().clone(), adjust)
                });
                let connection = connecting.await?;

                if streams_ahead < connection.streams_max() {
                    let sender = connection.sender.clone();
                    break (lease, sender);
                }
            };

            move_host_to_uri(&mut request)?;

            let result = sender.try_send_request(request).await;
            let mut response = result.map_err(convert_send_error)?;
            response.extensions_mut().insert(lease);
            Ok(response)
        })
    }
}

impl<C> ClientInner<C> {
    /// Reserves a stream on the first connection that has a free one, or on a new connection. Also
    /// returns the number of earlier reservations on that connection.
    fn reserve_stream(&self, size_class: usize) -> (StreamLease, usize) {
        let mut connections = lock(&self.connections[size_class]);
        connections.retain(|dial| !has_ended(dial));

        let free_connection = connections
            .iter()
            .position(|dial| reserved_streams(dial) < stream_capacity(dial));
        let index = if let Some(index) = free_connection {
            index
        } else {
            connections.push(Arc::default());
            connections.len() - 1
        };

        let streams_ahead = reserved_streams(&connections[index]);
        let lease = StreamLease {
            dial: Arc::clone(&connections[index]),
        };

        // A connection that is at most half full shows that the peak of the load is over. The idle
        // connections are then closed.
        let is_peak_over = streams_ahead <= stream_capacity(&lease.dial) / 2;
        if is_peak_over {
            connections.retain(|dial| reserved_streams(dial) > 0);
        }

        (lease, streams_ahead)
    }
}

/// Converts hyper's error, which contains the request if hyper has not sent it.
fn convert_send_error(error: TrySendError<Request<RequestBody>>) -> BoxError {
    let is_unsent = error.message().is_some();
    let error = error.into_error();
    if is_unsent {
        UnsentRequest(error).into()
    } else {
        error.into()
    }
}

fn has_ended(dial: &Http2Dial) -> bool {
    match dial.result() {
        Some(Ok(connection)) => connection.sender.is_closed(),
        Some(Err(_)) => true,
        None => false,
    }
}

fn reserved_streams(dial: &Arc<Http2Dial>) -> usize {
    // One reference is the list's, and the others are leases.
    Arc::strong_count(dial) - 1
}

/// The number of streams that may be reserved on a connection. All requests wait for a connection
/// that is being established. Those beyond its limit then move to the next.
fn stream_capacity(dial: &Http2Dial) -> usize {
    match dial.result() {
        Some(Ok(connection)) => connection.streams_max(),
        Some(Err(_)) | None => usize::MAX,
    }
}

/// Converts a request to HTTP/2, in which the URI's authority replaces the `Host` header.
fn move_host_to_uri(request: &mut Request<RequestBody>) -> Result<(), BoxError> {
    *request.version_mut() = Version::HTTP_2;
    let Some(host) = request.headers_mut().remove(HOST) else {
        return Ok(());
    };

    let mut uri = std::mem::take(request.uri_mut()).into_parts();
    let authority = host.as_bytes().try_into()?;
    uri.authority = Some(authority);
    *request.uri_mut() = Uri::from_parts(uri)?;
    Ok(())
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

/// The error of a request that hyper has returned unsent.
#[derive(Debug, thiserror::Error)]
#[error("the connection has ended before the request was sent")]
pub(super) struct UnsentRequest(#[source] hyper::Error);
