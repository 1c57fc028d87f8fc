//! Compares the encoding of each message with the released bytes, which `golden.txt` and
//! `golden-0.1.1.txt` hold. A build that differs cannot join the nodes of the last release, and
//! needs a new wire version. `PHALANX_GOLDEN=write cargo test -p phalanx-proto golden` rewrites the
//! files.

use std::{collections::BTreeMap, fmt::Write as _, net::SocketAddr};

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    codec::{self, Packet},
    direct::Head,
    hello::Introduction,
    message::*,
};
use crate::NodeId;

const EPOCH: u64 = 1_767_225_600_000;
const INCARNATION: u64 = 3;

/// An encoded message, with its name in the golden file.
type Sample = (&'static str, Vec<u8>);

fn id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

fn node_id() -> NodeId {
    id("lb-1")
}

fn address() -> SocketAddr {
    ([10, 0, 0, 1], 7_946).into()
}

fn shared_type() -> TypeName {
    TypeName {
        name: "routes".into(),
        per_node: false,
    }
}

fn per_node_type() -> TypeName {
    TypeName {
        name: "routes".into(),
        per_node: true,
    }
}

fn bytes(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

fn packet<T>(kind: u8, body: &T) -> Vec<u8>
where
    T: Serialize + DeserializeOwned + PartialEq + std::fmt::Debug,
{
    let mut packet = Packet::new();
    packet.push(kind, body);
    let bytes = packet.into_bytes();

    let parts = codec::parts(&bytes).unwrap();
    let (_, encoded_body) = &parts[0];
    assert_eq!(
        codec::decode::<T>(encoded_body).as_ref(),
        Ok(body),
        "round trip"
    );

    bytes.to_vec()
}

/// A sample of each essential message of version 1, in the order of `golden.txt`.
fn version_1_samples() -> Vec<Sample> {
    [
        connection_samples(),
        probe_samples(),
        membership_samples(),
        replication_samples(),
    ]
    .concat()
}

fn connection_samples() -> Vec<Sample> {
    let send = Head {
        channel: "purge".into(),
        wants_answer: false,
    };
    let request = Head {
        channel: "purge".into(),
        wants_answer: true,
    };
    let hello = Introduction {
        versions: (1, 1),
        cluster: "edge".into(),
        node_id: node_id(),
        epoch: EPOCH,
        incarnation: INCARNATION,
        zone: Some("fra".into()),
        listen: Some(address()),
        your_epoch: 0,
        core: Bytes::from_static(b"core"),
    };

    vec![
        ("direct-send", send.encode().to_vec()),
        ("direct-request", request.encode().to_vec()),
        ("hello", codec::encode(&hello)),
    ]
}

fn probe_samples() -> Vec<Sample> {
    let digests = Digests {
        state: 0x0102_0304_0506_0708,
        members: 300,
        settled: true,
    };
    let ping_req = PingReq {
        seq: 1,
        target: node_id(),
        nack_ms: 120,
    };

    vec![
        ("ping", packet(kind::PING, &Ping { seq: 1, digests })),
        ("ack", packet(kind::ACK, &Ack { seq: 1, digests })),
        ("ping-req", packet(kind::PING_REQ, &ping_req)),
        ("nack", packet(kind::NACK, &Nack { seq: 1 })),
        ("reached", packet(kind::REACHED, &Reached { seq: 1 })),
    ]
}

fn membership_samples() -> Vec<Sample> {
    let body = ClaimBody {
        node_id: node_id(),
        epoch: EPOCH,
        incarnation: INCARNATION,
        left: false,
        address: address(),
        zone: Some("fra".into()),
        tags: BTreeMap::from([("rack".into(), "r1".into())]),
        declines_jobs: false,
    };
    let claim = SignedClaim {
        body: codec::encode(&body).into(),
        signature: Bytes::from_static(&[7; 8]),
        chain_hash: 9,
        chain: None,
    };

    let need_claim = NeedClaim { node_id: node_id() };
    let accusation = Accusation {
        node_id: node_id(),
        epoch: EPOCH,
        incarnation: INCARNATION,
        dead: false,
        accuser: id("lb-2"),
    };

    vec![
        ("claim", packet(kind::CLAIM, &claim)),
        ("need-claim", packet(kind::NEED_CLAIM, &need_claim)),
        ("accusation", packet(kind::ACCUSATION, &accusation)),
        ("solicit", packet(kind::SOLICIT, &solicit())),
    ]
}

fn solicit() -> Solicit {
    Solicit {
        node_id: node_id(),
        epoch: EPOCH,
        incarnation: INCARNATION,
    }
}

fn replication_samples() -> Vec<Sample> {
    let span = Span {
        zone: Some("fra".into()),
        lo: 0,
        hi: u64::MAX,
    };
    let head = SpreadHead {
        handoff: 1,
        origin: node_id(),
        epoch: EPOCH,
        number: 2,
        span,
    };
    let handoff_ack = Took {
        handoffs: vec![1, 300],
    };

    let dots = Dots {
        state_type: shared_type(),
        source: node_id(),
        epoch: EPOCH,
        ranges: vec![(1, 5), (7, 7)],
    };
    let digest = DotList {
        dots: vec![dots.clone()],
    };
    let covers = Covers {
        vectors: vec![dots],
        floors: vec![2],
    };

    let record: WireRecord = WireRecord {
        seq: 5,
        key: "/api".into(),
        version: 1 << 50,
        timestamp_ms: EPOCH,
        deleted: false,
        ttl_ms: Some(30_000),
        value: Bytes::from_static(b"\xa2up"),
        proof: Bytes::new(),
    };
    let batch = RecordBatch {
        state_type: shared_type(),
        source: node_id(),
        epoch: EPOCH,
        records: vec![record],
        carried: vec![(1, 4)],
    };

    let forget = Forget {
        node_id: node_id(),
        epoch: EPOCH,
        incarnation: INCARNATION,
    };
    let open = ExchangeOpen {
        clock: 1 << 50,
        members: 300,
        types: vec![(shared_type(), 8)],
        disabled: Vec::new(),
    };

    vec![
        ("spread-head", codec::encode(&head)),
        ("took", packet(kind::TOOK, &handoff_ack)),
        ("news", packet(kind::NEWS, &digest)),
        ("records", packet(kind::RECORDS, &batch)),
        ("forget", packet(kind::FORGET, &forget)),
        ("covers", packet(kind::COVERS, &covers)),
        ("open", packet(kind::OPEN, &open)),
    ]
}

/// A sample of each remaining message, and of the other forms of claims and records, in the order
/// of `golden-0.1.1.txt`.
fn other_samples() -> Vec<Sample> {
    [
        later_claim_samples(),
        later_replication_samples(),
        optional_samples(),
        later_optional_samples(),
    ]
    .concat()
}

fn later_claim_samples() -> Vec<Sample> {
    let body = ClaimBody {
        node_id: node_id(),
        epoch: EPOCH,
        incarnation: INCARNATION,
        left: true,
        address: address(),
        zone: None,
        tags: BTreeMap::new(),
        declines_jobs: false,
    };
    let claim = SignedClaim {
        body: body.encode(),
        signature: bytes("s"),
        chain_hash: 9,
        chain: Some(bytes("c")),
    };
    let hello = CoreHello {
        claim: claim.clone(),
        clock: 1,
        disabled: vec![per_node_type()],
        signed: Signed::Types(["routes".into()].into()),
        passes_on_claims: false,
    };

    vec![
        ("claim-2", packet(kind::CLAIM, &claim)),
        ("core-hello", codec::encode(&hello)),
    ]
}

fn later_replication_samples() -> Vec<Sample> {
    let pull = DotList { dots: vec![dots()] };
    let need_chain = NeedChain {
        node_id: node_id(),
        chain_hash: 9,
    };
    let chain = Chain {
        node_id: node_id(),
        chain: bytes("c"),
    };
    let bygone = Bygone { dots: vec![dots()] };

    vec![
        ("pull", packet(kind::PULL, &pull)),
        ("ask-held", packet(kind::ASK_HELD, &poll())),
        ("held", packet(kind::HELD, &Held { ticket: 1 })),
        ("need-chain", packet(kind::NEED_CHAIN, &need_chain)),
        ("chain", packet(kind::CHAIN, &chain)),
        ("wants", packet(kind::WANTS, &wants())),
        ("bygone", packet(kind::BYGONE, &bygone)),
        ("anew", packet(kind::ANEW, &signed_batch())),
    ]
}

/// The optional kinds up to `kind::HELD_BY`.
fn optional_samples() -> Vec<Sample> {
    let head = ListHead {
        issuer: 1,
        age: bytes("a"),
    };
    let heads = ListHeads { heads: vec![head] };
    let need_list = NeedList { issuer: 1 };
    let list = TheList {
        issuer: 1,
        list: bytes("l"),
    };

    let conflict = Conflict { node_id: node_id() };
    let seen_at = SeenAt { address: address() };
    let spent_dates = SpentDates {
        wall_ms: vec![Some(1), None],
    };
    let absence = Absence {
        wall_ms: 1,
        now_ms: 2,
    };

    let forwarded_poll = AskHeldOf {
        target: id("lb-2"),
        ask: poll(),
    };
    let forwarded_answer = HeldBy {
        ticket: 1,
        node_id: node_id(),
        holds: true,
    };

    vec![
        ("lists", packet(kind::LISTS, &heads)),
        ("need-list", packet(kind::NEED_LIST, &need_list)),
        ("list", packet(kind::LIST, &list)),
        ("conflict", packet(kind::CONFLICT, &conflict)),
        ("seen-at", packet(kind::SEEN_AT, &seen_at)),
        ("synced", packet(kind::SYNCED, &SyncStatus { synced: true })),
        ("lacked", packet(kind::LACKED, &Held { ticket: 1 })),
        ("port-closed", packet(kind::PORT_CLOSED, &solicit())),
        ("spent", packet(kind::SPENT, &spent_dates)),
        ("absence", packet(kind::ABSENCE, &absence)),
        ("ask-held-of", packet(kind::ASK_HELD_OF, &forwarded_poll)),
        ("held-by", packet(kind::HELD_BY, &forwarded_answer)),
    ]
}

/// The optional kinds from `kind::COLLECTED` on.
fn later_optional_samples() -> Vec<Sample> {
    let need_piece = NeedPiece {
        issuer: 1,
        index: 2,
    };
    let piece = ListPiece {
        issuer: 1,
        age: bytes("a"),
        index: 2,
        last: true,
        bytes: bytes("b"),
    };

    let collected = Collected {
        buckets: vec![(1, 2)],
    };
    let retired = Retired {
        types: vec![(per_node_type(), vec![(1, 2)])],
        as_of_ms: (3, 4),
        is_unchecked: true,
    };
    let wall_clock = WallClock { wall_ms: EPOCH };
    let leases = LeaseHashes {
        types: vec![(per_node_type(), 8)],
    };

    vec![
        ("collected", packet(kind::COLLECTED, &collected)),
        ("need-piece", packet(kind::NEED_PIECE, &need_piece)),
        ("list-piece", packet(kind::LIST_PIECE, &piece)),
        ("retired", packet(kind::RETIRED, &retired)),
        ("wall-clock", packet(kind::WALL_CLOCK, &wall_clock)),
        ("lapsed", packet(kind::LAPSED, &signed_batch())),
        ("leases", packet(kind::LEASES, &leases)),
        ("overrule", packet(kind::OVERRULE, &dots())),
    ]
}

fn dots() -> Dots {
    Dots {
        state_type: per_node_type(),
        source: node_id(),
        epoch: EPOCH,
        ranges: vec![(1, 5)],
    }
}

fn poll() -> AskHeld {
    AskHeld {
        ticket: 1,
        state_type: per_node_type(),
        source: node_id(),
        epoch: EPOCH,
        seq: 2,
    }
}

fn wants() -> Wants {
    let row = MemberRow {
        node_id: node_id(),
        epoch: EPOCH,
        incarnation: INCARNATION,
        claim: 4,
        standing: RowStatus::Closed,
        since_ms: 5,
    };
    let block_hashes = DotSums {
        state_type: per_node_type(),
        source: node_id(),
        epoch: EPOCH,
        blocks: vec![(2, 3)],
    };

    Wants {
        types: vec![per_node_type()],
        digests: vec![1],
        compared: Vec::new(),
        held: vec![dots()],
        sums: vec![block_hashes],
        vectors: Vec::new(),
        stays: vec![4],
        members: Some(vec![row]),
        last: true,
    }
}

fn signed_batch() -> RecordBatch {
    let lease = SignedExpiry {
        ends_ms: 5,
        value: bytes("v"),
    };
    let proof = Proof {
        chain_hash: 9,
        lease: Some(lease),
        signature: bytes("s"),
    };
    let record = WireRecord {
        seq: 5,
        key: "k".into(),
        version: 6,
        timestamp_ms: 7,
        deleted: true,
        ttl_ms: None,
        value: Bytes::new(),
        proof: codec::encode(&proof).into(),
    };

    let state_type = (&per_node_type()).into();
    RecordBatch::new(&state_type, &node_id(), EPOCH, vec![record])
}

#[test]
fn the_bytes_of_version_1_are_unchanged() {
    let golden = include_str!("golden.txt");
    assert_golden(&version_1_samples(), "golden.txt", golden);
}

#[test]
fn the_other_bytes_of_0_1_1_are_unchanged() {
    let golden = include_str!("golden-0.1.1.txt");
    assert_golden(&other_samples(), "golden-0.1.1.txt", golden);
}

#[test]
fn a_notice_of_a_backlog_keeps_its_bytes() {
    let span = Span {
        zone: Some("z".into()),
        lo: 1,
        hi: 2,
    };
    let bytes = packet(kind::IN_TRANSIT, &span);

    assert_eq!(bytes[1..], [173, 5, 0x93, 0xa1, b'z', 1, 2]);
}

#[test]
fn further_types_keep_their_bytes() {
    let state_type = crate::types::state::StateType::shared("t");
    let types = vec![(TypeName::from(&state_type), 8)];
    let bytes = packet(kind::MORE_TYPES, &MoreTypes { types });

    assert_eq!(
        bytes[1..],
        [174, 8, 0x91, 0x91, 0x92, 0x92, 0xa1, b't', 0xc2, 8]
    );
}

#[test]
fn a_request_to_pass_a_claim_on_keeps_its_bytes() {
    let signed = SignedClaim {
        body: Bytes::from_static(b"b"),
        signature: Bytes::from_static(b"s"),
        chain_hash: 7,
        chain: None,
    };
    let bytes = packet(kind::PASS_ON, &signed);

    assert_eq!(
        bytes[1..],
        [177, 9, 0x94, 0xc4, 1, b'b', 0xc4, 1, b's', 7, 0xc0]
    );
}

#[test]
fn the_claim_of_a_syncing_node_keeps_its_bytes() {
    let body = ClaimBody {
        node_id: id("a"),
        epoch: 1,
        incarnation: 2,
        left: false,
        address: address(),
        zone: None,
        tags: BTreeMap::new(),
        declines_jobs: true,
    };
    let bytes =
        b"\xdc\0\x08\xa1a\x01\x02\xc2\x81\xa2V4\x92\x94\x0a\0\0\x01\xcd\x1f\x0a\xc0\x80\xc3";

    assert_eq!(body.encode(), bytes[..]);
    assert_eq!(codec::decode::<ClaimBody>(bytes).unwrap(), body);
}

#[test]
fn the_messages_without_a_body_keep_their_kinds() {
    let kinds = [
        kind::GONE,
        kind::DONE,
        kind::HANDING_OVER,
        kind::BACKLOG,
        kind::NEEDS_HELP,
    ];
    assert_eq!(kinds, [18, 35, 137, 138, 142]);
}

fn assert_golden(samples: &[Sample], file: &str, golden: &str) {
    let mut text = String::new();
    for (name, bytes) in samples {
        let _ = write!(text, "{name} ");
        for byte in bytes {
            let _ = write!(text, "{byte:02x}");
        }
        text.push('\n');
    }

    if std::env::var_os("PHALANX_GOLDEN").is_some() {
        let path = format!("{}/src/wire/{file}", env!("CARGO_MANIFEST_DIR"));
        std::fs::write(path, &text).unwrap();
    }

    for (actual, expected) in text.lines().zip(golden.lines()) {
        assert_eq!(actual, expected);
    }
    assert_eq!(text.lines().count(), golden.lines().count());
}
