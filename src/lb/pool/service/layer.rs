//! A tower layer that sends each request of an HTTP client to a backend of a pool.

use std::task::{Context, Poll, ready};
use std::{fmt, pin::Pin, sync::Arc};

use http::{Request, Response, Version, header::HOST, request::Parts, uri::Scheme};
use http_body::Body;
use pin_project_lite::pin_project;
use tower_layer::Layer;
use tower_service::Service;

use super::attempts::{Attempts, host_header};
use super::body::{PoolBody, SharedBody};
use super::{BoxError, failure::AttemptFailure, outcome::PendingAttempt};
use crate::lb::Pool;

impl Pool {
    /// Returns a tower layer that sends each request of an HTTP client to a backend of this pool.
    /// Needs the feature `tower`. New applications should use [`client`](Self::client).
    #[doc(hidden)]
    pub fn layer(&self) -> PoolLayer {
        PoolLayer(Arc::new(self.clone()))
    }
}

/// A tower layer that picks a backend for each request, and puts its address into the URI. Needs
/// the feature `tower`.
///
/// **Prefer [`Pool::client`].** The layer counts, evaluates and repeats requests by the same
/// [rules](crate::lb::PoolClient), but has one client for all backends, and so these limits:
///
/// - Over HTTP/2, a backend gets its own address in place of the request's host. Over HTTP/1 it
///   gets the `Host` header, or else the host of the URI.
/// - The URI keeps its scheme, which a proxy's client chooses, and a TLS connector needs one fixed
///   name for all backends.
/// - A request is repeated only if its body is unread, and may meet another closing connection.
/// - Idle connections outlast a drain.
///
/// The error is a [`NoBackend`](crate::lb::NoBackend), or that of the client.
///
/// # Examples
/// ```
/// use hyper_util::client::legacy::{Client, connect::HttpConnector};
/// use hyper_util::rt::TokioExecutor;
/// use tower::{BoxError, ServiceBuilder, ServiceExt};
///
/// # async fn example(pool: phalanx::lb::pool::Pool) -> Result<(), BoxError> {
/// let mut connector = HttpConnector::new();
/// connector.set_connect_timeout(Some(std::time::Duration::from_secs(1)));
/// let http_client = Client::builder(TokioExecutor::new()).build(connector);
/// let client = ServiceBuilder::new().layer(pool.layer()).service(http_client);
/// let response = client.oneshot(hyper::Request::get("/status").body(String::new())?).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct PoolLayer(Arc<Pool>);

impl<S> Layer<S> for PoolLayer {
    type Service = PoolService<S>;

    fn layer(&self, inner: S) -> PoolService<S> {
        PoolService {
            inner,
            pool: Arc::clone(&self.0),
        }
    }
}

/// An HTTP client behind a [`PoolLayer`]. Needs the feature `tower`.
#[derive(Clone, Debug)]
pub struct PoolService<S> {
    inner: S,
    pool: Arc<Pool>,
}

impl<S, In, Out> Service<Request<In>> for PoolService<S>
where
    S: Service<Request<PoolBody<In>>, Response = Response<Out>> + Clone,
    S::Error: Into<BoxError>,
    Out: Body,
{
    type Response = Response<PoolBody<Out>>;
    type Error = BoxError;
    type Future = PoolFuture<S, S::Future, In>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.inner.poll_ready(cx).map_err(Into::into)
    }

    fn call(&mut self, request: Request<In>) -> Self::Future {
        let (mut head, body) = request.into_parts();

        // An HTTP/2 server may refuse a `Host` that differs from the authority.
        if head.version < Version::HTTP_2
            && let Some(host) = host_header(&head.uri)
        {
            head.headers.entry(HOST).or_insert(host);
        }

        let scheme = head.uri.scheme().cloned().unwrap_or(Scheme::HTTP);
        let mut exchange = Exchange {
            client: self.inner.clone(),
            pool: Arc::clone(&self.pool),
            attempts: Attempts::new(&head, scheme, None),
            stage: Stage::Finished,
        };

        let prepared = match exchange.attempts.pick(&self.pool) {
            Ok(attempt) => exchange.prepare(attempt, Some(head), body),
            Err(no_backend) => Err(no_backend.into()),
        };
        let sending = match prepared {
            Ok(request) => Some(self.inner.call(request)),
            Err(error) => {
                exchange.stage = Stage::Failed(error);
                None
            }
        };

        PoolFuture { sending, exchange }
    }
}

