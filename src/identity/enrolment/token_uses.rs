//! An issuer's record of the keys that each token has yielded: a directory for each token, and in
//! it an empty file for each key. A key is on disk before its certificate leaves the issuer.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Mutex,
    time::SystemTime,
};

use super::token::TokenInfo;
use crate::{
    Error,
    identity::{
        authority::make::{DAY, seconds},
        crypto::digest,
        file, x509,
    },
    util::{files, sync::lock},
};

/// The record outlasts its token by this many days, so that a clock that was ahead for a while
/// revives no token.
const KEPT_DAYS: u32 = 366;

pub(crate) struct TokenUses {
    /// Locked from counting a token's keys until a new one is on disk.
    dir: Mutex<PathBuf>,
}

impl TokenUses {
    /// Creates the directory if needed, and removes the records of tokens that have long expired.
    pub(crate) fn open(dir: &Path, now: SystemTime) -> Result<Self, Error> {
        let unusable = |source| {
            Error::file(
                "write",
                dir,
                source,
                "let the user this process runs as write to state-dir",
            )
        };
        files::create_dir(dir).map_err(unusable)?;
        for entry in fs::read_dir(dir).map_err(unusable)?.flatten() {
            let end = entry
                .file_name()
                .to_str()
                .and_then(|name| name.split('-').next()?.parse::<i64>().ok());
            if end.is_some_and(|end| end < seconds(now - DAY * KEPT_DAYS)) {
                remove_record(&entry.path()).map_err(unusable)?;
            }
        }
        Ok(Self {
            dir: Mutex::new(dir.into()),
        })
    }

    /// Records that a token yields a key. Returns `false` if other keys have used it up.
    pub(super) fn take(&self, token: &TokenInfo, key: &[u8]) -> io::Result<bool> {
        let root = lock(&self.dir);
        // By serial number, never by a hash of the certificate: an ECDSA signature has two valid
        // forms.
        let dir = root.join(format!("{}-{}", seconds(token.not_after), token.serial));
        let path = dir.join(x509::hex(&digest(key)));
        files::create_dir(&dir)?;
        file::step();
        if !path.try_exists()? && fs::read_dir(&dir)?.count() >= token.uses as usize {
            return Ok(false);
        }
        // Also for a known key: the process that recorded it may have been killed before these
        // calls.
        files::create_marker(&path)?.sync_all()?;
        file::step();
        files::sync(&dir)?;
        files::sync(&root)?;
        Ok(true)
    }
}

/// Removes the directory of one token.
fn remove_record(dir: &Path) -> io::Result<()> {
    for key in fs::read_dir(dir)? {
        files::remove(&key?.path())?;
    }
    files::remove_dir(dir)
}
