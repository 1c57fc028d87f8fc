//! Finds the backends that nginx uses outside the generated file, where no drain reaches them.

use std::{collections::BTreeSet, path::Path};

use super::{TemplateDriver, nginx_upstreams::AddressUses};
use crate::agent::balancers::desired_backend::DesiredBackend;

/// The addresses that nginx's other files have had while one of these workers ran. An edit counts
/// only after a reload.
#[derive(Default)]
pub(super) struct OtherSites {
    uses: AddressUses,
    workers: BTreeSet<u32>,
}

pub(super) fn other_use_message(address: &str, file: &Path) -> String {
    format!(
        "{} passes requests to {address} too, where no drain reaches it; let that site use the generated upstream and \
         reload nginx, or drain the address if an agent writes that file",
        file.display()
    )
}

impl TemplateDriver {
    /// Reads nginx's files if there is a drain. `workers` are those that accept connections.
    pub(super) fn read_other_sites(&mut self, workers: &BTreeSet<u32>) {
        if workers.is_disjoint(&self.other_sites.workers) {
            self.other_sites.uses.clear();
            self.other_sites.workers.clone_from(workers);
        }

        if self.bridge.has_drains() {
            self.other_sites.uses.extend(self.finder.other_uses());
        }
    }

    /// The reason why another site may go on using a backend that has an order.
    pub(super) fn other_use_reason(&self, backend: &DesiredBackend) -> Option<String> {
        if !backend.is_ordered() {
            return None;
        }

        // Every lookup starts now, and a site that is known to use the backend is named first.
        let mut pending = None;
        for (address, file) in &self.other_sites.uses {
            match self.is_address_of(address, backend) {
                Some(true) => return Some(other_use_message(address, file)),
                Some(false) => {}
                None => pending = Some((address, file.display())),
            }
        }

        let (address, file) = pending?;
        Some(format!("the lookup of {address} in {file} has not ended"))
    }

    /// Whether a `HOST:PORT` leads to a backend; `None` until its first lookup has ended.
    fn is_address_of(&self, host_port: &str, backend: &DesiredBackend) -> Option<bool> {
        let Some(address) = backend.address else {
            return Some(false);
        };
        let (host, port) = host_port.rsplit_once(':')?;

        if port.parse() != Ok(address.port()) {
            return Some(false);
        }
        if backend.host.as_deref() == Some(host) {
            return Some(true);
        }

        let resolved = self.bridge.node.names.lookup(host_port)?;
        Some(resolved.contains(&address))
    }
}
