//! Backends that fail in a chosen way, and the visitors who count their failed requests. The drawn
//! tests of `api` run them in memory, and the twin of `system` on sockets.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::{convert::Infallible, future::pending, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, stream, stream::BoxStream};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Body, Bytes, Frame, Incoming};
use hyper::{HeaderMap, Request, Response, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{sleep, timeout};

/// The time until a sound backend sends the head of a response.
pub(crate) const WORK_TIME: Duration = Duration::from_millis(20);
/// The time of a slow handshake, which is longer than the second that anybody waits for a head.
pub(crate) const HANDSHAKE_TIME: Duration = Duration::from_millis(1_500);

type Frames = StreamBody<BoxStream<'static, Result<Frame<Bytes>, &'static str>>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outage {
    Refused,
    Frozen,
    ServerError,
    BrokenBody,
    GrpcTrailers,
    SlowHandshake,
    /// Every second request gets a 503.
    Share,
    /// No backend is broken. One visitor's requests get a 500 everywhere, or have a head for which
    /// a server of HTTP/2 ends the connection.
    Poison,
}

impl Outage {
    pub(crate) const ALL: [Self; 8] = [
        Self::Refused,
        Self::Frozen,
        Self::ServerError,
        Self::BrokenBody,
        Self::GrpcTrailers,
        Self::SlowHandshake,
        Self::Share,
        Self::Poison,
    ];
}

/// One backend. Its caller refuses or delays connections, since that depends on the transport.
pub(crate) struct Site {
    pub(crate) outage: Outage,
    /// The time from the head of a response to its end.
    pub(crate) body_time: Duration,
    pub(crate) is_broken: AtomicBool,
    /// The requests that have arrived, without health checks and poison.
    pub(crate) requests: AtomicUsize,
}

impl Site {
    pub(crate) fn new(outage: Outage, body_time: Duration, is_broken: bool) -> Arc<Self> {
        Arc::new(Self {
            outage,
            body_time,
            is_broken: is_broken.into(),
            requests: AtomicUsize::new(0),
        })
    }

    pub(crate) fn has(&self, outage: Outage) -> bool {
        self.outage == outage && self.is_broken.load(SeqCst)
    }

    /// Serves one connection of HTTP/1 or HTTP/2.
    pub(crate) async fn serve(
        self: Arc<Self>,
        io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) {
        let service = service_fn(move |request| Arc::clone(&self).answer(request));
        let server = auto::Builder::new(TokioExecutor::new());

        // Visitors leave, and the outages break connections.
        let _ = server.serve_connection(TokioIo::new(io), service).await;
    }

    async fn answer(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> Result<Response<Frames>, Infallible> {
        match request.uri().path() {
            "/poison" => return Ok(empty(500)),
            "/page" => {}
            _ => return Ok(empty(200)), // a health check, which notices none of this
        }

        let number = self.requests.fetch_add(1, SeqCst);
        if self.has(Outage::Frozen) {
            return pending().await;
        }

        sleep(WORK_TIME).await;
        if self.has(Outage::ServerError) || (self.has(Outage::Share) && number.is_multiple_of(2)) {
            return Ok(empty(503));
        }
        Ok(self.page())
    }

    fn page(&self) -> Response<Frames> {
        let mut head = Response::builder();
        let end = if self.has(Outage::BrokenBody) {
            Err("the worker has crashed")
        } else if self.has(Outage::GrpcTrailers) {
            head = head.header("content-type", "application/grpc");
            let unavailable = ("grpc-status".parse().unwrap(), 14.into());
            Ok(Frame::trailers(HeaderMap::from_iter([unavailable])))
        } else {
            Ok(Frame::data("od".into()))
        };

        // The pause lets the head leave first.
        let body_time = self.body_time.max(Duration::from_millis(2));
        let start = stream::iter([Ok(Frame::data("go".into()))]);
        let rest = stream::once(async move {
            sleep(body_time).await;
            end
        });
        head.body(StreamBody::new(start.chain(rest).boxed()))
            .unwrap()
    }
}

fn empty(status: u16) -> Response<Frames> {
    let head = Response::builder().status(status);
    head.body(StreamBody::new(stream::empty().boxed())).unwrap()
}

/// A request of one of 97 users. Every second one is a POST.
pub(crate) fn page_request(origin: &str, number: usize) -> Request<String> {
    let method = if number.is_multiple_of(2) {
        "GET"
    } else {
        "POST"
    };
    let head = Request::builder()
        .method(method)
        .uri(format!("{origin}/page"));
    head.header("x-user", number % 97)
        .body(String::new())
        .unwrap()
}

/// The poisonous requests that come with a visitor's request: one in ten, and a burst of 60.
pub(crate) fn poison_requests(origin: &str, number: usize) -> Vec<Request<String>> {
    let request = |cookie_len| {
        let head = Request::get(format!("{origin}/poison")).header("x-user", number);
        head.header("cookie", "x".repeat(cookie_len))
            .body(String::new())
            .unwrap()
    };

    match number % 100 {
        25 => (0..60).map(|_| request(1)).collect(),
        75 => vec![request(70_000)],
        _ if number.is_multiple_of(10) => vec![request(1)],
        _ => Vec::new(),
    }
}

/// Whether a request gets its head in time, and then the whole page.
pub(crate) async fn is_served<B: Body, E>(
    sending: impl Future<Output = Result<Response<B>, E>>,
    deadline: Duration,
) -> bool {
    let Ok(Ok(response)) = timeout(deadline, sending).await else {
        return false;
    };

    let body = response.into_body().collect().await;
    body.is_ok_and(|body| body.to_bytes() == "good")
}
