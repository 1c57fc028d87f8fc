//! Merges of edits, and of the records of earlier releases.

use proptest::prelude::*;

use super::{EntryField::*, *};

/// The values of `merge`'s parameter `is_own`.
const FROM_THIS_NODE: bool = true;
const FROM_PEER: bool = false;

fn record(value: &impl Serialize, version: u64) -> SyncableState {
    let source = NodeId::new("lb-1").unwrap();
    let value = Value::encode(value).unwrap();
    SyncableState::new("backend", "web-1", value, version, source)
}

fn entry(address: &str, weight: Option<u32>, disabled: Option<&str>) -> Backend {
    Backend {
        weight,
        disabled: disabled.map(Into::into),
        ..Backend::at(address)
    }
}

/// A node that has seen the address `a:1` at version 10, the weight 5 at 20, and `disable` at 30.
fn node_with_disabled_entry() -> PriorEntry {
    let mut prior = PriorEntry::default();
    let values = entry("a:1", Some(5), Some("disk")).into();

    for (field, version) in [(Address, 10), (Weight, 20), (Disabled, 30)] {
        let edited = prior.merged.edited(&[field], &values, version);
        prior.merge(&record(&edited, version), FROM_PEER).unwrap();
    }
    prior
}

#[test]
fn a_record_of_an_earlier_release_changes_only_the_field_of_its_command() {
    struct Case {
        label: &'static str,
        written: Backend,
        version: u64,
        expected: Backend,
    }

    let cases = [
        Case {
            label: "enable",
            written: entry("a:1", Some(5), None),
            version: 40,
            expected: entry("a:1", Some(5), None),
        },
        Case {
            label: "an earlier write",
            written: entry("a:1", Some(5), None),
            version: 25,
            expected: entry("a:1", Some(5), Some("disk")),
        },
        Case {
            label: "weight during a partition",
            written: entry("a:1", Some(7), None),
            version: 40,
            expected: entry("a:1", Some(7), Some("disk")),
        },
        Case {
            label: "add during a partition",
            written: entry("b:1", Some(5), None),
            version: 40,
            expected: entry("b:1", Some(5), Some("disk")),
        },
        Case {
            label: "add before the sync",
            written: entry("a:1", None, None),
            version: 40,
            expected: entry("a:1", Some(5), Some("disk")),
        },
    ];

    for case in cases {
        let mut prior = node_with_disabled_entry();
        let written_record = record(&case.written, case.version);

        let needs_repair = prior.merge(&written_record, FROM_PEER).unwrap();

        let label = case.label;
        assert_eq!(prior.merged.listing.effective(), case.expected, "{label}");
        assert_eq!(needs_repair, case.expected != case.written, "{label}");
    }
}

#[test]
fn a_whole_entry_replaces_all_fields_at_every_node() {
    let whole_entry = record(&Backend::at("b:1"), 40);

    let mut writer = node_with_disabled_entry();
    let needs_repair = writer.merge(&whole_entry, FROM_THIS_NODE).unwrap();
    assert!(needs_repair);

    let mut peer = node_with_disabled_entry();
    peer.merge(&whole_entry, FROM_PEER).unwrap();
    peer.merge(&record(&writer.merged, 41), FROM_PEER).unwrap();

    let mut other_peer = node_with_disabled_entry();
    other_peer.merge(&record(&"b:1", 40), FROM_PEER).unwrap();

    for node in [writer, peer, other_peer] {
        assert_eq!(node.merged.listing.effective(), Backend::at("b:1"));
    }
}

#[test]
fn no_field_reappears_from_before_a_removal() {
    let mut tombstone = record(&(), 40);
    tombstone.deleted = true;
    let removed = node_with_disabled_entry().current(Some(&tombstone), &tombstone.source_node);
    let added = removed.edited(&[Address], &Backend::at("b:1").into(), 50);

    let mut absent_node = node_with_disabled_entry();
    absent_node.merge(&record(&added, 50), FROM_PEER).unwrap();

    assert_eq!(absent_node.merged.listing.effective(), Backend::at("b:1"));
}

/// A node that has an entry from `phalanx apply` with two pools, a label and the weight 5. An
/// operator has overridden the weight with 3.
fn node_with_declared_entry() -> PriorEntry {
    let mut entry = entry("a:1", Some(5), None);
    entry.set_pools(["web", "api"]);
    entry.labels.insert("rack".into(), "7".into());
    let listing = Listing {
        entry,
        operator_weight: Some(3),
        owner: EntryOwner::File,
        ..Listing::default()
    };

    let mut prior = PriorEntry::default();
    let edited = prior.merged.edited(&EntryField::ALL, &listing, 10);
    prior.merge(&record(&edited, 10), FROM_PEER).unwrap();

    assert_eq!(prior.merged.listing, listing);
    prior
}

