//! Bidirectional streams: oversized messages, push-pull exchanges and echoes. The first byte gives
//! a stream's kind.

use std::{
    convert::Infallible,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use phalanx_proto::{
    NodeId,
    util::small_map::SmallMap,
    wire::{
        CloseCode, StreamEvent, StreamId, codec,
        limits::{
            BACKLOG_LEN_MAX, BACKLOG_MAX, EXCHANGE_IDLE_TIMEOUT, EXCHANGE_RATE_CHECK_DELAY,
            EXCHANGE_RATE_MIN, FRAME_LEN_MAX, FRAME_TIMEOUT, HEADER_TIMEOUT, PROGRESS_INTERVAL,
        },
    },
};
use quinn::{RecvStream, SendStream};
use tokio::{
    sync::{mpsc, oneshot},
    task::yield_now,
    time::Instant,
};
use tracing::{Instrument as _, field::Empty};

use crate::{
    net::{
        Closed, SendMode, Shared, close,
        conn::Conn,
        direct,
        frame::{
            DIRECT, ECHO, EXCHANGE, FrameError, HELLO, MESSAGES, MORE_STREAMS, read_frame,
            read_kind, with_timeout, write_frame, write_kind,
        },
        progress::{
            ReceiveProgress, SendProgress, while_delivering, with_recovery_time, write_long,
        },
    },
    util::{clock, sync::lock},
};

/// Frames queued per exchange. The core keeps fewer in flight.
const FRAMES_MAX: usize = 32;
/// The bytes after which an exchange uses segmentation offload. A short one would save a few system
/// calls, and leave both nodes with larger buffers permanently.
const LONG_EXCHANGE_LEN: u64 = 64 * 1024;
/// Fewer bytes fit QUIC's first congestion window, so a reset would save nothing.
const SHORT_EXCHANGE_LEN: u64 = 12_000;
/// Limits on a message stream's queue. A larger message is accepted if the queue is empty.
const MESSAGES_MAX: usize = 256;
const MESSAGE_BYTES_MAX: usize = 256 * 1024;
/// The limit on the answer to an echo request, which holds an epoch and a node id.
const ECHO_LEN_MAX: usize = 256;

/// How long a task may process frames before it yields, so that pings are still answered.
const YIELD_INTERVAL: Duration = Duration::from_millis(2);

/// The time at which the task last yielded.
struct YieldTimer(Instant);

impl YieldTimer {
    fn start() -> Self {
        Self(clock::monotonic())
    }

    /// Yielding after every frame would make this thread decrypt packets that another could handle
    /// in parallel.
    async fn yield_if_elapsed(&mut self) {
        if clock::monotonic().saturating_duration_since(self.0) >= YIELD_INTERVAL {
            yield_now().await;
            *self = Self::start();
        }
    }
}

// ---- messages

/// Returns `false` if the queue is full or the message exceeds a frame.
pub(crate) fn send_message(shared: &Arc<Shared>, conn: &Arc<Conn>, bytes: Bytes) -> bool {
    if conn.messages.len() >= MESSAGES_MAX {
        return false;
    }

    queue_message(shared, conn, bytes, MESSAGE_BYTES_MAX)
}

/// Like `send_message`, with the higher limits for a backlog of hand-offs. A peer can make this
/// node queue only a bounded number of claims, when it joins.
pub(super) fn send_behind_backlog(shared: &Arc<Shared>, conn: &Arc<Conn>, bytes: Bytes) -> bool {
    queue_message(shared, conn, bytes, BACKLOG_LEN_MAX)
}

fn queue_message(shared: &Arc<Shared>, conn: &Arc<Conn>, bytes: Bytes, bytes_max: usize) -> bool {
    let size = bytes.len();
    let queue = &conn.messages;
    let queued_bytes = queue.bytes.load(Relaxed);
    let is_full = queued_bytes > 0 && queued_bytes + size > bytes_max;
    if size > FRAME_LEN_MAX || is_full {
        return false;
    }

    let sender = queue.sender.get_or_init(|| {
        let (sender, receiver) = mpsc::channel(BACKLOG_MAX);
        let task = write_messages(Arc::clone(shared), Arc::clone(conn), receiver);
        shared.spawn(task);
        sender
    });

    queue.bytes.fetch_add(size, Relaxed);
    let is_queued = sender.try_send(bytes).is_ok();
    if !is_queued {
        queue.bytes.fetch_sub(size, Relaxed);
    }

    shared.counters.messages_waiting.track(queue.len());
    is_queued
}

async fn write_messages(shared: Arc<Shared>, conn: Arc<Conn>, mut messages: mpsc::Receiver<Bytes>) {
    let mut is_writing = false;
    let write = async {
        let (mut send, _) = open_kind(&conn, MESSAGES).await?;
        while let Some(bytes) = messages.recv().await {
            let size = bytes.len();
            is_writing = true;
            shared.expect_frame(size);
            write_long(&shared, &conn, FRAME_TIMEOUT, &mut send, bytes).await?;
            is_writing = false;
            conn.messages.bytes.fetch_sub(size, Relaxed);
            shared.counters.stream_messages_sent.increment();
        }
        Ok::<(), FrameError>(())
    };

    tokio::select! {
        biased;
        // `Conn` owns the sender, so the queue itself never closes.
        _ = conn.connection.closed() => {}
        result = write => match result {
            Ok(()) => {}
            Err(FrameError::TooSlow) => {
                let reason = "no byte of a message was taken for 10 s";
                conn.close(Closed::local(CloseCode::TOO_SLOW, reason));
            }
            Err(_) => {
                let reason = "the message stream was cut";
                conn.close(Closed::local(CloseCode::PROTOCOL_VIOLATION, reason));
            }
        },
    }

    messages.close(); // later senders count their own drops
    let mut dropped = 0;
    if is_writing {
        dropped += 1; // the message whose write was interrupted
    }
    while messages.try_recv().is_ok() {
        dropped += 1;
    }
    shared.counters.messages_dropped.add(dropped);
}

async fn read_messages(shared: &Arc<Shared>, conn: &Conn, mut recv: RecvStream) {
    let was_receiving = conn.messages.is_receiving.swap(true, Relaxed);
    if was_receiving {
        let reason = "a second message stream";
        conn.close(Closed::local(CloseCode::PROTOCOL_VIOLATION, reason));
        return;
    }

    let mut yield_timer = YieldTimer::start();
    let mut progress = ReceiveProgress::default();
    let report_progress = |_| {
        shared.host.message_progress(&conn.peer);
        Ok(())
    };

    loop {
        // The stream may be silent for as long as the connection lives. quinn's idle timeout
        // bounds that.
        let read = progress.read_frame(shared, conn, &mut recv, Duration::MAX, report_progress);
        match read.await {
            Ok(Some(bytes)) => {
                on_message(shared, conn, bytes).await;
                yield_timer.yield_if_elapsed().await;
            }
            Ok(None) | Err(FrameError::Lost) => break,
            Err(error) => {
                shared.count_frame_error(&error);
                conn.close(closed_for(&error));
                break;
            }
        }
    }

    conn.messages.is_receiving.store(false, Relaxed);
}

/// Passes a message to the host, and then waits while the peer is over its budget of records.
async fn on_message(shared: &Shared, conn: &Conn, bytes: Bytes) {
    shared.counters.stream_messages_received.increment();
    let records = shared
        .host
        .message(&conn.peer, bytes, SendMode::Stream)
        .await;

    let resume_at = lock(&conn.budgets).charge_records(records, clock::monotonic());
    if let Some(until) = resume_at {
        shared.counters.records_paused.increment();
        tokio::time::sleep_until(until).await;
    }
}

fn closed_for(error: &FrameError) -> Closed {
    match error {
        FrameError::TooLarge(size) => {
            let reason = format!("a frame of {size} bytes; the limit is {FRAME_LEN_MAX}");
            Closed::local(CloseCode::TOO_LARGE, reason)
        }
        FrameError::Silent => Closed::local(CloseCode::TOO_SLOW, "nothing came for too long"),
        FrameError::TooSlow => {
            Closed::local(CloseCode::TOO_SLOW, "a frame was not complete in time")
        }
        FrameError::Lost => Closed::local(CloseCode::UNSPECIFIED, "the stream was cut"),
    }
}

// ---- exchanges

/// The exchanges in progress, whichever side has opened them.
#[derive(Default)]
pub(crate) struct Streams(Mutex<SmallMap<StreamId, StreamHandle>>);

/// The transport's end of an exchange. Dropping it resets the stream.
struct StreamHandle {
    frames: mpsc::Sender<Option<Bytes>>,
    _alive: oneshot::Sender<()>,
    /// Set if the core overfills the queue, or queues too large a frame. That is our bug, and ends
    /// the stream.
    overrun: Arc<AtomicBool>,
}

/// The task's end of a `StreamHandle`.
struct StreamCommands {
    frames: mpsc::Receiver<Option<Bytes>>,
    dropped: oneshot::Receiver<()>,
    overrun: Arc<AtomicBool>,
}

impl Streams {
    fn register(&self, stream: StreamId) -> StreamCommands {
        let (frames, receiver) = mpsc::channel(FRAMES_MAX);
        let (alive, dropped) = oneshot::channel();
        let overrun = Arc::new(AtomicBool::new(false));

        let handle = StreamHandle {
            frames,
            _alive: alive,
            overrun: Arc::clone(&overrun),
        };
        lock(&self.0).insert(stream, handle);

        StreamCommands {
            frames: receiver,
            dropped,
            overrun,
        }
    }

    /// Queues a frame, or with `None` the end of the stream. If the frame is too large or the queue
    /// is full, sets `overrun`.
    pub(crate) fn enqueue(&self, stream: StreamId, frame: Option<Bytes>) {
        let handles = lock(&self.0);
        let Some(handle) = handles.get(&stream) else {
            return;
        };

        let is_too_large = frame
            .as_ref()
            .is_some_and(|bytes| bytes.len() > FRAME_LEN_MAX);
        if is_too_large {
            handle.overrun.store(true, Relaxed);
            return;
        }

        let result = handle.frames.try_send(frame);
        if result.is_err() {
            handle.overrun.store(true, Relaxed);
        }
    }

    /// Removes a stream. Returns whether it was registered.
    pub(crate) fn forget(&self, stream: StreamId) -> bool {
        lock(&self.0).remove(&stream).is_some()
    }

    pub(crate) fn clear(&self) {
        let handles = std::mem::take(&mut *lock(&self.0));
        drop(handles);
    }
}

/// Opens an exchange stream, or reports `StreamEvent::Lost`.
pub(crate) fn open(shared: &Arc<Shared>, peer: &NodeId, stream: StreamId) {
    let conn = lock(&shared.pool).current(peer);
    let commands = shared.streams.register(stream);
    let shared = Arc::clone(shared);
    let peer = peer.clone();

    shared.clone().spawn(async move {
        let Some(conn) = conn else {
            report_lost(&shared, &peer, stream);
            return;
        };

        match open_kind(&conn, EXCHANGE).await {
            Ok((send, recv)) => {
                shared.counters.streams_opened.increment();
                let exchange = Exchange::new(&shared, &conn, stream);
                exchange.run(send, recv, commands).await;
            }
            Err(_) => report_lost(&shared, &peer, stream),
        }
    });
}

async fn open_kind(conn: &Conn, kind: u8) -> Result<(SendStream, RecvStream), FrameError> {
    let (mut send, recv) = with_timeout(FRAME_TIMEOUT, conn.connection.open_bi()).await?;
    write_kind(&mut send, kind).await?;
    Ok((send, recv))
}

fn report_lost(shared: &Shared, peer: &NodeId, stream: StreamId) {
    let was_registered = shared.streams.forget(stream);
    if was_registered {
        shared.counters.streams_lost.increment();
        shared.host.stream(peer, stream, StreamEvent::Lost);
    }
}

impl Shared {
    /// Announces a frame of `len` bytes to the socket, which may enable segmentation offload for
    /// it.
    pub(super) fn expect_frame(&self, len: usize) {
        if let Some(socket) = &self.socket {
            socket.expect_frame(len);
        }
    }

    pub(crate) fn count_frame_error(&self, error: &FrameError) {
        match error {
            FrameError::Silent | FrameError::TooSlow => self.counters.streams_too_slow.increment(),
            FrameError::TooLarge(_) => self.counters.frames_too_large.increment(),
            FrameError::Lost => {}
        }
    }
}

/// One exchange stream, as its reading and writing halves share it.
struct Exchange<'a> {
    shared: &'a Shared,
    conn: &'a Conn,
    stream: StreamId,
    /// The bytes transferred in both directions.
    transferred: AtomicU64,
    written: AtomicU64,
    /// Whether any bytes were transferred since the reading half last checked.
    is_active: AtomicBool,
}

