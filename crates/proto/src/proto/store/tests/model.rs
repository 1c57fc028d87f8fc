//! Checks the store against naive models built from maps and sets.

use proptest::prelude::*;

use crate::{
    proto::{
        Time,
        store::*,
        testing::{cases, support::id},
    },
    types::state::Value,
    wire::message::{RecordBatch, TypeName, WireRecord},
};

const WALL_MS: u64 = 1_767_225_600_000;
pub(super) const NAMES: [&str; 3] = ["a", "b", "c"];
/// How long a tombstone is kept here.
pub(super) const TOMBSTONE_TTL_MS: u64 = 60_000;
const SHARED_TYPE_NAME: &str = "shared";
const PER_NODE_TYPE_NAME: &str = "owned";
/// The epoch of every store.
const EPOCH: u64 = 1;

pub(super) fn now_at(ms: u64) -> Now {
    Now {
        time: Time::from_micros(ms * 1_000),
        wall_ms: WALL_MS + ms,
    }
}

pub(super) fn store(name: &str) -> Store {
    Store::new(StoreConfig {
        local_id: id(name),
        epoch: EPOCH,
        started_ms: WALL_MS,
        tombstone_ttl: Duration::from_millis(TOMBSTONE_TTL_MS),
        max_batch_size: 3,
        disabled: BTreeSet::new(),
        signed: Signed::None,
        hash_key: (1, 2),
        index_key: (3, 4),
        size_limit: usize::MAX,
    })
}

pub(super) fn shared_type() -> StateType {
    StateType::shared(SHARED_TYPE_NAME)
}

pub(super) fn per_node_type() -> StateType {
    StateType::per_node(PER_NODE_TYPE_NAME)
}

pub(super) fn type_for(per_node: bool) -> StateType {
    if per_node {
        per_node_type()
    } else {
        shared_type()
    }
}

pub(super) fn type_named(name: &str) -> StateType {
    type_for(name == PER_NODE_TYPE_NAME)
}

/// The indexes of the nodes whose bits are set in `mask`.
pub(super) fn nodes_in(mask: u8) -> impl Iterator<Item = usize> {
    (0..NAMES.len()).filter(move |node| (mask >> node) & 1 == 1)
}

pub(super) fn value(number: u64) -> Bytes {
    Value::encode(&number).unwrap().into_bytes()
}

/// The identity of a write, across all types.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Dot {
    pub(super) type_name: &'static str,
    source: String,
    epoch: u64,
    seq: u64,
}

impl Dot {
    pub(super) fn new(type_name: &'static str, source: &str, epoch: u64, seq: u64) -> Self {
        Self {
            type_name,
            source: source.to_owned(),
            epoch,
            seq,
        }
    }
}

/// The key under which records compete.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ConflictKey {
    type_name: &'static str,
    key: String,
    /// The source, if the type is per-node.
    owner: Option<String>,
}

impl ConflictKey {
    pub(super) fn new(type_name: &'static str, key: &str, source: &str) -> Self {
        let is_per_node = type_name == PER_NODE_TYPE_NAME;
        Self {
            type_name,
            key: key.to_owned(),
            owner: is_per_node.then(|| source.to_owned()),
        }
    }
}

/// The fields by which records of a shared type are compared, in this order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ModelContent {
    pub(super) version: u64,
    pub(super) source: String,
    pub(super) deleted: bool,
    pub(super) value: Bytes,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ModelRecord {
    pub(super) dot: Dot,
    pub(super) key: String,
    pub(super) version: u64,
    pub(super) deleted: bool,
    pub(super) value: Bytes,
    /// The time of expiry, in milliseconds since the start of the test.
    pub(super) expires_ms: Option<u64>,
}

impl ModelRecord {
    pub(super) fn source(&self) -> &str {
        &self.dot.source
    }

    pub(super) fn epoch(&self) -> u64 {
        self.dot.epoch
    }

    pub(super) fn conflict_key(&self) -> ConflictKey {
        ConflictKey::new(self.dot.type_name, &self.key, self.source())
    }

    /// Orders by content and then by dot; a per-node record only by its dot.
    pub(super) fn rank(&self) -> impl Ord + use<> {
        let is_shared = self.dot.type_name == SHARED_TYPE_NAME;
        let content = is_shared.then(|| self.content());
        (content, self.dot.epoch, self.dot.seq)
    }

    pub(super) fn content(&self) -> ModelContent {
        ModelContent {
            version: self.version,
            source: self.source().to_owned(),
            deleted: self.deleted,
            value: self.value.clone(),
        }
    }

    pub(super) fn is_live(&self, ms: u64) -> bool {
        !self.deleted && self.expires_ms.is_none_or(|expires| ms < expires)
    }
}

