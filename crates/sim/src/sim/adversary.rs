//! The state of the adversary, which is the Byzantine member. It includes the captured traffic from
//! which the adversary replays and forges messages.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use phalanx_proto::wire::{
    codec,
    message::{Ping, RecordBatch, SignedClaim, SpreadHead, WireRecord, kind},
};

use super::{fault_kinds::Lie, process::Pid};

/// The maximum number of entries in each queue of captured traffic. The oldest is dropped first.
const CAPTURED_MAX: usize = 48;

pub(crate) struct Adversary {
    pub(super) pid: Pid,
    pub(super) lies: BTreeSet<Lie>,
    /// The subset of `lies` that forge messages.
    pub(super) forging_lies: Vec<Lie>,
    /// The mean interval between forged messages.
    pub(super) interval_ms: u64,
    /// The share of the core's output that is corrupted.
    pub(super) corruption_percent: u32,
    /// Whether the adversary drops all hand-offs (`SPREAD` parts, which ask it to pass a message on
    /// to a range of members).
    pub(super) drops_hand_offs: bool,
    pub(super) captured: CapturedTraffic,
    pub(super) forgeries: Forgeries,
    pub(super) last_stream: u64,
}

/// The adversary's record of its own forgeries.
#[derive(Debug, Default)]
pub(super) struct Forgeries {
    /// Epochs and incarnations of claims that its host has signed.
    pub(super) incarnations: Vec<(u64, u64)>,
    /// The counter from which `Forger::unused_number` derives its results.
    pub(super) counter: u64,
}

#[derive(Debug, Default)]
pub(super) struct CapturedTraffic {
    pub(super) messages: VecDeque<Bytes>,
    pub(super) claims: VecDeque<SignedClaim>,
    pub(super) batches: VecDeque<RecordBatch>,
    pub(super) heads: VecDeque<SpreadHead>,
    /// Sequence numbers of pings.
    pub(super) pings: VecDeque<u64>,
}

impl CapturedTraffic {
    /// The records of all captured batches.
    pub(super) fn records(&self) -> impl Iterator<Item = &WireRecord> {
        self.batches.iter().flat_map(|batch| &batch.records)
    }

    pub(super) fn capture_message(&mut self, message: &Bytes) {
        push_bounded(&mut self.messages, message.clone());
        self.capture_parts(message);
    }

    pub(super) fn capture_parts(&mut self, packet: &Bytes) {
        for (part, body) in codec::parts(packet).unwrap_or_default() {
            self.capture_part(part, &body);
        }
    }

    fn capture_part(&mut self, part: u8, body: &Bytes) {
        match part {
            kind::CLAIM => push_decoded(&mut self.claims, body),
            kind::RECORDS | kind::ANEW => push_decoded(&mut self.batches, body),
            kind::PING => {
                if let Ok(ping) = codec::decode::<Ping>(body) {
                    push_bounded(&mut self.pings, ping.seq);
                }
            }
            kind::SPREAD => {
                let Ok((head, payload)) = codec::head_and_rest(body) else {
                    return;
                };
                push_decoded(&mut self.heads, &head);

                for (part, body) in codec::nested_parts(&payload).unwrap_or_default() {
                    if part != kind::SPREAD {
                        self.capture_part(part, &body);
                    }
                }
            }
            _ => {}
        }
    }
}

fn push_decoded<T: serde::de::DeserializeOwned>(queue: &mut VecDeque<T>, body: &Bytes) {
    if let Ok(item) = codec::decode(body) {
        push_bounded(queue, item);
    }
}

fn push_bounded<T>(queue: &mut VecDeque<T>, item: T) {
    if queue.len() == CAPTURED_MAX {
        queue.pop_front();
    }
    queue.push_back(item);
}
