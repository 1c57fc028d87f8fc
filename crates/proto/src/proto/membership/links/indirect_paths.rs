//! Remembers which members answer only indirect pings, and through which helpers, as between sites
//! that meet only at a hub.
//!
//! A path carries hand-offs (broadcasts for the receiver to relay) and the polls of confirmed
//! writes. It proves nothing: a helper's answer ends no suspicion. A direct ack or a handshake ends
//! the path. Other messages do not, since they also arrive over a link that works one way.

use std::{collections::BTreeMap, time::Duration};

use crate::proto::membership::table::rate_limit::RateLimit;
use crate::proto::{Context, Member, Members, Now, Protocol, RingPlace, Time};
use crate::wire::kind;
use crate::{NodeId, NodeInfo, NodeStatus, util::small_map::SmallMap};

/// The first sweep after this time probes a path again. Its direct ping dials, so a direct path
/// that has returned is found within a minute.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// The maximum number of helpers remembered per path. Two spare ones let a hand-off be retried
/// without a new probe.
const HELPERS_MAX: usize = 3;
/// The maximum number of members that are probed after a new path is found, which bounds the burst
/// of indirect pings.
const FOLLOW_UPS_MAX: usize = 8;
/// The number of follow-up probes, if fewer members than this have never been heard from. It is
/// low, because heavy packet loss also creates indirect paths.
const FOLLOW_UPS_MIN: usize = 2;
/// The maximum number of polls per second that this node forwards for one peer, which bounds the
/// traffic that a peer can cause.
const FORWARDS_PER_SECOND: u32 = 1_000;
/// The burst of such polls. A confirmed write polls all members behind a helper concurrently.
const FORWARDS_BURST: u32 = 2_000;

#[derive(Clone, Debug)]
pub(in crate::proto) struct IndirectPaths {
    /// Invariant: the keys are exactly the members whose `is_indirect` is set, and those are live.
    paths: SmallMap<NodeId, IndirectPath>,
    /// The limit of forwarded polls. It is separate from the limit of reports, so that confirmed
    /// writes cannot crowd out indirect pings.
    forward_limit: RateLimit,
}

#[derive(Clone, Debug)]
struct IndirectPath {
    /// The helpers that reached the member, the quickest first.
    helpers: Vec<NodeId>,
    found_at: Time,
    /// The probe that found the path, and its helpers that have not answered yet.
    seq: u64,
    pending_helpers: Vec<NodeId>,
}

impl IndirectPaths {
    pub(in crate::proto) fn new() -> Self {
        Self {
            paths: SmallMap::new(),
            forward_limit: RateLimit::new(FORWARDS_PER_SECOND, FORWARDS_BURST),
        }
    }

    /// Drops a member that was removed from the table.
    pub(in crate::proto) fn forget(&mut self, id: &NodeId) {
        self.paths.remove(id);
        for path in self.paths.values_mut() {
            path.helpers.retain(|helper| helper != id);
            path.pending_helpers.retain(|helper| helper != id);
        }
    }

    /// Adds a helper whose answer was not the first. Returns whether its answer was pending.
    pub(in crate::proto) fn add_helper(&mut self, helper: &NodeId, seq: u64) -> bool {
        let Some(path) = self.paths.values_mut().find(|path| path.seq == seq) else {
            return false;
        };
        let Some(index) = path.pending_helpers.iter().position(|id| id == helper) else {
            return false;
        };

        let helper = path.pending_helpers.swap_remove(index);
        path.helpers.push(helper);
        path.helpers.truncate(HELPERS_MAX);
        true
    }

    /// Ends the path to a member, if it has one.
    pub(in crate::proto) fn end(&mut self, members: &mut Members, id: &NodeId) {
        let had_path = self.paths.remove(id).is_some();
        if had_path {
            members.update_local(id, |member| member.is_indirect = false);
            members.mark_changed();
        }
    }

    /// Requests that the helpers pass the accusation on to a suspect that this node cannot ping.
    /// Only its refutation clears it.
    pub(in crate::proto) fn request_refutation(&self, cx: &mut Context, id: &NodeId) {
        let Some(member) = cx.members.get(id) else {
            return;
        };
        if !self.has_paths() || member.is_direct() {
            return;
        }

        let solicit = member.solicitation();
        for helper in self.helpers_of_any(&cx.members, [id]) {
            cx.send_part(&helper, kind::SOLICIT, &solicit);
        }
    }

    /// Charges a forwarded poll to its sender; `false` if over the limit.
    pub(in crate::proto) fn take_forward_token(&mut self, sender: &NodeId, now: Now) -> bool {
        self.forward_limit.take(sender, now.time)
    }
}

