//! Connects the protocol core to clocks, sockets, threads and user code. Its only rules of the
//! protocol are those for seeds, in `discovery`.
//!
//! `Driver` holds the state that survives restarts. A *run* lasts from one start to its stop:
//! `lifecycle` ensures that there is at most one, `running` holds its core and transport, and
//! `transport_host` feeds it from the network. `discovery` finds peers, `identity` keeps the
//! certificate current, `persistence` saves the state, `delivery` serves the application's readers,
//! and `monitoring` describes the node.
//!
//! # Lock order
//! A lock may be taken only while holding locks of earlier lines. None is held across `.await`.
//! 1. `updating`
//! 2. `leases`, `seed_sources`, `background`, the slot in `transport_host`
//! 3. `reporting`
//! 4. `settings`
//! 5. `Running::core`
//! 6. The transport's locks; the maps of subscribers, watchers, providers and channels; `Threads`
//! 7. Leaves: the readers' queues, `lifecycle`, `setup`, `disabled_types`, `tables`, `peers`,
//!    `enrolment`, `last_seen`, `transitions`, `participant`, `arrivals`, `unconfirmed_run` and the
//!    other fields of `Running`

pub mod core_clock;
mod delivery;
pub mod discovery;
#[cfg(all(feature = "control", unix))]
mod for_control;
pub mod identity;
mod lease_desk;
mod lifecycle;
mod monitoring;
mod persistence;
mod results;
mod running;
mod table_access;
mod table_types;
#[cfg(test)]
mod tests;
mod transport_host;
mod waits;
mod writes;
mod yielding;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex, RwLock,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    time::{Duration, SystemTime},
};

/// The only type of the core that tables see. They reach the core through `table_access`.
pub use phalanx_proto::proto::Presence;
/// The core's types, for `Cluster` and the maps. A `SendLane` is the send priority of a write.
pub(crate) use phalanx_proto::proto::{
    Protocol as Core,
    store::{SendLane, is_worth_prolonging},
};
use phalanx_proto::{
    ClusterEvent, Error, NodeId, NodeInfo, Status,
    proto::{
        self, Now, Protocol,
        store::lamport::{self, Lamport},
    },
    types::{error::OneLine, node::stopped_node, state::StateType},
};
use tokio::time::Instant;

#[cfg(all(feature = "control", unix))]
pub use self::{delivery::operator_writes::for_operator, for_control::LastOrders};
pub use self::{
    delivery::{
        arrival_times::ArrivalTimes,
        change_queue::TableInput,
        direct::{DirectMessage, DirectMessages, HandlerFuture},
        events::{EventStream, Publishable, SubscriberStream, Subscribers, Subscription},
        threads::Threads,
        watchers::StateStream,
    },
    lifecycle::{
        participant::{LifecycleReply, LifecycleRequest, LifecycleRequests},
        transitions::{Transition, TransitionListener},
    },
    results::{CloseInfo, Explanation, Started, Synced},
    running::Fallback,
    table_access::{MemberValues, RecordEditor},
    table_types::{ANY_RECORD, RecordCheck},
};
use self::{
    delivery::{
        direct::Channels, providers::Providers, vanished_records::LastSeenRecords,
        watchers::Watchers,
    },
    discovery::{first_round::SeedSources, known_peers::KnownPeers},
    identity::{file_polling::PolledFiles, reload::Renewals},
    lease_desk::LeaseDesk,
    lifecycle::{
        background::BackgroundTasks, exit_gate::ExitGate, reconfigure::Setup, stages::Lifecycle,
        transitions::Transitions,
    },
    running::Running,
};
pub(crate) use self::{
    delivery::{
        lanes::LanePermit,
        map_queue::{MapInput, MapQueue, MapReader, QueuedBatch},
    },
    lifecycle::exit_gate::GateEntry,
    running::confirmations::Confirmation,
    yielding::StreamBudget,
};
use crate::{
    Config, Membership,
    identity::{Identity, Policy},
    util::{clock, process::Process, sync::lock},
};

/// How long `start` waits for a seed to answer.
const FIRST_ROUND_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a stop waits for a provider's last call, and a hand-over for the state file.
const QUIESCE_TIMEOUT: Duration = Duration::from_millis(500);

