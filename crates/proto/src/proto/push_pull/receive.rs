//! The receiving half of a push-pull: accepts a stream, and checks and applies each frame.
//!
//! A side's *wants* are the version vectors with which it requests the peer's delta. The *coverage*
//! (`Covers`) lists the dots that a delta accounts for. A *floor* marks the collected tombstones.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;

use super::{Exchange, JOIN_RETRY_DELAY, PushPull, REFUSED_RANGES_MAX, restart_stall_timer};
use crate::proto::membership::table::claims::{ClaimOrigin, ClaimOutcome};
use crate::proto::records::forgotten;
use crate::proto::records::path::RecordPath;
use crate::proto::records::{intake, stale_state_file::PeerRetirements};
use crate::proto::{Context, Members, Now, Output, Protocol, Time, Timer, Vector, inbox};
use crate::wire::{
    Bygone, CloseCode, Covers, ExchangeOpen, Malformed, MoreTypes, ReadRecord, RecordBatch,
    SignedClaim, SpentDates, StreamEvent, StreamId, SyncStatus, WallClock, Wants, WireRecord,
    codec, kind, limits, packed,
};
use crate::{NodeId, NodeStatus, types::state::StateType};

/// The wait for a peer's backlog of hand-offs. After an outage QUIC overestimates the round trip,
/// and paces the stream accordingly: on loopback 400 kB then take 0.75 s.
const BACKLOG_DELAY: Duration = Duration::from_millis(1_500);
/// The wait for a backlog on a node that is not synced, where joining quickly matters more than a
/// repeated batch.
const UNSYNCED_BACKLOG_DELAY: Duration = Duration::from_millis(100);
/// The wait before a refused exchange for missing records is repeated. A peer gossips records while
/// their exchange still takes one of its slots, and may not gossip them again.
const REFUSED_FETCH_DELAY: Duration = Duration::from_millis(250);

impl Protocol {
    pub fn handle_stream(&mut self, peer: &NodeId, stream: StreamId, event: StreamEvent, now: Now) {
        self.enter(now);

        match event {
            StreamEvent::Opened => self.accept_exchange(peer, stream),
            StreamEvent::Lost => self.on_exchange_lost(stream, now),
            StreamEvent::Sent => {
                if let Some(exchange) = self.sync.exchanges.get_mut(&stream) {
                    restart_stall_timer(&mut self.cx, stream);
                    exchange.on_frame_sent(&mut self.cx.io);
                    self.send_delta(stream);
                }
            }
            StreamEvent::Sending => {
                if let Some(exchange) = self.sync.exchanges.get_mut(&stream) {
                    exchange.transfer.on_sending(now.time);
                    restart_stall_timer(&mut self.cx, stream);
                }
            }
            StreamEvent::Receiving(len) => {
                if let Some(exchange) = self.sync.exchanges.get_mut(&stream)
                    && exchange.peer == *peer
                {
                    exchange.transfer.on_partial_frame(len, now.time);
                    restart_stall_timer(&mut self.cx, stream);
                    self.on_direct_message(peer);
                }
            }
            StreamEvent::Finished => {
                // An end before `DONE` is an abort.
                let exchange = self.sync.exchanges.get(&stream);
                if exchange.is_some_and(|exchange| !exchange.is_peer_done) {
                    self.sync.reset(&mut self.cx.io, stream);
                }
            }
            StreamEvent::Frame(frame) => {
                let exchange = self.sync.exchanges.get(&stream);
                if exchange.is_none_or(|exchange| exchange.peer != *peer) {
                    return;
                }

                self.on_direct_message(peer);
                if let Err(Malformed(reason)) = self.on_frame(peer, stream, &frame) {
                    self.on_malformed_frame(peer, stream, reason);
                }
            }
        }

        self.request_next_delta();
    }

