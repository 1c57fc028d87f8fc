//! Checks the store against naive models built from maps and sets.

use proptest::prelude::*;

use crate::{
    Value,
    proto::{Time, store::*, testing::support::id},
    wire::message::{RecordBatch, TypeName, WireRecord},
};

const WALL_MS: u64 = 1_767_225_600_000;
pub(super) const NAMES: [&str; 3] = ["a", "b", "c"];
/// How long a tombstone is kept here.
pub(super) const TOMBSTONE_MS: u64 = 60_000;

pub(super) fn at(ms: u64) -> Now {
    Now {
        time: Time::from_micros(ms * 1_000),
        wall_ms: WALL_MS + ms,
    }
}

pub(super) fn store(name: &str) -> Store {
    Store::new(StoreConfig {
        me: id(name),
        epoch: 1,
        begun_ms: WALL_MS,
        tombstone_ttl: Duration::from_millis(TOMBSTONE_MS),
        max_batch_size: 3,
        disabled: BTreeSet::new(),
        signed: Signed::None,
        hash_key: (1, 2),
        index_key: (3, 4),
    })
}

pub(super) fn shared() -> StateType {
    StateType::shared("shared")
}

pub(super) fn owned() -> StateType {
    StateType::per_node("owned")
}

pub(super) fn value(number: u64) -> Bytes {
    Value::encode(&number).unwrap().into_bytes()
}

/// A type's name, a source, its epoch and the number of a write.
pub(super) type Dot = (&'static str, String, u64, u64);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ModelRecord {
    pub(super) dot: Dot,
    pub(super) key: String,
    pub(super) version: u64,
    pub(super) deleted: bool,
    pub(super) value: Bytes,
    /// The expiry in ms.
    pub(super) expires: Option<u64>,
}

impl ModelRecord {
    /// The key under which records compete; includes the source for a per-node type.
    pub(super) fn place(&self) -> (&'static str, String, Option<String>) {
        let owner = (self.dot.0 == "owned").then(|| self.dot.1.clone());
        (self.dot.0, self.key.clone(), owner)
    }

    /// Orders by version, source, deleted and value; a register by its dot.
    pub(super) fn rank(&self) -> impl Ord + use<> {
        let (state_type, source, epoch, seq) = self.dot.clone();
        let content = (self.version, source, self.deleted, self.value.clone());
        ((state_type == "shared").then_some(content), epoch, seq)
    }

    pub(super) fn is_live(&self, ms: u64) -> bool {
        !self.deleted && self.expires.is_none_or(|expires| ms < expires)
    }
}

pub(super) fn winners<'a>(
    records: impl IntoIterator<Item = &'a ModelRecord>,
) -> Vec<&'a ModelRecord> {
    let mut winners: BTreeMap<_, &ModelRecord> = BTreeMap::new();
    for record in records {
        let winner = winners.entry(record.place()).or_insert(record);
        if record.rank() > winner.rank() {
            *winner = record;
        }
    }
    winners.into_values().collect()
}

/// The live records as a reader sees them, without dots.
pub(super) type ModelView = BTreeSet<(&'static str, String, String, u64, u64, Bytes)>;

pub(super) fn view<'a>(records: impl IntoIterator<Item = &'a ModelRecord>, ms: u64) -> ModelView {
    let live = winners(records)
        .into_iter()
        .filter(|record| record.is_live(ms));
    live.map(|w| {
        (
            w.dot.0,
            w.key.clone(),
            w.dot.1.clone(),
            w.dot.2,
            w.version,
            w.value.clone(),
        )
    })
    .collect()
}

pub(super) fn view_of(store: &Store) -> ModelView {
    let state_type = |name, state_type: &StateType| -> Vec<_> {
        let row = |(state, epoch): (SyncableState, u64)| {
            let source = state.source_node.to_string();
            (
                name,
                state.key,
                source,
                epoch,
                state.version,
                state.value.into_bytes(),
            )
        };
        store.live(state_type).map(row).collect()
    };
    state_type("shared", &shared())
        .into_iter()
        .chain(state_type("owned", &owned()))
        .collect()
}

pub(super) fn dots_of(store: &Store) -> BTreeSet<Dot> {
    let mut dots = BTreeSet::new();
    for (name, state_type) in [("shared", shared()), ("owned", owned())] {
        for ((source, epoch), ranges) in store.vector(&state_type) {
            for seq in ranges.iter().flat_map(|(lo, hi)| lo..=hi) {
                dots.insert((name, source.to_string(), epoch, seq));
            }
        }
    }
    dots
}

pub(super) fn name_of(state_type: &StateType) -> &'static str {
    if state_type.is_per_node() {
        "owned"
    } else {
        "shared"
    }
}

