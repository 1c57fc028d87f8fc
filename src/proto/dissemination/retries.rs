//! Takes the acks of hand-offs, and passes a range that is not acknowledged in time to another relay.

use std::{sync::Arc, time::Duration};

use super::{Batch, Handoff, SPANS_RETRIED, acks::ACK_DELAY_MAX};
use crate::{
    NodeId, NodeStatus,
    proto::{
        Now, Protocol,
        inbox::Part,
        membership::{
            detection::closed_port::PortCue,
            table::members::{self, Member},
        },
        timers::Timer,
    },
    wire::{codec::Packet, message::Took},
};

/// The shortest wait for an acknowledgement.
const WAIT_MIN: Duration = Duration::from_millis(2);
/// The wait on a path that was not measured yet.
const WAIT_UNKNOWN: Duration = Duration::from_millis(50);
/// The extra wait per amount of payload.
const WAIT_PER: (usize, Duration) = (16 * 1024, Duration::from_millis(1));
/// While the dials of a mass start are spread out, this part of their span is added to the wait.
const CONNECTING_PART: u32 = 8;
/// A longer payload has a large value, since a bulk batch is full at half of this.
const LARGE: usize = 2 * super::BULK_LEN;
/// Attempts per range before it is left to gossip.
const TRIES_MAX: usize = 5;
/// Timed-out hand-offs remembered, so that a late ack still yields a round-trip sample.
const LATE_MAX: usize = 1_024;
/// The most acks in a message; more than any message has parts.
const TOOK_MAX: usize = 1_024;

impl Protocol {
    /// `2·srtt + 4·rttvar` of the path, at least 2 ms, at most half a gossip tick; more for bulk and under overload.
    pub(super) fn ack_wait(&self, to: &NodeId, len: usize) -> Duration {
        let path = self.members.get(to).filter(|member| member.linked).and_then(Member::rtt);
        let wait = path.map_or(WAIT_UNKNOWN, |rtt| rtt.smooth * 2 + rtt.var * 4).max(WAIT_MIN);
        let bulk = WAIT_PER.1 * u32::try_from(len / WAIT_PER.0).unwrap_or(u32::MAX);
        let busy = self.overload_delay().max(self.connecting_spread() / CONNECTING_PART);
        wait.min(self.config.gossip_interval / 2).max(WAIT_MIN) + bulk + busy
    }

    pub(in crate::proto) fn on_took(&mut self, from: &NodeId, took: &Took, now: Now) {
        if took.handoffs.len() > TOOK_MAX {
            self.io.counters.malformed += 1;
            return;
        }
        for number in &took.handoffs {
            self.measure_late(from, *number, now);
            let Some(handoff) = self.spreader.handoffs.get(number) else { continue };
            if handoff.to != *from && !handoff.tried.contains(from) {
                continue; // only a relay that was asked can acknowledge
            }
            if handoff.tried.is_empty() {
                let mut sample = now.time.since(handoff.sent);
                if handoff.acks_late {
                    // The actual delay is unknown, so only the time beyond the longest one counts as queueing.
                    let least = self.members.get(from).and_then(Member::rtt).map_or(sample, |rtt| rtt.least);
                    sample = sample.saturating_sub(ACK_DELAY_MAX).max(least.min(sample));
                }
                self.note_ack_time(from, sample);
            }
            self.io.timers.clear(&Timer::Handoff(*number));
            self.spreader.handoffs.remove(number);
        }
        self.go_on(now);
    }

    /// Continues a flush or a leave after a hand-off has ended or timed out.
    fn go_on(&mut self, now: Now) {
        if self.store.has_unspread() || !self.spreader.waiting.is_empty() {
            self.plan_flush(now);
        }
        self.end_leave_if_spread();
    }

    fn measure_late(&mut self, from: &NodeId, number: u64, now: Now) {
        let Some((sent, is_streamed)) = self.spreader.late.remove(&(number, from.clone())) else { return };
        let took = now.time.since(sent);
        // A stream delivers even after an outage, whose length says nothing about the path (Karn's rule).
        if !is_streamed || took < self.config.ping_timeout {
            self.note_ack_time(from, took);
        }
    }

