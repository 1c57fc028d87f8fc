//! Routes direct messages to their channel's reader, and its replies back. Each handler of the
//! application has its own thread, runtime and bounded queue, so it cannot affect anything else.

use std::{
    fmt, io,
    pin::Pin,
    sync::{
        Arc, RwLock, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_core::Stream;
use phalanx_proto::{
    DirectFault, Error, NodeId, NodeStatus,
    internals::ValueInternals,
    types::{error::OneLine, state::Value},
    util::{display::one_line, small_map::SmallMap},
    wire::{
        direct::{Head, Outcome},
        limits::{DIRECT_LEN_MAX, DIRECT_OPEN_MAX, DIRECT_RUNNING_MAX, DIRECT_WAITING_MAX},
    },
};
use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    runtime::Builder,
    sync::{mpsc, oneshot, watch},
    task::{JoinError, JoinSet},
    time::timeout,
};
use tracing::Instrument as _;

use super::{
    channel_quota::{Quota, Reservation},
    lanes::{self, LanePermit, Lanes},
    threads::Threads,
};
use crate::{
    Subscription,
    driver::{Driver, core_clock, monitoring::log},
    net::{BodyHandler, ChannelPermits, OutgoingDirect, Reply},
    util::{
        clock,
        log_backoff::LogBackoff,
        sync::{drop_panic_payload, read, write},
        task::{BoxedTask, boxed},
    },
};

/// The maximum length of a handler's error message that is sent back, in bytes.
const REASON_LEN_MAX: usize = 1_024;
/// How long a message to the node itself waits for a full channel to finish another message. No
/// network paces such messages, so a burst would otherwise overrun a handler that keeps up with any
/// peer.
const LOCAL_BUSY_TIMEOUT: Duration = Duration::from_millis(100);

pub(crate) type HandlerResult = Result<Bytes, Box<dyn std::error::Error + Send + Sync>>;
/// A handler's work on one message.
pub type HandlerFuture = Pin<Box<dyn Future<Output = HandlerResult> + Send>>;
type Handler = dyn Fn(NodeId, Bytes) -> HandlerFuture + Send + Sync;

impl Driver {
    pub fn read_channel(&self, name: &str) -> Result<DirectMessages, Error> {
        self.channels.add_reader(name)
    }

    pub(crate) fn handle_channel(
        &self,
        name: &str,
        handler: Box<Handler>,
    ) -> Result<Subscription, Error> {
        // In tests, paused time would advance without waiting for another thread.
        let spawn = if core_clock::paused_runtime().is_some() {
            Threads::run_task
        } else {
            run_on_own_runtime
        };
        self.channels.handle(name, handler, spawn)
    }

    /// Registers a non-blocking internal handler, which runs on the background thread.
    pub fn handle_internal_channel(
        &self,
        name: &str,
        handler: Box<Handler>,
    ) -> Result<Subscription, Error> {
        self.channels.handle(name, handler, Threads::run_task)
    }

    /// Sends a request on one of the library's internal channels.
    pub async fn request(
        &self,
        to: &NodeId,
        channel: &str,
        message: Bytes,
        time_limit: Duration,
    ) -> Result<Bytes, Error> {
        let head = Head {
            channel: channel.into(),
            wants_answer: true,
        };
        self.deliver(to, head, message, time_limit).await
    }

    /// Waits until one more request may be in flight in a lane of a channel.
    pub(crate) async fn enter_lane(&self, to: &NodeId, channel: &str, lane: &str) -> LanePermit {
        self.channels.lanes.acquire(to, channel, lane).await
    }

    /// Sends a request that has [entered its lane](Self::enter_lane).
    pub(crate) async fn request_in_lane(
        &self,
        permit: &LanePermit,
        message: Bytes,
        time_limit: Duration,
    ) -> Result<Bytes, Error> {
        let head = Head {
            channel: permit.channel().into(),
            wants_answer: true,
        };
        let message = OutgoingDirect {
            open_max: lanes::OPEN_MAX,
            ..OutgoingDirect::new(head.encode(), message)
        };
        self.send(permit.node_id(), head.channel, message, time_limit)
            .await
    }

    /// Sends a message and waits for its receipt or answer, for at most `time_limit`.
    pub(crate) async fn deliver(
        &self,
        to: &NodeId,
        head: Head,
        message: Bytes,
        time_limit: Duration,
    ) -> Result<Bytes, Error> {
        let message = OutgoingDirect::new(head.encode(), message);
        self.send(to, head.channel, message, time_limit).await
    }

    async fn send(
        &self,
        to: &NodeId,
        channel: String,
        message: OutgoingDirect,
        time_limit: Duration,
    ) -> Result<Bytes, Error> {
        if message.body.len() > DIRECT_LEN_MAX {
            return Err(Error::TooLarge {
                what: "length of a direct message in bytes",
                size: message.body.len(),
                limit: DIRECT_LEN_MAX,
            });
        }

        let was_sent = Arc::new(AtomicBool::new(false));
        // The outer errors mean that this node is not running. The inner ones concern the message.
        let request = self.start_request(to, &channel, message, &was_sent)?;
        let answer = match request {
            Ok(pending_reply) => {
                self.await_answer(pending_reply, time_limit, &was_sent)
                    .await?
            }
            Err(error) => Err(error),
        };

        answer.map_err(|error| Error::Direct {
            node_id: to.clone(),
            channel,
            fault: error,
        })
    }

    /// Waits for the reply to a request. The outer error means that this node stopped before the
    /// message was sent.
    async fn await_answer(
        &self,
        pending_reply: PendingReply,
        time_limit: Duration,
        was_sent: &AtomicBool,
    ) -> Result<Result<Bytes, DirectFault>, Error> {
        let wait_result = if self.is_enabled() {
            self.wait_with_timeout(time_limit, pending_reply).await
        } else {
            tokio::select! {
                biased;
                reply = pending_reply => Ok(Some(reply)),
                () = Self::timer(Some(self), time_limit) => Ok(None),
            }
        };
        let may_have_arrived = was_sent.load(SeqCst);

        // The node stopped meanwhile. A caller that retries must know that the message may have
        // arrived.
        if wait_result.is_err() && may_have_arrived {
            return Ok(Err(DirectFault::Lost { may_have_arrived }));
        }

        let reply = wait_result?;
        let Some(reply) = reply else {
            return Ok(Err(DirectFault::TimedOut {
                limit: time_limit,
                may_have_arrived,
            }));
        };

        let answer = match reply {
            Ok(reply) => decode_reply(reply),
            Err(DirectFault::Lost { .. }) => Err(DirectFault::Lost { may_have_arrived }),
            Err(error) => Err(error),
        };
        Ok(answer)
    }

    /// Returns the future of the reply, or the inner error if the peer is unknown, dead or has
    /// left. The outer error means that this node is not running.
    fn start_request(
        &self,
        to: &NodeId,
        channel: &str,
        message: OutgoingDirect,
        was_sent: &Arc<AtomicBool>,
    ) -> Result<Result<PendingReply, DirectFault>, Error> {
        // A node that is not enabled has no run, and answers its own requests all the same.
        if *to == self.node_id {
            let channels = Arc::clone(&self.channels);
            let reply =
                channels.deliver_locally(to.clone(), channel.into(), message, Arc::clone(was_sent));
            return Ok(Ok(Box::pin(reply)));
        }

        let run = self.run().ok_or(Error::NotRunning)?;
        let lookup = run.read_core(|protocol| protocol.node(to));
        let peer = lookup.ok_or(Error::NotRunning)?;
        let Some(peer) = peer else {
            return Ok(Err(DirectFault::UnknownNode));
        };
        if matches!(peer.status, NodeStatus::Dead | NodeStatus::Left) {
            return Ok(Err(DirectFault::NotAlive(peer.status)));
        }

        let transport = run.transport().ok_or(Error::NotRunning)?;
        let reply = transport.send_direct(to.clone(), peer.address, message, Arc::clone(was_sent));

        let span = log::message_span(&self.node_id, &peer);
        Ok(Ok(Box::pin(reply.instrument(span))))
    }
}

/// The answer that a reply carries, or the error that it reports.
fn decode_reply((outcome, bytes): Reply) -> Result<Bytes, DirectFault> {
    match Outcome::decode(outcome) {
        Outcome::Queued | Outcome::Answer => Ok(bytes),
        Outcome::Failed => Err(DirectFault::Failed {
            reason: one_line(&String::from_utf8_lossy(&bytes)),
        }),
        Outcome::NoHandler => Err(DirectFault::NoHandler),
        Outcome::Busy => Err(DirectFault::Busy),
        Outcome::Unknown => Err(DirectFault::Unsupported),
    }
}

type PendingReply = Pin<Box<dyn Future<Output = Result<Reply, DirectFault>> + Send>>;

pub(in crate::driver) struct Channels {
    readers: RwLock<SmallMap<String, Arc<Channel>>>,
    last_id: AtomicU64,
    panics: Arc<AtomicU64>,
    threads: Arc<Threads>,
    /// The permits, per channel, for this node's messages to itself.
    local_permits: ChannelPermits,
    lanes: Lanes,
}

struct Channel {
    id: u64,
    queue: mpsc::Sender<DirectMessage>,
    quota: Arc<Quota>,
}

impl Channel {
    /// Queues a message for the reader, and returns the receiver of its receipt or answer.
    fn enqueue(
        &self,
        from: NodeId,
        bytes: Bytes,
        wants_answer: bool,
        reservation: Reservation,
    ) -> oneshot::Receiver<Reply> {
        let (sender, receiver) = oneshot::channel();
        // The reader sends an answer later. A receipt is sent below, once the message is queued.
        let (answer_sender, receipt_sender) = if wants_answer {
            (Some(sender), None)
        } else {
            (None, Some(sender))
        };
        let message = DirectMessage {
            from,
            bytes,
            reply: Responder {
                sender: answer_sender,
            },
            reservation: Some(reservation),
        };

        // The queue cannot be full: each queued message holds a reservation.
        let outcome = match self.queue.try_send(message) {
            Ok(()) => Outcome::Queued,
            Err(error) => {
                // The reader was dropped while the message was arriving.
                let message = error.into_inner();
                message.reply.send(Outcome::NoHandler, Bytes::new());
                Outcome::NoHandler
            }
        };

        if let Some(receipt_sender) = receipt_sender {
            let _ = receipt_sender.send(empty_reply(outcome));
        }
        receiver
    }
}

impl Channels {
    pub(in crate::driver) fn new(threads: Arc<Threads>) -> Self {
        Self {
            readers: RwLock::default(),
            last_id: AtomicU64::new(0),
            panics: Arc::default(),
            threads,
            local_permits: ChannelPermits::default(),
            lanes: Lanes::default(),
        }
    }

    /// Delivers a message from this node to itself, within the same limits as a message to a peer.
    async fn deliver_locally(
        self: Arc<Self>,
        local_id: NodeId,
        channel: String,
        message: OutgoingDirect,
        was_sent: Arc<AtomicBool>,
    ) -> Result<Reply, DirectFault> {
        let OutgoingDirect {
            head,
            body,
            open_max,
        } = message;
        let _permit = self.local_permits.acquire(&head, open_max).await;

        let quota = read(&self.readers)
            .get(&channel)
            .map(|channel| Arc::clone(&channel.quota));
        let Some(quota) = quota else {
            return Ok(no_handler());
        };

        let body_handler = loop {
            // Created before the attempt, so that space that is freed in between is not missed.
            let freed = quota.freed.notified();
            let rejection = match self.reserve_for_message(&local_id, &head, body.len()) {
                Ok(body_handler) => break body_handler,
                Err(rejection) => rejection,
            };

            if rejection != empty_reply(Outcome::Busy) {
                return Ok(rejection);
            }

            let is_freed = timeout(LOCAL_BUSY_TIMEOUT, freed).await.is_ok();
            if !is_freed {
                return Ok(rejection);
            }
        };

        was_sent.store(true, SeqCst);
        let reply = body_handler(body).await;
        reply.map_err(|_| DirectFault::Lost {
            may_have_arrived: true,
        })
    }

    /// Reserves space for an announced message, or returns the refusal.
    pub(in crate::driver) fn reserve_for_message(
        &self,
        from: &NodeId,
        head: &[u8],
        size: usize,
    ) -> Result<BodyHandler, Reply> {
        let Some(head) = Head::decode(head) else {
            return Err(empty_reply(Outcome::Unknown));
        };
        let Some(channel) = read(&self.readers).get(&head.channel).cloned() else {
            return Err(empty_reply(Outcome::NoHandler));
        };
        let Some(reservation) = Reservation::acquire(&channel.quota, from, size) else {
            return Err(empty_reply(Outcome::Busy));
        };

        let from = from.clone();
        let wants_answer = head.wants_answer;
        Ok(Box::new(move |bytes| {
            channel.enqueue(from, bytes, wants_answer, reservation)
        }))
    }

    fn add_reader(self: &Arc<Self>, name: &str) -> Result<DirectMessages, Error> {
        let mut readers = write(&self.readers);
        if readers.contains_key(name) {
            return Err(Error::HandlerExists {
                channel: name.into(),
            });
        }

        let (queue, messages) = mpsc::channel(DIRECT_WAITING_MAX);
        let id = self.last_id.fetch_add(1, SeqCst) + 1;
        let channel = Channel {
            id,
            queue,
            quota: Arc::default(),
        };
        readers.insert(name.into(), Arc::new(channel));

        Ok(DirectMessages {
            messages,
            channels: Arc::downgrade(self),
            name: name.into(),
            id,
        })
    }

    /// Calls `handler` with each message of a channel, in a task that it passes to `spawn`.
    fn handle(
        self: &Arc<Self>,
        name: &str,
        handler: Box<Handler>,
        spawn: fn(&Threads, BoxedTask) -> io::Result<Option<u64>>,
    ) -> Result<Subscription, Error> {
        let messages = self.add_reader(name)?;
        let id = messages.id;

        let (unsubscribe, unsubscribed) = watch::channel(false);
        let panics = Arc::clone(&self.panics);
        let task = serve(messages, handler.into(), unsubscribed, panics);
        let spawned = spawn(&self.threads, Box::pin(task));
        let deferred_id = spawned.map_err(|source| Error::System {
            action: "start a thread for a handler of messages",
            source,
        })?;

        let channels = Arc::downgrade(self);
        let channel = name.to_owned();
        Ok(Subscription::new(id, move || {
            if let Some(channels) = channels.upgrade() {
                channels.remove_reader(&channel, id);
                channels.threads.cancel_deferred(deferred_id);
            }
            unsubscribe.send_replace(true);
        }))
    }

    pub(in crate::driver) fn panics(&self) -> u64 {
        self.panics.load(SeqCst)
    }

    /// Frees a channel's name, unless a newer reader has it.
    fn remove_reader(&self, name: &str, id: u64) {
        let mut readers = write(&self.readers);
        if readers.get(name).is_some_and(|channel| channel.id == id) {
            readers.remove(name);
        }
    }

    /// Each channel's number of unfinished messages, and its peak since the last call.
    #[cfg(feature = "metrics")]
    pub(in crate::driver) fn take_lengths(&self) -> Vec<(usize, usize)> {
        read(&self.readers)
            .values()
            .map(|channel| channel.quota.take_lengths())
            .collect()
    }

    /// Ends each reader's stream once it is drained.
    pub(in crate::driver) fn close(&self) {
        write(&self.readers).clear();
    }
}

fn run_on_own_runtime(threads: &Threads, task: BoxedTask) -> io::Result<Option<u64>> {
    let (error_sender, build_error) = std::sync::mpsc::channel();

    // Built on the new thread: if spawning failed, the runtime would be dropped inside the
    // caller's, which panics.
    let work = move || build_runtime_and_run(task, error_sender);
    let deferred_id = threads.run("phalanx-messages", work)?;

    // A deferred thread has nothing to report yet. Any other has started, and is about to build its
    // runtime.
    if deferred_id.is_none()
        && let Ok(error) = build_error.recv()
    {
        return Err(error);
    }
    Ok(deferred_id)
}

/// Runs `task` on a new runtime. Drops `error_sender` once that is built, or sends the error.
fn build_runtime_and_run(task: BoxedTask, error_sender: std::sync::mpsc::Sender<io::Error>) {
    match Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => {
            drop(error_sender);
            runtime.block_on(task);
        }
        Err(error) => {
            tracing::warn!(
                target: "phalanx::driver::delivery::direct",
                error = %OneLine(&error),
                advice = "raise TasksMax or LimitNOFILE (ulimit -u, -n), and restart the process",
                "no runtime for a message handler; it is not called"
            );
            let _ = error_sender.send(error); // only read if the node has started
        }
    }
}

