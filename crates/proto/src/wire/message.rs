//! The messages between admitted peers: the bodies of packet parts and of push-pull frames. They
//! are separate from the public types, so that either can change alone.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use bytes::Bytes;
use bytestring::ByteString;
use serde::{Deserialize, Serialize};

use crate::{NodeId, types::state::StateType};

/// The kinds of parts. Numbers are on the wire and never change.
pub mod kind {
    pub const PING: u8 = 1;
    pub const ACK: u8 = 2;
    pub const PING_REQ: u8 = 3;
    pub const NACK: u8 = 4;
    pub const REACHED: u8 = 5;
    pub const CLAIM: u8 = 6;
    pub const NEED_CLAIM: u8 = 7;
    pub const ACCUSATION: u8 = 8;
    pub const SOLICIT: u8 = 9;
    pub const SPREAD: u8 = 10;
    pub const TOOK: u8 = 11;
    pub const NEWS: u8 = 12;
    pub const PULL: u8 = 13;
    pub const RECORDS: u8 = 14;
    pub const FORGET: u8 = 15;
    pub const ASK_HELD: u8 = 16;
    pub const HELD: u8 = 17;
    pub const GONE: u8 = 18;
    pub const NEED_CHAIN: u8 = 19;
    pub const CHAIN: u8 = 20;
    /// Records in the form of `wire::packed`.
    pub(crate) const PACKED: u8 = 21;

    // Frames of a push-pull stream.
    pub const OPEN: u8 = 32;
    pub const WANTS: u8 = 33;
    pub const COVERS: u8 = 34;
    pub const DONE: u8 = 35;
    pub const BYGONE: u8 = 36;
    pub const ANEW: u8 = 37;

    // Optional kinds, which a receiver may skip. 128 stays unassigned, for tests of skipping.
    pub const LISTS: u8 = 129;
    pub const NEED_LIST: u8 = 130;
    pub const LIST: u8 = 131;
    pub(crate) const CONFLICT: u8 = 132;
    pub(crate) const SEEN_AT: u8 = 133;
    pub(crate) const SYNCED: u8 = 134;
    pub(crate) const LACKED: u8 = 135;
    pub(crate) const PORT_CLOSED: u8 = 136;
    pub(crate) const HANDING_OVER: u8 = 137;
    /// Follows `OPEN` if batches are queued in the message stream. Has no body.
    pub(crate) const BACKLOG: u8 = 138;
    // 139 is reserved.
    pub(crate) const SPENT: u8 = 140;
    pub(crate) const ABSENCE: u8 = 141;
    /// The sender reaches some members of its own zone only through helpers. Has no body.
    pub const NEEDS_HELP: u8 = 142;
    pub const ASK_HELD_OF: u8 = 143;
    pub const HELD_BY: u8 = 144;
    pub(crate) const COLLECTED: u8 = 150;
    pub(crate) const NEED_PIECE: u8 = 151;
    pub(crate) const LIST_PIECE: u8 = 152;
    pub(crate) const RETIRED: u8 = 168;
    pub(crate) const WALL_CLOCK: u8 = 169;
    /// Only in a state file: records that seem to have expired, each with its wall time of expiry
    /// as `ttl_ms`.
    pub(crate) const LAPSED: u8 = 170;
    pub(crate) const LEASES: u8 = 171;
    /// The `Dots` of orders without a valid signer, which most members are missing.
    pub const OVERRULE: u8 = 172;
    /// The `Span` to which a backlog of hand-offs is in flight.
    pub(crate) const IN_TRANSIT: u8 = 173;
    pub(crate) const MORE_TYPES: u8 = 174;
    /// Only in a state file: the `Dots` whose records in earlier slices no longer count.
    pub(crate) const REPLACED: u8 = 175;
    /// Only in a state file: `Dots` without ranges, which name an entry that no longer counts in
    /// earlier slices.
    pub(crate) const REMOVED_ENTRY: u8 = 176;
    /// The sender's own `SignedClaim`, which the receiver is to spread.
    pub(crate) const PASS_ON: u8 = 177;

