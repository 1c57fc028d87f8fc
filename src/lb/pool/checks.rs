//! Runs a program's health check for each backend of a pool, with a time limit.

use std::collections::BTreeMap;
use std::{any::Any, fmt, io, net::SocketAddr, pin::Pin, sync::Arc, time::Duration};

use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::roster::PoolRoster;
use crate::lb::{Fleet, Health, HealthStatus, fleet::Names};

/// The consecutive checks that mark a backend up, and down. The agent has the same defaults, and so has HAProxy.
const RISE: u32 = 2;
const FALL: u32 = 3;
/// The most checks of one pool at a time. More could use up a process's 1,024 file descriptors, and fail for that.
const CONCURRENT_MAX: usize = 256;
/// The most addresses of one host name that a check tries.
const ADDRESSES_MAX: usize = 4;
/// The longest time until a new backend is checked.
const REVIEW: Duration = Duration::from_secs(1);
/// The resolution of tokio's timers.
const INTERVAL_MIN: Duration = Duration::from_millis(1);
/// An `Instant` can be advanced by this much on every platform.
const INTERVAL_MAX: Duration = Duration::from_secs(366 * 24 * 3_600);

pub(super) type Probe = dyn Fn(SocketAddr) -> Pin<Box<dyn Future<Output = Health> + Send>> + Send + Sync;

pub(super) struct PoolChecks {
    fleet: Fleet,
    roster: Arc<PoolRoster>,
    every: Duration,
    probe: Box<Probe>,
    places: Semaphore,
}

impl PoolChecks {
    pub(super) fn new(
        fleet: Fleet,
        roster: Arc<PoolRoster>,
        every: Duration,
        probe: Box<Probe>,
    ) -> Arc<Self> {
        let every = every.clamp(INTERVAL_MIN, INTERVAL_MAX);
        Arc::new(Self { fleet, roster, every, probe, places: Semaphore::new(CONCURRENT_MAX) })
    }

    /// Keeps one task for each backend, so that a backend that hangs delays no other.
    pub(super) async fn run(self: Arc<Self>) {
        self.fleet.keep_resolving();
        let mut tasks = JoinSet::new();
        let mut checked = BTreeMap::<Arc<str>, AbortHandle>::new();
        loop {
            while tasks.try_join_next().is_some() {}
            checked.retain(|_, task| !task.is_finished());
            for name in self.roster.names() {
                checked
                    .entry(Arc::clone(&name))
                    .or_insert_with(|| tasks.spawn(Arc::clone(&self).follow(name)));
            }
            sleep(self.every.min(REVIEW)).await;
        }
    }

    /// Checks a backend at every interval in which this node is one of its checkers, until it leaves the pool.
    async fn follow(self: Arc<Self>, name: Arc<str>) {
        let health = self.fleet.health();
        let mut ticks = interval(self.every);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let Some(entry) = self.roster.entry(&name) else { break };
            let Some(address) = entry.address.as_ref() else { continue };
            if health.should_check(&name) {
                let found = self.check(&name, address).await;
                let reported = health.report_after(&name, found, RISE, FALL);
                debug_assert!(reported.is_ok(), "a listed name and a shortened reason can be reported");
            }
        }
        health.withdraw(&name);
    }

    /// Checks the address in use. If that fails, another address of the backend's name may pass and take its place.
    async fn check(&self, name: &str, listed: &str) -> Health {
        let addresses = Names::new(&self.fleet).of_listed(name, listed).await;
        let _place = self.places.acquire().await;
        let mut first = None;
        for address in addresses.into_iter().take(ADDRESSES_MAX) {
            let found = timeout(self.every, (self.probe)(address)).await;
            let mut health = found.unwrap_or_else(|_| hung(self.every));
            health.address = Some(address);
            if health.status == HealthStatus::Healthy {
                return health;
            }
            first.get_or_insert(health);
        }
        // This report counts for nothing, and lets another node check in this one's place.
        let reason = "this node cannot check it: its name resolves to no address that may be used";
        first.unwrap_or_else(|| Health::new(HealthStatus::Unknown, reason))
    }
}

/// The report on a check that has ended.
pub(super) fn judged<T, E: fmt::Display + 'static>(result: Result<T, E>) -> Health {
    use io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable, TimedOut};

    let error = result.as_ref().err().and_then(|error| (error as &dyn Any).downcast_ref::<io::Error>());
    let is_unreachable = matches!(
        error.map(io::Error::kind),
        Some(ConnectionRefused | HostUnreachable | NetworkUnreachable | TimedOut)
    );
    let mut health = Health::of(result);
    health.is_unreachable = is_unreachable;
    health
}

fn hung(limit: Duration) -> Health {
    let mut health = Health::timed_out(limit);
    health.is_unreachable = true;
    health
}
