//! Divides every limit into *home shares*: the fractions that the nodes own before loans.
//!
//! A node with `Limits` publishes a *share claim*; members without one own nothing. The fair share
//! is one divided by the number of live claims.
//!
//! Strict shares must add up while views of the membership differ, so a claim states the share that
//! its node wants, and a digest of the live shares that the node has seen. A node lowers its active
//! share immediately. It raises it only if all claimed shares fit in the limit and all live claims
//! have its own digest, and then only after a delay in which the last owner's loans end. The share
//! of a dead node stays reserved, since it may be alive behind a partition.

use std::{collections::BTreeSet, hash::Hasher as _, time::Duration};

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use super::{message::NodeNumber, params::LOAN_TTL_MIN};
use crate::lb::{limits::rate::LimitMode, live_nodes::MonoTime};

/// The share that is an entire limit. Shares are integers so that their sum is exact.
const FULL_SHARE: u64 = 1 << 52;
/// The delay of a raise: one TTL for old loans to end, and a second in which the share's bucket
/// would have filled.
const RAISE_DELAY: Duration = LOAN_TTL_MIN.saturating_add(Duration::from_secs(1));
/// The time for which a new node assumes that live members have claims that it has not seen yet.
const DISCOVERY_TIMEOUT: Duration = Duration::from_millis(250);

/// The strict share that a node claims, as its record publishes it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ShareClaim {
    #[serde(rename = "party")]
    pub(crate) node: NodeNumber,
    #[serde(rename = "claim")]
    share: u64,
    /// The digest of the live shares; `None` while the shares exceed the limit.
    seen: Option<u64>,
}

/// The other members as one node sees them, without those that have left.
#[derive(Clone, Debug, Default)]
pub(crate) struct MemberClaims {
    pub(crate) live: Vec<ShareClaim>,
    /// The claims of members that are dead or unreachable.
    pub(crate) silent: Vec<ShareClaim>,
    /// The number of all members, including this node.
    pub(crate) members: usize,
    /// The number of live members that have no claim and are not onlookers (members without
    /// tables).
    pub(crate) without_claim: usize,
    /// Whether the node runs and has its peers' records.
    pub(crate) is_synced: bool,
}

/// A node's home shares and its peers.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Allocation {
    pub(super) local_node: NodeNumber,
    pub(super) live: BTreeSet<NodeNumber>,
    pub(super) silent: BTreeSet<NodeNumber>,
    fair: f64,
    strict: f64,
}

impl Allocation {
    pub(super) const fn home(&self, mode: LimitMode) -> f64 {
        match mode {
            LimitMode::Fair => self.fair,
            LimitMode::Strict => self.strict,
        }
    }

    /// Whether a peer's open leases count against a limit.
    pub(super) fn counts_leases_of(&self, node: NodeNumber, mode: LimitMode) -> bool {
        self.live.contains(&node) || (mode == LimitMode::Strict && self.silent.contains(&node))
    }
}

/// This node's claim and strict share.
#[derive(Debug, Default)]
pub(crate) struct ShareAllocator {
    claim: ShareClaim,
    /// The strict share that the node uses. It is at most the claimed share.
    active_share: u64,
    /// An agreed share, and the time from which it may be used.
    pending_raise: Option<(u64, MonoTime)>,
    synced_at: Option<MonoTime>,
    discovery_deadline: Option<MonoTime>,
    has_had_peers: bool,
}

impl ShareAllocator {
    pub(crate) fn new(node: NodeNumber) -> Self {
        Self {
            claim: ShareClaim {
                node,
                ..ShareClaim::default()
            },
            ..Self::default()
        }
    }

    /// The claim to publish, once the latest allocation is active.
    pub(crate) const fn claim(&self) -> ShareClaim {
        self.claim
    }

    /// Whether the node has all of the share that it claims.
    pub(crate) const fn is_ready(&self) -> bool {
        let has_claimed_share = self.active_share > 0 && self.active_share == self.claim.share;
        has_claimed_share && self.discovery_deadline.is_none()
    }

    /// Whether the node is synced, and expects no further claims of live members.
    pub(crate) const fn knows_all_claims(&self) -> bool {
        self.synced_at.is_some() && self.discovery_deadline.is_none()
    }

