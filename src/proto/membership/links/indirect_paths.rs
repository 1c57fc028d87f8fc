//! Remembers which members answer only indirect pings, and through which helpers, as between sites that meet only at a hub.
//!
//! A path carries hand-offs and the polls of confirmed writes. It proves nothing: a helper's word ends no suspicion, and
//! any message directly from the member ends the path.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use super::overlay;
use crate::{
    NodeId, NodeInfo, NodeStatus, ProbeOutcome,
    proto::{
        Now, Protocol, Time,
        membership::table::{
            members::{Member, RingPlace},
            rate_limit::RateLimit,
        },
    },
    wire::message::{Solicit, kind},
};

/// The first sweep after this time probes a path again. Its direct ping dials, so a direct path that has returned is
/// found within a minute.
const REFRESH: Duration = Duration::from_secs(30);
/// The shortest interval between a sweep's probes of a member that has no path.
const SEARCH_EVERY_MS: u64 = 5_000;
/// The most helpers remembered per path.
const HELPERS_MAX: usize = 3;
/// The most members asked when no helper is known. Most may be in this node's own site, and of no use.
const SEARCH_MAX: usize = 12;
/// The most unconnected members dialled in such a search.
const DIALLED_MAX: usize = 4;
/// A new path starts probes of this many members that were never heard, and of those unheard for longest. The second
/// number is small, because heavy loss makes paths too.
const FOLLOW_UPS: (usize, usize) = (8, 2);
/// The polls per second, and their burst, that this node forwards for one peer.
const FORWARDS: (u32, u32) = (1_000, 2_000);

#[derive(Clone, Debug)]
pub(in crate::proto) struct IndirectPaths {
    /// Invariant: the keys are exactly the members whose `indirect` is set, and those are live.
    paths: BTreeMap<NodeId, IndirectPath>,
    /// Apart from the limit of reports, so that confirmed writes cannot crowd out indirect pings.
    forward_limit: RateLimit,
}

#[derive(Clone, Debug)]
struct IndirectPath {
    /// The helpers that reached the member, the quickest first.
    helpers: Vec<NodeId>,
    found: Time,
    /// The probe that found the path, and its helpers that have not answered yet.
    seq: u64,
    awaited: Vec<NodeId>,
}

impl IndirectPaths {
    pub(in crate::proto) fn new() -> Self {
        Self { paths: BTreeMap::new(), forward_limit: RateLimit::new(FORWARDS) }
    }

    /// Drops a member that was removed from the table.
    pub(in crate::proto) fn forget(&mut self, member: &NodeId) {
        self.paths.remove(member);
        for path in self.paths.values_mut() {
            path.helpers.retain(|helper| helper != member);
            path.awaited.retain(|helper| helper != member);
        }
    }

    /// Adds a helper whose answer was not the first. Returns whether it had been asked.
    pub(in crate::proto) fn add_helper(&mut self, helper: &NodeId, seq: u64) -> bool {
        let Some(path) = self.paths.values_mut().find(|path| path.seq == seq) else { return false };
        let Some(at) = path.awaited.iter().position(|awaited| awaited == helper) else { return false };
        path.helpers.push(path.awaited.swap_remove(at));
        path.helpers.truncate(HELPERS_MAX);
        true
    }
}

/// Keeps the first occurrence of each id, and at most `most` ids.
fn distinct<'a>(ids: impl IntoIterator<Item = &'a NodeId>, most: usize) -> Vec<NodeId> {
    let mut kept = Vec::new();
    for id in ids {
        if kept.len() == most {
            break;
        }
        if !kept.contains(id) {
            kept.push(id.clone());
        }
    }
    kept
}

/// Finding and ending paths.
impl Protocol {
    /// Records that `helper` has reached a member that probe `seq` did not reach directly.
    pub(in crate::proto) fn note_path(
        &mut self,
        id: &NodeId,
        helper: &NodeId,
        seq: u64,
        awaited: Vec<NodeId>,
        now: Now,
    ) {
        let path = IndirectPath { helpers: vec![helper.clone()], found: now.time, seq, awaited };
        let is_new = self.swim.indirect.paths.insert(id.clone(), path).is_none();
        self.members.note(id, |member| member.indirect = true);
        if !self.is_kept(helper) {
            self.hold_connections(now);
        }
        if self.members.get(id).is_some_and(|member| member.status == NodeStatus::Alive) {
            // All members of a lost zone were made suspect, so this one has signed a claim since.
            self.regain_zone_of(id, now);
        } else {
            self.ask_for_refutation(id);
        }
        if is_new {
            self.members.touch();
            self.probe_others_like(id, now);
        }
    }

