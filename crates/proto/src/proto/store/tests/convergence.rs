//! Convergence under lost, repeated and aborted transfers: each store must match `model` after
//! every step.

use std::cmp::Reverse;

use proptest::prelude::*;

use super::{add_dots, model::*};
use crate::{
    proto::{
        store::*,
        testing::{cases, support::id},
    },
    types::state::{Options, Value},
    wire::message::RecordBatch,
};

/// A byte limit so low that a few records are split over several batches or slices.
const SMALL_BYTES_MAX: usize = 40;

#[derive(Clone, Debug)]
enum Step {
    Put {
        node: usize,
        per_node: bool,
        key: u8,
        ttl_ms: Option<u64>,
    },
    PutState {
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
    /// Sends the unsent writes, which may or may not be delivered.
    Disseminate {
        node: usize,
        to: u8,
    },
    /// Delivers a sent batch, late or again.
    Deliver {
        sent: prop::sample::Index,
        to: usize,
    },
    BeginExchange {
        from: usize,
        to: usize,
        per_node: bool,
    },
    /// Advances an exchange by a slice, or ends it by adding the dots that the delta covers. An
    /// unfinished one counts as aborted.
    AdvanceExchange {
        exchange: prop::sample::Index,
    },
    AdvanceTime {
        ms: u64,
    },
    /// Converges, then waits until all tombstones are collected.
    CollectTombstones,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let node = || 0..3_usize;
    let key = || 0..2_u8;
    let index = any::<prop::sample::Index>;

    let ttl_ms = prop::option::weighted(0.3, 1..30_u64);
    let put_fields = (node(), any::<bool>(), key(), ttl_ms);
    let put = put_fields.prop_map(|(node, per_node, key, ttl_ms)| Step::Put {
        node,
        per_node,
        key,
        ttl_ms,
    });

    let deleted = prop::bool::weighted(0.3);
    let put_state_fields = (node(), any::<bool>(), key(), 1..12_u64, 0..3_u64, deleted);
    let put_state = put_state_fields.prop_map(|fields| {
        let (node, per_node, key, version, number, deleted) = fields;
        Step::PutState {
            node,
            per_node,
            key,
            version,
            number,
            deleted,
        }
    });

    let remove = (node(), any::<bool>(), key()).prop_map(|(node, per_node, key)| Step::Remove {
        node,
        per_node,
        key,
    });
    let begin_exchange = (node(), node(), any::<bool>())
        .prop_map(|(from, to, per_node)| Step::BeginExchange { from, to, per_node });

    let step = prop_oneof![
        6 => put,
        6 => put_state,
        3 => remove,
        1 => node().prop_map(|node| Step::NewEpoch { node }),
        8 => (node(), any::<u8>()).prop_map(|(node, to)| Step::Disseminate { node, to }),
        4 => (index(), node()).prop_map(|(sent, to)| Step::Deliver { sent, to }),
        4 => begin_exchange,
        10 => index().prop_map(|exchange| Step::AdvanceExchange { exchange }),
        2 => (1..20_u64).prop_map(|ms| Step::AdvanceTime { ms }),
        1 => Just(Step::CollectTombstones),
    ];
    prop::collection::vec(step, 0..80)
}

/// One direction of a push-pull.
#[derive(Debug)]
struct Exchange {
    from: usize,
    to: usize,
    state_type: StateType,
    peer_vector: Vector,
}

/// The part of a record that its writer chooses, apart from the key and the expiry.
struct WriteFields {
    version: u64,
    deleted: bool,
    value: Bytes,
}

/// Names a version vector entry.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ModelEntry {
    type_name: &'static str,
    node: usize,
    epoch: u64,
}

/// The stores, the messages in flight, and all writes so far.
struct World {
    stores: Vec<Store>,
    writes: Vec<ModelRecord>,
    /// The number of writes of each type, source and epoch.
    write_counts: BTreeMap<ModelEntry, u64>,
    sent: Vec<RecordBatch>,
    exchanges: Vec<Exchange>,
    now_ms: u64,
}

impl World {
    fn new() -> Self {
        Self {
            stores: NAMES.into_iter().map(store).collect(),
            writes: Vec::new(),
            write_counts: BTreeMap::new(),
            sent: Vec::new(),
            exchanges: Vec::new(),
            now_ms: 0,
        }
    }

    fn now(&self) -> Now {
        now_at(self.now_ms)
    }

    /// The writes whose dots a node knows.
    fn known_writes(&self, node: usize) -> Vec<&ModelRecord> {
        let dots = dots_of(&self.stores[node]);
        self.writes
            .iter()
            .filter(|record| dots.contains(&record.dot))
            .collect()
    }

