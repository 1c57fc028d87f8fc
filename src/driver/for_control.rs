//! The views of a node that only its control socket needs.

use std::sync::Arc;

use super::{
    Driver, StateStream, Subscription,
    delivery::{
        arrival_times::ArrivalTimes, bounded_queue::DEFAULT_QUEUE_CAPACITY,
        change_queue::ChangeReader,
    },
};
use crate::{ClusterEvent, StateType};

impl Driver {
    /// Watches a type for a client that discards its copy after `Lagged`.
    pub(crate) fn watch_for_client(self: &Arc<Self>, state_type: &StateType) -> StateStream {
        StateStream::new(
            self,
            state_type,
            DEFAULT_QUEUE_CAPACITY,
            ChangeReader::Client,
        )
    }

    /// The store's size in percent of its limit, and a description of its largest types.
    pub(crate) fn store_usage(&self) -> Option<(usize, String)> {
        self.read_core(|core| {
            let store = core.as_store();
            let percent = store.total_size() / (store.size_limit() / 100);
            (percent, store.describe_largest_types())
        })
    }

    pub(crate) fn subscribe_without_records(
        &self,
        callback: Box<dyn Fn(&ClusterEvent) + Send + Sync>,
    ) -> Subscription {
        self.subscribers
            .stream_without_records()
            .spawn_callback(callback)
    }

    pub(crate) fn arrivals(&self) -> &ArrivalTimes {
        &self.arrivals
    }
}
