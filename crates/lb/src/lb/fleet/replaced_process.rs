//! Keeps drains correct while a replaced process finishes its requests.
//!
//! That process is no longer a node, so it receives no order and reports no progress. It listens on
//! a socket beside the upgrade socket instead. The process that now runs the node finds all such
//! sockets at its start, so none is missed after two upgrades in a row or a crash in between. It
//! sends the drained backends to each socket, and adds the answer to the node's progress.
//!
//! One connection carries one query and one answer, each a MessagePack map. The sender then shuts
//! its half down.
//!
//! The *upgrade socket* is the one through which a process hands the node over to its *successor*.
//! The replaced processes are that one's *predecessors*. The *gate* is the set of backends that
//! take no requests, which the request path reads without a lock. A *step* applies one input to the
//! fleet's state under its lock. The *steering* is the part of that state which decides on each
//! backend.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak, mpsc};
use std::{fs, net::Shutdown, time::Duration};

use phalanx_node::util::{clock, files, sync::lock};
use phalanx_proto::{types::error::OneLine, wire::decoder};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{BackendState, Inner};
use crate::lb::{drain::PredecessorLoad, steering::Steering};

const FORMAT_VERSION: u32 = 1;
/// A replaced process's socket name is the upgrade socket's name, this string, and six digits.
const OLD_SOCKET_INFIX: &str = ".old-";
/// The number of digits that follow `OLD_SOCKET_INFIX`, and the count of such numbers.
const SOCKET_NUMBER_DIGITS: usize = 6;
const SOCKET_NUMBER_COUNT: u64 = 1_000_000;
const OWNER_ONLY_MODE: u32 = 0o600;
/// The interval between two queries. It delays the confirmation of a drain while an earlier process
/// is running.
const QUERY_INTERVAL: Duration = Duration::from_millis(100);
/// The time limit of each read and write. The load of a process that misses it is unknown.
const IO_TIMEOUT: Duration = Duration::from_secs(2);
/// Enough for the longest names of 20,000 backends.
const MESSAGE_LEN_MAX: u64 = 16 * 1_024 * 1_024;

#[derive(Serialize, Deserialize)]
struct DrainQuery {
    format: u32,
    drained: BTreeSet<Arc<str>>,
}

#[derive(Serialize, Deserialize)]
struct DrainQueryAnswer {
    format: u32,
    /// A backend is missing if the application may use it, and does not count its requests.
    open: PredecessorLoad,
}

/// This process's role in an upgrade. Dropping it ends its thread.
#[derive(Default)]
pub(super) struct UpgradeState {
    /// Dropping this sender signals the thread to end.
    keep_alive: Option<mpsc::Sender<()>>,
    /// The socket on which this process answers, if it was replaced.
    socket: Option<PathBuf>,
}

impl Drop for UpgradeState {
    fn drop(&mut self) {
        self.keep_alive = None;

        let Some(socket) = &self.socket else { return };
        let _ = UnixStream::connect(socket); // wakes the thread
        let _ = files::remove(socket); // if this fails, the next process removes it
    }
}

fn must_stop(stop_signal: &mpsc::Receiver<()>) -> bool {
    stop_signal.try_recv() == Err(mpsc::TryRecvError::Disconnected)
}

/// The side of the process that runs the node.
impl Inner {
    fn set_predecessor_load(&self, load: Option<PredecessorLoad>) {
        let table = self.drains.table();
        table.update(|drains, _, changes| drains.set_predecessor_load(load, changes));
    }

