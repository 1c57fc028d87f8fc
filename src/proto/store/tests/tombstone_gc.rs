//! Tombstone collection at arbitrary times, with arbitrary absences: deleted records must not
//! return, others must not vanish, and stores must converge. Epochs stay fixed, since a republished
//! record counts as a new write.

use proptest::prelude::*;

use super::model::*;
use crate::{
    Options,
    proto::{store::*, testing::support::id},
};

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
    Spread { node: usize, to: u8 },
    Exchange {
        from: usize,
        to: usize,
        per_node: bool,
        slices: usize,
    },
    /// Collects all tombstones after syncing with their writers, which in practice happens long
    /// before.
    Forget { node: usize },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let (node, key) = (|| 0..NAMES.len(), || 0..3_u8);
    let step = prop_oneof![
        8 => (node(), any::<bool>(), key()).prop_map(|(node, per_node, key)| Step::Put { node, per_node, key }),
        6 => (node(), any::<bool>(), key()).prop_map(|(node, per_node, key)| Step::Remove { node, per_node, key }),
        4 => (node(), any::<u8>()).prop_map(|(node, to)| Step::Spread { node, to }),
        8 => (node(), node(), any::<bool>(), prop_oneof![1 => 0..3_usize, 2 => Just(99)])
            .prop_map(|(from, to, per_node, slices)| Step::Exchange { from, to, per_node, slices }),
        4 => node().prop_map(|node| Step::Forget { node }),
    ];
    prop::collection::vec(step, 0..60)
}

/// Type, key, and of a per-node type its owner.
type Place = (bool, String, Option<usize>);

/// A write, and the values under its key that the writer knew.
#[derive(Debug)]
struct Write {
    place: Place,
    rank: (u64, String),
    value: Option<Bytes>,
    seen: BTreeSet<Bytes>,
}

pub(super) struct GcWorld {
    pub(super) stores: Vec<Store>,
    writes: Vec<Write>,
    /// Under which dots each value has been known.
    values: BTreeMap<Dot, (Place, Bytes)>,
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

    fn of(per_node: bool) -> StateType {
        if per_node { owned() } else { shared() }
    }

    /// The values under a key that a node knows, visible or not.
    fn known(&self, node: usize, conflict_key: &Place) -> BTreeSet<Bytes> {
        let dots = dots_of(&self.stores[node]);
        let known = self
            .values
            .iter()
            .filter(|(dot, (state_type, _))| state_type == conflict_key && dots.contains(*dot));
        known.map(|(_, (_, value))| value.clone()).collect()
    }

    /// Notes under which dots a node's own values are known by now.
    fn number(&mut self, node: usize) {
        for (per_node, state_type) in [(false, shared()), (true, owned())] {
            let (me, epoch) = (id(NAMES[node]), self.stores[node].config.epoch);
            let Some(table) = self.stores[node].tables.get(&state_type) else {
                continue;
            };
            for held in table
                .at(&me, epoch, 0, u64::MAX)
                .filter(|held| !held.is_deleted())
            {
                let conflict_key = (per_node, held.key().to_owned(), per_node.then_some(node));
                let dot = (
                    name_of(&state_type),
                    NAMES[node].to_owned(),
                    epoch,
                    held.seq(),
                );
                self.values
                    .insert(dot, (conflict_key, Bytes::copy_from_slice(held.value())));
            }
        }
    }

    fn write(&mut self, node: usize, per_node: bool, key: u8, put: bool) {
        let (state_type, key) = (Self::of(per_node), key.to_string());
        let conflict_key = (per_node, key.clone(), per_node.then_some(node));
        let seen = self.known(node, &conflict_key);
        let store = &mut self.stores[node];
        let value = put.then(|| value(1_000 + self.writes.len() as u64));
        let done = match &value {
            Some(value) => {
                store.put(
                    &state_type,
                    &key,
                    value.clone(),
                    Options::default(),
                    at(0),
                    &mut Vec::new(),
                );
                true
            }
            None => store
                .remove(&state_type, &key, at(0), &mut Vec::new())
                .is_some(),
        };
        if done {
            let rank = (store.clock(), NAMES[node].to_owned());
            self.writes.push(Write {
                place: conflict_key,
                rank,
                value,
                seen,
            });
            self.number(node);
        }
    }

    /// Sends the delta in slices, then the bygone dots and the coverage.
    fn exchange(&mut self, from: usize, to: usize, state_type: &StateType, slices: usize) {
        let initial_vector = self.stores[to].vector(state_type);
        let mut peer_vector = initial_vector.clone();
        for _ in 0..slices {
            let (batches, has_more) = self.stores[from].delta(state_type, &peer_vector, 30, at(0));
            for batch in batches {
                let known = peer_vector
                    .entry((batch.source.clone(), batch.epoch))
                    .or_default();
                batch
                    .records
                    .iter()
                    .for_each(|record| _ = known.insert(record.seq));
                self.stores[to].merge(&batch, at(0), &mut Vec::new());
            }
            if !has_more {
                self.conclude(from, to, state_type, &initial_vector, &peer_vector);
                return;
            }
        }
    }

