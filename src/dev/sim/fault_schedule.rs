//! Draws a fault schedule from the sim seed: first a subset of the kinds, so that rare combinations
//! occur (swarm testing, Groce et al., 2012), then their times. The affected nodes are drawn when a
//! fault is injected.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use super::fault_kinds::{Planned, TROUBLES, Trouble};
use crate::{
    NodeId, NodeStatus,
    dev::sim::{FaultKind, LinkSettings, Step, World},
};

/// Kinds with which a leave may go unnoticed, and look like a death.
const HIDING_LEAVES: [Trouble; 12] = [
    Trouble::BadNetwork,
    Trouble::BadLinks,
    Trouble::Flapping,
    Trouble::OneWayCuts,
    Trouble::PartialCuts,
    Trouble::Partitions,
    Trouble::HalfConnected,
    Trouble::Crashes,
    Trouble::Pauses,
    Trouble::Lags,
    Trouble::Nats,
    Trouble::SlowLinks,
];

const JOINS_MAX: usize = 8;

impl World {
    /// Draws kinds of faults and schedules them over `duration`. At its end, cuts, bad links, lags
    /// and drift are removed.
    pub(crate) fn draw_troubles(&mut self, duration: Duration) -> BTreeSet<Trouble> {
        let mut kinds = BTreeSet::new();
        while kinds.len() < 2 {
            let percent = self.rng.u32(15..60);
            kinds = self.draw_subset(Trouble::all(), percent);
        }

        self.plan(&kinds, duration);
        kinds
    }

    /// Draws a subset of `items`, which includes each with a probability of `percent` in 100.
    pub(super) fn draw_subset<T: Ord>(
        &mut self,
        items: impl Iterator<Item = T>,
        percent: u32,
    ) -> BTreeSet<T> {
        let mut subset = BTreeSet::new();
        for item in items {
            if self.rng.u32(..100) < percent {
                subset.insert(item);
            }
        }

        subset
    }

    /// Schedules faults of these kinds over `duration`.
    pub(crate) fn plan(&mut self, kinds: &BTreeSet<Trouble>, duration: Duration) {
        if HIDING_LEAVES.iter().any(|kind| kinds.contains(kind)) {
            self.checks.allow_lost_leaves();
        }

        let end_ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        for (kind, interval_secs) in TROUBLES {
            if !kinds.contains(&kind) {
                continue;
            }

            // Each kind occurs at least once, in the first quarter.
            let mut time_ms = self.rng.u64(..end_ms / 4);
            while time_ms < end_ms {
                let step = Step::Fault(Planned::Strike(kind));
                self.at(Duration::from_millis(time_ms), step);
                time_ms += self.rng.u64(1..interval_secs * 2_000);
            }
        }

        self.calm = false;
        self.joins_left = JOINS_MAX;
        self.note(&"world", &format!("troubles: {kinds:?}"));
        self.at(duration, Step::Fault(Planned::End));
    }

    pub(crate) fn carry_out(&mut self, action: Planned) {
        match action {
            Planned::Strike(_)
            | Planned::Flap { .. }
            | Planned::Restart(_)
            | Planned::Bounce(_)
            | Planned::Restore(..)
                if self.calm => {}
            Planned::Strike(kind) => self.strike(kind),
            Planned::RestoreLink(from, to) => self.restore_link(&from, &to),
            Planned::Flap {
                from,
                to,
                left: remaining,
            } => self.flap(&from, &to, remaining),
            Planned::Heal => self.heal(),
            Planned::RestoreHost(node) => self.half_connect(&node, 0.0),
            Planned::RemoveNat(node) => self.remove_nat(&node),
            Planned::SetClockBack(node, by_ms) => self.jump_clock(&node, -by_ms),
            Planned::Restore(node, file) => {
                if !self.process(&node).leaving {
                    self.restart_from(&node, &file);
                }
            }
            Planned::RestoreBandwidth(node) => self.set_bandwidth(&node, None),
            Planned::KeepUp(node) => self.lag(&node, Duration::ZERO),
            Planned::RestoreClock(node) => self.drift_clock(&node, 0),
            Planned::Restart(node) => {
                if !self.is_up(&node) {
                    self.restart(&node);
                }
            }
            Planned::Bounce(node) => {
                if self.is_up(&node) && !self.process(&node).leaving {
                    self.restart(&node);
                }
            }
            Planned::StopTwin(pid) => {
                if self.procs[pid].is_running() {
                    self.stop_process(pid);
                }
            }
            Planned::GoodNetwork(link) => self.link = link,
            Planned::End => self.end_troubles(),
        }
    }

