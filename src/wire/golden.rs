//! Compares the encoding of each message with the bytes of the releases: `golden.txt` has those of
//! wire version 1, and `golden-0.1.1.txt` all others of that release. A build that differs cannot
//! join older nodes, and needs a new wire version. `PHALANX_GOLDEN=write cargo test --lib golden`
//! rewrites the files.

use std::{collections::BTreeMap, fmt::Write as _};

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    codec::{self, Packet},
    direct::Head,
    hello::Introduction,
    message::*,
};
use crate::NodeId;

fn id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

fn packet<T>(kind: u8, body: &T) -> Vec<u8>
where
    T: Serialize + DeserializeOwned + PartialEq + std::fmt::Debug,
{
    let mut packet = Packet::new();
    packet.push(kind, body);
    let bytes = packet.into_bytes();
    let parts = codec::parts(&bytes).unwrap();
    assert_eq!(
        codec::decode::<T>(&parts[0].1).as_ref(),
        Ok(body),
        "round trip"
    );
    bytes.to_vec()
}

/// A sample of each essential message of version 1.
#[expect(clippy::too_many_lines, reason = "a table")]
fn all() -> Vec<(&'static str, Vec<u8>)> {
    let digests = Digests {
        state: 0x0102_0304_0506_0708,
        members: 300,
        settled: true,
    };
    let of = TypeName {
        name: "routes".into(),
        per_node: false,
    };
    let node_id = id("lb-1");
    let epoch = 1_767_225_600_000;
    let incarnation = 3;
    let body = ClaimBody {
        node_id: node_id.clone(),
        epoch,
        incarnation,
        left: false,
        address: ([10, 0, 0, 1], 7_946).into(),
        zone: Some("fra".into()),
        tags: BTreeMap::from([("rack".into(), "r1".into())]),
    };
    let claim = SignedClaim {
        body: codec::encode(&body).into(),
        signature: Bytes::from_static(&[7; 8]),
        chain_hash: 9,
        chain: None,
    };
    let record: WireRecord = WireRecord {
        seq: 5,
        key: "/api".into(),
        version: 1 << 50,
        timestamp_ms: epoch,
        deleted: false,
        ttl_ms: Some(30_000),
        value: Bytes::from_static(b"\xa2up"),
        proof: Bytes::new(),
    };
    let batch = RecordBatch {
        state_type: of.clone(),
        source: node_id.clone(),
        epoch,
        records: vec![record],
        carried: vec![(1, 4)],
    };
    let dots = Dots {
        state_type: of.clone(),
        source: node_id.clone(),
        epoch,
        ranges: vec![(1, 5), (7, 7)],
    };
    let span = Span {
        zone: Some("fra".into()),
        lo: 0,
        hi: u64::MAX,
    };
    let head = SpreadHead {
        handoff: 1,
        origin: node_id.clone(),
        epoch,
        number: 2,
        span,
    };
    let hello = Introduction {
        versions: (1, 1),
        cluster: "edge".into(),
        node_id: node_id.clone(),
        epoch,
        incarnation,
        zone: Some("fra".into()),
        listen: Some(([10, 0, 0, 1], 7_946).into()),
        your_epoch: 0,
        core: Bytes::from_static(b"core"),
    };
    let accuser = id("lb-2");
    let accusation = Accusation {
        node_id: node_id.clone(),
        epoch,
        incarnation,
        dead: false,
        accuser,
    };
    vec![
        (
            "direct-send",
            Head {
                channel: "purge".into(),
                wants_answer: false,
            }
            .encode()
            .to_vec(),
        ),
        (
            "direct-request",
            Head {
                channel: "purge".into(),
                wants_answer: true,
            }
            .encode()
            .to_vec(),
        ),
        ("hello", codec::encode(&hello)),
        ("ping", packet(kind::PING, &Ping { seq: 1, digests })),
        ("ack", packet(kind::ACK, &Ack { seq: 1, digests })),
        (
            "ping-req",
            packet(
                kind::PING_REQ,
                &PingReq {
                    seq: 1,
                    target: node_id.clone(),
                    nack_ms: 120,
                },
            ),
        ),
        ("nack", packet(kind::NACK, &Nack { seq: 1 })),
        ("reached", packet(kind::REACHED, &Reached { seq: 1 })),
        ("claim", packet(kind::CLAIM, &claim)),
        (
            "need-claim",
            packet(
                kind::NEED_CLAIM,
                &NeedClaim {
                    node_id: node_id.clone(),
                },
            ),
        ),
        ("accusation", packet(kind::ACCUSATION, &accusation)),
        (
            "solicit",
            packet(
                kind::SOLICIT,
                &Solicit {
                    node_id: node_id.clone(),
                    epoch,
                    incarnation,
                },
            ),
        ),
        ("spread-head", codec::encode(&head)),
        (
            "took",
            packet(
                kind::TOOK,
                &Took {
                    handoffs: vec![1, 300],
                },
            ),
        ),
        (
            "news",
            packet(
                kind::NEWS,
                &DotList {
                    dots: vec![dots.clone()],
                },
            ),
        ),
        ("records", packet(kind::RECORDS, &batch)),
        (
            "forget",
            packet(
                kind::FORGET,
                &Forget {
                    node_id,
                    epoch,
                    incarnation,
                },
            ),
        ),
        (
            "covers",
            packet(
                kind::COVERS,
                &Covers {
                    vectors: vec![dots],
                    floors: vec![2],
                },
            ),
        ),
        (
            "open",
            packet(
                kind::OPEN,
                &ExchangeOpen {
                    clock: 1 << 50,
                    members: 300,
                    types: vec![(of, 8)],
                    disabled: Vec::new(),
                },
            ),
        ),
    ]
}

