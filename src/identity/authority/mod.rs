//! A private certificate authority that issues, renews and revokes identities. Running nodes never need it.

mod format;
mod granting;
mod inspect;
mod issuers;
mod ledger;
pub(super) mod make;
pub(super) mod names;
pub(super) mod request;
mod root;
mod rotate;
mod store;

use std::{
    fmt,
    path::Path,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, SystemTime},
};

use rcgen::{DistinguishedName, PublicKeyData, SubjectPublicKeyInfo};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};

pub use self::{
    inspect::{Inspected, InspectedCertificate, InspectedKey, InspectedList, InspectedRequest},
    ledger::{Issued, Standing},
    make::Validity,
    request::{RequestPaths, SigningRequest},
    rotate::{Rotation, Shown, Waiting},
};
use self::{
    ledger::{IssueLedger, Leaf},
    make::{LIFE_DAYS, moment, new_key, parameters},
    root::Root,
};
use super::{
    Identity, Labels, Paths, SpiffeName,
    file::{self, Draft, PEM_LEN_MAX, fault, named},
    key::Key,
    pem::{self, certificates_pem, lists_pem},
    spiffe::{check_cluster_name, zone_fault},
    x509,
};
use crate::{
    Error, Grants, NodeId,
    util::{clock, shown},
};

const NO_RECORD: &str = "this authority has no record of a certificate for it";

/// A private certificate authority: makes the identities of one cluster's nodes, renews and revokes them.
///
/// Needs the feature `authority`.
///
/// Anyone with its key can impersonate any node, so keep its directory away from the nodes. Call
/// [`write_to`](Self::write_to) after every change: renewal, revocation and rotation rely on the record stored there.
///
/// # Examples
/// ```
/// use phalanx::{NodeId, certs::Authority};
///
/// let (dir, id) = (tempfile::tempdir()?, NodeId::new("lb-1")?);
/// let authority = Authority::generate("edge")?;
/// let identity = authority.issue(&id)?;
/// assert_eq!(identity.cluster_name(), "edge");
/// authority.write_to(dir.path())?;
///
/// let authority = Authority::load(dir.path())?;
/// authority.renew(&id)?; // a new key and a new serial number
/// assert_eq!(authority.revoke_node(&id)?.len(), 2); // both certificates of lb-1
/// authority.write_to(dir.path())?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Authority {
    cluster: String,
    /// The root that issues.
    current: Root,
    /// The root that a rotation is about to drop.
    previous: Option<Root>,
    /// Roots dropped since loading. A directory that still has one may be overwritten.
    dropped: Vec<CertificateDer<'static>>,
    issued: Mutex<IssueLedger>,
}

/// A node's certificate without its key, together with the trust roots and revocation lists.
///
/// Needs the feature `authority`.
///
/// # Examples
/// See [`SigningRequest`].
#[derive(Clone)]
pub struct Certificate {
    leaf: Leaf,
    ca_pem: Vec<u8>,
    /// Empty: nothing is revoked.
    crl_pem: Vec<u8>,
}

/// Creation.
impl Authority {
    /// Creates an authority for a cluster: a key, a ten-year root certificate and an empty revocation list.
    ///
    /// # Errors
    /// [`Error::InvalidClusterName`] unless the name has 1 to 255 characters of `a-z 0-9 . _ -`.
    ///
    /// # Examples
    /// ```
    /// assert!(phalanx::certs::Authority::generate("edge").is_ok());
    /// assert!(phalanx::certs::Authority::generate("Edge").is_err());
    /// ```
    pub fn generate(cluster_name: impl Into<String>) -> Result<Self, Error> {
        let cluster = cluster_name.into();
        check_cluster_name(&cluster)?;
        let current = Root::generate(&cluster)?;
        Ok(Self { cluster, current, previous: None, dropped: Vec::new(), issued: Mutex::default() })
    }

    /// The name of the authority's cluster.
    ///
    /// # Examples
    /// ```
    /// assert_eq!(phalanx::certs::Authority::generate("edge")?.cluster_name(), "edge");
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    #[must_use]
    pub fn cluster_name(&self) -> &str {
        &self.cluster
    }

