//! Accusations: SWIM's suspect and dead reports. They start and confirm suspicions, but remain
//! hints: a member is declared dead only after failing this node's own last check.

use std::time::Duration;

use super::claims::is_future;
use crate::proto::membership::Swim;
use crate::proto::membership::detection::suspicion::{self, Suspicion};
use crate::proto::{Context, Member, MemberChange, Members, Output, Protocol, Time, Timer};
use crate::wire::{Accusation, Packet, RowStatus, kind};
use crate::{EventKind, NodeId, NodeStatus};

/// The number of members solicited beyond the confirmations that a suspicion needs.
const SPARE_SOLICITS: usize = 2;
/// The ping timeout divided by this number gives the longest delay of an early check.
const EARLY_CHECK_JITTER_DIVISOR: u32 = 4;

impl Members {
    /// Builds this node's accusation of a member's current incarnation.
    pub(in crate::proto) fn accusation(&self, id: &NodeId, is_dead: bool) -> Option<Accusation> {
        let member = self.get(id)?;
        Some(Accusation {
            node_id: id.clone(),
            epoch: member.body.epoch,
            incarnation: member.body.incarnation,
            dead: is_dead,
            accuser: self.my_id().clone(),
        })
    }
}

impl Context {
    /// Informs a member that this node considers it dead, so that it can refute.
    pub(in crate::proto) fn send_dead(&mut self, id: &NodeId) {
        let is_dead = true;
        if let Some(accusation) = self.members.accusation(id, is_dead) {
            self.send_part(id, kind::ACCUSATION, &accusation);
        }
    }
}

impl Swim {
    /// Queues an accusation to be piggybacked on pings and acks.
    pub(in crate::proto) fn piggyback_accusation(&mut self, cx: &Context, accusation: &Accusation) {
        let id = &accusation.node_id;
        let piggyback = &mut self.piggyback;
        piggyback.queue(&cx.members, id, kind::ACCUSATION, accusation);
    }

    /// Ends the suspicion, the probes and the indirect path of a member that has died or left.
    fn stop_watching(&mut self, cx: &mut Context, id: &NodeId) {
        self.clear_suspicion(cx, id);
        self.prober.cancel_probes_of(&mut cx.io, id);
        self.indirect_paths.end(&mut cx.members, id);
    }
}

impl Protocol {
    /// Handles an accusation. `from` is the sender, which need not be the accuser.
    pub(in crate::proto) fn on_accusation(&mut self, from: &NodeId, accusation: &Accusation) {
        let now = self.cx.now;
        let id = &accusation.node_id;

        // An epoch or incarnation that is too far ahead of the clock is refused, and is not charged
        // to the rate limit.
        let is_out_of_bounds = |version| is_future(version, now.wall_ms);
        if is_out_of_bounds(accusation.epoch) || is_out_of_bounds(accusation.incarnation) {
            self.cx.io.counters.accusations_ignored += 1;
            return;
        }

        let is_allowed = self.swim.report_limit.take(from, now.time);
        if !is_allowed {
            self.cx.io.counters.accusations_ignored += 1;
            return;
        }

        if *id == self.me {
            self.on_accused(from, accusation);
            return;
        }
        let Some(member) = self.cx.members.get(id) else {
            return;
        };

        let accused_version = (accusation.epoch, accusation.incarnation);
        if accused_version < member.claim_version() {
            // The accuser has not received the refutation yet.
            if *from == accusation.accuser {
                self.cx.send_claim(from, id);
            }
            return;
        }
        if accused_version > member.claim_version() {
            self.swim.claim_requests.request(&mut self.cx, from, id);
            return;
        }

        if !member.is_live() {
            if accusation.dead {
                self.cx.io.timers.clear(&Timer::ReportDeath(id.clone()));
            }
            return;
        }

        // Direct contact outweighs a report, but the member should still refute it.
        let was_alive = member.status == NodeStatus::Alive;
        if was_alive && member.was_heard_from_within(self.cx.config.ping_interval, now.time) {
            warn_accused(&mut self.cx, accusation);
            return;
        }

        self.suspect(accusation, "a peer suspects it");

        if was_alive {
            // All senders share one budget, because one accuser's reports arrive through many
            // relays.
            let is_within_budget = self.swim.suspicion_limit.take(&self.me, now.time);
            if !is_within_budget {
                schedule_early_check(&mut self.cx, id);
            }
        }
    }

