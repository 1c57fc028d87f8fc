//! A node that is a server process with two clients: one writes updates, and one reads them as
//! lines of text.

use std::{
    io::{self, Write},
    ops::Range,
    process::{Child, Command, Stdio},
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use tokio::io::{AsyncBufReadExt as _, AsyncRead, BufReader};

use super::Node;
use crate::Failure;

/// The time that a server gets to open its socket.
const OPENS_WITHIN: Duration = Duration::from_secs(20);

/// A process that ends with its handle.
pub(super) struct ServerProcess(Child);

impl ServerProcess {
    pub(super) fn spawn(command: &mut Command) -> io::Result<Self> {
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map(Self)
    }

    pub(super) fn id(&self) -> u32 {
        self.0.id()
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub(super) struct ServerNode {
    pub(super) process: ServerProcess,
    pub(super) writer: Mutex<Box<dyn Write + Send>>,
    /// Makes the request that writes an update.
    pub(super) request: fn(u64) -> String,
    pub(super) count_members: Box<dyn Fn() -> Result<usize, Failure> + Send + Sync>,
    pub(super) confirm: Box<dyn Fn() -> Result<usize, Failure> + Send + Sync>,
}

impl Node for ServerNode {
    fn sees(&self) -> usize {
        (self.count_members)().unwrap_or(0)
    }

    fn write(&self, updates: Range<u64>) {
        let requests: String = updates.map(self.request).collect();
        let mut writer = self.writer.lock().unwrap_or_else(PoisonError::into_inner);
        writer
            .write_all(requests.as_bytes())
            .expect("a running server takes updates");
    }

    fn confirm(&self) -> Result<usize, Failure> {
        (self.confirm)()
    }

    fn process(&self) -> Option<u32> {
        Some(self.process.id())
    }
}

/// Connects to a server that is starting.
pub(super) async fn when_open<T, E>(connect: impl Fn() -> Result<T, E>) -> Result<T, E> {
    let begun = Instant::now();
    loop {
        match connect() {
            Err(_) if begun.elapsed() < OPENS_WITHIN => {}
            connected => return connected,
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

pub(super) async fn read_lines(stream: impl AsyncRead + Unpin, on_line: impl Fn(&str)) {
    let mut lines = BufReader::new(stream).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        on_line(&line);
    }
}
