//! Convergence under lost, repeated and aborted transfers: each store must match `model` after
//! every step.

use std::cmp::Reverse;

use proptest::prelude::*;

use super::model::*;
use crate::{
    Options, Value,
    proto::{store::*, testing::support::id},
    wire::message::RecordBatch,
};

#[derive(Clone, Debug)]
enum Step {
    Put {
        node: usize,
        per_node: bool,
        key: u8,
        ttl_ms: Option<u64>,
    },
    PutAs {
        node: usize,
        per_node: bool,
        key: u8,
        version: u64,
        number: u64,
        deleted: bool,
    },
    Remove {
        node: usize,
        per_node: bool,
        key: u8,
    },
    NewEpoch {
        node: usize,
    },
    /// Takes the unsent writes, which may or may not be delivered.
    Spread {
        node: usize,
        to: u8,
    },
    /// Delivers a sent batch, late or again.
    Arrive {
        sent: prop::sample::Index,
        to: usize,
    },
    Begin {
        from: usize,
        to: usize,
        per_node: bool,
    },
    /// Advances an exchange by a slice, or ends it with its coverage. An unfinished one counts as
    /// aborted.
    Go {
        exchange: prop::sample::Index,
    },
    Pass {
        ms: u64,
    },
    /// Converges, then waits until all tombstones are collected.
    Rest,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let (node, key) = (|| 0..3_usize, || 0..2_u8);
    let put_as = (
        node(),
        any::<bool>(),
        key(),
        1..12_u64,
        0..3_u64,
        prop::bool::weighted(0.3),
    );
    let step = prop_oneof![
        6 => (node(), any::<bool>(), key(), prop::option::weighted(0.3, 1..30_u64))
            .prop_map(|(node, per_node, key, ttl_ms)| Step::Put { node, per_node, key, ttl_ms }),
        6 => put_as.prop_map(|(node, per_node, key, version, number, deleted)| {
            Step::PutAs { node, per_node, key, version, number, deleted }
        }),
        3 => (node(), any::<bool>(), key()).prop_map(|(node, per_node, key)| Step::Remove { node, per_node, key }),
        1 => node().prop_map(|node| Step::NewEpoch { node }),
        8 => (node(), any::<u8>()).prop_map(|(node, to)| Step::Spread { node, to }),
        4 => (any::<prop::sample::Index>(), node()).prop_map(|(sent, to)| Step::Arrive { sent, to }),
        4 => (node(), node(), any::<bool>()).prop_map(|(from, to, per_node)| Step::Begin { from, to, per_node }),
        10 => any::<prop::sample::Index>().prop_map(|exchange| Step::Go { exchange }),
        2 => (1..20_u64).prop_map(|ms| Step::Pass { ms }),
        1 => Just(Step::Rest),
    ];
    prop::collection::vec(step, 0..80)
}

/// One direction of a push-pull.
#[derive(Debug)]
struct Exchange {
    from: usize,
    to: usize,
    of: StateType,
    theirs: Vector,
}

/// The stores, the messages in flight, and all writes so far.
struct World {
    stores: Vec<Store>,
    written: Vec<ModelRecord>,
    /// How many writes of each type, source and epoch there were.
    counts: BTreeMap<(&'static str, usize, u64), u64>,
    sent: Vec<RecordBatch>,
    exchanges: Vec<Exchange>,
    ms: u64,
}

impl World {
    fn new() -> Self {
        Self {
            stores: NAMES.into_iter().map(store).collect(),
            written: Vec::new(),
            counts: BTreeMap::new(),
            sent: Vec::new(),
            exchanges: Vec::new(),
            ms: 0,
        }
    }

    fn now(&self) -> Now {
        at(self.ms)
    }

    /// The writes whose dots a node knows.
    fn known(&self, node: usize) -> Vec<&ModelRecord> {
        let dots = dots_of(&self.stores[node]);
        self.written
            .iter()
            .filter(|record| dots.contains(&record.dot))
            .collect()
    }

