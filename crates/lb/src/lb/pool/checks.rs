//! Runs an application's health check for each backend of a pool, with a time limit.

use std::{any::Any, error::Error, fmt, io, net::SocketAddr, pin::Pin, sync::Arc, time::Duration};

use phalanx_node::driver::core_clock;
use tokio::{net::TcpStream, time::timeout};

use super::error_chain::{io_kinds, is_unreachable};
use crate::lb::checks::{BackendCheck, CheckPlan, ProbeFuture, run_checks};
use crate::lb::{
    Backend, Fleet,
    fleet::Names,
    health::{Health, HealthStatus},
    steering::pools_of,
};

/// The number of consecutive checks that mark a backend up. The agent has the same default, and so
/// has HAProxy.
const RISE: u32 = 2;
/// The number of consecutive checks that mark a backend down, as in the agent and in HAProxy.
const FALL: u32 = 3;
/// The maximum number of concurrent checks of one pool. More could use up a process's 1,024 file
/// descriptors, and fail for that reason.
const CONCURRENT_MAX: usize = 256;
/// The group of all checks of a pool, which thus share one limit of concurrent checks.
const SOLE_GROUP: (usize, Option<String>) = (0, None);
/// The resolution of tokio's timers.
const INTERVAL_MIN: Duration = Duration::from_millis(1);
/// A bound that can be added to an `Instant` on every platform.
const INTERVAL_MAX: Duration = Duration::from_hours(366 * 24);

pub(super) type Probe =
    dyn Fn(SocketAddr) -> Pin<Box<dyn Future<Output = ProbeResult> + Send>> + Send + Sync;

pub(super) async fn run(fleet: Fleet, pool: Arc<str>, interval: Duration, probe: Box<Probe>) {
    fleet.ensure_resolver_runs();

    let interval = interval.clamp(INTERVAL_MIN, INTERVAL_MAX);
    let plan = PoolChecks {
        names: Names::new(&fleet),
        pool,
        interval,
        probe,
    };
    run_checks(fleet, Arc::new(plan)).await;
}

struct PoolChecks {
    names: Names,
    pool: Arc<str>,
    interval: Duration,
    probe: Box<Probe>,
}

impl CheckPlan for PoolChecks {
    fn unlisted_backends(&self) -> Vec<String> {
        Vec::new()
    }

    fn check_for(&self, _: &str, entry: &Backend) -> Option<BackendCheck> {
        if !pools_of(entry).any(|pool| pool == &*self.pool) {
            return None;
        }

        let address = entry.address.clone()?;
        let has_several_pools = entry.pools().count() > 1;

        Some(BackendCheck {
            address,
            is_listed: true,
            interval: self.interval,
            first_delay: self.interval,
            rise: RISE,
            fall: FALL,
            group: SOLE_GROUP,
            own_pool: has_several_pools.then(|| Arc::clone(&self.pool)),
        })
    }

    fn max_concurrent_checks(&self, _: usize) -> usize {
        CONCURRENT_MAX
    }

    fn probe<'a>(
        &'a self,
        name: &'a str,
        check: &'a BackendCheck,
        address: SocketAddr,
    ) -> ProbeFuture<'a> {
        Box::pin(async move {
            let mut health = match timeout(self.interval, self.run_probe(address)).await {
                Ok(health) => health,
                Err(_) => timed_out_and_unreachable(self.interval),
            };
            health.address = Some(address);

            if health.status == HealthStatus::Healthy {
                self.names.mark_reached(name, address);
            } else {
                self.names.mark_failed(name, &check.address, address);
            }
            health
        })
    }
}

impl PoolChecks {
    async fn run_probe(&self, address: SocketAddr) -> Health {
        let result = (self.probe)(address).await;
        let mut health = result.health;

        // If the error does not show whether the backend is reachable, a plain connection does. The
        // addresses of an in-memory cluster, whose clock is paused, are not real.
        let has_real_addresses = || core_clock::paused_runtime().is_none();
        if result.is_cause_unknown && has_real_addresses() {
            let connection = TcpStream::connect(address).await;
            health.is_unreachable = connection.is_err_and(|error| is_unreachable(error.kind()));
        }
        health
    }
}

/// The report on a check that has ended.
pub(super) struct ProbeResult {
    health: Health,
    /// Whether the check has failed with an error that does not show whether it had connected, such
    /// as a string or an `anyhow` error.
    is_cause_unknown: bool,
}

impl ProbeResult {
    pub(super) fn from_result<T, E: fmt::Display + 'static>(result: Result<T, E>) -> Self {
        let kind = match &result {
            Ok(_) => None,
            Err(error) => io_kind_in(error),
        };
        let is_cause_unknown = result.is_err() && kind.is_none();

        let mut health = Health::from_result(result);
        health.is_unreachable = kind.is_some_and(is_unreachable);
        Self {
            health,
            is_cause_unknown,
        }
    }
}

/// The first specific kind of I/O error among the causes. Only a boxed error and an I/O error can
/// be inspected.
fn io_kind_in(error: &dyn Any) -> Option<io::ErrorKind> {
    let boxed_error = error.downcast_ref::<Box<dyn Error + Send + Sync>>();
    let error: &dyn Error = if let Some(boxed_error) = boxed_error {
        &**boxed_error
    } else {
        error.downcast_ref::<io::Error>()?
    };

    io_kinds(error).find(|kind| *kind != io::ErrorKind::Other)
}

fn timed_out_and_unreachable(limit: Duration) -> Health {
    let mut health = Health::timed_out(limit);
    health.is_unreachable = true;
    health
}
