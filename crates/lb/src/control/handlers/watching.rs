//! Streams events and changes of records to a client, until it disconnects or the socket closes.
//!
//! In the agent a watch shares the node's thread, so it yields often and leaves long values to the
//! blocking pool.

use std::{
    io::{self, ErrorKind, Write as _},
    os::unix::net::UnixStream,
};

use phalanx_node::{Cluster, EventStream};
use phalanx_proto::{
    ClusterEvent, EventData, EventKind,
    types::state::{StateChange, SyncableState},
};
use serde_json::json;
use tokio::{
    io::{Interest, Ready},
    net::unix::pipe,
    runtime::Handle,
    task::{JoinSet, spawn_blocking, yield_now},
    time::{sleep, timeout},
};

use super::record_watch::RecordWatch;
use crate::control::{
    Service,
    messages::{events::WatchEnd, json::event_row, record_lines::LineBuffer},
    server::connection::{
        ANSWER_TIMEOUT, ControlClient, DISCONNECT_POLL_INTERVAL, item, line, next, success,
    },
};

/// The number of bytes that a watch sends in one write, and between two yields: about as many
/// changes as the node handles in one iteration of its loop.
const BATCH_LEN: usize = 256 * 1024;
/// The maximum length of a value that a watch converts on its own task.
const INLINE_VALUE_LEN_MAX: usize = 8 * 1024;

/// The streams that a client watches. A slow client gets `lagged` items.
pub(in crate::control) struct ClientWatch {
    /// Empty, or the stream of all events.
    events: Vec<EventStream>,
    skips_record_events: bool,
    records: Option<RecordWatch>,
}

impl ClientWatch {
    pub(super) fn new(
        cluster: &Cluster,
        records: Option<RecordWatch>,
        wants_node_events: bool,
    ) -> Self {
        // A watch that names nothing gets all events.
        let events = if wants_node_events || records.is_none() {
            vec![cluster.events()]
        } else {
            Vec::new()
        };

        Self {
            events,
            skips_record_events: wants_node_events,
            records,
        }
    }

    pub(in crate::control) async fn serve(
        self,
        client: ControlClient,
        service: &Service,
    ) -> io::Result<()> {
        let stream = client.into_std()?;
        let socket = WatchSocket(stream);
        let watch_runtime = service.shared.control.watch_runtime.clone();
        let runtime = watch_runtime.unwrap_or_else(Handle::current);

        // Dropping the set aborts the task, so the watch does not outlive this future.
        let mut task = JoinSet::new();
        task.spawn_on(self.stream(socket, service.clone()), &runtime);
        let joined = task.join_next().await.expect("the set has a task");
        match joined {
            Ok(result) => result,
            Err(join_error) => Err(join_error.into()),
        }
    }

    async fn stream(mut self, socket: WatchSocket, service: Service) -> io::Result<()> {
        let mut stopped = std::pin::pin!(service.stopped());
        let mut hung_up = std::pin::pin!(socket.hung_up());
        let mut sent_since_yield = 0;

        loop {
            let watched = tokio::select! {
                watched = self.next_item(&service) => watched,
                result = &mut hung_up => return result,
                () = &mut stopped => break,
            };

            let lines = self.collect_lines(watched, &service).await?;
            tokio::select! {
                biased;
                sent = socket.write_all(&lines) => sent?,
                () = &mut stopped => return Ok(()), // a line is half written
            }

            sent_since_yield += lines.len();
            if sent_since_yield > BATCH_LEN {
                sent_since_yield = 0;
                yield_now().await;
            }
        }

        let end = WatchEnd {
            ended: "the agent is ending",
        };
        let last_line = line(&success(json!(end)));
        match timeout(ANSWER_TIMEOUT, socket.write_all(&last_line)).await {
            Ok(result) => result,
            Err(elapsed) => Err(elapsed.into()),
        }
    }

