//! The control socket's listener: its file, access control and connection limits.

use std::{
    fs,
    io::{self, ErrorKind},
    os::{
        fd::OwnedFd,
        unix::{
            fs::{FileTypeExt, MetadataExt},
            net,
        },
    },
    path::{Path, PathBuf},
    time::Duration,
};

use phalanx_node::{
    driver::for_operator,
    util::{clock, files, task::boxed},
};
use phalanx_proto::{Error, internals::ErrorInternals, types::error::OneLine};
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::{
    net::{UnixListener, UnixStream},
    task::{JoinSet, yield_now},
    time::{sleep, timeout, timeout_at},
};

use super::{
    access::ClientAccess,
    client_slots::{ClientSlot, ClientSlots, too_many_clients},
    connection::{ControlClient, line},
    path_lock::PathLock,
};
use crate::control::{
    Service,
    handlers::{
        dispatch::{self, ClientState},
        pipelined::Pipeline,
    },
    messages::{protocol::me, refusal::failure},
};

/// The system lowers this to its own maximum.
const BACKLOG: i32 = i32::MAX;
/// The id that Linux reports for every user whom a user namespace does not map.
const OVERFLOW_USER: u32 = 65_534;
const ROOT_USER: u32 = 0;
/// The mode of a directory that every user may pass through, and only its owner list.
const TRAVERSABLE_DIR_MODE: u32 = 0o711;
const OWNER_AND_GROUP_MODE: u32 = 0o660;
const OWNER_ONLY_MODE: u32 = 0o600;
/// Time allowed for a complete request before the connection is closed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The time in which a spare connection (one beyond the regular limit) must send its first request.
/// Otherwise silent clients would occupy them all.
const SPARE_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay after a failed `accept`, as when file descriptors run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The time that a refused client's socket gets to become writable.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);

/// A bound control socket. Dropping it removes its file.
///
/// Needs the feature `control`.
pub struct ControlSocket {
    listener: UnixListener,
    path: PathBuf,
    /// Identifies our file, which another agent may have replaced.
    inode: u64,
    has_readers: bool,
}

impl ControlSocket {
    /// Binds `path` for this user only, replacing a socket left by a killed process.
    ///
    /// # Errors
    /// [`Error::SocketTaken`], [`Error::Socket`].
    pub fn open(path: &Path) -> Result<Self, Error> {
        let no_readers = None;
        Self::open_with(path, no_readers)
    }

    /// Binds `path` for this user, and for reading by the group `readers`.
    ///
    /// # Errors
    /// See [`open`](Self::open).
    pub fn open_with(path: &Path, readers: Option<u32>) -> Result<Self, Error> {
        let (socket, _lock) = bind(path, readers)?;

        let result = Self::start_listening(socket, path, readers);
        if result.is_err() {
            let _ = files::remove(path); // the next agent would replace it
        }
        result
    }

    fn start_listening(socket: Socket, path: &Path, readers: Option<u32>) -> Result<Self, Error> {
        // Only the file's mode keeps other users from reading, so the socket listens after that is
        // set.
        let inode = set_access(path, readers)?;
        let listener = listen(socket)
            .map_err(|error| unusable_path_error(path, "it cannot be opened", &error))?;

        Ok(Self {
            listener,
            path: path.into(),
            inode,
            has_readers: readers.is_some(),
        })
    }

    /// Checks that `path` can be bound, and leaves nothing behind.
    ///
    /// # Errors
    /// See [`open`](Self::open).
    pub fn check(path: &Path) -> Result<(), Error> {
        let missing_dir_path = missing_dir(path);
        let result = bind_and_remove(path);

        if let Some(dir) = missing_dir_path {
            let _ = files::remove_dir(dir); // harmless if it stays
        }
        result
    }