impl<'a> Exchange<'a> {
    fn new(shared: &'a Shared, conn: &'a Conn, stream: StreamId) -> Self {
        Self {
            shared,
            conn,
            stream,
            transferred: 0.into(),
            written: 0.into(),
            is_active: false.into(),
        }
    }

    async fn run(&self, mut send: SendStream, mut recv: RecvStream, commands: StreamCommands) {
        let Self {
            shared,
            conn,
            stream,
            ..
        } = *self;
        let StreamCommands {
            mut frames,
            mut dropped,
            overrun,
        } = commands;

        // An exchange in progress delays the close of a replaced connection.
        let _in_progress = conn.directs.track_in_progress();

        let span = tracing::debug_span!(
            target: "phalanx::net",
            "exchange", node = %shared.config.node_id, peer = %conn.peer, zone = conn.zone, bytes = Empty
        );

        let transfer = async {
            tokio::try_join!(
                self.write(&mut send, &mut frames, &overrun),
                self.read(&mut recv)
            )
        };
        let outcome = tokio::select! {
            biased;
            _ = &mut dropped => None,
            result = transfer.instrument(span.clone()) => Some(result),
            never = self.report_sending() => match never {},
        };
        span.record("bytes", self.transferred.load(Relaxed));

        match outcome {
            Some(Ok(_)) => {
                shared.streams.forget(stream);
            }
            Some(Err(error)) => {
                shared.count_frame_error(&error);
                let closed = closed_for(&error);
                close::reset(&mut send, &mut recv, closed.cause.code());
                if matches!(error, FrameError::TooLarge(_)) {
                    conn.close(closed);
                }
                report_lost(shared, &conn.peer, stream);
            }
            // The handle was dropped: the exchange is cancelled, and needs no report.
            None => {
                close::reset(&mut send, &mut recv, CloseCode::UNSPECIFIED);
                shared.counters.streams_lost.increment();
            }
        }
    }

