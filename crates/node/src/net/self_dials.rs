//! Detects dials that reach this very process through an address not known to be its own. Both ends
//! of a connection share a TLS exporter secret, so no other process can fake a match.

use std::sync::Mutex;

use phalanx_proto::util::small_map::SmallMap;
use quinn::Connection;

use crate::util::sync::lock;

/// Exported keying material (RFC 8446 §7.5).
type Secret = [u8; 32];

/// The seed dials in progress, and whether each has reached this node itself.
#[derive(Default)]
pub(super) struct SelfDialDetector(Mutex<SmallMap<Secret, bool>>);

/// Registers a dial until dropped.
pub(super) struct SelfDialCheck<'a> {
    dials: &'a SelfDialDetector,
    secret: Option<Secret>,
}

fn export_secret(connection: &Connection) -> Option<Secret> {
    let mut secret = Secret::default();
    let label = b"EXPORTER-phalanx-own-dial";
    let context = b"";
    match connection.export_keying_material(&mut secret, label, context) {
        Ok(()) => Some(secret),
        Err(_) => None,
    }
}

impl SelfDialDetector {
    pub(super) fn begin(&self, connection: &Connection) -> SelfDialCheck<'_> {
        let secret = export_secret(connection);
        if let Some(secret) = secret {
            let has_reached_self = false;
            lock(&self.0).insert(secret, has_reached_self);
        }

        SelfDialCheck {
            dials: self,
            secret,
        }
    }

    /// Returns whether this node itself dialled an incoming connection, and if so marks that dial.
    pub(super) fn mark_if_self_dial(&self, connection: &Connection) -> bool {
        let mut dials = lock(&self.0);
        let Some(secret) = export_secret(connection) else {
            return false;
        };
        let Some(has_reached_self) = dials.get_mut(&secret) else {
            return false;
        };

        *has_reached_self = true;
        true
    }
}

impl SelfDialCheck<'_> {
    pub(super) fn has_reached_self(&self) -> bool {
        let Some(secret) = self.secret else {
            return false;
        };

        lock(&self.dials.0).get(&secret) == Some(&true)
    }
}

impl Drop for SelfDialCheck<'_> {
    fn drop(&mut self) {
        if let Some(secret) = self.secret {
            lock(&self.dials.0).remove(&secret);
        }
    }
}
