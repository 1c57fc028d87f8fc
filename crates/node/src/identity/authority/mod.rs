//! A private certificate authority that issues, renews and revokes identities. Running nodes never
//! need it.
//!
//! - The operations: `issuing`, `renewing`, `revoking`, `granting`, `rotate`, and `issuers` for
//!   enrolment.
//! - The state: `root` has a key and its revocation list, `ledger` the issued certificates, and
//!   `store` writes both.

pub(super) mod builders;
mod certificate;
mod format_marker;
mod granting;
mod inspect;
mod issuers;
mod issuing;
mod ledger;
pub(super) mod names;
mod renewing;
pub(super) mod request;
mod revoking;
mod root;
mod rotate;
mod store;

use std::{
    fmt,
    sync::{Mutex, MutexGuard},
    time::SystemTime,
};

use phalanx_proto::Error;
use rustls::pki_types::CertificateDer;

pub use self::{
    builders::Validity,
    certificate::Certificate,
    inspect::{Inspected, InspectedCertificate, InspectedKey, InspectedList, InspectedRequest},
    ledger::{Issued, Standing},
    request::{RequestPaths, SigningRequest},
    rotate::{Rotation, Shown, Waiting},
};
use self::{
    ledger::{IssueLedger, Leaf},
    root::Root,
};
use super::{pem::certificates_pem, spiffe::check_cluster_name, x509};
use crate::util::{clock, sync::lock};

const NO_RECORD: &str = "this authority has no record of a certificate for it";

/// A private certificate authority, which issues, renews and revokes the identities of one
/// cluster's nodes.
///
/// Needs the feature `authority`.
///
/// Anyone with its key can impersonate any node, so keep its directory away from the nodes. Call
/// [`write_to`](Self::write_to) after every change: renewal, revocation and rotation rely on the
/// record stored there.
///
/// # Examples
/// ```
/// use phalanx::{NodeId, certs::Authority};
///
/// let dir = tempfile::tempdir()?;
/// let id = NodeId::new("lb-1")?;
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
    dropped_roots: Vec<CertificateDer<'static>>,
    ledger: Mutex<IssueLedger>,
}

/// # Creation
impl Authority {
    /// Creates an authority for a cluster: a key, a ten-year root certificate and an empty
    /// revocation list.
    ///
    /// # Errors
    /// Returns [`Error::InvalidClusterName`] unless the name has 1 to 255 characters of
    /// `a-z 0-9 . _ -`.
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

        Ok(Self {
            cluster,
            current,
            previous: None,
            dropped_roots: Vec::new(),
            ledger: Mutex::default(),
        })
    }

    /// Returns the name of the authority's cluster.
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

    /// Returns the root certificate in PEM, for `tls.ca`. During a rotation it has both roots, the
    /// new one first.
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

    /// Returns the expiry of the issuing root. Begin a rotation well before it.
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

    /// The roots in use, the issuing one first.
    fn roots(&self) -> impl Iterator<Item = &Root> {
        std::iter::once(&self.current).chain(&self.previous)
    }

    fn ledger(&self) -> MutexGuard<'_, IssueLedger> {
        lock(&self.ledger)
    }
}

/// # Issued certificates
impl Authority {
    /// Returns all certificates on record, sorted by node and then by age.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{NodeId, certs::{Authority, Standing}};
    /// let authority = Authority::generate("edge")?;
    /// let identity = authority.issue(&NodeId::new("lb-1")?)?;
    /// assert_eq!(authority.issued()[0].node_id, identity.node_id());
    /// authority.revoke(&identity)?;
    /// assert_eq!(authority.issued()[0].standing, Standing::Revoked);
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    #[must_use]
    pub fn issued(&self) -> Vec<Issued> {
        let mut issued: Vec<_> = self
            .ledger()
            .iter()
            .map(|leaf| self.describe(leaf))
            .collect();

        issued.sort_by(|a, b| {
            let a_key = (&a.node_id, a.not_before, &a.serial);
            let b_key = (&b.node_id, b.not_before, &b.serial);
            a_key.cmp(&b_key)
        });
        issued
    }

    fn describe(&self, leaf: &Leaf) -> Issued {
        Issued {
            serial: leaf.serial.clone(),
            node_id: leaf.name.node.clone(),
            zone: leaf.name.zone.clone(),
            not_before: leaf.not_before,
            not_after: leaf.not_after,
            standing: self.leaf_status(leaf),
            under_old_root: self.is_old_root(&leaf.issuer),
            grants: leaf.grants.clone(),
        }
    }

    fn leaf_status(&self, leaf: &Leaf) -> Standing {
        self.certificate_status(&leaf.issuer, &leaf.raw_serial, leaf.not_after)
    }

    /// The status of any certificate, given its issuer's name in DER, its serial number and its
    /// expiry.
    fn certificate_status(&self, issuer: &[u8], serial: &[u8], not_after: SystemTime) -> Standing {
        let Some(root) = self.root_by_name(issuer) else {
            return Standing::Dropped;
        };

        if root.is_revoked(serial) {
            Standing::Revoked
        } else if not_after < clock::wall_now() {
            Standing::Expired
        } else {
            Standing::Valid
        }
    }

    fn root_by_name(&self, name: &[u8]) -> Option<&Root> {
        self.roots().find(|root| root.is_named(name))
    }

    /// Whether the root of that name is the one that a rotation is about to drop.
    fn is_old_root(&self, name: &[u8]) -> bool {
        self.previous.as_ref().is_some_and(|old| old.is_named(name))
    }
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let revocations = self.current.revocations();
        let not_after = x509::format_time(self.current.not_after);

        f.debug_struct("Authority")
            .field("cluster", &self.cluster)
            .field("not_after", &format_args!("{not_after}"))
            .field("crl_number", &revocations.number)
            .field("revoked", &revocations.revoked.len())
            .field("rotating", &self.previous.is_some())
            .finish_non_exhaustive()
    }
}
