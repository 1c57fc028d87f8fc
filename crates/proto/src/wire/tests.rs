//! Property tests of the wire types: they round-trip, also with unknown fields, and damaged bytes
//! give an error or a value no larger than them.

use std::{fmt::Debug, net::SocketAddr};

use bytes::Bytes;
use proptest::{prelude::*, sample::Index};
use serde::{Serialize, de::DeserializeOwned};

use super::{
    codec::{self, Packet},
    hello::Introduction,
    later_version::with_more_fields,
    message::*,
};
use crate::NodeId;

/// The maximum number of optional fields that a decoded value gains when it is encoded again.
const OMITTED_FIELDS_MAX: usize = 3;
/// A part's kind, and a length of one byte.
const PART_HEADER_LEN_MIN: usize = 2;

/// Numbers at the borders of MessagePack's widths, and any other.
fn number() -> impl Strategy<Value = u64> {
    prop_oneof![
        Just(0),
        Just(127),
        Just(128),
        Just(255),
        Just(65_536),
        Just(1 << 32),
        Just(u64::MAX),
        any::<u64>()
    ]
}

fn node() -> impl Strategy<Value = NodeId> {
    "[a-zA-Z0-9_-]{1,40}".prop_map(|name| NodeId::new(name).unwrap())
}

fn bytes() -> impl Strategy<Value = Bytes> {
    let short = prop::collection::vec(any::<u8>(), 0..40);
    let long = prop::collection::vec(any::<u8>(), 250..300);
    prop_oneof![9 => short, 1 => long].prop_map(Bytes::from)
}

fn ranges() -> impl Strategy<Value = WireRanges> {
    prop::collection::vec((number(), number()), 0..5)
}

fn optional<T: Debug + Clone>(
    element: impl Strategy<Value = T>,
) -> impl Strategy<Value = Option<T>> {
    prop::option::of(element)
}

fn many<T: Debug>(element: impl Strategy<Value = T>) -> impl Strategy<Value = Vec<T>> {
    prop::collection::vec(element, 0..4)
}

fn type_name() -> impl Strategy<Value = TypeName> {
    (".{0,20}", any::<bool>()).prop_map(|(name, per_node)| TypeName { name, per_node })
}

prop_compose! {
    fn digests()(state in number(), members in number(), settled in any::<bool>()) -> Digests {
        Digests { state, members, settled }
    }
}

fn address() -> impl Strategy<Value = SocketAddr> {
    any::<SocketAddr>().prop_map(|address| SocketAddr::new(address.ip(), address.port()))
}

prop_compose! {
    fn claim_body()(
        node_id in node(),
        epoch in number(),
        incarnation in number(),
        left in any::<bool>(),
        address in address(),
        zone in optional(".{0,9}"),
        tags in prop::collection::btree_map(".{0,9}", ".{0,9}", 0..4),
        declines_jobs in any::<bool>(),
    ) -> ClaimBody {
        ClaimBody { node_id, epoch, incarnation, left, address, zone, tags, declines_jobs }
    }
}

prop_compose! {
    fn signed_claim()(
        body in bytes(),
        signature in bytes(),
        chain_hash in number(),
        chain in optional(bytes()),
    ) -> SignedClaim {
        SignedClaim { body, signature, chain_hash, chain }
    }
}

prop_compose! {
    fn accusation()(
        node_id in node(),
        epoch in number(),
        incarnation in number(),
        dead in any::<bool>(),
        accuser in node(),
    ) -> Accusation {
        Accusation { node_id, epoch, incarnation, dead, accuser }
    }
}

prop_compose! {
    fn span()(zone in optional(".{0,9}"), lo in number(), hi in number()) -> Span {
        Span { zone, lo, hi }
    }
}

prop_compose! {
    fn head()(
        handoff in number(),
        origin in node(),
        epoch in number(),
        number in number(),
        span in span(),
    ) -> SpreadHead {
        SpreadHead { handoff, origin, epoch, number, span }
    }
}

