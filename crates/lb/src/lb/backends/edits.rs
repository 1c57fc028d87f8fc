//! Edits single fields of many entries in one step, and bounds the size of the list.

use std::collections::BTreeMap;

use phalanx_node::driver::RecordEditor;
use phalanx_proto::{
    Error,
    types::state::{Options, SyncableState},
    util::small_map::SmallMap,
};

use super::listing::{EntryField, Listing};
use super::{Backend, Backends, TYPE, fields::PriorEntry};
use crate::lb::{drain::TARGET_LEN_MAX, list::SharedList, validate};

/// The maximum number of entries that commands and sources may add to the list. The agent's cost is
/// measured at half this size.
pub(crate) const BACKENDS_MAX: usize = 20_000;
/// The maximum number of pools that commands and sources may add to the list. A node's record of
/// its pools then still fits one value.
pub(crate) const POOLS_MAX: usize = 2_000;

/// A change of one entry. A missing entry is the default.
pub(crate) struct EntryWrite {
    pub(crate) name: String,
    pub(crate) old: Listing,
    pub(crate) new: Listing,
    /// The fields to write. Concurrent edits of the other fields are retained. Empty for a removal.
    pub(crate) fields: Vec<EntryField>,
}

impl EntryWrite {
    fn is_removal(&self) -> bool {
        self.fields.is_empty()
    }

    pub(crate) fn disables(&self) -> bool {
        self.new.is_disabled() && !self.old.is_disabled()
    }

    pub(crate) fn removes_from_a_pool(&self) -> bool {
        !self.old.served_pools().is_subset(&self.new.served_pools())
    }
}

/// The effect of some writes on one of the list's limits.
struct SizeChange {
    /// The plural noun for the counted items.
    label: &'static str,
    old_size: usize,
    growth: isize,
    max: usize,
}

impl SizeChange {
    fn check(&self) -> Result<(), String> {
        let Self { label, max, .. } = *self;
        let size = self.old_size.saturating_add_signed(self.growth);

        // A list that is already beyond a limit may still be edited, as long as it does not grow.
        if self.growth > 0 && size > max {
            return Err(format!(
                "the list would have {size} {label}, and its limit is {max}; nothing was changed: remove some, or split the cluster"
            ));
        }
        Ok(())
    }
}

impl SharedList<Backend> {
    pub(in crate::lb) fn listings(&self) -> impl Iterator<Item = (&str, &Listing)> {
        self.prior_states()
            .map(|(name, prior)| (name, &prior.merged.listing))
    }
}

impl Backends {
    pub(crate) fn check_name(name: &str) -> Result<(), Error> {
        validate::key_with_limit(name, TARGET_LEN_MAX)
    }

    /// An entry with its bookkeeping; the default if it is not listed.
    pub(crate) fn listing(&self, name: &str) -> Listing {
        let prior = self.0.with_state(|list| list.prior_state(name));
        prior.merged.listing
    }

    /// Whether an entry's weight was written as part of the whole entry. Earlier releases write an
    /// operator's weight that way, so it may be either an operator's or a declared one.
    pub(crate) fn has_weight_of_unknown_origin(&self, name: &str) -> bool {
        let versioned = self.0.with_state(|list| list.prior_state(name)).merged;
        versioned.listing.entry.weight.is_some() && !versioned.is_edited(EntryField::Weight)
    }

    /// Maps the listings in the order of their names, without copying the list. `select` runs under
    /// the fleet's lock, and must not use the fleet.
    pub(crate) fn select<T>(&self, mut select: impl FnMut(&str, &Listing) -> Option<T>) -> Vec<T> {
        self.0.with_state(|list| {
            list.listings()
                .filter_map(|(name, listing)| select(name, listing))
                .collect()
        })
    }

