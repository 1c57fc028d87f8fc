//! The crate's error types. Each message names the problem, the value, the remedy and the resulting
//! state.

mod constructors;
mod kind;

use std::{
    fmt::{self, Display, Write as _},
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

pub use self::kind::ErrorKind;
use crate::{NodeId, NodeStatus, util::display};

/// The cause of an error, kept for `source()`.
pub(crate) type Cause = Box<dyn std::error::Error + Send + Sync>;

/// An error of any operation in this crate.
///
/// Nothing was changed unless a variant says otherwise. Messages are for people; applications
/// should match on [`kind`](Self::kind), or on variants with `..`.
///
/// # Examples
/// ```
/// use phalanx::{Cluster, Error};
///
/// fn publish(cluster: &Cluster, load: u32) -> Result<(), Error> {
///     match cluster.broadcast("load", "here", &load) {
///         Err(Error::Overloaded { .. }) => Ok(()), // the next value replaces this one anyway
///         written => written.map(drop),
///     }
/// }
/// # publish(&Cluster::new(phalanx::Config::default())?, 7)?;
/// # Ok::<(), Error>(())
/// ```
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A node id is invalid.
    #[error("node id {id:?}: {fault}; use 1 to 128 of A-Z a-z 0-9 . _ -")]
    InvalidNodeId {
        /// The id, truncated.
        id: String,
        /// The rule that it breaks.
        fault: String,
    },
    /// A cluster name is invalid.
    #[error("cluster name {name:?}: {fault}; use 1 to 255 of a-z 0-9 . _ -")]
    InvalidClusterName {
        /// The name, truncated.
        name: String,
        /// The rule that it breaks.
        fault: String,
    },
    /// The configuration has errors; all of them are listed.
    #[error("the configuration has {}", format_config_errors(faults))]
    Config {
        /// Every error that was found.
        faults: Vec<ConfigFault>,
    },
    /// A running node cannot change these settings. All of them are listed. Nothing was changed.
    #[error(
        "{}\nnothing was changed; stop the node, update the configuration, start it again",
        format_refused_changes(changes)
    )]
    NeedsRestart {
        /// The settings, with their current and requested values.
        changes: Vec<ConfigChange>,
    },
    /// A file could not be read or written.
    #[error("cannot {action} {}: {source}; {remedy}", display::path(path))]
    File {
        /// The operation, such as `"read"` or `"write"`.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
        /// The suggested fix.
        remedy: String,
    },
    /// A certificate, key or revocation list cannot be used.
    #[error("{what}: {fault}; {remedy}")]
    Identity {
        /// The affected part, with its path if it has one.
        what: String,
        /// The defect.
        fault: String,
        /// The suggested fix.
        remedy: String,
        /// The underlying error, if any.
        #[source]
        source: Option<Cause>,
    },
    /// The node's socket could not be opened.
    #[error("cannot listen on {address}: {source}; {remedy}")]
    Bind {
        /// The address.
        address: SocketAddr,
        /// The operating system's error.
        source: std::io::Error,
        /// The suggested fix.
        remedy: String,
    },
    /// Another live process already runs under this node's id. The node was stopped again.
    #[error(
        "node id {node_id} is in use by a live process at {incumbent}; stop that one, or give this node an id and certificate of its own"
    )]
    DuplicateNodeId {
        /// The id.
        node_id: NodeId,
        /// The other process's address, as reported by the refusing peer.
        incumbent: String,
    },
    /// A peer refused this node, or this node refused the peer.
    #[error("{address} refused: {reason} (code {code:#x})")]
    Refused {
        /// The address that was dialled.
        address: String,
        /// The QUIC application close code; TLS alerts are 0x100 + the alert.
        code: u64,
        /// The reason given.
        reason: String,
    },
    /// An address did not answer in time.
    #[error(
        "{address} did not answer: {reason}; check the address, the port and the firewall (UDP)"
    )]
    Unreachable {
        /// The address that was dialled.
        address: String,
        /// The cause of the failure.
        reason: String,
    },
    /// `start` needs a tokio runtime to run its tasks on.
    #[error("start was called outside a tokio runtime with I/O and time enabled; call it from one")]
    NoRuntime,
    /// The operation needs a running cluster.
    #[error(
        "the cluster is not running: `enabled` is false, or the node was not started, has stopped or was taken over"
    )]
    NotRunning,
    /// The cluster was stopped while it was starting.
    #[error("the cluster was stopped while it was starting")]
    StoppedWhileStarting,
    /// A wait timed out.
    #[error("{what} did not happen within {limit:?}; {remedy}")]
    Timeout {
        /// The condition that was not met in time.
        what: String,
        /// The time limit.
        limit: Duration,
        /// The suggested fix.
        remedy: String,
    },
    /// A record's key is empty or too long.
    #[error("key of {size} bytes: a key has 1 to {limit} bytes")]
    InvalidKey {
        /// Its length.
        size: usize,
        /// The greatest length that is allowed.
        limit: usize,
    },
    /// The type cannot be switched off or on.
    #[error(
        "{state_type} cannot be switched off or on; health, circuit-breaker, drain and conntrack can, and other \
         types cost nothing unless written"
    )]
    NotSwitchable {
        /// The type.
        state_type: String,
    },
    /// A table of this type is already attached.
    #[error(
        "a table of {state_type} is attached to this cluster; clone that one, or drop it first"
    )]
    TableAttached {
        /// The type.
        state_type: String,
    },
    /// The key's keeper, the node that holds its rate limit's bucket, could not be queried. Nothing
    /// was changed.
    #[error("the key has no keeper: {reason}")]
    #[non_exhaustive]
    NoKeeper {
        /// The cause, and the remedy.
        reason: &'static str,
    },
    /// A thread that the node, a map or a table needs could not be spawned.
    #[error(
        "no thread for a table or a handler of messages: {source}; raise the limit of threads, or drop some"
    )]
    NoThread {
        /// The operating system's error.
        source: std::io::Error,
    },
    /// A rule or value given to a table is invalid.
    #[error("{what} of {value}: {fault}")]
    InvalidReport {
        /// The parameter, such as a rule, rate or period.
        what: String,
        /// Its value.
        value: String,
        /// The defect, and the valid values.
        fault: String,
    },
    /// The target has no active drain.
    #[error(
        "no drain of {target:?} is in force; start one, or check whether it was cancelled or has expired"
    )]
    NotDraining {
        /// The target.
        target: String,
    },
    /// The name of a state type is invalid.
    #[error("state type {name:?}: {fault}; use 1 to 64 bytes without control characters")]
    InvalidStateType {
        /// The name, truncated.
        name: String,
        /// The rule that it breaks.
        fault: String,
    },
    /// A value is over the size limit.
    #[error(
        "value of at least {size} bytes: the limit is {limit}; split it, or share a reference to it"
    )]
    ValueTooLarge {
        /// How many bytes it had when the limit was passed.
        size: usize,
        /// The limit.
        limit: usize,
    },
    /// The bytes are not exactly one MessagePack value.
    #[error("not a MessagePack value, at byte {at}: {fault}")]
    MalformedValue {
        /// The byte offset.
        at: usize,
        /// The defect.
        fault: &'static str,
    },
    /// A value could not be encoded.
    #[error("the value cannot be encoded as MessagePack: {source}")]
    Encode {
        /// The serialiser's error.
        source: Cause,
    },
    /// A value could not be decoded.
    #[error("the value does not decode into the type asked for: {source}")]
    Decode {
        /// The deserialiser's error.
        source: Cause,
    },
    /// A record names another node as its writer. None of its batch was accepted.
    #[error(
        "record {index} of the batch ({key:?}) names {source_node} as its source; a node writes only its own records ({node_id})"
    )]
    ForeignSource {
        /// Its index in the batch.
        index: usize,
        /// Its key.
        key: String,
        /// The node it names.
        source_node: NodeId,
        /// This node.
        node_id: NodeId,
    },
    /// A version is too far ahead of the wall clock. None of its batch was accepted.
    #[error(
        "version {version} is over the bound {bound} that the wall clock allows; take versions from next_version"
    )]
    VersionTooHigh {
        /// The version.
        version: u64,
        /// The greatest version that is allowed now.
        bound: u64,
    },
    /// Records are written faster than they can be sent. The record was not accepted.
    #[error(
        "{waiting} bytes are queued for sending, over the limit of {limit}; slow down, or wait and try again"
    )]
    Overloaded {
        /// The bytes queued.
        waiting: usize,
        /// The maximum number of bytes that may be queued.
        limit: usize,
    },
    /// The node's store has no room for the record. Removals, and writes that make no record
    /// longer, are still accepted.
    #[error(
        "the store is at its limit, max-store-mib = {limit_mib}; the largest types are {largest_types}; remove records, or raise the limit on nodes that have the memory"
    )]
    #[non_exhaustive]
    StoreFull {
        /// The value of [`Config::max_store_mib`](struct.Config.html#structfield.max_store_mib).
        limit_mib: usize,
        /// The largest types with their sizes, for people.
        largest_types: String,
    },
    /// The limit on concurrent confirmations is reached. The call's write, if it has one, is stored
    /// and spreads like any other.
    #[error(
        "{limit} confirmations are running, which is the limit; any write of this call is stored and spreads, but is not confirmed; wait for earlier calls to return, and try again"
    )]
    #[non_exhaustive]
    TooManyConfirmations {
        /// The maximum number of concurrent confirmations.
        limit: usize,
    },
    /// A [table](lb/index.html) that is attached to this node cannot read the value. Nothing was
    /// written.
    #[error(
        "record {state_type}/{key:?}: no load balancer can read its value ({fault}); write {expected}"
    )]
    #[non_exhaustive]
    Unreadable {
        /// The type.
        state_type: String,
        /// The key.
        key: String,
        /// The defect of the value.
        fault: String,
        /// The format that the table expects.
        expected: &'static str,
    },
    /// The limit on the number of types is reached. The record was not accepted.
    #[error(
        "state type {state_type} would be one more than the {limit} that a cluster keeps, those without records included; \
         use an existing type with distinct keys"
    )]
    #[non_exhaustive]
    TooManyTypes {
        /// The type.
        state_type: String,
        /// The maximum number of types.
        limit: usize,
    },
    /// The type is switched off here.
    #[error("state type {state_type} is switched off on this node by {key} = false")]
    TypeDisabled {
        /// The type.
        state_type: String,
        /// The configuration key.
        key: &'static str,
    },
    /// The node's tags, a direct message, or the number of leases are over a limit.
    #[error("{what}: {size} is over the limit of {limit}")]
    TooLarge {
        /// The item that is too large.
        what: &'static str,
        /// Its size.
        size: usize,
        /// The limit.
        limit: usize,
    },
    /// A list of [voters](lease/struct.Voters.html), or the name of a lease, cannot be used.
    #[error("{fault}")]
    #[non_exhaustive]
    InvalidLease {
        /// The rule that it breaks, and the remedy.
        fault: String,
    },
    /// A type has a provider already.
    #[error("state type {state_type} has a provider already; unregister it first")]
    ProviderExists {
        /// The type.
        state_type: String,
    },
    /// A channel name is invalid.
    #[error("channel {name:?}: use 1 to 64 bytes without control characters")]
    InvalidChannel {
        /// The name, truncated.
        name: String,
    },
    /// A channel has a reader already.
    #[error(
        "channel {channel:?} has a handler or a reader already; unsubscribe or drop that one first"
    )]
    HandlerExists {
        /// The channel.
        channel: String,
    },
    /// A direct message was not delivered, or not answered.
    #[error("message to {node_id} on channel {channel:?}: {fault}")]
    Direct {
        /// The recipient.
        node_id: NodeId,
        /// The channel.
        channel: String,
        /// The cause of the failure.
        fault: DirectFault,
    },
    /// The control socket cannot be opened.
    #[error("socket {}: {fault}", display::path(path))]
    #[non_exhaustive]
    Socket {
        /// The socket's path.
        path: PathBuf,
        /// The cause and the suggested fix.
        fault: String,
    },
    /// Another process is listening on the control socket.
    #[error(
        "socket {0}: an agent answers there already; stop it with `phalanx leave --socket {0}`, or name another path",
        display::path(path)
    )]
    #[non_exhaustive]
    SocketTaken {
        /// The socket's path.
        path: PathBuf,
    },
    /// A node can be forgotten only if it is dead, has left, or is in an unreachable zone.
    #[error("node {node_id} is {status}; only dead and left nodes can be forgotten")]
    NotForgettable {
        /// The node.
        node_id: NodeId,
        /// Its status, or `unknown`.
        status: String,
    },
    /// The system refused a resource.
    #[error("cannot {action}: {source}")]
    System {
        /// The operation.
        action: &'static str,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// Roles are enforced, and this node's certificate does not allow the order.
    #[error(
        "node {node_id} may not write {state_type}: its certificate {}; {}",
        describe_unusable_certificate(*is_expired, *is_revoked),
        format_operator_advice(operators)
    )]
    #[non_exhaustive]
    Forbidden {
        /// This node.
        node_id: NodeId,
        /// The guarded type.
        state_type: String,
        /// Whether the certificate has the grant, but has expired.
        is_expired: bool,
        /// Whether the certificate has the grant and has not expired, but is revoked.
        is_revoked: bool,
        /// The live members that have the grant.
        operators: Vec<NodeId>,
    },
    /// This node does not know which orders a peer stores.
    #[error(
        "this node has not compared its orders with {node_id}; check that roles are enforced here and that {node_id} is \
         a live peer, and try again in a few seconds"
    )]
    #[non_exhaustive]
    NotCompared {
        /// The peer.
        node_id: NodeId,
    },
    /// A call names a type that this node knows with the other kind: shared in place of per-node,
    /// or the reverse. Nothing was written.
    #[error(
        "state type {state_type:?} is {}, so this call would miss its records; use StateType::{}({state_type:?}) or Cluster::{}, or another name",
        if *is_per_node { "per-node" } else { "shared" },
        if *is_per_node { "per_node" } else { "shared" },
        if *is_per_node { "node_map" } else { "map" }
    )]
    #[non_exhaustive]
    WrongKind {
        /// The name of the type.
        state_type: String,
        /// Whether the known type is per-node.
        is_per_node: bool,
    },
    /// A map cannot have the name of one of phalanx's own types.
    #[error(
        "the name {name:?} is reserved for phalanx's own records; give the map another name, which does not begin with \"lb-\""
    )]
    #[non_exhaustive]
    ReservedName {
        /// The name.
        name: String,
    },
}

