//! Accusations: SWIM's suspect and dead reports. They start and confirm suspicions, but remain hints: a member is
//! declared dead only after failing this node's own last check.

use std::time::Duration;

use super::claims::AHEAD_MAX_MS;
use crate::proto::membership::detection::suspicion::{self, Suspicion};
use crate::proto::{Io, MemberChange, Members, Now, Output, Protocol, ProtocolConfig, Timer};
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

impl Io {
    /// Informs a member that this node considers it dead, so that it can refute.
    pub(in crate::proto) fn send_dead(&mut self, members: &Members, id: &NodeId) {
        if let Some(accusation) = members.accusation(id, true) {
            self.send_part(members, id, kind::ACCUSATION, &accusation);
        }
    }
}

impl Protocol {
    /// Handles an accusation. `from` is the sender, which need not be the accuser.
    pub(in crate::proto) fn on_accusation(&mut self, from: &NodeId, accusation: &Accusation, now: Now) {
        let said = (accusation.epoch, accusation.incarnation);
        let latest = now.wall_ms.saturating_add(AHEAD_MAX_MS);
        if said.0 > latest || said.1 > latest || !self.swim.report_limit.take(from, now.time) {
            self.io.counters.accusations_ignored += 1;
            return;
        }
        if accusation.node_id == self.me {
            self.on_accused(from, accusation, now);
            return;
        }
        let Some(member) = self.members.get(&accusation.node_id) else { return };
        let known = (member.body.epoch, member.body.incarnation);
        let status = member.status;
        let heard = member.is_heard_within(self.config.ping_interval, now.time);
        if said < known {
            // The accuser has not heard the refutation yet.
            if *from == accusation.accuser {
                self.io.send_claim(&self.members, from, &accusation.node_id);
            }
        } else if said > known {
            self.swim.claim_requests.request(&mut self.io, &self.members, from, &accusation.node_id, now);
        } else if member.is_live() {
            if status == NodeStatus::Alive && heard {
                // Direct contact outweighs a report, but the member should still refute it.
                warn_accused(&mut self.io, &mut self.members, &self.config, accusation, now);
            } else {
                self.suspect(accusation, "a peer suspects it", now);
                // All senders share one budget, because one accuser's reports arrive through many relays.
                if status == NodeStatus::Alive && !self.swim.suspicion_limit.take(&self.me, now.time) {
                    check_soon(&mut self.io, &self.config, &accusation.node_id, now);
                }
            }
        } else if accusation.dead {
            self.io.timers.clear(&Timer::ReportDeath(accusation.node_id.clone()));
        }
    }

