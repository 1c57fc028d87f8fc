//! Convergence under lost, repeated and aborted transfers: each store must match `model` after
//! every step.

use std::cmp::Reverse;

use proptest::prelude::*;

use super::{add_dots, model::*};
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
    /// Sends the unsent writes, which may or may not be delivered.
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
    let node = || 0..3_usize;
    let key = || 0..2_u8;
    let index = any::<prop::sample::Index>;

    let ttl_ms = prop::option::weighted(0.3, 1..30_u64);
    let put = (node(), any::<bool>(), key(), ttl_ms).prop_map(|(node, per_node, key, ttl_ms)| {
        Step::Put {
            node,
            per_node,
            key,
            ttl_ms,
        }
    });

    let deleted = prop::bool::weighted(0.3);
    let put_as_fields = (node(), any::<bool>(), key(), 1..12_u64, 0..3_u64, deleted);
    let put_as =
        put_as_fields.prop_map(
            |(node, per_node, key, version, number, deleted)| Step::PutAs {
                node,
                per_node,
                key,
                version,
                number,
                deleted,
            },
        );

    let remove = (node(), any::<bool>(), key()).prop_map(|(node, per_node, key)| Step::Remove {
        node,
        per_node,
        key,
    });
    let begin_exchange = (node(), node(), any::<bool>())
        .prop_map(|(from, to, per_node)| Step::Begin { from, to, per_node });

    let step = prop_oneof![
        6 => put,
        6 => put_as,
        3 => remove,
        1 => node().prop_map(|node| Step::NewEpoch { node }),
        8 => (node(), any::<u8>()).prop_map(|(node, to)| Step::Spread { node, to }),
        4 => (index(), node()).prop_map(|(sent, to)| Step::Arrive { sent, to }),
        4 => begin_exchange,
        10 => index().prop_map(|exchange| Step::Go { exchange }),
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
    /// The number of writes of each type, source and epoch.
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

        let has_new_own_dots = is_own && outcome.new_dots;
        assert!(outcome.refused.is_empty(), "{outcome:?}");
        assert!(!outcome.forged && !has_new_own_dots, "{outcome:?}");
    }

    fn go(&mut self, index: usize) {
        let exchange = &mut self.exchanges[index];
        let Exchange { from, to, .. } = *exchange;
        let state_type = exchange.of.clone();

        let sender = &self.stores[from];
        let (batches, has_more) = sender.delta(&state_type, &exchange.theirs, 40, at(self.ms));
        for batch in &batches {
            add_dots(&mut exchange.theirs, batch);
        }

        for batch in batches {
            self.arrive(&batch, to);
            self.sent.push(batch);
        }

        if !has_more {
            let claims = self.stores[from].vector(&state_type);
            let forged_epoch = self.stores[to].cover(&state_type, &claims, at(self.ms));
            assert_eq!(forged_epoch, None);
            self.exchanges.swap_remove(index);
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

        // Expiring records are delivered immediately, since a delay would shift their expiry.
        self.sent
            .retain(|batch| batch.records.iter().all(|record| record.ttl_ms.is_none()));

        for store in &mut self.stores {
            store.expire(at(self.ms), &mut Vec::new());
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
            Step::PutAs {
                node,
                per_node,
                key,
                version,
                number,
                deleted,
            } => {
                let content = (version, deleted, value(number));
                self.put_as(node, &type_for(per_node), &key.to_string(), content);
            }
            Step::Remove {
                node,
                per_node,
                key,
            } => self.remove(node, &type_for(per_node), &key.to_string()),
            Step::NewEpoch { node } => self.new_epoch(node),
            Step::Spread { node, to } => self.spread(node, to),
            Step::Arrive { sent, to } => {
                if !self.sent.is_empty() {
                    let batch = sent.get(&self.sent).clone();
                    self.arrive(&batch, to);
                }
            }
            Step::Begin { from, to, per_node } => {
                if from != to {
                    self.begin(from, to, type_for(per_node));
                }
            }
            Step::Go { exchange } => {
                if !self.exchanges.is_empty() {
                    self.go(exchange.index(self.exchanges.len()));
                }
            }
            Step::Pass { ms } => self.pass(ms),
            Step::Rest => self.collect_tombstones(),
        }
    }

    fn put(&mut self, node: usize, state_type: &StateType, key: u8, ttl_ms: Option<u64>) {
        let now = self.now();
        let value = value(u64::from(key));
        let key = key.to_string();
        let ttl = ttl_ms.map(Duration::from_millis);
        let options = Options { ttl, urgent: false };

        let store = &mut self.stores[node];
        let state = store.put(
            state_type,
            &key,
            value.clone(),
            options,
            now,
            &mut Vec::new(),
        );

        let max_known_version = self.known(node).iter().map(|record| record.version).max();
        assert!(
            Some(state.version) > max_known_version,
            "it must win over all it has seen"
        );

        let expires = ttl_ms.map(|ttl| self.ms + ttl);
        let content = (state.version, false, value);
        self.note(node, state_type, &key, content, expires);
    }

    fn put_as(
        &mut self,
        node: usize,
        state_type: &StateType,
        key: &str,
        (version, deleted, value): (u64, bool, Bytes),
    ) {
        let now = self.now();
        let source = NAMES[node];
        let (encoded, stored_value) = if deleted {
            (Value::NIL, Bytes::new())
        } else {
            (Value::from_checked(value.clone()), value.clone())
        };
        let mut state = SyncableState::new(state_type.clone(), key, encoded, version, id(source));
        state.deleted = deleted;

        let should_win = match self.held(node, state_type, key) {
            None => true,
            Some(stored) if state_type.is_per_node() => version > stored.version,
            // An expiring record is not replaced at an equal version: nodes where it has
            // expired would disagree.
            Some(stored) if stored.expires.is_some() && stored.dot.1 == source => {
                version > stored.version
            }
            Some(stored) => (version, source.to_owned(), deleted, stored_value) > stored.content(),
        };

        let has_won = self.stores[node].put_as(state, now, &mut Vec::new());
        assert_eq!(has_won, should_win);

        if has_won {
            self.note(node, state_type, key, (version, deleted, value), None);
        }
    }

    fn remove(&mut self, node: usize, state_type: &StateType, key: &str) {
        let now = self.now();
        let stored = self.held(node, state_type, key);
        let was_live = stored.is_some_and(|stored| stored.is_live(self.ms));

        let removed = self.stores[node].remove(state_type, key, now, &mut Vec::new());
        assert_eq!(removed.is_some(), was_live);

        if was_live {
            let version = self.stores[node].clock();
            self.note(node, state_type, key, (version, true, Bytes::new()), None);
        }
    }

    fn new_epoch(&mut self, node: usize) {
        let now = self.now();
        let old_epoch = self.stores[node].config.epoch;
        let mut own_records: Vec<ModelRecord> = winners(self.known(node))
            .into_iter()
            .filter(|record| record.dot.1 == NAMES[node] && record.dot.2 == old_epoch)
            .cloned()
            .collect();
        own_records.sort_by_key(|record| record.dot.clone());

        self.stores[node].new_epoch(old_epoch + 1, now);

        for record in own_records {
            let state_type = type_for(record.dot.0 == "owned");
            let content = (record.version, record.deleted, record.value);
            self.note(node, &state_type, &record.key, content, record.expires);
        }
    }

    fn spread(&mut self, node: usize, receiver_mask: u8) {
        let now = self.now();
        while let Some((batch, _)) = self.stores[node].take_unspread(40, now) {
            for receiver in nodes_in(receiver_mask) {
                if receiver != node {
                    self.arrive(&batch, receiver);
                }
            }
            self.sent.push(batch);
        }
    }

    fn collect_tombstones(&mut self) {
        self.settle();
        self.pass(TOMBSTONE_MS);
        self.pass(TOMBSTONE_MS);
        for store in &mut self.stores {
            store.collect(at(self.ms));
        }

        // Only the dots remain of a key whose winner was collected.
        let collected_keys: BTreeSet<_> = winners(&self.written)
            .into_iter()
            .filter(|record| !record.is_live(self.ms))
            .map(ModelRecord::place)
            .collect();
        self.written
            .retain(|record| !collected_keys.contains(&record.place()));
    }

    /// Checks that each node has the winners among the writes that it knows.
    fn check(&self) {
        for (node, store) in self.stores.iter().enumerate() {
            store.check();

            let expected = view(self.known(node), self.ms);
            assert_eq!(view_of(store), expected, "{}", NAMES[node]);
        }
    }
}