    /// The record that a node's write under the key must beat.
    fn winner(&self, node: usize, state_type: &StateType, key: &str) -> Option<&ModelRecord> {
        let conflict_key = ConflictKey::new(name_of(state_type), key, NAMES[node]);
        winners(self.known_writes(node))
            .into_iter()
            .find(|record| record.conflict_key() == conflict_key)
    }

    fn record_write(
        &mut self,
        node: usize,
        state_type: &StateType,
        key: &str,
        fields: WriteFields,
        expires_ms: Option<u64>,
    ) {
        let WriteFields {
            version,
            deleted,
            value,
        } = fields;
        let type_name = name_of(state_type);
        let epoch = self.stores[node].config.epoch;

        let entry = ModelEntry {
            type_name,
            node,
            epoch,
        };
        let count = self.write_counts.entry(entry).or_insert(0);
        *count += 1;

        let dot = Dot::new(type_name, NAMES[node], epoch, *count);
        let value = if deleted { Bytes::new() } else { value };
        self.writes.push(ModelRecord {
            dot,
            key: key.into(),
            version,
            deleted,
            value,
            expires_ms,
        });
    }

    fn deliver(&mut self, batch: &RecordBatch, to: usize) {
        let is_own = batch.source.as_str() == NAMES[to];
        let outcome = self.stores[to].merge(batch, now_at(self.now_ms), &mut Vec::new());

        let has_new_own_dots = is_own && outcome.new_dots;
        assert!(outcome.refused.is_empty(), "{outcome:?}");
        assert!(!outcome.forged && !has_new_own_dots, "{outcome:?}");
    }

    fn advance_exchange(&mut self, index: usize) {
        let exchange = &mut self.exchanges[index];
        let Exchange { from, to, .. } = *exchange;
        let state_type = exchange.state_type.clone();

        let sender = &self.stores[from];
        let (batches, has_more) = sender.delta(
            &state_type,
            &exchange.peer_vector,
            SMALL_BYTES_MAX,
            now_at(self.now_ms),
        );
        for batch in &batches {
            add_dots(&mut exchange.peer_vector, batch);
        }

        for batch in batches {
            self.deliver(&batch, to);
            self.sent.push(batch);
        }

        if !has_more {
            let covered_dots = self.stores[from].vector(&state_type);
            let forged_epoch =
                self.stores[to].cover(&state_type, &covered_dots, now_at(self.now_ms));
            assert_eq!(forged_epoch, None);
            self.exchanges.swap_remove(index);
        }
    }

    fn begin_exchange(&mut self, from: usize, to: usize, state_type: StateType) {
        let peer_vector = self.stores[to].vector(&state_type);
        self.exchanges.push(Exchange {
            from,
            to,
            state_type,
            peer_vector,
        });
    }

    /// Runs exchanges between all pairs twice, after which nothing changes.
    fn converge(&mut self) {
        self.exchanges.clear();
        for _ in 0..2 {
            for (from, to) in [(0, 1), (1, 0), (1, 2), (2, 1), (0, 2), (2, 0)] {
                for state_type in [shared_type(), per_node_type()] {
                    self.begin_exchange(from, to, state_type);
                    while !self.exchanges.is_empty() {
                        self.advance_exchange(0);
                    }
                }
            }
        }
    }

    fn advance_time(&mut self, ms: u64) {
        self.now_ms += ms;

        // Expiring records are delivered immediately, since a delay would shift their expiry.
        self.sent
            .retain(|batch| batch.records.iter().all(|record| record.ttl_ms.is_none()));

        for store in &mut self.stores {
            store.expire(now_at(self.now_ms), &mut Vec::new());
        }
    }

    fn step(&mut self, step: &Step) {
        match *step {
            Step::Put {
                node,
                per_node,
                key,
                ttl_ms,
            } => self.put(node, &type_for(per_node), key, ttl_ms),
            Step::PutState {
                node,
                per_node,
                key,
                version,
                number,
                deleted,
            } => {
                let fields = WriteFields {
                    version,
                    deleted,
                    value: value(number),
                };
                self.put_state(node, &type_for(per_node), &key.to_string(), fields);
            }
            Step::Remove {
                node,
                per_node,
                key,
            } => self.remove(node, &type_for(per_node), &key.to_string()),
            Step::NewEpoch { node } => self.new_epoch(node),
            Step::Disseminate { node, to } => self.disseminate(node, to),
            Step::Deliver { sent, to } => {
                if !self.sent.is_empty() {
                    let batch = sent.get(&self.sent).clone();
                    self.deliver(&batch, to);
                }
            }
            Step::BeginExchange { from, to, per_node } => {
                if from != to {
                    self.begin_exchange(from, to, type_for(per_node));
                }
            }
            Step::AdvanceExchange { exchange } => {
                if !self.exchanges.is_empty() {
                    self.advance_exchange(exchange.index(self.exchanges.len()));
                }
            }
            Step::AdvanceTime { ms } => self.advance_time(ms),
            Step::CollectTombstones => self.collect_tombstones(),
        }
    }

