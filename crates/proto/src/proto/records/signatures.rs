//! Verifies the signatures of records before they are stored or relayed.
//!
//! Validity depends only on the record and the trusted roots, not on later expiry or revocation of
//! the certificate. `roles` has further rules for orders, the records that only a signer with a
//! grant may write.
//!
//! A record's *proof* is its signature with the hash of the signer's certificate chain. A proof's
//! *lease* is the signed expiry time. The *host* is the code that runs the protocol core.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;

use super::path::RecordPath;
use super::signing::{KeyBackoff, signed_message};
use super::{signing_queue::SigningQueue, writer_chains::WriterChains};
use crate::proto::membership::table::stored_claim::chain_hash;
use crate::proto::{
    Context, CoreCrypto, Members, Now, Output, ProtoCounters, Protocol, ProtocolConfig, Store,
    Time, output::CoreDecision, store::RecordMatch,
};
use crate::wire::{Chain, Proof, RecordBatch, WireRecord, codec, limits};
use crate::{EventData, EventKind, NodeId, types::state::StateType, util::small_map::SmallMap};

/// The minimum interval between `RecordForged` events for one sender, who could otherwise flood the
/// subscribers.
const REPORT_INTERVAL_MIN: Duration = Duration::from_secs(60);

/// Why a record is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecordError {
    Unsigned,
    /// The proof cannot be decoded.
    Unreadable,
    Forged,
    /// The certificates are missing, or the sender is over its rate limit.
    Unverifiable,
    /// The certificates lead to an untrusted root.
    UntrustedRoot,
    /// Sent as expired before its signed expiry time, or an order sent as live after it.
    ExpiryMismatch,
    /// An order's signer is missing the grant.
    MissingGrant,
    /// An order has a timestamp after the end of its signer's certificate.
    Postdated,
    /// An order's signer is revoked.
    Revoked,
    /// An order would change nothing, so it is left out unverified.
    Redundant,
}

impl RecordError {
    fn concerns_rights(self) -> bool {
        matches!(self, Self::MissingGrant | Self::Postdated | Self::Revoked)
    }

    /// Whether `roles = "report"` stores the record nevertheless. Removes a proof that is not
    /// verified.
    fn try_tolerate(
        self,
        config: &ProtocolConfig,
        state_type: &StateType,
        record: &mut WireRecord,
    ) -> bool {
        if self.concerns_rights() {
            return !config.roles.is_enforcing();
        }

        record.proof = Bytes::new();

        // A wrong expiry is refused even if the type needs no signature.
        self != Self::ExpiryMismatch && !config.requires_signatures(state_type.as_str())
    }

    /// The reason for the log.
    const fn reason(self) -> &'static str {
        match self {
            Self::Unsigned => "it has no signature",
            Self::Unreadable | Self::Forged => "its signature is invalid",
            Self::Unverifiable => {
                "its signer's certificate is missing, or the peer is over its rate limit"
            }
            Self::UntrustedRoot => "its signer's root is not trusted",
            Self::ExpiryMismatch => "its signed expiry disagrees with this node's clock",
            Self::MissingGrant => "its signer lacks the grant",
            Self::Postdated => "it is dated after its signer's certificate has expired",
            Self::Revoked => "its signer is revoked",
            Self::Redundant => "it would change nothing",
        }
    }

    /// Counts the error. Returns its description if a sender that verifies records would have found
    /// it too.
    fn count(self, counters: &mut ProtoCounters) -> Option<&'static str> {
        // `report_refusal` counts `UntrustedRoot` and `Revoked`, which an honest sender may store.
        match self {
            Self::UntrustedRoot | Self::Revoked | Self::Redundant => None,
            Self::MissingGrant => {
                counters.records_forged += 1;
                Some("whose signer lacks the grant")
            }
            Self::Postdated => {
                counters.records_forged += 1;
                Some("dated after the end of its certificate")
            }
            Self::Unverifiable | Self::ExpiryMismatch => {
                counters.records_unproved += 1;
                None
            }
            Self::Unsigned => {
                counters.records_unsigned += 1;
                Some("without a signature")
            }
            Self::Unreadable | Self::Forged => {
                counters.records_forged += 1;
                Some("with an invalid signature")
            }
        }
    }
}