    /// The root certificate in PEM, for `tls.ca`. During a rotation it has both roots, the new one first.
    ///
    /// # Examples
    /// ```
    /// let pem = phalanx::certs::Authority::generate("edge")?.ca_pem();
    /// assert!(pem.starts_with(b"-----BEGIN CERTIFICATE-----"));
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    #[must_use]
    pub fn ca_pem(&self) -> Vec<u8> {
        certificates_pem(self.roots().map(|root| &root.certificate))
    }

    /// The expiry of the issuing root. Begin a rotation well before it.
    ///
    /// # Examples
    /// ```
    /// use std::time::{Duration, SystemTime};
    /// let end = phalanx::certs::Authority::generate("edge")?.not_after();
    /// assert!(end > SystemTime::now() + Duration::from_secs(3_600 * 24 * 3_649)); // ten years
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    #[must_use]
    pub fn not_after(&self) -> SystemTime {
        self.current.not_after
    }

    /// The issuing root first.
    fn roots(&self) -> impl Iterator<Item = &Root> {
        std::iter::once(&self.current).chain(&self.previous)
    }

    fn ledger(&self) -> MutexGuard<'_, IssueLedger> {
        // One insertion at a time, so a panic elsewhere cannot have left it half done.
        self.issued.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Issuing.
impl Authority {
    /// Issues an identity for about 90 days: a new key, a certificate, the trust roots and revocation lists.
    ///
    /// The lifetime is randomly up to a tenth shorter, so that a fleet issued together does not expire together.
    ///
    /// # Errors
    /// [`Error::Identity`] if the authority itself has expired, or the system has no randomness. It also refuses to demote
    /// a node: first [revoke](Authority::revoke_node) earlier certificates and tokens that have more [`Grants`].
    ///
    /// # Examples
    /// See [`Authority`].
    pub fn issue(&self, node: &NodeId) -> Result<Identity, Error> {
        self.issue_named(Some(node.clone()), self.validity(LIFE_DAYS)?)
    }

    /// Issues an identity for the given period, capped at the authority's own expiry: see [`Identity::not_after`].
    ///
    /// # Errors
    /// Fails like [`Authority::issue`], and if the period ends before it begins, begins after the authority expires, or
    /// lies outside the years 1970 to 9999.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{Authority, NodeId, Validity};
    /// let authority = Authority::generate("edge")?;
    /// let long = authority.issue_for(&NodeId::new("lb-1")?, Validity::days(365_000))?;
    /// assert_eq!(long.not_after(), authority.not_after());
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn issue_for(&self, node: &NodeId, validity: Validity) -> Result<Identity, Error> {
        self.issue_named(Some(node.clone()), validity)
    }

    /// Pins a zone in the node's future certificates, so that peers refuse the node in any other zone. `None` removes
    /// the pin. Each certificate inherits the zone of the previous one; existing certificates are unaffected.
    ///
    /// Issue a certificate before dropping the authority: [`write_to`](Self::write_to) does not store a pending pin.
    ///
    /// # Errors
    /// [`Error::Identity`] unless the zone has 1 to 64 characters of `A-Z a-z 0-9 . _ -`.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{Authority, NodeId};
    /// let (authority, id) = (Authority::generate("edge")?, NodeId::new("lb-1")?);
    /// authority.pin_zone(&id, Some("fra"))?;
    /// assert_eq!(authority.issue(&id)?.zone(), Some("fra"));
    /// assert_eq!(authority.renew(&id)?.zone(), Some("fra"));
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn pin_zone(&self, node: &NodeId, zone: Option<&str>) -> Result<(), Error> {
        if let Some(text) = zone.and_then(zone_fault) {
            let remedy = "use 1 to 64 of A-Z a-z 0-9 . _ -, or issue certificates that pin no zone";
            return Err(fault(format!("zone of node {node}"), text, remedy));
        }
        self.ledger().pin_zone(node.clone(), zone.map(Into::into));
        Ok(())
    }

    /// Issues an identity that several nodes may share, for about 90 days, where `tls.shared-certificate` is
    /// on. Such nodes cannot be authenticated or revoked individually.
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
        self.issue_named(None, self.validity(LIFE_DAYS)?)
    }

