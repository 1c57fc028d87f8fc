//! Decides an issuer's requests. Name, zone, grants and origin come from the client's certificate;
//! only a key comes from the request, and only with a token.

use std::time::SystemTime;

use phalanx_proto::{Error, NodeId, types::grants::Grants};
use rcgen::{PublicKeyData as _, SubjectPublicKeyInfo};
use rustls::pki_types::{CertificateDer, UnixTime};

use super::{
    issuer::Issuer,
    refusal::IssuerRefusal,
    token::{TokenInfo, is_group_node_id},
    token_uses::TokenUses,
};
use crate::identity::{
    authorities::ValidPath,
    authority::{
        builders::{CLOCK_SKEW_MAX, new_key, unix_seconds},
        request::verified_key,
    },
    spiffe::SpiffeName,
    subject_attributes::EnrolmentOrigin,
    trust::{Rejection, RejectionKind, Role, Trust},
    x509::{self, ParsedCertificate, unix_time},
};

/// A new certificate.
pub(crate) struct GrantedCertificate {
    pub(crate) chain: Vec<CertificateDer<'static>>,
    pub(crate) node: NodeId,
    /// The token's serial number, if this was an enrolment.
    pub(crate) token: Option<String>,
}

/// The reason for a refusal, as a clause about the client's token or certificate.
#[derive(Debug)]
pub(crate) enum IssuerError {
    /// Repeating the request changes nothing.
    Final(IssuerRefusal),
    /// The failure is the issuer's, and it may recover.
    Failed(String),
}

impl IssuerError {
    /// Whether the client will read the refusal as a revocation, which the answer must then prove.
    pub(crate) fn is_revocation(&self) -> bool {
        matches!(self, Self::Final(IssuerRefusal::Revoked))
    }

    /// A final refusal of a client whose chain is not valid.
    fn from_rejection(rejection: Rejection) -> Self {
        if rejection.kind == RejectionKind::Revoked {
            return Self::Final(IssuerRefusal::Revoked);
        }

        Self::refusal(rejection.reason)
    }

    /// A final refusal whose reason the client only displays.
    fn refusal(reason: String) -> Self {
        Self::Final(IssuerRefusal::Other(reason))
    }
}

impl From<Error> for IssuerError {
    fn from(error: Error) -> Self {
        Self::Failed(error.to_string())
    }
}