fn describe_unusable_certificate(is_expired: bool, is_revoked: bool) -> &'static str {
    if is_expired {
        "has expired"
    } else if is_revoked {
        "is revoked"
    } else {
        "lacks the grant"
    }
}

fn format_operator_advice(operators: &[NodeId]) -> String {
    if operators.is_empty() {
        return "no operator is alive, so start a node whose certificate has the grant, and give the order there".into();
    }

    let names: Vec<_> = operators.iter().map(NodeId::as_str).collect();
    format!("give the order at an operator: {}", names.join(", "))
}

impl Error {
    /// Creates an `Error::File`, hiding a path that may be a key.
    pub(crate) fn file(
        action: &'static str,
        path: &Path,
        source: std::io::Error,
        remedy: impl Into<String>,
    ) -> Self {
        let path = if display::may_be_key(&path.to_string_lossy()) {
            Path::new(display::HIDDEN)
        } else {
            path
        };

        Self::File {
            action,
            path: path.into(),
            source,
            remedy: remedy.into(),
        }
    }
}

/// The reason why a direct message was not delivered or answered. The library never retries.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DirectFault {
    /// The recipient is not a known member.
    #[error("no such node is known; look at all_nodes")]
    UnknownNode,
    /// The recipient is dead or has left.
    #[error("the node is {0}; send only to alive nodes")]
    NotAlive(NodeStatus),
    /// There was no connection, and none could be made.
    #[error("it cannot be reached: {reason}")]
    Unreachable {
        /// The error of the last connection attempt.
        reason: String,
    },
    /// The recipient's version of this library does not support the message.
    #[error("its version does not support this message; update it")]
    Unsupported,
    /// The recipient has no handler for the channel.
    #[error("nobody reads that channel there; register a handler on that node")]
    NoHandler,
    /// The handler's queue is full.
    #[error("its handler's queue is full; slow down, or try again later")]
    Busy,
    /// The handler was called and did not answer.
    #[error("its handler failed: {reason}")]
    Failed {
        /// The handler's error message.
        reason: String,
    },
    /// There was no answer in time.
    #[error("there was no answer within {limit:?}; it {}", describe_arrival(*may_have_arrived))]
    TimedOut {
        /// The time limit.
        limit: Duration,
        /// Whether the message may have been delivered.
        may_have_arrived: bool,
    },
    /// The connection was lost.
    #[error("the connection was lost; it {}", describe_arrival(*may_have_arrived))]
    Lost {
        /// Whether the message may have been delivered.
        may_have_arrived: bool,
    },
}

