//! Validates a peer's certificate chain: path, validity, purpose, revocation and name. Reads no
//! clock.

use std::{cell::Cell, fmt, sync::Arc, time::SystemTime};

use rustls::{
    CertificateError, ExtendedKeyPurpose, OtherError,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, UnixTime},
};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath};

use super::{
    CHAIN_MAX, Identity, SpiffeName,
    authorities::{Authorities, NewAuthorities, PathRules, ValidPath},
    constraints,
    crl::{self, RevocationList},
    crypto::{algorithm, provider},
    faulty_issuer,
    file::fault,
    name_rule::NameRule,
    rights::ChainGrants,
    x509::{self, Facts},
};
use crate::{Error, NodeId};

/// The operator's requirements on peers, beyond a valid chain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Policy {
    /// Nodes may share a certificate that names none.
    pub(crate) shared_certificate: bool,
    /// An authority without a revocation list is not trusted.
    pub(crate) crl_required: bool,
}

/// The use for which a certificate is validated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// The peer was dialled: it is the server.
    Dialled,
    /// The peer dialled us: it is the client.
    Dialler,
    /// The peer signed a claim, perhaps long ago. Either purpose and any time will do: if validity
    /// depended on the time of the check, nodes would never converge.
    Signer,
    /// The peer signed a record. Revocation is ignored too, or later joiners would never match
    /// nodes that have it.
    Writer,
}

/// The identity of an authenticated peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Peer {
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
pub(crate) struct Rejection {
    pub(crate) kind: RejectionKind,
    /// The error for rustls, which selects the TLS alert.
    pub(crate) error: rustls::Error,
    /// One escaped line for the log.
    pub(crate) reason: String,
    /// The leaf is valid, and the fault is in an intermediate authority.
    pub(super) is_of_intermediate: bool,
}