    async fn write(
        &self,
        send: &mut SendStream,
        frames: &mut mpsc::Receiver<Option<Bytes>>,
        overrun: &AtomicBool,
    ) -> Result<(), FrameError> {
        let Self { shared, conn, .. } = *self;
        let mut yield_timer = YieldTimer::start();
        while let Some(frame) = frames.recv().await {
            if overrun.load(Relaxed) {
                tracing::error!(
                    target: "phalanx::net::stream",
                    peer = %conn.peer,
                    "the frame queue overflowed; resetting the stream"
                );
                return Err(FrameError::Lost);
            }

            let Some(bytes) = frame else {
                return finish(conn, send, self.written.load(Relaxed)).await;
            };

            let size = bytes.len();
            if self.transferred.load(Relaxed) >= LONG_EXCHANGE_LEN {
                shared.expect_frame(size);
            }
            self.written.fetch_add(size as u64, Relaxed);
            write_long(shared, conn, FRAME_TIMEOUT, send, bytes).await?;

            self.track_transferred(size);
            shared.counters.frames_sent.increment();
            shared.counters.frame_bytes_sent.add(size);
            self.report(StreamEvent::Sent);
            yield_timer.yield_if_elapsed().await;
        }

        Err(FrameError::Lost)
    }

    /// Reports that written frames are still being delivered: QUIC accepts a window of them long
    /// before the peer has them.
    async fn report_sending(&self) -> Infallible {
        let started_at = clock::monotonic();
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        let mut progress = SendProgress::sample(&self.conn.connection);

        loop {
            tokio::time::sleep(PROGRESS_INTERVAL).await;

            // The progress may be another stream's, so it counts only for as long as these bytes
            // can take.
            let age = clock::monotonic().saturating_duration_since(started_at);
            let has_advanced = progress.try_advance(&self.conn.connection);
            let age_secs_rounded_up = age.as_secs() + 1;
            let min_delivered = EXCHANGE_RATE_MIN * age_secs_rounded_up;
            if has_advanced && self.written.load(Relaxed) > min_delivered {
                self.is_active.store(true, Relaxed);
                self.report(StreamEvent::Sending);
            }
        }
    }