    /// Certifies the key of a signing request (PKCS #10, PEM) for `node`, for about 90 days.
    ///
    /// Only the request's key and signature are used. The names and extensions that it asks for are ignored. The node keeps
    /// the grants of its newest certificate, unless that is revoked.
    ///
    /// # Errors
    /// Fails like [`Authority::issue`], and with [`Error::Identity`] if the request is unreadable or not signed by its
    /// key, or if the key is weak or unsupported.
    ///
    /// # Examples
    /// See [`SigningRequest`].
    pub fn sign_csr(&self, csr_pem: &[u8], node: &NodeId) -> Result<Certificate, Error> {
        self.sign_csr_for(csr_pem, node, self.validity(LIFE_DAYS)?)
    }

    /// Like [`Authority::sign_csr`], for the given period. A renewal is extended as in [`Authority::renew_for`].
    ///
    /// # Errors
    /// Fails like [`Authority::sign_csr`] and [`Authority::issue_for`].
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{Authority, NodeId, SigningRequest, Validity};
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

    /// Like [`Authority::sign_csr_for`], reading the request from a file.
    ///
    /// # Errors
    /// Fails like that function, and with [`Error::File`] if the file cannot be read.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{Authority, NodeId, SigningRequest, Validity};
    /// # let (id, dir) = (NodeId::new("lb-1")?, tempfile::tempdir()?);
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
        self.sign_request(&pem, &named("signing request", path), node, validity)
    }

    fn sign_request(
        &self,
        pem: &[u8],
        what: &str,
        node: &NodeId,
        validity: Validity,
    ) -> Result<Certificate, Error> {
        let key = request::requested_key(pem, what)?;
        let name = self.name(Some(node.clone()));
        let replaced = self.ledger().newest(&name).cloned();
        let grants = self.next_grants(Some(node), replaced.as_ref());
        let validity = replaced.map_or(validity, |leaf| self.after(&leaf, validity));
        self.certify(&key, &name, validity, &grants)
    }

    /// A period of `days` from now, randomly up to a tenth shorter and capped at the authority's own expiry.
    ///
    /// # Errors
    /// [`Error::Identity`] if the authority itself has expired.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{Authority, NodeId};
    /// # use std::time::{Duration, SystemTime};
    /// let authority = Authority::generate("edge")?;
    /// let month = authority.issue_for(&NodeId::new("lb-1")?, authority.validity(30)?)?;
    /// let days = month.not_after().duration_since(SystemTime::now()).unwrap().as_secs() / 86_400;
    /// assert!((26..30).contains(&days));
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn validity(&self, days: u32) -> Result<Validity, Error> {
        self.within_life(Validity::about_days(days))
    }

    /// Caps `validity` at the expiry of the issuing root.
    fn within_life(&self, validity: Validity) -> Result<Validity, Error> {
        let now = clock::wall_now();
        let end = self.current.not_after;
        if validity.not_after <= end {
            return Ok(validity);
        }
        let (text, remedy) = if now > end {
            (format!("it expired at {}", x509::written(end)), "make a new authority")
        } else if validity.not_before > end {
            let begin = x509::written(validity.not_before);
            let text = format!("it ends at {}, and what is asked for begins at {begin}", x509::written(end));
            (text, "choose an earlier time, or first move to another root: phalanx ca rotate begin")
        } else {
            return Ok(Validity { not_after: end, ..validity });
        };
        Err(fault("the authority's certificate", text, remedy))
    }

    /// Extends `validity` past the expiry of `leaf`, so that a renewal never shortens a node's validity and is visible
    /// to peers.
    fn after(&self, leaf: &Leaf, validity: Validity) -> Validity {
        const SECOND: Duration = Duration::from_secs(1); // the resolution of certificates
        if self.standing(leaf).0 != Standing::Valid {
            return validity;
        }
        Validity { not_after: validity.not_after.max(leaf.not_after + SECOND), ..validity }
    }

    fn name(&self, node: Option<NodeId>) -> SpiffeName {
        self.ledger().next_name(&self.cluster, node)
    }

    fn issue_named(&self, node: Option<NodeId>, validity: Validity) -> Result<Identity, Error> {
        self.issue_as(&self.name(node), validity)
    }

    /// Issues an identity for any name. Tests use it for names that peers must refuse.
    pub(crate) fn issue_as(&self, name: &SpiffeName, validity: Validity) -> Result<Identity, Error> {
        self.issue_with(name, validity, &self.next_grants(name.node.as_ref(), None))
    }

    fn issue_with(&self, name: &SpiffeName, validity: Validity, grants: &Grants) -> Result<Identity, Error> {
        let key = new_key()?;
        let certificate = self.certify(&key, name, validity, grants)?;
        let secret = PrivateKeyDer::Pkcs8(key.serialize_der().into());
        let labels = Labels {
            ca: "the authority's certificate".into(),
            cert: format!("the certificate of {name}"),
            key: format!("the key of {name}"),
        };
        let roots = self.roots().map(|root| root.certificate.clone()).collect();
        let identity = Identity::from_key(
            roots,
            vec![certificate.leaf.der],
            Key::of_bytes(secret, &labels.key)?,
            None,
            &labels,
        )?;
        identity.with_lists(&self.lists_in_use(), "the authority's revocation list")
    }

    fn certify(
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
        let mut params = parameters(validity)?;
        params.not_after = moment(self.within_life(validity)?.not_after)?;
        let params = make::of_node(params, name, DistinguishedName::new())?;
        let der = self.current.certify(&params, key, grants)?;
        let leaf = Leaf::read(der)
            .map_err(|text| fault(format!("the certificate of {name}"), text, "choose another name"))?;
        self.ledger().add(leaf.clone());
        let crl_pem = lists_pem(self.lists_in_use().iter().map(AsRef::as_ref));
        Ok(Certificate { leaf, ca_pem: self.ca_pem(), crl_pem })
    }

    /// The lists that revoke anything.
    fn lists_in_use(&self) -> Vec<CertificateRevocationListDer<'static>> {
        let lists = self.roots().map(Root::revocations);
        lists.filter(|list| !list.revoked.is_empty()).map(|list| list.list.clone()).collect()
    }
}

