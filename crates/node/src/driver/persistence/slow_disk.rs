//! Waits for a disk that is slow, and notices one that hangs.

use std::{io, path::Path, pin::pin, sync::Mutex, time::Duration};

use tokio::time::{Instant, timeout};

use crate::util::{clock, sync::lock, task::spawn_blocking};

/// The time after which a read is logged as slow.
const SLOW_READ: Duration = Duration::from_secs(10);

/// Runs `read` on the blocking pool, for however long it takes. A node that gave up would start
/// without its records, and could found an empty cluster.
pub(super) async fn read_patiently<T: Send + 'static>(
    path: &Path,
    read: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let mut reading = pin!(spawn_blocking(read));
    if let Ok(result) = timeout(SLOW_READ, &mut reading).await {
        return result.map_err(io::Error::other);
    }

    tracing::warn!(
        target: "phalanx::driver::persistence::slow_disk",
        file = %path.display(),
        advice = "check the disk of state-dir",
        "the node starts once this file has been read"
    );
    reading.await.map_err(io::Error::other)
}

/// The start of the write that is in progress, if any.
#[derive(Default)]
pub(in crate::driver) struct DiskWait(Mutex<Option<Instant>>);

impl DiskWait {
    /// Runs a call to the disk.
    pub(super) fn track<T>(&self, write: impl FnOnce() -> T) -> T {
        *lock(&self.0) = Some(clock::monotonic());
        let result = write();
        *lock(&self.0) = None;
        result
    }

    pub(super) fn is_older_than(&self, age: Duration) -> bool {
        lock(&self.0).is_some_and(|started_at| started_at.elapsed() >= age)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use tokio::{task::yield_now, time::advance};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_read_is_awaited_however_long_it_takes() {
        let (disk, answer) = mpsc::channel();
        let reading = tokio::spawn(read_patiently(Path::new("lb-1.state"), move || {
            answer.recv()
        }));
        yield_now().await;

        advance(100 * SLOW_READ).await;
        yield_now().await;
        disk.send("records").unwrap();

        assert_eq!(reading.await.unwrap().unwrap(), Ok("records"));
    }
}
