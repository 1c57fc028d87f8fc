//! Loads and stores an authority's directory. A writer killed at any step leaves a directory that
//! still loads.
//!
//! `ca.pem` decides which roots are in use, the issuing one first. `ca.key` is the root's key;
//! during a rotation it is the old root's, and `next.key` the new one's. Keys are matched to roots
//! by public key, so an interrupted rename is harmless. `crl.pem` has each root's revocation list,
//! `issued/` the ledger, `ca.format` the format marker.

use std::{
    fs,
    io::Write,
    path::{Path, PathBuf},
    sync::Mutex,
};

use phalanx_proto::{Error, internals::ErrorInternals};
use rcgen::{KeyPair, PublicKeyData};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};

use super::{
    Authority,
    builders::{key_der, key_pair, public_file, read_key_pair, secret_file},
    format_marker,
    ledger::IssueLedger,
    root::{Root, cluster_named_by, newest_crls},
};
use crate::{
    identity::{
        authorities::parse_ca_file,
        file::{self, CRL_LEN_MAX, PEM_LEN_MAX, PendingFile, file_label, identity_error},
        pem, x509,
    },
    util::files,
};

const CA_FILE: &str = "ca.pem";
const KEY_FILE: &str = "ca.key";
const NEXT_KEY_FILE: &str = "next.key";
const CRL_FILE: &str = "crl.pem";
const LOCK_FILE: &str = ".lock";
/// The permissions of the lock file, before the umask: anybody may read and write it.
const LOCK_FILE_MODE: u32 = 0o666;
/// An authority has one root, and two during a rotation.
const ROOTS_MAX: usize = 2;

/// # Loading and saving
impl Authority {
    /// Loads an authority written by [`Authority::write_to`]: `ca.pem`, `ca.key`, `crl.pem`,
    /// `issued/`, and during a rotation `next.key`.
    ///
    /// # Errors
    /// - [`Error::File`] if a file cannot be read.
    /// - [`Error::Identity`] if a file is invalid, the files do not match, other users may read the
    ///   key, or `ca.format` names a later format.
    ///
    /// # Examples
    /// See [`Authority`].
    pub fn load(dir: impl AsRef<Path>) -> Result<Self, Error> {
        let dir = dir.as_ref();
        format_marker::check(dir)?;

        let ca_path = dir.join(CA_FILE);
        let ca_label = file_label("CA file", &ca_path);
        let ca_pem = file::read(&ca_path, "CA file", PEM_LEN_MAX)?;
        let certificates = parse_ca_file(&ca_pem, &ca_label)?;
        if certificates.len() > ROOTS_MAX {
            let reason = format!("it holds {} certificates", certificates.len());
            let remedy =
                "leave the authority's own, and in a rotation the new root before the old one";
            return Err(identity_error(ca_label, reason, remedy));
        }

        let cluster = cluster_named_by(&certificates, &ca_label)?;
        let keys = Keys::read(dir)?;

        let crl_path = dir.join(CRL_FILE);
        let crl_label = file_label("revocation list", &crl_path);
        let crl_pem = file::read(&crl_path, "revocation list", CRL_LEN_MAX)?;
        let all_crls = pem::revocation_lists(&crl_pem, &crl_label)?;
        let crls = newest_crls(&certificates, &all_crls, &crl_label)?;

        let mut roots = Vec::new();
        for (certificate, crl) in certificates.into_iter().zip(crls) {
            let key = keys.for_root(&certificate, &ca_label)?;

            // Without the revocation list, revoked certificates would become valid again.
            let Some(crl) = crl else {
                let reason = "one of the authority's roots has signed none of the lists in it";
                let remedy = "restore it from a backup";
                return Err(identity_error(&crl_label, reason, remedy));
            };
            let root = Root::restore(certificate, key, crl, &crl_label)?;
            roots.push(root);
        }

        let is_rotating = roots.len() > 1;
        let previous = if is_rotating { roots.pop() } else { None };
        let Some(current) = roots.pop() else {
            return Err(identity_error(ca_label, "it is empty", "restore it"));
        };

        let ledger = IssueLedger::load(dir)?;
        Ok(Self {
            cluster,
            current,
            previous,
            dropped_roots: Vec::new(),
            ledger: Mutex::new(ledger),
        })
    }

