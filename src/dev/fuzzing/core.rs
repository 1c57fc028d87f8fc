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
use tokio::{
    io::{AsyncRead, ReadBuf},
    runtime::{Builder, Runtime},
};

use super::{input::FuzzInput, node::CheckedCore};
use crate::{
    Options, StateType, Value,
    net::{FrameFault, decode_hello, read_frame},
    proto::{
        Now,
        testing::fixtures::{WALL_MS, at, id, signed},
    },
    wire::{
        Judgement, StreamEvent, StreamId,
        codec::{self, Packet},
        hello::Introduction,
        limits,
        message::{ClaimBody, CoreHello, Signed, Took, kind},
    },
};

/// Delivers a message twice, to cover duplicates.
pub(super) fn message(bytes: &[u8]) {
    let Some((selector, bytes)) = bytes.split_first() else {
        return;
    };
    let mut node = settled();
    let peer = id(["b", "c", "d", "stranger", "a"][usize::from(selector & 0x7f) % 5]);
    let bytes = Bytes::copy_from_slice(bytes);
    for ms in [100, 150] {
        node.core.handle_message(&peer, &bytes, at(ms));
        node.settle();
    }
    run_on(&mut node, at(150));
}

/// Delivers the frames of an exchange in chunks of arbitrary length.
pub(super) fn frames(bytes: &[u8]) {
    let Some((cuts, bytes)) = bytes.split_first_chunk::<8>() else {
        return;
    };
    let mut node = settled();
    let (peer, stream) = (id("b"), StreamId(2));
    let mut now = at(100);
    node.stream(&peer, stream, StreamEvent::Opened, now);
    node.settle();
    let mut pieces = Pieces {
        bytes,
        cuts: *cuts,
        next: 0,
        waits: false,
    };
    let mut whole = 0;
    let end = wait_for(async {
        loop {
            match read_frame(&mut pieces, Duration::from_secs(1), limits::FRAME_LEN_MAX).await {
                Ok(Some(frame)) => {
                    assert_eq!(
                        &bytes[whole + 4..whole + 4 + frame.len()],
                        &frame[..],
                        "the frame differs from the input"
                    );
                    whole += 4 + frame.len();
                    node.stream(&peer, stream, StreamEvent::Frame(frame), now);
                    node.outputs();
                    node.stream(&peer, stream, StreamEvent::Sent, now);
                    node.outputs();
                    now.time += Duration::from_millis(20);
                    node.wake(now);
                    node.settle();
                }
                Ok(None) => break StreamEvent::Finished,
                Err(FrameFault::Lost) => {
                    let rest = &bytes[whole..];
                    assert!(
                        rest.len() < 4 || claimed(rest) > rest.len() - 4,
                        "a whole frame was lost"
                    );
                    break StreamEvent::Lost;
                }
                Err(FrameFault::TooLarge(size)) => {
                    assert!(size > limits::FRAME_LEN_MAX && size == claimed(&bytes[whole..]));
                    break StreamEvent::Lost;
                }
                Err(fault) => panic!("{fault:?}, though nothing is slow"),
            }
        }
    });
    node.stream(&peer, stream, end, now);
    node.settle();
    run_on(&mut node, now);
}

/// Delivers an introduction: raw bytes, or a well-formed one with arbitrary fields.
pub(super) fn hello(bytes: &[u8]) {
    let Some((selector, rest)) = bytes.split_first() else {
        return;
    };
    let mut input = FuzzInput::new(rest);
    let introduction = if selector & 1 == 0 {
        let Ok(introduction) = decode_hello(rest) else {
            return;
        };
        let encoded = codec::encode(&introduction);
        assert!(
            encoded.len() <= rest.len() + 16,
            "{} bytes out of {}",
            encoded.len(),
            rest.len()
        );
        assert_eq!(
            decode_hello(&encoded).ok().as_ref(),
            Some(&introduction),
            "no round trip"
        );
        introduction
    } else {
        let node_id = input.node();
        input.introduction(&node_id)
    };
    let mut node = settled();
    let now = at(100);
    let decision = node.core.judge(&introduction, now);
    if let Judgement::Refuse(_, reason) = &decision {
        assert!(!reason.is_empty());
    }
    // The transport never connects a refused peer, but the core must tolerate it.
    let peer = introduction.node_id.clone();
    if peer == id("a") {
        return assert!(decision != Judgement::Admit, "it would let itself in");
    }
    let refusals_before = refused_claims(&node);
    node.connect(&peer, &introduction, now);
    node.settle();
    if decision == Judgement::Admit {
        let is_refusal_counted = refused_claims(&node) > refusals_before;
        assert!(
            is_refusal_counted || node.core.node(&peer).is_some(),
            "an admitted peer is no member, and no refusal was counted"
        );
    }
    run_on(&mut node, now);
}

