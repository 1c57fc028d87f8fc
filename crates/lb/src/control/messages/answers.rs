//! The control socket's answers about backends, balancers, limits and sources, for the agent that
//! writes them and the commands that read them. A new field needs a default, since the agent of the
//! last release does not send it.

use std::collections::{BTreeMap, BTreeSet};

use phalanx_proto::NodeId;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Number, Value};

use crate::lb::{
    Backend, BackendState, Hold, PoolMargin, are_disjoint,
    drain::{
        DrainState,
        balancer_report::{BalancerCondition, DrainAnswer, PoolServer, Unused},
    },
    roll_claim::RollClaim,
};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum SummaryLevel {
    #[default]
    Ok,
    Warn,
    Bad,
}

impl SummaryLevel {
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warn => "warn",
            Self::Bad => "bad",
        }
    }
}

/// The line that heads the live view and `phalanx top`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Summary {
    pub level: SummaryLevel,
    pub text: String,
    /// The most severe finding, in one short sentence.
    #[serde(default)]
    pub headline: String,
    /// The parts of `text` at the level `bad`.
    #[serde(default)]
    pub faults: Vec<String>,
    /// The parts of `text` at the level `warn`.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// The other parts of `text`, beginning with the counts of nodes and backends.
    #[serde(default)]
    pub notes: Vec<String>,
    /// The nodes that the first note counts as alive. A silent member is not among them.
    #[serde(default)]
    pub alive: usize,
}

/// The answer to `backends`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct BackendList {
    /// Where each zone's requests go, for the pools that prefer their zone.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<ZoneRoute>,
    pub backends: Vec<BackendRow>,
    /// The nodes that have not answered.
    pub silent: Vec<NodeId>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub lost: Vec<LostNode>,
    /// The node is in sync with its cluster.
    pub current: bool,
    /// Why it is not, and what helps.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub why_not_current: Option<String>,
    pub frozen: bool,
    pub observing: bool,
    /// The rolls that are in progress.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rolls: Vec<RollClaim>,
    /// The balancers whose backends are not known.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unread: Vec<UnreadBalancer>,
    /// The summary for exactly these backends. Only present in the answer for all backends.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub summary: Option<Summary>,
}

/// A node that is dead, has left or cannot be reached, and whose balancer may still run.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LostNode {
    pub node_id: NodeId,
    /// Its state, and the step that helps.
    pub why: String,
    /// It has been lost for a minute, so `--skip-lost` goes on without it.
    pub is_overdue: bool,
    /// The only pools that it can serve, if that is known.
    pub pools: Option<BTreeSet<String>>,
    /// The backends and scopes whose drains it has applied. It cannot learn of their end.
    pub drained: BTreeSet<String>,
}

impl LostNode {
    /// Whether a command with or without `--skip-lost` waits for the node.
    #[must_use]
    pub const fn is_awaited(&self, skips_lost: bool) -> bool {
        !skips_lost || !self.is_overdue
    }
}

/// A balancer that has never answered its agent since the agent started.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct UnreadBalancer {
    /// The node and the balancer's name.
    pub place: String,
    pub why: String,
    /// The only pools that it can serve, if that is known.
    pub pools: Option<BTreeSet<String>>,
}

impl UnreadBalancer {
    /// The reason why the balancer's use of backends in these pools is not known. `None` if the
    /// balancer cannot serve them.
    pub(in crate::control) fn uncertainty_about(&self, pools: &BTreeSet<String>) -> Option<String> {
        if are_disjoint(pools, self.pools.as_ref()) {
            return None;
        }

        Some(format!("{}: {}", self.place, self.why))
    }
}

