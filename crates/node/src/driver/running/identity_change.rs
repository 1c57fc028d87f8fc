//! Applies a new certificate, new roots or new CRLs to the core and the transport together.

use phalanx_proto::{
    Error,
    proto::{Now, Protocol},
};

use super::Running;
use crate::{
    driver::identity::{crypto::chain_validity, reload},
    identity::{Identity, Policy},
    util::clock,
};

impl Running {
    /// Switches to a new identity, or keeps the old on error. Returns the number of connections
    /// closed.
    pub(in crate::driver) fn reload(
        &self,
        identity: &Identity,
        policy: Policy,
    ) -> Result<usize, Error> {
        self.switch_credentials(identity, policy, |protocol, now| {
            protocol.set_own_validity(chain_validity(identity));
            self.crypto.on_reload();
            protocol.on_new_certificate(now);
            self.notify_write_progress();
        })
    }

    /// Like `reload`, where only the trusted CAs, CRLs or policy have changed.
    pub(in crate::driver) fn reload_trust(
        &self,
        identity: &Identity,
        policy: Policy,
    ) -> Result<usize, Error> {
        let do_nothing = |_: &mut Protocol, _: Now| ();
        self.switch_credentials(identity, policy, do_nothing)
    }

    fn switch_credentials(
        &self,
        identity: &Identity,
        policy: Policy,
        after_switch: impl FnOnce(&mut Protocol, Now),
    ) -> Result<usize, Error> {
        let Some(transport) = self.transport() else {
            return Ok(0);
        };

        let credentials = &self.crypto.credentials;
        let replacement = credentials.prepare_replacement(identity, policy, clock::wall_now())?;
        let crls = reload::crls_to_announce(identity);

        self.step(|protocol, now| {
            // In the same step, or a record signed in between would name the old certificate.
            credentials.replace(replacement);
            protocol.set_lists(crls, now);
            after_switch(protocol, now);
        });

        let closed_count = transport.reverify_peers();
        Ok(closed_count)
    }
}
