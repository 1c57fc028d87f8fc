//! Cores that sign their records, with fake certificates that a test can renew or make fail.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use bytes::Bytes;

use crate::{
    NodeId,
    proto::{
        CoreCrypto, Output, Protocol, Signed,
        testing::{fixtures::fake_signature, support::*},
    },
    types::state::StateType,
    wire::{
        codec,
        message::{RecordBatch, kind},
    },
};

const RNG_SEED: u64 = 7;

/// Certificates that can be renewed, and that count their verifications.
pub(super) struct RenewableKeys {
    base: FakeCrypto,
    generation: AtomicU64,
    pub(super) signature_checks: AtomicU64,
    pub(super) chain_checks: AtomicU64,
    pub(super) refuses_to_sign: AtomicBool,
    is_slow: AtomicBool,
    distrusts_all: AtomicBool,
}

impl RenewableKeys {
    pub(super) fn renew(&self) {
        self.generation.fetch_add(1, SeqCst);
    }

    pub(super) fn distrust_all(&self) {
        self.distrusts_all.store(true, SeqCst);
    }

    fn name(&self) -> String {
        format!("{}#{}", self.base.0, self.generation.load(SeqCst))
    }
}

impl CoreCrypto for RenewableKeys {
    fn chain(&self) -> Bytes {
        self.name().into()
    }

    fn sign(&self, message: &[u8]) -> Option<Bytes> {
        if self.refuses_to_sign.load(SeqCst) {
            return None;
        }

        let signature = fake_signature(&self.name(), message).to_be_bytes();
        Some(Bytes::copy_from_slice(&signature))
    }

    fn is_slow(&self) -> bool {
        self.is_slow.load(SeqCst)
    }

    fn verify(
        &self,
        signer: (&NodeId, Option<&str>),
        chain: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> bool {
        self.base.verify(signer, chain, message, signature)
    }

    fn digest(&self, bytes: &[u8]) -> Bytes {
        self.base.digest(bytes)
    }

    fn has_issued(&self, node: &NodeId, chain: &[u8]) -> bool {
        self.chain_checks.fetch_add(1, SeqCst);
        !self.distrusts_all.load(SeqCst) && self.base.has_issued(node, chain)
    }

    fn is_signed_by(&self, chain: &[u8], message: &[u8], signature: &[u8]) -> bool {
        self.signature_checks.fetch_add(1, SeqCst);
        self.base.is_signed_by(chain, message, signature)
    }

    fn trusts_issuer(&self, issuer: u64) -> bool {
        self.base.trusts_issuer(issuer)
    }

    fn has_unknown_root(&self, node: &NodeId, chain: &[u8]) -> bool {
        self.base.has_unknown_root(node, chain)
    }
}

pub(super) fn renewable(name: &str, signed: Signed) -> (Protocol, Arc<RenewableKeys>) {
    renewable_in("edge", name, signed)
}

pub(super) fn renewable_in(
    cluster: &str,
    name: &str,
    signed: Signed,
) -> (Protocol, Arc<RenewableKeys>) {
    let keys = Arc::new(RenewableKeys {
        base: FakeCrypto(id(name)),
        generation: AtomicU64::new(0),
        signature_checks: AtomicU64::new(0),
        chain_checks: AtomicU64::new(0),
        refuses_to_sign: AtomicBool::new(false),
        is_slow: AtomicBool::new(false),
        distrusts_all: AtomicBool::new(false),
    });

    let mut config = config(name);
    let port_offset = name.bytes().fold(0_u8, u8::wrapping_add);
    config.address.set_port(7_000 + u16::from(port_offset));
    config.push_pull_interval = Duration::from_hours(1);
    config.signed = signed;
    config.cluster = cluster.into();

    let core = Protocol::new(config, Arc::clone(&keys) as _, RNG_SEED, at(0));
    (core, keys)
}

pub(super) fn with_slow_key(name: &str) -> (Protocol, Arc<RenewableKeys>) {
    let (core, keys) = renewable(name, Signed::All);
    keys.is_slow.store(true, SeqCst);

    let core = Protocol::new(core.cx.config, Arc::clone(&keys) as _, RNG_SEED, at(0));
    (core, keys)
}

/// A core that signs all types, and requires signatures on them.
pub(super) fn signing_core(name: &str) -> Protocol {
    let (core, _) = renewable(name, Signed::All);
    core
}

pub(super) fn routes() -> StateType {
    StateType::shared("routes")
}

pub(super) fn put(core: &mut Protocol, key: &str, number: u64, ms: u64) {
    publish(core, &routes(), key, &number, ms);
}

pub(super) fn stored_number(core: &Protocol, key: &str) -> Option<u64> {
    let record = core.get(&routes(), key)?;
    Some(record.value.decode().unwrap())
}

/// The records in a core's outgoing messages, including hand-offs.
pub(super) fn batches(outputs: &[Output]) -> Vec<RecordBatch> {
    let mut batches = Vec::new();
    for (_, bytes) in sent(outputs) {
        for (part, body) in codec::parts(&bytes).unwrap() {
            let parts = match part {
                kind::SPREAD => {
                    let (_, payload) = codec::head_and_rest(&body).unwrap();
                    codec::nested_parts(&payload).unwrap()
                }
                part => vec![(part, body)],
            };
            let records = parts.into_iter().filter(|(part, _)| *part == kind::RECORDS);
            batches.extend(records.map(|(_, body)| codec::decode(&body).unwrap()));
        }
    }
    batches
}

/// The batch that `a` spreads for a write.
pub(super) fn write_batch(a: &mut Protocol, key: &str, number: u64, ms: u64) -> RecordBatch {
    a.handle_timeout(at(ms));
    drain(a);

    put(a, key, number, ms);
    a.handle_timeout(at(ms + 2));

    batches(&drain(a))
        .into_iter()
        .next()
        .expect("the write is sent immediately")
}

/// Cores `a`, `b` and the relay `m`, all requiring signatures.
pub(super) fn signing_trio() -> (Protocol, Protocol, Protocol) {
    let mut a = signing_core("a");
    let mut b = signing_core("b");
    let mut m = signing_core("m");
    connect(&mut a, &mut b, at(0));
    connect(&mut a, &mut m, at(0));
    connect(&mut b, &mut m, at(0));

    for core in [&mut a, &mut b, &mut m] {
        drain(core);
    }
    (a, b, m)
}
