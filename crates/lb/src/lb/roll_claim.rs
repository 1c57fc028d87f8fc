//! The claim of a roll (a rolling deploy) on its pools, and the rule by which at most one of two
//! rolls starts.
//!
//! A roll writes its claim, waits until every live node has it, and only then checks for rivals:
//! other rolls that claim one of its pools. Of two rolls, the one that checks later therefore sees
//! the other. A roll that sees a rival withdraws. A rank cannot decide instead: the roll that
//! checked first may have seen no rival, and is running already.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use phalanx_proto::{
    NodeId, NodeInfo, NodeStatus,
    internals::ValueInternals,
    types::{
        built_in::BuiltIn,
        state::{Holders, Options, StateType, SyncableState},
    },
    util::display::{escaped, short_list},
};
use serde::{Deserialize, Serialize};

use crate::lb::{drain::Order, drain_author::DrainAuthor};

/// A claim expires, so that a roll whose agent is gone does not keep its pools indefinitely.
pub(crate) const CLAIM_TTL: Duration = Duration::from_secs(30);
pub const RENEW_INTERVAL: Duration = Duration::from_secs(10);
pub const OPTIONS: Options = Options {
    ttl: Some(CLAIM_TTL),
    urgent: true,
};

/// A roll's claim on its pools, with its progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RollClaim {
    /// The key of the record.
    pub id: String,
    /// The node through which the roll runs.
    pub node_id: String,
    /// That node's epoch. The claim ends when the node restarts, because the connection to the
    /// client does.
    pub epoch: u64,
    /// The pools of all backends that the roll takes out.
    pub pools: BTreeSet<String>,
    /// The user who runs the roll.
    pub who: String,
    /// The user's reason.
    pub why: String,
    /// The roll's claim has won, so the roll has started.
    pub is_running: bool,
    /// The backends that the roll has taken out now, for their turn.
    pub backends: Vec<String>,
    /// The number of turns that have begun.
    pub begun: usize,
    /// The number of all turns.
    pub total: usize,
}

/// The result of one attempt to claim pools.
#[derive(Debug, PartialEq, Eq)]
pub enum ClaimAttempt {
    Won,
    /// The roll must withdraw its claim, and may try again after a random delay.
    Undecided(String),
    /// Another roll, which has this claim, runs in one of the pools.
    Lost(RollClaim),
}

impl RollClaim {
    pub fn state_type() -> StateType {
        BuiltIn::RollClaim.state_type()
    }

    /// The claims among these records whose node has neither left nor restarted.
    pub fn active_claims(
        records: Vec<SyncableState>,
        nodes: &BTreeMap<NodeId, NodeInfo>,
    ) -> Vec<Self> {
        let mut claims = Vec::new();
        for record in records {
            let Ok(claim) = record.value.decode_compact::<Self>() else {
                continue;
            };

            let node = nodes.get(&record.source_node);
            if node.is_some_and(|node| claim.is_ended_by(node)) {
                continue;
            }

            claims.push(Self {
                id: record.key,
                node_id: record.source_node.to_string(),
                ..claim
            });
        }
        claims
    }

    /// Whether the claim's node has left or restarted since it wrote the claim.
    fn is_ended_by(&self, node: &NodeInfo) -> bool {
        let has_restarted = node.epoch > self.epoch;
        let has_left = node.epoch == self.epoch && node.status == NodeStatus::Left;
        has_restarted || has_left
    }

    /// Decides an attempt. `holders` lists the nodes that have this claim, and `claims` must have
    /// been read after that was known.
    pub fn evaluate_attempt(&self, holders: &Holders, claims: &[Self]) -> ClaimAttempt {
        // A running rival has won only if its node is alive. Otherwise its claim may be about to
        // expire.
        let mut running_rivals = self.rivals(claims).filter(|rival| rival.is_running);
        if let Some(rival) = running_rivals.find(|rival| rival.has_node_confirmed(holders)) {
            return ClaimAttempt::Lost(rival.clone());
        }

        if let Some(rival) = self.rivals(claims).next() {
            let reason = format!(
                "{rival} has a claim, which ends within {CLAIM_TTL:?} unless that roll runs"
            );
            return ClaimAttempt::Undecided(reason);
        }

        // These nodes do not have the claim yet, or have not answered.
        let missing: Vec<_> = holders
            .lacking
            .union(&holders.silent)
            .map(NodeId::as_str)
            .collect();
        if missing.is_empty() {
            return ClaimAttempt::Won;
        }

        let reason = format!("{} has not confirmed the claim", short_list(missing));
        ClaimAttempt::Undecided(reason)
    }

    /// Whether this claim's node has confirmed a record, which shows that the node is alive.
    fn has_node_confirmed(&self, holders: &Holders) -> bool {
        holders
            .confirmed
            .iter()
            .any(|node| node.as_str() == self.node_id)
    }

    /// The rival that stops this running roll. Both can have started only while a network partition
    /// separated their nodes.
    pub fn running_rival<'a>(&'a self, claims: &'a [Self]) -> Option<&'a Self> {
        self.rivals(claims).find(|rival| rival.is_running)
    }

    fn rivals<'a>(&'a self, claims: &'a [Self]) -> impl Iterator<Item = &'a Self> {
        claims.iter().filter(|other| {
            let is_other_roll = other.id != self.id;
            is_other_roll && self.shares_pool_with(other)
        })
    }

    fn shares_pool_with(&self, other: &Self) -> bool {
        !other.pools.is_disjoint(&self.pools)
    }

    /// The author of the roll's drains. It has the roll's id, because an operator's drain writes
    /// the active orders again under new ids.
    pub(crate) fn author(&self) -> String {
        let author = DrainAuthor::Roll {
            id: &self.id,
            user: &self.who,
        };
        author.to_string()
    }

    pub(crate) fn is_author_of(&self, order: &Order) -> bool {
        matches!(DrainAuthor::from_order(order), DrainAuthor::Roll { id, .. } if id == self.id)
    }

    /// Names the roll with its progress:
    /// `roll 3fa2c1d0 of alice at ops-1 is at web-2 in pool web (2 of 4): v2`.
    #[must_use]
    pub fn progress(&self) -> String {
        let Self { begun, total, .. } = self;
        let backends = short_list(self.backends.iter().map(|name| escaped(name)));
        let stage = if backends.is_empty() {
            "under way".into()
        } else {
            format!("at {backends}")
        };

        let named_pools = self.pools.iter().filter(|pool| !pool.is_empty());
        let pools = short_list(named_pools.map(|pool| escaped(pool)));
        let in_pools = if pools.is_empty() {
            String::new()
        } else {
            format!(" in pool {pools}")
        };

        let reason = if self.why.is_empty() {
            String::new()
        } else {
            format!(": {}", escaped(&self.why))
        };

        format!("{self} is {stage}{in_pools} ({begun} of {total}){reason}")
    }
}

impl fmt::Display for RollClaim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "roll {}", escaped(&self.id))?;
        if !self.who.is_empty() {
            write!(f, " of {}", escaped(&self.who))?;
        }
        write!(f, " at {}", self.node_id)
    }
}

pub(crate) fn is_roll_order(order: &Order) -> bool {
    matches!(DrainAuthor::from_order(order), DrainAuthor::Roll { .. })
}
