//! Keeps a running node certified: renews in time, and enrols again with its token once the
//! certificate is unusable.
//!
//! A revoked node receives no revocation list (CRL), since its peers refuse it. So it queries the
//! issuers at each start, and after a refusal.

use std::{
    cmp::Reverse,
    sync::{Arc, Weak, atomic::Ordering::SeqCst},
    time::{Duration, SystemTime},
};

use phalanx_proto::{
    Error, EventData, EventKind,
    types::error::OneLine,
    util::backoff,
    wire::enrolment::{EnrolAnswer, EnrolRequest},
};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout},
};

use super::{RETRY_DELAY, enrol, enrolment_error, jittered, run_on_own_runtime};
use crate::{
    config::Seed,
    driver::{Driver, discovery::seeds},
    identity::{
        Identity,
        enrolment::{
            contacts::Contacts,
            host_files::{EnrollingHost, OldCertificate},
            renewal::issuer_expiry,
        },
        file::identity_error,
    },
    net::enrolment::client::{EnrolFailure, IssuerAnswers, request_from_all},
    util::{clock, log_backoff::LogBackoff, sync::lock, task::spawn_blocking},
};

/// The maximum delay between attempts to renew.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(600);
/// A certificate's lifetime divided by this limits that delay too, and the wait for further
/// issuers. So a short certificate gets at least six attempts in its last third.
const RETRY_LIFETIME_DIVISOR: u32 = 20;
/// The maximum delay between attempts while the certificate is unusable. An operator may then be
/// waiting for a new token to take effect.
const UNUSABLE_RETRY_DELAY_MAX: Duration = Duration::from_secs(8);
/// The maximum time between checks: the wall clock may jump, and a reload changes the certificate.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// A short certificate is checked at least this often in its lifetime.
const CHECKS_PER_LIFETIME: u32 = 4;
/// The minimum time between checks, however short the certificate's lifetime.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// The part of a wait that a wake-up cannot cut short.
const WAKE_UP_DELAY: Duration = Duration::from_millis(100);
/// A certificate with less time left counts as expired, since it would expire during a start.
const EXPIRY_MARGIN: Duration = Duration::from_secs(1);
/// The minimum time between two revocation checks, which any member can provoke.
const REVOCATION_CHECK_INTERVAL_MIN: Duration = Duration::from_secs(5);
/// The maximum wait for further issuers, once one has answered.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(2);

/// The times of a run's attempts.
struct Schedule {
    /// A random number that picks the time of the next renewal.
    jitter: u16,
    /// The time at which the certificate arrived, if that was in this run.
    received_at: Option<SystemTime>,
    /// The delay after the next failure.
    retry_delay: Duration,
    next_revocation_check: Instant,
    failures: LogBackoff,
}

pub(super) async fn keep_certified(driver: Weak<Driver>, wake_up: Arc<Notify>) {
    let mut schedule = Schedule::new(None);
    loop {
        let Some(driver) = driver.upgrade() else {
            return;
        };
        if driver.needs_restart() {
            return;
        }

        let wait = schedule.step(&driver).await;
        drop(driver); // do not keep it alive while waiting

        // A wake-up cuts a wait short, but never causes a busy loop.
        let min_wait = wait.min(WAKE_UP_DELAY);
        sleep(min_wait).await;
        let _ = timeout(wait.saturating_sub(min_wait), wake_up.notified()).await;
    }
}

impl Schedule {
    fn new(received_at: Option<SystemTime>) -> Self {
        #[expect(clippy::cast_possible_truncation, reason = "any bits will do")]
        let jitter = clock::entropy() as u16;
        Self {
            jitter,
            received_at,
            retry_delay: RETRY_DELAY,
            next_revocation_check: clock::monotonic(),
            failures: LogBackoff::default(),
        }
    }