prop_compose! {
    fn dots()(
        state_type in type_name(),
        source in node(),
        epoch in number(),
        ranges in ranges(),
    ) -> Dots {
        Dots { state_type, source, epoch, ranges }
    }
}

prop_compose! {
    fn record()(
        seq in number(),
        key in ".{0,20}",
        version in number(),
        timestamp_ms in number(),
        deleted in any::<bool>(),
        ttl_ms in optional(number()),
        value in bytes(),
        proof in bytes(),
    ) -> WireRecord {
        WireRecord { seq, key: key.into(), version, timestamp_ms, deleted, ttl_ms, value, proof }
    }
}

prop_compose! {
    fn batch()(
        state_type in type_name(),
        source in node(),
        epoch in number(),
        records in many(record()),
        superseded in ranges(),
    ) -> RecordBatch {
        RecordBatch { state_type, source, epoch, records, carried: superseded }
    }
}

fn row_status() -> impl Strategy<Value = RowStatus> {
    prop::sample::select(vec![
        RowStatus::Alive,
        RowStatus::Suspect,
        RowStatus::Dead,
        RowStatus::Left,
        RowStatus::Closed,
    ])
}

prop_compose! {
    fn row()(
        node_id in node(),
        epoch in number(),
        incarnation in number(),
        claim in number(),
        status in row_status(),
        since_ms in number(),
    ) -> MemberRow {
        MemberRow { node_id, epoch, incarnation, claim, standing: status, since_ms }
    }
}

prop_compose! {
    fn dot_sums()(
        state_type in type_name(),
        source in node(),
        epoch in number(),
        blocks in ranges(),
    ) -> DotSums {
        DotSums { state_type, source, epoch, blocks }
    }
}

prop_compose! {
    fn wants()(
        types in many(type_name()),
        digests in many(number()),
        compared in many(type_name()),
        held in many(dots()),
        sums in many(dot_sums()),
        vectors in many(dots()),
        stays in many(number()),
        members in optional(many(row())),
        last in any::<bool>(),
    ) -> Wants {
        Wants { types, digests, compared, held, sums, vectors, stays, members, last }
    }
}

prop_compose! {
    fn introduction()(
        versions in any::<(u16, u16)>(),
        cluster in ".{0,9}",
        node_id in node(),
        epoch in number(),
        incarnation in number(),
        zone in optional(".{0,9}"),
        listen in optional(address()),
        your_epoch in number(),
        core in bytes(),
    ) -> Introduction {
        Introduction {
            versions,
            cluster,
            node_id,
            epoch,
            incarnation,
            zone,
            listen,
            your_epoch,
            core,
        }
    }
}

prop_compose! {
    fn ping_req()(seq in number(), target in node(), nack_ms in any::<u32>()) -> PingReq {
        PingReq { seq, target, nack_ms }
    }
}

prop_compose! {
    fn solicit()(node_id in node(), epoch in number(), incarnation in number()) -> Solicit {
        Solicit { node_id, epoch, incarnation }
    }
}

prop_compose! {
    fn forget()(node_id in node(), epoch in number(), incarnation in number()) -> Forget {
        Forget { node_id, epoch, incarnation }
    }
}

prop_compose! {
    fn ask_held()(
        ticket in number(),
        state_type in type_name(),
        source in node(),
        epoch in number(),
        seq in number(),
    ) -> AskHeld {
        AskHeld { ticket, state_type, source, epoch, seq }
    }
}

prop_compose! {
    fn forwarded_poll()(target in node(), poll in ask_held()) -> AskHeldOf {
        AskHeldOf { target, ask: poll }
    }
}

prop_compose! {
    fn held_by()(ticket in number(), node_id in node(), holds in any::<bool>()) -> HeldBy {
        HeldBy { ticket, node_id, holds }
    }
}

prop_compose! {
    fn list_piece()(
        issuer in number(),
        age in bytes(),
        index in any::<u32>(),
        last in any::<bool>(),
        bytes in bytes(),
    ) -> ListPiece {
        ListPiece { issuer, age, index, last, bytes }
    }
}

