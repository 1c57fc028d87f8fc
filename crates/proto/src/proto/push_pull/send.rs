//! The sending half of a push-pull: the opening, the window of frames in flight, and the end of an
//! exchange. A side's wants are the version vectors with which it requests the peer's delta.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;

use super::{
    Exchange, JOIN_RETRY_DELAY, PushPull, divergence::add_lease_hashes, restart_stall_timer,
};
use crate::proto::{Context, Io, Now, Output, Protocol, Store, Timer};
use crate::wire::{ExchangeOpen, MoreTypes, Packet, StreamId, SyncStatus, WallClock, kind, limits};
use crate::{NodeId, types::state::StateType};

/// The maximum number of frames in flight per exchange. It bounds what the transport buffers; the
/// rest of a delta is not built yet.
const FRAMES_IN_FLIGHT_MAX: usize = 4;

/// This side's frames of an exchange.
#[derive(Clone, Debug, Default)]
pub(super) struct SendWindow {
    /// Frames that wait until fewer are in flight.
    queue: VecDeque<Bytes>,
    in_flight: usize,
    state: SendState,
    #[cfg(feature = "metrics")]
    bytes_sent: usize,
}

/// The state of this side's half of an exchange.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum SendState {
    #[default]
    Sending,
    /// The delta is complete; the stream stays open for this side's wants and queued frames.
    Sent,
    Ended,
}

impl Exchange {
    /// Queues a frame until the transport has capacity.
    pub(super) fn queue_frame(&mut self, cx: &mut Context, packet: Packet) {
        let bytes = cx.with_version(&self.peer, packet).into_bytes();
        self.window.queue.push_back(bytes);
        self.send_queued(&mut cx.io);
    }

    /// Refills the window after a frame has been sent.
    pub(super) fn on_frame_sent(&mut self, io: &mut Io) {
        self.window.in_flight = self.window.in_flight.saturating_sub(1);
        self.send_queued(io);
        self.finish_if_sent(io);
    }

    fn send_queued(&mut self, io: &mut Io) {
        let window = &mut self.window;
        while window.in_flight < FRAMES_IN_FLIGHT_MAX
            && let Some(bytes) = window.queue.pop_front()
        {
            window.in_flight += 1;
            io.counters.sync_bytes_sent += bytes.len() as u64;
            #[cfg(feature = "metrics")]
            {
                window.bytes_sent += bytes.len();
            }

            io.outputs.push_back(Output::Frame {
                stream: self.stream,
                bytes,
            });
        }
    }

    /// Finishes the stream once both delta and wants are sent. The wants come last if they waited
    /// for another peer.
    pub(super) fn finish_if_sent(&mut self, io: &mut Io) {
        let is_delta_sent = self.window.state == SendState::Sent && self.window.queue.is_empty();
        let are_wants_sent = self.requested_at.is_some();
        if is_delta_sent && are_wants_sent {
            self.window.state = SendState::Ended;
            io.outputs.push_back(Output::Finish {
                stream: self.stream,
            });
        }
    }

    /// Sends a slice of the delta, or `DONE` if it has no frames.
    fn send_slice(&mut self, cx: &mut Context, frames: Vec<Packet>) {
        if frames.is_empty() {
            let mut packet = Packet::new();
            packet.push_raw(kind::DONE, &[]);
            self.queue_frame(cx, packet);
            self.window.state = SendState::Sent;
        }

        for packet in frames {
            self.queue_frame(cx, packet);
        }
        self.finish_if_sent(&mut cx.io);
    }

    fn has_capacity_for_slice(&self) -> bool {
        let window = &self.window;
        let has_capacity = window.in_flight < FRAMES_IN_FLIGHT_MAX && window.queue.is_empty();
        has_capacity && window.state == SendState::Sending
    }

    fn is_complete(&self) -> bool {
        let is_delta_sent = self.window.state != SendState::Sending && self.window.queue.is_empty();
        is_delta_sent && self.is_peer_done
    }