    /// Renews, checks for a revocation or saves if that is due, and returns the time until the next
    /// step.
    async fn step(&mut self, driver: &Arc<Driver>) -> Duration {
        let Some(identity) = driver.identity() else {
            return CHECK_INTERVAL;
        };

        let can_replace = driver.can_replace(&identity);
        // A node that runs an issuer checks for its own revocation, even if it cannot replace its
        // certificate.
        if !can_replace && lock(&driver.settings).renewals.issuer_expiry.is_none() {
            return CHECK_INTERVAL;
        }

        let until_renewal = self.time_until_renewal(&identity);
        let is_renewal_due = until_renewal == Some(Duration::ZERO);
        if can_replace && (is_renewal_due || driver.unusable_reason(&identity).is_some()) {
            return self.replace(driver, &identity).await;
        }

        // A clone that could reach no seed during its start is refused only later.
        if driver.is_refused_after_start() {
            driver.enrol_as_clone().await;
            return UNUSABLE_RETRY_DELAY_MAX;
        }

        if driver.is_revocation_check_due(&identity) {
            let now = clock::monotonic();
            if now < self.next_revocation_check {
                let until_check = self.next_revocation_check - now;
                return until_check.min(until_renewal.unwrap_or(REVOCATION_CHECK_INTERVAL_MIN));
            }

            self.next_revocation_check = now + REVOCATION_CHECK_INTERVAL_MIN;
            driver.check_revocation(identity).await;
            return Duration::ZERO;
        }

        let wait_max = until_renewal.unwrap_or(CHECK_INTERVAL);
        let task_driver = Arc::clone(driver);
        let saved = spawn_blocking(move || task_driver.save_certificate_and_contacts()).await;
        if let Ok(Err(error)) = saved {
            if let Some(times) = self.record_failure(driver, &error) {
                tracing::warn!(
                    target: "phalanx::driver::identity::enrolment::renewal",
                    times,
                    error = %OneLine(&error),
                    advice = "let the node's user write to the folder of tls.cert; until then, a restart returns to the \
                              old certificate",
                    "the renewed certificate cannot be saved"
                );
            }
            return self.back_off(CHECK_INTERVAL).min(wait_max);
        }

        *lock(&driver.enrolment.last_error) = None;
        self.retry_delay = RETRY_DELAY;

        let check_interval = CHECK_INTERVAL.min(identity.lifetime() / CHECKS_PER_LIFETIME);
        wait_max.min(check_interval).max(CHECK_INTERVAL_MIN)
    }

    /// The time until the certificate is due for renewal. `None` unless an issuer renews it.
    fn time_until_renewal(&self, identity: &Identity) -> Option<Duration> {
        if !identity.is_enrolled() {
            return None;
        }

        let renew_at = identity.renewal_time(self.received_at, self.jitter);
        let remaining = renew_at.duration_since(clock::wall_now());
        Some(remaining.unwrap_or_default())
    }

    async fn replace(&mut self, driver: &Arc<Driver>, identity: &Identity) -> Duration {
        let Err(error) = driver.replace_certificate().await else {
            let fresh = Self::new(Some(clock::wall_now()));
            *self = Self {
                next_revocation_check: self.next_revocation_check,
                ..fresh
            };
            return RETRY_DELAY;
        };

        if let Some(times) = self.record_failure(driver, &error) {
            tracing::warn!(
                target: "phalanx::driver::identity::enrolment::renewal",
                times,
                error = %OneLine(&error),
                advice = "start an issuer, or open its UDP port; a node that it refuses needs a new token",
                "no issuer has renewed the certificate"
            );
        }

        let max_delay = if driver.unusable_reason(identity).is_some() {
            UNUSABLE_RETRY_DELAY_MAX
        } else {
            RETRY_DELAY_MAX
        };
        let max_delay_for_lifetime = identity.lifetime() / RETRY_LIFETIME_DIVISOR;
        self.back_off(max_delay_for_lifetime.clamp(RETRY_DELAY, max_delay))
    }

