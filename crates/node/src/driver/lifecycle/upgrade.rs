//! Graceful upgrade: hands a running node over to a new process through a Unix socket.
//!
//! Only the node's user can open the socket, so a stolen certificate cannot displace a live node.
//! The new process likewise trusts only a listener of its own user or of root. The old process
//! stops writing, passes on its state and port, and resumes the node unless the new one confirms
//! that it serves.
//!
//! ```text
//! next: phalanx upgrade 1 <cluster> <node> <port, or 0 for the old one's>
//! old:  state <length> <port>, then <length> bytes of a state file; or: no <reason>
//! next: ready
//! old:  yours, once it has released the port, or no longer answers under the node's name
//! next: serving
//! old:  the participant's state, up to the end of the stream
//! ```

use std::{
    fs,
    io::{self, BufRead, BufReader, ErrorKind, Read, Write},
    net::{SocketAddr, UdpSocket},
    os::unix::{
        fs::{FileTypeExt, MetadataExt},
        net::UnixStream,
    },
    path::{Path, PathBuf},
    pin::pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use phalanx_proto::{
    Error, EventData, EventKind, NodeId, Status, proto::Protocol, types::error::OneLine,
    util::display::one_line,
};
use tokio::{net::UnixListener, task::spawn_blocking, time::sleep};

use super::{exit_gate::GateEntry, runtime_check};
use crate::{
    driver::{
        Driver, LifecycleRequest, QUIESCE_TIMEOUT, Started, Transition,
        persistence::{
            restore::InitialState,
            saved_state::{SavedState, serialize_state},
        },
        running::Running,
    },
    util::{
        clock, files, parking,
        task::{BoxedCall, boxed},
    },
};

const GREETING: &str = "phalanx upgrade 1";
/// Time limit for each read and write. A million records take seconds to save or load.
const IO_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for the participant's state. The node serves by then, so a process that hangs must
/// not delay the application for long.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time in which this process's jobs must end. The new process waits for `IO_TIMEOUT`.
const GATE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a port may take to be free after its socket was closed.
const PORT_RELEASE_TIMEOUT: Duration = Duration::from_millis(500);
const PORT_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The port that a new process requests in order to get the old one's.
const INHERIT_PORT: u16 = 0;
const ROOT_USER: u32 = 0;
/// The file mode that lets only the owner connect.
const SOCKET_MODE: u32 = 0o600;
const LINE_LEN_MAX: u64 = 1_024;
/// The delay after a failed accept, for instance when file descriptors run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The connection to the old process, which resumes the node if this is dropped without `release`.
struct Predecessor {
    stream: BufReader<UnixStream>,
}

/// The result of a request that the old process has granted.
struct InheritedNode {
    predecessor: Predecessor,
    saved: SavedState,
    /// The port of the old process.
    port: u16,
}

impl Predecessor {
    /// Requests the node from the process that listens at `socket`; `None` if there is none.
    fn request_node(
        socket: &Path,
        cluster: &str,
        node: &NodeId,
        bind_address: SocketAddr,
    ) -> io::Result<Option<InheritedNode>> {
        let stream = match UnixStream::connect(socket) {
            Ok(stream) => stream,
            Err(error) if is_nobody_listening(&error) => return Ok(None),
            Err(error) => return Err(error),
        };
        let stream = require_trusted_listener(stream, socket)?;
        let mut stream = with_timeouts(stream)?;

        let request = format!("{GREETING} {cluster} {node} {}", bind_address.port());
        write_line(&mut stream, &request)?;

        let answer = read_line(&mut stream)?;
        let Some((length, port)) = parse_state_header(&answer) else {
            let reason = answer.strip_prefix("no ").unwrap_or(&answer);
            return Err(io::Error::other(one_line(reason)));
        };

        let mut state = Vec::new();
        stream.by_ref().take(length).read_to_end(&mut state)?;
        let saved = SavedState::parse(io::Cursor::new(state)).map_err(io::Error::other)?;

        write_line(&mut stream, "ready")?;
        expect_line(&mut stream, "yours")?;

        if wants_old_port(bind_address.port(), port) {
            await_port(SocketAddr::new(bind_address.ip(), port));
        }

        Ok(Some(InheritedNode {
            predecessor: Self { stream },
            saved,
            port,
        }))
    }

    /// Confirms that this process serves. Returns the state of the old process's participant, if it
    /// has any.
    fn release(mut self) -> Option<Vec<u8>> {
        if let Err(error) = write_line(&mut self.stream, "serving") {
            tracing::warn!(
                target: "phalanx::driver::lifecycle::upgrade",
                error = %OneLine(&error),
                advice = "if both processes run, stop one",
                "the previous process has exited or taken the node back"
            );
            return None;
        }

        // macOS refuses this once the other end has closed, and the read then does not wait.
        let _ = self.stream.get_ref().set_read_timeout(Some(EXPORT_TIMEOUT));

        let mut exported = Vec::new();
        let read_result = self.stream.read_to_end(&mut exported);
        if read_result.is_err() || exported.is_empty() {
            None
        } else {
            Some(exported)
        }
    }
}

/// Whether a new process that requests `requested_port` binds the port of the old process.
fn wants_old_port(requested_port: u16, old_port: u16) -> bool {
    requested_port == INHERIT_PORT || requested_port == old_port
}

fn is_nobody_listening(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::NotFound | ErrorKind::ConnectionRefused
    )
}

