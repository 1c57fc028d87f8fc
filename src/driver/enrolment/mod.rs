//! Gets a node's certificate from issuers: the first one with a token, and then each renewal. `issuing` is the other side.

mod issuing;

use std::{
    path::Path,
    sync::{Arc, Weak},
    time::{Duration, SystemTime},
};

use tokio::{runtime, sync::oneshot, task::spawn_blocking, time::sleep};

use crate::{
    Error, EventData, EventKind, Identity, NodeStatus, Token,
    config::Seed,
    driver::{Driver, seeds::SeedOrigin},
    identity::{
        FilePaths, Policy,
        enrolment::{
            contacts::Contacts,
            issuer::TAG,
            newcomer::{Enrolment, NEW_TOKEN, Newcomer, enrolled_by},
        },
    },
    net::enrolment::client::{Miss, ask},
    types::error::OneLine,
    util::{clock, log_backoff::Repeats, sync::lock},
    wire::enrolment::{EnrolAnswer, EnrolRequest},
};

/// No new attempt begins after this long. It allows two handshakes to time out, and an issuer to restart.
const PATIENCE: Duration = Duration::from_secs(9);
/// The mean pause after the first failed attempt. It doubles for each further one.
const PAUSE: Duration = Duration::from_millis(500);
/// The longest pause between attempts to renew. Shorter certificates get at least six attempts in their last third.
const PAUSE_MAX: Duration = Duration::from_secs(600);
/// The longest time between checks: the wall clock may jump, and a reload changes the certificate.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The most issuers taken from members' tags, so that they leave room for the saved ones.
const TAGGED_MAX: usize = 8;

impl Token {
    /// Gets a certificate from an issuer, and writes `ca.pem`, `cert.pem`, `key.pem`, `crl.pem` and `cert.contacts` into
    /// `dir`. A node that runs with these files renews the certificate by itself.
    ///
    /// The key is made here and never leaves. It is safe to call this again after any failure or crash, and after success.
    ///
    /// # Errors
    /// [`Error::Identity`] with the cause: the token is expired, used, revoked or of another cluster, or no issuer answers
    /// within ten seconds. [`Error::File`] if `dir` cannot be written. Only a lost answer leaves a file behind: the key
    /// that the next call asks for again.
    ///
    /// # Examples
    /// See [`Cluster::serve_issuer`](crate::Cluster::serve_issuer).
    pub async fn enrol(&self, dir: impl AsRef<Path>) -> Result<Identity, Error> {
        let [ca, cert, key, crl] =
            ["ca.pem", "cert.pem", "key.pem", "crl.pem"].map(|name| dir.as_ref().join(name));
        let (token, files) = (self.clone(), FilePaths { ca, cert, key, crl: Some(crl) });
        apart(move || async move {
            match enrolled_by(&token, &files, clock::wall_now()) {
                Some(identity) => Ok(identity),
                None => enrol(&Newcomer::new(token, files, clock::wall_now())?, Policy::default()).await,
            }
        })
        .await
    }
}

async fn enrol(newcomer: &Newcomer, policy: Policy) -> Result<Identity, Error> {
    let (applicant, request) = (Arc::new(newcomer.applicant()), EnrolRequest { csr: newcomer.request()? });
    let complete = |EnrolAnswer { chain, roots, lists, seeds, .. }: &EnrolAnswer| {
        newcomer.complete(&Enrolment { chain, roots, lists, seeds }, policy, clock::wall_now())
    };
    let (made, begun) = (newcomer.store_key()?, clock::monotonic());
    let (mut may_be_recorded, mut pause) = (false, PAUSE);
    loop {
        let misses = match ask(&applicant, newcomer.issuers(), &request, complete).await {
            Ok(identity) => return Ok(identity),
            Err(misses) => misses,
        };
        let any = |is: fn(&Miss) -> bool| misses.iter().any(|(_, miss)| is(miss));
        may_be_recorded |= any(|miss| matches!(miss, Miss::Lost(_) | Miss::Unusable(_)));
        let may_pass = any(|miss| matches!(miss, Miss::Lost(_) | Miss::Unavailable(_)))
            && !any(|miss| matches!(miss, Miss::Refused(_) | Miss::Unusable(_)));
        if !may_pass || begun.elapsed() + pause > PATIENCE {
            if !may_be_recorded {
                made.undo();
            }
            return Err(failure(format!("token for {}", newcomer.token().info().name), misses, NEW_TOKEN));
        }
        sleep(jittered(pause)).await;
        pause *= 2;
    }
}