pub struct Driver {
    node_id: NodeId,
    setup: RwLock<Arc<Setup>>,
    /// Serialises changes of settings. A start holds it from reading them until its run accepts
    /// commands: a change in between would reach neither.
    updating: Mutex<()>,
    background: Mutex<BackgroundTasks>,
    /// The maximum number of records passed to a provider in one call.
    batch_len: Arc<AtomicUsize>,
    threads: Arc<Threads>,
    subscribers: Arc<Subscribers<ClusterEvent>>,
    /// The built-in types that this node does not share.
    disabled_types: RwLock<BTreeSet<StateType>>,
    seed_sources: Mutex<SeedSources>,
    peers: Arc<KnownPeers>,
    tables: Mutex<BTreeMap<StateType, RecordCheck>>,
    watchers: Arc<Watchers>,
    arrivals: Arc<ArrivalTimes>,
    providers: Arc<Providers>,
    last_seen: Mutex<LastSeenRecords>,
    transitions: Mutex<Transitions>,
    /// The link to the service that takes part in the node's sync, leave and upgrade, and keeps its
    /// state outside the records.
    participant: Mutex<lifecycle::participant::ParticipantLink>,
    jobs_gate: ExitGate,
    leases: LeaseDesk,
    /// Whether the node stays out of the jobs' workers after its sync.
    declines_jobs: AtomicBool,
    /// The last run whose stop gave up while no peer had its writes.
    unconfirmed_run: Mutex<Option<u64>>,
    channels: Arc<Channels>,
    settings: Mutex<Settings>,
    lifecycle: Lifecycle,
    /// The version clock, which also ticks while the node is stopped.
    version_clock: Lamport,
    process: Process,
    created_at: SystemTime,
    #[cfg(feature = "authority")]
    enrolment: identity::enrolment::EnrolmentState,
    #[cfg(feature = "metrics")]
    reporting: Mutex<monitoring::metrics_report::ReportingState>,
}

/// Settings that can change at run time and carry over to the next start.
struct Settings {
    /// The current identity, with the newest revocation lists from the operator or from peers.
    identity: Option<Identity>,
    /// The identity that the operator last supplied. The next one must not have older revocation
    /// lists.
    supplied_identity: Option<Identity>,
    policy: Policy,
    renewals: Renewals,
    polled_files: PolledFiles,
    tags: BTreeMap<String, String>,
    /// The tags that `set_tags` has added or changed, which a new configuration does not replace.
    own_tags: BTreeMap<String, String>,
    last_epoch: u64,
}

impl Driver {
    pub fn new(config: Config) -> Result<Arc<Self>, Error> {
        let config = config.with_default_files();
        let checked = config.check()?;
        for warning in &checked.warnings {
            tracing::warn!(target: "phalanx::driver", "{}", OneLine(warning));
        }

        let settings = Settings {
            identity: checked.identity.clone(),
            supplied_identity: checked.identity.clone(),
            policy: config.tls.policy(),
            renewals: Renewals::new(checked.identity.as_ref()),
            polled_files: PolledFiles::new(),
            tags: config.tags.clone(),
            own_tags: BTreeMap::new(),
            last_epoch: 0,
        };

        let threads = Arc::<Threads>::default();
        let lifecycle = Lifecycle::default();
        lifecycle.set_enabled(&checked.node_id, config.enabled);

        Ok(Arc::new(Self {
            disabled_types: RwLock::new(lifecycle::reconfigure::disabled_types(&config)),
            seed_sources: Mutex::default(),
            peers: Arc::default(),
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
            participant: Mutex::default(),
            jobs_gate: ExitGate::default(),
            leases: LeaseDesk::new(),
            declines_jobs: AtomicBool::new(false),
            unconfirmed_run: Mutex::default(),
            channels: Arc::new(Channels::new(Arc::clone(&threads))),
            threads,
            settings: Mutex::new(settings),
            lifecycle,
            version_clock: Lamport::default(),
            process: Process::current(),
            created_at: clock::wall_now(),
            #[cfg(feature = "authority")]
            enrolment: identity::enrolment::EnrolmentState::default(),
            #[cfg(feature = "metrics")]
            reporting: Mutex::default(),
        }))
    }

    // Reading.

    pub fn status(&self) -> Status {
        self.lifecycle.status()
    }

    pub(crate) fn is_running(&self) -> bool {
        self.lifecycle.is_running()
    }

    /// Returns a flag that is set while the status is `Running`, for callers that take no lock.
    pub(crate) fn running_flag(&self) -> Arc<AtomicBool> {
        self.lifecycle.running_flag()
    }

    pub fn is_enabled(&self) -> bool {
        self.setup().config.enabled
    }

    /// Whether the status is `Running`, but the runtime does not run the node's tasks.
    pub fn is_stalled(&self) -> bool {
        self.run().is_some_and(|run| run.is_stalled())
    }

    pub fn node_id(&self) -> NodeId {
        self.node_id.clone()
    }

