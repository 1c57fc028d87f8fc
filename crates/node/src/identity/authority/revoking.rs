//! Revokes node certificates, and exports the revocation lists. Issuers and tokens are revoked in
//! `issuers`.

use std::path::Path;

use phalanx_proto::{Error, NodeId, util::display};
use rustls::pki_types::CertificateDer;

use super::{
    Authority, NO_RECORD,
    ledger::{self, Issued, Leaf, SERIAL_DISPLAY_LEN_MAX, Standing},
};
use crate::identity::{
    Identity,
    file::{self, PEM_LEN_MAX, file_label, identity_error},
    pem::{self, crls_pem},
    x509,
};

/// # Revoking
impl Authority {
    /// Revokes an identity: its certificate is on the authority's revocation list from now on.
    /// Peers refuse it once they have that list ([`Authority::crl_pem`],
    /// [`Identity::with_crl_pem`]). To revoke twice changes nothing.
    ///
    /// The list's number grows with each revocation and never falls behind the wall clock, so even
    /// a recreated list supersedes the old one.
    ///
    /// # Errors
    /// Returns [`Error::Identity`] if another authority issued the identity. Nothing was revoked
    /// then.
    ///
    /// # Examples
    /// See [`Identity::with_crl_pem`].
    pub fn revoke(&self, identity: &Identity) -> Result<(), Error> {
        let label = format!("certificate of {}", identity.certificate.name);
        let own_certificate = &identity.chain()[0];
        self.revoke_leaf(own_certificate, &label)?;
        Ok(())
    }

