//! The control socket's requests (one JSON object per line, see `docs/control-socket.md`) and its
//! default paths.

use std::{collections::BTreeMap, path::PathBuf};

use phalanx_proto::types::built_in::BuiltIn;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use super::{answers::*, declarations::*, events::*, node_answers::*};
pub use crate::control::{handlers::roll::messages::*, selection::usage::ServerUsage};
use crate::lb::limits::Rate;

/// The longest request in bytes, including the newline. Fits a 256 KiB value as JSON.
pub const REQUEST_LEN_MAX: usize = 1 << 20;
/// The default `limit` of a request for events.
pub const LIMIT: usize = 1_000;
const ROOT_USER_ID: u32 = 0;

/// The type of record that edits of the shared list write.
pub const BACKENDS: &str = BuiltIn::Backend.name();
/// The type of record that `drain` and `undrain` write.
pub const DRAINS: &str = BuiltIn::Drain.name();
/// The type of record that `forget` needs the grant for.
pub const FORGETS: &str = BuiltIn::Forget.name();
pub(in crate::control) const LIMIT_RULES: &str = BuiltIn::LimitRule.name();

/// A control request. Its answer is any number of lines with `"item"`, then one line with `"ok"`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
#[serde(tag = "command", rename_all = "kebab-case", deny_unknown_fields)]
pub enum Request {
    Members {},
    Info {},
    Stats {},
    Latency {},
    Explain {
        node: String,
    },
    Forget {
        node: String,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        who: String,
    },
    Join {
        addresses: Vec<String>,
    },
    Leave {},
    Reload {},
    Get {
        state_type: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        key: Option<String>,
        #[serde(default = "no_limit")]
        limit: usize,
    },
    Keys {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        state_type: Option<String>,
        #[serde(default)]
        prefix: String,
        #[serde(default = "no_limit")]
        limit: usize,
    },
    Set {
        state_type: String,
        key: String,
        value: Value,
        #[serde(default)]
        urgent: bool,
        /// In milliseconds.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        ttl: Option<u64>,
        /// Milliseconds to wait until all nodes have the record.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        wait: Option<u64>,
    },
    Remove {
        state_type: String,
        key: String,
    },
    Watch {
        /// Watches this type's records instead of all events.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        state_type: Option<String>,
        /// Watches node events, and no records except those of `state_type`.
        #[serde(default)]
        nodes: bool,
        /// Watches only backends: the current list, then each change.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        backends: bool,
        /// Ends each list of the existing records with an item `complete`.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        complete: bool,
    },
    Events {
        #[serde(default = "default_limit")]
        limit: usize,
    },
    Backends {
        /// Selects one backend, with per-node detail.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        backend: Option<String>,
    },
    /// Adds a backend to the shared list, or updates the given fields.
    AddBackend {
        backend: String,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        who: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        address: Option<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        weight: Option<u32>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        zone: Option<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pool: Option<String>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        other_pools: Vec<String>,
        /// The labels to set, and with `None` those to remove.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        labels: BTreeMap<String, Option<String>>,
        /// Gives the order even if it takes a pool below its floor.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        below_floor: bool,
    },
    RemoveBackend {
        backend: String,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        who: String,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        below_floor: bool,
    },
    /// Drains `backend` unless that is empty, the backends in `also`, and the listed backends of
    /// `zone`. The next four requests select their backends in the same way.
    Drain {
        backend: String,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        also: Vec<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        zone: Option<String>,
        /// Milliseconds after which open connections are ended.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        then_close: Option<u64>,
        /// Also waits for quiet old workers.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        strict: bool,
        /// Goes on without the nodes that have been lost for a minute.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        skip_lost: bool,
        #[serde(default)]
        why: String,
        #[serde(default)]
        who: String,
        /// Milliseconds until the order expires.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        lasts: Option<u64>,
        /// Milliseconds to wait for the last connection to end.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        wait: Option<u64>,
        /// Accepts a name that no node knows.
        #[serde(default)]
        force: bool,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        below_floor: bool,
    },
    Undrain {
        backend: String,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        also: Vec<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        zone: Option<String>,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        who: String,
        /// Also ends the drains of other authors.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        all: bool,
    },
    Enable {
        backend: String,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        also: Vec<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        zone: Option<String>,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        who: String,
    },
    Disable {
        backend: String,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        also: Vec<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        zone: Option<String>,
        #[serde(default)]
        why: String,
        #[serde(default)]
        who: String,
        #[serde(default)]
        force: bool,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        below_floor: bool,
    },
    Weight {
        backend: String,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        also: Vec<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        zone: Option<String>,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        who: String,
        /// `None` restores each balancer's configured weight.
        weight: Option<u32>,
        #[serde(default)]
        force: bool,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        below_floor: bool,
    },
    /// Queries how many backends an order would leave in a backend's pools.
    Margins {
        backend: String,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        also: Vec<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        zone: Option<String>,
    },
    Balancers {},
    Freeze {},
    Thaw {},
    Limits {},
    /// Adds or replaces the rule of a rate limit.
    SetLimit {
        name: String,
        keys: String,
        /// Required unless `unlimited` is set.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        rate: Option<Rate>,
        #[serde(default)]
        shared: bool,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        unlimited: bool,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        dry_run: bool,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        debt: bool,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        who: String,
    },
    /// Reads the buckets of a key.
    ShowLimit {
        key: String,
    },
    /// Refills the buckets that a key shares with no other key, or only that of one rule.
    ResetLimit {
        key: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        rule: Option<String>,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        who: String,
    },
    RemoveLimit {
        name: String,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        who: String,
    },
    /// Requests the node's [`RolesStatus`](phalanx_proto::types::roles::RolesStatus).
    Roles {},
    /// Writes the disputed orders that a peer stores in this node's name.
    AdoptOrders {
        from: String,
    },
    /// Checks whether this client may write records of a type through this node.
    CheckWrite {
        state_type: String,
    },
    /// Requests the declared backends and the rules of rate limits.
    Export {},
    Apply(ApplyRequest),
    Sources {},
    /// Requests the turns of a roll, in their order. A roll drains the backends group by group, and
    /// each group is a turn.
    PlanRoll(RollTerms),
    /// Plans a roll, and tries to claim its pools for this connection.
    ClaimRoll(RollTerms),
    /// Performs a step of the roll that this connection has claimed.
    RollStep {
        step: RollStep,
        #[serde(default)]
        backend: String,
    },
}

fn default_limit() -> usize {
    LIMIT
}

fn no_limit() -> usize {
    usize::MAX
}

/// The default socket paths in search order: `PHALANX_SOCKET` if set, else the user's own and then
/// the system's.
#[must_use]
pub fn default_sockets(user: u32) -> Vec<PathBuf> {
    if let Some(path) = std::env::var_os("PHALANX_SOCKET")
        && !path.is_empty()
    {
        return vec![path.into()];
    }

    let system_socket = PathBuf::from("/run/phalanx/agent.sock");
    if user == ROOT_USER_ID {
        return vec![system_socket];
    }

    let user_socket = match std::env::var_os("XDG_RUNTIME_DIR").filter(|dir| !dir.is_empty()) {
        Some(dir) => PathBuf::from(dir).join("phalanx.sock"),
        // Any user can bind in `/tmp`, so both ends check peer credentials.
        None => format!("/tmp/phalanx-{user}.sock").into(),
    };
    vec![user_socket, system_socket]
}

/// The effective user id of this process.
#[must_use]
pub fn me() -> u32 {
    rustix::process::geteuid().as_raw()
}
