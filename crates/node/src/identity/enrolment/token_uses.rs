//! An issuer's record of the keys that each token has enrolled: a directory for each token, and in
//! it an empty file for each key. A key is on disk before its certificate leaves the issuer.

use std::{
    ffi::OsStr,
    fs, io,
    path::{Path, PathBuf},
    sync::Mutex,
    time::SystemTime,
};

use phalanx_proto::{Error, internals::ErrorInternals};

use super::token::TokenInfo;
use crate::{
    identity::{
        authority::builders::{DAY, unix_seconds},
        crypto::digest,
        file, x509,
    },
    util::{files, sync::lock},
};

/// The number of days for which a record outlasts its token, so that a clock that was temporarily
/// ahead does not make a used token usable again.
const RECORD_TTL_DAYS: u32 = 366;

pub(crate) struct TokenUses {
    /// Locked from counting a token's keys until a new one is on disk.
    dir: Mutex<PathBuf>,
}

impl TokenUses {
    /// Creates the directory if needed, and removes the records of tokens that have long expired.
    pub(crate) fn open(dir: &Path, now: SystemTime) -> Result<Self, Error> {
        let remedy = "let the user this process runs as write to state-dir";
        let unusable = |source| Error::file("write", dir, source, remedy);

        files::create_dir(dir).map_err(unusable)?;

        let entries = fs::read_dir(dir).map_err(unusable)?;
        for entry in entries.flatten() {
            let Some(expiry) = token_expiry(&entry.file_name()) else {
                continue;
            };

            let retention_start = unix_seconds(now - DAY * RECORD_TTL_DAYS);
            if expiry < retention_start {
                remove_record(&entry.path()).map_err(unusable)?;
            }
        }

        Ok(Self {
            dir: Mutex::new(dir.into()),
        })
    }

    /// Records that a token enrols a key. Returns `false` if other keys have used the token up.
    pub(super) fn try_record(&self, token: &TokenInfo, key: &[u8]) -> io::Result<bool> {
        let records_dir = lock(&self.dir);

        // The directory is named by serial number, never by a hash of the certificate: an ECDSA
        // signature has two valid forms.
        let expiry = unix_seconds(token.not_after);
        let token_dir = records_dir.join(format!("{expiry}-{}", token.serial));
        let path = token_dir.join(x509::hex(&digest(key)));
        files::create_dir(&token_dir)?;
        file::crash_point();

        let is_new_key = !path.try_exists()?;
        if is_new_key {
            let key_count = fs::read_dir(&token_dir)?.count();
            if key_count >= token.uses as usize {
                return Ok(false);
            }
        }

        // A recorded key is synced too: the process that recorded it may have been killed before
        // these calls.
        let marker = files::create_marker(&path)?;
        marker.sync_all()?;
        drop(marker);
        file::crash_point();
        files::sync_dir(&token_dir)?;
        files::sync_dir(&records_dir)?;

        Ok(true)
    }
}

/// The token's expiry in the name of its directory, in seconds since 1970.
fn token_expiry(dir_name: &OsStr) -> Option<i64> {
    let name = dir_name.to_str()?;
    let expiry = name.split('-').next()?;
    expiry.parse().ok()
}

/// Removes the directory of one token.
fn remove_record(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let key_file = entry?.path();
        files::remove(&key_file)?;
    }
    files::remove_dir(dir)
}
