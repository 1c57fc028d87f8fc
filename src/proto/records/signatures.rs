//! Verifies the signatures of records before they are stored or relayed.
//!
//! Validity depends only on the record and the trusted roots, not on later expiry or revocation of
//! the certificate. `roles` has further rules for orders.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;

use super::path::RecordPath;
use super::signing::{KeyBackoff, signed_message};
use super::{slow_key::SigningQueue, writer_chains::WriterChains};
use crate::proto::membership::table::stored_claim::chain_hash;
use crate::proto::{
    Context, CoreCrypto, Members, Now, Output, ProtoCounters, Protocol, ProtocolConfig, Store,
    Time, output::CoreDecision, store::Alike,
};
use crate::wire::{Chain, Proof, RecordBatch, WireRecord, codec, limits};
use crate::{EventData, EventKind, NodeId, StateType, util::small_map::SmallMap};

/// The minimum interval between `RecordForged` events for one sender, who could otherwise flood the
/// subscribers.
const REPORT_EVERY: Duration = Duration::from_secs(60);

/// Why a record is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecordFault {
    Unsigned,
    /// The proof cannot be decoded.
    Unreadable,
    Forged,
    /// The certificates are missing, or the sender is over its rate limit.
    Unproved,
    /// The certificates lead to an untrusted root.
    Unknown,
    /// Sent as expired before its signed expiry time, or an order sent as live after it.
    Mistimed,
    /// An order's signer lacks the grant.
    Ungranted,
    /// An order is dated after the end of its signer's certificate.
    Postdated,
    /// An order's signer is revoked.
    Revoked,
    /// An order would change nothing, so it is left out unverified.
    Needless,
}

impl RecordFault {
    fn is_of_rights(self) -> bool {
        matches!(self, Self::Ungranted | Self::Postdated | Self::Revoked)
    }

    /// Whether `roles = "report"` stores the record all the same. Removes a proof that is not
    /// verified.
    fn tolerate(
        self,
        config: &ProtocolConfig,
        state_type: &StateType,
        record: &mut WireRecord,
    ) -> bool {
        if self.is_of_rights() {
            return !config.roles.is_enforcing();
        }
        record.proof = Bytes::new();
        self != Self::Mistimed && !config.requires_signatures(state_type.as_str())
    }

    /// The reason for the log.
    const fn why(self) -> &'static str {
        match self {
            Self::Unsigned => "it has no signature",
            Self::Unreadable | Self::Forged => "its signature is invalid",
            Self::Unproved => {
                "its signer's certificate is missing, or the peer is over its rate limit"
            }
            Self::Unknown => "its signer's root is not trusted",
            Self::Mistimed => "its signed expiry disagrees with this node's clock",
            Self::Ungranted => "its signer lacks the grant",
            Self::Postdated => "it is dated after its signer's certificate has expired",
            Self::Revoked => "its signer is revoked",
            Self::Needless => "it would change nothing",
        }
    }

    /// Counts the fault. Returns its description if a sender that verifies records would have found
    /// it too.
    fn count(self, counters: &mut ProtoCounters) -> Option<&'static str> {
        let (counter, blame) = match self {
            // `report_refusal` counts the first two, which an honest sender may hold.
            Self::Unknown | Self::Revoked | Self::Needless => return None,
            Self::Ungranted => (
                &mut counters.records_forged,
                Some("whose signer lacks the grant"),
            ),
            Self::Postdated => (
                &mut counters.records_forged,
                Some("dated after the end of its certificate"),
            ),
            Self::Unproved | Self::Mistimed => (&mut counters.records_unproved, None),
            Self::Unsigned => (&mut counters.records_unsigned, Some("without a signature")),
            Self::Unreadable | Self::Forged => (
                &mut counters.records_forged,
                Some("with an invalid signature"),
            ),
        };
        *counter += 1;
        blame
    }
}

/// How a record that must be verified relates to the store.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Novelty {
    New,
    /// It is stored, with a signature that its writer's current certificate replaces.
    Renewed,
    Known,
}

/// Valid signatures, each with the chain whose key made it and the message that it covers.
#[derive(Clone, Debug, Default)]
pub(crate) struct VerifiedSignatures(BTreeMap<Bytes, (Bytes, Vec<u8>)>);