/// An arbitrary batch, with colliding dots and some invalid records.
fn any_batch() -> impl Strategy<Value = RecordBatch> {
    let record = (
        prop_oneof![1 => Just(0), 24 => 1..9_u64, 1 => Just(SEQ_MAX + 1)],
        "[xyz]{1,2}",
        prop_oneof![24 => 1..5_u64, 1 => Just(u64::MAX)],
        any::<bool>(),
        0..3_u64,
    )
        .prop_map(|(seq, key, version, deleted, number)| WireRecord {
            seq,
            key: key.into(),
            version,
            timestamp_ms: 0,
            deleted,
            ttl_ms: None,
            value: value(number),
            proof: Bytes::new(),
        });
    let carried = prop_oneof![3 => Just(Vec::new()), 1 => (1..9_u64, 0..3_u64).prop_map(|(lo, len)| vec![(lo, lo + len)])];
    // Records of `a` itself are of its current, a later or an earlier epoch.
    let source = (prop::sample::select(vec!["a", "b", "c"]), 0..3_u64);
    (
        any::<bool>(),
        source,
        prop::collection::vec(record, 0..5),
        carried,
    )
        .prop_map(
            |(per_node, (source, epoch), records, carried)| RecordBatch {
                state_type: TypeName::from(&if per_node { owned() } else { shared() }),
                source: id(source),
                epoch,
                records,
                carried,
            },
        )
}

#[test]
fn a_merge_keeps_the_greatest_record_of_each_key_and_knows_each_dot_once() {
    proptest!(crate::dev::cases::proptest(1_024), |(batches in prop::collection::vec(any_batch(), 0..16))| {
        let mut store = store("a");
        let (mut dots, mut records) = (BTreeSet::new(), Vec::<ModelRecord>::new());
        for batch in batches {
            let name = name_of(&StateType::from(&batch.state_type));
            let own = batch.source.as_str() == "a" && batch.epoch >= 1;
            let (before, mut expected, mut renumbered) = (dots.clone(), BatchOutcome::default(), 0);
            for record in &batch.records {
                let dot = (name, batch.source.to_string(), batch.epoch, record.seq);
                let valid = (1..=SEQ_MAX).contains(&record.seq) && record.version < u64::MAX;
                if own {
                    expected.forged = true;
                    expected.refused.push(record.seq);
                } else if !before.contains(&dot) && !valid {
                    expected.refused.push(record.seq);
                } else if !dots.insert(dot.clone()) {
                    expected.known += 1;
                } else {
                    expected.new_dots = true;
                    let (key, version, deleted) = (record.key.to_string(), record.version, record.deleted);
                    let value = if deleted { Bytes::new() } else { record.value.clone() };
                    let written = ModelRecord { dot, key, version, deleted, value, expires: None };
                    let before = winners(&records).into_iter().find(|held| held.place() == written.place());
                    let said = |state_type: &ModelRecord| (state_type.version, state_type.dot.1.clone(), state_type.deleted, state_type.value.clone());
                    let same = before.is_some_and(|before| said(before) == said(&written));
                    records.push(written.clone());
                    let won = winners(&records).contains(&&written);
                    // The same value under another dot causes no effect.
                    renumbered += u64::from(won && same);
                    *if won { &mut expected.accepted } else { &mut expected.superseded } += 1;
                }
            }
            if !own && expected.refused.is_empty() {
                for seq in batch.carried.iter().flat_map(|(lo, hi)| *lo..=*hi) {
                    let dot = (name, batch.source.to_string(), batch.epoch, seq);
                    expected.new_dots |= dots.insert(dot);
                }
            }
            let mut effects = Vec::new();
            let outcome = store.merge(&batch, at(0), &mut effects);
            store.check();
            prop_assert_eq!(&outcome, &expected);
            let applied: usize = effects.iter().map(|effect| match effect {
                Effect::Apply(delivery) => delivery.len(),
                Effect::Change(_) => 0,
            }).sum();
            prop_assert_eq!(applied as u64 + renumbered, outcome.accepted);
            prop_assert_eq!(dots_of(&store), dots.clone());
            prop_assert_eq!(view_of(&store), view(&records, 0));
            prop_assert_eq!(store.clock(), records.iter().map(|w| w.version).max().unwrap_or(0));
        }
    });
}

#[test]
fn a_claim_of_coverage_adds_its_dots_to_those_known_and_nothing_else() {
    let claim = (any::<bool>(), 0..3_usize, 0..3_u64, 1..20_u64, 0..5_u64);
    proptest!(|(batches in prop::collection::vec(any_batch(), 0..4), claims in prop::collection::vec(claim, 0..6))| {
        let mut store = store("a");
        for batch in &batches {
            store.merge(batch, at(0), &mut Vec::new());
        }
        let before = view_of(&store);
        for (per_node, source, epoch, lo, len) in claims {
            let state_type = if per_node { owned() } else { shared() };
            let mut dots = dots_of(&store);
            let ranges = Ranges::from_wire(&[(lo, lo + len)]).unwrap();
            let own = NAMES[source] == "a" && epoch >= 1;
            let forged = store.cover(&state_type, &Vector::from([((id(NAMES[source]), epoch), ranges)]), at(0));
            store.check();
            prop_assert_eq!(forged, own.then_some(epoch));
            if !own {
                dots.extend((lo..=lo + len).map(|seq| (name_of(&state_type), NAMES[source].to_owned(), epoch, seq)));
            }
            prop_assert_eq!(dots_of(&store), dots);
            prop_assert_eq!(view_of(&store), before.clone());
        }
    });
}
