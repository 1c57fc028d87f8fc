//! The plan of the active health checks. Two agents in each zone check a backend and share the
//! result with the fleet.

mod grpc;
mod headers;
mod probe;
mod reach;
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

use phalanx::for_command::{BackendCheck, CheckPlan, Probing, run_checks};
use phalanx::lb::{Backend, Fleet};
use rustix::process::{Resource, getrlimit};
use tokio::sync::watch;

pub(super) use self::settings::CheckSettings;
use self::{
    reach::Reach,
    settings::{Selection, split},
};
use crate::agent::{Names, sync::lock};

/// The maximum and the minimum number of concurrent checks of one pool.
const AT_ONCE_MAX: usize = 256;
const AT_ONCE_MIN: usize = 2;
/// The interval at which unused host names are forgotten.
const SWEEP: Duration = Duration::from_secs(600);

struct AgentChecks {
    tables: Vec<CheckSettings>,
    reach: Reach,
    /// The backends that were logged as having no address.
    unknown: Mutex<BTreeSet<String>>,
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
        tables: checks,
        reach: Reach::default(),
        unknown: Mutex::default(),
    };

    let sweeping = async {
        loop {
            tokio::time::sleep(SWEEP).await;
            names.retain(|_| true);
        }
    };

    tokio::select! {
        _ = stopped.wait_for(|stopped| *stopped) => {} // also if the sender was dropped
        () = run_checks(fleet, Arc::new(plan)), if has_checks => {}
        () = sweeping => {}
    }
}

/// The backends that each `[[check]]` names with their addresses, as pools for the floor.
pub(super) fn pools(checks: &[CheckSettings]) -> Vec<(String, Vec<String>)> {
    let mut pools = Vec::new();
    for (index, settings) in checks.iter().enumerate() {
        let Selection::These(names) = &settings.selection else {
            continue;
        };

        let addressed = names
            .iter()
            .filter(|(_, address)| address.is_some())
            .map(|(name, _)| name.clone());
        pools.push((format!("check-{}", index + 1), addressed.collect()));
    }

    pools
}

impl CheckPlan for AgentChecks {
    fn named(&self) -> Vec<String> {
        let mut named = Vec::new();
        for settings in &self.tables {
            if let Selection::These(names) = &settings.selection {
                named.extend(names.keys().cloned());
            }
        }
        named
    }

    /// The first table that selects a backend and knows its address wins.
    fn check_of(&self, name: &str, entry: &Backend) -> Option<BackendCheck> {
        let mut selecting = self
            .tables
            .iter()
            .enumerate()
            .filter(|(_, settings)| settings.selects(name, entry))
            .peekable();
        let is_selected = selecting.peek().is_some();
        let check = selecting.find_map(|(table, settings)| check_by(table, settings, name, entry));

        let has_no_address = is_selected && check.is_none();
        let is_first_report = has_no_address && lock(&self.unknown).insert(name.into());
        if is_first_report {
            tracing::info!(
                backend = name,
                "not checked: no address in [[check]] or in the shared list"
            );
        }

        let address = check.as_ref().map(|check| check.address.as_str());
        self.reach.set_backend(name, address);
        check
    }

    /// A quarter of the file descriptors is shared out, because the pools that were there earlier
    /// keep their larger shares.
    fn places(&self, pools: usize) -> usize {
        let limit = getrlimit(Resource::Nofile).current;
        let descriptors = limit
            .and_then(|limit| usize::try_from(limit).ok())
            .unwrap_or(usize::MAX);

        let share = descriptors / 4 / pools.max(1);
        share.clamp(AT_ONCE_MIN, AT_ONCE_MAX)
    }

    fn probe<'a>(
        &'a self,
        name: &'a str,
        check: &'a BackendCheck,
        address: SocketAddr,
    ) -> Probing<'a> {
        let settings = &self.tables[check.group.0];
        Box::pin(async move {
            let (host, _) = split(&check.address);
            let mut health = self.reach.check(name, host, address, settings).await;

            // The port of the check need not be that of the service.
            let configured = given_address(settings, name);
            let knows_port = configured.is_none_or(|text| split(text).1.is_some());
            health.address = knows_port.then_some(address);
            health
        })
    }
}

/// A backend's address in a `[[check]]` table. The port may be missing.
fn given_address<'a>(settings: &'a CheckSettings, name: &str) -> Option<&'a String> {
    let Selection::These(names) = &settings.selection else {
        return None;
    };
    names.get(name)?.as_ref()
}

fn check_by(
    table: usize,
    settings: &CheckSettings,
    name: &str,
    entry: &Backend,
) -> Option<BackendCheck> {
    let configured = given_address(settings, name);
    let address = match configured.map(|text| split(text)) {
        Some((host, port)) => format!("{host}:{}", port.or(settings.port).unwrap_or_default()),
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
        every: interval,
        first_pause: interval / 2 + phase(name, interval),
        rise,
        fall,
        group: (table, pool.cloned()),
        own_pool: None,
    })
}

/// An offset within the interval, which spreads the checks over time.
fn phase(name: &str, interval: Duration) -> Duration {
    let mut hasher = DefaultHasher::new();
    name.hash(&mut hasher);
    std::process::id().hash(&mut hasher);

    let position = u32::try_from(hasher.finish() >> 32).unwrap_or(0);
    let fraction = f64::from(position) / f64::from(u32::MAX);
    interval.mul_f64(fraction)
}
