//! Distinguishes a partition between zones from deaths. A remote zone that is entirely silent is
//! *lost*: its members stay suspect.

use std::collections::BTreeSet;

use super::suspicion::{self, Suspicion};
use super::zones::Zone;
use crate::proto::{Context, Member, MemberChange, Members, Protocol, Time};
use crate::{EventData, EventKind, NodeId, NodeStatus, util::small_map::SmallMap};

/// The unreachable zones.
#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct LostZones(SmallMap<Zone, ZoneLoss>);

#[derive(Clone, Copy, Debug)]
struct ZoneLoss {
    /// The start of the zone's grace period, which lasts `dead_node_reclaim`.
    lost_at: Time,
    /// When this node marked the zone as lost, in milliseconds since 1970.
    wall_ms: u64,
}

impl LostZones {
    pub(in crate::proto) fn contains(&self, zone: &Zone) -> bool {
        !self.0.is_empty() && self.0.contains_key(zone)
    }

    /// Whether a member's zone is lost.
    pub(in crate::proto) fn contains_member(&self, members: &Members, id: &NodeId) -> bool {
        let member = members.get(id);
        member.is_some_and(|member| self.contains(&member.body.zone))
    }

    /// The earliest time at which a member of a lost zone can be declared dead.
    pub(super) fn excused_until(&self, cx: &Context, id: &NodeId) -> Option<Time> {
        let member = cx.members.get(id)?;
        let loss = self.0.get(&member.body.zone)?;
        Some(loss.lost_at + cx.config.dead_node_reclaim)
    }

    /// The time since which most live members have been in lost zones, in milliseconds since 1970.
    pub(super) fn majority_since_ms(&self, members: &Members) -> Option<u64> {
        let latest_ms = self.0.values().map(|loss| loss.wall_ms).max()?;
        let is_majority_lost = self.count_live(members) * 2 > members.live_count();
        is_majority_lost.then_some(latest_ms)
    }

    /// Restarts a lost zone's grace period, because a claim relayed by a third zone shows that a
    /// member there is alive.
    pub(in crate::proto) fn renew(&mut self, cx: &Context, id: &NodeId) {
        if let Some(member) = cx.members.get(id)
            && let Some(loss) = self.0.get_mut(&member.body.zone)
        {
            loss.lost_at = cx.now.time;
        }
    }

    /// Picks a random unconnected member of a lost zone.
    pub(in crate::proto) fn pick_member(&self, cx: &mut Context) -> Option<NodeId> {
        if self.0.is_empty() {
            return None;
        }

        let candidates = cx.members.ids_where(|member| {
            let is_unconnected = member.is_live() && !member.is_connected;
            is_unconnected && self.contains(&member.body.zone)
        });
        if candidates.is_empty() {
            return None;
        }

        let index = cx.io.rng.usize(..candidates.len());
        Some(candidates[index].clone())
    }

    /// Picks an alive member to probe in addition to a scheduled target that is in a lost zone.
    ///
    /// A node that is alone in its zone probes all members in turn, and up to nine periods apart if
    /// no messages arrive. The probes of a lost zone would hide a further death for over a minute.
    pub(super) fn pick_substitute(&self, cx: &mut Context, target: &NodeId) -> Option<NodeId> {
        // Unless every node connects to every other, most members are probed by others and would
        // need a handshake.
        if !self.contains_member(&cx.members, target) || !cx.is_meshed() {
            return None;
        }

        let mut picked_ids = cx.members.pick_alive(&mut cx.io.rng, 1, &BTreeSet::new());
        picked_ids.pop()
    }

    /// Forgets lost zones without members.
    pub(in crate::proto) fn sweep(&mut self, members: &Members) {
        self.0.retain(|zone, _| {
            let mut others = members.others();
            others.any(|(_, member)| member.body.zone == *zone)
        });
    }

    /// The number of live members in lost zones.
    fn count_live(&self, members: &Members) -> usize {
        members
            .others()
            .filter(|(_, member)| member.is_live() && self.contains(&member.body.zone))
            .count()
    }
}

impl Protocol {
    pub fn lost_zones(&self) -> impl Iterator<Item = &Zone> {
        self.swim.lost_zones.0.keys()
    }

