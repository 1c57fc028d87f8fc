//! Merges concurrent edits of a backend's entry: each field is a last-writer-wins register of its
//! own.
//!
//! An entry stays one record, which earlier releases read as it is. The record also has the version
//! of each field. A node that sees a record win over one with a later field writes the merged
//! entry, and uses that meanwhile.
//!
//! Earlier releases write whole entries without versions, and drop the fields that they do not
//! know. Each of their commands changes one thing, so a record that changes more and takes back a
//! command's value was written without knowledge of that command. They never repair a record, so
//! one repair ends the matter.

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::{borrow::Cow, collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize, Serializer};

use super::listing::{Author, EntryField, EntryOwner, Listing};
use super::{Backend, or_default};
use crate::lb::list::{ListEntry, ReadEntry};
use crate::{Error, NodeId, Options, StateType, SyncableState, Value, util::cold::CollectMap as _};

/// An entry whose last field was unset stays as a record for this long. A removal would win over
/// concurrent edits.
const EMPTY_STAYS: Duration = Duration::from_secs(24 * 3_600);

/// The part of a record that stands beside the fields of [`Backend`].
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Bookkeeping {
    versions: Option<Versions>,
    /// The record's `weight` is an operator's.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    overridden: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    declared_weight: Option<u32>,
    #[serde(
        skip_serializing_if = "EntryOwner::is_hand",
        deserialize_with = "or_default"
    )]
    owner: EntryOwner,
    #[serde(
        skip_serializing_if = "Option::is_none",
        deserialize_with = "or_default"
    )]
    disabled_by: Option<Box<Author>>,
    #[serde(
        skip_serializing_if = "Option::is_none",
        deserialize_with = "or_default"
    )]
    weight_by: Option<Box<Author>>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Versions {
    /// The version of the fields that are not in `edits`.
    base: u64,
    /// The fields that commands have set, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    edits: BTreeMap<Cow<'static, str>, u64>,
}

/// A listing with the versions of its fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Stamped {
    pub(super) listing: Listing,
    base: u64,
    /// The version of each field that a command has set, and 0 for the others.
    edits: [u64; EntryField::ALL.len()],
}

impl Serialize for Stamped {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Written {
            #[serde(flatten)]
            entry: Backend,
            #[serde(flatten)]
            bookkeeping: Bookkeeping,
        }
        let edited = EntryField::ALL
            .into_iter()
            .filter(|field| self.is_edited(*field));
        let edits = edited
            .map(|field| (field.name().into(), self.version(field)))
            .collect_map();
        let Listing {
            entry,
            operator_weight,
            owner,
            disabled_by,
            weight_by,
        } = &self.listing;
        let bookkeeping = Bookkeeping {
            versions: Some(Versions {
                base: self.base,
                edits,
            }),
            overridden: operator_weight.is_some(),
            declared_weight: operator_weight.and(entry.weight),
            owner: owner.clone(),
            disabled_by: entry.disabled.as_ref().and(disabled_by.clone()),
            weight_by: operator_weight.and(weight_by.clone()),
        };
        Written {
            entry: self.listing.effective(),
            bookkeeping,
        }
        .serialize(serializer)
    }
}

impl Stamped {
    pub(super) fn whole(entry: Backend, version: u64) -> Self {
        Self {
            listing: entry.into(),
            base: version,
            ..Self::default()
        }
    }

    fn version(&self, field: EntryField) -> u64 {
        if self.is_edited(field) {
            self.edits[field as usize]
        } else {
            self.base
        }
    }

    /// The greatest version of a field.
    pub(super) fn latest(&self) -> u64 {
        self.edits.into_iter().fold(self.base, u64::max)
    }

    pub(super) const fn is_edited(&self, field: EntryField) -> bool {
        self.edits[field as usize] > 0
    }

    fn take(&mut self, field: EntryField, source: &Listing, version: u64) {
        field.copy(source, &mut self.listing);
        self.edits[field as usize] = version;
    }

