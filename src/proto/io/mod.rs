//! The core's side of the host: outputs, timers, random numbers and counters. Parts are handed it to act.

pub(super) mod counters;
#[cfg(feature = "metrics")]
pub(super) mod samples;

use std::{collections::VecDeque, time::Duration};

use serde::Serialize;

use crate::proto::{Members, Now, Output, ProtoCounters, Time, timers::Timers};
use crate::wire::Packet;
use crate::{ClusterEvent, EventData, EventKind, NodeId};

#[derive(Clone, Debug)]
pub(super) struct Io {
    pub(super) outputs: VecDeque<Output>,
    pub(super) timers: Timers,
    pub(super) rng: fastrand::Rng,
    pub(super) counters: ProtoCounters,
    /// The time of the latest input.
    pub(super) entered: Time,
    /// The oldest and newest wire version that this node speaks.
    versions: (u16, u16),
}

/// The core's side of the host while a part deals with one peer.
pub(super) struct PeerIo<'a> {
    pub(super) io: &'a mut Io,
    pub(super) members: &'a Members,
    pub(super) id: &'a NodeId,
}

impl PeerIo<'_> {
    pub(super) fn send_part(&mut self, kind: u8, body: &impl Serialize) {
        self.io.send_part(self.members, self.id, kind, body);
    }
}

impl Io {
    pub(super) fn new(rng: fastrand::Rng, versions: (u16, u16), now: Time) -> Self {
        Self {
            outputs: VecDeque::new(),
            timers: Timers::default(),
            rng,
            counters: ProtoCounters::default(),
            entered: now,
            versions,
        }
    }

    pub(super) fn peer<'a>(&'a mut self, members: &'a Members, id: &'a NodeId) -> PeerIo<'a> {
        PeerIo { io: self, members, id }
    }

    /// A random part of `span`.
    pub(super) fn jitter(&mut self, span: Duration) -> Duration {
        let micros = u64::try_from(span.as_micros()).unwrap_or(u64::MAX);
        Duration::from_micros(self.rng.u64(0..=micros))
    }

    pub(super) fn send(&mut self, members: &Members, to: &NodeId, packet: Packet) {
        let packet = self.with_version(members, to, packet);
        self.counters.messages_sent += 1;
        self.counters.bytes_sent += packet.len() as u64;
        self.outputs.push_back(Output::Send { to: to.clone(), bytes: packet.into_bytes() });
    }

    pub(super) fn send_part(&mut self, members: &Members, to: &NodeId, kind: u8, body: &impl Serialize) {
        self.send(members, to, Packet::of(kind, body));
    }

    /// Sets a packet to the newest wire version that its receiver speaks.
    pub(super) fn with_version(&self, members: &Members, to: &NodeId, mut packet: Packet) -> Packet {
        packet.set_version(self.version_with(members, to));
        #[cfg(test)]
        super::testing::next_version::write(&mut packet);
        packet
    }

    /// The newest wire version shared with a peer; the oldest if not connected, as it may return as an older build.
    pub(super) fn version_with(&self, members: &Members, peer: &NodeId) -> u8 {
        let (oldest, newest) = self.versions;
        let linked = members.get(peer).filter(|member| member.linked);
        u8::try_from(linked.map_or(oldest, |member| member.speaks.clamp(oldest, newest))).unwrap_or(u8::MAX)
    }

    pub(super) fn event_data(&mut self, kind: EventKind, id: Option<NodeId>, data: EventData, now: Now) {
        self.outputs.push_back(Output::Event(ClusterEvent::new(kind, id, now.wall(), data)));
    }
}
