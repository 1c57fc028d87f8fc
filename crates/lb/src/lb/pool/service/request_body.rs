//! The body of a request to a backend. It streams, and buffers its first frames so that another
//! attempt can send it again.

use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};
use std::{fmt, pin::Pin};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use http_body_util::{BodyExt as _, combinators::UnsyncBoxBody};
use phalanx_node::util::{clock, sync::lock};
use tokio::time::Instant;

use super::BoxError;

/// The maximum number of bytes buffered for one request. Pingora's buffer for retries has the same
/// size.
const BUFFERED_BYTES_MAX: usize = 64 * 1024;
/// The maximum number of buffered frames, since tiny ones cost more than their bytes.
const BUFFERED_FRAMES_MAX: usize = 256;

/// The body that a [`PoolClient`](crate::lb::pool::PoolClient) passes to a backend's client. Needs
/// the feature `tower`.
pub struct RequestBody {
    /// `None` if the body is empty, and its request is idempotent.
    recording: Option<Arc<Mutex<Recording>>>,
    attempt: usize,
    /// The number of frames that this attempt has read.
    frames_read: usize,
}

/// A request's body across its attempts.
pub(super) struct Upload {
    /// `None` if the body is empty, and its request is idempotent.
    recording: Option<Arc<Mutex<Recording>>>,
}

/// The caller's body, with the frames that were read from it, so that a retry can replay them.
struct Recording {
    source_body: UnsyncBoxBody<Bytes, BoxError>,
    /// The frames that were read; `None` once they have exceeded the buffer's limits.
    buffered: Option<Vec<Frame<Bytes>>>,
    source_state: SourceState,
    /// Only the latest attempt may read.
    attempt: usize,
    /// Wakes the attempt that waits for the source, which must learn if it is replaced.
    waker: Option<Waker>,
    /// Whether the current attempt's client has requested the body's length or data.
    was_accessed: bool,
    last_read: Option<Instant>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SourceState {
    Open,
    Ended,
    Failed,
}

impl Upload {
    pub(super) fn new(
        body: impl Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
        is_idempotent: bool,
    ) -> Self {
        if is_idempotent && body.is_end_stream() {
            return Self { recording: None };
        }

        let recording = Recording {
            source_body: body.map_err(Into::into).boxed_unsync(),
            buffered: Some(Vec::new()),
            source_state: SourceState::Open,
            attempt: 0,
            waker: None,
            was_accessed: false,
            last_read: None,
        };
        Self {
            recording: Some(Arc::new(Mutex::new(recording))),
        }
    }

    /// Returns the complete body for a new attempt, unless a part of it is lost.
    pub(super) fn body_for_attempt(&self) -> Option<RequestBody> {
        let mut body = RequestBody {
            recording: self.recording.clone(),
            attempt: 0,
            frames_read: 0,
        };
        let Some(recording) = &self.recording else {
            return Some(body);
        };

        let recording = lock(recording);
        let has_lost_frames = recording.buffered.is_none();
        if has_lost_frames || recording.source_state == SourceState::Failed {
            return None;
        }

        body.attempt = recording.attempt;
        Some(body)
    }

    /// Revokes the access of a failed attempt's client to the body. Returns whether that client may
    /// have requested its length or data.
    pub(super) fn end_attempt(&self) -> bool {
        let Some(recording) = &self.recording else {
            return true;
        };

        let mut recording = lock(recording);
        recording.attempt += 1;
        if let Some(waker) = recording.waker.take() {
            waker.wake();
        }

        std::mem::take(&mut recording.was_accessed)
    }

    /// Whether the caller's own body has failed, as when a client aborts an upload.
    pub(super) fn has_failed(&self) -> bool {
        self.recording
            .as_ref()
            .is_some_and(|recording| lock(recording).source_state == SourceState::Failed)
    }

    /// Whether the backend waits for the caller's next frame.
    pub(super) fn is_waiting_for_caller(&self) -> bool {
        self.recording
            .as_ref()
            .is_some_and(|recording| lock(recording).waker.is_some())
    }

    pub(super) fn last_read(&self) -> Option<Instant> {
        let recording = self.recording.as_ref()?;
        lock(recording).last_read
    }
}

impl Recording {
    fn poll_source(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.source_state == SourceState::Ended {
            return Poll::Ready(None);
        }

        let polled = Pin::new(&mut self.source_body).poll_frame(cx);
        self.waker = if polled.is_pending() {
            Some(cx.waker().clone())
        } else {
            None
        };
        let frame = ready!(polled);

        self.last_read = Some(clock::monotonic());
        match &frame {
            Some(Ok(frame)) => self.buffer_frame(frame),
            Some(Err(_)) => self.source_state = SourceState::Failed,
            None => self.source_state = SourceState::Ended,
        }
        Poll::Ready(frame)
    }

    fn buffer_frame(&mut self, frame: &Frame<Bytes>) {
        let Some(frames) = &mut self.buffered else {
            return;
        };

        frames.push(copy_frame(frame));
        if frames.len() > BUFFERED_FRAMES_MAX || data_len(frames) > BUFFERED_BYTES_MAX {
            self.buffered = None;
        }
    }

    fn buffered_from(&self, first: usize) -> &[Frame<Bytes>] {
        self.buffered
            .as_ref()
            .and_then(|frames| frames.get(first..))
            .unwrap_or_default()
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = self.get_mut();
        let Some(recording) = &this.recording else {
            return Poll::Ready(None);
        };

        let mut recording = lock(recording);
        if recording.attempt != this.attempt {
            return Poll::Ready(Some(Err("the request has gone to another backend".into())));
        }

        recording.was_accessed = true;
        let frame = match recording.buffered_from(this.frames_read).first() {
            Some(frame) => Some(Ok(copy_frame(frame))),
            None => ready!(recording.poll_source(cx)),
        };

        this.frames_read = this.frames_read.saturating_add(1);
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        let Some(recording) = &self.recording else {
            return true;
        };

        let mut recording = lock(recording);
        let has_ended =
            recording.source_state == SourceState::Ended || recording.source_body.is_end_stream();

        // A client can send an empty body without asking for its length or data, so this counts as
        // an access.
        if has_ended {
            recording.was_accessed = true;
        }

        let is_current_attempt = recording.attempt == self.attempt;
        has_ended && is_current_attempt && recording.buffered_from(self.frames_read).is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        let Some(recording) = &self.recording else {
            return SizeHint::with_exact(0);
        };

        let mut recording = lock(recording);
        recording.was_accessed = true;

        let buffered_len = data_len(recording.buffered_from(self.frames_read)) as u64;
        match recording.source_body.size_hint().exact() {
            Some(unread_len) => SizeHint::with_exact(buffered_len + unread_len),
            None => SizeHint::new(),
        }
    }
}

impl fmt::Debug for RequestBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RequestBody")
            .field("attempt", &self.attempt)
            .finish_non_exhaustive()
    }
}

fn copy_frame(frame: &Frame<Bytes>) -> Frame<Bytes> {
    match frame.trailers_ref() {
        Some(trailers) => Frame::trailers(trailers.clone()),
        None => Frame::data(frame.data_ref().cloned().unwrap_or_default()),
    }
}

fn data_len(frames: &[Frame<Bytes>]) -> usize {
    frames
        .iter()
        .filter_map(Frame::data_ref)
        .map(Bytes::len)
        .sum()
}
