//! Merges concurrent edits of a backend's entry: each field is a last-writer-wins register of its own.
//!
//! An entry stays one record, which earlier releases read as it is. The record also has the version of each field. A node
//! that sees a record win over one with a later field writes the merged entry, and uses that meanwhile.
//!
//! Earlier releases write whole entries without versions. Each of their commands changes one thing, so a record that
//! changes more and takes back a command's value was written without knowledge of that command.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

use super::Backend;
use crate::lb::list::{ListEntry, ReadEntry};
use crate::{Error, NodeId, Options, SyncableState, Value};

/// An entry whose last field was unset stays as a record for this long. A removal would win over concurrent edits.
const EMPTY_STAYS: Duration = Duration::from_secs(24 * 3_600);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum EntryField {
    Address,
    Weight,
    Zone,
    Pool,
    Disabled,
    BelowFloor,
}

impl EntryField {
    const ALL: [Self; 6] =
        [Self::Address, Self::Weight, Self::Zone, Self::Pool, Self::Disabled, Self::BelowFloor];

    const fn name(self) -> &'static str {
        match self {
            Self::Address => "address",
            Self::Weight => "weight",
            Self::Zone => "zone",
            Self::Pool => "pool",
            Self::Disabled => "disabled",
            Self::BelowFloor => "below_floor",
        }
    }

    pub(crate) fn copy(self, from: &Backend, to: &mut Backend) {
        match self {
            Self::Address => to.address.clone_from(&from.address),
            Self::Weight => to.weight = from.weight,
            Self::Zone => to.zone.clone_from(&from.zone),
            Self::Pool => to.pool.clone_from(&from.pool),
            Self::Disabled => to.disabled.clone_from(&from.disabled),
            Self::BelowFloor => to.below_floor = from.below_floor,
        }
    }

    fn differs(self, one: &Backend, other: &Backend) -> bool {
        let mut copy = one.clone();
        self.copy(other, &mut copy);
        copy != *one
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Versions {
    /// The version of the fields that are not in `edits`.
    base: u64,
    /// The fields that commands have set, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    edits: BTreeMap<String, u64>,
}

/// An entry with the versions of its fields, as it is written.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Stamped {
    #[serde(flatten)]
    pub(super) entry: Backend,
    versions: Versions,
}

impl Stamped {
    pub(super) fn whole(entry: Backend, version: u64) -> Self {
        Self { entry, versions: Versions { base: version, edits: BTreeMap::new() } }
    }

    fn version(&self, field: EntryField) -> u64 {
        self.versions.edits.get(field.name()).copied().unwrap_or(self.versions.base)
    }

    /// The greatest version of a field.
    pub(super) fn latest(&self) -> u64 {
        self.versions.edits.values().fold(self.versions.base, |latest, version| latest.max(*version))
    }

    fn is_edited(&self, field: EntryField) -> bool {
        self.versions.edits.contains_key(field.name())
    }

    fn take(&mut self, field: EntryField, from: &Backend, version: u64) {
        field.copy(from, &mut self.entry);
        self.versions.edits.insert(field.name().into(), version);
    }

    /// Sets fields with the version `stamp`, or a later one if they have that already.
    pub(super) fn edited(&self, fields: &[EntryField], values: &Backend, stamp: u64) -> Self {
        let mut new = self.clone();
        for field in fields {
            new.take(*field, values, stamp.max(self.version(*field).saturating_add(1)));
        }
        new
    }

    fn is_emptied(&self) -> bool {
        self.entry == Backend::default() && !self.versions.edits.is_empty()
    }

    pub(super) fn record(&self) -> Result<(Value, Options), Error> {
        Ok((Value::encode(self)?, Options { ttl: self.is_emptied().then_some(EMPTY_STAYS), urgent: true }))
    }
}

/// A node's knowledge of one entry.
#[derive(Clone, Debug, Default)]
pub(crate) struct EntryPast {
    merged: Stamped,
    /// The value that each field had before its last change.
    replaced: Backend,
}

impl EntryPast {
    /// The entry to edit, given the store's record or tombstone, which the table may not have seen yet.
    pub(super) fn current(mut self, last: Option<&SyncableState>, me: &NodeId) -> Stamped {
        let Some(last) = last else { return Stamped::default() };
        let is_read = !last.deleted && self.merge(last, last.source_node == *me).is_ok();
        // No field from before a removal may return.
        if is_read { self.merged } else { Stamped::whole(Backend::default(), last.version) }
    }

    /// Merges the record that has won. Returns whether it must be written again.
    fn merge(&mut self, record: &SyncableState, is_own: bool) -> Result<bool, Error> {
        #[derive(Deserialize)]
        struct WithVersions {
            versions: Option<Versions>,
        }
        let written: Backend = record.value.decode()?;
        let known = &self.merged;
        let mut new = Stamped::whole(written.clone(), record.version);
        let mut is_contested = false;
        match record.value.decode::<WithVersions>().map(|with| with.versions) {
            Ok(Some(versions)) => {
                new.versions = versions;
                for field in EntryField::ALL {
                    if known.version(field) > new.version(field) {
                        new.take(field, &known.entry, known.version(field));
                    }
                }
            }
            Ok(None) if !is_own => self.keep_unknown_edits(&mut new),
            // This node has replaced the entry on purpose. Without versions, its peers would keep the edits.
            Ok(None) => {
                let is_replaced =
                    |field: EntryField| known.is_edited(field) && field.differs(&known.entry, &written);
                is_contested = EntryField::ALL.into_iter().any(is_replaced);
                new.versions.base = record.version.saturating_add(2); // above the edits that they have kept
            }
            Err(_) => {} // a bare address, which no command writes
        }
        for field in EntryField::ALL.into_iter().filter(|field| field.differs(&self.merged.entry, &new.entry))
        {
            field.copy(&self.merged.entry, &mut self.replaced);
        }
        self.merged = new;
        Ok(is_contested || self.merged.entry != written)
    }

