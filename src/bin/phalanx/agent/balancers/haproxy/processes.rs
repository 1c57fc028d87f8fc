//! Finds an HAProxy's processes: the old workers after a reload, a reload in progress, and whether
//! any is left.
//!
//! The kernel is queried wherever the agent can see the processes. A command that the master
//! forwards to a worker can cost the master one of its ten connections permanently
//! (haproxy/haproxy#3351, #3070), so that is the last resort, and is used sparingly.
//!
//! A process is *visible* if the agent finds it in `/proc`, and *hidden* otherwise.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::ErrorKind,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use tokio::time::Instant;

use super::{
    config::config_paths,
    runtime_state::{RuntimeState, ServerId},
    settings::HaProxySettings,
    socket::{listener_pid, send_command},
};
use crate::agent::{
    balancers::{
        address_ledger::UpstreamConnection,
        drain_tracker::ProcessSnapshot,
        process::{HostProcess, in_any_listing},
        sockets::owned_connections,
    },
    clock,
};

/// The minimum interval between two queries to an old worker through the master.
const WORKER_QUERY_INTERVAL: Duration = Duration::from_secs(1);

pub(super) const HIDDEN_PROCESSES_MESSAGE: &str = "the agent sees no process of HAProxy, so it would miss the old workers of a reload; \
    set `master`, or run the agent in HAProxy's PID namespace";

/// A server of an old worker that has connections.
#[derive(Clone)]
struct BusyServer {
    id: ServerId,
    address: SocketAddr,
    connection_count: u64,
}

/// The process ids that a master lists in `show proc`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ListedWorkers {
    serving: BTreeSet<u32>,
    old: BTreeSet<u32>,
}

#[derive(Default)]
pub(super) struct HaProxyProcesses {
    /// The master socket.
    master: Option<PathBuf>,
    /// The processes that the agent can see, by HAProxy's own ids.
    visible: BTreeMap<u32, HostProcess>,
    /// The name of the last visible worker, and the files that it was started with.
    last_worker_command: Option<(String, Vec<PathBuf>)>,
    replies: BTreeMap<u32, WorkerReply>,
}

/// An old worker's last reply through the master.
struct WorkerReply {
    /// `None` if the worker did not answer.
    busy_servers: Option<Vec<BusyServer>>,
    /// `None` if the query timed out. Such a worker is never queried again.
    next_query_at: Option<Instant>,
}

impl WorkerReply {
    fn is_outdated(&self) -> bool {
        self.next_query_at
            .is_some_and(|next_query_at| next_query_at <= clock::now())
    }
}

/// Whether a command line names a configuration, as that of HAProxy does under any name.
fn is_haproxy(arguments: &[String]) -> bool {
    arguments.iter().any(|word| word == "-f" || word == "--")
}

/// Whether the process that has opened a socket is HAProxy, and not a relay. A master executes
/// itself again just as its new worker begins to answer, and has no command line meanwhile.
fn is_haproxy_listener(arguments: &[String]) -> bool {
    arguments.is_empty() || is_haproxy(arguments)
}

/// The ids of the workers that a process was started to replace.
fn predecessors(process: HostProcess) -> Vec<u32> {
    // The ids follow `-sf` (finish) or `-st` (terminate).
    let ids = process
        .arguments()
        .into_iter()
        .skip_while(|word| word != "-sf" && word != "-st")
        .skip(1);
    ids.map_while(|word| word.parse().ok()).collect()
}

/// Whether a process began before a worker, in its container and with its files. The workers in
/// between may have exited.
fn is_earlier_run(process: HostProcess, worker: HostProcess) -> bool {
    let paths = config_paths(worker);
    let began_earlier = process < worker;
    if !began_earlier || paths.is_empty() {
        return false;
    }

    config_paths(process) == paths && process.container() == worker.container()
}

fn has_parent_in(process: HostProcess, processes: &BTreeSet<HostProcess>) -> bool {
    process
        .parent()
        .is_some_and(|parent| processes.contains(&parent))
}

