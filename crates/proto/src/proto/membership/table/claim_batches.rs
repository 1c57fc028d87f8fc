//! Spreads the claims of other nodes: of those that join through this one, and of those that have
//! asked for it.
//!
//! A batch costs every member two messages, however many claims it has. So beyond a full mesh, a
//! node paces its batches, and the claims of nodes that start together share them.

use std::time::Duration;

use super::claims::ClaimOrigin;
use super::stored_claim::StoredClaim;
use crate::proto::{Context, Protocol, Time, Timer};
use crate::util::small_map::SmallMap;
use crate::wire::{Packet, SignedClaim, kind};
use crate::{NodeId, NodeStatus};

/// The interval between batches, for each live member.
const INTERVAL_PER_MEMBER: Duration = Duration::from_millis(4);
/// The longest interval. After a second without news, starting nodes would take their member tables
/// for complete, and dial.
const INTERVAL_MAX: Duration = Duration::from_millis(750);
/// The number of batches that may be ahead of that pace, so that the claims of a few joiners wait
/// for nothing.
const BURST: u32 = 4;
/// A batch with newcomers also goes once no claim has been added for the interval divided by this
/// number.
const QUIET_DIVISOR: u32 = 4;
/// The length at which a batch is full, so that its receivers check few signatures at a time.
const FULL_BATCH_LEN: usize = 16 * 1024;
/// Up to this size, a batch goes to each member without a relay.
const SMALL_CLUSTER_MAX: usize = 9;
/// The number of claims that a joiner gets ahead of its push-pull. It bounds the memory that a peer
/// can make this node queue.
const EARLY_CLAIMS_MAX: usize = 160;

#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct ClaimBatches {
    /// Invariant: `Timer::ClaimBatch` is set while this is not empty.
    queued: SmallMap<NodeId, QueuedClaim>,
    /// When the batches so far would have ended, had each waited for a whole interval.
    paced_until: Option<Time>,
    last_added_at: Option<Time>,
}

#[derive(Clone, Copy, Debug, Default)]
struct QueuedClaim {
    /// The other members may not have the certificates yet.
    needs_chain: bool,
    /// The claim's node waits to hear that the claim is on its way.
    was_requested: bool,
}

impl ClaimBatches {
    fn add(&mut self, id: NodeId, now: Time) -> &mut QueuedClaim {
        self.last_added_at = Some(now);
        self.queued.entry(id).or_default()
    }

    /// Returns the time at which the next batch may go.
    fn due_at(&self, cx: &Context) -> Time {
        let now = cx.now.time;
        let (Some(paced_until), Some(last_added_at)) = (self.paced_until, self.last_added_at)
        else {
            return now;
        };
        if cx.is_meshed() {
            return now;
        }

        let interval = cx.claim_batch_interval();
        let wait = paced_until.since(now).saturating_sub(interval * BURST);
        let paced_at = now + wait;

        let has_newcomer = self.queued.values().any(|queued| queued.needs_chain);
        if !has_newcomer {
            return paced_at;
        }
        paced_at.min(last_added_at + interval / QUIET_DIVISOR)
    }

    fn on_sent(&mut self, cx: &Context) {
        let now = cx.now.time;
        let interval = cx.claim_batch_interval();

        let paced_until = self.paced_until.map_or(now, |time| time.max(now)) + interval;
        let latest = now + interval * (BURST + 1);
        self.paced_until = Some(paced_until.min(latest));
    }
}

impl Context {
    /// The longest that a claim waits for its batch.
    fn claim_batch_interval(&self) -> Duration {
        let member_count = u32::try_from(self.members.live_count()).unwrap_or(u32::MAX);
        INTERVAL_MAX.min(INTERVAL_PER_MEMBER * member_count)
    }
}

impl Protocol {
    /// Spreads the claims of members, with their certificates.
    pub(in crate::proto) fn pass_on_claims(&mut self, ids: impl IntoIterator<Item = NodeId>) {
        for id in ids {
            let queued = self.swim.claim_batches.add(id, self.cx.now.time);
            queued.needs_chain = true;
        }

        // A seed that founds a cluster serves connected joiners itself, so the handshake ends first.
        if self.is_founding_seed() {
            self.cx.io.timers.set(Timer::ClaimBatch, self.cx.now.time);
        } else {
            self.send_claim_batch();
        }
    }

