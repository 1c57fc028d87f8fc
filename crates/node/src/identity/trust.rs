//! Validates a peer's certificate chain: path, validity, purpose, revocation and name. Reads no
//! clock.
//!
//! A "list" is a certificate revocation list (CRL).

mod chain_error;

use std::{cell::Cell, fmt, sync::Arc, time::SystemTime};

use phalanx_proto::{Error, NodeId};
use rustls::{
    CertificateError, ExtendedKeyPurpose,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, SignatureVerificationAlgorithm, UnixTime},
};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath};

use self::chain_error::{ChainError, may_be_in_intermediate};
use super::{
    CHAIN_MAX, Identity, SpiffeName,
    authorities::{Authorities, NewAuthorities, PathRules, ValidPath},
    chain_grants::ChainGrants,
    constraints,
    crl::{self, RevocationList},
    crypto::provider,
    file::identity_error,
    invalid_intermediate,
    name_rule::NameRule,
    valid_signatures::ValidSignatures,
    x509::{self, ParsedCertificate},
};

/// The number of certificates whose signatures are remembered, at 33 bytes each. In a larger
/// cluster some are verified again.
const REMEMBERED_CERTIFICATES_MAX: usize = 7_000;
/// The number of claims whose signatures are remembered. A hello's claim is checked to admit its
/// connection, and again a moment later to store it.
const REMEMBERED_CLAIMS_MAX: usize = 14;

/// The operator's requirements on peers, beyond a valid chain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// Nodes may share a certificate that names none.
    pub(crate) shared_certificate: bool,
    /// An authority without a revocation list is not trusted.
    pub(crate) crl_required: bool,
}

/// The use for which a certificate is validated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The peer was dialled: it is the server.
    Dialled,
    /// The peer dialled this node: it is the client.
    Dialler,
    /// The peer signed a claim, perhaps long ago. Either purpose and any time will do: if validity
    /// depended on the time of the check, nodes would never converge.
    Signer,
    /// The peer signed a record. Revocation is ignored too, or nodes that join later would never
    /// converge with those that already store the record.
    Writer,
}

/// The identity of an authenticated peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    pub(crate) cluster: String,
    /// The pinned zone, if any.
    pub(crate) zone: Option<String>,
    /// `None` for a shared certificate; the hello then carries the id.
    pub(crate) node: Option<NodeId>,
    /// The earliest expiry in its chain.
    pub(crate) not_after: SystemTime,
    pub(crate) serial: String,
}

impl Peer {
    pub(crate) fn may_be_in(&self, zone: Option<&str>) -> bool {
        self.zone.is_none() || self.zone.as_deref() == zone
    }
}

/// The reason why a chain was refused.
#[derive(Debug)]
pub struct Rejection {
    pub(crate) kind: RejectionKind,
    /// The error for rustls, which selects the TLS alert.
    pub(crate) error: rustls::Error,
    /// One escaped line for the log.
    pub reason: String,
    /// Whether the leaf is valid, and the error is in an intermediate authority.
    pub(super) is_in_intermediate: bool,
}

impl Rejection {
    /// Whether the chain may be valid below a root that is not trusted here.
    ///
    /// webpki finds issuers by name. If a trusted root has the same name as the chain's root, as
    /// after a rotation, webpki reports a signature that does not match the trusted root's key.
    pub(super) const fn may_have_unknown_root(&self) -> bool {
        matches!(
            self.error,
            rustls::Error::InvalidCertificate(
                CertificateError::UnknownIssuer
                    | CertificateError::BadSignature
                    | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. }
            )
        )
    }
}

/// The counter under which a rejection is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RejectionKind {
    NoCertificate,
    UnknownIssuer,
    Expired,
    NotYetValid,
    Revoked,
    /// The certificate may not be used in this role.
    Purpose,
    /// An issuer's name constraints are violated, or cannot be checked.
    Constraints,
    /// A key or signature too weak, or of an unknown kind.
    Algorithm,
    /// The certificate is valid, but for another cluster.
    Cluster,
    /// Its authority has no revocation list, where one is required.
    NoList,
    /// The certificate names no node, or is shared while that is disabled.
    Name,
    /// The certificate is unreadable, or breaks another rule of X.509.
    Malformed,
}

/// The roots, lists and policy that validate chains. Immutable; a reload creates a new one.
pub struct Trust {
    pub(super) authorities: Authorities,
    lists: Vec<Arc<RevocationList>>,
    /// The ids of the authorities whose lists are accepted from peers.
    issuer_ids: Vec<u64>,
    /// Receives the intermediates that are not among `issuer_ids`.
    new_authorities: Arc<NewAuthorities>,
    cluster: String,
    rule: Option<NameRule>,
    policy: Policy,
    provider: Arc<CryptoProvider>,
    valid_certificates: ValidSignatures,
    pub(super) valid_claims: ValidSignatures,
}

