//! A tower layer that sends each request of an HTTP client to a backend of a pool.

use std::task::{Context, Poll, ready};
use std::{error::Error, fmt, io, iter, pin::Pin, sync::Arc};

use http::uri::PathAndQuery;
use http::{Method, Request, Response, StatusCode, Uri, request::Parts};
use http_body::Body;
use pin_project_lite::pin_project;
use tower_layer::Layer;
use tower_service::Service;

use super::Pool;
use super::body::{Loan, PoolBody};
use super::{slot::Picked, spare_head::SpareHead};

type BoxError = Box<dyn Error + Send + Sync>;

/// The most backends that one request tries.
const ATTEMPTS_MAX: usize = 3;

impl Pool {
    /// Returns a tower layer that sends each request of an HTTP client to a backend of this pool. Needs the feature `tower`.
    pub fn layer(&self) -> PoolLayer {
        PoolLayer(Arc::new(self.clone()))
    }
}

/// A tower layer that picks a backend for each request, and puts its address into the URI. Needs the feature `tower`.
///
/// - A request counts until its response body ends or is dropped. After an upgrade, such as to a WebSocket, the response's
///   extensions have an `Arc<Picked>` instead: keep a clone for as long as the connection lasts.
/// - A request that could not connect goes to another backend, up to three in all, if its body is unread. Nothing else is
///   repeated; `tower::retry` has budgets for that. Give the connector a time limit, or a lost host holds up its requests.
/// - A 5xx status and any other error count as [`erred`](Picked::erred), and open no circuit. gRPC's errors are not seen.
/// - The URI keeps its scheme, which defaults to `http`, and the request keeps a `Host` header. HTTP/2's authority is the
///   address, so a TLS connector needs a fixed server name.
///
/// The error is a [`NoBackend`](super::NoBackend), or that of the client.
///
/// # Examples
/// ```
/// use hyper_util::client::legacy::{Client, connect::HttpConnector};
/// use hyper_util::rt::TokioExecutor;
/// use tower::{BoxError, ServiceBuilder, ServiceExt};
///
/// # async fn example(pool: phalanx::lb::Pool) -> Result<(), BoxError> {
/// let mut connector = HttpConnector::new();
/// connector.set_connect_timeout(Some(std::time::Duration::from_secs(1)));
/// let client = ServiceBuilder::new().layer(pool.layer()).service(Client::builder(TokioExecutor::new()).build(connector));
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
        PoolService { inner, pool: Arc::clone(&self.0) }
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
        let (head, body) = request.into_parts();
        let mut exchange = Exchange {
            client: self.inner.clone(),
            pool: Arc::clone(&self.pool),
            spare: SpareHead::of(&head),
            refused: Vec::new(),
            stage: Stage::Over,
        };
        let prepared = match self.pool.pick() {
            Ok(picked) => exchange.prepare(picked, head, body),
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

/// A request on its way through up to three backends.
struct Exchange<S, In> {
    /// The client for further attempts.
    client: S,
    pool: Arc<Pool>,
    spare: SpareHead,
    /// The backends that could not be reached.
    refused: Vec<String>,
    stage: Stage<In>,
}

enum Stage<In> {
    Sending(Picked, Arc<Loan<In>>),
    /// The next attempt waits for the client. The error is that of the last one.
    Waiting(In, BoxError),
    Failed(BoxError),
    Over,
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
                answer = Some(ready!(sending.poll(cx)));
                this.sending.set(None); // it may still have the body
            } else if matches!(exchange.stage, Stage::Waiting(..)) {
                ready!(exchange.client.poll_ready(cx)).map_err(Into::into)?;
            }
            match (std::mem::replace(&mut exchange.stage, Stage::Over), answer) {
                (Stage::Sending(picked, _), Some(Ok(response))) => {
                    return Poll::Ready(Ok(counted(response, picked, exchange.spare.method())));
                }
                (Stage::Sending(picked, loan), Some(Err(error))) => {
                    exchange.fail(&picked, loan, error.into())?;
                }
                (Stage::Waiting(body, error), _) => {
                    let Some(picked) = exchange.pick_another() else { return Poll::Ready(Err(error)) };
                    let request = exchange.prepare(picked, exchange.spare.restore()?, body)?;
                    this.sending.set(Some(exchange.client.call(request)));
                }
                (Stage::Failed(error), _) => return Poll::Ready(Err(error)),
                (Stage::Sending(..) | Stage::Over, _) => {
                    return Poll::Ready(Err("the future of a request was polled after its end".into()));
                }
            }
        }
    }
}

