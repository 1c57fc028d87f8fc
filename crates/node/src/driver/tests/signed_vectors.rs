//! The test vectors of the protocol specification that need real signatures.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use phalanx_proto::{
    NodeId,
    proto::{
        CoreCrypto, Protocol, Signed,
        testing::{
            fixtures::{FakeCrypto, at, config, connect, id},
            vectors::{EPOCH, VERSION, as_sent, assert_vector, routes, sample_record},
        },
    },
    wire::{Packet, WireRecord, codec, kind},
};
use rcgen::{CertificateParams, KeyPair};

use crate::identity::{self, Authority, Identity, Signer};

/// The PKCS #8 header that precedes the seed of an Ed25519 key.
const KEY_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
const SEED: [u8; 32] = [1; 32];

fn key() -> KeyPair {
    KeyPair::try_from([KEY_PREFIX, &SEED].concat()).unwrap()
}

/// Real signatures and digests. The chain is fake, because certificates differ in each run.
struct SeededCrypto {
    fake: FakeCrypto,
    signer: Signer,
    /// The last message that was signed, and its signature.
    last_signed: Mutex<(Vec<u8>, Bytes)>,
}

impl SeededCrypto {
    fn new(node: NodeId) -> Self {
        let key = key();
        let request = CertificateParams::default()
            .serialize_request(&key)
            .unwrap();
        let request_pem = request.pem().unwrap();

        let authority = Authority::generate("edge").unwrap();
        let certificate = authority.sign_csr(request_pem.as_bytes(), &node).unwrap();
        let key_pem = key.serialize_pem();
        let identity =
            Identity::from_pem(&authority.ca_pem(), &certificate.pem(), key_pem.as_bytes());

        Self {
            fake: FakeCrypto(node),
            signer: Signer::new(&identity.unwrap()),
            last_signed: Mutex::default(),
        }
    }

    #[track_caller]
    fn assert_last_signed(&self, name: &str) {
        let (message, signature) = self.last_signed.lock().unwrap().clone();
        assert_vector(&format!("{name}-signed"), &message);
        assert_vector(&format!("{name}-signature"), &signature);
    }
}

impl CoreCrypto for SeededCrypto {
    fn chain(&self) -> Bytes {
        self.fake.chain()
    }

    fn sign(&self, message: &[u8]) -> Option<Bytes> {
        let signature = self.signer.sign(message).unwrap();
        *self.last_signed.lock().unwrap() = (message.to_vec(), signature.clone());
        Some(signature)
    }

    fn verify(
        &self,
        (node, _): (&NodeId, Option<&str>),
        chain: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> bool {
        self.has_issued(node, chain) && self.is_signed_by(chain, message, signature)
    }

    fn digest(&self, bytes: &[u8]) -> Bytes {
        identity::digest(bytes)
    }

    fn has_issued(&self, node: &NodeId, chain: &[u8]) -> bool {
        self.fake.has_issued(node, chain)
    }

    fn is_signed_by(&self, _: &[u8], message: &[u8], signature: &[u8]) -> bool {
        // All nodes of these tests have the same key.
        identity::is_signed_by_chain(&self.signer.chain(), message, signature)
    }

    fn trusts_issuer(&self, _: u64) -> bool {
        false
    }
}

fn signing_core(name: &str) -> (Protocol, Arc<SeededCrypto>) {
    let mut config = config(name);
    config.signed = Signed::All;

    let crypto = Arc::new(SeededCrypto::new(id(name)));
    let rng_seed = 0;
    let core = Protocol::new(config, crypto.clone(), rng_seed, at(0));
    (core, crypto)
}

fn named_records() -> [(&'static str, WireRecord); 3] {
    let record = WireRecord {
        version: VERSION,
        timestamp_ms: EPOCH,
        ..sample_record()
    };
    let lease = WireRecord {
        seq: 2,
        key: "/web".into(),
        ttl_ms: Some(30_000),
        ..record.clone()
    };
    let tombstone = WireRecord {
        seq: 3,
        key: "/old".into(),
        deleted: true,
        ttl_ms: Some(60_000),
        value: Bytes::new(),
        ..record.clone()
    };

    [
        ("record", record),
        ("lease", lease),
        ("tombstone", tombstone),
    ]
}

#[test]
fn a_hello_and_its_claim_have_the_specified_bytes() {
    let (core, crypto) = signing_core("lb-1");

    assert_vector("public-key", key().public_key_raw());
    crypto.assert_last_signed("claim");
    assert_vector("hello", &codec::encode(&core.introduction(None)));
}

#[test]
fn signed_records_have_the_specified_bytes_and_are_accepted() {
    let (mut writer, crypto) = signing_core("lb-1");
    let (mut reader, _) = signing_core("lb-2");
    connect(&mut writer, &mut reader, at(0));

    for (name, record) in named_records() {
        let mut batch = routes(vec![record]);
        let is_signed = writer.sign_batch(&mut batch);
        assert!(is_signed);
        crypto.assert_last_signed(name);

        let packet = as_sent(Packet::with_part(kind::RECORDS, &batch));
        assert_vector(name, &packet);
        reader.handle_message(writer.id(), &packet, at(0));
    }

    assert_eq!(reader.counters().records_accepted, 3);
}
