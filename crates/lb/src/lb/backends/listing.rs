//! An entry with its bookkeeping: the writer that has declared it, and an operator's weight, which
//! is separate from the declared one.
//!
//! Balancers need none of this, so it is not part of [`Backend`], of which each table holds a copy.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use super::Backend;

/// The writer whose declaration an entry follows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum EntryOwner {
    /// The entry is managed by hand: by individual commands, or by an application.
    #[default]
    Hand,
    /// `phalanx apply`.
    File,
    /// A source of backends.
    Source(String),
}

impl EntryOwner {
    pub(crate) fn is_manual(&self) -> bool {
        *self == Self::Hand
    }
}

/// The person or tool that has disabled a backend or set its weight, and the time in milliseconds
/// since 1970.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Author {
    pub(crate) who: String,
    pub(crate) at_ms: u64,
}

impl Author {
    /// The time of the command. A value that is out of range counts as 1970.
    #[cfg_attr(
        not(all(feature = "control", unix)),
        expect(dead_code, reason = "only the control socket shows authors")
    )]
    pub(crate) fn time(&self) -> SystemTime {
        UNIX_EPOCH
            .checked_add(Duration::from_millis(self.at_ms))
            .unwrap_or(UNIX_EPOCH)
    }
}

/// An entry of the shared list with its bookkeeping.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Listing {
    /// The entry with its declared weight.
    pub(crate) entry: Backend,
    /// The weight of `phalanx weight`, which outranks the declared one.
    pub(crate) operator_weight: Option<u32>,
    pub(crate) owner: EntryOwner,
    /// The authors of `disabled` and of `operator_weight`, if a command has set them. Each merges
    /// with its field.
    pub(crate) disabled_by: Option<Box<Author>>,
    pub(crate) weight_by: Option<Box<Author>>,
}

impl From<Backend> for Listing {
    fn from(entry: Backend) -> Self {
        Self {
            entry,
            ..Self::default()
        }
    }
}

impl Listing {
    /// The entry as balancers apply it: an operator's weight replaces the declared one.
    pub(crate) fn effective(&self) -> Backend {
        Backend {
            weight: self.weight(),
            ..self.entry.clone()
        }
    }

    pub(crate) fn weight(&self) -> Option<u32> {
        self.operator_weight.or(self.entry.weight)
    }

    pub(crate) fn is_disabled(&self) -> bool {
        self.entry.disabled.is_some() || self.weight() == Some(0)
    }

    /// The pools in which the entry gives the balancers a backend that may take requests.
    pub(crate) fn served_pools(&self) -> BTreeSet<&str> {
        if self.entry.address.is_none() || self.is_disabled() {
            return BTreeSet::new();
        }

        // A backend without a pool serves the pool whose name is empty.
        let unnamed_pool = self.entry.pool.is_none().then_some("");
        self.entry.pools().chain(unnamed_pool).collect()
    }

    /// The fields in which `other` differs.
    pub(crate) fn differences(&self, other: &Self) -> Vec<EntryField> {
        EntryField::ALL
            .into_iter()
            .filter(|field| field.differs(self, other))
            .collect()
    }
}

/// A part of a listing that merges on its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum EntryField {
    Address,
    Weight,
    Zone,
    /// All pools together, so that no merge lists a pool twice.
    Pool,
    Disabled,
    BelowFloor,
    Labels,
    OperatorWeight,
    Owner,
}

impl EntryField {
    pub(super) const ALL: [Self; 9] = [
        Self::Address,
        Self::Weight,
        Self::Zone,
        Self::Pool,
        Self::Disabled,
        Self::BelowFloor,
        Self::Labels,
        Self::OperatorWeight,
        Self::Owner,
    ];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Address => "address",
            Self::Weight => "weight",
            Self::Zone => "zone",
            Self::Pool => "pool",
            Self::Disabled => "disabled",
            Self::BelowFloor => "below_floor",
            Self::Labels => "labels",
            Self::OperatorWeight => "overridden",
            Self::Owner => "owner",
        }
    }

    pub(crate) fn copy(self, source: &Listing, target: &mut Listing) {
        let from = &source.entry;
        let to = &mut target.entry;

        match self {
            Self::Address => to.address.clone_from(&from.address),
            Self::Weight => to.weight = from.weight,
            Self::Zone => to.zone.clone_from(&from.zone),
            Self::Pool => {
                to.pool.clone_from(&from.pool);
                to.other_pools.clone_from(&from.other_pools);
            }
            Self::Disabled => {
                to.disabled.clone_from(&from.disabled);
                target.disabled_by.clone_from(&source.disabled_by);
            }
            Self::BelowFloor => to.below_floor = from.below_floor,
            Self::Labels => to.labels.clone_from(&from.labels),
            Self::OperatorWeight => {
                target.operator_weight = source.operator_weight;
                target.weight_by.clone_from(&source.weight_by);
            }
            Self::Owner => target.owner.clone_from(&source.owner),
        }
    }

    pub(super) fn differs(self, first: &Listing, second: &Listing) -> bool {
        let left = &first.entry;
        let right = &second.entry;

        match self {
            Self::Address => left.address != right.address,
            Self::Weight => left.weight != right.weight,
            Self::Zone => left.zone != right.zone,
            Self::Pool => left.pools().ne(right.pools()),
            Self::Disabled => left.disabled != right.disabled,
            Self::BelowFloor => left.below_floor != right.below_floor,
            Self::Labels => left.labels != right.labels,
            Self::OperatorWeight => first.operator_weight != second.operator_weight,
            Self::Owner => first.owner != second.owner,
        }
    }
}