    /// The lines of an item, and of those that already wait behind it.
    async fn collect_lines(
        &mut self,
        mut watched: WatchedItem,
        service: &Service,
    ) -> io::Result<Vec<u8>> {
        let mut lines = LineBuffer::default();
        loop {
            if watched.value_len() > INLINE_VALUE_LEN_MAX {
                let lines = spawn_blocking(move || watched.add_to(lines)).await?;
                return Ok(lines.bytes);
            }

            lines = watched.add_to(lines);
            // Continue only with an item that is ready now, and only while the batch has space.
            watched = tokio::select! {
                biased;
                next = self.next_item(service), if lines.bytes.len() < BATCH_LEN => next,
                () = std::future::ready(()) => return Ok(lines.bytes),
            };
        }
    }

    async fn next_item(&mut self, service: &Service) -> WatchedItem {
        loop {
            tokio::select! {
                (_, event) = next(&mut self.events) => {
                    let is_record_event = event.kind == EventKind::StateChanged;
                    let is_skipped = self.skips_record_events && is_record_event;
                    if !is_skipped {
                        return WatchedItem::Event(event);
                    }
                }
                Some(item) = next_record_item(self.records.as_mut(), service) => return item,
            }
        }
    }
}

/// The next change or end of a list. Returns `None` immediately if no records are watched.
async fn next_record_item(
    records: Option<&mut RecordWatch>,
    service: &Service,
) -> Option<WatchedItem> {
    let records = records?;
    let change = records.next(service).await;
    Some(change.map_or(WatchedItem::EndOfList, WatchedItem::Change))
}

enum WatchedItem {
    Event(ClusterEvent),
    Change(StateChange),
    EndOfList,
}

impl WatchedItem {
    fn value_len(&self) -> usize {
        let len = |record: &SyncableState| record.value.as_bytes().len();
        match self {
            Self::Event(ClusterEvent {
                data: EventData::State { record, .. },
                ..
            }) => len(record),
            Self::Event(_) | Self::EndOfList => 0,
            Self::Change(StateChange::Put {
                new,
                old: Some(old),
            }) => len(new) + len(old),
            Self::Change(change) => change.record().map_or(0, len),
        }
    }

    fn add_to(&self, mut lines: LineBuffer) -> LineBuffer {
        match self {
            Self::Event(event) => lines.push(&item(&event_row(event))),
            Self::Change(change) => lines.push_change(change),
            Self::EndOfList => lines.push(&item(&json!({ "kind": "complete" }))),
        }
        lines
    }
}

/// A socket whose output the runtime watches only while it is waited for. Otherwise each line that
/// the client reads would make the socket writable again, and wake a thread.
struct WatchSocket(UnixStream);

impl WatchSocket {
    async fn write_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            match (&self.0).write(bytes) {
                Ok(written) => bytes = &bytes[written..],
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.writable().await?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns once the client has disconnected. A half-closed client still reads.
    async fn hung_up(&self) -> io::Result<()> {
        // As a pipe, the copy is watched only for input. A client that sends some, or has shut its
        // half down, is polled.
        let copy = self.0.try_clone();
        let input = copy.and_then(|copy| pipe::Receiver::from_owned_fd_unchecked(copy.into()));
        if let Ok(input) = input {
            input.readable().await?;
        }

        loop {
            let readiness = self.writable().await?;
            if readiness.is_write_closed() {
                return Ok(());
            }

            sleep(DISCONNECT_POLL_INTERVAL).await;
        }
    }

    async fn writable(&self) -> io::Result<Ready> {
        let Ok(copy) = self.0.try_clone() else {
            // The process is out of file descriptors, which must not end a watch.
            sleep(DISCONNECT_POLL_INTERVAL).await;
            return Ok(Ready::EMPTY);
        };

        let stream = tokio::net::UnixStream::from_std(copy)?;
        stream.ready(Interest::WRITABLE).await
    }
}