    /// Sent by the mock next version, and refused by the current one.
    #[cfg(any(test, feature = "test-hooks"))]
    pub(crate) const NEXT: u8 = 127;
}

/// Hashes by which two nodes detect that their replicas differ.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digests {
    /// Hash of the records of the types that both store.
    pub state: u64,
    /// Hash of the member table; 0, and ignored, if the table has just changed.
    pub members: u64,
    /// Whether the state has been stable for a while. Only then does a difference mean a missed
    /// update.
    pub settled: bool,
}

/// A direct probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ping {
    pub seq: u64,
    pub digests: Digests,
}

/// The answer to a [`Ping`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ack {
    pub seq: u64,
    pub digests: Digests,
}

/// Requests an indirect ping of `target` (SWIM §3.1).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PingReq {
    pub seq: u64,
    pub target: NodeId,
    /// Milliseconds without an ack after which the helper sends a [`Nack`].
    pub nack_ms: u32,
}

/// Reports that the target of an indirect ping is still silent, and so that the helper is reachable
/// (Lifeguard).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Nack {
    pub seq: u64,
}

/// Reports that the target of an indirect ping answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reached {
    pub seq: u64,
}

/// A node's description of itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimBody {
    pub node_id: NodeId,
    pub epoch: u64,
    pub incarnation: u64,
    /// Whether the node has left the cluster.
    pub left: bool,
    pub address: SocketAddr,
    pub zone: Option<String>,
    pub tags: BTreeMap<String, String>,
    /// Whether the node is no job's worker: it still waits for the cluster's state, or is an agent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub declines_jobs: bool,
}

/// A claim with its signature. Relayed unchanged, so that the signature stays valid.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedClaim {
    /// A `ClaimBody`, as its signer encoded it.
    pub body: Bytes,
    pub signature: Bytes,
    /// Hash of the certificate chain whose key signed.
    pub chain_hash: u64,
    /// The chain itself; omitted if the receiver should have it.
    pub chain: Option<Bytes>,
}

/// Requests a member's claim with its certificate chain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NeedClaim {
    pub node_id: NodeId,
}

/// Reports a member as suspect or dead. Receivers treat it as a hint and check for themselves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accusation {
    pub node_id: NodeId,
    pub epoch: u64,
    pub incarnation: u64,
    /// Whether the accuser has declared it dead.
    pub dead: bool,
    pub accuser: NodeId,
}

/// Reports that the sender met two live processes with one node id. Only a hint, for operators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Conflict {
    pub(crate) node_id: NodeId,
}

/// The address that the receiver dialled from, sent if it is not on the receiver's advertised host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SeenAt {
    pub(crate) address: SocketAddr,
}

/// The sender's sync status. An unsynced node adds `false` to each [`ExchangeOpen`], and later
/// sends those peers `true`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SyncStatus {
    pub(crate) synced: bool,
}

/// Asks the receiver to ping a suspect now, and to confirm the suspicion if it is silent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Solicit {
    pub node_id: NodeId,
    pub epoch: u64,
    pub incarnation: u64,
}

/// A part of the ring: the nodes of one zone whose hash lies in `lo..=hi`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Span {
    pub zone: Option<String>,
    pub lo: u64,
    pub hi: u64,
}

/// The head of a hand-off. The parts to be relayed follow it unchanged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpreadHead {
    /// The sender's number of this hand-off, for its acknowledgement.
    pub handoff: u64,
    pub origin: NodeId,
    pub epoch: u64,
    /// The origin's number of this batch.
    pub number: u64,
    pub span: Span,
}

/// Acknowledges hand-offs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Took {
    pub handoffs: Vec<u64>,
}

/// The wire form of a [`StateType`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TypeName {
    pub name: String,
    pub per_node: bool,
}

impl From<&StateType> for TypeName {
    fn from(state_type: &StateType) -> Self {
        Self {
            name: state_type.as_str().into(),
            per_node: state_type.is_per_node(),
        }
    }
}

