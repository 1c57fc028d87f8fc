//! A deterministic simulator of many nodes on one thread, with virtual time and one event queue.
//! All randomness comes from one sim seed, so every failure can be replayed.
//!
//! - State: `World` holds the types of `queue`, `process`, `clock`, `link`, `adversary`,
//!   `authority` and `trace`.
//! - Behaviour: `host` runs the cores, with `crypto` for their signatures. `admission`, `network`,
//!   `bandwidth` and `ports` connect them. `view` is the interface for tests.
//! - Faults: `faults`, scheduled by `fault_schedule`; `byzantine`. Invariants: `check`,
//!   `arrivals`.
//! - Scenarios: `fault_scenario`, `keys`, `roles`, `rollout`, `fleet`, `years`. `lab` is the
//!   `simulate` command.

mod admission;
mod adversary;
mod arrivals;
mod authority;
mod bandwidth;
mod byzantine;
mod check;
mod clock;
mod crypto;
mod fault_kinds;
mod fault_scenario;
mod fault_schedule;
mod faults;
pub(crate) mod fleet;
mod host;
mod keys;
mod lab;
mod link;
mod network;
mod ports;
mod process;
mod queue;
mod roles;
mod rollout;
#[cfg(test)]
mod tests;
mod trace;
mod view;
mod years;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    net::SocketAddr,
    ops::Range,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::{Arc, Mutex, OnceLock, atomic::AtomicU64},
    time::Duration,
};

use phalanx_proto::{
    NodeId,
    proto::{
        ProtocolConfig,
        testing::cases::{self, seeds_from_env},
    },
    types::state::{StateType, SyncableState},
    wire::CloseCode,
};

pub use self::lab::simulate;
use self::{
    adversary::Adversary,
    authority::SimAuthority,
    bandwidth::Throttles,
    check::Checker,
    clock::micros,
    fault_kinds::{FaultKind, Lie},
    link::{Dial, HalfStream, HalfStreamKey, LinkSettings, PortFault, SimConn, Zones},
    process::{CoreInput, Pid, Process},
    queue::{Step, StepQueue},
    trace::{Trace, TraceLine},
};

/// The virtual wall clock at the start of the simulation: 2026-01-01.
const WALL_BASE_MS: u64 = 1_767_225_600_000;
/// Mixed into the sim seed to seed the world's random numbers: "phalanx" in ASCII, and a 1.
const SEED_SALT: u64 = 0x7068_616c_616e_7801;

/// `World::run_until` tests its condition often at first, and less often after this time.
const FAST_POLL_PERIOD_MICROS: u64 = 1_000_000;
const FAST_POLL_INTERVAL_MICROS: u64 = 500;
const SLOW_POLL_INTERVAL_MICROS: u64 = 20_000;