/// A [`BackendView`](crate::lb::BackendView) with readable times, and the balancers that have the
/// backend.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct BackendRow {
    pub name: String,
    pub entry: Backend,
    pub state: BackendState,
    pub why: String,
    pub since: Option<String>,
    /// In milliseconds, like all durations.
    pub since_ago: Option<Number>,
    pub health: HealthPart,
    pub drain: Option<DrainPart>,
    pub open: Option<u64>,
    /// The source that maintains the entry.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// The listed pools, and those in which the balancers have the backend.
    pub pools: BTreeSet<String>,
    pub balancers: Vec<AtBalancer>,
    /// The number of `balancers` that send the backend requests. Only present if some balancer
    /// sends none without an order to that effect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub used_at: Option<usize>,
    /// All balancers answer, and each lacks the backend or has set it aside.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unused: bool,
    /// The backend awaits its first check, and has failed none.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_new: bool,
    /// The time until the backend's drain ends by itself, if it does.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain_ends_in: Option<Number>,
    /// The authors of the entry's `disabled` and `weight`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub authors: BTreeMap<String, AuthorPart>,
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct HealthPart {
    pub verdict: String,
    /// Only in the answer for one backend.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub opinions: Option<Vec<OpinionPart>>,
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct OpinionPart {
    pub node: String,
    pub health: CheckPart,
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct CheckPart {
    pub status: String,
    pub reason: String,
    pub last_check: Value,
    pub checked_ago: Option<Number>,
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct DrainPart {
    pub orders: Vec<OrderPart>,
    /// Only in the answer for one backend.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nodes: Option<Value>,
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

/// An [`Order`](crate::lb::drain::Order) with a readable time.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct OrderPart {
    pub id: String,
    pub given_through: String,
    pub given_at: String,
    pub drain: crate::lb::drain::Drain,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct AuthorPart {
    pub who: String,
    pub given_at: String,
}

/// The balancers of one zone that send a pool's requests to the same place.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ZoneRoute {
    pub pool: String,
    pub zone: Option<String>,
    /// The requests are known to stay in the zone.
    pub stays: bool,
    /// The zones that get the requests, with `""` for the backends without one. Empty while no
    /// backend works, and `None` if the route is not known.
    pub zones: Option<BTreeSet<String>>,
    pub level: SummaryLevel,
    /// Each as `node/balancer`.
    pub balancers: Vec<String>,
    /// All of this as a sentence.
    pub text: String,
}

/// A backend at one balancer.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct AtBalancer {
    pub node_id: String,
    pub balancer: String,
    pub open: u64,
    /// The balancer has applied the backend's drain, if any, and sends it nothing new.
    pub obeys: bool,
    /// The balancer or its node does not answer.
    pub silent: bool,
    /// The pools whose requests stay in the balancer's zone, which is not the backend's.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub standby_in: Vec<String>,
    pub differs: Option<String>,
    pub unusable: Option<String>,
    /// The reason why the checks of the balancer's node fail, if they do.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failed_check: Option<String>,
    /// The backend fails, but a floor keeps it in use.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub kept: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unused: Vec<Unused>,
    /// The backend in each pool of the balancer.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub servers: Vec<PoolServer>,
    /// Only while the backend has a drain.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub answer: Option<DrainAnswer>,
}

impl AtBalancer {
    /// The node and the balancer's name. Only the node is known if it has not answered.
    #[must_use]
    pub fn place(&self) -> String {
        if self.balancer.is_empty() {
            self.node_id.clone()
        } else {
            format!("{}/{}", self.node_id, self.balancer)
        }
    }

    /// The reason why the balancer sends the backend no requests in any pool, although no order
    /// says so.
    #[must_use]
    pub fn why_unused(&self) -> Option<&String> {
        if self.unused.is_empty() {
            return self.unusable.as_ref();
        }

        self.unused
            .iter()
            .find(|unused| !unused.is_used_elsewhere)
            .map(|unused| &unused.why)
    }
}

/// The answer to `balancers`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct BalancerList {
    pub balancers: Vec<BalancerRow>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct BalancerRow {
    pub node_id: String,
    pub balancer: String,
    pub zone: Option<String>,
    pub condition: BalancerCondition,
    pub level: SummaryLevel,
    pub why: String,
    /// `None` if the balancer or its node does not answer, like `open`.
    pub backends: Option<usize>,
    pub open: Option<u64>,
    /// The agent has left after the balancer had stopped.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub departed: bool,
    /// The pod of Kubernetes that the node runs in.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod: Option<String>,
}

impl BalancerRow {
    /// The condition for display. A balancer that applies its orders, but has no backend for some
    /// pool, is not called `ok`.
    #[must_use]
    pub fn shown_condition(&self) -> String {
        if self.departed {
            return "departed".into();
        }
        if self.condition == BalancerCondition::Ok && self.level != SummaryLevel::Ok {
            return "empty pool".into();
        }

        self.condition.to_string()
    }
}

/// The answers to an order for one backend or more. The first one's fields are at the top level.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ForEach<T> {
    #[serde(flatten)]
    pub first: T,
    #[serde(default = "Vec::new", skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<T>,
    /// The pools that the order has left without a ready backend.
    #[serde(default)]
    pub emptied: Vec<PoolMargin>,
    /// The live nodes whose floors could not be checked.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub silent: BTreeSet<NodeId>,
    /// The node is in sync with its cluster.
    #[serde(default = "default_true")]
    pub current: bool,
    #[serde(default, skip_serializing_if = "IgnoringNodes::is_empty")]
    pub ignored_by: IgnoringNodes,
}

/// The nodes whose balancers follow no new order.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct IgnoringNodes {
    pub observing: BTreeSet<NodeId>,
    pub frozen: BTreeSet<NodeId>,
}

