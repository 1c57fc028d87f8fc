//! Writes a file on another thread, so that a disk that hangs holds up no order that needs none.

use std::{
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use phalanx_node::util::files::replace;
use tokio::{
    sync::oneshot::{self, error::TryRecvError},
    task::spawn_blocking,
    time::{Instant, timeout_at},
};

use crate::agent::clock;

/// A file with at most one write in progress.
pub(super) struct BackgroundFile {
    path: PathBuf,
    /// The hash of the text that was written last, or is being written; `None` if the file may have
    /// other contents.
    hash: Option<u64>,
    write: Option<Write>,
}

struct Write {
    started_at: Instant,
    result: oneshot::Receiver<io::Result<PathBuf>>,
}

impl BackgroundFile {
    pub(super) const fn new(path: PathBuf) -> Self {
        Self {
            path,
            hash: None,
            write: None,
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Makes the next save write the file, which somebody else may have replaced.
    pub(super) const fn forget_contents(&mut self) {
        self.hash = None;
    }

    /// Records that the file has this text already.
    pub(super) fn assume_contents(&mut self, text: &[u8]) {
        self.hash = Some(hash_of(text));
    }

    /// Replaces the file by `text` and `appendix`, unless it has that `text`.
    ///
    /// Fails with `TimedOut` if a write takes longer than `patience`. That write goes on, and the
    /// caller must save again.
    pub(super) async fn save(
        &mut self,
        text: &[u8],
        appendix: impl FnOnce() -> String,
        patience: Duration,
    ) -> io::Result<()> {
        // An earlier write that has failed is repeated below.
        let _ = self.finish_write(patience).await;
        if self.write.is_some() {
            return Err(timed_out());
        }

        if !self.has(text) {
            self.start_write(text, appendix().as_bytes());
        }
        self.finish_write(patience).await
    }

    /// Starts to replace the file by `text`, unless it has that text or is being written. A failed
    /// write is repeated by a later call.
    pub(super) fn save_eventually(&mut self, text: &[u8]) {
        if let Some(write) = &mut self.write {
            match write.result.try_recv() {
                Err(TryRecvError::Empty) => return,
                Ok(Ok(_)) => {}
                Ok(Err(_)) | Err(TryRecvError::Closed) => self.hash = None,
            }
            self.write = None;
        }

        if !self.has(text) {
            self.start_write(text, &[]);
        }
    }

    fn has(&self, text: &[u8]) -> bool {
        self.hash == Some(hash_of(text)) && self.path.exists()
    }

    fn start_write(&mut self, text: &[u8], appendix: &[u8]) {
        let path = self.path.clone();
        let contents = [text, appendix].concat();
        let (sender, result) = oneshot::channel();
        spawn_blocking(move || sender.send(replace(&path, &contents)));

        let started_at = clock::now();
        self.write = Some(Write { started_at, result });
        self.assume_contents(text);
    }

    /// Waits for the write in progress, until it is `patience` old.
    async fn finish_write(&mut self, patience: Duration) -> io::Result<()> {
        let Some(write) = &mut self.write else {
            return Ok(());
        };

        let finishing = timeout_at(write.started_at + patience, &mut write.result);
        let received = finishing.await.map_err(|_| timed_out())?;
        self.write = None;

        let result = received.unwrap_or_else(|error| Err(io::Error::other(error)));
        if result.is_err() {
            self.hash = None;
        }
        result.map(drop)
    }
}

fn hash_of(text: &[u8]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(text)
}

fn timed_out() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "the disk does not answer")
}
