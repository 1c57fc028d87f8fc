//! The program on top of `memberlist`: a map whose entries have versions. It passes on what is new
//! to it, a limited number of times as the library's own queue does, and hands over everything when
//! two nodes compare.

use std::{
    borrow::Cow,
    collections::HashMap,
    net::SocketAddr,
    ops::Range,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
};

use bytes::{BufMut as _, Bytes, BytesMut};
use memberlist::{
    Broadcast,
    delegate::{EventDelegate, NodeDelegate},
    proto::NodeState,
    queue::TransmitLimitedQueue,
};
use smol_str::SmolStr;

use crate::systems::{Observer, key, value};

const KEY_LEN: usize = 16;
const VALUE_LEN: usize = 32;
/// Key, version, value.
const ENTRY_LEN: usize = KEY_LEN + size_of::<u64>() + VALUE_LEN;

type Held = HashMap<String, (u64, String)>;

pub(super) struct Table {
    observer: Observer,
    held: Mutex<Held>,
    queue: TransmitLimitedQueue<Update, Arc<AtomicUsize>>,
    members: Arc<AtomicUsize>,
}

impl Table {
    pub(super) fn new(observer: Observer, retransmit_mult: usize) -> Self {
        let members = Arc::new(AtomicUsize::new(0));
        let queue = TransmitLimitedQueue::new(retransmit_mult, Arc::clone(&members));
        Self {
            observer,
            held: Mutex::default(),
            queue,
            members,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.held().len()
    }

    pub(super) async fn write(&self, updates: Range<u64>) {
        for update in updates {
            let entry = entry(&key(update), 0, &value(update, 0));
            self.take(&entry);
            self.queue.queue_broadcast(Update(entry)).await;
        }
    }

    pub(super) fn load(&self, updates: Range<u64>, changed: u64) {
        for update in updates {
            self.take(&entry(&key(update), changed, &value(update, changed)));
        }
    }

    fn held(&self) -> MutexGuard<'_, Held> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether it was new.
    fn take(&self, entry: &[u8]) -> bool {
        take(&mut self.held(), entry)
    }
}

fn entry(key: &str, version: u64, value: &str) -> Bytes {
    let mut entry = BytesMut::with_capacity(ENTRY_LEN);
    entry.put_slice(key.as_bytes());
    entry.put_u64(version);
    entry.put_slice(value.as_bytes());
    entry.freeze()
}

fn take(held: &mut Held, entry: &[u8]) -> bool {
    let Some((key, rest)) = entry.split_first_chunk::<KEY_LEN>() else {
        return false;
    };
    let Some((version, rest)) = rest.split_first_chunk() else {
        return false;
    };
    let (Ok(key), Ok(value)) = (str::from_utf8(key), str::from_utf8(rest)) else {
        return false;
    };
    let version = u64::from_be_bytes(*version);
    let is_new = held.get(key).is_none_or(|(held, _)| *held < version);
    if is_new {
        held.insert(key.into(), (version, value.into()));
    }
    is_new
}

impl NodeDelegate for Table {
    async fn notify_message(&self, message: Cow<'_, [u8]>) {
        if self.take(&message) {
            self.observer
                .update(&String::from_utf8_lossy(&message[..KEY_LEN]));
            self.queue
                .queue_broadcast(Update(Bytes::copy_from_slice(&message)))
                .await;
        }
    }

    async fn broadcast_messages<F>(&self, limit: usize, _: F) -> impl Iterator<Item = Bytes> + Send
    where
        F: Fn(Bytes) -> (usize, Bytes) + Send + Sync + 'static,
    {
        self.queue.get_broadcasts(limit).await.into_iter()
    }

    async fn local_state(&self, _join: bool) -> Bytes {
        let held = self.held();
        let mut state = BytesMut::with_capacity(held.len() * ENTRY_LEN);
        for (key, (version, value)) in held.iter() {
            state.put_slice(key.as_bytes());
            state.put_u64(*version);
            state.put_slice(value.as_bytes());
        }
        state.freeze()
    }

    async fn merge_remote_state(&self, state: &[u8], _join: bool) {
        let mut held = self.held();
        if held.is_empty() {
            held.reserve(state.len() / ENTRY_LEN);
        }
        for entry in state.chunks_exact(ENTRY_LEN) {
            if take(&mut held, entry) {
                self.observer
                    .update(&String::from_utf8_lossy(&entry[..KEY_LEN]));
            }
        }
    }
}

impl EventDelegate for Table {
    type Id = SmolStr;
    type Address = SocketAddr;

    async fn notify_join(&self, _: Arc<NodeState<SmolStr, SocketAddr>>) {
        self.members.fetch_add(1, SeqCst);
    }

    async fn notify_leave(&self, node: Arc<NodeState<SmolStr, SocketAddr>>) {
        self.members.fetch_sub(1, SeqCst);
        self.observer.death(node.id());
    }

    async fn notify_update(&self, _: Arc<NodeState<SmolStr, SocketAddr>>) {}
}

/// An entry on its way.
#[derive(Debug)]
struct Update(Bytes);

impl Broadcast for Update {
    type Id = SmolStr;
    type Message = Bytes;

    fn id(&self) -> Option<&SmolStr> {
        None
    }

    fn invalidates(&self, _: &Self) -> bool {
        false
    }

    fn message(&self) -> &Bytes {
        &self.0
    }

    fn encoded_len(message: &Bytes) -> usize {
        message.len() + 3 // its type and its length
    }

    async fn finished(&self) {}

    fn is_unique(&self) -> bool {
        true
    }
}
