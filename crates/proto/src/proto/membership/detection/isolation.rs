//! Detects that this node has probably lost its network, and keeps the records of unreachable
//! members in effect meanwhile.

use std::collections::{BTreeSet, VecDeque};

use super::suspicion;
use crate::proto::{Context, Member, Protocol, Time, time::wall_time};
use crate::{ClusterView, EventData, EventKind, NodeId, NodeStatus};

/// The maximum number of deaths remembered: one for each row of a full member table.
const DEATHS_MAX: usize = 65_536;

#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct Isolation {
    /// When a message last arrived from any member.
    last_heard: Time,
    /// The recent deaths and their times, oldest first.
    deaths: VecDeque<(Time, NodeId)>,
    /// The other half of a cluster that may have split evenly, if that half has the lowest id. Its
    /// nodes confirm writes without this half, so this half must not do the same.
    leading_half: BTreeSet<NodeId>,
    /// The members that had died together before this node started, while they are not fewer than
    /// the live ones. They may be the side of a partition that confirms writes.
    earlier_majority: BTreeSet<NodeId>,
    /// The node has run before, so it may have been on one side of a partition.
    has_run_before: bool,
    /// The current isolation, if any.
    disconnection: Option<Disconnection>,
    /// The member count in an `IsolationSuspected` event that no `IsolationEnded` has followed yet.
    reported_members: Option<usize>,
}

/// The state of the cluster when this node concluded that it is isolated.
#[derive(Clone, Copy, Debug)]
pub(super) struct Disconnection {
    /// The number of live members before the isolation, and of those still known to be alive.
    live_before: usize,
    live_now: usize,
    /// Deaths from this time on are unverified.
    since: Time,
    /// The start of the isolation, in milliseconds since 1970.
    wall_ms: u64,
}

impl Isolation {
    pub(in crate::proto) fn new(now: Time) -> Self {
        Self {
            last_heard: now,
            ..Self::default()
        }
    }

    pub(in crate::proto) fn last_heard(&self) -> Time {
        self.last_heard
    }

    pub(in crate::proto) fn set_last_heard(&mut self, time: Time) {
        self.last_heard = time;
    }

    /// Stops counting a member's death, or a few quick restarts would look like the loss of a
    /// majority.
    pub(in crate::proto) fn forget_death(&mut self, id: &NodeId) {
        self.deaths.retain(|(_, dead_id)| dead_id != id);
        self.leading_half.remove(id);
        self.earlier_majority.remove(id);
    }

    /// Whether a member was declared dead during the current isolation.
    pub(in crate::proto) fn is_death_unverified(&self, member: &Member) -> bool {
        member.status == NodeStatus::Dead
            && member.is_death_unverified
            && self.disconnection.is_some()
    }

    /// Whether a dead member may be on the side of a partition that confirms writes.
    pub(in crate::proto) fn may_confirm_elsewhere(&self, member: &Member) -> bool {
        let id = &member.body.node_id;
        let is_on_other_side = self.leading_half.contains(id) || self.earlier_majority.contains(id);
        (is_on_other_side && member.status == NodeStatus::Dead) || self.is_death_unverified(member)
    }

    /// Judges the deaths that a restarted node has found in its peers' tables, as it would have
    /// judged them at the time. A new node does not: in a fleet of short-lived nodes, each would
    /// inherit the deaths of those before it.
    pub(in crate::proto) fn judge_earlier_deaths(&mut self, cx: &Context) {
        if !self.has_run_before {
            return;
        }

        let mut absent: Vec<_> = cx.members.iter().collect();
        absent.retain(|(_, member)| !member.is_live());
        absent.sort_by_key(|(_, member)| member.since);

        let live_now = cx.members.live_count();
        let window = suspicion::max_timeout(&cx.config, live_now);

        // Those that went after a burst of deaths were alive beside this node's side.
        for (start, (_, first)) in absent.iter().enumerate() {
            let from_first = &absent[start..];
            let in_window =
                from_first.partition_point(|(_, member)| member.since.since(first.since) <= window);
            let survivors = live_now + from_first.len() - in_window;
            if in_window < survivors {
                continue;
            }

            let burst = from_first[..in_window].iter();
            let dead = burst.filter(|(_, member)| member.status == NodeStatus::Dead);
            let dead: BTreeSet<_> = dead.map(|(id, _)| (*id).clone()).collect();
            if outweighs(&dead, survivors, cx) {
                self.earlier_majority = dead;
                return;
            }
        }
    }

    /// Returns a new isolation if nothing has arrived for the maximum suspicion timeout. From then
    /// on unanswered probes count again, or a sole survivor would never declare the others dead.
    pub(super) fn disconnection_by_silence(&self, cx: &Context) -> Option<Disconnection> {
        let live_before = cx.members.live_count();
        let silence = cx.now.time.since(self.last_heard);
        if silence < suspicion::max_timeout(&cx.config, live_before) {
            return None;
        }

        Some(Disconnection {
            live_before,
            live_now: 0,
            since: self.last_heard,
            wall_ms: cx.now.wall_ms,
        })
    }

    /// Emits `IsolationSuspected`; `end_isolation` emits its counterpart.
    pub(super) fn report(&mut self, cx: &mut Context, live_now: usize, live_before: usize) {
        self.reported_members = Some(live_before);

        let data = EventData::Isolation {
            alive: live_now,
            before: live_before,
        };
        cx.emit_event(EventKind::IsolationSuspected, None, data);
    }

