//! The views of a node that only its control socket needs.

use std::sync::Arc;

use phalanx_proto::{
    ClusterEvent, NodeId,
    internals::StateTypeInternals,
    types::state::{StateType, SyncableState},
};

use super::{
    Driver, StateStream, Subscription,
    delivery::{
        arrival_times::ArrivalTimes, bounded_queue::DEFAULT_QUEUE_CAPACITY,
        change_queue::ChangeReader,
    },
};

/// The most changes that wait for a client. A stalled client then costs about 7 MB, beside the
/// values.
const CLIENT_QUEUE_CAPACITY_MAX: usize = 16_384;

/// A node's last write in each type of orders: the type's name, the epoch and the sequence number.
pub type LastOrders = Vec<(String, u64, u64)>;

impl Driver {
    /// Watches a type for a client that discards its copy after `Lagged`, and lists the type again.
    /// Up to the number of records, it is cheaper to queue the changes.
    pub fn watch_for_client(self: &Arc<Self>, state_type: &StateType) -> StateStream {
        let size = self.read_core(|core| core.as_store().size_of(state_type));
        let record_count = size.unwrap_or_default().records;
        let capacity = record_count.clamp(DEFAULT_QUEUE_CAPACITY, CLIENT_QUEUE_CAPACITY_MAX);

        StateStream::new(self, state_type, capacity, ChangeReader::Client)
    }

    /// Returns the type, or its other kind (shared or per-node) if only that has records.
    pub fn stored_kind_of(&self, state_type: StateType) -> StateType {
        let other_kind = state_type.with_other_kind();
        let has_only_other_kind = self.read_core(|core| {
            let store = core.as_store();
            !store.has_live_records(&state_type) && store.has_live_records(&other_kind)
        });

        if has_only_other_kind == Some(true) {
            other_kind
        } else {
            state_type
        }
    }

    /// The visible records under a key. A per-node type has one for each source.
    pub fn records_under(&self, state_type: &StateType, key: &str) -> Vec<SyncableState> {
        self.read_core(|core| core.records_under(state_type, key))
            .unwrap_or_default()
    }

    /// The store's size in percent of its limit, and a description of its largest types.
    pub fn store_usage(&self) -> Option<(usize, String)> {
        self.read_core(|core| {
            let store = core.as_store();
            let percent = store.total_size() / (store.size_limit() / 100);
            (percent, store.describe_largest_types())
        })
    }

    pub fn subscribe_without_records(
        &self,
        callback: Box<dyn Fn(&ClusterEvent) + Send + Sync>,
    ) -> Subscription {
        self.subscribers
            .stream_without_records()
            .spawn_callback(callback)
    }

    pub fn last_orders(&self) -> LastOrders {
        let last_orders = self.read_core(|core| {
            let (epoch, _clock) = core.epoch_and_clock();

            let mut last_orders = Vec::new();
            for state_type in core.order_types() {
                let written = core.as_store().ranges(&state_type, &self.node_id, epoch);
                if let Some(seq) = written.max() {
                    last_orders.push((state_type.to_string(), epoch, seq));
                }
            }
            last_orders
        });
        last_orders.unwrap_or_default()
    }

    /// Whether these writes of `source` have reached this node.
    pub fn has_orders(&self, source: &NodeId, orders: &LastOrders) -> bool {
        let has_all = self.read_core(|core| {
            orders.iter().all(|(name, epoch, seq)| {
                let state_type = StateType::shared(name);
                let known = core.as_store().ranges(&state_type, source, *epoch);
                known.contains(*seq)
            })
        });
        has_all == Some(true)
    }

    pub fn arrivals(&self) -> &ArrivalTimes {
        &self.arrivals
    }
}
