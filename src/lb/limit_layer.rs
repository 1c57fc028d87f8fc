//! A tower layer that holds the requests of axum, hyper and tonic servers to a rate for the whole fleet.

use std::task::{Context, Poll};
use std::{fmt, mem, pin::Pin, sync::Arc, time::Duration};

use http::{
    HeaderMap, HeaderValue, Request, Response, StatusCode,
    header::{CACHE_CONTROL, CONTENT_TYPE, RETRY_AFTER},
    request::Parts,
};
use tower_layer::Layer;
use tower_service::Service;

use super::{Decision, Limits, Rate};

const REMAINING: &str = "x-ratelimit-remaining";

type KeyFn = dyn Fn(&Parts) -> Option<String> + Send + Sync;

/// A tower layer that limits requests by a key, over all nodes together.
///
/// A denied request gets 429 with `Retry-After`, or `RESOURCE_EXHAUSTED` if it is gRPC. Answers carry
/// `X-RateLimit-Limit`, `-Remaining` and `-Reset`.
///
/// Stacked layers report the limit with the fewest requests left. An outer layer counts a request that an inner one
/// denies, so put the narrowest limit outside. Layers with equal keys and rates share a bucket.
///
/// # Examples
/// ```
/// use phalanx::lb::{LimitLayer, Limits, Rate};
/// # fn example(limits: Limits) -> axum::Router {
/// let layer = LimitLayer::new(limits, Rate::per_second(100), |request| {
///     Some(request.headers.get("x-user")?.to_str().ok()?.to_owned())
/// });
/// axum::Router::new().layer(layer)
/// # }
/// ```
#[derive(Clone)]
#[must_use]
pub struct LimitLayer {
    limits: Limits,
    rate: Rate,
    key: Arc<KeyFn>,
    wait: Option<Duration>,
}

impl LimitLayer {
    /// Limits each key to `rate`. A request for which `key` returns `None` is not limited.
    pub fn new(
        limits: Limits,
        rate: Rate,
        key: impl Fn(&Parts) -> Option<String> + Send + Sync + 'static,
    ) -> Self {
        Self { limits, rate, key: Arc::new(key), wait: None }
    }

    /// Sets how long a request may wait for its key's keeper; by default [`Limits::usual_wait`]. Less than a round trip makes
    /// decisions [less exact](Limits#bounds).
    pub fn wait(self, wait: Duration) -> Self {
        Self { wait: Some(wait), ..self }
    }
}

impl fmt::Debug for LimitLayer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LimitLayer")
            .field("rate", &self.rate)
            .field("wait", &self.wait)
            .finish_non_exhaustive()
    }
}

impl<S> Layer<S> for LimitLayer {
    type Service = RateLimited<S>;

    fn layer(&self, inner: S) -> RateLimited<S> {
        RateLimited { inner, layer: self.clone() }
    }
}

/// A service behind a [`LimitLayer`]. It needs a tokio runtime with timers.
#[derive(Clone, Debug)]
pub struct RateLimited<S> {
    inner: S,
    layer: LimitLayer,
}

impl<S, In, Out> Service<Request<In>> for RateLimited<S>
where
    S: Service<Request<In>, Response = Response<Out>> + Clone + Send + 'static,
    S::Future: Send,
    In: Send + 'static,
    Out: Default,
{
    type Response = Response<Out>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Out>, S::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<In>) -> Self::Future {
        // A clone is not ready, so the request takes the service that was polled.
        let clone = self.clone();
        let Self { mut inner, layer } = mem::replace(self, clone);
        let (head, body) = request.into_parts();
        let key = (layer.key)(&head);
        let request = Request::from_parts(head, body);
        Box::pin(async move {
            let Some(key) = key else { return inner.call(request).await };
            let LimitLayer { limits, rate, wait, .. } = layer;
            match limits.check_within(key, rate, 1, wait.unwrap_or_else(|| limits.usual_wait())).await {
                Decision::Allowed { remaining } => {
                    let mut response = inner.call(request).await?;
                    report(response.headers_mut(), rate, remaining, seconds(rate.time_to_fill(remaining)));
                    Ok(response)
                }
                Decision::Denied { retry_after } => Ok(denial(request.headers(), rate, retry_after)),
            }
        })
    }
}

fn denial<B: Default>(request: &HeaderMap, rate: Rate, retry_after: Duration) -> Response<B> {
    let (mut response, retry_after) = (Response::default(), seconds(retry_after).max(1));
    let headers = response.headers_mut();
    report(headers, rate, 0, retry_after);
    headers.insert(RETRY_AFTER, retry_after.into());
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    match request.get(CONTENT_TYPE).filter(|kind| kind.as_bytes().starts_with(b"application/grpc")) {
        // gRPC clients read 429 as UNAVAILABLE, so this is a "Trailers-Only" answer with status 200.
        Some(kind) => {
            headers.insert(CONTENT_TYPE, kind.clone());
            headers.insert("grpc-status", HeaderValue::from_static("8"));
            headers.insert("grpc-message", HeaderValue::from_static("rate limit exceeded"));
        }
        None => *response.status_mut() = StatusCode::TOO_MANY_REQUESTS,
    }
    response
}

/// Writes the headers, unless an inner layer has reported a limit that is at least as close.
fn report(headers: &mut HeaderMap, rate: Rate, remaining: u64, reset: u64) {
    let inner = headers.get(REMAINING).and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
    if inner.is_none_or(|inner| remaining < inner) {
        headers.insert("x-ratelimit-limit", rate.count().into());
        headers.insert(REMAINING, remaining.into());
        headers.insert("x-ratelimit-reset", reset.into());
    }
}

fn seconds(span: Duration) -> u64 {
    span.as_secs().saturating_add(u64::from(span.subsec_nanos() > 0))
}