    pub(crate) fn next_timeout(&self) -> Option<MonoTime> {
        let raise_at = self.pending_raise.map(|(_, raise_at)| raise_at);
        let deadlines = [raise_at, self.discovery_deadline];
        deadlines.into_iter().flatten().min()
    }

    pub(crate) fn update(&mut self, claims: &MemberClaims, now: MonoTime) -> Allocation {
        self.update_discovery(claims, now);
        if claims.members > 1 {
            self.has_had_peers = true;
        }

        // While claims may be missing, each member without one is assumed to want a share.
        let is_discovering = self.discovery_deadline.is_some() || !claims.is_synced;
        let assumed_claims = if is_discovering {
            claims.without_claim
        } else {
            0
        };
        let live_nodes = (1 + claims.live.len() + assumed_claims) as u64;

        // Silent nodes keep the shares that they claimed, which may exceed an equal share.
        let unreserved = FULL_SHARE.saturating_sub(total_share(&claims.silent));
        let equal_share = FULL_SHARE / (live_nodes + claims.silent.len() as u64);
        self.claim.share = if claims.is_synced {
            equal_share.min(unreserved / live_nodes)
        } else {
            0
        };

        let claimed_by_live = total_share(&claims.live).saturating_add(self.claim.share);
        let shares_fit = claimed_by_live <= unreserved;
        self.claim.seen = if shares_fit {
            let live_claims = claims.live.iter().chain([&self.claim]);
            Some(digest(live_claims))
        } else {
            None
        };

        let is_agreed = shares_fit && assumed_claims == 0 && self.digest_matches(&claims.live);
        self.update_active_share(is_agreed, now);

        Allocation {
            local_node: self.claim.node,
            live: node_numbers(&claims.live),
            silent: node_numbers(&claims.silent),
            fair: 1.0 / live_nodes as f64,
            strict: self.active_share as f64 / FULL_SHARE as f64,
        }
    }

    fn update_discovery(&mut self, claims: &MemberClaims, now: MonoTime) {
        if !claims.is_synced {
            self.synced_at = None;
            self.discovery_deadline = None;
            return;
        }

        let synced_at = *self.synced_at.get_or_insert(now);
        let deadline = synced_at + DISCOVERY_TIMEOUT;
        let expects_claims = claims.without_claim > 0 && now < deadline;
        self.discovery_deadline = expects_claims.then_some(deadline);
    }

    fn digest_matches(&self, claims: &[ShareClaim]) -> bool {
        claims.iter().all(|claim| claim.seen == self.claim.seen)
    }

    fn update_active_share(&mut self, is_agreed: bool, now: MonoTime) {
        let share = self.claim.share;
        if let Some((agreed_share, raise_at)) = self.pending_raise
            && raise_at <= now
        {
            self.active_share = agreed_share;
            self.pending_raise = None;
        }

        // A node that has always been alone needs no agreement and no delay.
        self.active_share = if self.has_had_peers {
            self.active_share.min(share)
        } else {
            share
        };

        // A pending raise keeps its time, but never exceeds the current claim.
        if let Some((agreed_share, raise_at)) = self.pending_raise {
            let raised_share = agreed_share.min(share);
            if raised_share > self.active_share {
                self.pending_raise = Some((raised_share, raise_at));
                return;
            }
        }

        self.pending_raise = if is_agreed && share > self.active_share {
            Some((share, now + RAISE_DELAY))
        } else {
            None
        };
    }
}

fn node_numbers(claims: &[ShareClaim]) -> BTreeSet<NodeNumber> {
    claims.iter().map(|claim| claim.node).collect()
}

fn total_share(claims: &[ShareClaim]) -> u64 {
    claims
        .iter()
        .fold(0, |sum, claim| sum.saturating_add(claim.share))
}

/// A hash of shares that does not depend on their order.
fn digest<'a>(claims: impl Iterator<Item = &'a ShareClaim>) -> u64 {
    let mut sum = 0_u64;
    for claim in claims {
        let mut hasher = SipHasher13::new();
        hasher.write(&claim.node.to_le_bytes());
        hasher.write(&claim.share.to_le_bytes());
        sum = sum.wrapping_add(hasher.finish());
    }
    sum
}
