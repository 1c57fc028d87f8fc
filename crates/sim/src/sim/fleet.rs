//! Simulates a fleet of balancers with the `lb` tables on real cores, under failing backends,
//! drains, restarts, pauses, partitions and mass deaths, and compares the tables with the ground
//! truth.
//!
//! `tables` and `balancer` make up one node. `events` injects events, and `ground_truth` gathers
//! the inputs of the invariants in `check`. `circuit` and `flows` open circuits and flows, and
//! check them.

mod balancer;
mod check;
mod circuit;
mod events;
mod flows;
mod ground_truth;
mod tables;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use phalanx_lb::lb::{MinReady, conntrack::FlowKey, registers::TableWrite};
use phalanx_proto::NodeId;

#[cfg(test)]
use self::balancer::Defect;
pub(crate) use self::tables::Tables;
use self::{
    balancer::{CheckStyle, SimBalancer},
    circuit::OpenedCircuit,
    events::FleetEvent,
    flows::ClientFlow,
};
use crate::sim::{LinkSettings, World, Zones, micros};

const BACKENDS: [&str; 8] = [
    "web-0", "web-1", "web-2", "web-3", "web-4", "web-5", "web-6", "web-7",
];
/// The pool of each backend.
const POOLS: [&str; BACKENDS.len()] = ["web", "web", "web", "api", "api", "web", "web", "api"];
/// The share of a pool's backends that must stay in use.
const FLOOR: MinReady = MinReady::percent(50);
/// The number of backends that all balancers have. Only some have the rest, like a canary.
const COMMON_BACKENDS: usize = 5;
const CLIENTS: u16 = 24;
/// The number of clients that send a packet at every check. The others pause.
const BUSY_CLIENTS: u16 = 8;
/// The number of balancers up to which further ones join.
const HOSTS_MAX: usize = 6;

/// Intervals, in microseconds, at which tables are fed, balancers run and invariants are checked.
#[derive(Clone, Copy)]
struct TickIntervals {
    feed: u64,
    serve: u64,
    check: u64,
}

/// The intervals for `QUIET_DELAY` after each event.
const BUSY_INTERVALS: TickIntervals = TickIntervals {
    feed: 200_000,
    serve: 600_000,
    check: 1_000_000,
};
/// The intervals between events, while the ground truth is constant.
const QUIET_INTERVALS: TickIntervals = TickIntervals {
    feed: 1_000_000,
    serve: 1_000_000,
    check: 5_000_000,
};
/// The time in microseconds after an event until the fleet counts as quiet.
const QUIET_DELAY: u64 = 10_000_000;

/// A backend's condition, as seen from a zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Condition {
    Healthy,
    Refuses,
    /// Each check of the backend runs into its timeout.
    Hangs,
}

/// Whether two balancers can talk to one another, and since when.
#[derive(Clone, Copy, Debug)]
struct Path {
    is_open: bool,
    since: u64,
}

/// A host, with its current or most recent balancer.
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
struct Host {
    id: NodeId,
    zone: usize,
    /// The backends in the host's configuration.
    backends: BTreeSet<usize>,
    balancer: Option<SimBalancer>,
    /// Whether its balancer checks every backend itself and trusts only those checks, as HAProxy
    /// does.
    has_own_checks: bool,
    /// Whether all its checks fail, whatever the condition of the backends.
    cannot_reach_backends: bool,
    /// Whether the host runs a process that is not about to leave.
    is_up: bool,
    /// When `is_up` last changed.
    since: u64,
    /// Whether the network sends clients to the host. It does so once the host is synced.
    is_in_rotation: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct FleetStats {
    /// Virtual time, in microseconds.
    pub(crate) micros: u64,
    pub(crate) faults: u64,
    pub(crate) completed_drain_checks: u64,
    pub(crate) dead_backend_checks: u64,
    pub(crate) open_circuit_checks: u64,
    /// Packets that had to find their flow after a pause of over half its time to live.
    pub(crate) quiet_flow_checks: u64,
    /// Checks of a pool in which the floor kept a backend against a verdict or an order.
    pub(crate) floor_checks: u64,
}

/// The balancers, their backends and their clients.
pub(crate) struct SimFleet {
    hosts: Vec<Host>,
    /// The condition of each backend as seen from each zone, and when it last changed.
    conditions: Vec<[Condition; BACKENDS.len()]>,
    condition_changed_at: Vec<[u64; BACKENDS.len()]>,
    /// The host to which each client's packets go, and since when.
    clients: Vec<(usize, u64)>,
    flows: [ClientFlow; CLIENTS as usize],
    /// The path from each host to each host.
    paths: Vec<Vec<Path>>,
    /// When a fault last began or ended.
    last_fault_at: u64,
    /// When the last event ran.
    last_event_at: u64,
    /// For each backend, the time of the last drain order, cancel and open connection.
    ordered_at: [u64; BACKENDS.len()],
    cancelled_at: [u64; BACKENDS.len()],
    used_at: [u64; BACKENDS.len()],
    /// When a backend last had a checker, or no user, in each zone.
    checked_at: Vec<[u64; BACKENDS.len()]>,
    circuit: Option<OpenedCircuit>,
    events: BTreeMap<u64, FleetEvent>,
    /// The floor of the balancers that start from now on. The checker expects [`FLOOR`].
    pub(crate) floor: MinReady,
    /// The maximum time from one fault to the next.
    pub(crate) fault_interval_max: Duration,
    pub(crate) stats: FleetStats,
}

impl SimFleet {
    /// Starts two to five balancers in one zone or, for every third seed, four or five in two
    /// zones.
    pub(crate) fn start(world: &mut World) -> Self {
        Self::start_with(world, FLOOR)
    }

