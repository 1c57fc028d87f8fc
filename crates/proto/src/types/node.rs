//! The public types that describe a node: its id, status and membership data.

use std::{
    borrow::Borrow,
    cmp::Ordering,
    collections::BTreeMap,
    fmt,
    hash::{Hash, Hasher},
    net::SocketAddr,
    str::FromStr,
    sync::Arc,
    time::{Duration, SystemTime},
};

use serde::{Deserialize, Serialize, de};

use crate::{Error, util::display};

/// A node's name: 1 to 128 characters of `A-Z a-z 0-9 . _ -`, but not `.` or `..`.
///
/// The certificate names it, so it survives restarts and changes of address.
#[derive(Clone)]
pub struct NodeId {
    /// The first characters as a number, which decides most comparisons. Comparing ids is a hot
    /// path.
    prefix: u64,
    text: Arc<str>, // checked once, in `new`; no other code checks again
}

/// The tag with which a node says that it is a pod of Kubernetes, and names that. A pod that has
/// gone does not return at its address, and its balancer never starts without it.
pub const POD_TAG: &str = "phalanx-pod";

const NODE_ID_LEN_MAX: usize = 128;
/// The number of characters in `prefix`.
const PREFIX_LEN: usize = size_of::<u64>();
const SECONDS_PER_DAY: u64 = 86_400;

impl NodeId {
    /// Checks `id` and wraps it.
    ///
    /// # Errors
    /// Returns [`Error::InvalidNodeId`] with the first rule that the id breaks.
    ///
    /// # Examples
    /// ```
    /// assert_eq!(phalanx::NodeId::new("lb-1.fra")?.as_str(), "lb-1.fra");
    /// assert!(phalanx::NodeId::new("..").is_err());
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn new(id: impl Into<String>) -> Result<Self, Error> {
        let id = id.into();
        match broken_rule(&id) {
            None => Ok(Self::from_checked(id.into())),
            Some(reason) => Err(Error::InvalidNodeId {
                id: display::truncated(&id, NODE_ID_LEN_MAX + 1),
                fault: reason,
            }),
        }
    }

    /// Generates a unique id: a random UUID.
    ///
    /// # Examples
    /// ```
    /// assert_ne!(phalanx::NodeId::random(), phalanx::NodeId::random());
    /// ```
    #[must_use]
    pub fn random() -> Self {
        Self::from_checked(uuid::Uuid::new_v4().to_string().into())
    }

    /// Returns the name as a string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    fn from_checked(text: Arc<str>) -> Self {
        let mut prefix = [0; PREFIX_LEN];
        let len = text.len().min(PREFIX_LEN);
        prefix[..len].copy_from_slice(&text.as_bytes()[..len]);

        Self {
            prefix: u64::from_be_bytes(prefix),
            text,
        }
    }
}

/// Describes the first rule that `id` breaks, if any.
fn broken_rule(id: &str) -> Option<String> {
    if id.is_empty() {
        return Some("it is empty".into());
    }
    if id == "." || id == ".." {
        return Some("it is a relative path".into());
    }

    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    if let Some(invalid) = id.chars().find(|c| !is_allowed(*c)) {
        return Some(format!("{invalid:?} is not allowed"));
    }

    if id.len() > NODE_ID_LEN_MAX {
        return Some(format!("it has {} characters", id.len()));
    }
    None
}

/// Orders ids as strings.
impl Ord for NodeId {
    fn cmp(&self, other: &Self) -> Ordering {
        self.prefix.cmp(&other.prefix).then_with(|| {
            // No id contains a NUL, so short ids with equal prefixes are equal.
            let are_short = self.text.len().max(other.text.len()) <= PREFIX_LEN;
            if are_short {
                Ordering::Equal
            } else {
                self.text.cmp(&other.text)
            }
        })
    }
}

impl PartialOrd for NodeId {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for NodeId {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for NodeId {}

/// Hashes like a string, so that maps can be queried with `&str`.
impl Hash for NodeId {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.text.hash(state);
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.text)
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&*self.text, f)
    }
}

impl FromStr for NodeId {
    type Err = Error;

    fn from_str(id: &str) -> Result<Self, Error> {
        Self::new(id)
    }
}

impl AsRef<str> for NodeId {
    fn as_ref(&self) -> &str {
        &self.text
    }
}

impl Borrow<str> for NodeId {
    fn borrow(&self) -> &str {
        &self.text
    }
}

