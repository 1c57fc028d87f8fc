//! Fuzz targets that feed a message, a stream or a hello from one peer to a core that has members
//! and records.

use std::{
    cell::OnceCell,
    pin::Pin,
    sync::LazyLock,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use phalanx_node::net::{FrameError, decode_hello, read_frame};
use phalanx_proto::{
    NodeId,
    internals::ValueInternals,
    proto::{
        Now,
        testing::fixtures::{WALL_MS, at, id, signed},
    },
    types::state::{Options, StateType, Value},
    wire::{
        AdmissionDecision, StreamEvent, StreamId,
        codec::{self, Packet},
        hello::Introduction,
        limits,
        message::{ClaimBody, CoreHello, Signed, Took, kind},
    },
};
use tokio::{
    io::{AsyncRead, ReadBuf},
    runtime::{Builder, Runtime},
};

use super::{checked_core::CheckedCore, input::FuzzInput};

/// The size of the length that precedes each frame, in bytes.
const LEN_PREFIX_SIZE: usize = 4;
/// The time at which a target delivers its input. The core has been populated before then.
const INPUT_AT_MS: u64 = 100;
/// The time at which a message is delivered again.
const DUPLICATE_AT_MS: u64 = 150;
/// The lowest chunk size that makes `ChunkedReader` return `Pending` first.
const PENDING_CHUNK_SIZE_MIN: u8 = 0xf0;
/// The bits of a message's first byte that select its sender.
const SENDER_MASK: u8 = 0x7f;

/// Delivers a message twice, to cover duplicates. The low seven bits of the first byte select the
/// sender.
pub(super) fn message(bytes: &[u8]) {
    let Some((selector, bytes)) = bytes.split_first() else {
        return;
    };

    let mut node = populated_core();
    let names = ["b", "c", "d", "stranger", "a"];
    let sender_index = usize::from(selector & SENDER_MASK) % names.len();
    let peer = id(names[sender_index]);
    let bytes = Bytes::copy_from_slice(bytes);

    for ms in [INPUT_AT_MS, DUPLICATE_AT_MS] {
        node.core.handle_message(&peer, &bytes, at(ms));
        node.drain_and_check_state();
    }

    check_still_works(&mut node, at(DUPLICATE_AT_MS));
}

/// Delivers the frames of an exchange in chunks of arbitrary length.
pub(super) fn frames(bytes: &[u8]) {
    let Some((chunk_sizes, bytes)) = bytes.split_first_chunk::<8>() else {
        return;
    };

    let mut node = populated_core();
    let peer = id("b");
    let stream = StreamId(2);
    let mut now = at(INPUT_AT_MS);
    node.handle_stream(&peer, stream, StreamEvent::Opened, now);
    node.drain_and_check_state();

    let mut reader = ChunkedReader {
        bytes,
        chunk_sizes: *chunk_sizes,
        chunk_index: 0,
        was_pending: false,
    };
    let timeout = Duration::from_secs(1);
    let mut unread = bytes;
    let last_event = block_on(async {
        loop {
            let frame = match read_frame(&mut reader, timeout, limits::FRAME_LEN_MAX).await {
                Ok(Some(frame)) => frame,
                Ok(None) => break StreamEvent::Finished,
                Err(error) => {
                    check_frame_error(&error, unread);
                    break StreamEvent::Lost;
                }
            };

            let (expected, rest) = unread[LEN_PREFIX_SIZE..].split_at(frame.len());
            assert_eq!(expected, &frame[..], "the frame differs from the input");
            unread = rest;

            deliver_frame(&mut node, &peer, stream, frame, &mut now);
        }
    });

    node.handle_stream(&peer, stream, last_event, now);
    node.drain_and_check_state();

    check_still_works(&mut node, now);
}

/// Checks that the `unread` bytes justify the error with which reading a frame has failed.
fn check_frame_error(error: &FrameError, unread: &[u8]) {
    match error {
        FrameError::Lost => {
            let is_truncated = unread.len() < LEN_PREFIX_SIZE
                || declared_len(unread) > unread.len() - LEN_PREFIX_SIZE;
            assert!(is_truncated, "a complete frame was lost");
        }
        FrameError::TooLarge(size) => {
            assert!(*size > limits::FRAME_LEN_MAX);
            assert_eq!(*size, declared_len(unread));
        }
        _ => panic!("{error:?}, although the reader never stalls"),
    }
}

/// Delivers a frame, reports one frame of the core as sent, and advances `now`.
fn deliver_frame(
    node: &mut CheckedCore,
    peer: &NodeId,
    stream: StreamId,
    frame: Bytes,
    now: &mut Now,
) {
    node.handle_stream(peer, stream, StreamEvent::Frame(frame), *now);
    node.drain_outputs();

    node.handle_stream(peer, stream, StreamEvent::Sent, *now);
    node.drain_outputs();

    now.time += Duration::from_millis(20);
    node.fire_timers(*now);
    node.drain_and_check_state();
}

/// Delivers an introduction: raw bytes, or a well-formed one with arbitrary fields.
pub(super) fn hello(bytes: &[u8]) {
    let Some((selector, rest)) = bytes.split_first() else {
        return;
    };

    let mut input = FuzzInput::new(rest);
    let is_raw = selector & 1 == 0;
    let introduction = if is_raw {
        let Ok(introduction) = decode_hello(rest) else {
            return;
        };
        check_hello_round_trip(&introduction, rest.len());
        introduction
    } else {
        let node_id = input.node();
        input.introduction(&node_id)
    };

    let mut node = populated_core();
    let now = at(INPUT_AT_MS);
    let decision = node.core.evaluate_admission(&introduction, now);
    if let AdmissionDecision::Refuse(_, reason) = &decision {
        assert!(!reason.is_empty());
    }

    // The transport never connects a refused peer, but the core must tolerate it.
    let peer = introduction.node_id.clone();
    let has_own_id = peer == id("a");
    if has_own_id {
        let is_admitted = decision == AdmissionDecision::Admit;
        assert!(!is_admitted, "the core would admit itself");
        return;
    }

    let refusals_before = refused_claims(&node);
    node.connect(&peer, &introduction, now);
    node.drain_and_check_state();

    if decision == AdmissionDecision::Admit {
        let is_refusal_counted = refused_claims(&node) > refusals_before;
        assert!(
            is_refusal_counted || node.core.node(&peer).is_some(),
            "an admitted peer is not a member, and no refusal was counted"
        );
    }

    check_still_works(&mut node, now);
}

fn check_hello_round_trip(introduction: &Introduction, input_len: usize) {
    const GROWTH_MAX: usize = 16;

    let encoded = codec::encode(introduction);
    let encoded_len = encoded.len();
    let max_len = input_len + GROWTH_MAX;
    assert!(encoded_len <= max_len, "{input_len} grew to {encoded_len}");

    let decoded = decode_hello(&encoded).ok();
    assert_eq!(decoded.as_ref(), Some(introduction), "no round trip");
}

/// Counts refused claims. A peer with such a claim may be admitted without becoming a member.
fn refused_claims(node: &CheckedCore) -> u64 {
    let counters = node.core.counters();
    counters.claims_refused + counters.claims_forged + counters.members_refused + counters.malformed
}

/// Returns a core with three peers, two of them connected, and three records, the last
/// unacknowledged. The core is built once and then cloned.
pub(super) fn populated_core() -> CheckedCore {
    static CORE: LazyLock<CheckedCore> = LazyLock::new(build_populated_core);
    CORE.clone()
}

fn build_populated_core() -> CheckedCore {
    let mut node = CheckedCore::new("a", |config| {
        config.push_pull_interval = Duration::from_secs(1);
    });

    let incarnation = 0;
    for name in ["b", "c", "d"] {
        node.connect(&id(name), &introduction(name, incarnation), at(0));
    }
    node.disconnect(&id("d"), at(1));

    write_record(&mut node, &StateType::HEALTH, "k0", at(2));
    write_record(&mut node, &StateType::shared("routes"), "k0", at(2));
    for ms in 3..90 {
        node.fire_timers(at(ms));
        acknowledge_handoffs(&mut node, at(ms));
        node.drain_and_check_state();
    }

    write_record(&mut node, &StateType::shared("routes"), "k1", at(90));
    node.drain_and_check_state();
    node
}

fn write_record(node: &mut CheckedCore, state_type: &StateType, key: &str, now: Now) {
    let value = Value::from_checked(Bytes::from_static(b"\x01"));
    let options = Options::default();

    let result = node.core.broadcast(state_type, key, value, options, now);
    assert!(result.is_ok(), "{result:?}");
}

/// Has every peer acknowledge all of the core's pending hand-offs.
fn acknowledge_handoffs(node: &mut CheckedCore, now: Now) {
    let handoffs = node.core.pending_numbers().collect();
    let mut packet = Packet::new();
    packet.push(kind::TOOK, &Took { handoffs });
    let ack = packet.into_bytes();

    for name in ["b", "c", "d"] {
        node.core.handle_message(&id(name), &ack, now);
    }
}

/// The introduction of a peer with the core's own epoch.
pub(super) fn introduction(name: &str, incarnation: u64) -> Introduction {
    let body = ClaimBody {
        node_id: id(name),
        epoch: WALL_MS,
        incarnation,
        left: false,
        address: ([10, 0, 0, 2], 7_000).into(),
        zone: None,
        tags: std::collections::BTreeMap::new(),
        declines_jobs: false,
    };
    let hello = CoreHello {
        claim: signed(&body),
        clock: 0,
        disabled: Vec::new(),
        signed: Signed::None,
        passes_on_claims: false,
    };

    Introduction {
        versions: (2, 2),
        cluster: "edge".into(),
        node_id: id(name),
        epoch: WALL_MS,
        incarnation,
        zone: None,
        listen: None,
        your_epoch: 0,
        core: codec::encode(&hello).into(),
    }
}

/// Advances time, first timer by timer and then in one jump, and checks that the node still works.
fn check_still_works(node: &mut CheckedCore, now: Now) {
    const TIMER_BY_TIMER_MS: u64 = 250;
    const TOTAL_MS: u64 = 2_000;

    let ignore_outputs = drop;
    node.advance_time(now, later(now, TIMER_BY_TIMER_MS), ignore_outputs);

    let end = later(now, TOTAL_MS);
    node.fire_timers(end);
    check_writable(node, end);
}

fn later(now: Now, ms: u64) -> Now {
    Now {
        time: now.time + Duration::from_millis(ms),
        wall_ms: now.wall_ms + ms,
    }
}

/// Checks that the node can still write and read a record.
pub(super) fn check_writable(node: &mut CheckedCore, now: Now) {
    let state_type = StateType::shared("still");
    let value = Value::from_checked(Bytes::from_static(b"\x01"));

    let core = &mut node.core;
    let result = core.broadcast(&state_type, "here", value, Options::default(), now);
    let stored = core.get(&state_type, "here");
    assert_eq!(result.ok(), stored, "the written record is not stored");

    node.drain_and_check_state();
}

/// The length that a frame's prefix declares, or 0 if the prefix is incomplete.
fn declared_len(frame: &[u8]) -> usize {
    frame
        .first_chunk()
        .map_or(0, |size| u32::from_be_bytes(*size) as usize)
}

/// A reader that returns its bytes in chunks of varying length.
struct ChunkedReader<'a> {
    bytes: &'a [u8],
    /// The length of each chunk minus one, used cyclically. From `PENDING_CHUNK_SIZE_MIN` on, the
    /// chunk is also preceded by a `Pending`.
    chunk_sizes: [u8; 8],
    chunk_index: usize,
    /// Whether the last poll returned `Pending`.
    was_pending: bool,
}

impl AsyncRead for ChunkedReader<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        let chunk_size = self.chunk_sizes[self.chunk_index % self.chunk_sizes.len()];
        if chunk_size >= PENDING_CHUNK_SIZE_MIN && !self.was_pending {
            self.was_pending = true;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }

        self.was_pending = false;
        self.chunk_index += 1;

        let chunk_len = usize::from(chunk_size) + 1;
        let len = chunk_len.min(self.bytes.len()).min(buffer.remaining());
        let (chunk, rest) = self.bytes.split_at(len);
        buffer.put_slice(chunk);
        self.bytes = rest;
        Poll::Ready(Ok(()))
    }
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    thread_local! {
        static RUNTIME: OnceCell<Runtime> = const { OnceCell::new() };
    }

    RUNTIME.with(|runtime| runtime.get_or_init(new_runtime).block_on(future))
}

fn new_runtime() -> Runtime {
    Builder::new_current_thread()
        .enable_time()
        .build()
        .expect("a runtime without sockets")
}
