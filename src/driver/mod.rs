//! Connects the protocol core to clocks, sockets, threads and user code. Contains no protocol rule.
//!
//! `Driver` holds what lasts across restarts. A *run* lasts from one start to its stop: `lifecycle` ensures that there
//! is at most one, `running` holds its core and transport, and `transport_host` feeds it from the network.
//!
//! # Lock order
//! A lock may be taken only while holding locks of earlier lines. None is held across `.await`.
//! 1. `updating`
//! 2. `sources`, `background`, `writing`, the slot in `transport_host`
//! 3. `reported`
//! 4. `settings`
//! 5. `Running::core`
//! 6. The transport's locks; the maps of subscribers, watchers, providers and channels; `Threads`
//! 7. Leaves: the readers' queues, `lifecycle`, `setup`, `off`, `tables`, `peers`, `enrolment`, `last_seen`,
//!    `transitions`, `keeper`, `arrivals` and the other fields of `Running`

pub(crate) mod core_clock;
mod delivery;
pub(crate) mod discovery;
#[cfg(all(feature = "control", unix))]
mod for_control;
pub(crate) mod identity;
mod lifecycle;
mod monitoring;
mod persistence;
mod results;
mod running;
#[cfg(test)]
mod tests;
mod transport_host;
mod waits;
mod writes;
mod yielding;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{
        Arc, Mutex, RwLock,
        atomic::{AtomicUsize, Ordering::SeqCst},
        mpsc,
    },
    time::{Duration, SystemTime},
};

use tokio::{
    task::spawn_blocking,
    time::{Instant, timeout},
};

pub(crate) use self::delivery::direct::Work;
#[cfg(all(feature = "control", unix))]
pub(crate) use self::delivery::operator_writes::for_operator;
use self::{
    delivery::{
        arrival_times::ArrivalTimes,
        bounded_queue::FEED_LEN_MAX,
        change_queue::ChangeReader,
        direct::Channels,
        providers::{Providers, Worker},
        vanished_records::LastSeen,
        watchers::Watchers,
    },
    discovery::{
        known_peers::KnownPeers,
        seeds::{SeedOrigin, SeedOutcome},
    },
    identity::{file_polling::PolledFiles, reload::Renewals},
    lifecycle::{
        background::BackgroundTasks,
        reconfigure::Setup,
        stages::{Lifecycle, StartClaim, StopDuty},
        transitions::Transitions,
    },
    persistence::state_file::{InitialState, ReadFault},
    running::Running,
};
pub(crate) use self::{
    delivery::{
        change_queue::TableInput,
        events::{Listening, Publishable, Subscribers},
        threads::Threads,
    },
    lifecycle::{
        participant::{DutyReply, KeeperDuties, KeeperDuty},
        transitions::Transition,
    },
    running::Fallback,
};
pub use self::{
    delivery::{
        direct::{DirectMessage, DirectMessages},
        events::{EventStream, Subscription},
        watchers::StateStream,
    },
    results::{CloseInfo, Explanation, Started, Synced},
};
/// The core's types, for `Cluster` and the tables.
pub(crate) use crate::proto::{Presence, Protocol as Core, store::StoredWrite};
use crate::{
    ClusterEvent, Config, Error, EventData, EventKind, Identity, Membership, NodeId, NodeInfo, NodeStatus,
    SeedSource, StateChange, StateProvider, StateType, Status,
    identity::Policy,
    proto::{
        self, Now, Protocol,
        store::{
            lamport::Lamport,
            listeners::{Heard, RecordListeners},
        },
    },
    types::error::OneLine,
    util::{clock, sync::lock},
};

/// How long `start` waits for a seed to answer.
const FIRST_ROUND: Duration = Duration::from_secs(2);
const READ_MAX: Duration = Duration::from_secs(10);
/// Time limit of a stop: spreading the leave, draining connections, and slack for a loaded machine.
const STOP_MAX: Duration = Duration::from_secs(4);
/// How long a stop waits for a provider's last call, and for a write of the state file.
const QUIESCE_MAX: Duration = Duration::from_millis(500);