impl<S, In> Exchange<S, In> {
    /// Makes the request for one backend.
    fn prepare(
        &mut self,
        picked: Picked,
        mut head: Parts,
        body: In,
    ) -> Result<Request<PoolBody<In>>, BoxError> {
        let authority =
            picked.authority().ok_or_else(|| format!("no URI can have the address {}", picked.address()))?;
        let mut uri = std::mem::take(&mut head.uri).into_parts();
        uri.scheme = Some(self.spare.scheme().clone());
        uri.authority = Some(authority.clone());
        uri.path_and_query.get_or_insert_with(|| PathAndQuery::from_static("/"));
        head.uri = Uri::from_parts(uri)?;
        let loan = Loan::new(body);
        let request = Request::from_parts(head, PoolBody::of_request(&loan));
        self.stage = Stage::Sending(picked, loan);
        Ok(request)
    }

    /// Reports a failed attempt. Returns the error unless another attempt may follow.
    fn fail(&mut self, picked: &Picked, loan: Arc<Loan<In>>, error: BoxError) -> Result<(), BoxError> {
        match Failure::of(&*error, &loan) {
            Failure::Unreachable => picked.unreachable(),
            Failure::NotConnected => picked.not_connected(),
            Failure::Later => {
                picked.erred();
                return Err(error);
            }
        }
        self.refused.push(picked.name().into());
        match loan.take_back() {
            Some(body) if self.refused.len() < ATTEMPTS_MAX => {
                self.stage = Stage::Waiting(body, error);
                Ok(())
            }
            _ => Err(error),
        }
    }

    fn pick_another(&self) -> Option<Picked> {
        self.pool.pick_where(|name, _| self.refused.iter().all(|refused| refused != name)).ok()
    }
}

/// The meaning of a client's error.
enum Failure {
    /// The backend has refused the connection, has no route, or has not answered in time.
    Unreachable,
    /// No connection was made for another reason, which may be this host's. With HTTP/2, hyper also gives no reason to a
    /// request that has waited for another one's connection.
    NotConnected,
    /// The backend may have got the request.
    Later,
}

impl Failure {
    fn of<In>(error: &(dyn Error + 'static), loan: &Loan<In>) -> Self {
        use io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable, TimedOut};

        let of_hyper =
            causes(error).find_map(|cause| cause.downcast_ref::<hyper_util::client::legacy::Error>());
        let is_connect = of_hyper.is_some_and(hyper_util::client::legacy::Error::is_connect);
        let is_unsent = is_connect || !loan.was_seen();
        let is_unreachable = |error: &io::Error| match error.kind() {
            ConnectionRefused => true,
            // An established connection can end in these too.
            HostUnreachable | NetworkUnreachable | TimedOut => is_unsent,
            _ => false,
        };
        if causes(error).filter_map(|cause| cause.downcast_ref()).any(is_unreachable) {
            Self::Unreachable
        } else if is_connect {
            Self::NotConnected
        } else {
            Self::Later
        }
    }
}

/// An error and all that it wraps.
fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    iter::successors(Some(error), |error| match error.downcast_ref::<io::Error>() {
        // The `source` of an I/O error skips the error that it wraps.
        Some(error) => error.get_ref().map(|wrapped| wrapped as _),
        None => (*error).source(),
    })
}

/// Reports the status, and lets the response hold the pick for as long as the backend works on the request.
fn counted<Out: Body>(
    mut response: Response<Out>,
    picked: Picked,
    method: &Method,
) -> Response<PoolBody<Out>> {
    let status = response.status();
    if status.is_server_error() {
        picked.erred();
    } else {
        picked.succeeded();
    }
    if status == StatusCode::SWITCHING_PROTOCOLS || (method == Method::CONNECT && status.is_success()) {
        response.extensions_mut().insert(Arc::new(picked));
        return response.map(PoolBody::from);
    }
    let has_more = !response.body().is_end_stream();
    response.map(|body| PoolBody::of_response(body, has_more.then_some(picked)))
}

impl<S, F, In> fmt::Debug for PoolFuture<S, F, In> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PoolFuture").field("refused", &self.exchange.refused).finish_non_exhaustive()
    }
}