    /// Counts a failure. If a report is due, publishes it, and returns the number of failures since
    /// the last one.
    fn record_failure(&mut self, driver: &Driver, error: &Error) -> Option<u64> {
        lock(&driver.settings).renewals.failed += 1;
        *lock(&driver.enrolment.last_error) = Some(error.to_string());

        let times = self.failures.record(clock::monotonic())?;
        driver.publish_local_event(
            EventKind::IdentityReloadFailed,
            EventData::Reason(error.to_string()),
        );
        Some(times)
    }

    fn back_off(&mut self, max_delay: Duration) -> Duration {
        let delay = self.retry_delay.min(max_delay);
        // Not limited to `max_delay`, which may be greater at the next failure.
        self.retry_delay = backoff::doubled(delay, RETRY_DELAY_MAX);
        jittered(delay)
    }
}

impl Driver {
    pub(super) fn unusable_reason(&self, identity: &Identity) -> Option<OldCertificate> {
        if self.is_revoked() {
            return Some(OldCertificate::Revoked);
        }

        let has_expired = identity.not_after() < clock::wall_now() + EXPIRY_MARGIN;
        has_expired.then_some(OldCertificate::Expired)
    }

    fn is_refused_after_start(&self) -> bool {
        let Some(run) = self.run() else { return false };
        run.has_passed_first_round.load(SeqCst) && run.duplicate_address().is_some()
    }

    fn is_revocation_check_due(&self, identity: &Identity) -> bool {
        // An issuer that reports a revocation without proof may have been stolen, so the node
        // checks until the report is proved or withdrawn.
        let is_allegedly_revoked = {
            let settings = lock(&self.settings);
            settings.renewals.allegedly_revoked_serial.as_deref() == Some(identity.serial())
        };
        if is_allegedly_revoked {
            return true;
        }

        self.enrolment.needs_revocation_check.load(SeqCst) && !self.is_revoked()
    }

    /// Queries the issuers to learn whether the certificate is revoked. It sends a trial request,
    /// which is a dry run of a renewal.
    async fn check_revocation(self: &Arc<Self>, identity: Identity) {
        self.enrolment.needs_revocation_check.store(false, SeqCst);

        let driver = Arc::clone(self);
        let check = run_on_own_runtime(move || async move {
            let request = EnrolRequest::trial();
            Ok(driver.query_issuers(&identity, &request).await)
        });
        let _ = check.await; // the next refusal prompts another check
    }

    /// Queries all known issuers, and records a revocation. Blocks on the disk.
    async fn query_issuers(&self, identity: &Identity, request: &EnrolRequest) -> IssuerAnswers {
        let issuers = self.learn_contacts(&[]).issuers;
        let straggler_timeout = STRAGGLER_TIMEOUT.min(identity.lifetime() / RETRY_LIFETIME_DIVISOR);
        let client = Arc::new(identity.issuer_client());
        let answers = request_from_all(&client, &issuers, request, straggler_timeout).await;

        let mut settings = lock(&self.settings);
        if answers.proof.is_some() {
            settings.mark_revoked(identity);
            settings.renewals.allegedly_revoked_serial = None;
        } else if answers.indicates_revocation() {
            settings.renewals.allegedly_revoked_serial = Some(identity.serial().into());
        } else {
            settings.renewals.allegedly_revoked_serial = None;
        }

        answers
    }

    /// Renews the certificate. If that fails and the old one is unusable, enrols again.
    pub(super) async fn replace_certificate(self: &Arc<Self>) -> Result<(), Error> {
        let Some(identity) = self.identity() else {
            return Ok(());
        };

        let driver = Arc::clone(self);
        run_on_own_runtime(move || async move { driver.renew_or_enrol(&identity).await }).await
    }

