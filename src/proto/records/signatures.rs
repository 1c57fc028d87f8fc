//! Record signatures: made before a record is sent, and verified before it is stored or relayed.
//!
//! Validity depends only on the record and the trusted roots, not on later expiry or revocation of the certificate.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;

use super::slow_key::SigningQueue;
use crate::{
    EventData, EventKind, NodeId, StateType,
    proto::{Now, Protocol, Time, membership::table::chains::chain_hash, store::Alike, timers::Timer},
    wire::{
        codec::{self, Packet},
        limits,
        message::{Chain, Lease, NeedChain, Proof, RecordBatch, TypeName, WireRecord, kind},
    },
};

/// The minimum interval between requests for one certificate chain.
const NEED_EVERY: Duration = Duration::from_millis(500);
/// The most chain requests in flight.
const NEEDED_MAX: usize = 1_024;
/// The minimum interval between `RecordForged` events for one sender.
const NAMED_EVERY: Duration = Duration::from_secs(60);
/// The wait after the key failed to sign.
const RETRY: Duration = Duration::from_secs(1);

/// How records arrived, which decides whether known ones are verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecordPath {
    /// For relaying. Known records are verified too, or peers would blame this node for a forgery.
    Spread,
    /// For this node only. Known records are skipped.
    Direct,
    /// Resent to repair a divergence.
    Resent,
}

/// Why a record is refused.
enum Fault {
    Unsigned,
    Forged,
    /// The certificates are missing, or the sender is over its rate limit.
    Unproved,
    /// The certificates lead to an untrusted root.
    Unknown,
    /// Sent as expired before its signed expiry time.
    Early,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Signatures {
    /// Writers' chains by node and hash, and whether each was verified against the current roots. Separate from the
    /// member table's chains, because records outlive the claims and members that use those.
    chains: BTreeMap<(NodeId, u64), (Bytes, bool)>,
    /// When each missing chain was last requested.
    needed: BTreeMap<(NodeId, u64), Time>,
    /// When each member was last reported as a forger.
    named: BTreeMap<NodeId, Time>,
    /// The end of the wait after the key failed.
    rests: Option<Time>,
    pub(super) queue: SigningQueue,
}

impl Signatures {
    #[cfg(any(test, feature = "sim", feature = "fuzzing", feature = "metrics"))]
    pub(crate) fn waiting_for(&self) -> usize {
        self.needed.len()
    }

    /// Forgets what depended on the previous identity: the verdicts on chains, and the key's failure.
    pub(super) fn change_identity(&mut self) {
        self.chains.values_mut().for_each(|(_, issued)| *issued = false);
        self.rests = None;
    }

    pub(crate) fn sweep(&mut self, now: Time) {
        self.needed.retain(|_, asked| now.since(*asked) < NAMED_EVERY);
        self.named.retain(|_, named| now.since(*named) < NAMED_EVERY);
    }
}

/// The bytes that a record's signature covers. Includes the expiry time, but not the remaining time to live.
fn signed_message(
    cluster: &str,
    batch: &RecordBatch,
    record: &WireRecord,
    proof: &Proof,
    value: &[u8],
) -> Vec<u8> {
    let ends_ms = proof.lease.as_ref().map(|lease| lease.ends_ms);
    // An expired record was signed while it was live.
    let deleted = record.deleted && proof.lease.is_none();
    let body = codec::encode(&(
        (&batch.state_type, &batch.source, batch.epoch, record.seq, &record.key),
        (record.version, record.timestamp_ms, deleted, ends_ms, proof.chain_hash),
        serde_bytes::Bytes::new(value),
    ));
    [b"phalanx record v1\0", cluster.as_bytes(), b"\0", &body].concat()
}

/// Signing.
impl Protocol {
    /// Signs the local records that the current certificate has not signed, in a batch for a single peer. Signing at
    /// send time makes values that are overwritten before then free.
    ///
    /// Returns `false` if records were removed because the key is slow or fails. They are spread once they are signed.
    pub(in crate::proto) fn sign_batch(&mut self, batch: &mut RecordBatch, now: Now) -> bool {
        if !self.is_to_sign(batch) {
            return true;
        }
        if self.crypto.is_slow() {
            return self.queue_for_key(batch, false, now);
        }
        self.resend_outdated(batch, now);
        self.sign_at_once(batch, now)
    }

    fn sign_at_once(&mut self, batch: &mut RecordBatch, now: Now) -> bool {
        let chain_hash = self.members.me().signed.chain_hash;
        for at in 0..batch.records.len() {
            let before = codec::decode::<Proof>(&batch.records[at].proof);
            if before.is_ok_and(|proof| proof.chain_hash == chain_hash) {
                continue;
            }
            if let Err(retry) = self.sign_record(batch, at, now) {
                self.resend_at(retry);
                batch.records.retain(|record| !record.proof.is_empty());
                return false;
            }
        }
        true
    }