impl DirectFault {
    /// Returns whether the handler may have been called, or may still be. If not, a retry keeps
    /// delivery at most once.
    #[must_use]
    pub const fn may_have_arrived(&self) -> bool {
        match self {
            Self::TimedOut {
                may_have_arrived, ..
            }
            | Self::Lost { may_have_arrived } => *may_have_arrived,
            Self::Failed { .. } => true,
            _ => false,
        }
    }
}

const fn describe_arrival(may_have_arrived: bool) -> &'static str {
    if may_have_arrived {
        "may have arrived, and be handled"
    } else {
        "has not arrived"
    }
}

/// Formats a count of errors, then one per line.
fn format_config_errors(errors: &[ConfigFault]) -> String {
    let plural = if errors.len() == 1 { "" } else { "s" };
    let heading = format!("{} fault{plural}:", errors.len());
    with_indented_lines(heading, errors)
}

/// Formats a count of changes that need a restart, then one per line.
fn format_refused_changes(changes: &[ConfigChange]) -> String {
    let plural = if changes.len() == 1 { "" } else { "s" };
    let heading = format!(
        "{} setting{plural} cannot change while the node runs:",
        changes.len()
    );
    with_indented_lines(heading, changes)
}

fn with_indented_lines(mut text: String, items: &[impl Display]) -> String {
    for item in items {
        text.push_str("\n  ");
        text.push_str(&item.to_string());
    }
    text
}

