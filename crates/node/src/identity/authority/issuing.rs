//! Issues node certificates, with a new key or for the key of a signing request, and puts each on
//! record.

use std::{path::Path, time::Duration};

use phalanx_proto::{Error, NodeId, types::grants::Grants};
use rcgen::{DistinguishedName, PublicKeyData};
use rustls::pki_types::{CertificateRevocationListDer, PrivateKeyDer};

use super::{
    Authority,
    builders::{self, NODE_TTL_DAYS, Validity, base_params, new_key, to_date_time},
    certificate::Certificate,
    ledger::{Leaf, Standing},
    request,
    root::Root,
};
use crate::{
    identity::{
        Identity, Labels, SpiffeName,
        file::{self, PEM_LEN_MAX, file_label, identity_error},
        key::Key,
        pem::crls_pem,
        spiffe::zone_name_problem,
        x509,
    },
    util::clock,
};

/// # Issuing
impl Authority {
    /// Issues an identity for about 90 days: a new key, a certificate, the trust roots and
    /// revocation lists.
    ///
    /// The lifetime is randomly up to a tenth shorter, so that a fleet issued together does not
    /// expire together.
    ///
    /// # Errors
    /// Returns [`Error::Identity`] if the authority itself has expired, or the system has no
    /// randomness. It also refuses to give a node fewer grants than it has. To do that, first
    /// [revoke](Authority::revoke_node) earlier certificates and tokens that have more [`Grants`].
    ///
    /// # Examples
    /// See [`Authority`].
    pub fn issue(&self, node: &NodeId) -> Result<Identity, Error> {
        let validity = self.validity(NODE_TTL_DAYS)?;
        self.issue_named(Some(node.clone()), validity)
    }

    /// Issues an identity for the given period, capped at the authority's own expiry. See
    /// [`Identity::not_after`].
    ///
    /// # Errors
    /// Fails like [`Authority::issue`], and if the period ends before it begins, begins after the
    /// authority expires, or lies outside the years 1970 to 9999.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{NodeId, certs::{Authority, Validity}};
    /// let authority = Authority::generate("edge")?;
    /// let long = authority.issue_for(&NodeId::new("lb-1")?, Validity::days(365_000))?;
    /// assert_eq!(long.not_after(), authority.not_after());
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn issue_for(&self, node: &NodeId, validity: Validity) -> Result<Identity, Error> {
        self.issue_named(Some(node.clone()), validity)
    }

    /// Pins a zone in the node's future certificates, so that peers refuse the node in any other
    /// zone. `None` removes the pin. Each certificate inherits the zone of the previous one;
    /// existing certificates are unaffected.
    ///
    /// Issue a certificate before dropping the authority: [`write_to`](Self::write_to) does not
    /// store a pending pin.
    ///
    /// # Errors
    /// Returns [`Error::Identity`] unless the zone has 1 to 64 characters of `A-Z a-z 0-9 . _ -`.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{NodeId, certs::Authority};
    /// let authority = Authority::generate("edge")?;
    /// let id = NodeId::new("lb-1")?;
    /// authority.pin_zone(&id, Some("fra"))?;
    /// assert_eq!(authority.issue(&id)?.zone(), Some("fra"));
    /// assert_eq!(authority.renew(&id)?.zone(), Some("fra"));
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn pin_zone(&self, node: &NodeId, zone: Option<&str>) -> Result<(), Error> {
        if let Some(reason) = zone.and_then(zone_name_problem) {
            let remedy = "use 1 to 64 of A-Z a-z 0-9 . _ -, or issue certificates that pin no zone";
            let label = format!("zone of node {node}");
            return Err(identity_error(label, reason, remedy));
        }

        self.ledger().pin_zone(node.clone(), zone.map(Into::into));
        Ok(())
    }

    /// Issues an identity that several nodes may share if `tls.shared-certificate` is on. It is
    /// valid for about 90 days. Such nodes cannot be authenticated or revoked individually.
    ///
    /// # Errors
    /// Fails like [`Authority::issue`].
    ///
    /// # Examples
    /// ```
    /// let shared = phalanx::certs::Authority::generate("edge")?.issue_shared()?;
    /// assert_eq!(shared.node_id(), None);
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn issue_shared(&self) -> Result<Identity, Error> {
        let validity = self.validity(NODE_TTL_DAYS)?;
        let no_node = None;
        self.issue_named(no_node, validity)
    }

