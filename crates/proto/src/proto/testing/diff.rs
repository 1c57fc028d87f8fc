//! Describes how two nodes' stores differ, to explain a simulation that did not converge.

use crate::proto::{Now, Protocol, Ranges, Vector};
use crate::wire::WireRecord;
use crate::{
    NodeId,
    types::state::{StateType, SyncableState},
};

impl Protocol {
    /// Whether the stored record has a time to live.
    pub fn has_expiring_record(&self, record: &SyncableState) -> bool {
        self.store
            .has_expiry(&record.state_type, &record.key, &record.source_node)
    }

    /// Describes the first difference in version vectors or records.
    pub fn describe_difference(&self, other: &Self) -> Option<String> {
        let mut types = self.store.types();
        types.extend(other.store.types());
        let state_type = types
            .into_iter()
            .find(|state_type| self.store.digest(state_type) != other.store.digest(state_type))?;

        let now = Now {
            time: self.cx.io.last_input,
            wall_ms: 0,
        };
        vector_difference(self, other, &state_type, now)
            .or_else(|| record_difference(self, other, &state_type, now))
    }
}

/// Describes the first source epoch of which the two nodes know different dots.
fn vector_difference(
    local: &Protocol,
    remote: &Protocol,
    state_type: &StateType,
    now: Now,
) -> Option<String> {
    let local_vector = local.store.vector(state_type);
    let remote_vector = remote.store.vector(state_type);
    let mut sources = local_vector.keys().chain(remote_vector.keys());
    let source = sources.find(|source| local_vector.get(*source) != remote_vector.get(*source))?;

    let dots_in = |vector: &Vector| vector.get(source).cloned().unwrap_or_default();
    let local_dots = dots_in(&local_vector);
    let remote_dots = dots_in(&remote_vector);
    let missing = [
        remote_dots.minus(&local_dots),
        local_dots.minus(&remote_dots),
    ];

    // Each node stores the records that the other is missing.
    let (writer, epoch) = source;
    let sample = |core: &Protocol, dots: &Ranges| {
        let bytes_max = 1;
        let (batch, _) = core
            .store
            .records_at(state_type, writer, *epoch, dots, bytes_max, now);
        batch
    };
    let [missing_locally, missing_remotely] = &missing;
    let samples = [
        sample(remote, missing_locally),
        sample(local, missing_remotely),
    ];

    Some(format!(
        "{state_type:?}: of {source:?} they do not know {missing:?}, which is {samples:?}"
    ))
}

/// Describes the first source epoch of which the two nodes store different records.
fn record_difference(
    local: &Protocol,
    remote: &Protocol,
    state_type: &StateType,
    now: Now,
) -> Option<String> {
    let local_hashes = local.store.stored_dots_and_hashes(state_type).block_hashes;
    let remote_hashes = remote.store.stored_dots_and_hashes(state_type).block_hashes;
    let mut sources = local_hashes.keys().chain(remote_hashes.keys());
    let source = sources.find(|source| local_hashes.get(*source) != remote_hashes.get(*source))?;

    let local_records = all_records(local, state_type, source, now);
    let remote_records = all_records(remote, state_type, source, now);
    let exclusive = [
        records_not_in(&local_records, &remote_records),
        records_not_in(&remote_records, &local_records),
    ];

    Some(format!(
        "{state_type:?}: of {source:?} they know the same, and hold {exclusive:?}"
    ))
}

fn all_records(
    core: &Protocol,
    state_type: &StateType,
    (writer, epoch): &(NodeId, u64),
    now: Now,
) -> Vec<WireRecord> {
    let all_dots = Ranges::from_wire(&[(1, u64::MAX)]).unwrap_or_default();
    let no_limit = usize::MAX;
    let (batch, _) = core
        .store
        .records_at(state_type, writer, *epoch, &all_dots, no_limit, now);
    batch.map_or_default(|batch| batch.records)
}

fn records_not_in<'a>(records: &'a [WireRecord], others: &[WireRecord]) -> Vec<&'a WireRecord> {
    records
        .iter()
        .filter(|record| !others.contains(record))
        .collect()
}
