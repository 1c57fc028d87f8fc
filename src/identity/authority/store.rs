//! Loads and stores an authority's directory. A writer killed at any step leaves a directory that
//! still loads.
//!
//! `ca.pem` decides which roots are in use, the issuing one first. `ca.key` is the root's key;
//! during a rotation it is the old root's, and `next.key` the new one's. Keys are matched to roots
//! by public key, so an interrupted rename is harmless. `crl.pem` has each root's list, `issued/`
//! the ledger, `ca.format` the format mark.

use std::{
    fs,
    io::Write,
    path::{Path, PathBuf},
    sync::Mutex,
};

use rcgen::{KeyPair, PublicKeyData};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};

use super::{
    Authority, format,
    ledger::IssueLedger,
    make::{key_pair, read_key_pair},
    root::{Root, cluster_of, lists_of},
};
use crate::{
    Error,
    identity::{
        authorities::roots,
        file::{self, CRL_LEN_MAX, Draft, PEM_LEN_MAX, fault, named},
        pem, x509,
    },
    util::files,
};

const CA: &str = "ca.pem";
const KEY: &str = "ca.key";
const NEXT_KEY: &str = "next.key";
const LISTS: &str = "crl.pem";
const LOCK: &str = ".lock";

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
        format::check(dir)?;
        let ca = dir.join(CA);
        let list = dir.join(LISTS);
        let ca_name = named("CA file", &ca);
        let list_name = named("revocation list", &list);
        let certificates = roots(&file::read(&ca, "CA file", PEM_LEN_MAX)?, &ca_name)?;
        if certificates.len() > 2 {
            let text = format!("it holds {} certificates", certificates.len());
            let remedy =
                "leave the authority's own, and in a rotation the new root before the old one";
            return Err(fault(ca_name, text, remedy));
        }
        let cluster = cluster_of(&certificates, &ca_name)?;
        let keys = Keys::read(dir)?;
        let lists = pem::revocation_lists(
            &file::read(&list, "revocation list", CRL_LEN_MAX)?,
            &list_name,
        )?;
        let lists = lists_of(&certificates, &lists, &list_name)?;
        let mut loaded = Vec::new();
        for (certificate, list) in certificates.into_iter().zip(lists) {
            let key = keys.of(&certificate, &ca_name)?;
            // Without the list, revoked certificates would become valid again.
            let list = list.ok_or_else(|| {
                let text = "one of the authority's roots has signed none of the lists in it";
                fault(&list_name, text, "restore it from a backup")
            })?;
            loaded.push(Root::restore(certificate, key, list, &list_name)?);
        }
        let previous = if loaded.len() > 1 { loaded.pop() } else { None };
        let current = loaded
            .pop()
            .ok_or_else(|| fault(ca_name, "it is empty", "restore it"))?;
        let issued = Mutex::new(IssueLedger::load(dir)?);
        Ok(Self {
            cluster,
            current,
            previous,
            dropped: Vec::new(),
            issued,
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
        format::check(dir)?;
        let ledger = self.ledger().clone();
        if self.is_in(dir) {
            return ledger.write_to(dir);
        }
        file::write_all(dir, &[])?; // the lock needs the directory
        let _lock = Lock::take(dir)?;
        file::step();
        let stored = Stored::read(dir);
        self.refuse_to_destroy(dir, &stored)?;
        format::mark(dir)?;
        // A certificate is on record before anybody can have it.
        ledger.write_to(dir)?;
        let draft = |name, bytes, secret| Draft {
            name,
            bytes,
            secret,
        };
        let ca = draft(CA, self.ca_pem(), false);
        let lists = draft(LISTS, self.crl_pem(), false);
        let issuing = self.current.key_pem();
        let old = self.previous.as_ref().map(Root::key_pem);
        let drafts = match old {
            // Adding a root: its key and list go first, since a root without its key cannot be
            // loaded.
            Some(old) => vec![
                draft(NEXT_KEY, issuing, true),
                draft(KEY, old, true),
                lists,
                ca,
            ],
            // Dropping a root: `ca.pem` goes first, after which the old key is not needed.
            None if stored.roots.len() > 1 => vec![ca, draft(KEY, issuing, true), lists],
            None => vec![draft(KEY, issuing, true), lists, ca],
        };
        file::write_all(dir, &drafts)?;
        if self.previous.is_none() {
            remove(&dir.join(NEXT_KEY))?;
        }
        Ok(())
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
        file::write(path.as_ref(), "revocation list", self.crl_pem(), false)
    }

    /// Whether `dir` has these very roots, keys and lists.
    fn is_in(&self, dir: &Path) -> bool {
        let same =
            |name: &str, mine: &[u8]| fs::read(dir.join(name)).is_ok_and(|stored| stored == mine);
        same(CA, &self.ca_pem())
            && same(LISTS, &self.crl_pem())
            && match &self.previous {
                None => same(KEY, &self.current.key_pem()) && !dir.join(NEXT_KEY).exists(),
                Some(old) => same(KEY, &old.key_pem()) && same(NEXT_KEY, &self.current.key_pem()),
            }
    }

    /// Refuses a write that would undo a revocation or a rotation, or overwrite another authority's
    /// key.
    fn refuse_to_destroy(&self, dir: &Path, stored: &Stored) -> Result<(), Error> {
        let refuse = |text: &str, remedy: &str| Err(fault(named("directory", dir), text, remedy));
        let own: Vec<_> = self.roots().map(|root| &root.certificate).collect();
        if !stored.has_key {
            return Ok(()); // nothing there that could be lost for good
        }
        if stored.roots.is_empty() {
            let remedy = "restore its ca.pem; if its making was interrupted, nothing was issued: remove ca.key";
            return refuse(
                "it holds the key of an authority, but not its certificate",
                remedy,
            );
        }
        let knows =
            |root: &CertificateDer<'static>| own.contains(&root) || self.dropped.contains(root);
        if stored.roots.first().is_some_and(|newest| !knows(newest)) {
            if stored.roots.iter().any(knows) {
                return refuse(
                    "a rotation of this authority was begun in it",
                    "load it from there",
                );
            }
            let remedy = "choose another directory, or load that authority";
            return refuse("it holds the key of another authority", remedy);
        }
        let was_finished =
            stored.roots.first() == own.first().copied() && stored.roots.len() < own.len();
        if was_finished {
            return refuse(
                "the rotation of this authority was finished in it",
                "load it from there",
            );
        }
        for list in &stored.lists {
            let Ok(list) = x509::list_facts(list) else {
                continue;
            };
            if self
                .roots()
                .any(|root| root.is_named(&list.issuer) && root.revocations().is_behind(&list))
            {
                let text = "it holds a newer revocation list of this authority";
                return refuse(text, "load the authority from there and revoke again");
            }
        }
        Ok(())
    }
}

