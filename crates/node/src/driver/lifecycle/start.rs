//! Starts a run: chooses its epoch, opens its socket, restores its state and contacts the seeds.

use std::sync::{Arc, atomic::Ordering::SeqCst};

use phalanx_proto::{Error, EventData, EventKind, Status, proto};

use super::{runtime_check, stages::StartDecision, transitions::Transition};
#[cfg(feature = "metrics")]
use crate::driver::monitoring::metrics_report;
use crate::{
    driver::{
        Driver,
        identity::certificate_expiry,
        persistence::{fallback, restore::InitialState},
        results::Started,
        running::Running,
        transport_host,
    },
    identity::Identity,
    util::{clock, sync::lock, task::BoxedCall},
};

const FIRST_RUN_ID: u64 = 1;

impl Driver {
    pub(crate) fn start(self: &Arc<Self>) -> BoxedCall<'_, Result<Option<Started>, Error>> {
        let inherited = None;
        Box::pin(self.process.run(self.start_with(inherited)))
    }

    /// Starts the node. `initial` is the state that an upgrade passes on; without it, the state
    /// file is read. Returns `None` if no run has begun.
    pub(in crate::driver) async fn start_with(
        self: &Arc<Self>,
        initial: Option<InitialState>,
    ) -> Result<Option<Started>, Error> {
        let is_enabled = self.setup().config.enabled;
        if is_enabled {
            runtime_check::check()?;
        }

        self.start_threads()?; // tables work without a running node
        let runtime = tokio::runtime::Handle::try_current().ok();

        if !is_enabled {
            tracing::info!(target: "phalanx::node", "the node runs alone; set `enabled = true` to join a cluster");
            self.announce_transition(Transition::Start(runtime.as_ref()));
            return Ok(None);
        }

        let is_inherited = initial.is_some();
        let is_resuming = initial.as_ref().is_some_and(|initial| initial.is_resuming);
        let run_id = loop {
            match self.lifecycle.begin_start(is_resuming) {
                StartDecision::Granted(run_id) => break run_id,
                StartDecision::Refused => return Ok(None),
                StartDecision::RetryAfter(run_id) => self.lifecycle.ended(run_id).await,
            }
        };

        let mut attempt = StartAttempt {
            driver: self,
            run_id,
            is_complete: false,
        };
        self.announce_transition(Transition::Start(runtime.as_ref()));

        // A disk, a name server or an issuer that does not answer must not delay a stop.
        let initial = tokio::select! {
            biased;
            () = self.lifecycle.stopping(run_id) => return Err(Error::StoppedWhileStarting),
            initial = self.prepare_start(initial) => initial?,
        };
        let (run, epoch) = self.open_run(run_id, &initial)?;
        let saved = initial.saved;

        let has_run_before = saved.summary.epoch > 0 || run_id > FIRST_RUN_ID;
        if has_run_before {
            run.step(|protocol, _| protocol.mark_restarted());
        }
        let shares_files = initial.file.is_held_elsewhere();
        run.shares_files.store(shares_files, SeqCst);

        self.report_start(&run, epoch);
        run.spawn(certificate_expiry::watch(Arc::downgrade(&run)));
        #[cfg(feature = "authority")]
        {
            let is_first_run = saved.summary.epoch == 0;
            self.watch_enrolment(&run, is_first_run);
        }
        #[cfg(feature = "metrics")]
        run.spawn(metrics_report::report_periodically(Arc::downgrade(self)));
        self.providers.request_all_records(|_| true);

        let fallback = saved.fallback(is_inherited);
        run.saving.was_complete.store(fallback.is_some(), SeqCst);
        self.restore(&run, saved, initial.file).await?;
        if let Some(fallback) = fallback
            && run.had_complete_state()
        {
            let task = fallback::fall_back_when_alone(Arc::downgrade(&run), fallback);
            run.spawn(task);
        }

        tokio::select! {
            biased;
            () = self.lifecycle.stopping(run_id) => {}
            result = self.first_round(&run) => result?,
        }

        // From here on a concurrent stop is responsible for ending the run.
        attempt.is_complete = true;
        if !self.lifecycle.is_in(run_id, Status::Running) {
            return Err(Error::StoppedWhileStarting);
        }

        #[cfg(feature = "metrics")]
        self.report_metrics(); // shows the new status
        Ok(Some(Started {
            node_id: self.node_id(),
            address: run.bound_address,
        }))
    }

    /// Obtains the certificate and the revocation lists, and the state to start from unless it is
    /// `inherited`.
    async fn prepare_start(
        self: &Arc<Self>,
        inherited: Option<InitialState>,
    ) -> Result<InitialState, Error> {
        #[cfg(feature = "authority")]
        self.get_certificate().await?;
        self.restore_crls().await;

        Ok(self.initial_state(inherited).await)
    }

    /// Opens a run and lets it accept commands. Returns the run and its epoch.
    fn open_run(
        self: &Arc<Self>,
        run_id: u64,
        initial: &InitialState,
    ) -> Result<(Arc<Running>, u64), Error> {
        let _updating_guard = lock(&self.updating);
        if !self.lifecycle.is_in(run_id, Status::Starting) {
            return Err(Error::StoppedWhileStarting); // the next start may have begun already
        }

        let (identity, epoch) = self.begin_epoch(initial.saved.summary.epoch)?;

        let advertised = initial.advertised;
        let port = initial.port;
        let run = transport_host::attach(|host| {
            Running::open(self, run_id, &identity, epoch, advertised, port, host)
        })?;

        // Before the first write, so that the previous run's records cannot win over it, and so
        // that it is saved.
        run.step(|protocol, now| {
            protocol.restore_clock(initial.saved.clock(), now);
            protocol.track_unsaved(initial.saved.is_continued());
        });

        let is_installed = self.lifecycle.install(&run);
        if !is_installed {
            run.kill();
            return Err(Error::StoppedWhileStarting);
        }
        Ok((run, epoch))
    }

    /// Logs that the node serves, and publishes the event.
    fn report_start(&self, run: &Running, epoch: u64) {
        let address = run.bound_address;
        let node_id = self.node_id();
        let cluster = run.cluster.as_str();
        let zone = self.setup().config.zone.clone();

        tracing::info!(target: "phalanx::node", node = %node_id, zone, %address, cluster, epoch, "the node serves");
        self.publish_local_event(EventKind::ClusterStarted, EventData::Started { address });
    }

    /// Returns the identity to start with, and an epoch greater than every earlier one.
    pub(in crate::driver) fn begin_epoch(
        &self,
        saved_epoch: u64,
    ) -> Result<(Identity, u64), Error> {
        let mut settings = lock(&self.settings);
        let identity = settings.identity.clone().ok_or_else(|| Error::Identity {
            what: "identity".into(),
            fault: "the node has none".into(),
            remedy: "set tls.ca, tls.cert and tls.key, or give the config an identity".into(),
            source: None,
        })?;

        // An epoch far in the future came from a wrong clock, and peers would refuse it.
        let now = proto::time::wall_ms(clock::wall_now());
        let is_usable = |epoch: &u64| *epoch <= now.saturating_add(proto::AHEAD_MAX_MS);
        let previous_epoch = [settings.last_epoch, saved_epoch]
            .into_iter()
            .filter(is_usable)
            .max()
            .unwrap_or(0);

        // The step is random, because the state file may be an old copy from which another run has
        // started. Two runs with the same epoch would share dots.
        let mut rng = fastrand::Rng::with_seed(clock::entropy());
        let random_step = rng.u64(1..=proto::EPOCH_STEP_MAX_MS);

        let is_from_file = previous_epoch > settings.last_epoch;
        let is_ahead_of_clock = previous_epoch >= now;
        let increment = if is_from_file && is_ahead_of_clock {
            random_step
        } else {
            1
        };
        let epoch = now.max(previous_epoch.saturating_add(increment));

        settings.last_epoch = epoch;
        Ok((identity, epoch))
    }
}

/// A start in progress. Dropping it before it completes rolls the start back.
struct StartAttempt<'a> {
    driver: &'a Arc<Driver>,
    run_id: u64,
    is_complete: bool,
}

impl Drop for StartAttempt<'_> {
    fn drop(&mut self) {
        if !self.is_complete {
            self.driver.end(self.run_id);
        }
    }
}
