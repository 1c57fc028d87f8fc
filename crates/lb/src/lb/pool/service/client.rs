//! A tower service that keeps one client for each backend of a pool.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::{error::Error, fmt, io, pin::Pin, pin::pin, time::Duration};

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, COOKIE, HOST, TRANSFER_ENCODING};
use http::uri::{InvalidUri, Scheme};
use http::{
    HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version, request::Parts,
};
use http_body::Body;
use hyper_util::client::legacy;
use phalanx_proto::types::members::owner_hash;
use tokio::{sync::Semaphore, time::timeout};
use tower_service::Service;

use super::attempts::{Attempts, host_header};
use super::call::BackendCall;
use super::request_body::{RequestBody, Upload};
use super::{
    BoxError,
    body::PoolBody,
    failure::{AnswerTimeout, AttemptFailure},
    outcome::PendingAttempt,
    status_retries::StatusRetries,
};
use crate::lb::pool::{
    Pool, Upstream,
    error_chain::{causes, io_kinds},
};

/// The maximum number of concurrent requests that have a dedicated client. A lost HTTP/2 connection
/// may have had thousands of requests.
const DEDICATED_CLIENTS_MAX: usize = 64;

type KeyHash = dyn Fn(&Parts) -> Option<u64> + Send + Sync;

impl Pool {
    /// Returns a tower service that sends each request to a backend of this pool. Needs the feature
    /// `tower`.
    ///
    /// `make` returns the client for one backend, and must not block: hyper-util's `Client` for
    /// HTTP/1, or an [`Http2Client`](crate::lb::pool::Http2Client) for HTTP/2 and gRPC. That client
    /// chooses the name that TLS verifies. Each request reaches the client with the backend's
    /// address in its URI, and its own host in the `Host` header. `make` is also called for a
    /// request that needs a new connection, so it should not clone one client.
    ///
    /// # Examples
    /// See [`PoolClient`].
    pub fn client<S>(
        &self,
        make: impl Fn(&Upstream) -> S + Send + Sync + 'static,
    ) -> PoolClient<S> {
        static LAST_ID: AtomicU64 = AtomicU64::new(0);
        let id = LAST_ID.fetch_add(1, Relaxed);

        let clients = Clients {
            id,
            pool: self.clone(),
            make_client: Box::new(make),
            dedicated_permits: Semaphore::new(DEDICATED_CLIENTS_MAX).into(),
        };
        let options = SendOptions {
            scheme: Scheme::HTTP,
            hash_key: None,
            answer_timeout: None,
            status_retries: None,
        };

        PoolClient(Arc::new(Sender {
            clients: Arc::new(clients),
            options,
        }))
    }
}

/// A tower service that balances HTTP requests over a pool: see [`Pool::client`]. Clones are cheap,
/// and share their connections. Needs the feature `tower`.
///
/// - **The backend gets the request's host:** that of the URI, or else the `Host` header. The
///   request's scheme and version are ignored.
/// - **A request counts for drains** until its response body ends or is dropped. After an upgrade,
///   such as to a WebSocket, the response's extensions have an `Arc<Picked>` instead: keep a clone
///   for as long as the connection lasts. A backend's client is dropped with its last request after
///   a drain or a removal.
/// - **It reports how each request ends,** so that errors [eject a backend](Pool).
/// - **A request is repeated where that is safe,** in up to three attempts. Any request is repeated
///   if the backend provably has not processed it. An idempotent one is also repeated once if no
///   response has begun. So a POST is never processed twice. No request is repeated once more than
///   64 KiB of its body were read. If a backend closes an HTTP/1 connection during a request, its
///   next 200 POSTs get new connections.
///
/// A response's extensions have its [`Upstream`]. The error is a
/// [`NoBackend`](crate::lb::pool::NoBackend) or an [`UpstreamError`].
///
/// # Examples
/// ```
/// use std::time::Duration;
/// use hyper_util::client::legacy::{Client, connect::HttpConnector};
/// use hyper_util::rt::{TokioExecutor, TokioTimer};
/// use tower::{BoxError, ServiceExt};
///
/// # async fn example(pool: phalanx::lb::pool::Pool) -> Result<(), BoxError> {
/// let client = pool.client(|_backend| {
///     let mut connector = HttpConnector::new();
///     connector.set_connect_timeout(Some(Duration::from_secs(1)));
///     Client::builder(TokioExecutor::new()).pool_timer(TokioTimer::new()).build(connector)
/// });
/// let client = client
///     .answer_within(Duration::from_secs(30))
///     .by_key(|head| head.headers.get("x-user").cloned());
///
/// let request = hyper::Request::get("http://shop.example/cart").body(String::new())?;
/// let response = client.oneshot(request).await?;
/// # Ok(())
/// # }
/// ```
#[must_use]
pub struct PoolClient<S>(Arc<Sender<S>>);

