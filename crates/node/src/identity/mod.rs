//! Node identities and peer authentication: certificates, keys, trust roots and revocation lists.
//! Opens no socket.
//!
//! - The node's own [`Identity`]: `load` reads it, `save` writes it, `revocation_lists` keeps its
//!   revocation lists, and `checks` decides whether a node may run with it.
//! - Peers: `trust` validates their chains, `chain_grants` finds their grants, and `signer` signs
//!   and verifies claims.
//! - New certificates: `authority` issues them, and `enrolment` has tokens and issuers.

mod authorities;
#[cfg(feature = "authority")]
mod authority;
mod bundle;
mod chain_grants;
mod checks;
mod constraints;
mod crl;
mod crypto;
mod current;
mod device;
pub(crate) mod diagnose;
#[cfg(feature = "authority")]
pub(crate) mod enrolment;
pub(crate) mod file;
mod invalid_intermediate;
mod key;
#[cfg(unix)]
mod key_permissions;
mod load;
mod name_rule;
mod pem;
mod revocation_lists;
mod save;
mod signer;
pub(crate) mod spiffe;
#[cfg(any(test, feature = "testing"))]
mod steady_signatures;
mod subject_attributes;
mod subject_grants;
mod trust;
mod valid_signatures;
pub(crate) mod validity;
mod x509;

use std::{fmt, sync::Arc, time::SystemTime};

use phalanx_proto::NodeId;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

#[cfg(feature = "authority")]
pub use self::authority::request::verified_key as requested_key;
#[cfg(feature = "authority")]
pub use self::authority::{
    Authority, Certificate, Inspected, InspectedCertificate, InspectedKey, InspectedList,
    InspectedRequest, Issued, RequestPaths, Rotation, Shown, SigningRequest, Standing, Validity,
    Waiting,
};
#[cfg(feature = "authority")]
pub use self::enrolment::{
    issuer::{Issuer, IssuerInfo},
    token::{Token, TokenInfo, TokenTerms},
};
use self::key::Key;
pub(crate) use self::{
    authorities::NewAuthorities,
    bundle::{FilePaths, Files},
    crl::{ActiveCrl, RevocationList},
    crypto::{digest, provider},
    current::{Credentials, CurrentCredentials},
    device::{Device, KeyUse},
    name_rule::NameRule,
    revocation_lists::ListOutcome,
    signer::{Signer, is_signed_by_chain},
    trust::{Peer, Rejection, RejectionKind},
    validity::{CertificateExpiry, ExpiryPhase},
    x509::format_time,
};
pub use self::{
    key::{SignatureScheme, SigningKey},
    save::Paths,
    spiffe::SpiffeName,
    trust::{Policy, Role, Trust},
};
pub use self::{
    pem::{encode as encode_pem, encode_key as encode_pem_key},
    x509::unix_time,
};

/// The maximum number of certificates in a chain without its root: webpki follows at most six
/// intermediates.
const CHAIN_MAX: usize = 7;
/// The longest chain in bytes: it must fit into a claim.
const CHAIN_LEN_MAX: usize = 16 * 1024;
const ALLOW_ISSUERS_REMEDY: &str =
    "run phalanx ca allow-issuers, and give its ca.pem to every node";