impl VerifiedSignatures {
    pub(super) fn insert(&mut self, chain: Bytes, message: Vec<u8>, signature: Bytes) {
        self.0.insert(signature, (chain, message));
    }

    fn contains(&self, chain: &[u8], message: &[u8], signature: &[u8]) -> bool {
        self.0
            .get(signature)
            .is_some_and(|(signer, signed)| signer == chain && signed == message)
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Signatures {
    /// The signatures of the current input that the host has verified.
    pub(super) verified: VerifiedSignatures,
    /// The number of signatures that the core had to verify itself.
    #[cfg(test)]
    pub(in crate::proto) verified_in_core: u64,
    pub(in crate::proto) chains: WriterChains,
    pub(super) backoff: KeyBackoff,
    pub(super) queue: SigningQueue,
    /// When each member was last reported as a forger.
    reported: SmallMap<NodeId, Time>,
}

impl Signatures {
    #[cfg(any(test, feature = "sim", feature = "fuzzing", feature = "metrics"))]
    pub(crate) fn waiting_for(&self) -> usize {
        self.chains.requests()
    }

    /// Forgets what depended on the previous identity: the verdicts on chains, and the key's
    /// failure.
    pub(super) fn change_identity(&mut self) {
        self.chains.forget_verdicts();
        self.backoff = KeyBackoff::default();
    }

    pub(crate) fn sweep(&mut self, now: Time) {
        self.chains.sweep(now);
        self.reported
            .retain(|_, reported_at| now.since(*reported_at) < REPORT_EVERY);
    }

    fn report_forger(&mut self, cx: &mut Context, sender: &NodeId, offence: &str) {
        if self
            .reported
            .get(sender)
            .is_none_or(|at| cx.now.time.since(*at) >= REPORT_EVERY)
        {
            self.reported.insert(sender.clone(), cx.now.time);
            let data = EventData::Reason(format!("it sent {offence}"));
            cx.event_data(EventKind::RecordForged, Some(sender.clone()), data);
        }
    }
}

impl Protocol {
    /// Removes records that lack a valid required signature and returns their sequence numbers.
    /// Clamps the time to live of the rest to the signed expiry.
    pub(in crate::proto) fn verify_batch(
        &mut self,
        from: &NodeId,
        batch: &mut RecordBatch,
        path: RecordPath,
    ) -> Vec<u64> {
        if !self.cx.config.signs(&batch.state_type.name) {
            return Vec::new();
        }
        let Some(state_type) = self.store.kept_type(&batch.state_type) else {
            return Vec::new();
        };
        let mut refused = Vec::new();
        let is_order = self.cx.config.roles.guards(state_type.as_str());
        let check = if is_order {
            Self::check_order
        } else {
            Self::check_record
        };
        for mut record in std::mem::take(&mut batch.records) {
            match check(self, from, &state_type, batch, &mut record, path) {
                Ok(()) => batch.records.push(record),
                Err(RecordFault::Needless) => {}
                Err(error) if error.tolerate(&self.cx.config, &state_type, &mut record) => {
                    if is_order {
                        self.cx.io.counters.orders_tolerated += 1;
                    }
                    batch.records.push(record);
                }
                Err(error) => {
                    refused.push(record.seq);
                    self.report_refusal(from, batch, &record, error, path);
                }
            }
        }
        if !refused.is_empty() || self.cx.config.roles.enforces(state_type.as_str()) {
            // A refused record may have superseded these dots, and no signature covers them.
            batch.carried.clear();
        }
        refused
    }

    /// Counts a refused record, and names its sender if that should have known better.
    fn report_refusal(
        &mut self,
        from: &NodeId,
        batch: &RecordBatch,
        record: &WireRecord,
        mut error: RecordFault,
        path: RecordPath,
    ) {
        let source = &batch.source;
        let name = &batch.state_type.name;
        let state_type = StateType::from(&batch.state_type);
        let is_order = self.cx.config.roles.enforces(name);
        if is_order {
            self.cx.io.explain(CoreDecision::OrderRefused {
                peer: from.clone(),
                writer: source.clone(),
                state_type: state_type.clone(),
                key: record.key.to_string(),
                why: error.why(),
            });
        }
        match error {
            RecordFault::Unknown if !is_order => {
                let is_new =
                    self.unknown
                        .note_record(from, batch.entry_key(), record.seq, self.cx.now.time);
                if is_new {
                    self.cx.io.counters.records_unknown += 1;
                    self.cx.io.outputs.push_back(Output::UnknownSigner {
                        writer: source.clone(),
                        state_type: state_type.clone(),
                    });
                }
            }
            // Nodes in `report` still store the reports of runs with roles off.
            RecordFault::Unsigned
                if !is_order
                    && path != RecordPath::Spread
                    && !self.cx.config.signed.covers(name) =>
            {
                error = RecordFault::Unproved;
            }
            RecordFault::Unproved | RecordFault::Mistimed => {}
            _ => self.cx.io.counters.orders_refused += u64::from(is_order),
        }
        // A sender that does not require signatures or store the type has not verified the record.
        if let Some(what) = error.count(&mut self.cx.io.counters)
            && self
                .cx
                .members
                .get(from)
                .is_some_and(|sender| !sender.notes().disabled.contains(&state_type))
            && (is_order || self.cx.signs_alike(&state_type, from))
        {
            let what = format!(
                "a record of {source}, type {name:?}, key {:?}, {what}",
                record.key
            );
            self.signatures.report_forger(&mut self.cx, from, &what);
        }
    }

    fn check_record(
        &mut self,
        from: &NodeId,
        state_type: &StateType,
        batch: &RecordBatch,
        record: &mut WireRecord,
        path: RecordPath,
    ) -> Result<(), RecordFault> {
        let Some((proof, status)) = proof_to_verify(
            &self.store,
            &self.cx.members,
            state_type,
            batch,
            record,
            path,
        )?
        else {
            return Ok(());
        };
        self.verify_proof(from, batch, record, &proof, status == Novelty::Known)?;
        if status == Novelty::Renewed {
            self.store.set_proof(
                state_type,
                &record.key,
                (&batch.source, batch.epoch, record.seq),
                &record.proof,
            );
            self.renewal
                .note_renewed(&mut self.cx, &batch.source, from, path);
        }
        Ok(())
    }

    /// Verifies a record's signature. One that will not be stored is charged to the sender's rate
    /// limit, because replays of it would verify every time.
    pub(super) fn verify_proof(
        &mut self,
        from: &NodeId,
        batch: &RecordBatch,
        record: &mut WireRecord,
        proof: &Proof,
        is_charged: bool,
    ) -> Result<(), RecordFault> {
        let now = self.cx.now;
        let rate_limit = &mut self.swim.report_limit;
        let has_token = if is_charged {
            rate_limit.take(from, now.time)
        } else {
            rate_limit.has_token(from, now.time)
        };
        if !has_token {
            return Err(RecordFault::Unproved);
        }
        // A forgery costs a token, which limits the verifications that a forger can waste.
        let Some(value_digest) = signed_digest(&*self.crypto, record, proof) else {
            rate_limit.take(from, now.time);
            return Err(RecordFault::Forged);
        };
        let chain_key = (batch.source.clone(), proof.chain_hash);
        let Some(chain) =
            self.signatures
                .chains
                .verify(&*self.crypto, &self.store, &self.cx.members, &chain_key)
        else {
            if self.unknown.has_met(&chain_key.0, chain_key.1, now.time) {
                return Err(RecordFault::Unknown);
            }
            self.signatures
                .chains
                .request(&mut self.cx, from, chain_key);
            return Err(RecordFault::Unproved);
        };
        let message = signed_message(&self.cx.config.cluster, batch, record, proof, &value_digest);
        let is_verified = self
            .signatures
            .verified
            .contains(&chain, &message, &proof.signature);
        #[cfg(test)]
        {
            self.signatures.verified_in_core += u64::from(!is_verified);
        }
        if !is_verified && !self.crypto.is_by(&chain, &message, &proof.signature) {
            rate_limit.take(from, now.time);
            return Err(RecordFault::Forged);
        }
        clamp_to_lease(record, proof, now)
    }

    /// Accepts a chain that was requested, or that precedes records in a push-pull.
    pub(in crate::proto) fn on_chain(&mut self, from: &NodeId, message: &Chain, in_exchange: bool) {
        let chain_key = (message.node_id.clone(), chain_hash(&message.chain));
        let was_requested = self.signatures.chains.end_request(&chain_key);
        if self.cx.config.signs_nothing()
            || self.signatures.chains.contains(&chain_key)
            || !(was_requested || in_exchange)
        {
            return;
        }
        if message.chain.len() > limits::CHAIN_LEN_MAX
            || !self.swim.report_limit.take(from, self.cx.now.time)
        {
            self.cx.io.counters.records_unproved += 1;
        } else if self.crypto.has_issued(&chain_key.0, &message.chain) {
            self.signatures.chains.keep(
                &self.store,
                &self.cx.members,
                &chain_key,
                message.chain.clone(),
            );
            if was_requested {
                self.sync_early(from); // fetches the refused records
            }
        } else if self.crypto.is_of_unknown_root(&chain_key.0, &message.chain) {
            self.unknown.note_chain(chain_key, self.cx.now.time);
        } else {
            self.cx.io.counters.records_forged += 1;
            let what = format!(
                "certificates that no trusted authority issued to {}",
                chain_key.0
            );
            self.signatures.report_forger(&mut self.cx, from, &what);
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
) -> Result<Option<(Proof, Novelty)>, RecordFault> {
    let is_known = store.holds(state_type, &batch.source, batch.epoch, record.seq);
    let record_match = if is_known {
        store.alike(state_type, batch, record)
    } else {
        Alike::No
    };
    // Verifying a signature costs as much as merging about twenty records.
    if record_match == Alike::Wholly {
        return Ok(None);
    }
    if record.proof.is_empty() && is_known && path == RecordPath::Direct {
        return Ok(None);
    }
    let proof = read_proof(record)?;
    let is_claimed = members
        .get(&batch.source)
        .is_some_and(|member| member.signed.chain_hash == proof.chain_hash);
    let status = match record_match {
        Alike::ButProof(signer) if is_claimed && signer != proof.chain_hash => Novelty::Renewed,
        _ if !is_known => Novelty::New,
        _ if path == RecordPath::Direct => return Ok(None),
        _ => Novelty::Known,
    };
    Ok(Some((proof, status)))
}

pub(super) fn read_proof(record: &WireRecord) -> Result<Proof, RecordFault> {
    if record.proof.is_empty() {
        return Err(RecordFault::Unsigned);
    }
    codec::decode(&record.proof).map_err(|_| RecordFault::Unreadable)
}

/// The digest of the value that a signature covers. A lease carries it, since an expired record has
/// lost its value.
pub(super) fn signed_digest(
    crypto: &dyn CoreCrypto,
    record: &WireRecord,
    proof: &Proof,
) -> Option<Bytes> {
    let value_digest = crypto.digest(&record.value);
    match &proof.lease {
        None if record.deleted || record.ttl_ms.is_none() => Some(value_digest),
        Some(lease) if record.deleted => Some(lease.value.clone()),
        Some(lease) if record.ttl_ms.is_some() && lease.value == value_digest => Some(value_digest),
        _ => None,
    }
}

/// Holds a verified record to its signed expiry, which a relay must not change.
fn clamp_to_lease(record: &mut WireRecord, proof: &Proof, now: Now) -> Result<(), RecordFault> {
    let Some(lease) = &proof.lease else {
        return Ok(());
    };
    let remaining_ms = lease.ends_ms.saturating_sub(now.wall_ms);
    if !record.deleted
        && let Some(sent) = &mut record.ttl_ms
    {
        // If the writer's clock is behind, the record still lives for its full span. If it is
        // ahead, the record lives longer, because peers would refuse an earlier tombstone.
        *sent = (*sent)
            .min(lease.ends_ms.saturating_sub(record.timestamp_ms))
            .max(remaining_ms);
    } else if remaining_ms > 0 {
        return Err(RecordFault::Mistimed); // accepted once the expiry has passed
    }
    Ok(())
}
