//! The test vectors of the protocol specification: the hashes that nodes compare, the bytes that
//! they sign, and the packets of wire version 2. Changing one splits a cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
};

use bytes::Bytes;

use crate::{
    StateType,
    proto::{
        Output, Protocol, Signed, Time, derive_hash_key,
        membership::{
            detection::schedule::Schedule,
            table::members::{Member, Members},
        },
        store::{Store, StoreConfig},
        testing::support::{at, connect, core, core_with, drain, id},
    },
    wire::{
        Packet, codec,
        later_version::with_more_fields,
        message::{ClaimBody, Nack, RecordBatch, SignedClaim, WireRecord, kind},
        packed,
    },
};

const EPOCH: u64 = 1_767_225_600_000;
/// The lowest version of a write at `EPOCH`.
const VERSION: u64 = 775_736_524_800_000;

/// A table with the one member of the golden claim.
fn members() -> Members {
    let body = ClaimBody {
        node_id: id("lb-1"),
        epoch: EPOCH,
        incarnation: 3,
        left: false,
        address: ([10, 0, 0, 1], 7_946).into(),
        zone: Some("fra".into()),
        tags: BTreeMap::from([("rack".into(), "r1".into())]),
        is_syncing: false,
    };

    let encoded = codec::encode(&body).into();
    let signed = SignedClaim {
        body: encoded,
        signature: Bytes::new(),
        chain_hash: 0,
        chain: None,
    };

    let mut members = Members::new(id("lb-1"), derive_hash_key("edge"));
    let ring_position = 0;
    let wall_ms = 0;
    let member = Member::new(body, &signed, ring_position, Time::ZERO, wall_ms);
    members.insert(member, Time::ZERO);
    members
}

/// A store with one record.
fn store() -> Store {
    let mut store = Store::new(StoreConfig {
        local_id: id("lb-2"),
        epoch: EPOCH,
        started_ms: EPOCH,
        tombstone_ttl: std::time::Duration::from_secs(1),
        max_batch_size: 1,
        disabled: BTreeSet::new(),
        signed: Signed::None,
        hash_key: derive_hash_key("edge"),
        index_key: (3, 4),
        size_limit: usize::MAX,
    });

    merge_sample(&mut store, &StateType::shared("routes"));
    store
}

fn sample_record() -> WireRecord {
    WireRecord {
        seq: 1,
        key: "/api".into(),
        version: 7,
        timestamp_ms: 0,
        deleted: false,
        ttl_ms: None,
        value: Bytes::from_static(b"\xa2up"),
        proof: Bytes::new(),
    }
}

fn merge_sample(store: &mut Store, state_type: &StateType) {
    let batch = RecordBatch::new(state_type, &id("lb-1"), EPOCH, vec![sample_record()]);
    let outcome = store.merge(&batch, at(0), &mut Vec::new());
    assert_eq!(outcome.accepted, 1);
}

#[test]
fn the_hashes_of_the_specification_are_those_that_nodes_compute() {
    let page = include_str!("../../../docs/internals/protocol.md");
    let key = derive_hash_key("edge");
    let (members, store) = (members(), store());

    for value in [
        format!("({:#018x}, {:#018x})", key.0, key.1),
        format!("{:#018x}", members.position_of(&id("lb-1"))),
        format!("{:#018x}", members.position_of(&id("lb-2"))),
        format!("{:#018x}", members.hash()),
        format!("{:#018x}", store.digest(&StateType::shared("routes"))),
        format!("{:#018x}", store.digest_all(&BTreeSet::new())),
        schedule_steps(key, 5, 4),
        schedule_steps(key, 100, 2),
    ] {
        assert!(
            page.contains(&format!("| `{value}` |")),
            "docs/internals/protocol.md is missing {value}"
        );
    }
}