#[doc(hidden)] // rustdoc would list it on the page of the public type
impl From<&TypeName> for StateType {
    fn from(name: &TypeName) -> Self {
        if name.per_node {
            Self::per_node(name.name.as_str())
        } else {
            Self::shared(name.name.as_str())
        }
    }
}

/// Sequence numbers as ascending, disjoint, inclusive ranges.
pub type WireRanges = Vec<(u64, u64)>;

/// A set of dots of one type, source and epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dots {
    pub state_type: TypeName,
    pub source: NodeId,
    pub epoch: u64,
    pub ranges: WireRanges,
}

impl Dots {
    pub fn new(state_type: &StateType, source: &NodeId, epoch: u64, ranges: WireRanges) -> Self {
        Self {
            state_type: state_type.into(),
            source: source.clone(),
            epoch,
            ranges,
        }
    }

    /// The version vector entry that these dots belong to.
    pub(crate) fn entry_key(&self) -> (StateType, NodeId, u64) {
        ((&self.state_type).into(), self.source.clone(), self.epoch)
    }
}

/// For each block of a source's dots, the sum of the hashes of the stored records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DotSums {
    pub state_type: TypeName,
    pub source: NodeId,
    pub epoch: u64,
    pub blocks: Vec<(u64, u64)>,
}

/// Recent changes of a version vector (`kind::NEWS`), or a request for missing records
/// (`kind::PULL`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DotList {
    pub dots: Vec<Dots>,
}

/// A record, without the fields that its batch has in common. It borrows or shares the buffer it
/// was decoded from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireRecord<K = ByteString, B = Bytes> {
    pub seq: u64,
    pub key: K,
    pub version: u64,
    pub timestamp_ms: u64,
    pub deleted: bool,
    /// The remaining time to live, or the time for which a tombstone is still kept.
    pub ttl_ms: Option<u64>,
    pub value: B,
    /// A `Proof`, as its signer encoded it. Omitted from unsigned records, where it costs no byte.
    #[serde(
        default = "B::default",
        skip_serializing_if = "is_empty",
        bound(
            deserialize = "B: Deserialize<'de> + Default",
            serialize = "B: Serialize + AsRef<[u8]>"
        )
    )]
    pub proof: B,
}

impl<K, B> WireRecord<K, B> {
    /// Copies the record, with its key, value and proof in another form.
    pub(crate) fn with_parts<L, C>(&self, key: L, value: C, proof: C) -> WireRecord<L, C> {
        let Self {
            seq,
            version,
            timestamp_ms,
            deleted,
            ttl_ms,
            ..
        } = *self;

        WireRecord {
            seq,
            key,
            version,
            timestamp_ms,
            deleted,
            ttl_ms,
            value,
            proof,
        }
    }
}

/// A record that borrows from a received frame or from the store.
pub(crate) type ReadRecord<'a> = WireRecord<&'a str, &'a serde_bytes::Bytes>;

fn is_empty(bytes: &impl AsRef<[u8]>) -> bool {
    bytes.as_ref().is_empty()
}

/// A writer's signature over a record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Proof {
    /// Hash of the certificate chain whose key signed.
    pub(crate) chain_hash: u64,
    /// Present if the record has a time to live.
    pub(crate) lease: Option<SignedExpiry>,
    pub(crate) signature: Bytes,
}

/// The signed fields of an expiring record, which keep it verifiable after its value is dropped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SignedExpiry {
    /// The expiry time, by the writer's clock.
    pub(crate) ends_ms: u64,
    /// The hash of its value.
    pub(crate) value: Bytes,
}

/// Requests the certificate chain with which a node signed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NeedChain {
    pub node_id: NodeId,
    pub chain_hash: u64,
}

/// The answer to [`NeedChain`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chain {
    pub node_id: NodeId,
    pub chain: Bytes,
}

