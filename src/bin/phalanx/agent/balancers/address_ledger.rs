//! Assigns each connection to every backend that a balancer's processes may know at its address.
//! Does no I/O.
//!
//! The addresses that a balancer's processes may still use are saved in `.NAME.phalanx-addresses`,
//! so that a restarted agent counts their connections too. That agent also keeps a backend at its
//! saved address while the backend's host name has no answer.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

/// The version of the format of [`AddressLedger::serialize`].
const FORMAT_VERSION: u8 = 1;
/// The port of an address that matches every port of its host.
const ANY_PORT: u16 = 0;

/// Addresses, each with the name of a backend. Port 0 represents any port.
pub(super) type Addresses = BTreeSet<(SocketAddr, String)>;

/// A connection of a balancer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct UpstreamConnection {
    pub(super) remote: SocketAddr,
    /// The inode of its socket, or a running number if the balancer has only counted it.
    pub(super) id: u64,
}

#[derive(Default)]
pub(super) struct AddressLedger {
    /// The current addresses of the backends in the fleet's shared list.
    listed: Addresses,
    /// The listed addresses, and the former ones that a process may still use.
    pub(super) known_addresses: Addresses,
    /// The backends of each connection. They do not change when another backend gets the address.
    owners: BTreeMap<UpstreamConnection, BTreeSet<String>>,
    /// The number of open connections, by backend.
    open_counts: BTreeMap<String, u64>,
}

impl AddressLedger {
    /// Reads the addresses that an earlier run of the agent has saved.
    pub(super) fn from_saved(saved: &[u8]) -> Self {
        Self {
            known_addresses: parse(saved).into_iter().collect(),
            ..Self::default()
        }
    }

    /// The addresses of each backend in what an earlier run has saved, the one in use first.
    pub(super) fn saved_by_backend(saved: &[u8]) -> BTreeMap<String, Vec<SocketAddr>> {
        let mut by_backend = BTreeMap::<_, Vec<_>>::new();
        for (address, name) in parse(saved) {
            by_backend.entry(name).or_default().push(address);
        }
        by_backend
    }

    /// The addresses at which a backend may have connections when the agent next starts. Those in
    /// use come first.
    pub(super) fn serialize(&self) -> Vec<u8> {
        let mut addresses = self.known_addresses.clone();
        for (upstream, names) in &self.owners {
            addresses.extend(names.iter().map(|name| (upstream.remote, name.clone())));
        }

        let former = addresses.difference(&self.listed);
        let ordered: Vec<_> = self.listed.iter().chain(former).collect();
        serde_json::to_vec(&(FORMAT_VERSION, ordered)).unwrap_or_default()
    }

    pub(super) fn set_listed(&mut self, listed: Addresses) {
        self.known_addresses.extend(listed.iter().cloned());
        self.listed = listed;
    }

    pub(super) fn forget_former(&mut self) {
        self.known_addresses
            .retain(|entry| self.listed.contains(entry));
    }

    pub(super) fn assign(&mut self, open: BTreeSet<UpstreamConnection>) {
        let mut previous_owners = std::mem::take(&mut self.owners);
        self.open_counts.clear();

        for upstream in open {
            let names = previous_owners
                .remove(&upstream)
                .unwrap_or_else(|| self.names_at(upstream.remote));

            for name in &names {
                *self.open_counts.entry(name.clone()).or_default() += 1;
            }
            if !names.is_empty() {
                self.owners.insert(upstream, names);
            }
        }
    }

    fn names_at(&self, remote: SocketAddr) -> BTreeSet<String> {
        let any_port = SocketAddr::new(remote.ip(), ANY_PORT);

        self.names_at_exactly(remote)
            .chain(self.names_at_exactly(any_port))
            .cloned()
            .collect()
    }

    fn names_at_exactly(&self, address: SocketAddr) -> impl Iterator<Item = &String> {
        self.known_addresses
            // The empty name sorts before all other entries of this address.
            .range((address, String::new())..)
            .take_while(move |(entry_address, _)| *entry_address == address)
            .map(|(_, name)| name)
    }

    /// Whether a process snapshot could let the ledger forget something.
    pub(super) fn has_forgettable_entries(&self) -> bool {
        let has_former_addresses = self.known_addresses.len() > self.listed.len();
        let has_connections = !self.owners.is_empty();
        has_former_addresses || has_connections
    }

    /// The backends that have connections.
    pub(super) fn connected_backends(&self) -> impl Iterator<Item = &String> {
        self.open_counts.keys()
    }

    /// Whether a process may have a backend of this name or at this address.
    pub(super) fn knows(&self, target: &str) -> bool {
        let target_address = target.parse().ok();
        let has_entry = self
            .known_addresses
            .iter()
            .any(|(address, name)| name == target || Some(*address) == target_address);

        has_entry || self.open_count(target) > 0
    }

    /// The number of open connections to a backend or a *scope*: a backend in one pool
    /// (`pool/name`), or an address. A connection does not show its pool, so `pool/name` counts all
    /// connections to that name.
    pub(super) fn open_count(&self, target: &str) -> u64 {
        let by_name = self.open_count_by_name(target).unwrap_or_default();
        let by_address = target
            .parse()
            .map_or(0, |remote| self.open_count_at(remote));

        by_name.max(by_address)
    }

    fn open_count_by_name(&self, target: &str) -> Option<u64> {
        if let Some(&count) = self.open_counts.get(target) {
            return Some(count);
        }

        let (_pool, name) = target.split_once('/')?;
        self.open_counts.get(name).copied()
    }

    fn open_count_at(&self, remote: SocketAddr) -> u64 {
        let first = UpstreamConnection { remote, id: 0 };
        let last = UpstreamConnection {
            remote,
            id: u64::MAX,
        };

        self.owners.range(first..=last).count() as u64
    }
}

fn parse(saved: &[u8]) -> Vec<(SocketAddr, String)> {
    match serde_json::from_slice(saved) {
        Ok((FORMAT_VERSION, addresses)) => addresses,
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_in_use_is_saved_before_a_former_one() {
        let [former, current] = ["10.0.0.1:80", "10.0.0.2:80"].map(|text| text.parse().unwrap());
        let mut ledger = AddressLedger::default();

        ledger.set_listed([(former, "web-1".into())].into());
        ledger.set_listed([(current, "web-1".into())].into());

        let saved = AddressLedger::saved_by_backend(&ledger.serialize());
        assert_eq!(saved["web-1"], [current, former]);
    }

    #[test]
    fn the_file_of_0_1_2_is_read_and_written_unchanged() {
        let saved_by_0_1_2 =
            br#"[1,[["10.0.0.1:80","web-1"],["10.0.0.2:0","web-2"],["[fd00::3]:80","web-3"]]]"#;
        let mut ledger = AddressLedger::from_saved(saved_by_0_1_2);
        assert_eq!(ledger.serialize(), saved_by_0_1_2);

        let remotes = ["10.0.0.1:80", "10.0.0.2:443", "[fd00::3]:80"];
        let connections = remotes.map(|remote| UpstreamConnection {
            remote: remote.parse().unwrap(),
            id: 1,
        });
        ledger.assign(connections.into());

        assert!(ledger.connected_backends().eq(["web-1", "web-2", "web-3"]));
    }
}
