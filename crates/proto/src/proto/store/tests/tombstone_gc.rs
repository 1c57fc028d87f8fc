//! Tombstone collection at arbitrary times, with arbitrary absences: deleted records must not
//! return, others must not vanish, and stores must converge. Epochs stay fixed, since a republished
//! record counts as a new write.

use proptest::prelude::*;

use super::{add_dots, model::*};
use crate::{
    proto::{
        store::*,
        testing::{cases, support::id},
    },
    types::state::Options,
};

/// Byte limits so low that a few records are split over several batches or slices.
const BATCH_BYTES_MAX: usize = 40;
const SLICE_BYTES_MAX: usize = 30;
/// Enough slices to complete any exchange.
const ALL_SLICES: usize = 99;
/// Enough exchanges between random pairs for all stores to converge.
const CONVERGENCE_ROUNDS: usize = 150;

#[derive(Clone, Debug)]
enum Step {
    Put {
        node: usize,
        per_node: bool,
        key: u8,
    },
    Remove {
        node: usize,
        per_node: bool,
        key: u8,
    },
    /// Sends unsent writes to some stores only.
    Disseminate { node: usize, to: u8 },
    Exchange {
        from: usize,
        to: usize,
        per_node: bool,
        slices: usize,
    },
    /// Collects all tombstones after syncing with their writers, which in practice happens long
    /// before.
    CollectTombstones { node: usize },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let node = || 0..NAMES.len();
    let write_fields = || (node(), any::<bool>(), 0..3_u8);

    let put = write_fields().prop_map(|(node, per_node, key)| Step::Put {
        node,
        per_node,
        key,
    });
    let remove = write_fields().prop_map(|(node, per_node, key)| Step::Remove {
        node,
        per_node,
        key,
    });

    let slices = prop_oneof![1 => 0..3_usize, 2 => Just(ALL_SLICES)];
    let exchange_fields = (node(), node(), any::<bool>(), slices);
    let exchange = exchange_fields.prop_map(|(from, to, per_node, slices)| Step::Exchange {
        from,
        to,
        per_node,
        slices,
    });

    let step = prop_oneof![
        8 => put,
        6 => remove,
        4 => (node(), any::<u8>()).prop_map(|(node, to)| Step::Disseminate { node, to }),
        8 => exchange,
        4 => node().prop_map(|node| Step::CollectTombstones { node }),
    ];
    prop::collection::vec(step, 0..60)
}

/// A write, and the values under its key that the writer knew.
#[derive(Debug)]
struct Write {
    conflict_key: ConflictKey,
    /// The version and the source, by which the greatest write wins.
    rank: (u64, String),
    /// `None` for a removal.
    value: Option<Bytes>,
    known_values: BTreeSet<Bytes>,
}

struct WrittenValue {
    conflict_key: ConflictKey,
    value: Bytes,
}

pub(super) struct GcWorld {
    pub(super) stores: Vec<Store>,
    writes: Vec<Write>,
    /// Each value with its key, by the dots under which it has been known.
    values: BTreeMap<Dot, WrittenValue>,
}

impl GcWorld {
    pub(super) fn new() -> Self {
        let stores = NAMES.iter().map(|name| {
            let mut store = store(name);
            store.config.tombstone_ttl = Duration::ZERO;
            store
        });

        Self {
            stores: stores.collect(),
            writes: Vec::new(),
            values: BTreeMap::new(),
        }
    }

    /// The values under a key that a node knows, visible or not.
    fn known_values(&self, node: usize, conflict_key: &ConflictKey) -> BTreeSet<Bytes> {
        let dots = dots_of(&self.stores[node]);

        let mut known_values = BTreeSet::new();
        for (dot, written) in &self.values {
            if written.conflict_key == *conflict_key && dots.contains(dot) {
                known_values.insert(written.value.clone());
            }
        }

        known_values
    }

    /// Remembers the dots under which a node's own values are known by now.
    fn track_own_values(&mut self, node: usize) {
        let source = id(NAMES[node]);
        let epoch = self.stores[node].config.epoch;

        for state_type in [shared_type(), per_node_type()] {
            let Some(table) = self.stores[node].tables.get(&state_type) else {
                continue;
            };

            let type_name = name_of(&state_type);
            let records = table.records_in_epoch(&source, epoch);
            for stored in records.filter(|stored| !stored.is_deleted()) {
                let conflict_key = ConflictKey::new(type_name, stored.key(), NAMES[node]);
                let dot = Dot::new(type_name, NAMES[node], epoch, stored.seq());
                let value = Bytes::copy_from_slice(stored.value());
                self.values.insert(
                    dot,
                    WrittenValue {
                        conflict_key,
                        value,
                    },
                );
            }
        }
    }

