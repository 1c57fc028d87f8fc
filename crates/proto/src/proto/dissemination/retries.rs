//! Handles the acks of hand-offs, and passes a range that is not acknowledged in time to another
//! relay.

use std::time::Duration;

use super::{
    Disseminator, Handoff, RETRIED_SPANS_MAX, follow_up,
    relay_selection::{avoid_dial, choose_relay, is_alive},
    send_handoff,
    streams::LONG_LEN,
};
use crate::proto::membership::{Swim, detection::closed_port::PortProbeReason, table::members};
use crate::proto::{Context, Io, Members, Protocol, Time, Timer, output::CoreDecision};
use crate::wire::{Span, Took};
use crate::{NodeId, util::small_map::SmallMap};

/// Attempts per range before it is left to gossip; this bounds the copies to an unreachable range.
const TRIES_MAX: usize = 5;
/// The number of timed-out hand-offs that are remembered, so that a late ack still yields a
/// round-trip sample.
const TIMED_OUT_MAX: usize = 1_024;
/// The maximum number of acks in a message. No message has that many hand-offs.
const ACKS_MAX: usize = 1_024;
/// The retry budget earned per hand-off, in thousandths of a retry. Higher loss means overload,
/// which retries would worsen; gossip and push-pull deliver the rest.
const RETRIES_PER_MILLE: u32 = 500;
/// The maximum number of retries that the budget accumulates.
const SAVED_RETRIES_MAX: u32 = 200;
/// The cost of one retry, since the budget counts in thousandths.
const RETRY_COST: u32 = 1_000;
const BUDGET_MAX: u32 = SAVED_RETRIES_MAX * RETRY_COST;
/// The time for which a timed-out hand-off is remembered. A later ack says nothing about the path.
const TIMED_OUT_TTL: Duration = Duration::from_secs(30);

/// The budget for retries, and the hand-offs that have timed out.
#[derive(Clone, Debug)]
pub(super) struct Retries {
    /// In thousandths of a retry.
    budget: u32,
    /// By the hand-off's number and its relay.
    timed_out: SmallMap<(u64, NodeId), TimedOutHandoff>,
}

#[derive(Clone, Copy, Debug)]
struct TimedOutHandoff {
    sent_at: Time,
    /// The batch went on a stream.
    is_streamed: bool,
}

impl Default for Retries {
    fn default() -> Self {
        Self {
            budget: BUDGET_MAX,
            timed_out: SmallMap::new(),
        }
    }
}

impl Retries {
    /// Adds a hand-off's share to the budget.
    pub(super) fn earn(&mut self) {
        self.budget = (self.budget + RETRIES_PER_MILLE).min(BUDGET_MAX);
    }

    pub(super) fn sweep(&mut self, now: Time) {
        self.timed_out
            .retain(|_, handoff| now.since(handoff.sent_at) < TIMED_OUT_TTL);
    }

    /// Deducts a retry from the budget, and returns whether there was one.
    fn spend(&mut self) -> bool {
        let Some(remaining) = self.budget.checked_sub(RETRY_COST) else {
            return false;
        };

        self.budget = remaining;
        true
    }

    pub(super) fn track_timeout(&mut self, number: u64, handoff: &Handoff) {
        let key = (number, handoff.to.clone());
        let entry = TimedOutHandoff {
            sent_at: handoff.sent_at,
            is_streamed: handoff.stream_end.is_some(),
        };
        self.timed_out.insert(key, entry);

        if self.timed_out.len() > TIMED_OUT_MAX {
            self.timed_out.pop_first(); // the oldest has the lowest number
        }
    }

    /// Forgets a timed-out hand-off whose ack has come after all, and returns its round trip if
    /// that is a valid sample. Without such samples, a sudden delay would make every further
    /// hand-off time out too.
    fn on_late_ack(
        &mut self,
        from: &NodeId,
        number: u64,
        ping_timeout: Duration,
        now: Time,
    ) -> Option<Duration> {
        let handoff = self.timed_out.remove(&(number, from.clone()))?;

        // A stream delivers even after an outage, whose length says nothing about the path (Karn's
        // rule).
        let elapsed = now.since(handoff.sent_at);
        let is_valid_sample = !handoff.is_streamed || elapsed < ping_timeout;
        is_valid_sample.then_some(elapsed)
    }
}

impl Disseminator {
    /// Drops the entries of a member that was removed from the table.
    pub(in crate::proto) fn forget(&mut self, member: &NodeId) {
        self.retries
            .timed_out
            .retain(|(_, relay), _| relay != member);
        self.streams.forget(member);
    }