/// The state types for which a node signs its records and requires signatures from others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Signed {
    #[default]
    #[serde(rename = "n")]
    None,
    #[serde(rename = "a")]
    All,
    #[serde(rename = "t")]
    Types(BTreeSet<String>),
}

impl Signed {
    pub fn covers(&self, name: &str) -> bool {
        match self {
            Self::None => false,
            Self::All => true,
            Self::Types(types) => types.contains(name),
        }
    }

    pub(crate) fn is_none(&self) -> bool {
        *self == Self::None
    }
}

/// Records of one type, source and epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordBatch<R = WireRecord> {
    pub state_type: TypeName,
    pub source: NodeId,
    pub epoch: u64,
    pub records: Vec<R>,
    /// Dots besides the records' own that were superseded by records of this batch.
    pub carried: WireRanges,
}

impl<R> RecordBatch<R> {
    /// A batch that carries no further dots.
    pub fn new(state_type: &StateType, source: &NodeId, epoch: u64, records: Vec<R>) -> Self {
        Self {
            state_type: state_type.into(),
            source: source.clone(),
            epoch,
            records,
            carried: Vec::new(),
        }
    }

    /// The version vector entry that the records belong to.
    pub(crate) fn entry_key(&self) -> (StateType, NodeId, u64) {
        ((&self.state_type).into(), self.source.clone(), self.epoch)
    }
}

/// Removes a dead or left member from the table until it shows that it is alive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forget {
    pub node_id: NodeId,
    pub epoch: u64,
    pub incarnation: u64,
}

/// Asks whether the receiver knows a dot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AskHeld {
    pub ticket: u64,
    pub state_type: TypeName,
    pub source: NodeId,
    pub epoch: u64,
    pub seq: u64,
}

/// The answer to [`AskHeld`]: yes as `kind::HELD`, no as `kind::LACKED`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    pub ticket: u64,
}

/// Requests that an [`AskHeld`] be forwarded to a member that the sender cannot reach.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AskHeldOf {
    pub target: NodeId,
    pub ask: AskHeld,
}

/// The second-hand answer to [`AskHeldOf`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldBy {
    pub ticket: u64,
    pub node_id: NodeId,
    pub holds: bool,
}

/// Identifies the revocation list that a node has from one issuer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListHead {
    /// A hash of the authority's name and key.
    pub issuer: u64,
    /// The list's number and timestamp, encoded so that a newer list compares greater.
    pub age: Bytes,
}

/// Announces the sender's revocation lists.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListHeads {
    pub heads: Vec<ListHead>,
}

/// Requests the revocation list of one issuer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NeedList {
    pub issuer: u64,
}

/// The answer to [`NeedList`]: the list as its issuer signed it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TheList {
    pub issuer: u64,
    pub list: Bytes,
}

/// Requests a further piece of a long revocation list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NeedPiece {
    pub(crate) issuer: u64,
    pub(crate) index: u32,
}

/// A piece of a list that is too long for [`TheList`]. The first answers [`NeedList`], the others
/// [`NeedPiece`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ListPiece {
    pub(crate) issuer: u64,
    pub(crate) age: Bytes,
    pub(crate) index: u32,
    pub(crate) last: bool,
    pub(crate) bytes: Bytes,
}

/// The types with collected tombstones: a 12-bit hash of each name, and the oldest epoch that wrote
/// one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Collected {
    pub(crate) buckets: Vec<(u16, u64)>,
}

/// The core's part of a hello.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CoreHello {
    pub claim: SignedClaim,
    /// The greatest version seen.
    pub clock: u64,
    /// Types this node does not replicate.
    pub disabled: Vec<TypeName>,
    /// Types whose records must be signed.
    #[serde(default)]
    pub signed: Signed,
    /// The sender answers `PASS_ON`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub passes_on_claims: bool,
}

/// The first frame of a push-pull, from both sides.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExchangeOpen {
    pub clock: u64,
    pub members: u64,
    pub types: Vec<(TypeName, u64)>,
    /// Types this node does not replicate, which may have changed since the hello.
    pub disabled: Vec<TypeName>,
}

