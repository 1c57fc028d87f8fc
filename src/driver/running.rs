//! One run of a node, from `start` to `stop`: the core behind its lock, the transport and the tasks.
//!
//! Every input goes through `step`, which performs the outputs before it unlocks, so effects keep their order. Nothing
//! blocks or logs under the lock: a log subscriber may block, or read from the cluster.

use std::{
    collections::{BTreeMap, HashMap},
    future::poll_fn,
    net::{IpAddr, SocketAddr},
    pin::Pin,
    sync::{
        Arc, Mutex, OnceLock, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::{
    runtime::Handle,
    sync::{Notify, mpsc, oneshot, watch},
    task::AbortHandle,
    time::{Instant, Sleep, sleep_until, timeout},
};
use tracing::level_filters::LevelFilter;

use crate::{
    Error, Holders, Identity, NodeId, ProbeOutcome, StateType, Status,
    driver::{
        Driver, Presence, TableInput,
        core_clock::CoreClock,
        delivery::operator_writes,
        discovery::{
            known_peers::KnownPeers,
            routes::{self, AddressHints},
        },
        identity::{
            crypto::{IdentityCrypto, term_of},
            reload,
        },
        monitoring::{link_history::LinkHistory, log},
        persistence::saved_crls::UnsavedLists,
        yielding::WorkTurn,
    },
    identity::{InForce, Policy},
    net::{NetConfig, Transport, TransportHost},
    proto::{CoreCrypto, Now, Output, Protocol, ProtocolConfig, Time, revocation_lists::List},
    types::error::OneLine,
    util::{
        clock,
        step_lock::StepLock,
        sync::{DeferredLogs, lock},
    },
    wire::CloseCode,
};

#[cfg(feature = "metrics")]
use crate::metrics::Meter;

/// Time limit for the leave to be acknowledged. The core gives up earlier by itself.
const LEAVE_MAX: Duration = Duration::from_millis(2_500);
/// The sleep of the timer task if the core has no deadline.
const ALARM_MAX: Duration = Duration::from_secs(3_600);
/// A node whose timer is this late does not run. By default its peers declare it dead after that time.
const STALLED: Duration = Duration::from_secs(3);
/// Revocation lists from peers that may wait for verification, at most 16 MiB each.
const LISTS_WAITING_MAX: usize = 4;

/// The state that an unsynced node serves from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fallback {
    /// The state was whole when it was saved. The cluster may have changed since.
    Saved,
    /// The state is the one that the previous process has served from.
    Inherited,
    /// The process that handed the state over was synced, and all of its peers had left.
    Latest,
}

/// A run's progress in saving.
#[derive(Default)]
pub(super) struct Saving {
    /// The saved state is loaded, so a new file would lack nothing.
    pub(super) is_restored: AtomicBool,
    /// The saved state had all of the cluster's records.
    pub(super) was_whole: AtomicBool,
    /// A state file exists that this run could not read.
    pub(super) is_unread: AtomicBool,
    pub(super) lists: UnsavedLists,
    /// The reason why the last write has failed.
    pub(super) fault: Mutex<Option<String>>,
}

pub(crate) struct Running {
    pub(super) this: Weak<Self>,
    driver: Weak<Driver>,
    pub(super) run_id: u64,
    pub(super) clock: CoreClock,
    core: StepLock<Option<Core>>,
    pub(super) turn: WorkTurn,
    /// No type of records is signed. That cannot change during a run.
    pub(super) signs_nothing: bool,
    pub(super) last_stream: AtomicU64,
    pub(super) peers: Arc<KnownPeers>,
    pub(super) asked: Mutex<SeedWakers>,
    pub(super) saving: Saving,
    pub(super) fallback: OnceLock<Fallback>,
    pub(super) runtime: Handle,
    /// Another process has taken over the node.
    has_retired: AtomicBool,
    /// `None` once the run has ended.
    tasks: Mutex<Option<Vec<AbortHandle>>>,
    leave_spread: watch::Sender<bool>,
    /// The number of peers in the first sync, once tables and providers have applied it.
    pub(super) synced: Arc<watch::Sender<Option<usize>>>,
    /// The number of the oldest local write still in the outbox. Only updated while it has receivers.
    waiting: watch::Sender<u64>,
    pub(super) crypto: Arc<IdentityCrypto>,
    /// Revocation lists from peers, which are too slow to verify under the lock.
    lists: mpsc::Sender<(NodeId, List)>,
    pub(super) history: Mutex<BTreeMap<NodeId, LinkHistory>>,
    /// The address of another live process with this node's id, according to a seed.
    incumbent: Mutex<Option<String>>,
    /// A seed has admitted this node.
    is_admitted: AtomicBool,
    /// A peer has connected, in either direction.
    pub(super) is_connected: watch::Sender<bool>,
    pub(super) bound: SocketAddr,
    pub(super) address_hints: AddressHints,
    pub(super) node_id: NodeId,
    pub(super) cluster: String,
    pub(super) epoch: u64,
    #[cfg(feature = "metrics")]
    pub(super) meter: Meter,
}

struct Core {
    protocol: Protocol,
    transport: Transport,
    /// The latest time passed to the core. In tests, threads outside the runtime read a different clock.
    latest: Time,
    /// Wakes the timer task. Inputs move it themselves, since waking the task for that would cost more than the input.
    alarm: Pin<Box<Sleep>>,
    /// The deadline of `alarm`; `None` once it has rung.
    armed: Option<Time>,
    /// The membership revision that tables were last notified of.
    presence: u64,
    tickets: HashMap<u64, oneshot::Sender<Holders>>,
    last_ticket: u64,
    /// A hand-over is in progress, so commands would be lost.
    is_sealed: bool,
    /// The peak length of each protocol queue since the last report.
    #[cfg(feature = "metrics")]
    longest: [usize; crate::proto::QUEUES],
}

impl Running {
    /// Binds the socket and starts the core on the current runtime, which `runtime::check` must have checked.
    pub(super) fn open(
        driver: &Arc<Driver>,
        run_id: u64,
        identity: &Identity,
        epoch: u64,
        advertised: Option<IpAddr>,
        port: Option<u16>,
        host: Arc<dyn TransportHost>,
    ) -> Result<Arc<Self>, Error> {
        let runtime = Handle::try_current().map_err(|_| Error::NoRuntime)?;
        let setup = driver.setup();
        let config = &setup.config;
        let policy = config.tls.policy();
        identity.check_usable(policy, clock::wall_now())?;
        identity.check_zone(config.zone.as_deref())?; // it may differ from the configured identity
        let in_force = InForce::new(identity, policy)?;
        let crypto = Arc::new(IdentityCrypto { in_force: in_force.clone(), key: Mutex::default() });
        let mut bind = config.bound();
        if bind.port() == 0
            && let Some(port) = port
        {
            bind.set_port(port);
        }
        let net = NetConfig {
            bind,
            cluster: identity.cluster_name().into(),
            node_id: driver.node_id(),
            max_connections: config.max_connections,
            has_zone: config.zone.is_some(),
        };
        let clock = CoreClock::new();
        let transport = Transport::bind(net.clone(), in_force, host)?;
        let bound = transport.local_address();
        let advertised = match setup.checked.advertise.as_ref().zip(advertised) {
            Some((advertise, ip)) => advertise.at(ip, bound),
            None => routes::at_start(bound, &setup.checked.seeds),
        };
        let settings = driver.protocol_config(net.cluster.clone(), advertised, epoch);
        let signs_nothing = settings.signs_nothing();
        let mut protocol = Protocol::new(
            settings,
            Arc::clone(&crypto) as Arc<dyn CoreCrypto>,
            clock::entropy(),
            clock.now(),
        );
        protocol.set_listeners(driver.audience());
        protocol.set_clock(driver.versions.share());
        protocol.take_lists(reload::lists_of(identity), clock.now());
        protocol.note_own_term(term_of(identity));
        let (lists, lists_of_peers) = mpsc::channel(LISTS_WAITING_MAX);
        let core = Core {
            protocol,
            transport,
            latest: Time::ZERO,
            alarm: Box::pin(sleep_until(clock::monotonic())),
            armed: None,
            presence: 0,
            tickets: HashMap::new(),
            last_ticket: 0,
            is_sealed: false,
            #[cfg(feature = "metrics")]
            longest: [0; crate::proto::QUEUES],
        };
        let run = Arc::new_cyclic(|this| Self {
            this: this.clone(),
            driver: Arc::downgrade(driver),
            run_id,
            clock,
            core: StepLock::new(Some(core)),
            turn: WorkTurn::default(),
            signs_nothing,
            last_stream: AtomicU64::new(0),
            peers: Arc::clone(&driver.peers),
            asked: Mutex::default(),
            saving: Saving::default(),
            fallback: OnceLock::new(),
            runtime,
            has_retired: AtomicBool::new(false),
            tasks: Mutex::new(Some(Vec::new())),
            leave_spread: watch::Sender::new(false),
            synced: Arc::new(watch::Sender::new(None)),
            waiting: watch::Sender::new(u64::MAX),
            crypto,
            lists,
            history: Mutex::default(),
            incumbent: Mutex::default(),
            is_admitted: AtomicBool::new(false),
            is_connected: watch::Sender::new(false),
            bound,
            address_hints: AddressHints::new(&setup.checked.seeds),
            #[cfg(feature = "metrics")]
            meter: Meter::new(&net.node_id),
            node_id: net.node_id,
            cluster: net.cluster,
            epoch,
        });
        run.spawn(run_timer(RuntimeGuard(Arc::downgrade(&run))));
        run.spawn(reload::judge_lists(Arc::downgrade(driver), lists_of_peers));
        run.spawn(reload::take_authorities(Arc::downgrade(driver), Arc::clone(run.crypto.in_force.shown())));
        Ok(run)
    }

    pub(super) fn driver(&self) -> Option<Arc<Driver>> {
        self.driver.upgrade()
    }

    pub(super) fn advertised(&self) -> SocketAddr {
        self.read(|protocol| protocol.local_node().address).unwrap_or(self.bound)
    }

    /// Spawns a task that is aborted when the run ends.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        let handle = self.runtime.spawn(task).abort_handle();
        match &mut *lock(&self.tasks) {
            Some(tasks) => {
                tasks.retain(|task| !task.is_finished());
                tasks.push(handle.clone());
            }
            None => handle.abort(),
        }
        handle
    }

    pub(super) fn reconfigure(&self, settings: &ProtocolConfig) {
        if let Some(transport) = self.transport() {
            transport.set_connections_max(settings.max_connections);
        }
        self.step(|protocol, now| protocol.reconfigure(settings, now));
    }

    /// Refuses all further commands.
    #[cfg(unix)]
    pub(super) fn seal(&self) {
        if let Some(core) = &mut *self.core.lock() {
            core.is_sealed = true;
        }
    }

    /// Like `step`, for the application's commands, which are also refused during a hand-over.
    pub(super) fn command<R>(&self, command: impl FnOnce(&mut Protocol, Now) -> R) -> Option<R> {
        self.step_if(|core| !core.is_sealed, |core, now| command(&mut core.protocol, now))
    }

    /// Passes one input to the core and performs its outputs. `None` once the run has ended.
    pub(super) fn step<R>(&self, input: impl FnOnce(&mut Protocol, Now) -> R) -> Option<R> {
        self.step_if(|_| true, |core, now| input(&mut core.protocol, now))
    }

    /// Lets a thread that waits for the core go first. A long job calls this before each of its steps.
    pub(super) fn give_way(&self) {
        self.core.give_way();
    }

    fn step_if<R>(
        &self,
        may: impl FnOnce(&Core) -> bool,
        input: impl FnOnce(&mut Core, Now) -> R,
    ) -> Option<R> {
        let mut slot = self.core.lock();
        let core = slot.as_mut().filter(|core| may(core))?;
        let now = core.now(self.clock);
        let result = input(core, now);
        self.feed_key(&mut core.protocol, now);
        let lines = self.settle(core);
        #[cfg(feature = "metrics")]
        core.note_queues();
        #[cfg(feature = "metrics")]
        let samples = core.protocol.take_samples();
        drop(slot); // recorders and log subscribers run unlocked
        #[cfg(feature = "metrics")]
        self.meter.record(&samples);
        drop(lines);
        Some(result)
    }

    /// Polls the timer. Yields `true` when it rings, and `false` once the run has ended.
    fn poll_alarm(&self, cx: &mut Context<'_>) -> Poll<bool> {
        let mut slot = self.core.lock();
        let Some(core) = slot.as_mut() else { return Poll::Ready(false) };
        ready!(core.alarm.as_mut().poll(cx));
        core.armed = None;
        Poll::Ready(true)
    }

    /// Performs the core's outputs and rearms the timer.
    fn settle(&self, core: &mut Core) -> DeferredLogs<'_> {
        let mut lines = DeferredLogs::default();
        if let Some(driver) = self.driver.upgrade() {
            let presence = core.protocol.presence_revision();
            if core.presence != presence {
                core.presence = presence;
                // Before the outputs, so that the snapshot has an event's change, and tables see a node revive before
                // they see its records.
                driver.lifecycle.update_members(self.run_id, |before| core.protocol.live_members(before));
                driver.watchers.notify_tables(&TableInput::Members);
            }
            while let Some(output) = core.protocol.poll_output() {
                self.perform(core, &driver, output, &mut lines);
            }
            // Never the last reference, whose drop would lock again: the caller holds a handle or the run.
            drop(driver);
        }
        if self.waiting.receiver_count() > 0 {
            let (_, waiting) = core.protocol.written_and_waiting();
            self.waiting.send_if_modified(|oldest| {
                let has_changed = *oldest != waiting;
                *oldest = waiting;
                has_changed
            });
        }
        if let Some(news) = self.crypto.take_news() {
            lines.push(move || match news {
                Ok(()) => tracing::info!(target: "phalanx::driver::running", "the private key signs again"),
                Err(error) => tracing::warn!(
                    target: "phalanx::driver::running",
                    error = %OneLine(&error),
                    advice = "check the signing device, and that the certificate matches its key",
                    "the private key refuses to sign"
                ),
            });
        }
        let next = core.protocol.poll_timeout();
        if core.armed != next {
            core.armed = next;
            let deadline = next.and_then(|next| self.clock.instant(next));
            core.alarm.as_mut().reset(deadline.unwrap_or_else(|| clock::monotonic() + ALARM_MAX));
        }
        lines
    }

    /// Reads from the core. `None` once the run has ended.
    pub(super) fn read<R>(&self, read: impl FnOnce(&Protocol) -> R) -> Option<R> {
        self.core.lock().as_ref().map(|core| read(&core.protocol))
    }

    /// Whether the runtime has stopped running the node's tasks.
    pub(super) fn is_stalled(&self) -> bool {
        let due = self.read(Protocol::poll_timeout).flatten();
        due.is_some_and(|due| self.clock.now().time.since(due) > STALLED)
    }

    pub(super) fn presences(
        &self,
        fits: impl Fn(&BTreeMap<String, String>) -> bool,
    ) -> Option<Vec<(NodeId, Presence, Instant)>> {
        let presences = self.read(|protocol| protocol.presences(fits))?.into_iter();
        let since = |(id, presence): (NodeId, Presence)| {
            let since = self.clock.instant(presence.since).unwrap_or_else(clock::monotonic);
            (id, presence, since)
        };
        Some(presences.map(since).collect())
    }

    fn perform<'a>(&'a self, core: &mut Core, driver: &Driver, output: Output, lines: &mut DeferredLogs<'a>) {
        let transport = &core.transport;
        match output {
            Output::Send { to, bytes } => {
                transport.send(&to, bytes); // drops are counted
            }
            Output::SendOnStream { to, bytes } => {
                transport.send_on_stream(&to, bytes);
            }
            Output::Dial { to, address } => transport.dial(&to, address),
            Output::Redial { to, address } => transport.redial(&to, address),
            Output::DialMissing { to, address } => transport.dial_missing(&to, address),
            Output::ProbePort { of, address, probe } => transport.probe_port(of, address, probe),
            Output::AskSeed { number } => lock(&self.asked).wake(number),
            Output::SeenAt { by, address } => {
                lines.push(move || self.note_seen_at(&by, address));
            }
            Output::ClockDiffers { node, by, is_ahead } => {
                lines.push(move || log::wrong_clock(&self.node_id, &node, by, is_ahead));
            }
            Output::OldState(age) => lines.push(move || log::old_state(&self.node_id, age)),
            Output::Orders(news) => lines.push(move || log::orders(&self.node_id, &news)),
            Output::OpenStream { to, stream } => transport.open_stream(&to, stream),
            Output::Frame { stream, bytes } => transport.send_frame(stream, bytes),
            Output::Finish { stream } => transport.finish(stream),
            Output::Reset { stream } => transport.reset(stream),
            Output::Close { peer, code, reason } => transport.close(&peer, code, reason),
            Output::Release { peer } => transport.release(&peer),
            Output::Probed { peer, probe, took, outcome } => {
                if outcome == ProbeOutcome::Reached {
                    let peer = peer.clone();
                    lines.push(move || self.note_unreachable(&peer));
                }
                // Only the global level: `enabled!` would call subscribers under the lock.
                if LevelFilter::current() >= LevelFilter::DEBUG {
                    let zone = core.protocol.node(&peer).and_then(|node| node.zone);
                    lines.push(move || {
                        log::probe(&self.node_id, &peer, zone.as_deref(), probe, took, outcome);
                    });
                }
            }
            Output::Event(event) => {
                let logged = event.clone();
                lines.push(move || log::event(&self.node_id, &logged));
                driver.subscribers.publish(event);
            }
            Output::Apply(delivery) => {
                // Woken under the lock, the thread could preempt this one and then wait for it.
                if let Some(worker) = driver.providers.apply(delivery) {
                    lines.push_first(move || worker.wake());
                }
            }
            Output::Change(change) => {
                self.turn.note_change();
                driver.publish_change(&change);
                if let Some(record) = operator_writes::written(&core.protocol, &change)
                    && let Some(worker) = driver.providers.apply(record.into())
                {
                    lines.push_first(move || worker.wake());
                }
            }
            Output::Stored(change, epoch) => driver.watchers.publish_stored(&change, epoch),
            Output::NodeFailed(node) => driver.providers.node_failed(&node),
            Output::Forgotten(node) => lines.push(move || {
                lock(&self.history).remove(&node);
            }),
            Output::AskProviders => driver.providers.ask(),
            Output::Confirmed { ticket, holders } => {
                if let Some(waiting) = core.tickets.remove(&ticket) {
                    let _ = waiting.send(holders); // the caller may be gone
                }
            }
            Output::Synced { peers } => self.finish_sync(driver, peers),
            // If the queue is full, the next announcement brings the list again.
            Output::List { from, list } => {
                let _ = self.lists.try_send((from, list));
            }
            Output::LeaveSpread => {
                self.leave_spread.send_replace(true);
            }
        }
    }

    /// Asks which nodes store a record. The answer arrives within `limit`, unless the run ends.
    pub(super) fn confirm(
        &self,
        state_type: &StateType,
        key: &str,
        limit: Duration,
    ) -> Option<oneshot::Receiver<Holders>> {
        let (send, receive) = oneshot::channel();
        let confirm = |core: &mut Core, now| {
            core.last_ticket += 1;
            core.tickets.insert(core.last_ticket, send);
            core.protocol.confirm(state_type, key, limit, core.last_ticket, now);
        };
        self.step_if(|_| true, confirm)?;
        Some(receive)
    }

    pub(super) fn waiting(&self) -> watch::Receiver<u64> {
        self.waiting.subscribe()
    }

    /// Wakes the receivers of `waiting`, because the key has answered or was replaced.
    pub(super) fn note_progress(&self) {
        self.waiting.send_modify(|_| ());
    }

    pub(super) fn synced(&self) -> watch::Receiver<Option<usize>> {
        self.synced.subscribe()
    }

    /// Dials a seed. Returns the peer that admitted us, or `None` if the address leads to this node.
    pub(super) async fn dial_seed(
        &self,
        address: SocketAddr,
        patience: Duration,
    ) -> Result<Option<NodeId>, Error> {
        let transport = self.transport().ok_or(Error::NotRunning)?;
        let dialled = transport.dial_seed_within(address, patience).await;
        if let Some(at) = dialled.as_ref().err().and_then(incumbent) {
            *lock(&self.incumbent) = Some(at);
        }
        let peer = dialled?;
        if peer == self.node_id {
            return Ok(None);
        }
        self.is_admitted.store(true, Relaxed);
        Ok(Some(peer))
    }

    /// Waits for the first connection to a peer.
    pub(super) async fn met(&self) {
        let _ = self.is_connected.subscribe().wait_for(|is_connected| *is_connected).await; // `self` owns the sender
    }

    /// The address of another live process with this node's id, unless some seed has admitted us.
    pub(super) fn incumbent(&self) -> Option<String> {
        let incumbent = lock(&self.incumbent).clone();
        if self.is_admitted.load(Relaxed) { None } else { incumbent }
    }

    pub(super) fn transport(&self) -> Option<Transport> {
        self.core.lock().as_ref().map(|core| core.transport.clone())
    }

    pub(super) fn remote_of(&self, node: &NodeId) -> Option<SocketAddr> {
        self.transport()?.link(node).map(|link| link.remote)
    }

    /// The name, length and peak since the last call of each protocol and transport queue.
    #[cfg(feature = "metrics")]
    pub(super) fn queues(&self) -> Vec<(&'static str, usize, usize)> {
        let mut slot = self.core.lock();
        let Some(core) = slot.as_mut() else { return Vec::new() };
        let longest = std::mem::take(&mut core.longest);
        let own = core.protocol.queues().into_iter().zip(longest);
        own.map(|((name, length), most)| (name, length, most)).chain(core.transport.queues()).collect()
    }

    /// Passes a peer's message or frame to the core. Returns the number of records in it.
    #[cfg_attr(
        not(feature = "metrics"),
        expect(unused_variables, reason = "only metrics tell the two apart")
    )]
    pub(super) fn take(&self, way: &'static str, input: impl FnOnce(&mut Protocol, Now)) -> u64 {
        #[cfg(feature = "metrics")]
        let mut took = Duration::ZERO;
        let taken = self.step(|protocol, now| {
            #[cfg(feature = "metrics")]
            let begun = clock::monotonic();
            let before = protocol.records_taken();
            input(protocol, now);
            #[cfg(feature = "metrics")]
            (took = begun.elapsed());
            protocol.records_taken() - before
        });
        #[cfg(feature = "metrics")]
        if taken > Some(0) {
            self.meter.applied(way, took);
        }
        taken.unwrap_or(0)
    }

    /// Switches to a new identity, or keeps the old on error. Returns the number of connections closed.
    pub(super) fn reload(&self, identity: &Identity, policy: Policy) -> Result<usize, Error> {
        self.put_in_force(identity, policy, |protocol, now| {
            protocol.note_own_term(term_of(identity));
            self.crypto.note_reload();
            protocol.on_new_certificate(now);
            self.note_progress();
        })
    }

    /// Like `reload`, where only the trusted CAs, lists or policy have changed.
    pub(super) fn trust(&self, identity: &Identity, policy: Policy) -> Result<usize, Error> {
        self.put_in_force(identity, policy, |_, _| ())
    }

    fn put_in_force(
        &self,
        identity: &Identity,
        policy: Policy,
        then: impl FnOnce(&mut Protocol, Now),
    ) -> Result<usize, Error> {
        let Some(transport) = self.transport() else { return Ok(0) };
        let successor = self.crypto.in_force.successor(identity, policy, clock::wall_now())?;
        let lists = reload::lists_of(identity);
        self.step(|protocol, now| {
            // In the same step, or a record signed in between would name the old certificate.
            self.crypto.in_force.replace(successor);
            protocol.take_lists(lists, now);
            then(protocol, now);
        });
        Ok(transport.judge_again())
    }

    /// Spreads the leave, then closes every connection.
    pub(super) async fn leave(&self) {
        let mut spread = self.leave_spread.subscribe();
        if self.step(Protocol::leave).is_none() {
            return;
        }
        if timeout(LEAVE_MAX, spread.wait_for(|spread| *spread)).await.is_err() {
            tracing::warn!(
                target: "phalanx::driver::running",
                advice = "check the network if this happens at every stop",
                "no peer acknowledged the leave; peers will detect it as a failure"
            );
        }
        if self.read(Protocol::oldest_to_sign).flatten().is_some() {
            tracing::warn!(
                target: "phalanx::driver::running",
                advice = "peers lack them; write with `broadcast_many_flushed`, or set persist-state",
                "stopping with records that the key has not signed"
            );
        }
        if let Some(transport) = self.transport() {
            transport.shutdown(CloseCode::LEFT, "left").await;
        }
    }

    /// Closes the socket, aborts the tasks and wakes all waiters. Without a prior `leave`, peers see a crash.
    pub(super) fn kill(&self) {
        // First, so that `RuntimeGuard` does not mistake this for a runtime shutdown.
        let tasks = lock(&self.tasks).take();
        let core = self.core.lock().take();
        for task in tasks.into_iter().flatten() {
            task.abort();
        }
        if let Some(core) = core {
            core.transport.halt(); // a task may still hold it
            if let Some(driver) = self.driver() {
                driver.remember_records(&core.protocol);
            }
            drop(core); // outside the lock: freeing a large store is slow
        }
    }

    /// Yields the node to another process. State stays readable, but nothing is sent or received. If the socket stays
    /// open, it answers echoes as a stranger, so that peers admit the successor.
    #[cfg(unix)]
    pub(super) fn retire(&self, frees_port: bool) {
        self.has_retired.store(true, Relaxed);
        for task in lock(&self.tasks).take().into_iter().flatten() {
            task.abort();
        }
        if let Some(transport) = self.transport()
            && frees_port
        {
            transport.halt();
        }
    }

    pub(super) fn has_retired(&self) -> bool {
        self.has_retired.load(Relaxed)
    }
}

