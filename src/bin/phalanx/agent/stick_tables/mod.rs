//! Makes the agent a peer of its balancers: each stick table `NAME` comes back as `NAME_fleet`,
//! with the fleet's sums.
//!
//! `NAME_others` gets the sums without HAProxy's own counts. A rule that adds it to `NAME` sees its
//! own requests immediately, whereas a flood passes a rule on `NAME_fleet` until the next sum
//! arrives.
//!
//! When an agent dies, its counts are removed from the other balancers' sums. When an HAProxy stops,
//! its counts stay, and its next process gets them back. HAProxy does not send `clear table`, so the
//! sums keep cleared counts until they change or expire.
//!
//! ```text
//! HAProxy → session → local table → pages → (cluster) → replicas → sum → session → HAProxy
//! ```
//!
//! Agents share each HAProxy's absolute counts, never increments, so nothing that is repeated
//! counts twice. This file has the sockets and the clock; everything below [`Aggregator`] is free
//! of I/O.
//!
//! A *session* is one connection from HAProxy. A *page* is a cluster record with some of the
//! entries of one HAProxy's table. The *replicas* are the pages of all agents.

mod aggregator;
mod clocks;
mod codec;
mod handback;
mod layout;
mod local;
mod queue;
mod records;
mod replicas;
mod session;
mod settings;
mod sum;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use phalanx::{
    Cluster, Error, NodeId,
    state::{Applied, StateProvider, StateType, SyncableState, WriteOptions},
};
use phalanx_proto::types::built_in::BuiltIn;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    sync::{Notify, watch},
    task::{JoinSet, yield_now},
    time::{Instant, sleep, timeout},
};

pub(super) use self::settings::StickTableSettings;
use self::{
    aggregator::Aggregator, codec::PeerProtocolError, layout::Millis, records::StickRecord,
};
use super::{clock, sync::lock};

/// The interval at which changes are published and sums are sent. A count waits for one tick at the
/// sending agent, and for one at the receiving agent.
const TICK_INTERVAL: Duration = Duration::from_millis(20);
/// The delay after a short read. HAProxy writes once for each request, and each read costs a
/// wake-up.
const READ_DELAY: Duration = Duration::from_millis(5);
/// The time limit on each read and write. An idle HAProxy sends a heartbeat every three seconds.
const IO_TIMEOUT: Duration = Duration::from_secs(15);
/// The longest wait for the other agents' entries, without which a restarted agent would lower
/// HAProxy's sums.
const SYNC_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of connections. Further ones wait in the listen backlog.
const CONNECTIONS_MAX: usize = 64;
const READ_BUFFER_LEN: usize = 16 * 1_024;

/// The agent's side of the peers protocol.
pub(super) struct StickTables {
    cluster: Cluster,
    listener: TcpListener,
    shared: Arc<Shared>,
}

struct Shared {
    aggregator: Mutex<Aggregator>,
    started_at: Instant,
    ticked: Notify,
}

impl StickTables {
    pub(super) async fn bind(
        cluster: &Cluster,
        settings: StickTableSettings,
    ) -> Result<Self, String> {
        let listener = TcpListener::bind(settings.listen).await.map_err(|error| {
            format!(
                "[haproxy-peer] cannot listen at {}: {error}; choose another address",
                settings.listen
            )
        })?;

        let run_id = cluster.next_version();
        let aggregator = Aggregator::new(cluster.node_id(), run_id, settings.max_keys());
        let shared = Arc::new(Shared {
            aggregator: Mutex::new(aggregator),
            started_at: clock::now(),
            ticked: Notify::new(),
        });

        cluster
            .register_provider(shared.clone())
            .map_err(|error| error.to_string())?;

        Ok(Self {
            cluster: cluster.clone(),
            listener,
            shared,
        })
    }

    /// Serves until the agent stops.
    pub(super) async fn run(self, mut shutdown: watch::Receiver<bool>) {
        tokio::select! {
            () = self.publish() => {}
            () = self.accept() => {}
            _ = shutdown.wait_for(|is_shut_down| *is_shut_down) => {}
        }
    }

    /// At each tick, advances the aggregator, wakes the connections' writers, and writes the
    /// records that are due.
    async fn publish(&self) {
        let mut unsent = BTreeMap::new();
        loop {
            let is_member = |node: &NodeId| self.is_member(node);
            let records = self
                .shared
                .with_aggregator(|aggregator, now| aggregator.tick(is_member, now));
            unsent.extend(records);

            self.shared.ticked.notify_waiters();
            self.write_unsent(&mut unsent);
            sleep(TICK_INTERVAL).await;
        }
    }

    fn is_member(&self, node: &NodeId) -> bool {
        let cluster = &self.cluster;
        // A stopping node knows no members, which must not set every sum to zero.
        cluster.is_alive(node) || cluster.is_suspected(node) || !cluster.is_running()
    }