    /// The record that a node's write under the key must beat.
    fn held(&self, node: usize, state_type: &StateType, key: &str) -> Option<&ModelRecord> {
        let owner = state_type.is_per_node().then(|| NAMES[node].to_owned());
        let conflict_key = (name_of(state_type), key.to_owned(), owner);
        winners(self.known(node))
            .into_iter()
            .find(|record| record.place() == conflict_key)
    }

    fn note(
        &mut self,
        node: usize,
        state_type: &StateType,
        key: &str,
        (version, deleted, value): (u64, bool, Bytes),
        expires: Option<u64>,
    ) {
        let epoch = self.stores[node].config.epoch;
        let count = self
            .counts
            .entry((name_of(state_type), node, epoch))
            .or_insert(0);
        *count += 1;
        let dot = (name_of(state_type), NAMES[node].to_owned(), epoch, *count);
        let value = if deleted { Bytes::new() } else { value };
        self.written.push(ModelRecord {
            dot,
            key: key.into(),
            version,
            deleted,
            value,
            expires,
        });
    }

    fn arrive(&mut self, batch: &RecordBatch, to: usize) {
        let is_own = batch.source.as_str() == NAMES[to];
        let outcome = self.stores[to].merge(batch, at(self.ms), &mut Vec::new());
        assert!(
            outcome.refused.is_empty() && !outcome.forged && !(is_own && outcome.new_dots),
            "{outcome:?}"
        );
    }

    fn go(&mut self, exchange: usize) {
        let Exchange {
            from,
            to,
            of: state_type,
            theirs: peer_vector,
        } = &mut self.exchanges[exchange];
        let (from, to, state_type) = (*from, *to, state_type.clone());
        let (batches, more) = self.stores[from].delta(&state_type, peer_vector, 40, at(self.ms));
        for batch in &batches {
            let known = peer_vector
                .entry((batch.source.clone(), batch.epoch))
                .or_default();
            batch
                .records
                .iter()
                .for_each(|record| _ = known.insert(record.seq));
        }
        for batch in batches {
            self.arrive(&batch, to);
            self.sent.push(batch);
        }
        if !more {
            let claims = self.stores[from].vector(&state_type);
            let forged = self.stores[to].cover(&state_type, &claims, at(self.ms));
            assert_eq!(forged, None);
            self.exchanges.swap_remove(exchange);
        }
    }

    fn begin(&mut self, from: usize, to: usize, state_type: StateType) {
        let peer_vector = self.stores[to].vector(&state_type);
        self.exchanges.push(Exchange {
            from,
            to,
            of: state_type,
            theirs: peer_vector,
        });
    }

    /// Runs exchanges between all pairs until nothing changes.
    fn settle(&mut self) {
        self.exchanges.clear();
        for _ in 0..2 {
            for (from, to) in [(0, 1), (1, 0), (1, 2), (2, 1), (0, 2), (2, 0)] {
                for state_type in [shared(), owned()] {
                    self.begin(from, to, state_type);
                    while !self.exchanges.is_empty() {
                        self.go(0);
                    }
                }
            }
        }
    }

    fn pass(&mut self, ms: u64) {
        self.ms += ms;
        // Expiring records are delivered at once, since a delay would shift their expiry.
        self.sent
            .retain(|batch| batch.records.iter().all(|record| record.ttl_ms.is_none()));
        for store in &mut self.stores {
            store.expire(at(self.ms), &mut Vec::new());
        }
    }