    fn accept_exchange(&mut self, peer: &NodeId, stream: StreamId) {
        self.on_direct_message(peer);

        if !self.may_accept_exchange(peer) {
            self.refuse_inbound_stream(stream);
            return;
        }

        let has_slot = self.sync.free_inbound_slot(&mut self.cx);
        if !has_slot {
            self.send_members_if_lacking(peer);
            self.refuse_inbound_stream(stream);
            return;
        }

        let inbound = true;
        let exchange = Exchange::new(stream, peer.clone(), inbound, self.cx.now.time);
        self.sync.exchanges.insert(stream, exchange);
        restart_stall_timer(&mut self.cx, stream);
    }

    fn refuse_inbound_stream(&mut self, stream: StreamId) {
        self.cx.io.counters.exchanges_refused += 1;
        self.cx.io.outputs.push_back(Output::Reset { stream });
    }

    fn may_accept_exchange(&self, peer: &NodeId) -> bool {
        let has_inbound = self.sync.inbound().any(|exchange| exchange.peer == *peer);
        if has_inbound {
            return false;
        }

        // A leaving node serves only peers that have no other synced node to fetch from.
        if self.swim.leave.has_started() && !self.cx.members.is_last_source(&self.sync_state) {
            return false;
        }

        self.cx.members.is_live(peer)
    }

    fn on_exchange_lost(&mut self, stream: StreamId, now: Now) {
        let Some(exchange) = self.sync.remove(&mut self.cx.io, stream) else {
            return;
        };

        if !self.sync_state.is_synced() {
            // The peer may be at its limit because many nodes started together.
            self.bootstrap.on_exchange_lost(exchange.peer, now.time);
            self.compare_with_seed();

            let retry_at = now.time + self.cx.io.jitter(JOIN_RETRY_DELAY);
            self.cx.io.timers.set_at_latest(Timer::PushPull, retry_at);
            return;
        }

        let was_refused = exchange.peer_opening.is_none();
        if was_refused && exchange.has_missing_records {
            let timer = Timer::RetryExchange(exchange.peer);
            self.cx.io.timers.set(timer, now.time + REFUSED_FETCH_DELAY);
        }
    }

    fn on_malformed_frame(&mut self, peer: &NodeId, stream: StreamId, reason: &'static str) {
        self.cx.io.counters.malformed += 1;
        self.sync.reset(&mut self.cx.io, stream);
        self.cx.io.outputs.push_back(Output::Close {
            peer: peer.clone(),
            code: CloseCode::PROTOCOL_VIOLATION,
            reason,
        });
    }

