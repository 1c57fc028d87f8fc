//! Draws a fault schedule from the sim seed: first a subset of the kinds, so that rare combinations
//! occur (swarm testing, Groce et al., 2012), then their times. The affected nodes are drawn when a
//! fault is injected.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use phalanx_proto::{NodeId, NodeStatus};

use super::fault_kinds::{FAULT_INTERVALS, FaultAction, ScheduledFault};
use crate::sim::{FaultKind, LinkSettings, Step, World};

/// Kinds with which a leave may go unnoticed, and look like a death.
const FAULTS_THAT_HIDE_LEAVES: [ScheduledFault; 12] = [
    ScheduledFault::BadNetwork,
    ScheduledFault::BadLinks,
    ScheduledFault::Flapping,
    ScheduledFault::OneWayCuts,
    ScheduledFault::PartialCuts,
    ScheduledFault::Partitions,
    ScheduledFault::HalfConnected,
    ScheduledFault::Crashes,
    ScheduledFault::Pauses,
    ScheduledFault::Lags,
    ScheduledFault::Nats,
    ScheduledFault::SlowLinks,
];

const JOINS_MAX: usize = 8;
/// The minimum number of kinds in a random schedule.
const KINDS_MIN: usize = 2;

const MS_PER_SECOND: u64 = 1_000;
const HOUR_MS: i64 = 3_600_000;

