//! Stream kinds and length-prefixed frames. Lengths are checked before allocating; reads and writes
//! have deadlines.

use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use phalanx_proto::wire::limits::{FRAME_STEP, FRAME_TIMEOUT, HEADER_TIMEOUT};
use quinn::{RecvStream, SendStream};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _},
    time::timeout,
};

/// The first byte of a stream.
pub(crate) const HELLO: u8 = 0;
pub(crate) const MESSAGES: u8 = 1;
pub(crate) const EXCHANGE: u8 = 2;
pub(crate) const ECHO: u8 = 3;
pub(crate) const DIRECT: u8 = 4;
pub(crate) const MORE_STREAMS: u8 = 5;
/// The initial size of a frame's buffer.
const BUFFER_LEN_MIN: usize = 16 * 1024;
/// A full buffer grows by this multiple of its length.
const BUFFER_GROWTH_FACTOR: usize = 3;
/// The size of a frame's header, which is the length of its body.
const HEADER_LEN: usize = size_of::<u32>();

/// Why a stream cannot continue.
#[derive(Debug, PartialEq, Eq)]
pub enum FrameError {
    /// The stream was reset or truncated, or the connection is closed.
    Lost,
    /// No frame began in time.
    Silent,
    TooSlow,
    TooLarge(usize),
}

/// Reads a frame of at most `max` bytes, which must begin within `start_timeout`. Returns `None` at
/// the end of the stream.
pub async fn read_frame(
    recv: &mut (impl AsyncRead + Unpin),
    start_timeout: Duration,
    max: usize,
) -> Result<Option<Bytes>, FrameError> {
    let size = read_len(recv, start_timeout, || HEADER_TIMEOUT, max).await?;
    let Some(size) = size else {
        return Ok(None);
    };

    let ignore_progress = |_| Ok(());
    let body = read_body(recv, size, FRAME_TIMEOUT, ignore_progress).await?;
    Ok(Some(body))
}

/// Reads a frame's header, which must begin within `start_timeout` and then end within
/// `rest_timeout`.
pub(crate) async fn read_len(
    recv: &mut (impl AsyncRead + Unpin),
    start_timeout: Duration,
    rest_timeout: impl FnOnce() -> Duration,
    max: usize,
) -> Result<Option<usize>, FrameError> {
    let mut header = [0; HEADER_LEN];
    let first_read = timeout(start_timeout, recv.read(&mut header))
        .await
        .map_err(|_| FrameError::Silent)?;

    let received_len = first_read.map_err(|_| FrameError::Lost)?;
    if received_len == 0 {
        return Ok(None); // the end of the stream
    }
    if received_len < HEADER_LEN {
        with_timeout(rest_timeout(), recv.read_exact(&mut header[received_len..])).await?;
    }

    let size = u32::from_be_bytes(header) as usize;
    if size > max {
        Err(FrameError::TooLarge(size))
    } else {
        Ok(Some(size))
    }
}

/// Reads a frame's body in steps of `FRAME_STEP` bytes, each of which must arrive within
/// `step_timeout`. Passes the length so far to `on_step`.
pub(crate) async fn read_body(
    recv: &mut (impl AsyncRead + Unpin),
    size: usize,
    step_timeout: Duration,
    mut on_step: impl FnMut(usize) -> Result<(), FrameError>,
) -> Result<Bytes, FrameError> {
    let mut body = BytesMut::new();
    while body.len() < size {
        if !body.is_empty() {
            on_step(body.len())?;
        }

        match timeout(step_timeout, read_step(recv, &mut body, size)).await {
            Ok(outcome) => outcome?,
            Err(_) => return Err(FrameError::TooSlow),
        }
    }

    Ok(body.freeze())
}

/// Reads one step of a body. The buffer grows geometrically with the bytes received, not with the
/// length claimed.
async fn read_step(
    recv: &mut (impl AsyncRead + Unpin),
    body: &mut BytesMut,
    size: usize,
) -> Result<(), FrameError> {
    let end = size.min(body.len() + FRAME_STEP);
    while body.len() < end {
        let remaining = size - body.len();
        if body.len() == body.capacity() {
            let growth = BUFFER_LEN_MIN.max(BUFFER_GROWTH_FACTOR * body.len());
            body.reserve(remaining.min(growth));
        }

        let mut unfilled = (&mut *body).limit(remaining);
        match recv.read_buf(&mut unfilled).await {
            Ok(0) | Err(_) => return Err(FrameError::Lost),
            Ok(_) => {}
        }
    }

    Ok(())
}

/// Writes a short frame.
pub(crate) async fn write_frame(send: &mut SendStream, bytes: Bytes) -> Result<(), FrameError> {
    match timeout(FRAME_TIMEOUT, write_without_timeout(send, bytes)).await {
        Ok(outcome) => outcome,
        Err(_) => Err(FrameError::TooSlow),
    }
}

/// Writes a frame without a deadline, which the caller must add.
pub(super) async fn write_without_timeout(
    send: &mut SendStream,
    bytes: Bytes,
) -> Result<(), FrameError> {
    let size = u32::try_from(bytes.len()).map_err(|_| FrameError::TooLarge(bytes.len()))?;
    let mut chunks = [Bytes::copy_from_slice(&size.to_be_bytes()), bytes];
    send.write_all_chunks(&mut chunks)
        .await
        .map_err(|_| FrameError::Lost)
}

pub(crate) async fn write_kind(send: &mut SendStream, kind: u8) -> Result<(), FrameError> {
    with_timeout(FRAME_TIMEOUT, send.write_all(&[kind])).await
}

/// Reads the first byte of a stream that the peer opened.
pub(crate) async fn read_kind(
    recv: &mut RecvStream,
    time_limit: Duration,
) -> Result<u8, FrameError> {
    let mut kind = [0];
    with_timeout(time_limit, recv.read_exact(&mut kind)).await?;
    Ok(kind[0])
}

/// Awaits a stream operation with a deadline.
pub(super) async fn with_timeout<T, E>(
    time_limit: Duration,
    io: impl Future<Output = Result<T, E>>,
) -> Result<T, FrameError> {
    match timeout(time_limit, io).await {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(_)) => Err(FrameError::Lost),
        Err(_) => Err(FrameError::TooSlow),
    }
}