impl IgnoringNodes {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.observing.is_empty() && self.frozen.is_empty()
    }

    /// Describes where an order has no effect, in one sentence for each cause.
    #[must_use]
    pub fn notes(&self) -> Vec<String> {
        let causes = [
            (&self.observing, "only observe"),
            (&self.frozen, "are frozen"),
        ];

        let mut sentences = Vec::new();
        for (nodes, cause) in causes {
            if !nodes.is_empty() {
                let nodes =
                    phalanx_proto::util::display::short_list(nodes.iter().map(NodeId::as_str));
                sentences.push(format!(
                    "nothing changes at {nodes}: the balancers there {cause}"
                ));
            }
        }
        sentences
    }
}

pub(super) const fn default_true() -> bool {
    true
}

impl<T> ForEach<T> {
    pub fn all(&self) -> impl Iterator<Item = &T> {
        std::iter::once(&self.first).chain(&self.others)
    }
}

/// The answer to an edit of the shared list.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct EntryChange {
    pub backend: String,
    pub entry: Backend,
    pub changed: bool,
    pub state: BackendState,
    pub held: Option<Hold>,
    /// Consequences that the caller may not expect.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

/// The answer to `remove-backend`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct EntryRemoval {
    pub backend: String,
    pub removed: Option<Backend>,
    pub emptied: Vec<PoolMargin>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub silent: BTreeSet<NodeId>,
}

/// The answer to `undrain`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Undrained {
    pub backend: String,
    pub undrained: bool,
    /// The orders that have ended.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub orders: Vec<OrderPart>,
    /// The orders of other authors, which keep the backend drained.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub kept: Vec<OrderPart>,
    /// The running rolls whose orders have ended.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rolls: Vec<RollClaim>,
    pub state: BackendState,
}

/// An item of `drain` while it waits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct DrainProgress {
    pub backend: String,
    pub state: DrainState,
    pub open: u64,
    pub waiting_for: BTreeSet<NodeId>,
    pub held_by: BTreeMap<NodeId, String>,
    /// The pending nodes whose answer is unknown, each with the cause.
    pub unknown: BTreeMap<NodeId, String>,
    /// The pending nodes that are dead, are cut off or have left.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub lost: BTreeSet<NodeId>,
    /// The lost nodes that have never confirmed, and that `skip_lost` has gone on without.
    pub unconfirmed: BTreeSet<NodeId>,
    /// The old workers that may still send a request, by node. Only a strict drain waits
    /// for them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub old_workers: BTreeMap<NodeId, String>,
    /// The nodes whose confirmation proves less than usual, each with the reason.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub caveats: BTreeMap<NodeId, String>,
}