    fn strike(&mut self, kind: Trouble) {
        let live = self.live();
        let can_lose_node = live.len() * 2 > self.names.len() && live.len() > 2;
        let Some((node, peer)) = self.any_two(&live) else {
            return;
        };

        match kind {
            Trouble::Crashes | Trouble::LostEpochs | Trouble::Leaves if can_lose_node => {
                self.strike_down(kind, node);
            }
            Trouble::Pauses | Trouble::Lags | Trouble::ClockDrift | Trouble::ClockJumps => {
                self.strike_slow(kind, node);
            }
            Trouble::BadNetwork => self.turn_network_bad(),
            Trouble::BadLinks => {
                let link = self.any_bad_link();
                self.bad_link(&node, &peer, link);
                self.soon(1..40_000, Planned::RestoreLink(node, peer));
            }
            Trouble::Flapping => {
                let remaining = self.rng.u32(3..20);
                self.flap(&node, &peer, remaining);
            }
            Trouble::OneWayCuts => {
                self.cut(&node, &peer);
                self.soon(500..40_000, Planned::RestoreLink(node, peer));
            }
            Trouble::PartialCuts => {
                self.cut(&node, &peer);
                self.cut(&peer, &node);
                let reverse = Planned::RestoreLink(peer.clone(), node.clone());
                self.soon(500..60_000, Planned::RestoreLink(node, peer));
                self.soon(500..60_000, reverse);
            }
            Trouble::Partitions if self.cuts.is_empty() => self.partition_randomly(),
            Trouble::HalfConnected => {
                let loss = f64::from(self.rng.u32(20..95)) / 100.0;
                self.half_connect(&node, loss);
                self.soon(1_000..60_000, Planned::RestoreHost(node));
            }
            Trouble::Nats => {
                self.put_behind_nat(&node);
                self.soon(5_000..120_000, Planned::RemoveNat(node));
            }
            Trouble::SlowLinks => {
                let rate = self.rng.u64(16_000..250_000);
                self.set_bandwidth(&node, Some(rate));
                self.soon(5_000..120_000, Planned::RestoreBandwidth(node));
            }
            Trouble::ClockSteps => self.step_clock(node),
            Trouble::OldFiles if !self.has_disk.contains(&node) => {
                let file = self.state_file(&node);
                self.soon(1_000..300_000, Planned::Restore(node, file));
            }
            Trouble::RestartStorms => {
                for node in live {
                    if self.rng.u32(..10) < 7 {
                        self.soon(0..5_000, Planned::Bounce(node));
                    }
                }
            }
            Trouble::Joins if self.joins_left > 0 => {
                self.joins_left -= 1;
                self.start(1);
                self.fault(FaultKind::Join);
            }
            Trouble::Twins => {
                let duplicate = self.start_twin(&node);
                self.fault(FaultKind::Twin);
                self.soon(1_000..30_000, Planned::StopTwin(duplicate));
            }
            Trouble::Forgets => self.forget_dead_member(&node),
            Trouble::Partitions
            | Trouble::Crashes
            | Trouble::LostEpochs
            | Trouble::Joins
            | Trouble::OldFiles
            | Trouble::Leaves => {}
        }
    }

    fn partition_randomly(&mut self) {
        let mut names = self.names.clone();
        self.rng.shuffle(&mut names);
        let first_len = self.rng.usize(1..names.len());
        let (first, second) = names.split_at(first_len);

        self.partition(&[first, second]);
        self.soon(2_000..60_000, Planned::Heal);
    }

    /// Makes `node` forget the first stopped member that it sees as dead.
    fn forget_dead_member(&mut self, node: &NodeId) {
        let dead_member = self
            .names
            .iter()
            .filter(|member| !self.is_up(member))
            .find(|member| self.status(node, member) == Some(NodeStatus::Dead));

        if let Some(member) = dead_member.cloned() {
            self.forget(node, &member);
            self.fault(FaultKind::Forget);
        }
    }
}

/// Faults of one process.
impl World {
    fn strike_down(&mut self, kind: Trouble, node: NodeId) {
        match kind {
            Trouble::Crashes => {
                self.kill_or_crash(&node);
                if self.rng.u32(..10) > 0 {
                    self.soon(100..60_000, Planned::Restart(node));
                }
            }
            Trouble::LostEpochs => {
                self.crash(&node);
                let behind_ms = self.rng.i64(1..7_200_000);
                self.jump_clock(&node, -behind_ms);
                self.soon(100..20_000, Planned::Restart(node));
            }
            _ => {
                self.leave(&node);
                if self.rng.bool() {
                    self.soon(3_000..60_000, Planned::Restart(node));
                }
            }
        }
    }

