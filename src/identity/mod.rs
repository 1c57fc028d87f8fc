//! Node identities and peer authentication: certificates, keys, trust roots and revocation lists. `trust` validates
//! peers' chains, `rights` finds their grants, `signer` signs and verifies claims, `authority` issues certificates, and
//! `enrolment` has tokens and issuers. Opens no socket.

mod authorities;
#[cfg(feature = "authority")]
mod authority;
mod bundle;
mod constraints;
mod crl;
mod crypto;
mod device;
#[cfg(feature = "authority")]
pub(crate) mod enrolment;
pub(crate) mod examine;
pub(crate) mod file;
mod in_force;
mod key;
mod marks;
#[cfg(unix)]
mod mode;
mod name_rule;
mod pem;
mod rights;
mod signer;
pub(crate) mod spiffe;
mod term;
mod trust;
mod units;
mod x509;

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use rustls::{
    pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer},
    sign::CertifiedKey,
};
use zeroize::Zeroizing;

#[cfg(feature = "authority")]
pub use self::authority::{
    Authority, Certificate, Inspected, InspectedCertificate, InspectedKey, InspectedList, InspectedRequest,
    Issued, RequestPaths, Rotation, Shown, SigningRequest, Standing, Validity, Waiting,
};
#[cfg(feature = "authority")]
pub use self::enrolment::{
    issuer::{Issuer, IssuerInfo},
    token::{Token, TokenInfo, TokenTerms},
};
pub use self::key::{SignatureScheme, SigningKey};
pub(crate) use self::{
    authorities::NewAuthorities,
    bundle::{FilePaths, Files},
    crl::{ListInForce, RevocationList},
    crypto::{digest, provider},
    device::{Device, KeyUse},
    in_force::{Credentials, InForce},
    name_rule::NameRule,
    signer::{Signer, is_by},
    spiffe::SpiffeName,
    term::{Ending, Phase},
    trust::{Peer, Policy, Rejection, RejectionKind, Role, Trust},
    x509::written,
};
#[cfg(any(all(test, feature = "authority"), feature = "fuzzing"))]
pub(crate) use self::{
    authority::request::key_of as requested_key,
    pem::{encode as armour, encode_key as armour_key},
    x509::unix_time,
};
use self::{
    file::{CRL_LEN_MAX, Draft, fault, named},
    key::Key,
};
use crate::{Error, NodeId};

/// The most certificates in a chain without its root: webpki follows six intermediates.
const CHAIN_MAX: usize = 7;
/// The longest chain in bytes: it must fit into a claim.
const CHAIN_LEN_MAX: usize = 16 * 1024;
const ALLOW_ISSUERS: &str = "run phalanx ca allow-issuers, and give its ca.pem to every node";

