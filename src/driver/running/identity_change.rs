//! Applies a new certificate, new roots or new CRLs to the core and the transport together.

use super::Running;
use crate::{
    Error, Identity,
    driver::identity::{crypto::term_of, reload},
    identity::Policy,
    proto::{Now, Protocol},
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
        self.put_in_force(identity, policy, |protocol, now| {
            protocol.note_own_term(term_of(identity));
            self.crypto.note_reload();
            protocol.on_new_certificate(now);
            self.note_progress();
        })
    }

    /// Like `reload`, where only the trusted CAs, lists or policy have changed.
    pub(in crate::driver) fn trust(
        &self,
        identity: &Identity,
        policy: Policy,
    ) -> Result<usize, Error> {
        self.put_in_force(identity, policy, |_, _| ())
    }

    fn put_in_force(
        &self,
        identity: &Identity,
        policy: Policy,
        after_switch: impl FnOnce(&mut Protocol, Now),
    ) -> Result<usize, Error> {
        let Some(transport) = self.transport() else {
            return Ok(0);
        };

        let credentials = &self.crypto.in_force;
        let successor = credentials.successor(identity, policy, clock::wall_now())?;
        let lists = reload::lists_of(identity);

        self.step(|protocol, now| {
            // In the same step, or a record signed in between would name the old certificate.
            credentials.replace(successor);
            protocol.take_lists(lists, now);
            after_switch(protocol, now);
        });

        Ok(transport.judge_again())
    }
}
