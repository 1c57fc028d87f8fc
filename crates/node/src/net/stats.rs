//! The transport's counters.

use std::{
    collections::BTreeMap,
    sync::{
        Mutex,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
};

use serde::Serialize;

use crate::util::sync::lock;

macro_rules! counters {
    ($($(#[doc = $doc:literal])+ $name:ident,)+) => {
        /// Transport counters since the node started.
        #[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
        #[non_exhaustive]
        pub struct NetStats {
            $($(#[doc = $doc])+ pub $name: u64,)+
            /// Connections refused by this node or by the peer before they were admitted, by cause:
            /// a close code's name (`duplicate-id`) or a TLS alert's (`unknown_ca`).
            pub refused: BTreeMap<&'static str, u64>,
            /// Connections lost after they were admitted, by cause.
            pub closed: BTreeMap<&'static str, u64>,
        }

        #[cfg(feature = "metrics")]
        impl NetStats {
            /// Visits each plain counter with its name and documentation.
            pub(crate) fn for_each(&self, mut visit: impl FnMut(&'static str, &'static str, u64)) {
                $(visit(stringify!($name), concat!($($doc),+), self.$name);)+
            }

            /// Fills each counter from `next`.
            #[cfg(test)]
            pub(crate) fn numbered(mut next: impl FnMut() -> u32) -> Self {
                Self {
                    $($name: next().into(),)+
                    refused: BTreeMap::from([("unknown_ca", next().into())]),
                    closed: BTreeMap::from([("left", next().into())]),
                }
            }
        }

        #[derive(Default)]
        pub(crate) struct NetCounters {
            $(pub(crate) $name: Counter,)+
            /// Messages that wait for one peer.
            pub(crate) messages_waiting: Peak,
            /// Direct messages to one peer that await a reply.
            pub(crate) directs_waiting: Peak,
            refused: Mutex<BTreeMap<&'static str, u64>>,
            closed: Mutex<BTreeMap<&'static str, u64>>,
        }

        impl NetCounters {
            pub(crate) fn read(&self) -> NetStats {
                NetStats {
                    $($name: self.$name.0.load(Relaxed),)+
                    refused: lock(&self.refused).clone(),
                    closed: lock(&self.closed).clone(),
                }
            }
        }
    };
}

counters! {
    /// Incoming handshakes.
    handshakes_seen,
    /// Incoming handshakes answered with a QUIC Retry.
    handshakes_retried,
    /// Incoming handshakes dropped by a rate or concurrency limit.
    handshakes_ignored,
    /// Incoming connections admitted.
    accepted,
    /// Dials started.
    dials,
    /// Dials started to replace a silent connection.
    dials_anew,
    /// Outgoing connections admitted.
    dials_admitted,
    /// Dials that failed.
    dials_failed,
    /// Duplicate connections to a peer.
    duplicates,
    /// Connections closed to stay within `max-connections`.
    evicted,
    /// Messages sent as datagrams.
    datagrams_sent,
    /// Bytes sent as datagrams.
    datagram_bytes_sent,
    /// Messages received as datagrams.
    datagrams_received,
    /// Bytes received as datagrams.
    datagram_bytes_received,
    /// Datagrams dropped from peers over budget, counted at disconnection.
    datagrams_over_budget,
    /// Read pauses because a peer exceeded its datagram budget.
    reads_paused,
    /// Read pauses because a peer exceeded its record budget.
    records_paused,
    /// Messages diverted to the stream to stay within the datagram budget.
    datagrams_held_back,
    /// Messages diverted to the stream because the datagram buffer was full.
    datagram_buffer_full,
    /// Messages sent on a peer's message stream.
    stream_messages_sent,
    /// Messages received on a peer's message stream.
    stream_messages_received,
    /// Messages dropped for lack of a connection or queue space.
    messages_dropped,
    /// Messages queued during a dial.
    messages_queued,
    /// Exchange streams opened.
    streams_opened,
    /// Incoming streams of any kind.
    streams_accepted,
    /// Streams that ended by a reset, a deadline or a lost connection.
    streams_lost,
    /// Incoming streams refused for an unknown or missing kind.
    streams_refused,
    /// Pauses because a peer exceeded its stream budget.
    streams_paused,
    /// Streams that missed a read or write deadline.
    streams_too_slow,
    /// Frames over the size limit.
    frames_too_large,
    /// Frames sent on exchange streams.
    frames_sent,
    /// Bytes sent in frames on exchange streams.
    frame_bytes_sent,
    /// Frames received on exchange streams.
    frames_received,
    /// Bytes received in frames on exchange streams.
    frame_bytes_received,
    /// Direct messages sent.
    directs_sent,
    /// Direct messages received.
    directs_received,
    /// Incoming direct messages refused because the handler was missing or busy.
    directs_refused,
    /// Socket receive errors.
    socket_errors,
}

#[derive(Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, amount: usize) {
        self.0.fetch_add(amount as u64, Relaxed);
    }

    pub(crate) fn increment(&self) {
        self.add(1);
    }
}

/// The peak length of a queue since it was last read, which reveals bursts between reads.
#[derive(Default)]
pub(crate) struct Peak(AtomicUsize);

impl Peak {
    pub(crate) fn track(&self, length: usize) {
        self.0.fetch_max(length, Relaxed);
    }

    #[cfg(feature = "metrics")]
    pub(crate) fn take(&self) -> usize {
        self.0.swap(0, Relaxed)
    }
}

impl NetCounters {
    pub(crate) fn count_refused(&self, cause: &'static str) {
        *lock(&self.refused).entry(cause).or_default() += 1;
    }

    pub(crate) fn count_closed(&self, cause: &'static str) {
        *lock(&self.closed).entry(cause).or_default() += 1;
    }
}
