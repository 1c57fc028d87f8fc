//! Formats grants for the output of the certificate commands, and prevents the revocation of the
//! last operator.

use std::collections::BTreeSet;

use phalanx::{
    NodeId,
    certs::{Authority, Grants},
};

use crate::{
    options::RevokeOptions,
    report::{Failure, dir_option},
};

/// The operators on record before a revocation.
pub(super) struct OperatorsBefore(BTreeSet<NodeId>);

impl OperatorsBefore {
    pub(super) fn new(authority: &Authority) -> Self {
        Self(authority.operators())
    }

    /// Stores the authority's revocations, unless they revoke the last operator.
    pub(super) fn store_revocations(
        self,
        authority: &Authority,
        options: &RevokeOptions,
    ) -> Result<(), Failure> {
        let dir = &options.home.dir;
        let Self(operators_before) = self;
        let revokes_last_operator =
            !operators_before.is_empty() && authority.operators().is_empty();
        if revokes_last_operator && !options.last_operator {
            return Err(Failure::new(format!(
                "this would revoke the last operator ({}), and nobody could adopt its orders; first make another and \
                 start its agent: phalanx node issue ID --grant operator --out DIR{}; or add --last-operator; nothing \
                 was revoked",
                join_ids(&operators_before),
                dir_option(dir)
            )));
        }

        Ok(authority.write_to(dir)?)
    }
}

/// The advice after a revocation, if any of the revoked certificates has a grant.
pub(super) fn adoption_advice<'a>(
    authority: &Authority,
    mut revoked: impl Iterator<Item = &'a Grants>,
) -> Option<String> {
    if revoked.all(Grants::is_empty) {
        return None;
    }

    Some(format!(
        "another operator's agent should be running when the list is distributed, because it adopts the orders of \
         the revoked certificates; phalanx roles there lists them for review (operators on record: {})",
        join_ids(&authority.operators())
    ))
}

/// The grants as the suffix of a line, or an empty string if there are none.
pub(super) fn grants_suffix(grants: &Grants) -> String {
    if grants.is_empty() {
        String::new()
    } else {
        format!(" (grants {grants})")
    }
}

fn join_ids(nodes: &BTreeSet<NodeId>) -> String {
    let names: Vec<_> = nodes.iter().map(NodeId::as_str).collect();
    if names.is_empty() {
        "none".into()
    } else {
        names.join(", ")
    }
}