/// Counts refused claims. A peer with such a claim may be admitted without becoming a member.
fn refused_claims(node: &CheckedCore) -> u64 {
    let counters = node.core.counters();
    counters.claims_refused + counters.claims_forged + counters.members_refused + counters.malformed
}

/// A core with three peers, two of them connected, and three records, the last unacknowledged.
/// Built only once.
pub(super) fn settled() -> CheckedCore {
    static SETTLED: LazyLock<CheckedCore> = LazyLock::new(settle_one);
    SETTLED.clone()
}

fn settle_one() -> CheckedCore {
    let mut node = CheckedCore::new("a", |config| {
        config.push_pull_interval = Duration::from_secs(1);
    });
    for name in ["b", "c", "d"] {
        node.connect(&id(name), &introduction(name, 0), at(0));
    }
    node.disconnect(&id("d"), at(1));
    let write = |node: &mut CheckedCore, state_type: &StateType, key: &str, ms| {
        let value = Value::from_checked(Bytes::from_static(b"\x01"));
        let written = node
            .core
            .broadcast(state_type, key, value, Options::default(), at(ms));
        assert!(written.is_ok(), "{written:?}");
    };
    write(&mut node, &StateType::HEALTH, "k0", 2);
    write(&mut node, &StateType::shared("routes"), "k0", 2);
    for ms in 3..90 {
        node.wake(at(ms));
        let mut packet = Packet::new();
        packet.push(
            kind::TOOK,
            &Took {
                handoffs: node.core.awaited().collect(),
            },
        );
        let took = packet.into_bytes();
        for name in ["b", "c", "d"] {
            node.core.handle_message(&id(name), &took, at(ms));
        }
        node.settle();
    }
    write(&mut node, &StateType::shared("routes"), "k1", 90);
    node.settle();
    node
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
    };
    let hello = CoreHello {
        claim: signed(&body),
        clock: 0,
        disabled: Vec::new(),
        signed: Signed::None,
    };
    Introduction {
        versions: (1, 1),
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
fn run_on(node: &mut CheckedCore, now: Now) {
    let later = |ms| Now {
        time: now.time + Duration::from_millis(ms),
        wall_ms: now.wall_ms + ms,
    };
    node.walk(now, later(250), drop);
    node.wake(later(2_000));
    check_writable(node, later(2_000));
}

/// Checks that the node can still write and read a record.
pub(super) fn check_writable(node: &mut CheckedCore, now: Now) {
    let (state_type, value) = (
        StateType::shared("still"),
        Value::from_checked(Bytes::from_static(b"\x01")),
    );
    let result = node
        .core
        .broadcast(&state_type, "here", value, Options::default(), now);
    let stored = node.core.get(&state_type, "here");
    assert_eq!(result.ok(), stored, "what was written is not there");
    node.settle();
}

fn claimed(frame: &[u8]) -> usize {
    frame
        .first_chunk()
        .map_or(0, |size| u32::from_be_bytes(*size) as usize)
}

/// Bytes that arrive in pieces.
struct Pieces<'a> {
    bytes: &'a [u8],
    /// The length of each piece minus one, used cyclically.
    cuts: [u8; 8],
    next: usize,
    /// Whether the last poll returned `Pending`.
    waits: bool,
}

impl AsyncRead for Pieces<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        let chunk_size = self.cuts[self.next % self.cuts.len()];
        if chunk_size >= 0xf0 && !std::mem::replace(&mut self.waits, true) {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        self.waits = false;
        self.next += 1;
        let len = (usize::from(chunk_size) + 1)
            .min(self.bytes.len())
            .min(buffer.remaining());
        let (chunk, rest) = self.bytes.split_at(len);
        buffer.put_slice(chunk);
        self.bytes = rest;
        Poll::Ready(Ok(()))
    }
}

fn wait_for<T>(future: impl Future<Output = T>) -> T {
    thread_local! {
        static RUNTIME: OnceCell<Runtime> = const { OnceCell::new() };
    }
    RUNTIME.with(|runtime| {
        let runtime = runtime.get_or_init(|| {
            Builder::new_current_thread()
                .enable_time()
                .build()
                .expect("a runtime without sockets")
        });
        runtime.block_on(future)
    })
}
