//! Asks a peer for its delta: the version vectors of the types whose digests differ, and for a full
//! comparison the stored dots. Also collects the peer's wants, within limits.

use std::collections::BTreeMap;

use super::{ENTRIES_MAX, Exchange, REFUSED_MAX};
use crate::proto::membership::table::members::MEMBERS_MAX;
use crate::proto::records::expiry_guesses::ExpiryGuesses;
use crate::proto::unknown_roots::UnknownRoots;
use crate::proto::{Context, EntryKey, Protocol, Ranges, Store, Vector, store::BlockSums};
use crate::wire::{DotSums, Dots, Malformed, Packet, StreamId, Wants, kind, limits};
use crate::{NodeId, StateType, util::cold::ColdSort as _};

/// The most vector entries per frame, each up to about 250 bytes plus its ranges.
const ENTRIES_PER_FRAME: usize = 512;
/// The number of ranges, each up to 19 bytes, at which a frame is full.
const RANGES_PER_FRAME: usize = 16_384;
/// Longer entries are split, so that one more always fits in a nearly full frame.
pub(super) const RANGES_PER_ENTRY: usize = 16_384;
/// The most ranges and hashes accepted per exchange, in all its entries.
const RANGES_MAX: usize = 3 << 19;
/// A quarter of the limit, less a margin for split entries: vectors use two, stored dots and their
/// hashes one each.
const ENTRIES_SENT: usize = ENTRIES_MAX / 4 - 64;
/// A third of the limit each for vectors, stored dots and their hashes.
const RANGES_SENT: usize = RANGES_MAX / 3;

/// The peer's wants so far.
#[derive(Clone, Debug, Default)]
pub(super) struct PeerWants {
    wants: Wants,
    /// The number of ranges in `wants`.
    ranges: usize,
    /// Digests in the wants so far; only their number is checked.
    digests: usize,
}

impl PeerWants {
    pub(super) fn take(&mut self) -> Wants {
        std::mem::take(&mut self.wants)
    }
}

impl Protocol {
    /// Sends the version vectors of the types whose digests differ.
    pub(super) fn send_wants(&mut self, stream: StreamId) {
        let Some(exchange) = self.sync.exchanges.get(&stream) else {
            return;
        };
        let disabled = self
            .cx
            .members
            .get(&exchange.peer)
            .map(|member| &member.notes().disabled);
        let orphans = &self.guard.orphans;
        // The peer may have a valid signature for an orphan. A joiner's first peer can choose which
        // orders to withhold, and so can make its digest match.
        let is_doubted = |state_type: &StateType| {
            orphans.of_type(state_type).is_some()
                || self.cx.config.roles.enforces(state_type.as_str())
                    && !self.sync_state.is_synced()
        };
        let mut types = exchange.differing_types(&self.store, &self.restored.guesses, is_doubted);
        types.retain(|state_type| {
            disabled.is_none_or(|disabled| !disabled.contains(state_type))
                && self.cx.signs_alike(state_type, &exchange.peer)
                && !self.sync_state.is_purging(state_type)
        });
        let Some(exchange) = self.sync.exchanges.get_mut(&stream) else {
            return;
        };
        let store = &self.store;
        exchange.asked = Some(self.cx.io.entered);
        exchange.progress.note_asked();
        let members_differ = exchange
            .opened
            .as_ref()
            .is_some_and(|open| open.members != self.cx.members.hash());
        if members_differ && !exchange.sent_rows {
            exchange.send_rows(&mut self.cx);
        }
        let vector = |state_type: &StateType| {
            if self.cx.config.roles.enforces(state_type.as_str()) {
                store.held_dots(state_type)
            } else {
                store.vector(state_type)
            }
        };
        let mut vectors: Vec<_> = types
            .iter()
            .map(|state_type| (state_type.clone(), vector(state_type)))
            .collect();
        for (state_type, vector) in &mut vectors {
            if !self.cx.config.roles.enforces(state_type.as_str()) {
                exchange.ask_again_for(self.restored.guesses.dots(state_type), state_type, vector);
            }
            exchange.ask_again_for(
                orphans.of_type(state_type).cloned().unwrap_or_default(),
                state_type,
                vector,
            );
        }
        exchange.send_vectors(&mut self.cx, store, &self.unknown, vectors);
        let mut compared = self.sync.divergence.begin_to_compare(
            exchange,
            &self.cx.members,
            &types,
            self.cx.io.entered,
        );
        exchange.send_holdings(&mut self.cx, store, &mut compared);
        let wants = Wants {
            types: types.iter().map(Into::into).collect(),
            digests: types
                .iter()
                .map(|state_type| store.digest(state_type))
                .collect(),
            compared: compared.iter().map(Into::into).collect(),
            last: true,
            ..Wants::default()
        };
        exchange.frame_wants(&mut self.cx, &wants);
        exchange.finish_if_sent(&mut self.cx.io);
    }
}