/// A node's certificate chain and private key, with the trust roots and revocation lists for checking peers.
///
/// Cheap to clone. `Debug` shows names and dates, never the key.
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
    own: Arc<Own>,
    roots: Arc<[CertificateDer<'static>]>,
    /// The newest list of each issuer and scope. A list of an unknown issuer applies once a peer presents that issuer.
    crls: Arc<[Arc<RevocationList>]>,
    /// Intermediates that peers presented, whose lists apply as well.
    shown: Arc<[CertificateDer<'static>]>,
}

/// The node's own certificate and key, checked once.
struct Own {
    /// The node's certificate first, then its issuers.
    chain: Vec<CertificateDer<'static>>,
    key: Key,
    name: SpiffeName,
    /// The rule that `name` comes from, by which peers are named too.
    rule: Option<NameRule>,
    serial: String,
    not_before: SystemTime,
    not_after: SystemTime,
    /// The certificates whose expiry limits the identity; never empty.
    endings: Vec<Ending>,
}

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
    /// Reads an identity from three PEM files: the certificate authorities' certificates, the node's
    /// certificate chain, and its private key.
    ///
    /// On Unix only the owner may have access to the key file. If root owns it, its group may read it too.
    ///
    /// # Errors
    /// [`Error::File`] if a file cannot be read; [`Error::Identity`] if one is invalid or the three do not match. An
    /// expired certificate is accepted here, and refused when the node starts.
    ///
    /// # Examples
    /// See [`Identity`].
    pub fn from_pem_files(
        ca: impl AsRef<Path>,
        cert: impl AsRef<Path>,
        key: impl AsRef<Path>,
    ) -> Result<Self, Error> {
        let [ca, cert, key] = [ca.as_ref(), cert.as_ref(), key.as_ref()].map(Path::to_path_buf);
        Files::read(&FilePaths { ca, cert, key, crl: None })?.load(None)
    }

    /// Like [`Identity::from_pem_files`], from three PEM texts.
    ///
    /// # Errors
    /// [`Error::Identity`] if a text is invalid or the three do not match.
    ///
    /// # Examples
    /// ```
    /// let error = phalanx::certs::Identity::from_pem(b"", b"", b"").unwrap_err();
    /// assert_eq!(error.to_string(), "CA file: it is empty; name the right file");
    /// ```
    pub fn from_pem(ca: &[u8], cert: &[u8], key: &[u8]) -> Result<Self, Error> {
        Self::assemble(ca, cert, key, None, &Labels::of_texts())
    }

    /// Like [`Identity::from_pem`], for certificates that name their nodes as [`Config::names`] says.
    ///
    /// # Errors
    /// [`Error::Identity`], also if `names` is no rule or the certificate is outside it.
    ///
    /// [`Config::names`]: crate::Config::names
    ///
    /// # Examples
    /// ```
    /// let error = phalanx::certs::Identity::from_pem_named(b"", b"", b"", "lb.example.com").unwrap_err();
    /// assert!(error.to_string().contains("its first label has no *"));
    /// ```
    pub fn from_pem_named(ca: &[u8], cert: &[u8], key: &[u8], names: &str) -> Result<Self, Error> {
        let rule = NameRule::parse(names).map_err(|(text, remedy)| fault("tls.names", text, remedy))?;
        Self::assemble(ca, cert, key, Some(&rule), &Labels::of_texts())
    }

    /// Creates an identity from two PEM texts and an external key, such as one in an HSM.
    ///
    /// The key signs once here, to prove that it matches the certificate. [`write_to`](Self::write_to) refuses such an
    /// identity. After a crash and restart, peers notice their stale connections only by timeout, because QUIC's
    /// stateless reset tokens are derived from the key's bytes.
    ///
    /// # Errors
    /// [`Error::Identity`], as [`Identity::from_pem`], and if the key does not sign within half a second or
    /// is not the certificate's.
    ///
    /// # Examples
    /// ```
    /// use std::sync::Arc;
    /// use phalanx::certs::{Identity, SignatureScheme, SigningKey};
    ///
    /// /// Stands for a session with a device.
    /// struct Token;
    ///
    /// impl SigningKey for Token {
    ///     fn scheme(&self) -> SignatureScheme {
    ///         SignatureScheme::EcdsaP256Sha256
    ///     }
    ///
    ///     fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Box<dyn std::error::Error + Send + Sync>> {
    ///         Err(format!("no token to sign {} bytes with", message.len()).into())
    ///     }
    /// }
    ///
    /// # #[cfg(feature = "authority")] {
    /// # let dir = tempfile::tempdir()?;
    /// # let paths =
    /// #     phalanx::Authority::generate("edge")?.issue(&phalanx::NodeId::new("a")?)?.write_to(dir.path())?;
    /// let (ca, cert) = (std::fs::read(&paths.ca)?, std::fs::read(&paths.cert)?);
    /// let error = Identity::from_signing_key(&ca, &cert, Arc::new(Token)).unwrap_err();
    /// assert!(error.to_string().contains("no token to sign"));
    /// # }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn from_signing_key(ca: &[u8], cert: &[u8], key: Arc<dyn SigningKey>) -> Result<Self, Error> {
        let labels = Labels { key: "signing key".into(), ..Labels::of_texts() };
        let roots = roots(ca, &labels.ca)?;
        let chain = pem::certificates(cert, &labels.cert)?;
        let identity = Self::from_key(roots, chain, Key::of_device(key)?, None, &labels)?;
        if let Some(device) = identity.device() {
            device.stop_thread(); // the program may still fork
        }
        Ok(identity)
    }

    fn assemble(
        ca: &[u8],
        cert: &[u8],
        key: &[u8],
        rule: Option<&NameRule>,
        labels: &Labels,
    ) -> Result<Self, Error> {
        let roots = roots(ca, &labels.ca)?;
        let chain = pem::certificates(cert, &labels.cert)?;
        let (key, other) = pem::private_keys(key, &labels.key)?;
        let with = |key| {
            Self::from_key(roots.clone(), chain.clone(), Key::of_bytes(key, &labels.key)?, rule, labels)
        };
        match (with(key), other) {
            // An interrupted `write_to` leaves two keys, one of which matches.
            (Err(error), Some(other)) => with(other).map_err(|_| error),
            (result, _) => result,
        }
    }

    fn from_key(
        roots: Vec<CertificateDer<'static>>,
        chain: Vec<CertificateDer<'static>>,
        key: Key,
        rule: Option<&NameRule>,
        labels: &Labels,
    ) -> Result<Self, Error> {
        let own = Own::new(authorities::as_sent(chain, &roots), key, &roots, rule, labels)?;
        Ok(Self { own: Arc::new(own), roots: roots.into(), crls: Arc::new([]), shown: Arc::new([]) })
    }

    /// Adds revocation lists in PEM. Among lists of the same issuer and scope, the greatest number wins.
    ///
    /// A certificate on its issuer's list is refused; an issuer without a list revokes nothing. A list of an issuer
    /// that the identity does not know applies to peers whose chain contains that issuer.
    ///
    /// # Errors
    /// [`Error::Identity`] if the text has no list, or one that is damaged, unsupported (such as a delta list) or older
    /// than the identity's current one.
    ///
    /// # Examples
    /// ```
    /// # #[cfg(feature = "authority")] {
    /// # use phalanx::{Authority, NodeId};
    /// let authority = Authority::generate("edge")?;
    /// let (kept, lost) = (NodeId::new("lb-1")?, NodeId::new("lb-2")?);
    /// let identity = authority.issue(&kept)?;
    /// authority.revoke(&authority.issue(&lost)?)?;
    /// let identity = identity.with_crl_pem(&authority.crl_pem())?;
    /// # drop(identity);
    /// # }
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn with_crl_pem(self, pem: &[u8]) -> Result<Self, Error> {
        self.with_crl(pem, "revocation list")
    }

    /// Adds revocation lists from a PEM file, as [`Identity::with_crl_pem`] does.
    ///
    /// # Errors
    /// Fails like that function, and with [`Error::File`] if the file cannot be read.
    ///
    /// # Examples
    /// ```
    /// # #[cfg(feature = "authority")] {
    /// # use phalanx::{Authority, NodeId};
    /// # let identity = Authority::generate("edge")?.issue(&NodeId::new("lb-1")?)?;
    /// let error = identity.with_crl_file("/no/such/file").unwrap_err();
    /// assert!(error.to_string().starts_with("cannot read /no/such/file: "));
    /// # }
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn with_crl_file(self, path: impl AsRef<Path>) -> Result<Self, Error> {
        let path = path.as_ref();
        let pem = file::read(path, "revocation list", CRL_LEN_MAX)?;
        self.with_crl(&pem, &named("revocation list", path))
    }

    fn with_crl(self, pem: &[u8], what: &str) -> Result<Self, Error> {
        if pem.len() as u64 > CRL_LEN_MAX {
            let text = format!("it has more than {CRL_LEN_MAX} bytes");
            return Err(fault(what, text, "use certificates of a shorter life instead"));
        }
        self.with_lists(&pem::revocation_lists(pem, what)?, what)
    }

    fn with_lists(mut self, lists: &[CertificateRevocationListDer<'_>], what: &str) -> Result<Self, Error> {
        let signers = self.signer_facts();
        let added =
            lists.iter().map(|der| RevocationList::read(der, &signers, what)).collect::<Result<_, _>>()?;
        self.crls = crl::merge(&self.crls, added, &signers, what)?.into();
        Ok(self)
    }

    /// The node that the certificate names; `None` if several nodes share the certificate.
    ///
    /// # Examples
    /// See [`Identity`].
    #[must_use]
    pub fn node_id(&self) -> Option<NodeId> {
        self.own.name.node.clone()
    }

    /// The zone that the certificate pins, if any. Peers refuse the node in any other zone.
    ///
    /// # Examples
    /// See [`Authority::pin_zone`].
    #[must_use]
    pub fn zone(&self) -> Option<&str> {
        self.own.name.zone.as_deref()
    }

    /// The cluster that the certificate names.
    ///
    /// # Examples
    /// See [`Identity`].
    #[must_use]
    pub fn cluster_name(&self) -> &str {
        &self.own.name.cluster
    }

    /// The serial number of the node's certificate, in hexadecimal without leading zeros.
    ///
    /// # Examples
    /// ```
    /// # #[cfg(feature = "authority")] {
    /// # use phalanx::{Authority, NodeId};
    /// let (authority, id) = (Authority::generate("edge")?, NodeId::new("lb-1")?);
    /// assert_ne!(authority.issue(&id)?.serial(), authority.renew(&id)?.serial());
    /// # }
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    #[must_use]
    pub fn serial(&self) -> &str {
        &self.own.serial
    }

    /// The earliest expiry of the certificate and its issuers. Peers then close their connections to the node.
    ///
    /// # Examples
    /// ```
    /// # #[cfg(feature = "authority")] {
    /// # use phalanx::{Authority, NodeId};
    /// # use std::time::{Duration, SystemTime};
    /// let identity = Authority::generate("edge")?.issue(&NodeId::new("lb-1")?)?;
    /// let left = identity.not_after().duration_since(SystemTime::now()).unwrap();
    /// assert!(left > Duration::from_secs(80 * 86_400)); // about 90 days, unless asked for otherwise
    /// # }
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    #[must_use]
    pub fn not_after(&self) -> SystemTime {
        self.own.not_after
    }

    pub(crate) fn name_rule(&self) -> Option<&NameRule> {
        self.own.rule.as_ref()
    }

    /// Whether an issuer made the certificate, so that the node renews it.
    pub(crate) fn is_enrolled(&self) -> bool {
        x509::facts(&self.own.chain[0]).is_ok_and(|facts| facts.marks.enrolled().is_some())
    }

    /// The certificates whose expiry limits the identity.
    pub(crate) fn endings(&self) -> &[Ending] {
        &self.own.endings
    }

    /// The time by which the certificate or its authority should have been renewed.
    pub(crate) fn renew_by(&self) -> SystemTime {
        let all = self.own.endings.iter().map(|ending| ending.term.renew_by());
        all.min().unwrap_or(self.own.not_after)
    }

    /// Writes `ca.pem`, `cert.pem`, `key.pem` and, if the identity has revocation lists, `crl.pem` into
    /// `dir`, which is made if it is missing. Only the owner may read the key.
    ///
    /// Existing files are replaced atomically, and a crash leaves either the old identity or the new one: during the
    /// change `key.pem` has both keys and `ca.pem` both sets of roots. A concurrent reader may see files that do not
    /// match, and should retry.
    ///
    /// # Errors
    /// [`Error::File`] if the directory cannot be written, [`Error::Identity`] if anyone may replace files in
    /// it, or if the identity's key is a [`SigningKey`].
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

    /// The node's certificate first, then its issuers below the root.
    pub(crate) fn chain(&self) -> &[CertificateDer<'static>] {
        &self.own.chain
    }

    pub(crate) fn signing(&self) -> &Arc<dyn rustls::sign::SigningKey> {
        self.own.key.signing()
    }

    pub(crate) fn device(&self) -> Option<&Device> {
        self.own.key.device()
    }

    /// The key's bytes, unless a device keeps them.
    pub(crate) fn secret(&self) -> Option<&PrivateKeyDer<'static>> {
        self.own.key.secret()
    }

    #[cfg(all(test, feature = "authority"))]
    pub(crate) fn key(&self) -> &PrivateKeyDer<'static> {
        self.secret().expect("no device in this test")
    }

    pub(crate) fn roots(&self) -> &[CertificateDer<'static>] {
        &self.roots
    }

    pub(crate) fn crls(&self) -> &[Arc<RevocationList>] {
        &self.crls
    }

    /// A warning for each list whose issuer is unknown, and for grants without effect.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let signers = self.signer_facts();
        // The issuers of enrolled nodes are expected to be unknown, until one of their nodes connects.
        let strange =
            self.crls.iter().filter(|list| !list.is_of_issuer() && ListInForce::of(list, &signers).is_none());
        let warning = |list: &Arc<RevocationList>| {
            let issuer = list.issuer_name();
            format!(
                "the revocation list of {issuer:?} has an unknown issuer: it applies only to peers whose chain has that \
                 authority; leave it out if that is no longer trusted"
            )
        };
        strange.map(warning).chain(self.grants_warning()).collect()
    }

    /// The known issuers of revocation lists: those in the CA file, in the own chain, and presented by peers.
    fn signers(&self) -> Vec<&CertificateDer<'static>> {
        self.roots.iter().chain(&self.own.chain[1..]).chain(&*self.shown).collect()
    }

    /// Checks that a node may start with this identity: it is valid at `now`, and its own roots accept it.
    pub(crate) fn check_usable(&self, policy: Policy, now: SystemTime) -> Result<(), Error> {
        let what = || format!("certificate of {}", self.own.name);
        let clock = x509::written(now);
        if let Some(ended) = self.own.endings.iter().find(|ending| ending.term.end < now) {
            let text = format!("it expired at {}; the clock says {clock}", x509::written(ended.term.end));
            return Err(match ended.authority() {
                None => fault(what(), text, "issue a new one, or set the clock"),
                Some(name) => {
                    let remedy = "name a CA file and a certificate of another one, or set the clock";
                    fault(format!("certificate authority {name}"), text, remedy)
                }
            });
        }
        if now < self.own.not_before {
            let since = x509::written(self.own.not_before);
            let text = format!("it is valid from {since} on; the clock says {clock}");
            return Err(fault(what(), text, "set the clock, or issue a new one"));
        }
        if self.roots.iter().all(|root| x509::facts(root).is_ok_and(|facts| facts.not_after < now)) {
            return Err(fault(
                "CA file",
                "all its certificates have expired",
                "name the authority's new one",
            ));
        }
        if policy.crl_required && self.crls.is_empty() {
            let remedy = "name the authority's list as tls.crl, or leave tls.crl-required off";
            return Err(fault("revocation list", "tls.crl-required is on, and there is none", remedy));
        }
        let trust = Trust::new(self, policy)?;
        for role in [Role::Dialled, Role::Dialler] {
            trust.judge(self.chain(), role, x509::unix_time(now)).map_err(|rejection| {
                let remedy = match rejection.kind {
                    RejectionKind::Constraints => constraints::REMEDY,
                    RejectionKind::Revoked if self.is_enrolled() => "enrol again with a new token",
                    RejectionKind::Revoked => "issue a new certificate, with a new key",
                    RejectionKind::NoList => "add its issuer's list to tls.crl, or turn tls.crl-required off",
                    RejectionKind::UnknownIssuer => &self.remedy_for_unknown_issuer(),
                    RejectionKind::Malformed if self.is_enrolled() => ALLOW_ISSUERS,
                    RejectionKind::Purpose => {
                        "name a certificate that the CA file's authority issued for serverAuth and clientAuth"
                    }
                    _ => "correct that, and issue a new certificate",
                };
                let text = format!("peers that trust the same CA file would refuse it: {}", rejection.reason);
                fault(what(), text, remedy)
            })?;
        }
        Ok(())
    }

    /// Whether one of its own lists revokes the certificate, or an authority above it.
    pub(crate) fn is_revoked(&self, now: SystemTime) -> bool {
        Trust::new(self, Policy::default()).is_ok_and(|trust| trust.has_revoked(self.chain(), now))
    }

    /// Names the authority at which the chain breaks off.
    fn remedy_for_unknown_issuer(&self) -> String {
        let last = self.own.chain.last().and_then(|last| x509::facts(last).ok());
        let missing = last.map(|last| x509::name(&last.issuer)).unwrap_or_default();
        format!(
            "the certificate of {missing:?} is missing: if that is an intermediate authority, append it to tls.cert; if it is \
             a root, add it to tls.ca"
        )
    }

    /// Whether this identity already contains everything in `other`.
    pub(crate) fn holds(&self, other: &Self) -> bool {
        // Equal chains imply equal keys.
        self.chain() == other.chain()
            && self.roots == other.roots
            && other.crls.iter().all(|list| self.crls.contains(list))
    }

    /// Checks `zone` against the zone that the certificate pins.
    pub(crate) fn check_zone(&self, zone: Option<&str>) -> Result<(), Error> {
        match self.zone() {
            Some(pinned) if zone != Some(pinned) => {
                let said = zone.map_or_else(|| "none".into(), |zone| format!("{zone:?}"));
                let text = format!("it is for zone {pinned:?}, and the node's zone is {said}");
                let remedy = format!("set zone = {pinned:?}, or issue a certificate for the node's own zone");
                Err(fault(format!("certificate of {}", self.own.name), text, remedy))
            }
            _ => Ok(()),
        }
    }

    /// Checks that this identity may replace `current`: the same node and cluster, and no older revocation list.
    pub(crate) fn check_successor(&self, current: &Self) -> Result<(), Error> {
        self.check_same_node(current)?;
        crl::refuse_older(&self.lists(), &current.lists())
    }

    fn check_same_node(&self, current: &Self) -> Result<(), Error> {
        if self.own.rule != current.own.rule {
            let remedy = "load it with the rule that the node runs with, or restart the node";
            return Err(fault("new certificate", "it was read by another tls.names", remedy));
        }
        if self.own.name.is_same_node(&current.own.name) {
            return Ok(());
        }
        let text = format!("it names {}, but this node runs as {}", self.own.name, current.own.name);
        Err(fault("new certificate", text, "issue one for this node; the old one stays in use"))
    }
}

