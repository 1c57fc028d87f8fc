//! Divides a channel's requests into *lanes*, so that a lane which gets no answers holds up no
//! other.
//!
//! One request of a lane needs a *first* permit, and its concurrent ones need *further* permits.
//! Stalled lanes can use up the further permits, but each takes only one of the first. So the
//! receiver declines further requests of a stalled lane, which then wait without a permit.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, Weak},
};

use phalanx_proto::{
    NodeId,
    wire::limits::{DIRECT_OPEN_MAX, DIRECT_WAITING_MAX, DIRECT_WAITING_SHARES},
};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use crate::util::sync::lock;

/// A lane may have as many requests in flight as a plain channel.
const OF_LANE: PermitCounts = PermitCounts {
    first: 1,
    further: DIRECT_OPEN_MAX as usize - 1,
};
const OF_CHANNEL: PermitCounts = PermitCounts {
    first: 128,
    further: 96,
};
/// The requests of all lanes of a channel that may be in flight to one node.
pub(super) const OPEN_MAX: usize = OF_CHANNEL.first + OF_CHANNEL.further;
// The receiver would refuse more, and each refusal costs a repetition.
const _: () = assert!(OPEN_MAX < DIRECT_WAITING_MAX / DIRECT_WAITING_SHARES);

#[derive(Clone, Copy)]
struct PermitCounts {
    first: usize,
    further: usize,
}

/// The receiver, the channel, and the lane unless the whole channel is meant.
type PoolKey = (NodeId, String, Option<String>);

#[derive(Default)]
pub(super) struct Lanes(Mutex<PermitPools>);

#[derive(Default)]
struct PermitPools {
    by_key: BTreeMap<PoolKey, Weak<PermitPool>>,
    /// The number of pools that were in use at the last cleanup.
    used_count: usize,
}

struct PermitPool {
    first: Arc<Semaphore>,
    further: Arc<Semaphore>,
    answered: Notify,
}

/// The right to have one request in flight.
pub(crate) struct LanePermit {
    node_id: NodeId,
    channel: String,
    /// The permit of the lane, and that of the channel.
    permits: [OwnedSemaphorePermit; 2],
    of_lane: Arc<PermitPool>,
    of_channel: Arc<PermitPool>,
}

impl LanePermit {
    /// Prepares the repetition of a declined request. Only one request of a lane repeats. The
    /// others wait to succeed it, and return `None` once the lane has had an answer.
    pub(crate) async fn after_decline(self) -> Option<Self> {
        let Self {
            node_id,
            channel,
            mut permits,
            of_lane,
            of_channel,
        } = self;

        if !Arc::ptr_eq(permits[0].semaphore(), &of_lane.first) {
            drop(permits);
            permits = tokio::select! {
                biased;
                permits = acquire_in_turn(&of_lane.first, &of_channel.first) => permits,
                () = of_lane.answered.notified() => return None,
            };
        }

        Some(Self {
            node_id,
            channel,
            permits,
            of_lane,
            of_channel,
        })
    }

    pub(crate) fn report_answer(self) {
        self.of_lane.answered.notify_waiters();
    }

    pub(super) const fn node_id(&self) -> &NodeId {
        &self.node_id
    }

    pub(super) fn channel(&self) -> &str {
        &self.channel
    }
}

impl Lanes {
    pub(super) async fn acquire(&self, to: &NodeId, channel: &str, lane: &str) -> LanePermit {
        let of_lane = self.pool((to.clone(), channel.into(), Some(lane.into())), OF_LANE);
        let of_channel = self.pool((to.clone(), channel.into(), None), OF_CHANNEL);

        let permits = tokio::select! {
            biased;
            permits = acquire_in_turn(&of_lane.first, &of_channel.first) => permits,
            permits = acquire_in_turn(&of_lane.further, &of_channel.further) => permits,
        };

        LanePermit {
            node_id: to.clone(),
            channel: channel.into(),
            permits,
            of_lane,
            of_channel,
        }
    }

    fn pool(&self, key: PoolKey, counts: PermitCounts) -> Arc<PermitPool> {
        let mut pools = lock(&self.0);
        if let Some(pool) = pools.by_key.get(&key).and_then(Weak::upgrade) {
            return pool;
        }

        // A cleanup at each doubling takes constant time for each request.
        if pools.by_key.len() > 2 * pools.used_count {
            pools.by_key.retain(|_, pool| pool.strong_count() > 0);
            pools.used_count = pools.by_key.len();
        }

        let pool = Arc::new(PermitPool {
            first: Arc::new(Semaphore::new(counts.first)),
            further: Arc::new(Semaphore::new(counts.further)),
            answered: Notify::new(),
        });
        pools.by_key.insert(key, Arc::downgrade(&pool));
        pool
    }
}

async fn acquire_in_turn(
    of_lane: &Arc<Semaphore>,
    of_channel: &Arc<Semaphore>,
) -> [OwnedSemaphorePermit; 2] {
    let lane_permit = Arc::clone(of_lane).acquire_owned().await;
    let channel_permit = Arc::clone(of_channel).acquire_owned().await;

    [lane_permit, channel_permit].map(|permit| permit.expect("these semaphores are never closed"))
}