    /// Signs a batch from the outbox, and returns whether to spread it now.
    pub(in crate::proto) fn sign_unspread(
        &mut self,
        batch: &mut RecordBatch,
        urgent: bool,
        now: Now,
    ) -> bool {
        if !self.is_to_sign(batch) {
            return true;
        }
        if self.crypto.is_slow() {
            self.queue_for_key(batch, urgent, now);
            return !batch.records.is_empty();
        }
        self.sign_at_once(batch, now)
    }

    fn is_to_sign(&self, batch: &RecordBatch) -> bool {
        batch.source == self.me && self.config.signed.covers(&batch.state_type.name)
    }

    /// Signs one record at once, or returns when to try again.
    fn sign_record(&mut self, batch: &mut RecordBatch, at: usize, now: Now) -> Result<(), Time> {
        self.key_rests_until(now).map_or(Ok(()), Err)?;
        let (proof, message) = self.draft_proof(batch, &batch.records[at], now);
        let signature = self.crypto.sign(&message).ok_or_else(|| self.rest_key(now))?;
        self.attach_proof(batch, at, &Proof { signature, ..proof });
        Ok(())
    }

    /// A record's proof without its signature, and the message to sign.
    pub(super) fn draft_proof(&self, batch: &RecordBatch, record: &WireRecord, now: Now) -> (Proof, Vec<u8>) {
        let value = self.crypto.digest(&record.value);
        let lease = codec::decode::<Proof>(&record.proof).ok().and_then(|proof| proof.lease).or_else(|| {
            let ends_ms = now.wall_ms.saturating_add(record.ttl_ms.filter(|_| !record.deleted)?);
            Some(Lease { ends_ms, value: value.clone() })
        });
        let value = lease.as_ref().map_or(value, |lease| lease.value.clone());
        let proof = Proof { chain_hash: self.members.me().signed.chain_hash, lease, signature: Bytes::new() };
        let message = signed_message(&self.config.cluster, batch, record, &proof, &value);
        (proof, message)
    }

    /// Sets a record's proof, in the batch and in the store.
    pub(super) fn attach_proof(&mut self, batch: &mut RecordBatch, at: usize, proof: &Proof) {
        let record = &mut batch.records[at];
        record.proof = codec::encode(proof).into();
        let dot = (&batch.source, batch.epoch, record.seq);
        self.store.set_proof(&StateType::from(&batch.state_type), &record.key, dot, &record.proof);
        self.io.counters.records_signed += 1;
    }

    /// Counts a failure of the key, and returns when to try again.
    pub(super) fn rest_key(&mut self, now: Now) -> Time {
        self.io.counters.sign_failures += 1;
        *self.signatures.rests.insert(now.time + RETRY)
    }

    /// The time before which no record is signed: the key has failed, or the claim that announces it is unsigned.
    pub(super) fn key_rests_until(&self, now: Now) -> Option<Time> {
        if self.current_chain_hash() != self.members.me().signed.chain_hash {
            return Some(now.time + RETRY);
        }
        self.signatures.rests.filter(|until| now.time < *until)
    }

    /// The hash of the certificate in force, which is ahead of the claim's while that waits for its signature.
    pub(super) fn current_chain_hash(&self) -> u64 {
        match self.io.timers.at(&Timer::Sign) {
            Some(_) => chain_hash(&self.crypto.chain()),
            None => self.members.me().signed.chain_hash,
        }
    }

    /// Adds the chains that signed a push-pull batch, unless the peer already has them.
    pub(in crate::proto) fn add_chains(
        &self,
        batch: &RecordBatch,
        sent: &mut BTreeSet<(NodeId, u64)>,
        packet: &mut Packet,
    ) {
        // The writer's current chain was sent earlier, with its claim.
        let claimed = self.members.get(&batch.source).map(|member| member.signed.chain_hash);
        self.add_chains_but(claimed, batch, sent, packet);
    }

    pub(in crate::proto) fn add_chains_but(
        &self,
        known: Option<u64>,
        batch: &RecordBatch,
        sent: &mut BTreeSet<(NodeId, u64)>,
        packet: &mut Packet,
    ) {
        if !self.config.signed.covers(&batch.state_type.name) {
            return;
        }
        for record in &batch.records {
            let Ok(proof) = codec::decode::<Proof>(&record.proof) else { continue };
            if known == Some(proof.chain_hash) {
                continue;
            }
            let place = (batch.source.clone(), proof.chain_hash);
            if !sent.contains(&place)
                && let Some(chain) = self.chain_of(&place)
            {
                packet.push(kind::CHAIN, &Chain { node_id: batch.source.clone(), chain });
                sent.insert(place);
            }
        }
    }

