//! Tests of whole clusters in the simulator, most over several sim seeds.

mod adverse_conditions;
mod byzantine;
mod checkers;
mod clocks;
mod closed_ports;
mod dials;
mod false_accusations;
mod forgotten;
mod hubs;
mod known_faults;
mod ledger;
mod lifetimes;
mod long_uptime;
mod mass_start;
mod membership;
mod membership_cost;
mod old_state_files;
mod overlay;
mod overload;
mod paths;
mod probe_schedule;
mod random_faults;
mod renewal;
mod restarts;
mod revocation_lists;
mod roles;
mod rolls;
mod signatures;
mod slow_links;
mod state;
mod sync;
mod tables;
mod undecodable_values;
mod upgrade;
mod world;
mod years;
mod zones;

use std::time::Duration;

use phalanx_proto::{EventKind, NodeId, types::state::StateType};

use crate::sim::{LinkSettings, World, Zones};

const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Starts a cluster, and waits until it has converged and is fully connected.
fn start_converged(world: &mut World, count: usize) -> Vec<NodeId> {
    let nodes = world.start(count);
    world.run_until(secs(10), World::all_agree);
    world.run(secs(5));
    nodes
}

/// Zones that the nodes know by name, with `link` between any two of them.
const fn named_zones(count: usize, link: LinkSettings) -> Zones {
    Zones {
        count,
        cross_zone_link: link,
        are_named: true,
        bytes: 0,
        hand_off_packets: 0,
    }
}

/// Every `step`th node, starting at index `first`. Nodes are assigned to zones in this pattern.
fn every_nth(nodes: &[NodeId], first: usize, step: usize) -> Vec<NodeId> {
    nodes[first..].iter().step_by(step).cloned().collect()
}

/// The number of records of a type that a node stores.
fn record_count(world: &World, node: &NodeId, state_type: &StateType) -> usize {
    world.process(node).core.states(state_type).len()
}

/// Whether the observer has emitted an event for the member's death.
fn has_declared_dead(world: &World, observer: &NodeId, member: &NodeId) -> bool {
    let deaths = world.event_times(observer, EventKind::NodeDead, member);
    !deaths.is_empty()
}

/// Asserts that no node has emitted an event of this kind about any of the members.
#[track_caller]
fn assert_never_emitted(world: &World, kind: EventKind, members: &[NodeId]) {
    for member in members {
        assert!(!world.any_emitted(kind, member), "{kind:?}: {member}");
    }
}