    /// Certifies the key of a signing request (PKCS #10, PEM) for `node`, for about 90 days.
    ///
    /// Only the request's key and signature are used. The names and extensions that it requests are
    /// ignored. The node keeps the grants of its newest certificate, unless that is revoked.
    ///
    /// # Errors
    /// Fails like [`Authority::issue`], and with [`Error::Identity`] if the request is unreadable
    /// or not signed by its key, or if the key is weak or unsupported.
    ///
    /// # Examples
    /// See [`SigningRequest`](crate::identity::SigningRequest).
    pub fn sign_csr(&self, csr_pem: &[u8], node: &NodeId) -> Result<Certificate, Error> {
        let validity = self.validity(NODE_TTL_DAYS)?;
        self.sign_csr_for(csr_pem, node, validity)
    }

    /// Certifies a request as [`Authority::sign_csr`] does, for the given period. A renewal is
    /// extended as in [`Authority::renew_for`].
    ///
    /// # Errors
    /// Fails like [`Authority::sign_csr`] and [`Authority::issue_for`].
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{NodeId, certs::{Authority, SigningRequest, Validity}};
    /// let id = NodeId::new("lb-1")?;
    /// let request = SigningRequest::generate(&id)?.csr_pem();
    /// let week = Authority::generate("edge")?.sign_csr_for(&request, &id, Validity::days(7))?;
    /// assert_eq!(week.node_id(), Some(&id));
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn sign_csr_for(
        &self,
        csr_pem: &[u8],
        node: &NodeId,
        validity: Validity,
    ) -> Result<Certificate, Error> {
        self.sign_request(csr_pem, "signing request", node, validity)
    }

