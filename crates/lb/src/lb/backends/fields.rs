//! Merges concurrent edits of a backend's entry: each field is a last-writer-wins register of its
//! own.
//!
//! An entry is one record, which also has the version of each field. If the winning record has an
//! older version of a field than the one that it replaces, a node writes the merged entry, and uses
//! that entry in the meantime.
//!
//! `phalanx set backend` writes whole entries without versions, and so did the commands of 0.1.0,
//! whose entries state files still hold. Each of those commands changed one field, and dropped the
//! fields that it did not know. So a record that changes several fields and reverts a command's
//! value was written without knowledge of that command. Its writer never repairs a record, so one
//! repair is enough.

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::{borrow::Cow, collections::BTreeMap, time::Duration};

use phalanx_proto::{
    Error, NodeId,
    internals::ValueInternals,
    types::state::{Options, StateType, SyncableState, Value},
};
use serde::{Deserialize, Serialize, Serializer};

use super::listing::{Author, EntryField, EntryOwner, Listing};
use super::{Backend, or_default};
use crate::lb::list::{DecodedEntry, ListEntry};

/// The time to live of an entry whose last field was unset. It stays as a record, because a removal
/// would win over concurrent edits.
const EMPTY_ENTRY_TTL: Duration = Duration::from_hours(24);

/// The fields that a record has in addition to those of [`Backend`].
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Bookkeeping {
    versions: Option<Versions>,
    /// Whether an operator has set the record's `weight`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    overridden: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    declared_weight: Option<u32>,
    #[serde(
        skip_serializing_if = "EntryOwner::is_manual",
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
pub(crate) struct VersionedListing {
    pub(super) listing: Listing,
    base: u64,
    /// The version of each field that a command has set, and 0 for the others.
    edits: [u64; EntryField::ALL.len()],
}

impl Serialize for VersionedListing {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct RecordValue {
            #[serde(flatten)]
            entry: Backend,
            #[serde(flatten)]
            bookkeeping: Bookkeeping,
        }

        let edits = EntryField::ALL
            .into_iter()
            .filter(|field| self.is_edited(*field))
            .map(|field| (field.name().into(), self.version(field)))
            .collect();

        let Listing {
            entry,
            operator_weight,
            owner,
            disabled_by,
            weight_by,
        } = &self.listing;
        let mut bookkeeping = Bookkeeping {
            versions: Some(Versions {
                base: self.base,
                edits,
            }),
            owner: owner.clone(),
            ..Bookkeeping::default()
        };

        // A declared weight and an author are written only with the field that they belong to.
        if operator_weight.is_some() {
            bookkeeping.overridden = true;
            bookkeeping.declared_weight = entry.weight;
            bookkeeping.weight_by.clone_from(weight_by);
        }
        if entry.disabled.is_some() {
            bookkeeping.disabled_by.clone_from(disabled_by);
        }

        let record = RecordValue {
            entry: self.listing.effective(),
            bookkeeping,
        };
        record.serialize(serializer)
    }
}

impl VersionedListing {
    /// Creates a listing whose fields all have the same version.
    pub(super) fn from_entry(entry: Backend, version: u64) -> Self {
        Self {
            listing: entry.into(),
            base: version,
            ..Self::default()
        }
    }