    pub(super) fn chain_of(&self, place: &(NodeId, u64)) -> Option<Bytes> {
        let kept = self.signatures.chains.get(place).map(|(chain, _)| chain);
        kept.cloned().or_else(|| self.members.chain(place.1))
    }
}

/// Verification.
impl Protocol {
    /// Removes records that lack a valid required signature and returns their sequence numbers. Clamps the time to live
    /// of the rest to the signed expiry.
    pub(in crate::proto) fn verify_batch(
        &mut self,
        from: &NodeId,
        batch: &mut RecordBatch,
        way: RecordPath,
        now: Now,
    ) -> Vec<u64> {
        if !self.config.signed.covers(&batch.state_type.name) {
            return Vec::new();
        }
        let Some(of) = self.kept_type(&batch.state_type) else { return Vec::new() };
        let mut refused = Vec::new();
        for mut record in std::mem::take(&mut batch.records) {
            match self.check_record(from, &of, batch, &mut record, way, now) {
                Ok(()) => batch.records.push(record),
                Err(fault) => {
                    refused.push(record.seq);
                    self.count_fault(from, batch, &record, &fault, now);
                }
            }
        }
        if !refused.is_empty() {
            batch.carried.clear(); // a refused record may be the one that superseded these dots
        }
        refused
    }

    fn check_record(
        &mut self,
        from: &NodeId,
        of: &StateType,
        batch: &RecordBatch,
        record: &mut WireRecord,
        way: RecordPath,
        now: Now,
    ) -> Result<(), Fault> {
        let known = self.store.holds(of, &batch.source, batch.epoch, record.seq);
        let alike = if known { self.store.alike(of, batch, record) } else { Alike::No };
        // Verifying a signature costs as much as merging about twenty records.
        if alike == Alike::Wholly {
            return Ok(());
        }
        if record.proof.is_empty() {
            return if known && way == RecordPath::Direct { Ok(()) } else { Err(Fault::Unsigned) };
        }
        let proof: Proof = codec::decode(&record.proof).map_err(|_| Fault::Forged)?;
        let claimed = self.members.get(&batch.source).map(|member| member.signed.chain_hash);
        let renewed = claimed == Some(proof.chain_hash)
            && matches!(alike, Alike::ButProof(signer) if signer != proof.chain_hash);
        if known && !renewed && way == RecordPath::Direct {
            return Ok(());
        }
        // Known records are charged to the rate limit, because replays of them would verify every time.
        let may = if known && !renewed { self.take_token(from, now) } else { self.has_token(from, now) };
        if !may {
            return Err(Fault::Unproved);
        }
        let proved = self.prove(from, batch, record, &proof, now);
        if matches!(proved, Err(Fault::Forged)) {
            self.take_token(from, now);
        }
        proved?;
        if renewed {
            let dot = (&batch.source, batch.epoch, record.seq);
            self.store.set_proof(of, &record.key, dot, &record.proof);
            self.note_renewed(&batch.source, (from, way), now);
        }
        Ok(())
    }

    fn prove(
        &mut self,
        from: &NodeId,
        batch: &RecordBatch,
        record: &mut WireRecord,
        proof: &Proof,
        now: Now,
    ) -> Result<(), Fault> {
        let sent = self.crypto.digest(&record.value);
        let value = match &proof.lease {
            None if !record.deleted && record.ttl_ms.is_some() => return Err(Fault::Forged),
            None => &sent,
            Some(_) if !record.deleted && record.ttl_ms.is_none() => return Err(Fault::Forged),
            Some(lease) if !record.deleted && lease.value != sent => return Err(Fault::Forged),
            Some(lease) => &lease.value,
        };
        let chain = self.signer(from, (batch.source.clone(), proof.chain_hash), now)?;
        let message = signed_message(&self.config.cluster, batch, record, proof, value);
        if !self.crypto.is_by(&chain, &message, &proof.signature) {
            return Err(Fault::Forged);
        }
        let Some(lease) = &proof.lease else { return Ok(()) };
        let left = lease.ends_ms.saturating_sub(now.wall_ms);
        if let Some(sent) = record.ttl_ms.as_mut().filter(|_| !record.deleted) {
            // A relay must not change the expiry. If the writer's clock is behind, the record still lives for its full
            // span. If it is ahead, the record lives longer, because peers would refuse an earlier tombstone.
            *sent = (*sent).min(lease.ends_ms.saturating_sub(record.timestamp_ms)).max(left);
        } else if left > 0 {
            return Err(Fault::Early); // accepted once the expiry has passed
        }
        Ok(())
    }