/// The readable contents of a directory before it is written.
struct Stored {
    roots: Vec<CertificateDer<'static>>,
    has_key: bool,
    lists: Vec<CertificateRevocationListDer<'static>>,
}

impl Stored {
    fn read(dir: &Path) -> Self {
        let contents = |name: &str| fs::read(dir.join(name)).unwrap_or_default();
        Self {
            roots: pem::certificates(&contents(CA), "CA file").unwrap_or_default(),
            has_key: dir.join(KEY).exists(),
            lists: pem::revocation_lists(&contents(LISTS), "revocation list").unwrap_or_default(),
        }
    }
}

/// The keys in an authority's directory, each with its label for errors.
struct Keys(Vec<(String, KeyPair)>);

impl Keys {
    fn read(dir: &Path) -> Result<Self, Error> {
        let mut keys = Vec::new();
        for file in [KEY, NEXT_KEY] {
            let path = dir.join(file);
            if file == NEXT_KEY && !path.exists() {
                continue;
            }
            let pair = read_key_pair(&path, "CA key")?;
            keys.push((named("CA key", &path), pair));
        }
        Ok(Self(keys))
    }

    /// The key of a root. It is parsed again, because `KeyPair` cannot be cloned.
    fn of(&self, certificate: &CertificateDer<'_>, ca_name: &str) -> Result<KeyPair, Error> {
        let facts = x509::facts(certificate).map_err(|text| fault(ca_name, text, "restore it"))?;
        let found = self.0.iter().find(|(_, key)| key.der_bytes() == facts.key);
        let Some((name, key)) = found else {
            let name = self.0.first().map_or("CA key", |(name, _)| name);
            let text = format!("it does not belong to the {ca_name}");
            return Err(fault(
                name,
                text,
                "restore the key and the certificate of one authority",
            ));
        };
        key_pair(
            &rustls::pki_types::PrivatePkcs8KeyDer::from(key.serialize_der()).into(),
            name,
        )
    }
}

/// A lock file that keeps concurrent writers from overwriting each other's changes.
struct Lock(PathBuf);

impl Lock {
    fn take(dir: &Path) -> Result<Self, Error> {
        let path = dir.join(LOCK);
        match files::create_new(&path, 0o666) {
            Ok(mut file) => {
                // For people; the file alone is the lock.
                let _ = write!(file, "{}", std::process::id());
                Ok(Self(path))
            }
            Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {
                let reason = format!(
                    "another process is writing to it, or was killed while writing ({})",
                    path.display()
                );
                let remedy = format!("try again; if none runs: rm {}", path.display());
                Err(fault(named("directory", dir), reason, remedy))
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
        let _ = files::remove(&self.0); // if this fails, the next writer's error names the file
    }
}

fn remove(path: &Path) -> Result<(), Error> {
    match files::remove(path) {
        Err(source) if source.kind() != std::io::ErrorKind::NotFound => Err(Error::file(
            "remove",
            path,
            source,
            "remove it by hand; the key in it is in ca.key too",
        )),
        _ => Ok(()),
    }
}