    pub(crate) fn start_with(world: &mut World, floor: MinReady) -> Self {
        let has_zones = world.seed % 3 == 2;
        let nodes = 2 + usize::try_from(world.seed % 4).unwrap_or(0);

        if has_zones {
            Self::start_with_size(world, nodes.max(4), 2, floor)
        } else {
            Self::start_with_size(world, nodes, 1, floor)
        }
    }

    fn start_with_size(world: &mut World, nodes: usize, zones: usize, floor: MinReady) -> Self {
        world.has_tables = true;
        if zones > 1 {
            let cross_zone_link = LinkSettings {
                delay: Duration::from_millis(5),
                ..world.link
            };
            world.zones = Some(Zones {
                count: zones,
                cross_zone_link,
                are_named: true,
                bytes: 0,
                hand_off_packets: 0,
            });
        }

        let mut hosts = Vec::with_capacity(nodes);
        for id in world.start(nodes) {
            hosts.push(Host::random(world, id));
        }

        let clients = (0..CLIENTS)
            .map(|number| (usize::from(number) % nodes, 0))
            .collect();
        let open_path = Path {
            is_open: true,
            since: 0,
        };
        let mut fleet = Self {
            hosts,
            conditions: vec![[Condition::Healthy; BACKENDS.len()]; zones],
            condition_changed_at: vec![[0; BACKENDS.len()]; zones],
            clients,
            flows: Default::default(),
            paths: vec![vec![open_path; nodes]; nodes],
            last_fault_at: world.now,
            last_event_at: world.now,
            ordered_at: [0; BACKENDS.len()],
            cancelled_at: [0; BACKENDS.len()],
            used_at: [0; BACKENDS.len()],
            checked_at: vec![[0; BACKENDS.len()]; zones],
            circuit: None,
            events: BTreeMap::new(),
            floor,
            fault_interval_max: Duration::from_secs(400),
            stats: FleetStats::default(),
        };

        fleet.run(world, Duration::from_secs(30));
        fleet
    }

    /// Advances time, and panics if an invariant is violated.
    pub(crate) fn run(&mut self, world: &mut World, span: Duration) {
        let started_at = world.now;
        let end = world.now + micros(span);

        while world.now < end {
            self.run_due_events(world);

            let is_busy = world.now - self.last_event_at < QUIET_DELAY;
            let intervals = if is_busy {
                BUSY_INTERVALS
            } else {
                QUIET_INTERVALS
            };
            let next_event_at = self.events.keys().next().copied().unwrap_or(u64::MAX);
            let next_feed_at = (world.now + 1).next_multiple_of(intervals.feed);
            // A step lasts at least a microsecond, so that time always advances.
            let step_end = next_feed_at.min(next_event_at).max(world.now + 1);
            let step = step_end - world.now;

            self.track_circuit_delay(world, step);
            world.run(Duration::from_micros(step));

            self.feed_tables(world);
            if world.now.is_multiple_of(intervals.serve) {
                self.run_balancers(world);
            }
            if world.now.is_multiple_of(intervals.check) {
                self.check_invariants(world);
            }
        }

        self.stats.micros += world.now - started_at;
    }

    fn run_due_events(&mut self, world: &mut World) {
        while let Some(entry) = self.events.first_entry()
            && *entry.key() <= world.now
        {
            let event = entry.remove();
            self.last_event_at = world.now;
            self.run_event(world, event);
            self.track_hosts(world);
        }
    }