pub(crate) struct Driver {
    node_id: NodeId,
    setup: RwLock<Arc<Setup>>,
    /// Serialises changes of settings. A start holds it from reading them until its run accepts commands: a change in
    /// between would reach neither.
    updating: Mutex<()>,
    background: Mutex<BackgroundTasks>,
    /// The most records passed to a provider in one call.
    batch_len: Arc<AtomicUsize>,
    threads: Arc<Threads>,
    subscribers: Arc<Subscribers<ClusterEvent>>,
    /// The built-in types that this node does not share.
    off: RwLock<BTreeSet<StateType>>,
    sources: Mutex<Sources>,
    peers: Arc<KnownPeers>,
    /// Held while the state file is written.
    writing: Arc<Mutex<()>>,
    tables: Mutex<BTreeSet<StateType>>,
    watchers: Arc<Watchers>,
    arrivals: Arc<ArrivalTimes>,
    providers: Arc<Providers>,
    last_seen: Mutex<LastSeen>,
    transitions: Mutex<Transitions>,
    keeper: Mutex<lifecycle::participant::KeeperLink>,
    channels: Arc<Channels>,
    settings: Mutex<Settings>,
    lifecycle: Lifecycle,
    /// The version clock, which also ticks while the node is stopped.
    versions: Lamport,
    made: SystemTime,
    #[cfg(feature = "authority")]
    enrolment: identity::enrolment::EnrolmentState,
    #[cfg(feature = "metrics")]
    reported: Mutex<monitoring::metrics_report::Reported>,
}

/// Settings that can change at run time and carry over to the next start.
struct Settings {
    /// The current identity, with the newest revocation lists from the operator or from peers.
    identity: Option<Identity>,
    /// The identity that the operator last supplied. Its successor may not have older lists.
    given: Option<Identity>,
    policy: Policy,
    renewals: Renewals,
    watched: PolledFiles,
    tags: BTreeMap<String, String>,
    last_epoch: u64,
}

#[derive(Default)]
struct Sources {
    all: Vec<Arc<dyn SeedSource>>,
    /// The id of the run that has started to query them.
    asked_in: u64,
}

/// A start in progress. Dropping it before it completes rolls the start back.
struct Attempt<'a> {
    driver: &'a Arc<Driver>,
    run_id: u64,
    is_complete: bool,
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        if !self.is_complete {
            self.driver.end(self.run_id);
        }
    }
}

/// A stop that waits for the keeper of rate limits. Dropping it begins the stop at once.
struct PendingStop<'a>(Option<&'a Arc<Driver>>);

impl Drop for PendingStop<'_> {
    fn drop(&mut self) {
        if let Some(driver) = self.0 {
            driver.begin_stop();
        }
    }
}

impl Driver {
    pub(crate) fn new(config: Config) -> Result<Arc<Self>, Error> {
        let config = config.with_default_files();
        let checked = config.check()?;
        for warning in &checked.warnings {
            tracing::warn!("{}", OneLine(warning));
        }
        let settings = Settings {
            identity: checked.identity.clone(),
            given: checked.identity.clone(),
            policy: config.tls.policy(),
            renewals: Renewals::of(checked.identity.as_ref()),
            watched: PolledFiles::new(),
            tags: config.tags.clone(),
            last_epoch: 0,
        };
        let threads = Arc::<Threads>::default();
        Ok(Arc::new(Self {
            off: RwLock::new(lifecycle::reconfigure::switched_off(&config)),
            sources: Mutex::default(),
            peers: Arc::default(),
            writing: Arc::default(),
            node_id: checked.node_id.clone(),
            batch_len: Arc::new(AtomicUsize::new(config.max_batch_size)),
            setup: RwLock::new(Arc::new(Setup::new(config, checked))),
            updating: Mutex::default(),
            background: Mutex::default(),
            arrivals: Arc::default(),
            subscribers: Arc::new(Subscribers::new(Arc::clone(&threads))),
            tables: Mutex::default(),
            watchers: Arc::default(),
            providers: Arc::default(),
            last_seen: Mutex::default(),
            transitions: Mutex::default(),
            keeper: Mutex::default(),
            channels: Arc::new(Channels::new(Arc::clone(&threads))),
            threads,
            settings: Mutex::new(settings),
            lifecycle: Lifecycle::default(),
            versions: Lamport::default(),
            made: clock::wall_now(),
            #[cfg(feature = "authority")]
            enrolment: identity::enrolment::EnrolmentState::default(),
            #[cfg(feature = "metrics")]
            reported: Mutex::default(),
        }))
    }

