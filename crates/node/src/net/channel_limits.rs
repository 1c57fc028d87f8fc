//! Limits the direct messages in flight on each channel, so that a slow handler delays only the
//! messages of its own channel.

use std::sync::{Arc, Mutex, Weak};

use bytes::Bytes;
use phalanx_proto::util::small_map::SmallMap;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::util::sync::lock;

/// The permits for messages to one node, in one semaphore for each header. So a `send`, which waits
/// only for its receipt, does not queue behind the requests of its channel.
#[derive(Default)]
pub(crate) struct ChannelPermits(Mutex<SmallMap<Bytes, Weak<Semaphore>>>);

impl ChannelPermits {
    /// Waits for one of the `open_max` permits of the channel with this header.
    pub(crate) async fn acquire(&self, head: &Bytes, open_max: usize) -> OwnedSemaphorePermit {
        self.get_or_insert_semaphore(head, open_max)
            .acquire_owned()
            .await
            .expect("a channel's semaphore is never closed")
    }

    fn get_or_insert_semaphore(&self, head: &Bytes, open_max: usize) -> Arc<Semaphore> {
        let mut semaphores = lock(&self.0);
        if let Some(semaphore) = semaphores.get(head).and_then(Weak::upgrade) {
            return semaphore;
        }

        // Forget the channels that have no message in flight.
        semaphores.retain(|_, semaphore| semaphore.strong_count() > 0);

        let semaphore = Arc::new(Semaphore::new(open_max));
        semaphores.insert(head.clone(), Arc::downgrade(&semaphore));
        semaphore
    }
}
