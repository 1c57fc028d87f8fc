//! Packs what is queued for a peer into messages, and remembers their contents until the answer
//! comes.

use std::time::Duration;

use super::message::{BucketSnapshot, ITEMS_MAX, KeeperMessage, StrictShare};
use super::peer::{KeeperPeer, OpenTokenRequest};
use super::{placement::RunId, store::BucketStore};
use crate::lb::live_nodes::MonoTime;

/// The timeout of a message with snapshots, which may be the first over a new connection.
const SNAPSHOTS_TIMEOUT: Duration = Duration::from_secs(3);
/// The additional timeout for each snapshot in a message, which suffices at 64 kbit/s.
const TIMEOUT_PER_SNAPSHOT: Duration = Duration::from_millis(5);
/// The maximum size of a message with snapshots, as a multiple of `ITEMS_MAX`.
const OVERSIZE_FACTOR: usize = 4;

/// A message to send. Its answer, or its absence, goes to `KeeperProtocol::handle_reply` with
/// `pending`.
pub struct KeeperCall {
    pub message: KeeperMessage,
    pub(crate) timeout: Duration,
    pub pending: PendingCall,
}

pub struct PendingCall {
    pub(crate) to: RunId,
    pub(super) sent_at: MonoTime,
    pub(super) contents: CallContents,
}

pub(super) enum CallContents {
    Requests(Vec<OpenTokenRequest>),
    Snapshots {
        snapshots: Vec<BucketSnapshot>,
        /// The slots whose strict shares the message carried.
        slots: Vec<usize>,
        /// Whether this node is leaving, and has nothing more for the peer.
        ends_flush: bool,
    },
}

pub(super) fn pack_requests(to: RunId, peer: &mut KeeperPeer, now: MonoTime) -> KeeperCall {
    let batch_len = peer.requests.len().min(ITEMS_MAX);
    let requests: Vec<_> = peer.requests.drain(..batch_len).collect();
    peer.on_requests_sent(now);

    let token_requests = requests.iter().map(|(request, _)| *request).collect();
    KeeperCall {
        message: KeeperMessage::Requests(token_requests),
        timeout: peer.timeout(),
        pending: PendingCall {
            to,
            sent_at: now,
            contents: CallContents::Requests(requests),
        },
    }
}

/// Packs the snapshots that are queued for a peer. A peer that is down gets an empty message until
/// it answers.
pub(super) fn pack_snapshots(
    to: RunId,
    peer: &mut KeeperPeer,
    store: &BucketStore,
    share_of: impl Fn(usize) -> StrictShare,
    now: MonoTime,
) -> KeeperCall {
    let items_max = if peer.is_down { 0 } else { ITEMS_MAX };

    // Queue the initial snapshots of as many slots as fill one message.
    let mut slots = Vec::new();
    while peer.snapshots.len() < items_max {
        let Some((slot, only_empty_buckets)) = peer.initial_slots.pop_first() else {
            break;
        };

        for name in store.names(slot, only_empty_buckets, now) {
            let is_lowered = false;
            peer.queue_snapshot(name, is_lowered);
        }
        // The slot's strict share is sent only with all its buckets, not with just the empty ones.
        if !only_empty_buckets && share_of(slot) != StrictShare::Nothing {
            slots.push(slot);
        }
    }

    // The last slot is sent completely unless it is huge, so that its share does not arrive before
    // its buckets.
    let mut snapshots = Vec::new();
    for _ in 0..OVERSIZE_FACTOR * items_max {
        let Some((name, is_lowered)) = peer.snapshots.pop_first() else {
            break;
        };
        snapshots.extend(store.snapshot(name, is_lowered, now));
    }

    let mut shares = Vec::new();
    for &slot in &slots {
        if let Ok(index) = u16::try_from(slot) {
            shares.push((index, share_of(slot)));
        }
    }

    let is_last_batch = peer.initial_slots.is_empty() && peer.snapshots.is_empty();
    let ends_flush = peer.needs_flush && is_last_batch && peer.requests.is_empty();
    peer.on_snapshots_sent(now);

    let count = u32::try_from(snapshots.len()).unwrap_or(0);
    KeeperCall {
        message: KeeperMessage::Snapshots {
            snapshots: snapshots.clone(),
            shares,
            seeded: is_last_batch.then_some(to),
        },
        timeout: SNAPSHOTS_TIMEOUT + TIMEOUT_PER_SNAPSHOT * count,
        pending: PendingCall {
            to,
            sent_at: now,
            contents: CallContents::Snapshots {
                snapshots,
                slots,
                ends_flush,
            },
        },
    }
}