/// An applied or requested change of a setting.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConfigChange {
    /// The key as written in a file (`bind-port`, `tls.key`), or `identity` for the node's
    /// credentials.
    pub key: String,
    /// The previous value, as text; secrets are left out.
    pub old: String,
    /// The requested value.
    pub new: String,
}

impl ConfigChange {
    pub(crate) fn new(key: impl Into<String>, old: String, new: String) -> Self {
        Self {
            key: key.into(),
            old: display::redacted(old),
            new: display::redacted(new),
        }
    }
}

impl std::fmt::Display for ConfigChange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {} to {}", self.key, self.old, self.new)
    }
}

/// One error in a configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConfigFault {
    /// The key as written in a file: `bind-port`, `tls.key`.
    pub key: String,
    /// The value it had, as text; secrets are left out.
    pub value: String,
    /// The defect.
    pub fault: String,
    /// The suggested fix.
    pub remedy: String,
}

impl ConfigFault {
    pub(crate) fn new(
        key: impl Into<String>,
        value: impl std::fmt::Display,
        reason: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        Self {
            key: display::redacted(key.into()),
            value: display::redacted(value.to_string()),
            fault: display::redacted(reason.into()),
            remedy: display::redacted(remedy.into()),
        }
    }
}

impl std::fmt::Display for ConfigFault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} = {}: {}; {}",
            self.key, self.value, self.fault, self.remedy
        )
    }
}

