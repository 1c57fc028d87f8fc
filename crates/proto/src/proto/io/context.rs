//! The context that all parts of the core share: the interface to the host, the member table, the
//! settings and the time.

use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;

use super::Io;
use crate::proto::{Members, Now, Output, ProtocolConfig, Timer};
use crate::wire::Packet;
use crate::{ClusterEvent, EventData, EventKind, NodeId};

/// The maximum length of a bundle of parts, which fits in any datagram.
const BUNDLE_LEN: usize = 1_000;

/// The state that all parts share. A rule that needs only one of the fields takes that field.
#[derive(Clone, Debug)]
pub(in crate::proto) struct Context {
    pub(in crate::proto) io: Io,
    pub(in crate::proto) members: Members,
    pub(in crate::proto) config: ProtocolConfig,
    /// The clocks at the input that is being handled. Each entry point sets it through
    /// `Protocol::enter`.
    pub(in crate::proto) now: Now,
    /// The reading of the wall clock from which probe periods are counted; 0 outside a simulation.
    pub(in crate::proto) schedule_origin_ms: u64,
}

impl Context {
    pub(in crate::proto) fn send(&mut self, to: &NodeId, packet: Packet) {
        let bytes = self.seal(to, packet);
        self.io.outputs.push_back(Output::Send {
            to: to.clone(),
            bytes,
        });
    }

    pub(in crate::proto) fn send_on_stream(&mut self, to: &NodeId, packet: Packet) {
        let bytes = self.seal(to, packet);
        self.io.outputs.push_back(Output::SendOnStream {
            to: to.clone(),
            bytes,
        });
    }

    /// Finishes a packet for its receiver, and counts it as sent.
    fn seal(&mut self, to: &NodeId, packet: Packet) -> Bytes {
        let packet = self.with_version(to, packet);
        self.io.counters.messages_sent += 1;
        self.io.counters.bytes_sent += packet.len() as u64;
        packet.into_bytes()
    }

    pub(in crate::proto) fn send_part(&mut self, to: &NodeId, kind: u8, body: &impl Serialize) {
        self.send(to, Packet::with_part(kind, body));
    }

    /// Sends a small part in one packet with the others that this input has for the same peer.
    pub(in crate::proto) fn send_bundled(&mut self, to: &NodeId, kind: u8, body: &impl Serialize) {
        let packet = Packet::with_part(kind, body);
        let Some(bundle) = self.io.bundles.get_mut(to) else {
            self.io.bundles.insert(to.clone(), packet);
            return;
        };

        if bundle.len() + packet.len() <= BUNDLE_LEN {
            bundle.push_parts(&packet.into_parts());
        } else {
            let full_bundle = std::mem::replace(bundle, packet);
            self.send(to, full_bundle);
        }
    }

    /// Dequeues the next output. The bundles come last.
    pub(in crate::proto) fn next_output(&mut self) -> Option<Output> {
        if self.io.outputs.is_empty()
            && let Some((to, bundle)) = self.io.bundles.pop_first()
        {
            self.send(&to, bundle);
        }

        self.io.outputs.pop_front()
    }

    /// Sets a packet to the newest wire version that its receiver speaks.
    pub(in crate::proto) fn with_version(&self, to: &NodeId, mut packet: Packet) -> Packet {
        packet.set_version(self.version_with(to));
        #[cfg(any(test, feature = "test-hooks"))]
        crate::proto::testing::next_version::write(&mut packet);
        packet
    }

    /// The newest wire version shared with a peer; the oldest if not connected, as it may return as
    /// an older build.
    pub(in crate::proto) fn version_with(&self, peer: &NodeId) -> u8 {
        let (oldest, newest) = self.io.versions;
        let version = match self.members.get(peer) {
            Some(member) if member.is_connected => member.wire_version.clamp(oldest, newest),
            _ => oldest,
        };

        u8::try_from(version).unwrap_or(u8::MAX)
    }

    /// Schedules the next gossip tick. Ticks without work are skipped, so that an idle node sleeps.
    /// The others keep their phase, or all nodes would tick together after an update.
    pub(in crate::proto) fn plan_gossip(&mut self) {
        if self.io.timers.deadline(&Timer::Gossip).is_some() {
            return;
        }

        let interval = self.config.gossip_interval;
        let since_tick = self.now.time.since(self.io.last_gossip);
        let phase_micros = since_tick.as_micros() % interval.as_micros().max(1);
        let phase = Duration::from_micros(phase_micros.try_into().unwrap_or(u64::MAX));

        let next_tick = self.now.time + interval.saturating_sub(phase);
        self.io.timers.set(Timer::Gossip, next_tick);
    }

    pub(in crate::proto) fn emit_event(
        &mut self,
        kind: EventKind,
        id: Option<NodeId>,
        data: EventData,
    ) {
        let event = ClusterEvent::new(kind, id, self.now.wall(), data);
        self.io.outputs.push_back(Output::Event(event));
    }
}
