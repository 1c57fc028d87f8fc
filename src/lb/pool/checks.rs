//! Runs a program's health check for each backend of a pool, with a time limit.

use std::collections::BTreeMap;
use std::{any::Any, error::Error, fmt, io, net::SocketAddr, pin::Pin, sync::Arc, time::Duration};

use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::error_chain::{io_kinds, is_unreachable};
use super::roster::PoolRoster;
use crate::driver::core_clock;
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

pub(super) type Probe = dyn Fn(SocketAddr) -> Pin<Box<dyn Future<Output = ProbeResult> + Send>> + Send + Sync;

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
        let mut own = None;
        loop {
            ticks.tick().await;
            let Some(entry) = self.roster.entry(&name) else { break };
            let Some(address) = entry.address.as_ref() else { continue };
            let is_in_turn = health.should_check(&name);
            let has_other_pools = entry.pools().count() > 1;
            if !has_other_pools {
                own = None;
            }
            if !is_in_turn && !has_other_pools {
                continue;
            }
            let found = self.check(&name, address).await;
            let mut passes_elsewhere = false;
            if has_other_pools {
                let own = own.get_or_insert_with(|| OwnResult {
                    checks: &self,
                    name: &name,
                    status: None,
                    against: 0,
                });
                passes_elsewhere = own.note(&found);
            }
            // The shared report is about the backend as a whole, which works while any of its pools finds so.
            if is_in_turn && (found.status == HealthStatus::Healthy || !passes_elsewhere) {
                let reported = health.report_after(&name, found, RISE, FALL);
                debug_assert!(reported.is_ok(), "a listed name and a shortened reason can be reported");
            }
        }
        health.withdraw(&name);
    }

    /// Checks the address in use. If that fails, another address of the backend's name may pass and take its place.
    async fn check(&self, name: &str, listed: &str) -> Health {
        let names = Names::new(&self.fleet);
        let addresses = names.of_listed(name, listed).await;
        let _place = self.places.acquire().await;
        let mut first = None;
        for address in addresses.into_iter().take(ADDRESSES_MAX) {
            let found = timeout(self.every, self.probe(address)).await;
            let mut health = found.unwrap_or_else(|_| hung(self.every));
            health.address = Some(address);
            if health.status == HealthStatus::Healthy {
                names.note_reached(name, address);
                return health;
            }
            names.note_failed(name, listed, address);
            first.get_or_insert(health);
        }
        // This report counts for nothing, and lets another node check in this one's place.
        let reason = "this node cannot check it: its name resolves to no address that may be used";
        first.unwrap_or_else(|| Health::new(HealthStatus::Unknown, reason))
    }

    async fn probe(&self, address: SocketAddr) -> Health {
        let ProbeResult { mut health, hides_cause } = (self.probe)(address).await;
        // The addresses of a cluster in memory lead nowhere.
        if hides_cause && core_clock::paused().is_none() {
            health.is_unreachable =
                TcpStream::connect(address).await.is_err_and(|error| is_unreachable(error.kind()));
        }
        health
    }
}

/// This pool's result for a backend that has other pools too. It counts in place of the shared verdict until it is dropped.
struct OwnResult<'a> {
    checks: &'a PoolChecks,
    name: &'a Arc<str>,
    status: Option<HealthStatus>,
    /// The latest checks in a row that have contradicted `status`.
    against: u32,
}

impl OwnResult<'_> {
    /// Counts a check. Returns whether the backend passes the check of another pool.
    fn note(&mut self, found: &Health) -> bool {
        let needed = if found.status == HealthStatus::Healthy { RISE } else { FALL };
        self.against += 1;
        let PoolChecks { fleet, roster, .. } = self.checks;
        if self.status.is_none_or(|status| status == found.status) || self.against >= needed {
            self.status = Some(found.status);
            self.against = 0;
            fleet.note_pool_check(roster.name(), self.name, Some(found));
        }
        fleet.passes_other_pool(roster.name(), self.name)
    }
}

impl Drop for OwnResult<'_> {
    fn drop(&mut self) {
        self.checks.fleet.note_pool_check(self.checks.roster.name(), self.name, None);
    }
}

/// The report on a check that has ended.
pub(super) struct ProbeResult {
    health: Health,
    /// The check has failed with an error that does not show whether it had connected, such as a text or `anyhow`'s.
    hides_cause: bool,
}

impl ProbeResult {
    pub(super) fn of<T, E: fmt::Display + 'static>(result: Result<T, E>) -> Self {
        let kind = result.as_ref().err().and_then(|error| io_kind_in(error));
        let hides_cause = result.is_err() && kind.is_none();
        let mut health = Health::of(result);
        health.is_unreachable = kind.is_some_and(is_unreachable);
        Self { health, hides_cause }
    }
}

fn io_kind_in(error: &dyn Any) -> Option<io::ErrorKind> {
    let error: &dyn Error = match error.downcast_ref::<Box<dyn Error + Send + Sync>>() {
        Some(boxed) => &**boxed,
        None => error.downcast_ref::<io::Error>()?,
    };
    io_kinds(error).find(|kind| *kind != io::ErrorKind::Other)
}

fn hung(limit: Duration) -> Health {
    let mut health = Health::timed_out(limit);
    health.is_unreachable = true;
    health
}
