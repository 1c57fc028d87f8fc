//! Injects faults into links, processes and clocks. Each is counted, since a run without faults
//! proves nothing.

use std::{net::SocketAddr, time::Duration};

use phalanx_proto::{
    NodeId,
    proto::{Protocol, testing::footprint::SavedSlices},
};

use crate::sim::{FaultKind, LinkSettings, Pid, Step, World};

impl World {
    /// Drops all packets from `from` to `to`. The other direction keeps working.
    pub(crate) fn cut(&mut self, from: &NodeId, to: &NodeId) {
        let link = (self.address_of(from), self.address_of(to));
        self.cuts.insert(link);
        self.count_fault(FaultKind::Cut);
    }

    /// Restores the link from `from` to `to`.
    pub(crate) fn restore_link(&mut self, from: &NodeId, to: &NodeId) {
        let link = (self.address_of(from), self.address_of(to));
        self.cuts.remove(&link);
        self.link_overrides.remove(&link);
    }

    /// Overrides the settings of the link from `from` to `to`.
    pub(crate) fn degrade_link(&mut self, from: &NodeId, to: &NodeId, link: LinkSettings) {
        let direction = (self.address_of(from), self.address_of(to));
        self.link_overrides.insert(direction, link);

        self.trace_text(from, &format!("its link to {to} turns bad: {link:?}"));
        self.count_fault(FaultKind::BadLink);
    }

    /// Drops all packets between nodes of different groups. A node in no group reaches every node.
    pub(crate) fn partition(&mut self, groups: &[&[NodeId]]) {
        for (index, group) in groups.iter().enumerate() {
            for other in &groups[index + 1..] {
                self.cut_between(group, other);
            }
        }

        let sizes: Vec<_> = groups.iter().map(|group| group.len()).collect();
        self.trace_text(&"world", &format!("partition {sizes:?}"));
        self.count_fault(FaultKind::Partition);
    }

    fn cut_between(&mut self, group: &[NodeId], other: &[NodeId]) {
        for a in group {
            for b in other {
                let a_address = self.address_of(a);
                let b_address = self.address_of(b);
                self.cuts.insert((a_address, b_address));
                self.cuts.insert((b_address, a_address));
            }
        }
    }

    /// Removes all cuts.
    pub(crate) fn heal(&mut self) {
        if !self.cuts.is_empty() {
            self.cuts.clear();
            self.trace_text(&"world", "healed");
            self.count_fault(FaultKind::Heal);
        }
    }

    /// Puts a node behind its own NAT, and ends its connections. The node can dial, but cannot be
    /// dialled.
    pub(crate) fn put_behind_nat(&mut self, node: &NodeId) {
        self.behind_nat.insert(self.address_of(node));
        self.reset_nat(node);

        self.trace_text(node, "is behind NAT");
        self.count_fault(FaultKind::Nat);
    }

    pub(crate) fn remove_nat(&mut self, node: &NodeId) {
        self.behind_nat.remove(&self.address_of(node));
    }

    /// Makes the node's host lose the fraction `loss` of its packets, in both directions.
    pub(crate) fn set_host_loss(&mut self, node: &NodeId, loss: f64) {
        let address = self.address_of(node);
        self.host_loss.insert(address, loss);

        self.trace_text(node, &format!("loses {loss} of its packets"));
        self.count_fault(FaultKind::HalfConnected);
    }

    pub(crate) fn jump_clock(&mut self, node: &NodeId, by_ms: i64) {
        *self.wall_offsets.entry(node.clone()).or_default() += by_ms;
        self.trace_text(node, &format!("its clock jumps by {by_ms} ms"));

        if self.is_up(node) {
            self.command(self.pid_of(node), Protocol::handle_clock_step);
        }
        self.count_fault(FaultKind::ClockJump);
    }

    /// Sets the drift of the node's monotonic clock; negative is slow.
    pub(crate) fn drift_clock(&mut self, node: &NodeId, drift_ppm: i64) {
        let pid = self.pid_of(node);
        self.procs[pid].clock.set_drift(self.now, drift_ppm);
        // The scheduled wake-up was computed with the old drift.
        self.procs[pid].wake_at = None;
        self.wake(pid);

        self.trace_text(node, &format!("its clock runs {drift_ppm} ppm fast"));
        self.count_fault(FaultKind::ClockDrift);
    }

