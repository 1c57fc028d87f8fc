//! The public types of shared state: types, keys, values and records. Conflicts are resolved in
//! `proto::store`.

use std::{
    any::type_name,
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, OnceLock},
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::built_in::BuiltIn;
use crate::{Error, NodeId, wire::limits};

/// The MessagePack marker of nil.
const NIL_MARKER: u8 = 0xc0;
/// The MessagePack markers of byte strings whose lengths have 8, 16 and 32 bits.
const BIN_8_MARKER: u8 = 0xc4;
const BIN_16_MARKER: u8 = 0xc5;
const BIN_32_MARKER: u8 = 0xc6;

/// A named kind of state, either shared or per-node.
///
/// A *shared* type has one record for each key in the whole cluster. The write with the greater
/// version wins, and the writer's id breaks a tie. A *per-node* type has one record for each key
/// and node, which only that node writes.
///
/// The six constants below have a fixed kind. phalanx also uses the names `backend` and
/// `haproxy-stick-table`, and reserves those that start with `lb-`. Choose other names for your own
/// types.
///
/// # Examples
/// ```
/// use phalanx::state::StateType;
/// assert!(StateType::HEALTH.is_per_node());
/// assert!(!StateType::DRAIN.is_per_node());
/// assert_eq!(StateType::from("health"), StateType::HEALTH);
/// assert_eq!(StateType::from("routes"), StateType::shared("routes"));
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct StateType {
    name: Name,
    per_node: bool,
}

/// A type's name; the built-in ones are known at compile time.
#[derive(Clone)]
enum Name {
    Static(&'static str),
    Owned(Arc<str>),
}

impl StateType {
    /// Backend health, as each node observes it. The type is per-node, and a dead node's
    /// observations stop counting.
    pub const HEALTH: Self = BuiltIn::Health.state_type();
    /// Circuit breakers. The type is per-node, and a dead node's breakers stop counting.
    pub const CIRCUIT_BREAKER: Self = BuiltIn::CircuitBreaker.state_type();
    /// Orders to drain a backend. The type is shared, so an order outlives the node through which
    /// it was given.
    pub const DRAIN: Self = BuiltIn::Drain.state_type();
    /// Tracked connections. The type is per-node, and a dead node's connections are kept, so that
    /// other nodes can take them over.
    pub const CONNTRACK: Self = BuiltIn::Conntrack.state_type();

    /// Each node's progress with a drain. The type is per-node, and a dead node's progress stops
    /// counting.
    pub const DRAIN_PROGRESS: Self = BuiltIn::DrainProgress.state_type();
    /// Each node's share of cluster-wide counters. The type is per-node, and a dead node's share
    /// stops counting.
    pub const COUNTER: Self = BuiltIn::Counter.state_type();

    /// The types whose name alone gives their kind. Applications built on earlier releases may use
    /// the others with either kind.
    pub(crate) const BUILT_IN: [Self; 6] = [
        Self::HEALTH,
        Self::CIRCUIT_BREAKER,
        Self::DRAIN,
        Self::CONNTRACK,
        Self::DRAIN_PROGRESS,
        Self::COUNTER,
    ];

    /// Returns a type with one record per key for the whole cluster.
    ///
    /// The name of one of the constants gives that constant, even if it is per-node.
    #[must_use]
    pub fn shared(name: impl Into<String>) -> Self {
        let per_node = false;
        Self::with_kind(name.into(), per_node)
    }

    /// Returns a type with one record per key and node. A node's records stay when it dies.
    ///
    /// The name of one of the constants gives that constant, even if it is shared.
    #[must_use]
    pub fn per_node(name: impl Into<String>) -> Self {
        let per_node = true;
        Self::with_kind(name.into(), per_node)
    }

    fn with_kind(name: String, per_node: bool) -> Self {
        let built_in = Self::BUILT_IN
            .into_iter()
            .find(|built_in| built_in.as_str() == name);
        if let Some(built_in) = built_in {
            return built_in;
        }

        Self {
            name: Name::Owned(name.into()),
            per_node,
        }
    }

    /// Returns the name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        self.name.as_str()
    }

    /// Returns whether each node has a record of its own under a key.
    #[must_use]
    pub const fn is_per_node(&self) -> bool {
        self.per_node
    }