    #[expect(clippy::too_many_lines, reason = "one arm for each step")]
    fn step(&mut self, step: &Step) {
        let now = self.now();
        let state_type = |per_node| if per_node { owned() } else { shared() };
        match *step {
            Step::Put {
                node,
                per_node,
                key,
                ttl_ms,
            } => {
                let (state_type, key, value) =
                    (state_type(per_node), key.to_string(), value(u64::from(key)));
                let ttl = ttl_ms.map(Duration::from_millis);
                let options = Options { ttl, urgent: false };
                let state = self.stores[node].put(
                    &state_type,
                    &key,
                    value.clone(),
                    options,
                    now,
                    &mut Vec::new(),
                );
                let latest = self.known(node).iter().map(|record| record.version).max();
                assert!(
                    latest.is_none_or(|latest| state.version > latest),
                    "it must win over all it has seen"
                );
                let expires = ttl_ms.map(|ttl| self.ms + ttl);
                self.note(
                    node,
                    &state_type,
                    &key,
                    (state.version, false, value),
                    expires,
                );
            }
            Step::PutAs {
                node,
                per_node,
                key,
                version,
                number,
                deleted,
            } => {
                let (state_type, key, value) =
                    (state_type(per_node), key.to_string(), value(number));
                let encoded = if deleted {
                    Value::NIL
                } else {
                    Value::from_checked(value.clone())
                };
                let mut state = SyncableState::new(
                    state_type.clone(),
                    key.clone(),
                    encoded,
                    version,
                    id(NAMES[node]),
                );
                state.deleted = deleted;
                let said = (
                    version,
                    NAMES[node].to_owned(),
                    deleted,
                    if deleted { Bytes::new() } else { value.clone() },
                );
                // An expiring record is not replaced at an equal version: nodes where it has
                // expired would disagree.
                let wins = self.held(node, &state_type, &key).is_none_or(|held| {
                    let held_said = (
                        held.version,
                        held.dot.1.clone(),
                        held.deleted,
                        held.value.clone(),
                    );
                    let ends = held.expires.is_some() && held_said.1 == said.1;
                    if per_node || ends {
                        version > held.version
                    } else {
                        said > held_said
                    }
                });
                assert_eq!(self.stores[node].put_as(state, now, &mut Vec::new()), wins);
                if wins {
                    self.note(node, &state_type, &key, (version, deleted, value), None);
                }
            }
            Step::Remove {
                node,
                per_node,
                key,
            } => {
                let (state_type, key) = (state_type(per_node), key.to_string());
                let live = self
                    .held(node, &state_type, &key)
                    .is_some_and(|held| held.is_live(self.ms));
                let removed = self.stores[node].remove(&state_type, &key, now, &mut Vec::new());
                assert_eq!(removed.is_some(), live);
                if live {
                    let version = self.stores[node].clock();
                    self.note(node, &state_type, &key, (version, true, Bytes::new()), None);
                }
            }
            Step::NewEpoch { node } => {
                let old = self.stores[node].config.epoch;
                let mut own: Vec<ModelRecord> =
                    winners(self.known(node)).into_iter().cloned().collect();
                own.retain(|record| record.dot.1 == NAMES[node] && record.dot.2 == old);
                own.sort_by_key(|record| record.dot.clone());
                self.stores[node].new_epoch(old + 1, now);
                for w in own {
                    let state_type = if w.dot.0 == "owned" {
                        owned()
                    } else {
                        shared()
                    };
                    self.note(
                        node,
                        &state_type,
                        &w.key,
                        (w.version, w.deleted, w.value),
                        w.expires,
                    );
                }
            }
            Step::Spread { node, to } => {
                while let Some((batch, _)) = self.stores[node].take_unspread(40, now) {
                    for other in
                        (0..NAMES.len()).filter(|other| *other != node && to >> other & 1 == 1)
                    {
                        self.arrive(&batch, other);
                    }
                    self.sent.push(batch);
                }
            }
            Step::Arrive { sent, to } => {
                if !self.sent.is_empty() {
                    let batch = sent.get(&self.sent).clone();
                    self.arrive(&batch, to);
                }
            }
            Step::Begin { from, to, per_node } if from != to => {
                self.begin(from, to, state_type(per_node))
            }
            Step::Begin { .. } => {}
            Step::Go { exchange } => {
                if !self.exchanges.is_empty() {
                    self.go(exchange.index(self.exchanges.len()));
                }
            }
            Step::Pass { ms } => self.pass(ms),
            Step::Rest => {
                self.settle();
                self.pass(TOMBSTONE_MS);
                self.pass(TOMBSTONE_MS);
                for store in &mut self.stores {
                    store.collect(at(self.ms));
                }
                // Only the dots remain of a key whose winner was collected.
                let gone: BTreeSet<_> = winners(&self.written)
                    .into_iter()
                    .filter(|record| !record.is_live(self.ms))
                    .map(ModelRecord::place)
                    .collect();
                self.written
                    .retain(|record| !gone.contains(&record.place()));
            }
        }
    }

