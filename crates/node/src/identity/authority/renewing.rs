//! Renews a node's newest certificate on record, unless that is revoked.

use phalanx_proto::{Error, NodeId};
use rcgen::SubjectPublicKeyInfo;

use super::{
    Authority, NO_RECORD,
    builders::{NODE_TTL_DAYS, Validity},
    certificate::Certificate,
    ledger::{Leaf, Standing},
};
use crate::identity::{Identity, file::identity_error, x509};

/// # Renewing
impl Authority {
    /// Issues a new identity to a node that has one. It has a new key and a new serial number, and
    /// is valid for about 90 days. The old certificate stays valid until it expires. The new one
    /// has the same grants.
    ///
    /// # Errors
    /// Fails like [`Authority::issue`], and with [`Error::Identity`] if the node has no certificate
    /// on record or its newest was revoked. Use [`Authority::issue`] to readmit a revoked node.
    ///
    /// # Examples
    /// See [`Authority`].
    pub fn renew(&self, node: &NodeId) -> Result<Identity, Error> {
        let validity = self.validity(NODE_TTL_DAYS)?;
        self.renew_for(node, validity)
    }

    /// Renews an identity as [`Authority::renew`] does, for the given period. The period is
    /// extended if it would end before the node's current certificate, which stays valid until then
    /// anyway.
    ///
    /// # Errors
    /// Fails like [`Authority::renew`] and [`Authority::issue_for`].
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{NodeId, certs::{Authority, Validity}};
    /// let authority = Authority::generate("edge")?;
    /// let id = NodeId::new("lb-1")?;
    /// assert!(authority.renew_for(&id, Validity::days(7)).is_err()); // there is nothing to renew
    /// authority.issue(&id)?;
    /// assert!(authority.renew_for(&id, Validity::days(7)).is_ok());
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn renew_for(&self, node: &NodeId, validity: Validity) -> Result<Identity, Error> {
        let leaf = self.renewable_leaf(node)?;
        let grants = self.next_grants(Some(node), Some(&leaf));
        let name = self.next_name(Some(node.clone()));
        let validity = self.extend_past(&leaf, validity);

        self.issue_with_grants(&name, validity, &grants)
    }

    /// Renews a certificate as [`Authority::renew_for`] does, but keeps the node's key. Prefer a
    /// new key where it can be replaced.
    ///
    /// # Errors
    /// Fails like [`Authority::renew_for`].
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{NodeId, certs::{Authority, Validity}};
    /// let authority = Authority::generate("edge")?;
    /// let id = NodeId::new("lb-1")?;
    /// authority.issue(&id)?;
    /// let old = authority.issued()[0].serial.clone();
    /// assert_ne!(authority.renew_certificate(&id, Validity::days(90))?.serial(), old);
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn renew_certificate(
        &self,
        node: &NodeId,
        validity: Validity,
    ) -> Result<Certificate, Error> {
        let leaf = self.renewable_leaf(node)?;

        let label = || format!("certificate {} of {}", leaf.serial, leaf.name);
        let info = x509::key_info(&leaf.der)
            .map_err(|reason| identity_error(label(), reason, "issue a new one"))?;
        let key = SubjectPublicKeyInfo::from_der(&info).map_err(|error| {
            identity_error(label(), error.to_string(), "renew it with a new key")
        })?;

        let grants = self.next_grants(Some(node), Some(&leaf));
        let name = self.next_name(Some(node.clone()));
        let validity = self.extend_past(&leaf, validity);

        self.certify(&key, &name, validity, &grants)
    }

    /// The newest certificate of a node, if it is not revoked.
    fn renewable_leaf(&self, node: &NodeId) -> Result<Leaf, Error> {
        let name = self.next_name(Some(node.clone()));
        let label = || format!("node {node}");

        let Some(newest) = self.ledger().newest(&name).cloned() else {
            let remedy = "issue one: phalanx node issue";
            return Err(identity_error(label(), NO_RECORD, remedy));
        };
        if self.leaf_status(&newest) == Standing::Revoked {
            let reason = format!("its certificate {} was revoked", newest.serial);
            let remedy = "to readmit the node, issue a new one: phalanx node issue";
            return Err(identity_error(label(), reason, remedy));
        }

        Ok(newest)
    }
}