fn routes_type() -> TypeName {
    TypeName {
        name: "routes".into(),
        per_node: false,
    }
}

prop_compose! {
    fn retired()(
        times in any::<Vec<(u64, u64)>>(),
        as_of_ms in any::<(u64, u64)>(),
        is_unchecked in any::<bool>(),
    ) -> Retired {
        Retired { types: vec![(routes_type(), times)], as_of_ms, is_unchecked }
    }
}

prop_compose! {
    fn lease_hashes()(hash in number()) -> LeaseHashes {
        LeaseHashes { types: vec![(routes_type(), hash)] }
    }
}

prop_compose! {
    fn covers()(vectors in many(dots()), floors in many(number())) -> Covers {
        Covers { vectors, floors }
    }
}

prop_compose! {
    fn exchange_open()(
        clock in number(),
        members in number(),
        types in many((type_name(), number())),
        disabled in many(type_name()),
    ) -> ExchangeOpen {
        ExchangeOpen { clock, members, types, disabled }
    }
}

fn signed_types() -> impl Strategy<Value = Signed> {
    prop_oneof![
        Just(Signed::None),
        Just(Signed::All),
        prop::collection::btree_set(".{0,9}", 0..4).prop_map(Signed::Types),
    ]
}

prop_compose! {
    fn core_hello()(
        claim in signed_claim(),
        clock in number(),
        disabled in many(type_name()),
        signed in signed_types(),
        passes_on_claims in any::<bool>(),
    ) -> CoreHello {
        CoreHello { claim, clock, disabled, signed, passes_on_claims }
    }
}

prop_compose! {
    fn lease()(ends_ms in number(), value in bytes()) -> SignedExpiry {
        SignedExpiry { ends_ms, value }
    }
}

prop_compose! {
    fn proof()(chain_hash in number(), lease in optional(lease()), signature in bytes()) -> Proof {
        Proof { chain_hash, lease, signature }
    }
}

prop_compose! {
    fn need_chain()(node_id in node(), chain_hash in number()) -> NeedChain {
        NeedChain { node_id, chain_hash }
    }
}

/// A corruption of encoded bytes.
#[derive(Clone, Debug)]
struct Damage {
    truncation: Option<Index>,
    flips: Vec<(Index, u8)>,
    /// Inserted bytes: headers with excessive lengths, or random ones.
    insertion: Option<(Index, Vec<u8>)>,
    tail: Vec<u8>,
}

prop_compose! {
    fn damage()(
        truncation in prop::option::weighted(0.3, any::<Index>()),
        flips in prop::collection::vec(any::<(Index, u8)>(), 0..4),
        insertion in prop::option::weighted(0.3, (any::<Index>(), inserted_bytes())),
        tail in prop::collection::vec(any::<u8>(), 0..3),
    ) -> Damage {
        Damage { truncation, flips, insertion, tail }
    }
}

fn inserted_bytes() -> impl Strategy<Value = Vec<u8>> {
    let excessive_headers = vec![
        b"\xdd\xff\xff\xff\xff".to_vec(),
        b"\xdf\x7f\xff\xff\xff".to_vec(),
        b"\xc6\xff\xff\xff\xff".to_vec(),
        b"\xdb\xff\xff\xff\xf0".to_vec(),
        b"\xdc\xff\xff".to_vec(),
        b"\xc9\x7f\xff\xff\xff\x01".to_vec(),
    ];

    prop_oneof![
        prop::sample::select(excessive_headers),
        prop::collection::vec(any::<u8>(), 1..6)
    ]
}

impl Damage {
    fn apply_to(&self, bytes: &[u8]) -> Vec<u8> {
        let mut bytes = bytes.to_vec();
        if let Some(end) = &self.truncation {
            bytes.truncate(end.index(bytes.len() + 1));
        }

        for (index, value) in &self.flips {
            if !bytes.is_empty() {
                let index = index.index(bytes.len());
                bytes[index] = *value;
            }
        }

        if let Some((index, inserted)) = &self.insertion {
            let index = index.index(bytes.len() + 1);
            bytes.splice(index..index, inserted.iter().copied());
        }

        bytes.extend(&self.tail);
        bytes
    }
}

