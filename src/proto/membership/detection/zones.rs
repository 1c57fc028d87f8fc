//! Zone-aware failure detection. A member of a remote zone is declared dead only if that zone confirms it, and a wholly
//! silent zone is *lost*: its members stay suspect. Has no effect in a single zone.

use std::{collections::BTreeMap, ops::Range};

use super::suspicion::{self, Suspicion};
use crate::{
    ClusterView, EventData, EventKind, NodeId, NodeStatus,
    proto::{
        MemberChange, Now, Protocol, Time,
        membership::{
            links::connections::MIX,
            table::members::{self, Member, RingPlace},
        },
        time::wall_time,
        timers::Timer,
    },
    wire::message::{Accusation, Solicit, Span},
};

/// A remote zone is also probed once in this many periods.
const REMOTE_EVERY: u64 = 4;
/// The share of push-pull partners drawn from all zones.
const REMOTE_PERCENT: u8 = 25;

/// A zone's name; nodes without one are a zone of their own.
pub(super) type Zone = Option<String>;

/// Unreachable zones and when each was lost, in monotonic time and in milliseconds since 1970.
#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct LostZones(BTreeMap<Zone, (Time, u64)>);

/// Choice of peers.
impl Protocol {
    pub(in crate::proto) fn my_zone(&self) -> &Zone {
        &self.members.me().body.zone
    }

    /// The ring indexes of a zone.
    pub(in crate::proto) fn part_of(&mut self, zone: &Zone) -> Range<usize> {
        let span = Span { zone: zone.clone(), lo: 0, hi: u64::MAX };
        members::part_within(self.members.ring(), &span)
    }

    /// The ring indexes of the local zone, or the whole ring if this node is alone in its zone.
    pub(in crate::proto) fn local_part(&mut self) -> Range<usize> {
        let home = self.part_of(&self.my_zone().clone());
        if home.is_empty() { 0..self.members.ring().len() } else { home }
    }

    /// The ring indexes to draw a push-pull partner from.
    pub(in crate::proto) fn part_to_compare_with(&mut self) -> Range<usize> {
        let (home, all) = (self.local_part(), 0..self.members.ring().len());
        if home == all || self.io.rng.u8(..100) < REMOTE_PERCENT { all } else { home }
    }

    /// The remote probe target of this period, if any. A zone's nodes work through the remote members together.
    pub(super) fn next_remote_target(&mut self, period: u64) -> Option<NodeId> {
        let home = self.part_of(&self.my_zone().clone());
        let (me, is_meshed) = (RingPlace::of(self.members.me()), self.is_meshed());
        let ring = self.members.ring();
        if !period.is_multiple_of(REMOTE_EVERY) || home.is_empty() || home.len() == ring.len() {
            return None; // a node alone in its zone probes remote members every period anyway
        }
        let rank = ring[home.clone()].partition_point(|other| *other < me) as u64;
        if !is_meshed {
            let partners = self.remote_partners();
            let at = (period / REMOTE_EVERY + rank) % partners.len() as u64;
            return partners.into_iter().nth(usize::try_from(at).ok()?);
        }
        let (remote, nodes) = ((ring.len() - home.len()) as u64, home.len() as u64 + 1);
        // Rotate the pairs, so that a member is not always judged over the same bad path.
        let turn = period / REMOTE_EVERY;
        let rank = (rank + (turn.wrapping_mul(MIX) >> 32)) % nodes;
        let at = usize::try_from(turn.wrapping_mul(nodes).wrapping_add(rank) % remote).ok()?;
        let place = if at < home.start { at } else { at + home.len() };
        ring.get(place).map(|place| place.node_id.clone())
    }

    /// Picks other members of a member's remote zone, alive before suspect. Empty for the local zone.
    pub(super) fn neighbours_of(&mut self, id: &NodeId, count: usize) -> Vec<NodeId> {
        let Some(zone) = self.members.get(id).map(|member| member.body.zone.clone()) else {
            return Vec::new();
        };
        if zone == *self.my_zone() {
            return Vec::new();
        }
        let part = self.part_of(&zone);
        let others = self.members.ring()[part].iter().map(|place| place.node_id.clone());
        let mut others: Vec<_> = others.filter(|other| other != id).collect();
        self.io.rng.shuffle(&mut others);
        let status = |id: &NodeId| self.members.get(id).map(|member| (member.status, !member.linked));
        others.sort_by_key(status);
        others.truncate(count);
        others
    }
}

