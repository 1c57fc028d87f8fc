//! Reloads the identity, and applies newer revocation lists (CRLs) that peers send. Everything is
//! validated first; after an error the old identity stays in use.

use std::{
    sync::{Arc, Weak},
    time::SystemTime,
};

use bytes::Bytes;
use phalanx_proto::{
    ConfigChange, Error, EventData, EventKind, NodeId,
    internals::ConfigChangeInternals,
    proto::revocation_lists::{List, ListVerdict},
    types::{error::OneLine, node::days_left},
};
use rustls::pki_types::CertificateDer;
use tokio::sync::mpsc;

use crate::{
    driver::{Driver, Settings},
    identity::{Identity, ListOutcome, NewAuthorities, Policy},
    statistics::{IdentityStats, ListStats},
    util::{
        clock,
        sync::{AfterUnlock, lock},
        task::spawn_blocking,
    },
};

/// Reload statistics since the handle was created.
#[derive(Clone, Debug, Default)]
pub(in crate::driver) struct Renewals {
    succeeded: u64,
    pub(in crate::driver) failed: u64,
    last_success: Option<SystemTime>,
    /// The expiry of the issuer that the node serves.
    pub(super) issuer_expiry: Option<SystemTime>,
    /// Cached, because finding the issuer of a long CRL is slow.
    crls: Vec<ListStats>,
    /// A CRL that revokes this node's own certificate, kept so that it is reported once.
    refused_crl: Option<Bytes>,
    /// The serial number of the node's certificate, if a CRL has revoked it.
    revoked_serial: Option<String>,
    /// The serial number of the node's certificate, while an issuer reports it as revoked without
    /// proof and none contradicts it.
    #[cfg(any(feature = "authority", all(feature = "control", unix)))]
    pub(super) allegedly_revoked_serial: Option<String>,
}

impl Renewals {
    pub(in crate::driver) fn new(identity: Option<&Identity>) -> Self {
        Self {
            crls: identity.map_or_default(crl_stats),
            ..Self::default()
        }
    }

    /// The CRLs whose successors are overdue.
    pub(super) fn stale_crls(&self, now: SystemTime) -> Vec<ListStats> {
        let crls = self.crls.iter().map(|crl| crl.evaluated_at(now));
        crls.filter(|crl| crl.stale).collect()
    }
}

impl Settings {
    pub(super) fn set_identity(&mut self, identity: Identity) {
        self.renewals.crls = crl_stats(&identity);
        self.identity = Some(identity);
    }

    pub(super) fn mark_revoked(&mut self, identity: &Identity) {
        self.renewals.revoked_serial = Some(identity.serial().into());
    }

    /// Marks the certificate as revoked if a CRL of `refused` revokes it. Such a CRL never becomes
    /// active, so the fact is stored separately.
    fn mark_if_revoked_by(&mut self, refused: &Identity) {
        let Some(current) = self.identity.clone() else {
            return;
        };

        let with_new_crls = current.with_lists_of(refused);
        if with_new_crls.is_revoked(clock::wall_now()) {
            self.mark_revoked(&with_new_crls);
        }
    }
}

fn crl_stats(identity: &Identity) -> Vec<ListStats> {
    identity
        .lists()
        .into_iter()
        .map(|crl| ListStats::new(crl.number, crl.entries, crl.next_update))
        .collect()
}

/// A completed reload. Logged after `settings` is unlocked, since a log subscriber may read them.
struct Reloaded {
    identity: Identity,
    closed_connections: usize,
    /// The reason why one of the supplied revocation lists was left out.
    outdated_crl: Option<Error>,
}

impl Reloaded {
    fn log(&self) {
        let Self {
            identity,
            closed_connections,
            outdated_crl,
        } = self;
        tracing::info!(
            target: "phalanx::driver::identity::reload",
            closed = closed_connections,
            %identity,
            "a new identity is in force"
        );

        if let Some(error) = outdated_crl {
            tracing::warn!(
                target: "phalanx::driver::identity::reload",
                error = %OneLine(error),
                advice = "replace the file of tls.crl",
                "the new identity has an outdated revocation list"
            );
        }
    }
}

impl Driver {
    pub(crate) fn reload_identity(&self, identity: Identity) -> Result<(), Error> {
        let applied = self.apply_identity(identity);
        if let Err(error) = &applied {
            self.report_failed_reload(error);
        }
        applied
    }

    /// Whether the certificate in use is revoked, according to a CRL or to an issuer.
    #[cfg(any(feature = "authority", all(feature = "control", unix)))]
    pub fn is_revoked(&self) -> bool {
        let settings = lock(&self.settings);
        let Some(serial) = settings.identity.as_ref().map(Identity::serial) else {
            return false;
        };

        let renewals = &settings.renewals;
        renewals.revoked_serial.as_deref() == Some(serial)
            || renewals.allegedly_revoked_serial.as_deref() == Some(serial)
    }