pub(super) fn winners<'a>(
    records: impl IntoIterator<Item = &'a ModelRecord>,
) -> Vec<&'a ModelRecord> {
    let mut winners: BTreeMap<_, &ModelRecord> = BTreeMap::new();
    for record in records {
        let winner = winners.entry(record.conflict_key()).or_insert(record);
        if record.rank() > winner.rank() {
            *winner = record;
        }
    }

    winners.into_values().collect()
}

/// A live record as a reader sees it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ModelViewRow {
    type_name: &'static str,
    key: String,
    source: String,
    epoch: u64,
    version: u64,
    pub(super) value: Bytes,
}

pub(super) type ModelView = BTreeSet<ModelViewRow>;

pub(super) fn view<'a>(records: impl IntoIterator<Item = &'a ModelRecord>, ms: u64) -> ModelView {
    let mut view = ModelView::new();
    for record in winners(records) {
        if record.is_live(ms) {
            view.insert(ModelViewRow {
                type_name: record.dot.type_name,
                key: record.key.clone(),
                source: record.source().to_owned(),
                epoch: record.epoch(),
                version: record.version,
                value: record.value.clone(),
            });
        }
    }

    view
}

pub(super) fn view_of(store: &Store) -> ModelView {
    let mut view = ModelView::new();
    for state_type in [shared_type(), per_node_type()] {
        let type_name = name_of(&state_type);
        for (state, epoch) in store.live_records(&state_type) {
            view.insert(ModelViewRow {
                type_name,
                key: state.key,
                source: state.source_node.to_string(),
                epoch,
                version: state.version,
                value: state.value.into_bytes(),
            });
        }
    }

    view
}

pub(super) fn dots_of(store: &Store) -> BTreeSet<Dot> {
    let mut dots = BTreeSet::new();
    for state_type in [shared_type(), per_node_type()] {
        let name = name_of(&state_type);
        for ((source, epoch), ranges) in store.vector(&state_type) {
            for seq in ranges.iter().flat_map(|(lo, hi)| lo..=hi) {
                dots.insert(Dot::new(name, source.as_str(), epoch, seq));
            }
        }
    }

    dots
}

pub(super) fn name_of(state_type: &StateType) -> &'static str {
    if state_type.is_per_node() {
        PER_NODE_TYPE_NAME
    } else {
        SHARED_TYPE_NAME
    }
}

/// An arbitrary batch, with colliding dots and some invalid records.
fn any_batch() -> impl Strategy<Value = RecordBatch> {
    let seq = prop_oneof![1 => Just(0), 24 => 1..9_u64, 1 => Just(SEQ_MAX + 1)];
    let version = prop_oneof![24 => 1..5_u64, 1 => Just(u64::MAX)];
    let record_fields = (seq, "[xyz]{1,2}", version, any::<bool>(), 0..3_u64);
    let record = record_fields.prop_map(|(seq, key, version, deleted, number)| WireRecord {
        seq,
        key: key.into(),
        version,
        timestamp_ms: 0,
        deleted,
        ttl_ms: None,
        value: value(number),
        proof: Bytes::new(),
    });
    let records = prop::collection::vec(record, 0..5);

    let one_range = (1..9_u64, 0..3_u64).prop_map(|(lo, len)| vec![(lo, lo + len)]);
    let superseded = prop_oneof![3 => Just(Vec::new()), 1 => one_range];

    // Records of `a` itself are of its current, a later or an earlier epoch.
    let source = prop::sample::select(vec!["a", "b", "c"]);
    let epoch = 0..3_u64;

    let batch_fields = (any::<bool>(), source, epoch, records, superseded);
    batch_fields.prop_map(|fields| {
        let (per_node, source, epoch, records, superseded) = fields;
        RecordBatch {
            state_type: TypeName::from(&type_for(per_node)),
            source: id(source),
            epoch,
            records,
            carried: superseded,
        }
    })
}

/// A naive replica of the store of `a`.
#[derive(Default)]
struct ModelStore {
    dots: BTreeSet<Dot>,
    records: Vec<ModelRecord>,
}

