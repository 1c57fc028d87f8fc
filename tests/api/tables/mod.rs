//! Tests the tables through restarts, pauses, partitions and mass deaths, with whole nodes in
//! memory on paused time.
//!
//! `restarts`, `absence`, differing `lists`, `mixed` faults, `stale` reports, the `floor`, `fleets`
//! that report their own drains, and the `evidence` that a success needs. `programs` has what an
//! embedding program relies on, `pool` its choice of a backend, `pool_faults` and `pool_keys` that
//! choice under errors and by a key, and `pool_client` and `pool_attempts` in tower.
//! `pool_outages` draws the backends' failures. `flows` follows packets, and `decisions` reads the
//! debug log. `lost` has the balancers that drains wait for although their nodes are gone.

mod absence;
mod decisions;
mod evidence;
mod fleets;
mod floor;
mod flows;
mod limits;
mod lists;
mod lost;
mod mixed;
mod pool;
#[cfg(feature = "tower")]
mod pool_attempts;
#[cfg(feature = "tower")]
mod pool_client;
mod pool_faults;
mod pool_keys;
#[cfg(feature = "tower")]
mod pool_options;
mod pool_outages;
mod pool_scopes;
mod programs;
mod quiet_flows;
mod restarts;
mod stale;
mod threads;

use std::time::Duration;

use phalanx::{
    Cluster, Error,
    lb::{
        Backend, Fleet,
        conntrack::FlowKey,
        drain::Drain,
        health::{Health, HealthTable},
    },
    testing::TestCluster,
};

const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

/// A table at each node.
fn attached<T>(fleet: &TestCluster, attach: impl Fn(&Cluster) -> Result<T, Error>) -> Vec<T> {
    fleet.iter().map(|node| attach(node).unwrap()).collect()
}

/// A cluster whose nodes each have a fleet that is current.
async fn fleets(count: usize) -> (TestCluster, Vec<Fleet>) {
    let nodes = TestCluster::start(count).await.unwrap();
    let fleets = attached(&nodes, Fleet::attach);
    nodes
        .until("all are current", |_| fleets.iter().all(Fleet::is_current))
        .await;
    (nodes, fleets)
}

/// The entry of `web-NUMBER` in the pool `web`. Its port is its number.
fn entry(number: u16) -> Backend {
    let mut entry = Backend::at(format!("127.0.0.1:{number}"));
    entry.pool = Some("web".into());
    entry
}

/// Lists `web-1` and so on, and returns their names.
fn list(fleet: &Fleet, count: u16) -> Vec<String> {
    let names: Vec<_> = (1..=count).map(|number| format!("web-{number}")).collect();
    for (number, name) in (1..).zip(&names) {
        fleet.backends().set(name, entry(number)).unwrap();
    }
    names
}

fn order() -> Drain {
    Drain::new("web", "alice", "kernel update")
}

fn client(number: u16) -> FlowKey {
    FlowKey::tcp(
        ([198, 51, 100, 9], number).into(),
        ([203, 0, 113, 1], 443).into(),
    )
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