    /// Applies the versions and the other bookkeeping of a record, if it has versions.
    fn apply_bookkeeping(&mut self, bookkeeping: Bookkeeping) {
        let Some(versions) = bookkeeping.versions else {
            return;
        };

        self.base = versions.base;
        self.edits = EntryField::ALL.map(|field| {
            let version = versions.edits.get(field.name());
            version.copied().unwrap_or(0)
        });

        let listing = &mut self.listing;
        listing.owner = bookkeeping.owner;
        listing.disabled_by = bookkeeping.disabled_by;
        listing.weight_by = bookkeeping.weight_by;
        if bookkeeping.overridden {
            listing.operator_weight = listing.entry.weight;
            listing.entry.weight = bookkeeping.declared_weight;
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
    pub(super) fn latest_version(&self) -> u64 {
        self.edits.into_iter().fold(self.base, u64::max)
    }

    pub(super) const fn is_edited(&self, field: EntryField) -> bool {
        self.edits[field as usize] > 0
    }

    fn set_field(&mut self, field: EntryField, source: &Listing, version: u64) {
        field.copy(source, &mut self.listing);
        self.edits[field as usize] = version;
    }

    /// Returns a copy in which `fields` are set from `values`. Each gets `min_version` or its own
    /// next version, whichever is greater.
    pub(super) fn edited(&self, fields: &[EntryField], values: &Listing, min_version: u64) -> Self {
        let mut new = self.clone();
        for field in fields {
            let next_version = self.version(*field).saturating_add(1);
            new.set_field(*field, values, min_version.max(next_version));
        }
        new
    }

    /// Whether commands have unset all fields.
    fn is_emptied(&self) -> bool {
        let has_no_value =
            self.listing.entry == Backend::default() && self.listing.operator_weight.is_none();
        has_no_value && self.edits.iter().any(|version| *version > 0)
    }

    pub(super) fn encode(&self) -> Result<(Value, Options), Error> {
        let value = Value::encode(self)?;
        let options = Options {
            ttl: self.is_emptied().then_some(EMPTY_ENTRY_TTL),
            urgent: true,
        };
        Ok((value, options))
    }
}

/// The state of one entry that this node has merged from its earlier records.
#[derive(Clone, Debug, Default)]
pub(crate) struct PriorEntry {
    pub(super) merged: VersionedListing,
    /// The value that each field had before its last change. Most entries never change, and need no
    /// memory for this.
    replaced: Option<Box<Listing>>,
}

impl PriorEntry {
    /// The entry to edit, given the store's record or tombstone, which the table may not have seen
    /// yet.
    pub(super) fn current(
        mut self,
        last_write: Option<&SyncableState>,
        local_node: &NodeId,
    ) -> VersionedListing {
        let Some(last_write) = last_write else {
            return VersionedListing::default();
        };

        // No field from before a removal may reappear.
        if last_write.deleted {
            return VersionedListing::from_entry(Backend::default(), last_write.version);
        }

        let is_own = last_write.source_node == *local_node;
        match self.merge(last_write, is_own) {
            Ok(_) => self.merged,
            Err(_) => VersionedListing::from_entry(Backend::default(), last_write.version),
        }
    }

    /// Merges the record that has won. Returns whether it must be written again.
    fn merge(&mut self, record: &SyncableState, is_own: bool) -> Result<bool, Error> {
        let entry = record.value.decode_compact()?;
        let mut new = VersionedListing::from_entry(entry, record.version);

        let needs_repair = match record.value.decode_compact::<Bookkeeping>() {
            Ok(bookkeeping) if bookkeeping.versions.is_some() => {
                new.apply_bookkeeping(bookkeeping);
                self.restore_later_fields(&mut new)
            }
            Ok(_) if is_own => self.merge_own_unversioned(&mut new),
            Ok(_) => self.merge_unversioned(&mut new),
            Err(_) => false, // a plain address, which no command writes
        };

        self.replace(new);
        Ok(needs_repair)
    }

    /// Restores the fields of which this node has a later version. Returns whether that changes a
    /// value.
    fn restore_later_fields(&self, new: &mut VersionedListing) -> bool {
        let previous = &self.merged;

        let mut has_changed = false;
        for field in EntryField::ALL {
            if previous.version(field) > new.version(field) {
                if field.differs(&previous.listing, &new.listing) {
                    has_changed = true;
                }
                new.set_field(field, &previous.listing, previous.version(field));
            }
        }
        has_changed
    }

    /// Merges a record without versions, with which this node has replaced the entry on purpose.
    /// Returns whether it needs a repair: without versions, the peers would keep the edits.
    fn merge_own_unversioned(&self, new: &mut VersionedListing) -> bool {
        let previous = &self.merged;
        let drops_unknown_fields = self.with_unknown_fields(&new.listing) != new.listing;
        let changed_fields = previous.listing.differences(&new.listing);
        let replaces_edit = changed_fields
            .iter()
            .any(|field| previous.is_edited(*field));

        // The peers give the edits that they keep the version after the record's. The new version
        // must be above that.
        let retained_edits_version = new.base.saturating_add(1);
        new.base = retained_edits_version.saturating_add(1);

        drops_unknown_fields || replaces_edit
    }

    /// Stores the new listing, and remembers the old value of each field that it changes.
    fn replace(&mut self, mut new: VersionedListing) {
        let old = &self.merged.listing;
        for field in old.differences(&new.listing) {
            // A missing `replaced` represents default values, so those need no allocation.
            let was_set = field.differs(old, &Listing::default());
            if was_set || self.replaced.is_some() {
                let replaced = self.replaced.get_or_insert_default();
                field.copy(old, replaced);
            }
        }

        // Reuse equal labels, so that the tables continue to share one map.
        if old.entry.labels == new.listing.entry.labels {
            EntryField::Labels.copy(old, &mut new.listing);
        }

        self.merged = new;
    }

    /// Merges the record of an earlier release. Returns whether that record is missing something.
    fn merge_unversioned(&self, new: &mut VersionedListing) -> bool {
        let written = std::mem::take(&mut new.listing);
        new.listing = self.with_unknown_fields(&written);
        self.restore_unseen_edits(new);

        let had_override = self.merged.listing.operator_weight.is_some();
        let ends_override = had_override && new.listing.operator_weight.is_none();
        let is_weight_unset = new.listing.owner.is_manual() && written.entry.weight.is_none();
        if ends_override && is_weight_unset {
            // The command `weight default` also unsets the weight of an entry that no source owns.
            new.set_field(EntryField::Weight, &written, new.base);
        }

        // A node that has seen only this record must prefer the repair.
        let missing_fields = written.differences(&new.listing);
        for field in &missing_fields {
            let above_record = new.base.saturating_add(1);
            new.edits[*field as usize] = new.version(*field).max(above_record);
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

        // An earlier release knows only the first pool. If that is unchanged, the others remain.
        let keeps_first_pool = new.entry.pool == previous.entry.pool;
        if new.entry.other_pools.is_empty() && keeps_first_pool {
            EntryField::Pool.copy(previous, &mut new);
        }

        if previous.operator_weight.is_some() {
            // An earlier release has one weight. It ends the operator's by writing the declared
            // one, or none.
            let weight = written.entry.weight;
            let keeps_operator_weight = weight == previous.operator_weight;
            let is_declared_weight = weight == previous.entry.weight;
            let is_override = keeps_operator_weight || !is_declared_weight;
            new.operator_weight = if is_override { weight } else { None };
            new.entry.weight = previous.entry.weight;
        }

        new
    }

    /// Restores the edits that the writer of an entry without versions has not seen, or has left
    /// unchanged.
    fn restore_unseen_edits(&self, new: &mut VersionedListing) {
        let previous = &self.merged;
        let record_version = new.base;
        let changed_fields = previous.listing.differences(&new.listing);

        // Earlier releases drop `below_floor` with any command.
        let deliberate_changes = changed_fields
            .iter()
            .filter(|field| **field != EntryField::BelowFloor);
        let is_one_command = deliberate_changes.count() == 1;

        for field in EntryField::ALL {
            if !previous.is_edited(field) {
                continue;
            }

            let was_unseen_by_writer = match field {
                // An earlier release drops this field. It stays as long as the backend is disabled.
                EntryField::BelowFloor => new.listing.is_disabled(),
                _ => !is_one_command && self.is_reverted(field, &new.listing),
            };
            let is_unchanged = !changed_fields.contains(&field);
            let is_later_than_record = previous.version(field) > record_version;
            if is_unchanged || is_later_than_record {
                new.set_field(field, &previous.listing, previous.version(field));
            } else if was_unseen_by_writer {
                new.set_field(field, &previous.listing, record_version.saturating_add(1));
            }
        }
    }

    /// Whether a field of `listing` is unset, or has the value from before its last change.
    fn is_reverted(&self, field: EntryField, listing: &Listing) -> bool {
        if let Some(replaced) = &self.replaced
            && !field.differs(replaced, listing)
        {
            return true;
        }

        !field.differs(&Listing::default(), listing)
    }
}

/// The number of entries, and of those in each pool.
#[derive(Default)]
pub(crate) struct ListSizes {
    pub(super) backends: usize,
    pub(super) pools: BTreeMap<String, usize>,
}

impl ListEntry for Backend {
    type PriorState = PriorEntry;
    type Index = ListSizes;

    const TYPE: StateType = super::TYPE;

    fn read(
        record: &SyncableState,
        is_own: bool,
        prior: &mut PriorEntry,
    ) -> Result<DecodedEntry<Self>, Error> {
        let needs_repair = prior.merge(record, is_own)?;
        let repair = if needs_repair {
            Some(prior.merged.encode()?)
        } else {
            None
        };

        let entry = if prior.merged.is_emptied() {
            None
        } else {
            Some(prior.merged.listing.effective())
        };

        Ok(DecodedEntry { entry, repair })
    }

    fn update_index(sizes: &mut ListSizes, _: &Arc<str>, old: Option<&Self>, new: Option<&Self>) {
        if new.is_some() {
            sizes.backends += 1;
        }
        if old.is_some() {
            sizes.backends -= 1;
        }

        for pool in new.into_iter().flat_map(Self::pools) {
            *sizes.pools.entry(pool.into()).or_default() += 1;
        }
        for pool in old.into_iter().flat_map(Self::pools) {
            if let Some(size) = sizes.pools.get_mut(pool)
                && *size > 1
            {
                *size -= 1;
            } else {
                sizes.pools.remove(pool);
            }
        }
    }
}
