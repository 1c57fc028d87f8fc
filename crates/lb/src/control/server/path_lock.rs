//! Serialises the processes that bind one socket path. Finding a socket stale and replacing it are
//! two steps, and a second process would otherwise remove the socket that the first has just bound.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use phalanx_node::util::files;
use rustix::{
    fs::{FlockOperation, flock},
    io::retry_on_intr,
};

use crate::control::messages::protocol::me;

/// An exclusive `flock` on a file next to the socket. The system releases it if the process is
/// killed.
pub(super) struct PathLock {
    path: PathBuf,
    file: File,
}

impl PathLock {
    /// Waits for the lock, which is only ever held for a few system calls.
    pub(super) fn acquire(socket: &Path) -> io::Result<Self> {
        let mut path = socket.to_owned();
        path.as_mut_os_string().push(".binding");

        loop {
            let file = files::open_lock(&path)?;
            let opened_metadata = file.metadata()?;
            let own_uid = me();
            if opened_metadata.uid() != own_uid {
                return Err(io::Error::other(
                    "another user owns the .binding file next to it",
                ));
            }

            retry_on_intr(|| flock(&file, FlockOperation::LockExclusive))?;

            // The previous holder may have removed the file meanwhile. Then this lock excludes
            // nobody.
            let is_still_at_path = fs::symlink_metadata(&path)
                .is_ok_and(|metadata| metadata.ino() == opened_metadata.ino());
            if is_still_at_path {
                return Ok(Self { path, file });
            }
        }
    }
}

impl Drop for PathLock {
    fn drop(&mut self) {
        let _ = files::remove(&self.path); // the next holder can use it

        // Closing is not enough if a child has inherited it.
        let _ = flock(&self.file, FlockOperation::Unlock);
    }
}