    /// Ends this process's previous role in an upgrade, and starts a thread that queries the
    /// replaced processes, if there are any.
    pub(super) fn start_querying_predecessors(self: &Arc<Self>, upgrade_socket: &Path) {
        *lock(&self.upgrade_state) = UpgradeState::default();

        // After a failed hand-over, this process runs the node again and applies its own state.
        self.update_state(|state, _| state.set_relayed_drains(None));

        let sockets = predecessor_sockets(upgrade_socket);
        if sockets.is_empty() {
            self.set_predecessor_load(None);
            return;
        }

        // The load on every target is unknown until the replaced processes answer.
        self.set_predecessor_load(Some(PredecessorLoad::new()));

        let (keep_alive, stop_signal) = mpsc::channel();
        let fleet = Arc::downgrade(self);
        *lock(&self.upgrade_state) = UpgradeState {
            keep_alive: Some(keep_alive),
            socket: None,
        };

        let spawned = self.threads.run("phalanx-upgrade", move || {
            keep_querying(&fleet, sockets, &stop_signal);
        });
        if let Err(error) = spawned {
            self.set_predecessor_load(None);
            warn_of_uncounted_requests(&error);
        }
    }
}

/// The sockets of replaced processes of this user.
fn predecessor_sockets(upgrade_socket: &Path) -> Vec<PathBuf> {
    let user = owner(upgrade_socket);
    let socket_path = upgrade_socket.as_os_str().as_encoded_bytes();
    let prefix = [socket_path, OLD_SOCKET_INFIX.as_bytes()].concat();

    let Some(dir) = upgrade_socket.parent() else {
        return Vec::new();
    };
    let Ok(entries) = fs::read_dir(dir) else {
        return Vec::new();
    };

    entries
        .flatten()
        .map(|entry| entry.path())
        .filter(|path| is_numbered_socket(path, &prefix) && owner(path) == user)
        .collect()
}

fn owner(path: &Path) -> Option<u32> {
    fs::symlink_metadata(path).ok().map(|file| file.uid())
}

/// Whether a path consists of `prefix` and a number of `SOCKET_NUMBER_DIGITS` digits.
fn is_numbered_socket(path: &Path, prefix: &[u8]) -> bool {
    let number = path.as_os_str().as_encoded_bytes().strip_prefix(prefix);
    number.is_some_and(|number| {
        number.len() == SOCKET_NUMBER_DIGITS && number.iter().all(u8::is_ascii_digit)
    })
}

/// Queries the replaced processes until all are gone, and passes their load to the drains.
fn keep_querying(fleet: &Weak<Inner>, mut sockets: Vec<PathBuf>, stop_signal: &mpsc::Receiver<()>) {
    let mut load = PredecessorLoad::new();
    while let Some(fleet) = fleet.upgrade() {
        // Before the sync, the query would omit some drains, and the old process would use those
        // backends again.
        if fleet.with_steering(Steering::has_synced) {
            // The fleet's lock keeps the gate from being read in the middle of a step.
            let gate = &fleet.requests.gate;
            let drained = fleet.with_state(|_| gate.excluded_as(BackendState::Draining));

            // This query reopens the backends that it does not name, so their earlier counts no
            // longer prove anything.
            load.retain(|name, _| drained.contains(name.as_str()));
            fleet.set_predecessor_load(Some(load));

            load = query_all_and_prune_exited(&mut sockets, drained);
            if must_stop(stop_signal) {
                return;
            }
            if sockets.is_empty() {
                fleet.set_predecessor_load(None);
                return;
            }

            fleet.set_predecessor_load(Some(load.clone()));
        }

        drop(fleet);
        let wait_result = stop_signal.recv_timeout(QUERY_INTERVAL);
        if wait_result == Err(mpsc::RecvTimeoutError::Disconnected) {
            return;
        }
    }
}

/// Queries each process, and sums up the answers. The sockets of processes that are gone are
/// removed from `sockets` and from the disk.
fn query_all_and_prune_exited(
    sockets: &mut Vec<PathBuf>,
    drained: BTreeSet<Arc<str>>,
) -> PredecessorLoad {
    let mut total_load: PredecessorLoad =
        drained.iter().map(|name| (name.to_string(), 0)).collect();
    let query = DrainQuery {
        format: FORMAT_VERSION,
        drained,
    };

    for socket in std::mem::take(sockets) {
        let open = match query_process(&socket, &query) {
            Err(error) if has_process_exited(&error) => {
                let _ = files::remove(&socket); // its process may have removed it
                continue;
            }
            // A process that does not answer has counted no backend.
            Err(_) => PredecessorLoad::new(),
            Ok(open) => open,
        };
        sockets.push(socket);

        // A backend that one process has not counted is unknown in the sum.
        total_load.retain(|name, _| open.contains_key(name));
        for (name, count) in &mut total_load {
            *count = count.saturating_add(open[name]);
        }
    }

    total_load
}

