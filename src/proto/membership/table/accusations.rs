//! Accusations: SWIM's suspect and dead reports. They start and confirm suspicions, but remain
//! hints: a member is declared dead only after failing this node's own last check.

use std::time::Duration;

use super::claims::AHEAD_MAX_MS;
use crate::proto::membership::detection::suspicion::{self, Suspicion};
use crate::proto::{Context, MemberChange, Members, Output, Protocol, Timer};
use crate::wire::{Accusation, Packet, RowStatus, kind};
use crate::{EventKind, NodeId, NodeStatus};

impl Members {
    /// Builds this node's accusation of a member's current incarnation.
    pub(in crate::proto) fn accusation(&self, id: &NodeId, dead: bool) -> Option<Accusation> {
        let member = self.get(id)?;
        Some(Accusation {
            node_id: id.clone(),
            epoch: member.body.epoch,
            incarnation: member.body.incarnation,
            dead,
            accuser: self.my_id().clone(),
        })
    }
}

impl Context {
    /// Informs a member that this node considers it dead, so that it can refute.
    pub(in crate::proto) fn send_dead(&mut self, id: &NodeId) {
        if let Some(accusation) = self.members.accusation(id, true) {
            self.send_part(id, kind::ACCUSATION, &accusation);
        }
    }
}

impl Protocol {
    /// Handles an accusation. `from` is the sender, which need not be the accuser.
    pub(in crate::proto) fn on_accusation(&mut self, from: &NodeId, accusation: &Accusation) {
        let now = self.cx.now;
        let said = (accusation.epoch, accusation.incarnation);
        let latest = now.wall_ms.saturating_add(AHEAD_MAX_MS);
        if said.0 > latest || said.1 > latest || !self.swim.report_limit.take(from, now.time) {
            self.cx.io.counters.accusations_ignored += 1;
            return;
        }
        if accusation.node_id == self.me {
            self.on_accused(from, accusation);
            return;
        }
        let Some(member) = self.cx.members.get(&accusation.node_id) else {
            return;
        };
        let known = (member.body.epoch, member.body.incarnation);
        let status = member.status;
        let heard = member.is_heard_within(self.cx.config.ping_interval, now.time);
        if said < known {
            // The accuser has not heard the refutation yet.
            if *from == accusation.accuser {
                self.cx.send_claim(from, &accusation.node_id);
            }
        } else if said > known {
            self.swim
                .claim_requests
                .request(&mut self.cx, from, &accusation.node_id);
        } else if member.is_live() {
            if status == NodeStatus::Alive && heard {
                // Direct contact outweighs a report, but the member should still refute it.
                warn_accused(&mut self.cx, accusation);
            } else {
                self.suspect(accusation, "a peer suspects it");
                // All senders share one budget, because one accuser's reports arrive through many
                // relays.
                if status == NodeStatus::Alive
                    && !self.swim.suspicion_limit.take(&self.me, now.time)
                {
                    check_soon(&mut self.cx, &accusation.node_id);
                }
            }
        } else if accusation.dead {
            self.cx
                .io
                .timers
                .clear(&Timer::ReportDeath(accusation.node_id.clone()));
        }
    }

    /// Suspects a live member, or counts one more accuser.
    pub(in crate::proto) fn suspect(&mut self, accusation: &Accusation, cause: &str) {
        let now = self.cx.now;
        let id = &accusation.node_id;
        let members = self.cx.members.live();
        let Some(member) = self.cx.members.get(id).filter(|member| member.is_live()) else {
            return;
        };
        let by_neighbour = self.cx.members.is_neighbour(&accusation.accuser, member);
        // A check that must dial takes a ping timeout, so it begins that much earlier.
        let dials = !member.linked && !self.cx.is_meshed();
        let lead = if dials {
            self.cx.config.ping_timeout
        } else {
            Duration::ZERO
        };
        if member.status == NodeStatus::Alive {
            let mut suspicion = Suspicion::new(
                accusation.accuser.clone(),
                &self.cx.config,
                members,
                now.time,
            );
            suspicion.reported_dead = accusation.dead;
            suspicion.by_neighbour = by_neighbour;
            if let Some(warned) = member
                .notes()
                .warned
                .filter(|warned| member.heard < Some(*warned))
            {
                suspicion.note_forwarded(warned);
            }
            self.cx.io.timers.set(
                Timer::Suspicion(id.clone()),
                (suspicion.ends() - lead).max(now.time),
            );
            self.cx
                .members
                .update(id, now.time, |member| member.set_suspect(suspicion, cause));
            self.cx.io.counters.suspicions += 1;
            self.event(EventKind::NodeSuspect, id, cause);
        } else {
            let mut ends = None;
            self.cx.members.note(id, |member| {
                if let Some(suspicion) = &mut member.suspicion {
                    suspicion.reported_dead |= accusation.dead;
                    suspicion.by_neighbour |= by_neighbour;
                    if suspicion.confirm(accusation.accuser.clone(), now.time) {
                        ends = Some(suspicion.ends() - lead);
                    }
                }
            });
            // A running last check sets the timer itself when it ends.
            if let Some(ends) = ends
                && !self.swim.checks.is_running(id)
            {
                self.cx
                    .io
                    .timers
                    .set(Timer::Suspicion(id.clone()), ends.max(now.time));
            }
        }
        if accusation.dead && !self.swim.checks.is_running(id) {
            check_soon(&mut self.cx, id);
        }
    }

