//! Connects a client to its backends in memory, so that a test can run on paused time.

use std::io::{self, ErrorKind};
use std::task::{Context, Poll};
use std::{pin::Pin, sync::Arc};

use hyper::Uri;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio::time::sleep;
use tower::{service_fn, util::BoxCloneSyncService};

use super::outage::{HANDSHAKE_TIME, Outage, Site};

pub(super) type Connector = BoxCloneSyncService<Uri, TokioIo<Pipe>, io::Error>;

/// A connector for backends whose ports are 1, 2 and so on.
pub(super) fn connector(sites: Vec<Arc<Site>>) -> Connector {
    Connector::new(service_fn(move |backend: Uri| {
        let index = usize::from(backend.port_u16().unwrap()) - 1;
        connect(Arc::clone(&sites[index]))
    }))
}

async fn connect(site: Arc<Site>) -> io::Result<TokioIo<Pipe>> {
    if site.has(Outage::Refused) {
        return Err(ErrorKind::ConnectionRefused.into());
    }
    if site.has(Outage::SlowHandshake) {
        sleep(HANDSHAKE_TIME).await;
    }

    let (near, far) = tokio::io::duplex(1 << 16);
    tokio::spawn(site.serve(far));
    Ok(TokioIo::new(Pipe(near)))
}

/// A stream in memory that hyper-util's `Client` accepts.
pub(super) struct Pipe(DuplexStream);

impl Connection for Pipe {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl AsyncRead for Pipe {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Pipe {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