    /// Probes quiet members of the same zone, which the same cause may affect. The schedule would take minutes.
    fn probe_others_like(&mut self, id: &NodeId, now: Now) {
        let Some(zone) = self.members.get(id).map(|member| &member.body.zone) else { return };
        if self.is_connecting() || self.is_mass_start(now) {
            return; // slow handshakes made the path, and these probes would add more
        }
        let is_quiet = |member: &Member| {
            member.body.zone == *zone
                && self.lacks_path(member)
                && !member.is_heard_within(self.config.ping_interval, now.time)
        };
        let mut quiet: Vec<_> = self.members.others().filter(|(_, member)| is_quiet(member)).collect();
        quiet.sort_by_key(|(_, member)| member.heard);
        let unheard = quiet.partition_point(|(_, member)| member.heard.is_none());
        let count = unheard.clamp(FOLLOW_UPS.1, FOLLOW_UPS.0);
        for id in distinct(quiet.into_iter().map(|(id, _)| id), count) {
            self.probe_now(&id, now);
        }
    }

    /// Whether a member that this node should be connected to has no path, and no probe that may find one.
    fn lacks_path(&self, member: &Member) -> bool {
        let id = &member.body.node_id;
        member.status == NodeStatus::Alive && !member.indirect && self.is_kept(id) && !self.is_probing(id)
    }

    /// Probes a member after the first dial that got no answer.
    pub(super) fn look_for_path(&mut self, id: &NodeId, now: Now) {
        let is_due = |member: &Member| member.failed_dials == 1 && !member.linked && self.lacks_path(member);
        if self.members.get(id).is_some_and(is_due) {
            self.probe_now(id, now);
        }
    }

    /// Has the helpers pass the accusation on to a suspect that this node cannot ping. Only its refutation clears it.
    pub(in crate::proto) fn ask_for_refutation(&mut self, id: &NodeId) {
        let Some(member) = self.members.get(id).filter(|_| self.has_indirect_paths()) else { return };
        if member.is_direct() {
            return;
        }
        let solicit =
            Solicit { node_id: id.clone(), epoch: member.body.epoch, incarnation: member.body.incarnation };
        for helper in self.helpers_of_any([id]) {
            self.io.send_part(&self.members, &helper, kind::SOLICIT, &solicit);
        }
    }

    pub(in crate::proto) fn end_path(&mut self, id: &NodeId) {
        if self.swim.indirect.paths.remove(id).is_some() {
            self.members.note(id, |member| member.indirect = false);
            self.members.touch();
        }
    }

    /// Puts a helper that has missed a hand-off last, so that further hand-offs do not wait for it too.
    pub(in crate::proto) fn demote_helper(&mut self, id: &NodeId) {
        for path in self.swim.indirect.paths.values_mut() {
            path.helpers.sort_by_key(|helper| helper == id);
        }
    }

    /// Probes old paths again, and some members that are alive although neither dials nor probes reach them.
    pub(in crate::proto) fn sweep_paths(&mut self, now: Now) {
        self.swim.indirect.forward_limit.sweep(now.time);
        let old = self.swim.indirect.paths.iter().filter(|(_, path)| now.time.since(path.found) >= REFRESH);
        for id in old.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            if self.is_kept(&id) { self.probe_now(&id, now) } else { self.end_path(&id) }
        }
        let is_due = |member: &Member| {
            member.notes().probed.is_none_or(|(_, ms)| now.wall_ms.abs_diff(ms) >= SEARCH_EVERY_MS)
        };
        let lacking =
            self.members.ids_where(|m| has_failed(m) && !m.refuses && is_due(m) && self.lacks_path(m));
        for id in lacking.iter().take(FOLLOW_UPS.0) {
            self.probe_now(id, now);
        }
    }

    /// Charges a forwarded poll to its sender; `false` if over the limit.
    pub(in crate::proto) fn may_forward_for(&mut self, sender: &NodeId, now: Now) -> bool {
        self.swim.indirect.forward_limit.take(sender, now.time)
    }
}