    /// Starts the last check of a suspect that was reported dead. Any other suspect gets a ping, so
    /// that a peer that accuses everyone cannot keep them all suspect for the full timeout.
    pub(in crate::proto) fn check_early(&mut self, id: &NodeId) {
        let Some(member) = self.cx.members.get(id) else {
            return;
        };
        match &member.suspicion {
            Some(suspicion) if suspicion.reported_dead => self.begin_check(id),
            Some(_) if member.linked => self.ask_sign_of_life(id),
            _ => {}
        }
    }

    /// Suspects a member that failed this node's probe, and spreads the accusation.
    pub(in crate::proto) fn accuse(&mut self, id: &NodeId, cause: &str) {
        let Some(member) = self.cx.members.get(id).filter(|member| member.is_live()) else {
            return;
        };
        let Some(accusation) = self.cx.members.accusation(id, false) else {
            return;
        };
        let first = member.status == NodeStatus::Alive;
        // Spread only accusations that can still shorten the suspicion, and the first from the
        // suspect's own zone, which other zones wait for.
        let near = self.cx.members.is_neighbour(&self.me, member);
        let needless = member.suspicion.as_ref().is_some_and(|suspicion| {
            suspicion.is_confirmed() && (suspicion.by_neighbour || !near)
                || suspicion.accusers().any(|accuser| *accuser == self.me)
        });
        self.suspect(&accusation, cause);
        if needless {
            return;
        }
        self.spread(Packet::of(kind::ACCUSATION, &accusation), false);
        self.swim
            .piggyback
            .queue(&self.cx.members, id, kind::ACCUSATION, &accusation);
        if first {
            self.solicit(id);
        }
    }

    /// Asks K + 2 members to ping a suspect now, so that confirmations need not wait for the probe
    /// schedule.
    pub(in crate::proto) fn solicit(&mut self, id: &NodeId) {
        let Some(member) = self.cx.members.get(id) else {
            return;
        };
        let solicit = member.solicitation();
        let count = suspicion::confirmations_needed(&self.cx.config, self.cx.members.live()) + 2;
        for peer in self.cx.some_alive_near(id, count) {
            self.cx.send_part(&peer, kind::SOLICIT, &solicit);
        }
    }

    /// Notes a message directly from a member, which proves it alive whatever peers report.
    pub(in crate::proto) fn hear(&mut self, id: &NodeId) {
        let now = self.cx.now;
        self.swim.isolation.note_heard(now.time);
        self.swim.disprove_refusal(&mut self.cx, id);
        let mut old_status = NodeStatus::Alive;
        let mut row_status = RowStatus::Alive;
        self.cx.members.note(id, |member| {
            member.heard = Some(now.time);
            member.heard_ms = now.wall_ms;
            old_status = member.status;
            row_status = member.standing();
        });
        match row_status {
            RowStatus::Suspect => {
                self.swim.timeouts.false_alarms.note(id, now.time);
                self.set_alive(id, "a message arrived from it");
                self.event(EventKind::NodeAlive, id, "a message arrived from it");
            }
            RowStatus::Dead | RowStatus::Closed => {
                // The other members need a refutation.
                self.cx.send_dead(id);
                self.change_member(id, |core| core.set_alive(id, "it is reachable again"));
                self.event(EventKind::NodeJoin, id, "it is reachable again");
                self.after_revival(id, old_status);
            }
            RowStatus::Left => resend_leave_claim(&mut self.cx, id),
            RowStatus::Alive => {}
        }
        self.regain_zone_of(id);
        self.end_isolation();
    }

    pub(in crate::proto) fn set_alive(&mut self, id: &NodeId, cause: &str) {
        let now = self.cx.now.time;
        self.cx.members.update(id, now, |member| {
            member.set_status(NodeStatus::Alive, cause, now);
        });
        self.swim
            .checks
            .clear_suspicion(&mut self.cx.io, &mut self.swim.prober, id);
    }