    /// Starts a balancer that the fleet has not had before.
    fn add_host(&mut self, world: &mut World) {
        for id in world.start(1) {
            let mut host = Host::random(world, id);
            host.since = world.now;
            self.hosts.push(host);
        }

        let closed_path = Path {
            is_open: false,
            since: world.now,
        };
        self.paths.push(Vec::new());
        for paths in &mut self.paths {
            paths.resize(self.hosts.len(), closed_path);
        }
    }

    #[cfg(test)]
    fn inject_defect(&mut self, host: usize, defect: Defect) {
        let host = &mut self.hosts[host];
        let balancer = host.balancer.as_mut().expect("the host has a balancer");
        balancer.defect = Some(defect);
    }

    /// Feeds each process's tables and performs their writes.
    fn feed_tables(&mut self, world: &mut World) {
        let now = Duration::from_micros(world.now);
        for host in &mut self.hosts {
            if !is_active(world, &host.id) {
                continue;
            }

            let pid = world.pid_of(&host.id);
            if let Some(balancer) = &mut host.balancer
                && balancer.restarts_in_process
            {
                balancer.restarts_in_process = false;
                balancer.check_results.clear();
                balancer.tables.start(pid, now);
            }

            let balancer = match &mut host.balancer {
                Some(balancer) if balancer.tables.pid == pid => balancer,
                _ => host.start_balancer(world, self.floor),
            };

            for write in balancer.feed_tables(&mut world.procs[pid], now) {
                perform_write(world, &host.id, write);
            }
        }
    }

    fn run_balancers(&mut self, world: &mut World) {
        for host in &mut self.hosts {
            let Some(balancer) = &mut host.balancer else {
                continue;
            };
            if !is_active(world, &host.id) {
                continue;
            }

            let conditions = if host.cannot_reach_backends {
                [Condition::Hangs; BACKENDS.len()]
            } else {
                self.conditions[host.zone]
            };
            balancer.tick(world.now, conditions, &mut world.rng);
        }
    }
}

impl Host {
    /// Creates a host with a random configuration.
    fn random(world: &mut World, id: NodeId) -> Self {
        let zone = match &world.zones {
            Some(zones) => zones.zone_of(world.address_of(&id)),
            None => 0,
        };

        let mut backends = BTreeSet::new();
        for backend in 0..BACKENDS.len() {
            let is_common = backend < COMMON_BACKENDS;
            if is_common || world.rng.u32(..3) == 0 {
                backends.insert(backend);
            }
        }
        let has_own_checks = world.rng.u32(..4) == 0;

        Self {
            id,
            zone,
            backends,
            balancer: None,
            has_own_checks,
            cannot_reach_backends: false,
            is_up: true,
            since: 0,
            is_in_rotation: false,
        }
    }

    /// Starts a balancer for the host's current process, with the steering state that the previous
    /// balancer saved.
    fn start_balancer(&mut self, world: &mut World, floor: MinReady) -> &mut SimBalancer {
        let now = Duration::from_micros(world.now);
        let reports_only_changes = world.rng.u32(..6) > 0;

        let tables = Tables::new(&self.id, world.pid_of(&self.id), flow_ttl(world), now);
        let previous = self.balancer.as_ref().map(|previous| &previous.tables);
        let saved_steering = previous.and_then(|tables| tables.fleet.steering.saved_state());
        let tables = tables.with_floor(floor, saved_steering, now);

        let check_style = CheckStyle {
            reports_only_changes,
            has_own_checks: self.has_own_checks,
        };
        let balancer = SimBalancer::new(tables, &self.backends, check_style, world.now);
        self.balancer.insert(balancer)
    }
}

fn perform_write(world: &mut World, id: &NodeId, write: TableWrite) {
    match write.value {
        Some(value) => {
            _ = world.broadcast_with(id, &write.state_type, &write.key, value, write.options);
        }
        None => _ = world.remove(id, &write.state_type, &write.key),
    }
}

fn is_active(world: &World, id: &NodeId) -> bool {
    let process = world.process(id);
    process.is_running() && !process.paused && !process.leaving
}

fn flow_key(client: u16) -> FlowKey {
    let source = ([192, 0, 2, 1], 1_000 + client).into();
    let service = ([203, 0, 113, 1], 443).into();
    FlowKey::tcp(source, service)
}

/// The time to live of a flow. In one fleet of four, flows expire while their balancer is absent.
const fn flow_ttl(world: &World) -> Duration {
    // The remainder of this division has already chosen the number of balancers.
    let seed = world.seed / 4;
    let is_short = seed.is_multiple_of(4);
    Duration::from_secs(if is_short { 60 } else { 600 })
}
