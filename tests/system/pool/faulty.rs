//! A backend of HTTP/1 and HTTP/2 that fails as it is told, and counts what arrives.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::{convert::Infallible, future::pending, net::SocketAddr, pin::pin, time::Duration};

use futures_util::stream;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Bytes, Frame, Incoming};
use hyper::{HeaderMap, Request, Response, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{Notify, watch};
use tokio::{task::JoinSet, time::sleep};
use tower::BoxError;

use crate::support::ports::reserved_port;

/// How often each request has arrived, by its method and path.
pub(super) type Arrivals = Arc<Mutex<BTreeMap<String, u32>>>;
type Frames = StreamBody<stream::Iter<std::vec::IntoIter<Result<Frame<Bytes>, Infallible>>>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    None,
    Refused,
    AcceptsAndCloses,
    Hangs,
    /// Open connections stay silent, and new ones get no answer.
    Blackholed,
    Only5xx,
    /// The second request of each connection ends it.
    ClosesKept,
    Restarts,
    /// Each connection is shut down gracefully at its third request.
    GoAway,
    /// Each connection gets a GOAWAY that takes none of its streams.
    GoAwayAtOnce,
    /// Each connection gets a GOAWAY with an error, after its first request was processed.
    GoAwayTooLate,
    GrpcInHead,
    GrpcInTrailers,
}

pub(super) struct Faulty {
    pub(super) address: SocketAddr,
    pub(super) fault: watch::Sender<Fault>,
    _task: JoinSet<()>,
}

impl Faulty {
    pub(super) fn start(arrivals: &Arrivals) -> Self {
        let address = reserved_port();
        let (fault, told) = watch::channel(Fault::None);
        let mut task = JoinSet::new();
        task.spawn(run(listen(address, 128), told, Arc::clone(arrivals)));
        Self {
            address,
            fault,
            _task: task,
        }
    }
}

fn listen(address: SocketAddr, backlog: u32) -> TcpListener {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    // A child that is being forked may still have the last listener.
    socket.set_reuseport(true).unwrap();
    socket.bind(address).unwrap();
    socket.listen(backlog).unwrap()
}

async fn run(mut listener: TcpListener, mut told: watch::Receiver<Fault>, arrivals: Arrivals) {
    let address = listener.local_addr().unwrap();
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Ok((stream, _)) = listener.accept() => {
                connections.spawn(serve(stream, told.clone(), Arc::clone(&arrivals)));
                continue;
            }
            Ok(()) = told.changed() => {}
        }
        let fault = *told.borrow();
        match fault {
            Fault::Refused => return,
            Fault::AcceptsAndCloses | Fault::GoAwayAtOnce | Fault::GoAwayTooLate => {
                connections.abort_all();
            }
            Fault::Restarts => {
                connections.abort_all();
                drop(listener);
                sleep(Duration::from_millis(300)).await;
                listener = listen(address, 128);
            }
            Fault::Blackholed => {
                // The kernel drops every SYN for a listener whose queue is full.
                drop(listener);
                let _full = (listen(address, 0), TcpStream::connect(address).await);
                return pending().await;
            }
            _ => {}
        }
    }
}

async fn serve(
    mut stream: TcpStream,
    told: watch::Receiver<Fault>,
    arrivals: Arrivals,
) -> Result<(), BoxError> {
    const EMPTY_SETTINGS: &[u8] = b"\0\0\0\x04\0\0\0\0\0";
    /// A GOAWAY whose last stream is 0.
    const TAKES_NOTHING: &[u8] = b"\0\0\x08\x07\0\0\0\0\0\0\0\0\0\0\0\0\0";

    stream.set_nodelay(true)?;
    let fault = *told.borrow();
    match fault {
        Fault::AcceptsAndCloses => {}
        Fault::GoAwayAtOnce => {
            stream.write_all(EMPTY_SETTINGS).await?;
            stream.read_exact(&mut [0; 80]).await?; // into the first request
            stream.write_all(TAKES_NOTHING).await?;
            tokio::io::copy(&mut stream, &mut tokio::io::sink()).await?;
        }
        Fault::GoAwayTooLate => {
            let mut connection = h2::server::handshake(stream).await?;
            let (request, _unanswered) = connection.accept().await.ok_or("a check")??;
            count(&arrivals, &request);
            connection.abrupt_shutdown(h2::Reason::INTERNAL_ERROR);
            std::future::poll_fn(|cx| connection.poll_closed(cx)).await?;
        }
        _ => serve_http(stream, told, arrivals).await,
    }
    Ok(())
}

async fn serve_http(stream: TcpStream, told: watch::Receiver<Fault>, arrivals: Arrivals) {
    let (requests, is_worn) = (AtomicU32::new(0), Arc::new(Notify::new()));
    let wear = Arc::clone(&is_worn);
    let service = service_fn(move |request| {
        count(&arrivals, &request);
        let (fault, earlier) = (*told.borrow(), requests.fetch_add(1, SeqCst));
        if fault == Fault::GoAway && earlier >= 2 {
            wear.notify_one();
        }
        answer(
            request,
            if fault == Fault::ClosesKept && earlier == 0 {
                Fault::None
            } else {
                fault
            },
        )
    });
    let server = auto::Builder::new(TokioExecutor::new());
    let mut connection = pin!(server.serve_connection(TokioIo::new(stream), service));
    tokio::select! {
        _ = connection.as_mut() => return,
        () = is_worn.notified() => {}
    }
    connection.as_mut().graceful_shutdown();
    let _ = connection.await;
}

fn count<B>(arrivals: &Arrivals, request: &Request<B>) {
    *arrivals
        .lock()
        .unwrap()
        .entry(format!("{} {}", request.method(), request.uri().path()))
        .or_default() += 1;
}

async fn answer(request: Request<Incoming>, fault: Fault) -> std::io::Result<Response<Frames>> {
    // These faults are for the pool to find in requests, so the health check passes.
    let agent = request.headers().get("user-agent");
    let is_check = agent.is_some_and(|agent| agent == "health-check");
    let fault = if is_check && fault != Fault::Blackholed {
        Fault::None
    } else {
        fault
    };

    request.collect().await.map_err(std::io::Error::other)?;
    let grpc = Response::builder().header("content-type", "application/grpc");
    let unavailable = HeaderMap::from_iter([("grpc-status".parse().unwrap(), 14.into())]);
    let (head, frames) = match fault {
        Fault::Hangs | Fault::Blackholed => pending().await,
        Fault::ClosesKept => return Err(std::io::Error::other("closed")),
        Fault::Only5xx => (Response::builder().status(500), vec![]),
        Fault::GrpcInHead => (grpc.header("grpc-status", 14), vec![]),
        Fault::GrpcInTrailers => (grpc, vec![Ok(Frame::trailers(unavailable))]),
        _ => (Response::builder(), vec![Ok(Frame::data("good".into()))]),
    };
    Ok(head.body(StreamBody::new(stream::iter(frames))).unwrap())
}
