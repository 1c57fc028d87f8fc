//! Tests a node beside peers that send unknown fields, as a later release may.

use bytes::Bytes;

use super::member_fixtures::{a_knowing_b, claim, receive_claim};
use crate::{
    proto::{
        CoreCrypto as _, Protocol, Signed,
        membership::table::claims::signed_message,
        testing::support::{
            FakeCrypto, at, connect, core, core_with, drain, id, part_bodies, publish, sent,
        },
    },
    wire::{
        codec::{self, Packet},
        later_version::with_more_fields,
        limits::CLAIM_LEN_MAX,
        message::{ClaimBody, Proof, RecordBatch, SignedClaim, Span, SpreadHead, kind},
    },
};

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
fn unknown_fields_of_records_are_relayed() {
    let [mut writer, mut relay, mut receiver] = ["a", "b", "c"].map(core);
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

    let (_, relayed_records) = drain_handoff(&mut relay);
    assert_eq!(relayed_records, with_more_fields(&batch));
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
