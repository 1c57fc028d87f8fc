//! Tracks whether the writes of honest nodes reach every honest node in time, despite a Byzantine
//! member.

use std::collections::{HashMap, VecDeque};

use crate::{NodeId, StateType, SyncableState, dev::sim::process::Pid};

/// Type and key.
type Place = (StateType, String);

/// Writes and their deliveries. The maps are never iterated, so their order cannot affect a run.
#[derive(Debug, Default)]
pub(crate) struct Arrivals {
    /// The latest genuine version delivered to a process, by key and writer, and its time.
    delivered: HashMap<(Pid, Place, NodeId), (u64, u64)>,
    /// For shared types, the greatest version and source delivered to a process, and its time.
    highest: HashMap<(Pid, Place), (u64, NodeId, u64)>,
    awaited: VecDeque<AwaitedWrite>,
}

/// A write that must reach every honest node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AwaitedWrite {
    pub(crate) at: u64,
    pub(crate) place: Place,
    pub(crate) source: NodeId,
    pub(crate) version: u64,
}

impl Arrivals {
    /// Records an honest node's write that has no time to live.
    pub(crate) fn writes(&mut self, now: u64, record: &SyncableState) {
        let place = (record.state_type.clone(), record.key.clone());
        let (source, version) = (record.source_node.clone(), record.version);
        self.awaited.push_back(AwaitedWrite {
            at: now,
            place,
            source,
            version,
        });
    }

    /// Records a delivery. `is_genuine` is whether the record's source really wrote it.
    pub(crate) fn delivers(
        &mut self,
        now: u64,
        observer: Pid,
        record: &SyncableState,
        is_genuine: bool,
    ) {
        let place = (record.state_type.clone(), record.key.clone());
        let (version, source) = (record.version, &record.source_node);
        if !record.state_type.is_per_node() {
            let highest = self.highest.entry((observer, place.clone()));
            let highest = highest.or_insert_with(|| (0, source.clone(), now));
            if (version, source) > (highest.0, &highest.1) {
                *highest = (version, source.clone(), now);
            }
        }
        if is_genuine {
            let latest = self
                .delivered
                .entry((observer, place, source.clone()))
                .or_default();
            if version > latest.0 {
                *latest = (version, now);
            }
        }
    }

    /// Pops the oldest write if it was made by `at`.
    pub(crate) fn next_by(&mut self, time: u64) -> Option<AwaitedWrite> {
        self.awaited.front().filter(|write| write.at <= time)?;
        self.awaited.pop_front()
    }

    /// When `observer` received `write`, or a record that supersedes it.
    pub(crate) fn delivered_at(&self, observer: Pid, write: &AwaitedWrite) -> Option<u64> {
        let AwaitedWrite {
            place,
            source,
            version,
            ..
        } = write;
        let latest = self
            .delivered
            .get(&(observer, place.clone(), source.clone()));
        let latest = latest
            .filter(|latest| latest.0 >= *version)
            .map(|latest| latest.1);
        latest.or_else(|| {
            let highest = self.highest.get(&(observer, place.clone()))?;
            ((highest.0, &highest.1) >= (*version, source)).then_some(highest.2)
        })
    }
}