fn has_process_exited(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::NotFound | ErrorKind::ConnectionRefused
    )
}

fn query_process(socket: &Path, query: &DrainQuery) -> io::Result<PredecessorLoad> {
    let stream = UnixStream::connect(socket)?;
    // Another user can bind the path only after the replaced process has exited.
    let socket_owner = fs::symlink_metadata(socket)?.uid();
    if !files::is_trusted_user(socket_owner) {
        return Err(ErrorKind::NotFound.into());
    }

    set_timeouts(&stream)?;
    send(&stream, query)?;

    let answer: DrainQueryAnswer = receive(&stream)?;
    if answer.format != FORMAT_VERSION {
        return Err(ErrorKind::InvalidData.into());
    }

    Ok(answer.open)
}

/// The side of the replaced process.
impl Inner {
    /// Ends this process's previous role in an upgrade, and starts to answer the processes that
    /// replace it.
    pub(super) fn start_answering_successors(self: &Arc<Self>, upgrade_socket: &Path) {
        *lock(&self.upgrade_state) = UpgradeState::default();

        let result = self.bind_and_spawn_responder(upgrade_socket);
        match result {
            Ok(upgrade_state) => *lock(&self.upgrade_state) = upgrade_state,
            Err(error) => warn_of_uncounted_requests(&error),
        }
    }

    /// Binds a numbered socket beside the upgrade socket, and starts the thread that answers on it.
    fn bind_and_spawn_responder(
        self: &Arc<Self>,
        upgrade_socket: &Path,
    ) -> io::Result<UpgradeState> {
        let mut path = upgrade_socket.as_os_str().to_owned();
        let number = clock::entropy() % SOCKET_NUMBER_COUNT;
        path.push(format!("{OLD_SOCKET_INFIX}{number:06}"));

        // The path must not lead through another user's symbolic link.
        files::check_links(path.as_ref())?;
        let listener = UnixListener::bind(&path)?;

        let (keep_alive, stop_signal) = mpsc::channel();
        let upgrade_state = UpgradeState {
            keep_alive: Some(keep_alive),
            socket: Some(path.clone().into()),
        };
        files::set_mode(Path::new(&path), OWNER_ONLY_MODE)?;

        // Until now, the umask may have let other users connect, so drop the waiting connections.
        listener.set_nonblocking(true)?;
        loop {
            let accepted = listener.accept();
            if accepted.is_err() {
                break;
            }
        }
        listener.set_nonblocking(false)?;

        let fleet = Arc::downgrade(self);
        self.threads.run("phalanx-upgrade", move || {
            keep_answering(&fleet, &listener, &stop_signal);
        })?;
        Ok(upgrade_state)
    }

    /// Applies the drains that a query names, and answers with the open requests of those backends.
    fn apply_drains_and_answer(&self, stream: &UnixStream) -> io::Result<()> {
        set_timeouts(stream)?;
        let query: DrainQuery = receive(stream)?;
        if query.format != FORMAT_VERSION {
            return Err(ErrorKind::InvalidData.into());
        }

        // The backends are excluded first, so that no request begins after its backend was
        // counted.
        self.update_state(|state, _| state.set_relayed_drains(Some(query.drained.clone())));

        // An application that does not count its requests calls `stop` once they have ended.
        let has_stopped = self
            .driver()
            .is_none_or(|driver| driver.status() == phalanx_proto::Status::Stopped);

        let scope_loads = self.with_state(|state| state.drains.local_inputs.scope_loads.clone());
        let mut open = PredecessorLoad::new();
        for name in &query.drained {
            let count = match self.requests.application_load.known_open_count(name) {
                Some(count) => count,
                None if has_stopped => 0,
                // A backend that the answer omits has an unknown load.
                None => continue,
            };

            let scope_count = match scope_loads.get(&**name) {
                Some(load) if load.hold_reason.is_some() => continue,
                Some(load) => load.open,
                None => 0,
            };
            open.insert(name.to_string(), count + scope_count);
        }

        let answer = DrainQueryAnswer {
            format: FORMAT_VERSION,
            open,
        };
        send(stream, &answer)
    }
}