/// Renewing, from the record of what was issued.
impl Authority {
    /// Issues a new identity to a node that has one: a new key, a new serial number, for about 90 days. The
    /// old certificate stays valid until it expires. The new one has the same grants.
    ///
    /// # Errors
    /// Fails like [`Authority::issue`], and with [`Error::Identity`] if the node has no certificate on record or its
    /// newest was revoked. Use [`Authority::issue`] to readmit a revoked node.
    ///
    /// # Examples
    /// See [`Authority`].
    pub fn renew(&self, node: &NodeId) -> Result<Identity, Error> {
        self.renew_for(node, self.validity(LIFE_DAYS)?)
    }

    /// Like [`Authority::renew`], for the given period. The period is extended if it would end before the node's
    /// current certificate, which stays valid until then anyway.
    ///
    /// # Errors
    /// Fails like [`Authority::renew`] and [`Authority::issue_for`].
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{Authority, NodeId, Validity};
    /// let (authority, id) = (Authority::generate("edge")?, NodeId::new("lb-1")?);
    /// assert!(authority.renew_for(&id, Validity::days(7)).is_err()); // there is nothing to renew
    /// authority.issue(&id)?;
    /// assert!(authority.renew_for(&id, Validity::days(7)).is_ok());
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn renew_for(&self, node: &NodeId, validity: Validity) -> Result<Identity, Error> {
        let leaf = self.renewable(node)?;
        let grants = self.next_grants(Some(node), Some(&leaf));
        self.issue_with(&self.name(Some(node.clone())), self.after(&leaf, validity), &grants)
    }

    /// Like [`Authority::renew_for`], but keeps the node's key. Prefer a new key where it can be replaced.
    ///
    /// # Errors
    /// Fails like that function.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{Authority, NodeId, Validity};
    /// let (authority, id) = (Authority::generate("edge")?, NodeId::new("lb-1")?);
    /// authority.issue(&id)?;
    /// let old = authority.issued()[0].serial.clone();
    /// assert_ne!(authority.renew_certificate(&id, Validity::days(90))?.serial(), old);
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn renew_certificate(&self, node: &NodeId, validity: Validity) -> Result<Certificate, Error> {
        let leaf = self.renewable(node)?;
        let what = || format!("certificate {} of {}", leaf.serial, leaf.name);
        let info = x509::key_info(&leaf.der).map_err(|text| fault(what(), text, "issue a new one"))?;
        let key = SubjectPublicKeyInfo::from_der(&info)
            .map_err(|error| fault(what(), error.to_string(), "renew it with a new key"))?;
        let grants = self.next_grants(Some(node), Some(&leaf));
        self.certify(&key, &self.name(Some(node.clone())), self.after(&leaf, validity), &grants)
    }

