//! Requests a peer's delta by sending the version vectors of the types whose digests differ, and
//! for a full comparison the stored dots. Also collects the peer's wants, within limits.

use std::collections::BTreeMap;

use super::{ENTRIES_MAX, Exchange, REFUSED_RANGES_MAX};
use crate::proto::membership::table::members::MEMBERS_MAX;
use crate::proto::records::expiry_guesses::ExpiryGuesses;
use crate::proto::unknown_roots::UnknownRoots;
use crate::proto::{Context, EntryKey, Protocol, Ranges, Store, Vector, store::BlockHashes};
use crate::wire::{DotSums, Dots, Malformed, Packet, StreamId, Wants, kind, limits};
use crate::{NodeId, types::state::StateType};

/// The maximum number of vector entries per frame, each up to about 250 bytes plus its ranges.
const ENTRIES_PER_FRAME: usize = 512;
/// The number of ranges, each up to 19 bytes, at which a frame is full.
const RANGES_PER_FRAME: usize = 16_384;
/// Longer entries are split, so that one more always fits in a nearly full frame.
pub(super) const RANGES_PER_ENTRY: usize = 16_384;
/// The number of lists that share the limit on ranges: vectors, stored dots and their hashes.
const LIST_KINDS: usize = 3;
/// The maximum number of ranges and hashes accepted per exchange, in all its entries.
const RANGES_MAX: usize = LIST_KINDS * RANGES_SENT_MAX;
/// The entries that a sender leaves unused, since splitting a long entry adds more.
const SPLIT_ENTRIES_MARGIN: usize = 64;
/// The maximum number of entries of stored dots sent per exchange. Stored dots and their hashes use
/// a quarter of `ENTRIES_MAX` each, less the margin, and vectors use the other two quarters.
const ENTRIES_SENT_MAX: usize = ENTRIES_MAX / 4 - SPLIT_ENTRIES_MARGIN;
/// The maximum number of vector entries sent per exchange.
const VECTOR_ENTRIES_SENT_MAX: usize = 2 * ENTRIES_SENT_MAX;
/// The maximum number of ranges or hashes sent per exchange in each of the three lists.
const RANGES_SENT_MAX: usize = 512 * 1024;
/// The part of an exchange's refused ranges that may be reported as known. The rest is left for the
/// records that the exchange itself refuses.
const REPORTED_REFUSED_RANGES_MAX: usize = REFUSED_RANGES_MAX / 2;
/// The digest of a type that the peer does not list.
const ABSENT_TYPE_DIGEST: u64 = 0;

/// The peer's wants so far. In `Wants`, `stays` has the hash of each vector entry's permanent
/// records, `held` the stored dots, and `sums` the hash of each block of those dots.
#[derive(Clone, Debug, Default)]
pub(super) struct PeerWants {
    wants: Wants,
    /// The number of ranges in `wants`.
    range_count: usize,
    /// Digests in the wants so far; only their number is checked.
    digest_count: usize,
}

impl PeerWants {
    pub(super) fn take(&mut self) -> Wants {
        std::mem::take(&mut self.wants)
    }

    fn extend(&mut self, frame: Wants) {
        let entries = frame.vectors.iter().chain(&frame.held);
        let range_count: usize = entries.map(|dots| dots.ranges.len()).sum();
        let hash_count: usize = frame.sums.iter().map(|entry| entry.blocks.len()).sum();
        self.range_count += range_count + hash_count;
        self.digest_count += frame.digests.len();

        let wants = &mut self.wants;
        wants.types.extend(frame.types);
        wants.compared.extend(frame.compared);
        wants.vectors.extend(frame.vectors);
        wants.stays.extend(frame.stays);
        wants.held.extend(frame.held);
        wants.sums.extend(frame.sums);
        if let Some(rows) = frame.members {
            wants.members.get_or_insert_default().extend(rows);
        }
    }

    fn exceeds_limits(&self) -> bool {
        let wants = &self.wants;
        let listed_types = wants.types.len().max(wants.compared.len());
        let type_count = listed_types.max(self.digest_count);
        let entry_count = wants.vectors.len() + wants.held.len() + wants.sums.len();
        let row_count = wants.members.as_ref().map_or(0, Vec::len);

        type_count > limits::ALL_TYPES_MAX
            || entry_count > ENTRIES_MAX
            || self.range_count > RANGES_MAX
            || row_count > MEMBERS_MAX
    }
}