/// The digests that do not fit in the [`ExchangeOpen`] before it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MoreTypes {
    pub(crate) types: Vec<(TypeName, u64)>,
}

/// A row of the sender's member table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRow {
    pub node_id: NodeId,
    pub epoch: u64,
    pub incarnation: u64,
    /// Hash of the claim that the sender accepted. One incarnation may have two claims.
    pub claim: u64,
    pub standing: RowStatus,
    /// Time since the member died or left.
    pub since_ms: u64,
}

/// The wire form of a member's status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RowStatus {
    #[serde(rename = "a")]
    Alive,
    #[serde(rename = "s")]
    Suspect,
    #[serde(rename = "d")]
    Dead,
    /// The member signed a `left` claim.
    #[serde(rename = "l")]
    Left,
    /// The member closed its connection with the code `left`, but no such claim has arrived.
    #[serde(rename = "c")]
    Closed,
}

impl RowStatus {
    /// Whether the member is absent without a signed claim, and so may return without a new
    /// incarnation.
    pub(crate) fn is_absent_unsigned(self) -> bool {
        matches!(self, Self::Dead | Self::Closed)
    }
}

/// The sender's version vectors and members, from which the receiver computes the delta. May span
/// several frames.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wants {
    /// The types that differ.
    pub types: Vec<TypeName>,
    /// The digest of each of `types`, taken together with `vectors`.
    pub digests: Vec<u64>,
    /// Types whose vectors were equal but whose records differed. `held` and `sums` describe the
    /// sender's records of them; the receiver sends any others as `kind::ANEW`.
    pub compared: Vec<TypeName>,
    pub held: Vec<Dots>,
    pub sums: Vec<DotSums>,
    /// The full version vector of each of `types`.
    pub vectors: Vec<Dots>,
    /// For each entry of `vectors`, a hash of its stored records, excluding tombstones and expiring
    /// records.
    pub stays: Vec<u64>,
    /// The complete member table, if it differs.
    pub members: Option<Vec<MemberRow>>,
    /// Whether this is the last frame.
    pub last: bool,
}

/// The version vector of a type. Sent after the complete delta, or replicas with equal vectors
/// could differ indefinitely.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Covers {
    pub vectors: Vec<Dots>,
    /// For each entry of `vectors`, the greatest dot whose tombstone may have been collected.
    pub floors: Vec<u64>,
}

/// For each entry of the [`Covers`] that follows in the same packet, the wall time at which it
/// became *spent*, if it has: its epoch has ended, and it has no record or tombstone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SpentDates {
    pub(crate) wall_ms: Vec<Option<u64>>,
}

/// The wall time at which the latest long absence of a node began. Follows [`ExchangeOpen`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Absence {
    pub(crate) wall_ms: u64,
    /// The latest wall time that the sender knows any member to have.
    pub(crate) now_ms: u64,
}

/// A node's memory of retired entries. Follows [`ExchangeOpen`] if the sender is synced or has
/// restored a state file, and ends the records of a state file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Retired {
    /// By type, the ranges of wall time in which the retired entries were in use.
    pub(crate) types: Vec<(TypeName, WireRanges)>,
    /// The time of the node's state: from its last exchange with a synced peer to its last record.
    pub(crate) as_of_ms: (u64, u64),
    /// The node has an old state file, and sends its records only to peers that send this part or
    /// are synced.
    pub(crate) is_unchecked: bool,
}

/// Hashes of the live records that expire, which no digest includes. Follows [`ExchangeOpen`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeaseHashes {
    pub(crate) types: Vec<(TypeName, u64)>,
}

/// The sender's own wall clock. Follows [`ExchangeOpen`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WallClock {
    pub(crate) wall_ms: u64,
}

/// Dots that both nodes know and for which the sender has no record. Sent to a peer that may have
/// missed a tombstone before it was collected. Within a type, they ascend by source, epoch and dot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bygone {
    pub dots: Vec<Dots>,
}