impl HaProxyProcesses {
    /// Handles a new worker: adds it and its related processes to `visible`, and remembers its name
    /// and files. Returns it if it is visible.
    pub(super) async fn on_new_worker(
        &mut self,
        worker_id: u32,
        settings: &HaProxySettings,
    ) -> Option<HostProcess> {
        self.master.clone_from(&settings.master);

        // In a container HAProxy has other ids, but the kernel reports which process has opened its
        // sockets.
        let by_id =
            HostProcess::from_id(worker_id).filter(|process| is_haproxy(&process.arguments()));
        let mut identified = Vec::from_iter(by_id);
        for socket in self.master.iter().chain([&settings.socket]) {
            let opener_pid = listener_pid(socket).await;
            if let Some(opener) = opener_pid.and_then(HostProcess::from_id)
                && is_haproxy_listener(&opener.arguments())
            {
                identified.push(opener);
            }
        }

        let name = self.process_name(&identified);
        let same_name = HostProcess::list_by_name(|other| name.as_deref() == Some(other));
        self.update_visible(identified, &same_name, worker_id);

        let worker = self.visible.get(&worker_id).copied();
        self.last_worker_command = worker.map(|worker| (worker.name(), config_paths(worker)));
        worker
    }

    /// The name of the oldest living process among the visible and the `identified` ones.
    fn process_name(&self, identified: &[HostProcess]) -> Option<String> {
        let processes: BTreeSet<_> = self.visible.values().chain(identified).collect();

        // A process can exit between the two reads, and has no name then.
        processes
            .into_iter()
            .filter(|process| process.is_alive())
            .map(|process| process.name())
            .find(|name| !name.is_empty())
    }

    /// Rebuilds `visible`. Drops the processes that have exited, adds the `identified` ones, and
    /// then those of the `same_name` that are masters, workers, predecessors or successors of the
    /// known ones.
    fn update_visible(
        &mut self,
        identified: Vec<HostProcess>,
        same_name: &[HostProcess],
        current: u32,
    ) {
        let mut related: BTreeSet<_> = self
            .visible
            .values()
            .copied()
            .filter(|process| process.is_alive())
            .chain(identified)
            .collect();

        let masters: Vec<_> = related
            .iter()
            .filter_map(|process| process.parent())
            .filter(|parent| same_name.contains(parent))
            .collect();
        related.extend(masters);

        // Without a master, only their command lines tie the generations together.
        let worker = related
            .iter()
            .find(|process| process.id == current)
            .copied();
        let replaced_ids = worker.map_or_default(predecessors);
        let masterless_worker = worker.filter(|worker| !has_parent_in(*worker, &related));

        for &process in same_name {
            let is_child = has_parent_in(process, &related);
            let is_successor = worker.is_some() && predecessors(process).contains(&current);
            let is_earlier =
                masterless_worker.is_some_and(|worker| is_earlier_run(process, worker));
            let is_replaced = replaced_ids.contains(&process.id);
            if is_child || is_successor || is_earlier || is_replaced {
                related.insert(process);
            }
        }

        self.visible = related
            .into_iter()
            .map(|process| (process.own_id(), process))
            .collect();
    }

    /// Whether the agent has seen HAProxy's processes, all have ended, and none is starting with
    /// the same files.
    pub(super) fn have_all_exited(&self) -> bool {
        let Some((name, paths)) = &self.last_worker_command else {
            return false;
        };

        if self.visible.values().any(|process| process.is_alive()) {
            return false;
        }

        let has_same_files = |process: &HostProcess| config_paths(*process) == *paths;
        let is_starting = in_any_listing(
            |other| other == name,
            |listed| listed.iter().any(has_same_files),
        );
        !is_starting
    }

    /// Updates `visible`, and takes a snapshot of the processes other than the worker whose `state`
    /// has just been read.
    pub(super) async fn snapshot(&mut self, state: &RuntimeState) -> ProcessSnapshot {
        let mut snapshot = ProcessSnapshot::default();
        if let Err(error) = self.fill_snapshot(state, &mut snapshot).await {
            snapshot.error = Some(error);
        }
        snapshot
    }

