//! Remembers which members answer only indirect pings, and through which helpers, as between sites
//! that meet only at a hub.
//!
//! A path carries hand-offs and the polls of confirmed writes. It proves nothing: a helper's answer
//! ends no suspicion. A direct ack or a handshake ends the path. Other messages do not, since they
//! also arrive over a link that works one way.

use std::{collections::BTreeMap, time::Duration};

use crate::proto::membership::table::rate_limit::RateLimit;
use crate::proto::{Context, Member, Members, Now, Protocol, RingPlace, Time};
use crate::wire::kind;
use crate::{
    NodeId, NodeInfo, NodeStatus,
    util::{cold::ColdSort as _, small_map::SmallMap},
};

/// The first sweep after this time probes a path again. Its direct ping dials, so a direct path
/// that has returned is found within a minute.
const REFRESH: Duration = Duration::from_secs(30);
/// The most helpers remembered per path. Two spare ones let a hand-off be retried without a new
/// probe.
const HELPERS_MAX: usize = 3;
/// The most members that a new path has probed at once, which bounds the burst of indirect pings.
const FOLLOW_UPS_MAX: usize = 8;
/// Members that were heard before only fill the follow-ups up to this number, because heavy loss
/// makes paths too.
const FOLLOW_UPS_MIN: usize = 2;
/// The polls per second that this node forwards for one peer, which bounds the traffic that a peer
/// can cause.
const FORWARDS_PER_SECOND: u32 = 1_000;
/// The burst of such polls. A confirmed write polls all members behind a helper at once.
const FORWARDS_BURST: u32 = 2_000;

#[derive(Clone, Debug)]
pub(in crate::proto) struct IndirectPaths {
    /// Invariant: the keys are exactly the members whose `indirect` is set, and those are live.
    paths: SmallMap<NodeId, IndirectPath>,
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
        Self {
            paths: SmallMap::new(),
            forward_limit: RateLimit::new(FORWARDS_PER_SECOND, FORWARDS_BURST),
        }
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
        let Some(path) = self.paths.values_mut().find(|path| path.seq == seq) else {
            return false;
        };
        let Some(at) = path.awaited.iter().position(|awaited| awaited == helper) else {
            return false;
        };
        path.helpers.push(path.awaited.swap_remove(at));
        path.helpers.truncate(HELPERS_MAX);
        true
    }

    /// Ends the path to a member, if it has one.
    pub(in crate::proto) fn end(&mut self, members: &mut Members, id: &NodeId) {
        if self.paths.remove(id).is_some() {
            members.note(id, |member| member.indirect = false);
            members.touch();
        }
    }

    /// Has the helpers pass the accusation on to a suspect that this node cannot ping. Only its
    /// refutation clears it.
    pub(in crate::proto) fn ask_for_refutation(&self, cx: &mut Context, id: &NodeId) {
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
        self.reached(members)
            .any(|member| member.body.zone == members.me().body.zone)
    }

    /// The members that have a path.
    fn reached<'a>(&'a self, members: &'a Members) -> impl Iterator<Item = &'a Member> {
        self.paths.keys().filter_map(|id| members.get(id))
    }

    /// The usable helpers of a member's path.
    pub(super) fn helpers_of<'a>(
        &'a self,
        members: &'a Members,
        id: &NodeId,
    ) -> impl Iterator<Item = &'a NodeId> + use<'a> {
        let helpers = self
            .paths
            .get(id)
            .into_iter()
            .flat_map(|path| &path.helpers);
        helpers.filter(|helper| members.can_relay(helper))
    }

    /// The helpers of these members, followed by those of others: a hub that reaches one site
    /// likely reaches the next.
    pub(super) fn helpers_of_any<'a>(
        &'a self,
        members: &Members,
        ids: impl IntoIterator<Item = &'a NodeId>,
    ) -> Vec<NodeId> {
        let ids = ids.into_iter().chain(self.paths.keys());
        distinct(ids.flat_map(|id| self.helpers_of(members, id)), HELPERS_MAX)
    }

    /// The helpers that lead into a part of one zone, the best first. Empty if no member there has
    /// a path.
    pub(in crate::proto) fn helpers_into(&self, cx: &Context, nodes: &[RingPlace]) -> Vec<NodeId> {
        if !self.has_paths() {
            return Vec::new();
        }
        if nodes
            .iter()
            .filter_map(|at| cx.members.get(&at.node_id))
            .any(|member| member.indirect)
        {
            self.helpers_of_any(&cx.members, nodes.iter().map(|at| &at.node_id))
        } else {
            Vec::new()
        }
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
        let mut alive = self
            .reached(members)
            .filter(|m| m.body.zone == *zone && m.status == NodeStatus::Alive);
        let helper =
            alive.find_map(|member| self.helpers_of(members, &member.body.node_id).next())?;
        let is_direct = |(_, member): (_, &Member)| member.can_relay() && member.body.zone == *zone;
        (*zone != members.me().body.zone && !members.others().any(is_direct)).then_some(helper)
    }

    /// Describes a member, with the helper through which it is reached.
    pub(in crate::proto) fn info_of(&self, members: &Members, member: &Member) -> NodeInfo {
        self.describe(members, member, || {
            self.zone_helper(members, &member.body.node_id)
        })
    }

    fn describe<'a>(
        &'a self,
        members: &'a Members,
        member: &Member,
        zone_helper: impl FnOnce() -> Option<&'a NodeId>,
    ) -> NodeInfo {
        let mut info = member.info();
        if self.has_paths() && member.is_live() && !member.is_direct() {
            info.reached_through = self
                .helpers_of(members, &member.body.node_id)
                .next()
                .or_else(zone_helper)
                .cloned();
        }
        info
    }
}

