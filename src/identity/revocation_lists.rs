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
    /// The current list is at least as new.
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
            let remedy = "use certificates of a shorter life instead";
            return Err(fault(label, reason, remedy));
        }

        let lists = pem::revocation_lists(pem, label)?;
        self.with_lists(&lists, label)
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

    /// Adds a list from a peer, which announced it with the sort key `announced`.
    pub(crate) fn with_list_of_peer(&self, der: &[u8], announced: &[u8]) -> ListOutcome {
        const LABEL: &str = "revocation list of a peer";
        const REMEDY: &str = "none; the peer is not asked again for a while";

        let signers = self.signer_facts();
        let list = match RevocationList::read(&der.into(), &signers, LABEL) {
            Ok(list) => list,
            Err(error) => return ListOutcome::Bad(error),
        };

        let Some(received) = ListInForce::of(&list, &signers) else {
            let reason = "none of the identity's certificate authorities signed it";
            return ListOutcome::Bad(fault(LABEL, reason, REMEDY));
        };
        if received.age < announced {
            let reason = format!("its number {} is older than promised", received.number);
            return ListOutcome::Bad(fault(LABEL, reason, REMEDY));
        }

        let is_superseded = self
            .lists()
            .iter()
            .any(|current| current.part == received.part && current.age >= received.age);
        if is_superseded {
            return ListOutcome::Known;
        }

        match crl::merge(&self.crls, vec![list], &signers, LABEL) {
            Ok(lists) => ListOutcome::News(Box::new(Self {
                crls: lists.into(),
                ..self.clone()
            })),
            Err(error) => ListOutcome::Bad(error),
        }
    }

    /// Adds intermediates whose revocation lists apply from now on.
    pub(crate) fn with_authorities(&self, added: Vec<CertificateDer<'static>>) -> Self {
        let intermediates = self
            .shown
            .iter()
            .cloned()
            .chain(added)
            .take(authorities::SHOWN_MAX)
            .collect();

        Self {
            shown: intermediates,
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
        let mut known_ids: BTreeSet<_> = self.signer_facts().iter().map(crl::issuer_id).collect();
        presented.retain(|der| {
            let Ok(authority) = x509::facts(der) else {
                return false;
            };
            if authority.not_after < now {
                return false;
            }
            known_ids.insert(crl::issuer_id(&authority))
        });

        let capacity = authorities::SHOWN_MAX.saturating_sub(self.shown.len());
        presented.truncate(capacity);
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
        let keeps_all_roots = current.roots.iter().all(|root| self.roots.contains(root));
        if keeps_all_roots {
            let mut former = [&current.own.chain[1..], &current.shown].concat();
            former.retain(|issuer| !self.signers().contains(&issuer));
            former.retain(|issuer| current.has_list_by(issuer));
            self = self.with_authorities(former);
        }

        let signers = self.signer_facts();
        for list in &*current.crls {
            let added = vec![Arc::clone(list)];
            // The merge fails if this identity has a newer list, which then stays.
            if let Ok(lists) = crl::merge(&self.crls, added, &signers, "revocation list") {
                self.crls = lists.into();
            }
        }
        self
    }

    fn has_list_by(&self, issuer: &CertificateDer<'_>) -> bool {
        let Ok(issuer) = x509::facts(issuer) else {
            return false;
        };
        self.crls.iter().any(|list| list.is_by(&issuer))
    }

    /// The known issuers of revocation lists: those in the CA file, in the node's own chain, and
    /// presented by peers.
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