    fn put(&mut self, node: usize, state_type: &StateType, key: u8, ttl_ms: Option<u64>) {
        let now = self.now();
        let value = value(u64::from(key));
        let key = key.to_string();
        let ttl = ttl_ms.map(Duration::from_millis);
        let options = Options { ttl, urgent: false };

        let store = &mut self.stores[node];
        let effects = &mut Vec::new();
        let state = store.put(state_type, &key, value.clone(), options, now, effects);

        let max_known_version = self
            .known_writes(node)
            .iter()
            .map(|record| record.version)
            .max();
        assert!(
            Some(state.version) > max_known_version,
            "a write must win over every record that its node knows"
        );

        let expires_ms = ttl_ms.map(|ttl| self.now_ms + ttl);
        let fields = WriteFields {
            version: state.version,
            deleted: false,
            value,
        };
        self.record_write(node, state_type, &key, fields, expires_ms);
    }

    fn put_state(&mut self, node: usize, state_type: &StateType, key: &str, fields: WriteFields) {
        let WriteFields {
            version,
            deleted,
            value,
        } = fields;
        let now = self.now();
        let source = NAMES[node];

        let encoded = if deleted {
            Value::NIL
        } else {
            Value::from_checked(value.clone())
        };
        let mut state = SyncableState::new(state_type.clone(), key, encoded, version, id(source));
        state.deleted = deleted;

        let should_win = match self.winner(node, state_type, key) {
            None => true,
            Some(stored) if state_type.is_per_node() => version > stored.version,
            // An expiring record is not replaced at an equal version: nodes where it has
            // expired would disagree.
            Some(stored) if stored.expires_ms.is_some() && stored.source() == source => {
                version > stored.version
            }
            Some(stored) => {
                let content = ModelContent {
                    version,
                    source: source.to_owned(),
                    deleted,
                    value: if deleted { Bytes::new() } else { value.clone() },
                };
                content > stored.content()
            }
        };

        let has_won = self.stores[node].put_state(state, now, &mut Vec::new());
        assert_eq!(has_won, should_win);

        if has_won {
            let fields = WriteFields {
                version,
                deleted,
                value,
            };
            self.record_write(node, state_type, key, fields, None);
        }
    }

    fn remove(&mut self, node: usize, state_type: &StateType, key: &str) {
        let now = self.now();
        let stored = self.winner(node, state_type, key);
        let was_live = stored.is_some_and(|stored| stored.is_live(self.now_ms));

        let removed = self.stores[node].remove(state_type, key, now, &mut Vec::new());
        assert_eq!(removed.is_some(), was_live);

        if was_live {
            let fields = WriteFields {
                version: self.stores[node].clock(),
                deleted: true,
                value: Bytes::new(),
            };
            self.record_write(node, state_type, key, fields, None);
        }
    }

    fn new_epoch(&mut self, node: usize) {
        let now = self.now();
        let old_epoch = self.stores[node].config.epoch;
        let mut own_records: Vec<ModelRecord> = winners(self.known_writes(node))
            .into_iter()
            .filter(|record| record.source() == NAMES[node] && record.epoch() == old_epoch)
            .cloned()
            .collect();
        own_records.sort_by_key(|record| record.dot.clone());

        self.stores[node].new_epoch(old_epoch + 1, now);

        for record in own_records {
            let state_type = type_named(record.dot.type_name);
            let fields = WriteFields {
                version: record.version,
                deleted: record.deleted,
                value: record.value,
            };
            self.record_write(node, &state_type, &record.key, fields, record.expires_ms);
        }
    }

    fn disseminate(&mut self, node: usize, receiver_mask: u8) {
        let now = self.now();
        while let Some((batch, _)) = self.stores[node].take_unsent(SMALL_BYTES_MAX, now) {
            for receiver in nodes_in(receiver_mask) {
                if receiver != node {
                    self.deliver(&batch, receiver);
                }
            }
            self.sent.push(batch);
        }
    }

