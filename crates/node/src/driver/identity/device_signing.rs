//! Passes the core's claims and records to a key in a device, and the signatures back.

use std::{sync::mpsc, time::Duration};

use bytes::Bytes;
use phalanx_proto::{
    Error,
    proto::{Now, Protocol},
};
use tokio::{task::spawn_blocking, time::timeout};

use crate::{
    driver::{core_clock, running::Running},
    identity::KeyUse,
};

/// How long a start waits for the signature of the first claim.
const FIRST_CLAIM_TIMEOUT: Duration = Duration::from_secs(5);

/// The method of the core that receives a signature.
type SignatureHandler = fn(&mut Protocol, Option<Bytes>, Now);

impl Running {
    /// Submits the core's next claim and record, without waiting for the key.
    pub(in crate::driver) fn submit_to_key(&self, protocol: &mut Protocol, now: Now) {
        if let Some(message) = protocol.take_claim_to_sign() {
            let was_submitted = self.submit(KeyUse::Claim, message, Protocol::on_claim_signed);
            if !was_submitted {
                protocol.on_claim_signed(None, now);
            }
        }

        if let Some(message) = protocol.poll_record_to_sign(now) {
            let was_submitted =
                self.submit(KeyUse::Record, message, Protocol::handle_record_signature);
            if !was_submitted {
                protocol.handle_record_signature(None, now);
            }
        }
    }

    /// Returns whether `handler` will be called.
    fn submit(&self, key_use: KeyUse, message: Vec<u8>, handler: SignatureHandler) -> bool {
        let run = self.weak_self.clone();
        let generation = self.crypto.generation();
        let on_signed = move |result| {
            if let Some(run) = run.upgrade() {
                run.deliver_signature(result, generation, handler);
            }
        };

        let submitted = self
            .crypto
            .credentials
            .get()
            .signer
            .submit(key_use, message, on_signed);
        if let Err(reason) = submitted {
            self.crypto.on_signing_result(Err(reason));
            return false;
        }

        true
    }

    /// Passes a signature to the core, unless the identity was reloaded since `generation`.
    fn deliver_signature(
        &self,
        result: Result<Bytes, String>,
        generation: u64,
        handler: SignatureHandler,
    ) {
        let _clock = self.runtime.enter(); // a test may have paused it

        self.step(|protocol, now| {
            // After a reload the core has sent the request to the new key instead.
            if self.crypto.generation() == generation {
                let signature = self.crypto.on_signing_result(result);
                handler(protocol, signature, now);
            }
        });
        self.notify_write_progress();
    }

    /// Waits for the first claim to be signed. No peer admits a node without one.
    pub(in crate::driver) async fn wait_for_first_claim(&self) -> Result<(), Error> {
        let mut progress = self.watch_oldest_unsent();
        let is_pending = || self.read_core(Protocol::has_signed_claim) == Some(false);

        let (_keep_blocked, blocker) = mpsc::sync_channel::<()>(0);
        if is_pending() && core_clock::paused_runtime().is_some() {
            // A blocking task keeps paused time from advancing while the key's thread works.
            spawn_blocking(move || blocker.recv_timeout(FIRST_CLAIM_TIMEOUT));
        }

        let answered = async {
            while is_pending() && self.crypto.signing_error().is_none() {
                if progress.changed().await.is_err() {
                    break;
                }
            }
        };
        let _ = timeout(FIRST_CLAIM_TIMEOUT, answered).await; // the state is checked below

        if !is_pending() {
            return Ok(());
        }

        let reason = self
            .crypto
            .signing_error()
            .unwrap_or_else(|| format!("no answer within {FIRST_CLAIM_TIMEOUT:?}"));
        Err(Error::Identity {
            what: "signing key".into(),
            fault: format!("it did not sign this node's membership claim: {reason}"),
            remedy: "check the device and its session, then start again".into(),
            source: None,
        })
    }
}
