//! One connection to the control socket: reads requests and writes answers, one JSON object per
//! line.

use std::{future::poll_fn, io, pin::Pin, task::Poll, time::Duration};

use futures_core::Stream;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Interest, Ready},
    net::UnixStream,
    time::{sleep, timeout},
};

use crate::control::messages::protocol::{REQUEST_LEN_MAX, Request};
use crate::control::messages::record_lines::LineBuffer;

/// Time allowed for reading a line of an answer. Watches are exempt.
pub(in crate::control) const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which an idle connection is checked for a disconnect.
pub(in crate::control) const DISCONNECT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of bytes of requests in one read.
const READ_LEN: usize = 32 * 1024;

/// Wraps one item of an answer.
pub(in crate::control) fn item(item: &impl Serialize) -> Value {
    json!({ "item": item })
}

/// Marks the fields of an answer as a success.
pub(in crate::control) fn success(mut answer: Value) -> Value {
    answer["ok"] = true.into();
    answer
}

/// Encodes one line. Answers become a [`Value`] first, because that sorts their keys.
pub(in crate::control) fn line(answer: &Value) -> Vec<u8> {
    let mut line = answer.to_string().into_bytes();
    line.push(b'\n');
    line
}

pub(in crate::control) struct ControlClient(BufReader<UnixStream>);

impl ControlClient {
    pub(in crate::control) fn new(stream: UnixStream) -> Self {
        Self(BufReader::with_capacity(READ_LEN, stream))
    }

    /// Removes the socket from the runtime. It stays non-blocking.
    pub(in crate::control) fn into_std(self) -> io::Result<std::os::unix::net::UnixStream> {
        self.0.into_inner().into_std()
    }

    /// Waits until a request has begun to arrive, or the client has disconnected.
    pub(in crate::control) async fn wait_for_input(&mut self) -> io::Result<()> {
        self.0.fill_buf().await?;
        Ok(())
    }

    /// Lets `answer` consume the buffered requests, and sends its answers together. Returns whether
    /// it consumed any.
    pub(in crate::control) async fn answer_buffered(
        &mut self,
        answer: impl FnOnce(&[u8], &mut LineBuffer) -> usize,
    ) -> io::Result<bool> {
        let mut answers = LineBuffer::default();
        let consumed = answer(self.0.buffer(), &mut answers);
        self.0.consume(consumed);

        let write_result = timeout(ANSWER_TIMEOUT, self.0.write_all(&answers.bytes)).await?;
        write_result?;
        Ok(consumed > 0)
    }

    /// Reads a request, or returns the reason why the line is not one. An overlong line is
    /// discarded, and the connection stays usable.
    pub(in crate::control) async fn read(&mut self) -> io::Result<Result<Request, String>> {
        let mut line = Vec::new();
        let mut is_too_long = false;

        loop {
            let part = self.0.fill_buf().await?;
            if part.is_empty() {
                return Err(io::ErrorKind::UnexpectedEof.into()); // drops an unterminated line
            }

            let newline = part.iter().position(|byte| *byte == b'\n');
            let consumed = match newline {
                Some(offset) => offset + 1,
                None => part.len(),
            };
            if line.len() + consumed > REQUEST_LEN_MAX {
                is_too_long = true;
            }

            if is_too_long {
                line = Vec::new();
            } else {
                line.extend_from_slice(&part[..consumed]);
            }

            self.0.consume(consumed);
            if newline.is_some() {
                break;
            }
        }

        if is_too_long {
            return Ok(Err(format!(
                "the request has more than {REQUEST_LEN_MAX} bytes; send less at a time"
            )));
        }

        let request = serde_json::from_slice(&line);
        Ok(request.map_err(|error| format!("no request: {error}; see docs/control-socket.md")))
    }

    /// Writes one line of an answer; fails if it is not read in time.
    pub(in crate::control) async fn send(&mut self, answer: &Value) -> io::Result<()> {
        self.send_lines(&line(answer)).await
    }

    /// Writes whole lines of an answer; fails if they are not read in time.
    pub(in crate::control) async fn send_lines(&mut self, lines: &[u8]) -> io::Result<()> {
        timeout(ANSWER_TIMEOUT, self.0.write_all(lines)).await?
    }

    /// Writes one line without a timeout.
    pub(in crate::control) async fn send_untimed(&mut self, answer: &Value) -> io::Result<()> {
        self.0.write_all(&line(answer)).await
    }

    /// Returns once the client has disconnected. Checks only the write direction: a half-closed
    /// client still reads, and pending input belongs to the next request.
    pub(in crate::control) async fn hung_up(&self) {
        loop {
            sleep(DISCONNECT_POLL_INTERVAL).await;
            if self.is_disconnected().await {
                return;
            }
        }
    }

    pub(in crate::control) async fn is_disconnected(&self) -> bool {
        let ready = self.0.get_ref().ready(Interest::WRITABLE).await;
        ready.is_ok_and(Ready::is_write_closed)
    }
}

/// The next item of any stream, with that stream's index. Stays pending if there are no streams.
pub(in crate::control) async fn next<S: Stream + Unpin>(streams: &mut [S]) -> (usize, S::Item) {
    poll_fn(|context| {
        for (index, stream) in streams.iter_mut().enumerate() {
            if let Poll::Ready(Some(item)) = Pin::new(stream).poll_next(context) {
                return Poll::Ready((index, item));
            }
        }
        Poll::Pending
    })
    .await
}
