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
    pub fn check(&self) {
        self.check_members();
        self.check_paths();
        self.check_timers();
        self.store.check();

        for ((name, len), (_, max)) in self.queues().into_iter().zip(QUEUES_MAX) {
            assert!(
                len <= max,
                "{len} {name} are queued, over the limit of {max}"
            );
        }
    }

    /// The numbers of the latest pings, hand-offs and confirmations that await an answer.
    pub fn pending_numbers(&self) -> impl Iterator<Item = u64> {
        let pings = self.swim.prober.pending_pings().rev().take(3);
        let tickets = self.running_confirms().rev().take(2);
        let (handoffs, _) = self.disseminator.pending_work();

        let latest_handoffs = handoffs.rev().take(3);

        latest_handoffs
            .chain(pings.copied())
            .chain(tickets.copied())
    }

    fn check_members(&self) {
        let members = &self.cx.members;

        let connected = members
            .others()
            .filter(|(_, member)| member.is_connected)
            .count();
        assert_eq!(
            self.swim.dials.connected_count(),
            connected,
            "the cached count of connections is wrong"
        );

        let live = members
            .iter()
            .filter(|(_, member)| member.is_live())
            .count();
        assert_eq!(
            members.live_count(),
            live,
            "the cached count of live members is wrong"
        );

        let me = members.me();
        assert!(
            matches!(me.status, NodeStatus::Alive | NodeStatus::Left),
            "this node lists itself as suspect or dead"
        );
        assert!(me.suspicion.is_none(), "this node suspects itself");
        assert_eq!(
            me.status == NodeStatus::Left,
            self.swim.leave.has_started(),
            "this node's status is left exactly when its leave has started"
        );

        for (id, member) in members.iter() {
            assert_eq!(
                *id, member.body.node_id,
                "a member is stored under another id"
            );
            assert_eq!(
                member.suspicion.is_some(),
                member.status == NodeStatus::Suspect,
                "{id}"
            );
            assert!(
                members.forgotten(id).is_none(),
                "{id} is a member and also forgotten"
            );
        }
    }

    fn check_timers(&self) {
        self.check_periodic_timers();
        self.check_suspicion_timers();
        self.check_operation_timers();
        self.check_expiry_timer();
        self.check_dissemination_timers();
    }

    fn check_periodic_timers(&self) {
        for timer in [
            Timer::Period,
            Timer::PushPull,
            Timer::HealPartition,
            Timer::Sweep,
        ] {
            assert!(self.is_timer_set(&timer), "{timer:?} must always be set");
        }

        let has_gossip = self.gossip.queue_len() > 0 && !self.swim.leave.has_started();
        assert!(
            !has_gossip || self.is_timer_set(&Timer::Gossip),
            "queued changes would never be gossiped"
        );
    }

    fn check_suspicion_timers(&self) {
        for (id, member) in self.cx.members.others() {
            if member.status != NodeStatus::Suspect {
                continue;
            }

            let has_timer = self.is_timer_set(&Timer::Suspicion(id.clone()))
                || self.is_timer_set(&Timer::EarlyCheck(id.clone()));
            let mut checked_suspects = self.swim.last_checks.suspects();
            assert!(
                has_timer || checked_suspects.any(|suspect| suspect == id),
                "{id} would be suspected indefinitely"
            );
        }

        for id in self.swim.last_checks.suspects() {
            assert!(
                self.is_timer_set(&Timer::CheckEnd(id.clone())),
                "the check of {id} never ends"
            );
            let status = self.cx.members.get(id).map(|member| member.status);
            assert_eq!(status, Some(NodeStatus::Suspect), "{id} has a last check");
        }
    }

    /// Checks that every operation in progress has a timer that ends or continues it.
    fn check_operation_timers(&self) {
        let is_set = |timer: Timer| self.is_timer_set(&timer);

        for seq in self.swim.prober.running_probes() {
            assert!(is_set(Timer::ProbeEnd(*seq)), "probe {seq} never ends");
        }
        for stream in self.running_exchanges() {
            assert!(
                is_set(Timer::Stalled(*stream)),
                "a stalled exchange never times out"
            );
        }
        for ticket in self.running_confirms() {
            assert!(
                is_set(Timer::Confirm(*ticket)),
                "confirmation {ticket} never ends"
            );
        }

        if self.has_purges() {
            assert!(is_set(Timer::Purge), "a pending purge never runs");
        }
        if self.pending_refutation().is_some() {
            assert!(is_set(Timer::Refute), "a refutation is never sent");
        }
        if self.swim.leave.has_started() && !self.has_left() {
            assert!(is_set(Timer::Leave), "a leave never ends");
        }
    }

    fn check_expiry_timer(&self) {
        let Some(next_expiry) = self.store.next_expiry() else {
            return;
        };

        let earliest_cleanup =
            self.cx.io.last_input + crate::proto::records::cleanup::PAGE_INTERVAL;
        let latest = next_expiry.max(earliest_cleanup);
        let deadline = self.cx.io.timers.deadline(&Timer::Expire);
        assert!(
            deadline.is_some_and(|deadline| deadline <= latest),
            "a record outlives its time to live: {latest:?}, {deadline:?}"
        );
    }

    fn check_dissemination_timers(&self) {
        let (handoffs, has_queued_updates) = self.disseminator.pending_work();

        let mut pending = 0;
        for number in handoffs {
            pending += 1;
            assert!(
                self.is_timer_set(&Timer::Handoff(number)),
                "hand-off {number} is never repeated"
            );
        }

        if has_queued_updates || self.store.has_unsent() {
            assert!(
                pending > 0 || self.is_timer_set(&Timer::Flush),
                "unsent updates are never spread"
            );
        }
    }

    fn is_timer_set(&self, timer: &Timer) -> bool {
        self.cx.io.timers.deadline(timer).is_some()
    }
}
