//! Finds an HAProxy's processes: the old workers after a reload, a reload under way, and whether
//! any is left.
//!
//! The kernel is asked wherever the agent can see them. A command that the master forwards to a
//! worker can cost it one of its ten connections for good (haproxy/haproxy#3351, #3070), so that is
//! the last resort, and is used sparingly.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::ErrorKind,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use tokio::time::Instant;

use super::{
    config::paths_of,
    report::{RuntimeState, ServerId},
    settings::HaProxySettings,
    socket::{ask, listener},
};
use crate::agent::{
    balancers::{
        address_ledger::UpstreamConnection,
        process::{HostProcess, in_any_listing},
        sockets::connections_of,
        witness::Census,
    },
    clock,
};

/// The shortest time between two counts of an old worker through the master.
const ASKED_APART: Duration = Duration::from_secs(1);

pub(super) const UNSEEN: &str = "the agent sees no process of HAProxy, so it would miss the old workers of a reload; \
    set `master`, or run the agent in HAProxy's PID namespace";

/// The servers of an old worker that have connections, each with its address and their number.
type BusyServers = Vec<(ServerId, SocketAddr, u64)>;

#[derive(Default)]
pub(super) struct HaProxyProcesses {
    /// The master socket.
    master: Option<PathBuf>,
    /// The processes that the agent can see, by HAProxy's own ids.
    visible: BTreeMap<u32, HostProcess>,
    /// The name of the last visible worker, and the files that it was started with.
    program: Option<(String, Vec<PathBuf>)>,
    answers: BTreeMap<u32, WorkerAnswer>,
}

/// An old worker's last answer through the master.
struct WorkerAnswer {
    /// `None` if the worker did not answer.
    busy: Option<BusyServers>,
    /// `None` if the question timed out. Such a worker is never asked again.
    ask_again_at: Option<Instant>,
}

impl WorkerAnswer {
    fn is_outdated(&self) -> bool {
        self.ask_again_at
            .is_some_and(|next_query_at| next_query_at <= clock::now())
    }
}

/// Whether a command line names a configuration, as that of HAProxy does under any name.
fn is_haproxy(arguments: &[String]) -> bool {
    arguments.iter().any(|word| word == "-f" || word == "--")
}

/// Whether the process that has opened a socket is HAProxy, and no relay. A master executes itself
/// again just as its new worker begins to answer, and has no command line meanwhile.
fn is_own_listener(arguments: &[String]) -> bool {
    arguments.is_empty() || is_haproxy(arguments)
}

/// The ids of the workers that a process was started to replace.
fn predecessors(process: HostProcess) -> Vec<u32> {
    let ids = process
        .words()
        .into_iter()
        .skip_while(|word| word != "-sf" && word != "-st")
        .skip(1);
    ids.map_while(|word| word.parse().ok()).collect()
}

/// Whether a process began before a worker, in its container and with its files. The workers in
/// between may have exited.
fn is_earlier_run(process: HostProcess, worker: HostProcess) -> bool {
    let paths = paths_of(worker);
    process < worker
        && !paths.is_empty()
        && paths_of(process) == paths
        && process.container() == worker.container()
}

impl HaProxyProcesses {
    /// Takes note of a new worker, and returns it if it is visible.
    pub(super) async fn replace(
        &mut self,
        worker_id: u32,
        settings: &HaProxySettings,
    ) -> Option<HostProcess> {
        self.master.clone_from(&settings.master);
        // In a container HAProxy has other ids, but the kernel tells who has opened its sockets.
        let mut found =
            Vec::from_iter(HostProcess::of(worker_id).filter(|it| is_haproxy(&it.words())));
        for socket in self.master.iter().chain([&settings.socket]) {
            let opener = listener(socket).await.and_then(HostProcess::of);
            found.extend(opener.filter(|it| is_own_listener(&it.words())));
        }
        let name = self.name(&found);
        self.search(
            found,
            &HostProcess::named(|other| name.as_deref() == Some(other)),
            worker_id,
        );
        let worker = self.visible.get(&worker_id).copied();
        self.program = worker.map(|worker| (worker.name(), paths_of(worker)));
        worker
    }

    /// The name of the oldest living process among the known and the `found` ones.
    fn name(&self, found: &[HostProcess]) -> Option<String> {
        let known: BTreeSet<_> = self.visible.values().chain(found).collect();
        // A process can exit between the two reads, and has no name then.
        known
            .into_iter()
            .filter(|it| it.is_alive())
            .map(|it| it.name())
            .find(|name| !name.is_empty())
    }