    /// The newest certificate of a node, if it is not revoked.
    fn renewable(&self, node: &NodeId) -> Result<Leaf, Error> {
        let name = self.name(Some(node.clone()));
        let what = || format!("node {node}");
        let newest = self.ledger().newest(&name).cloned();
        let newest = newest.ok_or_else(|| fault(what(), NO_RECORD, "issue one: phalanx node issue"))?;
        if self.standing(&newest).0 == Standing::Revoked {
            let text = format!("its certificate {} was revoked", newest.serial);
            return Err(fault(what(), text, "to readmit the node, issue a new one: phalanx node issue"));
        }
        Ok(newest)
    }

    /// All certificates on record, sorted by node and then by age.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{Authority, NodeId, Standing};
    /// let authority = Authority::generate("edge")?;
    /// let identity = authority.issue(&NodeId::new("lb-1")?)?;
    /// assert_eq!(authority.issued()[0].node_id, identity.node_id());
    /// authority.revoke(&identity)?;
    /// assert_eq!(authority.issued()[0].standing, Standing::Revoked);
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    #[must_use]
    pub fn issued(&self) -> Vec<Issued> {
        let mut issued: Vec<_> = self.ledger().iter().map(|leaf| self.describe(leaf)).collect();
        issued.sort_by(|a, b| {
            (&a.node_id, a.not_before, &a.serial).cmp(&(&b.node_id, b.not_before, &b.serial))
        });
        issued
    }

    fn describe(&self, leaf: &Leaf) -> Issued {
        let (standing, under_old_root) = self.standing(leaf);
        Issued {
            serial: leaf.serial.clone(),
            node_id: leaf.name.node.clone(),
            zone: leaf.name.zone.clone(),
            not_before: leaf.not_before,
            not_after: leaf.not_after,
            standing,
            under_old_root,
            grants: leaf.grants.clone(),
        }
    }

    /// Whether a certificate is in force, and whether the old root signed it.
    fn standing(&self, leaf: &Leaf) -> (Standing, bool) {
        let Some(root) = self.root_of(leaf) else { return (Standing::Dropped, false) };
        let standing = if root.is_revoked(&leaf.raw_serial) {
            Standing::Revoked
        } else if leaf.not_after < clock::wall_now() {
            Standing::Expired
        } else {
            Standing::Valid
        };
        (standing, self.previous.as_ref().is_some_and(|old| old.is_named(&leaf.issuer)))
    }

    fn root_of(&self, leaf: &Leaf) -> Option<&Root> {
        self.roots().find(|root| root.is_named(&leaf.issuer))
    }
}

/// Revoking.
impl Authority {
    /// Revokes an identity: its certificate is on the authority's list from now on. Peers refuse it once they
    /// have that list ([`Authority::crl_pem`], [`Identity::with_crl_pem`]). To revoke twice changes nothing.
    ///
    /// The list's number grows with each revocation and never falls behind the wall clock, so even a recreated list
    /// supersedes the old one.
    ///
    /// # Errors
    /// [`Error::Identity`] if another authority issued the identity. Nothing was revoked then.
    ///
    /// # Examples
    /// See [`Identity::with_crl_pem`].
    pub fn revoke(&self, identity: &Identity) -> Result<(), Error> {
        let what = format!("certificate of {}", identity.own.name);
        self.revoke_leaf(&identity.chain()[0], &what).map(|_| ())
    }

    /// Revokes the first certificate of a PEM text. It must be signed by this authority, but need not be on record.
    ///
    /// # Errors
    /// Fails like [`Authority::revoke`], and if the text holds no node certificate.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{Authority, NodeId, Standing};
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