impl Protocol {
    /// Sends the version vectors of the types whose digests differ.
    pub(super) fn send_wants(&mut self, stream: StreamId) {
        let Some(exchange) = self.sync.exchanges.get(&stream) else {
            return;
        };
        let types = self.types_to_request(exchange);

        let Some(exchange) = self.sync.exchanges.get_mut(&stream) else {
            return;
        };
        let store = &self.store;
        let now = self.cx.io.last_input;
        exchange.requested_at = Some(now);
        exchange.transfer.on_request_sent();

        let opening = exchange.peer_opening.as_ref();
        let members_differ = opening.is_some_and(|open| open.members != self.cx.members.hash());
        if members_differ && !exchange.sent_rows {
            exchange.send_rows(&mut self.cx);
        }

        let mut vectors = Vec::with_capacity(types.len());
        for state_type in &types {
            // For a type that roles protect, only the dots of stored records count as known.
            let is_enforced = self.cx.config.roles.enforces(state_type.as_str());
            let mut vector = if is_enforced {
                store.stored_dots(state_type)
            } else {
                store.vector(state_type)
            };

            // The peer can correct the expiry times that a restart has guessed.
            if !is_enforced {
                let guessed_dots = self.restored.guesses.guessed_dots(state_type);
                exchange.request_again(guessed_dots, state_type, &mut vector);
            }

            // The peer may have a valid signature for an orphan: a stored order whose signer is not
            // authorised.
            let orphans = self.guard.orphans.for_type(state_type);
            let orphan_dots = orphans.cloned().unwrap_or_default();
            exchange.request_again(orphan_dots, state_type, &mut vector);

            vectors.push((state_type.clone(), vector));
        }
        exchange.send_vectors(&mut self.cx, store, &self.unknown_roots, vectors);

        let divergence = &mut self.sync.divergence;
        let mut compared_types =
            divergence.begin_comparison(exchange, &self.cx.members, &types, now);
        exchange.send_stored_dots(&mut self.cx, store, &mut compared_types);

        let digests = types.iter().map(|state_type| store.digest(state_type));
        let wants = Wants {
            types: types.iter().map(Into::into).collect(),
            digests: digests.collect(),
            compared: compared_types.iter().map(Into::into).collect(),
            last: true,
            ..Wants::default()
        };
        exchange.queue_wants(&mut self.cx, &wants);
        exchange.finish_if_sent(&mut self.cx.io);
    }

    /// The types that differ, and that both sides can exchange now.
    fn types_to_request(&self, exchange: &Exchange) -> Vec<StateType> {
        let is_unverified = |state_type: &StateType| self.is_digest_insufficient(state_type);
        let mut types =
            exchange.differing_types(&self.store, &self.restored.guesses, is_unverified);

        let member = self.cx.members.get(&exchange.peer);
        let disabled = member.map(|member| &member.details().disabled_types);
        types.retain(|state_type| {
            let is_disabled_at_peer = disabled.is_some_and(|types| types.contains(state_type));
            if is_disabled_at_peer || self.sync_state.is_purging(state_type) {
                return false;
            }

            self.cx.agrees_on_signing(state_type, &exchange.peer)
        });

        types
    }

    /// Whether a type must be requested even if the digests are equal.
    fn is_digest_insufficient(&self, state_type: &StateType) -> bool {
        // The peer may have a valid signature for an orphan: a stored order whose signer is not
        // authorised.
        if self.guard.orphans.for_type(state_type).is_some() {
            return true;
        }

        // A joiner's first peer can choose which orders to withhold, and so can make its digest
        // match.
        self.cx.config.roles.enforces(state_type.as_str()) && !self.sync_state.is_synced()
    }
}

impl Exchange {
    /// The types, local or the peer's, for which the peer may have data that this node is missing.
    fn differing_types(
        &self,
        store: &Store,
        guesses: &ExpiryGuesses,
        is_unverified: impl Fn(&StateType) -> bool,
    ) -> Vec<StateType> {
        let peer_digests = self.peer_digests();

        let mut types = store.types();
        add_acceptable_new_types(&mut types, store, &peer_digests);

        types.retain(|state_type| {
            let peer_digest = peer_digests.get(state_type).copied();
            if store.digest(state_type) != peer_digest.unwrap_or(ABSENT_TYPE_DIGEST) {
                return true;
            }

            // Equal digests can hide a missing signature, a withheld order or another lease.
            if is_unverified(state_type) || self.comparison.has_differing_leases(state_type) {
                return true;
            }

            // Only a synced peer can correct the expiry times that a restart has guessed.
            !self.is_peer_unsynced && peer_digest.is_some() && guesses.has_type(state_type)
        });

        types
    }

    fn peer_digests(&self) -> BTreeMap<StateType, u64> {
        let Some(open) = &self.peer_opening else {
            return BTreeMap::new();
        };

        open.types
            .iter()
            .map(|(name, digest)| (StateType::from(name), *digest))
            .collect()
    }

