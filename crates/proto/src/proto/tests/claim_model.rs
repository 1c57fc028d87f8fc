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

/// The fields in which the generated claims differ.
#[derive(Clone, Copy, Debug, PartialEq)]
struct ClaimSpec {
    name: &'static str,
    epoch_offset: u64,
    incarnation: u64,
    left: bool,
    content: u8,
}

impl ClaimSpec {
    fn epoch(self) -> u64 {
        config(self.name).epoch + self.epoch_offset
    }

    /// A tag that distinguishes this claim from all others of its node.
    fn tag(self) -> String {
        let Self {
            epoch_offset,
            incarnation,
            left,
            content,
            ..
        } = self;
        format!("{epoch_offset}/{incarnation}/{left}/{content}")
    }

    /// Orders claims by epoch, incarnation, leave flag, then bytes.
    fn rank(self) -> (u64, u64, bool, Bytes) {
        let bytes = self.sign().body;
        (self.epoch_offset, self.incarnation, self.left, bytes)
    }

    /// Whether two different claims have the same node, epoch and incarnation.
    fn conflicts_with(self, other: Self) -> bool {
        let key = |spec: Self| (spec.name, spec.epoch_offset, spec.incarnation);
        self != other && key(self) == key(other)
    }

    fn sign(self) -> SignedClaim {
        // The address encodes the leave flag, epoch and incarnation, so that it differs with each.
        let ip = if self.left {
            [10, 0, 1, 1]
        } else {
            [10, 0, 1, 0]
        };
        let ports_per_epoch = 10;
        let port_offset = self.epoch_offset * ports_per_epoch + self.incarnation;
        let port = 7_000 + u16::try_from(port_offset).unwrap();
        let body = ClaimBody {
            node_id: id(self.name),
            epoch: self.epoch(),
            incarnation: self.incarnation,
            left: self.left,
            address: (ip, port).into(),
            zone: None,
            tags: [("claim".to_owned(), self.tag())].into(),
            declines_jobs: false,
        };

        let chain = FakeCrypto(id(self.name)).chain();
        SignedClaim {
            chain: Some(chain.clone()),
            ..core(self.name).sign(&body, &chain)
        }
    }
}

fn claim_spec() -> impl Strategy<Value = ClaimSpec> {
    let name = prop::sample::select(vec!["x", "y"]);
    let content = prop_oneof![4 => Just(0), 1 => 1..3_u8];
    let epoch_offset = 0..3_u64;
    let incarnation = 0..3_u64;
    let left = prop::bool::weighted(0.3);
    let fields = (name, epoch_offset, incarnation, left, content);

    fields.prop_map(
        |(name, epoch_offset, incarnation, left, content)| ClaimSpec {
            name,
            epoch_offset,
            incarnation,
            left,
            content,
        },
    )
}

/// The model: the greatest claim of each node.
fn greatest_claims(claims: &[ClaimSpec]) -> BTreeMap<&'static str, ClaimSpec> {
    let mut model = BTreeMap::new();
    for &claim in claims {
        let stored = model.entry(claim.name).or_insert(claim);
        if claim.rank() >= stored.rank() {
            *stored = claim;
        }
    }
    model
}

/// Repeats the selected claims, and sorts all by the given keys.
fn repeat_and_shuffle(
    claims: &[ClaimSpec],
    repeats: &[prop::sample::Index],
    sort_keys: &[u32],
) -> Vec<ClaimSpec> {
    let mut repeated = claims.to_vec();
    if !claims.is_empty() {
        repeated.extend(repeats.iter().map(|index| *index.get(claims)));
    }

    let mut keyed: Vec<_> = repeated.into_iter().zip(sort_keys).collect();
    keyed.sort_by_key(|(_, key)| **key);
    keyed.into_iter().map(|(claim, _)| claim).collect()
}

/// A core that received these claims from two senders in turn.
fn core_after(claims: &[ClaimSpec]) -> Protocol {
    let mut a = core("a");
    for sender in ["b", "c"] {
        connect(&mut a, &mut core(sender), at(0));
    }

    for (number, claim) in claims.iter().enumerate() {
        let sender = ["b", "c"][number % 2];
        let ms = 1 + number as u64;
        receive_part(&mut a, sender, kind::CLAIM, &claim.sign(), ms);
        drain(&mut a);
    }
    a
}

mod slow {
    use super::*;

    #[test]
    fn the_greatest_claim_wins_in_any_order_and_with_repeats() {
        proptest!(|(
            claims in prop::collection::vec(claim_spec(), 0..10).prop_shuffle(),
            repeats in prop::collection::vec(any::<prop::sample::Index>(), 0..10),
            sort_keys in prop::collection::vec(any::<u32>(), 20),
        )| {
            let model = greatest_claims(&claims);
            let shuffled = repeat_and_shuffle(&claims, &repeats, &sort_keys);

            let nodes = [core_after(&claims), core_after(&shuffled)];

            let initial_members = ["a", "b", "c"].len();
            for node in &nodes {
                prop_assert_eq!(node.cx.members.len(), initial_members + model.len());
                for claim in model.values() {
                    let info = node.node(&id(claim.name)).unwrap();
                    let status = if claim.left { NodeStatus::Left } else { NodeStatus::Alive };
                    prop_assert_eq!(info.epoch, claim.epoch());
                    prop_assert_eq!(info.incarnation, claim.incarnation);
                    prop_assert_eq!(info.status, status);
                    prop_assert_eq!(&info.tags["claim"], &claim.tag());
                }

                if !has_conflict(&claims) {
                    prop_assert_eq!(node.counters().signed_twice, 0, "an honest member was blamed");
                }
            }
            prop_assert_eq!(nodes[0].cx.members.hash(), nodes[1].cx.members.hash());
        });
    }

    fn has_conflict(claims: &[ClaimSpec]) -> bool {
        claims
            .iter()
            .any(|claim| claims.iter().any(|other| claim.conflicts_with(*other)))
    }
}