    /// Counts a death. Returns an isolation if over half of the members died within the maximum
    /// suspicion timeout.
    fn count_death(&mut self, cx: &Context, id: &NodeId) -> Option<Disconnection> {
        self.deaths.push_back((cx.now.time, id.clone()));
        self.drop_old_deaths(cx);

        // The member table does not show this death yet.
        let live_now = cx.members.live_count().saturating_sub(1);
        let &(since, _) = self.deaths.front()?;
        let live_before = live_now + self.deaths.len();

        if self.deaths.len() == live_now {
            self.break_tie(cx);
        }

        let has_lost_majority = self.deaths.len() * 2 > live_before;
        if self.disconnection.is_some() || !has_lost_majority {
            return None;
        }

        Some(Disconnection {
            live_before,
            live_now,
            since,
            wall_ms: cx.now.wall_ms,
        })
    }

    /// Decides between this node's half of the cluster, and the half that has just died.
    fn break_tie(&mut self, cx: &Context) {
        let dead: BTreeSet<_> = self.deaths.iter().map(|(_, id)| id.clone()).collect();

        let members = cx.members.iter();
        let voters = members.filter(|(id, member)| member.is_live() || dead.contains(*id));
        let Some((lowest_id, _)) = voters.min_by_key(|(id, _)| *id) else {
            return;
        };

        // Without a process that was killed, the others are less than half.
        let mut dead_members = dead.iter().filter_map(|id| cx.members.get(id));
        let was_any_killed = dead_members.any(|member| member.was_port_closed);

        if dead.contains(lowest_id) && !was_any_killed {
            self.leading_half.extend(dead);
        }
    }

    fn drop_old_deaths(&mut self, cx: &Context) {
        let window = suspicion::max_timeout(&cx.config, cx.members.live_count());

        while let Some(&(died_at, _)) = self.deaths.front() {
            let is_recent = cx.now.time.since(died_at) <= window;
            if is_recent && self.deaths.len() <= DEATHS_MAX {
                break;
            }
            self.deaths.pop_front();
        }
    }

    /// Whether half of the members are back, or all missing ones have left or been forgotten.
    fn is_over(&self, cx: &Context) -> bool {
        let Some(disconnection) = self.disconnection else {
            return false;
        };

        let mut members = cx.members.iter();
        let is_any_missing = members.any(|(_, member)| self.is_death_unverified(member));
        let is_half_back = cx.members.live_count() * 2 >= disconnection.live_before;
        if is_any_missing && !is_half_back {
            return false;
        }

        // A node without live peers expects no messages, so silence proves nothing.
        let is_alone = cx.members.live_count() == 1;
        is_alone || self.disconnection_by_silence(cx).is_none()
    }
}

/// Whether the `dead` are more than the `survivors`, or as many and have the lowest id.
fn outweighs(dead: &BTreeSet<NodeId>, survivors: usize, cx: &Context) -> bool {
    let live = cx.members.iter().filter(|(_, member)| member.is_live());
    let lowest_live_id = live.map(|(id, _)| id).min();

    dead.len() > survivors || (dead.len() == survivors && dead.first() < lowest_live_id)
}

impl Protocol {
    /// Notes that this run is not the node's first.
    pub fn mark_restarted(&mut self) {
        self.swim.isolation.has_run_before = true;
    }

    pub fn is_isolated(&self) -> bool {
        self.swim.isolation.disconnection.is_some()
    }

    /// Whether this node considers itself connected or isolated.
    pub fn view(&self) -> ClusterView {
        let since_ms = match self.swim.isolation.disconnection {
            Some(disconnection) => Some(disconnection.wall_ms),
            None => self.swim.lost_zones.majority_since_ms(&self.cx.members),
        };

        match since_ms {
            Some(since_ms) => ClusterView::Isolated(wall_time(since_ms)),
            None => ClusterView::Connected,
        }
    }

    /// Counts a death. If most members die together, this node is more likely isolated, and keeps
    /// its state as it is. Call this before the table shows the death, so that no register flaps.
    pub(in crate::proto) fn on_death(&mut self, id: &NodeId) {
        let disconnection = self.swim.isolation.count_death(&self.cx, id);
        if let Some(disconnection) = disconnection {
            self.set_isolated(Some(disconnection));
        }
    }

    /// Ends the isolation if it is over. Emits `IsolationEnded` once lost zones do not isolate this
    /// node either.
    pub(in crate::proto) fn end_isolation(&mut self) {
        let earlier_majority = &mut self.swim.isolation.earlier_majority;
        if earlier_majority.len() < self.cx.members.live_count() {
            earlier_majority.clear();
        }

        if self.swim.isolation.is_over(&self.cx) {
            self.swim.isolation.deaths.clear();
            self.set_isolated(None);
        }

        if let Some(live_before) = self.swim.isolation.reported_members
            && self.view() == ClusterView::Connected
        {
            self.swim.isolation.reported_members = None;

            let live_now = self.cx.members.live_count();
            let data = EventData::Isolation {
                alive: live_now,
                before: live_before,
            };
            self.cx.emit_event(EventKind::IsolationEnded, None, data);
        }
    }

    /// Starts or ends an isolation, during which the registers of members whose deaths are
    /// unverified stay visible.
    pub(super) fn set_isolated(&mut self, disconnection: Option<Disconnection>) {
        let members = &self.cx.members;
        let dead_ids = members.ids_where(|member| member.status == NodeStatus::Dead);

        self.change_members(&dead_ids, |core| {
            if let Some(disconnection) = disconnection {
                for id in &dead_ids {
                    core.cx.members.update_local(id, |member| {
                        member.is_death_unverified = member.since >= disconnection.since;
                    });
                }
            }
            core.swim.isolation.disconnection = disconnection;
        });
        self.cx.members.mark_changed();

        if let Some(disconnection) = disconnection {
            let live_now = disconnection.live_now;
            let live_before = disconnection.live_before;
            let isolation = &mut self.swim.isolation;
            isolation.report(&mut self.cx, live_now, live_before);
        }
    }
}