    /// Sends version vectors, each entry with the hash of its stored records.
    fn send_vectors(
        &mut self,
        cx: &mut Context,
        store: &Store,
        unknown_roots: &UnknownRoots,
        mut vectors: Vec<(StateType, Vector)>,
    ) {
        let peer_hashes = self.report_refused_as_known(unknown_roots, &mut vectors);

        for frame in frames_of_dots(vectors, VECTOR_ENTRIES_SENT_MAX) {
            let permanent_hashes = frame
                .iter()
                .map(|dots| hash_to_send(store, &peer_hashes, dots))
                .collect();
            let wants = Wants {
                vectors: frame,
                stays: permanent_hashes,
                ..Wants::default()
            };
            self.queue_wants(cx, &wants);
        }
    }

    /// Reports unverifiable records from this peer as known, under the peer's own hash, so that it
    /// does not resend them in every exchange. Locally they stay unknown. Returns those hashes.
    fn report_refused_as_known(
        &mut self,
        unknown_roots: &UnknownRoots,
        vectors: &mut [(StateType, Vector)],
    ) -> BTreeMap<EntryKey, u64> {
        let mut peer_hashes = BTreeMap::new();

        let peer = self.peer.clone();
        for (entry_key, dots, peer_hash) in unknown_roots.suppressed_dots(&peer) {
            if self.refused_range_count + dots.len() > REPORTED_REFUSED_RANGES_MAX {
                continue;
            }

            let (state_type, source, epoch) = entry_key;
            let requested = vectors
                .iter_mut()
                .find(|(listed_type, _)| listed_type == state_type);
            let Some((_, vector)) = requested else {
                continue;
            };

            let known_dots = vector.entry((source.clone(), *epoch)).or_default();
            known_dots.union(dots);
            self.add_refused(entry_key.clone(), dots);
            peer_hashes.insert(entry_key.clone(), peer_hash);
        }

        peer_hashes
    }

    /// Sends the stored dots and block hashes of the types to compare. Drops the types of registers
    /// that do not fit.
    fn send_stored_dots(
        &mut self,
        cx: &mut Context,
        store: &Store,
        compared_types: &mut Vec<StateType>,
    ) {
        let mut vectors = Vec::new();
        let mut block_hashes = Vec::new();
        let mut total_entries = 0;
        let mut total_ranges = 0;

        // Registers go first, since they must fit completely.
        compared_types.sort_by_key(|state_type| !state_type.is_per_node());
        for state_type in std::mem::take(compared_types) {
            let stored = store.stored_dots_and_hashes(&state_type);
            let entry_count = stored.dots.len();
            let range_count: usize = stored.dots.values().map(Ranges::len).sum();

            // If a list of registers were truncated, the peer would treat the rest as withdrawn.
            let entries_fit = total_entries + entry_count <= ENTRIES_SENT_MAX;
            let ranges_fit = total_ranges + range_count <= RANGES_SENT_MAX;
            let fits = entries_fit && ranges_fit;
            if state_type.is_per_node() && !fits {
                continue;
            }

            total_entries += entry_count;
            total_ranges += range_count;
            vectors.push((state_type.clone(), stored.dots));
            block_hashes.push((state_type.clone(), stored.block_hashes));
            compared_types.push(state_type);
        }

        for frame in frames_of_dots(vectors, ENTRIES_SENT_MAX) {
            let wants = Wants {
                held: frame,
                ..Wants::default()
            };
            self.queue_wants(cx, &wants);
        }

        for frame in frames_of_block_hashes(block_hashes) {
            let wants = Wants {
                sums: frame,
                ..Wants::default()
            };
            self.queue_wants(cx, &wants);
        }
    }

    pub(super) fn queue_wants(&mut self, cx: &mut Context, wants: &Wants) {
        self.queue_frame(cx, Packet::with_part(kind::WANTS, wants));
    }

    /// Adds a frame of the peer's wants.
    pub(super) fn add_wants(
        &mut self,
        unknown_roots: &mut UnknownRoots,
        wants: Wants,
    ) -> Result<(), Malformed> {
        if self.peer_opening.is_none() || self.plan.is_some() {
            return Err(Malformed("wants before the opening or after their end"));
        }
        if wants.vectors.len() != wants.stays.len() {
            return Err(Malformed("vectors without the hashes of what is held"));
        }

        unknown_roots.store_permanent_hashes(&self.peer, &wants);
        for row in wants.members.iter().flatten() {
            self.peer_rows.insert(row.node_id.clone(), row.clone());
        }

        self.peer_wants.extend(wants);
        if self.peer_wants.exceeds_limits() {
            return Err(Malformed(
                "wants of more types, sources or members than a cluster may have",
            ));
        }

        Ok(())
    }
}