/// Checks that a root has ever certified the client. Expired and revoked certificates pass, so that
/// their owners can be sent the reason.
pub(crate) fn check_client(
    trust: &Trust,
    chain: &[CertificateDer<'_>],
    now: UnixTime,
) -> Result<(), Rejection> {
    // This role ignores expiry and revocation.
    trust.validate(chain, Role::Writer, now, None).map(drop)
}

/// The name under which a client's requests are counted: a token's serial number, or an enrolled
/// node's id.
pub(crate) fn client_name(chain: &[CertificateDer<'_>]) -> String {
    let Some(leaf) = chain.first() else {
        return String::new();
    };
    let Ok(parsed) = x509::parse_certificate(leaf) else {
        return String::new();
    };

    match parsed.attributes.enrolment_origin() {
        Some(origin) => origin.node.into(),
        None => parsed.serial,
    }
}

impl Issuer {
    /// Checks that the node's peers would accept this issuer's certificates, by certifying a
    /// made-up node.
    pub(crate) fn check_usable(&self, trust: &Trust, now: SystemTime) -> Result<(), String> {
        let key = new_key().map_err(|error| error.to_string())?;
        let cluster = self.info().cluster.clone();

        let node = NodeId::random();
        let origin = EnrolmentOrigin {
            node: node.as_str(),
            token: "0",
            token_created_at: unix_seconds(now),
        };
        let name = SpiffeName {
            cluster,
            zone: None,
            node: Some(node.clone()),
        };

        if self.info().not_after < now {
            let expiry = x509::format_time(self.info().not_after);
            return Err(format!("it expired at {expiry}"));
        }

        let chain = self
            .certify(&key, &name, origin, &Grants::default(), now)
            .map_err(|error| error.to_string())?;
        match trust.authenticate(&chain, Role::Dialler, unix_time(now)) {
            Ok(_) => Ok(()),
            Err(Rejection { reason, .. }) => {
                Err(format!("peers would refuse its certificates: {reason}"))
            }
        }
    }

    /// Decides the request of a client that has proved to have the key of `chain`. Blocks on the
    /// disk.
    pub(crate) fn decide(
        &self,
        trust: &Trust,
        uses: &TokenUses,
        (chain, csr): (&[CertificateDer<'_>], &[u8]),
        now: SystemTime,
    ) -> Result<GrantedCertificate, IssuerError> {
        let path = trust
            .validate(chain, Role::Signer, unix_time(now), None)
            .map_err(IssuerError::from_rejection)?;

        // A client that presents a token enrols. Any other client renews.
        if let Ok((token, parsed)) = TokenInfo::parse(&chain[0]) {
            self.check_token(trust, &token, &parsed, now)
                .map_err(IssuerError::refusal)?;
            self.check_grants(&token.grants)?;
            return self.enrol(trust, uses, &token, csr, now);
        }

        // Only the grants of the entire chain count. With the leaf's own, an issuer that has no
        // grants could write one into a certificate, and a renewal here would make it effective.
        let chain_grants = trust.grants_of(chain);
        let grants = chain_grants.unrevoked.unwrap_or_default();
        self.check_grants(&grants)?;
        self.renew(trust, &chain[0], &path, &grants, now)
    }

    /// Refuses a client that would lose a grant here, so that it tries another issuer.
    fn check_grants(&self, needed: &Grants) -> Result<(), IssuerError> {
        let own_grants = &self.info().grants;
        if own_grants.covers(needed) {
            return Ok(());
        }

        let reason = format!(
            "it needs an issuer that may grant {needed}, and this one may grant {own_grants}"
        );
        Err(IssuerError::refusal(reason))
    }

    fn check_token(
        &self,
        trust: &Trust,
        token: &TokenInfo,
        parsed: &ParsedCertificate,
        now: SystemTime,
    ) -> Result<(), String> {
        // An issuer's tokens would outlive its revocation.
        if !trust.authorities.has_root_of(parsed) {
            return Err("the root did not make it".into());
        }

        if token.cluster != trust.cluster() {
            let reason = format!(
                "it is of cluster {:?}, and the issuer of {:?}",
                token.cluster,
                trust.cluster()
            );
            return Err(reason);
        }

        let required_issuer = token.issuer.as_ref();
        if required_issuer.is_some_and(|serial| *serial != self.info().serial) {
            return Err("it is for another issuer, which this one may have replaced".into());
        }

        token.check_unexpired(now)
    }

    fn enrol(
        &self,
        trust: &Trust,
        uses: &TokenUses,
        token: &TokenInfo,
        csr: &[u8],
        now: SystemTime,
    ) -> Result<GrantedCertificate, IssuerError> {
        let key = verified_key(csr)
            .map_err(|reason| IssuerError::Final(IssuerRefusal::InvalidRequest(reason)))?;

        let node = token.node_for(key.der_bytes());
        let origin = EnrolmentOrigin {
            node: node.as_str(),
            token: &token.serial,
            token_created_at: unix_seconds(token.since),
        };
        let name = SpiffeName {
            cluster: token.cluster.clone(),
            zone: token.zone.clone(),
            node: Some(node.clone()),
        };
        let chain = self.certify(&key, &name, origin, &token.grants, now)?;
        check_peers_accept(trust, &chain, now)?;

        let is_recorded = uses.try_record(token, key.der_bytes()).map_err(|error| {
            let reason = format!("it cannot record the token's use in its state-dir ({error})");
            IssuerError::Failed(reason)
        })?;
        if !is_recorded {
            let reason = if token.is_group {
                format!("it is used up: it has enrolled {} nodes", token.uses)
            } else {
                format!("it was used already: it has enrolled {node} with another key")
            };
            return Err(IssuerError::refusal(reason));
        }

        Ok(GrantedCertificate {
            chain,
            node,
            token: Some(token.serial.clone()),
        })
    }

    /// Certifies the key of `leaf` again. Its validated `path` may have expired.
    fn renew(
        &self,
        trust: &Trust,
        leaf: &CertificateDer<'_>,
        path: &ValidPath,
        grants: &Grants,
        now: SystemTime,
    ) -> Result<GrantedCertificate, IssuerError> {
        const NOT_ENROLLED: &str = "it does not come from a token";

        let refuse = |reason: &str| IssuerError::refusal(reason.into());
        let name = trust.name_in(leaf).map_err(IssuerError::refusal)?;

        // The root revokes its own certificates by serial number, which a renewal would escape.
        let origin = path.leaf.attributes.enrolment_origin();
        let (Some(origin), Some(node)) = (origin, &name.node) else {
            return Err(refuse(NOT_ENROLLED));
        };
        let is_name_consistent = origin.node == node.as_str() && name.cluster == trust.cluster();
        if !is_name_consistent {
            return Err(refuse(NOT_ENROLLED));
        }
        let node = node.clone();

        // A stolen issuer could give the token a creation time that is later than every future
        // revocation.
        if origin.token_created_at > unix_seconds(now + CLOCK_SKEW_MAX) {
            return Err(refuse("its token is dated in the future"));
        }

        self.check_grace(path, origin.node, now)
            .map_err(IssuerError::refusal)?;

        let Some(key) = public_key(leaf) else {
            return Err(refuse("its key is of a kind that cannot be certified"));
        };
        let chain = self.certify(&key, &name, origin, grants, now)?;
        check_peers_accept(trust, &chain, now)?;

        Ok(GrantedCertificate {
            chain,
            node,
            token: None,
        })
    }

    /// Refuses an expired `path` after the grace period. The nodes of a group have no grace period.
    fn check_grace(&self, path: &ValidPath, node: &str, now: SystemTime) -> Result<(), String> {
        let Ok(since_expiry) = now.duration_since(path.not_after) else {
            return Ok(());
        };

        let expired = format!("it expired at {}", x509::format_time(path.not_after));
        if is_group_node_id(node, &path.leaf.key) {
            return Err(format!("{expired}, and the nodes of a group get no grace"));
        }
        if since_expiry > self.grace {
            return Err(format!("{expired}, and the grace after that is over"));
        }

        Ok(())
    }
}

fn public_key(certificate: &CertificateDer<'_>) -> Option<SubjectPublicKeyInfo> {
    let key_info = x509::key_info(certificate).ok()?;
    SubjectPublicKeyInfo::from_der(&key_info).ok()
}

/// Checks that peers would accept a new chain. This check refuses a valid token for a revoked id.
fn check_peers_accept(
    trust: &Trust,
    chain: &[CertificateDer<'static>],
    now: SystemTime,
) -> Result<(), IssuerError> {
    match trust.authenticate(chain, Role::Dialler, unix_time(now)) {
        Ok(_) => Ok(()),
        Err(rejection) if rejection.kind == RejectionKind::Revoked => {
            let reason = "its node id was revoked after the token was made, or the issuer was";
            Err(IssuerError::refusal(reason.into()))
        }
        Err(rejection) => Err(IssuerError::Failed(rejection.reason)),
    }
}