    /// Validates a new identity and puts it in use.
    pub(super) fn apply_identity(&self, new: Identity) -> Result<(), Error> {
        let updating = lock(&self.updating);
        new.check_zone(self.setup().config.zone.as_deref())?;

        // Held throughout, so that concurrent reloads cannot interleave.
        let mut settings = lock(&self.settings);
        let policy = settings.policy;
        let warnings = new.warnings();
        let reloaded = self.renew(&mut settings, new, policy)?;
        drop(settings);
        drop(updating);

        reloaded.log();
        for warning in warnings {
            tracing::warn!(target: "phalanx::driver::identity::reload", "{warning}");
        }
        Ok(())
    }

    /// Applies a new configuration's identity and policy. Returns the change of identity, if any.
    pub(in crate::driver) fn update_identity(
        &self,
        new: Option<&Identity>,
        policy: Policy,
    ) -> Result<Option<ConfigChange>, Error> {
        let _process = self.process.enter();
        let setup = self.setup();
        let mut settings = lock(&self.settings);

        // An unrelated change must not restore an identity that `reload_identity` or a peer's CRL
        // has replaced.
        let known_identities = [
            &setup.checked.identity,
            &settings.supplied_identity,
            &settings.identity,
        ];
        let new = new.filter(|new| !is_among(new, &known_identities));

        let mut change = None;
        let mut reloaded = None;
        if let Some(new) = new {
            let old = match &settings.identity {
                Some(identity) => identity.to_string(),
                None => "none".into(),
            };
            let renewed = self.renew(&mut settings, new.clone(), policy)?;
            reloaded = Some(renewed);
            change = Some(ConfigChange::new("identity", old, new.to_string()));
        } else if policy != settings.policy
            && let Some(identity) = &settings.identity
        {
            identity.check_usable(policy, clock::wall_now())?;
            if let Some(run) = self.run() {
                run.reload_trust(identity, policy)?;
            }
        }

        settings.policy = policy;
        drop(settings);

        if let Some(reloaded) = reloaded {
            reloaded.log();
        }
        Ok(change)
    }

    fn renew(
        &self,
        settings: &mut Settings,
        new: Identity,
        policy: Policy,
    ) -> Result<Reloaded, Error> {
        let mut outdated_crl = None;
        if let Some(supplied) = &settings.supplied_identity {
            new.check_same_node(supplied)?;
            // An outdated CRL never becomes active, so it need not block a renewal.
            match new.check_replacement(supplied) {
                Err(error) if new.is_renewal_of(supplied) => outdated_crl = Some(error),
                checked => checked?,
            }
        }

        let identity = match &settings.identity {
            // Keep CRLs from peers that are newer than the operator's.
            Some(current) => new.clone().with_lists_of(current),
            None => new.clone(),
        };

        if let Err(error) = identity.check_usable(policy, clock::wall_now()) {
            settings.mark_if_revoked_by(&identity);
            return Err(error);
        }

        let closed_connections = match self.run() {
            Some(run) => run.reload(&identity, policy)?,
            None => 0,
        };

        let supplied_identity = match &settings.supplied_identity {
            Some(supplied) => new.with_lists_of(supplied),
            None => new,
        };
        settings.supplied_identity = Some(supplied_identity);
        settings.set_identity(identity.clone());
        settings.renewals.succeeded += 1;
        settings.renewals.last_success = Some(clock::wall_now());

        Ok(Reloaded {
            identity,
            closed_connections,
            outdated_crl,
        })
    }

    pub(in crate::driver) fn renewal_stats(&self, now: SystemTime) -> IdentityStats {
        let settings = lock(&self.settings);
        let not_after = settings.identity.as_ref().map(Identity::not_after);
        let renewals = &settings.renewals;

        IdentityStats {
            not_after,
            renew_by: settings.identity.as_ref().map(Identity::renew_by),
            days_left: not_after.map(|not_after| days_left(not_after, now)),
            looks: settings.polled_files.polls,
            renewals: renewals.succeeded,
            failed_renewals: renewals.failed,
            last_renewal: renewals.last_success,
            issuer_not_after: renewals.issuer_expiry,
            revocation_lists: renewals
                .crls
                .iter()
                .map(|crl| crl.evaluated_at(now))
                .collect(),
        }
    }

    pub(in crate::driver) fn report_failed_reload(&self, error: &Error) {
        lock(&self.settings).renewals.failed += 1;

        tracing::warn!(
            target: "phalanx::driver::identity::reload",
            error = %OneLine(&error),
            advice = "correct the files, and reload",
            "identity reload failed; keeping the old identity"
        );
        self.publish_local_event(
            EventKind::IdentityReloadFailed,
            EventData::Reason(error.to_string()),
        );

        #[cfg(feature = "authority")]
        self.enrolment.wake();
    }

    /// Adds intermediate CAs to the identity in use, so that their revocation lists can be
    /// verified.
    pub(super) fn add_authorities(&self, presented: Vec<CertificateDer<'static>>) {
        let Some(run) = self.run() else { return };
        let mut settings = lock(&self.settings);
        let Some(current) = &settings.identity else {
            return;
        };

        let new = current.new_authorities(presented, clock::wall_now());
        if new.is_empty() {
            return;
        }

        let identity = current.with_authorities(new);
        if run.reload_trust(&identity, settings.policy).is_ok() {
            settings.set_identity(identity);
        }
    }