impl ModelStore {
    /// Returns the expected outcome, and the number of accepted records that only changed their
    /// dot.
    fn merge(&mut self, batch: &RecordBatch) -> (BatchOutcome, u64) {
        let type_name = name_of(&StateType::from(&batch.state_type));
        let dot_for = |seq| Dot::new(type_name, batch.source.as_str(), batch.epoch, seq);
        // The store of `a` has written nothing, so only its earlier epochs can have records.
        let is_forged = batch.source.as_str() == "a" && batch.epoch >= EPOCH;
        let dots_before = self.dots.clone();

        let mut outcome = BatchOutcome::default();
        let mut renumbered_count = 0;
        for record in &batch.records {
            let dot = dot_for(record.seq);
            let is_valid = (1..=SEQ_MAX).contains(&record.seq) && record.version < u64::MAX;
            if is_forged {
                outcome.forged = true;
                outcome.refused.push(record.seq);
            } else if !dots_before.contains(&dot) && !is_valid {
                outcome.refused.push(record.seq);
            } else if self.dots.contains(&dot) {
                outcome.known += 1;
            } else {
                let is_renumbered = self.insert(dot, record, &mut outcome);
                if is_renumbered {
                    renumbered_count += 1;
                }
            }
        }

        // The dots that a batch supersedes count only if none of its records was refused.
        if !is_forged && outcome.refused.is_empty() {
            for seq in batch.carried.iter().flat_map(|(lo, hi)| *lo..=*hi) {
                let is_new = self.dots.insert(dot_for(seq));
                if is_new {
                    outcome.new_dots = true;
                }
            }
        }

        (outcome, renumbered_count)
    }

    /// Adds a record with a new dot. Returns whether it replaced one with the same content.
    fn insert(&mut self, dot: Dot, wire: &WireRecord, outcome: &mut BatchOutcome) -> bool {
        self.dots.insert(dot.clone());
        outcome.new_dots = true;

        let record = ModelRecord {
            dot,
            key: wire.key.to_string(),
            version: wire.version,
            deleted: wire.deleted,
            value: if wire.deleted {
                Bytes::new()
            } else {
                wire.value.clone()
            },
            expires_ms: None,
        };
        let previous = winners(&self.records)
            .into_iter()
            .find(|winner| winner.conflict_key() == record.conflict_key());
        let has_same_content =
            previous.is_some_and(|previous| previous.content() == record.content());

        self.records.push(record.clone());
        let has_won = winners(&self.records).contains(&&record);
        if has_won {
            outcome.accepted += 1;
        } else {
            outcome.superseded += 1;
        }

        has_won && has_same_content
    }
}

#[test]
fn a_merge_keeps_the_greatest_record_of_each_key_and_knows_each_dot_once() {
    let batches = prop::collection::vec(any_batch(), 0..16);

    proptest!(ProptestConfig::with_cases(cases::count(1_024)), |(batches in batches)| {
        let mut store = store("a");
        let mut model = ModelStore::default();

        for batch in batches {
            let (expected, renumbered_count) = model.merge(&batch);

            let mut effects = Vec::new();
            let outcome = store.merge(&batch, now_at(0), &mut effects);
            store.check();

            // The same value under another dot causes no effect.
            prop_assert_eq!(&outcome, &expected);
            prop_assert_eq!(delivered_count(&effects) + renumbered_count, outcome.accepted);

            let max_version = model.records.iter().map(|record| record.version).max();
            prop_assert_eq!(dots_of(&store), model.dots.clone());
            prop_assert_eq!(view_of(&store), view(&model.records, 0));
            prop_assert_eq!(store.clock(), max_version.unwrap_or(0));
        }
    });
}

/// The number of records for the provider.
fn delivered_count(effects: &[Effect]) -> u64 {
    effects
        .iter()
        .map(|effect| match effect {
            Effect::Apply(delivery) => delivery.len() as u64,
            Effect::Change(_) => 0,
        })
        .sum()
}

#[test]
fn a_claim_of_coverage_adds_only_its_own_dots() {
    let batches = prop::collection::vec(any_batch(), 0..4);
    let claim = (any::<bool>(), 0..3_usize, 0..3_u64, 1..20_u64, 0..5_u64);
    let claims = prop::collection::vec(claim, 0..6);

    proptest!(|(batches in batches, claims in claims)| {
        let mut store = store("a");
        for batch in &batches {
            store.merge(batch, now_at(0), &mut Vec::new());
        }
        let view_before = view_of(&store);

        for (per_node, node, epoch, lo, len) in claims {
            let state_type = type_for(per_node);
            let source = NAMES[node];
            let is_forged = source == "a" && epoch >= EPOCH;

            let mut expected_dots = dots_of(&store);
            if !is_forged {
                for seq in lo..=lo + len {
                    expected_dots.insert(Dot::new(name_of(&state_type), source, epoch, seq));
                }
            }

            let ranges = Ranges::from_wire(&[(lo, lo + len)]).unwrap();
            let vector = Vector::from([((id(source), epoch), ranges)]);
            let forged_epoch = store.cover(&state_type, &vector, now_at(0));
            store.check();

            prop_assert_eq!(forged_epoch, is_forged.then_some(epoch));
            prop_assert_eq!(dots_of(&store), expected_dots);
            prop_assert_eq!(view_of(&store), view_before.clone());
        }
    });
}