    /// The socket's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Accepts clients until the service stops, then finishes requests in progress.
    pub(in crate::control) async fn serve(self, service: &Service) {
        let mut slots = ClientSlots::new();
        let mut clients = JoinSet::new();
        let mut failures = LogLimit::default();
        let mut refusals = LogLimit::default();

        loop {
            // Reap the tasks that have finished.
            while clients.try_join_next().is_some() {}

            let accepted = tokio::select! {
                accepted = self.listener.accept() => accepted,
                () = service.stopped() => break,
            };
            let stream = match accepted {
                Ok((stream, _)) => stream,
                Err(error) => {
                    log_accept_failure(&mut failures, &error);
                    sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };

            match self.admit(&stream, &mut slots).await {
                Ok((access, slot)) => {
                    let service = service.clone();
                    clients.spawn(boxed(async move {
                        let client = ControlClient::new(stream);
                        // An error means that the client has disconnected.
                        let _ = serve_client(client, access, slot, &service).await;
                    }));
                }
                Err(reason) => {
                    log_refusal(&mut refusals, &reason);
                    clients.spawn(boxed(refuse(stream, reason)));
                }
            }
        }

        drop(self); // frees the path for a successor
        // Wait for the remaining clients.
        while clients.join_next().await.is_some() {}
    }

    /// The rights and the slot of a new client, or the reason to refuse it.
    async fn admit(
        &self,
        stream: &UnixStream,
        slots: &mut ClientSlots,
    ) -> Result<(ClientAccess, ClientSlot), String> {
        let access = self.access_of(stream)?;
        let slot = slots.acquire(access).await?;
        Ok((access, slot))
    }

    /// The rights of a client, or the reason to refuse it.
    fn access_of(&self, stream: &UnixStream) -> Result<ClientAccess, String> {
        let own_uid = me();
        match stream.peer_cred() {
            Ok(peer) if peer.uid() == own_uid || peer.uid() == ROOT_USER => Ok(ClientAccess::Full),
            // The credentials do not include supplementary groups, but the kernel has checked those
            // against the file.
            Ok(_) if self.has_readers => Ok(ClientAccess::ReadOnly),
            Ok(peer) => Err(format!(
                "user {} may not control the agent of user {own_uid}; become that user, or root",
                peer.uid()
            )),
            Err(error) => Err(format!("cannot read the client's credentials ({error})")),
        }
    }
}

impl Drop for ControlSocket {
    fn drop(&mut self) {
        let is_own_file =
            fs::symlink_metadata(&self.path).is_ok_and(|file| file.ino() == self.inode);
        if is_own_file {
            let _ = files::remove(&self.path); // the next agent replaces it
        }
    }
}

fn log_accept_failure(limit: &mut LogLimit, error: &io::Error) {
    if let Some(times) = limit.count_occurrence() {
        tracing::warn!(
            target: "phalanx::control::server::socket",
            error = %OneLine(error),
            times,
            advice = "raise TasksMax or LimitNOFILE (ulimit -u, -n), and restart the process",
            "the control socket cannot accept clients; retrying in a second"
        );
    }
}

fn log_refusal(limit: &mut LogLimit, reason: &str) {
    if let Some(times) = limit.count_occurrence() {
        tracing::warn!(
            target: "phalanx::control::server::socket",
            fault = reason,
            times,
            advice = "use the agent's user or root, and close unused clients",
            "the control socket refused a client"
        );
    }
}

/// Binds the socket. No other agent touches the path until the lock is dropped.
fn bind(path: &Path, readers: Option<u32>) -> Result<(Socket, PathLock), Error> {
    if let Some(dir) = missing_dir(path) {
        let mut result = files::create_private_dir(dir);
        if result.is_ok() && readers.is_some() {
            // A second call, because the umask applies to the first.
            result = files::set_mode(dir, TRAVERSABLE_DIR_MODE);
        }

        // Another agent may have made the directory meanwhile.
        if let Err(error) = result
            && !dir.is_dir()
        {
            let problem = "its directory cannot be made";
            return Err(unusable_path_error(path, problem, &error));
        }
    }

    let open_error = |error| unusable_path_error(path, "it cannot be opened", &error);
    // `bind` takes only a path, so it cannot check the links on the way. Taking the lock has
    // checked them.
    let lock = PathLock::acquire(path).map_err(open_error)?;
    let address = SockAddr::unix(path).map_err(open_error)?;
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None).map_err(open_error)?;