    /// Sets fields with the version `stamp`, or a later one if they have that already.
    pub(super) fn edited(&self, fields: &[EntryField], values: &Listing, min_version: u64) -> Self {
        let mut new = self.clone();
        for field in fields {
            new.take(
                *field,
                values,
                min_version.max(self.version(*field).saturating_add(1)),
            );
        }
        new
    }

    fn is_emptied(&self) -> bool {
        self.listing.entry == Backend::default()
            && self.listing.operator_weight.is_none()
            && self.edits.iter().any(|version| *version > 0)
    }

    pub(super) fn record(&self) -> Result<(Value, Options), Error> {
        Ok((
            Value::encode(self)?,
            Options {
                ttl: self.is_emptied().then_some(EMPTY_STAYS),
                urgent: true,
            },
        ))
    }
}

/// A node's knowledge of one entry.
#[derive(Clone, Debug, Default)]
pub(crate) struct EntryPast {
    pub(super) merged: Stamped,
    /// The value that each field had before its last change. Most entries never change, and need no
    /// room for this.
    replaced: Option<Box<Listing>>,
}

impl EntryPast {
    /// The entry to edit, given the store's record or tombstone, which the table may not have seen
    /// yet.
    pub(super) fn current(
        mut self,
        last_write: Option<&SyncableState>,
        local_node: &NodeId,
    ) -> Stamped {
        let Some(last) = last_write else {
            return Stamped::default();
        };
        // No field from before a removal may return.
        if last.deleted {
            return Stamped::whole(Backend::default(), last.version);
        }
        match self.merge(last, last.source_node == *local_node) {
            Ok(_) => self.merged,
            Err(_) => Stamped::whole(Backend::default(), last.version),
        }
    }

    /// Merges the record that has won. Returns whether it must be written again.
    fn merge(&mut self, record: &SyncableState, is_own: bool) -> Result<bool, Error> {
        let known = &self.merged;
        let mut new = Stamped::whole(record.value.decode_compact()?, record.version);
        let mut needs_repair = false;
        match record.value.decode_compact() {
            Ok(Bookkeeping {
                versions: Some(versions),
                overridden,
                declared_weight,
                owner,
                disabled_by,
                weight_by,
            }) => {
                new.base = versions.base;
                new.listing = Listing {
                    owner,
                    disabled_by,
                    weight_by,
                    ..new.listing
                };
                new.edits = EntryField::ALL
                    .map(|field| versions.edits.get(field.name()).copied().unwrap_or(0));
                if overridden {
                    new.listing.operator_weight = new.listing.entry.weight;
                    new.listing.entry.weight = declared_weight;
                }
                for field in EntryField::ALL {
                    if known.version(field) > new.version(field) {
                        needs_repair |= field.differs(&known.listing, &new.listing);
                        new.take(field, &known.listing, known.version(field));
                    }
                }
            }
            Ok(_) if !is_own => needs_repair = self.merge_unversioned(&mut new),
            // This node has replaced the entry on purpose. Without versions, its peers would keep
            // the edits.
            Ok(_) => {
                let drops_unknown_fields = self.with_unknown_fields(&new.listing) != new.listing;
                let changed = known.listing.differences(&new.listing);
                needs_repair =
                    drops_unknown_fields || changed.into_iter().any(|field| known.is_edited(field));
                new.base = record.version.saturating_add(2); // above the edits that they have kept
            }
            Err(_) => {} // a bare address, which no command writes
        }
        self.replace(new);
        Ok(needs_repair)
    }

    fn replace(&mut self, mut new: Stamped) {
        let old = &self.merged.listing;
        for field in old.differences(&new.listing) {
            if self.replaced.is_some() || field.differs(old, &Listing::default()) {
                field.copy(old, self.replaced.get_or_insert_default());
            }
        }
        if old.entry.labels == new.listing.entry.labels {
            EntryField::Labels.copy(old, &mut new.listing); // the tables go on sharing one map
        }
        self.merged = new;
    }