#[test]
fn an_expiring_record_is_not_replaced_at_an_equal_version() {
    let mut a = store("a");
    let ttl = Some(Duration::from_millis(5));
    let options = Options { ttl, urgent: false };
    let expiring = a.put(&shared(), "x", value(1), options, at(0), &mut Vec::new());
    let mut batches = Vec::new();
    batches.extend(a.take_unspread(usize::MAX, at(0)));

    let other_value = Value::from_checked(value(2));
    let mut state = SyncableState::new(shared(), "x", other_value, expiring.version, id("a"));
    assert!(!a.put_as(state.clone(), at(0), &mut Vec::new()));

    state.version += 1;
    assert!(a.put_as(state, at(0), &mut Vec::new()));
    batches.extend(a.take_unspread(usize::MAX, at(0)));

    // The first record expires before the second arrives.
    let mut b = store("b");
    for (batch, _) in &batches {
        b.merge(batch, at(0), &mut Vec::new());
        b.expire(at(5), &mut Vec::new());
    }
    assert_eq!(view_of(&b), view_of(&a));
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

                for ((type_name, source, epoch), count) in &world.counts {
                    let state_type = type_for(*type_name == "owned");
                    let known_dots = store.ranges(&state_type, &id(NAMES[*source]), *epoch);
                    prop_assert_eq!(known_dots.to_wire(), [(1, *count)]);
                }

                for state_type in [shared(), owned()] {
                    let expected = world.stores[0].digest(&state_type);
                    prop_assert_eq!(store.digest(&state_type), expected, "{}", NAMES[node]);
                }
            }
        });
    }

    #[test]
    fn the_same_batches_in_any_order_and_any_number_make_the_same_store() {
        let shuffle = || prop::collection::vec(any::<u64>(), 64);

        proptest!(|(steps in steps(), first_order in shuffle(), second_order in shuffle())| {
            let mut world = World::new();
            for step in steps {
                if !matches!(step, Step::Pass { .. } | Step::Rest) {
                    world.step(&step);
                }
            }

            let reader = merge_in_orders(&world, [&first_order, &second_order]);
            let other_reader = merge_in_orders(&world, [&second_order, &first_order]);

            prop_assert_eq!(view_of(&reader), view_of(&other_reader));
            prop_assert_eq!(dots_of(&reader), dots_of(&other_reader));
            for state_type in [shared(), owned()] {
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
                reader.merge(batch, at(world.ms), &mut Vec::new());
            }
        }

        reader.check();
        reader
    }
}
