//! A client for HAProxy's runtime and master sockets.

use std::{io, path::Path, time::Duration};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
};

use super::{
    reply::{QUERY, ReplyReader},
    runtime_state::{Row, RuntimeState},
};
use crate::agent::balancers::http::with_timeout;

/// The timeout for each part of a reply. A busy HAProxy with many servers answers slowly, but
/// steadily.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for a complete reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
const BUFFER_LEN: usize = 64 * 1024;

/// Reads HAProxy's state. `previous_rows` are those of the previous state.
pub(super) async fn runtime_state(
    socket: &Path,
    previous_rows: &[Row],
) -> io::Result<RuntimeState> {
    let mut reader = ReplyReader::with_previous_rows(previous_rows);
    let mut unread = String::new();

    let reading = exchange(socket, QUERY, |lines| {
        unread.push_str(lines);
        let incomplete_tail = reader.read(&unread);
        let consumed_len = unread.len() - incomplete_tail.len();
        unread.drain(..consumed_len);
    });
    with_timeout(REPLY_TIMEOUT, reading).await?;

    Ok(reader.finish())
}

/// Sends one command line and returns the complete reply.
pub(super) async fn send_command(socket: &Path, command: &str) -> io::Result<String> {
    let mut reply = String::new();

    let reading = exchange(socket, command, |lines| reply.push_str(lines));
    with_timeout(REPLY_TIMEOUT, reading).await?;

    Ok(reply)
}

/// The id of the process that has opened a socket, if the agent can see that.
pub(super) async fn listener_pid(socket: &Path) -> Option<u32> {
    let stream = UnixStream::connect(socket).await.ok()?;
    let credentials = stream.peer_cred().ok()?;
    let pid = credentials.pid()?;
    pid.try_into().ok()
}

/// Sends one command line, and passes the reply on as its lines arrive.
async fn exchange(socket: &Path, command: &str, mut on_lines: impl FnMut(&str)) -> io::Result<()> {
    let mut stream = UnixStream::connect(socket).await?;
    let mut bytes: Vec<u8> = Vec::with_capacity(BUFFER_LEN);

    stream.write_all(format!("{command}\n").as_bytes()).await?;
    stream.shutdown().await?; // the master process waits for end of input

    loop {
        let read_len = with_timeout(IDLE_TIMEOUT, stream.read_buf(&mut bytes)).await?;
        if read_len == 0 {
            break;
        }

        let last_newline = bytes.iter().rposition(|byte| *byte == b'\n');
        let complete_lines_len = last_newline.map_or(0, |offset| offset + 1);
        // Check results quote arbitrary bytes.
        on_lines(&String::from_utf8_lossy(&bytes[..complete_lines_len]));
        bytes.drain(..complete_lines_len);
    }

    on_lines(&String::from_utf8_lossy(&bytes));
    Ok(())
}