impl World {
    /// Draws kinds of faults and schedules them over `duration`. At its end, cuts, bad links, lags
    /// and drift are removed.
    pub(crate) fn schedule_random_faults(
        &mut self,
        duration: Duration,
    ) -> BTreeSet<ScheduledFault> {
        let mut kinds = BTreeSet::new();
        while kinds.len() < KINDS_MIN {
            let percent = self.rng.u32(15..60);
            kinds = self.draw_subset(ScheduledFault::all(), percent);
        }

        self.schedule_faults(&kinds, duration);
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
    pub(crate) fn schedule_faults(&mut self, kinds: &BTreeSet<ScheduledFault>, duration: Duration) {
        let is_scheduled = |kind| kinds.contains(kind);
        if FAULTS_THAT_HIDE_LEAVES.iter().any(is_scheduled) {
            self.checks.allow_lost_leaves();
        }

        let end_ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        for (kind, interval_secs) in FAULT_INTERVALS {
            if !kinds.contains(&kind) {
                continue;
            }

            // Each kind occurs at least once, in the first quarter.
            let first_quarter_ms = end_ms / 4;
            let mut time_ms = self.rng.u64(..first_quarter_ms);
            while time_ms < end_ms {
                let step = Step::Fault(FaultAction::Inject(kind));
                self.schedule(Duration::from_millis(time_ms), step);

                let mean_interval_ms = interval_secs * MS_PER_SECOND;
                time_ms += self.rng.u64(1..2 * mean_interval_ms);
            }
        }

        self.faults_ended = false;
        self.joins_remaining = JOINS_MAX;
        self.trace_text(&"world", &format!("troubles: {kinds:?}"));
        self.schedule(duration, Step::Fault(FaultAction::End));
    }

    pub(crate) fn run_fault_action(&mut self, action: FaultAction) {
        match action {
            // No new fault begins once the schedule has ended.
            FaultAction::Inject(_)
            | FaultAction::Flap { .. }
            | FaultAction::Restart(_)
            | FaultAction::RestartRunning(_)
            | FaultAction::RestartFromFile(..)
                if self.faults_ended => {}
            FaultAction::Inject(kind) => self.inject_fault(kind),
            FaultAction::RestoreLink(from, to) => self.restore_link(&from, &to),
            FaultAction::Flap {
                from,
                to,
                remaining,
            } => self.flap(&from, &to, remaining),
            FaultAction::Heal => self.heal(),
            FaultAction::RestoreHost(node) => self.set_host_loss(&node, 0.0),
            FaultAction::RemoveNat(node) => self.remove_nat(&node),
            FaultAction::SetClockBack(node, by_ms) => self.jump_clock(&node, -by_ms),
            FaultAction::RestartFromFile(node, file) => {
                if !self.process(&node).leaving {
                    self.restart_from(&node, &file);
                }
            }
            FaultAction::RestoreBandwidth(node) => self.set_bandwidth(&node, None),
            FaultAction::EndLag(node) => self.set_input_cost(&node, Duration::ZERO),
            FaultAction::RestoreClock(node) => self.drift_clock(&node, 0),
            FaultAction::Restart(node) => {
                if !self.is_up(&node) {
                    self.restart(&node);
                }
            }
            FaultAction::RestartRunning(node) => {
                if self.is_up(&node) && !self.process(&node).leaving {
                    self.restart(&node);
                }
            }
            FaultAction::StopDuplicate(pid) => {
                if self.procs[pid].is_running() {
                    self.stop_process(pid);
                }
            }
            FaultAction::RestoreNetwork(link) => self.link = link,
            FaultAction::End => self.end_faults(),
        }
    }

    fn inject_fault(&mut self, kind: ScheduledFault) {
        let live = self.live();
        let is_majority_live = live.len() * 2 > self.names.len();
        let would_leave_a_pair = live.len() > 2;
        let can_lose_node = is_majority_live && would_leave_a_pair;
        let Some((node, peer)) = self.draw_two_nodes(&live) else {
            return;
        };

        match kind {
            ScheduledFault::Crashes | ScheduledFault::LostEpochs | ScheduledFault::Leaves
                if can_lose_node =>
            {
                self.inject_stop(kind, node);
            }
            ScheduledFault::Pauses
            | ScheduledFault::Lags
            | ScheduledFault::ClockDrift
            | ScheduledFault::ClockJumps => {
                self.inject_timing_fault(kind, node);
            }
            ScheduledFault::BadNetwork => self.degrade_network(),
            ScheduledFault::BadLinks => {
                let link = self.draw_bad_link();
                self.degrade_link(&node, &peer, link);
                self.schedule_action(1..40_000, FaultAction::RestoreLink(node, peer));
            }
            ScheduledFault::Flapping => {
                let remaining = self.rng.u32(3..20);
                self.flap(&node, &peer, remaining);
            }
            ScheduledFault::OneWayCuts => {
                self.cut(&node, &peer);
                self.schedule_action(500..40_000, FaultAction::RestoreLink(node, peer));
            }
            ScheduledFault::PartialCuts => {
                self.cut(&node, &peer);
                self.cut(&peer, &node);
                let reverse = FaultAction::RestoreLink(peer.clone(), node.clone());
                self.schedule_action(500..60_000, FaultAction::RestoreLink(node, peer));
                self.schedule_action(500..60_000, reverse);
            }
            ScheduledFault::Partitions if self.cuts.is_empty() => self.partition_randomly(),
            ScheduledFault::HalfConnected => {
                let loss_percent = self.rng.u32(20..95);
                let loss = f64::from(loss_percent) / 100.0;
                self.set_host_loss(&node, loss);
                self.schedule_action(1_000..60_000, FaultAction::RestoreHost(node));
            }
            ScheduledFault::Nats => {
                self.put_behind_nat(&node);
                self.schedule_action(5_000..120_000, FaultAction::RemoveNat(node));
            }
            ScheduledFault::SlowLinks => {
                let bytes_per_second = self.rng.u64(16_000..250_000);
                self.set_bandwidth(&node, Some(bytes_per_second));
                self.schedule_action(5_000..120_000, FaultAction::RestoreBandwidth(node));
            }
            ScheduledFault::ClockSteps => self.step_clock(node),
            ScheduledFault::OldFiles if !self.nodes_with_disk.contains(&node) => {
                let file = self.state_file(&node);
                self.schedule_action(1_000..300_000, FaultAction::RestartFromFile(node, file));
            }
            ScheduledFault::RestartStorms => {
                for node in live {
                    let is_in_storm = self.rng.u32(..10) < 7;
                    if is_in_storm {
                        self.schedule_action(0..5_000, FaultAction::RestartRunning(node));
                    }
                }
            }
            ScheduledFault::Joins if self.joins_remaining > 0 => {
                self.joins_remaining -= 1;
                self.start(1);
                self.count_fault(FaultKind::Join);
            }
            ScheduledFault::Twins => {
                let duplicate = self.start_duplicate(&node);
                self.count_fault(FaultKind::Twin);
                self.schedule_action(1_000..30_000, FaultAction::StopDuplicate(duplicate));
            }
            ScheduledFault::Forgets => self.forget_dead_member(&node),
            // The guards above have ruled these faults out for now.
            ScheduledFault::Partitions
            | ScheduledFault::Crashes
            | ScheduledFault::LostEpochs
            | ScheduledFault::Joins
            | ScheduledFault::OldFiles
            | ScheduledFault::Leaves => {}
        }
    }

    fn partition_randomly(&mut self) {
        let mut names = self.names.clone();
        self.rng.shuffle(&mut names);
        let first_len = self.rng.usize(1..names.len());
        let (first, second) = names.split_at(first_len);

        self.partition(&[first, second]);
        self.schedule_action(2_000..60_000, FaultAction::Heal);
    }

    /// Makes `node` forget the first stopped member that it sees as dead.
    fn forget_dead_member(&mut self, node: &NodeId) {
        let dead_member = self.names.iter().find(|member| {
            !self.is_up(member) && self.status(node, member) == Some(NodeStatus::Dead)
        });

        if let Some(member) = dead_member.cloned() {
            self.forget(node, &member);
            self.count_fault(FaultKind::Forget);
        }
    }
}

/// Faults of one process.
impl World {
    /// Stops a node by a crash or a leave, and usually schedules its restart.
    fn inject_stop(&mut self, kind: ScheduledFault, node: NodeId) {
        match kind {
            ScheduledFault::Crashes => {
                self.kill_or_crash(&node);
                let stays_down = self.rng.u32(..10) == 0;
                if !stays_down {
                    self.schedule_action(100..60_000, FaultAction::Restart(node));
                }
            }
            ScheduledFault::LostEpochs => {
                self.crash(&node);
                let behind_ms = self.rng.i64(1..2 * HOUR_MS);
                self.jump_clock(&node, -behind_ms);
                self.schedule_action(100..20_000, FaultAction::Restart(node));
            }
            _ => {
                self.leave(&node);
                if self.rng.bool() {
                    self.schedule_action(3_000..60_000, FaultAction::Restart(node));
                }
            }
        }
    }