struct Sender<S> {
    clients: Arc<Clients<S>>,
    options: SendOptions,
}

#[derive(Clone)]
struct SendOptions {
    scheme: Scheme,
    hash_key: Option<Arc<KeyHash>>,
    answer_timeout: Option<Duration>,
    status_retries: Option<Arc<StatusRetries>>,
}

struct Clients<S> {
    /// Identifies this service's client among those of a backend.
    id: u64,
    pool: Pool,
    make_client: Box<dyn Fn(&Upstream) -> S + Send + Sync>,
    dedicated_permits: Arc<Semaphore>,
}

impl<S> PoolClient<S> {
    /// Gives every request the scheme `https` in place of `http`, for a client with TLS.
    pub fn https(self) -> Self {
        self.with_options(SendOptions {
            scheme: Scheme::HTTPS,
            ..self.0.options.clone()
        })
    }

    /// Chooses each request's backend [by its key](Pool::pick_by), or by load if `key` returns
    /// `None`. The head that `key` sees has its host in the `Host` header.
    pub fn by_key<K: AsRef<[u8]>>(
        self,
        key: impl Fn(&Parts) -> Option<K> + Send + Sync + 'static,
    ) -> Self {
        let hash = move |head: &Parts| key(head).map(|key| owner_hash(key.as_ref()));
        self.with_options(SendOptions {
            hash_key: Some(Arc::new(hash)),
            ..self.0.options.clone()
        })
    }

    /// Abandons an attempt if the head of its response has not arrived `limit` after the last part
    /// of the request was sent. Unlike a time limit around the whole service, this lets a long
    /// upload finish, and leaves time to try another backend. By default there is no limit.
    pub fn answer_within(self, limit: Duration) -> Self {
        self.with_options(SendOptions {
            answer_timeout: Some(limit),
            ..self.0.options.clone()
        })
    }

    /// Repeats an idempotent request at another backend if its response has one of these statuses,
    /// such as 502 and 503. The caller gets the last response. By default no response is repeated.
    ///
    /// A request still has at most three attempts, and none after 64 KiB of its body were read.
    /// The client has a budget of 100 such repetitions, to which every second response with another
    /// status adds one. So a pool that fails everywhere gets little extra load.
    ///
    /// If a backend rejects half of the idempotent requests, and other backends serve them, then
    /// POSTs without a [key](Self::by_key) avoid that backend for 10 s.
    pub fn retry_on(self, statuses: impl IntoIterator<Item = StatusCode>) -> Self {
        let retries = StatusRetries::new(statuses.into_iter().collect());
        self.with_options(SendOptions {
            status_retries: Some(Arc::new(retries)),
            ..self.0.options.clone()
        })
    }

    fn with_options(&self, options: SendOptions) -> Self {
        Self(Arc::new(Sender {
            clients: Arc::clone(&self.0.clients),
            options,
        }))
    }
}

impl<S, In, Out> Service<Request<In>> for PoolClient<S>
where
    S: Service<Request<RequestBody>, Response = Response<Out>> + Clone + Send + Sync + 'static,
    S::Error: Into<BoxError>,
    S::Future: Send,
    In: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    Out: Body + Send + 'static,
{
    type Response = Response<PoolBody<Out>>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Response<PoolBody<Out>>, BoxError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<In>) -> Self::Future {
        let (mut head, body) = request.into_parts();
        convert_to_http1(&mut head);
        mark_chunked_if_needed(&mut head, &body);

        let options = &self.0.options;
        let key_hash = match &options.hash_key {
            Some(hash_key) => hash_key(&head),
            None => None,
        };
        let attempts = Attempts::new(&head, options.scheme.clone(), key_hash);
        let pool = &self.0.clients.pool;
        let attempt = match attempts.pick(pool) {
            Ok(first) if options.status_retries.is_some() => attempts.avoid_rejections(pool, first),
            Ok(attempt) => attempt,
            Err(error) => return Box::pin(async { Err(error.into()) }),
        };

        let upload = Upload::new(body, attempts.is_idempotent());
        let body = upload
            .body_for_attempt()
            .expect("no attempt has read the body yet");
        let call = self.0.start_attempt(&attempts, &attempt, Some(head), body);

        let sender = Arc::clone(&self.0);
        Box::pin(sender.run_attempts(attempts, attempt, upload, call))
    }
}