/// Loss and recovery of zones.
impl Protocol {
    /// Whether the accuser is in the accused member's zone.
    pub(in crate::proto) fn is_neighbour(&self, accuser: &NodeId, member: &Member) -> bool {
        *accuser != member.body.node_id
            && self.members.get(accuser).is_some_and(|accuser| accuser.body.zone == member.body.zone)
    }

    /// The answer for a remote node that missed a member's death and still waits for a confirmation.
    pub(super) fn confirm_for_remote(&self, asker: &NodeId, solicit: &Solicit) -> Option<Accusation> {
        let Solicit { node_id, epoch, incarnation } = solicit;
        let is_remote = |zone: &Zone| self.members.get(asker).is_some_and(|asker| asker.body.zone != *zone);
        let is_gone = match (self.members.get(node_id), self.members.forgotten(node_id)) {
            (Some(member), _) => {
                let known = (member.body.epoch, member.body.incarnation);
                member.is_gone_unsigned() && known == (*epoch, *incarnation) && is_remote(&member.body.zone)
            }
            (None, Some(forgotten)) => (forgotten.epoch, forgotten.incarnation) >= (*epoch, *incarnation),
            (None, None) => false,
        };
        let (node_id, accuser) = (node_id.clone(), self.me.clone());
        is_gone.then_some(Accusation {
            node_id,
            epoch: *epoch,
            incarnation: *incarnation,
            dead: true,
            accuser,
        })
    }

    pub(in crate::proto) fn is_zone_lost(&self, zone: &Zone) -> bool {
        !self.swim.lost.0.is_empty() && self.swim.lost.0.contains_key(zone)
    }

    /// Whether a member's zone is lost.
    pub(in crate::proto) fn is_lost(&self, id: &NodeId) -> bool {
        self.members.get(id).is_some_and(|member| self.is_zone_lost(&member.body.zone))
    }

    /// The earliest time at which a member of a lost zone can be declared dead.
    pub(super) fn excused_until(&self, id: &NodeId) -> Option<Time> {
        let (since, _) = self.swim.lost.0.get(&self.members.get(id)?.body.zone)?;
        Some(*since + self.config.dead_node_reclaim)
    }

    /// Marks a zone as lost. Its members stay suspect for up to `dead_node_reclaim`.
    pub(super) fn lose_zone_of(&mut self, id: &NodeId, now: Now) {
        let Some(zone) = self.members.get(id).map(|member| member.body.zone.clone()) else { return };
        self.io.counters.zones_lost += 1;
        let nodes = self.members.ids_where(|member| member.body.zone == zone && member.is_live());
        // A zone that was lost before this node started gets only the rest of its time.
        let silent = |member: &Member| {
            member.notes().suspected_since.filter(|_| member.heard.is_none()).unwrap_or(now.time)
        };
        let since = nodes.iter().filter_map(|id| self.members.get(id)).map(silent).max().unwrap_or(now.time);
        self.swim.lost.0.insert(zone.clone(), (since, now.wall_ms));
        for id in &nodes {
            self.suspect_for_zone(id, now);
            self.members.note(id, |member| member.since = member.since.min(since));
        }
        self.zone_event(EventKind::ZoneUnreachable, zone, nodes.len(), now);
        let (live, lost) = (self.members.live(), self.live_in_lost_zones());
        if !self.is_isolated() && lost * 2 > live && (lost - nodes.len()) * 2 <= live {
            self.report_isolation(live - lost, live, now);
        }
        self.members.touch();
    }

