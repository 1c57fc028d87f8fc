//! Simulates a fleet of balancers with the `lb` tables on real cores, under failing backends,
//! drains, restarts, pauses, partitions and mass deaths, and compares the tables with the ground
//! truth.
//!
//! `tables` and `balancer` are one node, `plans` injects events, `ground_truth` gathers facts for
//! the invariants in `check`. `circuit` opens circuits and follows them.

mod balancer;
mod check;
mod circuit;
mod ground_truth;
#[cfg(test)]
mod known_faults;
mod plans;
mod tables;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

#[cfg(test)]
use self::balancer::Defect;
pub(crate) use self::tables::Tables;
use self::{balancer::SimBalancer, circuit::OpenedCircuit, plans::FleetEvent};
use crate::{
    NodeId,
    dev::sim::{World, Zones, micros},
    lb::{MinReady, conntrack::FlowKey},
};

const BACKENDS: [&str; 8] = [
    "web-0", "web-1", "web-2", "web-3", "web-4", "web-5", "web-6", "web-7",
];
/// The pool of each backend.
const POOLS: [&str; BACKENDS.len()] = ["web", "web", "web", "api", "api", "web", "web", "api"];
const FLOOR: MinReady = MinReady::percent(50);
/// The number of backends that all balancers have. Only some have the rest, like a canary.
const COMMON: usize = 5;
const CLIENTS: u16 = 8;

/// Intervals, in microseconds, at which tables are fed, programs act and invariants are checked.
#[derive(Clone, Copy)]
struct Pace {
    hear: u64,
    act: u64,
    look: u64,
}

/// The pace for `SETTLED_AFTER` after each event.
const BUSY: Pace = Pace {
    hear: 200_000,
    act: 600_000,
    look: 1_000_000,
};
/// The pace between events, while the ground truth is constant.
const QUIET: Pace = Pace {
    hear: 1_000_000,
    act: 1_000_000,
    look: 5_000_000,
};
const SETTLED_AFTER: u64 = 10_000_000;

/// A backend's condition, as seen from a zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Condition {
    Well,
    Refuses,
    /// Each check of it takes its whole time-out.
    Hangs,
}

/// Whether two balancers can talk to one another, and since when.
#[derive(Clone, Copy, Debug)]
struct Path {
    is_open: bool,
    since: u64,
}

/// A host, with the balancer that runs there or did last.
struct Host {
    id: NodeId,
    zone: usize,
    /// The backends that are in its configuration.
    list: BTreeSet<usize>,
    balancer: Option<SimBalancer>,
    /// Its balancer checks every backend itself and is their judge, as HAProxy is.
    has_own_checks: bool,
    /// All its checks fail, whatever the backends do.
    is_blind: bool,
    /// Whether a process runs that is not about to leave, and since when.
    is_up: bool,
    since: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct FleetStats {
    /// Virtual time, in microseconds.
    pub(crate) micros: u64,
    pub(crate) troubles: u64,
    pub(crate) drained: u64,
    pub(crate) dead: u64,
    pub(crate) circuits: u64,
    /// Checks of a pool in which the floor kept a backend against a verdict or an order.
    pub(crate) floors: u64,
}

/// The balancers and all that is around them.
pub(crate) struct SimFleet {
    hosts: Vec<Host>,
    /// The backends as each zone finds them, and since when.
    backends: Vec<[Condition; BACKENDS.len()]>,
    changed: Vec<[u64; BACKENDS.len()]>,
    /// The host to which each client's packets go, and since when.
    clients: Vec<(usize, u64)>,
    /// From each host to each.
    paths: Vec<Vec<Path>>,
    /// When a fault last began or ended.
    troubled: u64,
    /// When anything last happened.
    stirred: u64,
    /// For each backend, the time of the last drain order, cancel and open connection.
    ordered: [u64; BACKENDS.len()],
    cancelled: [u64; BACKENDS.len()],
    used: [u64; BACKENDS.len()],
    /// When a backend last had a checker, or no user, in each zone.
    checked: Vec<[u64; BACKENDS.len()]>,
    circuit: Option<OpenedCircuit>,
    plans: BTreeMap<u64, FleetEvent>,
    /// The floor of the balancers that start from now on. The checker expects [`FLOOR`].
    pub(crate) floor: MinReady,
    /// The longest time from one fault to the next.
    pub(crate) gap: Duration,
    pub(crate) seen: FleetStats,
}

impl SimFleet {
    /// Starts two to five balancers in one zone or, for every third seed, four or five in two
    /// zones.
    pub(crate) fn start(world: &mut World) -> Self {
        Self::start_with(world, FLOOR)
    }

    pub(crate) fn start_with(world: &mut World, floor: MinReady) -> Self {
        let of_zones = world.seed % 3 == 2;
        let nodes = 2 + usize::try_from(world.seed % 4).unwrap_or(0);
        Self::start_of(
            world,
            if of_zones { nodes.max(4) } else { nodes },
            if of_zones { 2 } else { 1 },
            floor,
        )
    }