    /// Adds the `found` processes, and then those `namesakes` that are masters, workers,
    /// predecessors or successors of the known ones.
    fn search(&mut self, found: Vec<HostProcess>, namesakes: &[HostProcess], current: u32) {
        let mut family: BTreeSet<_> = self
            .visible
            .values()
            .copied()
            .filter(|it| it.is_alive())
            .chain(found)
            .collect();
        let masters: Vec<_> = family
            .iter()
            .filter_map(|process| process.parent())
            .collect();
        family.extend(
            masters
                .into_iter()
                .filter(|master| namesakes.contains(master)),
        );
        // Without a master, only their command lines tie the generations together.
        let worker = family.iter().find(|process| process.id == current).copied();
        let replaced = worker.map(predecessors).unwrap_or_default();
        let lone_worker =
            worker.filter(|it| !it.parent().is_some_and(|parent| family.contains(&parent)));
        for &process in namesakes {
            let is_child = process
                .parent()
                .is_some_and(|parent| family.contains(&parent));
            let is_successor = worker.is_some() && predecessors(process).contains(&current);
            let is_earlier = lone_worker.is_some_and(|worker| is_earlier_run(process, worker));
            if is_child || is_successor || is_earlier || replaced.contains(&process.id) {
                family.insert(process);
            }
        }
        self.visible = family
            .into_iter()
            .map(|process| (process.own_id(), process))
            .collect();
    }

    /// Whether the agent has seen HAProxy's processes, all have ended, and none is starting with
    /// the same files.
    pub(super) fn are_gone(&self) -> bool {
        let Some((name, paths)) = &self.program else {
            return false;
        };
        if self.visible.values().any(|process| process.is_alive()) {
            return false;
        }
        !in_any_listing(
            |other| other == name,
            |listed| listed.iter().any(|it| paths_of(*it) == *paths),
        )
    }

    /// Looks at the processes beside the worker whose `state` has just been read.
    pub(super) async fn census(&mut self, state: &RuntimeState) -> Census {
        let mut snapshot = Census::default();
        snapshot.fault = self.count(state, &mut snapshot).await.err();
        snapshot
    }

    async fn count(&mut self, state: &RuntimeState, snapshot: &mut Census) -> Result<(), String> {
        let current = state.process.unwrap_or_default();
        snapshot.current.insert(current);
        let was_visible = self.visible.contains_key(&current);
        // The new worker may have read the state file before it had the order.
        let mut is_reloading = self.search_for_successor(state);
        if was_visible && !self.visible.contains_key(&current) {
            return Err(format!(
                "the worker {current} has just exited, as after a reload"
            ));
        }
        let master = self.parent_of(current);
        let mut old = self.visible.clone();
        old.retain(|id, process| *id != current && Some(*process) != master);
        // Only a master can tell of the old workers that the agent cannot see.
        let mut hidden = BTreeSet::new();
        if let Some(socket) = &self.master {
            let silent = || {
                format!(
                    "its master does not answer at {}, as during a reload",
                    socket.display()
                )
            };
            let [serving, listed] = listed_workers(socket).await.ok_or_else(silent)?;
            is_reloading |= serving.iter().any(|id| *id != current);
            hidden.extend(
                listed
                    .into_iter()
                    .filter(|id| *id != current && !old.contains_key(id)),
            );
        } else if !self.visible.contains_key(&current) {
            snapshot.unseen = Some(UNSEEN.into());
        }
        if is_reloading {
            return Err("a reload is under way".into());
        }
        snapshot.old = old.keys().chain(&hidden).copied().collect();
        self.answers.retain(|id, _| snapshot.old.contains(id));
        if hidden.is_empty()
            && let Ok(open) = connections_of(&old.into_values().collect::<Vec<_>>())
        {
            snapshot.open = open;
            return Ok(());
        }
        for id in &snapshot.old {
            for (_, remote, open) in self.busy_servers(*id).await? {
                let first = snapshot.open.len() as u64;
                snapshot
                    .open
                    .extend((first..first + open).map(|id| UpstreamConnection { remote, id }));
            }
        }
        Ok(())
    }

    /// Searches the processes, and returns whether one was started to replace the worker that has
    /// this `state`.
    fn search_for_successor(&mut self, state: &RuntimeState) -> bool {
        let current = state.process.unwrap_or_default();
        let name = self.name(&[]);
        in_any_listing(
            |other| name.as_deref() == Some(other),
            |namesakes| {
                self.search(Vec::new(), namesakes, current);
                // A master that parses nothing keeps its `-sf` after a reload has failed.
                let ignored = if state.parses_in_master {
                    None
                } else {
                    self.parent_of(current)
                };
                self.visible
                    .values()
                    .any(|it| Some(*it) != ignored && predecessors(*it).contains(&current))
            },
        )
    }

    fn parent_of(&self, worker: u32) -> Option<HostProcess> {
        self.visible.get(&worker)?.parent()
    }