/// Whether a member counts as alive although the last dial or probe failed, as after a relayed refutation.
fn has_failed(member: &Member) -> bool {
    let is_refuted =
        || matches!(member.notes().probed, Some((ProbeOutcome::Failed, _))) && member.is_unanswering();
    member.status == NodeStatus::Alive && (!member.linked && member.failed_dials > 0 || is_refuted())
}

/// Choice of helpers.
impl Protocol {
    /// Picks the helpers of a probe, and further members to ask, whose nacks say nothing about this node's health.
    pub(in crate::proto) fn choose_helpers(&mut self, id: &NodeId) -> (Vec<NodeId>, Vec<NodeId>) {
        let count = self.config.ping_req_count;
        let mut near = self.some_alive_near(id, count);
        let Some(place) = self.members.get(id).map(RingPlace::of).filter(|_| count > 0) else {
            return (near, Vec::new());
        };
        let known = self.helpers_of_any([id]);
        if !self.seems_out_of_reach(id) {
            let third = self.one_of_each_third_zone(&place);
            let further = known.iter().chain(&third).filter(|other| *other != id && !near.contains(other));
            let further = distinct(further, SEARCH_MAX.saturating_sub(count));
            return if near.is_empty() { (further, near) } else { (near, further) };
        }
        near.retain(|helper| self.members.is_direct(helper));
        // A hub is in another zone, or at least farther away than the members of this node's site.
        let mut rest: Vec<_> = self.members.others().filter(|(_, member)| member.can_relay()).collect();
        rest.sort_by_key(|(_, m)| (m.body.zone == *self.my_zone(), Reverse(m.rtt().map(|rtt| rtt.least))));
        let rest = rest.into_iter().map(|(id, _)| id).filter(|other| *other != id);
        let known = known.iter().filter(|other| *other != id);
        if self.helpers_of(id).next().is_some() {
            return (distinct(known.chain(rest), count), Vec::new());
        }
        let mut helpers = distinct(known.chain(&near).chain(rest), SEARCH_MAX.max(count));
        let mut further = helpers.split_off(count.min(helpers.len()));
        further.extend(self.dial_partners_of(&place));
        (helpers, further)
    }

    /// Whether there is evidence that the direct path is at fault. A member that falls silent must not qualify at once,
    /// or every prober would ask a liar, which could then hide any death.
    pub(super) fn seems_out_of_reach(&self, id: &NodeId) -> bool {
        self.members.get(id).is_some_and(|member| {
            let is_unmet =
                member.heard.is_none() && !member.linked && self.is_kept(id) && !self.is_connecting();
            member.indirect || member.missed || is_unmet || has_failed(member)
        })
    }

    /// Picks a connected member of each zone but this node's and that of a remote member.
    fn one_of_each_third_zone(&mut self, place: &RingPlace) -> Vec<NodeId> {
        if place.zone == *self.my_zone() {
            return Vec::new();
        }
        let (ring, mut chosen) = (self.members.take_ring(), Vec::new());
        for zone in ring.chunk_by(|a, b| a.zone == b.zone) {
            if zone[0].zone != place.zone && zone[0].zone != *self.my_zone() {
                let connected: Vec<_> = zone.iter().filter(|at| self.can_help(&at.node_id)).collect();
                chosen.extend(self.io.rng.choice(connected).map(|at| at.node_id.clone()));
            }
        }
        self.members.put_ring(ring);
        chosen
    }

    /// Dials the members to which a remote member keeps connections in the overlay. Behind NAT, no others reach it.
    fn dial_partners_of(&mut self, place: &RingPlace) -> Vec<NodeId> {
        if self.is_meshed() {
            return Vec::new();
        }
        let ring = self.members.take_ring();
        let zones = ring
            .chunk_by(|a, b| a.zone == b.zone)
            .filter(|zone| zone[0].zone != place.zone && zone.iter().any(|at| self.can_help(&at.node_id)));
        let mut partners: Vec<_> = zones.flat_map(|zone| overlay::around(zone, place.hash, 2)).collect();
        partners.retain(|at| self.members.get(&at.node_id).is_some_and(|m| !m.linked && !m.indirect));
        partners.sort_by_key(|at| at.zone == *self.my_zone());
        let partners = distinct(partners.into_iter().map(|at| &at.node_id), DIALLED_MAX);
        self.members.put_ring(ring);
        for partner in &partners {
            self.dial(partner);
        }
        partners
    }