impl DrainProgress {
    /// Describes how many connections are open, and which nodes the drain waits for.
    #[must_use]
    pub fn still_open(&self) -> String {
        let nodes: Vec<_> = self.waiting_for.iter().map(NodeId::as_str).collect();
        let pending = if !nodes.is_empty() {
            nodes.join(", ")
        } else if self.unknown.is_empty() {
            "the cluster to confirm".into()
        } else {
            "old workers to exit".into()
        };

        let open = self.open;
        let plural = if open == 1 { "" } else { "s" };
        let text = format!("{open} connection{plural} open; waiting for {pending}");
        text + &self.reason_clauses(&self.held_by)
    }

    /// Like [`still_open`](Self::still_open), with the causes of unknown answers.
    #[must_use]
    pub fn still_open_or_unknown(&self) -> String {
        self.still_open() + &self.reason_clauses(&self.unknown) + self.advice_on_lost_nodes()
    }

    /// A clause that names the way around the lost nodes; empty if there are none.
    #[must_use]
    pub fn advice_on_lost_nodes(&self) -> &'static str {
        if self.lost.is_empty() {
            ""
        } else {
            "; --skip-lost goes on without a node that has been lost for a minute"
        }
    }

    /// Lists each reason once, with its nodes.
    fn reason_clauses(&self, reasons: &BTreeMap<NodeId, String>) -> String {
        let mut groups: Vec<(&str, Vec<&str>)> = Vec::new();
        for (node, reason) in reasons {
            let group = groups
                .iter_mut()
                .find(|(group_reason, _)| group_reason == reason);
            match group {
                Some((_, nodes)) => nodes.push(node.as_str()),
                None => groups.push((reason, vec![node.as_str()])),
            }
        }

        let mut text = String::new();
        for (reason, nodes) in groups {
            let pending = self.waiting_for.iter().map(NodeId::as_str);
            let covers_all_pending = pending.eq(nodes.iter().copied());
            let location = if let [node] = nodes[..] {
                node.into()
            } else if covers_all_pending {
                "each of them".into()
            } else {
                format!("each of {}", nodes.join(", "))
            };
            text.extend(["; at ", &location, ", ", reason]);
        }

        text
    }

    /// The ways in which the nodes' confirmations prove less than usual.
    pub fn notes(&self) -> impl Iterator<Item = String> {
        self.old_workers
            .iter()
            .chain(&self.caveats)
            .map(|(node, caveat)| format!("{node}/{caveat}"))
    }
}

/// Names the hosts that have shut down in order, if there are any.
#[must_use]
pub fn describe_departed(nodes: &BTreeSet<NodeId>) -> Option<String> {
    const NAMED_MAX: usize = 5;

    if nodes.is_empty() {
        return None;
    }

    let names: Vec<_> = nodes.iter().take(NAMED_MAX).map(NodeId::as_str).collect();
    let more = match nodes.len() - names.len() {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    Some(format!(
        "departed, and not asked: {}{more}; a balancer that has started there without its agent lacks this drain",
        names.join(", ")
    ))
}

/// The answer to `drain`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct DrainReport {
    #[serde(flatten)]
    pub progress: DrainProgress,
    pub(crate) answer: Option<DrainAnswer>,
    pub order: Option<OrderPart>,
    /// The other orders that are active for the backend.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub other_orders: Vec<OrderPart>,
    pub served_by: usize,
    /// An application has confirmed by its count of requests, and may keep idle connections.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub may_keep_idle: bool,
    /// The nodes that have left after their balancers had stopped. They were not queried.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub departed: BTreeSet<NodeId>,
    /// The balancers that are waited for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub balancers: Option<Vec<AtBalancer>>,
}