fn keep_answering(fleet: &Weak<Inner>, listener: &UnixListener, stop_signal: &mpsc::Receiver<()>) {
    loop {
        let accepted = listener.accept();
        if must_stop(stop_signal) {
            return;
        }

        let Some(fleet) = fleet.upgrade() else { return };

        let result = match accepted {
            Ok((stream, _address)) => fleet.apply_drains_and_answer(&stream),
            Err(error) => Err(error),
        };
        if let Err(error) = result {
            tracing::debug!(
                target: "phalanx::lb::fleet::replaced_process",
                error = %OneLine(&error),
                "cannot tell the new process the open requests"
            );
            let _ = stop_signal.recv_timeout(QUERY_INTERVAL); // file descriptors may have run out
        }
    }
}

/// Limits reads and writes. This precedes the exchange, because macOS refuses the options once the
/// other end has closed.
fn set_timeouts(stream: &UnixStream) -> io::Result<()> {
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.set_write_timeout(Some(IO_TIMEOUT))
}

fn send(mut stream: &UnixStream, message: &impl Serialize) -> io::Result<()> {
    let bytes = rmp_serde::to_vec_named(message).map_err(io::Error::other)?;
    stream.write_all(&bytes)?;
    stream.shutdown(Shutdown::Write)
}

fn receive<T: DeserializeOwned>(stream: &UnixStream) -> io::Result<T> {
    let mut bytes = Vec::new();
    stream.take(MESSAGE_LEN_MAX).read_to_end(&mut bytes)?;
    decoder::from_slice(&bytes).map_err(io::Error::other)
}

fn warn_of_uncounted_requests(error: &io::Error) {
    tracing::warn!(
        target: "phalanx::lb::fleet::replaced_process",
        error = %OneLine(error),
        advice = "give no drain until the old process has exited; the upgrade socket needs a writable folder, and a path \
                  with room for 11 more bytes",
        "drains do not wait for the requests of the replaced process"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_matches_release_0_1_2() {
        let released = b"\x82\xa6format\x01\xa7drained\x91\xa5web-1";
        let query: DrainQuery = decoder::from_slice(released).unwrap();
        assert_eq!(query.format, FORMAT_VERSION);
        assert_eq!(query.drained, ["web-1".into()].into());
        assert_eq!(rmp_serde::to_vec_named(&query).unwrap(), released);

        let released = b"\x82\xa6format\x01\xa4open\x81\xa5web-1\x02";
        let answer: DrainQueryAnswer = decoder::from_slice(released).unwrap();
        assert_eq!(answer.format, FORMAT_VERSION);
        assert_eq!(answer.open, [("web-1".into(), 2)].into());
        assert_eq!(rmp_serde::to_vec_named(&answer).unwrap(), released);
    }

    #[test]
    fn an_unresponsive_process_has_an_unknown_load_and_an_exited_one_is_forgotten() {
        let dir = tempfile::tempdir().unwrap();
        let [upgrade_socket, silent, foreign] =
            ["lb", "lb.old-000001", "lb.old-notes"].map(|name| dir.path().join(name));
        let _listeners = [&upgrade_socket, &silent].map(|path| UnixListener::bind(path).unwrap());
        fs::write(&foreign, "").unwrap();

        let mut sockets = predecessor_sockets(&upgrade_socket);
        assert_eq!(sockets.len(), 1);

        let load = query_all_and_prune_exited(&mut sockets, ["web-1".into()].into());
        assert_eq!(load, PredecessorLoad::new());
        assert_eq!(sockets, [silent]);

        let mut sockets = vec![dir.path().join("lb.old-000003")];
        let load = query_all_and_prune_exited(&mut sockets, ["web-1".into()].into());
        assert_eq!(load, [("web-1".into(), 0)].into());
        assert!(sockets.is_empty());
    }
}
