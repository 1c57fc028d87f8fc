//! Cores with fake certificates, for unit tests, fuzzing and benchmarks.

use std::{collections::BTreeMap, hash::Hasher as _, sync::Arc, time::Duration};

use bytes::Bytes;
use siphasher::sip::SipHasher13;

use crate::proto::membership::table::{claims::signed_message, stored_claim::chain_hash};
use crate::proto::{CoreCrypto, CrlRefusal, Now, Output, Protocol, ProtocolConfig, Time};
use crate::wire::{ClaimBody, Packet, SignedClaim};
use crate::{LiveMember, NodeId, NodeStatus, types::members::owner_hash};

/// `FakeCrypto` trusts the issuers with a number below this one.
const TRUSTED_ISSUERS: u64 = 2;

/// The lowest port of a test's node. Its name decides the offset.
const BASE_PORT: u16 = 7_000;

pub fn id(name: &str) -> NodeId {
    NodeId::new(name).expect("a test's name is valid")
}

/// The defaults of the public configuration.
pub fn config(name: &str) -> ProtocolConfig {
    ProtocolConfig::with_defaults(name, WALL_MS)
}

/// Fake cryptography: a signature is a keyed hash, and a chain is the node's name with an optional
/// `#` and number. The suffix `#revoked` marks a revoked chain, `.gone` one under an untrusted
/// root.
pub struct FakeCrypto(pub NodeId);

pub(crate) fn fake_signature(node: &str, message: &[u8]) -> u64 {
    let mut hasher = SipHasher13::new_with_keys(7, 7);
    hasher.write(node.as_bytes());
    hasher.write(message);

    hasher.finish()
}

impl CoreCrypto for FakeCrypto {
    fn chain(&self) -> Bytes {
        Bytes::copy_from_slice(self.0.as_str().as_bytes())
    }

    fn sign(&self, message: &[u8]) -> Option<Bytes> {
        let signature = fake_signature(self.0.as_str(), message).to_be_bytes();
        Some(Bytes::copy_from_slice(&signature))
    }

    fn verify(
        &self,
        (node, _): (&NodeId, Option<&str>),
        chain: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> bool {
        let is_unrevoked = !chain.ends_with(b"#revoked");
        is_unrevoked && self.has_issued(node, chain) && self.is_signed_by(chain, message, signature)
    }

    fn digest(&self, bytes: &[u8]) -> Bytes {
        Bytes::copy_from_slice(&fake_signature("", bytes).to_be_bytes())
    }

    fn has_issued(&self, node: &NodeId, chain: &[u8]) -> bool {
        let name = chain.split(|byte| *byte == b'#').next();
        name == Some(node.as_str().as_bytes())
    }

    fn is_signed_by(&self, chain: &[u8], message: &[u8], signature: &[u8]) -> bool {
        str::from_utf8(chain)
            .is_ok_and(|name| signature == fake_signature(name, message).to_be_bytes())
    }

    fn trusts_issuer(&self, issuer: u64) -> bool {
        issuer < TRUSTED_ISSUERS
    }

    fn crl_refusal(&self, chain: &[u8]) -> Option<CrlRefusal> {
        chain.ends_with(b"#revoked").then_some(CrlRefusal::Revoked)
    }

    fn has_unknown_root(&self, node: &NodeId, chain: &[u8]) -> bool {
        chain.strip_suffix(b".gone") == Some(node.as_str().as_bytes())
    }
}

/// A claim signed by its own node, with the chain attached.
pub fn signed(body: &ClaimBody) -> SignedClaim {
    let crypto = FakeCrypto(body.node_id.clone());
    let encoded = body.encode();
    let message = signed_message("edge", &encoded);
    let signature = crypto.sign(&message).unwrap_or_default();
    let chain = crypto.chain();

    SignedClaim {
        body: encoded,
        signature,
        chain_hash: chain_hash(&chain),
        chain: Some(chain),
    }
}

/// The wall clock at the start of tests: 2026-01-01.
pub const WALL_MS: u64 = 1_767_225_600_000;

/// The time `ms` milliseconds after the start of a test.
pub fn at(ms: u64) -> Now {
    Now {
        time: Time::from_micros(ms * 1_000),
        wall_ms: WALL_MS + ms,
    }
}

/// A core with the given name, at an address of its own.
pub fn core(name: &str) -> Protocol {
    core_with(name, |_| ())
}

pub fn core_with(name: &str, change: impl FnOnce(&mut ProtocolConfig)) -> Protocol {
    let seed = name.bytes().map(u64::from).sum();
    seeded_core_with(name, seed, change)
}

pub(crate) fn seeded_core_with(
    name: &str,
    seed: u64,
    change: impl FnOnce(&mut ProtocolConfig),
) -> Protocol {
    let mut config = config(name);
    let port_offset = name.bytes().fold(0_u8, u8::wrapping_add);
    config.address.set_port(BASE_PORT + u16::from(port_offset));
    change(&mut config);

    Protocol::new(config, Arc::new(FakeCrypto(id(name))), seed, at(0))
}

/// Removes and returns all pending outputs.
pub fn drain(core: &mut Protocol) -> Vec<Output> {
    std::iter::from_fn(|| core.cx.next_output()).collect()
}

/// Connects two cores, as the transport does once both have admitted one another.
pub fn connect(a: &mut Protocol, b: &mut Protocol, now: Now) {
    let from_a = a.introduction(Some(b.id()));
    let from_b = b.introduction(Some(a.id()));
    let a_id = a.id().clone();
    let b_id = b.id().clone();
    let rtt = Duration::from_micros(500);

    a.handle_connected(&b_id, &from_b, Some(b.local_node().address), rtt, now);
    b.handle_connected(&a_id, &from_a, Some(a.local_node().address), rtt, now);
}

/// A message of one part.
pub fn message<T: serde::Serialize>(kind: u8, body: &T) -> Bytes {
    let mut packet = Packet::new();
    packet.push(kind, body);
    packet.into_bytes()
}

/// A member that is alive and synced.
pub fn live_member(node_id: NodeId) -> LiveMember {
    LiveMember {
        hash: owner_hash(node_id.as_str().as_bytes()),
        node_id,
        address: ([10, 0, 0, 1], 7946).into(),
        epoch: 1,
        status: NodeStatus::Alive,
        zone: None,
        tags: BTreeMap::new(),
        is_in_unreachable_zone: false,
        declines_jobs: false,
    }
}