    /// The time since which timed-out batches may have been waiting in the stream to a peer, as in
    /// an outage.
    pub(in crate::proto) fn backlog_since(&self, peer: &NodeId) -> Option<Time> {
        self.retries
            .timed_out
            .iter()
            .filter(|((_, relay), handoff)| handoff.is_streamed && relay == peer)
            .map(|(_, handoff)| handoff.sent_at)
            .min()
    }

    /// Times out the hand-offs to a disconnected peer immediately, or a restarted relay would delay
    /// its range.
    pub(in crate::proto) fn expire_handoffs_to(&mut self, cx: &mut Context, peer: &NodeId) {
        self.streams.clear(peer);

        for (number, handoff) in &self.handoffs {
            if handoff.to == *peer {
                cx.io.timers.set(Timer::Handoff(*number), cx.now.time);
            }
        }
    }

    /// Ends an acknowledged hand-off, and returns it. Only a relay that was asked can acknowledge.
    fn end_handoff(&mut self, io: &mut Io, from: &NodeId, number: u64) -> Option<Handoff> {
        let handoff = self.handoffs.get(&number)?;
        if handoff.to != *from && !handoff.tried_relays.contains(from) {
            return None;
        }

        io.timers.clear(&Timer::Handoff(number));
        if handoff.to == *from {
            self.streams.on_ack(handoff, io.last_input);
        }
        if handoff.batch.payload.len() >= LONG_LEN {
            follow_up::on_ack(io, handoff);
        }

        self.streams.release(handoff);
        self.take_handoff(number)
    }

    /// Records that a hand-off has timed out. Fails with the reason if it gets no retry.
    fn time_out(&mut self, number: u64, handoff: &mut Handoff) -> Result<(), &'static str> {
        self.retries.track_timeout(number, handoff);
        handoff.tried_relays.push(handoff.to.clone());

        if handoff.tried_relays.len() >= TRIES_MAX
            || handoff.batch.spans_served >= RETRIED_SPANS_MAX
        {
            return Err("it has had all its attempts");
        }

        let has_budget = self.retries.spend();
        if !has_budget {
            return Err("so many are lost that the budget for retries is used up");
        }

        Ok(())
    }
}

impl Handoff {
    /// The index of the latest attempt with a relay; `None` if it has not been tried.
    pub(super) fn last_attempt_index(&self, relay: &NodeId) -> Option<usize> {
        self.tried_relays.iter().rposition(|other| other == relay)
    }

    /// Cycles through relays already tried: the last may be dead, while the first only lost a
    /// packet.
    fn tried_longest_ago(&self, members: &Members) -> Option<NodeId> {
        self.tried_relays
            .iter()
            .filter(|id| is_alive(members, id))
            .min_by_key(|id| self.last_attempt_index(id))
            .cloned()
    }
}

impl Protocol {
    pub(in crate::proto) fn on_handoff_acks(&mut self, from: &NodeId, ack: &Took) {
        if ack.handoffs.len() > ACKS_MAX {
            self.cx.io.counters.malformed += 1;
            return;
        }

        for number in &ack.handoffs {
            self.on_handoff_ack(from, *number);
        }

        self.resume_spreading();
    }

    /// Ends an acknowledged hand-off, and samples its round trip.
    fn on_handoff_ack(&mut self, from: &NodeId, number: u64) {
        let now = self.cx.now.time;
        let ping_timeout = self.cx.config.ping_timeout;

        let retries = &mut self.disseminator.retries;
        let late_sample = retries.on_late_ack(from, number, ping_timeout, now);
        if let Some(elapsed) = late_sample {
            self.swim.timeouts.on_ack(&mut self.cx, from, elapsed);
        }

        let io = &mut self.cx.io;
        let Some(handoff) = self.disseminator.end_handoff(io, from, number) else {
            return;
        };

        // A hand-off that has timed out before yields only a late sample.
        if handoff.tried_relays.is_empty() && !handoff.is_backlog {
            let elapsed = now.since(handoff.sent_at);
            self.swim.timeouts.on_ack(&mut self.cx, from, elapsed);
        }
    }

    /// Continues a flush or a leave after a hand-off has ended or timed out.
    pub(super) fn resume_spreading(&mut self) {
        if self.store.has_unsent() || self.disseminator.batcher.has_updates() {
            self.plan_flush();
        }

        self.end_leave_if_spread();
    }