fn empty_reply(outcome: Outcome) -> Reply {
    (outcome as u8, Bytes::new())
}

/// The reply of a node that is stopping.
pub(in crate::driver) fn no_handler() -> Reply {
    empty_reply(Outcome::NoHandler)
}

/// Runs a handler on several messages concurrently, until its channel closes or it is unsubscribed.
async fn serve(
    mut messages: DirectMessages,
    handler: Arc<Handler>,
    mut unsubscribed: watch::Receiver<bool>,
    panics: Arc<AtomicU64>,
) {
    let mut running = JoinSet::new();
    let mut panic_log = LogBackoff::default();

    loop {
        tokio::select! {
            biased;
            // Merely dropping the `Subscription` keeps the handler.
            Ok(_) = unsubscribed.wait_for(|is_set| *is_set) => break,
            Some(result) = running.join_next() => report_panic(result, &mut panic_log, &panics),
            message = messages.messages.recv(), if running.len() < DIRECT_RUNNING_MAX => {
                let Some(message) = message else { break };
                running.spawn(boxed(handle_message(Arc::clone(&handler), message)));
            }
        }
    }

    drop(messages);
    while let Some(result) = running.join_next().await {
        report_panic(result, &mut panic_log, &panics);
    }
}

/// Logs and counts a handler's panic, if its task has ended in one.
fn report_panic(result: Result<(), JoinError>, panic_log: &mut LogBackoff, panics: &AtomicU64) {
    let Err(error) = result else { return };
    let Ok(payload) = error.try_into_panic() else {
        return;
    };

    if let Some(times) = panic_log.record(clock::monotonic()) {
        tracing::warn!(
            target: "phalanx::driver::delivery::direct",
            times,
            advice = "fix the panic; only that call was lost",
            "a message handler panicked; it stays registered"
        );
    }
    panics.fetch_add(1, SeqCst);
    drop_panic_payload(payload);
}