    /// Like [`Authority::revoke_certificate`], reading the certificate from a file.
    ///
    /// # Errors
    /// Fails like that function, and with [`Error::File`] if the file cannot be read.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{Authority, NodeId};
    /// # let dir = tempfile::tempdir()?;
    /// let authority = Authority::generate("edge")?;
    /// let paths = authority.issue(&NodeId::new("lb-1")?)?.write_to(dir.path())?;
    /// authority.revoke_certificate_file(&paths.cert)?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn revoke_certificate_file(&self, path: impl AsRef<Path>) -> Result<Issued, Error> {
        let path = path.as_ref();
        let pem = file::read(path, "certificate", PEM_LEN_MAX)?;
        self.revoke_first(&pem, &named("certificate", path))
    }

    fn revoke_first(&self, pem: &[u8], what: &str) -> Result<Issued, Error> {
        let certificates = pem::certificates(pem, what)?;
        let leaf = self.revoke_leaf(&certificates[0], what)?;
        Ok(self.describe(&leaf))
    }

    fn revoke_leaf(&self, der: &CertificateDer<'static>, what: &str) -> Result<Leaf, Error> {
        let leaf = Leaf::read(der.clone()).map_err(|text| fault(what, text, "name a node's certificate"))?;
        if let Some(enrolled) = x509::facts(der).ok().as_ref().and_then(|facts| facts.marks.enrolled()) {
            let remedy = format!("revoke its id: phalanx node revoke {}", shown::bare(enrolled.node));
            return Err(fault(what, "an issuer made it, and would renew it", remedy));
        }
        let mut reason = String::new();
        for root in self.roots() {
            match root.check_issued(der) {
                Ok(()) => return root.revoke(std::slice::from_ref(&leaf.raw_serial)).map(|_| leaf),
                Err(error) => reason = error.to_string(),
            }
        }
        let text = format!("this authority did not issue it ({reason})");
        Err(fault(what, text, "ask the authority that did"))
    }

    /// Revokes all valid certificates on record for a node, under either root, and returns them. If a token on record
    /// can have enrolled the node, this also [revokes its id](Authority::revoke_id).
    ///
    /// Expired certificates are revoked too if they have a grant, because their keys can backdate orders.
    ///
    /// # Errors
    /// [`Error::Identity`] if neither a certificate nor a token for the node is on record. Nothing was revoked then.
    ///
    /// # Examples
    /// See [`Authority`].
    pub fn revoke_node(&self, node: &NodeId) -> Result<Vec<Issued>, Error> {
        let name = self.name(Some(node.clone()));
        let known: Vec<Leaf> =
            self.ledger().iter().filter(|leaf| leaf.name.is_same_node(&name)).cloned().collect();
        if self.tokens().iter().any(|token| token.may_enrol(node)) {
            self.revoke_id(node)?;
        } else if known.is_empty() {
            let remedy = "check the id, or revoke by its certificate: phalanx node revoke --cert FILE";
            return Err(fault(format!("node {node}"), NO_RECORD, remedy));
        }
        let is_usable =
            |leaf: &Leaf| self.standing(leaf).0 == Standing::Valid || self.has_grants_in_force(leaf);
        let known: Vec<_> = known.into_iter().filter(is_usable).collect();
        for root in self.roots() {
            let own = known.iter().filter(|leaf| root.is_named(&leaf.issuer));
            root.revoke(&own.map(|leaf| leaf.raw_serial.clone()).collect::<Vec<_>>())?;
        }
        Ok(known.iter().map(|leaf| self.describe(leaf)).collect())
    }

    /// Revokes a certificate on record by its hexadecimal serial number: `4f0a`, `0x4F0A` or `4F:0A`.
    ///
    /// # Errors
    /// [`Error::Identity`] if the number is malformed or not on record. Nothing was revoked then.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{Authority, NodeId, Standing};
    /// let authority = Authority::generate("edge")?;
    /// authority.issue(&NodeId::new("lb-1")?)?;
    /// let serial = &authority.issued()[0].serial;
    /// assert_eq!(authority.revoke_serial(serial)?.standing, Standing::Revoked);
    /// assert!(authority.revoke_serial("4f0a").is_err());
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn revoke_serial(&self, serial: &str) -> Result<Issued, Error> {
        let shown = shown::beginning(serial, 64);
        let what = || format!("serial number {shown:?}");
        let Some(number) = ledger::serial(serial) else {
            return Err(fault(
                what(),
                "it is not a serial number",
                "use the hexadecimal digits that phalanx node list shows",
            ));
        };
        let leaf = self.ledger().get(&number).cloned();
        let Some((leaf, root)) = leaf.as_ref().and_then(|leaf| Some((leaf, self.root_of(leaf)?))) else {
            let text = match leaf {
                Some(_) => "its root was dropped, nobody trusts it any more",
                None => "this authority has no record of it",
            };
            let remedy = "check it with phalanx node list, or revoke by the certificate: phalanx node revoke --cert FILE";
            return Err(fault(what(), text, remedy));
        };
        root.revoke(std::slice::from_ref(&leaf.raw_serial))?;
        Ok(self.describe(leaf))
    }

    /// Signs the revocation lists again with greater numbers and returns them in PEM, for systems that require fresh
    /// lists. phalanx itself accepts a list of any age.
    ///
    /// # Errors
    /// [`Error::Identity`] if it cannot be signed.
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

    /// The current revocation list in PEM; during a rotation, one list for each root.
    ///
    /// # Examples
    /// ```
    /// let pem = phalanx::certs::Authority::generate("edge")?.crl_pem();
    /// assert!(pem.starts_with(b"-----BEGIN X509 CRL-----"));
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    #[must_use]
    pub fn crl_pem(&self) -> Vec<u8> {
        let lists: Vec<_> = self.roots().map(|root| root.revocations().list.clone()).collect();
        lists_pem(lists.iter().map(AsRef::as_ref))
    }
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let revocations = self.current.revocations();
        f.debug_struct("Authority")
            .field("cluster", &self.cluster)
            .field("not_after", &format_args!("{}", x509::written(self.current.not_after)))
            .field("crl_number", &revocations.number)
            .field("revoked", &revocations.revoked.len())
            .field("rotating", &self.previous.is_some())
            .finish_non_exhaustive()
    }
}