/// Escapes control characters, so that an untrusted value stays on one log line.
pub struct OneLine<T>(pub T);

impl<T: Display> Display for OneLine<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(EscapingWriter(f), "{}", self.0)
    }
}

struct EscapingWriter<'a, 'b>(&'a mut fmt::Formatter<'b>);

impl fmt::Write for EscapingWriter<'_, '_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for piece in text.split_inclusive(needs_escape) {
            // Only the last character of a piece can need escaping.
            if let Some((offset, last)) = piece.char_indices().next_back()
                && needs_escape(last)
            {
                write!(self.0, "{}{}", &piece[..offset], last.escape_default())?;
            } else {
                self.0.write_str(piece)?;
            }
        }
        Ok(())
    }
}

fn needs_escape(character: char) -> bool {
    // The line and paragraph separators end a line as well (Unicode Standard Annex 14).
    character.is_control() || matches!(character, '\u{2028}' | '\u{2029}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_logged_value_is_escaped_to_one_line() {
        let line = OneLine("a\nb\r\n\u{1b}[31mc\u{85}d\u{2028}e\tf, \"ß\"").to_string();
        assert_eq!(line, "a\\nb\\r\\n\\u{1b}[31mc\\u{85}d\\u{2028}e\\tf, \"ß\"");
    }
}