    /// Writes `ca.pem`, `crl.pem`, `ca.key` (readable only by its owner), `ca.format` and `issued/`
    /// into `dir`, creating it if needed.
    ///
    /// Each file is replaced atomically: a concurrent reader or a crash sees the old authority or
    /// the new one.
    ///
    /// # Errors
    /// - [`Error::File`] if the directory cannot be written.
    /// - [`Error::Identity`] if another process is writing there, or if the directory holds another
    ///   authority, or a newer revocation list or rotation of this one. Nothing was written then.
    ///
    /// # Examples
    /// See [`Authority`].
    pub fn write_to(&self, dir: impl AsRef<Path>) -> Result<(), Error> {
        let dir = dir.as_ref();
        format_marker::check(dir)?;

        let ledger = self.ledger().clone();
        if self.is_stored_in(dir) {
            return ledger.write_to(dir);
        }

        // Writing no files creates the directory, which the lock needs.
        file::write_all(dir, &[])?;
        let _lock = Lock::acquire(dir)?;
        file::crash_point();

        let stored = StoredAuthority::read(dir);
        self.refuse_destructive_write(dir, &stored)?;

        format_marker::write_marker(dir)?;
        // A certificate is on record before anybody can have it.
        ledger.write_to(dir)?;

        let files = self.files_in_write_order(&stored);
        file::write_all(dir, &files)?;
        if self.previous.is_none() {
            remove_next_key(&dir.join(NEXT_KEY_FILE))?;
        }

        Ok(())
    }

    /// The files of the roots, in an order in which the directory loads after each of them.
    fn files_in_write_order(&self, stored: &StoredAuthority) -> Vec<PendingFile<'static>> {
        let ca = public_file(CA_FILE, self.ca_pem());
        let crls = public_file(CRL_FILE, self.crl_pem());
        let issuing_key = self.current.key_pem();
        let was_rotating = stored.roots.len() > 1;

        match &self.previous {
            // Adding a root: its key and revocation list go first, since a root without its key
            // cannot be loaded.
            Some(old) => vec![
                secret_file(NEXT_KEY_FILE, issuing_key),
                secret_file(KEY_FILE, old.key_pem()),
                crls,
                ca,
            ],
            // Dropping a root: `ca.pem` goes first, after which the old key is not needed.
            None if was_rotating => vec![ca, secret_file(KEY_FILE, issuing_key), crls],
            None => vec![secret_file(KEY_FILE, issuing_key), crls, ca],
        }
    }

    /// Writes [`Authority::crl_pem`] to a file atomically, for the nodes' `tls.crl`. Write the
    /// authority first. Otherwise a crash could make it lose a revocation that the nodes have seen.
    ///
    /// # Errors
    /// Returns [`Error::File`] or [`Error::Identity`] if its directory cannot be written.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// let authority = phalanx::certs::Authority::generate("edge")?;
    /// authority.write_crl(dir.path().join("crl.pem"))?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn write_crl(&self, path: impl AsRef<Path>) -> Result<(), Error> {
        let is_secret = false;
        file::write(path.as_ref(), "revocation list", self.crl_pem(), is_secret)
    }

    /// Whether `dir` has exactly this authority's roots, keys and revocation lists.
    fn is_stored_in(&self, dir: &Path) -> bool {
        let has_same_public_files = file_equals(dir, CA_FILE, &self.ca_pem())
            && file_equals(dir, CRL_FILE, &self.crl_pem());
        if !has_same_public_files {
            return false;
        }

        match &self.previous {
            None => {
                file_equals(dir, KEY_FILE, &self.current.key_pem())
                    && !dir.join(NEXT_KEY_FILE).exists()
            }
            Some(old) => {
                file_equals(dir, KEY_FILE, &old.key_pem())
                    && file_equals(dir, NEXT_KEY_FILE, &self.current.key_pem())
            }
        }
    }

    /// Refuses a write that would undo a revocation or a rotation, or overwrite another authority's
    /// key.
    fn refuse_destructive_write(&self, dir: &Path, stored: &StoredAuthority) -> Result<(), Error> {
        let label = || file_label("directory", dir);
        let refuse = |reason, remedy| Err(identity_error(label(), reason, remedy));

        // Without a key, the directory has nothing that could be lost permanently.
        if !stored.has_key {
            return Ok(());
        }

        let Some(newest_stored) = stored.roots.first() else {
            let reason = "it holds the key of an authority, but not its certificate";
            let remedy = "restore its ca.pem; if its making was interrupted, nothing was issued: remove ca.key";
            return refuse(reason, remedy);
        };

        if !self.is_own_root(newest_stored) {
            if stored.roots.iter().any(|root| self.is_own_root(root)) {
                let reason = "a rotation of this authority was begun in it";
                return refuse(reason, "load it from there");
            }

            let remedy = "choose another directory, or load that authority";
            return refuse("it holds the key of another authority", remedy);
        }

        // The directory has the issuing root alone, while this authority still has the old one too.
        let has_fewer_roots = stored.roots.len() < self.roots().count();
        if has_fewer_roots && *newest_stored == self.current.certificate {
            let reason = "the rotation of this authority was finished in it";
            return refuse(reason, "load it from there");
        }

        if stored.crls.iter().any(|crl| self.is_behind_crl(crl)) {
            let reason = "it holds a newer revocation list of this authority";
            return refuse(reason, "load the authority from there and revoke again");
        }

        Ok(())
    }

    /// Whether this authority uses a root, or has dropped it since loading.
    fn is_own_root(&self, certificate: &CertificateDer<'static>) -> bool {
        let is_in_use = self.roots().any(|root| root.certificate == *certificate);
        is_in_use || self.dropped_roots.contains(certificate)
    }

    /// Whether `crl` belongs to a root in use, and is newer than that root's own revocation list.
    fn is_behind_crl(&self, crl: &CertificateRevocationListDer<'_>) -> bool {
        let Ok(parsed) = x509::parse_crl(crl) else {
            return false;
        };

        self.roots()
            .filter(|root| root.is_named(&parsed.issuer))
            .any(|root| root.revocations().is_behind(&parsed))
    }
}

