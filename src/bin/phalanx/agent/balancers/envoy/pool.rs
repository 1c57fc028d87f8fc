//! One pool of an Envoy: the endpoints that its file should have, and whether Envoy has loaded
//! them. Does no I/O.
//!
//! The file has only endpoints that take requests, because Envoy's panic mode and its session
//! cookies reach all others too. The exception is an endpoint whose requests only Envoy can count:
//! it stays as `DRAINING` until its last one ends.
//!
//! A verdict is the fleet's decision that a backend is unhealthy.
//!
//! A backend is *listed* if it is in the fleet's shared list of backends. It is *closed* once no
//! new request to it can begin.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use super::{
    admin::{Endpoint, LoadedPool},
    eds::DrainingEndpoints,
};
use crate::agent::balancers::desired_backend::DesiredBackend;

/// Envoy's workers apply a file shortly after the admin port shows it, so one response does not
/// prove that they have loaded it.
const MATCHING_RESPONSES_MIN: u8 = 2;

#[derive(Default)]
pub(super) struct EnvoyPool {
    /// The pool's backends in the shared list.
    pub(super) listed: Vec<Arc<DesiredBackend>>,
    /// The addresses in the file, each with whether it takes requests.
    pub(super) written: BTreeMap<SocketAddr, bool>,
    /// Envoy's last response.
    pub(super) loaded: LoadedPool,
    /// The number of consecutive responses since the last write that match the file.
    matching_responses: u8,
    /// The listed backends that are missing from the file, each with whether Envoy has since loaded
    /// a file without it.
    omitted_backends: BTreeMap<String, bool>,
}

impl EnvoyPool {
    /// The backends that take requests. With `shares_health`, the fleet's verdicts apply although
    /// Envoy has checks of its own.
    pub(super) fn serving_backends(&self, shares_health: bool) -> Vec<&DesiredBackend> {
        let mut serving = self.backends_without_verdicts();
        serving.retain(|backend| !self.is_excluded(backend, shares_health));
        serving
    }

    /// Whether the fleet's verdict takes a backend out of the file.
    fn is_excluded(&self, backend: &DesiredBackend, shares_health: bool) -> bool {
        // An Envoy that checks a cluster itself decides on its health. So does an Envoy that has
        // not yet reported whether it checks the cluster.
        let is_unchecked = self.loaded.has_cluster && !self.loaded.has_health_checks;

        // An endpoint that fails Envoy's own checks stays in the file. Envoy sends it no requests
        // anyway, and would stop checking it if it were missing.
        let endpoint = self.loaded_endpoint(backend);
        let is_up = endpoint.and_then(|endpoint| endpoint.is_up);
        let fails_envoy_checks = is_up == Some(false);

        let follows_fleet = is_unchecked || (shares_health && !fails_envoy_checks);
        let is_checked_by_agent = backend.verdict.is_selected;
        backend.is_unhealthy() && (follows_fleet || is_checked_by_agent)
    }

    /// The backends that would take requests without any verdict.
    pub(super) fn backends_without_verdicts(&self) -> Vec<&DesiredBackend> {
        self.listed
            .iter()
            .map(AsRef::as_ref)
            .filter(|backend| can_serve(backend))
            .collect()
    }

    /// The endpoints that stay in the file as `DRAINING`. `needs_envoy_counter` selects the
    /// addresses whose open requests cannot be counted from Envoy's sockets.
    pub(super) fn draining_endpoints(
        &self,
        serving: &[&DesiredBackend],
        needs_envoy_counter: impl Fn(&SocketAddr) -> bool,
    ) -> DrainingEndpoints {
        let mut draining = DrainingEndpoints::new();

        // An endpoint that is already draining stays so until its last request has ended.
        for (&address, &is_serving) in &self.written {
            let must_drain = !is_serving || needs_envoy_counter(&address);
            if must_drain && !self.is_drained(address) {
                draining.insert(address, self.loaded_zone(address));
            }
        }

        // Without `ignore_health_on_host_removal`, only the `DRAINING` status stops the requests to
        // an endpoint that Envoy keeps.
        for (&address, endpoint) in &self.loaded.endpoints {
            let must_drain = endpoint.is_pending_removal && !endpoint.is_draining;
            if must_drain && !self.is_drained(address) {
                draining.insert(address, self.loaded_zone(address));
            }
        }

        for address in serving.iter().filter_map(|backend| backend.address) {
            draining.remove(&address);
        }

        draining
    }

    fn loaded_zone(&self, address: SocketAddr) -> Option<String> {
        self.loaded.endpoints.get(&address)?.zone.clone()
    }

    /// Whether Envoy has loaded an endpoint as draining, and its last request has ended.
    fn is_drained(&self, address: SocketAddr) -> bool {
        let is_written_as_draining = self.written.get(&address) == Some(&false);
        is_written_as_draining && self.is_loaded() && self.open_requests(address) == Some(0)
    }