    fn collect_tombstones(&mut self) {
        self.converge();

        // The first step turns the expiring records into tombstones, and the second outlasts those.
        self.advance_time(TOMBSTONE_TTL_MS);
        self.advance_time(TOMBSTONE_TTL_MS);
        for store in &mut self.stores {
            store.collect_tombstones(now_at(self.now_ms));
        }

        // Only the dots remain of a key whose winner was collected.
        let collected_keys: BTreeSet<_> = winners(&self.writes)
            .into_iter()
            .filter(|record| !record.is_live(self.now_ms))
            .map(ModelRecord::conflict_key)
            .collect();
        self.writes
            .retain(|record| !collected_keys.contains(&record.conflict_key()));
    }

    /// Checks that each node has the winners among the writes that it knows.
    fn check(&self) {
        for (node, store) in self.stores.iter().enumerate() {
            store.check();

            let expected = view(self.known_writes(node), self.now_ms);
            assert_eq!(view_of(store), expected, "{}", NAMES[node]);
        }
    }
}

#[test]
fn an_expiring_record_is_not_replaced_at_an_equal_version() {
    let mut a = store("a");
    let ttl = Some(Duration::from_millis(5));
    let options = Options { ttl, urgent: false };
    let effects = &mut Vec::new();
    let expiring = a.put(&shared_type(), "x", value(1), options, now_at(0), effects);
    let mut batches = Vec::new();
    batches.extend(a.take_unsent(usize::MAX, now_at(0)));

    let other_value = Value::from_checked(value(2));
    let mut state = SyncableState::new(shared_type(), "x", other_value, expiring.version, id("a"));
    assert!(!a.put_state(state.clone(), now_at(0), &mut Vec::new()));

    state.version += 1;
    assert!(a.put_state(state, now_at(0), &mut Vec::new()));
    batches.extend(a.take_unsent(usize::MAX, now_at(0)));

    // The first record expires before the second arrives.
    let mut b = store("b");
    for (batch, _) in &batches {
        b.merge(batch, now_at(0), &mut Vec::new());
        b.expire(now_at(5), &mut Vec::new());
    }
    assert_eq!(view_of(&b), view_of(&a));
}

mod slow {
    use super::*;

    #[test]
    fn each_store_keeps_the_greatest_known_record_despite_loss_and_repeats() {
        proptest!(ProptestConfig::with_cases(cases::count(1_024)), |(steps in steps())| {
            let mut world = World::new();
            for step in steps {
                world.step(&step);
                world.check();
            }

            world.converge();
            world.check();

            for (node, store) in world.stores.iter().enumerate() {
                prop_assert_eq!(view_of(store), view(&world.writes, world.now_ms));

                for (entry, count) in &world.write_counts {
                    let state_type = type_named(entry.type_name);
                    let known_dots = store.ranges(&state_type, &id(NAMES[entry.node]), entry.epoch);
                    prop_assert_eq!(known_dots.to_wire(), [(1, *count)]);
                }

                for state_type in [shared_type(), per_node_type()] {
                    let expected = world.stores[0].digest(&state_type);
                    prop_assert_eq!(store.digest(&state_type), expected, "{}", NAMES[node]);
                }
            }
        });
    }

    #[test]
    fn reordered_and_repeated_batches_produce_the_same_store() {
        let shuffle = || prop::collection::vec(any::<u64>(), 64);

        proptest!(|(steps in steps(), first_order in shuffle(), second_order in shuffle())| {
            let mut world = World::new();
            for step in steps {
                if !matches!(step, Step::AdvanceTime { .. } | Step::CollectTombstones) {
                    world.step(&step);
                }
            }

            let reader = merge_in_orders(&world, [&first_order, &second_order]);
            let other_reader = merge_in_orders(&world, [&second_order, &first_order]);

            prop_assert_eq!(view_of(&reader), view_of(&other_reader));
            prop_assert_eq!(dots_of(&reader), dots_of(&other_reader));
            for state_type in [shared_type(), per_node_type()] {
                prop_assert_eq!(reader.digest(&state_type), other_reader.digest(&state_type));
            }
        });
    }

    /// A new store that has merged all sent batches once for each list of sort keys.
    fn merge_in_orders(world: &World, orders: [&[u64]; 2]) -> Store {
        let mut reader = store("reader");
        for order in orders {
            let mut batches: Vec<_> = world.sent.iter().zip(order.iter().cycle()).collect();
            batches.sort_by_key(|(_, sort_key)| Reverse(**sort_key));
            for (batch, _) in batches {
                reader.merge(batch, now_at(world.now_ms), &mut Vec::new());
            }
        }

        reader.check();
        reader
    }
}