    // From start to stop.

    pub(crate) async fn start(self: &Arc<Self>) -> Result<Option<Started>, Error> {
        self.start_with(None).await
    }

    async fn start_with(self: &Arc<Self>, initial: Option<InitialState>) -> Result<Option<Started>, Error> {
        let enabled = self.setup().config.enabled;
        if enabled {
            lifecycle::runtime_check::check()?;
        }
        self.begin_threads()?; // tables work without a running node
        let runtime = tokio::runtime::Handle::try_current().ok();
        if !enabled {
            self.announce(Transition::Start(runtime.as_ref()));
            return Ok(None);
        }
        let is_inherited = initial.is_some();
        let is_taken_back = initial.as_ref().is_some_and(|initial| initial.is_taken_back);
        let run_id = loop {
            match self.lifecycle.begin_start(is_taken_back) {
                StartClaim::Granted(run_id) => break run_id,
                StartClaim::Refused => return Ok(None),
                StartClaim::After(run_id) => self.lifecycle.ended(run_id).await,
            }
        };
        let mut attempt = Attempt { driver: self, run_id, is_complete: false };
        self.announce(Transition::Start(runtime.as_ref()));
        // A disk, a name server or an issuer that does not answer must not hold up a stop.
        let initial = async {
            #[cfg(feature = "authority")]
            self.get_certificate().await?;
            self.restore_lists().await;
            Ok::<_, Error>(match initial {
                Some(initial) => initial,
                None => self.initial_state().await,
            })
        };
        let InitialState { saved, fault, advertised, port, .. } = tokio::select! {
            () = self.lifecycle.stopping(run_id) => return Err(Error::StoppedWhileStarting),
            initial = initial => initial?,
        };
        let (run, epoch) = {
            let _no_update = lock(&self.updating);
            if !self.lifecycle.is(run_id, Status::Starting) {
                return Err(Error::StoppedWhileStarting); // the next start may have begun already
            }
            let (identity, epoch) = self.begin_epoch(saved.summary.epoch)?;
            let run = transport_host::attach(|host| {
                Running::open(self, run_id, &identity, epoch, advertised, port, host)
            })?;
            // Before the first write, so that the previous run's records cannot win over it.
            run.step(|protocol, now| protocol.restore_clock(saved.summary.clock, now));
            if !self.lifecycle.install(&run) {
                run.kill();
                return Err(Error::StoppedWhileStarting);
            }
            (run, epoch)
        };
        let address = run.bound;
        let node_id = self.node_id();
        let cluster = run.cluster.as_str();
        let zone = self.setup().config.zone.clone();
        tracing::info!(target: "phalanx::node", node = %node_id, zone, %address, cluster, epoch, "the node serves");
        self.publish_own(EventKind::ClusterStarted, EventData::Started { address });
        run.spawn(identity::certificate_expiry::watch(Arc::downgrade(&run)));
        #[cfg(feature = "authority")]
        self.watch_enrolment(&run, saved.summary.epoch == 0);
        #[cfg(feature = "metrics")]
        run.spawn(monitoring::metrics_report::report_periodically(Arc::downgrade(self)));
        self.providers.offer_if(|_| true);
        let fallback = saved.fallback(is_inherited);
        run.saving.was_whole.store(fallback.is_some(), SeqCst);
        self.restore(&run, saved, fault).await;
        if let Some(fallback) = fallback {
            run.spawn(persistence::fallback::await_silence(Arc::downgrade(&run), fallback));
        }
        tokio::select! {
            biased;
            () = self.lifecycle.stopping(run_id) => {}
            result = self.first_round(&run) => result?,
        }
        // From here on a concurrent stop is responsible for ending the run.
        attempt.is_complete = true;
        if !self.lifecycle.is(run_id, Status::Running) {
            return Err(Error::StoppedWhileStarting);
        }
        #[cfg(feature = "metrics")]
        self.report_metrics(); // shows the new status
        Ok(Some(Started { node_id: self.node_id(), address }))
    }