    /// Declares a suspect dead after it failed the last check.
    pub(in crate::proto) fn declare_dead(&mut self, id: &NodeId) {
        let Some(suspicion) = self
            .cx
            .members
            .get(id)
            .and_then(|member| member.suspicion.clone())
        else {
            return;
        };
        let accusers: Vec<_> = suspicion.accusers().map(NodeId::as_str).collect();
        let cause = format!(
            "no answer for {:.1} s, nor to a final check; reported by {}",
            self.cx.now.time.since(suspicion.since).as_secs_f64(),
            accusers.join(", ")
        );
        self.set_dead(id, &cause);
        if let Some(accusation) = self.cx.members.accusation(id, true) {
            if !suspicion.reported_dead {
                // Only the first to declare a death spreads it, or every member would.
                self.spread(Packet::of(kind::ACCUSATION, &accusation), false);
            }
            self.swim
                .piggyback
                .queue(&self.cx.members, id, kind::ACCUSATION, &accusation);
        }
    }

    pub(in crate::proto) fn set_dead(&mut self, id: &NodeId, cause: &str) {
        let now = self.cx.now;
        self.swim
            .checks
            .clear_suspicion(&mut self.cx.io, &mut self.swim.prober, id);
        self.swim.prober.cancel_probes_of(&mut self.cx.io, id);
        self.swim.indirect.end(&mut self.cx.members, id);
        self.cx.io.counters.deaths += 1;
        self.note_death(id);
        let is_isolated = self.is_isolated();
        self.change_member(id, |core| {
            core.cx.members.update(id, now.time, |member| {
                member.set_status(NodeStatus::Dead, cause, now.time);
                member.doubted = is_isolated;
            });
        });
        self.event(EventKind::NodeDead, id, cause);
        self.cx.io.outputs.push_back(Output::NodeFailed(id.clone()));
        self.swim.overlay.replan(&mut self.cx);
        self.swim.await_return(&mut self.cx, id);
    }

    /// Marks a member as left on the evidence of a close code alone. Other nodes declare it dead
    /// until a push-pull corrects them. That needs no signature, since the member is dialled and
    /// can return either way.
    pub(in crate::proto) fn note_left(&mut self, id: &NodeId, cause: &str) {
        let now = self.cx.now;
        self.swim
            .checks
            .clear_suspicion(&mut self.cx.io, &mut self.swim.prober, id);
        self.swim.prober.cancel_probes_of(&mut self.cx.io, id);
        self.swim.indirect.end(&mut self.cx.members, id);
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
        self.event(EventKind::NodeLeave, id, cause);
        self.swim.overlay.replan(&mut self.cx);
        self.swim.await_return(&mut self.cx, id);
    }

    /// Follows up on a member becoming alive: syncs with it if it was dead or had left.
    pub(super) fn after_revival(&mut self, id: &NodeId, old_status: NodeStatus) {
        self.end_isolation();
        if matches!(old_status, NodeStatus::Dead | NodeStatus::Left) {
            self.cx.members.note_return(id);
            self.swim.overlay.replan(&mut self.cx);
            self.swim.isolation.forget_death(id);
            if self.cx.members.is_linked(id) {
                self.on_member(id, MemberChange::Returned);
            }
        }
    }
}

/// Forwards an accusation to its subject, at most once per gossip tick, which is as often as it
/// refutes.
fn warn_accused(cx: &mut Context, accusation: &Accusation) {
    if take_warning(cx, &accusation.node_id, cx.config.gossip_interval) {
        cx.send_part(&accusation.node_id, kind::ACCUSATION, accusation);
    }
}

/// Sends a member that left its own leave claim. It may have restarted with a lower epoch, and must
/// then raise it.
fn resend_leave_claim(cx: &mut Context, id: &NodeId) {
    if take_warning(cx, id, cx.config.ping_interval) {
        cx.send_claim(id, id);
    }
}

/// Notes a warning to a member, unless the last one is less than `interval` old. Returns whether it
/// did.
fn take_warning(cx: &mut Context, id: &NodeId, interval: Duration) -> bool {
    let warned = cx.members.get(id).and_then(|member| member.notes().warned);
    let is_due = warned.is_none_or(|warned| cx.now.time.since(warned) >= interval);
    if is_due {
        cx.members
            .note(id, |member| member.notes_mut().warned = Some(cx.now.time));
    }
    is_due
}

/// Schedules an early check, with jitter, because all members receive an accusation at the same
/// time.
fn check_soon(cx: &mut Context, id: &NodeId) {
    let jitter = cx.io.jitter(cx.config.ping_timeout / 4);
    cx.io
        .timers
        .set_by(Timer::EarlyCheck(id.clone()), cx.now.time + jitter);
}
