//! The bodies that pass through a pool's layer. A request's body can be taken back until it is
//! read; a response's body holds its pick.

use std::fmt;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use http_body::{Body, Frame, SizeHint};
use pin_project_lite::pin_project;

use super::outcome::{OpenResponse, grpc_server_error};
use crate::lb::pool::slot::Picked;
use crate::util::sync::lock;

pin_project! {
    /// The body of a response from a [`PoolClient`](crate::lb::PoolClient). The response counts as
    /// an open request until its body ends or is dropped. The default is empty. Needs the feature
    /// `tower`.
    pub struct PoolBody<B> {
        #[pin]
        inner: Option<B>,
        // A request's body, until it is first read.
        shared_body: Option<Arc<SharedBody<B>>>,
        open_response: Option<OpenResponse>,
    }
}

/// A request's body, shared by the layer and the client.
pub(super) struct SharedBody<B> {
    body: Mutex<Option<B>>,
    was_accessed: AtomicBool,
}

impl<B> SharedBody<B> {
    pub(super) fn new(body: B) -> Arc<Self> {
        Arc::new(Self {
            body: Mutex::new(Some(body)),
            was_accessed: AtomicBool::new(false),
        })
    }

    /// Whether the client has requested the body's length or data. The client needs the length to
    /// write the head, so without an access it has sent nothing.
    pub(super) fn was_accessed(&self) -> bool {
        self.was_accessed.load(SeqCst)
    }

    /// Returns the body if the client has dropped it unread.
    pub(super) fn take_back(self: Arc<Self>) -> Option<B> {
        let unshared = Arc::into_inner(self)?;
        unshared.take()
    }

    fn take(&self) -> Option<B> {
        self.was_accessed.store(true, SeqCst);
        lock(&self.body).take()
    }

    /// Reads the body, and records the access.
    fn with_body<R>(&self, read: impl FnOnce(&B) -> R) -> Option<R> {
        self.was_accessed.store(true, SeqCst);
        lock(&self.body).as_ref().map(read)
    }
}

impl<B> PoolBody<B> {
    /// The pick that a response holds until its body has ended. With [`Picked::draining`], an
    /// application can end a long response when its backend is drained.
    pub fn picked(&self) -> Option<&Picked> {
        let open_response = self.open_response.as_ref()?;
        Some(&open_response.picked)
    }

    pub(super) fn for_request(shared_body: &Arc<SharedBody<B>>) -> Self {
        Self {
            inner: None,
            shared_body: Some(Arc::clone(shared_body)),
            open_response: None,
        }
    }

    pub(super) const fn for_response(body: B, open_response: Option<OpenResponse>) -> Self {
        Self {
            inner: Some(body),
            shared_body: None,
            open_response,
        }
    }

    fn with_body<R>(&self, read: impl FnOnce(&B) -> R) -> Option<R> {
        match &self.shared_body {
            Some(shared_body) => shared_body.with_body(read),
            None => self.inner.as_ref().map(read),
        }
    }
}

impl<B> Default for PoolBody<B> {
    fn default() -> Self {
        Self {
            inner: None,
            shared_body: None,
            open_response: None,
        }
    }
}

/// Wraps the body of a response that the application creates itself, such as an error page.
impl<B> From<B> for PoolBody<B> {
    fn from(body: B) -> Self {
        Self::for_response(body, None)
    }
}

impl<B: Body> Body for PoolBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        let mut this = self.project();
        // The first read moves a request's body here, after which the layer cannot take it back.
        if let Some(shared_body) = this.shared_body.take() {
            this.inner.set(shared_body.take());
        }

        let Some(mut inner) = this.inner.as_pin_mut() else {
            return Poll::Ready(None);
        };

        let frame = ready!(inner.as_mut().poll_frame(cx));
        let has_ended = match &frame {
            Some(Ok(frame)) => frame.is_trailers() || inner.is_end_stream(),
            Some(Err(_)) | None => true,
        };
        if !has_ended {
            return Poll::Ready(frame);
        }

        // The request no longer counts as open once `open_response` is dropped.
        if let Some(open_response) = this.open_response.take() {
            let error = match &frame {
                Some(Ok(frame)) => frame.trailers_ref().and_then(grpc_server_error),
                Some(Err(_)) => Some("a response has broken off"),
                None => None,
            };
            match error {
                Some(error) => open_response.fail(&error),
                None => open_response.succeed(),
            }
        }

        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.with_body(B::is_end_stream).unwrap_or(true)
    }

    fn size_hint(&self) -> SizeHint {
        self.with_body(B::size_hint)
            .unwrap_or_else(|| SizeHint::with_exact(0))
    }
}

impl<B> fmt::Debug for PoolBody<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PoolBody")
            .field("picked", &self.picked())
            .finish_non_exhaustive()
    }
}
