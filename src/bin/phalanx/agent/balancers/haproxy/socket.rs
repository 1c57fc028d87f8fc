//! A client for HAProxy's runtime and master sockets.

use std::{io, path::Path, time::Duration};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
};

use super::{
    reply::{QUERY, ReplyReader},
    report::{Row, RuntimeState},
};
use crate::agent::balancers::http::within;

/// The longest silence, and the longest reply. A busy HAProxy with many servers answers slowly, but
/// steadily.
const SILENCE_MAX: Duration = Duration::from_secs(2);
const REPLY_MAX: Duration = Duration::from_secs(10);
const BUFFER: usize = 64 << 10;

/// Reads HAProxy's state. `known` are the rows of the previous state.
pub(super) async fn runtime_state(
    socket: &Path,
    previous_rows: &[Row],
) -> io::Result<RuntimeState> {
    let mut reader = ReplyReader::after(previous_rows);
    let mut unread = String::new();
    let read = |lines: &str| {
        unread.push_str(lines);
        let rest = reader.read(&unread).len();
        unread.drain(..unread.len() - rest);
    };
    within(REPLY_MAX, exchange(socket, QUERY, read)).await?;
    Ok(reader.finish())
}

/// Sends one command line and returns the whole reply.
pub(super) async fn ask(socket: &Path, command: &str) -> io::Result<String> {
    let mut reply = String::new();
    within(
        REPLY_MAX,
        exchange(socket, command, |lines| reply.push_str(lines)),
    )
    .await?;
    Ok(reply)
}

/// The id of the process that has opened a socket, if the agent can see that.
pub(super) async fn listener(socket: &Path) -> Option<u32> {
    UnixStream::connect(socket)
        .await
        .ok()?
        .peer_cred()
        .ok()?
        .pid()?
        .try_into()
        .ok()
}

/// Sends one command line, and passes the reply on as its lines arrive.
async fn exchange(socket: &Path, command: &str, mut on_lines: impl FnMut(&str)) -> io::Result<()> {
    let mut stream = UnixStream::connect(socket).await?;
    let mut bytes: Vec<u8> = Vec::with_capacity(BUFFER);
    stream.write_all(format!("{command}\n").as_bytes()).await?;
    stream.shutdown().await?; // the master process waits for end of input
    while within(SILENCE_MAX, stream.read_buf(&mut bytes)).await? > 0 {
        let end = bytes
            .iter()
            .rposition(|byte| *byte == b'\n')
            .map_or(0, |at| at + 1);
        on_lines(&String::from_utf8_lossy(&bytes[..end])); // check results quote arbitrary bytes
        bytes.drain(..end);
    }
    on_lines(&String::from_utf8_lossy(&bytes));
    Ok(())
}
