//! Detects that this node is probably cut off, and keeps the records of unreachable members in effect meanwhile.

use std::collections::VecDeque;

use super::suspicion;
use crate::{
    ClusterView, EventData, EventKind, NodeId, NodeStatus,
    proto::{Now, Protocol, Time, membership::table::members::Member},
};

/// The most recent deaths remembered.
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
struct CutOff {
    /// Live members before the cut.
    before: usize,
    wall_ms: u64,
}

impl Isolation {
    pub(in crate::proto) fn new(now: Time) -> Self {
        Self { heard: now, ..Self::default() }
    }

    pub(in crate::proto) fn heard(&self) -> Time {
        self.heard
    }

    pub(in crate::proto) fn note_heard(&mut self, at: Time) {
        self.heard = at;
    }

    /// Stops counting a member's death, or a few quick restarts would look like the loss of a majority.
    pub(in crate::proto) fn forget_death(&mut self, id: &NodeId) {
        self.deaths.retain(|(_, dead)| dead != id);
    }

    /// Since when this node has been cut off, in milliseconds since 1970.
    pub(in crate::proto) fn since_ms(&self) -> Option<u64> {
        self.cut_off.map(|cut_off| cut_off.wall_ms)
    }
}

impl Protocol {
    pub(crate) fn is_isolated(&self) -> bool {
        self.swim.isolation.cut_off.is_some()
    }

    /// Fails static: if over half of the members die within the maximum suspicion timeout, this node is more likely cut
    /// off. Call before the table shows the death, so that no register flaps.
    pub(in crate::proto) fn note_death(&mut self, id: &NodeId, now: Now) {
        let window = suspicion::longest(&self.config, self.members.live());
        let Isolation { deaths, cut_off, .. } = &mut self.swim.isolation;
        deaths.push_back((now.time, id.clone()));
        while deaths.front().is_some_and(|(death, _)| now.time.since(*death) > window)
            || deaths.len() > DEATHS_MAX
        {
            deaths.pop_front();
        }
        let alive = self.members.live().saturating_sub(1);
        let before = alive + deaths.len();
        if cut_off.is_none() && deaths.len() * 2 > before {
            let first = deaths.front().map_or(now.time, |(death, _)| *death);
            self.set_isolated(Some(CutOff { before, wall_ms: now.wall_ms }), first);
            self.report_isolation(alive, before, now);
        }
    }

    /// Whether nothing has arrived for the maximum suspicion timeout; starts the isolation if so. Probes are not void
    /// from then on, or a sole survivor would never declare the others dead.
    pub(super) fn is_cut_off(&mut self, now: Now) -> bool {
        let before = self.members.live();
        let silent = now.time.since(self.swim.isolation.heard) >= suspicion::longest(&self.config, before);
        if silent && !self.is_isolated() {
            self.set_isolated(Some(CutOff { before, wall_ms: now.wall_ms }), self.swim.isolation.heard);
            self.report_isolation(0, before, now);
        }
        silent
    }

    /// Whether a member was declared dead during the current isolation.
    pub(in crate::proto) fn is_doubted(&self, member: &Member) -> bool {
        member.status == NodeStatus::Dead && member.doubted && self.is_isolated()
    }

    /// Starts or ends an isolation, during which the registers of members declared dead after `since` stay visible.
    fn set_isolated(&mut self, isolated: Option<CutOff>, since: Time) {
        let dead = self.members.ids_where(|member| member.status == NodeStatus::Dead);
        self.change_members(&dead, |core| {
            if isolated.is_some() {
                for id in &dead {
                    core.members.note(id, |member| member.doubted = member.since >= since);
                }
            }
            core.swim.isolation.cut_off = isolated;
        });
        self.members.touch();
    }

    /// Emits `IsolationSuspected`; `end_isolation` emits its counterpart.
    pub(super) fn report_isolation(&mut self, alive: usize, before: usize, now: Now) {
        self.swim.isolation.reported = Some(before);
        self.io.event_data(EventKind::IsolationSuspected, None, EventData::Isolation { alive, before }, now);
    }

    /// Ends the isolation once half of the members are back, or all missing ones have left or been forgotten.
    pub(in crate::proto) fn end_isolation(&mut self, now: Now) {
        if let Some(before) = self.swim.isolation.cut_off.as_ref().map(|isolation| isolation.before) {
            let missing = self.members.iter().any(|(_, member)| self.is_doubted(member));
            let is_alone = self.members.live() == 1;
            let is_over = !missing || self.members.live() * 2 >= before;
            if is_over && (is_alone || !self.is_cut_off(now)) {
                self.swim.isolation.deaths.clear();
                self.set_isolated(None, now.time);
            }
        }
        if let Some(before) = self.swim.isolation.reported.filter(|_| self.view() == ClusterView::Connected) {
            self.swim.isolation.reported = None;
            let alive = self.members.live();
            self.io.event_data(EventKind::IsolationEnded, None, EventData::Isolation { alive, before }, now);
        }
    }
}