impl DrainReport {
    /// The answer of all balancers together.
    #[must_use]
    pub fn answer(&self) -> DrainAnswer {
        self.answer.clone().unwrap_or_else(|| DrainAnswer::Unknown {
            because: "the agent has sent no answer".into(),
        })
    }
}

/// The answer to `margins`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MarginList {
    pub margins: Vec<PoolMargin>,
}

/// The answer to `freeze` and `thaw`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FreezeState {
    pub node_id: String,
    pub frozen: bool,
    pub changed: bool,
}

/// The answer to `adopt-orders`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct AdoptedOrders {
    pub count: usize,
}

/// The answer to `check-write`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct WriteCheck {
    /// The error that the write would get, if it is not allowed.
    pub refusal: Option<String>,
}

/// The answer to `limits`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LimitList {
    pub rules: Vec<RuleRow>,
    pub limited: Vec<LimitedRow>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
#[expect(clippy::struct_excessive_bools, reason = "the flags of `limits set`")]
pub struct RuleRow {
    pub name: String,
    pub keys: String,
    pub shared: bool,
    pub rate: String,
    pub count: u64,
    pub period: u64,
    pub burst: u64,
    pub mode: String,
    #[serde(default)]
    pub unlimited: bool,
    #[serde(default)]
    pub dry_run: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub debt: bool,
}

/// The answer to `show-limit` and `reset-limit`. After a reset, it has the buckets as they were
/// before.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KeyUsage {
    pub key: String,
    pub rules: Vec<RuleUsage>,
    pub current: bool,
}

/// A rule that applies to a key.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RuleUsage {
    #[serde(flatten)]
    pub rule: RuleRow,
    /// An unlimited rule has no bucket.
    pub usage: Option<UsageRow>,
}

/// A [`LimitUsage`](crate::lb::limits::LimitUsage), with its time in milliseconds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct UsageRow {
    pub used: u64,
    pub remaining: u64,
    pub full_in: u64,
    pub keeper: String,
}

/// A [`Limited`](crate::lb::limits::Limited) with readable times.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LimitedRow {
    pub key: String,
    pub limit: String,
    pub denied: u64,
    pub nodes: Vec<String>,
    /// The requests were served anyway.
    #[serde(default)]
    pub dry_run: bool,
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

/// The answer to `set-limit`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RuleChange {
    pub rule: RuleRow,
    pub old: Option<RuleRow>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// The answer to `remove-limit`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RuleRemoval {
    pub removed: bool,
    #[serde(default = "default_true")]
    pub current: bool,
}

/// The answer to `sources`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SourceList {
    pub sources: Vec<SourceRow>,
}

/// A source at one node.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SourceRow {
    pub source: String,
    pub node_id: NodeId,
    pub state: SourceState,
    /// The cause of the state, or the reason why a writer's list differs from its source.
    pub why: String,
    /// The number of backends in the last answer.
    pub found: Option<usize>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum SourceState {
    Writing,
    Standby,
    /// The node gets no answer.
    Failing,
    /// The node gets an answer, but must not write.
    #[default]
    #[serde(other)]
    Unable,
}

impl SourceState {
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Writing => "writing",
            Self::Standby => "standby",
            Self::Failing => "failing",
            Self::Unable => "unable",
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_drain_lists_each_reason_once() {
        for (reasons, clauses) in [
            (json!({ "a": "x" }), "; at a, x"),
            (
                json!({ "a": "x", "b": "y", "c": "x" }),
                "; at each of a, c, x; at b, y",
            ),
            (
                json!({ "a": "x", "b": "x", "c": "x" }),
                "; at each of them, x",
            ),
        ] {
            for field in ["held_by", "unknown"] {
                let progress = json!({ "waiting_for": ["a", "b", "c"], field: reasons });
                let progress: DrainProgress = serde_json::from_value(progress).unwrap();
                assert_eq!(
                    progress.still_open_or_unknown(),
                    format!("0 connections open; waiting for a, b, c{clauses}")
                );
            }
        }
    }
}
