//! A node's current credentials and trust roots: one copy for handshakes and claims, swapped
//! atomically.

use std::{sync::Arc, time::SystemTime};

use arc_swap::{ArcSwap, Guard};
use phalanx_proto::Error;
use rustls::sign::CertifiedKey;

use super::{Identity, Policy, Signer, Trust, authorities::NewAuthorities};

/// An identity, prepared for handshakes and signing.
pub(crate) struct Credentials {
    pub(crate) identity: Identity,
    pub(crate) trust: Trust,
    pub(crate) signer: Signer,
    pub(crate) certified_key: Arc<CertifiedKey>,
}

impl Credentials {
    fn new(
        identity: &Identity,
        policy: Policy,
        new_authorities: &Arc<NewAuthorities>,
    ) -> Result<Arc<Self>, Error> {
        let trust = Trust::reporting_to(identity, policy, Arc::clone(new_authorities))?;
        // The key was matched with the certificate when the identity was created.
        let certified_key = CertifiedKey::new(
            identity.chain().to_vec(),
            Arc::clone(identity.signing_key()),
        );

        Ok(Arc::new(Self {
            identity: identity.clone(),
            trust,
            signer: Signer::new(identity),
            certified_key: Arc::new(certified_key),
        }))
    }
}

/// A shared handle to the current credentials.
#[derive(Clone)]
pub(crate) struct CurrentCredentials {
    credentials: Arc<ArcSwap<Credentials>>,
    new_authorities: Arc<NewAuthorities>,
}

impl CurrentCredentials {
    pub(crate) fn new(identity: &Identity, policy: Policy) -> Result<Self, Error> {
        let new_authorities = Arc::default();
        let credentials = Credentials::new(identity, policy, &new_authorities)?;
        Ok(Self {
            credentials: Arc::new(ArcSwap::new(credentials)),
            new_authorities,
        })
    }

    /// Intermediates that peers presented and that are missing from the current identity.
    pub(crate) fn new_authorities(&self) -> &Arc<NewAuthorities> {
        &self.new_authorities
    }

    pub(crate) fn get(&self) -> Guard<Arc<Credentials>> {
        self.credentials.load()
    }

    /// Prepares a replacement identity, which must name the same node and be accepted by its own
    /// roots.
    pub(crate) fn prepare_replacement(
        &self,
        identity: &Identity,
        policy: Policy,
        now: SystemTime,
    ) -> Result<Arc<Credentials>, Error> {
        identity.check_same_node(&self.get().identity)?;
        identity.check_usable(policy, now)?;
        Credentials::new(identity, policy, &self.new_authorities)
    }

    pub(crate) fn replace(&self, replacement: Arc<Credentials>) {
        self.credentials.store(replacement);
    }
}