/// Checks that a decoded value is no larger than its input, and round-trips.
fn check_decoded<T>(bytes: &[u8]) -> Result<(), TestCaseError>
where
    T: Serialize + DeserializeOwned + PartialEq + Debug,
{
    let Ok(value) = codec::decode::<T>(bytes) else {
        return Ok(());
    };

    // A struct that came as a map may be missing its optional fields: one byte each.
    let encoded = codec::encode(&value);
    prop_assert!(
        encoded.len() <= bytes.len() + OMITTED_FIELDS_MAX,
        "{} bytes out of {}",
        encoded.len(),
        bytes.len()
    );
    prop_assert_eq!(codec::decode::<T>(&encoded), Ok(value));
    Ok(())
}

/// Checks a type's values: intact, with unknown fields, truncated, too long, and damaged.
fn check<T>(values: impl Strategy<Value = T>)
where
    T: Serialize + DeserializeOwned + PartialEq + Debug,
{
    proptest!(|(value in values, damages in prop::collection::vec(damage(), 16))| {
        let valid = codec::encode(&value);
        prop_assert_eq!(&codec::decode::<T>(&valid).expect("intact bytes decode"), &value);

        let extended = with_more_fields(&value);
        let decoded = codec::decode::<T>(&extended).expect("unknown fields are skipped");
        prop_assert_eq!(&decoded, &value);
        check_decoded::<T>(&damages[0].apply_to(&extended))?;

        for len in 0..valid.len() {
            let result = codec::decode::<T>(&valid[..len]);
            prop_assert!(result.is_err(), "cut at {} of {}", len, valid.len());
        }

        let too_long = [&valid[..], b"\0"].concat();
        prop_assert!(codec::decode::<T>(&too_long).is_err());

        for damage in damages {
            check_decoded::<T>(&damage.apply_to(&valid))?;
        }
    });
}

#[test]
fn records_decoded_without_copying_round_trip() {
    proptest!(|(batch in batch())| {
        for body in [codec::encode(&batch), with_more_fields(&batch)] {
            prop_assert_eq!(&codec::decode_records(&body.into()).unwrap(), &batch);
        }
    });
}

#[test]
fn a_missing_field_and_a_longer_tuple_are_refused() {
    let missing_field = codec::encode(&(1, (2, 3), "later"));
    assert!(codec::decode::<Ping>(&missing_field).is_err());

    let extra_field = codec::encode(&(("t", false), "a", 1, [(1, 2)], "later"));
    assert!(codec::decode::<Dots>(&extra_field).is_ok());

    let longer_tuple = codec::encode(&(("t", false), "a", 1, [(1, 2, 3)], "later"));
    assert!(codec::decode::<Dots>(&longer_tuple).is_err());
}

#[test]
fn a_claim_has_the_wide_array_header() {
    proptest!(|(body in claim_body())| {
        let encoded = body.encode();

        prop_assert_eq!(&encoded[..3], [0xdc, 0, 7 + u8::from(body.declines_jobs)]);
        prop_assert_eq!(codec::decode::<ClaimBody>(&encoded).unwrap(), body);
    });
}

#[test]
fn a_truncated_part_is_refused_and_damaged_parts_are_no_larger_than_their_packet() {
    let body_len = prop_oneof![Just(0), Just(127), Just(128), 0..20_usize, Just(16_384)];
    let part = (any::<u8>(), body_len);

    proptest!(|(
        sizes in prop::collection::vec(part, 0..6),
        damages in prop::collection::vec(damage(), 16),
    )| {
        let mut packet = Packet::new();
        for (kind, len) in &sizes {
            packet.push_raw(*kind, &[&vec![7; *len]]);
        }
        let valid = packet.into_bytes();

        let parts = codec::parts(&valid).expect("the packet is intact");
        let decoded_sizes: Vec<_> = parts.iter().map(|(kind, body)| (*kind, body.len())).collect();
        prop_assert_eq!(decoded_sizes, sizes);

        check_truncations(&valid, &parts)?;
        for damage in damages {
            check_damaged_packet(&damage.apply_to(&valid).into())?;
        }
    });
}