/// The steps of the probe schedule in the first eight periods, as the specification prints them.
fn schedule_steps(key: (u64, u64), nodes: usize, reach: usize) -> String {
    let mut schedule = Schedule::new(key);
    let mut steps = Vec::new();
    for period in 0..8 {
        let step = schedule.step(period, nodes, reach).unwrap();
        steps.push(step.to_string());
    }
    steps.join(" ")
}

fn hex(bytes: &[u8]) -> String {
    let mut text = String::new();
    for byte in bytes {
        let _ = write!(text, "{byte:02x}");
    }
    text
}

/// Asserts that the specification's `vectors.txt` has these bytes under this name.
#[track_caller]
fn assert_vector(name: &str, bytes: &[u8]) {
    let vectors = include_str!("../../../docs/internals/protocol/vectors.txt");
    let prefix = format!("{name} ");
    let specified = vectors.lines().find_map(|line| line.strip_prefix(&prefix));

    assert_eq!(specified, Some(hex(bytes).as_str()), "{name}");
}

fn routes(records: Vec<WireRecord>) -> RecordBatch {
    RecordBatch::new(&StateType::shared("routes"), &id("lb-1"), EPOCH, records)
}

/// The bytes of a packet as a node sends it to a connected peer of the same build.
fn as_sent(packet: Packet) -> Bytes {
    let mut sender = core("lb-1");
    let mut receiver = core("lb-2");
    connect(&mut sender, &mut receiver, at(0));

    sender.cx.with_version(receiver.id(), packet).into_bytes()
}

#[test]
fn a_packed_batch_has_the_specified_bytes() {
    let mut records: Vec<_> = (1..=16)
        .map(|seq| WireRecord {
            seq,
            key: format!("/api/{seq:02}").into(),
            version: VERSION + seq,
            timestamp_ms: EPOCH,
            value: Bytes::from_static(b"\xa810.0.0.1"),
            ..sample_record()
        })
        .collect();

    // The last two records show the remaining flags, and negative differences.
    records[14].timestamp_ms -= 1;
    records[14].ttl_ms = Some(30_000);
    records[15].deleted = true;
    records[15].value = Bytes::new();

    let mut packet = Packet::new();
    let was_packed = packed::push(&mut packet, &routes(records));

    assert!(was_packed);
    assert_vector("packed", &as_sent(packet));
}

#[test]
fn the_specified_unknown_fields_are_skipped() {
    let nack = Nack { seq: 1 };
    let body = with_more_fields(&nack);
    let mut packet = Packet::new();
    packet.push_raw(kind::NACK, &[&body]);

    assert_vector("extended", &as_sent(packet));
    assert_eq!(codec::decode(&body), Ok(nack));
}

/// A core with the address that the specification gives both of its nodes.
fn core_at_default_port(name: &str) -> Protocol {
    core_with(name, |config| config.address.set_port(7_946))
}

#[test]
fn an_opening_of_257_types_has_the_specified_bytes() {
    let mut opener = core_at_default_port("lb-2");
    let mut peer = core_at_default_port("lb-1");

    merge_sample(&mut opener.store, &StateType::shared("backend"));
    for number in 0..256 {
        let name = format!("t{number:03}");
        merge_sample(&mut opener.store, &StateType::shared(name.as_str()));
    }

    // A node that is not synced opens an exchange on each new connection.
    connect(&mut opener, &mut peer, at(0));
    let first_frame = drain(&mut opener)
        .into_iter()
        .find_map(|output| match output {
            Output::Frame { bytes, .. } => Some(bytes),
            _ => None,
        });

    assert_vector("open", &first_frame.unwrap());
}

#[cfg(feature = "authority")]
mod signed {
    use std::sync::{Arc, Mutex};

    use rcgen::{CertificateParams, KeyPair};

    use super::*;
    use crate::{
        Authority, Identity, NodeId,
        identity::{self, Signer},
        proto::{
            CoreCrypto,
            testing::support::{FakeCrypto, config},
        },
    };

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
}