    /// Suspects a live member, or counts one more accuser.
    pub(in crate::proto) fn suspect(&mut self, accusation: &Accusation, cause: &str, now: Now) {
        let id = &accusation.node_id;
        let members = self.members.live();
        let Some(member) = self.members.get(id).filter(|member| member.is_live()) else { return };
        let by_neighbour = self.members.is_neighbour(&accusation.accuser, member);
        // A check that must dial takes a ping timeout, so it begins that much earlier.
        let dials = !member.linked && !self.members.is_meshed(&self.config);
        let lead = if dials { self.config.ping_timeout } else { Duration::ZERO };
        if member.status == NodeStatus::Alive {
            let mut suspicion = Suspicion::new(accusation.accuser.clone(), &self.config, members, now.time);
            suspicion.reported_dead = accusation.dead;
            suspicion.by_neighbour = by_neighbour;
            if let Some(warned) = member.notes().warned.filter(|warned| member.heard < Some(*warned)) {
                suspicion.note_forwarded(warned);
            }
            self.io.timers.set(Timer::Suspicion(id.clone()), (suspicion.ends() - lead).max(now.time));
            self.members.update(id, now.time, |member| member.set_suspect(suspicion, cause));
            self.io.counters.suspicions += 1;
            self.event(EventKind::NodeSuspect, id, cause, now);
        } else {
            let mut ends = None;
            self.members.note(id, |member| {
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
                self.io.timers.set(Timer::Suspicion(id.clone()), ends.max(now.time));
            }
        }
        if accusation.dead && !self.swim.checks.is_running(id) {
            check_soon(&mut self.io, &self.config, id, now);
        }
    }

    /// Starts the last check of a suspect that was reported dead. Any other suspect gets a ping, so that a peer that
    /// accuses everyone cannot keep them all suspect for the full timeout.
    pub(in crate::proto) fn check_early(&mut self, id: &NodeId, now: Now) {
        let Some(member) = self.members.get(id) else { return };
        match &member.suspicion {
            Some(suspicion) if suspicion.reported_dead => self.begin_check(id, now),
            Some(_) if member.linked => self.ask_sign_of_life(id, now),
            _ => {}
        }
    }

    /// Suspects a member that failed this node's probe, and spreads the accusation.
    pub(in crate::proto) fn accuse(&mut self, id: &NodeId, cause: &str, now: Now) {
        let Some(member) = self.members.get(id).filter(|member| member.is_live()) else { return };
        let Some(accusation) = self.members.accusation(id, false) else { return };
        let first = member.status == NodeStatus::Alive;
        // Spread only accusations that can still shorten the suspicion, and the first from the suspect's own zone,
        // which other zones wait for.
        let near = self.members.is_neighbour(&self.me, member);
        let needless = member.suspicion.as_ref().is_some_and(|suspicion| {
            suspicion.is_confirmed() && (suspicion.by_neighbour || !near)
                || suspicion.accusers().any(|accuser| *accuser == self.me)
        });
        self.suspect(&accusation, cause, now);
        if needless {
            return;
        }
        self.spread(Packet::of(kind::ACCUSATION, &accusation), false, now);
        self.swim.piggyback.queue(&self.members, id, kind::ACCUSATION, &accusation);
        if first {
            self.solicit(id);
        }
    }

    /// Asks K + 2 members to ping a suspect now, so that confirmations need not wait for the probe schedule.
    pub(in crate::proto) fn solicit(&mut self, id: &NodeId) {
        let Some(member) = self.members.get(id) else { return };
        let solicit = member.solicitation();
        let count = suspicion::confirmations_needed(&self.config, self.members.live()) + 2;
        for peer in self.members.some_alive_near(&mut self.io.rng, &self.config, id, count) {
            self.io.send_part(&self.members, &peer, kind::SOLICIT, &solicit);
        }
    }

    /// Notes a message directly from a member, which proves it alive whatever peers report.
    pub(in crate::proto) fn hear(&mut self, id: &NodeId, now: Now) {
        self.swim.isolation.note_heard(now.time);
        self.swim.disprove_refusal(&mut self.io, &mut self.members, id);
        let mut was = NodeStatus::Alive;
        let mut standing = RowStatus::Alive;
        self.members.note(id, |member| {
            member.heard = Some(now.time);
            member.heard_ms = now.wall_ms;
            was = member.status;
            standing = member.standing();
        });
        match standing {
            RowStatus::Suspect => {
                self.swim.timeouts.false_alarms.note(id, now.time);
                self.set_alive(id, "a message arrived from it", now);
                self.event(EventKind::NodeAlive, id, "a message arrived from it", now);
            }
            RowStatus::Dead | RowStatus::Closed => {
                // The other members need a refutation.
                self.io.send_dead(&self.members, id);
                self.change_member(id, |core| core.set_alive(id, "it is reachable again", now));
                self.event(EventKind::NodeJoin, id, "it is reachable again", now);
                self.after_revival(id, was, now);
            }
            RowStatus::Left => resend_leave_claim(&mut self.io, &mut self.members, &self.config, id, now),
            RowStatus::Alive => {}
        }
        self.regain_zone_of(id, now);
        self.end_isolation(now);
    }

    pub(in crate::proto) fn set_alive(&mut self, id: &NodeId, cause: &str, now: Now) {
        self.members.update(id, now.time, |member| member.set_status(NodeStatus::Alive, cause, now.time));
        self.swim.checks.clear_suspicion(&mut self.io, &mut self.swim.prober, id);
    }

    /// Declares a suspect dead after it failed the last check.
    pub(in crate::proto) fn declare_dead(&mut self, id: &NodeId, now: Now) {
        let Some(suspicion) = self.members.get(id).and_then(|member| member.suspicion.clone()) else {
            return;
        };
        let accusers: Vec<_> = suspicion.accusers().map(NodeId::as_str).collect();
        let cause = format!(
            "no answer for {:.1} s, nor to a final check; reported by {}",
            now.time.since(suspicion.since).as_secs_f64(),
            accusers.join(", ")
        );
        self.set_dead(id, &cause, now);
        if let Some(accusation) = self.members.accusation(id, true) {
            if !suspicion.reported_dead {
                // Only the first to declare a death spreads it, or every member would.
                self.spread(Packet::of(kind::ACCUSATION, &accusation), false, now);
            }
            self.swim.piggyback.queue(&self.members, id, kind::ACCUSATION, &accusation);
        }
    }

    pub(in crate::proto) fn set_dead(&mut self, id: &NodeId, cause: &str, now: Now) {
        self.swim.checks.clear_suspicion(&mut self.io, &mut self.swim.prober, id);
        self.swim.prober.cancel_probes_of(&mut self.io, id);
        self.swim.indirect.end(&mut self.members, id);
        self.io.counters.deaths += 1;
        self.note_death(id, now);
        let is_doubtful = self.is_isolated();
        self.change_member(id, |core| {
            core.members.update(id, now.time, |member| {
                member.set_status(NodeStatus::Dead, cause, now.time);
                member.doubted = is_doubtful;
            });
        });
        self.event(EventKind::NodeDead, id, cause, now);
        self.io.outputs.push_back(Output::NodeFailed(id.clone()));
        self.swim.overlay.replan(&mut self.io, &self.members, &self.config, now);
        self.swim.await_return(&mut self.io, &self.members, id, now);
    }

    /// Marks a member as left on the evidence of a close code alone. Other nodes declare it dead until a push-pull
    /// corrects them. That needs no signature, since the member is dialled and can return either way.
    pub(in crate::proto) fn note_left(&mut self, id: &NodeId, cause: &str, now: Now) {
        self.swim.checks.clear_suspicion(&mut self.io, &mut self.swim.prober, id);
        self.swim.prober.cancel_probes_of(&mut self.io, id);
        self.swim.indirect.end(&mut self.members, id);
        self.change_member(id, |core| {
            core.members.update(id, now.time, |member| {
                let since = if member.is_live() { now.time } else { member.since };
                member.set_status(NodeStatus::Left, cause, since);
            });
        });
        self.event(EventKind::NodeLeave, id, cause, now);
        self.swim.overlay.replan(&mut self.io, &self.members, &self.config, now);
        self.swim.await_return(&mut self.io, &self.members, id, now);
    }

    /// Follows up on a member becoming alive: syncs with it if it was dead or had left.
    pub(super) fn after_revival(&mut self, id: &NodeId, was: NodeStatus, now: Now) {
        self.end_isolation(now);
        if matches!(was, NodeStatus::Dead | NodeStatus::Left) {
            self.members.note_return(id);
            self.swim.overlay.replan(&mut self.io, &self.members, &self.config, now);
            self.swim.isolation.forget_death(id);
            if self.members.is_linked(id) {
                self.on_member(id, MemberChange::Returned, now);
            }
        }
    }
}

/// Forwards an accusation to its subject, at most once per gossip tick, which is as often as it refutes.
fn warn_accused(
    io: &mut Io,
    members: &mut Members,
    config: &ProtocolConfig,
    accusation: &Accusation,
    now: Now,
) {
    if take_warning(members, &accusation.node_id, config.gossip_interval, now) {
        io.send_part(members, &accusation.node_id, kind::ACCUSATION, accusation);
    }
}

/// Sends a member that left its own leave claim. It may have restarted with a lower epoch, and must then raise it.
fn resend_leave_claim(io: &mut Io, members: &mut Members, config: &ProtocolConfig, id: &NodeId, now: Now) {
    if take_warning(members, id, config.ping_interval, now) {
        io.send_claim(members, id, id);
    }
}

/// Notes a warning to a member, unless the last one is less than `interval` old. Returns whether it did.
fn take_warning(members: &mut Members, id: &NodeId, interval: Duration, now: Now) -> bool {
    let warned = members.get(id).and_then(|member| member.notes().warned);
    let is_due = warned.is_none_or(|warned| now.time.since(warned) >= interval);
    if is_due {
        members.note(id, |member| member.notes_mut().warned = Some(now.time));
    }
    is_due
}

/// Schedules an early check, with jitter, because all members receive an accusation at the same time.
fn check_soon(io: &mut Io, config: &ProtocolConfig, id: &NodeId, now: Now) {
    let jitter = io.jitter(config.ping_timeout / 4);
    io.timers.set_by(Timer::EarlyCheck(id.clone()), now.time + jitter);
}
