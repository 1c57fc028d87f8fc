//! Lets hyper talk to the shell scripts and small servers that answer health checks.
//!
//! Such servers answer before the request arrives, state a wrong length, never end their headers,
//! or close TLS without notice. Balancers accept that, and hyper alone does not.

use std::{
    io,
    ops::Range,
    pin::Pin,
    task::{Context, Poll, Waker, ready},
};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The maximum number of bytes read in search of the final status line.
const HEAD_LEN_MAX: usize = 16 * 1024;
const READ_BUFFER_LEN: usize = 4_096;
const VERSION_PREFIX: &[u8] = b"HTTP/1.";
/// The position of the code in a status line such as `HTTP/1.1 200 OK`.
const CODE_RANGE: Range<usize> = 9..12;
const END_OF_HEAD: &[u8] = b"\r\n\r\n";

pub(super) struct TolerantStream<S> {
    stream: S,
    /// The waker of the task that waits to read; `None` once the request is being written.
    early_reader: Option<Waker>,
    read_state: ReadState,
}

enum ReadState {
    Everything,
    /// The bytes received so far of a response of which only the status matters.
    Status(Vec<u8>),
    /// The unread part of a well-formed substitute response with that status.
    Substitute(Bytes),
}

impl<S> TolerantStream<S> {
    pub(super) fn new(stream: S, is_status_only: bool) -> Self {
        let read_state = if is_status_only {
            ReadState::Status(Vec::new())
        } else {
            ReadState::Everything
        };
        Self {
            stream,
            early_reader: Some(Waker::noop().clone()),
            read_state,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for TolerantStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self {
            stream,
            early_reader,
            read_state,
        } = self.get_mut();
        // hyper refuses a response that precedes its request, so nothing is read before a write.
        if let Some(reader) = early_reader {
            reader.clone_from(context.waker());
            return Poll::Pending;
        }

        loop {
            match read_state {
                ReadState::Everything => return read_leniently(stream, context, out),
                ReadState::Substitute(rest) => {
                    let len = rest.len().min(out.remaining());
                    out.put_slice(&rest.split_to(len));
                    return Poll::Ready(Ok(()));
                }
                ReadState::Status(head) => {
                    let mut buffer = [0; READ_BUFFER_LEN];
                    let mut chunk = ReadBuf::new(&mut buffer);
                    ready!(read_leniently(stream, context, &mut chunk))?;
                    head.extend(chunk.filled());

                    let Ok(status) = final_status(head) else {
                        return Poll::Ready(Err(not_http()));
                    };
                    if let Some(code) = status {
                        let response = format!("HTTP/1.1 {code} \r\n\r\n");
                        *read_state = ReadState::Substitute(response.into());
                        continue;
                    }

                    let is_end_of_stream = chunk.filled().is_empty();
                    if is_end_of_stream {
                        return Poll::Ready(Ok(()));
                    }
                    if head.len() >= HEAD_LEN_MAX {
                        return Poll::Ready(Err(not_http()));
                    }
                }
            }
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TolerantStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if let Some(reader) = self.early_reader.take() {
            reader.wake();
        }
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

/// Reads from the stream, and treats TLS that is closed without notice as the end of the stream.
fn read_leniently<S: AsyncRead + Unpin>(
    stream: &mut S,
    context: &mut Context<'_>,
    out: &mut ReadBuf<'_>,
) -> Poll<io::Result<()>> {
    match ready!(Pin::new(stream).poll_read(context, out)) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
        result => Poll::Ready(result),
    }
}

pub(super) fn not_http() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the response is not HTTP")
}

/// The final status of a partial response; `None` if more bytes are needed. Fails if the response
/// is not HTTP.
fn final_status(head: &[u8]) -> Result<Option<u16>, ()> {
    let mut rest = head;
    loop {
        let prefix_len = rest.len().min(VERSION_PREFIX.len());
        if rest[..prefix_len] != VERSION_PREFIX[..prefix_len] {
            return Err(());
        }

        let Some(end) = rest.iter().position(|byte| *byte == b'\n') else {
            return Ok(None);
        };
        let code = status_code(&rest[..end]).ok_or(())?;
        let is_interim = (100..=199).contains(&code);
        if !is_interim {
            return Ok(Some(code));
        }

        // Skip the interim response, which precedes the final one.
        let mut windows = rest.windows(END_OF_HEAD.len());
        let Some(end) = windows.position(|window| window == END_OF_HEAD) else {
            return Ok(None);
        };
        rest = &rest[end + END_OF_HEAD.len()..];
    }
}

fn status_code(line: &[u8]) -> Option<u16> {
    let digits = line.get(CODE_RANGE)?;
    let text = std::str::from_utf8(digits).ok()?;
    text.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_is_that_of_the_final_response_however_it_arrives() {
        let early = "HTTP/1.1 103 Early Hints\r\nlink: </a>\r\n\r\nHTTP/1.1 204 No Content\r\n";
        let within_final_status_line = 45;
        for (head, expected) in [
            ("", Ok(None)),
            ("HTT", Ok(None)),
            ("HTTP/1.1 20", Ok(None)),
            ("HTTP/1.1 200 OK\r\n", Ok(Some(200))),
            ("HTTP/1.0 404\r\n", Ok(Some(404))),
            (&early[..within_final_status_line], Ok(None)),
            (early, Ok(Some(204))),
            ("SSH-2.0-OpenSSH_9.6\r\n", Err(())),
            ("HTTP/1.1 OK\r\n", Err(())),
            ("HTTP/1.1\n", Err(())),
        ] {
            assert_eq!(final_status(head.as_bytes()), expected, "{head:?}");
        }
    }
}
