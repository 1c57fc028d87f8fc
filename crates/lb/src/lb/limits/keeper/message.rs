//! The messages between nodes and keepers. Their fields are encoded by position.

use phalanx_proto::wire::decoder;
use serde::{Deserialize, Serialize};

use super::hash::hash;
use crate::lb::limits::rate::Allowance;

pub(crate) const CHANNEL: &str = "phalanx.keepers.1";
/// The maximum number of items in one message, which then has about 100 kB.
pub(super) const ITEMS_MAX: usize = 2_048;
/// The maximum number of tokens in a message: above any burst, and far from overflow.
pub(super) const AMOUNT_MAX: f64 = 1e30;
/// The number of slots. With 64 nodes the busiest keeps about 1.5 times the mean.
pub(crate) const SLOTS: usize = 1_024;
/// The greatest number of a [half](BucketName::half).
const HALF_MAX: u8 = 2;

/// The name of a bucket in the whole fleet. Keys are hashed, since they may be long or secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BucketName {
    pub(super) key: u64,
    pub(crate) limit: Allowance,
    /// Whether the bucket takes over what the key used under another limit.
    pub(crate) keeps_use: bool,
    /// 0 for the key's own bucket; 1 or 2 for a [half](Self::half).
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(super) half: u8,
}

impl BucketName {
    #[inline(always)]
    pub(crate) fn new(key: &str, limit: Allowance, keeps_use: bool) -> Self {
        Self {
            key: hash(key),
            limit,
            keeps_use,
            half: 0,
        }
    }

    /// Returns the name of the key's own bucket for 0. For 1 or 2, returns the name of the half of
    /// a strict limit that one side of a partition may use.
    ///
    /// A half starts as a copy of the key's bucket, and pays twice for each request. So it is empty
    /// when half of what was left is used, and the mean of both halves is what the key has used on
    /// both sides.
    pub(super) fn half(self, half: u8) -> Self {
        Self {
            // The key has its half mixed in: this removes the old half, and mixes in the new one.
            key: self.key ^ u64::from(self.half ^ half),
            half,
            ..self
        }
    }

    pub(crate) const fn slot(&self) -> usize {
        slot_of(self.key)
    }

    fn is_valid(&self) -> bool {
        self.limit.is_rate() && self.half <= HALF_MAX
    }
}

#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde passes a reference"
)]
const fn is_zero(half: &u8) -> bool {
    *half == 0
}

/// The slot of a hashed key: its highest bits.
pub(super) const fn slot_of(key: u64) -> usize {
    const SLOT_BITS: u32 = SLOTS.ilog2();

    (key >> (u64::BITS - SLOT_BITS)) as usize
}

/// A node's request for tokens of one bucket, or its report of tokens that it has used.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct TokenRequest {
    pub(super) name: BucketName,
    /// The tokens that the node has used without the keeper; negative for a refund.
    pub(super) spent: f64,
    /// The seconds since the node used the first of them.
    pub(super) age: f32,
    /// The cost of a request that waits for the answer, if there is one.
    pub(super) cost: Option<u64>,
}

impl TokenRequest {
    pub(super) fn is_valid(&self) -> bool {
        self.name.is_valid() && is_amount(self.spent.abs()) && is_amount(self.age.into())
    }
}

/// A keeper's answer to a [`TokenRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct TokenReply {
    pub(super) grant: Grant,
    pub(super) used: f64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Grant {
    Granted,
    Refused,
    /// The node cannot decide this strict request yet, so it may be repeated.
    Later,
    /// Another side of a partition may be using the tokens.
    Withheld,
}

/// A bucket for another node: a copy for the deputy, the initial state for a new keeper, or the
/// notification that a bucket is empty.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct BucketSnapshot {
    pub(super) name: BucketName,
    pub(super) used: f64,
    /// Whether a refund or a reset has lowered `used`, so that it replaces a higher count.
    pub(super) is_lowered: bool,
}

impl BucketSnapshot {
    pub(super) fn is_valid(&self) -> bool {
        self.name.is_valid() && is_amount(self.used)
    }
}

/// The part of its strict limits that a slot may use while a node is silent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum StrictShare {
    #[default]
    Nothing,
    Half,
    Whole,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum KeeperMessage {
    #[serde(rename = "Drafts")]
    Requests(Vec<TokenRequest>),
    #[serde(rename = "Readings")]
    Snapshots {
        snapshots: Vec<BucketSnapshot>,
        /// The slots whose snapshots are now complete, each with its strict share.
        shares: Vec<(u16, StrictShare)>,
        /// The run of the receiver, once it has all that the sender had queued for it.
        seeded: Option<u64>,
    },
    /// An operator's query, or an order to refill the bucket.
    Inspect { name: BucketName, resets: bool },
}

impl KeeperMessage {
    /// Whether the message concerns no bucket.
    pub(crate) fn is_ping(&self) -> bool {
        matches!(self, Self::Snapshots { snapshots, .. } if snapshots.is_empty())
    }

    pub fn encode(&self) -> Vec<u8> {
        rmp_serde::to_vec(self).expect("a message has only numbers and lists")
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        decoder::from_slice(bytes).ok().filter(Self::is_valid)
    }

