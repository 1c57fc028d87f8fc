//! Maintains a roll's claim for as long as its client is connected and sends requests.

use std::{collections::BTreeMap, time::Duration};

use phalanx_node::{Cluster, internals::ClusterInternals, util::clock};
use phalanx_proto::{
    Error, NodeId,
    internals::WriteOptionsInternals,
    types::{
        roles::{Roles, RolesStatus},
        state::WriteOptions,
    },
};
use tokio::time::{Instant, sleep};

use crate::control::lost_nodes;
use crate::lb::{
    Fleet,
    drain::Order,
    live_nodes::ABSENCE_TIMEOUT,
    roll_claim::{CLAIM_TTL, ClaimAttempt, OPTIONS, RENEW_INTERVAL, RollClaim, is_roll_order},
};

/// A node that takes longer to confirm a claim is probably about to be declared dead.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum delay between attempts, not counting the allowance for round trips.
const RETRY_DELAY_MAX: Duration = Duration::from_millis(200);
/// The delay between attempts may grow by this multiple of the time that the last attempt took.
const ATTEMPT_TIME_FACTOR: u32 = 4;
/// A slower attempt lengthens the delay no further.
const ATTEMPT_TIME_MAX: Duration = RETRY_DELAY_MAX.saturating_mul(4);

/// A claim that this node has written. Dropping it withdraws the claim.
pub(super) struct WrittenClaim {
    cluster: Cluster,
    claim: RollClaim,
    written_at: Instant,
}

impl WrittenClaim {
    /// Writes a claim under a new id.
    pub(super) fn write(cluster: &Cluster, mut claim: RollClaim) -> Result<Self, Error> {
        // The id has 32 random bits, written as eight hexadecimal digits.
        let random_id = clock::entropy() >> u32::BITS;
        claim.id = format!("{random_id:08x}");
        claim.node_id = cluster.node_id().to_string();

        let mut written_claim = Self {
            cluster: cluster.clone(),
            claim: claim.clone(),
            written_at: clock::monotonic(),
        };
        written_claim.replace(claim)?;
        Ok(written_claim)
    }

    pub(super) const fn get(&self) -> &RollClaim {
        &self.claim
    }

    /// Waits until the live nodes have the claim, and then checks for competing claims. `skips_lost`
    /// is the flag `--skip-lost`.
    pub(super) async fn contest(&self, skips_lost: bool) -> Result<ClaimAttempt, Error> {
        let state_type = RollClaim::state_type();
        let driver = self.cluster.driver();
        let confirmation = driver.confirm(&state_type, &self.claim.id, CONFIRM_TIMEOUT)?;

        // A claim ends with its process, so it need not wait for the disk.
        let mut holders = confirmation.without_saving().holders_of_record().await?;

        // Any member may run a roll, whether it has a balancer or not.
        let absences = lost_nodes::absences(&self.cluster);
        if skips_lost {
            let is_overdue = |node: &NodeId| absences.get(node) >= Some(&ABSENCE_TIMEOUT);
            holders.silent.retain(|node| !is_overdue(node));
        }
        let silent = holders.silent.iter();
        let missing: Vec<_> = silent.filter(|node| absences.contains_key(*node)).collect();

        let claims = active_claims(&self.cluster);
        Ok(match self.claim.evaluate_attempt(&holders, &claims) {
            ClaimAttempt::Undecided(reason) if !missing.is_empty() => {
                let advice = lost_nodes::advice(&missing);
                ClaimAttempt::Undecided(format!("{reason}; {advice}"))
            }
            attempt => attempt,
        })
    }

    /// Withdraws the claim, and waits for a random time, so that two contenders do not collide
    /// again.
    pub(super) async fn back_off(self) {
        let attempt_time = self.written_at.elapsed().min(ATTEMPT_TIME_MAX);
        let round_trip_allowance = attempt_time * ATTEMPT_TIME_FACTOR;
        let max_delay = RETRY_DELAY_MAX + round_trip_allowance;
        drop(self);

        let fraction = fastrand::Rng::with_seed(clock::entropy()).f64();
        sleep(max_delay.mul_f64(fraction)).await;
    }