    /// Passes a timed-out hand-off to another relay and probes the silent one.
    pub(in crate::proto) fn redelegate(&mut self, number: u64, now: Now) {
        let Some(mut handoff) = self.spreader.handoffs.remove(&number) else { return };
        let late = now.time.since(handoff.sent + handoff.wait);
        let is_busy = late > handoff.wait / 2 || self.overload_delay() > handoff.wait;
        if is_busy && !std::mem::replace(&mut handoff.excused, true) {
            // The ack may be waiting unread.
            self.io
                .timers
                .set(Timer::Handoff(number), now.time + late.max(handoff.wait).max(self.overload_delay()));
            self.spreader.handoffs.insert(number, handoff);
            return;
        }
        if self.is_left_to_push_pull(&handoff.batch, now) {
            return self.go_on(now);
        }
        let silent = handoff.to.clone();
        self.io.counters.handoffs_lost += 1;
        self.demote_helper(&silent);
        self.check_port(&silent, PortCue::MissedHandoff, now);
        // Free the bulk window, so that a silent relay does not hold up the others.
        self.spreader.bulk.retain(|batch| !std::ptr::eq(batch.as_ptr(), Arc::as_ptr(&handoff.batch)));
        handoff.tried.push(silent.clone());
        self.spreader.late.insert((number, silent.clone()), (handoff.sent, handoff.batch.needs_stream()));
        if self.spreader.late.len() > LATE_MAX {
            self.spreader.late.pop_first(); // the oldest has the lowest number
        }
        if handoff.tried.len() >= TRIES_MAX
            || handoff.batch.repetitions >= SPANS_RETRIED
            || !self.spreader.may_repeat()
        {
            self.io.counters.handoffs_given_up += 1;
            self.probe_silent(&silent, now);
            self.go_on(now);
            return;
        }
        // A large value may take many seconds on a slow link, which further copies would divide. If the relay has
        // failed instead, push-pull serves its range.
        let is_in_transit = handoff.batch.payload.len() > LARGE && self.members.is_linked(&silent);
        if !handoff.leaf && !is_in_transit {
            self.replace_relay(&mut handoff, &silent, now);
        }
        if !self.members.is_live(&handoff.to) {
            self.go_on(now);
            return; // it died meanwhile, and nobody else is in the range
        }
        // Back off only from the third attempt. One loss does not mean a slow path, and an earlier back-off dominates
        // the tail latency of a lossy cluster.
        let times = handoff.tried.iter().filter(|id| **id == handoff.to).count();
        handoff.wait = if times > 1 {
            handoff.wait * 2
        } else {
            self.ack_wait(&handoff.to, handoff.batch.payload.len())
        };
        if times == 0 || !is_in_transit && !self.is_still_in_stream(&handoff) {
            self.send_handoff(Packet::new(), number, &Arc::clone(&handoff.batch), &handoff.to, &handoff.span);
        }
        handoff.sent = now.time;
        self.io.timers.set(Timer::Handoff(number), now.time + handoff.wait);
        self.spreader.handoffs.insert(number, handoff);
        self.probe_silent(&silent, now);
        self.go_on(now); // the bulk window has room, and no ack may come to notice it
    }

    fn replace_relay(&mut self, handoff: &mut Handoff, silent: &NodeId, now: Now) {
        let ring = self.members.take_ring();
        let span = &handoff.span;
        let inside: Vec<_> = members::within(&ring, span).iter().collect();
        let mut except = handoff.tried.clone();
        except.push(handoff.batch.origin.clone());
        if let Some(other) = self.choose_relay(&inside, &except, now) {
            handoff.to = other;
        } else if let Some(first) = self.tried_longest_ago(&handoff.tried) {
            handoff.to = first;
        }
        if let Some(helper) = self.next_helper(&ring, handoff) {
            handoff.to = helper;
        }
        self.avoid_dial(&ring, &handoff.span, &except, &mut handoff.to, handoff.may_detour, now);
        // One lost packet is likelier than a death, and a second copy is quicker than a handshake.
        if !self.is_meshed()
            && handoff.tried.len() == 1
            && !self.members.is_linked(&handoff.to)
            && self.members.is_linked(silent)
        {
            handoff.to = silent.clone();
        }
        self.members.put_ring(ring);
    }

    /// Whether a batch only has the gathered joiners of a mass start, which dials and retries would delay.
    pub(super) fn is_left_to_push_pull(&self, batch: &Batch, now: Now) -> bool {
        let is_join = |part: &Part| {
            let Part::Claim(claim) = part else { return false };
            Self::read_claim(claim, now).is_some_and(|body| body.node_id != batch.origin && !body.left)
        };
        batch.begins_with_claim()
            && self.is_mass_start(now)
            && Self::spread_parts(&batch.payload)
                .is_ok_and(|parts| parts.len() > 1 && parts.iter().all(is_join))
    }

    /// Whether a hand-off went on a stream to a relay that has been silent since. QUIC retransmits it, and a copy would
    /// only queue behind it.
    fn is_still_in_stream(&self, handoff: &Handoff) -> bool {
        let relay = self.members.get(&handoff.to).filter(|_| handoff.batch.needs_stream());
        relay.is_some_and(|relay| relay.linked && relay.heard.is_none_or(|heard| heard <= handoff.sent))
    }

    /// Cycles through relays already tried: the last may be dead, while the first only lost a packet.
    fn tried_longest_ago(&self, tried: &[NodeId]) -> Option<NodeId> {
        let last = |id: &NodeId| tried.iter().rposition(|other| other == id);
        let alive = tried
            .iter()
            .filter(|id| self.members.get(id).is_some_and(|member| member.status == NodeStatus::Alive));
        alive.min_by_key(|id| last(id)).cloned()
    }

    pub(super) fn probe_silent(&mut self, id: &NodeId, now: Now) {
        let heard =
            self.members.get(id).is_some_and(|m| m.is_heard_within(self.config.ping_interval, now.time));
        if !heard {
            self.probe_now(id, now);
        }
    }

    /// Restarts the ack timeouts of hand-offs that were queued for a connection that is now established.
    pub(in crate::proto) fn expect_handoffs_from(&mut self, peer: &NodeId, now: Now) {
        let mut waiting = Vec::new();
        for (number, handoff) in self.spreader.handoffs.iter_mut().filter(|(_, handoff)| handoff.to == *peer)
        {
            handoff.sent = now.time;
            waiting.push((*number, handoff.batch.payload.len()));
        }
        for (number, len) in waiting {
            self.io.timers.set_by(Timer::Handoff(number), now.time + self.ack_wait(peer, len));
        }
    }

    /// Times out the hand-offs to a disconnected peer at once.
    pub(in crate::proto) fn hurry_handoffs_to(&mut self, peer: &NodeId, now: Now) {
        for (number, _) in self.spreader.handoffs.iter().filter(|(_, handoff)| handoff.to == *peer) {
            self.io.timers.set(Timer::Handoff(*number), now.time);
        }
    }
}