/// Appends the peer's types that this node does not store yet, and would accept.
fn add_acceptable_new_types(
    types: &mut Vec<StateType>,
    store: &Store,
    peer_digests: &BTreeMap<StateType, u64>,
) {
    let (built_in, user_defined): (Vec<_>, Vec<_>) = peer_digests
        .keys()
        .filter(|state_type| !store.has_type(state_type) && store.is_replicated(state_type))
        .cloned()
        .partition(StateType::is_built_in);

    // A peer can invent types, so only the built-in ones are exempt from the limit.
    types.extend(built_in);
    types.extend(user_defined.into_iter().take(store.capacity_for_types()));
}

/// The hash of an entry's permanent records, or the peer's own hash if this node has refused some.
fn hash_to_send(store: &Store, peer_hashes: &BTreeMap<EntryKey, u64>, dots: &Dots) -> u64 {
    let entry_key = dots.entry_key();
    if let Some(&peer_hash) = peer_hashes.get(&entry_key) {
        return peer_hash;
    }

    let (state_type, source, epoch) = &entry_key;
    store.permanent_hash(state_type, source, *epoch)
}

/// Whether the stored dots in a peer's wants stay below the limits at which it truncates them.
pub(super) fn is_stored_list_complete(wants: &Wants) -> bool {
    let range_count: usize = wants.held.iter().map(|dots| dots.ranges.len()).sum();
    wants.held.len() < ENTRIES_SENT_MAX && range_count < RANGES_SENT_MAX
}

/// Splits vectors into as few frames as possible. Dots beyond the limits are omitted; the peer
/// resends their records.
fn frames_of_dots(
    vectors: Vec<(StateType, Vector)>,
    max_entries: usize,
) -> impl Iterator<Item = Vec<Dots>> {
    let lists = vectors
        .into_iter()
        .flat_map(|(state_type, vector)| keyed_entries(state_type, vector))
        .take(max_entries)
        .map(|(key, dots)| (key, dots.to_wire()));

    split_into_frames(lists, RANGES_SENT_MAX, to_dots)
        .into_iter()
        .filter(|dots| !dots.is_empty())
}

fn frames_of_block_hashes(
    block_hashes: Vec<(StateType, BlockHashes)>,
) -> impl Iterator<Item = Vec<DotSums>> {
    let lists = block_hashes
        .into_iter()
        .flat_map(|(state_type, hashes)| keyed_entries(state_type, hashes))
        .map(|(key, blocks)| (key, blocks.into_iter().collect()));

    split_into_frames(lists, RANGES_SENT_MAX, to_block_hashes)
        .into_iter()
        .filter(|frame| !frame.is_empty())
}

/// Splits per-source lists into entries and groups those into frames that stay below 1 MiB. At most
/// `capacity` list items are included in all. The last frame is never full and may be empty.
pub(super) fn split_into_frames<E>(
    lists: impl Iterator<Item = (EntryKey, Vec<(u64, u64)>)>,
    mut capacity: usize,
    make_entry: impl Fn(&EntryKey, Vec<(u64, u64)>) -> E,
) -> Vec<Vec<E>> {
    let mut frames = Vec::new();
    let mut frame = Vec::new();
    let mut item_count = 0;
    for (key, mut list) in lists {
        list.truncate(capacity);
        capacity -= list.len();

        for chunk in list.chunks(RANGES_PER_ENTRY) {
            item_count += chunk.len();
            frame.push(make_entry(&key, chunk.to_vec()));
            if frame.len() >= ENTRIES_PER_FRAME || item_count >= RANGES_PER_FRAME {
                frames.push(std::mem::take(&mut frame));
                item_count = 0;
            }
        }
    }

    frames.push(frame);
    frames
}

/// Flattens a type's map by source and epoch into entries under their full keys.
pub(super) fn keyed_entries<V>(
    state_type: StateType,
    by_source: BTreeMap<(NodeId, u64), V>,
) -> impl Iterator<Item = (EntryKey, V)> {
    by_source.into_iter().map(move |(entry, value)| {
        let (source, epoch) = entry;
        let entry_key = (state_type.clone(), source, epoch);
        (entry_key, value)
    })
}

pub(super) fn to_dots((state_type, source, epoch): &EntryKey, ranges: Vec<(u64, u64)>) -> Dots {
    Dots::new(state_type, source, *epoch, ranges)
}

fn to_block_hashes((state_type, source, epoch): &EntryKey, blocks: Vec<(u64, u64)>) -> DotSums {
    DotSums {
        state_type: state_type.into(),
        source: source.clone(),
        epoch: *epoch,
        blocks,
    }
}