    fn conclude(
        &mut self,
        from: usize,
        to: usize,
        state_type: &StateType,
        initial_vector: &Vector,
        peer_vector: &Vector,
    ) {
        let mut skipped_sources = BTreeSet::new();
        if self.stores[from].is_below_floor(state_type, peer_vector) {
            let (dots, next) = self.stores[from].bygone(state_type, initial_vector, None);
            assert_eq!(next, None);
            for dots in dots {
                // Only the owner reports on a register.
                if state_type.is_per_node() && dots.source != id(NAMES[from]) {
                    skipped_sources.insert(dots.source);
                    continue;
                }
                for range in Ranges::from_wire(&dots.ranges).unwrap().iter() {
                    self.stores[to].drop_bygone(
                        state_type,
                        (&dots.source, dots.epoch),
                        range,
                        false,
                    );
                }
            }
        }
        let mut claims = self.stores[from].vector(state_type);
        claims.retain(|(source, _), _| !skipped_sources.contains(source));
        self.stores[to].cover(state_type, &claims, at(0));
        for (source, epoch) in claims.keys() {
            let floor = self.stores[from].floor(state_type, source, *epoch);
            self.stores[to].raise_floor(state_type, source, *epoch, floor);
        }
    }

    /// Repairs divergence between stores with equal vectors.
    fn heal(&mut self, from: usize, to: usize, state_type: &StateType) {
        let peer_vector = self.stores[to].vector(state_type);
        if peer_vector == self.stores[from].vector(state_type)
            && self.stores[to].digest(state_type) != self.stores[from].digest(state_type)
        {
            let held = self.stores[to].holdings(state_type);
            let they = (&id(NAMES[to]), self.stores[to].config.epoch);
            let unheld = self.stores[from].unheld(
                state_type,
                (&peer_vector, &held, they),
                None,
                0,
                usize::MAX,
                at(0),
            );
            assert_eq!(unheld.next, None);
            for range in unheld.gone.values().flat_map(Ranges::iter) {
                self.stores[from].drop_bygone(state_type, they, range, true);
            }
            for batch in unheld.batches {
                self.stores[to].heal(&batch, at(0), &mut Vec::new());
            }
        }
    }

    fn step(&mut self, step: &Step) {
        match *step {
            Step::Put {
                node,
                per_node,
                key,
            } => self.write(node, per_node, key, true),
            Step::Remove {
                node,
                per_node,
                key,
            } => self.write(node, per_node, key, false),
            Step::Spread { node, to } => {
                while let Some((batch, _)) = self.stores[node].take_unspread(40, at(0)) {
                    for other in
                        (0..NAMES.len()).filter(|other| *other != node && to >> other & 1 == 1)
                    {
                        self.stores[other].merge(&batch, at(0), &mut Vec::new());
                    }
                }
            }
            Step::Exchange {
                from,
                to,
                per_node,
                slices,
            } if from != to => {
                self.exchange(from, to, &Self::of(per_node), slices);
            }
            Step::Exchange { .. } => {}
            Step::Forget { node } => {
                for (from, per_node) in self.was_forgotten(node) {
                    self.exchange(from, node, &Self::of(per_node), 99);
                }
                self.stores[node].collect(at(0));
            }
        }
    }

    /// The other sources whose tombstones a node stores.
    fn was_forgotten(&self, node: usize) -> BTreeSet<(usize, bool)> {
        let mut was_forgotten = BTreeSet::new();
        for per_node in [false, true] {
            let Some(table) = self.stores[node].tables.get(&Self::of(per_node)) else {
                continue;
            };
            for (_, held) in table.from(0).filter(|(_, held)| held.is_deleted()) {
                let writer = NAMES
                    .iter()
                    .position(|name| *name == held.source().as_str());
                was_forgotten.extend(
                    writer
                        .filter(|writer| *writer != node)
                        .map(|writer| (writer, per_node)),
                );
            }
        }
        was_forgotten
    }

    /// Syncs all pairs repeatedly.
    pub(super) fn settle(&mut self, seed: u64) {
        let mut rng = fastrand::Rng::with_seed(seed);
        for _ in 0..150 {
            let (from, to) = (rng.usize(..NAMES.len()), rng.usize(..NAMES.len()));
            for state_type in [shared(), owned()].iter().filter(|_| from != to) {
                self.exchange(from, to, state_type, 99);
                self.heal(from, to, state_type);
            }
        }
    }
}

mod slow {
    use super::*;

    #[test]
    fn stores_converge_without_resurrection_or_loss_whenever_tombstones_are_collected() {
        proptest!(crate::dev::cases::proptest(500), |(steps in steps(), order: u64)| {
            let mut world = GcWorld::new();
            for step in steps {
                world.step(&step);
                world.stores.iter().for_each(Store::check);
            }
            world.settle(order);
            world.stores.iter().for_each(Store::check);
            for store in &world.stores {
                prop_assert_eq!(view_of(store), view_of(&world.stores[0]));
                for state_type in [shared(), owned()] {
                    prop_assert_eq!(store.vector(&state_type), world.stores[0].vector(&state_type));
                    prop_assert_eq!(store.digest(&state_type), world.stores[0].digest(&state_type));
                }
            }
            let shown: BTreeSet<Bytes> = view_of(&world.stores[0]).into_iter().map(|row| row.5).collect();
            for write in &world.writes {
                let back = write.seen.intersection(&shown).next();
                prop_assert!(back.is_none(), "{:?} came back, which {:?} had seen", back, write);
            }
            let mut last: BTreeMap<&Place, &Write> = BTreeMap::new();
            for write in &world.writes {
                let held = last.entry(&write.place).or_insert(write);
                if write.rank > held.rank {
                    *held = write;
                }
            }
            for write in last.values() {
                let kept = write.value.as_ref().is_none_or(|value| shown.contains(value));
                prop_assert!(kept, "{:?} is gone", write);
            }
        });
    }
}