/// A sample of each message that `all` lacks, and of the other forms of claims and records.
#[expect(clippy::too_many_lines, reason = "a table")]
fn others() -> Vec<(&'static str, Vec<u8>)> {
    let of = TypeName {
        name: "routes".into(),
        per_node: true,
    };
    let node_id = id("lb-1");
    let epoch = 1_767_225_600_000;
    let bytes = |text: &'static str| Bytes::from_static(text.as_bytes());
    let dots = Dots {
        state_type: of.clone(),
        source: node_id.clone(),
        epoch,
        ranges: vec![(1, 5)],
    };
    let ask = AskHeld {
        ticket: 1,
        state_type: of.clone(),
        source: node_id.clone(),
        epoch,
        seq: 2,
    };
    let address = ([10, 0, 0, 1], 7_946).into();
    let tags = BTreeMap::new();
    let body = ClaimBody {
        node_id: node_id.clone(),
        epoch,
        incarnation: 3,
        left: true,
        address,
        zone: None,
        tags,
    };
    let claim = SignedClaim {
        body: body.encode(2),
        signature: bytes("s"),
        chain_hash: 9,
        chain: Some(bytes("c")),
    };
    let signed = Signed::Types(["routes".into()].into());
    let hello = CoreHello {
        claim: claim.clone(),
        clock: 1,
        disabled: vec![of.clone()],
        signed,
    };
    let proof = Proof {
        chain_hash: 9,
        lease: Some(Lease {
            ends_ms: 5,
            value: bytes("v"),
        }),
        signature: bytes("s"),
    };
    let record: WireRecord = WireRecord {
        seq: 5,
        key: "k".into(),
        version: 6,
        timestamp_ms: 7,
        deleted: true,
        ttl_ms: None,
        value: Bytes::new(),
        proof: codec::encode(&proof).into(),
    };
    let batch = RecordBatch::new(&(&of).into(), &node_id, epoch, vec![record]);
    let row = MemberRow {
        node_id: node_id.clone(),
        epoch,
        incarnation: 3,
        claim: 4,
        standing: RowStatus::Closed,
        since_ms: 5,
    };
    let wants = Wants {
        types: vec![of.clone()],
        digests: vec![1],
        compared: Vec::new(),
        held: vec![dots.clone()],
        sums: vec![DotSums {
            state_type: of.clone(),
            source: node_id.clone(),
            epoch,
            blocks: vec![(2, 3)],
        }],
        vectors: Vec::new(),
        stays: vec![4],
        members: Some(vec![row]),
        last: true,
    };
    let piece = ListPiece {
        issuer: 1,
        age: bytes("a"),
        index: 2,
        last: true,
        bytes: bytes("b"),
    };
    let retired = Retired {
        types: vec![(of.clone(), vec![(1, 2)])],
        as_of_ms: (3, 4),
        is_unchecked: true,
    };
    vec![
        ("claim-2", packet(kind::CLAIM, &claim)),
        ("core-hello", codec::encode(&hello)),
        (
            "pull",
            packet(
                kind::PULL,
                &DotList {
                    dots: vec![dots.clone()],
                },
            ),
        ),
        ("ask-held", packet(kind::ASK_HELD, &ask)),
        ("held", packet(kind::HELD, &Held { ticket: 1 })),
        (
            "need-chain",
            packet(
                kind::NEED_CHAIN,
                &NeedChain {
                    node_id: node_id.clone(),
                    chain_hash: 9,
                },
            ),
        ),
        (
            "chain",
            packet(
                kind::CHAIN,
                &Chain {
                    node_id: node_id.clone(),
                    chain: bytes("c"),
                },
            ),
        ),
        ("wants", packet(kind::WANTS, &wants)),
        (
            "bygone",
            packet(
                kind::BYGONE,
                &Bygone {
                    dots: vec![dots.clone()],
                },
            ),
        ),
        ("anew", packet(kind::ANEW, &batch)),
        (
            "lists",
            packet(
                kind::LISTS,
                &ListHeads {
                    heads: vec![ListHead {
                        issuer: 1,
                        age: bytes("a"),
                    }],
                },
            ),
        ),
        (
            "need-list",
            packet(kind::NEED_LIST, &NeedList { issuer: 1 }),
        ),
        (
            "list",
            packet(
                kind::LIST,
                &TheList {
                    issuer: 1,
                    list: bytes("l"),
                },
            ),
        ),
        (
            "conflict",
            packet(
                kind::CONFLICT,
                &Conflict {
                    node_id: node_id.clone(),
                },
            ),
        ),
        ("seen-at", packet(kind::SEEN_AT, &SeenAt { address })),
        ("synced", packet(kind::SYNCED, &SyncStatus { synced: true })),
        ("lacked", packet(kind::LACKED, &Held { ticket: 1 })),
        (
            "port-closed",
            packet(
                kind::PORT_CLOSED,
                &Solicit {
                    node_id: node_id.clone(),
                    epoch,
                    incarnation: 3,
                },
            ),
        ),
        (
            "spent",
            packet(
                kind::SPENT,
                &SpentDates {
                    wall_ms: vec![Some(1), None],
                },
            ),
        ),
        (
            "absence",
            packet(
                kind::ABSENCE,
                &Absence {
                    wall_ms: 1,
                    now_ms: 2,
                },
            ),
        ),
        (
            "ask-held-of",
            packet(
                kind::ASK_HELD_OF,
                &AskHeldOf {
                    target: id("lb-2"),
                    ask,
                },
            ),
        ),
        (
            "held-by",
            packet(
                kind::HELD_BY,
                &HeldBy {
                    ticket: 1,
                    node_id,
                    holds: true,
                },
            ),
        ),
        (
            "collected",
            packet(
                kind::COLLECTED,
                &Collected {
                    buckets: vec![(1, 2)],
                },
            ),
        ),
        (
            "need-piece",
            packet(
                kind::NEED_PIECE,
                &NeedPiece {
                    issuer: 1,
                    index: 2,
                },
            ),
        ),
        ("list-piece", packet(kind::LIST_PIECE, &piece)),
        ("retired", packet(kind::RETIRED, &retired)),
        (
            "wall-clock",
            packet(kind::WALL_CLOCK, &WallClock { wall_ms: epoch }),
        ),
        ("lapsed", packet(kind::LAPSED, &batch)),
        (
            "leases",
            packet(
                kind::LEASES,
                &LeaseHashes {
                    types: vec![(of, 8)],
                },
            ),
        ),
        ("overrule", packet(kind::OVERRULE, &dots)),
    ]
}

