//! Checks whether a node may start with an identity, or change to it while it runs.

use std::time::SystemTime;

use super::{
    ALLOW_ISSUERS, Identity, ListInForce, Policy, Rejection, RejectionKind, Role, Trust,
    constraints, crl, faulty_issuer, file::fault, x509,
};
use crate::Error;

impl Identity {
    /// A warning for each list whose issuer is unknown, and for grants without effect.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let signers = self.signer_facts();
        let mut warnings = Vec::new();
        for list in &*self.crls {
            // The issuers of enrolled nodes are expected to be unknown, until one of their nodes
            // connects.
            if list.is_of_issuer() || ListInForce::of(list, &signers).is_some() {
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

    /// The names of the trusted authorities that have signed none of its revocation lists.
    pub(crate) fn roots_without_list(&self) -> Vec<String> {
        let roots = self.roots.iter().filter_map(|root| x509::facts(root).ok());
        roots
            .filter(|root| {
                let signers = std::slice::from_ref(root);
                let mut lists = self.crls.iter();
                lists.all(|list| ListInForce::of(list, signers).is_none())
            })
            .map(|root| x509::name(&root.subject))
            .collect()
    }

    /// Checks that a node may start with this identity: it is valid at `now`, and its own roots
    /// accept it.
    pub(crate) fn check_usable(&self, policy: Policy, now: SystemTime) -> Result<(), Error> {
        let what = || format!("certificate of {}", self.own.name);
        let clock = x509::written(now);
        if let Some(ended) = self.own.endings.iter().find(|ending| ending.term.end < now) {
            let text = format!(
                "it expired at {}; the clock says {clock}",
                x509::written(ended.term.end)
            );
            return Err(match ended.authority() {
                None => fault(what(), text, "issue a new one, or set the clock"),
                Some(name) => {
                    let remedy =
                        "name a CA file and a certificate of another one, or set the clock";
                    fault(format!("certificate authority {name}"), text, remedy)
                }
            });
        }
        if now < self.own.not_before {
            let since = x509::written(self.own.not_before);
            let text = format!("it is valid from {since} on; the clock says {clock}");
            return Err(fault(what(), text, "set the clock, or issue a new one"));
        }
        if self
            .roots
            .iter()
            .all(|root| x509::facts(root).is_ok_and(|facts| facts.not_after < now))
        {
            return Err(fault(
                "CA file",
                "all its certificates have expired",
                "name the authority's new one",
            ));
        }
        if policy.crl_required && self.crls.is_empty() {
            let remedy = "name the authority's list as tls.crl, or leave tls.crl-required off";
            return Err(fault(
                "revocation list",
                "tls.crl-required is on, and there is none",
                remedy,
            ));
        }
        let trust = Trust::new(self, policy)?;
        for role in [Role::Dialled, Role::Dialler] {
            if let Err(rejection) = trust.judge(self.chain(), role, x509::unix_time(now)) {
                let text = format!(
                    "peers that trust the same CA file would refuse it: {}",
                    rejection.reason
                );
                return Err(fault(what(), text, self.remedy_for(&rejection)));
            }
        }
        Ok(())
    }

    fn remedy_for(&self, rejection: &Rejection) -> String {
        let remedy = match rejection.kind {
            _ if rejection.is_of_intermediate => faulty_issuer::REMEDY,
            RejectionKind::Constraints => constraints::REMEDY,
            RejectionKind::Revoked if self.is_enrolled() => "enrol again with a new token",
            RejectionKind::Revoked => "issue a new certificate, with a new key",
            RejectionKind::NoList if self.is_enrolled() => {
                "put a list from phalanx crl publish --with-issuers into tls.crl, or turn tls.crl-required off"
            }
            RejectionKind::NoList => {
                "add its issuer's list to tls.crl, or turn tls.crl-required off"
            }
            RejectionKind::UnknownIssuer => return self.remedy_for_unknown_issuer(),
            RejectionKind::Malformed if self.is_enrolled() => ALLOW_ISSUERS,
            RejectionKind::Purpose => {
                "name a certificate that the CA file's authority issued for serverAuth and clientAuth"
            }
            _ => "correct that, and issue a new certificate",
        };
        remedy.into()
    }

    /// Whether one of its own lists revokes the certificate, or an authority above it.
    pub(crate) fn is_revoked(&self, now: SystemTime) -> bool {
        Trust::new(self, Policy::default()).is_ok_and(|trust| trust.has_revoked(self.chain(), now))
    }

    /// Names the authority at which the chain breaks off.
    fn remedy_for_unknown_issuer(&self) -> String {
        let last = self
            .own
            .chain
            .last()
            .and_then(|last| x509::facts(last).ok());
        let missing = last
            .map(|last| x509::name(&last.issuer))
            .unwrap_or_default();
        format!(
            "the certificate of {missing:?} is missing: if that is an intermediate authority, append it to tls.cert; if it is \
             a root, add it to tls.ca"
        )
    }

    /// Checks `zone` against the zone that the certificate pins.
    pub(crate) fn check_zone(&self, zone: Option<&str>) -> Result<(), Error> {
        match self.zone() {
            Some(pinned) if zone != Some(pinned) => {
                let said = zone.map_or_else(|| "none".into(), |zone| format!("{zone:?}"));
                let text = format!("it is for zone {pinned:?}, and the node's zone is {said}");
                let remedy = format!(
                    "set zone = {pinned:?}, or issue a certificate for the node's own zone"
                );
                Err(fault(
                    format!("certificate of {}", self.own.name),
                    text,
                    remedy,
                ))
            }
            _ => Ok(()),
        }
    }

    /// Checks that this identity may replace `current`: the same node and cluster, and no older
    /// revocation list.
    pub(crate) fn check_successor(&self, current: &Self) -> Result<(), Error> {
        self.check_same_node(current)?;
        crl::refuse_older(&self.lists(), &current.lists())
    }

    /// Whether this identity brings a later certificate or other roots than `current`.
    pub(crate) fn is_renewal_of(&self, current: &Self) -> bool {
        self.own.not_before > current.own.not_before || self.roots != current.roots
    }

    pub(crate) fn check_same_node(&self, current: &Self) -> Result<(), Error> {
        if self.own.rule != current.own.rule {
            let remedy = "load it with the rule that the node runs with, or restart the node";
            return Err(fault(
                "new certificate",
                "it was read by another tls.names",
                remedy,
            ));
        }
        if self.own.name.is_same_node(&current.own.name) {
            return Ok(());
        }
        let text = format!(
            "it names {}, but this node runs as {}",
            self.own.name, current.own.name
        );
        Err(fault(
            "new certificate",
            text,
            "issue one for this node; the old one stays in use",
        ))
    }
}