impl Rejection {
    /// Whether the chain may be valid below a root that is not trusted here.
    ///
    /// webpki finds issuers by name. If a trusted root has the name of the chain's own, as after a
    /// rotation, it reports a signature that does not fit that root's key.
    pub(super) const fn finds_no_root(&self) -> bool {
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

/// The roots, lists and policy that validate chains. Immutable; a reload makes a new one.
pub(crate) struct Trust {
    pub(super) authorities: Authorities,
    lists: Vec<Arc<RevocationList>>,
    /// The ids of the authorities whose lists are accepted from peers.
    issuers: Vec<u64>,
    /// Receives the intermediates that are not among `issuers`.
    shown: Arc<NewAuthorities>,
    cluster: String,
    rule: Option<NameRule>,
    policy: Policy,
    provider: Arc<CryptoProvider>,
}

impl Trust {
    pub(crate) fn new(identity: &Identity, policy: Policy) -> Result<Self, Error> {
        Self::reporting_to(identity, policy, Arc::default())
    }

    pub(super) fn reporting_to(
        identity: &Identity,
        policy: Policy,
        new_authorities: Arc<NewAuthorities>,
    ) -> Result<Self, Error> {
        Ok(Self {
            lists: identity.crls().to_vec(),
            issuers: identity.signer_facts().iter().map(crl::issuer_id).collect(),
            shown: new_authorities,
            rule: identity.name_rule().cloned(),
            policy,
            ..Self::of_roots(identity.roots(), identity.cluster_name())?
        })
    }

    /// Trusts all that the roots have signed, as a host must that has no revocation list yet.
    pub(super) fn of_roots(
        roots: &[CertificateDer<'static>],
        cluster: &str,
    ) -> Result<Self, Error> {
        Ok(Self {
            authorities: Authorities::new(roots)
                .map_err(|reason| fault("CA file", reason, "load the identity again"))?,
            lists: Vec::new(),
            issuers: Vec::new(),
            shown: Arc::default(),
            cluster: cluster.into(),
            rule: None,
            policy: Policy::default(),
            provider: provider(),
        })
    }

    pub(super) fn name_in(&self, leaf: &CertificateDer<'_>) -> Result<SpiffeName, String> {
        NameRule::name_in(self.rule.as_ref(), leaf)
    }

    pub(super) fn cluster(&self) -> &str {
        &self.cluster
    }

    /// Whether revocation lists of that authority count here.
    pub(crate) fn trusts_issuer(&self, issuer: u64) -> bool {
        self.issuers
            .iter()
            .any(|trusted| crl::is_part_of(issuer, *trusted))
    }

    /// Whether a list revokes a certificate of `chain`, be it expired or not.
    pub(crate) fn has_revoked(&self, chain: &[CertificateDer<'_>], now: SystemTime) -> bool {
        let path = self.validate(chain, Role::Signer, x509::unix_time(now), None);
        path.is_err_and(|rejection| rejection.kind == RejectionKind::Revoked)
    }

    /// Validates `chain`, leaf first, for `role` at `now`.
    pub(crate) fn judge(
        &self,
        chain: &[CertificateDer<'_>],
        role: Role,
        now: UnixTime,
    ) -> Result<Peer, Rejection> {
        let name = match chain.first() {
            Some(leaf) => self.name_in(leaf),
            None => Err(String::new()), // `validate` refuses an empty chain first
        };
        let ValidPath {
            leaf,
            end: not_after,
            ..
        } = self.validate(chain, role, now, name.as_ref().ok())?;
        let SpiffeName {
            cluster,
            zone,
            node,
        } = self
            .check_name(&name)
            .map_err(|refusal| refusal.of(name.as_ref().ok()))?;
        Ok(Peer {
            cluster,
            zone,
            node,
            not_after,
            serial: leaf.serial,
        })
    }

    /// The effective grants of a validated chain.
    pub(super) fn grants_of(&self, chain: &[CertificateDer<'_>]) -> ChainGrants {
        ChainGrants::of(chain, &self.authorities, &self.lists)
    }

    /// Validates everything of a chain but its name, which only goes into messages.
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
                is_of_intermediate: false,
            });
        };
        self.validate_path(leaf, issuers, role, now, name)
            .map_err(|refusal| refusal.of(name))
    }

    fn validate_path(
        &self,
        leaf: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        role: Role,
        now: UnixTime,
        name: Option<&SpiffeName>,
    ) -> Result<ValidPath, Refusal> {
        // The leaf is not counted, which leaves room for peers that send the root as well.
        if issuers.len() > CHAIN_MAX {
            let reason =
                format!("its chain has more than {CHAIN_MAX} certificates without the root");
            return Err(Refusal::new(
                RejectionKind::Malformed,
                CertificateError::UnknownIssuer,
                reason,
            ));
        }
        let end =
            EndEntityCert::try_from(leaf).map_err(|error| Refusal::from_webpki(error, role))?;
        let needs_list = self.policy.crl_required;
        let handshake = PathRules {
            now: Some(now),
            lists: &self.lists,
            needs_list,
        };
        let path = match role {
            Role::Dialled => self.verify(&end, issuers, now, KeyUsage::server_auth(), &handshake),
            Role::Dialler => self.verify(&end, issuers, now, KeyUsage::client_auth(), &handshake),
            Role::Signer => self.verify_signer(
                &end,
                issuers,
                now,
                &PathRules {
                    now: None,
                    ..handshake
                },
            ),
            Role::Writer => {
                let rules = PathRules {
                    now: None,
                    lists: &[],
                    needs_list: false,
                };
                self.verify_signer(&end, issuers, now, &rules)
            }
        }
        .map_err(|error| match error {
            webpki::Error::NameConstraintViolation => {
                let issuers = self.authorities.with_intermediates(issuers);
                let reason = constraints::explain(name, &issuers, self.authorities.limits());
                Refusal::new(RejectionKind::Constraints, other(&reason), reason)
            }
            error if may_be_of_intermediate(&error) => {
                self.locate(Refusal::from_webpki(error, role), &end, issuers, role, now)
            }
            error => Refusal::from_webpki(error, role),
        })?;
        check_purpose(&path.leaf, role)?;
        if let Some(weakness) = &path.leaf.weakness {
            let reason = format!("its key is {weakness}");
            return Err(Refusal::new(
                RejectionKind::Algorithm,
                other(&reason),
                reason,
            ));
        }
        Ok(path)
    }

    /// Moves the blame for a handshake's refusal to the intermediates, if the leaf is valid.
    fn locate(
        &self,
        error: Refusal,
        leaf: &EndEntityCert<'_>,
        issuers: &[CertificateDer<'_>],
        role: Role,
        now: UnixTime,
    ) -> Refusal {
        let usage = match role {
            Role::Dialled => KeyUsage::server_auth(),
            Role::Dialler => KeyUsage::client_auth(),
            Role::Signer | Role::Writer => return error,
        };

        let issuers = self.authorities.with_intermediates(issuers);
        let Some(names) = faulty_issuer::above_valid_leaf(leaf, &issuers, now, usage) else {
            return error;
        };
        Refusal {
            reason: format!("the intermediate {names} is at fault: {}", error.reason),
            is_of_intermediate: true,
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
        let algorithms = self.provider.signature_verification_algorithms.all;
        let issuers = self.authorities.with_intermediates(issuers);
        let longest = Cell::new(None::<ValidPath>);
        let check = |path: &VerifiedPath<'_>| {
            self.note_authorities(path, rules);
            let found = self.authorities.check(path, rules)?;
            let is_longest = found.is_longest;
            let best = match longest.take() {
                Some(earlier) if earlier.end > found.end => earlier,
                _ => found,
            };
            longest.set(Some(best));
            // An error makes webpki try further paths: one to a renewed root may last longer.
            if is_longest {
                Ok(())
            } else {
                Err(webpki::Error::UnknownIssuer)
            }
        };
        let anchors = self.authorities.anchors();
        let result = leaf.verify_for_usage(
            algorithms,
            anchors,
            &issuers,
            time,
            usage,
            None,
            Some(&check),
        );
        longest
            .take()
            .ok_or_else(|| result.err().unwrap_or(webpki::Error::UnknownIssuer))
    }

    /// Reports unknown intermediates, so that their lists are exchanged with peers.
    ///
    /// A handshake's are reported before the revocation check, because other nodes may still lack
    /// the list. Those of a signature count too: with `crl_required`, its signer is dialled only
    /// once the list is here. But any member can repeat an old signature, so it must not be
    /// revoked.
    fn note_authorities(&self, path: &VerifiedPath<'_>, rules: &PathRules<'_>) {
        let is_unknown = |issuer: &CertificateDer<'_>| {
            x509::facts(issuer).is_ok_and(|facts| !self.issuers.contains(&crl::issuer_id(&facts)))
        };
        let issuers = path.intermediate_certificates().map(webpki::Cert::der);
        let unknown: Vec<_> = issuers.filter(is_unknown).collect();
        if unknown.is_empty() {
            return;
        }

        let without_required_list = PathRules {
            now: None,
            lists: &self.lists,
            needs_list: false,
        };
        let is_handshake = rules.now.is_some();
        if is_handshake || self.authorities.check(path, &without_required_list).is_ok() {
            for issuer in unknown {
                self.shown.add(issuer);
            }
        }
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

    fn check_name(&self, name: &Result<SpiffeName, String>) -> Result<SpiffeName, Refusal> {
        let refuse = |kind, reason| {
            Err(Refusal::new(
                kind,
                CertificateError::ApplicationVerificationFailure,
                reason,
            ))
        };
        let name = match name {
            Ok(name) => name.clone(),
            Err(fault) => return refuse(RejectionKind::Name, fault.clone()),
        };
        if name.cluster != self.cluster {
            let reason = format!(
                "it is of cluster {:?}, this node of {:?}",
                name.cluster, self.cluster
            );
            return refuse(RejectionKind::Cluster, reason);
        }
        if name.node.is_none() && !self.policy.shared_certificate {
            let reason = "it is shared by nodes, and tls.shared-certificate is off here".into();
            return refuse(RejectionKind::Name, reason);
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
fn check_purpose(leaf: &Facts, role: Role) -> Result<(), Refusal> {
    let required = match role {
        Role::Dialled | Role::Signer | Role::Writer => ExtendedKeyPurpose::ServerAuth,
        Role::Dialler => ExtendedKeyPurpose::ClientAuth,
    };
    let refuse = |reason: &str| {
        let error = CertificateError::InvalidPurposeContext {
            required,
            presented: Vec::new(),
        };
        Err(Refusal::new(RejectionKind::Purpose, error, reason.into()))
    };
    if !leaf.has_purposes {
        return refuse("it has no extended key usage; serverAuth and clientAuth are needed");
    }
    if !leaf.may_sign {
        return refuse("its key usage lacks digitalSignature");
    }
    Ok(())
}

/// A `Rejection` without the certificate's name.
struct Refusal {
    kind: RejectionKind,
    error: CertificateError,
    reason: String,
    is_of_intermediate: bool,
}

impl Refusal {
    fn new(kind: RejectionKind, error: CertificateError, reason: String) -> Self {
        Self {
            kind,
            error,
            reason,
            is_of_intermediate: false,
        }
    }

    fn of(self, name: Option<&SpiffeName>) -> Rejection {
        let whose = name.map_or_else(
            || "without a node's name".into(),
            |name| format!("of {name}"),
        );
        let error = rustls::Error::InvalidCertificate(self.error);
        Rejection {
            kind: self.kind,
            error,
            reason: format!("certificate {whose}: {}", self.reason),
            is_of_intermediate: self.is_of_intermediate,
        }
    }

    /// Maps webpki's error as rustls does, so that the TLS alerts match those of its own verifiers.
    fn from_webpki(error: webpki::Error, role: Role) -> Self {
        use webpki::Error as E;

        let (kind, error, reason) = match error {
            E::CertExpired { time, not_after } => (
                RejectionKind::Expired,
                CertificateError::ExpiredContext { time, not_after },
                clocks("expired at", not_after, time),
            ),
            E::CertNotValidYet { time, not_before } => (
                RejectionKind::NotYetValid,
                CertificateError::NotValidYetContext { time, not_before },
                clocks("is valid from", not_before, time),
            ),
            E::InvalidCertValidity => (
                RejectionKind::Expired,
                CertificateError::Expired,
                "its validity, or an issuer's, ends before it begins".into(),
            ),
            E::UnknownIssuer => (
                RejectionKind::UnknownIssuer,
                CertificateError::UnknownIssuer,
                "no certificate authority trusted here issued it; if an intermediate one did, its certificate must follow in the same file".into(),
            ),
            E::CertRevoked => {
                (RejectionKind::Revoked, CertificateError::Revoked, "its authority has revoked it, or an issuer of it is revoked".into())
            }
            E::UnknownRevocationStatus => (
                RejectionKind::NoList,
                CertificateError::UnknownRevocationStatus,
                "its authority has no revocation list here, and tls.crl-required is on".into(),
            ),
            E::InvalidSignatureForPublicKey => (
                RejectionKind::UnknownIssuer,
                CertificateError::BadSignature,
                "it names an authority trusted here, which did not sign it; if that authority has a new key, tls.ca needs both of its certificates".into(),
            ),
            E::RequiredEkuNotFoundContext(context) => purpose(&context, role),
            E::MaximumPathDepthExceeded => {
                let reason = format!("its chain has more than {CHAIN_MAX} certificates without the root");
                (RejectionKind::Malformed, CertificateError::UnknownIssuer, reason)
            }
            error @ (E::PathLenConstraintViolated | E::EndEntityUsedAsCa) => {
                let reason = match error {
                    E::PathLenConstraintViolated => {
                        "an issuer of it may not have so many authorities below it (pathlen)"
                    }
                    _ => "an issuer of it may not issue certificates (CA:FALSE, or no keyCertSign)",
                };
                let error = CertificateError::Other(OtherError(Arc::new(error)));
                (RejectionKind::Malformed, error, reason.into())
            }
            E::UnsupportedSignatureAlgorithmContext(context) => {
                let reason = format!("it is signed with {}", algorithm(&context.signature_algorithm_id));
                let error = CertificateError::UnsupportedSignatureAlgorithmContext {
                    signature_algorithm_id: context.signature_algorithm_id,
                    supported_algorithms: context.supported_algorithms,
                };
                (RejectionKind::Algorithm, error, reason)
            }
            E::UnsupportedSignatureAlgorithmForPublicKeyContext(context) => {
                let reason = format!(
                    "its issuer's key is of a kind not accepted for {}, or another authority of that name signed it",
                    algorithm(&context.signature_algorithm_id)
                );
                let error = CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext {
                    signature_algorithm_id: context.signature_algorithm_id,
                    public_key_algorithm_id: context.public_key_algorithm_id,
                };
                (RejectionKind::Algorithm, error, reason)
            }
            error @ (E::BadDer | E::BadDerTime | E::TrailingData(_)) => (
                RejectionKind::Malformed,
                CertificateError::BadEncoding,
                format!("it cannot be read ({error})"),
            ),
            error => {
                let reason = format!("it breaks a rule of X.509 ({error})");
                (RejectionKind::Malformed, CertificateError::Other(OtherError(Arc::new(error))), reason)
            }
        };
        Self::new(kind, error, reason)
    }
}

/// Whether webpki reports this fault alike for the leaf and for an intermediate, and its reason
/// speaks of one certificate.
const fn may_be_of_intermediate(error: &webpki::Error) -> bool {
    use webpki::Error as E;

    matches!(
        error,
        E::BadDer
            | E::BadDerTime
            | E::ExtensionValueInvalid
            | E::MalformedExtensions
            | E::RequiredEkuNotFoundContext(_)
            | E::SignatureAlgorithmMismatch
            | E::TrailingData(_)
            | E::UnsupportedCertVersion
            | E::UnsupportedCriticalExtension
            | E::UnsupportedSignatureAlgorithmContext(_)
    )
}

fn clocks(what: &str, edge: UnixTime, now: UnixTime) -> String {
    let edge = x509::written_unix(edge);
    let now = x509::written_unix(now);
    format!("it, or an issuer of it, {what} {edge}; the clock here says {now}")
}

fn purpose(
    context: &webpki::RequiredEkuNotFoundContext,
    role: Role,
) -> (RejectionKind, CertificateError, String) {
    let (required, name) = match role {
        Role::Dialled => (ExtendedKeyPurpose::ServerAuth, "serverAuth"),
        Role::Dialler => (ExtendedKeyPurpose::ClientAuth, "clientAuth"),
        Role::Signer | Role::Writer => (ExtendedKeyPurpose::ServerAuth, "serverAuth or clientAuth"),
    };
    let presented = context
        .present
        .iter()
        .map(|purpose| match purpose.as_slice() {
            [1, 3, 6, 1, 5, 5, 7, 3, 1] => ExtendedKeyPurpose::ServerAuth,
            [1, 3, 6, 1, 5, 5, 7, 3, 2] => ExtendedKeyPurpose::ClientAuth,
            other => ExtendedKeyPurpose::Other(other.to_vec()),
        })
        .collect();
    let error = CertificateError::InvalidPurposeContext {
        required,
        presented,
    };
    (
        RejectionKind::Purpose,
        error,
        format!("its extended key usage lacks {name}"),
    )
}

fn other(reason: &str) -> CertificateError {
    CertificateError::Other(OtherError(Arc::new(std::io::Error::other(
        reason.to_owned(),
    ))))
}
