//! An identity's revocation lists: adds them from files and from peers, and keeps them across
//! reloads.

use std::{collections::BTreeSet, path::Path, sync::Arc, time::SystemTime};

use phalanx_proto::Error;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};

use super::{
    ActiveCrl, Identity, RevocationList, authorities, crl,
    file::{self, CRL_LEN_MAX, file_label, identity_error},
    pem, x509,
};

/// The outcome of receiving a revocation list from a peer.
#[derive(Debug)]
pub(crate) enum ListOutcome {
    /// The list is newer; this identity includes it.
    Newer(Box<Identity>),
    /// The current list is at least as new.
    NotNewer,
    /// The list is unreadable, has no trusted issuer, or is older than announced.
    Invalid(Error),
}

impl Identity {
    /// Adds revocation lists in PEM. Among lists of the same issuer and scope, the greatest number
    /// wins.
    ///
    /// A certificate on its issuer's list is refused; an issuer without a list revokes nothing. A
    /// list of an issuer that the identity does not know applies to peers whose chain contains that
    /// issuer.
    ///
    /// # Errors
    /// Returns [`Error::Identity`] if the text has no list, or one that is damaged, unsupported
    /// (such as a delta list) or older than the identity's current one.
    ///
    /// # Examples
    /// ```
    /// # #[cfg(feature = "authority")] {
    /// # use phalanx::{NodeId, certs::Authority};
    /// let authority = Authority::generate("edge")?;
    /// let kept = NodeId::new("lb-1")?;
    /// let lost = NodeId::new("lb-2")?;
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
    /// Fails like [`Identity::with_crl_pem`], and with [`Error::File`] if the file cannot be read.
    ///
    /// # Examples
    /// ```
    /// # #[cfg(feature = "authority")] {
    /// # use phalanx::{NodeId, certs::Authority};
    /// # let identity = Authority::generate("edge")?.issue(&NodeId::new("lb-1")?)?;
    /// let error = identity.with_crl_file("/no/such/file").unwrap_err();
    /// assert!(error.to_string().starts_with("cannot read /no/such/file: "));
    /// # }
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn with_crl_file(self, path: impl AsRef<Path>) -> Result<Self, Error> {
        let path = path.as_ref();
        let pem = file::read(path, "revocation list", CRL_LEN_MAX)?;
        self.with_crl(&pem, &file_label("revocation list", path))
    }

    pub(super) fn with_crl(self, pem: &[u8], label: &str) -> Result<Self, Error> {
        if pem.len() as u64 > CRL_LEN_MAX {
            let reason = format!("it has more than {CRL_LEN_MAX} bytes");
            let remedy = "use certificates of a shorter life instead";
            return Err(identity_error(label, reason, remedy));
        }

        let lists = pem::revocation_lists(pem, label)?;
        self.with_lists(&lists, label)
    }