    /// Reads a request from a file, and certifies it as [`Authority::sign_csr_for`] does.
    ///
    /// # Errors
    /// Fails like [`Authority::sign_csr_for`], and with [`Error::File`] if the file cannot be read.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{NodeId, certs::{Authority, SigningRequest, Validity}};
    /// # let id = NodeId::new("lb-1")?;
    /// # let dir = tempfile::tempdir()?;
    /// let request = SigningRequest::generate(&id)?.write_to(dir.path())?;
    /// Authority::generate("edge")?.sign_csr_file(&request.csr, &id, Validity::days(90))?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn sign_csr_file(
        &self,
        path: impl AsRef<Path>,
        node: &NodeId,
        validity: Validity,
    ) -> Result<Certificate, Error> {
        let path = path.as_ref();
        let pem = file::read(path, "signing request", PEM_LEN_MAX)?;
        let label = file_label("signing request", path);
        self.sign_request(&pem, &label, node, validity)
    }

    fn sign_request(
        &self,
        pem: &[u8],
        label: &str,
        node: &NodeId,
        validity: Validity,
    ) -> Result<Certificate, Error> {
        let key = request::requested_key(pem, label)?;
        let name = self.next_name(Some(node.clone()));

        let replaced = self.ledger().newest(&name).cloned();
        let grants = self.next_grants(Some(node), replaced.as_ref());
        let validity = match &replaced {
            Some(leaf) => self.extend_past(leaf, validity),
            None => validity,
        };

        self.certify(&key, &name, validity, &grants)
    }

    /// Returns a period of `days` from now, randomly up to a tenth shorter and capped at the
    /// authority's own expiry.
    ///
    /// # Errors
    /// Returns [`Error::Identity`] if the authority itself has expired.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{NodeId, certs::Authority};
    /// # use std::time::{Duration, SystemTime};
    /// let authority = Authority::generate("edge")?;
    /// let month = authority.issue_for(&NodeId::new("lb-1")?, authority.validity(30)?)?;
    /// let days = month.not_after().duration_since(SystemTime::now()).unwrap().as_secs() / 86_400;
    /// assert!((26..30).contains(&days));
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn validity(&self, days: u32) -> Result<Validity, Error> {
        self.cap_at_root_expiry(Validity::jittered_days(days))
    }

    /// Caps `validity` at the expiry of the issuing root.
    pub(super) fn cap_at_root_expiry(&self, validity: Validity) -> Result<Validity, Error> {
        let now = clock::wall_now();
        let root_expiry = self.current.not_after;
        if validity.not_after <= root_expiry {
            return Ok(validity);
        }

        let label = "the authority's certificate";
        if now > root_expiry {
            let reason = format!("it expired at {}", x509::format_time(root_expiry));
            return Err(identity_error(label, reason, "make a new authority"));
        }

        if validity.not_before > root_expiry {
            let begin = x509::format_time(validity.not_before);
            let end = x509::format_time(root_expiry);
            let reason = format!("it ends at {end}, and what is asked for begins at {begin}");
            let remedy =
                "choose an earlier time, or first move to another root: phalanx ca rotate begin";
            return Err(identity_error(label, reason, remedy));
        }

        Ok(Validity {
            not_after: root_expiry,
            ..validity
        })
    }

    /// Extends `validity` past the expiry of `leaf`, so that a renewal never shortens a node's
    /// validity and is visible to peers.
    pub(super) fn extend_past(&self, leaf: &Leaf, validity: Validity) -> Validity {
        const SECOND: Duration = Duration::from_secs(1); // the resolution of certificates

        if self.leaf_status(leaf) != Standing::Valid {
            return validity;
        }

        Validity {
            not_after: validity.not_after.max(leaf.not_after + SECOND),
            ..validity
        }
    }

    /// The name for a node's next certificate, or for one that nodes share.
    pub(super) fn next_name(&self, node: Option<NodeId>) -> SpiffeName {
        self.ledger().next_name(&self.cluster, node)
    }

    fn issue_named(&self, node: Option<NodeId>, validity: Validity) -> Result<Identity, Error> {
        self.issue_as(&self.next_name(node), validity)
    }

    /// Issues an identity for any name. Tests use it for names that peers must refuse.
    pub(crate) fn issue_as(
        &self,
        name: &SpiffeName,
        validity: Validity,
    ) -> Result<Identity, Error> {
        let renewed_certificate = None;
        let grants = self.next_grants(name.node.as_ref(), renewed_certificate);
        self.issue_with_grants(name, validity, &grants)
    }

    pub(super) fn issue_with_grants(
        &self,
        name: &SpiffeName,
        validity: Validity,
        grants: &Grants,
    ) -> Result<Identity, Error> {
        let key = new_key()?;
        let certificate = self.certify(&key, name, validity, grants)?;

        let secret = PrivateKeyDer::Pkcs8(key.serialize_der().into());
        let labels = Labels {
            ca: "the authority's certificate".into(),
            cert: format!("the certificate of {name}"),
            key: format!("the key of {name}"),
        };

        let roots = self.roots().map(|root| root.certificate.clone()).collect();
        let chain = vec![certificate.leaf.der];
        let node_key = Key::from_bytes(secret, &labels.key)?;
        let no_name_rule = None;
        let identity = Identity::from_key(roots, chain, node_key, no_name_rule, &labels)?;

        identity.with_lists(&self.non_empty_crls(), "the authority's revocation list")
    }

    /// Signs a certificate for `key`, and adds it to the ledger.
    pub(super) fn certify(
        &self,
        key: &impl PublicKeyData,
        name: &SpiffeName,
        validity: Validity,
        grants: &Grants,
    ) -> Result<Certificate, Error> {
        if let Some(node) = &name.node {
            self.refuse_demotion(node, grants)?;
        }

        let validity = self.ledger().with_unique_start(name, validity);
        let mut params = base_params(validity)?;
        let capped = self.cap_at_root_expiry(validity)?;
        params.not_after = to_date_time(capped.not_after)?;
        let params = builders::node_params(params, name, DistinguishedName::new())?;

        let der = self.current.certify(&params, key, grants)?;
        let leaf = Leaf::parse(der).map_err(|reason| {
            let label = format!("the certificate of {name}");
            identity_error(label, reason, "choose another name")
        })?;
        self.ledger().add(leaf.clone());

        let crl_pem = crls_pem(self.non_empty_crls().iter().map(AsRef::as_ref));
        Ok(Certificate {
            leaf,
            ca_pem: self.ca_pem(),
            crl_pem,
        })
    }

    /// The revocation lists that revoke anything.
    fn non_empty_crls(&self) -> Vec<CertificateRevocationListDer<'static>> {
        self.roots()
            .map(Root::revocations)
            .filter(|revocations| !revocations.revoked.is_empty())
            .map(|revocations| revocations.der.clone())
            .collect()
    }
}