fn file_equals(dir: &Path, name: &str, expected: &[u8]) -> bool {
    fs::read(dir.join(name)).is_ok_and(|stored| stored == expected)
}

/// The readable contents of a directory before it is written.
struct StoredAuthority {
    roots: Vec<CertificateDer<'static>>,
    has_key: bool,
    crls: Vec<CertificateRevocationListDer<'static>>,
}

impl StoredAuthority {
    fn read(dir: &Path) -> Self {
        let contents = |name: &str| fs::read(dir.join(name)).unwrap_or_default();
        let roots = pem::certificates(&contents(CA_FILE), "CA file");
        let has_key = dir.join(KEY_FILE).exists();
        let crls = pem::revocation_lists(&contents(CRL_FILE), "revocation list");

        Self {
            roots: roots.unwrap_or_default(),
            has_key,
            crls: crls.unwrap_or_default(),
        }
    }
}

/// The keys in an authority's directory.
struct Keys {
    /// Each key, after its label for errors.
    labelled: Vec<(String, KeyPair)>,
}

impl Keys {
    fn read(dir: &Path) -> Result<Self, Error> {
        let mut keys = Vec::new();
        for file in [KEY_FILE, NEXT_KEY_FILE] {
            let path = dir.join(file);
            let is_optional = file == NEXT_KEY_FILE; // it exists only during a rotation
            if is_optional && !path.exists() {
                continue;
            }

            let pair = read_key_pair(&path, "CA key")?;
            keys.push((file_label("CA key", &path), pair));
        }
        Ok(Self { labelled: keys })
    }

    /// The key of a root. It is parsed again, because `KeyPair` cannot be cloned.
    fn for_root(&self, certificate: &CertificateDer<'_>, ca_label: &str) -> Result<KeyPair, Error> {
        let parsed = x509::parse_certificate(certificate)
            .map_err(|reason| identity_error(ca_label, reason, "restore it"))?;

        let matching_key = self
            .labelled
            .iter()
            .find(|(_, key)| key.der_bytes() == parsed.key);
        let Some((label, key)) = matching_key else {
            let label = self.labelled.first().map_or("CA key", |(label, _)| label);
            let reason = format!("it does not belong to the {ca_label}");
            let remedy = "restore the key and the certificate of one authority";
            return Err(identity_error(label, reason, remedy));
        };

        key_pair(&key_der(key), label)
    }
}

/// A lock file that keeps concurrent writers from overwriting each other's changes.
struct Lock {
    path: PathBuf,
}

impl Lock {
    fn acquire(dir: &Path) -> Result<Self, Error> {
        let path = dir.join(LOCK_FILE);
        match files::create_new(&path, LOCK_FILE_MODE) {
            Ok(mut file) => {
                // The process id is only for people to read: the file's existence is the lock.
                let _ = write!(file, "{}", std::process::id());
                Ok(Self { path })
            }
            Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {
                let path = path.display();
                let reason = format!(
                    "another process is writing to it, or was killed while writing ({path})"
                );
                let remedy = format!("try again; if none runs: rm {path}");
                Err(identity_error(file_label("directory", dir), reason, remedy))
            }
            Err(source) => {
                let remedy =
                    "check the directory, its owner and the free space; nothing was written";
                Err(Error::file("write", &path, source, remedy))
            }
        }
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        let _ = files::remove(&self.path); // if this fails, the next writer's error names the file
    }
}

fn remove_next_key(path: &Path) -> Result<(), Error> {
    match files::remove(path) {
        Err(source) if source.kind() != std::io::ErrorKind::NotFound => {
            let remedy = "remove it by hand; the key in it is in ca.key too";
            Err(Error::file("remove", path, source, remedy))
        }
        _ => Ok(()),
    }
}
