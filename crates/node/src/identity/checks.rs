//! Checks whether a node may start with an identity, or change to it while it runs.

use std::time::SystemTime;

use phalanx_proto::Error;

use super::{
    ALLOW_ISSUERS_REMEDY, ActiveCrl, Identity, Policy, Rejection, RejectionKind, Role, Trust,
    constraints, crl,
    file::identity_error,
    invalid_intermediate,
    x509::{self, ParsedCertificate},
};

impl Identity {
    /// A warning for each revocation list whose issuer is unknown, and for grants without effect.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let signers = self.parsed_signers();

        let mut warnings = Vec::new();
        for list in &*self.crls {
            // The issuers of enrolled nodes are expected to be unknown, until one of their nodes
            // connects.
            let is_issuer_known = || ActiveCrl::new(list, &signers).is_some();
            if list.is_from_enrolment_issuer() || is_issuer_known() {
                continue;
            }

            let issuer = list.issuer_name();
            warnings.push(format!(
                "the revocation list of {issuer:?} has an unknown issuer: it applies only to peers whose chain has that \
                 authority; leave it out if that is no longer trusted"
            ));
        }

        if let Some(warning) = self.grants_warning() {
            warnings.push(warning);
        }
        warnings
    }

    /// The names of the trusted authorities that have signed none of the identity's revocation
    /// lists.
    pub(crate) fn roots_without_list(&self) -> Vec<String> {
        self.roots
            .iter()
            .filter_map(|root| x509::parse_certificate(root).ok())
            .filter(|root| !self.has_list_of(root))
            .map(|root| x509::format_name(&root.subject))
            .collect()
    }

    fn has_list_of(&self, authority: &ParsedCertificate) -> bool {
        let signers = std::slice::from_ref(authority);
        self.crls
            .iter()
            .any(|list| ActiveCrl::new(list, signers).is_some())
    }

    /// Checks that a node may start with this identity: it is valid at `now`, and its own roots
    /// accept it.
    pub(crate) fn check_usable(&self, policy: Policy, now: SystemTime) -> Result<(), Error> {
        self.check_validity(now)?;

        if policy.crl_required && self.crls.is_empty() {
            let reason = "tls.crl-required is on, and there is none";
            let remedy = "name the authority's list as tls.crl, or leave tls.crl-required off";
            return Err(identity_error("revocation list", reason, remedy));
        }

        let trust = Trust::new(self, policy)?;
        for role in [Role::Dialled, Role::Dialler] {
            if let Err(rejection) = trust.authenticate(self.chain(), role, x509::unix_time(now)) {
                let reason = format!(
                    "peers that trust the same CA file would refuse it: {}",
                    rejection.reason
                );
                let remedy = self.remedy_for(&rejection);
                return Err(identity_error(self.certificate_label(), reason, remedy));
            }
        }

        Ok(())
    }

    /// Checks that the chain, and at least one certificate of the CA file, is valid at `now`.
    fn check_validity(&self, now: SystemTime) -> Result<(), Error> {
        let now_text = x509::format_time(now);

        let expiries = self.expiries();
        if let Some(expiry) = expiries.iter().find(|expiry| expiry.validity.end < now) {
            let end = x509::format_time(expiry.validity.end);
            let reason = format!("it expired at {end}; the clock says {now_text}");
            let (label, remedy) = match expiry.authority() {
                None => (
                    self.certificate_label(),
                    "issue a new one, or set the clock",
                ),
                Some(name) => (
                    format!("certificate authority {name}"),
                    "name a CA file and a certificate of another one, or set the clock",
                ),
            };
            return Err(identity_error(label, reason, remedy));
        }

        if now < self.certificate.not_before {
            let start = x509::format_time(self.certificate.not_before);
            let reason = format!("it is valid from {start} on; the clock says {now_text}");
            let remedy = "set the clock, or issue a new one";
            return Err(identity_error(self.certificate_label(), reason, remedy));
        }

        let has_expired = |der| x509::parse_certificate(der).is_ok_and(|root| root.not_after < now);
        if self.roots.iter().all(has_expired) {
            let reason = "all its certificates have expired";
            let remedy = "name the authority's new one";
            return Err(identity_error("CA file", reason, remedy));
        }

        Ok(())
    }

    /// The label of the node's certificate in error messages.
    fn certificate_label(&self) -> String {
        format!("certificate of {}", self.certificate.name)
    }

    fn remedy_for(&self, rejection: &Rejection) -> String {
        if rejection.is_in_intermediate {
            return invalid_intermediate::REMEDY.into();
        }

        let remedy = match rejection.kind {
            RejectionKind::Constraints => constraints::REMEDY,
            RejectionKind::Revoked if self.is_enrolled() => "enrol again with a new token",
            RejectionKind::Revoked => "issue a new certificate, with a new key",
            RejectionKind::NoList if self.is_enrolled() => {
                "put a list from phalanx crl publish into tls.crl, or turn tls.crl-required off"
            }
            RejectionKind::NoList => {
                "add its issuer's list to tls.crl, or turn tls.crl-required off"
            }
            RejectionKind::UnknownIssuer => return self.remedy_for_unknown_issuer(),
            RejectionKind::Malformed if self.is_enrolled() => ALLOW_ISSUERS_REMEDY,
            RejectionKind::Purpose => {
                "name a certificate that the CA file's authority issued for serverAuth and clientAuth"
            }
            _ => "correct that, and issue a new certificate",
        };
        remedy.into()
    }

    /// Whether one of the identity's own revocation lists revokes its certificate, or an authority
    /// above it.
    pub(crate) fn is_revoked(&self, now: SystemTime) -> bool {
        Trust::new(self, Policy::default()).is_ok_and(|trust| trust.has_revoked(self.chain(), now))
    }

    /// The remedy for an unknown issuer, which names the authority at which the chain breaks off.
    fn remedy_for_unknown_issuer(&self) -> String {
        let last_der = self.chain().last();
        let missing_issuer = last_der
            .and_then(|der| x509::parse_certificate(der).ok())
            .map_or_default(|certificate| x509::format_name(&certificate.issuer));

        format!(
            "the certificate of {missing_issuer:?} is missing: if that is an intermediate authority, append it to tls.cert; if it is \
             a root, add it to tls.ca"
        )
    }

    /// Checks `zone` against the zone that the certificate pins.
    pub(crate) fn check_zone(&self, zone: Option<&str>) -> Result<(), Error> {
        let Some(pinned_zone) = self.zone() else {
            return Ok(());
        };
        if zone == Some(pinned_zone) {
            return Ok(());
        }

        let configured = match zone {
            Some(zone) => format!("{zone:?}"),
            None => "none".into(),
        };
        let reason = format!("it is for zone {pinned_zone:?}, and the node's zone is {configured}");
        let remedy =
            format!("set zone = {pinned_zone:?}, or issue a certificate for the node's own zone");
        Err(identity_error(self.certificate_label(), reason, remedy))
    }

    /// Checks that this identity may replace `current`: the same node and cluster, and no older
    /// revocation list.
    pub(crate) fn check_replacement(&self, current: &Self) -> Result<(), Error> {
        self.check_same_node(current)?;
        crl::refuse_older(&self.lists(), &current.lists())
    }

    /// Whether this identity has a later certificate or other roots than `current`.
    pub(crate) fn is_renewal_of(&self, current: &Self) -> bool {
        self.certificate.not_before > current.certificate.not_before || self.roots != current.roots
    }

    pub(crate) fn check_same_node(&self, current: &Self) -> Result<(), Error> {
        if self.certificate.rule != current.certificate.rule {
            let reason = "it was read by another tls.names";
            let remedy = "load it with the rule that the node runs with, or restart the node";
            return Err(identity_error("new certificate", reason, remedy));
        }

        let name = &self.certificate.name;
        if name.is_same_node(&current.certificate.name) {
            return Ok(());
        }

        let reason = format!(
            "it names {}, but this node runs as {}",
            self.certificate.name, current.certificate.name
        );
        let remedy = "issue one for this node; the old one stays in use";
        Err(identity_error("new certificate", reason, remedy))
    }
}