impl<S, Out> Sender<S>
where
    S: Service<Request<RequestBody>, Response = Response<Out>, Error: Into<BoxError>, Future: Send>
        + Clone
        + Send
        + Sync
        + 'static,
    Out: Body + 'static,
{
    /// Passes a request to the client of an attempt's backend.
    fn start_attempt(
        &self,
        attempts: &Attempts,
        attempt: &PendingAttempt,
        head: Option<Parts>,
        body: RequestBody,
    ) -> BackendCall<S::Future, Out> {
        let request = match attempts.head_for(attempt, head) {
            Ok(head) => Request::from_parts(head, body),
            Err(error) => return BackendCall::boxed(async { Err(error) }),
        };

        let clients = &*self.clients;
        let slot = attempt.picked().slot();
        let make_client = || (clients.make_client)(&slot.upstream);

        // A request that cannot be repeated must not use an old connection, which its backend may
        // be closing.
        let needs_new_connection = if attempts.may_have_arrived() {
            true
        } else if attempts.is_idempotent() {
            false
        } else {
            // This uses up one of the new connections that a backend's reset has scheduled.
            slot.clients.take_new_connection_request()
        };
        if needs_new_connection
            && let Ok(permit) = Arc::clone(&clients.dedicated_permits).try_acquire_owned()
        {
            let call = BackendCall::start(make_client(), request);
            return BackendCall::boxed(async move {
                let _permit = permit;
                call.await
            });
        }

        let client = slot.clients.get_or_insert_with(clients.id, make_client);
        BackendCall::start(client, request)
    }

    /// Awaits the first attempt, and makes further ones.
    async fn run_attempts(
        self: Arc<Self>,
        mut attempts: Attempts,
        mut attempt: PendingAttempt,
        upload: Upload,
        mut call: BackendCall<S::Future, Out>,
    ) -> Result<Response<PoolBody<Out>>, BoxError> {
        let mut rejected_response = None;
        loop {
            let answer_timeout = self.options.answer_timeout;
            let (next_attempt, body) = match await_answer(answer_timeout, &upload, pin!(call)).await
            {
                Ok(response) => {
                    let next = self.attempt_after_status(
                        &mut attempts,
                        &attempt,
                        &upload,
                        response.status(),
                    );
                    let response = attempts.on_response(attempt, response);
                    let Some(next) = next else {
                        return Ok(response);
                    };

                    // Boxed, so that the future of every request need not have room for it.
                    rejected_response = Some(Box::new(response));
                    next
                }
                Err(source) => {
                    let upstream = attempt.picked().upstream().clone();
                    let error = UpstreamError { upstream, source };
                    let Some(next) =
                        self.attempt_after_error(&mut attempts, attempt, &upload, &error)
                    else {
                        // The backend's error says more than the absence of another backend.
                        return rejected_response
                            .map(|response| *response)
                            .ok_or_else(|| error.into());
                    };
                    next
                }
            };

            attempt = next_attempt;
            let original_head = None; // the first attempt has consumed it
            call = self.start_attempt(&attempts, &attempt, original_head, body);
        }
    }

    /// The next attempt, if the request is to be repeated after a response with this status.
    fn attempt_after_status(
        &self,
        attempts: &mut Attempts,
        attempt: &PendingAttempt,
        upload: &Upload,
        status: StatusCode,
    ) -> Option<(PendingAttempt, RequestBody)> {
        let retries = self.options.status_retries.as_ref()?;
        if !retries.applies_to(status) {
            retries.deposit();
            if !status.is_server_error() {
                attempts.on_served(attempt);
            }
            return None;
        }

        // The body is taken last, because that ends the current attempt's upload.
        let next = attempts.pick_after_status(&self.clients.pool, attempt)?;
        let body = if retries.withdraw() {
            upload.body_for_attempt()
        } else {
            None
        };
        let Some(body) = body else {
            drop(next.end()); // nothing was sent, so there is nothing to report
            return None;
        };
        Some((next, body))
    }

    /// Reports a failed attempt, and returns the next if one may follow.
    fn attempt_after_error(
        &self,
        attempts: &mut Attempts,
        attempt: PendingAttempt,
        upload: &Upload,
        error: &UpstreamError,
    ) -> Option<(PendingAttempt, RequestBody)> {
        let may_repeat = report_failure(attempts, attempt, upload, error);
        if !may_repeat {
            return None;
        }

        let body = upload.body_for_attempt()?;
        let next = attempts.pick(&self.clients.pool).ok()?;
        Some((next, body))
    }
}