    /// Leaves the cluster; returns once everything is closed.
    pub(crate) async fn stop(self: &Arc<Self>) {
        // Direct messages end with the run. The stop goes on even if this future is dropped meanwhile.
        let mut stop = PendingStop(Some(self));
        if self.run().is_some() {
            let _ = self.ask_keeper(KeeperDuty::Flush).await;
        }
        stop.0 = None;
        self.lifecycle.ended(self.begin_stop()).await;
    }

    /// Returns the id of the run that stops.
    fn begin_stop(self: &Arc<Self>) -> u64 {
        #[cfg(feature = "metrics")]
        self.report_metrics(); // the counters end with the run
        self.announce(Transition::Leave);
        let (run_id, duty) = self.lifecycle.begin_stop();
        match duty {
            StopDuty::Leave(run) => self.close_down(run_id, run),
            StopDuty::CancelStart => {
                // The start's future may never be polled again. If it is opening a run right now, it closes that first.
                let _no_start = lock(&self.updating);
                self.end(run_id);
            }
            StopDuty::End => self.end(run_id),
            StopDuty::Wait => {}
        }
        run_id
    }

    /// Ends the run like a killed process. The handle can be started again.
    #[cfg(feature = "testing")]
    pub(crate) fn crash(&self) {
        self.end(self.lifecycle.run_id());
        self.peers.forget();
    }

    /// Called when the last handle is dropped: peers see a crash, and readers' streams end.
    pub(crate) fn abandon(&self) {
        lock(&self.last_seen).close();
        self.end(self.lifecycle.run_id());
        self.subscribers.close();
        self.watchers.close();
        self.providers.close();
        self.channels.close();
        self.threads.close();
    }

    /// Returns the identity to start with, and an epoch greater than every earlier one.
    fn begin_epoch(&self, remembered: u64) -> Result<(Identity, u64), Error> {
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
        let last = [settings.last_epoch, remembered].into_iter().filter(is_usable).max().unwrap_or(0);
        // Random, because the file may be an old one, from which another run has started. The two would share dots.
        let step = fastrand::Rng::with_seed(clock::entropy()).u64(1..=proto::EPOCH_STEP_MAX_MS);
        let is_from_file = last > settings.last_epoch && last >= now;
        let epoch = now.max(last.saturating_add(if is_from_file { step } else { 1 }));
        settings.last_epoch = epoch;
        Ok((identity, epoch))
    }

    async fn advertised_ip(&self) -> Option<IpAddr> {
        let setup = self.setup();
        discovery::advertise::resolve_first(setup.checked.advertise.as_ref()?, setup.config.bind_address)
            .await
    }

    fn state_file(&self) -> Option<persistence::state_file::StateFile> {
        let config = &self.setup().config;
        let dir = config.state_dir.as_ref()?;
        Some(persistence::state_file::StateFile::of(dir, &self.node_id, config.persist_state, &self.writing))
    }

    /// Returns the saved state, and the fault if it could not be read.
    async fn read_state_file(&self) -> (persistence::state_file::SavedState, Option<ReadFault>) {
        let (Some(file), Some(identity)) = (self.state_file(), self.identity()) else {
            return (persistence::state_file::SavedState::default(), None);
        };
        let late = file.kept(&format_args!("it was not read within {READ_MAX:?}"));
        let reading = spawn_blocking(move || file.read(identity.cluster_name()));
        let read = timeout(READ_MAX, reading).await.ok().and_then(Result::ok);
        read.unwrap_or((persistence::state_file::SavedState::default(), Some(late)))
    }

