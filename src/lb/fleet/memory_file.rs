//! Saves the steering's memory to [`FleetRules::memory_file`](super::FleetRules::memory_file), and restores it.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use crate::lb::steering::{Memory, Steering};
use crate::lb::table::{AttachedTable, Changes, TableHandle};
use crate::util::{files, sync::lock};
use crate::{Cluster, Error, Subscription, driver::ANY_RECORD, types::error::OneLine};

pub(super) struct MemoryFile {
    path: PathBuf,
    steering: TableHandle<Steering>,
    /// Locked while writing.
    last_save: Mutex<LastSave>,
}

/// The result of the last attempt to write the file.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum LastSave {
    #[default]
    Never,
    /// The file has this revision of the memory.
    Revision(u64),
    Failed,
}

/// Attaches the steering, which resumes from the file if there is one.
pub(super) fn attach(
    cluster: &Cluster,
    mut steering: Steering,
    path: Option<PathBuf>,
) -> Result<(AttachedTable<Steering>, Option<Arc<MemoryFile>>), Error> {
    let Some(path) = path else { return Ok((AttachedTable::attach(cluster, steering, ANY_RECORD)?, None)) };
    let decode = |bytes: Vec<u8>| Memory::decode(&bytes).map_err(io::Error::other);
    match files::read(&path).and_then(decode) {
        Ok(memory) => steering.restore(memory, std::time::Duration::ZERO, &mut Changes::new(false)),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {}
        Err(error) => {
            let remedy = "correct its rights, or remove it: the node then thaws and applies the floor to all orders anew";
            return Err(Error::file("read", &path, error, remedy));
        }
    }
    let table = AttachedTable::attach(cluster, steering, ANY_RECORD)?;
    let file = MemoryFile { path, steering: table.handle(), last_save: Mutex::default() };
    Ok((table, Some(Arc::new(file))))
}

impl MemoryFile {
    /// Saves after each change, on the thread of the subscription, so that no table waits for the disk.
    pub(super) fn follow(self: &Arc<Self>, steering: &AttachedTable<Steering>) -> Subscription {
        let file = Arc::downgrade(self);
        steering.subscribe(move |_| {
            let Some(file) = file.upgrade() else { return };
            let had_failed = *lock(&file.last_save) == LastSave::Failed;
            if let Err(error) = file.save()
                && !had_failed
            {
                tracing::warn!(
                    error = %OneLine(&error),
                    advice = "let the node write to that directory, or a restart thaws it",
                    "the obeyed and held orders cannot be saved"
                );
            }
        })
    }

    /// Writes the memory if it has changed, or removes the file if there is nothing to remember.
    pub(super) fn save(&self) -> Result<(), Error> {
        let mut last_save = lock(&self.last_save);
        let news = self.steering.look(|steering| {
            let revision = steering.revision();
            if *last_save == LastSave::Revision(revision) {
                None
            } else {
                Some((revision, steering.memory()))
            }
        });
        let Some((revision, memory)) = news else { return Ok(()) };
        let written = match memory {
            Some(memory) => self.write(&memory.encode()),
            None if self.path.exists() => files::remove(&self.path),
            None => Ok(()),
        };
        *last_save = if written.is_ok() { LastSave::Revision(revision) } else { LastSave::Failed };
        written.map_err(|error| {
            Error::file("write", &self.path, error, "check the directory's rights and free space")
        })
    }

    fn write(&self, bytes: &[u8]) -> io::Result<()> {
        if let Some(dir) = self.path.parent() {
            files::create_dir(dir)?;
        }
        let replaced = files::replace(&self.path, bytes)?;
        files::sync_name(&replaced)
    }
}
