//! The types that roles guard or sign, and the grant that each needs. A record of a *guarded* type
//! is an *order*: its writer needs a grant for that type.

use std::collections::BTreeSet;

use crate::{
    types::{
        built_in::{BuiltIn, Writer},
        grants::Grants,
        roles::Roles,
    },
    wire::{Covers, Signed},
};

#[derive(Clone, Debug, Default)]
pub struct RoleRules {
    pub mode: Roles,
    /// The setting `guard-types`.
    pub extra_types: BTreeSet<String>,
}

impl RoleRules {
    pub(crate) fn is_on(&self) -> bool {
        !matches!(self.mode, Roles::Off)
    }

    pub(crate) fn is_enforcing(&self) -> bool {
        matches!(self.mode, Roles::Enforce)
    }

    /// The names of the types whose records are orders once roles are on.
    pub(crate) fn guarded_types(&self) -> impl Iterator<Item = &str> {
        let built_in = BuiltIn::ALL
            .iter()
            .filter(|built_in| built_in.is_guarded())
            .map(|built_in| built_in.name());

        built_in.chain(self.extra_types.iter().map(String::as_str))
    }

    #[inline]
    pub(crate) fn guards(&self, name: &str) -> bool {
        if !self.is_on() {
            return false;
        }

        BuiltIn::from_name(name).is_some_and(BuiltIn::is_guarded) || self.extra_types.contains(name)
    }

    /// Whether this node learns about a type only from signed records, and ignores the dots that a
    /// peer's `Covers` claims for it.
    #[inline]
    pub(crate) fn enforces(&self, name: &str) -> bool {
        self.is_enforcing() && self.guards(name)
    }

    #[inline]
    pub(crate) fn signs(&self, name: &str) -> bool {
        if !self.is_on() {
            return false;
        }

        BuiltIn::from_name(name).is_some_and(BuiltIn::is_signed) || self.extra_types.contains(name)
    }

    /// Whether a version vector may be applied without its records. A forged vector would hide
    /// orders, and would later make them look deleted.
    pub(crate) fn trusts_coverage(&self, covers: &Covers) -> bool {
        let mut vectors = covers.vectors.iter();
        vectors.all(|dots| !self.enforces(&dots.state_type.name))
    }

    /// Adds the types that roles sign.
    pub(crate) fn add_to(&self, signed: Signed) -> Signed {
        if !self.is_on() {
            return signed;
        }

        let mut names = match signed {
            Signed::None => BTreeSet::new(),
            Signed::Types(names) => names,
            Signed::All => return Signed::All,
        };

        let built_in = BuiltIn::ALL
            .iter()
            .filter(|built_in| built_in.is_signed())
            .map(|built_in| built_in.name().into());

        names.extend(built_in);
        names.extend(self.extra_types.iter().cloned());

        Signed::Types(names)
    }
}

/// Whether grants allow records of a guarded type. The records that accompany an order need only
/// that order's grant.
pub(crate) fn permits(grants: &Grants, name: &str) -> bool {
    match BuiltIn::from_name(name).map(BuiltIn::writer) {
        Some(Writer::GrantedFor(orders)) => {
            orders.iter().any(|order| grants.may_write(order.name()))
        }
        Some(Writer::Operator) => grants.is_operator(),
        // A type that any member may write is guarded only by `guard-types`.
        Some(Writer::Granted | Writer::Member) | None => grants.may_write(name),
    }
}
