//! The body of a response from a pool, which holds the request's pick.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use http_body::{Body, Frame, SizeHint};
use pin_project_lite::pin_project;

use super::outcome::{OpenResponse, grpc_server_error};
use crate::lb::pool::slot::Picked;

pin_project! {
    /// The body of a response from a [`PoolClient`](crate::lb::pool::PoolClient). The response
    /// counts as an open request until its body ends or is dropped. The default is empty. Needs the
    /// feature `tower`.
    pub struct PoolBody<B> {
        #[pin]
        inner: Option<B>,
        open_response: Option<OpenResponse>,
    }
}

impl<B> PoolBody<B> {
    /// The pick that a response holds until its body has ended. With [`Picked::draining`], an
    /// application can end a long response when its backend is drained.
    pub fn picked(&self) -> Option<&Picked> {
        let open_response = self.open_response.as_ref()?;
        Some(&open_response.picked)
    }

    pub(super) const fn for_response(body: B, open_response: Option<OpenResponse>) -> Self {
        Self {
            inner: Some(body),
            open_response,
        }
    }
}

impl<B> Default for PoolBody<B> {
    fn default() -> Self {
        Self {
            inner: None,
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
        let this = self.project();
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
        self.inner.as_ref().is_none_or(B::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        match &self.inner {
            Some(body) => body.size_hint(),
            None => SizeHint::with_exact(0),
        }
    }
}

impl<B> fmt::Debug for PoolBody<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PoolBody")
            .field("picked", &self.picked())
            .finish_non_exhaustive()
    }
}