    /// Writes a unique value to a key, or without `is_put` removes the key.
    fn write(&mut self, node: usize, per_node: bool, key: u8, is_put: bool) {
        let state_type = type_for(per_node);
        let key = key.to_string();
        let conflict_key = ConflictKey::new(name_of(&state_type), &key, NAMES[node]);
        let known_values = self.known_values(node, &conflict_key);

        let store = &mut self.stores[node];
        let effects = &mut Vec::new();
        let unique_number = 1_000 + self.writes.len() as u64;
        let value = is_put.then(|| value(unique_number));
        if let Some(value) = value.clone() {
            let options = Options::default();
            store.put(&state_type, &key, value, options, now_at(0), effects);
        } else {
            let removed = store.remove(&state_type, &key, now_at(0), effects);
            if removed.is_none() {
                return;
            }
        }

        let rank = (store.clock(), NAMES[node].to_owned());
        self.writes.push(Write {
            conflict_key,
            rank,
            value,
            known_values,
        });
        self.track_own_values(node);
    }

    /// Sends the delta in slices, then the bygone dots (those without a record) and the dots that
    /// the delta covers.
    fn exchange(&mut self, from: usize, to: usize, state_type: &StateType, slices: usize) {
        let initial_vector = self.stores[to].vector(state_type);
        let mut peer_vector = initial_vector.clone();

        for _ in 0..slices {
            let (batches, has_more) =
                self.stores[from].delta(state_type, &peer_vector, SLICE_BYTES_MAX, now_at(0));
            for batch in batches {
                add_dots(&mut peer_vector, &batch);
                self.stores[to].merge(&batch, now_at(0), &mut Vec::new());
            }

            if !has_more {
                self.finish_exchange(from, to, state_type, &initial_vector, &peer_vector);
                return;
            }
        }
    }

    fn finish_exchange(
        &mut self,
        from: usize,
        to: usize,
        state_type: &StateType,
        initial_vector: &Vector,
        peer_vector: &Vector,
    ) {
        let mut skipped_sources = BTreeSet::new();
        if self.stores[from].is_below_floor(state_type, peer_vector) {
            let (bygone_dots, cursor) =
                self.stores[from].bygone_dots(state_type, initial_vector, None);
            assert_eq!(cursor, None);

            for dots in bygone_dots {
                // Only the owner reports on a per-node record.
                if state_type.is_per_node() && dots.source != id(NAMES[from]) {
                    skipped_sources.insert(dots.source);
                    continue;
                }

                let entry = (&dots.source, dots.epoch);
                let with_tombstones = false;
                for range in Ranges::from_wire(&dots.ranges).unwrap().iter() {
                    self.stores[to].drop_bygone(state_type, entry, range, with_tombstones);
                }
            }
        }

        let mut covered_dots = self.stores[from].vector(state_type);
        covered_dots.retain(|(source, _), _| !skipped_sources.contains(source));
        self.stores[to].cover(state_type, &covered_dots, now_at(0));

        for (source, epoch) in covered_dots.keys() {
            let floor = self.stores[from].floor(state_type, source, *epoch);
            self.stores[to].raise_floor(state_type, source, *epoch, floor);
        }
    }

    /// Repairs divergence between stores with equal vectors.
    fn repair(&mut self, from: usize, to: usize, state_type: &StateType) {
        let sender = &self.stores[from];
        let receiver = &self.stores[to];
        let peer_vector = receiver.vector(state_type);
        let have_equal_vectors = peer_vector == sender.vector(state_type);
        if !have_equal_vectors || receiver.digest(state_type) == sender.digest(state_type) {
            return;
        }

        let peer_stored = receiver.stored_dots_and_hashes(state_type);
        let peer = PeerReplica {
            id: &id(NAMES[to]),
            epoch: receiver.config.epoch,
            vector: &peer_vector,
            stored: &peer_stored,
        };
        let deleted_if_before_ms = None;
        let first_slot = 0;
        let page = sender.missing_despite_known_dots(
            state_type,
            peer,
            deleted_if_before_ms,
            first_slot,
            usize::MAX,
            now_at(0),
        );
        assert_eq!(page.next, None);

        let peer_entry = (peer.id, peer.epoch);
        let with_tombstones = true;
        for range in page.superseded.values().flat_map(Ranges::iter) {
            self.stores[from].drop_bygone(state_type, peer_entry, range, with_tombstones);
        }
        for batch in page.batches {
            self.stores[to].merge_known_dots(&batch, now_at(0), &mut Vec::new());
        }
    }