/// The simulated nodes, their network, and the record of the run.
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub(crate) struct World {
    pub(crate) seed: u64,
    pub(crate) rng: fastrand::Rng,
    /// Microseconds since the start of the simulation.
    pub(crate) now: u64,
    queue: StepQueue,
    /// The key of all simulated signatures.
    secret: u64,
    /// Whether everything is recorded and checked. A scenario that has its own checks turns this
    /// off.
    is_checked: bool,
    /// Whether nodes have `lb` tables, which receive every change.
    pub(crate) has_tables: bool,
    /// The number of steps executed.
    pub(crate) steps: u64,
    /// The number of inputs delivered to cores.
    pub(crate) inputs: u64,
    /// The configuration of new nodes; id, address and epoch are set for each.
    pub(crate) settings: ProtocolConfig,
    pub(crate) link: LinkSettings,
    /// The offset of each node's wall clock, in milliseconds.
    pub(crate) wall_offsets: BTreeMap<NodeId, i64>,

    /// The ids of all nodes that were started, in order.
    pub(crate) names: Vec<NodeId>,
    /// The latest process of each node.
    current_pids: BTreeMap<NodeId, Pid>,
    /// The process that listens at each address.
    listeners: BTreeMap<SocketAddr, Pid>,
    pub(crate) procs: Vec<Process>,
    conns: Vec<SimConn>,
    dials: Vec<Dial>,
    /// The data in flight, for each direction of each stream.
    half_streams: BTreeMap<HalfStreamKey, HalfStream>,
    throttles: Throttles,
    /// The links that drop every packet, by source and destination.
    cuts: BTreeSet<(SocketAddr, SocketAddr)>,
    /// Nodes that restart with an up-to-date state file.
    pub(crate) nodes_with_disk: BTreeSet<NodeId>,
    /// Addresses behind NAT: they can dial, and cannot be dialled.
    behind_nat: BTreeSet<SocketAddr>,
    /// Whether the nodes of a zone share their NAT, and so can dial one another.
    is_nat_shared: bool,
    /// Addresses whose host is up although the process has ended.
    closed_ports: BTreeSet<SocketAddr>,
    /// Faults of port probes, by prober and target.
    port_faults: BTreeMap<(SocketAddr, SocketAddr), PortFault>,
    /// The chance that a host loses a packet, in or out, besides what the network loses.
    host_loss: BTreeMap<SocketAddr, f64>,
    /// Functions that rewrite the outgoing packets of a node.
    pub(crate) packet_rewriters: BTreeMap<NodeId, fn(&NodeId, &bytes::Bytes) -> bytes::Bytes>,
    adversary: Option<Adversary>,
    lies_sent: BTreeMap<Lie, u64>,
    /// The node whose certificate is revoked.
    revoked: Arc<OnceLock<NodeId>>,
    /// The number of claims whose signatures the nodes have checked.
    claim_checks: Arc<AtomicU64>,
    authority: Arc<Mutex<SimAuthority>>,
    /// How often each node's certificate was renewed.
    renewals: BTreeMap<NodeId, Arc<AtomicU64>>,
    pub(crate) zones: Option<Zones>,
    /// Overrides of `link`, by direction.
    link_overrides: BTreeMap<(SocketAddr, SocketAddr), LinkSettings>,
    /// Refused dials: the dialler's id and process, the address, and the close code.
    pub(crate) refused_dials: Vec<(NodeId, Pid, SocketAddr, CloseCode)>,
    /// The number of messages dropped because there was no connection, or a queue was full.
    pub(crate) unsent_messages: u64,
    /// Times a node redialled because it considered an open connection dead.
    pub(crate) redials: u64,

    fault_counts: BTreeMap<FaultKind, u64>,
    /// Whether this is a rolling restart. Seeds are then fixed addresses, and a node's records are
    /// checked when it reports being synced.
    is_rollout: bool,
    /// Whether the fault schedule has ended.
    faults_ended: bool,
    /// The number of nodes that the fault schedule may still add.
    joins_remaining: usize,
    checks: Checker,
    trace: Trace,
    /// The record types that have been written.
    types: BTreeSet<StateType>,
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed ^ SEED_SALT);
        let secret = rng.u64(..);
        let delay = Duration::from_micros(250);

        Self {
            seed,
            rng,
            now: 0,
            queue: StepQueue::default(),
            secret,
            is_checked: true,
            has_tables: false,
            steps: 0,
            inputs: 0,
            settings: ProtocolConfig::with_defaults("n00", WALL_BASE_MS),
            link: LinkSettings {
                delay,
                jitter_percent: 20,
                loss: 0.0,
                duplicate: 0.0,
                reorder: 0.0,
            },
            wall_offsets: BTreeMap::new(),
            names: Vec::new(),
            current_pids: BTreeMap::new(),
            listeners: BTreeMap::new(),
            procs: Vec::new(),
            conns: Vec::new(),
            dials: Vec::new(),
            half_streams: BTreeMap::new(),
            throttles: Throttles::default(),
            cuts: BTreeSet::new(),
            nodes_with_disk: BTreeSet::new(),
            behind_nat: BTreeSet::new(),
            is_nat_shared: false,
            closed_ports: BTreeSet::new(),
            port_faults: BTreeMap::new(),
            host_loss: BTreeMap::new(),
            packet_rewriters: BTreeMap::new(),
            adversary: None,
            lies_sent: BTreeMap::new(),
            revoked: Arc::default(),
            claim_checks: Arc::default(),
            authority: Arc::default(),
            renewals: BTreeMap::new(),
            zones: None,
            link_overrides: BTreeMap::new(),
            refused_dials: Vec::new(),
            unsent_messages: 0,
            redials: 0,
            fault_counts: BTreeMap::new(),
            is_rollout: false,
            faults_ended: true,
            joins_remaining: 0,
            checks: Checker::default(),
            trace: Trace::new(),
            types: BTreeSet::new(),
        }
    }

    /// Lets virtual time pass.
    pub(crate) fn run(&mut self, duration: Duration) {
        let end = self.now + micros(duration);
        while self.run_next_step(end) {}
        self.now = end;
    }

    /// Runs until `is_done` returns true, and returns the time taken. Panics after `limit`.
    pub(crate) fn run_until(
        &mut self,
        limit: Duration,
        mut is_done: impl FnMut(&Self) -> bool,
    ) -> Duration {
        let started_at = self.now;
        let deadline = started_at + micros(limit);

        // `is_done` may inspect every node, which is too expensive for each step.
        let mut next_poll = started_at;
        loop {
            if self.now >= next_poll {
                let elapsed = self.now - started_at;
                if is_done(self) {
                    return Duration::from_micros(elapsed);
                }

                let poll_interval = if elapsed < FAST_POLL_PERIOD_MICROS {
                    FAST_POLL_INTERVAL_MICROS
                } else {
                    SLOW_POLL_INTERVAL_MICROS
                };
                next_poll = self.now + poll_interval;
            }

            let has_stepped = self.run_next_step(deadline);
            if !has_stepped {
                break;
            }
        }

        self.now = deadline;
        if is_done(self) {
            return limit;
        }

        let disagreement = self.disagreement();
        let difference = disagreement.as_deref().unwrap_or("all agree, though");
        panic!("not within {limit:?}; {difference}");
    }

    /// Executes the next step that is due by `end`. Returns whether there was one.
    fn run_next_step(&mut self, end: u64) -> bool {
        let Some((time, step)) = self.queue.pop_due(end) else {
            return false;
        };

        self.now = time;
        self.steps += 1;

        // A wake-up that has been rescheduled does nothing. Thousands of nodes that start together
        // leave many of these at one instant.
        if let Step::Wake(pid) = step
            && self.procs[pid].wake_at != Some(time)
        {
            return true;
        }

        let result = self.checks.check_step(time);
        self.require("world", result);

        match step {
            Step::Wake(pid) => {
                let process = &mut self.procs[pid];
                process.wake_at = None;
                // A slow process handles its timers with its next input.
                if process.inbox.is_empty() {
                    self.wake(pid);
                }
            }
            Step::Resume(pid) => self.resume(pid),
            Step::Work(pid) => self.handle_queued_input(pid),
            Step::Input(pid, input) => self.feed(pid, input),
            Step::ContactSeed(pid, number) => self.contact_seed(pid, number),
            Step::Datagram { conn, to, bytes } => self.datagram_arrives(conn, to, bytes),
            Step::Chunk(key) => self.chunk_arrives(&key),
            Step::Packet(throttle) => self.send_next_packet(throttle),
            Step::Dial(dial) => self.dial_arrives(dial),
            Step::Welcome(dial) => self.welcome_arrives(dial),
            Step::Closed { conn, end, code } => self.close_arrives(conn, end, code),
            Step::StatelessReset { conn, end } => self.close_lost_end(conn, end),
            Step::KeepAlive(conn) => self.keep_alive(conn),
            Step::Fault(action) => self.run_fault_action(action),
            Step::Lie => self.send_lies(),
            Step::SendDelayed(pid, to, bytes) => self.transmit(pid, &to, bytes),
        }

        true
    }

    fn schedule(&mut self, delay: Duration, step: Step) {
        self.schedule_at(self.now + micros(delay), step);
    }

    /// Schedules a step that recurs at a fixed interval, which the queue handles faster.
    fn schedule_regular(&mut self, delay: Duration, step: Step) {
        self.queue.push_regular(self.now + micros(delay), step);
    }

    fn schedule_at(&mut self, time: u64, step: Step) {
        self.queue.push(time.max(self.now), step);
    }

    /// Delivers an input to a process at the present time, after the steps that are already due.
    fn schedule_input(&mut self, pid: Pid, input: CoreInput) {
        self.schedule(Duration::ZERO, Step::Input(pid, input));
    }

    fn trace_text(&mut self, subject: &dyn Display, message: &str) {
        let line = TraceLine::Text(format!("{subject}: {message}"));
        self.trace.add(self.now, line);
    }

    /// Traces a record, but only if the trace is printed: formatting every record is slow.
    fn trace_record(&mut self, node: &NodeId, action: &str, record: &SyncableState) {
        if !self.trace.is_printed() {
            return;
        }

        let SyncableState {
            state_type,
            key,
            version,
            source_node,
            value,
            ..
        } = record;
        let value = if record.deleted {
            "removed".into()
        } else {
            format!("{value:?}")
        };

        let message =
            format!("{action} {state_type}/{key} of {source_node}, version {version}: {value}");
        self.trace_text(node, &message);
    }

    /// Ends the run if a check has failed.
    fn require(&mut self, subject: &str, result: Result<(), String>) {
        if let Err(reason) = result {
            self.trace_text(&subject, &reason);
            panic!("{subject}: {reason}");
        }
    }

    /// Ends the run if a check of a process has failed.
    fn require_for_process(&mut self, pid: Pid, result: Result<(), String>) {
        if result.is_err() {
            let id = self.procs[pid].id.clone();
            self.require(id.as_str(), result);
        }
    }

    /// Makes a world that records no trace and skips the expensive checks.
    pub(crate) fn for_counting(seed: u64) -> Self {
        let mut world = Self::new(seed);
        world.is_checked = false;
        world.trace.turn_off();
        world
    }

    /// How many faults were injected.
    pub(crate) fn total_faults(&self) -> u64 {
        self.fault_counts.values().sum()
    }

    pub(crate) fn print_trace(&mut self) {
        self.trace.print_all();
    }

    pub(crate) fn last_lines(&self) -> String {
        self.trace.tail()
    }

    pub(crate) fn trace_hash(&self) -> u64 {
        self.trace.hash()
    }
}