    /// Records the endpoints that the file now has, and the listed backends that it omits. After a
    /// change, the file counts as not loaded until Envoy confirms it.
    pub(super) fn set_written(&mut self, serving: Vec<SocketAddr>, draining: DrainingEndpoints) {
        let serving = serving.into_iter().map(|address| (address, true));
        let draining = draining.into_keys().map(|address| (address, false));
        let written = serving.chain(draining).collect();
        if self.written != written {
            self.written = written;
            self.matching_responses = 0;
        }

        let previously_omitted = std::mem::take(&mut self.omitted_backends);
        for backend in &self.listed {
            if let Some(address) = backend.address
                && self.written.contains_key(&address)
            {
                continue;
            }

            let was_unloaded = previously_omitted.get(&backend.name) == Some(&true);
            let is_unloaded = was_unloaded || self.is_loaded();
            self.omitted_backends
                .insert(backend.name.clone(), is_unloaded);
        }
    }

    /// Assumes that the file has the endpoints that Envoy has loaded. An earlier run of the agent
    /// wrote it.
    pub(super) fn adopt_loaded(&mut self) {
        self.written.clear();
        for (&address, endpoint) in &self.loaded.endpoints {
            if !endpoint.is_pending_removal {
                let is_serving = !endpoint.is_draining;
                self.written.insert(address, is_serving);
            }
        }
    }

    /// Clears the endpoints after Envoy has stopped.
    pub(super) fn forget_endpoints(&mut self) {
        self.loaded.endpoints.clear();
        self.written.clear();
        self.matching_responses = 0;
    }

    /// Stores a response of Envoy, and counts it if it matches the file. Once the file is loaded,
    /// Envoy is known to have dropped the backends that it omits.
    pub(super) fn set_loaded(&mut self, loaded: LoadedPool) {
        self.loaded = loaded;
        self.matching_responses = if self.response_matches_file() {
            self.matching_responses.saturating_add(1)
        } else {
            0
        };

        if self.is_loaded() {
            for is_unloaded in self.omitted_backends.values_mut() {
                *is_unloaded = true;
            }
        }
    }

    /// Whether Envoy's last response has the endpoints of the file, and uses no others.
    fn response_matches_file(&self) -> bool {
        let has_all_written = self
            .written
            .iter()
            .all(|(&address, &is_serving)| self.is_loaded_as(address, is_serving));

        let endpoints = &self.loaded.endpoints;
        let uses_no_others = endpoints
            .iter()
            .all(|(address, endpoint)| self.written.contains_key(address) || is_retired(endpoint));

        has_all_written && uses_no_others && self.loaded.has_cluster
    }

    /// Whether Envoy's last response has an endpoint at the address, with the expected status.
    fn is_loaded_as(&self, address: SocketAddr, is_serving: bool) -> bool {
        let should_be_draining = !is_serving;
        let endpoint = self.loaded.endpoints.get(&address);
        endpoint.is_some_and(|endpoint| endpoint.is_draining == should_be_draining)
    }

    /// Whether Envoy's workers have the endpoints of the file, and use no others.
    pub(super) const fn is_loaded(&self) -> bool {
        self.matching_responses >= MATCHING_RESPONSES_MIN
    }

    /// Whether no request to a listed backend can begin. The exception is Envoy's panic mode, which
    /// can reach an endpoint that Envoy keeps.
    pub(super) fn is_closed(&self, backend: &DesiredBackend) -> bool {
        let is_unloaded = self.omitted_backends.get(&backend.name) == Some(&true);
        if !is_unloaded || !self.loaded.has_cluster {
            return false;
        }

        match self.loaded_endpoint(backend) {
            Some(endpoint) => is_retired(endpoint),
            None => true,
        }
    }

    /// Whether no cluster reads the file, or else Envoy has loaded it and no endpoint is draining.
    pub(super) fn is_stable(&self) -> bool {
        if !self.loaded.has_cluster {
            return true;
        }

        self.is_loaded() && self.written.values().all(|is_serving| *is_serving)
    }

    /// Whether Envoy has an endpoint that takes no new requests, and counts its remaining ones.
    pub(super) fn has_draining_endpoint(&self) -> bool {
        self.loaded
            .endpoints
            .values()
            .any(|endpoint| endpoint.is_draining)
    }

    /// The open requests to an address according to Envoy's counter, which is removed with the
    /// endpoint. `None` if Envoy does not show it.
    pub(super) fn open_requests(&self, address: SocketAddr) -> Option<u64> {
        self.loaded
            .endpoints
            .get(&address)
            .map_or(Some(0), |endpoint| endpoint.open_requests)
    }

    /// Envoy's endpoint at the address of a backend.
    pub(super) fn loaded_endpoint(&self, backend: &DesiredBackend) -> Option<&Endpoint> {
        let address = backend.address?;
        self.loaded.endpoints.get(&address)
    }

    pub(super) fn lists_address(&self, address: SocketAddr) -> bool {
        self.listed
            .iter()
            .any(|backend| backend.address == Some(address))
    }
}

/// Whether a backend has an address, and neither an order (such as a drain) nor a weight of 0
/// excludes it.
fn can_serve(backend: &DesiredBackend) -> bool {
    let is_excluded = backend.is_ordered() || backend.weight == Some(0);
    !is_excluded && backend.address.is_some()
}

/// Whether Envoy keeps an endpoint only for its health checks, and sends it no requests.
const fn is_retired(endpoint: &Endpoint) -> bool {
    endpoint.is_pending_removal && endpoint.is_draining
}

#[cfg(test)]
mod tests;