    fn step(&mut self, step: &Step) {
        match *step {
            Step::Put {
                node,
                per_node,
                key,
            }
            | Step::Remove {
                node,
                per_node,
                key,
            } => {
                let is_put = matches!(step, Step::Put { .. });
                self.write(node, per_node, key, is_put);
            }
            Step::Disseminate { node, to } => {
                while let Some((batch, _)) =
                    self.stores[node].take_unsent(BATCH_BYTES_MAX, now_at(0))
                {
                    for receiver in nodes_in(to).filter(|receiver| *receiver != node) {
                        self.stores[receiver].merge(&batch, now_at(0), &mut Vec::new());
                    }
                }
            }
            Step::Exchange {
                from,
                to,
                per_node,
                slices,
            } => {
                if from != to {
                    self.exchange(from, to, &type_for(per_node), slices);
                }
            }
            Step::CollectTombstones { node } => {
                for (from, per_node) in self.tombstone_writers(node) {
                    self.exchange(from, node, &type_for(per_node), ALL_SLICES);
                }
                self.stores[node].collect_tombstones(now_at(0));
            }
        }
    }

    /// The other nodes whose tombstones a node stores, each with whether the type is per-node.
    fn tombstone_writers(&self, node: usize) -> BTreeSet<(usize, bool)> {
        let mut writers = BTreeSet::new();
        for per_node in [false, true] {
            let Some(table) = self.stores[node].tables.get(&type_for(per_node)) else {
                continue;
            };

            let records = table.records_from(0).map(|(_, stored)| stored);
            for stored in records.filter(|stored| stored.is_deleted()) {
                let source = stored.source().as_str();
                let writer = NAMES.iter().position(|name| *name == source);
                if let Some(writer) = writer
                    && writer != node
                {
                    writers.insert((writer, per_node));
                }
            }
        }

        writers
    }

    /// Syncs all pairs repeatedly.
    pub(super) fn converge(&mut self, seed: u64) {
        let mut rng = fastrand::Rng::with_seed(seed);
        for _ in 0..CONVERGENCE_ROUNDS {
            let from = rng.usize(..NAMES.len());
            let to = rng.usize(..NAMES.len());
            if from == to {
                continue;
            }

            for state_type in [shared_type(), per_node_type()] {
                self.exchange(from, to, &state_type, ALL_SLICES);
                self.repair(from, to, &state_type);
            }
        }
    }

    fn check(&self) {
        for store in &self.stores {
            store.check();
        }
    }
}

mod slow {
    use super::*;

    #[test]
    fn stores_converge_without_resurrection_or_loss_whenever_tombstones_are_collected() {
        proptest!(ProptestConfig::with_cases(cases::count(500)), |(steps in steps(), order: u64)| {
            let mut world = GcWorld::new();
            for step in steps {
                world.step(&step);
                world.check();
            }

            world.converge(order);
            world.check();

            check_convergence(&world.stores)?;

            let rows = view_of(&world.stores[0]).into_iter();
            let visible_values = rows.map(|row| row.value).collect();
            check_no_resurrection(&world.writes, &visible_values)?;
            check_no_loss(&world.writes, &visible_values)?;
        });
    }

    fn check_convergence(stores: &[Store]) -> Result<(), TestCaseError> {
        for store in stores {
            prop_assert_eq!(view_of(store), view_of(&stores[0]));
            for state_type in [shared_type(), per_node_type()] {
                prop_assert_eq!(store.vector(&state_type), stores[0].vector(&state_type));
                prop_assert_eq!(store.digest(&state_type), stores[0].digest(&state_type));
            }
        }

        Ok(())
    }

    /// Checks that no value is visible that a write has knowingly replaced.
    fn check_no_resurrection(
        writes: &[Write],
        visible_values: &BTreeSet<Bytes>,
    ) -> Result<(), TestCaseError> {
        for write in writes {
            let resurrected = write.known_values.intersection(visible_values).next();
            prop_assert!(
                resurrected.is_none(),
                "{:?} is visible again, although {:?} replaced it",
                resurrected,
                write
            );
        }

        Ok(())
    }

    /// Checks that the value of each key's winning write is visible.
    fn check_no_loss(
        writes: &[Write],
        visible_values: &BTreeSet<Bytes>,
    ) -> Result<(), TestCaseError> {
        let mut winners: BTreeMap<&ConflictKey, &Write> = BTreeMap::new();
        for write in writes {
            let winner = winners.entry(&write.conflict_key).or_insert(write);
            if write.rank > winner.rank {
                *winner = write;
            }
        }

        for write in winners.values() {
            if let Some(value) = &write.value {
                prop_assert!(visible_values.contains(value), "{:?} was lost", write);
            }
        }

        Ok(())
    }
}