    fn on_frame(
        &mut self,
        peer: &NodeId,
        stream: StreamId,
        frame: &Bytes,
    ) -> Result<(), Malformed> {
        let now = self.cx.now;
        let parts = inbox::split_parts(&self.cx.config, frame)?;
        restart_stall_timer(&mut self.cx, stream);

        if let Some(exchange) = self.sync.exchanges.get_mut(&stream) {
            exchange.bytes_received += frame.len();
            exchange.transfer.on_frame_received(frame.len(), now.time);

            if !exchange.is_peer_unsynced && parts.iter().any(|(kind, _)| carries_state(*kind)) {
                self.sync_state.mark_members_known(); // claims precede state
            }
        }

        let mut spent_times = SpentDates::default();
        for (kind, body) in parts {
            match kind {
                kind::OPEN => self.on_open(stream, codec::decode(&body)?)?,
                kind::MORE_TYPES => self.sync.add_types(stream, codec::decode(&body)?)?,
                kind::WANTS => self.on_wants(stream, codec::decode(&body)?)?,
                kind::CLAIM => self.on_claim_in_exchange(peer, stream, &codec::decode(&body)?),
                kind::FORGET if self.cx.config.roles.is_enforcing() => {} // it has no signature
                kind::FORGET => {
                    self.forget_member(&codec::decode(&body)?);
                }
                kind::CHAIN => {
                    let in_exchange = true;
                    self.on_chain(peer, &codec::decode(&body)?, in_exchange);
                }
                // Decoded without copying: a joiner may receive a million records.
                kind::RECORDS => {
                    let batch: RecordBatch<ReadRecord<'_>> = codec::decode(&body)?;
                    self.on_slice(peer, stream, &batch, || codec::decode_records(&body))?;
                }
                kind::PACKED => {
                    let mut keys = String::new();
                    let batch = packed::decode_in_place(&body, &mut keys)?;
                    self.on_slice(peer, stream, &batch, || packed::decode(&body))?;
                }
                kind::ANEW => self.on_resent(peer, stream, codec::decode_records(&body)?),
                kind::BYGONE => self.on_bygone(stream, &codec::decode(&body)?)?,
                kind::SPENT => spent_times = codec::decode(&body)?,
                kind::COVERS => {
                    let covers = codec::decode(&body)?;
                    self.on_covers(peer, stream, covers, std::mem::take(&mut spent_times))?;
                }
                kind::ABSENCE => {
                    let absence = codec::decode(&body)?;
                    self.retirement.on_absence(&mut self.store, absence, now);
                }
                kind::LISTS => {
                    let heads = codec::decode(&body)?;
                    let lists = &mut self.lists;
                    lists.on_heads(&mut self.cx, peer, &*self.crypto, &heads)?;
                }
                kind::COLLECTED => self.restored.writes.on_collected(&codec::decode(&body)?),
                kind::RETIRED => {
                    let retired = codec::decode(&body)?;
                    let state_file = &mut self.restored.file;
                    state_file.merge_peer_period(&self.store, &self.sync_state, &retired, now);

                    let retirements = PeerRetirements::from_wire(&self.store, &retired);
                    self.sync.set_peer_retirements(stream, retirements);
                }
                kind::LEASES => {
                    let leases = codec::decode(&body)?;
                    let sync = &mut self.sync;
                    sync.on_leases(&mut self.cx, &self.store, stream, &leases);
                }
                kind::WALL_CLOCK => {
                    let clock: WallClock = codec::decode(&body)?;
                    self.on_wall_clock(peer, stream, clock.wall_ms);
                }
                kind::SYNCED => {
                    let status = codec::decode(&body)?;
                    let members = &mut self.cx.members;
                    self.sync.on_peer_sync_status(members, stream, status);
                }
                kind::BACKLOG => {
                    let is_synced = self.sync_state.is_synced();
                    let now = self.cx.io.last_input;
                    self.sync.await_backlog(stream, is_synced, now);
                }
                kind::DONE => {
                    self.apply_deletions(peer, stream);
                    let is_synced = self.sync_state.is_synced();
                    self.sync.on_delta_complete(&mut self.cx, stream, is_synced);
                    self.end_if_complete(stream);
                }
                kind if kind >= codec::OPTIONAL_FROM => self.cx.io.counters.parts_skipped += 1,
                _ => return Err(Malformed("a part that does not belong on a sync stream")),
            }
        }

        Ok(())
    }

    /// Handles bygone dots: the peer knows them but has no record for them, so their records are
    /// deleted.
    fn on_bygone(&mut self, stream: StreamId, bygone: &Bygone) -> Result<(), Malformed> {
        for dots in &bygone.dots {
            let Some((state_type, ranges)) = self.store.replicated_dots(dots) else {
                continue;
            };
            if self.cx.config.roles.enforces(state_type.as_str()) {
                continue;
            }

            if let Some(exchange) = self.sync.exchanges.get_mut(&stream) {
                let entry_key = (state_type, dots.source.clone(), dots.epoch);
                exchange.deletions.add(&self.store, entry_key, &ranges)?;
            }
        }

        Ok(())
    }

