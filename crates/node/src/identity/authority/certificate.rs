//! A certificate that an authority has signed for a key that stays on the node.

use std::{fmt, path::Path, time::SystemTime};

use phalanx_proto::{Error, NodeId};

use super::{builders::public_file, ledger::Leaf};
use crate::identity::{Paths, file, pem, x509};

/// A node's certificate without its key, together with the trust roots and revocation lists.
///
/// Needs the feature `authority`.
///
/// # Examples
/// See [`SigningRequest`](crate::identity::SigningRequest).
#[derive(Clone)]
pub struct Certificate {
    pub(super) leaf: Leaf,
    pub(super) ca_pem: Vec<u8>,
    /// Empty if nothing is revoked.
    pub(super) crl_pem: Vec<u8>,
}

impl Certificate {
    /// Returns the node that the certificate names, or `None` if several nodes share it.
    ///
    /// # Examples
    /// See [`Authority::sign_csr_for`](crate::identity::Authority::sign_csr_for).
    #[must_use]
    pub fn node_id(&self) -> Option<&NodeId> {
        self.leaf.name.node.as_ref()
    }

    /// Returns the serial number in hexadecimal, without leading zeros.
    ///
    /// # Examples
    /// See [`Authority::renew_certificate`](crate::identity::Authority::renew_certificate).
    #[must_use]
    pub fn serial(&self) -> &str {
        &self.leaf.serial
    }

    /// Returns the end of the certificate's validity.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{NodeId, certs::{Authority, SigningRequest}};
    /// let id = NodeId::new("lb-1")?;
    /// let certificate = Authority::generate("edge")?.sign_csr(&SigningRequest::generate(&id)?.csr_pem(), &id)?;
    /// assert!(certificate.not_after() > std::time::SystemTime::now());
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    #[must_use]
    pub fn not_after(&self) -> SystemTime {
        self.leaf.not_after
    }

    /// Returns the certificate in PEM.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{NodeId, certs::{Authority, SigningRequest}};
    /// let id = NodeId::new("lb-1")?;
    /// let certificate = Authority::generate("edge")?.sign_csr(&SigningRequest::generate(&id)?.csr_pem(), &id)?;
    /// assert!(certificate.pem().starts_with(b"-----BEGIN CERTIFICATE-----"));
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    #[must_use]
    pub fn pem(&self) -> Vec<u8> {
        pem::encode("CERTIFICATE", &self.leaf.der).into_bytes()
    }

    /// Writes `ca.pem`, `cert.pem` and, if anything was revoked, `crl.pem` into `dir`, as
    /// [`Identity::write_to`](crate::identity::Identity::write_to) does. No key is written: `key`
    /// of the result is where the node's key belongs.
    ///
    /// # Errors
    /// Fails like [`Identity::write_to`](crate::identity::Identity::write_to).
    ///
    /// # Examples
    /// See [`SigningRequest`](crate::identity::SigningRequest).
    pub fn write_to(&self, dir: impl AsRef<Path>) -> Result<Paths, Error> {
        let dir = dir.as_ref();
        let has_crl = !self.crl_pem.is_empty();

        let mut files = vec![public_file("ca.pem", self.ca_pem.clone())];
        if has_crl {
            files.push(public_file("crl.pem", self.crl_pem.clone()));
        }
        files.push(public_file("cert.pem", self.pem()));
        file::write_all(dir, &files)?;

        let crl = if has_crl {
            Some(dir.join("crl.pem"))
        } else {
            None
        };
        Ok(Paths {
            ca: dir.join("ca.pem"),
            cert: dir.join("cert.pem"),
            key: dir.join("key.pem"),
            crl,
        })
    }
}

impl fmt::Debug for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let not_after = x509::format_time(self.leaf.not_after);

        f.debug_struct("Certificate")
            .field("name", &format_args!("{}", self.leaf.name))
            .field("serial", &format_args!("{}", self.leaf.serial))
            .field("not_after", &format_args!("{not_after}"))
            .finish_non_exhaustive()
    }
}