/// Runs `test` for the first sim seed of `range`, or for each with `PHALANX_ALL_CASES=1`.
/// `PHALANX_SIM_SEED=7` and `PHALANX_SIM_SEEDS=0..200` override the range.
pub(crate) fn seeds(range: Range<u64>, test: impl Fn(&mut World)) {
    let default_range = if cases::all() {
        range
    } else {
        let after_first = range.start + 1;
        range.start..range.end.min(after_first)
    };

    for seed in seeds_from_env().unwrap_or(default_range) {
        let mut world = World::new(seed);
        let result = catch_unwind(AssertUnwindSafe(|| test(&mut world)));
        if let Err(panic) = result {
            report_failure(&world);
            resume_unwind(panic);
        }
    }
}

#[expect(clippy::print_stderr, reason = "a failed run prints how to replay it")]
fn report_failure(world: &World) {
    let thread = std::thread::current();
    let name = thread.name().unwrap_or("sim");
    let time = Duration::from_micros(world.now);
    let all_cases = if cases::all() {
        " PHALANX_ALL_CASES=1"
    } else {
        ""
    };

    eprintln!(
        "sim seed {} failed at {time:?} of virtual time; the last lines:\n{}\nfaults: {:?}\n\
         replay: PHALANX_SIM_SEED={}{all_cases} cargo test -p phalanx-sim {name}",
        world.seed,
        world.trace.tail(),
        world.fault_counts,
        world.seed,
    );
}
