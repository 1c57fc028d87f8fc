//! Learns from dry runs what a template does with a backend: whether a drain changes the file, and
//! which addresses the backend has. A dry run renders the template for a hypothetical state, and
//! writes nothing.
//!
//! If a template names a backend that is not in the shared list, its address is taken from the
//! lines that a drain changes.
//!
//! An address that is written in the template itself is a *literal* address. An order, such as a
//! drain, excludes a backend regardless of its health.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use phalanx::lb::BackendState;

use super::{TemplateDriver, source::addresses_affected_by_drain, zones::StandbyUse};
use crate::agent::balancers::{address_ledger::Addresses, desired_backend::DesiredBackend};

/// The maximum number of other backends in a dry run. Without it, draining a zone would render the
/// whole list for each of its backends.
const OTHER_BACKENDS_MAX: usize = 32;
const UNSPECIFIED_PORT: u16 = 0;

/// The results of rendering the template for states other than the current one. They are valid
/// until the template changes.
#[derive(Default)]
pub(super) struct TemplateDryRuns {
    /// The addresses that the template itself has for the backends that it names.
    literal_addresses: Option<BTreeMap<String, BTreeSet<String>>>,
    /// Whether each draining backend appears in the file exactly as if it were ready.
    drain_ignored_by_backend: BTreeMap<String, bool>,
    /// The backends that neither the list nor the template has an address for.
    pub(super) backends_without_address: BTreeSet<String>,
    /// The treatment of standbys in each pool that prefers its zone, once it is known.
    pub(super) standby_uses: BTreeMap<String, StandbyUse>,
}

impl TemplateDryRuns {
    pub(super) fn ignores_drain(&self, backend: &str) -> bool {
        self.drain_ignored_by_backend.get(backend) == Some(&true)
    }
}

impl TemplateDriver {
    /// Renders the template with one backend in another state, or without it; `None` if that fails.
    fn dry_run(&self, name: &str, state: Option<BackendState>) -> Option<String> {
        if let Some(contents) = self.dry_run_among(OTHER_BACKENDS_MAX, name, state) {
            return Some(contents);
        }

        // The template may fail without a backend that was left out.
        let unlimited = usize::MAX;
        self.dry_run_among(unlimited, name, state)
    }

    /// Like `dry_run`, with at most `others_max` other backends.
    fn dry_run_among(
        &self,
        others_max: usize,
        name: &str,
        state: Option<BackendState>,
    ) -> Option<String> {
        let all_backends = self.backends.iter().flatten();
        let mut backends: Vec<_> = all_backends
            .clone()
            .filter(|backend| backend.name != name)
            .take(others_max)
            .cloned()
            .collect();

        // The list has one entry for each pool that the backend is in.
        for entry in all_backends.filter(|backend| backend.name == name) {
            // A weight of 0 would set `.down` even in the ready state, and a template may write a
            // standby as it writes a drained backend. The results are cached, so they must not
            // depend on the current weight or reason either.
            let normalised = DesiredBackend {
                weight: Some(1),
                reason: String::new(),
                standby_in: Vec::new(),
                ..entry.clone()
            };

            if let Some(state) = state {
                backends.push(DesiredBackend {
                    state,
                    ..normalised.clone()
                });
            }

            // Two more backends in the pool keep the template's `.only` false, so that it cannot
            // make the files differ.
            for dummy_name in ["~1", "~2"] {
                let address = Some((Ipv4Addr::UNSPECIFIED, UNSPECIFIED_PORT).into());
                backends.push(DesiredBackend {
                    name: dummy_name.into(),
                    address,
                    state: BackendState::Ready,
                    ..normalised.clone()
                });
            }
        }

        backends.sort_by(|a, b| a.name.cmp(&b.name));
        self.render_backends(&backends).ok().flatten()
    }

