//! Sends a message as a datagram if it fits the path, or else on the peer's message stream. Never
//! waits.

use std::sync::Arc;

use bytes::Bytes;
use quinn::SendDatagramError;

use crate::net::{Shared, conn::Conn, stream};

/// Returns `false` if the message was dropped.
pub(crate) fn send(shared: &Arc<Shared>, conn: &Arc<Conn>, bytes: Bytes) -> bool {
    let size = bytes.len();

    // Queried at each send: the path's limit falls when large packets are lost.
    let size_max = conn.connection.max_datagram_size();
    let fits_path = size_max.is_some_and(|max| size <= max);
    if !fits_path {
        return stream::send_message(shared, conn, bytes);
    }

    // A peer disconnects senders that exceed its datagram budget. The stream has flow control
    // instead.
    let is_within_budget = conn.charge_datagram();
    if !is_within_budget {
        shared.counters.datagrams_held_back.increment();
        return stream::send_message(shared, conn, bytes);
    }

    // quinn silently drops the oldest datagram when its buffer is full.
    if conn.connection.datagram_send_buffer_space() < size {
        shared.counters.datagram_buffer_full.increment();
        return stream::send_message(shared, conn, bytes);
    }

    match conn.connection.send_datagram(bytes.clone()) {
        Ok(()) => {
            shared.counters.datagrams_sent.increment();
            shared.counters.datagram_bytes_sent.add(size);
            true
        }
        Err(SendDatagramError::ConnectionLost(_)) => false,
        Err(_) => stream::send_message(shared, conn, bytes),
    }
}
