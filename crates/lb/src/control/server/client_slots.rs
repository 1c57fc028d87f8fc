//! Limits the connections that each kind of client has open.

use std::{sync::Arc, time::Duration};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::access::ClientAccess;
use crate::control::messages::protocol::Request;

const CLIENTS_MAX: usize = 64;
/// Readers are counted separately, so that they cannot lock the owner out.
const READERS_MAX: usize = 32;
/// The maximum number of further connections of the owner. They serve no request for records, so
/// applications that read and write records cannot lock out an operator's `drain`.
const SPARES_MAX: usize = 128;
/// The time to wait for a slot. A client may have closed its connection before its task has
/// noticed.
const SLOT_TIMEOUT: Duration = Duration::from_millis(100);

pub(super) struct ClientSlots {
    full: SlotPool,
    read_only: SlotPool,
    spare: SlotPool,
}

/// The right to stay connected. Dropping it frees the slot.
pub(super) struct ClientSlot {
    _permit: OwnedSemaphorePermit,
    pub(super) is_spare: bool,
}

struct SlotPool {
    permits: Arc<Semaphore>,
    /// The last client was refused. The next ones do not wait, or a flood would hold up all others.
    is_exhausted: bool,
}

impl ClientSlots {
    pub(super) fn new() -> Self {
        Self {
            full: SlotPool::new(CLIENTS_MAX),
            read_only: SlotPool::new(READERS_MAX),
            spare: SlotPool::new(SPARES_MAX),
        }
    }

    /// Returns a slot, or the reason to refuse the client.
    pub(super) async fn acquire(&mut self, access: ClientAccess) -> Result<ClientSlot, String> {
        if access == ClientAccess::ReadOnly {
            let Some(permit) = self.read_only.acquire().await else {
                return Err(too_many_message(READERS_MAX, "readers"));
            };
            return Ok(ClientSlot::regular(permit));
        }

        if let Some(permit) = self.full.acquire().await {
            return Ok(ClientSlot::regular(permit));
        }

        match self.spare.acquire().await {
            Some(permit) => Ok(ClientSlot::spare(permit)),
            None => Err(too_many_clients()),
        }
    }
}

impl ClientSlot {
    const fn regular(permit: OwnedSemaphorePermit) -> Self {
        Self {
            _permit: permit,
            is_spare: false,
        }
    }

    const fn spare(permit: OwnedSemaphorePermit) -> Self {
        Self {
            _permit: permit,
            is_spare: true,
        }
    }

    pub(super) const fn serves(&self, request: &Request) -> bool {
        let accesses_records = matches!(
            request,
            Request::Set { .. }
                | Request::Remove { .. }
                | Request::Get { .. }
                | Request::Keys {
                    state_type: Some(_),
                    ..
                }
                | Request::Watch { .. }
        );
        !(self.is_spare && accesses_records)
    }
}

pub(super) fn too_many_clients() -> String {
    too_many_message(CLIENTS_MAX, "clients")
}

fn too_many_message(max: usize, kind: &str) -> String {
    format!("{max} {kind} are connected; end one, or try again")
}

impl SlotPool {
    fn new(max: usize) -> Self {
        Self {
            permits: Semaphore::new(max).into(),
            is_exhausted: false,
        }
    }

    async fn acquire(&mut self) -> Option<OwnedSemaphorePermit> {
        let permits = Arc::clone(&self.permits);
        let permit = if self.is_exhausted {
            permits.try_acquire_owned().ok()
        } else {
            match timeout(SLOT_TIMEOUT, permits.acquire_owned()).await {
                Ok(acquired) => acquired.ok(),
                Err(_timed_out) => None,
            }
        };

        self.is_exhausted = permit.is_none();
        permit
    }
}

#[cfg(test)]
mod tests {
    use phalanx_node::util::clock;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_client_gets_the_slot_of_one_that_has_just_disconnected() {
        let mut pool = SlotPool::new(1);
        let closing_slot = pool.acquire().await;
        tokio::spawn(async move { drop(closing_slot) });

        assert!(pool.acquire().await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_of_clients_waits_only_once() {
        let mut pool = SlotPool::new(1);
        let _open = pool.acquire().await;
        let started_at = clock::monotonic();

        for _ in 0..100 {
            assert!(pool.acquire().await.is_none());
        }
        assert_eq!(started_at.elapsed(), SLOT_TIMEOUT);
    }
}