async fn handle_message(handler: Arc<Handler>, message: DirectMessage) {
    if message.is_abandoned() {
        return;
    }

    let DirectMessage {
        from,
        bytes,
        reply,
        reservation: _reservation,
    } = message;
    match handler(from, bytes).await {
        Ok(answer) => reply.send(Outcome::Answer, answer),
        Err(error) => reply.send(Outcome::Failed, error.to_string().into()),
    }
}

/// A direct message from another node. See [`Cluster::messages`](crate::Cluster::messages).
///
/// Dropping a request without answering it fails the sender's call.
pub struct DirectMessage {
    from: NodeId,
    bytes: Bytes,
    reply: Responder,
    reservation: Option<Reservation>,
}

impl DirectMessage {
    /// Returns the sender, as named by the certificate of its connection.
    #[must_use]
    pub fn from(&self) -> &NodeId {
        &self.from
    }

    /// Returns the payload.
    #[must_use]
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Decodes the payload of a message that was sent as a value, such as by
    /// [`Jobs::request_value`](crate::jobs::Jobs::request_value).
    ///
    /// # Errors
    /// [`Error::Decode`] or [`Error::MalformedValue`] if it is not a `T`.
    pub fn value<T: DeserializeOwned>(&self) -> Result<T, Error> {
        Value::from_bytes(self.bytes.clone())?.decode()
    }

