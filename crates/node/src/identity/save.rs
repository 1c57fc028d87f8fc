//! Writes an identity's files, in an order that leaves the old identity or the new one after a
//! crash.

use std::path::{Path, PathBuf};

use phalanx_proto::Error;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use zeroize::Zeroizing;

use super::{
    FilePaths, Files, Identity,
    file::{self, PendingFile, identity_error},
    pem,
};

/// The paths written by [`Identity::write_to`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Paths {
    /// The certificates of the authorities.
    pub ca: PathBuf,
    /// The certificate chain.
    pub cert: PathBuf,
    /// The private key, readable to its owner only.
    pub key: PathBuf,
    /// The revocation lists, if the identity has any.
    pub crl: Option<PathBuf>,
}

impl Identity {
    /// Writes `ca.pem`, `cert.pem`, `key.pem` and, if the identity has revocation lists, `crl.pem`
    /// into `dir`, which is created if it is missing. Only the owner may read the key.
    ///
    /// Existing files are replaced atomically, and a crash leaves either the old identity or the
    /// new one: during the change `key.pem` has both keys and `ca.pem` both sets of roots. A
    /// concurrent reader may see files that do not match, and should retry.
    ///
    /// # Errors
    /// - [`Error::File`] if the directory cannot be written.
    /// - [`Error::Identity`] if anyone may replace files in it, or if the identity's key is a
    ///   [`SigningKey`](crate::identity::SigningKey).
    ///
    /// # Examples
    /// See [`Identity`].
    pub fn write_to(&self, dir: impl AsRef<Path>) -> Result<Paths, Error> {
        let Some(secret) = self.secret() else {
            let reason = "it never leaves its device";
            let remedy = "write the two PEM texts that it was made of";
            return Err(identity_error("private key", reason, remedy));
        };

        let dir = dir.as_ref();
        let [ca, cert, key, crl] =
            ["ca.pem", "cert.pem", "key.pem", "crl.pem"].map(|name| dir.join(name));
        let previous = self.previous_identity(&ca, &cert, &key);
        file::write_all(dir, &self.pending_files(secret, previous.as_ref()))?;

        Ok(Paths {
            ca,
            cert,
            key,
            crl: (!self.crls.is_empty()).then_some(crl),
        })
    }

    /// Loads the identity that these files contain now, whether it is named by this one's
    /// `tls.names` or by phalanx's own URI.
    pub(super) fn previous_identity(&self, ca: &Path, cert: &Path, key: &Path) -> Option<Self> {
        let paths = FilePaths {
            ca: ca.into(),
            cert: cert.into(),
            key: key.into(),
            crl: None,
        };

        let files = Files::read(&paths).ok()?;
        let identity = files.load(self.name_rule()).or_else(|_| {
            let no_name_rule = None;
            files.load(no_name_rule)
        });
        identity.ok()
    }

    /// The files in the order of writing. The key and roots of `previous` stay until its
    /// certificate is replaced.
    fn pending_files(
        &self,
        secret: &PrivateKeyDer<'_>,
        previous: Option<&Self>,
    ) -> Vec<PendingFile<'static>> {
        let mut both_roots = self.roots.to_vec();
        let mut old_key = None;
        if let Some(previous) = previous {
            for root in previous.roots.iter() {
                if !self.roots.contains(root) {
                    both_roots.push(root.clone());
                }
            }
            old_key = previous
                .secret()
                .filter(|key| key.secret_der() != secret.secret_der());
        }

        let mut files = vec![ca_file(&both_roots)];
        match old_key {
            Some(old_key) => files.push(key_file(&[old_key, secret])),
            None => files.push(key_file(&[secret])),
        }
        files.push(PendingFile {
            name: "cert.pem",
            bytes: pem::certificates_pem(self.chain()),
            is_secret: false,
        });

        if !self.crls.is_empty() {
            let bytes = pem::crls_pem(self.crls.iter().map(|list| &list.der()[..]));
            files.push(PendingFile {
                name: "crl.pem",
                bytes,
                is_secret: false,
            });
        }

        // The new certificate is in place, so the old roots and the old key can go.
        if both_roots.len() > self.roots.len() {
            files.push(ca_file(&self.roots));
        }
        if old_key.is_some() {
            files.push(key_file(&[secret]));
        }

        files
    }
}

fn ca_file(roots: &[CertificateDer<'static>]) -> PendingFile<'static> {
    PendingFile {
        name: "ca.pem",
        bytes: pem::certificates_pem(roots),
        is_secret: false,
    }
}

fn key_file(keys: &[&PrivateKeyDer<'_>]) -> PendingFile<'static> {
    let texts: Vec<_> = keys
        .iter()
        .map(|key| Zeroizing::new(pem::encode_key(key)))
        .collect();
    let parts: Vec<_> = texts.iter().map(|text| text.as_bytes()).collect();

    PendingFile {
        name: "key.pem",
        bytes: parts.concat(),
        is_secret: true,
    }
}