    /// Merges the record of an earlier release. Returns whether that lacks something.
    fn merge_unversioned(&self, new: &mut Stamped) -> bool {
        let written = std::mem::take(&mut new.listing);
        new.listing = self.with_unknown_fields(&written);
        self.keep_unknown_edits(new);
        let ends_override =
            self.merged.listing.operator_weight.is_some() && new.listing.operator_weight.is_none();
        if ends_override && new.listing.owner.is_hand() && written.entry.weight.is_none() {
            new.take(EntryField::Weight, &written, new.base); // as `weight default` does
        }
        // A node that has seen only this record must prefer the repair.
        let missing_fields = written.differences(&new.listing);
        for field in &missing_fields {
            new.edits[*field as usize] = new.version(*field).max(new.base.saturating_add(1));
        }
        !missing_fields.is_empty()
    }

    /// Adds the fields that earlier releases drop.
    fn with_unknown_fields(&self, written: &Listing) -> Listing {
        let previous = &self.merged.listing;
        let mut new = written.clone();
        EntryField::Owner.copy(previous, &mut new);
        if new.entry.labels.is_empty() {
            EntryField::Labels.copy(previous, &mut new);
        }
        if new.entry.other_pools.is_empty() && new.entry.pool == previous.entry.pool {
            EntryField::Pool.copy(previous, &mut new);
        }
        if previous.operator_weight.is_some() {
            // An earlier release has one weight. It ends the operator's by writing the declared
            // one, or none.
            let weight = written.entry.weight;
            let is_operators =
                weight == previous.operator_weight || weight != previous.entry.weight;
            new.operator_weight = if is_operators { weight } else { None };
            new.entry.weight = previous.entry.weight;
        }
        new
    }

    /// Adds the edits that the writer of an entry without versions has not known, or has left as
    /// they are.
    fn keep_unknown_edits(&self, new: &mut Stamped) {
        let previous = &self.merged;
        let record_version = new.base;
        let unset = Listing::default();
        let changed = previous.listing.differences(&new.listing);
        // Earlier releases drop `below_floor` unasked.
        let is_one_command = changed
            .iter()
            .filter(|field| **field != EntryField::BelowFloor)
            .count()
            == 1;
        for field in EntryField::ALL
            .into_iter()
            .filter(|field| previous.is_edited(*field))
        {
            let mut earlier = self.replaced.as_deref().into_iter().chain([&unset]);
            let is_unknown = match field {
                EntryField::BelowFloor => new.listing.is_off(),
                _ => {
                    !is_one_command && earlier.any(|earlier| !field.differs(earlier, &new.listing))
                }
            };
            if !changed.contains(&field) || previous.version(field) > record_version {
                new.take(field, &previous.listing, previous.version(field));
            } else if is_unknown {
                new.take(field, &previous.listing, record_version.saturating_add(1));
            }
        }
    }
}

/// The number of entries, and of those in each pool.
#[derive(Default)]
pub(crate) struct ListSizes {
    pub(super) backends: usize,
    pub(super) pools: BTreeMap<String, usize>,
}

impl ListEntry for Backend {
    type Past = EntryPast;
    type Index = ListSizes;

    const TYPE: StateType = super::TYPE;

    fn read(
        record: &SyncableState,
        is_own: bool,
        prior: &mut EntryPast,
    ) -> Result<ReadEntry<Self>, Error> {
        let needs_repair = prior.merge(record, is_own)?;
        let repair = if needs_repair {
            Some(prior.merged.record()?)
        } else {
            None
        };
        let entry = if prior.merged.is_emptied() {
            None
        } else {
            Some(prior.merged.listing.effective())
        };
        Ok(ReadEntry { entry, repair })
    }

    fn update_index(sizes: &mut ListSizes, _: &Arc<str>, old: Option<&Self>, new: Option<&Self>) {
        sizes.backends += usize::from(new.is_some());
        sizes.backends -= usize::from(old.is_some());
        for pool in new.into_iter().flat_map(Self::pools) {
            *sizes.pools.entry(pool.into()).or_default() += 1;
        }
        for pool in old.into_iter().flat_map(Self::pools) {
            match sizes.pools.get_mut(pool) {
                Some(size) if *size > 1 => *size -= 1,
                _ => _ = sizes.pools.remove(pool),
            }
        }
    }
}