/// The outcome of receiving a revocation list from a peer.
#[derive(Debug)]
pub(crate) enum ListOutcome {
    /// The list is newer; this identity includes it.
    News(Box<Identity>),
    /// The list in force is at least as new.
    Known,
    /// The list is unreadable, has no trusted issuer, or is older than announced.
    Bad(Error),
}

impl Identity {
    /// The lists of known issuers, one for each issuer and scope.
    pub(crate) fn lists(&self) -> Vec<ListInForce> {
        let signers = self.signer_facts();
        self.crls.iter().filter_map(|list| ListInForce::of(list, &signers)).collect()
    }

    /// Adds a list from a peer, which announced it with the age `promised`.
    pub(crate) fn with_list_of_peer(&self, der: &[u8], promised: &[u8]) -> ListOutcome {
        const WHAT: &str = "revocation list of a peer";

        let signers = self.signer_facts();
        let list = match RevocationList::read(&der.into(), &signers, WHAT) {
            Ok(list) => list,
            Err(error) => return ListOutcome::Bad(error),
        };
        let Some(received) = ListInForce::of(&list, &signers) else {
            let text = "none of the identity's certificate authorities signed it";
            return ListOutcome::Bad(fault(WHAT, text, "none; the peer is not asked again for a while"));
        };
        if received.age < promised {
            let text = format!("its number {} is older than promised", received.number);
            return ListOutcome::Bad(fault(WHAT, text, "none; the peer is not asked again for a while"));
        }
        if self.lists().iter().any(|known| known.part == received.part && known.age >= received.age) {
            return ListOutcome::Known;
        }
        match crl::merge(&self.crls, vec![list], &signers, WHAT) {
            Ok(lists) => ListOutcome::News(Box::new(Self { crls: lists.into(), ..self.clone() })),
            Err(error) => ListOutcome::Bad(error),
        }
    }