    /// Returns whether the sender asked for an answer and is still waiting.
    #[must_use]
    pub fn wants_answer(&self) -> bool {
        let sender = self.reply.sender.as_ref();
        sender.is_some_and(|sender| !sender.is_closed())
    }

    /// Whether the sender asked for an answer but has stopped waiting.
    pub(crate) fn is_abandoned(&self) -> bool {
        let sender = self.reply.sender.as_ref();
        sender.is_some_and(oneshot::Sender::is_closed)
    }

    /// Answers with at most 1 MiB. Does nothing if the sender is not waiting.
    pub fn answer(self, answer: impl Into<Bytes>) {
        self.reply.send(Outcome::Answer, answer.into());
    }

    /// Serialises a value, and [answers](Self::answer) with it.
    ///
    /// # Errors
    /// Fails like [`Value::encode`]. The sender's request then fails too.
    pub fn answer_value(self, answer: &(impl Serialize + ?Sized)) -> Result<(), Error> {
        self.answer(Value::encode(answer)?.into_bytes());
        Ok(())
    }

    /// Whether the channel has little room for further messages, of all peers or of this one.
    pub(crate) fn is_channel_crowded(&self) -> bool {
        self.reservation
            .as_ref()
            .is_some_and(Reservation::is_crowded)
    }

