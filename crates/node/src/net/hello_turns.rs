//! Lets a node's dials to one peer send their hellos one after another.
//!
//! Of two connections that one node has dialled, each end keeps the one that it has admitted last.
//! Two hellos at once could be admitted in opposite orders. One end would then close the connection
//! that the other uses, with the direct messages in flight on it. A node that restarts dials a peer
//! twice if that is both a seed and a peer of its last run.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use phalanx_proto::{NodeId, util::small_map::SmallMap, wire::limits::HELLO_TIMEOUT};
use tokio::{sync::OwnedMutexGuard, time::timeout};

use crate::util::sync::lock;

/// The longest wait for a turn. The peer is waiting for this hello too, and the earlier connection
/// may be dead.
const TURN_TIMEOUT: Duration = HELLO_TIMEOUT.checked_div(2).unwrap();

type TurnLock = tokio::sync::Mutex<()>;

#[derive(Default)]
pub(super) struct HelloTurns(Mutex<SmallMap<Addressee, Weak<TurnLock>>>);

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Addressee {
    Node(NodeId),
    /// A seed with a shared certificate has no known id before its welcome.
    Address(SocketAddr),
}

impl HelloTurns {
    /// Waits for the earlier hellos to a peer. Keep the result until the peer is admitted.
    pub(super) async fn take(
        &self,
        node: Option<&NodeId>,
        address: SocketAddr,
    ) -> Option<OwnedMutexGuard<()>> {
        let addressee = match node {
            Some(node) => Addressee::Node(node.clone()),
            None => Addressee::Address(address),
        };

        let turn = self.lock_for(addressee).lock_owned();
        timeout(TURN_TIMEOUT, turn).await.ok()
    }

    fn lock_for(&self, addressee: Addressee) -> Arc<TurnLock> {
        let mut locks = lock(&self.0);
        locks.retain(|_, turn_lock| turn_lock.strong_count() > 0);

        let existing = locks.get(&addressee).and_then(Weak::upgrade);
        let turn_lock = existing.unwrap_or_default();
        locks.insert(addressee, Arc::downgrade(&turn_lock));
        turn_lock
    }
}
