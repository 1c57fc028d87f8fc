//! The types that roles guard or sign, and the grant that each needs.

use std::collections::BTreeSet;

use crate::wire::{Covers, Signed};
use crate::{Grants, Roles};

/// The shared type of the orders to forget a member.
pub(crate) const FORGET_TYPE: &str = "lb-forget";
/// The per-node type in which each node reports its setting.
pub(crate) const SETTING_TYPE: &str = "lb-roles";

const ORDERS: [&str; 3] = ["backend", "drain", "lb-limit-rule"];
/// Lets a removed backend leave a pool that is at its floor.
const WAIVER: &str = "lb-below-floor";
/// Names the author of an order for the log.
pub(crate) const AUTHOR_TYPE: &str = "lb-order";
/// Any member may write these types, but only in its own name.
const REPORTS: [&str; 4] = ["health", "circuit-breaker", "lb-drain-progress", SETTING_TYPE];

#[derive(Clone, Debug, Default)]
pub(crate) struct RoleRules {
    pub(crate) mode: Roles,
    /// The setting `guard-types`.
    pub(crate) further: BTreeSet<String>,
}

impl RoleRules {
    pub(crate) fn is_on(&self) -> bool {
        !matches!(self.mode, Roles::Off)
    }

    pub(crate) fn is_enforcing(&self) -> bool {
        matches!(self.mode, Roles::Enforce)
    }

    /// The names of the types whose records are orders once roles are on.
    pub(crate) fn guarded(&self) -> impl Iterator<Item = &str> {
        let built_in = ORDERS.into_iter().chain([WAIVER, AUTHOR_TYPE, FORGET_TYPE]);
        built_in.chain(self.further.iter().map(String::as_str))
    }

    #[inline]
    pub(crate) fn guards(&self, name: &str) -> bool {
        self.is_on() && self.guarded().any(|guarded| guarded == name)
    }

    /// Whether only signed records tell this node anything about a type: a peer's coverage of its dots does not count.
    #[inline]
    pub(crate) fn enforces(&self, name: &str) -> bool {
        self.is_enforcing() && self.guards(name)
    }

    #[inline]
    pub(crate) fn signs(&self, name: &str) -> bool {
        self.is_on() && (REPORTS.contains(&name) || self.guards(name))
    }

    /// Whether coverage counts. A false one would hide orders, and would later make them look deleted.
    pub(crate) fn believes(&self, covers: &Covers) -> bool {
        !covers.vectors.iter().any(|dots| self.enforces(&dots.state_type.name))
    }

    /// Adds the types that roles sign.
    pub(crate) fn add_to(&self, signed: Signed) -> Signed {
        let mut names = match signed {
            Signed::None if self.is_on() => BTreeSet::new(),
            Signed::Types(names) if self.is_on() => names,
            signed => return signed,
        };
        names.extend(self.guarded().chain(REPORTS).map(String::from));
        Signed::Types(names)
    }
}

/// Whether grants allow records of a guarded type. The records that accompany an order need only that order's grant.
pub(crate) fn permits(grants: &Grants, name: &str) -> bool {
    match name {
        WAIVER => grants.may_write("backend"),
        AUTHOR_TYPE => ORDERS.iter().any(|order| grants.may_write(order)),
        FORGET_TYPE => grants.is_operator(),
        _ => grants.may_write(name),
    }
}