    fn render_ready_and_drained(&self, name: &str) -> [Option<String>; 2] {
        let ready = self.dry_run(name, Some(BackendState::Ready));
        let drained = self.dry_run(name, Some(BackendState::Draining));
        [ready, drained]
    }

    /// The addresses that the template itself has for a backend.
    fn find_literal_addresses(&self, name: &str) -> BTreeSet<String> {
        let [ready, drained] = self.render_ready_and_drained(name);
        let ready = ready.unwrap_or_default();
        let drained = drained.unwrap_or_default();

        let addresses = addresses_affected_by_drain(&ready, &drained);
        addresses.into_iter().map(Into::into).collect()
    }

    /// Whether a backend appears in the file unchanged when it is drained.
    fn dry_run_ignores_drain(&self, name: &str) -> bool {
        let [ready, drained] = self.render_ready_and_drained(name);
        if ready != drained {
            return false;
        }

        // A failed rendering does not show that the drain has an effect.
        if ready.is_none() {
            return true;
        }

        // If the file is also the same without the backend, then the template does not use it.
        let without_backend = self.dry_run(name, None);
        ready != without_backend
    }

    /// Performs the dry runs whose results are not cached: for the literal addresses, and for each
    /// backend that an order excludes.
    fn update_dry_runs(&mut self) {
        if self.dry_runs.literal_addresses.is_none() {
            let mut by_backend = BTreeMap::new();
            for name in self.source.named_backends() {
                let addresses = self.find_literal_addresses(&name);
                by_backend.insert(name, addresses);
            }
            self.dry_runs.literal_addresses = Some(by_backend);
        }

        // The map is rebuilt, so that it loses the backends whose order has ended. Without a
        // `process` setting it stays empty, and no drain counts as ignored.
        let previous = std::mem::take(&mut self.dry_runs.drain_ignored_by_backend);
        if self.settings.process.is_none() {
            return;
        }

        let all_backends = self.backends.iter().flatten();
        let excluded_backends = all_backends.filter(|backend| backend.is_ordered());
        for backend in excluded_backends {
            let name = &backend.name;
            let is_ignored = match previous.get(name) {
                Some(is_ignored) => *is_ignored,
                None => self.dry_run_ignores_drain(name),
            };
            self.dry_runs
                .drain_ignored_by_backend
                .insert(name.clone(), is_ignored);
        }
    }

    /// Brings the dry runs up to date, and passes the addresses of all the template's backends to
    /// the drain tracker.
    pub(super) fn update_addresses(&mut self) {
        self.update_dry_runs();

        let mut listed = Addresses::new();
        self.dry_runs.backends_without_address.clear();
        for backend in self.backends.iter().flatten() {
            let addresses = self.addresses_of(backend);
            if addresses.is_empty() {
                self.dry_runs
                    .backends_without_address
                    .insert(backend.name.clone());
            }

            for address in addresses {
                listed.insert((address, backend.name.clone()));
            }
        }

        self.bridge.drain_tracker.ledger.set_listed(listed);
    }

    /// The addresses that the template itself has for a backend, and its address in the shared
    /// list.
    fn addresses_of(&self, backend: &DesiredBackend) -> Vec<SocketAddr> {
        let by_backend = self.dry_runs.literal_addresses.as_ref();
        let literals = by_backend.and_then(|by_backend| by_backend.get(&backend.name));

        let mut addresses = Vec::new();
        for literal in literals.into_iter().flatten() {
            addresses.extend(self.resolve(literal));
        }
        addresses.extend(backend.address);

        addresses
    }

    /// Resolves an address from the template. An IP address without a port gets port 0.
    fn resolve(&self, literal: &str) -> Vec<SocketAddr> {
        match literal.parse::<IpAddr>() {
            Ok(ip) => vec![SocketAddr::new(ip, UNSPECIFIED_PORT)],
            Err(_) => self.bridge.node.names.lookup(literal).unwrap_or_default(),
        }
    }
}
