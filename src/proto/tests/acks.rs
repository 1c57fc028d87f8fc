//! Tests which hand-offs are acknowledged at once, and which after a delay.

use bytes::Bytes;

use super::repair::{pair, put};
use crate::{
    Options, StateType, Value,
    proto::{Protocol, testing::support::*},
    wire::{
        codec::{self, Packet},
        message::{Span, SpreadHead, Took, kind},
    },
};

/// The bodies of the parts of a kind that a core has sent.
fn parts_sent(core: &mut Protocol, wanted: u8) -> Vec<Bytes> {
    let parts = sent(&drain(core)).into_iter().flat_map(|(_, bytes)| codec::parts(&bytes).unwrap());
    parts.filter(|(kind, _)| *kind == wanted).map(|(_, body)| body).collect()
}

#[test]
fn a_leaf_acknowledges_several_batches_together_and_its_sender_waits_for_that() {
    let (mut a, mut b) = pair();
    let rtt = a.node(&id("b")).unwrap().rtt;
    for ms in [100, 101] {
        put(&mut a, 1, ms);
        wire(&mut a, &mut b, &[]).pass(0, ms);
        assert_eq!(parts_sent(&mut b, kind::TOOK), [] as [Bytes; 0]);
    }
    a.handle_timeout(at(103));
    b.handle_timeout(at(103));
    let [took] = &parts_sent(&mut b, kind::TOOK)[..] else { panic!("one ack") };
    a.handle_message(&id("b"), &message(kind::TOOK, &codec::decode::<Took>(took).unwrap()), at(103));
    assert_eq!((a.spreader.waiting_for(), a.io.counters.handoffs_lost), (0, 0));
    assert!(a.node(&id("b")).unwrap().rtt <= rtt, "the delay is no round trip");
}

#[test]
fn an_urgent_batch_is_acknowledged_at_once() {
    let (mut a, mut b) = pair();
    let urgent = Options { urgent: true, ..Options::default() };
    a.broadcast(&StateType::DRAIN, "x", Value::encode(&1).unwrap(), urgent, at(100)).unwrap();
    wire(&mut a, &mut b, &[]).pass(0, 100);
    assert_eq!(parts_sent(&mut b, kind::TOOK).len(), 1);
}

#[test]
fn a_relay_acknowledges_at_once_and_lets_its_leaves_wait_unless_they_speak_version_1() {
    for (version, allowed) in [(2, 1), (1, 0)] {
        let (mut a, mut b, mut c) =
            (core("a"), core("b"), core_with("c", |config| config.versions.1 = version));
        connect(&mut a, &mut b, at(0));
        connect(&mut b, &mut c, at(0));
        b.handle_timeout(at(2));
        drain(&mut b);
        let span = Span { zone: None, lo: 0, hi: u64::MAX };
        let head =
            codec::encode(&SpreadHead { handoff: 77, origin: id("a"), epoch: WALL_MS, number: 77, span });
        let mut packet = Packet::new();
        packet.push_raw(kind::ACK_LATER, &[]);
        packet.push_raw(kind::SPREAD, &[&codec::prefix(head.len()), &head]);
        b.handle_message(&id("a"), &packet.into_bytes(), at(2));
        assert_eq!(parts_sent(&mut b.clone(), kind::SPREAD).len(), 1);
        assert_eq!(parts_sent(&mut b.clone(), kind::TOOK).len(), 1);
        assert_eq!(parts_sent(&mut b, kind::ACK_LATER).len(), allowed);
    }
}