    fn on_open(&mut self, stream: StreamId, open: ExchangeOpen) -> Result<(), Malformed> {
        self.store.observe_version(open.clock, self.cx.now);

        let Some(exchange) = self.sync.exchanges.get_mut(&stream) else {
            return Ok(());
        };

        let type_count = open.types.len().max(open.disabled.len());
        if exchange.peer_opening.is_some() || type_count > limits::TYPES_MAX {
            return Err(Malformed(
                "a second opening of one exchange, or one with too many types",
            ));
        }

        let inbound = exchange.inbound;
        let peer = exchange.peer.clone();
        let disabled = open.disabled.iter().map(Into::into).collect();
        self.cx.members.update_local(&peer, |member| {
            member.details_mut().disabled_types = disabled;
            member.is_unsynced = false;
        });
        exchange.peer_opening = Some(open);

        let sync_state = &mut self.sync_state;
        sync_state.purge_withdrawn(&mut self.cx, &self.store, &peer);

        if inbound {
            self.send_open(stream);
        }
        Ok(())
    }

    fn on_wants(&mut self, stream: StreamId, wants: Wants) -> Result<(), Malformed> {
        let Some(exchange) = self.sync.exchanges.get_mut(&stream) else {
            return Ok(());
        };

        let is_last = wants.last;
        exchange.add_wants(&mut self.unknown_roots, wants)?;

        // If this side's opening was caught in an outage, the delta would repeat the hand-offs
        // queued since. The next opening announces them.
        let backlog_since = self.disseminator.backlog_since(&exchange.peer);
        let backlog_age = backlog_since.map(|since| self.cx.now.time.since(since));
        let is_backlog_old = backlog_age.is_some_and(|age| age > self.cx.config.ping_timeout);
        let has_unannounced_backlog = is_backlog_old && !exchange.announced_backlog;

        // The delta would likewise repeat records that are in transit between the two nodes.
        let in_transit = &self.disseminator.in_transit;
        let has_records_in_transit = exchange.inbound
            && self.sync_state.is_synced()
            && in_transit.has_new_backlog_to(&self.cx, &exchange.peer);

        let would_repeat_records = has_unannounced_backlog || has_records_in_transit;
        if !exchange.is_peer_unsynced && would_repeat_records {
            self.sync.refuse(&mut self.cx.io, stream);
        } else if is_last {
            self.make_plan(stream);
            self.send_delta(stream);
        }
        Ok(())
    }

    fn on_claim_in_exchange(&mut self, peer: &NodeId, stream: StreamId, signed: &SignedClaim) {
        let Some(body) = signed.checked_body(self.cx.now) else {
            self.cx.io.counters.claims_refused += 1;
            return;
        };

        // The peer's member row supplies the status, if it is about the same incarnation.
        let exchange = self.sync.exchanges.get(&stream);
        let row = exchange
            .and_then(|exchange| exchange.peer_rows.get(&body.node_id))
            .filter(|row| (row.epoch, row.incarnation) == (body.epoch, body.incarnation));
        let is_absent = row.is_some_and(|row| row.standing.is_absent_unsigned());
        let origin = match row {
            Some(row) => ClaimOrigin::Row(row.standing, Duration::from_millis(row.since_ms)),
            None => ClaimOrigin::Relayed,
        };

        // A member's seed is about to spread the claim that follows its sync.
        let follows_sync = self.cx.members.get(&body.node_id).is_some_and(|member| {
            let is_same_run = member.status == NodeStatus::Alive && member.body.epoch == body.epoch;
            is_same_run && member.body.declines_jobs && !body.declines_jobs
        });
        let is_in_batch = follows_sync && !body.left && !self.cx.is_meshed();

        let outcome = self.on_claim(peer, signed, origin);

        // When a partition heals, the other nodes on this side must learn the claim too. A joining
        // node announces nothing, since it learns only what the other nodes already know. Dead
        // members are skipped, since a claim alone would revive them.
        let is_worth_announcing = outcome == ClaimOutcome::Changed && !is_absent && !is_in_batch;
        if is_worth_announcing && self.sync_state.is_synced() {
            let announcements = &mut self.swim.announcements;
            announcements.schedule(&mut self.cx, &body.node_id);
        }
    }

