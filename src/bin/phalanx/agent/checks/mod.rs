//! The plan of the active health checks. Two agents in each zone check a backend and share the
//! result with the fleet.

mod grpc;
mod headers;
mod probe;
mod reachability;
mod settings;
mod tls;
mod verifier;

use std::{
    collections::BTreeSet,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use phalanx::lb::{Backend, Fleet};
use phalanx_lb::lb::checks::{BackendCheck, CheckPlan, ProbeFuture, run_checks};
use rustix::process::{Resource, getrlimit};
use tokio::sync::watch;

pub(super) use self::settings::CheckSettings;
use self::{
    reachability::BackendReachability,
    settings::{Selection, split_address},
};
use crate::agent::{Names, sync::lock};

/// The maximum and the minimum number of concurrent checks of one pool.
const CONCURRENCY_MAX: usize = 256;
const CONCURRENCY_MIN: usize = 2;
/// The checks of all pools share the limit on file descriptors divided by this number.
const DESCRIPTOR_SHARE_DIVISOR: usize = 4;
/// The interval at which unused host names are forgotten.
const NAME_SWEEP_INTERVAL: Duration = Duration::from_secs(600);

struct AgentChecks {
    /// The `[[check]]` tables of the configuration file, in their order.
    check_tables: Vec<CheckSettings>,
    reachability: BackendReachability,
    /// The backends that were logged as having no address.
    without_address: Mutex<BTreeSet<String>>,
}

/// Checks backends until the agent stops.
pub(super) async fn run(
    fleet: Fleet,
    names: Names,
    checks: Vec<CheckSettings>,
    mut stopped: watch::Receiver<bool>,
) {
    let has_checks = !checks.is_empty();
    let plan = AgentChecks {
        check_tables: checks,
        reachability: BackendReachability::default(),
        without_address: Mutex::default(),
    };

    let sweeping = async {
        loop {
            tokio::time::sleep(NAME_SWEEP_INTERVAL).await;
            // Every backend counts as listed, so only the unused names are dropped.
            names.retain(|_| true);
        }
    };

    tokio::select! {
        _ = stopped.wait_for(|stopped| *stopped) => {} // also if the sender was dropped
        () = run_checks(fleet, Arc::new(plan)), if has_checks => {}
        () = sweeping => {}
    }
}

/// Returns the backends that each `[[check]]` names with their addresses. Each table counts as one
/// pool for the floor, the minimum of backends that stay in service.
pub(super) fn pools(checks: &[CheckSettings]) -> Vec<(String, Vec<String>)> {
    let mut pools = Vec::new();
    for (index, settings) in checks.iter().enumerate() {
        let Selection::ByName(names) = &settings.selection else {
            continue;
        };

        let with_address = names
            .iter()
            .filter(|(_, address)| address.is_some())
            .map(|(name, _)| name.clone());
        let pool_name = format!("check-{}", index + 1);
        pools.push((pool_name, with_address.collect()));
    }

    pools
}

impl AgentChecks {
    /// Logs, once for each backend, that it is not checked.
    fn log_missing_address(&self, name: &str) {
        let is_first_report = lock(&self.without_address).insert(name.into());
        if is_first_report {
            tracing::info!(
                backend = name,
                "not checked: no address in [[check]] or in the shared list"
            );
        }
    }
}

impl CheckPlan for AgentChecks {
    fn unlisted_backends(&self) -> Vec<String> {
        let mut backends = Vec::new();
        for settings in &self.check_tables {
            if let Selection::ByName(names) = &settings.selection {
                backends.extend(names.keys().cloned());
            }
        }
        backends
    }

    /// The first table that selects a backend and knows its address wins.
    fn check_for(&self, name: &str, entry: &Backend) -> Option<BackendCheck> {
        let mut matching_tables = self
            .check_tables
            .iter()
            .enumerate()
            .filter(|(_, settings)| settings.selects(name, entry))
            .peekable();
        let is_selected = matching_tables.peek().is_some();
        let check = matching_tables.find_map(|(table_index, settings)| {
            check_from_table(table_index, settings, name, entry)
        });

        let has_no_address = is_selected && check.is_none();
        if has_no_address {
            self.log_missing_address(name);
        }

        let address = check.as_ref().map(|check| check.address.as_str());
        self.reachability.set_backend(name, address);
        check
    }

    /// The pools share only a quarter of the file descriptors, because a pool that was added
    /// earlier keeps its larger share.
    fn max_concurrent_checks(&self, pools: usize) -> usize {
        let limit = getrlimit(Resource::Nofile).current;
        let descriptors = limit
            .and_then(|limit| usize::try_from(limit).ok())
            .unwrap_or(usize::MAX);

        let share = descriptors / DESCRIPTOR_SHARE_DIVISOR / pools.max(1);
        share.clamp(CONCURRENCY_MIN, CONCURRENCY_MAX)
    }

    fn probe<'a>(
        &'a self,
        name: &'a str,
        check: &'a BackendCheck,
        address: SocketAddr,
    ) -> ProbeFuture<'a> {
        let (table_index, _pool) = &check.group;
        let settings = &self.check_tables[*table_index];
        Box::pin(async move {
            let (host, _) = split_address(&check.address);
            let mut health = self.reachability.check(name, host, address, settings).await;

            // The port of the check need not be that of the service.
            let knows_port = match configured_address(settings, name) {
                Some(configured) => has_port(configured),
                None => true,
            };
            health.address = knows_port.then_some(address);
            health
        })
    }
}

fn has_port(address: &str) -> bool {
    let (_host, port) = split_address(address);
    port.is_some()
}

/// A backend's address in a `[[check]]` table. The port may be missing.
fn configured_address<'a>(settings: &'a CheckSettings, name: &str) -> Option<&'a String> {
    let Selection::ByName(names) = &settings.selection else {
        return None;
    };
    names.get(name)?.as_ref()
}

fn check_from_table(
    table_index: usize,
    settings: &CheckSettings,
    name: &str,
    entry: &Backend,
) -> Option<BackendCheck> {
    let configured = configured_address(settings, name);
    let address = match configured.map(|text| split_address(text)) {
        Some((host, own_port)) => {
            let port = own_port.or(settings.port).unwrap_or_default();
            format!("{host}:{port}")
        }
        None => entry.address.clone()?,
    };

    let pool = if let Selection::Pool(pool) = &settings.selection {
        Some(pool)
    } else {
        entry.pool.as_ref()
    };

    let CheckSettings {
        interval,
        rise,
        fall,
        ..
    } = *settings;
    Some(BackendCheck {
        address,
        is_listed: configured.is_none(),
        interval,
        first_delay: interval / 2 + start_offset(name, interval),
        rise,
        fall,
        group: (table_index, pool.cloned()),
        own_pool: None,
    })
}

/// An offset within the interval, which spreads the checks over time.
fn start_offset(name: &str, interval: Duration) -> Duration {
    let mut hasher = DefaultHasher::new();
    name.hash(&mut hasher);
    std::process::id().hash(&mut hasher);

    let high_half = hasher.finish() >> u32::BITS;
    let position = u32::try_from(high_half).unwrap_or(0);
    let fraction = f64::from(position) / f64::from(u32::MAX);
    interval.mul_f64(fraction)
}