    /// Returns the reason why the claim is no longer valid, if it is not.
    pub(super) fn loss_reason(&self) -> Option<String> {
        if self.written_at.elapsed() >= CLAIM_TTL {
            return Some(format!(
                "the claim has expired, because the roll or its agent stood still for {CLAIM_TTL:?}"
            ));
        }

        let claims = active_claims(&self.cluster);
        let rival = self.claim.running_rival(&claims)?;
        Some(format!("the claim is lost: {}", rival.progress()))
    }

    /// Writes the claim again, if it has changed or is due for renewal.
    pub(super) fn renew(&mut self, claim: RollClaim) -> Result<(), Error> {
        let is_unchanged = claim == self.claim;
        if is_unchanged && self.written_at.elapsed() < RENEW_INTERVAL {
            return Ok(());
        }

        self.replace(claim)
    }

    fn replace(&mut self, mut claim: RollClaim) -> Result<(), Error> {
        claim.epoch = self.cluster.local_node().epoch;

        let state_type = RollClaim::state_type();
        let record = self.cluster.write(
            state_type,
            &claim.id,
            &claim,
            WriteOptions::from_base(OPTIONS),
        )?;
        if record.is_none() {
            return Err(Error::NotRunning);
        }

        self.claim = claim;
        self.written_at = clock::monotonic();
        Ok(())
    }
}

impl Drop for WrittenClaim {
    fn drop(&mut self) {
        // If this fails, the claim expires.
        let state_type = RollClaim::state_type();
        let _ = self.cluster.remove(state_type, &self.claim.id);
    }
}

/// The rolls that are in progress.
pub(in crate::control) fn running(cluster: &Cluster) -> Vec<RollClaim> {
    active_claims(cluster)
        .into_iter()
        .filter(|claim| claim.is_running)
        .collect()
}

/// The backends whose drain a roll has left behind, each with that drain's author.
///
/// The drains are the evidence, since a roll that is killed can write nothing else.
pub(in crate::control) fn abandoned_drains(
    cluster: &Cluster,
    fleet: &Fleet,
) -> BTreeMap<String, String> {
    let running_rolls = running(cluster);
    let is_abandoned = |order: &Order| {
        is_roll_order(order) && !running_rolls.iter().any(|roll| roll.is_author_of(order))
    };

    let mut abandoned = BTreeMap::new();
    for (backend, view) in fleet.drains().all() {
        if let Some(order) = view.orders.into_iter().find(is_abandoned) {
            abandoned.insert(backend, order.drain.who);
        }
    }

    abandoned
}

/// Refuses a roll at a node that enforces roles, and is not an operator.
pub(super) fn check_operator(cluster: &Cluster) -> Result<(), String> {
    let Some(roles) = enforced_roles(cluster) else {
        return Ok(());
    };
    if is_operator(&roles, cluster.node_id().as_str()) {
        return Ok(());
    }

    Err("only an operator may roll; run the command at one; nothing was changed".into())
}

fn active_claims(cluster: &Cluster) -> Vec<RollClaim> {
    let records = cluster.states(&RollClaim::state_type());
    if records.is_empty() {
        return Vec::new();
    }

    let mut claims = RollClaim::active_claims(records, &cluster.all_nodes());

    // Any member can write a claim, but only an operator can act on it.
    let is_remote = |claim: &RollClaim| claim.node_id != cluster.node_id().as_str();
    if claims.iter().any(is_remote)
        && let Some(roles) = enforced_roles(cluster)
    {
        claims.retain(|claim| is_operator(&roles, &claim.node_id));
    }

    claims
}

fn enforced_roles(cluster: &Cluster) -> Option<RolesStatus> {
    if cluster.config().roles == Roles::Enforce {
        cluster.roles().ok()
    } else {
        None
    }
}

fn is_operator(roles: &RolesStatus, node: &str) -> bool {
    let Ok(node) = NodeId::new(node) else {
        return false;
    };

    let member = roles.members.get(&node);
    member.is_some_and(|member| member.grants.is_operator())
}