    /// Whether this node has refused any of the peer's records of a type.
    fn has_refused(&self, state_type: &StateType) -> bool {
        let mut entry_keys = self.refused.keys();
        entry_keys.any(|(refused_type, ..)| refused_type == state_type)
    }
}

impl PushPull {
    /// Ends an exchange if both deltas are complete, and returns it.
    fn take_complete(&mut self, io: &mut Io, stream: StreamId) -> Option<Exchange> {
        let exchange = self.exchanges.get(&stream)?;
        if !exchange.is_complete() {
            return None;
        }

        let exchange = self.remove(io, stream)?;
        if exchange.window.state != SendState::Ended {
            // The peer finished before this side sent its wants.
            io.outputs.push_back(Output::Finish { stream });
        }

        io.counters.exchanges_completed += 1;
        Some(exchange)
    }
}

impl Protocol {
    pub(super) fn send_open(&mut self, stream: StreamId) {
        let now = self.cx.now;
        self.retire_if_due();
        let Some(exchange) = self.sync.exchanges.get_mut(&stream) else {
            return;
        };

        let mut packet = opening_packet(&self.store, self.cx.members.hash());
        if !self.sync_state.is_synced() {
            packet.push(kind::SYNCED, &SyncStatus { synced: false });
        }
        if self.disseminator.backlog_since(&exchange.peer).is_some() {
            exchange.announced_backlog = true;
            packet.push_raw(kind::BACKLOG, &[]);
        }

        self.retirement.add_absence(&self.store, &mut packet, now);
        self.lists.add_heads(&mut packet);
        self.restored.writes.add_collected(&mut packet);

        exchange.has_listed_retired = self.restored.file.has_known_cluster_state(&self.sync_state);
        if exchange.has_listed_retired {
            let state_file = &mut self.restored.file;
            let retired =
                state_file.retired_message(&self.cx.io, &self.store, &self.sync_state, now);
            packet.push(kind::RETIRED, &retired);
        }

        add_lease_hashes(&self.store, &mut packet, now);
        let wall_ms = now.wall_ms;
        packet.push(kind::WALL_CLOCK, &WallClock { wall_ms });

        exchange.queue_frame(&mut self.cx, packet);
        restart_stall_timer(&mut self.cx, stream);
    }

    /// Sends slices of the delta until the window is full, or a slice had to be signed, which is
    /// slow. Each sent frame resumes this.
    pub(super) fn send_delta(&mut self, stream: StreamId) {
        let signed_before = self.cx.io.counters.records_signed;
        while let Some(exchange) = self.sync.exchanges.get_mut(&stream) {
            let has_signed = self.cx.io.counters.records_signed != signed_before;
            if !exchange.has_capacity_for_slice() || has_signed {
                break;
            }
            let Some(mut plan) = exchange.plan.take() else {
                break;
            };

            let peer = exchange.peer.clone();
            let frames = self.next_frames(&peer, &mut plan);
            if let Some(exchange) = self.sync.exchanges.get_mut(&stream) {
                exchange.plan = Some(plan);
                exchange.send_slice(&mut self.cx, frames);
            }
        }

        self.end_if_complete(stream);
    }

    /// Ends an exchange if both deltas are complete, and acts on its results.
    pub(super) fn end_if_complete(&mut self, stream: StreamId) {
        let now = self.cx.now;
        let Some(exchange) = self.sync.take_complete(&mut self.cx.io, stream) else {
            return;
        };

        #[cfg(feature = "metrics")]
        crate::proto::Sample::Exchange {
            elapsed: now.time.since(exchange.started_at),
            sent: exchange.window.bytes_sent,
            received: exchange.bytes_received,
        }
        .push_to(&mut self.samples);

        self.drop_future_entries(&exchange);
        self.follow_up_on_divergence(&exchange.peer, now);
        self.adopt_peer_retirements(&exchange);
        self.update_sync_progress(exchange, now);
    }

    /// Starts another exchange if the repair of divergent records needs one.
    fn follow_up_on_divergence(&mut self, peer: &NodeId, now: Now) {
        let needs_follow_up = self.sync.divergence.try_begin_follow_up(peer, now);
        if needs_follow_up {
            self.begin_exchange(peer);
        }
    }

