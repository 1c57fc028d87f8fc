//! A snapshot of an identity's files, which are read, compared and loaded together.

use std::{
    hash::Hasher as _,
    path::{Path, PathBuf},
};

use phalanx_proto::Error;
use siphasher::sip128::{Hasher128, SipHasher13};
use zeroize::Zeroizing;

use super::{
    Identity, Labels, NameRule,
    file::{self, CRL_LEN_MAX, PEM_LEN_MAX, file_label},
};

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct FilePaths {
    pub(crate) ca: PathBuf,
    pub(crate) cert: PathBuf,
    pub(crate) key: PathBuf,
    pub(crate) crl: Option<PathBuf>,
}

impl FilePaths {
    /// Whether the paths all differ, so that replacing one file cannot overwrite another.
    #[cfg(feature = "authority")]
    pub(crate) fn are_distinct(&self) -> bool {
        let mut paths = vec![&self.ca, &self.cert, &self.key];
        paths.extend(&self.crl);

        (1..paths.len()).all(|index| !paths[..index].contains(&paths[index]))
    }
}

pub(crate) struct Files<'a> {
    paths: &'a FilePaths,
    ca: Vec<u8>,
    cert: Vec<u8>,
    key: Zeroizing<Vec<u8>>,
    crl: Option<Vec<u8>>,
}

impl<'a> Files<'a> {
    pub(crate) fn read(paths: &'a FilePaths) -> Result<Self, Error> {
        let read_crl = |path: &Path| file::read(path, "revocation list", CRL_LEN_MAX);

        Ok(Self {
            paths,
            ca: file::read(&paths.ca, "CA file", PEM_LEN_MAX)?,
            cert: file::read(&paths.cert, "certificate", PEM_LEN_MAX)?,
            key: file::read_secret(&paths.key, "private key", PEM_LEN_MAX)?,
            crl: paths.crl.as_deref().map(read_crl).transpose()?,
        })
    }

    /// A keyed hash of the contents, which detects changes without revealing the key.
    pub(crate) fn fingerprint(&self, secret: (u64, u64)) -> u128 {
        let crl = self.crl.as_deref().unwrap_or_default();
        let parts: [&[u8]; 4] = [&self.ca, &self.cert, &self.key, crl];

        let (key0, key1) = secret;
        let mut hasher = SipHasher13::new_with_keys(key0, key1);
        for part in parts {
            hasher.write(&(part.len() as u64).to_be_bytes());
            hasher.write(part);
        }
        hasher.finish128().as_u128()
    }

    pub(crate) fn load(&self, rule: Option<&NameRule>) -> Result<Identity, Error> {
        let FilePaths { ca, cert, key, crl } = self.paths;
        let labels = Labels {
            ca: file_label("CA file", ca),
            cert: file_label("certificate", cert),
            key: file_label("private key", key),
        };

        let identity = Identity::assemble(&self.ca, &self.cert, &self.key, rule, &labels)?;
        match (&self.crl, crl) {
            (Some(crl_bytes), Some(path)) => {
                identity.with_crl(crl_bytes, &file_label("revocation list", path))
            }
            _ => Ok(identity),
        }
    }
}