/// Parses `state <length> <port>`.
fn parse_state_header(line: &str) -> Option<(u64, u16)> {
    let words: Vec<_> = line.split(' ').collect();
    let ["state", length, port] = words[..] else {
        return None;
    };

    let length = length.parse().ok()?;
    let port = port.parse().ok()?;
    Some((length, port))
}

/// Returns the connection if this user or root listens at its other end. Anybody else could have
/// bound a free path, and would choose the node's records.
fn require_trusted_listener(stream: UnixStream, socket: &Path) -> io::Result<UnixStream> {
    // Only tokio's stream has a stable way to read the credentials.
    stream.set_nonblocking(true)?;
    let stream = tokio::net::UnixStream::from_std(stream)?;
    let user = stream.peer_cred()?.uid();

    if !files::is_trusted_user(user) {
        let message = format!(
            "a process of user {user} listens at {}; run both processes as one user, and keep the socket in a \
             directory that only this user may write to",
            socket.display()
        );
        return Err(io::Error::new(ErrorKind::PermissionDenied, message));
    }

    stream.into_std()
}

/// Waits for the port to be free: a child being forked briefly shares the old process's socket.
fn await_port(address: SocketAddr) {
    let started_at = clock::monotonic();
    while is_in_use(address) && started_at.elapsed() < PORT_RELEASE_TIMEOUT {
        std::thread::park_timeout(PORT_POLL_INTERVAL);
    }
}