    /// Merges a slice of the delta. `decode_owned` decodes it in the form that signed types need.
    fn on_slice<K: AsRef<str>, B: AsRef<[u8]>>(
        &mut self,
        peer: &NodeId,
        stream: StreamId,
        batch: &RecordBatch<WireRecord<K, B>>,
        decode_owned: impl Fn() -> Result<RecordBatch, Malformed>,
    ) -> Result<(), Malformed> {
        self.cx.io.counters.records_synced += batch.records.len() as u64;

        let entry_key = batch.entry_key();
        let (state_type, ..) = &entry_key;
        let refused = if self.cx.config.signs(state_type.as_str()) {
            let owned_batch = decode_owned()?;
            self.verify_and_merge(peer, owned_batch)
        } else {
            self.merge_records(peer, batch, RecordPath::Direct)
        };

        if let Some(exchange) = self.sync.exchanges.get_mut(&stream) {
            let deletions = &mut exchange.deletions;
            deletions.on_records_received(&entry_key, &batch.records);

            if self.cx.config.roles.enforces(state_type.as_str()) {
                if !refused.is_empty() {
                    let orders = decode_owned()?;
                    let refused_orders = &mut exchange.refused_orders;
                    refused_orders.add(&self.store, &orders, &refused, self.cx.now);
                }
            } else if !exchange.is_peer_unsynced {
                self.correct_guesses(&entry_key, &batch.records);
            }
        }

        if !refused.is_empty()
            && let Some(exchange) = self.sync.exchanges.get_mut(&stream)
        {
            let refused_dots = refused.into_iter().collect();
            exchange.add_refused(entry_key, &refused_dots);
            if exchange.refused_range_count > REFUSED_RANGES_MAX {
                // The rest would be refused too. The records accepted so far are retained.
                self.sync.refuse(&mut self.cx.io, stream);
            }
        }

        Ok(())
    }

    /// Handles the coverage that follows the complete delta of a type. `spent_times` has, for each
    /// entry, the wall time since which its epoch has been over and has had no records.
    fn on_covers(
        &mut self,
        peer: &NodeId,
        stream: StreamId,
        covers: Covers,
        spent_times: SpentDates,
    ) -> Result<(), Malformed> {
        let entry_count = covers.vectors.len();
        let has_floor_per_entry = covers.floors.len() == entry_count;
        let has_too_many_times = spent_times.wall_ms.len() > entry_count;
        if !has_floor_per_entry || has_too_many_times {
            return Err(Malformed(
                "claims of coverage without their floors, or with too many dates",
            ));
        }
        if !self.cx.config.roles.trusts_coverage(&covers) {
            return Ok(());
        }
        let Some(exchange) = self.sync.exchanges.get_mut(&stream) else {
            return Ok(());
        };

        exchange.deletions.infer_from_coverage(&self.store, &covers);
        if !covers.vectors.is_empty() {
            exchange.has_received_vector_entries = true;
        }
        // Coverage that concerns pending deletions waits until those have been applied.
        if exchange.deletions.affects(&covers) {
            exchange.deletions.withhold(covers, spent_times);
            return Ok(());
        }

        self.apply_coverage(peer, stream, &covers);
        let store = &mut self.store;
        store.apply_spent_times(&covers.vectors, &spent_times, self.cx.now);
        Ok(())
    }

