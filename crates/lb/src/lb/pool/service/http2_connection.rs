//! One HTTP/2 connection: how it is established and driven, and how many streams it accepts.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::{error::Error, fmt, future::poll_fn, pin::Pin};

use http::Uri;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper::rt;
use hyper_util::rt::TokioTimer;
use phalanx_node::util::sync::lock;
use tokio::sync::watch;
use tower_service::Service;

use super::{BoxError, request_body::RequestBody};

/// The largest window (RFC 9113, 6.9.1). With a smaller one, a few paused downloads would stop all
/// other responses.
const CONNECTION_WINDOW: u32 = (1 << 31) - 1;
/// The maximum number of streams on a connection: about as many of hyper's stream windows, of 2 MiB
/// each, as fit into the connection's window.
const STREAMS_MAX: usize = 1_000;
/// The limit that h2 reports until the backend's settings arrive. No backend is likely to choose
/// it.
const STREAMS_UNKNOWN: usize = 1_234_567_891;
/// The limit of a response's headers, near Envoy's 60 KiB. hyper's 16 KiB is too little for large
/// cookies.
const HEADERS_LEN_MAX: u32 = 64 * 1024;

pub(super) type AdjustBuilder = dyn Fn(&mut Builder<Http2Executor>) + Send + Sync;
type SocketTask = Pin<Box<dyn Future<Output = ()> + Send>>;

pub(super) struct Http2Connection {
    pub(super) sender: SendRequest<RequestBody>,
    streams_max: watch::Receiver<usize>,
}

impl Http2Connection {
    pub(super) async fn open<C>(
        mut connector: C,
        backend: Uri,
        adjust: Arc<AdjustBuilder>,
    ) -> Result<Self, BoxError>
    where
        C: Service<Uri, Error: Into<BoxError>>,
        C::Response: rt::Read + rt::Write + Unpin + Send + 'static,
    {
        let ready = poll_fn(|cx| connector.poll_ready(cx));
        ready.await.map_err(Into::into)?;
        let stream = connector.call(backend).await.map_err(Into::into)?;

        let executor = Http2Executor::default();
        let mut builder = Builder::new(executor.clone());
        builder.timer(TokioTimer::new());
        builder.initial_connection_window_size(CONNECTION_WINDOW);
        builder.initial_max_send_streams(STREAMS_UNKNOWN);
        builder.max_header_list_size(HEADERS_LEN_MAX);
        adjust(&mut builder);

        let (sender, mut dispatcher) = builder.handshake(stream).await?;

        let (limit_sender, mut streams_max) = watch::channel(STREAMS_UNKNOWN);
        // Each poll of the dispatcher also publishes the backend's current limit of streams.
        let dispatcher = poll_fn(move |cx| {
            let current_limit = dispatcher.current_max_send_streams();
            limit_sender.send_if_modified(|limit| {
                let previous_limit = std::mem::replace(limit, current_limit);
                previous_limit != current_limit
            });
            Pin::new(&mut dispatcher).poll(cx)
        });

        let socket = executor.take_socket_task();
        // The task ends after the last sender and the last stream. The requests report its errors.
        tokio::spawn(async move { tokio::join!(biased; socket, dispatcher) });

        // hyper's handshake ends before the backend has said anything (RFC 9113, 3.4).
        let settings = streams_max.wait_for(|limit| *limit != STREAMS_UNKNOWN);
        if settings.await.is_err() {
            return Err("the backend has closed the connection without speaking HTTP/2".into());
        }

        Ok(Self {
            sender,
            streams_max,
        })
    }

    pub(super) fn streams_max(&self) -> usize {
        let backend_limit = *self.streams_max.borrow();
        backend_limit.clamp(1, STREAMS_MAX)
    }
}

/// Spawns hyper's tasks, except the one that the handshake makes for the socket.
///
/// The socket's future shares a task with hyper's dispatcher of requests. Otherwise a GOAWAY could
/// arrive in the middle of a dispatch, and hyper would report a request as refused that h2 still
/// sends.
#[derive(Clone, Default)]
#[expect(
    unnameable_types,
    reason = "an application sees it only as the parameter of hyper's builder"
)]
pub struct Http2Executor(Arc<SocketTaskSlot>);

#[derive(Default)]
struct SocketTaskSlot {
    task: Mutex<Option<SocketTask>>,
    /// Whether the slot accepts no task any more, so that all further tasks are spawned.
    is_closed: AtomicBool,
}

impl Http2Executor {
    fn take_socket_task(&self) -> SocketTask {
        self.0.is_closed.store(true, Relaxed);
        lock(&self.0.task)
            .take()
            .unwrap_or_else(|| Box::pin(async {}))
    }
}

impl<F: Future<Output = ()> + Send + 'static> rt::Executor<F> for Http2Executor {
    fn execute(&self, task: F) {
        // The first task is the socket's. It closes the slot.
        let was_closed = self.0.is_closed.swap(true, Relaxed);
        if was_closed {
            tokio::spawn(task);
        } else {
            *lock(&self.0.task) = Some(Box::pin(task));
        }
    }
}

impl fmt::Debug for Http2Executor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Http2Executor").finish_non_exhaustive()
    }
}

/// The error of a connection that could not be made, so that no request was sent.
#[derive(Clone, Debug)]
pub(super) struct NotConnected(pub(super) Arc<dyn Error + Send + Sync>);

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
