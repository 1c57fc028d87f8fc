//! A client for HAProxy's runtime and master sockets.

use std::{io, path::Path, time::Duration};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
    time::timeout,
};

use super::report::{QUERY, RuntimeState};

const TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn runtime_state(socket: &Path) -> io::Result<RuntimeState> {
    Ok(RuntimeState::read(&ask(socket, QUERY).await?))
}

/// Sends one command line and returns the whole reply.
pub(super) async fn ask(socket: &Path, question: &str) -> io::Result<String> {
    let asking = async {
        let mut stream = UnixStream::connect(socket).await?;
        stream.write_all(format!("{question}\n").as_bytes()).await?;
        stream.shutdown().await?; // the master process waits for end of input
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await?;
        // Check results quote arbitrary bytes.
        Ok(String::from_utf8(answer)
            .unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned()))
    };
    timeout(TIMEOUT, asking).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}