    /// Checks that each node shows the winners among the writes that it knows.
    fn check(&self) {
        for (node, store) in self.stores.iter().enumerate() {
            store.check();
            assert_eq!(
                view_of(store),
                view(self.known(node), self.ms),
                "{}",
                NAMES[node]
            );
        }
    }
}

#[test]
fn an_expiring_record_is_not_replaced_at_an_equal_version() {
    let (mut a, mut late) = (store("a"), store("b"));
    let mut batches = Vec::new();
    let mut spread = |a: &mut Store| batches.extend(a.take_unspread(usize::MAX, at(0)));
    let ttl = Some(Duration::from_millis(5));
    let version = a
        .put(
            &shared(),
            "x",
            value(1),
            Options { ttl, urgent: false },
            at(0),
            &mut Vec::new(),
        )
        .version;
    spread(&mut a);
    let again = SyncableState::new(
        shared(),
        "x",
        Value::from_checked(value(2)),
        version,
        id("a"),
    );
    assert!(!a.put_as(again.clone(), at(0), &mut Vec::new()));
    let later = SyncableState {
        version: version + 1,
        ..again
    };
    assert!(a.put_as(later, at(0), &mut Vec::new()));
    spread(&mut a);
    // The first expires before the second arrives.
    for (batch, _) in &batches {
        late.merge(batch, at(0), &mut Vec::new());
        late.expire(at(5), &mut Vec::new());
    }
    assert_eq!(view_of(&late), view_of(&a));
}

mod slow {
    use super::*;

    #[test]
    fn each_store_keeps_the_greatest_known_record_despite_loss_and_repeats() {
        proptest!(crate::dev::cases::proptest(1_024), |(steps in steps())| {
            let mut world = World::new();
            for step in steps {
                world.step(&step);
                world.check();
            }
            world.settle();
            world.check();
            for (node, store) in world.stores.iter().enumerate() {
                prop_assert_eq!(view_of(store), view(&world.written, world.ms));
                for ((name, source, epoch), count) in &world.counts {
                    let state_type = if *name == "owned" { owned() } else { shared() };
                    prop_assert_eq!(store.ranges(&state_type, &id(NAMES[*source]), *epoch).to_wire(), [(1, *count)]);
                }
                for state_type in [shared(), owned()] {
                    prop_assert_eq!(store.digest(&state_type), world.stores[0].digest(&state_type), "{}", NAMES[node]);
                }
            }
        });
    }

    #[test]
    fn the_same_batches_in_any_order_and_any_number_make_the_same_store() {
        let shuffle = || prop::collection::vec(any::<u64>(), 64);
        proptest!(|(steps in steps(), first in shuffle(), again in shuffle())| {
            let mut world = World::new();
            for step in steps {
                if !matches!(step, Step::Pass { .. } | Step::Rest) {
                    world.step(&step);
                }
            }
            let arrived = |orders: [&Vec<u64>; 2]| {
                let mut reader = store("reader");
                for order in orders {
                    let mut batches: Vec<_> = world.sent.iter().zip(order.iter().cycle()).collect();
                    batches.sort_by_key(|(_, place)| Reverse(**place));
                    for (batch, _) in batches {
                        reader.merge(batch, at(world.ms), &mut Vec::new());
                    }
                }
                reader.check();
                reader
            };
            let (one, other) = (arrived([&first, &again]), arrived([&again, &first]));
            prop_assert_eq!(view_of(&one), view_of(&other));
            prop_assert_eq!(dots_of(&one), dots_of(&other));
            prop_assert_eq!([one.digest(&shared()), one.digest(&owned())], [other.digest(&shared()), other.digest(&owned())]);
        });
    }
}