/// How a record that must be verified relates to the store.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RecordStatus {
    New,
    /// The record is stored, with a signature that its writer's current certificate replaces.
    Renewed,
    Known,
}

/// Valid signatures, each with the chain whose key made it and the message that it covers.
#[derive(Clone, Debug, Default)]
pub struct VerifiedSignatures {
    by_signature: BTreeMap<Bytes, VerifiedMessage>,
}

#[derive(Clone, Debug)]
struct VerifiedMessage {
    chain: Bytes,
    message: Vec<u8>,
}

impl VerifiedSignatures {
    pub(super) fn insert(&mut self, chain: Bytes, message: Vec<u8>, signature: Bytes) {
        let verified = VerifiedMessage { chain, message };
        self.by_signature.insert(signature, verified);
    }

    fn contains(&self, chain: &[u8], message: &[u8], signature: &[u8]) -> bool {
        let Some(verified) = self.by_signature.get(signature) else {
            return false;
        };

        verified.chain == chain && verified.message == message
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Signatures {
    /// The signatures of the current input that the host has verified.
    pub(super) verified: VerifiedSignatures,
    /// The number of signatures that the core had to verify itself.
    #[cfg(any(test, feature = "test-hooks"))]
    pub(in crate::proto) verified_in_core: u64,
    pub(in crate::proto) chains: WriterChains,
    pub(super) backoff: KeyBackoff,
    pub(super) queue: SigningQueue,
    /// When each member was last reported as a forger.
    reported_at: SmallMap<NodeId, Time>,
}

impl Signatures {
    #[cfg(any(test, feature = "test-hooks", feature = "metrics"))]
    pub(crate) fn pending_chain_requests(&self) -> usize {
        self.chains.request_count()
    }

    /// Forgets what depended on the previous identity: which chains are verified, and the key's
    /// failure.
    pub(super) fn on_identity_changed(&mut self) {
        self.chains.mark_all_unverified();
        self.backoff = KeyBackoff::default();
    }

    pub(crate) fn sweep(&mut self, now: Time) {
        self.chains.sweep(now);
        self.reported_at
            .retain(|_, reported_at| now.since(*reported_at) < REPORT_INTERVAL_MIN);
    }

    fn report_forger(&mut self, cx: &mut Context, sender: &NodeId, offence: &str) {
        if let Some(&reported_at) = self.reported_at.get(sender)
            && cx.now.time.since(reported_at) < REPORT_INTERVAL_MIN
        {
            return;
        }

        self.reported_at.insert(sender.clone(), cx.now.time);
        let data = EventData::Reason(format!("it sent {offence}"));
        cx.emit_event(EventKind::RecordForged, Some(sender.clone()), data);
    }
}

impl Protocol {
    /// Removes records whose required signature is missing or invalid, and returns their sequence
    /// numbers. Clamps the time to live of the rest to the signed expiry.
    pub(in crate::proto) fn verify_batch(
        &mut self,
        from: &NodeId,
        batch: &mut RecordBatch,
        path: RecordPath,
    ) -> Vec<u64> {
        if !self.cx.config.signs(&batch.state_type.name) {
            return Vec::new();
        }
        let Some(state_type) = self.store.replicated_type(&batch.state_type) else {
            return Vec::new();
        };

        let is_order = self.cx.config.roles.guards(state_type.as_str());

        let mut refused_seqs = Vec::new();
        for mut record in std::mem::take(&mut batch.records) {
            let outcome = if is_order {
                self.check_order(from, &state_type, batch, &mut record, path)
            } else {
                self.check_record(from, &state_type, batch, &mut record, path)
            };
            let Err(error) = outcome else {
                batch.records.push(record);
                continue;
            };
            if error == RecordError::Redundant {
                continue;
            }

            let is_tolerated = error.try_tolerate(&self.cx.config, &state_type, &mut record);
            if is_tolerated {
                if is_order {
                    self.cx.io.counters.orders_tolerated += 1;
                }
                batch.records.push(record);
            } else {
                refused_seqs.push(record.seq);
                self.report_refusal(from, batch, &record, error, path);
            }
        }

        if !refused_seqs.is_empty() || self.cx.config.roles.enforces(state_type.as_str()) {
            // `carried` lists the dots that the batch supersedes. A refused record may have
            // superseded them, and no signature covers them.
            batch.carried.clear();
        }

        refused_seqs
    }

    /// Counts a refused record, and reports its sender if the sender should have refused it too.
    fn report_refusal(
        &mut self,
        from: &NodeId,
        batch: &RecordBatch,
        record: &WireRecord,
        mut error: RecordError,
        path: RecordPath,
    ) {
        let source = &batch.source;
        let name = &batch.state_type.name;
        let state_type = StateType::from(&batch.state_type);
        let is_enforced_order = self.cx.config.roles.enforces(name);

        if is_enforced_order {
            self.cx.io.report_decision(CoreDecision::OrderRefused {
                peer: from.clone(),
                writer: source.clone(),
                state_type: state_type.clone(),
                key: record.key.to_string(),
                reason: error.reason(),
            });

            // These errors count as `records_unproved` instead.
            let is_unproved = matches!(
                error,
                RecordError::Unverifiable | RecordError::ExpiryMismatch
            );
            if !is_unproved {
                self.cx.io.counters.orders_refused += 1;
            }
        } else if error == RecordError::UntrustedRoot {
            self.track_untrusted_record(from, batch, record, &state_type);
        } else if error == RecordError::Unsigned {
            // Nodes with `roles = "report"` still store unsigned records from runs with roles off.
            let may_be_from_earlier_run =
                path != RecordPath::Spread && !self.cx.config.signed.covers(name);
            if may_be_from_earlier_run {
                error = RecordError::Unverifiable;
            }
        }

        let Some(description) = error.count(&mut self.cx.io.counters) else {
            return;
        };

        // A sender that does not require signatures or store the type has not verified the record.
        let sender = self.cx.members.get(from);
        let stores_type =
            sender.is_some_and(|sender| !sender.details().disabled_types.contains(&state_type));
        let should_have_refused =
            stores_type && (is_enforced_order || self.cx.agrees_on_signing(&state_type, from));
        if should_have_refused {
            let offence = format!(
                "a record of {source}, type {name:?}, key {:?}, {description}",
                record.key
            );
            self.signatures.report_forger(&mut self.cx, from, &offence);
        }
    }

    /// Remembers a record whose signer's root is not trusted, and reports it if it is new.
    fn track_untrusted_record(
        &mut self,
        from: &NodeId,
        batch: &RecordBatch,
        record: &WireRecord,
        state_type: &StateType,
    ) {
        let entry_key = batch.entry_key();
        let now = self.cx.now.time;
        let unknown_roots = &mut self.unknown_roots;
        let is_new = unknown_roots.track_record(from, entry_key, record.seq, now);

        if is_new {
            self.cx.io.counters.records_unknown += 1;
            self.cx.io.outputs.push_back(Output::UnknownSigner {
                writer: batch.source.clone(),
                state_type: state_type.clone(),
            });
        }
    }

    fn check_record(
        &mut self,
        from: &NodeId,
        state_type: &StateType,
        batch: &RecordBatch,
        record: &mut WireRecord,
        path: RecordPath,
    ) -> Result<(), RecordError> {
        let members = &self.cx.members;
        let to_verify = proof_to_verify(&self.store, members, state_type, batch, record, path)?;
        let Some((proof, status)) = to_verify else {
            return Ok(());
        };

        let is_charged = status == RecordStatus::Known;
        self.verify_proof(from, batch, record, &proof, is_charged)?;

        if status == RecordStatus::Renewed {
            let writer = &batch.source;
            let dot = (writer, batch.epoch, record.seq);
            let store = &mut self.store;
            store.set_proof(state_type, &record.key, dot, &record.proof);

            let renewal = &mut self.renewal;
            renewal.on_signature_renewed(&mut self.cx, writer, from, path);
        }

        Ok(())
    }

    /// Verifies a record's signature. A record that will not be stored is charged to the sender's
    /// rate limit, because replays of it would verify every time.
    pub(super) fn verify_proof(
        &mut self,
        from: &NodeId,
        batch: &RecordBatch,
        record: &mut WireRecord,
        proof: &Proof,
        is_charged: bool,
    ) -> Result<(), RecordError> {
        let now = self.cx.now;
        let rate_limit = &mut self.swim.report_limit;
        let is_within_limit = if is_charged {
            rate_limit.take(from, now.time)
        } else {
            rate_limit.has_token(from, now.time)
        };
        if !is_within_limit {
            return Err(RecordError::Unverifiable);
        }

        // A forgery costs a token, which limits the verifications that a forger can waste.
        let Some(value_digest) = signed_digest(&*self.crypto, record, proof) else {
            rate_limit.take(from, now.time);
            return Err(RecordError::Forged);
        };

        let chain_key = (batch.source.clone(), proof.chain_hash);
        let chains = &mut self.signatures.chains;
        let chain = chains.verify(&*self.crypto, &self.store, &self.cx.members, &chain_key);
        let Some(chain) = chain else {
            let unknown_roots = &self.unknown_roots;
            if unknown_roots.has_seen_chain(&batch.source, proof.chain_hash, now.time) {
                return Err(RecordError::UntrustedRoot);
            }

            chains.request(&mut self.cx, from, chain_key);
            return Err(RecordError::Unverifiable);
        };

        let cluster = &self.cx.config.cluster;
        let message = signed_message(cluster, batch, record, proof, &value_digest);
        let verified_by_host = &self.signatures.verified;
        let is_verified = verified_by_host.contains(&chain, &message, &proof.signature);
        #[cfg(any(test, feature = "test-hooks"))]
        if !is_verified {
            self.signatures.verified_in_core += 1;
        }
        if !is_verified && !self.crypto.is_signed_by(&chain, &message, &proof.signature) {
            rate_limit.take(from, now.time);
            return Err(RecordError::Forged);
        }

        clamp_to_lease(record, proof, now)
    }

    /// Accepts a chain that was requested, or that precedes records in a push-pull.
    pub(in crate::proto) fn on_chain(&mut self, from: &NodeId, message: &Chain, in_exchange: bool) {
        let Chain { node_id, chain } = message;
        let chain_key = (node_id.clone(), chain_hash(chain));
        let chains = &mut self.signatures.chains;
        let was_requested = chains.end_request(&chain_key);

        let is_expected = was_requested || in_exchange;
        let is_needed = !self.cx.config.signs_nothing() && !chains.contains(&chain_key);
        if !is_needed || !is_expected {
            return;
        }

        if chain.len() > limits::CHAIN_LEN_MAX {
            self.cx.io.counters.records_unproved += 1;
            return;
        }

        let has_token = self.swim.report_limit.take(from, self.cx.now.time);
        if !has_token {
            self.cx.io.counters.records_unproved += 1;
            return;
        }

        if self.crypto.has_issued(node_id, chain) {
            chains.insert_verified(&self.store, &self.cx.members, &chain_key, chain.clone());
            if was_requested {
                self.sync_early(from); // fetches the refused records
            }
        } else if self.crypto.has_unknown_root(node_id, chain) {
            self.unknown_roots.track_chain(chain_key, self.cx.now.time);
        } else {
            self.cx.io.counters.records_forged += 1;
            let offence = format!("certificates that no trusted authority issued to {node_id}");
            self.signatures.report_forger(&mut self.cx, from, &offence);
        }
    }
}

/// Decodes a record's proof; `None` if the record passes without a verification.
pub(super) fn proof_to_verify(
    store: &Store,
    members: &Members,
    state_type: &StateType,
    batch: &RecordBatch,
    record: &WireRecord,
    path: RecordPath,
) -> Result<Option<(Proof, RecordStatus)>, RecordError> {
    let is_known = store.knows_dot(state_type, &batch.source, batch.epoch, record.seq);
    let record_match = if is_known {
        store.compare_with_stored(state_type, batch, record)
    } else {
        RecordMatch::Different
    };

    // Verifying a signature costs as much as merging about twenty records.
    if record_match == RecordMatch::Identical {
        return Ok(None);
    }

    // On the direct path, a known record needs a verification only if it renews a signature.
    let is_skipped_unless_renewed = is_known && path == RecordPath::Direct;
    if is_skipped_unless_renewed && record.proof.is_empty() {
        return Ok(None);
    }

    let proof = read_proof(record)?;
    let is_current_certificate = members
        .get(&batch.source)
        .is_some_and(|member| member.signed_claim.chain_hash == proof.chain_hash);

    let has_other_signer =
        matches!(record_match, RecordMatch::ExceptProof(signer) if signer != proof.chain_hash);
    if is_current_certificate && has_other_signer {
        return Ok(Some((proof, RecordStatus::Renewed)));
    }
    if !is_known {
        return Ok(Some((proof, RecordStatus::New)));
    }
    if is_skipped_unless_renewed {
        return Ok(None);
    }

    Ok(Some((proof, RecordStatus::Known)))
}

pub(super) fn read_proof(record: &WireRecord) -> Result<Proof, RecordError> {
    if record.proof.is_empty() {
        return Err(RecordError::Unsigned);
    }

    codec::decode(&record.proof).map_err(|_| RecordError::Unreadable)
}

/// The digest of the value that a signature covers; `None` if the record contradicts its proof. The
/// proof of a record that expires has a lease, which carries the digest, since an expired record
/// has lost its value.
pub(super) fn signed_digest(
    crypto: &dyn CoreCrypto,
    record: &WireRecord,
    proof: &Proof,
) -> Option<Bytes> {
    let value_digest = crypto.digest(&record.value);
    let has_ttl = record.ttl_ms.is_some();

    let Some(lease) = &proof.lease else {
        let needs_lease = has_ttl && !record.deleted;
        if needs_lease {
            return None;
        }
        return Some(value_digest);
    };

    if record.deleted {
        return Some(lease.value.clone());
    }
    if !has_ttl || lease.value != value_digest {
        return None;
    }
    Some(value_digest)
}

/// Clamps a verified record to its signed expiry, which a relay must not change.
fn clamp_to_lease(record: &mut WireRecord, proof: &Proof, now: Now) -> Result<(), RecordError> {
    let Some(lease) = &proof.lease else {
        return Ok(());
    };

    let remaining_ms = lease.ends_ms.saturating_sub(now.wall_ms);
    let live_ttl_ms = if record.deleted { None } else { record.ttl_ms };
    let Some(ttl_ms) = live_ttl_ms else {
        // The record was sent as expired. It is accepted once the expiry has passed.
        if remaining_ms > 0 {
            return Err(RecordError::ExpiryMismatch);
        }
        return Ok(());
    };

    // If the writer's clock is behind, the record still lives for its full span. If it is
    // ahead, the record lives longer, because peers would refuse an earlier tombstone.
    let full_ttl_ms = lease.ends_ms.saturating_sub(record.timestamp_ms);
    record.ttl_ms = Some(ttl_ms.min(full_ttl_ms).max(remaining_ms));

    Ok(())
}