    /// Revokes the first certificate of a PEM string. It must be signed by this authority, but need
    /// not be on record.
    ///
    /// # Errors
    /// Fails like [`Authority::revoke`], and if the text holds no node certificate.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{NodeId, certs::{Authority, Standing}};
    /// # let dir = tempfile::tempdir()?;
    /// let authority = Authority::generate("edge")?;
    /// let paths = authority.issue(&NodeId::new("lb-1")?)?.write_to(dir.path())?;
    /// let revoked = authority.revoke_certificate(&std::fs::read(paths.cert)?)?;
    /// assert_eq!(revoked.standing, Standing::Revoked);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn revoke_certificate(&self, pem: &[u8]) -> Result<Issued, Error> {
        self.revoke_first(pem, "certificate")
    }

    /// Reads a certificate from a file, and revokes it as [`Authority::revoke_certificate`] does.
    ///
    /// # Errors
    /// Fails like [`Authority::revoke_certificate`], and with [`Error::File`] if the file cannot be
    /// read.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{NodeId, certs::Authority};
    /// # let dir = tempfile::tempdir()?;
    /// let authority = Authority::generate("edge")?;
    /// let paths = authority.issue(&NodeId::new("lb-1")?)?.write_to(dir.path())?;
    /// authority.revoke_certificate_file(&paths.cert)?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn revoke_certificate_file(&self, path: impl AsRef<Path>) -> Result<Issued, Error> {
        let path = path.as_ref();
        let pem = file::read(path, "certificate", PEM_LEN_MAX)?;
        self.revoke_first(&pem, &file_label("certificate", path))
    }

    fn revoke_first(&self, pem: &[u8], label: &str) -> Result<Issued, Error> {
        let certificates = pem::certificates(pem, label)?;
        let leaf = self.revoke_leaf(&certificates[0], label)?;
        Ok(self.describe(&leaf))
    }

    fn revoke_leaf(&self, der: &CertificateDer<'static>, label: &str) -> Result<Leaf, Error> {
        let leaf = Leaf::parse(der.clone())
            .map_err(|reason| identity_error(label, reason, "name a node's certificate"))?;

        if let Ok(parsed) = x509::parse_certificate(der)
            && let Some(origin) = parsed.attributes.enrolment_origin()
        {
            let reason = "an issuer made it, and would renew it";
            let node = display::escaped(origin.node);
            let remedy = format!("revoke its id: phalanx node revoke {node}");
            return Err(identity_error(label, reason, remedy));
        }

        let mut last_error = String::new();
        for root in self.roots() {
            match root.check_issued(der) {
                Ok(()) => {
                    root.revoke(std::slice::from_ref(&leaf.raw_serial))?;
                    return Ok(leaf);
                }
                Err(error) => last_error = error.to_string(),
            }
        }

        let reason = format!("this authority did not issue it ({last_error})");
        Err(identity_error(label, reason, "ask the authority that did"))
    }

    /// Revokes all valid certificates on record for a node, under either root, and returns them. If
    /// a token on record can have enrolled the node, this also
    /// [revokes its id](Authority::revoke_id).
    ///
    /// Expired certificates are revoked too if they have a grant, because their keys can backdate
    /// orders.
    ///
    /// # Errors
    /// Returns [`Error::Identity`] if neither a certificate nor a token for the node is on record.
    /// Nothing was revoked then.
    ///
    /// # Examples
    /// See [`Authority`].
    pub fn revoke_node(&self, node: &NodeId) -> Result<Vec<Issued>, Error> {
        let name = self.next_name(Some(node.clone()));
        let mut leaves: Vec<Leaf> = self
            .ledger()
            .iter()
            .filter(|leaf| leaf.name.is_same_node(&name))
            .cloned()
            .collect();

        let may_be_enrolled = self.tokens().iter().any(|token| token.may_enrol(node));
        if may_be_enrolled {
            self.revoke_id(node)?;
        } else if leaves.is_empty() {
            let remedy =
                "check the id, or revoke by its certificate: phalanx node revoke --cert FILE";
            return Err(identity_error(format!("node {node}"), NO_RECORD, remedy));
        }

        leaves.retain(|leaf| {
            self.leaf_status(leaf) == Standing::Valid || self.has_active_grants(leaf)
        });

        for root in self.roots() {
            let serials: Vec<_> = leaves
                .iter()
                .filter(|leaf| root.is_named(&leaf.issuer))
                .map(|leaf| leaf.raw_serial.clone())
                .collect();
            root.revoke(&serials)?;
        }

        Ok(leaves.iter().map(|leaf| self.describe(leaf)).collect())
    }

    /// Revokes a certificate on record by its hexadecimal serial number: `4f0a`, `0x4F0A` or
    /// `4F:0A`.
    ///
    /// # Errors
    /// Returns [`Error::Identity`] if the number is malformed or not on record. Nothing was revoked
    /// then.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{NodeId, certs::{Authority, Standing}};
    /// let authority = Authority::generate("edge")?;
    /// authority.issue(&NodeId::new("lb-1")?)?;
    /// let serial = &authority.issued()[0].serial;
    /// assert_eq!(authority.revoke_serial(serial)?.standing, Standing::Revoked);
    /// assert!(authority.revoke_serial("4f0a").is_err());
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn revoke_serial(&self, serial: &str) -> Result<Issued, Error> {
        let truncated = display::truncated(serial, SERIAL_DISPLAY_LEN_MAX);
        let label = || format!("serial number {truncated:?}");

        let Some(number) = ledger::normalise_serial(serial) else {
            let remedy = "use the hexadecimal digits that phalanx node list shows";
            return Err(identity_error(label(), "it is not a serial number", remedy));
        };

        let remedy = "check it with phalanx node list, or revoke by the certificate: phalanx node revoke --cert FILE";
        let Some(leaf) = self.ledger().get(&number).cloned() else {
            let reason = "this authority has no record of it";
            return Err(identity_error(label(), reason, remedy));
        };
        let Some(root) = self.root_by_name(&leaf.issuer) else {
            let reason = "its root was dropped, nobody trusts it any more";
            return Err(identity_error(label(), reason, remedy));
        };

        root.revoke(std::slice::from_ref(&leaf.raw_serial))?;
        Ok(self.describe(&leaf))
    }

    /// Signs the revocation lists again with greater numbers and returns them in PEM, for systems
    /// that require fresh lists. phalanx itself accepts a list of any age.
    ///
    /// # Errors
    /// Returns [`Error::Identity`] if a list cannot be signed.
    ///
    /// # Examples
    /// ```
    /// let authority = phalanx::certs::Authority::generate("edge")?;
    /// let before = authority.crl_pem();
    /// assert_ne!(authority.refresh_crl()?, before);
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn refresh_crl(&self) -> Result<Vec<u8>, Error> {
        for root in self.roots() {
            root.refresh()?;
        }
        Ok(self.crl_pem())
    }

    /// Returns the current revocation list in PEM. During a rotation, the text has one list for
    /// each root.
    ///
    /// # Examples
    /// ```
    /// let pem = phalanx::certs::Authority::generate("edge")?.crl_pem();
    /// assert!(pem.starts_with(b"-----BEGIN X509 CRL-----"));
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    #[must_use]
    pub fn crl_pem(&self) -> Vec<u8> {
        let crls: Vec<_> = self
            .roots()
            .map(|root| root.revocations().der.clone())
            .collect();
        crls_pem(crls.iter().map(AsRef::as_ref))
    }
}
