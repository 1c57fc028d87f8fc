//! Decides which incoming handshakes may begin, which must first validate their address, and which
//! are ignored.

use std::sync::Arc;

use quinn::{Endpoint, Incoming};

use crate::{
    net::{Shared, hello},
    util::{clock, sync::lock},
};

/// Accepts incoming handshakes within the rate limits.
pub(super) async fn accept(shared: Arc<Shared>, endpoint: Endpoint) {
    while let Some(incoming) = endpoint.accept().await {
        on_incoming(&shared, incoming);
    }
}

fn on_incoming(shared: &Arc<Shared>, incoming: Incoming) {
    shared.counters.handshakes_seen.increment();

    let Ok(admission_permit) = Arc::clone(&shared.admission_permits).try_acquire_owned() else {
        shared.counters.handshakes_ignored.increment();
        incoming.ignore();
        return;
    };

    let now = clock::monotonic();
    let mut unvalidated_permit = None;
    if incoming.remote_address_validated() {
        let is_allowed = lock(&shared.handshake_gate).take(incoming.remote_address().ip(), now);
        if !is_allowed {
            shared.counters.handshakes_ignored.increment();
            incoming.ignore(); // an honest peer retransmits
            return;
        }
    } else {
        unvalidated_permit = Arc::clone(&shared.unvalidated_permits)
            .try_acquire_owned()
            .ok();
        let is_allowed = match unvalidated_permit {
            Some(_) => lock(&shared.handshake_gate).take_unvalidated(now),
            None => false, // too many handshakes from unvalidated addresses are in progress
        };

        if !is_allowed {
            shared.counters.handshakes_retried.increment();
            let _ = incoming.retry(); // an honest peer returns with the token
            return;
        }
    }

    let admission = hello::accept(Arc::clone(shared), incoming, unvalidated_permit);
    shared.spawn(async move {
        admission.await;
        drop(admission_permit);
    });
}
