//! Merges of edits, and of the records of earlier releases.

use proptest::prelude::*;

use super::{EntryField::*, *};

fn record(value: &impl Serialize, version: u64) -> SyncableState {
    let source = NodeId::new("lb-1").unwrap();
    SyncableState::new(
        "backend",
        "web-1",
        Value::encode(value).unwrap(),
        version,
        source,
    )
}

fn entry(address: &str, weight: Option<u32>, disabled: Option<&str>) -> Backend {
    Backend {
        weight,
        disabled: disabled.map(Into::into),
        ..Backend::at(address)
    }
}

/// A node that has seen the address `a:1` at version 10, the weight 5 at 20, and `disable` at 30.
fn disabled() -> EntryPast {
    let (mut prior, values) = (
        EntryPast::default(),
        entry("a:1", Some(5), Some("why")).into(),
    );
    for (field, version) in [(Address, 10), (Weight, 20), (Disabled, 30)] {
        prior
            .merge(
                &record(&prior.merged.edited(&[field], &values, version), version),
                false,
            )
            .unwrap();
    }
    prior
}

#[test]
fn a_record_of_an_earlier_release_changes_only_what_its_command_named() {
    for (what, written, version, merged) in [
        (
            "enable",
            entry("a:1", Some(5), None),
            40,
            entry("a:1", Some(5), None),
        ),
        (
            "an earlier write",
            entry("a:1", Some(5), None),
            25,
            entry("a:1", Some(5), Some("why")),
        ),
        (
            "weight behind a cut",
            entry("a:1", Some(7), None),
            40,
            entry("a:1", Some(7), Some("why")),
        ),
        (
            "add behind a cut",
            entry("b:1", Some(5), None),
            40,
            entry("b:1", Some(5), Some("why")),
        ),
        (
            "add before the sync",
            entry("a:1", None, None),
            40,
            entry("a:1", Some(5), Some("why")),
        ),
    ] {
        let mut prior = disabled();
        let is_repaired = prior.merge(&record(&written, version), false).unwrap();
        assert_eq!(
            (&prior.merged.listing.effective(), is_repaired),
            (&merged, merged != written),
            "{what}"
        );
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
        assert_eq!(node.merged.listing.effective(), Backend::at("b:1"));
    }
}

#[test]
fn no_field_returns_from_before_a_removal() {
    let tombstone = SyncableState {
        deleted: true,
        ..record(&(), 40)
    };
    let added = disabled().current(Some(&tombstone), &tombstone.source_node);
    let mut absent_node = disabled();
    absent_node
        .merge(
            &record(
                &added.edited(&[Address], &Backend::at("b:1").into(), 50),
                50,
            ),
            false,
        )
        .unwrap();
    assert_eq!(absent_node.merged.listing.effective(), Backend::at("b:1"));
}

/// A node that has a file's entry with two pools, a label and the weight 5, which an operator has
/// set to 3.
fn declared() -> EntryPast {
    let mut entry = entry("a:1", Some(5), None);
    entry.set_pools(["web", "api"]);
    entry.labels.insert("rack".into(), "7".into());
    let listing = Listing {
        entry,
        operator_weight: Some(3),
        owner: EntryOwner::File,
        ..Listing::default()
    };
    let mut prior = EntryPast::default();
    prior
        .merge(
            &record(&prior.merged.edited(&EntryField::ALL, &listing, 10), 10),
            false,
        )
        .unwrap();
    assert_eq!(prior.merged.listing, listing);
    prior
}

#[test]
fn one_repair_restores_the_fields_that_an_earlier_release_drops() {
    for (weight, disabled) in [(Some(3), Some("why")), (Some(9), None), (None, None)] {
        let written = record(
            &Backend {
                pool: Some("web".into()),
                ..entry("a:1", weight, disabled)
            },
            40,
        );
        let (mut prior, mut newcomer, mut wanted) =
            (declared(), EntryPast::default(), declared().merged.listing);
        wanted.operator_weight = weight;
        wanted.entry.disabled = disabled.map(Into::into);
        assert!(prior.merge(&written, false).unwrap() && !newcomer.merge(&written, false).unwrap());
        let repair = record(&prior.merged, 41);
        for mut node in [prior, newcomer, declared()] {
            assert!(!node.merge(&repair, false).unwrap());
            assert_eq!(node.merged.listing, wanted);
        }
    }
}

#[test]
fn an_operators_weight_outranks_a_later_declaration_that_has_not_seen_it() {
    let mut prior = declared();
    let blind = Stamped::default().edited(&[Weight], &entry("a:1", Some(8), None).into(), 40);
    prior.merge(&record(&blind, 40), false).unwrap();
    assert_eq!(
        (
            prior.merged.listing.weight(),
            prior.merged.listing.entry.weight
        ),
        (Some(3), Some(8))
    );
}

#[test]
fn an_entry_whose_new_fields_have_another_meaning_stays_readable() {
    let stored = serde_json::json!({ "address": "a:1", "labels": ["x"], "other_pools": 7, "owner": "alice" });
    let mut prior = EntryPast::default();
    assert!(!prior.merge(&record(&stored, 10), false).unwrap());
    assert_eq!(prior.merged.listing, Backend::at("a:1").into());
}

proptest! {
    #[test]
    fn each_field_has_its_latest_edit_whatever_the_order_of_arrival(
        edits in prop::collection::vec((0..3_usize, prop::option::of(1..4_u32)), 1..8)
            .prop_flat_map(|edits| Just(edits.into_iter().zip(1_u64..).collect::<Vec<_>>()).prop_shuffle()),
    ) {
        let values = |value: Option<u32>| Listing::from(Backend {
            address: value.map(|port| format!("a:{port}")),
            weight: value,
            disabled: value.map(|why| why.to_string()),
            ..Backend::default()
        });
        let (fields, mut prior, mut latest) = ([Address, Weight, Disabled], EntryPast::default(), Listing::default());
        for ((field, value), version) in &edits {
            let blind = Stamped::default().edited(&[fields[*field]], &values(*value), *version);
            prior.merge(&record(&blind, 100), false).unwrap();
        }
        let mut in_order = edits;
        in_order.sort_by_key(|(_, version)| *version);
        for ((field, value), _) in in_order {
            fields[field].copy(&values(value), &mut latest);
        }
        prop_assert_eq!(prior.merged.listing, latest);
    }
}

#[test]
fn the_author_of_an_order_merges_with_its_field_and_is_not_blamed_for_an_earlier_releases() {
    let bob = Some(Box::new(Author {
        who: "bob".into(),
        at_ms: 7,
    }));
    let by_bob = Listing {
        disabled_by: bob.clone(),
        ..entry("a:1", None, Some("disk")).into()
    };
    let mut prior = EntryPast::default();
    prior
        .merge(
            &record(&prior.merged.edited(&[Address, Disabled], &by_bob, 10), 10),
            false,
        )
        .unwrap();
    prior
        .merge(&record(&entry("a:1", Some(5), Some("disk")), 20), false)
        .unwrap();
    assert_eq!(prior.merged.listing.disabled_by, bob);
    prior
        .merge(&record(&entry("a:1", Some(5), Some("fan")), 30), false)
        .unwrap();
    assert_eq!(prior.merged.listing.disabled_by, None);
}