/// Queries.
impl IndirectPaths {
    pub(in crate::proto) fn has_paths(&self) -> bool {
        !self.paths.is_empty()
    }

    pub(in crate::proto) fn has_paths_into_own_zone(&self, members: &Members) -> bool {
        self.indirect_members(members)
            .any(|member| member.body.zone == members.me().body.zone)
    }

    /// The members that have a path.
    fn indirect_members<'a>(&'a self, members: &'a Members) -> impl Iterator<Item = &'a Member> {
        self.paths.keys().filter_map(|id| members.get(id))
    }

    /// The usable helpers of a member's path.
    pub(super) fn helpers_of<'a>(
        &'a self,
        members: &'a Members,
        id: &NodeId,
    ) -> impl Iterator<Item = &'a NodeId> + use<'a> {
        let path = self.paths.get(id);
        path.into_iter()
            .flat_map(|path| &path.helpers)
            .filter(|helper| members.can_relay(helper))
    }

    /// The helpers of these members, followed by those of others: a hub that reaches one site
    /// likely reaches the next.
    pub(super) fn helpers_of_any<'a>(
        &'a self,
        members: &Members,
        ids: impl IntoIterator<Item = &'a NodeId>,
    ) -> Vec<NodeId> {
        let ids = ids.into_iter().chain(self.paths.keys());
        let helpers = ids.flat_map(|id| self.helpers_of(members, id));
        distinct(helpers, HELPERS_MAX)
    }

    /// The helpers that lead into a part of one zone, the best first. Empty if no member there has
    /// a path.
    pub(in crate::proto) fn helpers_into(&self, cx: &Context, places: &[RingPlace]) -> Vec<NodeId> {
        if !self.has_paths() {
            return Vec::new();
        }

        let ids = places.iter().map(|place| &place.node_id);
        let mut members = ids.clone().filter_map(|id| cx.members.get(id));
        if !members.any(|member| member.is_indirect) {
            return Vec::new();
        }

        self.helpers_of_any(&cx.members, ids)
    }

    /// The helper that reaches an alive member of this member's remote zone, if this node reaches
    /// none itself.
    pub(in crate::proto) fn zone_helper<'a>(
        &'a self,
        members: &'a Members,
        id: &NodeId,
    ) -> Option<&'a NodeId> {
        if !self.has_paths() {
            return None;
        }

        let zone = &members.get(id)?.body.zone;
        if zone == members.my_zone() {
            return None;
        }

        let helper = self
            .indirect_members(members)
            .filter(|member| member.body.zone == *zone && member.status == NodeStatus::Alive)
            .find_map(|member| self.helpers_of(members, &member.body.node_id).next())?;

        let is_reached_directly = members
            .others()
            .any(|(_, member)| member.can_relay() && member.body.zone == *zone);
        if is_reached_directly {
            return None;
        }

        Some(helper)
    }

    /// Describes a member, with the helper through which it is reached.
    pub(in crate::proto) fn info_of(&self, members: &Members, member: &Member) -> NodeInfo {
        let zone_helper = || self.zone_helper(members, &member.body.node_id);
        self.describe(members, member, zone_helper)
    }

    fn describe<'a>(
        &'a self,
        members: &'a Members,
        member: &Member,
        zone_helper: impl FnOnce() -> Option<&'a NodeId>,
    ) -> NodeInfo {
        let mut info = member.info();
        if self.has_paths() && member.is_live() && !member.is_direct() {
            let own_helper = self.helpers_of(members, &member.body.node_id).next();
            info.reached_through = own_helper.or_else(zone_helper).cloned();
        }
        info
    }
}

impl Protocol {
    /// Records that `helper` has reached a member that probe `seq` did not reach directly.
    pub(in crate::proto) fn record_path(
        &mut self,
        id: &NodeId,
        helper: &NodeId,
        seq: u64,
        pending_helpers: Vec<NodeId>,
    ) {
        let path = IndirectPath {
            helpers: vec![helper.clone()],
            found_at: self.cx.now.time,
            seq,
            pending_helpers,
        };
        let old_path = self.swim.indirect_paths.paths.insert(id.clone(), path);
        self.cx.members.update_local(id, |member| {
            member.is_indirect = true;
        });

        if !self.swim.overlay.includes(&self.cx, helper) {
            self.swim.overlay.retain_connections(self.cx.now);
        }

        if self.cx.members.has_status(id, NodeStatus::Alive) {
            // All members of a lost zone were made suspect, so this one has signed a claim since.
            self.recover_zone_of(id);
        } else {
            let indirect_paths = &self.swim.indirect_paths;
            indirect_paths.request_refutation(&mut self.cx, id);
        }

        if old_path.is_none() {
            self.cx.members.mark_changed();

            let targets = follow_up_targets(&self.cx, id, |member| self.is_missing_path(member));
            for target in targets {
                self.probe_now(&target);
            }
        }
    }

