//! Counts the packets of this node's flows without the table's lock.
//!
//! The state machine grants a *lease* for a flow that this node owns: a time and a number of
//! packets within which none of its rules applies. It revokes the lease, and collects the counts,
//! before it changes the flow or bases a decision on its packets. So no rule of ownership is
//! repeated here.

use std::{net::SocketAddr, sync::Mutex, time::SystemTime};

use phalanx_node::util::{clock, sync::lock};

use super::{
    compact_time::CompactTime,
    flow::{Flow, FlowKey},
    shards::{FlowRows, HashedKey, KeyHasher},
};
use crate::lb::live_nodes::MonoTime;

/// Enough shards that threads seldom contend. At a million flows, growing one takes about 0.1 ms.
const SHARDS: usize = 256;

pub(crate) struct FlowLeases {
    shards: Vec<LeaseShard>,
    hasher: KeyHasher,
}

/// Aligned, so that two locks share no cache line.
#[derive(Default)]
#[repr(align(64))]
struct LeaseShard(Mutex<FlowRows<FlowLease>>);

#[derive(Clone, Copy)]
pub(super) struct FlowLease {
    backend: Option<SocketAddr>,
    expires_at: CompactTime,
    packets_max: u64,
    packets: u64,
    bytes: u64,
    /// The time of the last packet, by both clocks.
    last_packet: Option<(CompactTime, SystemTime)>,
}

impl FlowLease {
    pub(super) fn new(backend: Option<SocketAddr>, expires_at: MonoTime, packets_max: u64) -> Self {
        Self {
            backend,
            expires_at: expires_at.into(),
            packets_max,
            packets: 0,
            bytes: 0,
            last_packet: None,
        }
    }

    pub(super) const fn backend(&self) -> Option<SocketAddr> {
        self.backend
    }

    /// Adds the counts to the flow. Returns the time of the last packet, if there was any.
    pub(super) fn add_to(&self, flow: &mut Flow) -> Option<MonoTime> {
        let (monotonic_time, wall_time) = self.last_packet?;

        flow.packets = flow.packets.saturating_add(self.packets);
        flow.bytes = flow.bytes.saturating_add(self.bytes);
        flow.last_seen = wall_time;
        Some(monotonic_time.get())
    }
}

impl FlowLeases {
    pub(super) fn new(salt: u64) -> Self {
        let shards = std::iter::repeat_with(LeaseShard::default).take(SHARDS);
        Self {
            shards: shards.collect(),
            hasher: KeyHasher::new(salt),
        }
    }

    /// Counts packets, and returns the lease. Returns `None` if the state machine must handle them.
    pub(super) fn count_packets(
        &self,
        key: &FlowKey,
        packets: u64,
        bytes: u64,
        now: MonoTime,
    ) -> Option<FlowLease> {
        let key = self.hasher.hash(key);
        let now = CompactTime::from(now);
        let wall_now = clock::wall_now();

        let mut shard = lock(self.shard(&key));
        let lease = shard.get_mut(&key)?;
        let total_packets = lease.packets.saturating_add(packets);
        if now >= lease.expires_at || total_packets > lease.packets_max {
            return None;
        }

        lease.packets = total_packets;
        lease.bytes = lease.bytes.saturating_add(bytes);
        lease.last_packet = Some((now, wall_now));
        Some(*lease)
    }

    pub(super) fn get(&self, key: &FlowKey) -> Option<FlowLease> {
        let key = self.hasher.hash(key);
        lock(self.shard(&key)).get(&key).copied()
    }

    /// Adds a lease for a flow that has none.
    pub(super) fn grant(&self, key: &FlowKey, lease: FlowLease) {
        let key = self.hasher.hash(key);
        lock(self.shard(&key)).get_or_insert(&key, &self.hasher, || lease);
    }

    pub(super) fn revoke(&self, key: &FlowKey) -> Option<FlowLease> {
        let key = self.hasher.hash(key);
        lock(self.shard(&key)).remove(&key, &self.hasher)
    }

    fn shard(&self, key: &HashedKey) -> &Mutex<FlowRows<FlowLease>> {
        &self.shards[key.shard_index(SHARDS)].0
    }
}
