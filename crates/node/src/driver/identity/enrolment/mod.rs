//! Gets a node's first certificate from an issuer, with a token.
//!
//! `renewal` gets the later ones, and `dry_run` makes dry runs for `doctor`. `issuing` is the
//! issuer's side, and `notice` reports to the cluster when an issuer needs an operator.

pub(crate) mod dry_run;
mod issuing;
pub mod notice;
mod renewal;

use std::{
    collections::BTreeSet,
    path::Path,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use phalanx_proto::{
    Error, NodeStatus,
    proto::Protocol,
    types::error::OneLine,
    util::{backoff, display::short_list},
    wire::enrolment::{EnrolAnswer, EnrolRequest},
};
use tokio::{
    runtime,
    sync::{Notify, oneshot},
    time::sleep,
};

use crate::{
    config::Seed,
    driver::{Driver, discovery::seeds::SeedOrigin, running::Running},
    identity::{
        FilePaths, Identity, Policy, Token,
        enrolment::{
            contacts::Contacts,
            host_files::{EnrollingHost, EnrolmentAnswer, NEW_TOKEN_REMEDY, enrolled_by},
            issuer::TAG,
            refusal::IssuerRefusal,
        },
    },
    net::{
        close,
        enrolment::client::{EnrolFailure, request_in_sequence},
    },
    util::{clock, sync::lock, task::spawn_blocking},
};

/// The time after which no new attempt begins. It allows two handshakes to time out, and an issuer
/// to restart.
const ENROL_TIMEOUT: Duration = Duration::from_secs(9);
/// The mean delay after the first failed attempt. It doubles for each further one.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The maximum number of issuers taken from members' tags, so that they do not displace the saved
/// ones.
const TAGGED_ISSUERS_MAX: usize = 8;

/// A handle's knowledge of its issuers and their answers.
#[derive(Default)]
pub(in crate::driver) struct EnrolmentState {
    contacts: Mutex<Contacts>,
    /// A renewed identity whose certificate is in use, but not in its file.
    unsaved: Mutex<Option<Identity>>,
    /// The reason why the last attempt to get or save a certificate failed.
    last_error: Mutex<Option<String>>,
    /// The files have a new certificate that only a new handle can use, since it has another id or
    /// zone.
    needs_restart: tokio::sync::watch::Sender<bool>,
    /// The issuers must be queried to learn whether the certificate is revoked.
    needs_revocation_check: AtomicBool,
    wake_up: Arc<Notify>,
}

impl EnrolmentState {
    /// Makes the renewal task check the certificate now, and not at its next interval.
    pub(in crate::driver) fn wake(&self) {
        self.wake_up.notify_one();
    }

    fn request_revocation_check(&self) {
        let was_requested = self.needs_revocation_check.swap(true, SeqCst);
        if !was_requested {
            self.wake();
        }
    }
}

impl Running {
    /// Queries the issuers if a close code says that the certificate was refused. A peer's claim
    /// alone proves no revocation.
    pub(in crate::driver) fn on_connection_refused(&self, close_code: u64) {
        if close::is_certificate_refusal(close_code)
            && let Some(driver) = self.driver()
        {
            driver.enrolment.request_revocation_check();
        }
    }
}

impl Token {
    /// Gets a certificate from an issuer, and writes `ca.pem`, `cert.pem`, `key.pem`, `crl.pem` and
    /// `cert.contacts` into `dir`. A node that runs with these files renews the certificate by
    /// itself.
    ///
    /// The key is made on this host, and is never sent. It is safe to call this again after any
    /// failure or crash, and after success.
    ///
    /// # Errors
    /// - [`Error::Identity`] if the token is expired, used, revoked or for another cluster, or if
    ///   no issuer answers within ten seconds.
    /// - [`Error::File`] if `dir` cannot be written.
    ///
    /// A failed call leaves no file behind, unless the issuer's answer was lost. The key then
    /// stays, and the next call asks for a certificate for the same key.
    ///
    /// # Examples
    /// See [`Cluster::serve_issuer`](crate::Cluster::serve_issuer).
    pub async fn enrol(&self, dir: impl AsRef<Path>) -> Result<Identity, Error> {
        let token = self.clone();
        let files = FilePaths {
            ca: dir.as_ref().join("ca.pem"),
            cert: dir.as_ref().join("cert.pem"),
            key: dir.as_ref().join("key.pem"),
            crl: Some(dir.as_ref().join("crl.pem")),
        };

        run_on_own_runtime(move || async move {
            if let Some(identity) = enrolled_by(&token, &files, clock::wall_now()) {
                return Ok(identity);
            }

            let host = EnrollingHost::new(token, files, clock::wall_now())?;
            enrol(&host, host.issuers(), Policy::default()).await
        })
        .await
    }
}

/// The settings that a host takes from its issuer, as lines for its `[cluster]` table. `cert` is
/// its certificate's file.
#[must_use]
pub fn settings_of_issuer(cert: &Path) -> String {
    let Some(roles) = Contacts::read_beside(cert).roles else {
        return String::new();
    };

    let mut lines = vec![format!("roles = \"{}\"\n", roles.mode)];
    if !roles.guard_types.is_empty() {
        let guard_types = Vec::from_iter(roles.guard_types);
        let line = format!("guard-types = {}\n", toml::Value::from(guard_types));
        lines.push(line);
    }
    lines.concat()
}

async fn enrol(
    host: &EnrollingHost,
    issuers: &[String],
    policy: Policy,
) -> Result<Identity, Error> {
    let client = Arc::new(host.issuer_client());
    let request = EnrolRequest {
        csr: host.request()?,
        is_trial: false,
    };
    let complete = |answer: &EnrolAnswer| complete_enrolment(host, answer, policy);

    let stored_key = host.store_key()?;
    let started_at = clock::monotonic();
    let mut may_have_used_token = false;
    let mut delay = RETRY_DELAY;
    loop {
        let failures = match request_in_sequence(&client, issuers, &request, complete).await {
            Ok(identity) => return Ok(identity),
            Err(failures) => failures,
        };

        if failures
            .iter()
            .any(|(_, failure)| may_have_been_granted(failure))
        {
            may_have_used_token = true;
        }

        let can_retry = failures.iter().any(|(_, failure)| is_temporary(failure))
            && !failures.iter().any(|(_, failure)| is_final(failure));
        if !can_retry || started_at.elapsed() + delay > ENROL_TIMEOUT {
            // If the token may be used up, the key stays: the next call requests a certificate for
            // the same key.
            if !may_have_used_token {
                stored_key.remove_all();
            }

            let label = format!("token for {}", host.token().info().name);
            return Err(enrolment_error(label, failures, NEW_TOKEN_REMEDY));
        }

        sleep(jittered(delay)).await;
        delay = backoff::doubled(delay, ENROL_TIMEOUT);
    }
}

fn complete_enrolment(
    host: &EnrollingHost,
    answer: &EnrolAnswer,
    policy: Policy,
) -> Result<Identity, Error> {
    let enrolment = EnrolmentAnswer {
        chain: &answer.chain,
        roots: &answer.roots,
        crls: &answer.lists,
        seeds: &answer.seeds,
        roles: answer.roles.as_ref(),
    };
    host.complete(&enrolment, policy, clock::wall_now())
}

/// Whether the issuer may have recorded the use of the token, although the attempt has failed.
fn may_have_been_granted(failure: &EnrolFailure) -> bool {
    matches!(failure, EnrolFailure::Lost(_) | EnrolFailure::Unusable(_))
}

fn is_temporary(failure: &EnrolFailure) -> bool {
    matches!(
        failure,
        EnrolFailure::Lost(_) | EnrolFailure::Unavailable(_)
    )
}

fn is_final(failure: &EnrolFailure) -> bool {
    matches!(
        failure,
        EnrolFailure::Refused(_) | EnrolFailure::Revoked(_) | EnrolFailure::Unusable(_)
    )
}

impl Driver {
    /// Prepares a start: enrols if the node has no certificate, and replaces an unusable one.
    pub(in crate::driver) async fn get_certificate(self: &Arc<Self>) -> Result<(), Error> {
        let setup = self.setup();
        let policy = lock(&self.settings).policy;

        if self.identity().is_none()
            && let Some(pending) = &setup.checked.enrolment
        {
            let host = Arc::clone(&pending.enrollee);
            let work = move || async move { enrol(&host, host.issuers(), policy).await };
            let identity = run_on_own_runtime(work).await?;
            tracing::info!(
                target: "phalanx::driver::identity::enrolment",
                %identity,
                "the node has enrolled"
            );

            let mut settings = lock(&self.settings);
            settings.supplied_identity = Some(identity.clone());
            settings.set_identity(identity);
        }

        let Some(identity) = self.identity() else {
            return Ok(());
        };

        if let Some(cert) = setup.config.tls.cert.clone() {
            let reading = spawn_blocking(move || Contacts::read_beside(&cert));
            let saved = reading.await.unwrap_or_default();
            saved.check_roles(setup.config.roles)?;
            *lock(&self.enrolment.contacts) = saved;
        }

        if !self.can_replace(&identity) {
            return Ok(());
        }
        if identity.is_revoked(clock::wall_now()) {
            lock(&self.settings).mark_revoked(&identity);
        }

        if self.unusable_reason(&identity).is_some() {
            self.replace_certificate().await?;
        }
        Ok(())
    }

    /// Starts the tasks of an enrolled node.
    pub(in crate::driver) fn watch_enrolment(
        self: &Arc<Self>,
        run: &Arc<Running>,
        is_first_run: bool,
    ) {
        let identity = self.identity();
        let can_replace = identity
            .as_ref()
            .is_some_and(|identity| self.can_replace(identity));
        if can_replace {
            // The node may have been revoked while it was off, or have a revoked issuer.
            self.enrolment.request_revocation_check();
        }

        let wake_up = Arc::clone(&self.enrolment.wake_up);
        run.spawn(renewal::keep_certified(Arc::downgrade(self), wake_up));

        if is_first_run && identity.is_some_and(|identity| identity.is_enrolled()) {
            run.spawn(warn_of_new_zone(Arc::downgrade(run)));
        }
    }

    /// Whether the node gets its next certificate by itself.
    fn can_replace(&self, identity: &Identity) -> bool {
        identity.is_enrolled() || self.setup().config.has_token()
    }

    /// The reason why the node cannot get or save its next certificate.
    #[cfg(all(feature = "control", unix))]
    pub fn renewal_error(&self) -> Option<String> {
        lock(&self.enrolment.last_error).clone()
    }

    /// Whether the node has enrolled again under another id or zone, which needs a new handle.
    pub(crate) fn needs_restart(&self) -> bool {
        *self.enrolment.needs_restart.borrow()
    }

    /// Waits until the node does not run, or needs a new handle.
    pub async fn ended_or_renamed(&self) {
        let Some(run_id) = self.run_id() else { return };
        let mut needs_restart = self.enrolment.needs_restart.subscribe();
        tokio::select! {
            biased;
            () = self.lifecycle.stopping(run_id) => {}
            _ = needs_restart.wait_for(|needs_restart| *needs_restart) => {}
        }
    }

    /// The members that the node's issuer has named, if the configuration has no seeds.
    pub(in crate::driver) fn seeds_of_issuer(&self) -> Vec<SeedOrigin> {
        let config = &self.setup().config;
        if !config.seeds.is_empty() || config.seeds_file.is_some() {
            return Vec::new();
        }

        let seeds = lock(&self.enrolment.contacts).seeds.clone();
        seeds
            .into_iter()
            .map(|seed| SeedOrigin::Seed(Seed::Address(seed)))
            .collect()
    }

    /// Adds the issuers among the members, and new `seeds`, to the contacts. Saves and returns
    /// them. Blocks on the disk.
    fn learn_contacts(&self, seeds: &[std::net::SocketAddr]) -> Contacts {
        let members = self.read_core(Protocol::nodes).unwrap_or_default();
        // Dead members count too: to a node that its peers refuse, all members look dead.
        let mut members: Vec<_> = members
            .into_values()
            .filter(|member| member.status != NodeStatus::Left && member.node_id != self.node_id)
            .collect();
        // Live members come first.
        members.sort_by_key(|member| member.status != NodeStatus::Alive);

        let tagged_issuers = members
            .into_iter()
            .filter_map(|mut member| member.tags.remove(TAG))
            .take(TAGGED_ISSUERS_MAX);
        let own_issuer = self
            .identity()
            .and_then(|identity| identity.issuer())
            .map(|issuer| issuer.address);

        let old_contacts = lock(&self.enrolment.contacts).clone();
        let issuers = own_issuer
            .into_iter()
            .chain(tagged_issuers)
            .chain(old_contacts.issuers.clone());
        let seeds = if seeds.is_empty() {
            old_contacts.seeds.as_slice()
        } else {
            seeds
        };
        let new_contacts = Contacts::new(issuers, seeds.iter().copied());

        if new_contacts != old_contacts {
            lock(&self.enrolment.contacts).clone_from(&new_contacts);
            if let Some(cert) = &self.setup().config.tls.cert
                && let Err(error) = new_contacts.write_beside(cert)
            {
                tracing::debug!(
                    target: "phalanx::driver::identity::enrolment",
                    error = %OneLine(&error),
                    "the addresses of issuers cannot be saved"
                );
            }
        }

        new_contacts
    }
}

/// Warns if no other member has the zone that the node's token pins. It is then a new zone, or a
/// mistyped one.
async fn warn_of_new_zone(run: Weak<Running>) {
    let Some(mut synced) = run.upgrade().map(|run| run.synced()) else {
        return;
    };
    if synced.wait_for(Option::is_some).await.is_err() {
        return;
    }

    let Some(driver) = run.upgrade().and_then(|run| run.driver()) else {
        return;
    };
    let Some(zone) = driver
        .identity()
        .and_then(|identity| identity.zone().map(str::to_owned))
    else {
        return;
    };

    let mut members = driver.read_core(Protocol::nodes).unwrap_or_default();
    members.remove(&driver.node_id);
    let zones: BTreeSet<_> = members
        .into_values()
        .filter_map(|member| member.zone)
        .collect();

    if !zones.is_empty() && !zones.contains(&zone) {
        let other_zones = short_list(&zones);
        tracing::warn!(
            target: "phalanx::driver::identity::enrolment",
            zone,
            others = other_zones,
            advice =
                "unless the zone is new, revoke the node, and give it a token with the right zone",
            "no other member has the zone of this node's token"
        );
    }
}

/// A random time between half and one and a half times `delay`, so that nodes that failed together
/// do not retry together.
fn jittered(delay: Duration) -> Duration {
    let fraction = fastrand::Rng::with_seed(clock::entropy()).f64();
    delay / 2 + delay.mul_f64(fraction)
}

/// The error for a round in which no issuer gave a certificate. The most informative reason comes
/// first.
fn enrolment_error(
    label: String,
    mut failures: Vec<(String, EnrolFailure)>,
    remedy_if_refused: &str,
) -> Error {
    failures.sort_by_key(|(_, failure)| match failure {
        EnrolFailure::Unusable(_) => 0,
        EnrolFailure::Refused(_) | EnrolFailure::Revoked(_) => 1,
        EnrolFailure::Lost(_) => 2,
        EnrolFailure::UntrustedServer(_) => 3,
        EnrolFailure::Unavailable(_) => 4,
    });

    let mut reasons = Vec::new();
    let mut remedy = None;
    for (address, failure) in failures {
        let (reason, advice) = match failure {
            EnrolFailure::Unusable(error) => return error,
            EnrolFailure::Refused(reason) => (
                format!("{reason} (says the issuer at {address})"),
                remedy_if_refused,
            ),
            EnrolFailure::Revoked(_) => (
                format!("{} (says the issuer at {address})", IssuerRefusal::Revoked),
                remedy_if_refused,
            ),
            EnrolFailure::Lost(reason) => (
                format!("the issuer at {address} gave no certificate: {reason}"),
                "try again; the key is kept for that",
            ),
            EnrolFailure::UntrustedServer(reason) => (
                format!("{address} is not its issuer: {reason}"),
                "check the address and the clock, or use a token of that cluster",
            ),
            EnrolFailure::Unavailable(reason) => (
                format!("the issuer at {address} cannot be reached: {reason}"),
                "check that it runs, and the firewall (UDP)",
            ),
        };
        reasons.push(reason);
        remedy.get_or_insert(advice);
    }

    Error::Identity {
        what: label,
        fault: reasons.join("; "),
        remedy: remedy.unwrap_or(remedy_if_refused).into(),
        source: None,
    }
}

/// Runs work on a runtime of its own, on the blocking pool: it waits for the disk, and perhaps for
/// a key in a device. Dropping the future ends the work at its next `await`.
async fn run_on_own_runtime<T: Send + 'static, F: Future<Output = Result<T, Error>>>(
    work: impl FnOnce() -> F + Send + 'static,
) -> Result<T, Error> {
    let caller = runtime::Handle::try_current().map_err(|_| Error::NoRuntime)?;
    let (_caller_alive, caller_dropped) = oneshot::channel::<()>();
    let task = caller.spawn_blocking(move || {
        let built = runtime::Builder::new_current_thread().enable_all().build();
        let own_runtime = built.map_err(|source| Error::System {
            action: "reach an issuer",
            source,
        })?;

        let result = own_runtime.block_on(async {
            tokio::select! {
                biased;
                result = work() => result,
                _ = caller_dropped => Err(Error::NotRunning),
            }
        });

        own_runtime.shutdown_background(); // a name server may never answer
        result
    });

    task.await.unwrap_or(Err(Error::NotRunning))
}