/// Reports a failed attempt. Returns whether another may follow.
fn report_failure(
    attempts: &mut Attempts,
    attempt: PendingAttempt,
    upload: &Upload,
    error: &UpstreamError,
) -> bool {
    let is_stalled_upload = error.source.is::<AnswerTimeout>() && upload.is_waiting_for_caller();
    let has_bad_host = error.source.is::<InvalidUri>();
    if upload.has_failed() || is_stalled_upload || has_bad_host {
        drop(attempt.end()); // the caller has caused the error
        return false;
    }

    let was_body_accessed = upload.end_attempt();
    let failure = AttemptFailure::classify(&*error.source, was_body_accessed);

    // Only HTTP/1 closes a connection without saying which requests it has accepted.
    let is_reset = failure == AttemptFailure::MaybeProcessed && is_from_http1_client(error);
    if is_reset {
        attempt.picked().slot().clients.on_reset();
    }

    attempts.on_failure(attempt, failure, &*error.source)
}

fn is_from_http1_client(error: &UpstreamError) -> bool {
    causes(&*error.source).any(<dyn Error>::is::<legacy::Error>)
}

/// Awaits an answer until `limit` after the body was last read.
async fn await_answer<T>(
    limit: Option<Duration>,
    upload: &Upload,
    mut answer: Pin<&mut impl Future<Output = Result<T, BoxError>>>,
) -> Result<T, BoxError> {
    let Some(limit) = limit else {
        return answer.await;
    };

    let mut remaining = limit;
    loop {
        if let Ok(answer) = timeout(remaining, answer.as_mut()).await {
            return answer;
        }

        remaining = match upload.last_read() {
            Some(read_at) => limit.saturating_sub(read_at.elapsed()),
            None => Duration::ZERO,
        };
        if remaining.is_zero() {
            return Err(AnswerTimeout(limit).into());
        }
    }
}

/// Gives a head the form that every client accepts: HTTP/1.1, with a `Host` and one `Cookie` (RFC
/// 9113, 8.2.3 and 8.3.1).
fn convert_to_http1(head: &mut Parts) {
    if let Some(host) = host_header(&head.uri) {
        head.headers.insert(HOST, host);
    }
    if head.version >= Version::HTTP_2 {
        join_cookies(&mut head.headers);
    }
    head.version = Version::HTTP_11;
}

fn join_cookies(headers: &mut HeaderMap) {
    let cookies = headers.get_all(COOKIE);
    let values: Vec<_> = cookies.iter().map(HeaderValue::as_bytes).collect();
    if values.len() <= 1 {
        return;
    }

    let separator: &[u8] = b"; ";
    let Ok(mut joined) = HeaderValue::from_bytes(&values.join(separator)) else {
        return;
    };
    joined.set_sensitive(cookies.iter().any(HeaderValue::is_sensitive));
    headers.insert(COOKIE, joined);
}

/// Marks a GET whose body has no known length as chunked. Otherwise hyper would send it without its
/// body.
fn mark_chunked_if_needed(head: &mut Parts, body: &impl Body) {
    let has_unknown_length = !body.is_end_stream() && body.size_hint().exact().is_none();
    if !has_unknown_length || head.method != Method::GET {
        return;
    }

    if !head.headers.contains_key(CONTENT_LENGTH) {
        let chunked = HeaderValue::from_static("chunked");
        head.headers.entry(TRANSFER_ENCODING).or_insert(chunked);
    }
}

impl<S> Drop for Clients<S> {
    fn drop(&mut self) {
        self.pool.backend_set.drop_clients(self.id);
    }
}

impl<S> Clone for PoolClient<S> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<S> fmt::Debug for PoolClient<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PoolClient")
            .field("pool", &self.0.clients.pool)
            .finish_non_exhaustive()
    }
}

/// The last attempt of a [`PoolClient`] has failed. A proxy answers 502, or 504 after a time-out.
/// Needs the feature `tower`.
#[derive(Debug)]
pub struct UpstreamError {
    upstream: Upstream,
    source: BoxError,
}

impl UpstreamError {
    /// The backend of the last attempt.
    #[must_use]
    pub const fn upstream(&self) -> &Upstream {
        &self.upstream
    }

    /// Whether the backend has not connected or [answered](PoolClient::answer_within) in time.
    #[must_use]
    pub fn is_timeout(&self) -> bool {
        self.source.is::<AnswerTimeout>()
            || io_kinds(&*self.source).any(|kind| kind == io::ErrorKind::TimedOut)
    }
}

impl fmt::Display for UpstreamError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The outer errors of clients say little, such as "client error (Connect)".
        let cause = causes(&*self.source).last().unwrap_or(&*self.source);
        write!(f, "backend {}: {cause}", self.upstream)
    }
}

impl Error for UpstreamError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(&*self.source)
    }
}
