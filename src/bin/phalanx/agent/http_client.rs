//! The agent's HTTP client: one request on one connection, through hyper. It follows no redirect
//! and uses no proxy.

mod tolerant;

use std::{
    error::Error as _,
    fmt::Write as _,
    io,
    sync::{Arc, Mutex, Weak},
};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::{
    Request, Response,
    body::{Frame, Incoming},
    client::conn::{http1, http2},
    http::uri::PathAndQuery,
    rt::Executor,
};
use hyper_util::rt::TokioIo;
use phalanx_node::util::task::boxed;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    task::JoinSet,
};

use self::tolerant::{TolerantStream, not_http};
use crate::agent::sync::lock;

/// hyper's default of 100 is too few for some applications' cookies.
const HEADERS_MAX: usize = 1_000;

/// A connection with or without TLS.
pub(super) trait HttpStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> HttpStream for T {}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum HttpMode {
    Http1,
    /// HTTP/1, but only the status line of the response is awaited and read.
    StatusOnly,
    Http2,
}

/// A response whose body is still to be read. Dropping it closes the connection.
pub(super) struct HttpReply {
    pub(super) response: Response<Incoming>,
    _tasks: Arc<Mutex<JoinSet<()>>>,
}

impl HttpReply {
    /// Returns the next part of the body, or the trailers; `None` at the end.
    pub(super) async fn frame(&mut self) -> io::Result<Option<Frame<Bytes>>> {
        let frame = self.response.frame().await.transpose();
        frame.map_err(|_| invalid_data("the response is incomplete"))
    }
}

/// Spawns a connection's tasks into a set that the request owns, so that none outlives a request
/// that has timed out.
#[derive(Clone)]
struct Spawner(Weak<Mutex<JoinSet<()>>>);

impl<F: Future + Send + 'static> Executor<F> for Spawner {
    fn execute(&self, work: F) {
        if let Some(tasks) = self.0.upgrade() {
            // The response gets the connection's error too.
            lock(&tasks).spawn(boxed(async { _ = work.await }));
        }
    }
}

/// Sends a request, and waits for the head of the response. No error quotes either of them.
pub(super) async fn send(
    stream: Box<dyn HttpStream>,
    mode: HttpMode,
    request: Request<Bytes>,
) -> io::Result<HttpReply> {
    let tasks = Arc::default();
    let request = request.map(Full::new);
    let spawner = Spawner(Arc::downgrade(&tasks));

    let response = handshake_and_send(stream, mode, request, &spawner).await;
    let response = response.map_err(|error| to_io_error(&error, mode))?;
    Ok(HttpReply {
        response,
        _tasks: tasks,
    })
}

async fn handshake_and_send(
    stream: Box<dyn HttpStream>,
    mode: HttpMode,
    request: Request<Full<Bytes>>,
    spawner: &Spawner,
) -> hyper::Result<Response<Incoming>> {
    if mode == HttpMode::Http2 {
        let io = TokioIo::new(stream);
        let (mut sender, connection) = http2::handshake(spawner.clone(), io).await?;
        spawner.execute(connection);
        return sender.send_request(request).await;
    }

    let is_status_only = mode == HttpMode::StatusOnly;
    let stream = TolerantStream::new(stream, is_status_only);
    let (mut sender, connection) = http1::Builder::new()
        .title_case_headers(true)
        .allow_spaces_after_header_name_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .ignore_invalid_headers_in_responses(true)
        .max_headers(HEADERS_MAX)
        .handshake(TokioIo::new(stream))
        .await?;

    let response = sender.send_request(request);
    spawner.execute(connection);
    response.await
}

/// The target of a request for a path that begins with `/`. Encodes the characters that hyper
/// refuses.
pub(super) fn target(path: &str) -> io::Result<PathAndQuery> {
    if let Ok(target) = path.parse() {
        return Ok(target);
    }

    let mut encoded = String::new();
    for character in path.chars() {
        if matches!(character, '"' | '<' | '>' | '`') {
            // Writing to a string cannot fail.
            let _ = write!(encoded, "%{:02X}", u32::from(character));
        } else {
            encoded.push(character);
        }
    }

    encoded.parse::<PathAndQuery>().map_err(io::Error::other)
}

/// Returns the socket or TLS error behind one of hyper's, or else a message that does not depend on
/// timing.
fn to_io_error(error: &hyper::Error, mode: HttpMode) -> io::Error {
    let source = error
        .source()
        .and_then(|source| source.downcast_ref::<io::Error>());

    // This kind covers TLS errors and `not_http`, whose messages say more than those below.
    if let Some(cause) = source
        && cause.kind() == io::ErrorKind::InvalidData
    {
        return invalid_data(&cause.to_string());
    }
    if mode == HttpMode::Http2 {
        return invalid_data("no response over HTTP/2");
    }

    match source {
        Some(cause) => cause.kind().into(),
        None if error.is_parse() => not_http(),
        None => invalid_data("connection closed without a response"),
    }
}

pub(super) fn invalid_data(text: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}
