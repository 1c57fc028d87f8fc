//! One run of a node, from `start` to `stop`: the core behind its lock, the transport and the
//! tasks.
//!
//! Every input goes through `step`, which performs the outputs before it unlocks, so effects keep
//! their order. Nothing blocks or logs under the lock: a log subscriber may block, or read from the
//! cluster.

pub(super) mod admission;
pub(super) mod confirmations;
mod identity_change;
pub(super) mod last_writes;
mod open;
mod outputs;
mod shutdown;
mod timer;

use std::{
    collections::{BTreeMap, HashMap},
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc, Mutex, OnceLock, Weak,
        atomic::{AtomicBool, AtomicU64},
    },
};

use phalanx_proto::{
    NodeId,
    proto::{Now, Protocol, ProtocolConfig, Time, revocation_lists::List, store::lamport::Lamport},
    types::state::Holders,
    util::small_map::SmallMap,
};
use tokio::{
    runtime::Handle,
    sync::{Notify, mpsc, oneshot, watch},
    task::AbortHandle,
    time::{Instant, Sleep},
};

use crate::{
    driver::{
        Driver, Presence,
        core_clock::{CoreClock, share_versions},
        discovery::{known_peers::KnownPeers, routes::AddressHints, seed_tracker::SeedTracker},
        identity::crypto::IdentityCrypto,
        monitoring::{
            decision_log::DecisionLog, link_history::LinkHistory, unverified_nodes::UnverifiedNodes,
        },
        persistence::progress::SaveProgress,
        yielding::WorkBudget,
    },
    net::Transport,
    util::{
        clock, log_backoff::LogBackoff, process::Process, step_lock::StepLock, sync::lock,
        task::boxed,
    },
};

#[cfg(feature = "metrics")]
use crate::{driver::monitoring::metrics_report::QueueReading, metrics::Meter};

/// The state that an unsynced node serves from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fallback {
    /// The state was complete when it was saved. The cluster may have changed since.
    Saved,
    /// The state was inherited from the previous process, which served from it.
    Inherited,
    /// The process that handed the state over was synced, and all of its peers had left.
    Latest,
}

pub(crate) struct Running {
    pub(super) weak_self: Weak<Self>,
    driver: Weak<Driver>,
    pub(super) run_id: u64,
    pub(super) clock: CoreClock,
    core: StepLock<Option<Core>>,
    pub(super) work_budget: WorkBudget,
    /// No type of records is signed. That cannot change during a run.
    pub(super) signs_nothing: bool,
    pub(super) last_stream_id: AtomicU64,
    pub(super) peers: Arc<KnownPeers>,
    pub(super) seed_wakers: Mutex<SeedWakers>,
    pub(super) seed_tracker: Mutex<SeedTracker>,
    pub(super) unverified: Mutex<UnverifiedNodes>,
    pub(super) signing_warnings: Mutex<LogBackoff>,
    /// Log back-off for records that are signed under an untrusted root.
    pub(super) unknown_signer_warnings: Mutex<LogBackoff>,
    decisions: DecisionLog,
    pub(super) saving: SaveProgress,
    pub(super) fallback: OnceLock<Fallback>,
    pub(super) runtime: Handle,
    pub(super) process: Process,
    /// A handle to the clock that the core ticks.
    version_clock: Lamport,
    /// Another process has taken over the node.
    has_retired: AtomicBool,
    /// `None` once the run has ended.
    tasks: Mutex<Option<Vec<AbortHandle>>>,
    leave_disseminated: watch::Sender<bool>,
    /// The number of times that the wait for the last writes has been extended.
    pub(super) extended_polls: AtomicU64,
    polled_dots: Mutex<last_writes::polled_dots::PolledDots>,
    /// The number of peers in the first sync, once tables and providers have applied it.
    pub(super) synced: Arc<watch::Sender<Option<usize>>>,
    /// The number of the oldest local write still in the outbox. Only updated while it has
    /// receivers.
    oldest_unsent: watch::Sender<u64>,
    pub(super) crypto: Arc<IdentityCrypto>,
    /// Revocation lists from peers, which are too slow to verify under the lock.
    unverified_crls: mpsc::Sender<(NodeId, List)>,
    pub(super) link_histories: Mutex<SmallMap<NodeId, LinkHistory>>,
    /// The address of another live process with this node's id, according to a seed.
    duplicate_address: Mutex<Option<String>>,
    /// A seed has admitted this node.
    is_admitted: AtomicBool,
    /// The start has ended, so it will not act on a refusal for a duplicate id any more.
    pub(super) has_passed_first_round: AtomicBool,
    /// Another process used this node's `state-dir` at the start.
    pub(super) shares_files: AtomicBool,
    /// A peer has connected, in either direction.
    pub(super) is_connected: watch::Sender<bool>,
    pub(super) bound_address: SocketAddr,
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
    /// The latest time passed to the core. In tests, threads outside the runtime read a different
    /// clock.
    latest_time: Time,
    /// Wakes the timer task. Each input resets it directly, since waking the task for that would
    /// cost more than the input.
    timer: Pin<Box<Sleep>>,
    /// The deadline of `timer`; `None` once it has fired.
    timer_deadline: Option<Time>,
    /// The membership revision that tables were last notified of.
    presence_revision: u64,
    /// The senders for the results of confirmations, by ticket: the number that identifies a
    /// confirmation to the core.
    pending_confirmations: HashMap<u64, oneshot::Sender<Holders>>,
    last_ticket: u64,
    /// A hand-over is in progress, so commands would be lost.
    is_sealed: bool,
    /// The peak length of each protocol queue since the last report.
    #[cfg(feature = "metrics")]
    peak_queue_lens: [usize; phalanx_proto::proto::QUEUE_COUNT],
}