    /// Whether phalanx itself writes this type.
    pub(crate) fn is_built_in(&self) -> bool {
        BuiltIn::from_name(self.as_str())
            .is_some_and(|built_in| built_in.is_per_node() == self.per_node)
    }

    /// Whether phalanx itself uses the name, or may come to use it.
    pub(crate) fn is_reserved(&self) -> bool {
        let name = self.as_str();
        BuiltIn::from_name(name).is_some() || name.starts_with("lb-")
    }

    /// The error for a call that means this type, but names the other kind.
    pub(crate) fn wrong_kind_error(&self) -> Error {
        Error::WrongKind {
            state_type: self.to_string(),
            is_per_node: self.per_node,
        }
    }

    /// The type with the same name and the other kind.
    pub(crate) fn with_other_kind(&self) -> Self {
        Self {
            name: self.name.clone(),
            per_node: !self.per_node,
        }
    }

    /// Whether a dead node's records of this type are ignored.
    pub(crate) fn stops_counting_at_death(&self) -> bool {
        let types = [
            Self::HEALTH,
            Self::CIRCUIT_BREAKER,
            Self::DRAIN_PROGRESS,
            Self::COUNTER,
        ];
        types.contains(self)
    }
}

impl BuiltIn {
    /// The type, with its kind.
    #[must_use]
    pub const fn state_type(self) -> StateType {
        StateType {
            name: Name::Static(self.name()),
            per_node: self.is_per_node(),
        }
    }
}

impl Name {
    fn as_str(&self) -> &str {
        match self {
            Self::Static(name) => name,
            Self::Owned(name) => name,
        }
    }
}

impl Serialize for Name {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for Name {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let name = String::deserialize(deserializer)?;
        Ok(Self::Owned(name.into()))
    }
}

impl PartialEq for Name {
    fn eq(&self, other: &Self) -> bool {
        self.as_str() == other.as_str()
    }
}

impl Eq for Name {}

impl PartialOrd for Name {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Name {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.as_str().cmp(other.as_str())
    }
}

impl std::hash::Hash for Name {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        self.as_str().hash(state);
    }
}

impl From<&str> for StateType {
    fn from(name: &str) -> Self {
        Self::shared(name)
    }
}

impl From<String> for StateType {
    fn from(name: String) -> Self {
        Self::shared(name)
    }
}

impl From<&Self> for StateType {
    fn from(state_type: &Self) -> Self {
        state_type.clone()
    }
}

impl fmt::Display for StateType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl fmt::Debug for StateType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let suffix = if self.per_node { " (per node)" } else { "" };
        write!(f, "{:?}{suffix}", self.as_str())
    }
}

/// A key together with its type, as a provider's digest lists it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[expect(
    clippy::exhaustive_structs,
    reason = "users build it in `state_digest`; a key is these two and nothing more"
)]
pub struct StateKey {
    /// The type.
    pub state_type: StateType,
    /// The key within the type.
    pub key: String,
}

/// A record's value, encoded as MessagePack.
///
/// # Examples
/// ```
/// use phalanx::state::Value;
/// let value = Value::encode(&("up", 3))?;
/// assert_eq!(value.decode::<(String, u32)>()?, ("up".into(), 3));
/// # Ok::<(), phalanx::Error>(())
/// ```
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Value(Bytes);

/// Whether `T` is `Value`, or a reference to one. Serde cannot detect that, and a `TypeId` would
/// need `T: 'static`.
fn is_value<T: ?Sized>() -> bool {
    type_name::<T>().trim_start_matches('&') == type_name::<Value>()
}

impl Value {
    /// Encodes `value` as MessagePack with named fields. A `Value` is encoded already, and stays as
    /// it is.
    ///
    /// # Errors
    /// - [`Error::Encode`] if `value` cannot be encoded.
    /// - [`Error::ValueTooLarge`] if the result has more than 256 KiB.
    /// - [`Error::MalformedValue`] if it nests deeper than 32 levels.
    pub fn encode<T: Serialize + ?Sized>(value: &T) -> Result<Self, Error> {
        let mut writer = limits::CappedWriter::new(limits::VALUE_LEN_MAX);
        let mut serializer = rmp_serde::Serializer::new(&mut writer).with_struct_map();
        let result = value.serialize(&mut serializer);

        Self::from_writer(writer, result)?.unwrap_if_value::<T>()
    }