    /// Loads saved state into a new run, then starts the task that writes the state file.
    async fn restore(
        self: &Arc<Self>,
        run: &Arc<Running>,
        saved: persistence::state_file::SavedState,
        fault: Option<ReadFault>,
    ) {
        let file = self.state_file();
        let has_file = file.is_some();
        if !has_file && saved.is_empty() {
            return;
        }
        run.expect_peers(&saved.summary);
        let new = Arc::clone(run);
        let restoring = spawn_blocking(move || {
            saved.restore(&new);
            fault.or_else(|| file?.check_access())
        });
        let Ok(fault) = restoring.await else { return };
        run.saving.is_unread.store(matches!(fault, Some(ReadFault::Kept(_))), SeqCst);
        if let Some(ReadFault::Kept(fault) | ReadFault::SetAside(fault)) = fault {
            self.report_state_file_fault(fault);
        }
        if has_file {
            run.saving.is_restored.store(true, SeqCst);
            run.spawn(persistence::state_file::write_periodically(Arc::downgrade(run), Arc::downgrade(self)));
        }
    }

    pub(crate) fn add_seed_source(&self, source: Arc<dyn SeedSource>) {
        let mut sources = lock(&self.sources);
        sources.all.push(Arc::clone(&source));
        // Checked under the lock: a concurrent start has either read the list already or will see this source.
        if let Some(run) = self.run().filter(|run| run.run_id == sources.asked_in) {
            let (first, _) = tokio::sync::mpsc::channel(1); // nobody waits for it
            run.spawn(discovery::seeds::contact(Arc::downgrade(&run), SeedOrigin::Source(source), first));
        }
    }

    /// Waits until a seed admits this node, a peer connects, all seeds have failed, or `FIRST_ROUND` is over.
    ///
    /// A duplicate node id is an error only if no seed admits us: one bad member must not keep others from starting.
    async fn first_round(self: &Arc<Self>, run: &Arc<Running>) -> Result<(), Error> {
        run.first_claim().await?;
        let mut others: Vec<_> = {
            let mut sources = lock(&self.sources);
            sources.asked_in = run.run_id;
            sources.all.iter().cloned().map(SeedOrigin::Source).collect()
        };
        let known: Vec<_> = run.peers.all().into_iter().map(|(peer, _)| peer).collect();
        if !known.is_empty() {
            others.push(SeedOrigin::Known(known));
        }
        #[cfg(feature = "authority")]
        others.extend(self.seeds_of_issuer());
        let mut outcomes = self.start_background(run, others);
        run.step(Protocol::look_for_others);
        let round = async {
            while let Some(outcome) = outcomes.recv().await {
                if matches!(outcome, SeedOutcome::Joined(_)) {
                    return;
                }
            }
        };
        tokio::select! {
            _ = timeout(FIRST_ROUND, round) => {}
            () = run.met() => {}
        }
        match run.incumbent() {
            Some(incumbent) => Err(Error::DuplicateNodeId { node_id: self.node_id(), incumbent }),
            None => Ok(()),
        }
    }

    /// Spreads the leave on the run's runtime and ends the run from a thread, so that a stop completes even if its
    /// future is dropped or the runtime is gone or stalled.
    fn close_down(self: &Arc<Self>, run_id: u64, run: Arc<Running>) {
        let (alive, gone) = mpsc::channel::<()>();
        let leaving = Arc::clone(&run);
        let file = self.state_file();
        run.runtime.spawn(async move {
            leaving.note_peers();
            // Concurrently, so that a slow disk does not delay the leave, nor the leave the file.
            let write = async {
                if let Some(file) = file
                    && leaving.saving.is_restored.load(SeqCst)
                    && let Err(error) =
                        persistence::state_file::write(Arc::clone(&leaving), file.clone()).await
                {
                    tracing::warn!(
                        target: "phalanx::driver",
                        fault = file.fault(&error),
                        advice = "check the free space and the permissions of state-dir",
                        "stopping without saving the state file"
                    );
                }
            };
            tokio::join!(leaving.leave(), write);
            drop(alive);
        });
        let driver = Arc::clone(self);
        let thread = std::thread::Builder::new().name("phalanx-stop".into()).spawn(move || {
            let _ = gone.recv_timeout(STOP_MAX); // ends when the sender does
            // A writer of the state file finishes first or finds the run ended: the file never changes after a stop.
            let writing = persistence::state_file::lock_within(&driver.writing, QUIESCE_MAX);
            run.kill();
            drop(writing);
            let removals = driver.providers.rest(QUIESCE_MAX);
            lock(&driver.last_seen).extend(removals);
            driver.end(run_id);
        });
        if let Err(error) = thread {
            tracing::warn!(
                target: "phalanx::driver",
                error = %OneLine(&error),
                advice = "raise TasksMax or LimitNOFILE (ulimit -u, -n), and restart the process",
                "no thread for a graceful stop; stopping without a leave"
            );
            self.end(run_id);
        }
    }