    /// Adds intermediates whose revocation lists apply from now on.
    pub(crate) fn with_authorities(&self, shown: Vec<CertificateDer<'static>>) -> Self {
        let all = self.shown.iter().cloned().chain(shown).take(authorities::SHOWN_MAX);
        Self { shown: all.collect(), ..self.clone() }
    }

    pub(crate) fn shown_authorities(&self) -> &[CertificateDer<'static>] {
        &self.shown
    }

    fn signer_facts(&self) -> Vec<x509::Facts> {
        self.signers().into_iter().filter_map(|signer| x509::facts(signer).ok()).collect()
    }

    /// Keeps the revocation lists of `current` where this identity has none of its own, so that no reload
    /// makes a revoked certificate valid again.
    pub(crate) fn with_lists_of(mut self, current: &Self) -> Self {
        // Without its issuer a list would be neither passed on nor replaced. Peers may be under the former intermediate.
        if current.roots.iter().all(|root| self.roots.contains(root)) {
            let mut former = [&current.own.chain[1..], &current.shown].concat();
            let has_list = |issuer: &x509::Facts| current.crls.iter().any(|list| list.is_by(issuer));
            former.retain(|issuer| {
                !self.signers().contains(&issuer) && x509::facts(issuer).is_ok_and(|facts| has_list(&facts))
            });
            self = self.with_authorities(former);
        }
        let signers = self.signer_facts();
        for list in &*current.crls {
            // Refused: this identity has a newer one.
            if let Ok(lists) = crl::merge(&self.crls, vec![Arc::clone(list)], &signers, "revocation list") {
                self.crls = lists.into();
            }
        }
        self
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity")
            .field("name", &format_args!("{}", self.own.name))
            .field("serial", &format_args!("{}", self.own.serial))
            .field("not_after", &format_args!("{}", x509::written(self.own.not_after)))
            .field("roots", &self.roots.len())
            .field("crls", &self.crls.len())
            .finish_non_exhaustive()
    }
}

