//! One pool of an Envoy: the endpoints that its file is to have, and whether Envoy has loaded them.
//! Does no I/O.
//!
//! The file has only endpoints that take requests, because Envoy's panic mode and its session
//! cookies reach all others too. The exception is an endpoint whose requests only Envoy can count:
//! it stays as `DRAINING` until its last one ends.
//!
//! The fleet's verdicts remove an endpoint only if another would be left.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use super::{admin::LoadedPool, eds::Parting};
use crate::agent::balancers::target::DesiredBackend;

/// Envoy's workers follow its admin port a moment later, so one answer does not show that they have
/// a file.
const ANSWERS_NEEDED: u8 = 2;

#[derive(Default)]
pub(super) struct EnvoyPool {
    /// The pool's backends in the shared list.
    pub(super) listed: Vec<Arc<DesiredBackend>>,
    /// The addresses in the file, each with whether it takes requests.
    pub(super) written: BTreeMap<SocketAddr, bool>,
    /// Envoy's last answer.
    pub(super) loaded: LoadedPool,
    /// The answers in a row since the last write that agree with the file.
    agreements: u8,
    /// The listed backends that the file lacks, each with whether Envoy has loaded a file without
    /// it since.
    left_out: BTreeMap<String, bool>,
}

impl EnvoyPool {
    /// The backends that take requests. `is_shared` if the fleet's verdicts apply although Envoy
    /// has checks of its own.
    pub(super) fn serving(&self, shares_health: bool) -> Vec<&DesiredBackend> {
        let mut serving = self.unordered();
        // Like Envoy's own checks, verdicts never empty a cluster.
        if !serving
            .iter()
            .all(|target| self.is_excluded(target, shares_health))
        {
            serving.retain(|target| !self.is_excluded(target, shares_health));
        }
        serving
    }

    /// Whether the fleet's verdict takes a backend out of the file.
    fn is_excluded(&self, target: &DesiredBackend, shares_health: bool) -> bool {
        // An Envoy that checks a cluster itself is its judge, and so is one that has not said
        // whether it does.
        let is_unchecked = self.loaded.is_read && !self.loaded.is_checked;
        // Envoy leaves out an endpoint that fails its checks, and would stop checking it if the
        // file lacked it.
        let is_up = target
            .address
            .and_then(|address| self.loaded.endpoints.get(&address)?.is_up);
        let follows_fleet = is_unchecked || (shares_health && is_up != Some(false));
        target.is_unhealthy() && (follows_fleet || target.verdict.is_selected)
    }

    /// The backends that would take requests without any verdict.
    pub(super) fn unordered(&self) -> Vec<&DesiredBackend> {
        let serves =
            |it: &&DesiredBackend| !it.is_ordered() && it.weight != Some(0) && it.address.is_some();
        self.listed
            .iter()
            .map(AsRef::as_ref)
            .filter(serves)
            .collect()
    }

    /// The endpoints that stay in the file as `DRAINING`. `is_counted` where the kernel cannot tell
    /// their connections.
    pub(super) fn parting(
        &self,
        serving: &[&DesiredBackend],
        needs_envoy_counter: impl Fn(&SocketAddr) -> bool,
    ) -> Parting {
        let counted = self
            .written
            .iter()
            .filter(|(at, serves)| !**serves || needs_envoy_counter(at))
            .map(|(at, _)| *at);
        // Without `ignore_health_on_host_removal`, only this mark stops the requests to an endpoint
        // that Envoy keeps.
        let kept = self
            .loaded
            .endpoints
            .iter()
            .filter(|(_, it)| it.is_kept && !it.is_draining)
            .map(|(at, _)| *at);
        let zone = |at| {
            (
                at,
                self.loaded
                    .endpoints
                    .get(&at)
                    .and_then(|endpoint| endpoint.zone.clone()),
            )
        };
        let mut parting: Parting = counted
            .chain(kept)
            .filter(|at| !self.has_ended(*at))
            .map(zone)
            .collect();
        for address in serving.iter().filter_map(|target| target.address) {
            parting.remove(&address);
        }
        parting
    }

