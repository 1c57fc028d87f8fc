//! Stores must converge whatever the order in which batches arrive, and whichever are lost.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::{merge, now_at, routes, store, sync};
use crate::proto::testing::support::id;
use crate::proto::{
    store::{Effect, Store, Vector},
    testing::cases,
};
use crate::wire::RecordBatch;
use crate::{
    NodeId,
    types::state::{StateType, SyncableState, Value},
};

const NAMES: [&str; 4] = ["a", "b", "c", "d"];
/// Byte limits so low that a few records are split over several batches or slices.
const BATCH_BYTES_MAX: usize = 64;
const SLICE_BYTES_MAX: usize = 40;

#[derive(Clone, Debug)]
enum Step {
    Put {
        node: usize,
        key: u8,
        per_node: bool,
        version: u64,
    },
    Remove {
        node: usize,
        key: u8,
    },
    /// Sends a node's unsent writes to the selected nodes.
    Disseminate {
        node: usize,
        to: Vec<bool>,
    },
    /// Delivers an earlier batch again.
    Replay {
        batch: usize,
        to: usize,
    },
    /// A push-pull that is aborted after its first slice.
    AbortedSync {
        from: usize,
        to: usize,
    },
    Sync {
        from: usize,
        to: usize,
    },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let node = || 0..NAMES.len();

    let put_fields = (node(), 0..3_u8, any::<bool>(), 1..20_u64);
    let put = put_fields.prop_map(|(node, key, per_node, version)| Step::Put {
        node,
        key,
        per_node,
        version,
    });
    let remove = (node(), 0..3_u8).prop_map(|(node, key)| Step::Remove { node, key });
    let receivers = prop::collection::vec(any::<bool>(), NAMES.len());
    let disseminate = (node(), receivers).prop_map(|(node, to)| Step::Disseminate { node, to });
    let replay = (0..32_usize, node()).prop_map(|(batch, to)| Step::Replay { batch, to });
    let aborted_sync = (node(), node()).prop_map(|(from, to)| Step::AbortedSync { from, to });
    let sync = (node(), node()).prop_map(|(from, to)| Step::Sync { from, to });

    let step = prop_oneof![
        4 => put,
        1 => remove,
        4 => disseminate,
        2 => replay,
        1 => aborted_sync,
        1 => sync,
    ];
    prop::collection::vec(step, 0..60)
}

/// The stores that result from the steps.
fn run(steps: Vec<Step>) -> Vec<Store> {
    let mut stores: Vec<_> = NAMES.into_iter().map(store).collect();
    let mut sent = Vec::new();
    for step in steps {
        apply(&mut stores, &mut sent, step);
    }

    stores
}

fn apply(stores: &mut [Store], sent: &mut Vec<RecordBatch>, step: Step) {
    match step {
        Step::Put {
            node,
            key,
            per_node,
            version,
        } => {
            let state_type = if per_node {
                StateType::per_node("own")
            } else {
                routes()
            };

            // Versions collide on purpose.
            let value = Value::encode(&(version % 3)).unwrap();
            let source = id(NAMES[node]);
            let state = SyncableState::new(state_type, key.to_string(), value, version, source);
            stores[node].put_state(state, now_at(0), &mut Vec::new());
        }
        Step::Remove { node, key } => {
            stores[node].remove(&routes(), &key.to_string(), now_at(0), &mut Vec::new());
        }
        Step::Disseminate { node, to } => {
            while let Some((batch, _)) = stores[node].take_unsent(BATCH_BYTES_MAX, now_at(0)) {
                for (other, is_receiver) in to.iter().enumerate() {
                    if *is_receiver && other != node {
                        merge(&mut stores[other], &batch);
                    }
                }
                sent.push(batch);
            }
        }
        Step::Replay { batch, to } => {
            if let Some(batch) = sent.get(batch)
                && batch.source != stores[to].config.local_id
            {
                merge(&mut stores[to], batch);
            }
        }
        Step::AbortedSync { from, to } => {
            if from != to {
                send_first_slices(stores, from, to);
            }
        }
        Step::Sync { from, to } => {
            if from != to {
                sync_pair(stores, from, to);
            }
        }
    }
}

