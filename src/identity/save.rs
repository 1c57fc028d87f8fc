//! Writes an identity's files, in an order that leaves the old identity or the new one after a crash.

use std::path::{Path, PathBuf};

use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use zeroize::Zeroizing;

use super::{
    Identity,
    file::{self, Draft, fault},
    pem,
};
use crate::Error;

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
    /// Writes `ca.pem`, `cert.pem`, `key.pem` and, if the identity has revocation lists, `crl.pem` into
    /// `dir`, which is made if it is missing. Only the owner may read the key.
    ///
    /// Existing files are replaced atomically, and a crash leaves either the old identity or the new one: during the
    /// change `key.pem` has both keys and `ca.pem` both sets of roots. A concurrent reader may see files that do not
    /// match, and should retry.
    ///
    /// # Errors
    /// [`Error::File`] if the directory cannot be written, [`Error::Identity`] if anyone may replace files in
    /// it, or if the identity's key is a [`SigningKey`](crate::SigningKey).
    ///
    /// # Examples
    /// See [`Identity`].
    pub fn write_to(&self, dir: impl AsRef<Path>) -> Result<Paths, Error> {
        let Some(secret) = self.secret() else {
            let remedy = "write the two PEM texts that it was made of";
            return Err(fault("private key", "it never leaves its device", remedy));
        };
        let dir = dir.as_ref();
        let [ca, cert, key, crl] = ["ca.pem", "cert.pem", "key.pem", "crl.pem"].map(|name| dir.join(name));
        let before = Self::from_pem_files(&ca, &cert, &key).ok();
        file::write_all(dir, &self.drafts(secret, before.as_ref()))?;
        Ok(Paths { ca, cert, key, crl: (!self.crls.is_empty()).then_some(crl) })
    }

    /// The files in the order of writing. The key and roots of `before` stay until its certificate is replaced.
    fn drafts(&self, secret: &PrivateKeyDer<'_>, before: Option<&Self>) -> Vec<Draft<'static>> {
        let draft = |name, bytes, secret| Draft { name, bytes, secret };
        let is_gone = |root: &&CertificateDer<'_>| !self.roots.contains(root);
        let gone: Vec<_> = before.iter().flat_map(|before| before.roots.iter()).filter(is_gone).collect();
        let roots = |gone: &[&CertificateDer<'_>]| {
            draft("ca.pem", pem::certificates_pem(self.roots.iter().chain(gone.iter().copied())), false)
        };
        let old = before.and_then(Self::secret).filter(|old| old.secret_der() != secret.secret_der());
        let keys = |keys: &[&PrivateKeyDer<'_>]| {
            let texts: Vec<_> = keys.iter().map(|key| Zeroizing::new(pem::encode_key(key))).collect();
            let texts: Vec<_> = texts.iter().map(|text| text.as_bytes()).collect();
            draft("key.pem", texts.concat(), true)
        };
        let mut drafts = vec![roots(&gone), keys(&old.into_iter().chain([secret]).collect::<Vec<_>>())];
        drafts.push(draft("cert.pem", pem::certificates_pem(self.chain()), false));
        if !self.crls.is_empty() {
            let lists = pem::lists_pem(self.crls.iter().map(|list| &list.der()[..]));
            drafts.push(draft("crl.pem", lists, false));
        }
        if !gone.is_empty() {
            drafts.push(roots(&[]));
        }
        if old.is_some() {
            drafts.push(keys(&[secret]));
        }
        drafts
    }
}
