//! Finds the processes of the program that reads a generated file, and their connections. Blocks, and changes nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use tokio::time::Instant;

use super::sockets::{self, SocketPair, TcpTable};
use crate::agent::{balancers::process::HostProcess, clock};

/// Linux keeps this many bytes of a process's name.
const NAME_MAX: usize = 15;
/// The depth and the number of the files of nginx's configuration that are searched for the generated file's directory.
const DEPTH_MAX: usize = 3;
const FILES_MAX: usize = 2_000;
/// The title of an nginx worker that no reload has replaced.
const ACCEPTING: &str = "nginx: worker process";

/// The way to recognise a program's processes.
#[derive(Clone, Debug, Default)]
pub(super) struct Finder {
    pub(super) name: Option<String>,
    pub(super) is_nginx: bool,
    pub(super) pid_file: Option<PathBuf>,
    pub(super) target: PathBuf,
    /// Whether each nginx master is known to read the target.
    pub(super) masters: BTreeMap<HostProcess, bool>,
}

pub(super) struct Census {
    /// When the count began.
    pub(super) at: Instant,
    pub(super) is_running: bool,
    /// The first of the program's processes, which is usually its master.
    pub(super) first: Option<HostProcess>,
    /// nginx's workers that accept requests, and the ones that a reload has replaced.
    pub(super) accepting: BTreeSet<HostProcess>,
    pub(super) retiring: BTreeMap<HostProcess, WorkerSockets>,
    /// The program's connections, or the host's if those cannot be told apart; else why neither can be read.
    pub(super) open: Result<BTreeSet<SocketPair>, String>,
}

/// The connections of an nginx worker; `None` if the agent may not see them.
pub(super) type WorkerSockets = Option<ClientsAndUpstreams>;

pub(super) struct ClientsAndUpstreams {
    pub(super) clients: usize,
    pub(super) upstreams: Vec<SocketAddr>,
}

impl Finder {
    /// Returns nginx's workers that accept requests, without the cost of counting connections.
    pub(super) fn accepting(&mut self) -> BTreeSet<HostProcess> {
        self.processes().into_iter().filter(|process| process.words().join(" ") == ACCEPTING).collect()
    }

    pub(super) fn take_census(&mut self) -> Census {
        let at = clock::now();
        let processes = self.processes();
        let mut census = Census {
            at,
            is_running: !processes.is_empty(),
            first: processes.first().copied(),
            accepting: BTreeSet::new(),
            retiring: BTreeMap::new(),
            open: Ok(BTreeSet::new()),
        };
        if self.name.is_some() && processes.is_empty() {
            return census;
        }
        let mut retiring = Vec::new();
        for process in processes.iter().filter(|_| self.is_nginx) {
            match process.words().join(" ").as_str() {
                ACCEPTING => _ = census.accepting.insert(*process),
                "nginx: worker process is shutting down" => retiring.push(*process),
                _ => {}
            }
        }
        // systemd's `ProcSubset=pid` hides `/proc/net`, and `ProtectProc` other users' processes.
        let (own, dirs): (_, Vec<_>) =
            (PathBuf::from("/proc/self"), processes.iter().map(|process| process.path("")).collect());
        let table = match TcpTable::of(if dirs.is_empty() { std::slice::from_ref(&own) } else { &dirs }) {
            Ok(table) => table,
            Err(error) => {
                return Census {
                    open: Err(format!("the agent cannot read the connections in /proc ({error})")),
                    ..census
                };
            }
        };
        let inodes: Option<BTreeMap<_, _>> = processes
            .iter()
            .map(|process| Some((*process, sockets::inodes(&process.path("")).ok()?)))
            .collect();
        let inodes = inodes.filter(|inodes| !inodes.is_empty());
        // The agent's own checks must not hold a drain.
        let agent = sockets::inodes(&own).unwrap_or_default();
        let counts = |inode: &u64| {
            inodes.as_ref().map_or(!agent.contains(inode), |all| all.values().any(|of| of.contains(inode)))
        };
        census.open =
            Ok(table.open.iter().filter(|(_, inode)| counts(inode)).map(|(pair, _)| *pair).collect());
        for process in retiring {
            let of_worker = |inodes: &BTreeSet<u64>| {
                let pairs =
                    table.open.iter().filter(|(_, inode)| inodes.contains(inode)).map(|(pair, _)| *pair);
                let (clients, upstreams): (Vec<_>, Vec<_>) =
                    pairs.partition(|(local, _)| table.listening.contains(&local.port()));
                ClientsAndUpstreams {
                    clients: clients.len(),
                    upstreams: upstreams.into_iter().map(|(_, remote)| remote).collect(),
                }
            };
            census
                .retiring
                .insert(process, inodes.as_ref().and_then(|inodes| inodes.get(&process)).map(of_worker));
        }
        census
    }