    /// Refuses writes that would make the list grow beyond its limits.
    pub(crate) fn check_capacity(&self, writes: &[EntryWrite]) -> Result<(), String> {
        let mut backend_growth = 0_isize;
        let mut growth_by_pool = SmallMap::<&str, isize>::new();

        // Each write takes its old listing out of the counts, and adds its new one.
        let listings = writes
            .iter()
            .flat_map(|write| [(&write.old, -1), (&write.new, 1)]);
        for (listing, delta) in listings {
            let is_listed = listing.entry != Backend::default() || listing.weight().is_some();
            if is_listed {
                backend_growth += delta;
            }
            for pool in listing.entry.pools() {
                *growth_by_pool.entry(pool).or_default() += delta;
            }
        }

        let (backends, pools) = self.0.with_state(|list| {
            let backends = SizeChange {
                label: "backends",
                old_size: list.index.backends,
                growth: backend_growth,
                max: BACKENDS_MAX,
            };
            let pools = SizeChange {
                label: "pools",
                old_size: list.index.pools.len(),
                growth: pool_count_growth(&list.index.pools, &growth_by_pool),
                max: POOLS_MAX,
            };
            (backends, pools)
        });

        backends.check()?;
        pools.check()
    }

    /// Performs validated writes in their order, in one step of the core. Either the first write is
    /// refused, or none is.
    pub(crate) fn write_all(&self, writes: &[EntryWrite]) -> Result<(), Error> {
        self.0
            .attachment
            .with_feed_paused(|| self.write_and_apply(writes))
    }

    fn write_and_apply(&self, writes: &[EntryWrite]) -> Result<(), Error> {
        let driver = self.0.driver().ok_or(Error::NotRunning)?;
        let priors = self.0.with_state(|list| {
            writes
                .iter()
                .map(|write| list.prior_state(&write.name))
                .collect()
        });

        let result = driver.edit_records(|editor| self.write_records(editor, writes, priors));
        let Some(result) = result else {
            return Err(Error::NotRunning);
        };
        let records = result?;

        // The lock is taken once for each record, so that a drain does not wait for thousands.
        for (write, record) in writes.iter().zip(records) {
            self.0.update(|list, _, changes| {
                let Some(record) = record else { return };

                if write.is_removal() {
                    let is_confirmed = false;
                    list.remove(&record, is_confirmed, changes);
                } else {
                    list.put(&record, changes);
                }
            });
        }

        Ok(())
    }

    /// Writes to the store. Returns the resulting record or tombstone of each write, if any.
    fn write_records(
        &self,
        editor: &mut RecordEditor<'_>,
        writes: &[EntryWrite],
        priors: Vec<PriorEntry>,
    ) -> Result<Vec<Option<SyncableState>>, Error> {
        editor.check_grant(&TYPE)?;

        // A tombstone is never urgent, so urgent records would reach the peers before it.
        let urgent = !writes.iter().any(EntryWrite::is_removal);

        let mut records = Vec::with_capacity(writes.len());
        for (write, prior) in writes.iter().zip(priors) {
            let name = &write.name;
            if write.is_removal() {
                records.push(editor.remove(&TYPE, name));
                continue;
            }

            let last_write = editor.last_write(&TYPE, name);
            let current = prior.current(last_write.as_ref(), self.0.node());
            let field_version = editor.version_above(current.latest_version(), last_write.as_ref());
            let edited = current.edited(&write.fields, &write.new, field_version);
            let (value, options) = edited.encode()?;

            // With the next version, a concurrent write of an earlier release wins, and so is
            // seen and merged.
            let live_record = last_write.filter(|record| !record.deleted);
            let version = live_record.map(|record| record.version.saturating_add(1));

            // If the write is refused, retry with the record's own options. These are urgent, and
            // a backlog refuses no urgent record.
            let batch_options = Options { urgent, ..options };
            let first_try = editor.write(&TYPE, name, value.clone(), version, batch_options);
            let record = match first_try {
                Ok(record) => record,
                Err(_) => editor.write(&TYPE, name, value, version, options)?,
            };
            records.push(record);
        }

        Ok(records)
    }
}

/// The change in the number of pools. A pool exists while it has a backend.
fn pool_count_growth(
    size_by_pool: &BTreeMap<String, usize>,
    growth_by_pool: &SmallMap<&str, isize>,
) -> isize {
    let mut count_growth = 0;
    for (pool, growth) in growth_by_pool {
        let old_size = size_by_pool.get(*pool).copied().unwrap_or(0);
        let new_size = old_size.saturating_add_signed(*growth);
        if old_size == 0 && new_size > 0 {
            count_growth += 1;
        } else if old_size > 0 && new_size == 0 {
            count_growth -= 1;
        }
    }
    count_growth
}