/// A node's certificate chain and private key, with the trust roots and revocation lists for
/// checking peers.
///
/// Clones are cheap. `Debug` shows names and the expiry time, never the key.
///
/// # Examples
/// ```
/// # #[cfg(feature = "authority")] {
/// use phalanx::{NodeId, certs::{Authority, Identity}};
///
/// let dir = tempfile::tempdir()?;
/// let paths = Authority::generate("edge")?.issue(&NodeId::new("lb-1")?)?.write_to(dir.path())?;
///
/// let identity = Identity::from_pem_files(&paths.ca, &paths.cert, &paths.key)?;
/// assert_eq!(identity.node_id(), Some(NodeId::new("lb-1")?));
/// assert_eq!(identity.cluster_name(), "edge");
/// # }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Identity {
    certificate: Arc<NodeCertificate>,
    roots: Arc<[CertificateDer<'static>]>,
    /// The newest revocation list of each issuer and scope. A list of an unknown issuer applies
    /// once a peer presents that issuer.
    crls: Arc<[Arc<RevocationList>]>,
    /// Intermediates that peers presented, whose revocation lists apply as well.
    peer_intermediates: Arc<[CertificateDer<'static>]>,
}

/// The node's own certificate and key, checked once.
struct NodeCertificate {
    /// The node's certificate first, then its issuers.
    chain: Vec<CertificateDer<'static>>,
    key: Key,
    name: SpiffeName,
    /// The rule from which `name` was derived. It also applies to the names of peers.
    rule: Option<NameRule>,
    serial: String,
    not_before: SystemTime,
    not_after: SystemTime,
    /// The certificates whose expiry limits the identity; never empty.
    expiries: Vec<CertificateExpiry>,
}

impl Identity {
    /// Returns the node that the certificate names, or `None` if several nodes share the
    /// certificate.
    ///
    /// # Examples
    /// See [`Identity`].
    #[must_use]
    pub fn node_id(&self) -> Option<NodeId> {
        self.certificate.name.node.clone()
    }

    /// Returns the zone that the certificate pins, if any. Peers refuse the node in any other zone.
    ///
    /// # Examples
    /// See [`Authority::pin_zone`].
    #[must_use]
    pub fn zone(&self) -> Option<&str> {
        self.certificate.name.zone.as_deref()
    }

    /// Returns the cluster that the certificate names.
    ///
    /// # Examples
    /// See [`Identity`].
    #[must_use]
    pub fn cluster_name(&self) -> &str {
        &self.certificate.name.cluster
    }

    /// Returns the serial number of the node's certificate, in hexadecimal without leading zeros.
    ///
    /// # Examples
    /// ```
    /// # #[cfg(feature = "authority")] {
    /// # use phalanx::{NodeId, certs::Authority};
    /// let authority = Authority::generate("edge")?;
    /// let id = NodeId::new("lb-1")?;
    /// assert_ne!(authority.issue(&id)?.serial(), authority.renew(&id)?.serial());
    /// # }
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    #[must_use]
    pub fn serial(&self) -> &str {
        &self.certificate.serial
    }

    /// Returns the earliest expiry of the certificate and its issuers. Peers then close their
    /// connections to the node.
    ///
    /// # Examples
    /// ```
    /// # #[cfg(feature = "authority")] {
    /// # use phalanx::{NodeId, certs::Authority};
    /// # use std::time::{Duration, SystemTime};
    /// let identity = Authority::generate("edge")?.issue(&NodeId::new("lb-1")?)?;
    /// let left = identity.not_after().duration_since(SystemTime::now()).unwrap();
    /// assert!(left > Duration::from_hours(80 * 24)); // about 90 days, unless asked for otherwise
    /// # }
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    #[must_use]
    pub fn not_after(&self) -> SystemTime {
        self.certificate.not_after
    }

    pub(crate) fn name_rule(&self) -> Option<&NameRule> {
        self.certificate.rule.as_ref()
    }

    /// Whether the certificate comes from an enrolment issuer, in which case the node renews it.
    pub(crate) fn is_enrolled(&self) -> bool {
        let leaf = x509::parse_certificate(&self.certificate.chain[0]);
        leaf.is_ok_and(|leaf| leaf.attributes.enrolment_origin().is_some())
    }

    /// The certificates whose expiry limits the identity.
    pub(crate) fn expiries(&self) -> &[CertificateExpiry] {
        &self.certificate.expiries
    }

    /// The time by which the certificate or its authority should have been renewed.
    pub(crate) fn renew_by(&self) -> SystemTime {
        self.certificate
            .expiries
            .iter()
            .map(|expiry| expiry.validity.renew_by())
            .min()
            .unwrap_or(self.certificate.not_after)
    }

    /// The node's certificate first, then its issuers below the root.
    pub(crate) fn chain(&self) -> &[CertificateDer<'static>] {
        &self.certificate.chain
    }

    pub(crate) fn signing_key(&self) -> &Arc<dyn rustls::sign::SigningKey> {
        self.certificate.key.signing_key()
    }

    pub(crate) fn device(&self) -> Option<&Device> {
        self.certificate.key.device()
    }

    /// The key's bytes, unless the key is in an external device.
    pub(crate) fn secret(&self) -> Option<&PrivateKeyDer<'static>> {
        self.certificate.key.secret()
    }

    #[cfg(all(test, feature = "authority"))]
    pub(crate) fn key(&self) -> &PrivateKeyDer<'static> {
        self.secret().expect("no device in this test")
    }

    pub(crate) fn roots(&self) -> &[CertificateDer<'static>] {
        &self.roots
    }

    /// The certificates of the CA file, and those between it and the node's own.
    pub(crate) fn authorities(&self) -> impl Iterator<Item = &CertificateDer<'static>> {
        self.roots().iter().chain(self.chain().iter().skip(1))
    }

    /// A hash of the key of each of the `authorities`. State files store these.
    pub(crate) fn authority_hashes(&self) -> Vec<u64> {
        self.authorities()
            .filter_map(|der| x509::parse_certificate(der).ok())
            .map(|certificate| siphasher::sip::SipHasher13::new().hash(&certificate.key))
            .collect()
    }

    /// The subject and the expiry of each authority at which a peer's chain may end.
    pub(crate) fn anchors(&self) -> Vec<(String, SystemTime)> {
        authorities::Authorities::new(&self.roots)
            .map_or_default(|authorities| authorities.anchor_names())
    }

    pub(crate) fn crls(&self) -> &[Arc<RevocationList>] {
        &self.crls
    }

    /// Whether this identity already contains everything in `other`.
    pub(crate) fn includes(&self, other: &Self) -> bool {
        // Equal chains imply equal keys.
        self.chain() == other.chain()
            && self.roots == other.roots
            && other.crls.iter().all(|list| self.crls.contains(list))
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let not_after = x509::format_time(self.certificate.not_after);

        f.debug_struct("Identity")
            .field("name", &format_args!("{}", self.certificate.name))
            .field("serial", &format_args!("{}", self.certificate.serial))
            .field("not_after", &format_args!("{not_after}"))
            .field("roots", &self.roots.len())
            .field("crls", &self.crls.len())
            .finish_non_exhaustive()
    }
}

/// Prints a summary, such as `lb-1 of cluster edge (serial 3f…, valid until …, 1 root, 2 revocation
/// lists)`.
impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.node_id() {
            Some(node) => write!(f, "{node}")?,
            None => write!(f, "any node")?,
        }

        let plural = |count: usize| if count == 1 { "" } else { "s" };
        let roots = self.roots.len();
        let lists = self.crls.len();
        write!(
            f,
            " of cluster {} (serial {}, valid until {}, {roots} root{}, {lists} revocation list{})",
            self.cluster_name(),
            self.serial(),
            x509::format_time(self.not_after()),
            plural(roots),
            plural(lists)
        )
    }
}

/// The names of an identity's parts in error messages.
struct Labels {
    ca: String,
    cert: String,
    key: String,
}

impl Labels {
    fn for_strings() -> Self {
        Self {
            ca: "CA file".into(),
            cert: "certificate".into(),
            key: "private key".into(),
        }
    }
}

#[cfg(all(test, feature = "authority"))]
mod tests;
#[cfg(all(test, feature = "authority"))]
mod weak_certificates;