    /// Adds the old workers and their connections to `snapshot`, and forgets the replies of workers
    /// that have exited. Returns the reason if they cannot be counted.
    async fn fill_snapshot(
        &mut self,
        state: &RuntimeState,
        snapshot: &mut ProcessSnapshot,
    ) -> Result<(), String> {
        let current = state.process.unwrap_or_default();
        snapshot.current.insert(current);
        let was_visible = self.visible.contains_key(&current);

        // During a reload nothing is certain: the new worker may have read the state file before a
        // drain was written to it.
        let mut is_reloading = self.update_visible_and_find_successor(state);

        // The update has dropped the processes that have exited.
        if was_visible && !self.visible.contains_key(&current) {
            return Err(format!(
                "the worker {current} has just exited, as after a reload"
            ));
        }

        let master = self.parent_of(current);
        let mut old = self.visible.clone();
        old.retain(|id, process| *id != current && Some(*process) != master);

        // Only a master can report the old workers that the agent cannot see.
        let mut hidden = BTreeSet::new();
        if let Some(socket) = &self.master {
            let Some(workers) = listed_workers(socket).await else {
                return Err(format!(
                    "its master does not answer at {}, as during a reload",
                    socket.display()
                ));
            };

            let has_other_serving_worker = workers.serving.iter().any(|id| *id != current);
            if has_other_serving_worker {
                is_reloading = true;
            }

            hidden = workers.old;
            hidden.retain(|id| *id != current && !old.contains_key(id));
        } else if !self.visible.contains_key(&current) {
            snapshot.hidden_reason = Some(HIDDEN_PROCESSES_MESSAGE.into());
        }

        if is_reloading {
            return Err("a reload is under way".into());
        }

        snapshot.old = old.keys().chain(&hidden).copied().collect();
        self.replies.retain(|id, _| snapshot.old.contains(id));

        if hidden.is_empty() {
            let old_workers: Vec<_> = old.into_values().collect();
            if let Ok(open) = owned_connections(&old_workers) {
                snapshot.open = open;
                return Ok(());
            }
        }

        // The kernel does not show all connections, so the workers count their own.
        for worker in &snapshot.old {
            let servers = self.query_busy_servers(*worker).await?;
            for server in servers {
                let remote = server.address;

                // A worker reports only a count, so each connection gets a made-up, unique id.
                let first_id = snapshot.open.len() as u64;
                for id in first_id..first_id + server.connection_count {
                    snapshot.open.insert(UpstreamConnection { remote, id });
                }
            }
        }

        Ok(())
    }

    /// Rebuilds `visible` from `/proc`, and returns whether a process was started to replace the
    /// worker that has this `state`.
    ///
    /// A process may fork during a listing. So both steps are repeated for each listing, until a
    /// successor is found or no new process appears.
    fn update_visible_and_find_successor(&mut self, state: &RuntimeState) -> bool {
        let current = state.process.unwrap_or_default();
        let name = self.process_name(&[]);

        in_any_listing(
            |other| name.as_deref() == Some(other),
            |same_name| {
                self.update_visible(Vec::new(), same_name, current);
                self.has_successor(current, state)
            },
        )
    }

    /// Whether a visible process was started to replace the `current` worker, which has this
    /// `state`.
    fn has_successor(&self, current: u32, state: &RuntimeState) -> bool {
        // A master that parses nothing keeps its `-sf` after a reload has failed.
        let ignored = if state.parses_in_master {
            None
        } else {
            self.parent_of(current)
        };

        self.visible
            .values()
            .filter(|process| Some(**process) != ignored)
            .any(|process| predecessors(*process).contains(&current))
    }

    fn parent_of(&self, worker: u32) -> Option<HostProcess> {
        let process = self.visible.get(&worker)?;
        process.parent()
    }

    /// Returns an old worker's servers that have connections. Queries it through the master and
    /// stores the reply, unless its last reply is recent.
    async fn query_busy_servers(&mut self, worker: u32) -> Result<Vec<BusyServer>, String> {
        let Some(master) = &self.master else {
            return Err(format!(
                "the old worker {worker} may still run, and only a `master` socket could count it"
            ));
        };

        let last_reply = self.replies.get(&worker);
        if last_reply.is_none_or(WorkerReply::is_outdated) {
            let reply = query_old_worker(master, worker).await;
            self.replies.insert(worker, reply);
        }

        let servers = self.replies[&worker].busy_servers.clone();
        servers.ok_or_else(|| format!("the old worker {worker} does not answer through the master"))
    }

    /// Ends the connections of the old workers' servers that `is_closing`, one by one: old workers
    /// refuse `shutdown sessions`.
    pub(super) async fn close_connections(
        &mut self,
        workers: &BTreeSet<u32>,
        is_closing: impl Fn(&ServerId, SocketAddr) -> bool,
    ) {
        let Some(master) = self.master.clone() else {
            return;
        };

        for worker in workers {
            let servers = self.query_busy_servers(*worker).await.unwrap_or_default();

            let mut patterns = Vec::new();
            for server in &servers {
                if is_closing(&server.id, server.address) {
                    let (pool, name) = &server.id;
                    patterns.push(format!(" be={pool} srv={name} "));
                }
            }

            if !patterns.is_empty() {
                shut_down_sessions(&master, *worker, &patterns).await;
            }
        }
    }
}