    /// Suspects a live member, or counts one more accuser.
    pub(in crate::proto) fn suspect(&mut self, accusation: &Accusation, cause: &str) {
        let now = self.cx.now;
        let id = &accusation.node_id;
        let Some(member) = self.cx.members.get(id).filter(|member| member.is_live()) else {
            return;
        };
        let is_from_zone_peer = self.cx.members.is_zone_peer(&accusation.accuser, member);

        // A check that must dial takes a ping timeout, so it begins that much earlier.
        let lead_time = if self.cx.needs_handshake(member) {
            self.cx.config.ping_timeout
        } else {
            Duration::ZERO
        };

        if member.status == NodeStatus::Alive {
            let suspicion = new_suspicion(&self.cx, member, accusation, is_from_zone_peer);
            let check_at = suspicion.deadline() - lead_time;
            self.cx.set_suspicion_timer(id, check_at.max(now.time));

            self.cx.members.update(id, now.time, |member| {
                member.set_suspect(suspicion, cause);
            });
            self.cx.io.counters.suspicions += 1;
            self.emit_member_event(EventKind::NodeSuspect, id, cause);
        } else {
            let new_deadline = add_accuser(&mut self.cx, accusation, is_from_zone_peer);

            // A running last check sets the timer itself when it ends.
            if let Some(deadline) = new_deadline
                && !self.swim.last_checks.is_running(id)
            {
                let check_at = deadline - lead_time;
                self.cx.set_suspicion_timer(id, check_at.max(now.time));
            }
        }

        if accusation.dead && !self.swim.last_checks.is_running(id) {
            schedule_early_check(&mut self.cx, id);
        }
    }

    /// Starts the last check of a suspect that was reported dead. Any other suspect gets a ping, so
    /// that a peer that accuses everyone cannot keep them all suspect for the full timeout.
    pub(in crate::proto) fn check_early(&mut self, id: &NodeId) {
        let Some(member) = self.cx.members.get(id) else {
            return;
        };

        let Some(suspicion) = &member.suspicion else {
            return;
        };

        if suspicion.is_reported_dead {
            self.begin_check(id);
        } else if member.is_connected {
            self.send_liveness_ping(id);
        }
    }

    /// Suspects a member that failed this node's probe, and spreads the accusation.
    pub(in crate::proto) fn accuse(&mut self, id: &NodeId, cause: &str) {
        let Some(member) = self.cx.members.get(id).filter(|member| member.is_live()) else {
            return;
        };
        let is_dead = false;
        let Some(accusation) = self.cx.members.accusation(id, is_dead) else {
            return;
        };

        let is_first = member.status == NodeStatus::Alive;
        let is_redundant = self.is_accusation_redundant(member);
        self.suspect(&accusation, cause);
        if is_redundant {
            return;
        }

        let is_urgent = false;
        self.spread(Packet::with_part(kind::ACCUSATION, &accusation), is_urgent);
        self.swim.piggyback_accusation(&self.cx, &accusation);
        if is_first {
            self.solicit(id);
        }
    }

    /// Whether this node's accusation is not worth spreading. It is worth spreading if it can still
    /// shorten the suspicion, or is the first from the suspect's own zone, which other zones wait
    /// for.
    fn is_accusation_redundant(&self, member: &Member) -> bool {
        let Some(suspicion) = &member.suspicion else {
            return false;
        };
        if suspicion.accusers().any(|accuser| *accuser == self.me) {
            return true;
        }

        let is_zone_peer = self.cx.members.is_zone_peer(&self.me, member);
        let is_first_from_zone = is_zone_peer && !suspicion.is_accused_by_zone_peer;
        suspicion.is_confirmed() && !is_first_from_zone
    }

    /// Requests that Lifeguard's K members, and two more, ping a suspect now, so that confirmations
    /// need not wait for the probe schedule.
    pub(in crate::proto) fn solicit(&mut self, id: &NodeId) {
        let Some(member) = self.cx.members.get(id) else {
            return;
        };

        let solicit = member.solicitation();
        let live_count = self.cx.members.live_count();
        let count = suspicion::confirmations_needed(&self.cx.config, live_count) + SPARE_SOLICITS;
        for peer in self.cx.pick_alive_near(id, count) {
            self.cx.send_part(&peer, kind::SOLICIT, &solicit);
        }
    }