    fn can_help(&self, id: &NodeId) -> bool {
        self.members.get(id).is_some_and(Member::can_relay)
    }

    /// The usable helpers of a member's path.
    fn helpers_of<'a>(&'a self, id: &NodeId) -> impl Iterator<Item = &'a NodeId> + use<'a> {
        let helpers = self.swim.indirect.paths.get(id).into_iter().flat_map(|path| &path.helpers);
        helpers.filter(|helper| self.can_help(helper))
    }

    /// The helpers of these members, followed by those of others: a hub that reaches one site likely reaches the next.
    fn helpers_of_any<'a>(&'a self, ids: impl IntoIterator<Item = &'a NodeId>) -> Vec<NodeId> {
        let ids = ids.into_iter().chain(self.swim.indirect.paths.keys());
        distinct(ids.flat_map(|id| self.helpers_of(id)), HELPERS_MAX)
    }

    /// The helpers that lead into a part of one zone, the best first. Empty if nothing suggests that it needs any.
    pub(in crate::proto) fn helpers_into(&self, nodes: &[RingPlace]) -> Vec<NodeId> {
        let Some(first) = nodes.first().filter(|_| self.has_indirect_paths()) else { return Vec::new() };
        let members = || nodes.iter().filter_map(|at| self.members.get(&at.node_id));
        // In a full mesh, a member without a connection is new or has not been probed yet.
        let is_likely = || {
            self.is_meshed()
                && members().all(|member| !member.linked)
                && (first.zone != *self.my_zone() || self.has_paths_into_own_zone())
        };
        if members().any(|member| member.indirect) || is_likely() {
            self.helpers_of_any(nodes.iter().map(|at| &at.node_id))
        } else {
            Vec::new()
        }
    }
}

/// Queries.
impl Protocol {
    pub(in crate::proto) fn has_indirect_paths(&self) -> bool {
        !self.swim.indirect.paths.is_empty()
    }

    pub(in crate::proto) fn has_paths_into_own_zone(&self) -> bool {
        self.with_paths().any(|member| member.body.zone == *self.my_zone())
    }

    #[cfg(any(test, feature = "fuzzing"))]
    pub(in crate::proto) fn check_paths(&self) {
        assert!(self.swim.indirect.paths.keys().eq(&self.members.ids_where(|member| member.indirect)));
        assert!(self.with_paths().all(Member::is_live), "a path to a member that is gone");
    }

    fn with_paths(&self) -> impl Iterator<Item = &Member> {
        self.swim.indirect.paths.keys().filter_map(|id| self.members.get(id))
    }

    /// The helper that reaches an alive member of this member's remote zone, if this node reaches none itself.
    pub(crate) fn zone_helper(&self, id: &NodeId) -> Option<&NodeId> {
        let zone = &self.members.get(id).filter(|_| self.has_indirect_paths())?.body.zone;
        let mut alive = self.with_paths().filter(|m| m.body.zone == *zone && m.status == NodeStatus::Alive);
        let helper = alive.find_map(|member| self.helpers_of(&member.body.node_id).next())?;
        let is_direct = |(_, member): (_, &Member)| member.can_relay() && member.body.zone == *zone;
        (zone != self.my_zone() && !self.members.others().any(is_direct)).then_some(helper)
    }

    /// Describes a member, with the helper through which it is reached.
    pub(in crate::proto) fn info_of(&self, member: &Member) -> NodeInfo {
        self.describe(member, || self.zone_helper(&member.body.node_id))
    }

    /// Describes all members. Each zone's helper is looked up once, since that scans the table.
    pub(crate) fn nodes(&self) -> BTreeMap<NodeId, NodeInfo> {
        let mut helpers = BTreeMap::new();
        let infos = self.members.iter().map(|(id, member)| {
            let of_zone = || *helpers.entry(&member.body.zone).or_insert_with(|| self.zone_helper(id));
            (id.clone(), self.describe(member, of_zone))
        });
        infos.collect()
    }

    fn describe<'a>(&'a self, member: &Member, of_zone: impl FnOnce() -> Option<&'a NodeId>) -> NodeInfo {
        let mut info = member.info();
        if self.has_indirect_paths() && member.is_live() && !member.is_direct() {
            info.reached_through = self.helpers_of(&member.body.node_id).next().or_else(of_zone).cloned();
        }
        info
    }
}