    async fn read(&self, recv: &mut RecvStream) -> Result<(), FrameError> {
        let Self { shared, conn, .. } = *self;
        let started_at = clock::monotonic();
        let mut yield_timer = YieldTimer::start();
        let mut progress = ReceiveProgress::default();

        let report_progress = |partial_len| {
            self.report(StreamEvent::Receiving(partial_len));
            self.check_rate(started_at, partial_len)
        };

        loop {
            let read = progress
                .read_frame(shared, conn, recv, EXCHANGE_IDLE_TIMEOUT, report_progress)
                .await;
            let frame_len = if let Ok(Some(frame)) = &read {
                frame.len()
            } else {
                0
            };
            self.check_rate(started_at, frame_len)?;

            match read {
                // The peer may stay silent while this node is writing.
                Err(FrameError::Silent) => {
                    let was_active = self.is_active.swap(false, Relaxed);
                    if !was_active {
                        return Err(FrameError::Silent);
                    }
                }
                Ok(Some(bytes)) => {
                    self.track_transferred(bytes.len());
                    shared.counters.frames_received.increment();
                    shared.counters.frame_bytes_received.add(bytes.len());
                    shared.host.frame(&conn.peer, self.stream, bytes).await;

                    // A full window of frames may have arrived. Yielding lets pings be answered
                    // between them.
                    yield_timer.yield_if_elapsed().await;
                }
                Ok(None) => {
                    self.report(StreamEvent::Finished);
                    return Ok(());
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Fails an exchange that trickles, since it would block other peers' exchanges. `partial_len`
    /// bytes have arrived but are not counted yet.
    fn check_rate(&self, started_at: Instant, partial_len: usize) -> Result<(), FrameError> {
        let age = clock::monotonic().saturating_duration_since(started_at);
        let transferred = self.transferred.load(Relaxed) + partial_len as u64;

        let is_old_enough = age > EXCHANGE_RATE_CHECK_DELAY;
        let min_transferred = EXCHANGE_RATE_MIN * age.as_secs();
        if is_old_enough && transferred < min_transferred {
            Err(FrameError::TooSlow)
        } else {
            Ok(())
        }
    }

    fn track_transferred(&self, bytes: usize) {
        self.transferred.fetch_add(bytes as u64, Relaxed);
        self.is_active.store(true, Relaxed);
    }

    fn report(&self, event: StreamEvent) {
        self.shared.host.stream(&self.conn.peer, self.stream, event);
    }
}

/// Finishes a stream, and waits until the peer has its bytes. A dropped stream would go on sending
/// them even if the peer stops it, and its connection would look idle.
async fn finish(conn: &Conn, send: &mut SendStream, written: u64) -> Result<(), FrameError> {
    send.finish().map_err(|_| FrameError::Lost)?;
    if written < SHORT_EXCHANGE_LEN {
        return Ok(());
    }

    let delivered = async {
        match send.stopped().await {
            // The peer has stopped the stream before it had all bytes.
            Ok(Some(_)) => Err(FrameError::Lost),
            // The peer may close the connection as soon as it has everything.
            Ok(None) | Err(_) => Ok(()),
        }
    };
    while_delivering(&conn.connection, EXCHANGE_IDLE_TIMEOUT, written, delivered).await
}

// ---- incoming streams

/// Serves one stream that an admitted peer opened.
pub(crate) async fn serve(
    shared: Arc<Shared>,
    conn: Arc<Conn>,
    mut send: SendStream,
    mut recv: RecvStream,
) {
    let header_timeout = with_recovery_time(HEADER_TIMEOUT, &conn.connection);
    let kind = read_kind(&mut recv, header_timeout).await;
    if kind == Ok(DIRECT) {
        direct::answer(&shared, &conn, send, recv).await;
        return;
    }

    // All other kinds have tighter concurrency and rate limits.
    let Ok(_permit) = conn.stream_permits.acquire().await else {
        return;
    };
    conn.pace_stream(&shared).await;

    match kind {
        Ok(MESSAGES) => {
            let _ = send.finish();
            read_messages(&shared, &conn, recv).await;
        }
        Ok(EXCHANGE) => {
            let stream = shared.host.stream_id();
            let commands = shared.streams.register(stream);
            shared.host.stream(&conn.peer, stream, StreamEvent::Opened);

            let exchange = Exchange::new(&shared, &conn, stream);
            exchange.run(send, recv, commands).await;
        }
        Ok(ECHO) => answer_echo(&shared, Some(&conn.peer), &mut send).await,
        Ok(MORE_STREAMS) => direct::grant_more_streams(&conn, &mut send),
        Ok(HELLO) => {
            let reason = "a second hello";
            conn.close(Closed::local(CloseCode::PROTOCOL_VIOLATION, reason));
        }
        Ok(_) => refuse(&shared, &mut send, &mut recv, CloseCode::PROTOCOL_VIOLATION),
        Err(FrameError::TooSlow) => {
            shared.count_frame_error(&FrameError::TooSlow);
            refuse(&shared, &mut send, &mut recv, CloseCode::TOO_SLOW);
        }
        Err(_) => shared.counters.streams_lost.increment(),
    }
}

/// Resets a stream of unknown or missing kind. The connection stays, since the peer may be a newer
/// version.
fn refuse(shared: &Shared, send: &mut SendStream, recv: &mut RecvStream, code: CloseCode) {
    shared.counters.streams_refused.increment();
    close::reset(send, recv, code);
}

// ---- echo: checks that a process is alive

pub(crate) async fn answer_echo(shared: &Shared, peer: Option<&NodeId>, send: &mut SendStream) {
    let epoch = shared.host.introduce(peer).epoch;
    let node_id = shared.config.node_id.as_str();
    let answer = [&epoch.to_be_bytes(), node_id.as_bytes()].concat();

    let _ = write_frame(send, answer.into()).await;
    let _ = send.finish();
}

/// Queries the process at the other end for its node id and epoch.
pub(crate) async fn request_echo(connection: &quinn::Connection) -> Option<(NodeId, u64)> {
    let (mut send, mut recv) = connection.open_bi().await.ok()?;
    write_kind(&mut send, ECHO).await.ok()?;
    let _ = send.finish();

    let Ok(Some(answer)) = read_frame(&mut recv, HEADER_TIMEOUT, ECHO_LEN_MAX).await else {
        return None;
    };

    let (epoch, name_bytes) = answer.split_first_chunk::<{ size_of::<u64>() }>()?;
    let name = codec::trailing_name(name_bytes)?;
    let node = NodeId::new(name).ok()?;
    Some((node, u64::from_be_bytes(*epoch)))
}
