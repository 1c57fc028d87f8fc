//! Invariants that hold between any two inputs: every wait has a timer, and cached counts are
//! right.

use crate::NodeStatus;
use crate::proto::{Protocol, Timer};

/// The limit of each queue in `queues`, slightly above its bound in the code.
const QUEUES_MAX: [(&str, usize); 10] = [
    ("pings", 8_192),
    ("probes", 1_024),
    ("checks", 1_024),
    ("claims asked for", 4_096),
    ("rumours", 4_096),
    ("exchanges", 4),
    ("news", 65_536),
    ("hand-offs", 65_537),
    ("lists asked for", 4_096),
    ("certificates asked for", 1_024),
];

impl Protocol {
    /// Panics if an invariant is broken.
    pub(crate) fn check(&self) {
        self.check_members();
        self.check_paths();
        self.check_timers();
        self.store.check();
        for ((name, len), (_, max)) in self.queues().into_iter().zip(QUEUES_MAX) {
            assert!(len <= max, "{len} {name} wait, {max} at most");
        }
    }

    /// The numbers of the latest pings, hand-offs and confirmations that await an answer.
    pub(crate) fn awaited(&self) -> impl Iterator<Item = u64> {
        let (pings, tickets) = (
            self.swim.prober.pending_pings().rev().take(3),
            self.running_confirms().rev().take(2),
        );
        self.spreader
            .waits()
            .0
            .rev()
            .take(3)
            .chain(pings.chain(tickets).copied())
    }

    fn check_members(&self) {
        let connected = self
            .cx
            .members
            .others()
            .filter(|(_, member)| member.linked)
            .count();
        assert_eq!(
            self.swim.dials.links(),
            connected,
            "connections counted and connections marked"
        );
        let live = self
            .cx
            .members
            .iter()
            .filter(|(_, member)| member.is_live())
            .count();
        assert_eq!(
            self.cx.members.live(),
            live,
            "live members counted and live members in the table"
        );
        let me = self.cx.members.me();
        assert!(
            matches!(me.status, NodeStatus::Alive | NodeStatus::Left),
            "this node takes itself for dead"
        );
        assert!(me.suspicion.is_none(), "this node suspects itself");
        assert_eq!(
            me.status == NodeStatus::Left,
            self.swim.leave.has_begun(),
            "left without leaving"
        );
        for (id, member) in self.cx.members.iter() {
            assert_eq!(*id, member.body.node_id, "a row under another's name");
            assert_eq!(
                member.suspicion.is_some(),
                member.status == NodeStatus::Suspect,
                "{id}"
            );
            assert!(
                self.cx.members.forgotten(id).is_none(),
                "{id} is a member and also forgotten"
            );
        }
    }

    fn check_timers(&self) {
        let is_set = |timer: Timer| self.cx.io.timers.at(&timer).is_some();
        for timer in [
            Timer::Period,
            Timer::PushPull,
            Timer::HealPartition,
            Timer::Sweep,
        ] {
            assert!(
                is_set(timer.clone()),
                "{timer:?} runs for a node's whole life"
            );
        }
        let has_news = self.gossip.waiting_for() > 0 && !self.swim.leave.has_begun();
        assert!(
            !has_news || is_set(Timer::Gossip),
            "news would never be gossiped"
        );
        for (id, _) in self
            .cx
            .members
            .others()
            .filter(|(_, member)| member.status == NodeStatus::Suspect)
        {
            let waits =
                is_set(Timer::Suspicion(id.clone())) || is_set(Timer::EarlyCheck(id.clone()));
            assert!(
                waits || self.swim.checks.suspects().any(|of| of == id),
                "{id} would be suspected for ever"
            );
        }
        for id in self.swim.checks.suspects() {
            assert!(
                is_set(Timer::CheckEnd(id.clone())),
                "the check of {id} never ends"
            );
            let status = self.cx.members.get(id).map(|member| member.status);
            assert_eq!(status, Some(NodeStatus::Suspect), "{id} is checked");
        }
        for seq in self.swim.prober.running_probes() {
            assert!(is_set(Timer::ProbeEnd(*seq)), "probe {seq} never ends");
        }
        for stream in self.running_exchanges() {
            assert!(
                is_set(Timer::Stalled(*stream)),
                "an exchange that stalls is never given up"
            );
        }
        for ticket in self.running_confirms() {
            assert!(
                is_set(Timer::Confirm(*ticket)),
                "confirmation {ticket} never ends"
            );
        }
        if self.has_purges() {
            assert!(is_set(Timer::Purge), "what is bygone is never dropped");
        }
        if self.pending_refutation().is_some() {
            assert!(is_set(Timer::Refute), "a refutation waits for ever");
        }
        if self.swim.leave.has_begun() && !self.has_left() {
            assert!(is_set(Timer::Leave), "a leave never ends");
        }
        if let Some(at) = self.store.next_expiry() {
            let at = at.max(self.cx.io.entered + crate::proto::records::cleanup::PAUSE);
            let set = self.cx.io.timers.at(&Timer::Expire);
            assert!(
                set.is_some_and(|set| set <= at),
                "a record outlives its time: {at:?}, {set:?}"
            );
        }
        let (handoffs, waits) = self.spreader.waits();
        let mut pending = 0;
        for number in handoffs {
            pending += 1;
            assert!(
                is_set(Timer::Handoff(number)),
                "hand-off {number} is never repeated"
            );
        }
        if waits || self.store.has_unspread() {
            assert!(
                pending > 0 || is_set(Timer::Flush),
                "what was written is never spread"
            );
        }
    }
}