    /// Whether a member that this node should be connected to has no path, and no probe that may
    /// find one.
    fn is_missing_path(&self, member: &Member) -> bool {
        if member.status != NodeStatus::Alive || member.is_indirect {
            return false;
        }

        let id = &member.body.node_id;
        self.swim.overlay.includes(&self.cx, id) && !self.swim.prober.is_probing(id)
    }

    /// Probes a member after the first dial that got no answer, so that a new node behind a hub
    /// finds its paths immediately.
    pub(super) fn probe_for_path(&mut self, id: &NodeId) {
        let Some(member) = self.cx.members.get(id) else {
            return;
        };

        let is_first_failure = member.failed_dials == 1 && !member.is_connected;
        if is_first_failure && self.is_missing_path(member) {
            self.probe_now(id);
        }
    }

    /// Probes old paths again.
    pub(in crate::proto) fn sweep_paths(&mut self) {
        let now = self.cx.now;
        self.swim.indirect_paths.forward_limit.sweep(now.time);

        let paths = self.swim.indirect_paths.paths.iter();
        let stale_ids: Vec<_> = paths
            .filter(|(_, path)| now.time.since(path.found_at) >= REFRESH_INTERVAL)
            .map(|(id, _)| id.clone())
            .collect();

        for id in stale_ids {
            if self.swim.overlay.includes(&self.cx, &id) {
                self.probe_now(&id);
            } else {
                self.swim.indirect_paths.end(&mut self.cx.members, &id);
            }
        }
    }

    #[cfg(any(test, feature = "test-hooks"))]
    pub(in crate::proto) fn check_paths(&self) {
        let indirect_paths = &self.swim.indirect_paths;
        let members = &self.cx.members;

        let indirect_ids = members.ids_where(|member| member.is_indirect);
        assert!(indirect_paths.paths.keys().eq(&indirect_ids));

        let are_all_live = indirect_paths
            .indirect_members(members)
            .all(Member::is_live);
        assert!(are_all_live, "a dead or left member still has a path");
    }

    /// The helper through which this node reaches a member's zone.
    pub fn zone_helper(&self, id: &NodeId) -> Option<&NodeId> {
        self.swim.indirect_paths.zone_helper(&self.cx.members, id)
    }

    /// Describes all members. Each zone's helper is looked up once, since that scans the table.
    pub fn nodes(&self) -> BTreeMap<NodeId, NodeInfo> {
        let members = &self.cx.members;
        let indirect_paths = &self.swim.indirect_paths;
        let mut zone_helpers = BTreeMap::new();

        let infos = members.iter().map(|(id, member)| {
            let info = indirect_paths.describe(members, member, || {
                let entry = zone_helpers.entry(&member.body.zone);
                *entry.or_insert_with(|| self.zone_helper(id))
            });
            (id.clone(), info)
        });
        infos.collect()
    }
}

/// The members to probe after a new path to `id`: quiet ones of its zone, which the same cause may
/// affect. The schedule would take minutes to reach them.
fn follow_up_targets(
    cx: &Context,
    id: &NodeId,
    is_missing_path: impl Fn(&Member) -> bool,
) -> Vec<NodeId> {
    let Some(zone) = cx.members.get(id).map(|member| &member.body.zone) else {
        return Vec::new();
    };

    let mut quiet_members: Vec<_> = cx
        .members
        .others()
        .filter(|(_, member)| member.body.zone == *zone && is_missing_path(member))
        .filter(|(_, member)| !member.was_heard_from_within(cx.config.ping_interval, cx.now.time))
        .collect();
    quiet_members.sort_by_key(|(_, member)| member.last_heard);

    // Probe the members that have never been heard from, and then those that have been quiet the
    // longest.
    let unheard_count = quiet_members.partition_point(|(_, member)| member.last_heard.is_none());
    let count = unheard_count.clamp(FOLLOW_UPS_MIN, FOLLOW_UPS_MAX);
    quiet_members
        .into_iter()
        .take(count)
        .map(|(id, _)| id.clone())
        .collect()
}

/// Keeps the first occurrence of each id, and at most `max` ids.
pub(super) fn distinct<'a>(ids: impl IntoIterator<Item = &'a NodeId>, max: usize) -> Vec<NodeId> {
    let mut unique_ids = Vec::new();
    for id in ids {
        if unique_ids.len() == max {
            break;
        }
        if !unique_ids.contains(id) {
            unique_ids.push(id.clone());
        }
    }
    unique_ids
}