impl Running {
    pub(super) fn driver(&self) -> Option<Arc<Driver>> {
        self.driver.upgrade()
    }

    pub(super) fn advertised(&self) -> SocketAddr {
        self.read_core(|protocol| protocol.local_node().address)
            .unwrap_or(self.bound_address)
    }

    /// Spawns a task that is aborted when the run ends.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        let _process = self.process.enter();
        let handle = self.runtime.spawn(boxed(task)).abort_handle();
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
        let accepts_commands = |core: &Core| !core.is_sealed;
        self.step_if(accepts_commands, |core, now| {
            command(&mut core.protocol, now)
        })
    }

    /// Passes one input to the core and performs its outputs. `None` once the run has ended.
    pub(super) fn step<R>(&self, input: impl FnOnce(&mut Protocol, Now) -> R) -> Option<R> {
        let always = |_: &Core| true;
        self.step_if(always, |core, now| input(&mut core.protocol, now))
    }

    /// Lets a thread that waits for the core go first. A long job calls this before each of its
    /// steps.
    pub(super) fn yield_core_lock(&self) {
        self.core.yield_to_waiter();
    }

    fn step_if<R>(
        &self,
        is_allowed: impl FnOnce(&Core) -> bool,
        input: impl FnOnce(&mut Core, Now) -> R,
    ) -> Option<R> {
        let _process = self.process.enter();
        let mut slot = self.core.lock();
        let core = slot.as_mut()?;
        if !is_allowed(core) {
            return None;
        }

        let now = core.advance_time(self.clock);
        share_versions(&self.process, &self.version_clock);
        let result = input(core, now);
        share_versions(&self.process, &self.version_clock);

        // Requests the pending signatures from the private key.
        self.submit_to_key(&mut core.protocol, now);
        let after_unlock = self.flush_outputs(core);

        #[cfg(feature = "metrics")]
        core.track_queue_peaks();
        #[cfg(feature = "metrics")]
        let samples = core.protocol.take_samples();

        drop(slot); // recorders and log subscribers run unlocked
        #[cfg(feature = "metrics")]
        self.meter.record(&samples);
        drop(after_unlock);
        Some(result)
    }

    /// Reads from the core. `None` once the run has ended.
    pub(super) fn read_core<R>(&self, read: impl FnOnce(&Protocol) -> R) -> Option<R> {
        self.core.read().as_ref().map(|core| read(&core.protocol))
    }

    /// Each member with matching tags, and the instant of its latest status change or restart.
    pub(super) fn presences(
        &self,
        matches_tags: impl Fn(&BTreeMap<String, String>) -> bool,
    ) -> Option<Vec<(NodeId, Presence, Instant)>> {
        let presences = self.read_core(|protocol| protocol.presences(matches_tags))?;

        let with_instants = presences.into_iter().map(|(id, presence)| {
            let since = self.clock.instant(presence.since);
            (id, presence, since.unwrap_or_else(clock::monotonic))
        });
        Some(with_instants.collect())
    }

    pub(super) fn watch_oldest_unsent(&self) -> watch::Receiver<u64> {
        self.oldest_unsent.subscribe()
    }

    /// Wakes the receivers of `oldest_unsent`, because the signing key has answered or was
    /// replaced.
    pub(super) fn notify_write_progress(&self) {
        self.oldest_unsent.send_modify(|_| ());
    }

    pub(super) fn synced(&self) -> watch::Receiver<Option<usize>> {
        self.synced.subscribe()
    }

    pub(super) fn transport(&self) -> Option<Transport> {
        self.core.read().as_ref().map(|core| core.transport.clone())
    }

    pub(super) fn remote_address(&self, node: &NodeId) -> Option<SocketAddr> {
        let transport = self.transport()?;
        let connection = transport.connection_info(node)?;
        Some(connection.remote)
    }

    /// Reads the length of each protocol and transport queue, and resets its peak.
    #[cfg(feature = "metrics")]
    pub(super) fn take_queue_lengths(&self) -> Vec<QueueReading> {
        let mut slot = self.core.lock();
        let Some(core) = slot.as_mut() else {
            return Vec::new();
        };

        let peak_lens = std::mem::take(&mut core.peak_queue_lens);
        let protocol_queues = core.protocol.queues();

        let mut readings = Vec::new();
        for (index, (name, length)) in protocol_queues.into_iter().enumerate() {
            readings.push(QueueReading {
                name,
                length,
                peak_len: peak_lens[index],
            });
        }
        for (name, length, peak_len) in core.transport.queues() {
            readings.push(QueueReading {
                name,
                length,
                peak_len,
            });
        }
        readings
    }

    /// Passes a peer's message or frame to the core. Returns the number of records in it.
    /// `metric_label` is the metrics' label for how the input arrived.
    #[cfg_attr(
        not(feature = "metrics"),
        expect(unused_variables, reason = "only metrics tell the two apart")
    )]
    pub(super) fn receive(
        &self,
        metric_label: &'static str,
        input: impl FnOnce(&mut Protocol, Now),
    ) -> u64 {
        #[cfg(feature = "metrics")]
        let mut elapsed = std::time::Duration::ZERO;

        let record_count = self.step(|protocol, now| {
            #[cfg(feature = "metrics")]
            let started_at = clock::monotonic();
            let count_before = protocol.records_received();

            input(protocol, now);

            #[cfg(feature = "metrics")]
            {
                elapsed = started_at.elapsed();
            }
            protocol.records_received() - count_before
        });
        let record_count = record_count.unwrap_or(0);

        #[cfg(feature = "metrics")]
        if record_count > 0 {
            self.meter.record_apply(metric_label, elapsed);
        }
        record_count
    }
}

impl Core {
    /// Reads the clock for the next input, and never lets the core's time go backwards.
    fn advance_time(&mut self, clock: CoreClock) -> Now {
        let now = clock.now();
        self.latest_time = self.latest_time.max(now.time);
        Now {
            time: self.latest_time,
            wall_ms: now.wall_ms,
        }
    }

    #[cfg(feature = "metrics")]
    fn track_queue_peaks(&mut self) {
        let queues = self.protocol.queues();
        for (peak_len, (_, length)) in self.peak_queue_lens.iter_mut().zip(queues) {
            *peak_len = length.max(*peak_len);
        }
    }
}

/// Wakes the task of a seed when the core wants it dialled.
#[derive(Default)]
pub(super) struct SeedWakers {
    pub(super) last_id: u64,
    pub(super) wakers: SmallMap<u64, Arc<Notify>>,
}

impl SeedWakers {
    pub(super) fn wake(&self, id: u64) {
        if let Some(waker) = self.wakers.get(&id) {
            waker.notify_one();
        }
    }
}