impl Exchange {
    /// The types, local or the peer's, in which the peer may have something that this node lacks.
    fn differing_types(
        &self,
        store: &Store,
        guesses: &ExpiryGuesses,
        is_unverified: impl Fn(&StateType) -> bool,
    ) -> Vec<StateType> {
        let digests = self.opened.iter().flat_map(|open| &open.types);
        let theirs: BTreeMap<_, _> = digests
            .map(|(name, digest)| (StateType::from(name), *digest))
            .collect();
        let mut types = store.types();
        let new = theirs
            .keys()
            .filter(|state_type| !store.has_type(state_type) && store.is_kept(state_type));
        let (built_in, others): (Vec<_>, Vec<_>) = new.cloned().partition(StateType::is_built_in);
        types.extend(built_in);
        // Stay within the type limit, since the peer may have invented types.
        types.extend(others.into_iter().take(store.room_for_types()));
        types.retain(|state_type| {
            store.digest(state_type) != theirs.get(state_type).copied().unwrap_or(0)
                || is_unverified(state_type)
                || self.comparison.has_differing_leases(state_type)
                || !self.unsynced && theirs.contains_key(state_type) && guesses.has_type(state_type)
        });
        // Only a peer that has listed more types is known to accept more.
        if types.len() > limits::TYPES_MAX && theirs.len() <= limits::TYPES_MAX {
            types.retain(|state_type| theirs.contains_key(state_type));
        }
        types
    }

    /// Sends version vectors, each entry with the hash of its stored records.
    fn send_vectors(
        &mut self,
        cx: &mut Context,
        store: &Store,
        unknown_roots: &UnknownRoots,
        mut vectors: Vec<(StateType, Vector)>,
    ) {
        let refused = self.spare_refused(unknown_roots, &mut vectors);
        let stays = |dots: &Dots| {
            let entry_key = dots.entry_key();
            refused
                .get(&entry_key)
                .copied()
                .unwrap_or_else(|| store.stays(&entry_key.0, &entry_key.1, entry_key.2))
        };
        for vectors in frames_of_dots(vectors, 2 * ENTRIES_SENT) {
            let stays = vectors.iter().map(stays).collect();
            self.frame_wants(
                cx,
                &Wants {
                    vectors,
                    stays,
                    ..Wants::default()
                },
            );
        }
    }

    /// Presents unverifiable records from this peer as known, under the peer's own hash, so that it
    /// does not resend them in every exchange. Locally they stay unknown.
    fn spare_refused(
        &mut self,
        unknown_roots: &UnknownRoots,
        vectors: &mut [(StateType, Vector)],
    ) -> BTreeMap<EntryKey, u64> {
        let mut peer_hashes = BTreeMap::new();

        let peer = self.peer.clone();
        for (entry_key, dots, peer_hash) in unknown_roots.spared_by(&peer) {
            if self.refusals + dots.len() > REFUSED_MAX / 2 {
                continue;
            }
            let Some((_, vector)) = vectors
                .iter_mut()
                .find(|(state_type, _)| *state_type == entry_key.0)
            else {
                continue;
            };
            vector
                .entry((entry_key.1.clone(), entry_key.2))
                .or_default()
                .union(dots);
            self.note_refused(entry_key.clone(), dots);
            peer_hashes.insert(entry_key.clone(), peer_hash);
        }
        peer_hashes
    }

    /// Sends the stored dots and block hashes of the types to compare. Drops the types of registers
    /// that do not fit.
    fn send_holdings(&mut self, cx: &mut Context, store: &Store, compared: &mut Vec<StateType>) {
        let mut held = Vec::new();
        let mut sums = Vec::new();
        let mut entries = 0;
        let mut ranges = 0;
        compared.cold_sort_by_key(|state_type| !state_type.is_per_node());
        for state_type in std::mem::take(compared) {
            let holdings = store.holdings(&state_type);
            let more: usize = holdings.dots.values().map(Ranges::len).sum();
            // If a list of registers were truncated, the peer would take the rest as withdrawn.
            let fits =
                entries + holdings.dots.len() <= ENTRIES_SENT && ranges + more <= RANGES_SENT;
            if state_type.is_per_node() && !fits {
                continue;
            }
            entries += holdings.dots.len();
            ranges += more;
            held.push((state_type.clone(), holdings.dots));
            sums.push((state_type.clone(), holdings.sums));
            compared.push(state_type);
        }
        for held in frames_of_dots(held, ENTRIES_SENT) {
            self.frame_wants(
                cx,
                &Wants {
                    held,
                    ..Wants::default()
                },
            );
        }
        for sums in frames_of_sums(sums) {
            self.frame_wants(
                cx,
                &Wants {
                    sums,
                    ..Wants::default()
                },
            );
        }
    }

