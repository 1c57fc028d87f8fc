//! An identity's revocation lists: adds them from files and from peers, and keeps them across
//! reloads.

use std::{collections::BTreeSet, path::Path, sync::Arc, time::SystemTime};

use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};

use super::{
    Identity, ListInForce, RevocationList, authorities, crl,
    file::{self, CRL_LEN_MAX, fault, named},
    pem, x509,
};
use crate::Error;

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
    /// Fails like [`Identity::with_crl_pem`], and with [`Error::File`] if the file cannot be read.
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

    pub(super) fn with_crl(self, pem: &[u8], label: &str) -> Result<Self, Error> {
        if pem.len() as u64 > CRL_LEN_MAX {
            let reason = format!("it has more than {CRL_LEN_MAX} bytes");
            return Err(fault(
                label,
                reason,
                "use certificates of a shorter life instead",
            ));
        }
        self.with_lists(&pem::revocation_lists(pem, label)?, label)
    }

    pub(super) fn with_lists(
        mut self,
        lists: &[CertificateRevocationListDer<'_>],
        label: &str,
    ) -> Result<Self, Error> {
        let signers = self.signer_facts();
        let added = lists
            .iter()
            .map(|der| RevocationList::read(der, &signers, label))
            .collect::<Result<_, _>>()?;
        self.crls = crl::merge(&self.crls, added, &signers, label)?.into();
        Ok(self)
    }

    /// The lists of known issuers, one for each issuer and scope.
    pub(crate) fn lists(&self) -> Vec<ListInForce> {
        let signers = self.signer_facts();
        self.crls
            .iter()
            .filter_map(|list| ListInForce::of(list, &signers))
            .collect()
    }

    /// Adds a list from a peer, which announced it with the age `promised`.
    pub(crate) fn with_list_of_peer(&self, der: &[u8], announced: &[u8]) -> ListOutcome {
        const WHAT: &str = "revocation list of a peer";
        const REMEDY: &str = "none; the peer is not asked again for a while";

        let signers = self.signer_facts();
        let list = match RevocationList::read(&der.into(), &signers, WHAT) {
            Ok(list) => list,
            Err(error) => return ListOutcome::Bad(error),
        };
        let Some(received) = ListInForce::of(&list, &signers) else {
            let reason = "none of the identity's certificate authorities signed it";
            return ListOutcome::Bad(fault(WHAT, reason, REMEDY));
        };
        if received.age < announced {
            let reason = format!("its number {} is older than promised", received.number);
            return ListOutcome::Bad(fault(WHAT, reason, REMEDY));
        }
        if self
            .lists()
            .iter()
            .any(|known| known.part == received.part && known.age >= received.age)
        {
            return ListOutcome::Known;
        }
        match crl::merge(&self.crls, vec![list], &signers, WHAT) {
            Ok(lists) => ListOutcome::News(Box::new(Self {
                crls: lists.into(),
                ..self.clone()
            })),
            Err(error) => ListOutcome::Bad(error),
        }
    }

    /// Adds intermediates whose revocation lists apply from now on.
    pub(crate) fn with_authorities(&self, shown: Vec<CertificateDer<'static>>) -> Self {
        let all = self
            .shown
            .iter()
            .cloned()
            .chain(shown)
            .take(authorities::SHOWN_MAX);
        Self {
            shown: all.collect(),
            ..self.clone()
        }
    }

    /// Keeps those intermediates that are worth a place: one of each, if it is unknown and has not
    /// expired. A member could otherwise fill all places with those of old signatures.
    pub(crate) fn new_authorities(
        &self,
        mut presented: Vec<CertificateDer<'static>>,
        now: SystemTime,
    ) -> Vec<CertificateDer<'static>> {
        let mut known_ids: BTreeSet<_> = self.signer_facts().iter().map(crl::issuer_id).collect();
        presented.retain(|authority| {
            x509::facts(authority).is_ok_and(|facts| {
                facts.not_after >= now && known_ids.insert(crl::issuer_id(&facts))
            })
        });

        presented.truncate(authorities::SHOWN_MAX.saturating_sub(self.shown.len()));
        presented
    }

    pub(crate) fn shown_authorities(&self) -> &[CertificateDer<'static>] {
        &self.shown
    }

    /// Keeps the revocation lists of `current` where this identity has none of its own, so that no
    /// reload makes a revoked certificate valid again.
    pub(crate) fn with_lists_of(mut self, current: &Self) -> Self {
        // Without its issuer a list would be neither passed on nor replaced. Peers may be under the
        // former intermediate.
        if current.roots.iter().all(|root| self.roots.contains(root)) {
            let mut former = [&current.own.chain[1..], &current.shown].concat();
            let has_list =
                |issuer: &x509::Facts| current.crls.iter().any(|list| list.is_by(issuer));
            former.retain(|issuer| {
                !self.signers().contains(&issuer)
                    && x509::facts(issuer).is_ok_and(|facts| has_list(&facts))
            });
            self = self.with_authorities(former);
        }
        let signers = self.signer_facts();
        for list in &*current.crls {
            // The merge fails if this identity has a newer list, which then stays.
            if let Ok(lists) = crl::merge(
                &self.crls,
                vec![Arc::clone(list)],
                &signers,
                "revocation list",
            ) {
                self.crls = lists.into();
            }
        }
        self
    }

    /// The known issuers of revocation lists: those in the CA file, in the own chain, and presented
    /// by peers.
    fn signers(&self) -> Vec<&CertificateDer<'static>> {
        self.roots
            .iter()
            .chain(&self.own.chain[1..])
            .chain(&*self.shown)
            .collect()
    }

    pub(super) fn signer_facts(&self) -> Vec<x509::Facts> {
        self.signers()
            .into_iter()
            .filter_map(|signer| x509::facts(signer).ok())
            .collect()
    }
}