    /// Sets a node's wall clock far ahead, and schedules its correction.
    fn step_clock(&mut self, node: NodeId) {
        const TEN_YEARS_MS: i64 = 10 * 365 * 24 * HOUR_MS;

        // An hour is a 24th of `tombstone_ttl`, which some scenarios shorten to simulate a day.
        let hour_ms = i64::try_from(self.settings.tombstone_ttl.as_millis() / 24).unwrap_or(0);
        // The clock is wrong from boot, so that the node restarts with it, or steps while the node
        // runs.
        let (is_at_boot, by_ms) = match self.rng.u32(..3) {
            0 => (true, 12 * hour_ms),
            1 => (false, 2 * hour_ms),
            _ => (false, TEN_YEARS_MS),
        };

        // Repeated steps must not add up to more than a day, the limit by which clocks may differ.
        let offset = self.wall_offsets.get(&node);
        if offset.is_some_and(|offset| *offset > hour_ms) {
            return;
        }

        self.checks.on_forget(&node); // its epoch may decrease after the correction
        let file = if is_at_boot {
            Some(self.state_file(&node))
        } else {
            None
        };
        self.jump_clock(&node, by_ms);
        if let Some(file) = file {
            self.restart_from(&node, &file);
        }

        self.schedule_action(500..5_000, FaultAction::SetClockBack(node, by_ms));
    }

    fn inject_timing_fault(&mut self, kind: ScheduledFault, node: NodeId) {
        match kind {
            ScheduledFault::Pauses => {
                let is_long = self.rng.u32(..4) == 0;
                let max_ms = if is_long { 20_000 } else { 3_000 };
                let duration = Duration::from_millis(self.rng.u64(50..max_ms));
                self.pause(&node, duration);
            }
            ScheduledFault::Lags => {
                let cost = Duration::from_micros(self.rng.u64(500..30_000));
                self.set_input_cost(&node, cost);
                self.schedule_action(1_000..20_000, FaultAction::EndLag(node));
            }
            ScheduledFault::ClockDrift => {
                let is_extreme = self.rng.u32(..4) == 0;
                let max_ppm = if is_extreme { 100_000 } else { 500 };
                let ppm = self.rng.i64(-max_ppm..max_ppm);
                self.drift_clock(&node, ppm);
                self.schedule_action(1_000..120_000, FaultAction::RestoreClock(node));
            }
            _ => {
                let by_ms = self.rng.i64(-HOUR_MS..HOUR_MS);
                self.jump_clock(&node, by_ms);
            }
        }
    }
}

/// Faults of the network, and the end of all faults.
impl World {
    fn degrade_network(&mut self) {
        let previous = self.link;
        self.link = LinkSettings {
            delay: Duration::from_micros(self.rng.u64(100..20_000)),
            jitter_percent: self.rng.u64(..100),
            loss: self.draw_probability(15),
            duplicate: self.draw_probability(10),
            reorder: self.draw_probability(20),
        };

        self.trace_text(&"world", &format!("the network turns bad: {:?}", self.link));
        self.count_fault(FaultKind::BadLink);
        self.schedule_action(2_000..60_000, FaultAction::RestoreNetwork(previous));
    }

    /// Draws a probability below `max_percent` in 100.
    fn draw_probability(&mut self, max_percent: u32) -> f64 {
        f64::from(self.rng.u32(..max_percent)) / 100.0
    }

    fn draw_bad_link(&mut self) -> LinkSettings {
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
        // The link is up at even counts, so the last toggle restores it.
        if remaining.is_multiple_of(2) {
            self.restore_link(from, to);
        } else {
            self.cut(from, to);
        }

        if remaining > 0 {
            let next = FaultAction::Flap {
                from: from.clone(),
                to: to.clone(),
                remaining: remaining - 1,
            };
            self.schedule_action(20..4_000, next);
        }
    }

    /// Schedules `action` after a random number of milliseconds from `delay_ms`.
    fn schedule_action(&mut self, delay_ms: Range<u64>, action: FaultAction) {
        let delay = Duration::from_millis(self.rng.u64(delay_ms));
        self.schedule(delay, Step::Fault(action));
    }

    fn draw_two_nodes(&mut self, names: &[NodeId]) -> Option<(NodeId, NodeId)> {
        if names.len() < 2 {
            return None;
        }

        let first = self.rng.usize(..names.len());
        // The offset is never zero, so the nodes differ.
        let offset = self.rng.usize(1..names.len());
        let second = (first + offset) % names.len();
        Some((names[first].clone(), names[second].clone()))
    }

    fn end_faults(&mut self) {
        self.trace_text(&"world", "troubles end");
        self.faults_ended = true;

        self.heal();
        self.link_overrides.clear();
        self.host_loss.clear();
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
                self.set_input_cost(&name, Duration::ZERO);
                self.drift_clock(&name, 0);
            }
        }
    }
}