    /// Whether the sender has more unfinished messages on the channel than one lane can.
    pub(crate) fn is_sender_busy(&self) -> bool {
        let count = self.reservation.as_ref().map_or(0, Reservation::peer_count);
        count >= DIRECT_OPEN_MAX as usize
    }

    /// Frees the message's place in the channel. The caller bounds the number of such messages.
    pub(crate) fn free_place(&mut self) {
        self.reservation = None;
    }

    /// Tells the sender that no handler has seen the request, so that it may be repeated.
    pub(crate) fn decline(self) {
        self.reply.send(Outcome::NoHandler, Bytes::new());
    }

    pub(crate) fn set_bytes(&mut self, bytes: Bytes) {
        self.bytes = bytes;
    }

    /// Fails the sender's request with a reason.
    pub fn refuse(self, reason: impl Into<String>) {
        let reason: String = reason.into();
        self.reply.send(Outcome::Failed, Bytes::from(reason));
    }
}

impl fmt::Debug for DirectMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DirectMessage")
            .field("from", &self.from)
            .field("bytes", &self.bytes.len())
            .field("wants_answer", &self.wants_answer())
            .finish_non_exhaustive()
    }
}

/// The reply channel of a request. Reports a failure if dropped unused.
struct Responder {
    /// `None` if no answer is wanted, or once it is sent.
    sender: Option<oneshot::Sender<Reply>>,
}

