//! Dials seeds, and remembers whether one has admitted this node or knows another process with its
//! id.

use std::{net::SocketAddr, sync::atomic::Ordering::Relaxed, time::Duration};

use phalanx_proto::{Error, NodeId, wire::CloseCode};

use super::Running;
use crate::net::Closed;
use crate::util::sync::lock;

impl Running {
    /// Dials a seed. Returns the peer that admitted this node, or `None` if the address leads back
    /// to this node.
    pub(in crate::driver) async fn dial_seed(
        &self,
        address: SocketAddr,
        timeout: Duration,
    ) -> Result<Option<NodeId>, Error> {
        let transport = self.transport().ok_or(Error::NotRunning)?;

        let result = transport.dial_seed_within(address, timeout).await;
        let peer = result.map_err(|closed| self.on_seed_failed(address, closed))?;
        if peer == self.node_id {
            return Ok(None);
        }

        self.is_admitted.store(true, Relaxed);
        Ok(Some(peer))
    }

    fn on_seed_failed(&self, address: SocketAddr, closed: Closed) -> Error {
        let error = closed.into_dial_error(address);
        if let Some(address) = duplicate_address(&error) {
            *lock(&self.duplicate_address) = Some(address);
        }
        error
    }

    /// Waits for the first connection to a peer.
    pub(in crate::driver) async fn first_connection(&self) {
        let mut receiver = self.is_connected.subscribe();
        let _ = receiver.wait_for(|is_connected| *is_connected).await; // `self` owns the sender
    }

    /// The address of another live process with this node's id, unless some seed has admitted this
    /// node.
    pub(in crate::driver) fn duplicate_address(&self) -> Option<String> {
        let other_process_address = lock(&self.duplicate_address).clone();
        if self.is_admitted.load(Relaxed) {
            None
        } else {
            other_process_address
        }
    }
}

/// The address of the other process, if the refusal is for a duplicate node id. Only the code
/// decides; the address is parsed from the reason for display.
pub(in crate::driver) fn duplicate_address(error: &Error) -> Option<String> {
    let Error::Refused { code, reason, .. } = error else {
        return None;
    };
    if *code != CloseCode::DUPLICATE_ID.0 {
        return None;
    }

    let address = reason
        .rsplit_once(" at ")
        .and_then(|(_, address)| address.parse::<SocketAddr>().ok());
    match address {
        Some(address) => Some(address.to_string()),
        None => Some("an unknown address".into()),
    }
}