    /// Looks up a writer's chain, and requests it if it is missing.
    fn signer(&mut self, from: &NodeId, place: (NodeId, u64), now: Now) -> Result<Bytes, Fault> {
        let chain = match self.signatures.chains.get(&place) {
            Some((chain, true)) => return Ok(chain.clone()),
            Some((chain, false)) => Some(chain.clone()),
            None => self.members.chain(place.1),
        };
        if let Some(chain) = chain.filter(|chain| self.crypto.has_issued(&place.0, chain)) {
            self.keep_signer(&place, chain.clone());
            return Ok(chain);
        }
        if self.unknown.has_met(&place.0, place.1, now.time) {
            return Err(Fault::Unknown);
        }
        let asked = self.signatures.needed.get(&place);
        let waits = asked.is_some_and(|asked| now.time.since(*asked) < NEED_EVERY);
        if !waits && self.signatures.needed.len() < NEEDED_MAX {
            self.signatures.needed.insert(place.clone(), now.time);
            let need = NeedChain { node_id: place.0, chain_hash: place.1 };
            self.io.send_part(&self.members, from, kind::NEED_CHAIN, &need);
        }
        Err(Fault::Unproved)
    }

    pub(in crate::proto) fn keep_signer(&mut self, place: &(NodeId, u64), chain: Bytes) {
        let Self { signatures, members, store, .. } = self;
        signatures.chains.insert(place.clone(), (chain, true));
        if signatures.chains.len() > 2 * members.len() + 64 {
            signatures.chains.retain(|kept, _| {
                let claimed = members.get(&kept.0).map(|member| member.signed.chain_hash);
                kept == place || claimed == Some(kept.1) || store.has_signer(&kept.0, kept.1)
            });
        }
    }

    pub(in crate::proto) fn on_need_chain(&mut self, from: &NodeId, need: NeedChain) {
        let place = (need.node_id, need.chain_hash);
        if let Some(chain) = self.chain_of(&place) {
            self.io.send_part(&self.members, from, kind::CHAIN, &Chain { node_id: place.0, chain });
        }
    }

    /// Accepts a chain that was requested, or that precedes records in a push-pull.
    pub(in crate::proto) fn on_chain(&mut self, from: &NodeId, sent: &Chain, in_exchange: bool, now: Now) {
        let place = (sent.node_id.clone(), chain_hash(&sent.chain));
        let asked = self.signatures.needed.remove(&place).is_some();
        let known = self.signatures.chains.contains_key(&place);
        if self.config.signed.is_none() || known || !(asked || in_exchange) {
            return;
        }
        if sent.chain.len() > limits::CHAIN_LEN_MAX || !self.take_token(from, now) {
            self.io.counters.records_unproved += 1;
        } else if self.crypto.has_issued(&place.0, &sent.chain) {
            self.keep_signer(&place, sent.chain.clone());
            if asked {
                self.sync_early(from, now); // fetches the refused records
            }
        } else if !self.is_signer_of_unknown_root(&place, &sent.chain, now) {
            self.io.counters.records_forged += 1;
            let what = format!("certificates that no trusted authority issued to {}", place.0);
            self.report_forger(from, &what, now);
        }
    }

    fn count_fault(
        &mut self,
        from: &NodeId,
        batch: &RecordBatch,
        record: &WireRecord,
        fault: &Fault,
        now: Now,
    ) {
        let what = match fault {
            Fault::Unproved | Fault::Early => {
                self.io.counters.records_unproved += 1;
                return;
            }
            Fault::Unknown => return self.refuse_unknown_record(from, batch, record.seq, now),
            Fault::Unsigned => {
                self.io.counters.records_unsigned += 1;
                "without a signature"
            }
            Fault::Forged => {
                self.io.counters.records_forged += 1;
                "with an invalid signature"
            }
        };
        let TypeName { name, .. } = &batch.state_type;
        // A sender that does not require signatures or store the type has not verified the record.
        let of = StateType::from(&batch.state_type);
        let keeps = self.members.get(from).is_some_and(|sender| !sender.notes().disabled.contains(&of));
        if keeps && self.signs_alike(&of, from) {
            let what = format!("a record of {}, type {name:?}, key {:?}, {what}", batch.source, record.key);
            self.report_forger(from, &what, now);
        }
    }

    fn report_forger(&mut self, sender: &NodeId, what: &str, now: Now) {
        let named = self.signatures.named.get(sender);
        if named.is_none_or(|named| now.time.since(*named) >= NAMED_EVERY) {
            self.signatures.named.insert(sender.clone(), now.time);
            let data = EventData::Reason(format!("it sent {what}"));
            self.io.event_data(EventKind::RecordForged, Some(sender.clone()), data, now);
        }
    }
}