    fn has_ended(&self, address: SocketAddr) -> bool {
        self.written.get(&address) == Some(&false) && self.is_loaded() && self.open(address) == 0
    }

    pub(super) fn set_written(&mut self, serving: Vec<SocketAddr>, draining: Parting) {
        let serving = serving.into_iter().map(|address| (address, true));
        let written = serving
            .chain(draining.into_keys().map(|address| (address, false)))
            .collect();
        if self.written != written {
            self.written = written;
            self.agreements = 0;
        }
        let before = std::mem::take(&mut self.left_out);
        for target in &self.listed {
            if target
                .address
                .is_some_and(|at| self.written.contains_key(&at))
            {
                continue;
            }
            let is_unloaded = before.get(&target.name) == Some(&true) || self.is_loaded();
            self.left_out.insert(target.name.clone(), is_unloaded);
        }
    }

    /// Takes Envoy's endpoints for those of the file, which an earlier run of the agent has
    /// written.
    pub(super) fn adopt_loaded(&mut self) {
        let endpoints = self
            .loaded
            .endpoints
            .iter()
            .filter(|(_, endpoint)| !endpoint.is_kept);
        self.written = endpoints
            .map(|(address, endpoint)| (*address, !endpoint.is_draining))
            .collect();
    }

    /// Takes note that Envoy has stopped.
    pub(super) fn forget_endpoints(&mut self) {
        self.loaded.endpoints.clear();
        self.written.clear();
        self.agreements = 0;
    }

    pub(super) fn set_loaded(&mut self, loaded: LoadedPool) {
        self.loaded = loaded;
        let endpoints = &self.loaded.endpoints;
        let has_all = self.written.iter().all(|(at, serves)| {
            endpoints
                .get(at)
                .is_some_and(|it| it.is_draining != *serves)
        });
        let has_no_other = endpoints
            .iter()
            .all(|(at, it)| self.written.contains_key(at) || (it.is_kept && it.is_draining));
        let agrees = has_all && has_no_other && self.loaded.is_read;
        self.agreements = if agrees {
            self.agreements.saturating_add(1)
        } else {
            0
        };
        if self.is_loaded() {
            for is_unloaded in self.left_out.values_mut() {
                *is_unloaded = true;
            }
        }
    }

    /// Whether Envoy's workers have the endpoints of the file, and use no others.
    pub(super) const fn is_loaded(&self) -> bool {
        self.agreements >= ANSWERS_NEEDED
    }

    /// Whether no request to a listed backend can begin, short of a panic at an endpoint that Envoy
    /// keeps.
    pub(super) fn is_closed(&self, target: &DesiredBackend) -> bool {
        let endpoint = target
            .address
            .and_then(|address| self.loaded.endpoints.get(&address));
        self.left_out.get(&target.name) == Some(&true)
            && self.loaded.is_read
            && endpoint.is_none_or(|endpoint| endpoint.is_kept && endpoint.is_draining)
    }

    /// Whether Envoy has the file or no use for it, and no endpoint is on its way out.
    pub(super) fn is_settled(&self) -> bool {
        !self.loaded.is_read || (self.is_loaded() && self.written.values().all(|serves| *serves))
    }

    /// Whether Envoy has an endpoint that takes no requests, and counts those that are left.
    pub(super) fn is_counted(&self) -> bool {
        self.loaded
            .endpoints
            .values()
            .any(|endpoint| endpoint.is_draining)
    }

    /// The requests at an address by Envoy's counter, which ends with the endpoint.
    pub(super) fn open(&self, address: SocketAddr) -> u64 {
        self.loaded
            .endpoints
            .get(&address)
            .map_or(0, |endpoint| endpoint.open)
    }
}

#[cfg(test)]
mod tests;