    /// Ends a run at any stage. Anything still open is closed as in a crash.
    fn end(&self, run_id: u64) {
        let has_ended = self.lifecycle.end(run_id, |run| {
            run.kill();
            tracing::info!(target: "phalanx::node", node = %self.node_id(), "the node has stopped");
            self.publish_own(EventKind::ClusterStopped, EventData::None);
        });
        if has_ended {
            #[cfg(feature = "metrics")]
            self.report_metrics();
        }
    }

    // Reading.

    pub(crate) fn status(&self) -> Status {
        self.lifecycle.status()
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.setup().config.enabled
    }

    /// Whether the node runs by its status, but its runtime does not run its tasks.
    pub(crate) fn is_stalled(&self) -> bool {
        self.run().is_some_and(|run| run.is_stalled())
    }

    pub(crate) fn node_id(&self) -> NodeId {
        self.node_id.clone()
    }

    pub(crate) fn identity(&self) -> Option<Identity> {
        lock(&self.settings).identity.clone()
    }

    /// The run that accepts commands.
    fn run(&self) -> Option<Arc<Running>> {
        self.lifecycle.running()
    }

    /// The id of the run that answers reads.
    pub(crate) fn run_id(&self) -> Option<u64> {
        self.lifecycle.readable().map(|run| run.run_id)
    }

    pub(crate) fn members(&self) -> Membership {
        self.lifecycle.members()
    }

    /// The members whose tags match, each with the time of its last change; `None` if the node is not running.
    pub(crate) fn presences(
        &self,
        fits: impl Fn(&BTreeMap<String, String>) -> bool,
    ) -> Option<Vec<(NodeId, Presence, Instant)>> {
        self.lifecycle.readable()?.presences(fits)
    }

    /// Reads from the core; `None` if the node is not running.
    pub(crate) fn read<R>(&self, read: impl FnOnce(&Protocol) -> R) -> Option<R> {
        self.lifecycle.readable()?.read(read)
    }

    pub(crate) fn local_node(&self) -> NodeInfo {
        if let Some(running) = self.read(Protocol::local_node) {
            return running;
        }
        let setup = self.setup();
        let tags = lock(&self.settings).tags.clone();
        let identity = self.identity();
        NodeInfo {
            node_id: self.node_id(),
            address: setup.config.bound(),
            incarnation: 0,
            epoch: 0,
            status: NodeStatus::Left,
            join_time: self.made,
            last_seen: self.made,
            last_probe: None,
            reached_through: None,
            zone: setup.config.zone.clone(),
            tags,
            rtt: None,
            certificate_end: identity.as_ref().map(Identity::not_after),
            renew_by: identity.as_ref().map(Identity::renew_by),
        }
    }

    pub(crate) fn explain(&self, node: &NodeId) -> Option<Explanation> {
        self.lifecycle.readable()?.explain(node)
    }

    // Commands.

    /// Gives the core a command; `None` if the node does not run.
    pub(crate) fn command<R>(&self, command: impl FnOnce(&mut Protocol, Now) -> R) -> Option<R> {
        self.run()?.command(command)
    }

    pub(crate) fn next_version(&self) -> u64 {
        self.versions.tick_for_program(proto::time::wall_ms(clock::wall_now()))
    }

    pub(crate) fn set_tags(&self, tags: BTreeMap<String, String>) {
        let _guard = lock(&self.updating);
        self.put_tags(tags);
    }

    /// Like `set_tags`, for callers that hold `updating`.
    fn put_tags(&self, tags: BTreeMap<String, String>) {
        // If the node is not running, the next start announces them.
        self.command(|protocol, now| protocol.set_tags(tags.clone(), now));
        lock(&self.settings).tags = tags;
    }

    // Readers and user code.

