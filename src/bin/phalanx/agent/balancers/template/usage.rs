//! Tracks which backends a program may still send requests to, and whose its connections are. Does no I/O.
//!
//! A program uses the file that it has loaded last, which may be any that was written since the last one that it is known
//! to have loaded. An nginx worker that a reload has replaced keeps its file until its last client has gone.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
};

use super::{census::Census, sockets::SocketPair};
use crate::agent::balancers::{process::HostProcess, report::tally};

/// Backends with their addresses. Port 0 stands for any port.
pub(super) type Addresses = BTreeMap<String, BTreeSet<SocketAddr>>;

#[derive(Default)]
pub(super) struct Usage {
    /// The backends that the program's accepting processes may use; `None`, which means all, until it is known to have
    /// loaded a file of this run of the agent.
    live: Option<Arc<Addresses>>,
    /// The backends of the files that were written while `live` was `None`, for as long as a process may use one of them.
    early: Addresses,
    /// The value of `live` when each nginx worker last accepted requests.
    workers: BTreeMap<HostProcess, Option<Arc<Addresses>>>,
    /// The backends of each connection. They stay its own when its address leaves the list.
    owners: BTreeMap<SocketPair, BTreeSet<String>>,
    /// The replaced workers that may begin a request, with the backends that they may use.
    restless: Vec<(u32, Option<Arc<Addresses>>)>,
}

impl Usage {
    /// Adds the backends of a file that the program may load at any time.
    pub(super) fn offer(&mut self, uses: &Addresses) {
        if self.live.as_deref().unwrap_or(&self.early) == uses {
            return;
        }
        let offered = self.live.as_mut().map_or(&mut self.early, Arc::make_mut);
        for (name, addresses) in uses {
            offered.entry(name.clone()).or_default().extend(addresses);
        }
    }

    /// Takes note that the program has loaded the current file; `None` if someone else has written that.
    pub(super) fn set_loaded(&mut self, uses: Option<&Addresses>) {
        if self.live.as_deref() != uses {
            self.live = uses.cloned().map(Arc::new);
        }
    }

    /// Takes note of nginx's workers that accept requests now.
    pub(super) fn add_workers(&mut self, accepting: &BTreeSet<HostProcess>) {
        self.workers.extend(accepting.iter().map(|worker| (*worker, self.live.clone())));
    }

    /// Assigns the connections of a census. `known` has all backends of the template, in use or not.
    pub(super) fn count(&mut self, census: &Census, known: &Addresses) {
        self.workers.retain(|worker, _| census.retiring.contains_key(worker));
        self.add_workers(&census.accepting);
        let mut names = BTreeMap::<SocketAddr, BTreeSet<&String>>::new();
        let former = self
            .workers
            .iter()
            .filter(|(worker, _)| census.retiring.contains_key(worker))
            .map(|(_, uses)| uses);
        for (name, addresses) in
            former.chain([&self.live]).flatten().flat_map(|uses| uses.iter()).chain(&self.early).chain(known)
        {
            for address in addresses {
                names.entry(*address).or_default().insert(name);
            }
        }
        let at = |remote: SocketAddr| {
            [remote, (remote.ip(), 0).into()].into_iter().filter_map(|at| names.get(&at)).flatten()
        };
        let Ok(open) = &census.open else { return };
        let mut before = std::mem::take(&mut self.owners);
        for pair in open {
            let owners =
                before.remove(pair).unwrap_or_else(|| at(pair.1).map(|name| (*name).clone()).collect());
            self.owners.extend((!owners.is_empty()).then_some((*pair, owners)));
        }
        let owned: BTreeSet<_> = self.owners.keys().map(|(_, remote)| remote).collect();
        let restless = census.retiring.iter().filter_map(|(worker, sockets)| {
            let uses = self.workers.get(worker).cloned().flatten();
            // A client without an upstream is still to be given one. An upstream of nobody may be a former address.
            let is_calm = sockets.as_ref().is_some_and(|it| {
                it.clients == it.upstreams.len()
                    && (uses.is_some() || it.upstreams.iter().all(|remote| owned.contains(remote)))
            });
            (!is_calm).then_some((worker.id, uses))
        });
        self.restless = restless.collect();
        if self.live.is_some() && self.workers.values().all(Option::is_some) {
            self.early.clear();
        }
    }

    pub(super) fn open(&self) -> BTreeMap<&str, u64> {
        tally(self.owners.values().flatten().map(String::as_str))
    }

    pub(super) fn is_live(&self, name: &str) -> bool {
        self.live.as_ref().is_none_or(|live| live.contains_key(name))
    }

    /// A replaced worker that may still send the backend a request. Without an address, its connections cannot be told
    /// from others, so any worker that has it counts.
    pub(super) fn old_user(&self, name: &str, has_address: bool, census: &Census) -> Option<u32> {
        let has = |uses: Option<&Arc<Addresses>>| uses.is_none_or(|uses| uses.contains_key(name));
        if has_address {
            return self.restless.iter().find(|(_, uses)| has(uses.as_ref())).map(|(id, _)| *id);
        }
        census
            .retiring
            .keys()
            .find(|worker| has(self.workers.get(worker).and_then(Option::as_ref)))
            .map(|worker| worker.id)
    }

    /// The backends that the program may use or has connections to.
    pub(super) fn names(&self) -> BTreeSet<&String> {
        let files = self.restless.iter().map(|(_, uses)| uses).chain([&self.live]).flatten();
        files
            .flat_map(|uses| uses.keys())
            .chain(self.early.keys())
            .chain(self.owners.values().flatten())
            .collect()
    }
}