#[test]
fn one_repair_restores_the_fields_that_an_earlier_release_drops() {
    for (weight, disabled) in [(Some(3), Some("disk")), (Some(9), None), (None, None)] {
        let old_release_entry = Backend {
            pool: Some("web".into()),
            ..entry("a:1", weight, disabled)
        };
        let written = record(&old_release_entry, 40);
        let mut expected = node_with_declared_entry().merged.listing;
        expected.operator_weight = weight;
        expected.entry.disabled = disabled.map(Into::into);

        // Only a node that knows the dropped fields repairs the record.
        let mut repairer = node_with_declared_entry();
        let mut newcomer = PriorEntry::default();
        let repairer_repairs = repairer.merge(&written, FROM_PEER).unwrap();
        let newcomer_repairs = newcomer.merge(&written, FROM_PEER).unwrap();
        assert!(repairer_repairs);
        assert!(!newcomer_repairs);

        let repair = record(&repairer.merged, 41);
        for mut node in [repairer, newcomer, node_with_declared_entry()] {
            let needs_repair = node.merge(&repair, FROM_PEER).unwrap();
            assert!(!needs_repair);
            assert_eq!(node.merged.listing, expected);
        }
    }
}

#[test]
fn an_operators_weight_outranks_a_later_declaration_that_has_not_seen_it() {
    let mut prior = node_with_declared_entry();
    let values = entry("a:1", Some(8), None).into();
    let concurrent_edit = VersionedListing::default().edited(&[Weight], &values, 40);

    prior
        .merge(&record(&concurrent_edit, 40), FROM_PEER)
        .unwrap();

    assert_eq!(prior.merged.listing.weight(), Some(3));
    assert_eq!(prior.merged.listing.entry.weight, Some(8));
}

#[test]
fn an_entry_whose_new_fields_have_another_type_stays_readable() {
    let stored = serde_json::json!({
        "address": "a:1",
        "labels": ["x"],
        "other_pools": 7,
        "owner": "alice",
    });
    let mut prior = PriorEntry::default();

    let needs_repair = prior.merge(&record(&stored, 10), FROM_PEER).unwrap();

    assert!(!needs_repair);
    assert_eq!(prior.merged.listing, Backend::at("a:1").into());
}

/// The fields that the generated edits change.
const EDITED_FIELDS: [EntryField; 3] = [Address, Weight, Disabled];

#[derive(Clone, Debug)]
struct FieldEdit {
    field: EntryField,
    value: Option<u32>,
    version: u64,
}

/// Edits with distinct versions, in random order.
fn shuffled_edits() -> impl Strategy<Value = Vec<FieldEdit>> {
    let field_index = 0..EDITED_FIELDS.len();
    let value = prop::option::of(1..4_u32);

    prop::collection::vec((field_index, value), 1..8).prop_flat_map(|changes| {
        let mut edits = Vec::new();
        for (version, change) in (1_u64..).zip(changes) {
            let (field_index, value) = change;
            edits.push(FieldEdit {
                field: EDITED_FIELDS[field_index],
                value,
                version,
            });
        }
        Just(edits).prop_shuffle()
    })
}

/// A listing whose address, weight and `disabled` are all derived from `value`.
fn listing_with(value: Option<u32>) -> Listing {
    Listing::from(Backend {
        address: value.map(|port| format!("a:{port}")),
        weight: value,
        disabled: value.map(|reason| reason.to_string()),
        ..Backend::default()
    })
}

proptest! {
    #[test]
    fn each_field_has_its_latest_edit_whatever_the_order_of_arrival(edits in shuffled_edits()) {
        let mut prior = PriorEntry::default();
        for edit in &edits {
            let values = listing_with(edit.value);
            let edited = VersionedListing::default().edited(&[edit.field], &values, edit.version);
            prior.merge(&record(&edited, 100), FROM_PEER).unwrap();
        }

        let mut sorted_edits = edits;
        sorted_edits.sort_by_key(|edit| edit.version);
        let mut expected = Listing::default();
        for edit in sorted_edits {
            edit.field.copy(&listing_with(edit.value), &mut expected);
        }

        prop_assert_eq!(prior.merged.listing, expected);
    }
}

#[test]
fn an_orders_author_is_retained_until_an_earlier_release_changes_the_field() {
    let bob = Some(Box::new(Author {
        who: "bob".into(),
        at_ms: 7,
    }));
    let by_bob = Listing {
        disabled_by: bob.clone(),
        ..entry("a:1", None, Some("disk")).into()
    };
    let mut prior = PriorEntry::default();
    let edited = prior.merged.edited(&[Address, Disabled], &by_bob, 10);
    prior.merge(&record(&edited, 10), FROM_PEER).unwrap();

    let same_reason = entry("a:1", Some(5), Some("disk"));
    prior.merge(&record(&same_reason, 20), FROM_PEER).unwrap();
    assert_eq!(prior.merged.listing.disabled_by, bob);

    let other_reason = entry("a:1", Some(5), Some("fan"));
    prior.merge(&record(&other_reason, 30), FROM_PEER).unwrap();
    assert_eq!(prior.merged.listing.disabled_by, None);
}