impl Core {
    fn run_timers(&mut self, now: Now) {
        self.protocol.handle_timeout_on(&|peer| self.transport.path(peer), now);
    }

    fn now(&mut self, clock: CoreClock) -> Now {
        let now = clock.now();
        self.latest = self.latest.max(now.time);
        Now { time: self.latest, wall_ms: now.wall_ms }
    }

    #[cfg(feature = "metrics")]
    fn note_queues(&mut self) {
        for (longest, (_, length)) in self.longest.iter_mut().zip(self.protocol.queues()) {
            *longest = length.max(*longest);
        }
    }
}

/// Ends the run when the runtime drops the timer task, even unpolled. A stop or kill ends the run itself.
struct RuntimeGuard(Weak<Running>);

impl Drop for RuntimeGuard {
    fn drop(&mut self) {
        let Some(run) = self.0.upgrade() else { return };
        let was_killed = lock(&run.tasks).is_none();
        if was_killed {
            return;
        }
        let Some(driver) = run.driver() else { return };
        if driver.status() != Status::Stopping {
            run.note_peers();
            driver.end(run.run_id);
        }
    }
}

/// The timer task.
async fn run_timer(guard: RuntimeGuard) {
    while let Some(run) = guard.0.upgrade() {
        let has_rung = poll_fn(|cx| run.poll_alarm(cx)).await;
        if !has_rung {
            return;
        }
        run.step_if(|_| true, Core::run_timers);
    }
}

/// Wakes the task of a seed when the core wants it dialled.
#[derive(Default)]
pub(super) struct SeedWakers {
    pub(super) last: u64,
    pub(super) waiting: BTreeMap<u64, Arc<Notify>>,
}

impl SeedWakers {
    pub(super) fn wake(&self, number: u64) {
        if let Some(waiting) = self.waiting.get(&number) {
            waiting.notify_one();
        }
    }
}

/// The address of the other process, if the refusal is for a duplicate node id. Only the code decides; the address is
/// parsed from the reason for display.
pub(super) fn incumbent(error: &Error) -> Option<String> {
    let Error::Refused { code, reason, .. } = error else { return None };
    if *code != CloseCode::DUPLICATE_ID.0 {
        return None;
    }
    let at = reason.rsplit_once(" at ").and_then(|(_, at)| at.parse::<SocketAddr>().ok());
    Some(at.map_or_else(|| "an unknown address".into(), |at| at.to_string()))
}