    /// Keeps a member suspect while its zone is lost, regardless of accusations.
    pub(super) fn suspect_for_zone(&mut self, id: &NodeId, now: Now) {
        let Some(until) = self.excused_until(id) else { return };
        if self.members.get(id).is_some_and(|member| member.status == NodeStatus::Alive) {
            let suspicion = Suspicion::new(self.me.clone(), &self.config, self.members.live(), now.time);
            let cause = "its zone cannot be reached";
            self.members.update(id, now.time, |member| member.set_suspect(suspicion, cause));
            self.event(EventKind::NodeSuspect, id, cause, now);
        }
        self.clear_suspicion(id);
        self.io.timers.set(Timer::Suspicion(id.clone()), until.max(now.time));
    }

    /// Restarts a lost zone's grace period, because a claim relayed by a third zone shows life there.
    pub(in crate::proto) fn renew_lost(&mut self, id: &NodeId, now: Now) {
        let Some(zone) = self.members.get(id).map(|member| &member.body.zone) else { return };
        if let Some((since, _)) = self.swim.lost.0.get_mut(zone) {
            *since = now.time;
        }
    }

    /// Recovers a lost zone when a member of it is heard. Suspects accused from within the zone get a new timeout; the
    /// others become alive.
    pub(in crate::proto) fn regain_zone_of(&mut self, id: &NodeId, now: Now) {
        if self.swim.lost.0.is_empty() {
            return;
        }
        let Some(zone) = self.members.get(id).map(|member| member.body.zone.clone()) else { return };
        if self.swim.lost.0.remove(&zone).is_none() {
            return;
        }
        let wait = suspicion::shortest(&self.config, self.members.live());
        let nodes = self.members.ids_where(|member| member.body.zone == zone && member.is_live());
        for id in &nodes {
            let suspicion = self.members.get(id).and_then(|member| member.suspicion.as_ref());
            match suspicion.map(|suspicion| suspicion.by_neighbour) {
                Some(false) => {
                    let cause = "its zone can be reached again";
                    self.set_alive(id, cause, now);
                    self.event(EventKind::NodeAlive, id, cause, now);
                }
                Some(true) => {
                    let wait = wait + self.io.jitter(wait);
                    self.io.timers.set(Timer::Suspicion(id.clone()), now.time + wait);
                }
                None => {}
            }
        }
        self.members.touch();
        self.zone_event(EventKind::ZoneReachable, zone, nodes.len(), now);
        self.on_member(id, MemberChange::Returned, now);
    }

    /// Forgets lost zones without members.
    pub(in crate::proto) fn forget_zones(&mut self) {
        let members = &self.members;
        self.swim.lost.0.retain(|zone, _| members.others().any(|(_, member)| member.body.zone == *zone));
    }

    fn zone_event(&mut self, kind: EventKind, zone: Zone, nodes: usize, now: Now) {
        self.io.event_data(kind, None, EventData::Zone { zone, nodes }, now);
    }

    fn live_in_lost_zones(&self) -> usize {
        let lost = |member: &&Member| member.is_live() && self.swim.lost.0.contains_key(&member.body.zone);
        self.members.others().filter(|(_, member)| lost(member)).count()
    }

    /// Picks a random unconnected member of a lost zone.
    pub(in crate::proto) fn random_lost_member(&mut self) -> Option<NodeId> {
        if self.swim.lost.0.is_empty() {
            return None;
        }
        let lost = self.members.ids_where(|m| m.is_live() && !m.linked && self.is_zone_lost(&m.body.zone));
        (!lost.is_empty()).then(|| lost[self.io.rng.usize(..lost.len())].clone())
    }
}

/// Queries.
impl Protocol {
    /// Whether this node considers itself connected or isolated.
    pub(crate) fn view(&self) -> ClusterView {
        let since = if self.is_isolated() {
            self.swim.isolation.since_ms()
        } else if !self.swim.lost.0.is_empty() && self.live_in_lost_zones() * 2 > self.members.live() {
            self.swim.lost.0.values().map(|(_, wall_ms)| *wall_ms).max()
        } else {
            None
        };
        since.map_or(ClusterView::Connected, |since| ClusterView::Isolated(wall_time(since)))
    }

    pub(crate) fn lost_zones(&self) -> impl Iterator<Item = &Zone> {
        self.swim.lost.0.keys()
    }
}