#[test]
fn the_bytes_of_version_1_are_what_they_were() {
    assert_golden(&all(), "golden.txt", include_str!("golden.txt"));
}

#[test]
fn the_other_bytes_of_0_1_1_are_what_they_were() {
    assert_golden(
        &others(),
        "golden-0.1.1.txt",
        include_str!("golden-0.1.1.txt"),
    );
}

#[test]
fn a_notice_of_a_backlog_keeps_its_bytes() {
    let bytes = packet(
        kind::IN_TRANSIT,
        &Span {
            zone: Some("z".into()),
            lo: 1,
            hi: 2,
        },
    );
    assert_eq!(bytes[1..], [173, 5, 0x93, 0xa1, b'z', 1, 2]);
}

#[test]
fn further_types_keep_their_bytes() {
    let types = vec![((&crate::StateType::shared("t")).into(), 8)];
    let bytes = packet(kind::MORE_TYPES, &MoreTypes { types });
    assert_eq!(
        bytes[1..],
        [174, 8, 0x91, 0x91, 0x92, 0x92, 0xa1, b't', 0xc2, 8]
    );
}

#[test]
fn the_messages_without_a_body_keep_their_kinds() {
    let kinds = [
        kind::GONE,
        kind::DONE,
        kind::HANDING_OVER,
        kind::BACKLOG,
        kind::ACK_LATER,
        kind::NEEDS_HELP,
    ];
    assert_eq!(kinds, [18, 35, 137, 138, 139, 142]);
}

fn assert_golden(samples: &[(&str, Vec<u8>)], file: &str, golden: &str) {
    let mut text = String::new();
    for (name, bytes) in samples {
        let _ = write!(text, "{name} ");
        for byte in bytes {
            let _ = write!(text, "{byte:02x}");
        }
        text.push('\n');
    }
    if std::env::var_os("PHALANX_GOLDEN").is_some() {
        std::fs::write(
            format!("{}/src/wire/{file}", env!("CARGO_MANIFEST_DIR")),
            &text,
        )
        .unwrap();
    }
    for (actual, expected) in text.lines().zip(golden.lines()) {
        assert_eq!(actual, expected);
    }
    assert_eq!(text.lines().count(), golden.lines().count());
}