impl Certificate {
    /// The node that it names; `None` if several nodes share it.
    ///
    /// # Examples
    /// See [`Authority::sign_csr_for`].
    #[must_use]
    pub fn node_id(&self) -> Option<&NodeId> {
        self.leaf.name.node.as_ref()
    }

    /// Its serial number in hexadecimal, without leading zeros.
    ///
    /// # Examples
    /// See [`Authority::renew_certificate`].
    #[must_use]
    pub fn serial(&self) -> &str {
        &self.leaf.serial
    }

    /// The end of its validity.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{Authority, NodeId, SigningRequest};
    /// let id = NodeId::new("lb-1")?;
    /// let certificate = Authority::generate("edge")?.sign_csr(&SigningRequest::generate(&id)?.csr_pem(), &id)?;
    /// assert!(certificate.not_after() > std::time::SystemTime::now());
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    #[must_use]
    pub fn not_after(&self) -> SystemTime {
        self.leaf.not_after
    }

    /// The certificate in PEM.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{Authority, NodeId, SigningRequest};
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
    /// [`Identity::write_to`] does. No key is written: `key` of the result is where the node's key belongs.
    ///
    /// # Errors
    /// Fails like that function.
    ///
    /// # Examples
    /// See [`SigningRequest`].
    pub fn write_to(&self, dir: impl AsRef<Path>) -> Result<Paths, Error> {
        let dir = dir.as_ref();
        let draft = |name, bytes| Draft { name, bytes, secret: false };
        let mut drafts = vec![draft("ca.pem", self.ca_pem.clone())];
        if !self.crl_pem.is_empty() {
            drafts.push(draft("crl.pem", self.crl_pem.clone()));
        }
        drafts.push(draft("cert.pem", self.pem()));
        file::write_all(dir, &drafts)?;
        let crl = (!self.crl_pem.is_empty()).then(|| dir.join("crl.pem"));
        Ok(Paths { ca: dir.join("ca.pem"), cert: dir.join("cert.pem"), key: dir.join("key.pem"), crl })
    }
}

impl fmt::Debug for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Certificate")
            .field("name", &format_args!("{}", self.leaf.name))
            .field("serial", &format_args!("{}", self.leaf.serial))
            .field("not_after", &format_args!("{}", x509::written(self.leaf.not_after)))
            .finish_non_exhaustive()
    }
}
