//! Carries direct messages, at most once: each on its own stream, with one reply.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use phalanx_proto::{
    DirectFault, NodeId,
    wire::{
        CloseCode,
        direct::HEAD_LEN_MAX,
        limits::{
            DIRECT_FRAME_TIMEOUT, DIRECT_LEN_MAX, DIRECT_OPEN_MAX, DIRECT_WIDE_MAX, FRAME_TIMEOUT,
        },
    },
};
use quinn::{Connection, ReadError, ReadToEndError, RecvStream, SendStream, VarInt};
use tokio::{
    sync::oneshot,
    time::{sleep_until, timeout},
};

use crate::{
    net::{
        Shared, close,
        conn::{Conn, InFlight},
        endpoint::{STREAMS_EXTENDED, STREAMS_WITH_DIRECT},
        frame::{DIRECT, FrameError, MORE_STREAMS, read_body, read_len, with_timeout, write_kind},
        pool::ConnectionLookup,
        progress::write_long,
    },
    util::{clock, sync::lock},
};

/// A longer body gets a lower priority than all other streams. A shorter one shares the connection
/// with them, or the requests of a command and of a rate limit would wait for the end of a bulk
/// transfer.
const SHORT_BODY_LEN_MAX: usize = 16 * 1024;
/// Below all other streams, which have priority 0.
const LOW_PRIORITY: i32 = -1;
/// Connections tried per message: one may be replaced or evicted before the message is written.
const ATTEMPTS_MAX: usize = 4;
/// How long a reply may wait for send window.
const SEND_WINDOW_TIMEOUT: Duration = Duration::from_secs(60);
/// How long an unacknowledged reply keeps its reservation.
const REPLY_ACK_TIMEOUT: Duration = FRAME_TIMEOUT;

/// A direct message to be sent.
#[derive(Clone)]
pub(crate) struct OutgoingDirect {
    pub(crate) head: Bytes,
    pub(crate) body: Bytes,
    /// The number of messages with this header that may be in flight to the peer.
    pub(crate) open_max: usize,
}

impl OutgoingDirect {
    pub(crate) const fn new(head: Bytes, body: Bytes) -> Self {
        Self {
            head,
            body,
            open_max: DIRECT_OPEN_MAX as usize,
        }
    }
}

/// An outcome byte and its payload.
pub(crate) type Reply = (u8, Bytes);
/// Consumes a message's body and returns the receiver of the reply. Dropping the receiver cancels
/// the request.
pub(crate) type BodyHandler = Box<dyn FnOnce(Bytes) -> oneshot::Receiver<Reply> + Send>;

/// The error for a connection that ended before the reply. The caller learns from `is_sent` whether
/// the message can have arrived.
pub(super) const LOST: DirectFault = DirectFault::Lost {
    may_have_arrived: true,
};

/// Paces outgoing messages: beyond its budget the peer would delay all our streams, including
/// exchanges.
async fn pace(conn: &Conn) {
    loop {
        let retry_at = lock(&conn.budgets)
            .directs_sent
            .take_or_retry_at(clock::monotonic());
        let Some(until) = retry_at else { return };
        sleep_until(until).await;
    }
}

/// Sends a message, dialling if needed, and awaits the reply. Sets `is_sent` once the peer may have
/// all of it.
pub(crate) async fn request(
    shared: &Arc<Shared>,
    peer: &NodeId,
    address: SocketAddr,
    message: OutgoingDirect,
    is_sent: &AtomicBool,
) -> Result<Reply, DirectFault> {
    let mut reply = Err(LOST);
    for _ in 0..ATTEMPTS_MAX {
        reply = request_once(shared, peer, address, message.clone(), is_sent).await;
        let may_retry = reply == Err(LOST) && !is_sent.load(Relaxed);
        if !may_retry {
            break;
        }
    }

    reply
}