    async fn renew_or_enrol(&self, identity: &Identity) -> Result<(), Error> {
        let mut answers = self.query_issuers(identity, &EnrolRequest::default()).await;
        if !answers.indicates_revocation() {
            let was_renewed = self.apply_best_renewal(&mut answers);
            if was_renewed {
                return Ok(());
            }
        }

        let remedy = self.setup().config.new_token_remedy();
        let label = format!("certificate of {}", self.node_id);
        let unusable_reason = match self.unusable_reason(identity) {
            Some(unusable_reason) if self.setup().config.has_token() => unusable_reason,
            _ => return Err(enrolment_error(label, answers.failures, &remedy)),
        };

        match self.enrol_again(unusable_reason, &answers).await {
            Ok(enrolled) => self.apply_enrolment(enrolled),
            Err(error) => {
                let reason = describe_failed_enrolment(unusable_reason, error);
                Err(identity_error(label, reason, remedy))
            }
        }
    }

    /// Enrols with a new key, and so under a new id, because a live node has this one's. Only a
    /// group's token can do that. Success shows in `needs_restart`.
    pub(in crate::driver) async fn enrol_as_clone(self: &Arc<Self>) {
        // A second process on one host would replace the key of the first.
        if self.run().is_none_or(|run| run.shares_files.load(SeqCst)) {
            return;
        }

        let token = self.setup().config.read_token();
        if !token.is_ok_and(|token| token.info().is_group) {
            return;
        }

        let driver = Arc::clone(self);
        let enrolment = run_on_own_runtime(move || async move {
            let no_answers = IssuerAnswers::default();
            driver
                .enrol_again(OldCertificate::Cloned, &no_answers)
                .await
        });

        match enrolment.await {
            // Its error says only that the new id needs a new handle.
            Ok(enrolled) => drop(self.apply_enrolment(enrolled)),
            Err(error) => tracing::warn!(
                target: "phalanx::driver::identity::enrolment::renewal",
                error = %OneLine(&error),
                advice = "start an issuer, or give the host a new token",
                "a live node has this node's id, and no issuer has given it another"
            ),
        }
    }

    /// Applies the certificate of the issuer that expires last. Returns `false` if no answer can be
    /// used.
    fn apply_best_renewal(&self, answers: &mut IssuerAnswers) -> bool {
        answers
            .granted
            .sort_by_key(|(_, answer)| Reverse(issuer_expiry(&answer.chain)));

        for (address, answer) in &answers.granted {
            match self.apply_renewal(answer) {
                Ok(()) => return true,
                Err(error) => {
                    let failure = EnrolFailure::Unusable(error);
                    answers.failures.push((address.clone(), failure));
                }
            }
        }
        false
    }

    /// Puts a renewed certificate in use, and tries to save it. Blocks on the disk.
    fn apply_renewal(&self, answer: &EnrolAnswer) -> Result<(), Error> {
        let supplied = lock(&self.settings)
            .supplied_identity
            .clone()
            .ok_or(Error::NotRunning)?;
        let policy = lock(&self.settings).policy;

        let mut renewed = supplied.with_chain(&answer.chain)?;
        if policy.crl_required {
            renewed = renewed.with_issuer_crl(&answer.lists)?;
        }

        // The check uses only the CRLs in the files, as the next start will.
        renewed.check_usable(policy, clock::wall_now())?;
        self.apply_identity(renewed.clone())?;
        *lock(&self.enrolment.unsaved) = Some(renewed);

        self.learn_contacts(&answer.seeds);
        // The next step tries again, and reports a failure.
        let _ = self.save_certificate_and_contacts();
        Ok(())
    }