/// A summary: `lb-1 of cluster edge (serial 3f…, valid until …, 1 root, 2 revocation lists)`.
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
            x509::written(self.not_after()),
            plural(roots),
            plural(lists)
        )
    }
}

struct Labels {
    ca: String,
    cert: String,
    key: String,
}

impl Labels {
    fn of_texts() -> Self {
        Self { ca: "CA file".into(), cert: "certificate".into(), key: "private key".into() }
    }
}

impl Own {
    fn new(
        chain: Vec<CertificateDer<'static>>,
        key: Key,
        roots: &[CertificateDer<'static>],
        rule: Option<&NameRule>,
        labels: &Labels,
    ) -> Result<Self, Error> {
        let name = examine::name_in(&chain, rule, &labels.cert)?;
        let mut facts = Vec::with_capacity(chain.len());
        for certificate in &chain {
            let text = |text| fault(&labels.cert, text, "name a PEM certificate file");
            facts.push(x509::facts(certificate).map_err(text)?);
        }
        if let Some(weakness) = &facts[0].weakness {
            return Err(fault(&labels.cert, format!("its key is {weakness}"), "issue a new one"));
        }
        let count = chain.len();
        let len = authorities::encoded_len(&chain);
        if count > CHAIN_MAX || len > CHAIN_LEN_MAX {
            let text = format!(
                "its chain has {count} certificates and {len} bytes without the root; at most {CHAIN_MAX} and {CHAIN_LEN_MAX} \
                 may be sent"
            );
            return Err(fault(&labels.cert, text, "leave out what peers do not need"));
        }
        match key.secret() {
            Some(_) => check_pair(&chain, &key, labels)?,
            None => signer::check_signs_for(key.signing(), &chain[0], &labels.key)?,
        }
        let not_before = facts.iter().map(|facts| facts.not_before).max().unwrap_or(SystemTime::UNIX_EPOCH);
        let known: Vec<_> = roots.iter().filter_map(|root| x509::facts(root).ok()).collect();
        let endings = term::endings(&term::path(&facts, &known, authorities::has_issued));
        let not_after = endings.iter().map(|ending| ending.term.end).min().unwrap_or(SystemTime::UNIX_EPOCH);
        Ok(Self {
            serial: facts[0].serial.clone(),
            chain,
            key,
            name,
            rule: rule.cloned(),
            not_before,
            not_after,
            endings,
        })
    }
}

fn check_pair(chain: &[CertificateDer<'static>], key: &Key, labels: &Labels) -> Result<(), Error> {
    let pair = CertifiedKey::new(chain.to_vec(), Arc::clone(key.signing()));
    pair.keys_match().map_err(|source| Error::Identity {
        what: labels.key.clone(),
        fault: format!("it does not belong to the {}", labels.cert),
        remedy: "name the key that the certificate was issued for".into(),
        source: Some(source.into()),
    })
}

/// The certificate authorities of a CA file.
fn roots(pem: &[u8], what: &str) -> Result<Vec<CertificateDer<'static>>, Error> {
    let mut roots = pem::certificates(pem, what)?;
    for (at, root) in roots.iter().enumerate() {
        let refuse = |text: String| {
            let text = format!("certificate {} in it: {text}", at + 1);
            fault(what, text, "list the authorities' certificates, and nothing else")
        };
        let facts = x509::facts(root).map_err(refuse)?;
        if !facts.is_ca {
            return Err(refuse("it is not a certificate authority's".into()));
        }
        webpki::anchor_from_trusted_cert(root).map_err(|error| refuse(error.to_string()))?;
    }
    let mut seen = Vec::new();
    roots.retain(|root| {
        !seen.contains(root) && {
            seen.push(root.clone());
            true
        }
    });
    Ok(roots)
}

#[cfg(all(doctest, feature = "authority"))]
#[doc = include_str!("../../certs/README.md")]
struct CertificatesReadme;

#[cfg(all(test, feature = "authority"))]
mod tests;
#[cfg(all(test, feature = "authority"))]
mod weak_certificates;