    /// Publishes an event about this node.
    fn publish_own(&self, kind: EventKind, data: EventData) {
        self.publish(ClusterEvent::new(kind, Some(self.node_id()), clock::wall_now(), data));
    }

    fn publish(&self, event: ClusterEvent) {
        monitoring::log::event(&self.node_id, &event);
        match &event.data {
            EventData::Started { .. } => self.watchers.notify_tables(&TableInput::Reset),
            EventData::Switched { state_type, .. } => {
                self.watchers.notify_tables_of(&TableInput::Reset, |of| of.as_str() == state_type);
            }
            _ if event.kind == EventKind::ClusterStopped => self.watchers.notify_tables(&TableInput::Reset),
            _ => {}
        }
        self.subscribers.publish(event);
    }

    /// Lets the core find out whether a type's records have any listeners.
    fn audience(&self) -> RecordListeners {
        let subscribers = Arc::clone(&self.subscribers);
        let watchers = Arc::clone(&self.watchers);
        let providers = Arc::clone(&self.providers);
        let arrivals = Arc::clone(&self.arrivals);
        RecordListeners::new(move |of| {
            let records = providers.has(of);
            let has_readers = arrivals.has_readers() || subscribers.has_readers() || watchers.watch(of);
            let changes = has_readers || (records && delivery::operator_writes::is_operator());
            Heard { changes, records }
        })
    }

    /// Publishes a record change. A million may arrive at once, so records are cloned only for actual readers.
    fn publish_change(&self, change: &StateChange) {
        self.watchers.publish(change);
        self.arrivals.note(change, &self.node_id);
        if let Some(record) = change.record()
            && self.subscribers.has_readers()
        {
            let removed = !matches!(change, StateChange::Put { .. });
            let source = record.source_node.clone();
            let record = Box::new(record.clone());
            let data = EventData::State { record, removed };
            let event = ClusterEvent::new(EventKind::StateChanged, Some(source), clock::wall_now(), data);
            self.subscribers.publish(event);
        }
    }

    pub(crate) fn subscribe(&self, callback: Box<dyn Fn(&ClusterEvent) + Send + Sync>) -> Subscription {
        self.subscribers.subscribe(callback)
    }

    pub(crate) fn events(&self) -> EventStream {
        EventStream(self.subscribers.stream(|_| true))
    }

    /// Reserves types for one table.
    pub(crate) fn attach(&self, types: &[StateType]) -> Result<(), Error> {
        let mut tables = lock(&self.tables);
        if let Some(state_type) = types.iter().find(|state_type| tables.contains(state_type)) {
            return Err(Error::TableAttached { state_type: state_type.to_string() });
        }
        tables.extend(types.iter().cloned());
        Ok(())
    }

    pub(crate) fn detach(&self, types: &[StateType]) {
        lock(&self.tables).retain(|state_type| !types.contains(state_type));
    }

    pub(crate) fn watch(self: &Arc<Self>, state_type: &StateType) -> StateStream {
        StateStream::new(self, state_type, FEED_LEN_MAX, ChangeReader::Program)
    }

    /// Watches a type for a table, which also receives the records of dead nodes.
    pub(crate) fn watch_for_table(self: &Arc<Self>, state_type: &StateType, room: usize) -> StateStream {
        StateStream::new(self, state_type, room, ChangeReader::Feed)
    }

    pub(crate) fn register_provider(
        self: &Arc<Self>,
        provider: Arc<dyn StateProvider>,
        check: impl FnOnce(&StateType) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let state_type = provider.provider_type(); // user code: before any lock
        check(&state_type)?;
        self.providers.register(Worker::new(state_type, provider, self))?.start_thread();
        Ok(())
    }

    pub(crate) fn has_provider(&self, state_type: &StateType) -> bool {
        self.providers.has(state_type)
    }

    /// The provided type of this name, unless both a shared and a per-node type have it.
    pub(crate) fn provided_type(&self, name: &str) -> Option<StateType> {
        self.providers.only_named(name)
    }

    pub(crate) fn unregister_provider(&self, state_type: &StateType) -> bool {
        self.providers.unregister(state_type)
    }
}