    /// Asks an old worker through the master, unless its last answer is recent.
    async fn busy_servers(&mut self, worker: u32) -> Result<BusyServers, String> {
        let Some(master) = &self.master else {
            return Err(format!(
                "the old worker {worker} may still run, and only a `master` socket could count it"
            ));
        };
        if self
            .answers
            .get(&worker)
            .is_none_or(WorkerAnswer::is_outdated)
        {
            let answer = ask(master, &format!("@!{worker} show stat -1 5 -1")).await;
            let is_stuck = answer
                .as_ref()
                .is_err_and(|error| error.kind() == ErrorKind::TimedOut);
            let ask_again_at = (!is_stuck).then(|| clock::now() + ASKED_APART);
            let busy = busy_in(&answer.unwrap_or_default());
            self.answers
                .insert(worker, WorkerAnswer { busy, ask_again_at });
        }
        let busy = self.answers[&worker].busy.clone();
        busy.ok_or_else(|| format!("the old worker {worker} does not answer through the master"))
    }

    /// Ends the connections of the old workers' servers that `is_closing`, one by one: they refuse
    /// `shutdown sessions`.
    pub(super) async fn close(
        &mut self,
        workers: &BTreeSet<u32>,
        is_closing: impl Fn(&ServerId, SocketAddr) -> bool,
    ) {
        let Some(master) = self.master.clone() else {
            return;
        };
        for worker in workers {
            let servers = self.busy_servers(*worker).await.unwrap_or_default();
            let closing = servers
                .iter()
                .filter(|(place, address, _)| is_closing(place, *address));
            let marks: Vec<_> = closing
                .map(|((pool, name), ..)| format!(" be={pool} srv={name} "))
                .collect();
            if marks.is_empty() {
                continue;
            }
            let sessions = ask(&master, &format!("@!{worker} show sess"))
                .await
                .unwrap_or_default();
            let lines = sessions
                .lines()
                .filter(|line| marks.iter().any(|mark| line.contains(mark)));
            for (id, _) in lines.filter_map(|line| line.split_once(':')) {
                if id.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
                    // The next census tells.
                    let _ = ask(&master, &format!("@!{worker} shutdown session {id}")).await;
                }
            }
        }
    }
}

/// Reads the statistics of a worker's frontends and servers. A master that is reloading answers
/// with nothing.
fn busy_in(reply: &str) -> Option<BusyServers> {
    let all = RuntimeState::read(reply).traffic;
    if all.is_empty() {
        return None;
    }
    let busy = all.into_iter().filter(|(_, traffic)| traffic.open > 0);
    Some(
        busy.filter_map(|(place, traffic)| Some((place, traffic.address?, traffic.open)))
            .collect(),
    )
}

/// Asks a master for its current workers and its old ones; `None` if none answers.
pub(super) async fn listed_workers(master: &Path) -> Option<[BTreeSet<u32>; 2]> {
    workers_in(&ask(master, "show proc").await.ok()?)
}

/// Parses the output of `show proc`; `None` if it is not that of a master.
fn workers_in(output: &str) -> Option<[BTreeSet<u32>; 2]> {
    if !output.contains("# workers") {
        return None;
    }
    Some([
        ids_under(output, "# workers"),
        ids_under(output, "# old workers"),
    ])
}

/// The process ids between a title of `show proc` and the next.
fn ids_under(output: &str, title: &str) -> BTreeSet<u32> {
    let lines = output
        .lines()
        .skip_while(|line| !line.starts_with(title))
        .skip(1);
    let lines = lines.take_while(|line| !line.starts_with('#'));
    lines
        .filter_map(|line| line.split_whitespace().next()?.parse().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_master_that_is_executing_itself_is_recognised_and_a_relay_is_not() {
        assert!(
            is_own_listener(&[])
                && is_own_listener(&["lb", "-W", "-f", "lb.cfg"].map(String::from))
        );
        assert!(!is_own_listener(
            &["socat", "unix-listen:lb.sock"].map(String::from)
        ));
    }

    #[test]
    fn the_master_process_tells_which_workers_are_old() {
        let text = "#<PID>          <type>          <reloads>       <uptime>        <version>      \n\
             29137           master          1 [failed: 0]   0d00h00m07s     2.6.12-1+deb12u4\n\
             # workers\n\
             29456           worker          0               0d00h00m02s     2.6.12-1+deb12u4\n\
             # old workers\n\
             29139           worker          1               0d00h00m06s     2.6.12-1+deb12u4\n\
             # programs\n\n";
        assert_eq!(workers_in(text), Some([[29456].into(), [29139].into()]));
        assert_eq!(workers_in(""), None);
    }
}
