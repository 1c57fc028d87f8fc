//! Checks claims against a naive model: the greatest wins, whatever the sender, order or
//! repetition.

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;

use crate::{
    NodeStatus,
    proto::{CoreCrypto as _, Protocol, testing::support::*},
    wire::message::{ClaimBody, SignedClaim, kind},
};

/// A claim's node, epoch, incarnation, leave flag and content.
type Said = (&'static str, u64, u64, bool, u8);

fn said() -> impl Strategy<Value = Said> {
    let word = prop_oneof![4 => Just(0), 1 => 1..3_u8];
    (
        prop::sample::select(vec!["x", "y"]),
        0..3_u64,
        0..3_u64,
        prop::bool::weighted(0.3),
        word,
    )
}

/// Orders claims by epoch, incarnation, leave flag, then bytes.
fn rank(said: Said) -> (u64, u64, bool, Bytes) {
    (said.1, said.2, said.3, signed(said).body)
}

fn signed((name, life, incarnation, left, word): Said) -> SignedClaim {
    let body = ClaimBody {
        node_id: id(name),
        epoch: config(name).epoch + life,
        incarnation,
        left,
        // Each claim has distinct content.
        address: (
            [10, 0, 1, u8::from(left)],
            7_000 + u16::try_from(life * 10 + incarnation).unwrap(),
        )
            .into(),
        zone: None,
        tags: [(
            "claim".to_owned(),
            format!("{life}/{incarnation}/{left}/{word}"),
        )]
        .into(),
    };
    let chain = Seal(id(name)).chain();
    SignedClaim {
        chain: Some(chain.clone()),
        ..core(name).sign(&body, &chain)
    }
}

/// A core that received these claims from two senders in turn.
fn hearer(claims: &[Said]) -> Protocol {
    let mut a = core("a");
    for sender in ["b", "c"] {
        connect(&mut a, &mut core(sender), at(0));
    }
    for (number, said) in claims.iter().enumerate() {
        let sender = id(["b", "c"][number % 2]);
        a.handle_message(
            &sender,
            &message(kind::CLAIM, &signed(*said)),
            at(1 + number as u64),
        );
        drain(&mut a);
    }
    a
}

mod slow {
    use super::*;

    #[test]
    fn the_greatest_claim_wins_in_any_order_and_with_repeats() {
        proptest!(|(
            claims in prop::collection::vec(said(), 0..10).prop_shuffle(),
            again in prop::collection::vec(any::<prop::sample::Index>(), 0..10),
            order in prop::collection::vec(any::<u32>(), 20),
        )| {
            let mut model: BTreeMap<&str, Said> = BTreeMap::new();
            for said in &claims {
                let held = model.entry(said.0).or_insert(*said);
                *held = [*held, *said].into_iter().max_by_key(|said| rank(*said)).unwrap();
            }
            let mut repeated = claims.clone();
            if !claims.is_empty() {
                repeated.extend(again.iter().map(|index| *index.get(&claims)));
            }
            let mut shuffled: Vec<_> = repeated.iter().copied().zip(&order).collect();
            shuffled.sort_by_key(|(_, place)| **place);
            let shuffled: Vec<_> = shuffled.into_iter().map(|(said, _)| said).collect();
            let nodes = [hearer(&claims), hearer(&shuffled)];
            for node in &nodes {
                prop_assert_eq!(node.cx.members.len(), 3 + model.len());
                for said in model.values() {
                    let (name, life, incarnation, left, word) = *said;
                    let info = node.node(&id(name)).unwrap();
                    prop_assert_eq!((info.epoch, info.incarnation), (config(name).epoch + life, incarnation));
                    prop_assert_eq!(info.status, if left { NodeStatus::Left } else { NodeStatus::Alive });
                    prop_assert_eq!(&info.tags["claim"], &format!("{life}/{incarnation}/{left}/{word}"));
                }
                let twice = claims.iter().any(|one| {
                    claims.iter().any(|other| one != other && (one.0, one.1, one.2) == (other.0, other.1, other.2))
                });
                prop_assert!(twice || node.counters().signed_twice == 0, "an honest member was named");
            }
            prop_assert_eq!(nodes[0].cx.members.hash(), nodes[1].cx.members.hash());
        });
    }
}
