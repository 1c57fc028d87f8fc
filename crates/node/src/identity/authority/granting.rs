//! The authority's rules for grants. A key can backdate orders after its certificate has expired,
//! so a grant ends only by revocation.

use std::collections::BTreeSet;

use phalanx_proto::{Error, NodeId, types::grants::Grants};

use super::{
    Authority,
    builders::{NODE_TTL_DAYS, unix_seconds},
    ledger::{Leaf, Standing},
};
use crate::identity::{
    Identity,
    crl::{serial_for_node, serial_for_token_nodes},
    enrolment::{issuer::IssuerInfo, token::TokenInfo},
    file::identity_error,
};

/// # Grants
impl Authority {
    /// Issues an identity as [`Authority::issue`] does, with grants in the certificate. Renewals
    /// keep them.
    ///
    /// # Errors
    /// Fails like [`Authority::issue`], and if there are more than 32 grants.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{NodeId, certs::{Authority, Grants}};
    /// let authority = Authority::generate("edge")?;
    /// let id = NodeId::new("ops-1")?;
    /// authority.issue_granted(&id, &Grants::operator())?;
    /// assert!(authority.renew(&id)?.grants().is_operator());
    ///
    /// assert!(authority.issue(&id).is_err()); // the earlier certificates could still give orders
    /// authority.revoke_node(&id)?;
    /// assert!(authority.issue(&id)?.grants().is_empty() && authority.operators().is_empty());
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn issue_granted(&self, node: &NodeId, grants: &Grants) -> Result<Identity, Error> {
        let name = self.next_name(Some(node.clone()));
        let validity = self.validity(NODE_TTL_DAYS)?;
        self.issue_with_grants(&name, validity, grants)
    }

    /// Sets the grants of the node's next certificate, whether that is issued, renewed or signed
    /// from a request. [`write_to`](Self::write_to) does not store them before that.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{NodeId, certs::{Authority, Grants, SigningRequest}};
    /// let authority = Authority::generate("edge")?;
    /// let id = NodeId::new("deploy")?;
    /// authority.grant_next(&id, &Grants::writes("drain")?);
    /// authority.sign_csr(&SigningRequest::generate(&id)?.csr_pem(), &id)?;
    /// assert!(authority.issued()[0].grants.may_write("drain"));
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn grant_next(&self, node: &NodeId, grants: &Grants) {
        self.ledger().grant_next(node.clone(), grants.clone());
    }

    /// Returns the nodes and groups that can be operators now, by a valid certificate or by a token
    /// and a valid issuer. The authority knows neither which nodes run nor which tokens were used.
    ///
    /// Check this between a revocation and [`write_to`](Self::write_to), because another operator
    /// must remain to adopt the orders of a revoked one.
    ///
    /// # Examples
    /// See [`Authority::issue_granted`].
    #[must_use]
    pub fn operators(&self) -> BTreeSet<NodeId> {
        let mut operators = BTreeSet::new();
        for leaf in self.issued() {
            if leaf.grants.is_operator()
                && leaf.standing == Standing::Valid
                && let Some(node) = leaf.node_id
            {
                operators.insert(node);
            }
        }

        let issuers = self.issuers();
        for token in self.tokens() {
            if !token.grants.is_operator() {
                continue;
            }

            let node = if token.is_group {
                None
            } else {
                Some(&token.name)
            };
            if !self.are_token_nodes_revoked(&token, node) && has_valid_issuer(&token, &issuers) {
                operators.insert(token.name);
            }
        }

        operators
    }

    /// The grants of a node's next certificate: those that were set for it, or else those of the
    /// one that it renews.
    pub(super) fn next_grants(&self, node: Option<&NodeId>, renewed: Option<&Leaf>) -> Grants {
        if let Some(node) = node
            && let Some(grants) = self.ledger().next_grants(node)
        {
            return grants;
        }

        // The revocation list of a dropped root is gone, so its certificates may have been revoked,
        // and their grants are not renewed.
        match renewed {
            Some(leaf) if self.has_active_grants(leaf) => leaf.grants.clone(),
            _ => Grants::default(),
        }
    }