    /// Like `encode`, in serde's human-readable forms, where an address is text. Only those can be
    /// read under `tag`, `flatten` and `untagged`.
    pub(crate) fn encode_readable<T: Serialize>(value: &T) -> Result<Self, Error> {
        let mut writer = limits::CappedWriter::new(limits::VALUE_LEN_MAX);
        let mut serializer = rmp_serde::Serializer::new(&mut writer)
            .with_struct_map()
            .with_human_readable();
        let result = value.serialize(&mut serializer);

        Self::from_writer(writer, result)?.unwrap_if_value::<T>()
    }

    /// Builds the value from a serialiser's output. An exceeded limit is reported in preference to
    /// the serialiser's error.
    fn from_writer(
        writer: limits::CappedWriter,
        result: Result<(), rmp_serde::encode::Error>,
    ) -> Result<Self, Error> {
        if let Some(size) = writer.overflow() {
            return Err(Error::ValueTooLarge {
                size,
                limit: limits::VALUE_LEN_MAX,
            });
        }
        if let Some(error) = writer.depth_error() {
            return Err(error);
        }

        if let Err(source) = result {
            return Err(Error::Encode {
                source: source.into(),
            });
        }

        Self::from_bytes(writer.into_bytes())
    }

    /// Undoes the second encoding of a `T` that is a `Value` itself.
    fn unwrap_if_value<T: ?Sized>(self) -> Result<Self, Error> {
        match self.byte_string() {
            Some(inner) if is_value::<T>() => Self::from_bytes(inner),
            _ => Ok(self),
        }
    }

    /// The contents, if the value is a MessagePack `bin`.
    fn byte_string(&self) -> Option<Bytes> {
        let marker = *self.0.first()?;
        let length_field_len = match marker {
            BIN_8_MARKER => size_of::<u8>(),
            BIN_16_MARKER => size_of::<u16>(),
            BIN_32_MARKER => size_of::<u32>(),
            _ => return None,
        };

        let header_len = size_of_val(&marker) + length_field_len;
        Some(self.0.slice(header_len..))
    }

    /// Wraps bytes that must be exactly one MessagePack value.
    ///
    /// # Errors
    /// - [`Error::ValueTooLarge`] if there are more than 256 KiB.
    /// - [`Error::MalformedValue`] if the bytes are not exactly one MessagePack value of at most 32
    ///   levels.
    pub fn from_bytes(bytes: impl Into<Bytes>) -> Result<Self, Error> {
        let bytes = bytes.into();
        limits::check_value(&bytes)?;
        Ok(Self(bytes))
    }

    /// Wraps bytes that are already validated.
    pub(crate) const fn from_checked(bytes: Bytes) -> Self {
        Self(bytes)
    }

    /// The value of a removal: nil.
    pub(crate) const NIL: Self = Self(Bytes::from_static(&[NIL_MARKER]));

    pub(crate) fn into_bytes(self) -> Bytes {
        self.0
    }

    /// Decodes the value: from serde's compact forms, or else from the human-readable ones that a
    /// [`Map`](../struct.Map.html) and `phalanx set` write.
    ///
    /// # Errors
    /// Returns [`Error::Decode`] if the bytes are not a `T`.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, Error> {
        let decoded = if is_value::<T>() && !self.is_wrapped_value() {
            // A `Value` deserialises from a byte string, so its bytes are wrapped in one first.
            let wrapped = rmp_serde::to_vec(self).map_err(|source| Error::Encode {
                source: source.into(),
            })?;
            rmp_serde::from_slice(&wrapped)
        } else {
            // If both forms fail, the first error is reported.
            rmp_serde::from_slice(&self.0)
                .or_else(|first_error| Self::deserialize_readable(&self.0).map_err(|_| first_error))
        };

