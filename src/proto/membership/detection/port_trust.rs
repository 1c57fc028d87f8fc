//! Learns whether a refusal at a member's address is evidence, by probing the port while the member is known to run. A
//! NAT or a firewall may refuse every new flow, and each pause behind it would look like a killed process.

use std::{collections::VecDeque, time::Duration};

use crate::{
    NodeId,
    proto::{Now, Protocol, membership::table::members::PortTrust, timers::Timer},
    wire::{codec::Packet, message::kind},
};

/// The pause between tests, each of which takes a socket.
const TEST_EVERY: Duration = Duration::from_millis(10);
/// Probes of a silent port per connection.
const TRIES: usize = 3;

/// Tests of ports, one at a time. Invariant: `Timer::PortTest` is set while any is due.
#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct PortTests {
    /// Members, and the probes that each has had.
    due: VecDeque<(NodeId, usize)>,
    /// The member under test, and the number of the probe.
    running: Option<(NodeId, u64)>,
}

impl Protocol {
    pub(in crate::proto) fn plan_port_test(&mut self, id: &NodeId, now: Now) {
        if self.needs_port_test(id) && self.swim.port_tests.due.iter().all(|(due, _)| due != id) {
            self.swim.port_tests.due.push_back((id.clone(), 0));
            if self.swim.port_tests.running.is_none() {
                self.io.timers.set_by(Timer::PortTest, now.time + TEST_EVERY);
            }
        }
    }

    fn needs_port_test(&self, id: &NodeId) -> bool {
        self.config.port_probes
            && self.members.get(id).is_some_and(|m| m.is_live() && m.linked && m.port == PortTrust::Untested)
    }

    pub(in crate::proto) fn test_next_port(&mut self, now: Now) {
        self.swim.port_tests.running = None;
        while let Some((id, tries)) = self.swim.port_tests.due.pop_front() {
            if tries < TRIES && self.needs_port_test(&id) {
                let probe = self.swim.ports.next_probe();
                self.probe_port(&id, probe);
                self.swim.port_tests.due.push_back((id.clone(), tries + 1));
                self.swim.port_tests.running = Some((id, probe));
                return self.io.timers.set(Timer::PortTest, now.time + self.config.ping_timeout);
            }
        }
    }

    pub(super) fn on_port_tested(&mut self, id: &NodeId, probe: u64, is_open: bool, now: Now) {
        if self.swim.port_tests.running.take_if(|(_, running)| *running == probe).is_none() {
            return;
        }
        if self.needs_port_test(id) {
            let trust = if is_open { PortTrust::Answers } else { PortTrust::Misleads };
            self.members.note(id, |member| member.port = trust);
        }
        self.io.timers.set(Timer::PortTest, now.time + TEST_EVERY);
    }

    /// Discards all that is known of a member's port, because it has restarted or moved.
    pub(in crate::proto) fn retest_port(&mut self, id: &NodeId, now: Now) {
        self.end_port_check(id);
        self.swim.port_tests.running.take_if(|(running, _)| running == id);
        self.members.note(id, |member| member.port = PortTrust::Untested);
        self.plan_port_test(id, now);
    }

    /// Ignores refusals at a member's address until it restarts or moves.
    pub(in crate::proto) fn distrust_port(&mut self, id: &NodeId) {
        self.members.note(id, |member| member.port = PortTrust::Misleads);
        self.end_port_check(id);
    }

    /// Informs the connected peers that this node's port will be closed until the next process opens it.
    #[cfg_attr(not(unix), allow(dead_code, reason = "the hand-over needs a Unix socket"))]
    pub(crate) fn announce_hand_over(&mut self, now: Now) {
        self.enter(now);
        for peer in self.members.ids_where(|member| member.linked) {
            let mut packet = Packet::new();
            packet.push_raw(kind::HANDING_OVER, &[]);
            self.io.send(&self.members, &peer, packet);
        }
    }
}