    pub(super) fn has_active_grants(&self, leaf: &Leaf) -> bool {
        !leaf.grants.is_empty()
            && matches!(self.leaf_status(leaf), Standing::Valid | Standing::Expired)
    }

    /// Refuses `grants` if they omit one that the node has through an unrevoked certificate or
    /// token.
    pub(super) fn refuse_demotion(&self, node: &NodeId, grants: &Grants) -> Result<(), Error> {
        let from_certificates: Grants = self
            .ledger()
            .iter()
            .filter(|leaf| leaf.name.node.as_ref() == Some(node))
            .filter(|leaf| self.has_active_grants(leaf))
            .map(|leaf| leaf.grants.clone())
            .collect();
        let from_tokens = self.grants_of_tokens(|token| token.may_enrol(node), Some(node));
        let current = from_certificates.union(&from_tokens);

        let label = format!("node {node}");
        let command = format!("node revoke {node}");
        refuse_fewer_grants(&label, &current, grants, &command)
    }

    /// Refuses `grants` if they omit one that the group's nodes have through an earlier token.
    pub(super) fn refuse_group_demotion(
        &self,
        group: &NodeId,
        grants: &Grants,
    ) -> Result<(), Error> {
        let is_token_of_group = |token: &TokenInfo| token.is_group && token.name == *group;
        let no_single_node = None;
        let current = self.grants_of_tokens(is_token_of_group, no_single_node);

        let label = format!("group {group}");
        let command = format!("token revoke {group} --with-nodes");
        refuse_fewer_grants(&label, &current, grants, &command)
    }

    /// The combined grants of the matching tokens whose nodes are not revoked.
    fn grants_of_tokens(
        &self,
        matches: impl Fn(&TokenInfo) -> bool,
        node: Option<&NodeId>,
    ) -> Grants {
        self.tokens()
            .into_iter()
            .filter(matches)
            .filter(|token| !self.are_token_nodes_revoked(token, node))
            .map(|token| token.grants)
            .collect()
    }

    /// Whether all nodes of a token are revoked, or `node` among them. The token's own status does
    /// not affect its nodes.
    fn are_token_nodes_revoked(&self, token: &TokenInfo, node: Option<&NodeId>) -> bool {
        for root in self.roots() {
            let node_revoked_at =
                node.and_then(|node| root.revoked_at(&serial_for_node(node.as_str())));
            // A revocation from before the token was made does not affect the token's node.
            let is_node_revoked =
                node_revoked_at.is_some_and(|revoked_at| revoked_at >= unix_seconds(token.since));

            let are_all_revoked = root.is_revoked(&serial_for_token_nodes(&token.serial));
            if are_all_revoked || is_node_revoked {
                return true;
            }
        }

        false
    }
}

/// Whether a valid issuer can have certified a token's nodes. A node renews at its issuer's address
/// first. So the nodes of a revoked issuer count as revoked too, unless a valid issuer has the same
/// name.
fn has_valid_issuer(token: &TokenInfo, issuers: &[IssuerInfo]) -> bool {
    let token_issuer = issuers
        .iter()
        .find(|issuer| Some(&issuer.serial) == token.issuer.as_ref());
    let revoked_issuer = token_issuer.filter(|issuer| issuer.standing == Standing::Revoked);

    let mut capable_issuers = issuers
        .iter()
        .filter(|issuer| issuer.standing == Standing::Valid)
        .filter(|issuer| issuer.grants.covers(&token.grants));

    match revoked_issuer {
        Some(revoked) => capable_issuers.any(|issuer| issuer.name == revoked.name),
        None => capable_issuers.next().is_some(),
    }
}

fn refuse_fewer_grants(
    label: &str,
    current: &Grants,
    new: &Grants,
    command: &str,
) -> Result<(), Error> {
    if new.covers(current) {
        return Ok(());
    }

    let reason = format!(
        "its earlier certificates or tokens grant {current}, even after they expire, and the new one would grant {new}"
    );
    let remedy = format!("keep those grants with --grant, or revoke them first: phalanx {command}");
    Err(identity_error(label, reason, remedy))
}
