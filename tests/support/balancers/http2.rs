//! An HTTP/2 client whose streams stay open at one backend, as those of gRPC or a browser do.

use std::net::SocketAddr;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty};
use hyper::{Request, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{net::TcpStream, sync::OwnedMutexGuard, task::JoinHandle};

use crate::support::{balancers::http::Backend, wait::until};

/// Two streams on one connection. With that, no count of sockets matches the number of requests.
pub(crate) struct LongStreams {
    gate: OwnedMutexGuard<()>,
    answers: Vec<JoinHandle<()>>,
}

impl LongStreams {
    /// Begins streams until two have reached the backend.
    pub(crate) async fn open(front: SocketAddr, backend: &Backend) -> Self {
        let mut streams = Self {
            gate: backend.gate.clone().lock_owned().await,
            answers: Vec::new(),
        };
        let stream = TokioIo::new(TcpStream::connect(front).await.unwrap());
        let (sender, connection) = http2::handshake(TokioExecutor::new(), stream)
            .await
            .unwrap();
        tokio::spawn(connection);
        let first = backend.slow_requests();
        while backend.slow_requests() < first + 2 {
            let before = backend.slow_requests();
            let mut sender = sender.clone();
            let request = Request::get(format!("http://test/slow?at={}", backend.name));
            let answer = tokio::spawn(async move {
                let response = sender
                    .send_request(request.body(Empty::<Bytes>::new()).unwrap())
                    .await
                    .unwrap();
                assert_eq!(response.status(), 200);
                response.collect().await.unwrap();
            });
            until("the stream arrives", || {
                answer.is_finished() || backend.slow_requests() > before
            })
            .await;
            streams.answers.push(answer);
        }
        streams
    }

    /// Lets the backend answer, and asserts that every stream gets its whole answer.
    pub(crate) async fn finish(self) {
        drop(self.gate);
        for answer in self.answers {
            answer.await.unwrap();
        }
    }
}