    pub fn process(&self) -> &Process {
        &self.process
    }

    pub fn identity(&self) -> Option<Identity> {
        lock(&self.settings).identity.clone()
    }

    /// The run that accepts commands.
    fn run(&self) -> Option<Arc<Running>> {
        self.lifecycle.running()
    }

    /// The id of the run that answers reads.
    pub fn run_id(&self) -> Option<u64> {
        self.lifecycle.readable().map(|run| run.run_id)
    }

    pub(crate) fn members(&self) -> Membership {
        self.lifecycle.members()
    }

    /// The members whose tags match, each with the time of its last change; `None` if the node is
    /// not running.
    pub fn presences(
        &self,
        matches_tags: impl Fn(&BTreeMap<String, String>) -> bool,
    ) -> Option<Vec<(NodeId, Presence, Instant)>> {
        self.lifecycle.readable()?.presences(matches_tags)
    }

    /// Reads from the core; `None` if the node is not running.
    pub(crate) fn read_core<R>(&self, read: impl FnOnce(&Protocol) -> R) -> Option<R> {
        self.lifecycle.borrow_readable().as_ref()?.read_core(read)
    }

    /// Runs a test's code while the core is locked; `None` if the node is not running.
    #[cfg(feature = "test-hooks")]
    pub fn while_core_is_locked<R>(&self, run: impl FnOnce() -> R) -> Option<R> {
        self.run()?.step(|_, _| run())
    }

    pub fn local_node(&self) -> NodeInfo {
        if let Some(node) = self.read_core(Protocol::local_node) {
            return node;
        }

        let setup = self.setup();
        let tags = lock(&self.settings).tags.clone();
        let identity = self.identity();

        let address = setup.config.bind_socket_address();
        let mut node = stopped_node(self.node_id(), address, self.created_at);
        node.zone.clone_from(&setup.config.zone);
        node.tags = tags;
        node.certificate_end = identity.as_ref().map(Identity::not_after);
        node.renew_by = identity.as_ref().map(Identity::renew_by);
        node
    }

    pub(crate) fn explain(&self, node: &NodeId) -> Option<Explanation> {
        self.lifecycle.readable()?.explain(node)
    }

    // Commands.

    /// Keeps the node from becoming the worker of any job. Call this before the start.
    pub fn decline_jobs(&self) {
        self.declines_jobs.store(true, SeqCst);
    }

    /// Runs a command on the core; `None` if the node is not running.
    pub(crate) fn command<R>(&self, command: impl FnOnce(&mut Protocol, Now) -> R) -> Option<R> {
        self.run()?.command(command)
    }

    pub(crate) fn next_version(&self) -> u64 {
        let _process = self.process.enter();
        let wall_ms = proto::time::wall_ms(clock::wall_now());

        core_clock::share_versions(&self.process, &self.version_clock);
        let version = self.version_clock.tick_for_application(wall_ms);
        core_clock::share_versions(&self.process, &self.version_clock);
        version
    }

    /// A version above those of the tombstones that are about to be collected, which some nodes
    /// still have. It stays the same for half of a tombstone's life.
    pub(crate) fn version_above_old_tombstones(&self) -> u64 {
        let _process = self.process.enter();
        let wall_ms = proto::time::wall_ms(clock::wall_now());

        let period_ms = proto::time::millis(self.setup().config.tombstone_ttl / 2).max(1);
        lamport::min_version(wall_ms - wall_ms % period_ms)
    }

    /// Makes this node's next writes win over `version`.
    pub(crate) fn observe_version(&self, version: u64) {
        let _process = self.process.enter();
        let wall_ms = proto::time::wall_ms(clock::wall_now());
        self.version_clock.observe(version, wall_ms);
    }

    pub(crate) fn set_tags(&self, tags: BTreeMap<String, String>) {
        let _updating_guard = lock(&self.updating);

        let setup = self.setup();
        let mut own_tags = tags.clone();
        own_tags.retain(|name, value| setup.config.tags.get(name) != Some(value));
        lock(&self.settings).own_tags = own_tags;

        self.set_tags_locked(tags);
    }

    /// Returns to the tags of the configuration, as a new process would.
    #[cfg(feature = "testing")]
    pub(crate) fn reset_tags(&self) {
        self.set_tags(self.setup().config.tags.clone());
    }

    /// Like `set_tags`, for callers that hold `updating`.
    fn set_tags_locked(&self, tags: BTreeMap<String, String>) {
        // If the node is not running, the next start announces them.
        self.command(|protocol, now| protocol.set_tags(tags.clone(), now));
        lock(&self.settings).tags = tags;
    }
}