    /// Sets the time that the process takes for each input.
    pub(crate) fn set_input_cost(&mut self, node: &NodeId, cost: Duration) {
        let pid = self.pid_of(node);
        self.procs[pid].input_cost = cost;

        self.trace_text(node, &format!("takes {cost:?} for each input"));
        self.count_fault(FaultKind::Lag);
    }

    /// Stops the process without notifying its peers. Its host is silent too, as after a power
    /// loss.
    pub(crate) fn crash(&mut self, node: &NodeId) {
        let pid = self.pid_of(node);
        self.trace_text(node, "crashes");

        self.stop_process(pid);

        let epoch = self.procs[pid].core.local_node().epoch;
        self.checks.on_crash(node, epoch);
        self.count_fault(FaultKind::Crash);
    }

    /// Starts a new process with the node's id and address and a new epoch. It has no state, unless
    /// the node has a disk.
    pub(crate) fn restart(&mut self, node: &NodeId) {
        if self.nodes_with_disk.contains(node) {
            let file = self.state_file(node);
            return self.restart_from(node, &file);
        }

        self.restart_empty(node);
    }

    /// The state file that the node's latest process would write now.
    pub(crate) fn state_file(&self, node: &NodeId) -> SavedSlices {
        let now = self.process_now(self.pid_of(node));
        self.process(node).core.save(now)
    }

    /// Restarts a node with a state file of any age.
    pub(crate) fn restart_from(&mut self, node: &NodeId, file: &SavedSlices) {
        self.restart_empty(node);
        self.command(self.pid_of(node), |core, now| core.load(file, now));

        // A wrong clock lets a restored tombstone be collected early, and a peer may then send it
        // again.
        for state_type in self.types.clone() {
            self.checks.on_relearn(self.pid_of(node), &state_type);
        }
        self.count_fault(FaultKind::OldFile);
    }

    fn restart_empty(&mut self, node: &NodeId) {
        let pid = self.pid_of(node);
        if self.procs[pid].is_running() {
            self.crash(node);
        }

        let address = self.procs[pid].address;
        let mut seeds = self.seed_addresses();
        seeds.retain(|seed| *seed != address);
        self.restart_with(node, seeds);
    }

    /// Restarts a stopped node with the given seeds.
    pub(crate) fn restart_with(&mut self, node: &NodeId, seeds: Vec<SocketAddr>) {
        let address = self.address_of(node);
        self.count_fault(FaultKind::Restart);
        self.checks.on_restart(node);
        self.start_process(node.clone(), address, seeds);
    }

    /// Suspends the process: its inputs queue up and its timers fire late.
    pub(crate) fn pause(&mut self, node: &NodeId, duration: Duration) {
        let pid = self.pid_of(node);
        self.procs[pid].paused = true;

        self.trace_text(node, "pauses");
        self.count_fault(FaultKind::Pause);
        self.schedule(duration, Step::Resume(pid));
    }

    /// Makes the node leave. Its process stops once the core reports that the leave has spread.
    pub(crate) fn leave(&mut self, node: &NodeId) {
        let pid = self.pid_of(node);
        self.trace_text(node, "leaves");
        self.count_fault(FaultKind::Leave);
        self.checks.on_leave(node);

        self.procs[pid].leaving = true;
        self.command(pid, Protocol::leave);
    }

    pub(crate) fn count_fault(&mut self, kind: FaultKind) {
        *self.fault_counts.entry(kind).or_default() += 1;
    }

    pub(crate) fn fault_count(&self, kind: FaultKind) -> u64 {
        self.fault_counts.get(&kind).copied().unwrap_or(0)
    }

    /// Resumes a paused process: timers first, as in the driver, then queued inputs.
    pub(crate) fn resume(&mut self, pid: Pid) {
        let was_paused = std::mem::replace(&mut self.procs[pid].paused, false);
        if !was_paused || !self.procs[pid].running {
            return;
        }

        let name = self.procs[pid].id.clone();
        self.trace_text(&name, "resumes");

        self.wake(pid);
        for input in std::mem::take(&mut self.procs[pid].inbox) {
            self.feed(pid, input);
        }
    }
}
