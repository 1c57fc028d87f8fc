//! Saves the steering's memory to [`FleetRules::memory_file`](super::FleetRules::memory_file), and restores it.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::{fs, io};

use crate::lb::steering::{Memory, Steering};
use crate::lb::table::{AttachedTable, Changes, TableHandle};
use crate::util::{files, sync::lock};
use crate::{Cluster, Error, Subscription, types::error::OneLine};

pub(super) struct MemoryFile {
    path: PathBuf,
    steering: TableHandle<Steering>,
    /// The revision that was saved last, and whether that failed. Locked while writing.
    saved: Mutex<(Option<u64>, bool)>,
}

/// Attaches the steering, which resumes from the file if there is one.
pub(super) fn attach(
    cluster: &Cluster,
    mut steering: Steering,
    path: Option<PathBuf>,
) -> Result<(AttachedTable<Steering>, Option<Arc<MemoryFile>>), Error> {
    let Some(path) = path else { return Ok((AttachedTable::attach(cluster, steering)?, None)) };
    let decode = |bytes: Vec<u8>| Memory::decode(&bytes).map_err(io::Error::other);
    match fs::read(&path).and_then(decode) {
        Ok(memory) => steering.restore(memory, std::time::Duration::ZERO, &mut Changes::new(false)),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {}
        Err(error) => {
            let remedy = "correct its rights, or remove it: the node then thaws and applies the floor to all orders anew";
            return Err(Error::file("read", &path, error, remedy));
        }
    }
    let table = AttachedTable::attach(cluster, steering)?;
    let file = MemoryFile { path, steering: table.handle(), saved: Mutex::default() };
    Ok((table, Some(Arc::new(file))))
}

impl MemoryFile {
    /// Saves after each change, on the thread of the subscription, so that no table waits for the disk.
    pub(super) fn follow(self: &Arc<Self>, steering: &AttachedTable<Steering>) -> Subscription {
        let file = Arc::downgrade(self);
        steering.subscribe(move |_| {
            let Some(file) = file.upgrade() else { return };
            let had_failed = lock(&file.saved).1;
            if let Some(error) = file.save().err().filter(|_| !had_failed) {
                tracing::warn!(error = %OneLine(&error), "the obeyed and held orders cannot be saved");
            }
        })
    }

    /// Writes the memory if it has changed, or removes the file if there is nothing to remember.
    pub(super) fn save(&self) -> Result<(), Error> {
        let mut saved = lock(&self.saved);
        let news = |steering: &Steering| {
            (*saved != (Some(steering.revision()), false)).then(|| (steering.revision(), steering.memory()))
        };
        let Some((revision, memory)) = self.steering.look(news) else { return Ok(()) };
        let written = match memory {
            Some(memory) => self.write(&memory.encode()),
            None if self.path.exists() => fs::remove_file(&self.path),
            None => Ok(()),
        };
        *saved = (Some(revision), written.is_err());
        written.map_err(|error| {
            Error::file("write", &self.path, error, "check the directory's rights and free space")
        })
    }

    fn write(&self, bytes: &[u8]) -> io::Result<()> {
        self.path.parent().map_or(Ok(()), files::create_dir)?;
        files::sync_name(&files::replace(&self.path, bytes)?)
    }
}
