//! Tests a node between peers of wire version 1 and peers that send unknown fields.

use bytes::Bytes;

use super::member_fixtures::{a_knowing_b, claim, receive_claim};
use crate::{
    proto::{
        CoreCrypto as _, Protocol, ProtocolConfig, Signed,
        membership::table::claims::signed_message,
        testing::support::{
            FakeCrypto, at, connect, core, core_with, drain, id, part_bodies, publish, sent,
            sent_kinds,
        },
    },
    wire::{
        codec::{self, Packet},
        later_version::with_more_fields,
        limits::CLAIM_LEN_MAX,
        message::{ClaimBody, Proof, RecordBatch, SignedClaim, Span, SpreadHead, kind},
    },
};

/// Sets the highest wire version that a node speaks.
fn set_max_version(config: &mut ProtocolConfig, version: u16) {
    let (_, max_version) = &mut config.versions;
    *max_version = version;
}

#[test]
fn the_wire_version_of_an_unconnected_member_follows_upgrades_and_downgrades() {
    let mut a = a_knowing_b(0);
    for (restarts, version) in [(1, 1), (2, 2), (3, 1)] {
        let b = core_with("b", |config| {
            config.epoch += restarts;
            set_max_version(config, version);
        });
        let claim = b.cx.members.claim_with_chain(b.id()).unwrap();

        receive_claim(&mut a, &claim, restarts);

        assert_eq!(a.cx.members.get(b.id()).unwrap().speaks_v2(), version == 2);
        assert!(a.node(b.id()).unwrap().tags.is_empty());
    }
}

#[test]
fn a_claim_with_unknown_fields_is_relayed_as_signed_unless_it_is_too_long() {
    for (len, is_accepted) in [(100, true), (CLAIM_LEN_MAX, false)] {
        let plain = claim(|body| body.incarnation = 1, "b");
        let mut body = with_more_fields(&codec::decode::<ClaimBody>(&plain.body).unwrap());
        // The third byte is the low byte of the number of fields.
        body[2] += 1;
        body.extend(codec::encode(&"x".repeat(len)));
        let signature = FakeCrypto(id("b"))
            .sign(&signed_message("edge", &body))
            .unwrap();
        let extended = SignedClaim {
            body: body.into(),
            signature,
            ..plain
        };

        let mut a = a_knowing_b(0);
        receive_claim(&mut a, &extended, 1);

        let relayed = a.cx.members.claim_with_chain(&id("b"));
        assert_eq!(relayed == Some(extended), is_accepted);
    }
}

/// The head and the records of the first hand-off that has any.
fn drain_handoff(core: &mut Protocol) -> (SpreadHead, Bytes) {
    let messages = sent(&drain(core));
    let mut handoffs = messages
        .iter()
        .flat_map(|(_, bytes)| part_bodies(bytes, kind::SPREAD));
    let handoff = handoffs.find_map(|body| head_and_records(&body));
    handoff.expect("a hand-off with records")
}

fn head_and_records(handoff: &Bytes) -> Option<(SpreadHead, Bytes)> {
    let (head, payload) = codec::head_and_rest(handoff).unwrap();
    let parts = codec::nested_parts(&payload).unwrap();
    let (_, records) = parts.into_iter().find(|(kind, _)| *kind == kind::RECORDS)?;
    Some((codec::decode(&head).unwrap(), records))
}

/// The span of all nodes without a zone.
fn full_span() -> Span {
    Span {
        zone: None,
        lo: 0,
        hi: u64::MAX,
    }
}

/// Connects two cores and returns the hand-off of a write.
fn write(writer: &mut Protocol, to: &mut Protocol) -> (SpreadHead, RecordBatch) {
    connect(writer, to, at(0));
    publish(writer, &"routes".into(), "k", &1, 1);
    writer.handle_timeout(at(5));

    let (head, records) = drain_handoff(writer);
    (head, codec::decode(&records).unwrap())
}

#[test]
fn unknown_fields_of_records_are_relayed_to_version_2_but_not_to_version_1() {
    for version in [1, 2] {
        let mut writer = core("a");
        let mut relay = core("b");
        let mut receiver = core_with("c", |config| set_max_version(config, version));
        connect(&mut relay, &mut receiver, at(0));

        let (head, batch) = write(&mut writer, &mut relay);
        let head = with_more_fields(&SpreadHead {
            span: full_span(),
            ..head
        });

        let mut payload = Packet::new();
        payload.push_raw(kind::RECORDS, &[&with_more_fields(&batch)]);

        let mut packet = Packet::new();
        let prefix = codec::prefix(head.len());
        packet.push_raw(kind::SPREAD, &[&prefix, &head, &payload.into_parts()]);

        relay.handle_message(writer.id(), &packet.into_bytes(), at(6));
        assert!(relay.get(&"routes".into(), "k").is_some());

        let expected = if version == 1 {
            codec::encode(&batch)
        } else {
            with_more_fields(&batch)
        };
        let (_, relayed_records) = drain_handoff(&mut relay);
        assert_eq!(relayed_records, expected);
    }
}

#[test]
fn a_proof_with_unknown_fields_is_verified() {
    let [mut writer, mut reader] =
        ["a", "b"].map(|name| core_with(name, |config| config.signed = Signed::All));
    let (_, mut batch) = write(&mut writer, &mut reader);

    let proof = &mut batch.records[0].proof;
    *proof = with_more_fields(&codec::decode::<Proof>(proof).unwrap()).into();
    let mut packet = Packet::new();
    packet.push_raw(kind::RECORDS, &[&with_more_fields(&batch)]);

    reader.handle_message(writer.id(), &packet.into_bytes(), at(6));
    assert!(reader.get(&"routes".into(), "k").is_some());
}

#[test]
fn a_hand_off_whose_ack_an_older_node_would_wait_for_is_acknowledged_immediately() {
    let mut a = core("a");
    let mut b = core("b");
    connect(&mut a, &mut b, at(0));
    drain(&mut b);

    let head = codec::encode(&SpreadHead {
        handoff: 77,
        origin: id("a"),
        epoch: a.cx.config.epoch,
        number: 77,
        span: full_span(),
    });

    let mut packet = Packet::new();
    packet.push_raw(kind::ACK_LATER, &[]);
    packet.push_raw(kind::SPREAD, &[&codec::prefix(head.len()), &head]);
    b.handle_message(&id("a"), &packet.into_bytes(), at(2));

    assert!(sent_kinds(&drain(&mut b)).contains(&kind::TOOK));
    assert_eq!(b.cx.io.counters.parts_skipped, 0);
}