/// Checks that a packet may end after each of its parts, but not within one.
fn check_truncations(packet: &Bytes, parts: &[(u8, Bytes)]) -> Result<(), TestCaseError> {
    let is_valid_up_to = |len| codec::parts(&packet.slice(..len)).is_ok();

    let mut end = 1; // after the version byte
    for (_, body) in parts {
        prop_assert!(!is_valid_up_to(end + 1), "cut after its kind");

        // The header is the kind, and a varint of the body's length.
        let header_len = match body.len() {
            0..128 => 2,
            128..16_384 => 3,
            _ => 4,
        };
        end += header_len + body.len();
        prop_assert!(is_valid_up_to(end));
        prop_assert!(!is_valid_up_to(end - 1), "cut before its end");
    }

    prop_assert_eq!(end, packet.len());
    Ok(())
}

/// Checks that the parts of a damaged packet, if it has any, are no larger than the packet.
fn check_damaged_packet(bytes: &Bytes) -> Result<(), TestCaseError> {
    let Ok(parts) = codec::parts(bytes) else {
        return Ok(());
    };

    // Each part has a kind and a length besides its body, and nothing lies between them.
    let mut rebuilt = Packet::new();
    let mut total = 0;
    for (kind, body) in &parts {
        total += PART_HEADER_LEN_MIN + body.len();
        rebuilt.push_raw(*kind, &[body]);
    }

    prop_assert!(total < bytes.len());
    prop_assert!(rebuilt.len() <= bytes.len());
    prop_assert_eq!(codec::parts(&rebuilt.into_bytes()), Ok(parts));
    Ok(())
}

mod slow {
    use super::*;

    #[test]
    fn every_message_round_trips_and_a_damaged_one_is_refused_or_small() {
        check((number(), digests()).prop_map(|(seq, digests)| Ping { seq, digests }));
        check((number(), digests()).prop_map(|(seq, digests)| Ack { seq, digests }));
        check(ping_req());
        check(number().prop_map(|seq| Nack { seq }));
        check(number().prop_map(|seq| Reached { seq }));

        check(node().prop_map(|node_id| NeedClaim { node_id }));
        check(accusation());
        check(solicit());
        check(forget());
        check(node().prop_map(|node_id| Conflict { node_id }));
        check(address().prop_map(|address| SeenAt { address }));

        check(head());
        check(prop::collection::vec(number(), 0..9).prop_map(|handoffs| Took { handoffs }));

        check(ask_held());
        check(number().prop_map(|ticket| Held { ticket }));
        check(forwarded_poll());
        check(held_by());

        let list_head = (number(), bytes()).prop_map(|(issuer, age)| ListHead { issuer, age });
        check(many(list_head).prop_map(|heads| ListHeads { heads }));
        check(number().prop_map(|issuer| NeedList { issuer }));
        check((number(), bytes()).prop_map(|(issuer, list)| TheList { issuer, list }));
        check((number(), any::<u32>()).prop_map(|(issuer, index)| NeedPiece { issuer, index }));
        check(list_piece());

        check(any::<bool>().prop_map(|synced| SyncStatus { synced }));
        check(any::<Vec<(u16, u64)>>().prop_map(|buckets| Collected { buckets }));
        check(retired());
        check(number().prop_map(|wall_ms| WallClock { wall_ms }));
        check(lease_hashes());
    }

    #[test]
    fn every_large_message_round_trips_and_a_damaged_one_is_refused_or_small() {
        check(claim_body());
        check(signed_claim());
        check(core_hello());
        check(introduction());

        check(batch());
        check(proof());
        check(need_chain());
        check((node(), bytes()).prop_map(|(node_id, chain)| Chain { node_id, chain }));

        check(many(dots()).prop_map(|dots| DotList { dots }));
        check(exchange_open());
        check(wants());
        check(covers());
        check(many(dots()).prop_map(|dots| Bygone { dots }));
    }
}
