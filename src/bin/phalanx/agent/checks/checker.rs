//! Checks one backend at every interval, and blames it only for trouble that is its own.
//!
//! The node's own faults are a name that has never resolved, a lack of file descriptors or ports, and a missing route. The
//! checker then reports no result, and another agent takes over.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use phalanx::lb::{Fleet, Health, HealthStatus};
use tokio::{
    sync::{Notify, Semaphore},
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval_at},
};

use super::{
    probe::{self, CheckFailure},
    settings::{CheckSettings, split},
};
use crate::agent::{Names, clock, sync::lock};

/// The most addresses of one host name that a check tries.
const ADDRESSES_MAX: usize = 4;
/// The number of other hosts that are tried to tell a silent backend from a lost route.
const CONTROLS: usize = 4;
/// Among more backends than this, controls come from a sample of this size, which is kept for a while. Otherwise each check
/// of a node that is cut off would walk all backends.
const SAMPLE_LEN: usize = 64;
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(1);

/// The number of a `[[check]]` table, and a backend's pool.
pub(super) type CheckGroup = (usize, Option<String>);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Task {
    pub(super) settings: Arc<CheckSettings>,
    /// The address as it is written; one of the `[[check]]` table may lack the port.
    pub(super) address: String,
    /// The address comes from the shared list.
    pub(super) is_listed: bool,
    pub(super) group: CheckGroup,
}

/// The evidence that this host has a route to its backends.
#[derive(Default)]
pub(super) struct Reach(Mutex<Reached>);

#[derive(Default)]
struct Reached {
    /// When a backend's host last answered, even with a refusal.
    at: Option<Instant>,
    /// The address at which each backend is checked, if it is known.
    addresses: BTreeMap<String, Option<SocketAddr>>,
    sample: Vec<SocketAddr>,
    sampled_at: Option<Instant>,
}

impl Reached {
    /// Addresses spread over all backends, of two hosts or more if there are so many.
    fn sample(&mut self) -> &[SocketAddr] {
        if self.addresses.len() <= SAMPLE_LEN
            || self.sampled_at.is_none_or(|at| at.elapsed() >= SAMPLE_AGE_MAX)
        {
            let known: Vec<SocketAddr> = self.addresses.values().flatten().copied().collect();
            let mut sample = spread(&known, SAMPLE_LEN);
            let of_new_host = known.iter().find(|other| sample.iter().all(|taken| taken.ip() != other.ip()));
            sample.extend(of_new_host.copied());
            self.sample = sample;
            self.sampled_at = Some(clock::now());
        }
        &self.sample
    }

    /// The backends to try when one is silent. They are on other hosts if there are any, and spread over all of them,
    /// because neighbours often fail together.
    fn controls(&mut self, silent: SocketAddr) -> Vec<SocketAddr> {
        let mut others = self.sample().to_vec();
        others.retain(|other| *other != silent);
        if others.iter().any(|other| other.ip() != silent.ip()) {
            others.retain(|other| other.ip() != silent.ip());
        }
        spread(&others, CONTROLS)
    }
}

/// Up to `most` of the addresses, at even distances.
fn spread(addresses: &[SocketAddr], most: usize) -> Vec<SocketAddr> {
    let step = addresses.len().div_ceil(most).max(1);
    addresses.iter().step_by(step).copied().collect()
}

impl Reach {
    /// Takes note of a backend's check, or that it has none any more.
    pub(super) fn set_backend(&self, name: &str, task: Option<&Task>) {
        let addresses = &mut lock(&self.0).addresses;
        let before = addresses.remove(name).flatten();
        if let Some(task) = task {
            addresses.insert(name.into(), task.address.parse().ok().or(before));
        }
    }

    /// Tries other backends, and returns whether none answers either. The silence may then be this node's own.
    async fn probe_for_lost_route(&self, silent: SocketAddr, settings: &CheckSettings) -> bool {
        let controls = {
            let mut reached = lock(&self.0);
            if reached.at.is_some_and(|at| at.elapsed() < settings.timeout) {
                return false;
            }
            reached.controls(silent)
        };
        let mut answers: JoinSet<_> =
            controls.iter().map(|at| probe::connect(*at, settings.timeout)).collect();
        while let Some(answer) = answers.join_next().await {
            if matches!(answer, Ok(Ok(_) | Err(CheckFailure::Refused(_)))) {
                lock(&self.0).at = Some(clock::now());
                return false;
            }
        }
        !controls.is_empty()
    }
}

