//! Detects that this node is probably cut off, and keeps the records of unreachable members in
//! effect meanwhile.

use std::collections::VecDeque;

use super::suspicion;
use crate::proto::{Context, Member, Protocol, Time, time::wall_time};
use crate::{ClusterView, EventData, EventKind, NodeId, NodeStatus};

/// The most recent deaths remembered: one for each row of a full member table.
const DEATHS_MAX: usize = 65_536;

#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct Isolation {
    /// When a message last arrived from any member.
    heard: Time,
    deaths: VecDeque<(Time, NodeId)>,
    cut_off: Option<CutOff>,
    /// The member count in an `IsolationSuspected` event that no `IsolationEnded` has followed yet.
    reported: Option<usize>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct CutOff {
    /// Live members before the cut, and those still known to be alive.
    before: usize,
    alive: usize,
    /// Deaths from this time on are doubted.
    since: Time,
    wall_ms: u64,
}

impl Isolation {
    pub(in crate::proto) fn new(now: Time) -> Self {
        Self {
            heard: now,
            ..Self::default()
        }
    }

    pub(in crate::proto) fn heard(&self) -> Time {
        self.heard
    }

    pub(in crate::proto) fn note_heard(&mut self, time: Time) {
        self.heard = time;
    }

    /// Stops counting a member's death, or a few quick restarts would look like the loss of a
    /// majority.
    pub(in crate::proto) fn forget_death(&mut self, id: &NodeId) {
        self.deaths.retain(|(_, dead_id)| dead_id != id);
    }

    /// Whether a member was declared dead during the current isolation.
    pub(in crate::proto) fn is_doubted(&self, member: &Member) -> bool {
        member.status == NodeStatus::Dead && member.doubted && self.cut_off.is_some()
    }

    /// The isolation that follows if nothing has arrived for the maximum suspicion timeout. Probes
    /// are not void from then on, or a sole survivor would never declare the others dead.
    pub(super) fn cut_off_by_silence(&self, cx: &Context) -> Option<CutOff> {
        let before = cx.members.live();
        let is_silent = cx.now.time.since(self.heard) >= suspicion::longest(&cx.config, before);
        is_silent.then_some(CutOff {
            before,
            alive: 0,
            since: self.heard,
            wall_ms: cx.now.wall_ms,
        })
    }

    /// Emits `IsolationSuspected`; `end_isolation` emits its counterpart.
    pub(super) fn report(&mut self, cx: &mut Context, alive: usize, before: usize) {
        self.reported = Some(before);
        cx.event_data(
            EventKind::IsolationSuspected,
            None,
            EventData::Isolation { alive, before },
        );
    }

    /// Counts a death. Returns an isolation if over half of the members died within the maximum
    /// suspicion timeout.
    fn count_death(&mut self, cx: &Context, id: &NodeId) -> Option<CutOff> {
        let window = suspicion::longest(&cx.config, cx.members.live());
        self.deaths.push_back((cx.now.time, id.clone()));
        while self
            .deaths
            .front()
            .is_some_and(|(death, _)| cx.now.time.since(*death) > window)
            || self.deaths.len() > DEATHS_MAX
        {
            self.deaths.pop_front();
        }
        let alive = cx.members.live().saturating_sub(1);
        let since = self.deaths.front()?.0;
        let before = alive + self.deaths.len();
        let is_new = self.cut_off.is_none() && self.deaths.len() * 2 > before;
        is_new.then_some(CutOff {
            before,
            alive,
            since,
            wall_ms: cx.now.wall_ms,
        })
    }

    /// Whether half of the members are back, or all missing ones have left or been forgotten.
    fn is_over(&self, cx: &Context) -> bool {
        let Some(cut_off) = self.cut_off else {
            return false;
        };
        let is_any_missing = cx.members.iter().any(|(_, member)| self.is_doubted(member));
        (!is_any_missing || cx.members.live() * 2 >= cut_off.before)
            && (cx.members.live() == 1 || self.cut_off_by_silence(cx).is_none())
    }
}

impl Protocol {
    pub(crate) fn is_isolated(&self) -> bool {
        self.swim.isolation.cut_off.is_some()
    }

    /// Whether this node considers itself connected or isolated.
    pub(crate) fn view(&self) -> ClusterView {
        let since = self.swim.isolation.cut_off.map(|cut_off| cut_off.wall_ms);
        let since = since.or_else(|| self.swim.lost.majority_since_ms(&self.cx.members));
        since.map_or(ClusterView::Connected, |since| {
            ClusterView::Isolated(wall_time(since))
        })
    }

    /// Fails static: if most members die together, this node is more likely cut off. Call before
    /// the table shows the death, so that no register flaps.
    pub(in crate::proto) fn note_death(&mut self, id: &NodeId) {
        if let Some(cut_off) = self.swim.isolation.count_death(&self.cx, id) {
            self.set_isolated(Some(cut_off));
        }
    }

    /// Ends the isolation if it is over. Emits `IsolationEnded` once lost zones do not isolate this
    /// node either.
    pub(in crate::proto) fn end_isolation(&mut self) {
        if self.swim.isolation.is_over(&self.cx) {
            self.swim.isolation.deaths.clear();
            self.set_isolated(None);
        }
        if let Some(before) = self.swim.isolation.reported
            && self.view() == ClusterView::Connected
        {
            self.swim.isolation.reported = None;
            let alive = self.cx.members.live();
            self.cx.event_data(
                EventKind::IsolationEnded,
                None,
                EventData::Isolation { alive, before },
            );
        }
    }

    /// Starts or ends an isolation, during which the registers of doubted members stay visible.
    pub(super) fn set_isolated(&mut self, cut_off: Option<CutOff>) {
        let dead = self
            .cx
            .members
            .ids_where(|member| member.status == NodeStatus::Dead);
        self.change_members(&dead, |core| {
            if let Some(CutOff { since, .. }) = cut_off {
                for id in &dead {
                    core.cx
                        .members
                        .note(id, |member| member.doubted = member.since >= since);
                }
            }
            core.swim.isolation.cut_off = cut_off;
        });
        self.cx.members.touch();
        if let Some(CutOff { alive, before, .. }) = cut_off {
            self.swim.isolation.report(&mut self.cx, alive, before);
        }
    }
}
