//! Follows one type of records for a client: first the existing records, and then each change.

use std::{
    future::poll_fn,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use futures_core::Stream as _;
use phalanx_node::{
    Cluster,
    driver::StateStream,
    internals::{ClusterInternals, StateStreamInternals},
};
use phalanx_proto::types::state::{StateChange, StateType};
use tokio::time::sleep;

use crate::control::Service;

/// The interval at which a watch checks whether the node has received its cluster's state.
const STATE_POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct RecordWatch {
    name: String,
    /// Empty until the listing of the existing records begins.
    streams: Vec<(StateType, StateStream)>,
    /// Whether the client has requested a marker at the end of each list.
    marks_end: bool,
    is_listing: bool,
}

impl RecordWatch {
    pub(super) fn new(service: &Service, name: String, marks_end: bool) -> Self {
        let mut watch = Self {
            name,
            streams: Vec::new(),
            marks_end,
            is_listing: false,
        };
        watch.begin_if_ready(service);
        watch
    }

    /// Returns the next change, or `None` once all existing records have been listed. Cancel safe.
    pub(super) async fn next(&mut self, service: &Service) -> Option<StateChange> {
        while self.streams.is_empty() {
            sleep(STATE_POLL_INTERVAL).await;
            self.begin_if_ready(service);
        }

        poll_fn(|context| self.poll_next(service.cluster(), context)).await
    }

    /// Opens the streams. If the end of the list will be marked, they open only once the node has
    /// its cluster's state, or has fallen back on saved state as its balancers do.
    fn begin_if_ready(&mut self, service: &Service) {
        let cluster = service.cluster();
        let has_state = cluster.is_running() && !service.is_missing_state();
        let has_fallen_back = cluster.driver().fallback().is_some();
        if self.marks_end && !has_state && !has_fallen_back {
            return;
        }

        for state_type in types_with_name(cluster, &self.name) {
            let stream = cluster.driver().watch_for_client(&state_type);
            self.streams.push((state_type, stream));
        }
        self.is_listing = self.marks_end;
    }

    fn poll_next(
        &mut self,
        cluster: &Cluster,
        context: &mut Context<'_>,
    ) -> Poll<Option<StateChange>> {
        let has_list_ended = self.finish_listing_if_sent();
        if has_list_ended {
            return Poll::Ready(None);
        }

        for (state_type, stream) in &mut self.streams {
            let Poll::Ready(Some(change)) = Pin::new(&mut *stream).poll_next(context) else {
                continue;
            };

            if let StateChange::Lagged { .. } = change {
                // A new stream lists all records again.
                *stream = cluster.driver().watch_for_client(state_type);
                self.is_listing = self.marks_end;
            }
            return Poll::Ready(Some(change));
        }

        // Polling may have ended the listing without yielding a record.
        let has_list_ended = self.finish_listing_if_sent();
        if has_list_ended {
            return Poll::Ready(None);
        }
        Poll::Pending
    }

    /// Returns `true` once for each list, when the streams have yielded all of it.
    fn finish_listing_if_sent(&mut self) -> bool {
        let mut streams = self.streams.iter().map(|(_, stream)| stream);
        let has_ended = self.is_listing && !streams.any(StateStream::is_catching_up);
        if has_ended {
            self.is_listing = false;
        }
        has_ended
    }
}

/// The known types with this name, or both possible kinds if there is none yet.
fn types_with_name(cluster: &Cluster, name: &str) -> Vec<StateType> {
    let matches: Vec<_> = cluster
        .state_types()
        .into_keys()
        .filter(|state_type| state_type.as_str() == name)
        .collect();

    if matches.is_empty() {
        vec![
            StateType::shared(name.to_owned()),
            StateType::per_node(name.to_owned()),
        ]
    } else {
        matches
    }
}
