//! Tracks the old HAProxy workers that finish their connections after a reload.
//!
//! They are queried through the master socket; without one, only their exit can be observed. They refuse every change of a
//! server, so a client that has not been given a server yet may still reach a drained one.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use super::{
    report::{RuntimeState, ServerId, Traffic},
    slots::SpareServers,
    socket::ask,
};
use crate::agent::balancers::process::HostProcess;

pub(super) struct OldProcesses {
    master: Option<PathBuf>,
    /// The current worker, if the agent can see it.
    current: Option<HostProcess>,
    /// The workers that were replaced, by id.
    seen: BTreeMap<u32, OldWorker>,
}

#[derive(Default)]
struct OldWorker {
    /// `None` if the process is hidden from the agent.
    process: Option<HostProcess>,
    /// The backends that its slots had, if this run of the agent knows them.
    slots: SpareServers,
}

/// A server of an old worker.
pub(super) struct OldServer {
    pub(super) worker: u32,
    pub(super) place: ServerId,
    /// The backend in the server's slot, or else the server's name.
    pub(super) name: String,
    pub(super) traffic: Traffic,
    /// The worker has a client that no server has yet.
    pub(super) has_loose_clients: bool,
}

#[derive(Default)]
pub(super) struct OldTraffic {
    pub(super) servers: Vec<OldServer>,
    /// The reason why an old worker cannot be counted.
    pub(super) unknown: Option<String>,
}

/// The process of an id that HAProxy has named, unless that id is of another namespace or hidden. HAProxy's program may have
/// any name, but it always has a configuration on its command line.
fn visible(id: u32) -> Option<HostProcess> {
    HostProcess::of(id).filter(|process| process.words().iter().any(|word| word == "-f" || word == "--"))
}

impl OldProcesses {
    pub(super) fn new(master: Option<PathBuf>) -> Self {
        Self { master, current: None, seen: BTreeMap::new() }
    }

    pub(super) fn current(&self) -> Option<HostProcess> {
        self.current.filter(|process| process.is_alive())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.seen.is_empty()
    }

    /// Takes note of a new worker. `old` is the one that has answered last, unless HAProxy was stopped since.
    pub(super) fn replace(&mut self, old: Option<u32>, new: u32, slots: &SpareServers) {
        let process = std::mem::replace(&mut self.current, visible(new));
        self.seen.extend(old.map(|id| (id, OldWorker { process, slots: slots.clone() })));
        // The command line names the workers that were replaced while no agent was looking.
        let words = self.current.map(HostProcess::words).unwrap_or_default();
        for id in words.iter().skip_while(|word| *word != "-sf").skip(1).map_while(|word| word.parse().ok()) {
            if let Some(process) = visible(id) {
                self.seen
                    .entry(id)
                    .or_insert_with(|| OldWorker { process: Some(process), ..OldWorker::default() });
            }
        }
        self.seen.remove(&new); // during a reload both answer in turn
    }

    /// Takes note that nothing listens at the socket. Returns whether a worker is known to run all the same.
    pub(super) fn outlive_socket(&mut self) -> bool {
        self.seen.retain(|_, worker| worker.process.is_some_and(HostProcess::is_alive));
        self.current().is_some() || !self.seen.is_empty()
    }

    pub(super) async fn poll(&mut self) -> OldTraffic {
        let listed = match &self.master {
            Some(master) => listed_workers(master).await,
            None => None,
        };
        let is_listed = |id: &u32| listed.as_ref().is_none_or(|listed| listed.contains(id));
        self.seen.retain(|id, worker| worker.process.map_or_else(|| is_listed(id), HostProcess::is_alive));
        for id in listed.iter().flatten() {
            self.seen.entry(*id).or_default();
        }
        let mut old = OldTraffic::default();
        for (id, worker) in &self.seen {
            let Some(master) = &self.master else {
                let runs = if worker.process.is_some() { "still runs" } else { "may still run" };
                old.unknown = Some(format!(
                    "the replaced worker {id} {runs}, and only a `master` socket could count it"
                ));
                break;
            };
            // Frontends and servers. A master that is reloading may answer with nothing.
            let answer = ask(master, &format!("@!{id} show stat -1 5 -1")).await.unwrap_or_default();
            let (clients, servers): (Vec<_>, Vec<_>) = RuntimeState::read(&answer)
                .traffic
                .into_iter()
                .partition(|((_, name), _)| &**name == "FRONTEND");
            if clients.is_empty() && worker.process.is_none_or(HostProcess::is_alive) {
                old.unknown =
                    Some(format!("the replaced worker {id} does not answer through the master socket"));
            }
            let sum = |all: &[(ServerId, Traffic)]| all.iter().map(|(_, traffic)| traffic.open).sum::<u64>();
            // A client with several streams makes the sums differ too, and could hide one that has none.
            let has_loose_clients = sum(&clients) != sum(&servers);
            old.servers.extend(servers.into_iter().filter_map(|(place, traffic)| {
                let name = worker.slots.backend_at(&place)?.to_owned();
                Some(OldServer { worker: *id, place, name, traffic, has_loose_clients })
            }));
        }
        old
    }

    /// Ends a server's connections in an old worker, one by one: it refuses `shutdown sessions server`.
    pub(super) async fn close(&self, OldServer { worker, place: (pool, name), .. }: &OldServer) {
        let Some(master) = &self.master else { return };
        let sessions = ask(master, &format!("@!{worker} show sess")).await.unwrap_or_default();
        let of_server = format!(" be={pool} srv={name} ");
        let ids =
            sessions.lines().filter(|line| line.contains(&of_server)).filter_map(|line| line.split_once(':'));
        for (id, _) in ids.filter(|(id, _)| id.bytes().all(|byte| byte.is_ascii_alphanumeric())) {
            let _ = ask(master, &format!("@!{worker} shutdown session {id}")).await; // verified by the next poll
        }
    }
}

/// Asks a master for its old workers; `None` if none answers.
pub(super) async fn listed_workers(master: &Path) -> Option<BTreeSet<u32>> {
    old_workers(&ask(master, "show proc").await.ok()?)
}

/// Parses the output of `show proc`; `None` if it is not that of a master.
fn old_workers(processes: &str) -> Option<BTreeSet<u32>> {
    let old = processes.lines().skip_while(|line| !line.starts_with("# old workers")).skip(1);
    let old = old
        .take_while(|line| !line.starts_with('#'))
        .filter_map(|line| line.split_whitespace().next()?.parse().ok());
    processes.contains("# workers").then(|| old.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_master_process_tells_which_workers_are_old() {
        let text = "#<PID>          <type>          <reloads>       <uptime>        <version>      \n\
             29137           master          1 [failed: 0]   0d00h00m07s     2.6.12-1+deb12u4\n\
             # workers\n\
             29456           worker          0               0d00h00m02s     2.6.12-1+deb12u4\n\
             # old workers\n\
             29139           worker          1               0d00h00m06s     2.6.12-1+deb12u4\n\
             # programs\n\n";
        assert_eq!(old_workers(text), Some([29139].into()));
        assert_eq!(old_workers(""), None);
        assert!(old_workers(&text.replace("# old workers\n", "")).unwrap().is_empty());
    }
}