    /// Saves the contacts, and a renewed certificate that is in use but not yet in its file. Blocks
    /// on the disk.
    fn save_certificate_and_contacts(&self) -> Result<(), Error> {
        self.learn_contacts(&[]);
        let unsaved = lock(&self.enrolment.unsaved).clone();
        let in_use = self.identity();
        let tls = &self.setup().config.tls;

        if let Some(renewed) = unsaved
            && in_use.is_some_and(|in_use| in_use.serial() == renewed.serial())
            && let Some(cert) = &tls.cert
        {
            // The CRL comes first: with `crl-required`, a certificate without it would fail the
            // next start.
            if let Some(crl_path) = &tls.crl
                && tls.crl_required
            {
                renewed.write_issuer_crl(crl_path)?;
            }
            let other_files = [&tls.ca, &tls.key, &tls.crl].map(Option::as_deref);
            renewed.write_chain(cert, other_files)?;
        }

        *lock(&self.enrolment.unsaved) = None;
        Ok(())
    }

    /// Writes new files with the node's token. `answers` are the issuers' answers to its old
    /// certificate.
    async fn enrol_again(
        &self,
        unusable_reason: OldCertificate,
        answers: &IssuerAnswers,
    ) -> Result<Identity, Error> {
        let config = &self.setup().config;
        let files = if config.identity.is_none() {
            config.tls.files()
        } else {
            None
        };
        let files = files.ok_or_else(|| {
            identity_error("token", "the node has no files to write", "set tls.cert")
        })?;

        let token = config.read_token()?;
        let host = EnrollingHost::replacing(unusable_reason, token, files, clock::wall_now())?;
        if let Some(proof) = &answers.proof {
            host.check_readmitted(proof)?; // before a use of the token is spent
        }

        let mut issuers = host.issuers().to_vec();
        if host.token().info().is_group {
            issuers.extend(lock(&self.enrolment.contacts).issuers.clone());
            let no_seeds = [];
            issuers = Contacts::new(issuers, no_seeds).issuers;

            // An issuer that accepts a revoked certificate is missing the CRL, perhaps because it
            // is revoked itself.
            let is_stale =
                |issuer: &String| answers.granted.iter().any(|(address, _)| address == issuer);
            if !issuers.iter().all(is_stale) {
                issuers.retain(|issuer| !is_stale(issuer));
            }
        }

        let policy = lock(&self.settings).policy;
        enrol(&host, &issuers, policy).await
    }

    /// Puts the files of a new enrolment in use, and joins through the members that its issuer has
    /// named.
    fn apply_enrolment(&self, enrolled: Identity) -> Result<(), Error> {
        tracing::info!(
            target: "phalanx::driver::identity::enrolment::renewal",
            identity = %enrolled,
            "the node has enrolled"
        );

        let config = &self.setup().config;
        let is_same_id = enrolled.node_id().as_ref() == Some(&self.node_id);
        let is_same_zone = enrolled.zone().is_none() || enrolled.zone() == config.zone.as_deref();
        if !is_same_id || !is_same_zone {
            self.enrolment.needs_restart.send_replace(true);

            let label = format!("certificate of {}", self.node_id);
            let reason = format!("it was of no use, and the node has enrolled again as {enrolled}");
            return Err(identity_error(label, reason, "restart the program"));
        }

        self.apply_identity(enrolled)?;

        let saved = config.tls.cert.as_deref().map(Contacts::read_beside);
        let contacts = self.learn_contacts(&saved.unwrap_or_default().seeds);
        let seeds = contacts.seeds.into_iter().map(Seed::Address).collect();

        if let Some(run) = self.run() {
            let task_run = Arc::clone(&run);
            run.spawn(async move {
                seeds::join(&task_run, seeds).await;
            });
        }
        Ok(())
    }
}

fn describe_failed_enrolment(unusable_reason: OldCertificate, error: Error) -> String {
    let state = if unusable_reason == OldCertificate::Revoked {
        "it was revoked"
    } else {
        "it has expired"
    };
    let cause = match error {
        Error::Identity { what, fault, .. } => format!("{what}: {fault}"),
        other => other.to_string(),
    };

    format!("{state}, and the node cannot enrol again ({cause})")
}