impl Responder {
    fn send(mut self, outcome: Outcome, bytes: Bytes) {
        self.send_once(outcome, bytes);
    }

    /// Sends the reply, within the size limits, unless one was sent already or none is wanted.
    fn send_once(&mut self, outcome: Outcome, bytes: Bytes) {
        let Some(sender) = self.sender.take() else {
            return;
        };

        let size = bytes.len();
        let (outcome, bytes) = match outcome {
            Outcome::Answer if size > DIRECT_LEN_MAX => {
                let reason = format!("its answer has {size} bytes; the limit is {DIRECT_LEN_MAX}");
                (Outcome::Failed, reason.into())
            }
            Outcome::Failed => (outcome, bytes.slice(..size.min(REASON_LEN_MAX))),
            _ => (outcome, bytes),
        };

        let _ = sender.send((outcome as u8, bytes)); // the sender may be gone
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        let reason = Bytes::from_static(b"it ended without an answer");
        self.send_once(Outcome::Failed, reason);
    }
}

/// A stream of one channel's messages. See [`Cluster::messages`](crate::Cluster::messages).
///
/// Dropping it frees the channel for another reader, and the queued requests fail with `NoHandler`.
pub struct DirectMessages {
    messages: mpsc::Receiver<DirectMessage>,
    channels: Weak<Channels>,
    name: String,
    id: u64,
}

impl Stream for DirectMessages {
    type Item = DirectMessage;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<DirectMessage>> {
        self.messages.poll_recv(cx)
    }
}

impl fmt::Debug for DirectMessages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DirectMessages")
            .field("channel", &self.name)
            .finish_non_exhaustive()
    }
}

impl Drop for DirectMessages {
    fn drop(&mut self) {
        if let Some(channels) = self.channels.upgrade() {
            channels.remove_reader(&self.name, self.id);
        }

        self.messages.close();
        while let Ok(message) = self.messages.try_recv() {
            message.decline();
        }
    }
}