pin_project! {
    /// The response of a [`PoolService`]. Dropping it ends the request. Needs the feature `tower`.
    #[must_use = "a future does nothing unless it is polled"]
    pub struct PoolFuture<S, F, In> {
        #[pin]
        sending: Option<F>,
        exchange: Exchange<S, In>,
    }
}

/// The state of one request across its attempts at up to three backends.
struct Exchange<S, In> {
    /// The client for further attempts.
    client: S,
    pool: Arc<Pool>,
    attempts: Attempts,
    stage: Stage<In>,
}

enum Stage<In> {
    /// An attempt waits for its answer.
    Sending(PendingAttempt, Arc<SharedBody<In>>),
    /// The next attempt waits for the client. The error is that of the previous attempt.
    Waiting(In, BoxError),
    Failed(BoxError),
    Finished,
}

impl<S, F, In, Out> Future for PoolFuture<S, F, In>
where
    S: Service<Request<PoolBody<In>>, Response = Response<Out>, Future = F>,
    F: Future<Output = Result<Response<Out>, S::Error>>,
    S::Error: Into<BoxError>,
    Out: Body,
{
    type Output = Result<Response<PoolBody<Out>>, BoxError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut this = self.project();
        let exchange = this.exchange;
        loop {
            let mut answer = None;
            if let Some(sending) = this.sending.as_mut().as_pin_mut() {
                let result = ready!(sending.poll(cx));
                answer = Some(result);
                this.sending.set(None); // the future may still hold the body
            } else if matches!(exchange.stage, Stage::Waiting(..)) {
                let readiness = ready!(exchange.client.poll_ready(cx));
                readiness.map_err(Into::into)?;
            }

            // Only the stage `Sending` has an answer.
            let stage = std::mem::replace(&mut exchange.stage, Stage::Finished);
            match stage {
                Stage::Sending(attempt, shared_body) => match answer {
                    Some(Ok(response)) => {
                        let response = exchange.attempts.on_response(attempt, response);
                        return Poll::Ready(Ok(response));
                    }
                    Some(Err(error)) => exchange.on_failure(attempt, shared_body, error.into())?,
                    None => return Poll::Ready(Err(polled_after_end())),
                },
                Stage::Waiting(body, error) => {
                    let Ok(attempt) = exchange.attempts.pick(&exchange.pool) else {
                        return Poll::Ready(Err(error));
                    };

                    let original_head = None;
                    let request = exchange.prepare(attempt, original_head, body)?;
                    this.sending.set(Some(exchange.client.call(request)));
                }
                Stage::Failed(error) => return Poll::Ready(Err(error)),
                Stage::Finished => return Poll::Ready(Err(polled_after_end())),
            }
        }
    }
}

fn polled_after_end() -> BoxError {
    "the future of a request was polled after its end".into()
}

impl<S, In> Exchange<S, In> {
    /// Makes the request for one backend. Only the first attempt has the `original` head; the
    /// others restore a copy.
    fn prepare(
        &mut self,
        attempt: PendingAttempt,
        original: Option<Parts>,
        body: In,
    ) -> Result<Request<PoolBody<In>>, BoxError> {
        let head = self.attempts.head_for(&attempt, original)?;

        let shared_body = SharedBody::new(body);
        let request = Request::from_parts(head, PoolBody::for_request(&shared_body));
        self.stage = Stage::Sending(attempt, shared_body);
        Ok(request)
    }

    /// Reports a failed attempt. Returns the error unless another attempt may follow.
    fn on_failure(
        &mut self,
        attempt: PendingAttempt,
        shared_body: Arc<SharedBody<In>>,
        error: BoxError,
    ) -> Result<(), BoxError> {
        let failure = AttemptFailure::classify(&*error, shared_body.was_accessed());
        let may_repeat = self.attempts.on_failure(attempt, failure, &*error);
        if !may_repeat {
            return Err(error);
        }
        let Some(body) = shared_body.take_back() else {
            return Err(error);
        };

        self.stage = Stage::Waiting(body, error);
        Ok(())
    }
}

impl<S, F, In> fmt::Debug for PoolFuture<S, F, In> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PoolFuture")
            .field("failed", &self.exchange.attempts.failures)
            .finish_non_exhaustive()
    }
}