    let result = match socket.bind(&address) {
        Err(error) if error.kind() == ErrorKind::AddrInUse => {
            remove_stale(path)?;
            socket.bind(&address)
        }
        result => result,
    };
    result.map_err(open_error)?;
    Ok((socket, lock))
}

fn bind_and_remove(path: &Path) -> Result<(), Error> {
    let no_readers = None;
    let _socket_and_lock = bind(path, no_readers)?;
    let _ = files::remove(path); // an agent would replace it
    Ok(())
}

/// Sets the group and mode of the socket's file, and returns its inode.
fn set_access(path: &Path, readers: Option<u32>) -> Result<u64, Error> {
    let mode_error = |error| unusable_path_error(path, "its mode cannot be set", &error);
    let file = fs::symlink_metadata(path).map_err(mode_error)?;

    if readers.is_some() && me() == OVERFLOW_USER {
        let reason = "in a user namespace, readers look like the user nobody; run the program as a user of its own";
        return Err(socket_error(path, reason.into()));
    }

    // A sandbox may forbid the call, so it is made only if needed.
    if let Some(group) = readers
        && group != file.gid()
    {
        set_group(path, group)?;
    }

    let mode = if readers.is_some() {
        OWNER_AND_GROUP_MODE
    } else {
        OWNER_ONLY_MODE
    };
    files::set_mode(path, mode).map_err(mode_error)?;
    Ok(file.ino())
}

fn set_group(path: &Path, group: u32) -> Result<(), Error> {
    // To `chown`, the greatest id means "unchanged", which would admit the file's current group.
    let result = if group == u32::MAX {
        Err(ErrorKind::InvalidInput.into())
    } else {
        files::set_group(path, group)
    };

    result.map_err(|error| {
        let remedy = "add this user to the group, and allow chown in its sandbox";
        let reason = format!("it cannot be opened to group {group} ({error}); {remedy}");
        socket_error(path, reason)
    })
}

fn listen(socket: Socket) -> io::Result<UnixListener> {
    socket.listen(BACKLOG)?;
    socket.set_nonblocking(true)?;
    UnixListener::from_std(OwnedFd::from(socket).into())
}

fn missing_dir(path: &Path) -> Option<&Path> {
    path.parent()
        .filter(|dir| !dir.as_os_str().is_empty() && !dir.exists())
}

fn unusable_path_error(path: &Path, problem: &str, error: &io::Error) -> Error {
    socket_error(path, format!("{problem} ({error}); name another path"))
}

fn socket_error(path: &Path, reason: String) -> Error {
    Error::socket(path.into(), reason)
}

/// Removes a stale socket. Fails if a process listens there, or if the file is not a socket.
fn remove_stale(path: &Path) -> Result<(), Error> {
    let is_socket = fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
    if !is_socket {
        let reason = "the file there is not a socket; name another path";
        return Err(socket_error(path, reason.into()));
    }

    match net::UnixStream::connect(path) {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
            files::remove(path).map_err(|error| {
                let reason = format!("the stale socket cannot be removed ({error}); remove it");
                socket_error(path, reason)
            })
        }
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => {
            let reason =
                format!("another user's program may listen there ({error}); name another path");
            Err(socket_error(path, reason))
        }
        Ok(_) => Err(Error::socket_taken(path.into())),
    }
}

/// Sends a refused client the reason, without waiting for it to be read.
async fn refuse(stream: UnixStream, reason: String) {
    // `try_write` needs a readiness event first.
    let _ = timeout(REFUSAL_TIMEOUT, stream.writable()).await;
    let _ = stream.try_write(&line(&failure(&reason))); // best effort
}