impl Serialize for NodeId {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.text)
    }
}

impl<'de> Deserialize<'de> for NodeId {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let id = String::deserialize(deserializer)?;
        Self::new(id).map_err(de::Error::custom)
    }
}

/// A member's status, as this node sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[expect(
    clippy::exhaustive_enums,
    reason = "users match on every variant; SWIM knows no more"
)]
pub enum NodeStatus {
    /// The member is not under suspicion.
    Alive,
    /// The member failed a probe and has not yet refuted the suspicion (SWIM §4.2).
    Suspect,
    /// The member was declared dead: it crashed or cannot be reached.
    Dead,
    /// The member left gracefully.
    Left,
}

impl NodeStatus {
    /// Returns `"alive"`, `"suspect"`, `"dead"` or `"left"`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Suspect => "suspect",
            Self::Dead => "dead",
            Self::Left => "left",
        }
    }
}

impl fmt::Display for NodeStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// The outcome of a probe: a direct ping, followed by indirect pings if it times out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum ProbeOutcome {
    /// The member answered.
    Answered,
    /// An indirect ping reached the member.
    Reached,
    /// Direct and indirect pings failed.
    Failed,
    /// No peer answered at all, so the probe says nothing about the member.
    Void,
}

/// This node's last completed probe of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LastProbe {
    /// The outcome.
    pub outcome: ProbeOutcome,
    /// The time of completion.
    pub at: SystemTime,
}

/// Whether a node sees its cluster. See [`Cluster::view`](struct.Cluster.html#method.view).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum ClusterView {
    /// At least half of the members are reachable. Members that are known to have departed do not
    /// count.
    #[default]
    Connected,
    /// This node lost most members together at the given time, and considers itself isolated. It
    /// keeps their state, and its view may differ from that of the majority.
    Isolated(SystemTime),
}

/// This node's view of a member, or of itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeInfo {
    /// The member's id.
    pub node_id: NodeId,
    /// Its advertised address.
    pub address: SocketAddr,
    /// The incarnation within this epoch, raised by refutations and metadata changes.
    pub incarnation: u64,
    /// The number that identifies the member's current run. It comes from the wall clock at the
    /// start, in milliseconds since 1970.
    pub epoch: u64,
    /// Its status.
    pub status: NodeStatus,
    /// The time when this node first saw it alive in this epoch.
    pub join_time: SystemTime,
    /// The time when this node last received anything from it. That may be long ago in a large
    /// cluster, where only [some members](struct.Config.html#structfield.kept_connections) are
    /// connected.
    pub last_seen: SystemTime,
    /// This node's last probe of it. It is `None` before the first probe, and for this node itself.
    #[serde(default)]
    pub last_probe: Option<LastProbe>,
    /// The member through which this node reaches it, if there is no direct path. Records and their
    /// confirmations take that path; [direct messages](struct.Cluster.html#method.request) do not.
    #[serde(default)]
    pub reached_through: Option<NodeId>,
    /// The zone that it claims.
    pub zone: Option<String>,
    /// Its metadata.
    pub tags: BTreeMap<String, String>,
    /// The smoothed round-trip time to it, once measured.
    pub rtt: Option<Duration>,
    /// The expiry of the certificate chain that signs its claims, if known. A renewal is visible
    /// immediately.
    #[serde(default)]
    pub certificate_end: Option<SystemTime>,
    /// The time by which its certificate should be renewed.
    #[serde(default)]
    pub renew_by: Option<SystemTime>,
}

impl NodeInfo {
    /// Returns the number of whole days from `now` until the member's certificate expires. It is 0
    /// on the last day, and negative afterwards.
    ///
    /// # Examples
    /// ```
    /// # fn show(cluster: &phalanx::Cluster) {
    /// for (node, info) in cluster.all_nodes() {
    ///     println!("{node}: {:?} days left", info.days_left(std::time::SystemTime::now()));
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn days_left(&self, now: SystemTime) -> Option<i64> {
        let certificate_end = self.certificate_end?;
        Some(days_left(certificate_end, now))
    }

    /// Returns whether renewal is overdue at `now`: less than a fifteenth of the lifetime is left,
    /// and at most 30 days.
    ///
    /// # Examples
    /// ```
    /// # fn show(cluster: &phalanx::Cluster) {
    /// for (node, info) in cluster.all_nodes() {
    ///     if info.must_renew(std::time::SystemTime::now()) {
    ///         println!("{node} must renew its certificate");
    ///     }
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn must_renew(&self, now: SystemTime) -> bool {
        self.renew_by.is_some_and(|renew_by| renew_by <= now)
    }
}

