//! Registers the application's subscribers, watchers and providers, and publishes events and
//! changes to them.

use std::sync::Arc;

use phalanx_proto::{
    ClusterEvent, Error, EventData, EventKind,
    internals::ClusterEventInternals,
    proto::store::listeners::{ListenerInterest, RecordListeners},
    types::state::{StateChange, StateType},
};

use super::{
    bounded_queue::DEFAULT_QUEUE_CAPACITY,
    change_queue::{ChangeReader, TableInput},
    events::{EventStream, Subscription},
    operator_writes,
    providers::Worker,
    watchers::StateStream,
};
use crate::{
    driver::{Driver, monitoring::log},
    types::provider::StateProvider,
    util::clock,
};

impl Driver {
    pub(crate) fn subscribe(
        &self,
        callback: Box<dyn Fn(&ClusterEvent) + Send + Sync>,
    ) -> Subscription {
        self.subscribers.subscribe(callback)
    }

    pub(crate) fn events(&self) -> EventStream {
        EventStream(self.subscribers.stream(|_| true))
    }

    pub(crate) fn watch(self: &Arc<Self>, state_type: &StateType) -> StateStream {
        StateStream::new(
            self,
            state_type,
            DEFAULT_QUEUE_CAPACITY,
            ChangeReader::Application,
        )
    }

    /// Watches a type for a table, which also receives the records of dead nodes.
    pub fn watch_for_table(
        self: &Arc<Self>,
        state_type: &StateType,
        capacity: usize,
    ) -> StateStream {
        StateStream::new(self, state_type, capacity, ChangeReader::Feed)
    }

    pub(crate) fn register_provider(
        self: &Arc<Self>,
        provider: Arc<dyn StateProvider>,
        validate_type: impl FnOnce(&StateType) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let state_type = provider.provider_type(); // user code: before any lock
        validate_type(&state_type)?;

        let worker = Worker::new(state_type, provider, self);
        let worker = self.providers.register(worker)?;
        worker.start_thread();
        Ok(())
    }

    pub(crate) fn has_provider(&self, state_type: &StateType) -> bool {
        self.providers.contains(state_type)
    }

    /// The provided type of this name, unless both a shared and a per-node type have it.
    pub(crate) fn provided_type(&self, name: &str) -> Option<StateType> {
        self.providers.unique_type_named(name)
    }

    pub(crate) fn unregister_provider(&self, state_type: &StateType) -> bool {
        self.providers.unregister(state_type)
    }

    /// Publishes an event about this node.
    pub(in crate::driver) fn publish_local_event(&self, kind: EventKind, data: EventData) {
        let event = ClusterEvent::new(kind, Some(self.node_id()), clock::wall_now(), data);
        self.publish(event);
    }

    pub(in crate::driver) fn publish(&self, event: ClusterEvent) {
        log::log_event(&self.node_id, &event);

        // Tables are reset when their type is switched off or on, and when the node starts or
        // stops.
        let has_started = matches!(event.data, EventData::Started { .. });
        if let EventData::Switched { state_type, .. } = &event.data {
            let is_switched = |table_type: &StateType| table_type.as_str() == state_type;
            self.watchers
                .notify_tables_of(&TableInput::Reset, is_switched);
        } else if has_started || event.kind == EventKind::ClusterStopped {
            self.watchers.notify_tables(&TableInput::Reset);
        }

        self.subscribers.publish(event);
    }

    /// Lets the core find out whether a type's records have any listeners.
    pub(in crate::driver) fn record_listeners(&self) -> RecordListeners {
        let subscribers = Arc::clone(&self.subscribers);
        let watchers = Arc::clone(&self.watchers);
        let providers = Arc::clone(&self.providers);

        RecordListeners::new(move |state_type| {
            let has_provider = providers.contains(state_type);
            let has_readers = subscribers.has_record_readers() || watchers.is_watching(state_type);

            // A provider learns of an operator's local writes through their changes.
            let needs_operator_write = || has_provider && operator_writes::is_operator();

            ListenerInterest {
                changes: has_readers || needs_operator_write(),
                records: has_provider,
                map: watchers.maps.is_following(state_type),
            }
        })
    }

    /// Publishes a record change. A million may arrive in one burst, so records are cloned only for
    /// actual readers.
    pub(in crate::driver) fn publish_change(&self, change: &StateChange) {
        self.watchers.publish(change);

        let Some(record) = change.record() else {
            return;
        };
        if !self.subscribers.has_record_readers() {
            return;
        }

        let removed = !matches!(change, StateChange::Put { .. });
        let source = Some(record.source_node.clone());
        let record = Box::new(record.clone());
        let data = EventData::State { record, removed };
        let event = ClusterEvent::new(EventKind::StateChanged, source, clock::wall_now(), data);
        self.subscribers.publish(event);
    }
}
