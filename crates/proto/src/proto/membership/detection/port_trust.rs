//! Learns whether a refusal at a member's address is evidence, by probing the port while the member
//! is known to be running. A NAT or a firewall may refuse every new flow, and each pause behind it
//! would look like a killed process.

use std::{collections::VecDeque, time::Duration};

use super::closed_port::{self, PortChecks};
use crate::NodeId;
use crate::proto::membership::table::members::PortTrust;
use crate::proto::{Context, Now, Protocol, Timer};
use crate::wire::{Packet, kind};

/// The interval between tests, each of which needs a socket.
const TEST_INTERVAL: Duration = Duration::from_millis(10);
/// The maximum number of probes of a silent port per connection. It bounds the cost of a firewall
/// that drops them.
const ATTEMPTS_MAX: usize = 3;

/// Tests of ports, one at a time. Invariant: `Timer::PortTest` is set while any is queued.
#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct PortTests {
    /// The members to test, and the number of probes that each has had.
    queue: VecDeque<(NodeId, usize)>,
    /// The member under test, and the number of the probe.
    running: Option<(NodeId, u64)>,
    /// This node is about to pass its own port to another process.
    is_handing_over: bool,
}

impl PortTests {
    pub(in crate::proto) fn schedule(&mut self, cx: &mut Context, id: &NodeId) {
        if !cx.needs_port_test(id) || self.is_queued(id) {
            return;
        }

        self.queue.push_back((id.clone(), 0));
        if self.running.is_none() {
            let start_at = cx.now.time + TEST_INTERVAL;
            cx.io.timers.set_at_latest(Timer::PortTest, start_at);
        }
    }

    fn is_queued(&self, id: &NodeId) -> bool {
        self.queue.iter().any(|(queued_id, _)| queued_id == id)
    }

    /// Informs a peer if this node is passing its port to another process. Otherwise the closed
    /// port would look like a kill.
    pub(in crate::proto) fn send_hand_over(&self, cx: &mut Context, peer: &NodeId) {
        if self.is_handing_over {
            let mut packet = Packet::new();
            packet.push_raw(kind::HANDING_OVER, &[]);
            cx.send(peer, packet);
        }
    }

    /// Probes the next port in the queue. `checks` numbers the probe, since its own probes get the
    /// same kind of answer.
    pub(in crate::proto) fn test_next(&mut self, cx: &mut Context, checks: &mut PortChecks) {
        self.running = None;

        while let Some((id, attempts)) = self.queue.pop_front() {
            if attempts >= ATTEMPTS_MAX || !cx.needs_port_test(&id) {
                continue;
            }

            let probe_number = checks.next_probe_number();
            closed_port::probe_port(cx, &id, probe_number);
            self.queue.push_back((id.clone(), attempts + 1));
            self.running = Some((id, probe_number));

            let deadline = cx.now.time + cx.config.ping_timeout;
            cx.io.timers.set(Timer::PortTest, deadline);
            return;
        }
    }

    /// Ends the running test if it has this probe number. Returns whether it did.
    pub(super) fn end(&mut self, cx: &mut Context, probe_number: u64) -> bool {
        let is_running = matches!(self.running, Some((_, number)) if number == probe_number);
        if !is_running {
            return false;
        }

        self.running = None;
        let next_test_at = cx.now.time + TEST_INTERVAL;
        cx.io.timers.set(Timer::PortTest, next_test_at);
        true
    }
}

impl Context {
    pub(super) fn on_port_test_result(&mut self, id: &NodeId, is_open: bool) {
        if !self.needs_port_test(id) {
            return;
        }

        let trust = if is_open {
            PortTrust::Reliable
        } else {
            PortTrust::Unreliable
        };
        self.members.update_local(id, |member| {
            member.port_trust = trust;
        });
    }

    fn needs_port_test(&self, id: &NodeId) -> bool {
        if !self.config.port_probes {
            return false;
        }
        let Some(member) = self.members.get(id) else {
            return false;
        };

        member.is_live() && member.is_connected && member.port_trust == PortTrust::Untested
    }
}

impl Protocol {
    /// Discards all that is known of a member's port, because it has restarted or moved.
    pub(in crate::proto) fn retest_port(&mut self, id: &NodeId) {
        self.swim.end_port_check(&mut self.cx, id);

        let tests = &mut self.swim.port_tests;
        if matches!(&tests.running, Some((tested_id, _)) if tested_id == id) {
            tests.running = None;
        }

        self.cx.members.update_local(id, |member| {
            member.port_trust = PortTrust::Untested;
        });
        self.swim.port_tests.schedule(&mut self.cx, id);
    }

    /// Informs the connected peers that this node's port will be closed until the next process
    /// opens it.
    pub fn announce_hand_over(&mut self, now: Now) {
        self.enter(now);
        self.swim.port_tests.is_handing_over = true;

        for peer in self.cx.members.ids_where(|member| member.is_connected) {
            self.swim.port_tests.send_hand_over(&mut self.cx, &peer);
        }
    }
}