    pub(super) fn frame_wants(&mut self, cx: &mut Context, wants: &Wants) {
        self.frame(cx, Packet::of(kind::WANTS, wants));
    }

    /// Adds a frame of the peer's wants.
    pub(super) fn add_wants(
        &mut self,
        unknown_roots: &mut UnknownRoots,
        wants: Wants,
    ) -> Result<(), Malformed> {
        if self.opened.is_none() || self.plan.is_some() {
            return Err(Malformed("wants before the opening or after their end"));
        }
        if wants.vectors.len() != wants.stays.len() {
            return Err(Malformed("vectors without the hashes of what is held"));
        }
        unknown_roots.note_stays(&self.peer, &wants);

        let ranges: usize = wants
            .vectors
            .iter()
            .chain(&wants.held)
            .map(|dots| dots.ranges.len())
            .sum();
        let sums: usize = wants.sums.iter().map(|sums| sums.blocks.len()).sum();
        let theirs = &mut self.theirs.wants;
        theirs.types.extend(wants.types);
        self.theirs.digests += wants.digests.len();
        theirs.compared.extend(wants.compared);
        theirs.vectors.extend(wants.vectors);
        theirs.stays.extend(wants.stays);
        theirs.held.extend(wants.held);
        theirs.sums.extend(wants.sums);
        if let Some(rows) = wants.members {
            self.rows
                .extend(rows.iter().map(|row| (row.node_id.clone(), row.clone())));
            theirs.members.get_or_insert_default().extend(rows);
        }
        let rows = theirs.members.as_ref().map_or(0, Vec::len);
        self.theirs.ranges += ranges + sums;
        let entries = theirs.vectors.len() + theirs.held.len() + theirs.sums.len();
        let types = theirs
            .types
            .len()
            .max(self.theirs.digests)
            .max(theirs.compared.len());
        let vectors = entries > ENTRIES_MAX || self.theirs.ranges > RANGES_MAX;
        if types > limits::ALL_TYPES_MAX || vectors || rows > MEMBERS_MAX {
            return Err(Malformed(
                "wants of more types, sources or members than a cluster may have",
            ));
        }
        Ok(())
    }
}

/// Whether the stored dots in a peer's wants stay below the limits at which it cuts them short.
pub(super) fn lists_all_held(wants: &Wants) -> bool {
    let ranges: usize = wants.held.iter().map(|dots| dots.ranges.len()).sum();
    wants.held.len() < ENTRIES_SENT && ranges < RANGES_SENT
}

/// Cuts vectors into as few frames as possible. Dots beyond the limits are omitted; the peer
/// resends their records.
fn frames_of_dots(
    vectors: Vec<(StateType, Vector)>,
    max_entries: usize,
) -> impl Iterator<Item = Vec<Dots>> {
    let lists = vectors
        .into_iter()
        .flat_map(entries)
        .take(max_entries)
        .map(|(key, dots)| (key, dots.to_wire()));
    cut_into_frames(lists, RANGES_SENT, to_dots)
        .into_iter()
        .filter(|dots| !dots.is_empty())
}

fn frames_of_sums(block_hashes: Vec<(StateType, BlockSums)>) -> impl Iterator<Item = Vec<DotSums>> {
    let lists = block_hashes
        .into_iter()
        .flat_map(entries)
        .map(|(key, block_hashes)| (key, block_hashes.into_iter().collect()));
    let frames = cut_into_frames(lists, RANGES_SENT, |(state_type, source, epoch), blocks| {
        DotSums {
            state_type: state_type.into(),
            source: source.clone(),
            epoch: *epoch,
            blocks,
        }
    });
    frames
        .into_iter()
        .filter(|block_hashes| !block_hashes.is_empty())
}

/// Cuts per-source lists into entries and groups those into frames that stay below 1 MiB. Takes at
/// most `room` list items in all. The last frame is never full and may be empty.
pub(super) fn cut_into_frames<E>(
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

pub(super) fn entries<V>(
    (state_type, by_source): (StateType, BTreeMap<(NodeId, u64), V>),
) -> impl Iterator<Item = (EntryKey, V)> {
    by_source
        .into_iter()
        .map(move |((source, epoch), value)| ((state_type.clone(), source, epoch), value))
}

pub(super) fn to_dots((state_type, source, epoch): &EntryKey, ranges: Vec<(u64, u64)>) -> Dots {
    Dots::new(state_type, source, *epoch, ranges)
}