/// Answers a client's requests in order, until it disconnects or the service stops.
async fn serve_client(
    mut client: ControlClient,
    access: ClientAccess,
    slot: ClientSlot,
    service: &Service,
) -> io::Result<()> {
    if slot.is_spare {
        let first_input = timeout(SPARE_TIMEOUT, client.wait_for_input()).await;
        if first_input.is_err() {
            return client.send(&failure(&too_many_clients())).await;
        }
    }

    let mut state = ClientState::default();
    let mut pipeline = Pipeline::default();
    let mut stopped = std::pin::pin!(service.stopped());
    loop {
        let deadline = clock::monotonic() + REQUEST_TIMEOUT;
        tokio::select! {
            _ = timeout_at(deadline, client.wait_for_input()) => {} // `read` reports any error
            () = &mut stopped => return Ok(()),
        }

        // Buffered `set` requests are answered in one batch, if this client may write records.
        if access == ClientAccess::Full && !slot.is_spare {
            let answering = client.answer_buffered(|input, answers| {
                pipeline.answer_sets(service.cluster(), input, answers)
            });
            let has_answered = for_operator(answering).await?;
            if has_answered {
                yield_now().await; // a flood must not keep other clients waiting
                continue;
            }
        }

        let read = tokio::select! {
            read = timeout_at(deadline, client.read()) => read,
            () = &mut stopped => return Ok(()),
        };

        let Ok(read_result) = read else {
            let reason = format!("no complete request within {REQUEST_TIMEOUT:?}; connect again");
            return client.send(&failure(&reason)).await;
        };
        let parsed_request = read_result?;

        match parsed_request {
            Ok(request) if !slot.serves(&request) => {
                return client.send(&failure(&too_many_clients())).await;
            }
            Ok(request) => {
                let answering = dispatch::answer(request, access, service, &mut client, &mut state);
                for_operator(answering).await?;
            }
            Err(reason) => client.send(&failure(&reason)).await?,
        }

        if let Some(watch) = state.watch.take() {
            return watch.serve(client, service).await;
        }
    }
}

/// Limits log lines that clients can trigger at will.
#[derive(Default)]
struct LogLimit(u64);

impl LogLimit {
    /// Counts an occurrence, and returns the total if it is a power of ten.
    fn count_occurrence(&mut self) -> Option<u64> {
        self.0 += 1;
        let is_power_of_ten = 10_u64.pow(self.0.ilog10()) == self.0;
        is_power_of_ten.then_some(self.0)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[tokio::test]
    async fn a_second_agent_leaves_a_stale_socket_to_the_one_that_is_replacing_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent.sock");
        drop(net::UnixListener::bind(&path).unwrap());
        let lock = PathLock::acquire(&path).unwrap();

        let second_path = path.clone();
        let mut second =
            tokio::task::spawn_blocking(move || ControlSocket::open(&second_path).map(drop));
        let early_result = timeout(Duration::from_millis(100), &mut second).await;
        assert!(early_result.is_err());

        fs::remove_file(&path).unwrap();
        let _first = net::UnixListener::bind(&path).unwrap();
        drop(lock);

        let result = second.await.unwrap();
        assert_matches!(result, Err(Error::SocketTaken { .. }));
        net::UnixStream::connect(&path).unwrap();
        let file_count = fs::read_dir(dir.path()).unwrap().count();
        assert_eq!(file_count, 1, "no lock file remains");
    }

    #[test]
    fn repeated_events_are_logged_at_powers_of_ten() {
        let mut limit = LogLimit::default();

        let mut logged = Vec::new();
        for _ in 0..5_000 {
            logged.extend(limit.count_occurrence());
        }

        assert_eq!(logged, [1, 10, 100, 1_000]);
    }
}
