//! Signs local records when they are sent, so that values that are overwritten before then cost no
//! signature.

use std::time::Duration;

use bytes::Bytes;

use crate::proto::membership::table::stored_claim::chain_hash;
use crate::proto::store::signer_of;
use crate::proto::{Context, CoreCrypto, Io, Now, Protocol, ProtocolConfig, Store, Time, Timer};
use crate::types::state::StateType;
use crate::wire::{Proof, RecordBatch, SignedExpiry, WireRecord, codec};

/// The wait after the key failed to sign. A shorter one recovers sooner, and loads a failing key
/// more.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Roughly the maximum number of records that one input signs, which bounds how long it blocks the
/// core.
pub(in crate::proto) const SIGNED_PER_INPUT_MAX: usize = 32;

impl Protocol {
    /// Signs the local records that the current certificate has not signed, in a batch for a single
    /// peer.
    ///
    /// Returns `false` if records were removed because the key is slow or fails. They are spread
    /// once they are signed.
    pub fn sign_batch(&mut self, batch: &mut RecordBatch) -> bool {
        if !must_sign(&self.cx, batch) {
            return true;
        }

        let key = RecordSigningKey::new(&self.cx, &*self.crypto);
        if self.crypto.is_slow() {
            let urgent = false;
            let is_batch_complete = self.signatures.queue.add(&self.cx, &key, batch, urgent);
            return is_batch_complete;
        }

        key.resend_outdated(&mut self.cx, &mut self.store, batch);
        let backoff = &mut self.signatures.backoff;
        let result = key.sign_all(&mut self.cx, &mut self.store, backoff, batch);
        if let Err(retry_at) = result {
            self.postpone_unsigned_records(batch, retry_at);
            return false;
        }

        true
    }

    /// Signs a batch from the outbox, and returns whether to spread it now.
    pub(in crate::proto) fn sign_unsent(&mut self, batch: &mut RecordBatch, urgent: bool) -> bool {
        if !must_sign(&self.cx, batch) {
            return true;
        }

        let key = RecordSigningKey::new(&self.cx, &*self.crypto);
        if self.crypto.is_slow() {
            self.signatures.queue.add(&self.cx, &key, batch, urgent);
            return !batch.records.is_empty();
        }

        let backoff = &mut self.signatures.backoff;
        let result = key.sign_all(&mut self.cx, &mut self.store, backoff, batch);
        if let Err(retry_at) = result {
            self.postpone_unsigned_records(batch, retry_at);
            return false;
        }

        true
    }

    /// Removes the records that the key has not signed from a batch, and schedules another attempt.
    fn postpone_unsigned_records(&mut self, batch: &mut RecordBatch, retry_at: Time) {
        batch.records.retain(|record| !record.proof.is_empty());
        self.renewal.restart(&mut self.cx, &self.store, retry_at);
    }
}

/// Signs `max_records` records if more than that need a signature in the first `max_bytes` of the
/// outbox. Returns whether it did.
pub(in crate::proto) fn sign_ahead(
    core: &mut Protocol,
    max_bytes: usize,
    max_records: usize,
) -> bool {
    let Protocol {
        cx,
        store,
        signatures,
        crypto,
        ..
    } = core;
    if cx.config.signs_nothing() || crypto.is_slow() {
        return false;
    }

    let key = RecordSigningKey::new(cx, &**crypto);

    // One further record shows whether there are more than `max_records`.
    let lookahead_count = max_records + 1;
    let mut batches =
        store.next_to_sign(key.claimed_chain_hash, max_bytes, lookahead_count, cx.now);
    if batches.len() <= max_records {
        return false;
    }

    for batch in &mut batches[..max_records] {
        let result = key.sign_all(cx, store, &mut signatures.backoff, batch);
        if result.is_err() {
            return false; // `sign_unsent` schedules the retry
        }
    }

    true
}

fn must_sign(cx: &Context, batch: &RecordBatch) -> bool {
    let name = &batch.state_type.name;
    if !cx.config.signs(name) || batch.source != cx.config.node_id {
        return false;
    }

    // An order of an earlier run may be another member's forgery. If it is adopted, that is
    // listed for review.
    let is_current_epoch = batch.epoch == cx.members.me().body.epoch;
    is_current_epoch || !cx.config.roles.guards(name)
}

/// Whether a record needs no signature of that chain. An order (a record of a type that roles
/// guard) keeps its first one: replicas with different signatures would evaluate it differently
/// once one certificate is revoked.
pub(super) fn has_usable_proof(
    config: &ProtocolConfig,
    batch: &RecordBatch,
    record: &WireRecord,
    chain_hash: u64,
) -> bool {
    let Some(signer_hash) = signer_of(&record.proof) else {
        return false;
    };

    signer_hash == chain_hash || config.roles.guards(&batch.state_type.name)
}

/// This node's key, with the certificate that its signatures name.
pub(super) struct RecordSigningKey<'a> {
    crypto: &'a dyn CoreCrypto,
    /// The hash of the chain in this node's claim.
    claimed_chain_hash: u64,
    /// The hash of the current chain, which is newer than the claim's while the new claim waits for
    /// its signature.
    current_chain_hash: u64,
}

impl<'a> RecordSigningKey<'a> {
    pub(super) fn new(cx: &Context, crypto: &'a dyn CoreCrypto) -> Self {
        let claimed_chain = cx.members.me().signed_claim.chain_hash;
        let is_claim_unsigned = cx.io.timers.deadline(&Timer::Sign).is_some();
        let current_chain = if is_claim_unsigned {
            chain_hash(&crypto.chain())
        } else {
            claimed_chain
        };

        Self {
            crypto,
            claimed_chain_hash: claimed_chain,
            current_chain_hash: current_chain,
        }
    }

