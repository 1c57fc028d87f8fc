//! Learns from trial renderings what a template does with a backend: whether it heeds a drain, and
//! which addresses it has.
//!
//! If a template names a backend that is not in the shared list, its address is taken from the
//! lines that a drain changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use phalanx::for_command::cold::ColdSort as _;
use phalanx::lb::BackendState;

use super::{Program, source::addresses_between};
use crate::agent::balancers::{address_ledger::Addresses, target::DesiredBackend};

/// A trial has at most this many other backends, or draining a zone would render the whole list for
/// each of its backends.
const TRIAL_OTHERS: usize = 32;

/// The results of rendering the template for other states than the current one. They hold until the
/// template changes.
#[derive(Default)]
pub(super) struct Trials {
    /// The addresses that the template itself has for the backends that it names.
    written: Option<BTreeMap<String, BTreeSet<String>>>,
    /// Whether each draining backend stands in the file just as if it were ready.
    is_ignored: BTreeMap<String, bool>,
    /// The backends that neither the list nor the template has an address for.
    pub(super) unaddressed: BTreeSet<String>,
}

impl Trials {
    pub(super) fn ignores(&self, backend: &str) -> bool {
        self.is_ignored.get(backend) == Some(&true)
    }
}

impl Program {
    /// Renders the template with one backend in another state, or without it; `None` if that fails.
    fn render_with(&self, name: &str, state: Option<BackendState>) -> Option<String> {
        self.render_among(TRIAL_OTHERS, name, state)
            .or_else(|| self.render_among(usize::MAX, name, state))
    }

    /// Like `render_with`, with at most that many other backends.
    fn render_among(
        &self,
        others_max: usize,
        name: &str,
        state: Option<BackendState>,
    ) -> Option<String> {
        let all_targets = self.targets.iter().flatten();
        let mut targets: Vec<_> = all_targets
            .clone()
            .filter(|target| target.name != name)
            .take(others_max)
            .cloned()
            .collect();
        for membership in all_targets.filter(|target| target.name == name) {
            let normalised = DesiredBackend {
                weight: Some(1),
                why: String::new(),
                ..membership.clone()
            };
            if let Some(state) = state {
                targets.push(DesiredBackend {
                    state,
                    ..normalised.clone()
                });
            }
            // With two more backends in its pool, the file cannot differ by `.only` alone.
            for filler in ["~1", "~2"] {
                let address = Some((Ipv4Addr::UNSPECIFIED, 0).into());
                targets.push(DesiredBackend {
                    name: filler.into(),
                    address,
                    state: BackendState::Ready,
                    ..normalised.clone()
                });
            }
        }
        targets.cold_sort_by(|a, b| a.name.cmp(&b.name));
        self.rendered(&targets).ok().flatten()
    }

    fn render_ready_and_drained(&self, name: &str) -> [Option<String>; 2] {
        [BackendState::Ready, BackendState::Draining]
            .map(|state| self.render_with(name, Some(state)))
    }

    /// The addresses that the template itself has for a backend.
    fn written_addresses(&self, name: &str) -> BTreeSet<String> {
        let [ready, drained] = self
            .render_ready_and_drained(name)
            .map(Option::unwrap_or_default);
        addresses_between(&ready, &drained)
            .into_iter()
            .map(Into::into)
            .collect()
    }

    /// Whether a backend stands in the file just the same when it is drained.
    fn ignores_drain_of(&self, name: &str) -> bool {
        let [ready, drained] = self.render_ready_and_drained(name);
        ready == drained && (ready.is_none() || ready != self.render_with(name, None))
    }

    fn update_trials(&mut self) {
        if self.trials.written.is_none() {
            let named = self.source.named().into_iter();
            self.trials.written = Some(
                named
                    .map(|name| (name.clone(), self.written_addresses(&name)))
                    .collect(),
            );
        }
        let previous = std::mem::take(&mut self.trials.is_ignored);
        if self.settings.process.is_none() {
            return;
        }
        for target in self
            .targets
            .iter()
            .flatten()
            .filter(|target| target.is_ordered())
        {
            let is_ignored = previous
                .get(&target.name)
                .copied()
                .unwrap_or_else(|| self.ignores_drain_of(&target.name));
            self.trials
                .is_ignored
                .insert(target.name.clone(), is_ignored);
        }
    }

    /// Brings the trials up to date, and gives the witness the addresses of all backends of the
    /// template.
    pub(super) fn list_addresses(&mut self) {
        self.update_trials();
        let resolved = |word: &String| match word.parse::<IpAddr>() {
            Ok(ip) => vec![SocketAddr::new(ip, 0)],
            Err(_) => self.bridge.node.names.lookup(word).unwrap_or_default(),
        };
        let mut addresses = Addresses::new();
        self.trials.unaddressed.clear();
        for DesiredBackend { name, address, .. } in self.targets.iter().flatten() {
            let written = self
                .trials
                .written
                .iter()
                .filter_map(|all| all.get(name))
                .flatten()
                .flat_map(resolved);
            let own: Vec<_> = written
                .chain(*address)
                .map(|address| (address, name.clone()))
                .collect();
            if own.is_empty() {
                self.trials.unaddressed.insert(name.clone());
            }
            addresses.extend(own);
        }
        self.bridge.witness.ledger.set_listed(addresses);
    }
}
