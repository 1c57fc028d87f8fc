//! Describes how two nodes' stores differ, to explain a simulation that did not converge.

use crate::SyncableState;
use crate::proto::{Now, Protocol, Ranges, Vector};

impl Protocol {
    /// Whether the stored record has a time to live.
    pub(crate) fn holds_for_a_while(&self, record: &SyncableState) -> bool {
        self.store
            .ends(&record.state_type, &record.key, &record.source_node)
    }

    /// The first difference in version vectors or records.
    pub(crate) fn differs_from(&self, other: &Self) -> Option<String> {
        let mut types = self.store.types();
        types.extend(other.store.types());
        let of = types
            .into_iter()
            .find(|of| self.store.digest(of) != other.store.digest(of))?;
        let (mine, theirs) = (self.store.vector(&of), other.store.vector(&of));
        let lives = mine.keys().chain(theirs.keys());
        if let Some(life) = lives
            .into_iter()
            .find(|life| mine.get(*life) != theirs.get(*life))
        {
            let known = |vector: &Vector| vector.get(life).cloned().unwrap_or_default();
            let (mine, theirs) = (known(&mine), known(&theirs));
            let lacking = [theirs.minus(&mine), mine.minus(&theirs)];
            let now = Now {
                time: self.cx.io.entered,
                wall_ms: 0,
            };
            let held = [other, self].map(|core| {
                let wanted = &lacking[usize::from(std::ptr::eq(core, self))];
                core.store
                    .records_at(&of, &life.0, life.1, wanted, 1, now)
                    .0
            });
            return Some(format!(
                "{of:?}: of {life:?} they do not know {lacking:?}, which is {held:?}"
            ));
        }
        let [mine, theirs] = [self, other].map(|core| core.store.holdings(&of).sums);
        let lives = mine.keys().chain(theirs.keys());
        let life = lives
            .into_iter()
            .find(|life| mine.get(*life) != theirs.get(*life))?;
        let all = Ranges::from_wire(&[(1, u64::MAX)]).unwrap_or_default();
        let now = Now {
            time: self.cx.io.entered,
            wall_ms: 0,
        };
        let held = [self, other].map(|core| {
            let (batch, _) = core
                .store
                .records_at(&of, &life.0, life.1, &all, usize::MAX, now);
            batch.map(|batch| batch.records).unwrap_or_default()
        });
        let only = [0, 1].map(|at| {
            let others = &held[1 - at];
            held[at]
                .iter()
                .filter(|record| !others.contains(record))
                .collect::<Vec<_>>()
        });
        Some(format!(
            "{of:?}: of {life:?} they know the same, and hold {only:?}"
        ))
    }
}
