//! HTTP responses, buffered or streamed, with restrictive security headers.

use std::{
    convert::Infallible,
    pin::Pin,
    task::{Context, Poll},
};

use hyper::{
    Response, StatusCode,
    body::{Body, Bytes, Frame, SizeHint},
    header::{CONTENT_TYPE, HeaderName, HeaderValue},
};
use tokio::sync::{mpsc, watch};

const SECURITY_HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cache-control", "no-store"),
    ("cross-origin-resource-policy", "same-origin"),
];

pub(super) struct HttpAnswer {
    pub(super) status: StatusCode,
    pub(super) content_type: &'static str,
    pub(super) content: Content,
}

pub(super) fn plain(status: StatusCode, text: &str) -> HttpAnswer {
    HttpAnswer {
        status,
        content_type: "text/plain; charset=utf-8",
        content: Content::buffered(text.to_owned()),
    }
}

impl HttpAnswer {
    pub(super) fn ok(content_type: &'static str, content: impl Into<Bytes>) -> Self {
        Self {
            status: StatusCode::OK,
            content_type,
            content: Content::buffered(content),
        }
    }

    pub(super) fn into_response(self) -> Response<Content> {
        let mut response = Response::new(self.content);
        *response.status_mut() = self.status;

        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(self.content_type));
        for (name, value) in SECURITY_HEADERS {
            let name = HeaderName::from_static(name);
            headers.insert(name, HeaderValue::from_static(value));
        }
        response
    }
}

pub(super) enum Content {
    /// `None` once hyper has taken the bytes.
    Buffered(Option<Bytes>),
    #[cfg_attr(
        not(feature = "ui"),
        expect(dead_code, reason = "only the live view streams")
    )]
    Live {
        chunks: mpsc::Receiver<Bytes>,
        /// Signalled for each chunk that hyper takes, which it does only while the client reads.
        progress: watch::Sender<()>,
    },
}

impl Content {
    fn buffered(content: impl Into<Bytes>) -> Self {
        let content: Bytes = content.into();
        if content.is_empty() {
            return Self::Buffered(None);
        }
        Self::Buffered(Some(content))
    }
}

impl Body for Content {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let next = match &mut *self {
            Self::Buffered(bytes) => Poll::Ready(bytes.take()),
            Self::Live { chunks, progress } => {
                let chunk = chunks.poll_recv(context);
                if chunk.is_ready() {
                    progress.send_replace(());
                }
                chunk
            }
        };
        let to_frame = |bytes| Ok(Frame::data(bytes));
        next.map(|chunk| chunk.map(to_frame))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Buffered(None))
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Buffered(content) => {
                let len = content.as_ref().map_or(0, Bytes::len);
                SizeHint::with_exact(len as u64)
            }
            Self::Live { .. } => SizeHint::default(),
        }
    }
}

#[cfg(all(test, feature = "ui"))]
mod tests {
    use std::task::Waker;

    use super::*;

    #[test]
    fn a_chunk_counts_as_progress_only_once_hyper_takes_it() {
        let (sender, chunks) = mpsc::channel(1);
        let (progress, mut progress_receiver) = watch::channel(());
        let mut body = Content::Live { chunks, progress };
        let mut context = Context::from_waker(Waker::noop());
        let mut read = || Pin::new(&mut body).poll_frame(&mut context);

        assert!(read().is_pending());

        sender.try_send(Bytes::from_static(b"view")).unwrap();
        assert!(!progress_receiver.has_changed().unwrap());

        assert!(read().is_ready());
        assert!(progress_receiver.has_changed().unwrap());

        progress_receiver.mark_unchanged();
        assert!(read().is_pending());
        assert!(!progress_receiver.has_changed().unwrap());
    }
}