    /// Passes a timed-out hand-off to another relay and probes the silent one.
    pub(super) fn redelegate(&mut self, number: u64, mut handoff: Handoff) {
        let silent_relay = handoff.to.clone();
        self.cx.io.counters.handoffs_lost += 1;
        self.check_port(&silent_relay, PortProbeReason::MissedHandoff);

        let outcome = self.disseminator.time_out(number, &mut handoff);
        match outcome {
            Ok(()) => {
                let reason = if self.cx.members.is_connected(&silent_relay) {
                    "the ack is overdue"
                } else {
                    "the relay is not connected"
                };
                self.retry(number, handoff, reason);
            }
            Err(reason) => {
                self.cx.io.counters.handoffs_given_up += 1;
                self.cx.io.report_decision(CoreDecision::HandoffGivenUp {
                    relay: silent_relay.clone(),
                    reason,
                });
                self.disseminator.streams.release(&handoff);
            }
        }

        self.probe_if_silent(&silent_relay);
    }

    /// Sends a copy of a hand-off to the next relay if that can help, and waits again.
    fn retry(&mut self, number: u64, mut handoff: Handoff, reason: &'static str) {
        let next = if handoff.is_leaf {
            handoff.to.clone()
        } else {
            next_relay(&self.swim, &mut self.cx, &handoff)
        };

        if !self.cx.members.is_live(&next) {
            self.disseminator.streams.release(&handoff);
            let reason = "the relay is gone, and its range has no other member";
            self.cx.io.report_decision(CoreDecision::HandoffGivenUp {
                relay: handoff.to,
                reason,
            });
            return;
        }

        if is_copy_useful(&mut self.disseminator, &self.cx, &handoff, &next) {
            self.disseminator.streams.release(&handoff);
            let relay = std::mem::replace(&mut handoff.to, next.clone());
            let decision = CoreDecision::HandoffRepeated {
                relay,
                next,
                reason,
            };
            self.cx.io.report_decision(decision);

            handoff.stream_end = send_handoff(
                &mut self.disseminator,
                &self.swim,
                &mut self.cx,
                number,
                &handoff.batch,
                &handoff.to,
                &handoff.span,
            );
        } else {
            self.probe_if_silent(&next);
        }

        let timeouts = self.swim.timeouts.before_retry(&self.cx);
        let len = handoff.batch.payload.len();
        handoff.timeout = timeouts.until_review(&self.cx.members, &handoff.to, len);
        handoff.sent_at = self.cx.now.time;
        handoff.review_at = handoff.sent_at + handoff.timeout;
        self.disseminator
            .await_ack(&mut self.cx.io, number, handoff);
    }

    /// Probes a silent relay ahead of schedule, which finds a path that a NAT has dropped or that
    /// works only one way.
    pub(super) fn probe_if_silent(&mut self, id: &NodeId) {
        let interval = self.cx.config.ping_interval;
        let now = self.cx.now.time;

        let member = self.cx.members.get(id);
        let is_responsive =
            member.is_some_and(|member| member.was_heard_from_within(interval, now));
        if !is_responsive {
            self.probe_now(id);
        }
    }
}

/// Whether a copy may arrive before the batch that is still in a stream. A copy for the same relay
/// would queue behind the batch. If the other members of a far relay's zone are silent too, their
/// link is down, and would carry every copy when it returns.
fn is_copy_useful(
    disseminator: &mut Disseminator,
    cx: &Context,
    handoff: &Handoff,
    next: &NodeId,
) -> bool {
    let Some(stream) = disseminator.streams.containing(handoff) else {
        return true;
    };
    let Some(member) = cx.members.get(next) else {
        return false;
    };

    let is_long = stream.backlog() >= LONG_LEN;
    if handoff.tried_relays.contains(next) {
        if !member.is_connected {
            return true; // a new connection has no backlog
        }

        // The relay may have refused the batch.
        let has_responded = member.last_heard > Some(handoff.sent_at);
        return !is_long && has_responded;
    }

    let is_responsive = member.was_heard_from_within(cx.config.ping_interval, cx.now.time);
    !is_long || is_responsive || !cx.members.is_far(next)
}

fn next_relay(swim: &Swim, cx: &mut Context, handoff: &Handoff) -> NodeId {
    let ring = cx.members.take_ring();
    let candidates: Vec<_> = members::within(&ring, &handoff.span).iter().collect();

    let mut excluded = handoff.tried_relays.clone();
    excluded.push(handoff.batch.origin.clone());

    let mut next = choose_relay(cx, &candidates, &excluded)
        .or_else(|| handoff.tried_longest_ago(&cx.members))
        .unwrap_or_else(|| handoff.to.clone());

    let helpers_into = |span: &Span| {
        let nodes = members::within(&ring, span);
        swim.indirect_paths.helpers_into(cx, nodes)
    };
    if let Some(helper) = handoff.next_helper(&cx.members, &next, helpers_into) {
        next = helper;
    }

    avoid_dial(
        cx,
        &ring,
        &handoff.span,
        &excluded,
        &mut next,
        handoff.may_detour,
    );

    cx.members.put_ring(ring);
    next
}
