//! The private methods of this crate's public types that other crates call. Each is documented
//! where it is defined.

use std::{
    fmt::Display,
    io,
    path::{Path, PathBuf},
    time::SystemTime,
};

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    ClusterEvent, ConfigChange, ConfigFault, Error, EventData, EventKind, LiveMember, NodeId,
    share,
    types::{
        grants::Grants,
        roles::Roles,
        state::{Options, StateType, SyncableState, Value, WriteOptions},
    },
};

share! {
    pub trait ErrorInternals for Error {
        fn file(
            action: &'static str,
            path: &Path,
            source: io::Error,
            remedy: impl Into<String>,
        ) -> Self;
        fn no_keeper(reason: &'static str) -> Self;
        fn reserved_name(state_type: &StateType) -> Self;
        fn socket(path: PathBuf, fault: String) -> Self;
        fn socket_taken(path: PathBuf) -> Self;
        fn too_many_confirmations(limit: usize) -> Self;
        fn invalid_lease(fault: String) -> Self;
        fn unreadable(
            state_type: &StateType,
            key: &str,
            fault: String,
            expected: &'static str,
        ) -> Self;
    }

    pub trait ConfigChangeInternals for ConfigChange {
        fn new(key: impl Into<String>, old: String, new: String) -> Self;
    }

    pub trait ConfigFaultInternals for ConfigFault {
        fn new(
            key: impl Into<String>,
            value: impl Display,
            reason: impl Into<String>,
            remedy: impl Into<String>,
        ) -> Self;
    }

    pub trait ClusterEventInternals for ClusterEvent {
        fn new(
            kind: EventKind,
            node_id: Option<NodeId>,
            timestamp: SystemTime,
            data: EventData,
        ) -> Self;
    }

    pub trait LiveMemberInternals for LiveMember {
        fn is_in_unreachable_zone(self: &Self) -> bool;
        fn declines_jobs(self: &Self) -> bool;
        fn can_work(self: &Self) -> bool;
        fn rendezvous_weight(self: &Self, key_hash: u64) -> u64;
    }

    #[cfg(feature = "metrics")]
    pub trait ProtoCountersInternals for crate::proto::ProtoCounters {
        fn for_each(self: &Self, visit: impl FnMut(&'static str, &'static str, u64));
        #[cfg(any(test, feature = "test-hooks"))]
        fn numbered(next: impl FnMut() -> u32) -> Self;
    }

    pub trait GrantsInternals for Grants {
        fn intersection(self: &Self, other: &Self) -> Self;
        fn to_words(self: &Self) -> Vec<String>;
        fn from_words(words: impl IntoIterator<Item = String>) -> Self;
    }

    pub trait RolesInternals for Roles {
        fn from_name(name: &str) -> Option<Self>;
    }

    pub trait StateTypeInternals for StateType {
        const BUILT_IN: [Self; 6];

        fn is_reserved(self: &Self) -> bool;
        fn wrong_kind_error(self: &Self) -> Error;
        fn with_other_kind(self: &Self) -> Self;
        fn stops_counting_at_death(self: &Self) -> bool;
    }

    pub trait ValueInternals for Value {
        const NIL: Self;

        fn from_checked(bytes: Bytes) -> Self;
        fn into_bytes(self: Self) -> Bytes;
        fn encode_readable<T: Serialize>(value: &T) -> Result<Self, Error>;
        fn decode_readable<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Error>;
        fn decode_compact<T: DeserializeOwned>(self: &Self) -> Result<T, Error>;
    }

    pub trait WriteOptionsInternals for WriteOptions {
        fn from_base(base: Options) -> Self;
        fn base(self: &Self) -> Options;
    }

    pub trait SyncableStateInternals for SyncableState {
        fn to_deletion(self: &Self) -> Self;
    }
}