        decoded.map_err(decode_error)
    }

    /// Whether this is a byte string that contains another value. Releases up to 0.1.1 wrap a
    /// `Value` in a byte string, and their applications decode it as a `Value` again.
    fn is_wrapped_value(&self) -> bool {
        self.byte_string()
            .is_some_and(|inner| limits::check_value(&inner).is_ok())
    }

    /// Decodes a type whose compact and human-readable forms are equal, as those of all built-in
    /// records are. `decode` would compile a second decoder for it.
    pub(crate) fn decode_compact<T: DeserializeOwned>(&self) -> Result<T, Error> {
        rmp_serde::from_slice(&self.0).map_err(decode_error)
    }

    /// Like `decode`, but tries the human-readable forms first.
    pub(crate) fn decode_readable<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Error> {
        if is_value::<T>() {
            return Self(Bytes::copy_from_slice(bytes)).decode();
        }

        // If both forms fail, the first error is reported.
        let decoded = Self::deserialize_readable(bytes)
            .or_else(|first_error| rmp_serde::from_slice(bytes).map_err(|_| first_error));
        decoded.map_err(decode_error)
    }

    fn deserialize_readable<T: DeserializeOwned>(
        bytes: &[u8],
    ) -> Result<T, rmp_serde::decode::Error> {
        let mut deserializer = rmp_serde::Deserializer::from_read_ref(bytes).with_human_readable();
        T::deserialize(&mut deserializer)
    }

    /// Returns the MessagePack bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

fn decode_error(source: rmp_serde::decode::Error) -> Error {
    Error::Decode {
        source: source.into(),
    }
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Value({} bytes)", self.0.len()) // a value can be a secret
    }
}

impl Serialize for Value {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = serde_bytes::ByteBuf::deserialize(deserializer)?;
        Self::from_bytes(bytes.into_vec()).map_err(serde::de::Error::custom)
    }
}

/// One record of shared state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SyncableState {
    /// The type it belongs to.
    pub state_type: StateType,
    /// The key within the type.
    pub key: String,
    /// The encoded value.
    pub value: Value,
    /// The version; a later write has a greater one.
    pub version: u64,
    /// The node that wrote it.
    pub source_node: NodeId,
    /// The time of the write, by the writer's wall clock. It never decides a conflict.
    pub timestamp: SystemTime,
    /// Whether the record was removed or has expired. The value is then nil, and the version is
    /// that of the removal or of the expired record. Only providers receive such records.
    #[serde(default)]
    pub deleted: bool,
}

impl SyncableState {
    /// Creates a record, stamped with the current wall clock.
    ///
    /// # Examples
    /// ```
    /// use phalanx::{NodeId, state::{StateType, SyncableState, Value}};
    /// let record = SyncableState::new(StateType::HEALTH, "backend-7", Value::encode("up")?, 1, NodeId::new("lb-1")?);
    /// assert_eq!(record.key, "backend-7");
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    #[must_use]
    pub fn new(
        state_type: impl Into<StateType>,
        key: impl Into<String>,
        value: Value,
        version: u64,
        source_node: NodeId,
    ) -> Self {
        #[expect(
            clippy::disallowed_methods,
            reason = "only programs and tests call this"
        )]
        let timestamp = RECORD_CLOCK.get().map_or_else(SystemTime::now, |now| now());
        Self {
            state_type: state_type.into(),
            key: key.into(),
            value,
            version,
            source_node,
            timestamp,
            deleted: false,
        }
    }

    /// The deletion of this record, as providers receive it.
    pub(crate) fn to_deletion(&self) -> Self {
        Self {
            value: Value::NIL,
            deleted: true,
            ..self.clone()
        }
    }
}

/// The contents of [`WriteOptions`], which the core copies freely.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// The time to live, or `None` for no expiry. See [`WriteOptions::with_ttl`].
    pub ttl: Option<Duration>,
    /// Whether the record is sent ahead of others. See [`WriteOptions::urgent`].
    pub urgent: bool,
}

/// The options of one write, for [`Map::insert_with`](../struct.Map.html#method.insert_with) and
/// [`Cluster::write`](../struct.Cluster.html#method.write).
///
/// # Examples
/// ```
/// use std::time::Duration;
/// use phalanx::state::WriteOptions;
/// # let cluster = phalanx::Cluster::new(phalanx::Config::default())?;
///
/// let options = WriteOptions::new().with_ttl(Duration::from_secs(30));
/// cluster.map::<u32>("weights")?.insert_with("web-7", &50, options)?;
/// # Ok::<(), phalanx::Error>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[must_use]
pub struct WriteOptions {
    base: Options,
}

impl WriteOptions {
    /// Returns the default options, with which a record never expires and is not urgent.
    pub fn new() -> Self {
        Self::default()
    }