    /// Adds the covered dots to the version vector.
    pub(super) fn apply_coverage(&mut self, peer: &NodeId, stream: StreamId, covers: &Covers) {
        let Some(exchange) = self.sync.exchanges.get(&stream) else {
            return;
        };
        let is_peer_synced = !exchange.is_peer_unsynced;

        let mut vectors = BTreeMap::<StateType, Vector>::new();
        for dots in &covers.vectors {
            let Some((state_type, mut ranges)) = self.store.replicated_dots(dots) else {
                continue;
            };
            let source = &dots.source;
            let epoch = dots.epoch;
            if self.cx.members.is_beyond_claim(source, epoch)
                || forgotten::is_dropped(self, &dots.state_type, source, epoch)
            {
                continue;
            }

            if self.store.is_at_entry_limit() {
                let members = &self.cx.members;
                intake::reserve_entry(&mut self.store, members, &state_type, source, epoch);
            }

            let entry_key = (state_type, source.clone(), epoch);
            if let Some(refused) = exchange.refused.get(&entry_key) {
                ranges = ranges.minus(refused);
            }

            // Parts of an entry that do not ascend are ignored, and come again in a later exchange.
            let (state_type, source, epoch) = entry_key;
            let vector = vectors.entry(state_type).or_default();
            vector.entry((source, epoch)).or_default().append(&ranges);
        }

        let mut latest_forged_epoch = None;
        for (state_type, vector) in &vectors {
            let forged_epoch = self.store.cover(state_type, vector, self.cx.now);
            latest_forged_epoch = latest_forged_epoch.max(forged_epoch);
        }

        if is_peer_synced {
            for (state_type, vector) in &vectors {
                self.restored.guesses.forget_covered(state_type, vector);
            }
        }

        for (dots, &floor) in covers.vectors.iter().zip(&covers.floors) {
            let state_type = StateType::from(&dots.state_type);
            let source = &dots.source;
            self.store
                .raise_floor(&state_type, source, dots.epoch, floor);
        }

        if !vectors.is_empty() {
            self.sync_state.mark_changed(self.cx.now.time);
        }
        if let Some(epoch) = latest_forged_epoch {
            self.raise_epoch_for_records(peer, epoch);
        }
    }
}

fn carries_state(part_kind: u8) -> bool {
    matches!(
        part_kind,
        kind::RECORDS | kind::PACKED | kind::COVERS | kind::DONE
    )
}

impl PushPull {
    fn inbound(&self) -> impl Iterator<Item = &Exchange> {
        self.exchanges.values().filter(|exchange| exchange.inbound)
    }

    /// Returns whether another inbound exchange fits. At the limit, an old one may be aborted for
    /// it.
    fn free_inbound_slot(&mut self, cx: &mut Context) -> bool {
        if self.inbound().count() < limits::EXCHANGES_MAX {
            return true;
        }

        self.abort_oldest_inbound(cx)
    }

    /// Delays the wants, or the delta would repeat the batches that are about to arrive.
    fn await_backlog(&mut self, stream: StreamId, is_synced: bool, now: Time) {
        let delay = if is_synced {
            BACKLOG_DELAY
        } else {
            UNSYNCED_BACKLOG_DELAY
        };

        let Some(exchange) = self.exchanges.get_mut(&stream) else {
            return;
        };

        // Only the first announcement counts, so that a peer cannot postpone the wants
        // indefinitely.
        let is_first_announcement = exchange.request_not_before == exchange.started_at;
        if is_first_announcement {
            exchange.request_not_before = now + delay;
        }
    }

    fn add_types(&mut self, stream: StreamId, additional: MoreTypes) -> Result<(), Malformed> {
        let Some(exchange) = self.exchanges.get_mut(&stream) else {
            return Ok(());
        };

        let reason = "further types without an opening, or too many";
        let Some(open) = &mut exchange.peer_opening else {
            return Err(Malformed(reason));
        };
        if open.types.len() + additional.types.len() > limits::ALL_TYPES_MAX {
            return Err(Malformed(reason));
        }

        open.types.extend(additional.types);
        Ok(())
    }

    fn set_peer_retirements(&mut self, stream: StreamId, retirements: PeerRetirements) {
        if let Some(exchange) = self.exchanges.get_mut(&stream) {
            exchange.peer_retirements = Some(retirements);
        }
    }

    fn on_peer_sync_status(
        &mut self,
        members: &mut Members,
        stream: StreamId,
        SyncStatus { synced }: SyncStatus,
    ) {
        if let Some(exchange) = self.exchanges.get_mut(&stream) {
            exchange.is_peer_unsynced = !synced;
            members.update_local(&exchange.peer, |member| member.is_unsynced = !synced);
        }
    }
}