    fn step_clock(&mut self, node: NodeId) {
        const TEN_YEARS_MS: i64 = 3_650 * 24 * 3_600_000;

        // Hours are parts of a day, which some scenarios shorten.
        let hour_ms = i64::try_from(self.settings.tombstone_ttl.as_millis() / 24).unwrap_or(0);
        let (is_boot, by_ms) = match self.rng.u32(..3) {
            0 => (true, 12 * hour_ms),
            1 => (false, 2 * hour_ms),
            _ => (false, TEN_YEARS_MS),
        };

        // Steps of hours must not add up to more than the day by which clocks may differ.
        let offset = self.wall_offsets.get(&node);
        if offset.is_some_and(|offset| *offset > hour_ms) {
            return;
        }

        self.checks.forgotten(&node); // an epoch that it begins meanwhile may go back
        let file = if is_boot {
            Some(self.state_file(&node))
        } else {
            None
        };
        self.jump_clock(&node, by_ms);
        if let Some(file) = file {
            self.restart_from(&node, &file);
        }

        self.soon(500..5_000, Planned::SetClockBack(node, by_ms));
    }

    fn strike_slow(&mut self, kind: Trouble, node: NodeId) {
        match kind {
            Trouble::Pauses => {
                let is_long = self.rng.u32(..4) == 0;
                let max_ms = if is_long { 20_000 } else { 3_000 };
                let duration = Duration::from_millis(self.rng.u64(50..max_ms));
                self.pause(&node, duration);
            }
            Trouble::Lags => {
                let cost = Duration::from_micros(self.rng.u64(500..30_000));
                self.lag(&node, cost);
                self.soon(1_000..20_000, Planned::KeepUp(node));
            }
            Trouble::ClockDrift => {
                let max_ppm = if self.rng.u32(..4) == 0 { 100_000 } else { 500 };
                let ppm = self.rng.i64(-max_ppm..max_ppm);
                self.drift_clock(&node, ppm);
                self.soon(1_000..120_000, Planned::RestoreClock(node));
            }
            _ => {
                let by_ms = self.rng.i64(-3_600_000..3_600_000);
                self.jump_clock(&node, by_ms);
            }
        }
    }
}

/// Faults of the network, and the end of all faults.
impl World {
    fn turn_network_bad(&mut self) {
        let previous = self.link;
        self.link = LinkSettings {
            delay: Duration::from_micros(self.rng.u64(100..20_000)),
            jitter_percent: self.rng.u64(..100),
            loss: self.draw_probability(15),
            duplicate: self.draw_probability(10),
            reorder: self.draw_probability(20),
        };

        self.note(&"world", &format!("the network turns bad: {:?}", self.link));
        self.fault(FaultKind::BadLink);
        self.soon(2_000..60_000, Planned::GoodNetwork(previous));
    }

    /// Draws a probability below `max_percent` in 100.
    fn draw_probability(&mut self, max_percent: u32) -> f64 {
        f64::from(self.rng.u32(..max_percent)) / 100.0
    }

    fn any_bad_link(&mut self) -> LinkSettings {
        let probability = self.draw_probability(100);

        let mut link = self.link;
        match self.rng.u32(..4) {
            0 => link.loss = probability,
            1 => link.delay = Duration::from_millis(self.rng.u64(1..400)),
            2 => {
                link.delay = Duration::from_millis(self.rng.u64(1..100));
                link.jitter_percent = 100;
            }
            _ => {
                link.duplicate = probability;
                link.reorder = probability;
            }
        }

        link
    }

    /// Toggles a link, and schedules `remaining` more toggles.
    fn flap(&mut self, from: &NodeId, to: &NodeId, remaining: u32) {
        if remaining.is_multiple_of(2) {
            self.restore_link(from, to);
        } else {
            self.cut(from, to);
        }

        if remaining > 0 {
            let next = Planned::Flap {
                from: from.clone(),
                to: to.clone(),
                left: remaining - 1,
            };
            self.soon(20..4_000, next);
        }
    }

    /// Schedules `action` after a random number of milliseconds from `delay_ms`.
    fn soon(&mut self, delay_ms: Range<u64>, action: Planned) {
        let delay = Duration::from_millis(self.rng.u64(delay_ms));
        self.at(delay, Step::Fault(action));
    }

    fn any_two(&mut self, names: &[NodeId]) -> Option<(NodeId, NodeId)> {
        if names.len() < 2 {
            return None;
        }

        let first = self.rng.usize(..names.len());
        let second = (first + self.rng.usize(1..names.len())) % names.len();
        Some((names[first].clone(), names[second].clone()))
    }

    fn end_troubles(&mut self) {
        self.note(&"world", "troubles end");
        self.calm = true;

        self.heal();
        self.links.clear();
        self.lossy.clear();
        self.behind_nat.clear();

        for pid in 0..self.procs.len() {
            let name = self.procs[pid].id.clone();
            let is_duplicate = self.pid_of(&name) != pid;
            if is_duplicate && self.procs[pid].is_running() {
                self.stop_process(pid);
            }
        }

        for name in self.names.clone() {
            self.set_bandwidth(&name, None);
            if self.is_up(&name) {
                self.lag(&name, Duration::ZERO);
                self.drift_clock(&name, 0);
            }
        }
    }
}