    pub(super) fn chain_hash(&self) -> u64 {
        self.current_chain_hash
    }

    /// Signs the records that the claimed certificate has not signed. If the key fails or must
    /// wait, returns when to try again.
    fn sign_all(
        &self,
        cx: &mut Context,
        store: &mut Store,
        backoff: &mut KeyBackoff,
        batch: &mut RecordBatch,
    ) -> Result<(), Time> {
        for index in 0..batch.records.len() {
            let record = &batch.records[index];
            if has_usable_proof(&cx.config, batch, record, self.claimed_chain_hash) {
                continue;
            }

            if let Some(retry_at) = backoff.blocked_until(self, cx.now) {
                return Err(retry_at);
            }

            let (proof, message) = self.unsigned_proof(cx, batch, record);
            let Some(signature) = self.crypto.sign(&message) else {
                let retry_at = backoff.on_failure(cx);
                return Err(retry_at);
            };
            let proof = Proof { signature, ..proof };
            attach_proof(&mut cx.io, store, batch, index, &proof);
        }

        Ok(())
    }

    /// Queues the records in a batch for one peer that are about to be signed again. `resend_page`
    /// would skip them afterwards, and no other peer would get them.
    fn resend_outdated(&self, cx: &mut Context, store: &mut Store, batch: &RecordBatch) {
        let state_type = StateType::from(&batch.state_type);
        for record in &batch.records {
            let is_signed = !record.proof.is_empty();
            if is_signed && !has_usable_proof(&cx.config, batch, record, self.current_chain_hash) {
                store.resend(&state_type, &record.key);
                cx.io.timers.set_at_latest(Timer::Flush, cx.now.time);
            }
        }
    }

    /// A record's proof without its signature, and the message to sign.
    pub(super) fn unsigned_proof(
        &self,
        cx: &Context,
        batch: &RecordBatch,
        record: &WireRecord,
    ) -> (Proof, Vec<u8>) {
        let value_digest = self.crypto.digest(&record.value);

        // A record that is signed again keeps its lease, which is its signed expiry time.
        let old_proof = codec::decode::<Proof>(&record.proof).ok();
        let mut lease = old_proof.and_then(|proof| proof.lease);
        if lease.is_none()
            && !record.deleted
            && let Some(ttl_ms) = record.ttl_ms
        {
            lease = Some(SignedExpiry {
                ends_ms: cx.now.wall_ms.saturating_add(ttl_ms),
                value: value_digest.clone(),
            });
        }

        // An expired record has lost its value, so a lease has the digest to sign.
        let value_digest = match &lease {
            Some(lease) => lease.value.clone(),
            None => value_digest,
        };
        let proof = Proof {
            chain_hash: self.claimed_chain_hash,
            lease,
            signature: Bytes::new(),
        };
        let message = signed_message(&cx.config.cluster, batch, record, &proof, &value_digest);
        (proof, message)
    }
}

/// The wait after the key has failed.
#[derive(Clone, Debug, Default)]
pub(super) struct KeyBackoff {
    retry_at: Option<Time>,
}

impl KeyBackoff {
    /// Counts a failure of the key, and returns when to try again.
    pub(super) fn on_failure(&mut self, cx: &mut Context) -> Time {
        cx.io.counters.sign_failures += 1;

        let retry_at = cx.now.time + RETRY_DELAY;
        self.retry_at = Some(retry_at);
        retry_at
    }

    /// The time before which no record is signed: the key has failed, or the claim that announces
    /// it is unsigned.
    pub(super) fn blocked_until(&self, key: &RecordSigningKey<'_>, now: Now) -> Option<Time> {
        let is_claim_outdated = key.current_chain_hash != key.claimed_chain_hash;
        if is_claim_outdated {
            return Some(now.time + RETRY_DELAY);
        }

        self.retry_at.filter(|retry_at| now.time < *retry_at)
    }
}

/// Sets a record's proof, in the batch and in the store.
pub(super) fn attach_proof(
    io: &mut Io,
    store: &mut Store,
    batch: &mut RecordBatch,
    index: usize,
    proof: &Proof,
) {
    let record = &mut batch.records[index];
    record.proof = codec::encode(proof).into();

    let state_type = StateType::from(&batch.state_type);
    let dot = (&batch.source, batch.epoch, record.seq);
    store.set_proof(&state_type, &record.key, dot, &record.proof);
    io.counters.records_signed += 1;
}

/// The bytes that a record's signature covers. Includes the expiry time, but not the remaining time
/// to live.
pub(super) fn signed_message(
    cluster: &str,
    batch: &RecordBatch,
    record: &WireRecord,
    proof: &Proof,
    value_digest: &[u8],
) -> Vec<u8> {
    let ends_ms = proof.lease.as_ref().map(|lease| lease.ends_ms);
    // An expired record was signed while it was live.
    let deleted = record.deleted && proof.lease.is_none();

    // The order and the nesting of these tuples are part of the signed format.
    let identity = (
        &batch.state_type,
        &batch.source,
        batch.epoch,
        record.seq,
        &record.key,
    );
    let metadata = (
        record.version,
        record.timestamp_ms,
        deleted,
        ends_ms,
        proof.chain_hash,
    );
    let value_digest = serde_bytes::Bytes::new(value_digest);
    let body = codec::encode(&(identity, metadata, value_digest));

    [b"phalanx record v1\0", cluster.as_bytes(), b"\0", &body].concat()
}