impl Trust {
    pub fn new(identity: &Identity, policy: Policy) -> Result<Self, Error> {
        Self::reporting_to(identity, policy, Arc::default())
    }

    /// Creates a `Trust` that reports unknown intermediates to `new_authorities`.
    pub(super) fn reporting_to(
        identity: &Identity,
        policy: Policy,
        new_authorities: Arc<NewAuthorities>,
    ) -> Result<Self, Error> {
        let signers = identity.parsed_signers();
        let roots_only = Self::from_roots(identity.roots(), identity.cluster_name())?;

        Ok(Self {
            lists: identity.crls().to_vec(),
            issuer_ids: signers.iter().map(crl::issuer_id).collect(),
            new_authorities,
            rule: identity.name_rule().cloned(),
            policy,
            ..roots_only
        })
    }

    /// Trusts everything that the roots have signed, for a host that has no revocation list yet.
    pub(super) fn from_roots(
        roots: &[CertificateDer<'static>],
        cluster: &str,
    ) -> Result<Self, Error> {
        let authorities = Authorities::new(roots)
            .map_err(|reason| identity_error("CA file", reason, "load the identity again"))?;

        Ok(Self {
            authorities,
            lists: Vec::new(),
            issuer_ids: Vec::new(),
            new_authorities: Arc::default(),
            cluster: cluster.into(),
            rule: None,
            policy: Policy::default(),
            provider: provider(),
            valid_certificates: ValidSignatures::new(REMEMBERED_CERTIFICATES_MAX),
            valid_claims: ValidSignatures::new(REMEMBERED_CLAIMS_MAX),
        })
    }

    pub(super) fn name_in(&self, leaf: &CertificateDer<'_>) -> Result<SpiffeName, String> {
        NameRule::name_in(self.rule.as_ref(), leaf)
    }

    pub(super) fn cluster(&self) -> &str {
        &self.cluster
    }

    /// Whether revocation lists of that authority are accepted here.
    pub(crate) fn trusts_issuer(&self, issuer: u64) -> bool {
        self.issuer_ids
            .iter()
            .any(|trusted| crl::belongs_to_issuer(issuer, *trusted))
    }

    /// Whether a list revokes a certificate of `chain`, whether or not it has expired.
    pub(crate) fn has_revoked(&self, chain: &[CertificateDer<'_>], now: SystemTime) -> bool {
        let name_for_messages = None;
        let path = self.validate(chain, Role::Signer, x509::unix_time(now), name_for_messages);
        path.is_err_and(|rejection| rejection.kind == RejectionKind::Revoked)
    }

    /// Validates `chain`, leaf first, for `role` at `now`.
    pub fn authenticate(
        &self,
        chain: &[CertificateDer<'_>],
        role: Role,
        now: UnixTime,
    ) -> Result<Peer, Rejection> {
        let parsed_name = match chain.first() {
            Some(leaf) => self.name_in(leaf),
            None => Err(String::new()), // `validate` refuses an empty chain first
        };
        let name_for_messages = parsed_name.as_ref().ok();
        let path = self.validate(chain, role, now, name_for_messages)?;

        let name = self
            .check_name(&parsed_name)
            .map_err(|error| error.into_rejection(name_for_messages))?;

        Ok(Peer {
            cluster: name.cluster,
            zone: name.zone,
            node: name.node,
            not_after: path.not_after,
            serial: path.leaf.serial,
        })
    }

    /// The effective grants of a validated chain.
    pub(super) fn grants_of(&self, chain: &[CertificateDer<'_>]) -> ChainGrants {
        ChainGrants::new(chain, &self.authorities, &self.lists)
    }

    /// Validates everything about a chain except its name. `name` is only used in messages.
    pub(super) fn validate(
        &self,
        chain: &[CertificateDer<'_>],
        role: Role,
        now: UnixTime,
        name: Option<&SpiffeName>,
    ) -> Result<ValidPath, Rejection> {
        let Some((leaf, issuers)) = chain.split_first() else {
            return Err(Rejection {
                kind: RejectionKind::NoCertificate,
                error: rustls::Error::NoCertificatesPresented,
                reason: "the peer sent no certificate".into(),
                is_in_intermediate: false,
            });
        };

        self.validate_path(leaf, issuers, role, now, name)
            .map_err(|error| error.into_rejection(name))
    }

    fn validate_path(
        &self,
        leaf: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        role: Role,
        now: UnixTime,
        name: Option<&SpiffeName>,
    ) -> Result<ValidPath, ChainError> {
        // The leaf is not counted, which allows for peers that send the root as well.
        if issuers.len() > CHAIN_MAX {
            return Err(ChainError::too_long());
        }

        let leaf =
            EndEntityCert::try_from(leaf).map_err(|error| ChainError::from_webpki(error, role))?;
        let path = match self.verify_for_role(&leaf, issuers, role, now) {
            Ok(path) => path,
            Err(webpki::Error::NameConstraintViolation) => {
                let issuers = self.authorities.with_intermediates(issuers);
                let reason =
                    constraints::explain(name, &issuers, self.authorities.uri_constraints());
                return Err(ChainError::other(RejectionKind::Constraints, reason));
            }
            Err(error) if may_be_in_intermediate(&error) => {
                let error = ChainError::from_webpki(error, role);
                return Err(self.attribute_to_intermediates(error, &leaf, issuers, role, now));
            }
            Err(error) => return Err(ChainError::from_webpki(error, role)),
        };

        check_purpose(&path.leaf, role)?;
        if let Some(weakness) = &path.leaf.weakness {
            let reason = format!("its key is {weakness}");
            return Err(ChainError::other(RejectionKind::Algorithm, reason));
        }

        Ok(path)
    }

    /// Verifies a chain with the purpose, time and revocation lists that apply to `role`.
    fn verify_for_role(
        &self,
        leaf: &EndEntityCert<'_>,
        issuers: &[CertificateDer<'_>],
        role: Role,
        now: UnixTime,
    ) -> Result<ValidPath, webpki::Error> {
        let rules = PathRules {
            now: Some(now),
            lists: &self.lists,
            needs_list: self.policy.crl_required,
        };

        match role {
            Role::Dialled => self.verify(leaf, issuers, now, KeyUsage::server_auth(), &rules),
            Role::Dialler => self.verify(leaf, issuers, now, KeyUsage::client_auth(), &rules),
            Role::Signer => {
                let rules = PathRules { now: None, ..rules };
                self.verify_signer(leaf, issuers, now, &rules)
            }
            Role::Writer => {
                let rules = PathRules {
                    now: None,
                    lists: &[],
                    needs_list: false,
                };
                self.verify_signer(leaf, issuers, now, &rules)
            }
        }
    }

    /// Attributes a handshake's error to the intermediates, if the leaf is valid.
    fn attribute_to_intermediates(
        &self,
        error: ChainError,
        leaf: &EndEntityCert<'_>,
        issuers: &[CertificateDer<'_>],
        role: Role,
        now: UnixTime,
    ) -> ChainError {
        let usage = match role {
            Role::Dialled => KeyUsage::server_auth(),
            Role::Dialler => KeyUsage::client_auth(),
            Role::Signer | Role::Writer => return error,
        };

        let issuers = self.authorities.with_intermediates(issuers);
        let Some(names) =
            invalid_intermediate::intermediates_above_valid_leaf(leaf, &issuers, now, usage)
        else {
            return error;
        };

        ChainError {
            reason: format!("the intermediate {names} is at fault: {}", error.reason),
            is_in_intermediate: true,
            ..error
        }
    }

    /// Checks path, validity, purpose and revocation. Returns the longest-lived path.
    fn verify(
        &self,
        leaf: &EndEntityCert<'_>,
        issuers: &[CertificateDer<'_>],
        time: UnixTime,
        usage: KeyUsage,
        rules: &PathRules<'_>,
    ) -> Result<ValidPath, webpki::Error> {
        let longest = Cell::new(None::<ValidPath>);
        let on_path = |path: &VerifiedPath<'_>| self.consider_path(path, rules, &longest);

        let supported = self.provider.signature_verification_algorithms.all;
        let remembering: Vec<_> = supported
            .iter()
            .map(|algorithm| self.valid_certificates.wrap(*algorithm))
            .collect();
        let algorithms: Vec<&dyn SignatureVerificationAlgorithm> =
            remembering.iter().map(|algorithm| algorithm as _).collect();

        let anchors = self.authorities.anchors();
        let issuers = self.authorities.with_intermediates(issuers);
        // `on_path` checks revocation, so webpki need not.
        let revocation_options = None;
        let result = leaf.verify_for_usage(
            &algorithms,
            anchors,
            &issuers,
            time,
            usage,
            revocation_options,
            Some(&on_path),
        );

        // webpki may report an error even though a path was valid: see `consider_path`.
        if let Some(path) = longest.take() {
            return Ok(path);
        }

        match result {
            Err(error) => Err(error),
            Ok(_) => Err(webpki::Error::UnknownIssuer),
        }
    }

    /// Checks a path that webpki has found, and keeps the longest-lived valid path in `longest`.
    fn consider_path(
        &self,
        path: &VerifiedPath<'_>,
        rules: &PathRules<'_>,
        longest: &Cell<Option<ValidPath>>,
    ) -> Result<(), webpki::Error> {
        self.report_new_authorities(path, rules);
        let candidate = self.authorities.check(path, rules)?;
        let is_longest = candidate.is_longest;

        let best = match longest.take() {
            Some(earlier) if earlier.not_after > candidate.not_after => earlier,
            _ => candidate,
        };
        longest.set(Some(best));

        // An error makes webpki try further paths: one to a renewed root may last longer.
        if is_longest {
            Ok(())
        } else {
            Err(webpki::Error::UnknownIssuer)
        }
    }

    /// Reports unknown intermediates, so that their lists are exchanged with peers.
    ///
    /// A handshake's intermediates are reported before the revocation check, because other nodes
    /// may still be missing the list. A signature's intermediates count too: with `crl_required`,
    /// its signer is dialled only once the list is here. But any member can replay an old
    /// signature, so its intermediates count only if the path is not revoked.
    fn report_new_authorities(&self, path: &VerifiedPath<'_>, rules: &PathRules<'_>) {
        let unknown_issuers: Vec<_> = path
            .intermediate_certificates()
            .map(webpki::Cert::der)
            .filter(|der| self.is_unknown_issuer(der))
            .collect();
        if unknown_issuers.is_empty() {
            return;
        }

        let without_required_list = PathRules {
            now: None,
            lists: &self.lists,
            needs_list: false,
        };
        let is_handshake = rules.now.is_some();
        if is_handshake || self.authorities.check(path, &without_required_list).is_ok() {
            for issuer in unknown_issuers {
                self.new_authorities.add(issuer);
            }
        }
    }

    fn is_unknown_issuer(&self, der: &CertificateDer<'_>) -> bool {
        let Ok(issuer) = x509::parse_certificate(der) else {
            return false;
        };
        !self.issuer_ids.contains(&crl::issuer_id(&issuer))
    }

    /// Like `verify`, for either purpose and any time: retries at the edge of a certificate's
    /// validity.
    fn verify_signer(
        &self,
        leaf: &EndEntityCert<'_>,
        issuers: &[CertificateDer<'_>],
        now: UnixTime,
        rules: &PathRules<'_>,
    ) -> Result<ValidPath, webpki::Error> {
        let mut time = now;
        let mut usage = KeyUsage::server_auth();
        let mut result = self.verify(leaf, issuers, time, usage, rules);

        for _ in 0..CHAIN_MAX {
            match &result {
                Err(webpki::Error::CertExpired { not_after, .. }) => time = *not_after,
                Err(webpki::Error::CertNotValidYet { not_before, .. }) => time = *not_before,
                Err(webpki::Error::RequiredEkuNotFoundContext(_)) => {
                    usage = KeyUsage::client_auth();
                }
                _ => break,
            }
            result = self.verify(leaf, issuers, time, usage, rules);
        }

        result
    }

    fn check_name(&self, name: &Result<SpiffeName, String>) -> Result<SpiffeName, ChainError> {
        let name = match name {
            Ok(name) => name.clone(),
            Err(reason) => return Err(ChainError::bad_name(RejectionKind::Name, reason.clone())),
        };

        if name.cluster != self.cluster {
            let reason = format!(
                "it is of cluster {:?}, this node of {:?}",
                name.cluster, self.cluster
            );
            return Err(ChainError::bad_name(RejectionKind::Cluster, reason));
        }
        if name.node.is_none() && !self.policy.shared_certificate {
            let reason = "it is shared by nodes, and tls.shared-certificate is off here".into();
            return Err(ChainError::bad_name(RejectionKind::Name, reason));
        }

        Ok(name)
    }
}

impl fmt::Debug for Trust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trust")
            .field("cluster", &self.cluster)
            .field("roots", &self.authorities.anchors().len())
            .field("lists", &self.lists.len())
            .field("policy", &self.policy)
            .finish_non_exhaustive()
    }
}

/// Checks the leaf's key usages. webpki lets a leaf without any purpose pass in every role.
fn check_purpose(leaf: &ParsedCertificate, role: Role) -> Result<(), ChainError> {
    let reason = if !leaf.has_purposes {
        "it has no extended key usage; serverAuth and clientAuth are needed"
    } else if !leaf.may_sign {
        "its key usage lacks digitalSignature"
    } else {
        return Ok(());
    };

    let required = match role {
        Role::Dialled | Role::Signer | Role::Writer => ExtendedKeyPurpose::ServerAuth,
        Role::Dialler => ExtendedKeyPurpose::ClientAuth,
    };
    let error = CertificateError::InvalidPurposeContext {
        required,
        presented: Vec::new(),
    };
    let kind = RejectionKind::Purpose;
    Err(ChainError::new(kind, error, reason.into()))
}