impl Protocol {
    /// Records that `helper` has reached a member that probe `seq` did not reach directly.
    pub(in crate::proto) fn note_path(
        &mut self,
        id: &NodeId,
        helper: &NodeId,
        seq: u64,
        pending_helpers: Vec<NodeId>,
    ) {
        let path = IndirectPath {
            helpers: vec![helper.clone()],
            found: self.cx.now.time,
            seq,
            awaited: pending_helpers,
        };
        let is_new = self.swim.indirect.paths.insert(id.clone(), path).is_none();
        self.cx.members.note(id, |member| member.indirect = true);
        if !self.swim.overlay.keeps(&self.cx, helper) {
            self.swim.overlay.hold_connections(self.cx.now);
        }
        if self
            .cx
            .members
            .get(id)
            .is_some_and(|member| member.status == NodeStatus::Alive)
        {
            // All members of a lost zone were made suspect, so this one has signed a claim since.
            self.regain_zone_of(id);
        } else {
            self.swim.indirect.ask_for_refutation(&mut self.cx, id);
        }
        if is_new {
            self.cx.members.touch();
            for other in follow_ups(&self.cx, id, |member| self.lacks_path(member)) {
                self.probe_now(&other);
            }
        }
    }

    /// Whether a member that this node should be connected to has no path, and no probe that may
    /// find one.
    fn lacks_path(&self, member: &Member) -> bool {
        let id = &member.body.node_id;
        member.status == NodeStatus::Alive
            && !member.indirect
            && self.swim.overlay.keeps(&self.cx, id)
            && !self.swim.prober.is_probing(id)
    }

    /// Probes a member after the first dial that got no answer, so that a new spoke finds its paths
    /// at once.
    pub(super) fn look_for_path(&mut self, id: &NodeId) {
        let is_due =
            |member: &Member| member.failed_dials == 1 && !member.linked && self.lacks_path(member);
        if self.cx.members.get(id).is_some_and(is_due) {
            self.probe_now(id);
        }
    }

    /// Probes old paths again.
    pub(in crate::proto) fn sweep_paths(&mut self) {
        let now = self.cx.now;
        self.swim.indirect.forward_limit.sweep(now.time);
        let old = self
            .swim
            .indirect
            .paths
            .iter()
            .filter(|(_, path)| now.time.since(path.found) >= REFRESH);
        for id in old.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            if self.swim.overlay.keeps(&self.cx, &id) {
                self.probe_now(&id);
            } else {
                self.swim.indirect.end(&mut self.cx.members, &id);
            }
        }
    }

    #[cfg(any(test, feature = "fuzzing"))]
    pub(in crate::proto) fn check_paths(&self) {
        assert!(
            self.swim
                .indirect
                .paths
                .keys()
                .eq(&self.cx.members.ids_where(|member| member.indirect))
        );
        assert!(
            self.swim
                .indirect
                .reached(&self.cx.members)
                .all(Member::is_live),
            "a path to a member that is gone"
        );
    }

    /// The helper through which this node reaches a member's zone.
    pub(crate) fn zone_helper(&self, id: &NodeId) -> Option<&NodeId> {
        self.swim.indirect.zone_helper(&self.cx.members, id)
    }

    /// Describes all members. Each zone's helper is looked up once, since that scans the table.
    pub(crate) fn nodes(&self) -> BTreeMap<NodeId, NodeInfo> {
        let mut helpers = BTreeMap::new();
        let infos = self.cx.members.iter().map(|(id, member)| {
            let of_zone = || {
                *helpers
                    .entry(&member.body.zone)
                    .or_insert_with(|| self.zone_helper(id))
            };
            (
                id.clone(),
                self.swim
                    .indirect
                    .describe(&self.cx.members, member, of_zone),
            )
        });
        infos.collect()
    }
}

/// The members to probe after a new path to `id`: quiet ones of its zone, which the same cause may
/// affect. The schedule would take minutes to reach them.
fn follow_ups(cx: &Context, id: &NodeId, is_missing_path: impl Fn(&Member) -> bool) -> Vec<NodeId> {
    let Some(zone) = cx.members.get(id).map(|member| &member.body.zone) else {
        return Vec::new();
    };
    let is_quiet = |member: &Member| {
        member.body.zone == *zone
            && is_missing_path(member)
            && !member.is_heard_within(cx.config.ping_interval, cx.now.time)
    };
    let mut quiet: Vec<_> = cx
        .members
        .others()
        .filter(|(_, member)| is_quiet(member))
        .collect();
    quiet.cold_sort_by_key(|(_, member)| member.heard);
    let unheard = quiet.partition_point(|(_, member)| member.heard.is_none());
    let count = unheard.clamp(FOLLOW_UPS_MIN, FOLLOW_UPS_MAX);
    quiet
        .into_iter()
        .take(count)
        .map(|(id, _)| id.clone())
        .collect()
}

/// Keeps the first occurrence of each id, and at most `most` ids.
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