    /// Handles a message that came directly from a member, which proves it alive whatever peers
    /// report.
    pub(in crate::proto) fn on_direct_message(&mut self, id: &NodeId) {
        let now = self.cx.now;
        self.swim.isolation.set_last_heard(now.time);
        self.swim.disprove_refusal(&mut self.cx, id);

        let mut old_status = NodeStatus::Alive;
        let mut row_status = RowStatus::Alive;
        self.cx.members.update_local(id, |member| {
            member.last_heard = Some(now.time);
            member.last_heard_ms = now.wall_ms;
            old_status = member.status;
            row_status = member.row_status();
        });

        match row_status {
            RowStatus::Suspect => {
                self.swim.timeouts.false_alarms.track(id, now.time);

                let cause = "a message arrived from it";
                self.set_alive(id, cause);
                self.emit_member_event(EventKind::NodeAlive, id, cause);
            }
            RowStatus::Dead | RowStatus::Closed => {
                // The other members need a refutation.
                self.cx.send_dead(id);

                let cause = "it is reachable again";
                self.change_member(id, |core| core.set_alive(id, cause));
                self.emit_member_event(EventKind::NodeJoin, id, cause);
                self.after_revival(id, old_status);
            }
            RowStatus::Left => resend_leave_claim(&mut self.cx, id),
            RowStatus::Alive => {}
        }

        self.recover_zone_of(id);
        self.end_isolation();
    }

    pub(in crate::proto) fn set_alive(&mut self, id: &NodeId, cause: &str) {
        let now = self.cx.now.time;
        self.cx.members.update(id, now, |member| {
            member.set_status(NodeStatus::Alive, cause, now);
        });
        self.swim.clear_suspicion(&mut self.cx, id);
    }

    /// Declares a suspect dead after it failed the last check.
    pub(in crate::proto) fn declare_dead(&mut self, id: &NodeId) {
        let member = self.cx.members.get(id);
        let Some(suspicion) = member.and_then(|member| member.suspicion.clone()) else {
            return;
        };

        let accusers: Vec<_> = suspicion.accusers().map(NodeId::as_str).collect();
        let silence = self.cx.now.time.since(suspicion.since);
        let cause = format!(
            "no answer for {:.1} s, nor to a final check; reported by {}",
            silence.as_secs_f64(),
            accusers.join(", ")
        );
        self.set_dead(id, &cause);

        let is_dead = true;
        let Some(accusation) = self.cx.members.accusation(id, is_dead) else {
            return;
        };

        // Only the first node to declare a death spreads it, or every member would.
        if !suspicion.is_reported_dead {
            let is_urgent = false;
            self.spread(Packet::with_part(kind::ACCUSATION, &accusation), is_urgent);
        }
        self.swim.piggyback_accusation(&self.cx, &accusation);
    }

    pub(in crate::proto) fn set_dead(&mut self, id: &NodeId, cause: &str) {
        let now = self.cx.now;
        let was_port_closed = self.swim.port_checks.has_proved_closed(id);
        self.cx.members.update_local(id, |member| {
            member.was_port_closed = was_port_closed;
        });

        self.swim.stop_watching(&mut self.cx, id);
        self.cx.io.counters.deaths += 1;
        self.on_death(id);

        let is_isolated = self.is_isolated();
        self.change_member(id, |core| {
            core.cx.members.update(id, now.time, |member| {
                member.set_status(NodeStatus::Dead, cause, now.time);
                member.is_death_unverified = is_isolated;
            });
        });

        self.emit_member_event(EventKind::NodeDead, id, cause);
        self.cx.io.outputs.push_back(Output::NodeFailed(id.clone()));
        self.swim.overlay.replan(&mut self.cx);
        self.swim.schedule_redial(&mut self.cx, id);
    }