/// Sends the first slice of each type's delta. The `Covers` frame, which lists the dots that the
/// delta covers, never arrives.
fn send_first_slices(stores: &mut [Store], from: usize, to: usize) {
    for state_type in stores[from].types() {
        let peer_vector = stores[to].vector(&state_type);
        let (batches, _) =
            stores[from].delta(&state_type, &peer_vector, SLICE_BYTES_MAX, now_at(0));
        for batch in batches {
            merge(&mut stores[to], &batch);
        }
    }
}

fn sync_pair(stores: &mut [Store], from: usize, to: usize) {
    let [sender, receiver] = stores.get_disjoint_mut([from, to]).unwrap();
    sync(sender, receiver);
}

/// Syncs all pairs twice, after which nothing changes.
fn converge(stores: &mut [Store]) {
    for _ in 0..2 {
        for from in 0..stores.len() {
            for to in 0..stores.len() {
                if from != to {
                    sync_pair(stores, from, to);
                }
            }
        }
    }
}

/// The content of a type that converged stores have in common.
#[derive(Debug, PartialEq)]
struct Snapshot {
    digest: u64,
    vector: Vector,
    /// Sorted.
    records: Vec<LiveRecord>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct LiveRecord {
    key: String,
    source: NodeId,
    version: u64,
    value: Value,
    epoch: u64,
}

fn snapshot(store: &Store, state_type: &StateType) -> Snapshot {
    store.check();

    let mut records = Vec::new();
    for (state, epoch) in store.live_records(state_type) {
        records.push(LiveRecord {
            key: state.key,
            source: state.source_node,
            version: state.version,
            value: state.value,
            epoch,
        });
    }
    records.sort();

    Snapshot {
        digest: store.digest(state_type),
        vector: store.vector(state_type),
        records,
    }
}

#[test]
fn deltas_converge_in_any_order_and_with_any_losses() {
    proptest!(ProptestConfig::with_cases(cases::count(512)), |(steps in steps())| {
        let mut stores = run(steps);

        converge(&mut stores);

        for state_type in [routes(), StateType::per_node("own")] {
            let expected = snapshot(&stores[0], &state_type);
            for other in &stores[1..] {
                prop_assert_eq!(&expected, &snapshot(other, &state_type));
            }
        }
    });
}

/// A delivered record without its timestamp.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct AppliedWrite {
    state_type: StateType,
    key: String,
    source: NodeId,
    version: u64,
    value: Value,
    deleted: bool,
}

impl AppliedWrite {
    fn new(state: SyncableState) -> Self {
        Self {
            state_type: state.state_type,
            key: state.key,
            source: state.source_node,
            version: state.version,
            value: state.value,
            deleted: state.deleted,
        }
    }
}

#[test]
fn an_accepted_version_is_applied_once() {
    proptest!(ProptestConfig::with_cases(cases::count(128)), |(steps in steps())| {
        let stores = run(steps);
        let mut reader = store("e");

        let mut delivered = Vec::new();
        for _ in 0..2 {
            for sender in &stores {
                delivered.extend(merge_all_records(sender, &mut reader));
            }
        }

        let mut applied = BTreeSet::new();
        for state in delivered {
            let write = AppliedWrite::new(state);
            let is_new = applied.insert(write.clone());
            prop_assert!(is_new, "{write:?}");
        }
    });
}

/// Merges every record of `sender`, and returns the records that the reader's provider gets.
fn merge_all_records(sender: &Store, reader: &mut Store) -> Vec<SyncableState> {
    let mut effects = Vec::new();
    for state_type in sender.types() {
        let (batches, _) = sender.delta(&state_type, &Vector::new(), usize::MAX, now_at(0));
        for batch in batches {
            reader.merge(&batch, now_at(0), &mut effects);
        }
    }

    let mut delivered = Vec::new();
    for effect in effects {
        if let Effect::Apply(delivery) = effect {
            delivered.extend(delivery.records());
        }
    }

    delivered
}