    /// Adds the edits that the writer of an entry without versions has not known, or has left as they are.
    fn keep_unknown_edits(&self, new: &mut Stamped) {
        let (known, written) = (&self.merged, new.versions.base);
        let differs = |field: &EntryField| field.differs(&known.entry, &new.entry);
        let changed: Vec<_> = EntryField::ALL.into_iter().filter(differs).collect();
        // Earlier releases drop `below_floor` unasked.
        let is_one_command = changed.iter().filter(|field| **field != EntryField::BelowFloor).count() == 1;
        for field in EntryField::ALL.into_iter().filter(|field| known.is_edited(*field)) {
            let is_taken_back = [&self.replaced, &Backend::default()]
                .iter()
                .any(|earlier| !field.differs(earlier, &new.entry));
            let is_unknown = match field {
                EntryField::BelowFloor => new.entry.off().is_some(),
                _ => is_taken_back && !is_one_command,
            };
            if !changed.contains(&field) || known.version(field) > written {
                new.take(field, &known.entry, known.version(field));
            } else if is_unknown {
                new.take(field, &known.entry, written.saturating_add(1));
            }
        }
    }
}

impl ListEntry for Backend {
    type Past = EntryPast;

    fn read(record: &SyncableState, is_own: bool, past: &mut EntryPast) -> Result<ReadEntry<Self>, Error> {
        let repair = past.merge(record, is_own)?.then(|| past.merged.record()).transpose()?;
        Ok(ReadEntry { entry: (!past.merged.is_emptied()).then(|| past.merged.entry.clone()), repair })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{EntryField::*, *};

    fn record(value: &impl Serialize, version: u64) -> SyncableState {
        let source = NodeId::new("lb-1").unwrap();
        SyncableState::new("backend", "web-1", Value::encode(value).unwrap(), version, source)
    }

    fn entry(address: &str, weight: Option<u32>, disabled: Option<&str>) -> Backend {
        Backend { weight, disabled: disabled.map(Into::into), ..Backend::at(address) }
    }

    /// A node that has seen the address `a:1` at version 10, the weight 5 at 20, and `disable` at 30.
    fn disabled() -> EntryPast {
        let (mut past, values) = (EntryPast::default(), entry("a:1", Some(5), Some("why")));
        for (field, version) in [(Address, 10), (Weight, 20), (Disabled, 30)] {
            past.merge(&record(&past.merged.edited(&[field], &values, version), version), false).unwrap();
        }
        past
    }

    #[test]
    fn a_record_of_an_earlier_release_changes_only_what_its_command_named() {
        for (what, written, version, merged) in [
            ("enable", entry("a:1", Some(5), None), 40, entry("a:1", Some(5), None)),
            ("an earlier write", entry("a:1", Some(5), None), 25, entry("a:1", Some(5), Some("why"))),
            ("weight behind a cut", entry("a:1", Some(7), None), 40, entry("a:1", Some(7), Some("why"))),
            ("add behind a cut", entry("b:1", Some(5), None), 40, entry("b:1", Some(5), Some("why"))),
            ("add before the sync", entry("a:1", None, None), 40, entry("a:1", Some(5), Some("why"))),
        ] {
            let mut past = disabled();
            let is_repaired = past.merge(&record(&written, version), false).unwrap();
            assert_eq!((&past.merged.entry, is_repaired), (&merged, merged != written), "{what}");
        }
    }

    #[test]
    fn a_whole_entry_replaces_all_fields_at_every_node() {
        let (mut writer, mut peer, whole) = (disabled(), disabled(), record(&Backend::at("b:1"), 40));
        assert!(writer.merge(&whole, true).unwrap());
        peer.merge(&whole, false).unwrap();
        peer.merge(&record(&writer.merged, 41), false).unwrap();
        let mut other = disabled();
        other.merge(&record(&"b:1", 40), false).unwrap();
        for node in [writer, peer, other] {
            assert_eq!(node.merged.entry, Backend::at("b:1"));
        }
    }

    #[test]
    fn no_field_returns_from_before_a_removal() {
        let tombstone = SyncableState { deleted: true, ..record(&(), 40) };
        let added = disabled().current(Some(&tombstone), &tombstone.source_node);
        let mut away = disabled();
        away.merge(&record(&added.edited(&[Address], &Backend::at("b:1"), 50), 50), false).unwrap();
        assert_eq!(away.merged.entry, Backend::at("b:1"));
    }

    proptest! {
        #[test]
        fn each_field_has_its_latest_edit_whatever_the_order_of_arrival(
            edits in prop::collection::vec((0..3_usize, prop::option::of(1..4_u32)), 1..8)
                .prop_flat_map(|edits| Just(edits.into_iter().zip(1_u64..).collect::<Vec<_>>()).prop_shuffle()),
        ) {
            let values = |value: Option<u32>| Backend {
                address: value.map(|port| format!("a:{port}")),
                weight: value,
                disabled: value.map(|why| why.to_string()),
                ..Backend::default()
            };
            let (fields, mut past, mut latest) = ([Address, Weight, Disabled], EntryPast::default(), Backend::default());
            for ((field, value), version) in &edits {
                let blind = Stamped::default().edited(&[fields[*field]], &values(*value), *version);
                past.merge(&record(&blind, 100), false).unwrap();
            }
            let mut in_order = edits;
            in_order.sort_by_key(|(_, version)| *version);
            for ((field, value), _) in in_order {
                fields[field].copy(&values(value), &mut latest);
            }
            prop_assert_eq!(past.merged.entry, latest);
        }
    }
}
