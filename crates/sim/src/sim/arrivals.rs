//! Tracks whether the writes of honest nodes reach every honest node in time, despite a Byzantine
//! member.

use std::collections::{HashMap, VecDeque};

use phalanx_proto::{
    NodeId,
    types::state::{StateType, SyncableState},
};

use crate::sim::process::Pid;

type TypeAndKey = (StateType, String);

/// Writes and their deliveries. The maps are never iterated, so their order cannot affect a run.
#[derive(Debug, Default)]
pub(crate) struct Arrivals {
    /// The latest genuine version delivered to a process, by key and writer.
    delivered: HashMap<(Pid, TypeAndKey, NodeId), DeliveredVersion>,
    /// For shared types, the greatest version and source delivered to a process.
    highest: HashMap<(Pid, TypeAndKey), (DeliveredVersion, NodeId)>,
    pending: VecDeque<PendingWrite>,
}

#[derive(Clone, Copy, Debug, Default)]
struct DeliveredVersion {
    version: u64,
    /// The world time of the first delivery.
    time: u64,
}

/// A write that must reach every honest node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PendingWrite {
    pub(crate) written_at: u64,
    pub(crate) type_and_key: TypeAndKey,
    pub(crate) source: NodeId,
    pub(crate) version: u64,
}

impl Arrivals {
    /// Records an honest node's write that has no time to live.
    pub(crate) fn on_write(&mut self, now: u64, record: &SyncableState) {
        self.pending.push_back(PendingWrite {
            written_at: now,
            type_and_key: (record.state_type.clone(), record.key.clone()),
            source: record.source_node.clone(),
            version: record.version,
        });
    }

    /// Records a delivery. `is_genuine` is whether the record's source really wrote it.
    pub(crate) fn on_delivery(
        &mut self,
        now: u64,
        observer: Pid,
        record: &SyncableState,
        is_genuine: bool,
    ) {
        let type_and_key = (record.state_type.clone(), record.key.clone());
        let source = &record.source_node;
        let delivery = DeliveredVersion {
            version: record.version,
            time: now,
        };

        if !record.state_type.is_per_node() {
            let initial = DeliveredVersion {
                version: 0,
                time: now,
            };
            let entry = self.highest.entry((observer, type_and_key.clone()));
            let (highest, highest_source) = entry.or_insert_with(|| (initial, source.clone()));
            // The later version wins, and among equal versions the greater source, as in the store.
            if (delivery.version, source) > (highest.version, &*highest_source) {
                *highest = delivery;
                *highest_source = source.clone();
            }
        }

        if is_genuine {
            let key = (observer, type_and_key, source.clone());
            let latest = self.delivered.entry(key).or_default();
            if delivery.version > latest.version {
                *latest = delivery;
            }
        }
    }

    /// Pops the oldest pending write, unless it was made after `time`.
    pub(crate) fn pop_written_by(&mut self, time: u64) -> Option<PendingWrite> {
        let oldest = self.pending.front()?;
        if oldest.written_at > time {
            return None;
        }

        self.pending.pop_front()
    }

    /// When `observer` received `write`, or a record that supersedes it.
    pub(crate) fn delivered_at(&self, observer: Pid, write: &PendingWrite) -> Option<u64> {
        let key = (observer, write.type_and_key.clone(), write.source.clone());
        if let Some(latest) = self.delivered.get(&key)
            && latest.version >= write.version
        {
            return Some(latest.time);
        }

        let (highest, source) = self.highest.get(&(observer, write.type_and_key.clone()))?;
        // Versions are compared first. The greater source wins a tie.
        let supersedes = (highest.version, source) >= (write.version, &write.source);
        supersedes.then_some(highest.time)
    }
}