    /// Whether this node is unsynced, and has too many members to dial them all for a batch.
    pub(in crate::proto) fn is_founding_seed(&self) -> bool {
        !self.sync_state.is_synced() && self.cx.members.live_count() > SMALL_CLUSTER_MAX
    }

    /// Sends claims of alive members to a joiner whose push-pull has to wait. It would take
    /// the few members that it knows for a full mesh, and dial them all.
    pub(in crate::proto) fn send_members_if_lacking(&mut self, joiner: &NodeId) {
        let members = &mut self.cx.members;
        if !members
            .get(joiner)
            .is_some_and(|member| member.lacks_members)
        {
            return;
        }
        members.update_local(joiner, |member| member.lacks_members = false);

        let mut ids = members.ids_where(|member| member.status == NodeStatus::Alive);
        ids.retain(|id| id != joiner);
        ids.truncate(EARLY_CLAIMS_MAX);

        let mut packet = Packet::new();
        for id in ids {
            if let Some(claim) = self.cx.members.claim_with_chain(&id) {
                packet.push(kind::CLAIM, &claim);
            }
            if packet.len() >= FULL_BATCH_LEN {
                let full = std::mem::replace(&mut packet, Packet::new());
                self.cx.send_on_stream(joiner, full);
            }
        }

        if !packet.is_empty() {
            self.cx.send_on_stream(joiner, packet);
        }
    }

    /// Handles a peer's request to spread its claim.
    pub(in crate::proto) fn on_pass_on(&mut self, from: &NodeId, signed: &SignedClaim) {
        // A claim that changes nothing is not charged otherwise, and would be spread each time.
        let is_allowed = self.swim.report_limit.take(from, self.cx.now.time);
        if !is_allowed {
            self.cx.io.counters.claims_over_budget += 1;
            return;
        }

        self.on_claim(from, signed, ClaimOrigin::Relayed);

        let claim = StoredClaim::from_wire(signed);
        let member = self.cx.members.get(from);
        if member.is_none_or(|member| member.signed_claim != claim) {
            return; // refused, outdated or another node's
        }

        let queued = self.swim.claim_batches.add(from.clone(), self.cx.now.time);
        queued.was_requested = true;
        self.send_claim_batch();
    }

    /// Spreads the queued claims, or sets the timer for that.
    pub(in crate::proto) fn send_claim_batch(&mut self) {
        let batches = &mut self.swim.claim_batches;
        if batches.queued.is_empty() {
            return;
        }

        let due_at = batches.due_at(&self.cx);
        if self.cx.now.time < due_at && !self.cx.members.me().body.left {
            self.cx.io.timers.set(Timer::ClaimBatch, due_at);
            return;
        }
        self.cx.io.timers.clear(&Timer::ClaimBatch);
        batches.on_sent(&self.cx);

        let is_urgent = false;
        let mut packet = Packet::new();
        for (id, queued) in std::mem::take(&mut batches.queued) {
            let Some(claim) = claim_to_spread(&self.cx, &id, queued) else {
                continue;
            };
            if queued.was_requested {
                let echo = Packet::with_part(kind::CLAIM, &claim);
                self.cx.send_on_stream(&id, echo);
            }

            packet.push(kind::CLAIM, &claim);
            if packet.len() >= FULL_BATCH_LEN || self.cx.is_meshed() {
                self.spread(std::mem::replace(&mut packet, Packet::new()), is_urgent);
            }
        }

        if !packet.is_empty() {
            self.spread(packet, is_urgent);
        }
    }
}

/// A member's latest claim, unless the member is gone: a claim without its status would revive it.
fn claim_to_spread(cx: &Context, id: &NodeId, queued: QueuedClaim) -> Option<SignedClaim> {
    let member = cx.members.get(id).filter(|member| member.is_live())?;
    if queued.needs_chain {
        cx.members.claim_with_chain(id)
    } else {
        Some(member.signed_claim.to_wire(None))
    }
}