impl Driver {
    /// Before a start: enrols if the node has no certificate, and renews one that has expired.
    pub(super) async fn get_certificate(self: &Arc<Self>) -> Result<(), Error> {
        let (setup, policy) = (self.setup(), lock(&self.settings).policy);
        if let (None, Some(pending)) = (self.identity(), &setup.checked.enrolment) {
            let newcomer = Arc::clone(&pending.newcomer);
            let identity = apart(move || async move { enrol(&newcomer, policy).await }).await?;
            tracing::info!(%identity, "the node has enrolled");
            let mut settings = lock(&self.settings);
            settings.given = Some(identity.clone());
            settings.set_identity(identity);
        }
        let Some(identity) = self.identity().filter(Identity::is_enrolled) else { return Ok(()) };
        if let Some(cert) = setup.config.tls.cert.clone() {
            let saved = spawn_blocking(move || Contacts::beside(&cert)).await;
            *lock(&self.contacts) = saved.unwrap_or_default();
        }
        // With less left, it would expire during the start.
        if identity.not_after() < clock::wall_now() + Duration::from_secs(1) {
            self.renew_at_issuer().await?;
        }
        Ok(())
    }

    /// The members that the node's issuer has named, if the configuration has no seeds.
    pub(super) fn seeds_of_issuer(&self) -> Vec<SeedOrigin> {
        let config = &self.setup().config;
        let is_wanted = config.seeds.is_empty() && config.seeds_file.is_none();
        let seeds = if is_wanted { lock(&self.contacts).seeds.clone() } else { Vec::new() };
        seeds.into_iter().map(|seed| SeedOrigin::Seed(Seed::Address(seed))).collect()
    }

    /// Asks each known issuer once, until one renews the certificate.
    async fn renew_at_issuer(self: &Arc<Self>) -> Result<(), Error> {
        let Some(identity) = self.identity() else { return Ok(()) };
        let driver = Arc::clone(self);
        apart(move || async move {
            let (applicant, issuers) = (Arc::new(identity.applicant()), driver.learn_contacts(&[]).issuers);
            let renewed =
                ask(&applicant, &issuers, &EnrolRequest::default(), |answer| driver.take_renewal(answer))
                    .await;
            let what = format!("certificate of {}", driver.node_id);
            renewed.map_err(|misses| failure(what, misses, "enrol again with a new token: phalanx enrol"))
        })
        .await
    }

    /// Saves a renewed certificate and puts it in use. Blocks on the disk.
    fn take_renewal(&self, answer: &EnrolAnswer) -> Result<(), Error> {
        let (given, policy) = {
            let settings = lock(&self.settings);
            (settings.given.clone().ok_or(Error::NotRunning)?, settings.policy)
        };
        let renewed = given.with_chain(&answer.chain)?;
        // With the lists in the files alone, as the next start will have them.
        renewed.check_usable(policy, clock::wall_now())?;
        self.apply_identity(renewed.clone())?;
        let tls = &self.setup().config.tls;
        let others = [&tls.ca, &tls.key, &tls.crl].map(Option::as_deref);
        if let Some(Err(error)) = tls.cert.as_ref().map(|cert| renewed.write_chain(cert, others)) {
            tracing::warn!(error = %OneLine(&error), "the renewed certificate cannot be saved");
            self.note_failed_renewal(&error);
        }
        self.learn_contacts(&answer.seeds);
        Ok(())
    }

    /// Adds the issuers among the members, and new `seeds`, to the contacts. Saves and returns them. Blocks on the disk.
    fn learn_contacts(&self, seeds: &[std::net::SocketAddr]) -> Contacts {
        let members = self.read(crate::proto::Protocol::nodes).unwrap_or_default().into_values();
        let tagged =
            members.filter(|it| it.status == NodeStatus::Alive).filter_map(|mut it| it.tags.remove(TAG));
        let (own, old) = (self.identity().and_then(|it| it.issuer_address()), lock(&self.contacts).clone());
        let issuers = own.into_iter().chain(tagged.take(TAGGED_MAX)).chain(old.issuers.clone());
        let new = Contacts::new(issuers, if seeds.is_empty() { &old.seeds } else { seeds }.iter().copied());
        if new != old {
            lock(&self.contacts).clone_from(&new);
            if let Some(Err(error)) = self.setup().config.tls.cert.as_ref().map(|cert| new.write_beside(cert))
            {
                tracing::debug!(error = %OneLine(&error), "the addresses of issuers cannot be saved");
            }
        }
        new
    }

