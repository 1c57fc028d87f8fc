//! A sound backend with pages, streams and downloads, behind a firewall that can forget its
//! connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::{convert::Infallible, future::pending, net::SocketAddr, pin::pin};

use futures_util::stream::{self, BoxStream, StreamExt as _};
use http_body_util::StreamBody;
use hyper::body::{Bytes, Frame, Incoming};
use hyper::{Request, Response, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::net::{TcpListener, TcpStream};
use tokio::{sync::Notify, task::JoinSet};

const STREAMS_MAX: u32 = 10;
static VIDEO: [u8; 65_536] = [0; 65_536];

type Frames = StreamBody<BoxStream<'static, Result<Frame<Bytes>, Infallible>>>;

pub(super) struct Shop {
    pub(super) address: SocketAddr,
    pub(super) state: Arc<ShopState>,
    _task: JoinSet<()>,
}

#[derive(Default)]
pub(super) struct ShopState {
    /// Closes the open connections.
    pub(super) restart: Notify,
    /// Silences the open connections.
    pub(super) forget: Notify,
    pub(super) video_bytes: AtomicUsize,
}

impl Shop {
    pub(super) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let state = Arc::<ShopState>::default();
        let shared = Arc::clone(&state);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                connections.spawn(serve(stream, address.port(), Arc::clone(&shared)));
            }
        });
        Self {
            address,
            state,
            _task: task,
        }
    }
}

async fn serve(stream: TcpStream, port: u16, state: Arc<ShopState>) {
    let _ = stream.set_nodelay(true); // a check is gone at once
    let mut server = auto::Builder::new(TokioExecutor::new());
    server.http2().max_concurrent_streams(STREAMS_MAX);
    let service = service_fn(|request| answer(request, port, Arc::clone(&state)));
    let mut connection = pin!(server.serve_connection(TokioIo::new(stream), service));
    tokio::select! {
        biased;
        () = state.restart.notified() => {}
        () = state.forget.notified() => pending().await,
        _ = &mut connection => {}
    }
}

async fn answer(
    request: Request<Incoming>,
    port: u16,
    state: Arc<ShopState>,
) -> hyper::http::Result<Response<Frames>> {
    let head = Response::builder().header("x-port", port);
    let good = stream::iter([Bytes::from("good")]);
    let video = stream::repeat_with(move || {
        state.video_bytes.fetch_add(VIDEO.len(), SeqCst);
        Bytes::from_static(&VIDEO)
    });
    let (head, body) = match request.uri().path() {
        "/slow" | "/grpc.health.v1.Health/Check" => pending().await,
        "/broken" => (head.status(500), stream::empty().boxed()),
        "/events" => (head, good.chain(stream::pending()).boxed()),
        "/video" => (head, video.boxed()),
        "/login" => (head.header("set-cookie", "x".repeat(20_000)), good.boxed()),
        _ => (head, good.boxed()),
    };
    head.body(StreamBody::new(body.map(Frame::data).map(Ok).boxed()))
}
