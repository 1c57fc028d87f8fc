//! Limits the direct messages that wait for a channel's reader.

use std::sync::{Arc, Mutex};

use phalanx_proto::{
    NodeId,
    util::small_map::SmallMap,
    wire::limits::{DIRECT_WAITING_BYTES_MAX, DIRECT_WAITING_MAX, DIRECT_WAITING_SHARES},
};
use tokio::sync::Notify;

use crate::{net::Peak, util::sync::lock};

/// All peers together may use a channel's full limits.
const ALL_PEERS_SHARES: usize = 1;

/// A channel's messages that are queued or being handled, in total and per peer.
#[derive(Default)]
pub(super) struct Quota {
    usage: Mutex<Usage>,
    peak_len: Peak,
    pub(super) freed: Notify,
}

impl Quota {
    /// The number of unfinished messages, and its peak since the last call.
    #[cfg(feature = "metrics")]
    pub(super) fn take_lengths(&self) -> (usize, usize) {
        (lock(&self.usage).total.messages, self.peak_len.take())
    }
}

#[derive(Default)]
struct Usage {
    total: Backlog,
    by_peer: SmallMap<NodeId, Backlog>,
}

#[derive(Clone, Copy, Default)]
struct Backlog {
    messages: usize,
    bytes: usize,
}

impl Backlog {
    /// Adds a message, if the result fits into the channel's limits divided by `shares`.
    fn checked_add_message(self, bytes: usize, shares: usize) -> Option<Self> {
        let backlog = Self {
            messages: self.messages + 1,
            bytes: self.bytes + bytes,
        };

        let fits = backlog.messages <= DIRECT_WAITING_MAX / shares
            && backlog.bytes <= DIRECT_WAITING_BYTES_MAX / shares;
        fits.then_some(backlog)
    }

    /// Whether the backlog takes over seven eighths of its places, or over half of its bytes.
    const fn is_crowded(self, shares: usize) -> bool {
        self.messages > DIRECT_WAITING_MAX / shares / 8 * 7
            || self.bytes > DIRECT_WAITING_BYTES_MAX / shares / 2
    }

    fn without_message(self, bytes: usize) -> Self {
        Self {
            messages: self.messages - 1,
            bytes: self.bytes - bytes,
        }
    }
}

/// A message's share of its channel's quota, released on drop.
pub(super) struct Reservation {
    quota: Arc<Quota>,
    peer: NodeId,
    bytes: usize,
}

impl Reservation {
    pub(super) fn acquire(quota: &Arc<Quota>, peer: &NodeId, bytes: usize) -> Option<Self> {
        let mut usage = lock(&quota.usage);

        let previous = usage.by_peer.get(peer).copied().unwrap_or_default();
        let total = usage.total.checked_add_message(bytes, ALL_PEERS_SHARES)?;
        let peer_backlog = previous.checked_add_message(bytes, DIRECT_WAITING_SHARES)?;

        usage.total = total;
        quota.peak_len.track(total.messages);
        usage.by_peer.insert(peer.clone(), peer_backlog);

        Some(Self {
            quota: Arc::clone(quota),
            peer: peer.clone(),
            bytes,
        })
    }

    /// The number of the peer's messages that have a reservation.
    pub(super) fn peer_count(&self) -> usize {
        let usage = lock(&self.quota.usage);
        usage.by_peer.get(&self.peer).map_or(0, |it| it.messages)
    }

    pub(super) fn is_crowded(&self) -> bool {
        let usage = lock(&self.quota.usage);
        let of_peer = usage.by_peer.get(&self.peer).copied().unwrap_or_default();

        usage.total.is_crowded(ALL_PEERS_SHARES) || of_peer.is_crowded(DIRECT_WAITING_SHARES)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut usage = lock(&self.quota.usage);
        usage.total = usage.total.without_message(self.bytes);

        if let Some(peer_backlog) = usage.by_peer.get_mut(&self.peer) {
            *peer_backlog = peer_backlog.without_message(self.bytes);
            if peer_backlog.messages == 0 {
                usage.by_peer.remove(&self.peer);
            }
        }

        self.quota.freed.notify_waiters();
    }
}