    /// The program's processes.
    fn processes(&mut self) -> Vec<HostProcess> {
        let is_named = |id: &u32| {
            let name = fs::read(format!("/proc/{id}/comm")).unwrap_or_default();
            let is = |wanted: &str| name.trim_ascii_end() == &wanted.as_bytes()[..wanted.len().min(NAME_MAX)];
            self.name.as_deref().map_or_else(|| is("nginx") || is("openresty"), is)
        };
        if self.name.is_none() && !self.is_nginx {
            return Vec::new();
        }
        let named: Vec<_> =
            HostProcess::all_ids().filter(is_named).filter_map(HostProcess::with_parent).collect();
        let masters = self.master_by_pid_file().or_else(|| self.is_nginx.then(|| self.own_masters(&named)));
        let is_own = |(process, parent): &(HostProcess, u32)| {
            masters.as_ref().is_none_or(|ids| ids.contains(&process.id) || ids.contains(parent))
        };
        named.into_iter().filter(is_own).map(|(process, _)| process).collect()
    }

    /// `None` without the setting, and empty if the program does not run.
    fn master_by_pid_file(&self) -> Option<BTreeSet<u32>> {
        let text = fs::read_to_string(self.pid_file.as_ref()?).unwrap_or_default();
        Some(text.trim().parse().into_iter().collect())
    }

    /// The nginx masters that read the target. If none is known to, a lone one counts, unless the agent has known another.
    fn own_masters(&mut self, named: &[(HostProcess, u32)]) -> BTreeSet<u32> {
        let is_master =
            |process: &HostProcess| process.words().join(" ").starts_with("nginx: master process");
        let masters: Vec<_> = named.iter().map(|(process, _)| *process).filter(is_master).collect();
        self.masters.retain(|master, reads| *reads || masters.contains(master));
        for master in &masters {
            self.masters.entry(*master).or_insert_with(|| reads(*master, &self.target));
        }
        let is_lone = self.masters.len() == 1;
        let own: BTreeSet<_> =
            masters.iter().filter(|master| is_lone || self.masters[master]).map(|master| master.id).collect();
        if !own.is_empty() {
            self.masters.retain(|master, _| masters.contains(master));
        }
        own
    }
}

/// Whether the target lies in an nginx's directory of configuration, or a file there names the target's directory.
fn reads(master: HostProcess, target: &Path) -> bool {
    let words = master.words();
    let option = |name: &str| words.iter().skip_while(|word| *word != name).nth(1).map(PathBuf::from);
    let prefix =
        option("-p").map(|prefix| fs::read_link(master.path("cwd")).unwrap_or_default().join(prefix));
    let dirs = match (option("-c"), prefix) {
        (Some(file), prefix) => {
            Vec::from_iter(prefix.unwrap_or_default().join(file).parent().map(Into::into))
        }
        (None, Some(prefix)) => vec![prefix, "/etc/nginx".into()],
        (None, None) => vec![
            "/etc/nginx".into(),
            "/usr/local/nginx/conf".into(),
            "/usr/local/openresty/nginx/conf".into(),
        ],
    };
    let Some(own) = std::path::absolute(target).ok().and_then(|target| target.parent()?.canonicalize().ok())
    else {
        return false;
    };
    let mut dirs: Vec<PathBuf> =
        dirs.into_iter().filter_map(|dir: PathBuf| dir.canonicalize().ok()).collect();
    if dirs.iter().any(|dir| own.starts_with(dir)) {
        return true;
    }
    let (named, mut files) = (format!("{}/", own.display()), 0);
    for _ in 0..DEPTH_MAX {
        let entries = std::mem::take(&mut dirs)
            .into_iter()
            .filter_map(|dir| fs::read_dir(dir).ok())
            .flatten()
            .flatten();
        for path in entries.map(|entry| entry.path()).take(FILES_MAX - files) {
            files += 1;
            match fs::metadata(&path) {
                Ok(found) if found.is_dir() => dirs.push(path),
                Ok(found)
                    if found.is_file()
                        && found.len() < 1 << 20
                        && fs::read_to_string(&path).is_ok_and(|text| text.contains(&named)) =>
                {
                    return true;
                }
                _ => {}
            }
        }
    }
    false
}