async fn request_once(
    shared: &Arc<Shared>,
    peer: &NodeId,
    address: SocketAddr,
    message: OutgoingDirect,
    is_sent: &AtomicBool,
) -> Result<Reply, DirectFault> {
    let OutgoingDirect {
        head,
        body,
        open_max,
    } = message;
    let conn = get_or_dial(shared, peer, address).await?;

    let directs = &conn.directs;
    directs.was_chosen.store(true, Relaxed);
    let _in_progress = directs.track_in_progress();
    let _sending = InFlight::begin(&directs.sending);
    shared.counters.directs_waiting.track(directs.sending());

    let _channel_permit = directs.channel_permits.acquire(&head, open_max).await;
    let _stream_permit = directs.stream_permits.acquire().await.map_err(|_| LOST)?;
    request_more_streams_if_exhausted(shared, &conn);

    pace(&conn).await;
    let window_permit = directs.reserve_window(body.len()).await;

    let (mut send, mut recv) = conn.connection.open_bi().await.map_err(|_| LOST)?;
    // Before lowering the priority: the peer expects the stream's kind promptly.
    write_kind(&mut send, DIRECT).await.map_err(|_| LOST)?;
    lower_priority_if_long(&send, &body);
    shared.counters.directs_sent.increment();

    let write = async {
        write_long(shared, &conn, DIRECT_FRAME_TIMEOUT, &mut send, head).await?;
        shared.expect_frame(body.len());
        write_long(shared, &conn, DIRECT_FRAME_TIMEOUT, &mut send, body).await?;
        is_sent.store(true, Relaxed);
        let _ = send.finish();
        let _ = send.stopped().await; // until the peer has acknowledged or refused it all
        drop(window_permit);
        Ok::<(), FrameError>(())
    };

    // A refusal can arrive mid-write and fail the write. Any other failure also fails the read.
    let write_then_wait = async {
        let _ = write.await;
        std::future::pending::<()>().await;
    };

    tokio::select! {
        biased;
        reply = read_reply(&mut recv) => reply,
        () = write_then_wait => Err(LOST),
    }
}

/// Requests more streams once per connection, when the last stream permit has been taken.
fn request_more_streams_if_exhausted(shared: &Arc<Shared>, conn: &Arc<Conn>) {
    let directs = &conn.directs;
    if directs.stream_permits.available_permits() > 0 {
        return;
    }

    let was_requested = directs.has_requested_more_streams.swap(true, Relaxed);
    if !was_requested {
        shared.spawn(request_more_streams(Arc::clone(conn)));
    }
}

/// Requests enough streams from the peer for more than one full channel.
async fn request_more_streams(conn: Arc<Conn>) {
    let is_granted = ask_for_more_streams(&conn.connection).await.is_ok();
    if is_granted {
        let extra_streams = (DIRECT_WIDE_MAX - DIRECT_OPEN_MAX) as usize;
        conn.directs.stream_permits.add_permits(extra_streams);
    }
}

/// Sends the request for more streams, and waits until the peer grants it.
async fn ask_for_more_streams(connection: &Connection) -> Result<(), ReadToEndError> {
    let (mut send, mut recv) = connection.open_bi().await.map_err(ReadError::from)?;

    let _ = write_kind(&mut send, MORE_STREAMS).await; // a failure also fails the read
    let _ = send.finish();

    // The peer grants the request by finishing the stream without sending any bytes.
    let answer_len_max = 0;
    recv.read_to_end(answer_len_max).await?;
    Ok(())
}

/// Answers `request_more_streams`.
pub(super) fn grant_more_streams(conn: &Conn, send: &mut SendStream) {
    grant_streams(conn, STREAMS_EXTENDED);
    let _ = send.finish();
}

/// Raises the peer's stream limit, unless it is higher already.
fn grant_streams(conn: &Conn, streams: u32) {
    let mut granted = lock(&conn.directs.granted_streams);
    if *granted < streams {
        *granted = streams;
        conn.connection
            .set_max_concurrent_bi_streams(VarInt::from_u32(streams));
    }
}

fn lower_priority_if_long(stream: &SendStream, body: &Bytes) {
    if body.len() > SHORT_BODY_LEN_MAX {
        let _ = stream.set_priority(LOW_PRIORITY); // if the stream has ended, the next write fails
    }
}