    /// Retires the vector entries that the peer has retired, for the types whose records this node
    /// has all accepted.
    fn adopt_peer_retirements(&mut self, exchange: &Exchange) {
        if exchange.peer_withholds_records() {
            return;
        }
        let Some(retirements) = &exchange.peer_retirements else {
            return;
        };

        let is_caught_up = |core: &Self, state_type: &StateType| {
            core.cx.agrees_on_signing(state_type, &exchange.peer)
                && !exchange.has_refused(state_type)
        };
        self.adopt_retirements(retirements, is_caught_up);
    }

    /// Advances the initial sync, and whatever else waits for a completed exchange.
    fn update_sync_progress(&mut self, exchange: Exchange, now: Now) {
        let is_peer_synced = !exchange.is_peer_unsynced;
        let has_received_vector_entries = exchange.has_received_vector_entries;

        let is_progress = self.count_completed_exchange(exchange);
        self.check_synced();

        // The peer may not have retired the same entries yet. Unless they are retired again here,
        // the two nodes would send them back and forth indefinitely.
        if has_received_vector_entries {
            self.retire_epochs();
        }

        if is_peer_synced {
            let state_file = &mut self.restored.file;
            state_file.mark_up_to_date(&mut self.retirement, &self.store, &self.sync_state, now);
            self.adopt_records();
        }

        if !self.sync_state.is_synced() {
            self.schedule_join_retry(is_progress, now);
        }
    }

    /// Counts an exchange as the peer's vote on refused orders, and toward the initial sync.
    /// Returns whether the initial sync has advanced.
    fn count_completed_exchange(&mut self, exchange: Exchange) -> bool {
        let is_peer_synced = !exchange.is_peer_unsynced;
        let peer_withholds_records = exchange.peer_withholds_records();
        let Exchange {
            peer,
            refused_orders,
            requested_at,
            ..
        } = exchange;
        let is_missing_orders = refused_orders.would_change_state() && is_peer_synced;

        if self.cx.config.roles.is_enforcing()
            && let Some(requested_at) = requested_at
        {
            self.record_ballot(&peer, refused_orders, requested_at, is_peer_synced);
        }

        let members = &mut self.cx.members;
        members.update_local(&peer, |member| member.lacks_members = false);

        if peer_withholds_records || self.sync_state.is_synced() {
            return false;
        }

        self.on_seed_exchange(&peer);
        if is_missing_orders {
            return self.bootstrap.on_orders_refused(&mut self.cx, peer);
        }
        self.bootstrap
            .on_exchange_completed(peer, is_peer_synced, self.cx.now.time)
    }

    /// Schedules the next exchange of the initial sync.
    fn schedule_join_retry(&mut self, is_progress: bool, now: Now) {
        // Try new peers immediately, and the others later, when they may be synced.
        let delay = if is_progress && self.has_untried_peer() {
            Duration::ZERO
        } else {
            JOIN_RETRY_DELAY
        };

        let retry_at = now.time + delay;
        self.cx.io.timers.set_at_latest(Timer::PushPull, retry_at);
    }

    /// Whether a live member has yet to complete an exchange for the initial sync.
    fn has_untried_peer(&self) -> bool {
        let mut others = self.cx.members.others();
        others.any(|(id, member)| member.is_live() && !self.bootstrap.has_exchanged(id))
    }
}

/// The digests with which an exchange begins.
fn opening_packet(store: &Store, members_hash: u64) -> Packet {
    let mut types: Vec<_> = store
        .types()
        .iter()
        .map(|state_type| (state_type.into(), store.digest(state_type)))
        .collect();
    let first_list_len = types.len().min(limits::TYPES_MAX);
    let more_types = types.split_off(first_list_len);

    let open = ExchangeOpen {
        clock: store.clock(),
        members: members_hash,
        types,
        disabled: store.disabled_types(),
    };

    let mut packet = Packet::with_part(kind::OPEN, &open);
    if !more_types.is_empty() {
        packet.push(kind::MORE_TYPES, &MoreTypes { types: more_types });
    }
    packet
}