    fn is_valid(&self) -> bool {
        match self {
            Self::Requests(requests) => {
                requests.len() <= ITEMS_MAX && requests.iter().all(TokenRequest::is_valid)
            }
            Self::Snapshots {
                snapshots, shares, ..
            } => {
                let has_valid_slots = shares.iter().all(|(slot, _)| usize::from(*slot) < SLOTS);
                has_valid_slots && snapshots.iter().all(BucketSnapshot::is_valid)
            }
            Self::Inspect { name, .. } => name.is_valid(),
        }
    }
}

impl TokenReply {
    pub fn encode_all(replies: &[Self]) -> Vec<u8> {
        rmp_serde::to_vec(replies).expect("a reply has only numbers")
    }

    pub fn decode_all(bytes: &[u8]) -> Option<Vec<Self>> {
        let replies: Vec<Self> = decoder::from_slice(bytes).ok()?;
        let are_valid = replies.iter().all(|reply| is_amount(reply.used));
        are_valid.then_some(replies)
    }

    pub(crate) const fn used(&self) -> f64 {
        self.used
    }
}

/// Whether a peer's number is safe to compute with: not negative, not NaN, and far from overflow.
fn is_amount(amount: f64) -> bool {
    (0.0..=AMOUNT_MAX).contains(&amount)
}

#[cfg(test)]
mod tests {
    use data_encoding::HEXLOWER;

    use super::*;
    use crate::lb::limits::rate::LimitMode;

    const LIMIT: Allowance = Allowance {
        count: 5,
        period_ms: 1_000,
        burst: 7,
        mode: LimitMode::Strict,
    };

    #[test]
    fn the_encoding_matches_release_0_1_1() {
        let name = BucketName::new("login/alice", LIMIT, true);
        let requests = vec![TokenRequest {
            name,
            spent: 1.0,
            age: 2.0,
            cost: Some(3),
        }];
        let snapshots = vec![BucketSnapshot {
            name,
            used: 4.0,
            is_lowered: false,
        }];
        let copy = KeeperMessage::Snapshots {
            snapshots,
            shares: vec![(9, StrictShare::Half)],
            seeded: Some(8),
        };
        let inspect = KeeperMessage::Inspect {
            name,
            resets: false,
        };
        let reply = TokenReply {
            grant: Grant::Withheld,
            used: 6.0,
        };

        let sent = [
            KeeperMessage::Requests(requests).encode(),
            copy.encode(),
            inspect.encode(),
            TokenReply::encode_all(&[reply]),
        ];

        let released = [
            "81a6447261667473919493cf51124b847ce238b29405cd03e807a6737472696374c3cb3ff0000000000000ca40000000\
             03",
            "81a852656164696e677393919393cf51124b847ce238b29405cd03e807a6737472696374c3cb4010000000000000c291\
             9209a448616c6608",
            "81a7496e73706563749293cf51124b847ce238b29405cd03e807a6737472696374c3c2",
            "9192a85769746868656c64cb4018000000000000",
        ];
        assert_eq!(sent.map(|bytes| HEXLOWER.encode(&bytes)), released);
    }

    #[test]
    fn the_encoding_matches_release_0_1_2() {
        let name = BucketName::new("login/alice", LIMIT, true).half(1);
        let requests = vec![TokenRequest {
            name,
            spent: 1.0,
            age: 2.0,
            cost: None,
        }];
        let snapshots = vec![BucketSnapshot {
            name,
            used: 4.0,
            is_lowered: true,
        }];
        let copy = KeeperMessage::Snapshots {
            snapshots,
            shares: Vec::new(),
            seeded: None,
        };

        let sent = [KeeperMessage::Requests(requests).encode(), copy.encode()];

        let released = [
            "81a6447261667473919494cf51124b847ce238b39405cd03e807a6737472696374c301cb3ff0000000000000ca400000\
             00c0",
            "81a852656164696e677393919394cf51124b847ce238b39405cd03e807a6737472696374c301cb4010000000000000c3\
             90c0",
        ];
        for (bytes, released) in sent.iter().zip(released) {
            assert_eq!(HEXLOWER.encode(bytes), released);

            let decoded = KeeperMessage::decode(bytes).unwrap();
            assert_eq!(HEXLOWER.encode(&decoded.encode()), released);
        }
    }

    #[test]
    fn a_half_has_a_fourth_field_and_the_slot_of_its_key() {
        let name = BucketName::new("login/alice", LIMIT, true);
        let inspect = KeeperMessage::Inspect {
            name: name.half(2),
            resets: false,
        };

        let bytes = inspect.encode();
        assert_eq!(
            HEXLOWER.encode(&bytes),
            "81a7496e73706563749294cf51124b847ce238b09405cd03e807a6737472696374c302c2"
        );

        let message = KeeperMessage::decode(&bytes);
        let Some(KeeperMessage::Inspect { name: decoded, .. }) = message else {
            panic!()
        };
        assert_eq!(decoded.slot(), name.slot());
        assert_eq!(decoded.half(0), name);
    }
}
