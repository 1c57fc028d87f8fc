//! A request's charge to one bucket, and an operator's inspection of that bucket.

use std::{borrow::Cow, time::Duration};

use phalanx_node::{Cluster, internals::ClusterInternals};
use phalanx_proto::{Error, NodeId, internals::ErrorInternals};
use siphasher::sip128::SipHasher13;

use super::keeper::message::{BucketName, CHANNEL, KeeperMessage, TokenReply};
use super::keeper::placement::Ranking;
use super::params::{BucketParams, floor_tokens};
use super::{escrow::message::KEY_LEN_MAX, rate::Rate, registry::ClaimRegistry};

const INSPECT_TIMEOUT: Duration = Duration::from_secs(5);

/// One of the limits that a request must pass: see [`Limits::check_all`](super::Limits::check_all).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[must_use]
pub struct Charge {
    /// The key.
    pub key: String,
    /// The limit.
    pub rate: Rate,
    /// The tokens that the request takes. A cost of 0 is always allowed, and shows how many remain.
    pub cost: u64,
    /// Whether the bucket keeps what was used when its limit changes.
    pub(super) keeps_use: bool,
}

impl Charge {
    /// Creates a charge of one token.
    pub fn new(key: impl Into<String>, rate: Rate) -> Self {
        Self {
            key: key.into(),
            rate,
            cost: 1,
            keeps_use: false,
        }
    }

    /// Sets the cost.
    pub fn cost(self, cost: u64) -> Self {
        Self { cost, ..self }
    }

    /// Declares that the key has only one limit. If that limit has changed, the key then keeps what
    /// it has used, instead of starting with a full bucket.
    pub fn keeping_use(self) -> Self {
        Self {
            keeps_use: true,
            ..self
        }
    }

    pub(super) fn name(&self) -> BucketName {
        BucketName::new(&self.key, self.rate.0, self.keeps_use)
    }
}

/// The state of a bucket at its keeper: see [`Limits::usage`](super::Limits::usage).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LimitUsage {
    /// The tokens that are missing from the bucket, rounded up. More than the burst means a debt.
    pub used: u64,
    /// The whole tokens in the bucket.
    pub remaining: u64,
    /// The time until the bucket is full.
    pub full_in: Duration,
    /// The node that keeps the bucket.
    pub keeper: NodeId,
}

/// Queries a bucket's keeper for its state, and has it refill the bucket afterwards if `resets`.
pub(super) async fn inspect(
    cluster: &Cluster,
    charge: &Charge,
    resets: bool,
) -> Result<LimitUsage, Error> {
    let driver = cluster.driver();
    let name = charge.name();

    let mut registry = ClaimRegistry::default();
    registry.read(driver);

    let keeper = Ranking::new(&registry.candidates().live)
        .keeper(name.slot())
        .map(|candidate| candidate.node.clone());
    let keeper = keeper.ok_or(Error::no_keeper(
        "no running node serves rate limits; start one",
    ))?;

    let message = KeeperMessage::Inspect { name, resets }.encode().into();
    let answer = driver
        .request(&keeper, CHANNEL, message, INSPECT_TIMEOUT)
        .await?;

    let replies = TokenReply::decode_all(&answer).unwrap_or_default();
    let used = replies.first().map(TokenReply::used);
    let used = used.ok_or(Error::no_keeper(
        "its answer is malformed; see that node's log",
    ))?;

    let params = BucketParams::new(charge.rate.0);
    // `floor_tokens` turns negative amounts into 0, so at most one of these two is above 0.
    let remaining = floor_tokens(params.size - used);
    let debt = floor_tokens((used - params.size).round());

    // Subtracting the rounded-down remainder rounds the use up.
    let missing = floor_tokens(params.size)
        .saturating_sub(remaining)
        .saturating_add(debt);

    Ok(LimitUsage {
        used: missing,
        remaining,
        full_in: params.time_to_gain(used),
        keeper,
    })
}

/// Replaces all but the first 100 characters of a long key with its hash, since clients choose
/// keys.
#[inline]
pub(super) fn shortened(key: &str) -> Cow<'_, str> {
    if key.len() <= KEY_LEN_MAX {
        return key.into();
    }

    let hash = SipHasher13::new().hash(key.as_bytes()).as_u128();
    format!("{key:.100}…{hash:032x}").into()
}