async fn query_old_worker(master: &Path, worker: u32) -> WorkerReply {
    // The arguments select the frontends and servers (type mask 5) of all sections.
    let reply = send_command(master, &format!("@!{worker} show stat -1 5 -1")).await;

    let next_query_at = match &reply {
        Err(error) if error.kind() == ErrorKind::TimedOut => None,
        _ => Some(clock::now() + WORKER_QUERY_INTERVAL),
    };

    WorkerReply {
        busy_servers: parse_busy_servers(&reply.unwrap_or_default()),
        next_query_at,
    }
}

/// Ends each session of an old worker whose line of `show sess` contains one of the `patterns`.
async fn shut_down_sessions(master: &Path, worker: u32, patterns: &[String]) {
    let reply = send_command(master, &format!("@!{worker} show sess")).await;
    let sessions = reply.unwrap_or_default();

    for line in sessions.lines() {
        if !patterns.iter().any(|pattern| line.contains(pattern)) {
            continue;
        }
        let Some((id, _)) = line.split_once(':') else {
            continue;
        };

        if id.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            // The next snapshot shows whether the session has ended.
            let _ = send_command(master, &format!("@!{worker} shutdown session {id}")).await;
        }
    }
}

/// Reads the statistics of a worker's frontends and servers. A master that is reloading answers
/// with nothing.
fn parse_busy_servers(reply: &str) -> Option<Vec<BusyServer>> {
    let servers = RuntimeState::parse(reply).traffic;
    if servers.is_empty() {
        return None;
    }

    let busy_servers = servers
        .into_iter()
        .filter(|(_, traffic)| traffic.open > 0)
        .filter_map(|(id, traffic)| {
            let address = traffic.address?;
            Some(BusyServer {
                id,
                address,
                connection_count: traffic.open,
            })
        })
        .collect();
    Some(busy_servers)
}

/// Queries a master for its current workers and its old ones; `None` if none answers.
pub(super) async fn listed_workers(master: &Path) -> Option<ListedWorkers> {
    let reply = send_command(master, "show proc").await.ok()?;
    parse_workers(&reply)
}

/// Parses the output of `show proc`; `None` if it is not that of a master.
fn parse_workers(output: &str) -> Option<ListedWorkers> {
    if !output.contains("# workers") {
        return None;
    }

    Some(ListedWorkers {
        serving: ids_under(output, "# workers"),
        old: ids_under(output, "# old workers"),
    })
}

/// The process ids between a heading of `show proc` and the next.
fn ids_under(output: &str, heading: &str) -> BTreeSet<u32> {
    output
        .lines()
        .skip_while(|line| !line.starts_with(heading))
        .skip(1)
        .take_while(|line| !line.starts_with('#'))
        .filter_map(|line| line.split_whitespace().next())
        .filter_map(|id| id.parse().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_master_that_is_executing_itself_is_recognised_and_a_relay_is_not() {
        let master = ["lb", "-W", "-f", "lb.cfg"].map(String::from);
        let relay = ["socat", "unix-listen:lb.sock"].map(String::from);

        assert!(is_haproxy_listener(&[]));
        assert!(is_haproxy_listener(&master));
        assert!(!is_haproxy_listener(&relay));
    }

    #[test]
    fn the_master_process_reports_which_workers_are_old() {
        let text = "#<PID>          <type>          <reloads>       <uptime>        <version>      \n\
             29137           master          1 [failed: 0]   0d00h00m07s     2.6.12-1+deb12u4\n\
             # workers\n\
             29456           worker          0               0d00h00m02s     2.6.12-1+deb12u4\n\
             # old workers\n\
             29139           worker          1               0d00h00m06s     2.6.12-1+deb12u4\n\
             # programs\n\n";

        let expected = ListedWorkers {
            serving: [29456].into(),
            old: [29139].into(),
        };
        assert_eq!(parse_workers(text), Some(expected));
        assert_eq!(parse_workers(""), None);
    }
}
