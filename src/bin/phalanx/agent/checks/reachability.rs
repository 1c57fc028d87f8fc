//! Probes a backend, and blames it only for its own failures.
//!
//! The node's own failures are a name that has never resolved, a shortage of file descriptors or
//! ports, and a missing route. The check then reports no result, and another agent takes over.

use std::{collections::BTreeMap, net::SocketAddr, sync::Mutex, time::Duration};

use phalanx::lb::health::Health;
use phalanx_lb::lb::checks::no_result;
use tokio::{task::JoinSet, time::Instant};

use super::{
    probe::{self, CheckFailure},
    settings::CheckSettings,
};
use crate::agent::{clock, sync::lock};

/// The maximum number of reference hosts: other hosts that are tried in order to distinguish a
/// silent backend from a lost route.
const REFERENCE_HOSTS_MAX: usize = 4;
/// With more backends than this, the reference hosts come from a cached sample of this size.
/// Otherwise each check of a node that has lost its network would walk all backends.
const SAMPLE_LEN: usize = 64;
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(1);

/// The evidence that this host has a route to its backends.
#[derive(Default)]
pub(super) struct BackendReachability(Mutex<ReachabilityState>);

#[derive(Default)]
struct ReachabilityState {
    /// When a backend's host last answered, even with a refusal.
    last_answer_at: Option<Instant>,
    /// The address at which each backend is checked, if it is known.
    addresses: BTreeMap<String, Option<SocketAddr>>,
    sample: Vec<SocketAddr>,
    sampled_at: Option<Instant>,
}

impl ReachabilityState {
    /// Returns addresses spread over all backends. They are on two hosts or more, if the backends
    /// are.
    fn current_sample(&mut self) -> &[SocketAddr] {
        let needs_resampling = self.addresses.len() <= SAMPLE_LEN || self.is_sample_stale();
        if needs_resampling {
            self.resample();
        }
        &self.sample
    }

    fn is_sample_stale(&self) -> bool {
        self.sampled_at
            .is_none_or(|sampled_at| sampled_at.elapsed() >= SAMPLE_AGE_MAX)
    }

    fn resample(&mut self) {
        let addresses: Vec<SocketAddr> = self.addresses.values().flatten().copied().collect();
        let mut sample = evenly_spaced(&addresses, SAMPLE_LEN);

        let on_another_host = addresses
            .iter()
            .find(|address| !includes_host(&sample, address));
        if let Some(address) = on_another_host {
            sample.push(*address);
        }

        self.sample = sample;
        self.sampled_at = Some(clock::now());
    }

    /// The backends to try when one is silent. They are on other hosts if there are any, and spread
    /// over all of them, because backends with adjacent names often fail together.
    fn reference_addresses(&mut self, silent: SocketAddr) -> Vec<SocketAddr> {
        let mut others = self.current_sample().to_vec();
        others.retain(|other| *other != silent);

        let has_other_host = others.iter().any(|other| other.ip() != silent.ip());
        if has_other_host {
            others.retain(|other| other.ip() != silent.ip());
        }

        evenly_spaced(&others, REFERENCE_HOSTS_MAX)
    }
}

/// Up to `max` of the addresses, at even distances.
fn evenly_spaced(addresses: &[SocketAddr], max: usize) -> Vec<SocketAddr> {
    let step = addresses.len().div_ceil(max).max(1);
    addresses.iter().step_by(step).copied().collect()
}

fn includes_host(addresses: &[SocketAddr], address: &SocketAddr) -> bool {
    addresses.iter().any(|other| other.ip() == address.ip())
}

impl BackendReachability {
    /// Stores the address of a backend's check, or removes the backend if it has none any more.
    pub(super) fn set_backend(&self, name: &str, address: Option<&str>) {
        let addresses = &mut lock(&self.0).addresses;
        let previous = addresses.remove(name).flatten();
        if let Some(address) = address {
            // A host name keeps the address to which it last resolved.
            let socket_address = address.parse().ok().or(previous);
            addresses.insert(name.into(), socket_address);
        }
    }

    /// Tries other backends, and returns whether none of them answers either. In that case this
    /// node may have lost its route.
    async fn probe_for_lost_route(&self, silent: SocketAddr, settings: &CheckSettings) -> bool {
        let reference_addresses = {
            let mut state = lock(&self.0);
            // A recent answer of any backend proves that the route exists.
            let since_last_answer = state
                .last_answer_at
                .map(|answered_at| answered_at.elapsed());
            if since_last_answer.is_some_and(|elapsed| elapsed < settings.timeout) {
                return false;
            }

            state.reference_addresses(silent)
        };

        let mut answers: JoinSet<_> = reference_addresses
            .iter()
            .map(|address| probe::connect(*address, settings.timeout))
            .collect();
        while let Some(answer) = answers.join_next().await {
            let has_answered = matches!(answer, Ok(Ok(_) | Err(CheckFailure::Refused(_))));
            if has_answered {
                lock(&self.0).last_answer_at = Some(clock::now());
                return false;
            }
        }

        // Without another backend to try, nothing suggests a lost route.
        !reference_addresses.is_empty()
    }

    pub(super) async fn check(
        &self,
        name: &str,
        host: &str,
        mut address: SocketAddr,
        settings: &CheckSettings,
    ) -> Health {
        address.set_port(settings.port.unwrap_or(address.port()));
        let host = format!("{host}:{}", address.port());
        let result = probe::check(address, &host, settings).await;

        {
            let mut state = lock(&self.0);
            if let Some(stored) = state.addresses.get_mut(name) {
                *stored = Some(address);
            }

            let has_answered = matches!(
                result,
                Ok(()) | Err(CheckFailure::Backend(_) | CheckFailure::Refused(_))
            );
            if has_answered {
                state.last_answer_at = Some(clock::now());
            }
        }

        match result {
            Ok(()) => Health::healthy(),
            Err(CheckFailure::Silent(reason)) => {
                let may_have_lost_route = self.probe_for_lost_route(address, settings).await;
                if may_have_lost_route {
                    no_result("it reaches no backend")
                } else {
                    mark_unreachable(Health::unhealthy(reason))
                }
            }
            Err(CheckFailure::Backend(reason)) => Health::unhealthy(reason),
            Err(CheckFailure::Refused(reason)) => mark_unreachable(Health::unhealthy(reason)),
            Err(CheckFailure::NoRoute(reason)) => mark_unreachable(no_result(&reason)),
            Err(CheckFailure::Local(reason)) => no_result(&reason),
        }
    }
}

fn mark_unreachable(mut health: Health) -> Health {
    health.is_unreachable = true;
    health
}