    /// Marks a member as left on the evidence of a close code alone. Other nodes declare it dead
    /// until a push-pull corrects them. That needs no signature, since the member is dialled and
    /// can return either way.
    pub(in crate::proto) fn mark_left(&mut self, id: &NodeId, cause: &str) {
        let now = self.cx.now;
        self.swim.stop_watching(&mut self.cx, id);

        self.change_member(id, |core| {
            core.cx.members.update(id, now.time, |member| {
                let since = if member.is_live() {
                    now.time
                } else {
                    member.since
                };
                member.set_status(NodeStatus::Left, cause, since);
            });
        });

        self.emit_member_event(EventKind::NodeLeave, id, cause);
        self.swim.overlay.replan(&mut self.cx);
        self.swim.schedule_redial(&mut self.cx, id);
    }

    /// Follows up on a member becoming alive: syncs with it if it was dead or had left.
    pub(super) fn after_revival(&mut self, id: &NodeId, old_status: NodeStatus) {
        self.end_isolation();

        if matches!(old_status, NodeStatus::Dead | NodeStatus::Left) {
            self.cx.members.count_revival(id);
            self.swim.overlay.replan(&mut self.cx);
            self.swim.isolation.forget_death(id);
            if self.cx.members.is_connected(id) {
                self.on_member_change(id, MemberChange::Returned);
            }
        }
    }
}

/// The suspicion that an accusation of an alive member starts.
fn new_suspicion(
    cx: &Context,
    member: &Member,
    accusation: &Accusation,
    is_from_zone_peer: bool,
) -> Suspicion {
    let accuser = accusation.accuser.clone();
    let mut suspicion = Suspicion::new(accuser, &cx.config, cx.members.live_count(), cx.now.time);
    suspicion.is_reported_dead = accusation.dead;
    suspicion.is_accused_by_zone_peer = is_from_zone_peer;

    // An earlier accusation counts if this node forwarded it to the member, which has been silent
    // since.
    if let Some(warned_at) = member.details().warned_at
        && member.last_heard < Some(warned_at)
    {
        suspicion.count_forwarded(warned_at);
    }

    suspicion
}

/// Adds an accusation to a running suspicion. Returns the new deadline, if it has moved.
fn add_accuser(cx: &mut Context, accusation: &Accusation, is_from_zone_peer: bool) -> Option<Time> {
    let mut new_deadline = None;

    cx.members.update_local(&accusation.node_id, |member| {
        let Some(suspicion) = &mut member.suspicion else {
            return;
        };
        suspicion.is_reported_dead |= accusation.dead;
        suspicion.is_accused_by_zone_peer |= is_from_zone_peer;

        let is_shortened = suspicion.confirm(accusation.accuser.clone(), cx.now.time);
        if is_shortened {
            new_deadline = Some(suspicion.deadline());
        }
    });

    new_deadline
}

/// Forwards an accusation to its subject, at most once per gossip tick, which is as often as it
/// refutes.
fn warn_accused(cx: &mut Context, accusation: &Accusation) {
    let may_warn = try_record_warning(cx, &accusation.node_id, cx.config.gossip_interval);
    if may_warn {
        cx.send_part(&accusation.node_id, kind::ACCUSATION, accusation);
    }
}

/// Sends a member that left its own leave claim. It may have restarted with a lower epoch, and must
/// then raise it.
fn resend_leave_claim(cx: &mut Context, id: &NodeId) {
    let may_warn = try_record_warning(cx, id, cx.config.ping_interval);
    if may_warn {
        cx.send_claim(id, id);
    }
}

/// Records a warning to a member, unless the last one is less than `interval` old. Returns whether
/// it did.
fn try_record_warning(cx: &mut Context, id: &NodeId, interval: Duration) -> bool {
    let member = cx.members.get(id);
    let last_warning = member.and_then(|member| member.details().warned_at);
    if last_warning.is_some_and(|warned_at| cx.now.time.since(warned_at) < interval) {
        return false;
    }

    cx.members.update_local(id, |member| {
        member.details_mut().warned_at = Some(cx.now.time);
    });
    true
}

/// Schedules an early check, with jitter, because all members receive an accusation at the same
/// time.
fn schedule_early_check(cx: &mut Context, id: &NodeId) {
    let jitter = cx
        .io
        .jitter(cx.config.ping_timeout / EARLY_CHECK_JITTER_DIVISOR);
    let timer = Timer::EarlyCheck(id.clone());
    cx.io.timers.set_at_latest(timer, cx.now.time + jitter);
}