/// Whole days from `now` to `end`: 0 on the last day, -1 on the first day after it.
pub fn days_left(end: SystemTime, now: SystemTime) -> i64 {
    match end.duration_since(now) {
        Ok(remaining) => full_days(remaining),
        Err(overdue) => -1 - full_days(overdue.duration()),
    }
}

fn full_days(span: Duration) -> i64 {
    let days = span.as_secs() / SECONDS_PER_DAY;
    i64::try_from(days).unwrap_or(i64::MAX - 1)
}

/// Describes a local node that does not run, without its zone, tags and certificate.
pub fn stopped_node(node_id: NodeId, address: SocketAddr, created_at: SystemTime) -> NodeInfo {
    NodeInfo {
        node_id,
        address,
        incarnation: 0,
        epoch: 0,
        status: NodeStatus::Left,
        join_time: created_at,
        last_seen: created_at,
        last_probe: None,
        reached_through: None,
        zone: None,
        tags: BTreeMap::new(),
        rtt: None,
        certificate_end: None,
        renew_by: None,
    }
}

/// The lifecycle state of a [`Cluster`](struct.Cluster.html).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[expect(clippy::exhaustive_enums, reason = "users match on every variant")]
pub enum Status {
    /// Nothing is open: before the first start, after a stop, and after the runtime went away.
    #[default]
    Stopped,
    /// `start` was called; nothing is open yet.
    Starting,
    /// The node is running. `start` may still be contacting seeds.
    Running,
    /// `stop` was called and is announcing the leave.
    Stopping,
}

impl Status {
    /// Returns `"stopped"`, `"starting"`, `"running"` or `"stopping"`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Stopped => "stopped",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Stopping => "stopping",
        }
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn an_id_contains_only_what_a_certificate_can_carry() {
        for valid_id in ["a", "lb-1.fra", "A_b-9", "...", &"x".repeat(128)] {
            assert_eq!(NodeId::new(valid_id).unwrap().as_str(), valid_id);
        }

        let cases = [
            ("", "empty"),
            (".", "relative path"),
            ("..", "relative path"),
            ("a b", "' '"),
            ("ä", "'ä'"),
            ("a/b", "'/'"),
        ];
        for (invalid_id, expected) in cases {
            let error = NodeId::new(invalid_id).unwrap_err().to_string();
            assert!(error.contains(expected), "{invalid_id:?}: {error}");
        }

        let error = NodeId::new("x".repeat(129)).unwrap_err().to_string();
        assert!(error.contains("129 characters"));

        // The message truncates the id.
        let error = NodeId::new("x".repeat(1 << 20)).unwrap_err().to_string();
        assert!(error.len() < 400);
    }

    #[test]
    fn ids_are_ordered_and_hashed_as_strings() {
        let name = "[AB.]{1,10}";
        proptest!(|(a in name, b in name)| {
            let (Ok(id_a), Ok(id_b)) = (NodeId::new(a.as_str()), NodeId::new(b.as_str())) else {
                return Ok(());
            };

            prop_assert_eq!(id_a.cmp(&id_b), a.cmp(&b));
            prop_assert_eq!(id_a == id_b, a == b);

            let ids = std::collections::HashSet::from([id_a]);
            prop_assert!(ids.contains(a.as_str()));
        });
    }

    #[test]
    fn days_left_is_zero_on_the_last_day_and_negative_after_it() {
        let day = Duration::from_secs(SECONDS_PER_DAY);
        let end = SystemTime::UNIX_EPOCH + 1_000 * day;

        let cases = [
            (end - 30 * day, 30),
            (end - day, 1),
            (end - day / 2, 0),
            (end, 0),
            (end + day / 2, -1),
            (end + 3 * day / 2, -2),
        ];
        for (now, days) in cases {
            assert_eq!(days_left(end, now), days);
        }
    }

    #[test]
    fn deserialising_validates_an_id() {
        assert!(serde_json::from_str::<NodeId>("\"..\"").is_err());

        let id: NodeId = serde_json::from_str("\"a\"").unwrap();
        assert_eq!(id, NodeId::new("a").unwrap());
    }
}