fn is_in_use(address: SocketAddr) -> bool {
    UdpSocket::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

fn with_timeouts(stream: UnixStream) -> io::Result<BufReader<UnixStream>> {
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.set_write_timeout(Some(IO_TIMEOUT))?;
    Ok(BufReader::new(stream))
}

fn write_line(stream: &mut BufReader<UnixStream>, line: &str) -> io::Result<()> {
    stream.get_mut().write_all(format!("{line}\n").as_bytes())
}

fn read_line(stream: &mut BufReader<UnixStream>) -> io::Result<String> {
    let mut line = String::new();
    stream.by_ref().take(LINE_LEN_MAX).read_line(&mut line)?;
    match line.pop() {
        Some('\n') => Ok(line),
        _ => Err(io::Error::new(
            ErrorKind::UnexpectedEof,
            "the other process is gone",
        )),
    }
}

fn expect_line(stream: &mut BufReader<UnixStream>, expected: &str) -> io::Result<()> {
    let line = read_line(stream)?;
    if line != expected {
        let message = format!("{:?} in place of {expected}", one_line(&line));
        return Err(io::Error::other(message));
    }
    Ok(())
}

/// The upgrade socket. Its file is removed on drop, unless the next process owns the path.
struct UpgradeSocket {
    listener: UnixListener,
    path: PathBuf,
    is_handed_over: Arc<AtomicBool>,
    user: u32,
}

impl UpgradeSocket {
    /// Binds a socket for this user only. Replaces a stale socket or, if `is_inherited`, that of
    /// the predecessor.
    fn open(path: &Path, is_inherited: bool) -> io::Result<Self> {
        files::check_links(path)?;
        if is_inherited {
            let _ = files::remove(path); // `bind` reports any problem
        }

        let listener = match UnixListener::bind(path) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => {
                if !is_stale_socket(path)? {
                    return Err(error);
                }
                files::remove(path)?;
                UnixListener::bind(path)?
            }
            result => result?,
        };

        files::set_mode(path, SOCKET_MODE)?;
        let user = fs::symlink_metadata(path)?.uid();
        Ok(Self {
            listener,
            path: path.into(),
            is_handed_over: Arc::default(),
            user,
        })
    }

    /// Accepts the next connection from this user or root.
    async fn accept(&self) -> UnixStream {
        loop {
            match self.accept_any_user().await {
                Ok((user, stream)) if user == self.user || user == ROOT_USER => return stream,
                Ok((user, _)) => {
                    tracing::warn!(
                        target: "phalanx::driver::lifecycle::upgrade",
                        user,
                        advice = "run the new process as the same user",
                        "another user's process asked for this node"
                    );
                }
                Err(error) => {
                    tracing::debug!(
                        target: "phalanx::driver::lifecycle::upgrade",
                        error = %OneLine(&error),
                        "the upgrade socket failed to accept; retrying"
                    );
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Accepts a connection, and returns it with the id of its user.
    async fn accept_any_user(&self) -> io::Result<(u32, UnixStream)> {
        let (stream, _) = self.listener.accept().await?;
        let user = stream.peer_cred()?.uid();
        let stream = stream.into_std()?;
        Ok((user, stream))
    }
}

/// Whether the file is a socket at which no process listens.
fn is_stale_socket(path: &Path) -> io::Result<bool> {
    // Linux refuses a connection to a regular file too.
    if !fs::metadata(path)?.file_type().is_socket() {
        return Ok(false);
    }

    let connection = UnixStream::connect(path);
    Ok(connection.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused))
}

impl Drop for UpgradeSocket {
    fn drop(&mut self) {
        if !self.is_handed_over.load(SeqCst) {
            let _ = files::remove(&self.path); // the next process replaces it
        }
    }
}

async fn accept_successors(listener: UpgradeSocket, run: Weak<Running>, driver: Weak<Driver>) {
    loop {
        let stream = listener.accept().await;
        let (Some(run), Some(driver)) = (run.upgrade(), driver.upgrade()) else {
            return;
        };

        let socket = listener.path.clone();
        let is_handed_over = Arc::clone(&listener.is_handed_over);

        // On a thread, because this task ends with the run.
        let spawn_result = std::thread::Builder::new()
            .name("phalanx-upgrade".into())
            .spawn(move || driver.hand_over(&run, stream, socket, &is_handed_over));
        if let Err(error) = spawn_result {
            tracing::warn!(
                target: "phalanx::driver::lifecycle::upgrade",
                error = %OneLine(&error),
                advice = "read the new process's log, and start it again",
                "hand-over failed; this process keeps the node"
            );
        }
    }
}

impl Driver {
    /// Starts the node, taking it over from a running process if there is one, and listens for the
    /// next process.
    pub(crate) fn upgrade(
        self: &Arc<Self>,
        socket: PathBuf,
    ) -> BoxedCall<'_, Result<Option<Started>, Error>> {
        Box::pin(self.start_or_take_over(socket))
    }

    async fn start_or_take_over(
        self: &Arc<Self>,
        socket: PathBuf,
    ) -> Result<Option<Started>, Error> {
        let socket = std::path::absolute(&socket).unwrap_or(socket);
        let can_start = self.setup().config.enabled && self.status() == Status::Stopped;
        if !can_start {
            return self.start().await;
        }

        runtime_check::check()?;

        // Resolve first: a slow name server must not prolong the gap between the two processes.
        let advertised = self.advertised_ip().await;

        let response = self.request_from_predecessor(&socket).await?;
        let Some(inherited) = response else {
            return self.start_and_listen(socket, None).await;
        };
        let InheritedNode {
            predecessor,
            saved,
            port,
        } = inherited;

        let initial = InitialState {
            saved,
            advertised,
            port: Some(port),
            ..InitialState::default()
        };
        let started = self.start_and_listen(socket, Some(initial)).await?;

        let released = spawn_blocking(|| predecessor.release()).await;
        if let Ok(Some(exported)) = released {
            let request = LifecycleRequest::Import(exported);
            let _ = self.request_from_participant(request).await;
        }
        Ok(started)
    }

    /// Requests the node from the process that listens at `socket`; `None` if there is none.
    async fn request_from_predecessor(
        &self,
        socket: &Path,
    ) -> Result<Option<InheritedNode>, Error> {
        use ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};

        let identity = self.identity();
        let cluster = identity.map_or_default(|identity| identity.cluster_name().to_owned());
        let node = self.node_id();
        let socket = socket.to_owned();
        let bind_address = self.setup().config.bind_socket_address();

        let task = spawn_blocking(move || {
            Predecessor::request_node(&socket, &cluster, &node, bind_address)
        });
        let result = match task.await {
            Ok(result) => result,
            Err(join_error) => Err(io::Error::other(join_error)),
        };

        match result {
            Ok(response) => Ok(response),
            // The old process has exited. If not, it still has the port and the id, and the start
            // fails.
            Err(error) if matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe) => {
                Ok(None)
            }
            Err(source) => Err(Error::System {
                action: "take the node over from the process that runs it",
                source,
            }),
        }
    }

    pub(crate) async fn handed_over(&self) {
        self.lifecycle.handed_over().await;
    }

    async fn start_and_listen(
        self: &Arc<Self>,
        socket: PathBuf,
        initial: Option<InitialState>,
    ) -> Result<Option<Started>, Error> {
        let is_inherited = initial.is_some();
        let listener = UpgradeSocket::open(&socket, is_inherited);
        let listener = listener.map_err(|source| Error::System {
            action: "listen on the upgrade socket",
            source,
        })?;

        self.announce_transition(Transition::TakeOver(&socket));
        let started = self.start_with(initial).await?;

        if let Some(run) = self.run() {
            let task = accept_successors(listener, Arc::downgrade(&run), Arc::downgrade(self));
            run.spawn(task);
        }
        Ok(started)
    }

    fn hand_over(
        self: &Arc<Self>,
        run: &Arc<Running>,
        stream: UnixStream,
        socket: PathBuf,
        is_handed_over: &AtomicBool,
    ) {
        let Ok(mut successor) = with_timeouts(stream) else {
            return;
        };
        let Ok(request) = read_line(&mut successor) else {
            return;
        };

        let (port, open_requests) = match self.accept_request(&request, run) {
            Ok(accepted) => accepted,
            Err(reason) => {
                let _ = write_line(&mut successor, &format!("no {reason}")); // it may have exited
                return;
            }
        };

        tracing::info!(target: "phalanx::node", "another process takes the node over");
        is_handed_over.store(true, SeqCst);
        self.announce_transition(Transition::HandOver(&socket));

        match self.transfer_state(run, &mut successor, port) {
            Ok(()) => {
                tracing::info!(target: "phalanx::node", "hand-over complete; the last state stays readable");
                self.publish_local_event(EventKind::ClusterHandedOver, EventData::None);

                let is_stop_waiting = self.lifecycle.finish_hand_over(run.run_id);
                if is_stop_waiting {
                    self.end(run.run_id);
                }
            }
            Err(error) => {
                tracing::warn!(
                    target: "phalanx::driver::lifecycle::upgrade",
                    error = %OneLine(&error),
                    advice = "read the new process's log, and start it again",
                    "hand-over failed; this process keeps the node"
                );
                self.resume_after_failed_hand_over(run, socket, open_requests);
            }
        }
    }

    /// Begins the hand-over. Returns the port that the next process wants and the requests at the
    /// gates, or else the reason for the refusal.
    fn accept_request(
        &self,
        request: &str,
        run: &Running,
    ) -> Result<(u16, [GateEntry; 2]), &'static str> {
        let port = self.requested_port(request, run)?;

        let open_requests = [self.jobs_gate.request(), self.leases.gate.request()];
        let mut released = pin!(async {
            self.jobs_gate.released().await;
            self.leases.gate.released().await;
        });
        if parking::wait_timeout(GATE_TIMEOUT, |cx| released.as_mut().poll(cx)).is_none() {
            tracing::warn!(
                target: "phalanx::driver::lifecycle::upgrade",
                advice = "end each task once `next_request` returns `None`",
                "jobs have not ended in {GATE_TIMEOUT:?}; they continue from their last save"
            );
        }
        self.announce_transition(Transition::BeforeHandOver);

        let is_accepted = self.lifecycle.begin_hand_over(run.run_id);
        if is_accepted {
            Ok((port, open_requests))
        } else {
            Err("the node is stopping")
        }
    }

    fn requested_port(&self, request: &str, run: &Running) -> Result<u16, &'static str> {
        let arguments = request.strip_prefix(GREETING).unwrap_or_default();
        let words: Vec<_> = arguments.split_ascii_whitespace().collect();
        let [cluster, node, port] = words[..] else {
            return Err("unsupported hand-over protocol version");
        };

        if cluster != run.cluster.as_str() || node != self.node_id.as_str() {
            return Err("another node runs here");
        }
        port.parse().map_err(|_| "the port is not a number")
    }

    /// Sends the state and releases the port. Returns once the new process serves.
    fn transfer_state(
        &self,
        run: &Running,
        successor: &mut BufReader<UnixStream>,
        requested_port: u16,
    ) -> io::Result<()> {
        run.step(Protocol::announce_hand_over);
        run.seal(); // so that the state contains every accepted write
        let state = serialize_state(run)?;

        let port = run.bound_address.port();
        write_line(successor, &format!("state {} {port}", state.len()))?;
        successor.get_mut().write_all(&state)?;
        drop(state);
        expect_line(successor, "ready")?;

        // From now on the state file belongs to the new process.
        let mut closing = pin!(run.saving.close());
        parking::wait_timeout(QUIESCE_TIMEOUT, |cx| closing.as_mut().poll(cx));

        let reuses_port = wants_old_port(requested_port, port);
        run.retire(reuses_port);

        write_line(successor, "yours")?;
        expect_line(successor, "serving")?;

        // Peers know the new address by now.
        let frees_port = true;
        run.retire(frees_port);

        let export = self.request_from_participant(LifecycleRequest::Export);
        if let Ok(exported) = export.blocking_recv() {
            // Fails only if the new process has ended.
            let _ = successor.get_mut().write_all(&exported);
        }
        Ok(())
    }

    /// Restarts the node from its state after a failed hand-over, unless it was stopped meanwhile.
    fn resume_after_failed_hand_over(
        self: &Arc<Self>,
        run: &Arc<Running>,
        socket: PathBuf,
        open_requests: [GateEntry; 2],
    ) {
        if self.lifecycle.is_stop_waiting() && !run.has_retired() {
            self.stop_gracefully(run.run_id, Arc::clone(run)); // it can still announce a leave
            return;
        }

        let saved = match serialize_state(run) {
            Ok(state) => SavedState::parse(io::Cursor::new(state)).unwrap_or_default(),
            Err(_) => SavedState::default(),
        };
        let initial = InitialState {
            saved,
            advertised: Some(run.advertised().ip()),
            port: Some(run.bound_address.port()),
            is_resuming: true,
            ..InitialState::default()
        };

        self.end(run.run_id);

        let driver = Arc::clone(self);
        run.runtime.spawn(boxed(async move {
            if let Err(error) = driver.start_and_listen(socket, Some(initial)).await {
                tracing::error!(
                    target: "phalanx::driver::lifecycle::upgrade",
                    error = %OneLine(&error),
                    advice = "restart the program",
                    "cannot resume after a failed hand-over; the node is stopped"
                );
            }
            drop(open_requests);
        }));
    }
}