async fn read_reply(recv: &mut RecvStream) -> Result<Reply, DirectFault> {
    let mut outcome = [0];
    recv.read_exact(&mut outcome).await.map_err(|_| LOST)?;

    let size = read_size(recv, DIRECT_LEN_MAX).await.map_err(|_| LOST)?;
    let bytes = read_bytes(recv, size).await.map_err(|_| LOST)?;
    Ok((outcome[0], bytes))
}

async fn read_size(recv: &mut RecvStream, max: usize) -> Result<usize, FrameError> {
    let header_timeout = DIRECT_FRAME_TIMEOUT;
    let size = read_len(recv, header_timeout, || header_timeout, max).await?;
    size.ok_or(FrameError::Lost)
}

async fn read_bytes(recv: &mut RecvStream, size: usize) -> Result<Bytes, FrameError> {
    let ignore_progress = |_| Ok(());
    read_body(recv, size, DIRECT_FRAME_TIMEOUT, ignore_progress).await
}

/// Returns the peer's connection, after a dial if it has none.
async fn get_or_dial(
    shared: &Arc<Shared>,
    peer: &NodeId,
    address: SocketAddr,
) -> Result<Arc<Conn>, DirectFault> {
    let (must_dial, receiver) = match lock(&shared.pool).get_or_wait(peer) {
        ConnectionLookup::Ready(conn) => return Ok(conn),
        ConnectionLookup::Pending {
            must_dial,
            receiver,
        } => (must_dial, receiver),
        ConnectionLookup::Stopped => return Err(LOST),
    };

    if must_dial {
        shared.dial(peer, address);
    }

    match receiver.await {
        Ok(result) => result.map_err(|reason| DirectFault::Unreachable { reason }),
        Err(_) => Err(LOST), // the transport has stopped
    }
}

/// Receives a direct message and writes the reply.
pub(crate) async fn answer(
    shared: &Shared,
    conn: &Conn,
    mut send: SendStream,
    mut recv: RecvStream,
) {
    let _in_progress = conn.directs.track_in_progress();
    let _answering = InFlight::begin(&conn.directs.answering);
    grant_streams(conn, STREAMS_WITH_DIRECT);
    shared.counters.directs_received.increment();

    if let Err(error) = receive_and_reply(shared, conn, &mut send, &mut recv).await {
        shared.count_frame_error(&error);
        shared.counters.streams_lost.increment();
        close::reset(&mut send, &mut recv, CloseCode::UNSPECIFIED);
    }
}

async fn receive_and_reply(
    shared: &Shared,
    conn: &Conn,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Result<(), FrameError> {
    let head_len = read_size(recv, HEAD_LEN_MAX).await?;
    let head = read_bytes(recv, head_len).await?;
    let body_len = read_size(recv, DIRECT_LEN_MAX).await?;

    let (outcome, bytes) = match shared.host.direct(&conn.peer, &head, body_len) {
        Ok(handler) => {
            let body = read_bytes(recv, body_len).await?;
            let reply = handler(body);
            tokio::select! {
                biased;
                reply = reply => reply.map_err(|_| FrameError::Lost)?,
                _ = send.stopped() => return Err(FrameError::Lost), // the sender has cancelled
            }
        }
        Err(refusal) => {
            // Discard the body, or it would occupy the receive window that all streams share.
            let _ = recv.stop(close::varint(CloseCode::UNSPECIFIED));
            shared.counters.directs_refused.increment();
            refusal
        }
    };

    // Bounds the replies buffered for a peer that does not read them.
    let reserve = conn.directs.reserve_window(bytes.len());
    let reservation = timeout(SEND_WINDOW_TIMEOUT, reserve);
    let _window_permit = tokio::select! {
        biased;
        result = reservation => result.map_err(|_| FrameError::TooSlow)?,
        _ = send.stopped() => return Err(FrameError::Lost),
    };

    lower_priority_if_long(send, &bytes);
    with_timeout(DIRECT_FRAME_TIMEOUT, send.write_all(&[outcome])).await?;
    shared.expect_frame(bytes.len());
    write_long(shared, conn, DIRECT_FRAME_TIMEOUT, send, bytes).await?;

    let _ = send.finish();
    let _ = timeout(REPLY_ACK_TIMEOUT, send.stopped()).await;
    Ok(())
}