    /// Lets the record expire after `ttl`.
    ///
    /// With zero, the record is sent and expires immediately. The watchers and providers of the
    /// nodes that it reaches see it, but no repair brings it to the other nodes. A node also misses
    /// it if a push-pull delivers its tombstone first. So if every node must see a record, give it
    /// some time to live.
    pub fn with_ttl(mut self, ttl: Duration) -> Self {
        self.base.ttl = Some(ttl);
        self
    }

    /// Sends the record ahead of others, and through two relays for each range of nodes.
    pub fn urgent(mut self) -> Self {
        self.base.urgent = true;
        self
    }

    pub(crate) const fn from_base(base: Options) -> Self {
        Self { base }
    }

    #[inline]
    pub(crate) const fn base(&self) -> Options {
        self.base
    }
}

/// A change reported by [`watch`](../struct.Cluster.html#method.watch).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum StateChange {
    /// A record was added or replaced.
    Put {
        /// The current record.
        new: SyncableState,
        /// The record that it replaced.
        old: Option<SyncableState>,
    },
    /// A record was removed.
    Removed {
        /// The removed record.
        old: SyncableState,
    },
    /// A record's time to live ended.
    Expired {
        /// The expired record.
        old: SyncableState,
    },
    /// The reader was too slow for every change, and got only the newest change of some keys. A
    /// copy that it keeps is still correct, so it should read on. A reader that starts a new watch
    /// instead must clear its copy first.
    Lagged {
        /// The number of skipped changes.
        missed: u64,
    },
}

impl StateChange {
    /// Returns the new, removed or expired record.
    #[must_use]
    pub const fn record(&self) -> Option<&SyncableState> {
        match self {
            Self::Put { new: record, .. }
            | Self::Removed { old: record }
            | Self::Expired { old: record } => Some(record),
            Self::Lagged { .. } => None,
        }
    }
}

/// Combines two changes of one register: `later`, applied to the record that `earlier` has
/// replaced.
pub fn merged_change(earlier: &StateChange, mut later: StateChange) -> StateChange {
    let replaced = match earlier {
        StateChange::Put { old, .. } => old.clone(),
        removal => removal.record().cloned(),
    };

    match &mut later {
        StateChange::Put { old, .. } => *old = replaced,
        StateChange::Removed { old } | StateChange::Expired { old } => {
            if let Some(replaced) = replaced {
                *old = replaced;
            }
        }
        StateChange::Lagged { .. } => {}
    }

    later
}

/// The result of a confirmed write, such as
/// [`Map::insert_confirmed`](../struct.Map.html#method.insert_confirmed).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(
    clippy::exhaustive_structs,
    reason = "an alive node is in one of the two"
)]
pub struct Spread {
    /// The alive nodes that confirmed the record, this node included.
    pub reached: BTreeSet<NodeId>,
    /// The alive nodes that did not confirm it in time. The set includes this node while it does
    /// not know its peers yet.
    pub missing: BTreeSet<NodeId>,
}

/// The nodes' answers on whether they have a record. See
/// [`holders`](../struct.Cluster.html#method.holders).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Holders {
    /// The alive nodes that confirmed the record.
    pub confirmed: BTreeSet<NodeId>,
    /// The nodes that answered that they do not have it yet.
    pub lacking: BTreeSet<NodeId>,
    /// The nodes that did not answer or could not be queried, and may have it. The set includes
    /// this node while it does not know its peers yet, since it may have the only copy.
    pub silent: BTreeSet<NodeId>,
    /// The nodes in `confirmed` that this node cannot reach, each with the member that passed its
    /// answer on. Such an answer is only as trustworthy as that member.
    #[serde(default)]
    pub second_hand: BTreeMap<NodeId, NodeId>,
}

impl From<Holders> for Spread {
    fn from(holders: Holders) -> Self {
        Self {
            reached: holders.confirmed,
            missing: holders.lacking.into_iter().chain(holders.silent).collect(),
        }
    }
}

/// The clock of `SyncableState::new`, once a simulation has run in this process.
static RECORD_CLOCK: OnceLock<fn() -> SystemTime> = OnceLock::new();

/// Makes `SyncableState::new` read a clock that knows of simulations.
pub fn set_record_clock(now: fn() -> SystemTime) {
    RECORD_CLOCK.get_or_init(|| now);
}
