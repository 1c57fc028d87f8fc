//! Tests the tables through restarts, pauses, partitions and mass deaths, with whole nodes in memory on paused time.
//!
//! `restarts`, `absence`, differing `lists`, `mixed` faults, `stale` reports, the `floor`, `fleets` that report their own
//! drains, and the `evidence` that a success needs.

mod absence;
mod evidence;
mod fleets;
mod floor;
mod limits;
mod lists;
mod mixed;
mod restarts;
mod stale;

use std::time::Duration;

use phalanx::{
    Cluster, Error,
    lb::{Drain, FlowKey, Health, HealthTable},
    testing::TestCluster,
};

const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

/// A table at each node.
fn attached<T>(fleet: &TestCluster, attach: impl Fn(&Cluster) -> Result<T, Error>) -> Vec<T> {
    fleet.iter().map(|node| attach(node).unwrap()).collect()
}

fn order() -> Drain {
    Drain::new("web", "alice", "kernel update")
}

fn client(number: u16) -> FlowKey {
    FlowKey::tcp(([198, 51, 100, 9], number).into(), ([203, 0, 113, 1], 443).into())
}

/// Has each balancer that should check a backend find it like that, every five seconds.
async fn check(tables: &[&HealthTable], backend: &str, found: &Health, rounds: u32) {
    for _ in 0..rounds {
        for table in tables {
            if table.should_check(backend) {
                table.report(backend, found.clone()).unwrap();
            }
        }
        tokio::time::sleep(secs(5)).await;
    }
}