    /// Writes records in the order of their keys, until the node's send queue is full. The rest
    /// stays in `unsent`.
    fn write_unsent(&self, unsent: &mut BTreeMap<String, Option<StickRecord>>) {
        while let Some(first) = unsent.first_entry() {
            let has_capacity = self.try_write_record(first.key(), first.get().as_ref());
            if !has_capacity {
                return;
            }
            first.remove();
        }
    }

    /// Writes or removes a record. Returns `false` if the node's send queue is full. After any
    /// other error the record is dropped.
    fn try_write_record(&self, key: &str, record: Option<&StickRecord>) -> bool {
        let state_type = self.shared.provider_type();
        let written = if let Some(record) = record {
            let options = WriteOptions::new().with_ttl(record.ttl());
            self.cluster.write(state_type, key, record, options)
        } else {
            self.cluster.remove(&state_type, key)
        };

        let Err(error) = written else { return true };

        tracing::debug!(%error, key, "a record was not written");
        let is_queue_full = matches!(error, Error::Overloaded { .. });
        !is_queue_full
    }

    async fn accept(&self) {
        let _ = self.cluster.wait_synced(SYNC_TIMEOUT).await; // a node that is alone serves too

        let mut connections = JoinSet::new();
        let mut logged_errors = Vec::new();
        for connection_id in 0.. {
            let has_capacity = connections.len() < CONNECTIONS_MAX;
            tokio::select! {
                accepted = self.listener.accept(), if has_capacity => match accepted {
                    Ok((stream, _)) => {
                        connections.spawn(self.shared.clone().serve(connection_id, stream));
                    }
                    Err(_) => sleep(TICK_INTERVAL).await, // probably out of file descriptors
                },
                Some(closed) = connections.join_next() => {
                    // Each kind of error is logged once: a client can repeat an error at will.
                    if let Ok(Some(error)) = closed && !logged_errors.contains(&error) {
                        tracing::warn!(
                            fault = %error,
                            advice = "check HAProxy's peers section; each kind of fault is logged once",
                            "a connection to [haproxy-peer] was refused"
                        );
                        logged_errors.push(error);
                    }
                }
            }
        }
    }
}

impl Shared {
    /// Reads the clock under the lock, so that the aggregator never sees time go back.
    fn with_aggregator<T>(&self, action: impl FnOnce(&mut Aggregator, Millis) -> T) -> T {
        let mut aggregator = lock(&self.aggregator);
        let elapsed = clock::now() - self.started_at;
        let now = elapsed.as_millis().try_into().unwrap_or(Millis::MAX);
        action(&mut aggregator, now)
    }

    /// Serves one connection, and returns the protocol error that ended it, if any.
    async fn serve(
        self: Arc<Self>,
        connection_id: u64,
        mut stream: TcpStream,
    ) -> Option<PeerProtocolError> {
        let _ = stream.set_nodelay(true); // only latency depends on it
        let (reader, writer) = stream.split();

        let result = tokio::select! {
            result = self.read_from(connection_id, reader) => result,
            result = self.write_to(connection_id, writer) => result,
        };

        self.with_aggregator(|aggregator, now| aggregator.close(connection_id, now));
        tracing::debug!(ended = ?result, "a connection to [haproxy-peer] has ended");

        match result {
            Ok(()) => None,
            Err(error) => error.downcast::<PeerProtocolError>().ok(),
        }
    }

    async fn read_from(&self, connection_id: u64, mut reader: ReadHalf<'_>) -> io::Result<()> {
        let mut buffer = vec![0; READ_BUFFER_LEN];
        loop {
            let read_result = timeout(IO_TIMEOUT, reader.read(&mut buffer)).await?;
            let len = read_result?;
            if len == 0 {
                return Ok(());
            }

            let bytes = &buffer[..len];
            let received = self
                .with_aggregator(|aggregator, now| aggregator.receive(connection_id, bytes, now));
            received.map_err(io::Error::other)?;

            if len < buffer.len() {
                sleep(READ_DELAY).await;
            } else {
                yield_now().await;
            }
        }
    }

    async fn write_to(&self, connection_id: u64, mut writer: WriteHalf<'_>) -> io::Result<()> {
        loop {
            let ticked = self.ticked.notified();
            let bytes =
                self.with_aggregator(|aggregator, now| aggregator.transmit(connection_id, now));
            if bytes.is_empty() {
                ticked.await;
            } else {
                let write_result = timeout(IO_TIMEOUT, writer.write_all(&bytes)).await?;
                write_result?;
                yield_now().await;
            }
        }
    }
}

impl StateProvider for Shared {
    fn provider_type(&self) -> StateType {
        BuiltIn::StickTable.state_type()
    }

    fn sync_state(&self) -> Vec<SyncableState> {
        Vec::new() // every record is broadcast, with a time to live
    }

    fn apply_remote_state(&self, states: Vec<SyncableState>) -> Applied {
        let applied = states.len();
        for state in states {
            let record = state.value.decode().ok(); // an unreadable record counts as a removal
            self.with_aggregator(|aggregator, now| {
                aggregator.apply(state.source_node, state.key, record, now);
            });
        }

        Applied {
            applied,
            ..Applied::default()
        }
    }
}