    fn start_of(world: &mut World, nodes: usize, zones: usize, floor: MinReady) -> Self {
        world.has_tables = true;
        if zones > 1 {
            let far = crate::dev::sim::LinkSettings {
                delay: Duration::from_millis(5),
                ..world.link
            };
            world.zones = Some(Zones {
                count: zones,
                far,
                are_named: true,
                bytes: 0,
                copies: 0,
            });
        }
        let names = world.start(nodes);
        let mut host = |id: NodeId| Host {
            zone: world
                .zones
                .as_ref()
                .map_or(0, |zones| zones.number(world.address_of(&id))),
            id,
            list: (0..BACKENDS.len())
                .filter(|backend| *backend < COMMON || world.rng.u32(..3) == 0)
                .collect(),
            balancer: None,
            has_own_checks: world.rng.u32(..4) == 0,
            is_blind: false,
            is_up: true,
            since: 0,
        };
        let mut fleet = Self {
            hosts: names.into_iter().map(&mut host).collect(),
            backends: vec![[Condition::Well; BACKENDS.len()]; zones],
            changed: vec![[0; BACKENDS.len()]; zones],
            clients: (0..CLIENTS)
                .map(|number| (usize::from(number) % nodes, 0))
                .collect(),
            paths: vec![
                vec![
                    Path {
                        is_open: true,
                        since: 0
                    };
                    nodes
                ];
                nodes
            ],
            troubled: world.now,
            stirred: world.now,
            ordered: [0; BACKENDS.len()],
            cancelled: [0; BACKENDS.len()],
            used: [0; BACKENDS.len()],
            checked: vec![[0; BACKENDS.len()]; zones],
            circuit: None,
            plans: BTreeMap::new(),
            floor,
            gap: Duration::from_secs(400),
            seen: FleetStats::default(),
        };
        fleet.run(world, Duration::from_secs(30));
        fleet
    }

    /// Advances time, and panics if an invariant is violated.
    pub(crate) fn run(&mut self, world: &mut World, span: Duration) {
        let begin = world.now;
        let end = world.now + micros(span);
        while world.now < end {
            while let Some(first) = self
                .plans
                .first_entry()
                .filter(|first| *first.key() <= world.now)
            {
                let plan = first.remove();
                self.stirred = world.now;
                self.carry_out(world, plan);
                self.note_hosts(world);
            }
            let pace = if world.now - self.stirred < SETTLED_AFTER {
                BUSY
            } else {
                QUIET
            };
            let plan = self.plans.first_key_value().map_or(u64::MAX, |(at, _)| *at);
            let next = (world.now / pace.hear + 1) * pace.hear;
            let step = next.min(plan.max(world.now + 1)) - world.now;
            self.note_delay(world, step);
            world.run(Duration::from_micros(step));
            self.hear(world);
            if world.now.is_multiple_of(pace.act) {
                self.act(world);
            }
            if world.now.is_multiple_of(pace.look) {
                self.look(world);
            }
        }
        self.seen.micros += world.now - begin;
    }

    #[cfg(test)]
    fn inject(&mut self, host: usize, defect: Defect) {
        self.hosts[host].balancer.as_mut().expect("it runs").defect = Some(defect);
    }

    /// Feeds each process's tables and performs their writes.
    fn hear(&mut self, world: &mut World) {
        let now = Duration::from_micros(world.now);
        for host in &mut self.hosts {
            if !acts(world, &host.id) {
                continue;
            }
            let pid = world.pid_of(&host.id);
            if let Some(balancer) = host
                .balancer
                .as_mut()
                .filter(|balancer| balancer.restarts_in_place)
            {
                balancer.restarts_in_place = false;
                balancer.found.clear();
                balancer.tables.start(pid, now);
            }
            let balancer = match &mut host.balancer {
                Some(balancer) if balancer.tables.pid == pid => balancer,
                last => {
                    let is_terse = world.rng.u32(..6) > 0;
                    let tables = Tables::new(&host.id, pid, flow_ttl(world), now);
                    let memory = last
                        .as_ref()
                        .and_then(|last| last.tables.fleet.steering.memory());
                    let tables = tables.with_floor(self.floor, memory, now);
                    last.insert(SimBalancer::new(
                        tables,
                        &host.list,
                        (is_terse, host.has_own_checks),
                        world.now,
                    ))
                }
            };
            for write in balancer.hear(&mut world.procs[pid], now) {
                match write.value {
                    Some(value) => {
                        _ = world.broadcast_with(
                            &host.id,
                            &write.state_type,
                            &write.key,
                            value,
                            write.options,
                        );
                    }
                    None => _ = world.remove(&host.id, &write.state_type, &write.key),
                }
            }
        }
    }

    fn act(&mut self, world: &mut World) {
        for host in &mut self.hosts {
            if let Some(balancer) = host.balancer.as_mut().filter(|_| acts(world, &host.id)) {
                let seen = if host.is_blind {
                    [Condition::Hangs; BACKENDS.len()]
                } else {
                    self.backends[host.zone]
                };
                balancer.act(world.now, seen, &mut world.rng);
            }
        }
    }
}

fn acts(world: &World, balancer: &NodeId) -> bool {
    let process = world.process(balancer);
    process.is_running() && !process.paused && !process.leaving
}

fn flow_key(number: u16) -> FlowKey {
    FlowKey::tcp(
        ([192, 0, 2, 1], 1_000 + number).into(),
        ([203, 0, 113, 1], 443).into(),
    )
}

/// In one fleet of four, connections expire while their balancer is away.
const fn flow_ttl(world: &World) -> Duration {
    let is_short = (world.seed / 4).is_multiple_of(4);
    Duration::from_secs(if is_short { 60 } else { 600 })
}