    fn note_failed_renewal(&self, error: &Error) {
        lock(&self.settings).renewals.failed += 1;
        self.publish_own(EventKind::IdentityReloadFailed, EventData::Reason(error.to_string()));
    }
}

/// Renews an enrolled node's certificate when it is due, and tries again until that succeeds.
pub(super) async fn renew_in_time(driver: Weak<Driver>) {
    #[expect(clippy::cast_possible_truncation, reason = "any bits will do")]
    let chance = || clock::entropy() as u16;
    let (mut drawn, mut received, mut pause, mut repeats) =
        (chance(), None::<SystemTime>, PAUSE, Repeats::default());
    loop {
        let Some(driver) = driver.upgrade() else { return };
        let mut wait = CHECK_INTERVAL;
        if let Some(identity) = driver.identity().filter(Identity::is_enrolled) {
            if let Ok(left) = identity.renewal_time(received, drawn).duration_since(clock::wall_now()) {
                wait = wait.min(left).min(identity.lifetime() / 4).max(Duration::from_millis(10));
                let driver = Arc::clone(&driver);
                let _ = spawn_blocking(move || driver.learn_contacts(&[])).await; // fails only if the runtime ends
            } else if let Err(error) = driver.renew_at_issuer().await {
                driver.note_failed_renewal(&error);
                if let Some(times) = repeats.note(clock::monotonic()) {
                    tracing::warn!(times, error = %OneLine(&error), "no issuer has renewed the certificate");
                }
                (wait, pause) =
                    (jittered(pause), (pause * 2).min((identity.lifetime() / 20).clamp(PAUSE, PAUSE_MAX)));
            } else {
                (drawn, received, pause, wait) = (chance(), Some(clock::wall_now()), PAUSE, PAUSE);
            }
        }
        drop(driver); // do not keep it alive while waiting
        sleep(wait).await;
    }
}

/// Between half and one and a half times a pause, so that nodes that failed together do not return together.
fn jittered(pause: Duration) -> Duration {
    pause / 2 + pause.mul_f64(fastrand::Rng::with_seed(clock::entropy()).f64())
}

/// The error for a round in which no issuer gave a certificate. The most telling reason comes first.
fn failure(what: String, mut misses: Vec<(String, Miss)>, remedy_if_refused: &str) -> Error {
    misses.sort_by_key(|(_, miss)| match miss {
        Miss::Unusable(_) => 0,
        Miss::Refused(_) => 1,
        Miss::Lost(_) => 2,
        Miss::Stranger(_) => 3,
        Miss::Unavailable(_) => 4,
    });
    let (mut reasons, mut remedy) = (Vec::new(), None);
    for (address, miss) in misses {
        let (reason, then) = match miss {
            Miss::Unusable(error) => return error,
            Miss::Refused(reason) => (format!("{reason} (says the issuer at {address})"), remedy_if_refused),
            Miss::Lost(reason) => (
                format!("the issuer at {address} gave no certificate: {reason}"),
                "try again; the key is kept for that",
            ),
            Miss::Stranger(reason) => (
                format!("{address} is not its issuer: {reason}"),
                "check the address and the clock, or use a token of that cluster",
            ),
            Miss::Unavailable(reason) => (
                format!("the issuer at {address} cannot be reached: {reason}"),
                "check that it runs, and the firewall (UDP)",
            ),
        };
        reasons.push(reason);
        remedy.get_or_insert(then);
    }
    Error::Identity {
        what,
        fault: reasons.join("; "),
        remedy: remedy.unwrap_or(remedy_if_refused).into(),
        source: None,
    }
}

/// Runs work on a runtime of its own, on the blocking pool: it waits for the disk, and perhaps for a key in a device.
/// Dropping the future ends the work at its next `await`.
async fn apart<T: Send + 'static, F: Future<Output = Result<T, Error>>>(
    work: impl FnOnce() -> F + Send + 'static,
) -> Result<T, Error> {
    let caller = runtime::Handle::try_current().map_err(|_| Error::NoRuntime)?;
    let (_waiting, abandoned) = oneshot::channel::<()>();
    let worked = caller.spawn_blocking(move || {
        let own = runtime::Builder::new_current_thread().enable_all().build();
        let own = own.map_err(|source| Error::System { action: "reach an issuer", source })?;
        let result = own.block_on(async {
            tokio::select! {
                result = work() => result,
                _ = abandoned => Err(Error::NotRunning),
            }
        });
        own.shutdown_background(); // a name server may never answer
        result
    });
    worked.await.map_err(|_| Error::NotRunning)?
}
