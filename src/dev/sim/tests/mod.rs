//! Tests of whole clusters in the simulator, most over several sim seeds.

mod ages;
mod byzantine;
mod checkers;
mod clocks;
mod closed_ports;
mod dials;
mod foreign;
mod forgotten;
mod hardship;
mod hubs;
mod ledger;
mod liars;
mod lifetimes;
mod lists;
mod mass_start;
mod membership;
mod old_files;
mod overlay;
mod overload;
mod paths;
mod renewal;
mod restarts;
mod roles;
#[cfg(all(feature = "control", unix))]
mod rolls;
mod signatures;
mod slow_links;
mod state;
mod storm;
mod sync;
mod tables;
mod turns;
mod upgrade;
mod world;
mod years;
mod zones;

use std::time::Duration;

use crate::{NodeId, dev::sim::World};

const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Starts a cluster, and waits until it has converged and is fully connected.
fn settled(world: &mut World, count: usize) -> Vec<NodeId> {
    let nodes = world.start(count);
    world.run_until(secs(10), World::all_agree);
    world.run(secs(5));
    nodes
}
