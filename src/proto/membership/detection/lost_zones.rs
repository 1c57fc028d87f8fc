//! Tells a cut between zones from deaths. A wholly silent remote zone is *lost*: its members stay
//! suspect.

use std::collections::BTreeSet;

use super::suspicion::{self, Suspicion};
use super::zones::Zone;
use crate::proto::{Context, Member, MemberChange, Members, Protocol, Time, Timer};
use crate::{EventData, EventKind, NodeId, NodeStatus, util::small_map::SmallMap};

/// Unreachable zones and when each was lost, in monotonic time and in milliseconds since 1970.
#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct LostZones(SmallMap<Zone, (Time, u64)>);

impl LostZones {
    pub(in crate::proto) fn contains(&self, zone: &Zone) -> bool {
        !self.0.is_empty() && self.0.contains_key(zone)
    }

    /// Whether a member's zone is lost.
    pub(in crate::proto) fn contains_member(&self, members: &Members, id: &NodeId) -> bool {
        members
            .get(id)
            .is_some_and(|member| self.contains(&member.body.zone))
    }

    /// The earliest time at which a member of a lost zone can be declared dead.
    pub(super) fn excused_until(&self, cx: &Context, id: &NodeId) -> Option<Time> {
        let (since, _) = self.0.get(&cx.members.get(id)?.body.zone)?;
        Some(*since + cx.config.dead_node_reclaim)
    }

    /// Since when most live members have been in lost zones, in milliseconds since 1970.
    pub(super) fn majority_since_ms(&self, members: &Members) -> Option<u64> {
        let latest = self.0.values().map(|(_, wall_ms)| *wall_ms).max()?;
        (self.live(members) * 2 > members.live()).then_some(latest)
    }

    /// Restarts a lost zone's grace period, because a claim relayed by a third zone shows life
    /// there.
    pub(in crate::proto) fn renew(&mut self, cx: &Context, id: &NodeId) {
        if let Some((since, _)) = cx
            .members
            .get(id)
            .and_then(|member| self.0.get_mut(&member.body.zone))
        {
            *since = cx.now.time;
        }
    }

    /// Picks a random unconnected member of a lost zone.
    pub(in crate::proto) fn pick_member(&self, cx: &mut Context) -> Option<NodeId> {
        if self.0.is_empty() {
            return None;
        }
        let lost = cx
            .members
            .ids_where(|m| m.is_live() && !m.linked && self.contains(&m.body.zone));
        if lost.is_empty() {
            return None;
        }
        Some(lost[cx.io.rng.usize(..lost.len())].clone())
    }

    /// Picks an alive member to probe beside a scheduled target in a lost zone.
    ///
    /// A node that is alone in its zone probes all members in turn, and up to nine periods apart if
    /// it hears nobody. The turns of a lost zone would hide a further death for over a minute.
    pub(super) fn substitute_for(&self, cx: &mut Context, target: &NodeId) -> Option<NodeId> {
        // Outside a mesh, most members are watched by others and would need a handshake.
        if !self.contains_member(&cx.members, target) || !cx.is_meshed() {
            return None;
        }

        cx.members
            .some_alive(&mut cx.io.rng, 1, &BTreeSet::new())
            .pop()
    }

    /// Forgets lost zones without members.
    pub(in crate::proto) fn sweep(&mut self, members: &Members) {
        self.0.retain(|zone, _| {
            members
                .others()
                .any(|(_, member)| member.body.zone == *zone)
        });
    }

    /// The number of live members in lost zones.
    fn live(&self, members: &Members) -> usize {
        members
            .others()
            .filter(|(_, member)| member.is_live() && self.contains(&member.body.zone))
            .count()
    }
}

impl Protocol {
    pub(crate) fn lost_zones(&self) -> impl Iterator<Item = &Zone> {
        self.swim.lost.0.keys()
    }