    pub(super) fn with_lists(
        mut self,
        lists: &[CertificateRevocationListDer<'_>],
        label: &str,
    ) -> Result<Self, Error> {
        let signers = self.parsed_signers();
        let added = lists
            .iter()
            .map(|der| RevocationList::parse(der, &signers, label))
            .collect::<Result<_, _>>()?;

        let merged = crl::merge(&self.crls, added, &signers, label)?;
        self.crls = merged.into();
        Ok(self)
    }

    /// The lists of known issuers, one for each issuer and scope.
    pub(crate) fn lists(&self) -> Vec<ActiveCrl> {
        let signers = self.parsed_signers();
        self.crls
            .iter()
            .filter_map(|list| ActiveCrl::new(list, &signers))
            .collect()
    }

    /// Adds a list from a peer, which announced it with the sort key `announced_recency`.
    pub(crate) fn with_list_of_peer(&self, der: &[u8], announced_recency: &[u8]) -> ListOutcome {
        const LABEL: &str = "revocation list of a peer";
        const REMEDY: &str = "none; the peer is not asked again for a while";

        let signers = self.parsed_signers();
        let list = match RevocationList::parse(&der.into(), &signers, LABEL) {
            Ok(list) => list,
            Err(error) => return ListOutcome::Invalid(error),
        };

        let Some(received) = ActiveCrl::new(&list, &signers) else {
            let reason = "none of the identity's certificate authorities signed it";
            return ListOutcome::Invalid(identity_error(LABEL, reason, REMEDY));
        };
        if received.recency < announced_recency {
            let reason = format!("its number {} is older than promised", received.number);
            return ListOutcome::Invalid(identity_error(LABEL, reason, REMEDY));
        }

        let is_superseded = self.lists().iter().any(|current| {
            current.scope_id == received.scope_id && current.recency >= received.recency
        });
        if is_superseded {
            return ListOutcome::NotNewer;
        }

        match crl::merge(&self.crls, vec![list], &signers, LABEL) {
            Ok(lists) => ListOutcome::Newer(Box::new(Self {
                crls: lists.into(),
                ..self.clone()
            })),
            Err(error) => ListOutcome::Invalid(error),
        }
    }

    /// Adds intermediates whose revocation lists apply from now on.
    pub(crate) fn with_authorities(&self, added: Vec<CertificateDer<'static>>) -> Self {
        let intermediates = self
            .peer_intermediates
            .iter()
            .cloned()
            .chain(added)
            .take(authorities::PEER_INTERMEDIATES_MAX)
            .collect();

        Self {
            peer_intermediates: intermediates,
            ..self.clone()
        }
    }

    /// Filters `presented` down to the intermediates worth storing: one copy of each that is
    /// unknown and has not expired. A member could otherwise use up the limit with the
    /// intermediates of old signatures.
    pub(crate) fn new_authorities(
        &self,
        mut presented: Vec<CertificateDer<'static>>,
        now: SystemTime,
    ) -> Vec<CertificateDer<'static>> {
        let mut known_ids: BTreeSet<_> = self.parsed_signers().iter().map(crl::issuer_id).collect();
        presented.retain(|der| {
            let Ok(authority) = x509::parse_certificate(der) else {
                return false;
            };
            if authority.not_after < now {
                return false;
            }

            // `insert` returns false for a known authority, and for a second copy.
            known_ids.insert(crl::issuer_id(&authority))
        });

        let capacity =
            authorities::PEER_INTERMEDIATES_MAX.saturating_sub(self.peer_intermediates.len());
        presented.truncate(capacity);
        presented
    }

    pub(crate) fn peer_intermediates(&self) -> &[CertificateDer<'static>] {
        &self.peer_intermediates
    }

    /// Keeps the revocation lists of `current` where this identity has none of its own, so that no
    /// reload makes a revoked certificate valid again.
    pub(crate) fn with_lists_of(mut self, current: &Self) -> Self {
        // A list whose issuer is unknown would be neither forwarded nor replaced. So the former
        // intermediates stay known, since peers may still have certificates from them.
        let own_issuers = &current.certificate.chain[1..];
        let mut former_issuers = [own_issuers, &current.peer_intermediates].concat();
        former_issuers.retain(|issuer| !self.signer_ders().contains(&issuer));
        former_issuers.retain(|issuer| current.has_list_issued_by(issuer));

        let keeps_all_roots = current.roots.iter().all(|root| self.roots.contains(root));
        if !keeps_all_roots {
            former_issuers.retain(|issuer| self.has_root_that_issued(issuer));
        }
        self = self.with_authorities(former_issuers);

        let signers = self.parsed_signers();
        for list in &*current.crls {
            let added = vec![Arc::clone(list)];
            // The merge fails if this identity has a newer list, which then stays.
            if let Ok(lists) = crl::merge(&self.crls, added, &signers, "revocation list") {
                self.crls = lists.into();
            }
        }

        self
    }

    fn has_root_that_issued(&self, intermediate: &CertificateDer<'_>) -> bool {
        let Ok(intermediate) = x509::parse_certificate(intermediate) else {
            return false;
        };
        self.roots
            .iter()
            .filter_map(|root| x509::parse_certificate(root).ok())
            .any(|root| authorities::has_issued(&root, &intermediate))
    }

    fn has_list_issued_by(&self, issuer: &CertificateDer<'_>) -> bool {
        let Ok(issuer) = x509::parse_certificate(issuer) else {
            return false;
        };
        self.crls.iter().any(|list| list.is_issued_by(&issuer))
    }

    /// The known issuers of revocation lists: those in the CA file, in the node's own chain, and
    /// presented by peers.
    fn signer_ders(&self) -> Vec<&CertificateDer<'static>> {
        self.roots
            .iter()
            .chain(&self.certificate.chain[1..])
            .chain(&*self.peer_intermediates)
            .collect()
    }

    pub(super) fn parsed_signers(&self) -> Vec<x509::ParsedCertificate> {
        self.signer_ders()
            .into_iter()
            .filter_map(|signer| x509::parse_certificate(signer).ok())
            .collect()
    }
}