    /// Marks a member's zone as lost. Its members stay suspect for up to `dead_node_reclaim`.
    pub(super) fn mark_zone_lost(&mut self, id: &NodeId) {
        let now = self.cx.now;
        let Some(zone) = zone_of(&self.cx.members, id) else {
            return;
        };

        self.cx.io.counters.zones_lost += 1;
        let zone_members = live_ids_in(&self.cx.members, &zone);

        // A zone that was lost before this node started gets only the rest of its time.
        let lost_at = zone_members
            .iter()
            .filter_map(|id| self.cx.members.get(id))
            .map(|member| silent_since(member, now.time))
            .max()
            .unwrap_or(now.time);
        let loss = ZoneLoss {
            lost_at,
            wall_ms: now.wall_ms,
        };
        self.swim.lost_zones.0.insert(zone.clone(), loss);

        for id in &zone_members {
            self.suspect_for_zone(id);
            self.cx.members.update_local(id, |member| {
                member.since = member.since.min(lost_at);
            });
        }

        let nodes = zone_members.len();
        let data = EventData::Zone { zone, nodes };
        self.cx.emit_event(EventKind::ZoneUnreachable, None, data);

        // Only the zone that completes the loss of the majority reports the isolation.
        let live_count = self.cx.members.live_count();
        let lost_count = self.swim.lost_zones.count_live(&self.cx.members);
        let is_majority = |count: usize| count * 2 > live_count;
        let completes_majority = is_majority(lost_count) && !is_majority(lost_count - nodes);
        if completes_majority && !self.is_isolated() {
            let reachable_count = live_count - lost_count;
            let isolation = &mut self.swim.isolation;
            isolation.report(&mut self.cx, reachable_count, live_count);
        }

        self.cx.members.mark_changed();
    }

    /// Keeps a member suspect while its zone is lost, regardless of accusations.
    pub(super) fn suspect_for_zone(&mut self, id: &NodeId) {
        let now = self.cx.now;
        let Some(deadline) = self.swim.lost_zones.excused_until(&self.cx, id) else {
            return;
        };

        if self.cx.members.has_status(id, NodeStatus::Alive) {
            let live_count = self.cx.members.live_count();
            let suspicion = Suspicion::new(self.me.clone(), &self.cx.config, live_count, now.time);

            let cause = "its zone cannot be reached";
            self.cx.members.update(id, now.time, |member| {
                member.set_suspect(suspicion, cause);
            });
            self.emit_member_event(EventKind::NodeSuspect, id, cause);
        }

        self.swim.clear_suspicion(&mut self.cx, id);
        self.cx.set_suspicion_timer(id, deadline.max(now.time));
    }

    /// Recovers a lost zone when a message arrives from one of its members. Suspects accused from
    /// within the zone get a new timeout; the others become alive.
    pub(in crate::proto) fn recover_zone_of(&mut self, id: &NodeId) {
        if self.swim.lost_zones.0.is_empty() {
            return;
        }
        let Some(zone) = zone_of(&self.cx.members, id) else {
            return;
        };

        let was_lost = self.swim.lost_zones.0.remove(&zone).is_some();
        if !was_lost {
            return;
        }

        let timeout = suspicion::min_timeout(&self.cx.config, self.cx.members.live_count());
        let zone_members = live_ids_in(&self.cx.members, &zone);
        for id in &zone_members {
            let member = self.cx.members.get(id);
            let Some(suspicion) = member.and_then(|member| member.suspicion.as_ref()) else {
                continue;
            };

            if suspicion.is_accused_by_zone_peer {
                let delay = timeout + self.cx.io.jitter(timeout);
                self.cx.set_suspicion_timer(id, self.cx.now.time + delay);
            } else {
                let cause = "its zone can be reached again";
                self.set_alive(id, cause);
                self.emit_member_event(EventKind::NodeAlive, id, cause);
            }
        }
        self.cx.members.mark_changed();

        let nodes = zone_members.len();
        let data = EventData::Zone { zone, nodes };
        self.cx.emit_event(EventKind::ZoneReachable, None, data);
        self.on_member_change(id, MemberChange::Returned);
    }
}

fn zone_of(members: &Members, id: &NodeId) -> Option<Zone> {
    members.get(id).map(|member| member.body.zone.clone())
}

fn live_ids_in(members: &Members, zone: &Zone) -> Vec<NodeId> {
    members.ids_where(|member| member.body.zone == *zone && member.is_live())
}

/// The time at which peers began to suspect a member that this node has never heard from, or else
/// `now`.
fn silent_since(member: &Member, now: Time) -> Time {
    match member.details().suspected_since {
        Some(suspected_since) if member.last_heard.is_none() => suspected_since,
        _ => now,
    }
}