    /// Marks a zone as lost. Its members stay suspect for up to `dead_node_reclaim`.
    pub(super) fn lose_zone_of(&mut self, id: &NodeId) {
        let now = self.cx.now;
        let Some(zone) = self
            .cx
            .members
            .get(id)
            .map(|member| member.body.zone.clone())
        else {
            return;
        };
        self.cx.io.counters.zones_lost += 1;
        let nodes = self
            .cx
            .members
            .ids_where(|member| member.body.zone == zone && member.is_live());
        // A zone that was lost before this node started gets only the rest of its time.
        let silent = |member: &Member| match member.notes().suspected_since {
            Some(since) if member.heard.is_none() => since,
            _ => now.time,
        };
        let since = nodes
            .iter()
            .filter_map(|id| self.cx.members.get(id))
            .map(silent)
            .max()
            .unwrap_or(now.time);
        self.swim.lost.0.insert(zone.clone(), (since, now.wall_ms));
        for id in &nodes {
            self.suspect_for_zone(id);
            self.cx
                .members
                .note(id, |member| member.since = member.since.min(since));
        }
        let data = EventData::Zone {
            zone,
            nodes: nodes.len(),
        };
        self.cx.event_data(EventKind::ZoneUnreachable, None, data);
        let live = self.cx.members.live();
        let lost = self.swim.lost.live(&self.cx.members);
        if !self.is_isolated() && lost * 2 > live && (lost - nodes.len()) * 2 <= live {
            self.swim.isolation.report(&mut self.cx, live - lost, live);
        }
        self.cx.members.touch();
    }

    /// Keeps a member suspect while its zone is lost, regardless of accusations.
    pub(super) fn suspect_for_zone(&mut self, id: &NodeId) {
        let now = self.cx.now;
        let Some(deadline) = self.swim.lost.excused_until(&self.cx, id) else {
            return;
        };
        if self
            .cx
            .members
            .get(id)
            .is_some_and(|member| member.status == NodeStatus::Alive)
        {
            let suspicion = Suspicion::new(
                self.me.clone(),
                &self.cx.config,
                self.cx.members.live(),
                now.time,
            );
            let cause = "its zone cannot be reached";
            self.cx
                .members
                .update(id, now.time, |member| member.set_suspect(suspicion, cause));
            self.event(EventKind::NodeSuspect, id, cause);
        }
        self.swim
            .checks
            .clear_suspicion(&mut self.cx.io, &mut self.swim.prober, id);
        self.cx
            .io
            .timers
            .set(Timer::Suspicion(id.clone()), deadline.max(now.time));
    }

    /// Recovers a lost zone when a member of it is heard. Suspects accused from within the zone get
    /// a new timeout; the others become alive.
    pub(in crate::proto) fn regain_zone_of(&mut self, id: &NodeId) {
        if self.swim.lost.0.is_empty() {
            return;
        }
        let Some(zone) = self
            .cx
            .members
            .get(id)
            .map(|member| member.body.zone.clone())
        else {
            return;
        };
        if self.swim.lost.0.remove(&zone).is_none() {
            return;
        }
        let wait = suspicion::shortest(&self.cx.config, self.cx.members.live());
        let nodes = self
            .cx
            .members
            .ids_where(|member| member.body.zone == zone && member.is_live());
        for id in &nodes {
            let suspicion = self
                .cx
                .members
                .get(id)
                .and_then(|member| member.suspicion.as_ref());
            match suspicion.map(|suspicion| suspicion.by_neighbour) {
                Some(false) => {
                    let cause = "its zone can be reached again";
                    self.set_alive(id, cause);
                    self.event(EventKind::NodeAlive, id, cause);
                }
                Some(true) => {
                    let wait = wait + self.cx.io.jitter(wait);
                    self.cx
                        .io
                        .timers
                        .set(Timer::Suspicion(id.clone()), self.cx.now.time + wait);
                }
                None => {}
            }
        }
        self.cx.members.touch();
        self.cx.event_data(
            EventKind::ZoneReachable,
            None,
            EventData::Zone {
                zone,
                nodes: nodes.len(),
            },
        );
        self.on_member(id, MemberChange::Returned);
    }
}