    /// Adds the CRLs of an earlier run, unless they revoke this node. Its peers will report that.
    pub(in crate::driver) fn apply_saved_crls(&self, saved: &Identity) {
        let mut settings = lock(&self.settings);
        // The identity may have been reloaded meanwhile.
        let Some(current) = settings.identity.clone() else {
            return;
        };

        let identity = current.with_lists_of(saved);
        let is_usable = identity
            .check_usable(settings.policy, clock::wall_now())
            .is_ok();
        if is_usable {
            settings.set_identity(identity);
        }
    }

    /// Verifies a revocation list from a peer, and applies it if it is newer.
    fn apply_peer_crl(&self, from: &NodeId, crl: &List) {
        let Some(run) = self.run() else { return };
        let mut log = AfterUnlock::default();
        let has_state_dir = self.state_file().is_some();

        let mut settings = lock(&self.settings);
        let Some(current) = &settings.identity else {
            return;
        };

        let (verdict, failure) = match current.with_list_of_peer(&crl.bytes, &crl.age) {
            ListOutcome::NotNewer => (ListVerdict::Known, None),
            ListOutcome::Invalid(error) => {
                log.push(move || {
                    tracing::debug!(
                        target: "phalanx::driver::identity::reload",
                        %from,
                        error = %OneLine(&error),
                        "a revocation list was refused"
                    );
                });
                (ListVerdict::Bad, None)
            }
            ListOutcome::Newer(identity) => match run.reload_trust(&identity, settings.policy) {
                Ok(closed) => {
                    settings.set_identity((*identity).clone());
                    if has_state_dir {
                        let supplied = settings.supplied_identity.as_ref();
                        run.saving.unsaved_crls.set(&identity, supplied);
                        run.saving.wake_writer();
                    }
                    log.push(move || {
                        tracing::info!(
                            target: "phalanx::driver::identity::reload",
                            %from,
                            closed,
                            %identity,
                            "a newer revocation list is in force"
                        );
                    });
                    (ListVerdict::Newer, None)
                }
                // The CRL revokes this node. All peers will refuse it, so report why.
                Err(error) => {
                    settings.mark_if_revoked_by(&identity);
                    let is_new = settings.renewals.refused_crl.as_ref() != Some(&crl.bytes);
                    settings.renewals.refused_crl = Some(crl.bytes.clone());
                    (ListVerdict::Known, is_new.then_some(error))
                }
            },
        };

        drop(settings);
        drop(log);

        run.step(|protocol, now| protocol.on_list_verdict(from, verdict, now));
        if let Some(error) = failure {
            self.report_failed_reload(&error);
        }
    }
}

fn is_among(identity: &Identity, candidates: &[&Option<Identity>]) -> bool {
    candidates
        .iter()
        .copied()
        .flatten()
        .any(|candidate| candidate.includes(identity))
}

/// Learns intermediate CAs from peers' chains. With the roots alone, their revocation lists could
/// not be verified.
pub(in crate::driver) async fn learn_authorities(
    driver: Weak<Driver>,
    presented: Arc<NewAuthorities>,
) {
    loop {
        let new = presented.next().await;
        let driver = driver.clone();
        let learning = spawn_blocking(move || {
            if let Some(driver) = driver.upgrade() {
                driver.add_authorities(new);
            }
        });
        if learning.await.is_err() {
            return; // the runtime ends
        }
    }
}

/// Verifies peers' revocation lists one at a time, on the blocking pool because a long CRL is
/// slow.
pub(in crate::driver) async fn verify_peer_crls(
    driver: Weak<Driver>,
    mut crls: mpsc::Receiver<(NodeId, List)>,
) {
    while let Some((from, crl)) = crls.recv().await {
        let driver = driver.clone();
        let verifying = spawn_blocking(move || {
            if let Some(driver) = driver.upgrade() {
                driver.apply_peer_crl(&from, &crl);
            }
        });
        if verifying.await.is_err() {
            return; // the runtime ends
        }
    }
}

/// The current CRLs for the core, each under the id of its partition (the part of a CA's
/// certificates that it covers). A CA's newest CRL also goes under the CA's id, under which
/// peers advertise it.
pub(in crate::driver) fn crls_to_announce(identity: &Identity) -> Vec<List> {
    let crls = identity.lists();
    let mut announced = Vec::new();
    for crl in &crls {
        let legacy_crls_of_issuer = crls
            .iter()
            .filter(|other| other.is_legacy_compatible && other.issuer == crl.issuer);
        let is_newest = legacy_crls_of_issuer.max_by_key(|other| &other.recency) == Some(crl);

        let under_partition = List {
            issuer: crl.scope_id,
            age: crl.recency.clone(),
            bytes: crl.der.clone(),
            is_alias: is_newest,
        };
        announced.push(under_partition);

        if is_newest {
            let under_issuer = List {
                issuer: crl.issuer,
                age: crl.recency.clone(),
                bytes: crl.der.clone(),
                is_alias: false,
            };
            announced.push(under_issuer);
        }
    }
    announced
}