pub(super) struct BackendChecker {
    pub(super) fleet: Fleet,
    pub(super) names: Names,
    pub(super) reach: Arc<Reach>,
    pub(super) places: Arc<Semaphore>,
    pub(super) due: Arc<Notify>,
    pub(super) name: String,
    pub(super) task: Task,
}

impl BackendChecker {
    /// Checks the backend at once, and then at every interval in which this node is one of its checkers.
    pub(super) async fn run(self) {
        let CheckSettings { interval: every, rise, fall, .. } = *self.task.settings;
        let mut ticks = interval_at(clock::now() + every / 2 + phase(&self.name, every), every);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            if self.fleet.health().should_check(&self.name) {
                let health = self.check().await;
                if let Err(error) = self.fleet.health().report_after(&self.name, health, rise, fall) {
                    tracing::debug!(%error, backend = self.name, "cannot publish a check result");
                }
            }
            tokio::select! {
                _ = ticks.tick() => {}
                () = self.due.notified() => ticks.reset(),
            }
        }
    }

    /// Checks the address in use. If that fails, another address of the backend's name may pass and take its place.
    async fn check(&self) -> Health {
        let Task { settings, address: text, is_listed, .. } = &self.task;
        let (host, port) = split(text);
        let addresses = if *is_listed {
            self.names.of_listed(&self.name, text).await
        } else {
            self.names.resolve(&format!("{host}:{}", port.or(settings.port).unwrap_or_default())).await
        };
        let _place = self.places.acquire().await;
        let mut first = None;
        for address in addresses.into_iter().take(ADDRESSES_MAX) {
            // Boxed, so that the thousands of checkers that wait do not each hold the room for a connection.
            let mut health = Box::pin(self.check_at(address)).await;
            health.address = port.is_some().then_some(address);
            if health.status == HealthStatus::Healthy {
                return health;
            }
            first.get_or_insert(health);
        }
        first.unwrap_or_else(|| no_result(&format!("{host} resolves to no address that may be used")))
    }

    async fn check_at(&self, mut address: SocketAddr) -> Health {
        let Task { settings, address: text, .. } = &self.task;
        address.set_port(settings.port.unwrap_or(address.port()));
        let host = format!("{}:{}", split(text).0, address.port());
        let found = probe::check(address, &host, settings).await;
        {
            let mut reached = lock(&self.reach.0);
            if let Some(known) = reached.addresses.get_mut(&self.name) {
                *known = Some(address);
            }
            if matches!(found, Ok(()) | Err(CheckFailure::Backend(_) | CheckFailure::Refused(_))) {
                reached.at = Some(clock::now());
            }
        }
        match found {
            Ok(()) => Health::healthy(),
            Err(CheckFailure::Silent(_)) if self.reach.probe_for_lost_route(address, settings).await => {
                no_result("it reaches no backend")
            }
            Err(CheckFailure::Backend(reason)) => Health::unhealthy(reason),
            Err(CheckFailure::Refused(reason) | CheckFailure::Silent(reason)) => {
                unreachable(Health::unhealthy(reason))
            }
            Err(CheckFailure::NoRoute(reason)) => unreachable(no_result(&reason)),
            Err(CheckFailure::Own(reason)) => no_result(&reason),
        }
    }
}

/// A report that counts for nothing, and lets another node check in this one's place.
fn no_result(reason: &str) -> Health {
    Health::new(HealthStatus::Unknown, format!("this node cannot check it: {reason}"))
}

fn unreachable(mut health: Health) -> Health {
    health.is_unreachable = true;
    health
}

/// An offset within the interval, which spreads the checks over time.
fn phase(name: &str, every: Duration) -> Duration {
    let mut hasher = DefaultHasher::new();
    name.hash(&mut hasher);
    std::process::id().hash(&mut hasher);
    every.mul_f64(f64::from(u32::try_from(hasher.finish() >> 32).unwrap_or(0)) / f64::from(u32::MAX))
}
