//! Shared circuit breakers: a circuit that one balancer opens is open in its whole zone.

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use phalanx_node::{Cluster, Subscription, util::sync::AfterUnlock};
use phalanx_proto::{
    Error, NodeId,
    types::state::{StateType, Value},
};
use serde::{Deserialize, Serialize};

use super::live_nodes::{LiveNodes, rank};
use super::observations::{Observations, ViewRule};
use super::registers::{NodeReports, Register};
use super::table::{AttachedTable, TableLogic};
use super::{Change, ChangeStream, record_check, validate};

/// Whether requests pass. The order is that of severity.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum CircuitState {
    /// Requests pass.
    #[default]
    Closed,
    /// A few requests pass, to see whether the target has recovered.
    HalfOpen,
    /// No requests pass.
    Open,
}

/// The state of one node's circuit breaker.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Breaker {
    /// Whether the breaker lets requests pass.
    pub state: CircuitState,
    /// The share of requests that failed when it opened: 0 to 1.
    #[serde(default, deserialize_with = "deserialize_rate")]
    pub error_rate: f64,
    /// How long the breaker stays open; zero unless it is open.
    #[serde(default, rename = "period_ms", with = "super::ms")]
    pub period: Duration,
    /// A trial succeeded, which closes all earlier breakers: see
    /// [`CircuitBreakers::recovered`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub recovered: bool,
}

impl Breaker {
    pub(crate) const fn open(error_rate: f64, period: Duration) -> Self {
        Self {
            state: CircuitState::Open,
            error_rate,
            period,
            recovered: false,
        }
    }

    const fn without_period(state: CircuitState) -> Self {
        Self {
            state,
            error_rate: 0.0,
            period: Duration::ZERO,
            recovered: false,
        }
    }
}

/// Deserializes an error rate. A rate outside 0 to 1 makes a peer's value unreadable.
fn deserialize_rate<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<f64, D::Error> {
    let rate = f64::deserialize(deserializer)?;
    validate::rate("the error rate", rate).map_err(serde::de::Error::custom)?;
    Ok(rate)
}

/// One node's breaker for a target.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BreakerOpinion {
    /// The reporting node.
    pub node: NodeId,
    /// The node's zone.
    pub zone: Option<String>,
    /// The node's breaker.
    pub breaker: Breaker,
}

/// The combined state of a target's breakers in this node's zone.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CircuitView {
    /// Whether requests pass.
    pub state: CircuitState,
    /// The highest error rate among the breakers that are open.
    pub error_rate: f64,
    /// The individual breakers, ordered by node.
    pub opinions: Vec<BreakerOpinion>,
    /// While the state is `HalfOpen`: the node that may send trial requests. A live node that
    /// half-opened the circuit is preferred, because it has traffic for the target.
    pub probers: Vec<NodeId>,
}

impl CircuitView {
    /// The time to live of a recovery report; `None` unless the circuit is half-open. The report
    /// must outlast the open breakers, since a node that is gone cannot withdraw its own.
    fn recovery_ttl(&self) -> Option<Duration> {
        if self.state != CircuitState::HalfOpen {
            return None;
        }

        let periods = self.opinions.iter().map(|opinion| opinion.breaker.period);
        Some(periods.fold(RECOVERY_TTL_MIN, Duration::max))
    }

    pub(super) fn allows_requests_from(&self, node: &NodeId) -> bool {
        match self.state {
            CircuitState::Closed => true,
            CircuitState::HalfOpen => self.probers.contains(node),
            CircuitState::Open => false,
        }
    }
}

/// The rule that combines breakers into one state. Use the same rule on all nodes.
///
/// # Examples
/// ```
/// use std::time::Duration;
/// use phalanx::lb::circuit::{CircuitBreakers, CircuitRule, CircuitState};
/// # fn example(cluster: &phalanx::Cluster) -> Result<(), phalanx::Error> {
/// let breakers = CircuitBreakers::attach_with(cluster, CircuitRule::AtLeast(2))?;
/// breakers.open("backend-7", 0.6, Duration::from_secs(30))?;
/// // Only one breaker is open, and the rule requires two.
/// assert_eq!(breakers.state("backend-7"), CircuitState::Closed);
/// # Ok(())
/// # }
/// # example(&phalanx::Cluster::new(phalanx::Config::default())?)?;
/// # Ok::<(), phalanx::Error>(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[non_exhaustive]
pub enum CircuitRule {
    /// The most severe breaker decides: open beats half-open beats closed. But a later
    /// [trial](CircuitBreakers::half_open) overrides an open breaker. The default.
    #[default]
    MostSevere,
    /// Open if at least the given number of breakers are open; half-open if that number are open or
    /// half-open. With `AtLeast(2)`, one faulty balancer cannot open a circuit for all.
    AtLeast(usize),
    /// Like `AtLeast`, with a share of the zone's live nodes.
    Fraction(f64),
}

impl CircuitRule {
    pub(super) fn validate(self) -> Result<(), Error> {
        match self {
            Self::MostSevere => Ok(()),
            Self::AtLeast(min) => validate::count("the rule AtLeast", min),
            Self::Fraction(share) => validate::share("the rule Fraction", share),
        }
    }

    /// The most severe state that enough breakers have reached.
    fn state(self, breakers: &[BreakerOpinion], node_count: usize) -> CircuitState {
        for state in [CircuitState::Open, CircuitState::HalfOpen] {
            let count = breakers
                .iter()
                .filter(|opinion| opinion.breaker.state >= state)
                .count();
            if self.is_met_by(count, node_count) {
                return state;
            }
        }

        CircuitState::Closed
    }

    /// Whether `count` breakers are enough in a zone of `node_count` nodes.
    fn is_met_by(self, count: usize, node_count: usize) -> bool {
        match self {
            Self::MostSevere => count >= 1,
            Self::AtLeast(min) => count >= min,
            // Divide, because a quotient is rounded like the share. A product is not: 0.28 * 25.0
            // is over 7.
            #[expect(clippy::cast_precision_loss, reason = "nobody has 2^52 nodes")]
            Self::Fraction(share) => count >= 1 && count as f64 / node_count as f64 >= share,
        }
    }
}

/// The time for which a breaker stays half-open. It is longer than most requests take. A target
/// that still fails costs some requests in each trial.
const HALF_OPEN_TTL: Duration = Duration::from_secs(30);

/// The minimum time to live of a recovery report. A half-open breaker that outlasts the report
/// counts again, and causes another trial.
const RECOVERY_TTL_MIN: Duration = Duration::from_secs(60);

pub struct CircuitViewRule(pub CircuitRule);

/// Only the breakers of this zone count, since another zone's failures may be due to its network
/// path. They count until they expire, even if their node is gone.
fn is_in_local_zone(node: &NodeId, live: &LiveNodes) -> bool {
    live.get(node)
        .is_some_and(|peer| peer.zone.as_deref() == live.local_zone())
}

fn open_breakers(opinions: &[BreakerOpinion]) -> impl Iterator<Item = &BreakerOpinion> {
    opinions
        .iter()
        .filter(|opinion| opinion.breaker.state == CircuitState::Open)
}

/// Chooses the node that sends the trial requests, preferring one that has half-opened the circuit.
fn choose_prober<'a>(
    key: &str,
    opinions: &[BreakerOpinion],
    live: &'a LiveNodes,
) -> Option<&'a NodeId> {
    let candidates = live.alive_in(live.local_zone());
    candidates.max_by_key(|node| {
        // The rendezvous hash breaks ties, so that all nodes choose the same one.
        let tie_break = rank(node, key.as_bytes());
        (has_half_opened(opinions, node), tie_break)
    })
}

fn has_half_opened(opinions: &[BreakerOpinion], node: &NodeId) -> bool {
    opinions
        .iter()
        .any(|opinion| opinion.node == *node && opinion.breaker.state == CircuitState::HalfOpen)
}

/// Whether some node has half-opened the circuit since the last of the open breakers opened.
fn are_all_on_trial(
    opinions: &[BreakerOpinion],
    reports: &NodeReports<Breaker>,
    live: &LiveNodes,
) -> bool {
    open_breakers(opinions).all(|opinion| {
        let register = reports.get(&opinion.node);
        register.is_some_and(|register| is_on_trial(register, reports, live))
    })
}

/// Whether some node has half-opened the circuit since this breaker opened.
fn is_on_trial(
    register: &Register<Breaker>,
    reports: &NodeReports<Breaker>,
    live: &LiveNodes,
) -> bool {
    reports.iter().any(|(node, other)| {
        let is_later_trial =
            other.value.state == CircuitState::HalfOpen && other.version > register.version;
        is_later_trial && is_in_local_zone(node, live)
    })
}

impl ViewRule for CircuitViewRule {
    type Value = Breaker;
    type View = CircuitView;

    const TYPE: StateType = StateType::CIRCUIT_BREAKER;
    const URGENT: bool = true;

    fn view(
        &self,
        key: &str,
        reports: &NodeReports<Breaker>,
        live: &LiveNodes,
        _: &mut AfterUnlock<'_>,
    ) -> Option<CircuitView> {
        let opinions = counted_opinions(reports, live);
        if opinions.is_empty() {
            return None;
        }

        let node_count = live.alive_in(live.local_zone()).count();
        let mut state = self.0.state(&opinions, node_count);
        if state == CircuitState::Open && are_all_on_trial(&opinions, reports, live) {
            state = CircuitState::HalfOpen;
        }

        let error_rate = open_breakers(&opinions)
            .map(|opinion| opinion.breaker.error_rate)
            .fold(0.0, f64::max);

        let mut probers = Vec::new();
        if state == CircuitState::HalfOpen {
            let prober = choose_prober(key, &opinions, live);
            probers.extend(prober.cloned());
        }

        Some(CircuitView {
            state,
            error_rate,
            opinions,
            probers,
        })
    }

    fn ttl_max(breaker: &Breaker) -> Option<Duration> {
        let ttl = match breaker.state {
            CircuitState::Open => breaker.period,
            CircuitState::HalfOpen => HALF_OPEN_TTL,
            CircuitState::Closed => RECOVERY_TTL_MIN,
        };
        Some(ttl)
    }

    /// Whether a breaker was open or half-open before some node found that the target had
    /// recovered.
    fn is_obsolete(
        register: &Register<Breaker>,
        reports: &NodeReports<Breaker>,
        live: &LiveNodes,
    ) -> bool {
        if register.value.state == CircuitState::Closed {
            return false;
        }

        reports.iter().any(|(node, other)| {
            let is_later_recovery = other.value.recovered && other.version >= register.version;
            is_later_recovery && is_in_local_zone(node, live)
        })
    }
}

/// The breakers of this zone that no recovery has made obsolete.
fn counted_opinions(reports: &NodeReports<Breaker>, live: &LiveNodes) -> Vec<BreakerOpinion> {
    let zone = live.local_zone();

    let mut opinions = Vec::new();
    for (node, register) in reports {
        if is_in_local_zone(node, live) && !CircuitViewRule::is_obsolete(register, reports, live) {
            opinions.push(BreakerOpinion {
                node: node.clone(),
                zone: zone.map(Into::into),
                breaker: register.value.clone(),
            });
        }
    }
    opinions
}

/// Shared circuit breakers: the balancers of a zone act on the failures that one of them has seen.
///
/// Each node has its own breaker for a target, and by default the most severe one counts. An open
/// breaker is sent ahead of other state. It closes everywhere when its period ends, even if its
/// node is gone, or when that node is [forgotten](phalanx_node::Cluster::forget). A half-open
/// breaker closes when the target has [`recovered`](Self::recovered), or after 30 s, since the node
/// chosen for the trial may have no traffic for it.
///
/// Where nodes have zones ([`Config::zone`](phalanx_node::Config::zone)), a circuit is open in the
/// zone whose nodes opened it.
///
/// Clones are cheap. The table is detached when the last clone is dropped. While the cluster is
/// stopped, the table keeps its last view. With `sync-circuit-breaker = false` it shows only this
/// node's breakers.
///
/// # Examples
/// ```
/// use std::time::Duration;
/// use phalanx::lb::circuit::{CircuitBreakers, CircuitState};
/// # fn example(cluster: &phalanx::Cluster) -> Result<(), phalanx::Error> {
/// let breakers = CircuitBreakers::attach(cluster)?;
/// breakers.open("backend-7", 0.6, Duration::from_secs(30))?;
/// assert_eq!(breakers.state("backend-7"), CircuitState::Open);
/// breakers.half_open("backend-7")?;
/// assert!(breakers.may_pass("backend-7")); // alone in its zone, this node sends the trial request
/// breakers.recovered("backend-7"); // its request succeeded
/// assert_eq!(breakers.state("backend-7"), CircuitState::Closed);
/// # Ok(())
/// # }
/// # example(&phalanx::Cluster::new(phalanx::Config::default())?)?;
/// # Ok::<(), phalanx::Error>(())
/// ```
#[derive(Clone)]
pub struct CircuitBreakers(pub(super) Arc<AttachedTable<Observations<CircuitViewRule>>>);

impl fmt::Debug for CircuitBreakers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let breakers = self.0.with_state(|logic| logic.registers.len());
        f.debug_struct("CircuitBreakers")
            .field("breakers", &breakers)
            .finish()
    }
}

impl CircuitBreakers {
    /// Attaches a table with the default rule.
    ///
    /// # Errors
    /// [`Error::TableAttached`] if such a table is attached already; [`Error::NoThread`].
    pub fn attach(cluster: &Cluster) -> Result<Self, Error> {
        Self::attach_with(cluster, CircuitRule::default())
    }

    /// Attaches a table with a custom rule. All nodes of a cluster should have the same.
    ///
    /// # Errors
    /// [`Error::InvalidReport`] if the rule is out of range; any error of [`attach`](Self::attach).
    pub fn attach_with(cluster: &Cluster, rule: CircuitRule) -> Result<Self, Error> {
        rule.validate()?;

        let logic = Observations::new(CircuitViewRule(rule), cluster.node_id());
        let table = AttachedTable::attach(cluster, logic, check_record)?;
        Ok(Self(Arc::new(table)))
    }

    /// Opens this node's breaker for a target, for `period`; after it the breaker is closed unless
    /// it was opened again meanwhile.
    ///
    /// # Errors
    /// [`Error::InvalidKey`] unless the target's name has 1 to 512 bytes; [`Error::InvalidReport`]
    /// unless the rate is from 0 to 1, and neither NaN nor -0, and the period from 1 ms to 366
    /// days.
    pub fn open(
        &self,
        target: impl AsRef<str>,
        error_rate: f64,
        period: Duration,
    ) -> Result<(), Error> {
        validate::rate("the error rate", error_rate)?;
        validate::period("the period", period)?;

        let breaker = Breaker::open(error_rate, period);
        self.report(target.as_ref(), breaker)
    }

    /// Half-opens this node's breaker for a target, to allow trial requests. It stays half-open
    /// until it is opened or closed, the target has [`recovered`](Self::recovered), or 30 s have
    /// passed. Breakers that other nodes have opened before do not prevent the trial.
    ///
    /// # Errors
    /// [`Error::InvalidKey`] unless the target's name has 1 to 512 bytes.
    pub fn half_open(&self, target: impl AsRef<str>) -> Result<(), Error> {
        let breaker = Breaker::without_period(CircuitState::HalfOpen);
        self.report(target.as_ref(), breaker)
    }

    fn report(&self, target: &str, breaker: Breaker) -> Result<(), Error> {
        validate::key(target)?;

        let ttl = if breaker.state == CircuitState::Open {
            breaker.period
        } else {
            HALF_OPEN_TTL
        };
        self.0.update(|logic, now, changes| {
            logic.report(target, breaker, Some(now + ttl), changes);
        });
        Ok(())
    }

    /// Closes only this node's breaker for a target. Returns whether it was open or half-open.
    pub fn close(&self, target: impl AsRef<str>) -> bool {
        self.0.update(|logic, _, changes| {
            let target = target.as_ref();
            let own = logic.own(target);
            let was_closed = own.is_none_or(|breaker| breaker.state == CircuitState::Closed);

            // A closed breaker needs no record.
            logic.withdraw(target, changes);
            !was_closed
        })
    }

    /// Reports a successful trial request, which closes the half-open circuit in this zone. Returns
    /// `false` and does nothing if the circuit is not half-open.
    pub fn recovered(&self, target: impl AsRef<str>) -> bool {
        self.0.update(|logic, now, changes| {
            let target = target.as_ref();
            let recovery_ttl = logic
                .views()
                .with_view(target, |view| view.and_then(CircuitView::recovery_ttl));
            let Some(ttl) = recovery_ttl else {
                return false;
            };

            let recovery = Breaker {
                recovered: true,
                ..Breaker::without_period(CircuitState::Closed)
            };
            logic.report(target, recovery, Some(now + ttl), changes);
            true
        })
    }

    /// Whether requests to a target pass.
    #[must_use]
    pub fn state(&self, target: impl AsRef<str>) -> CircuitState {
        self.0.views().with_view(target.as_ref(), |view| {
            view.map_or_default(|view| view.state)
        })
    }

    /// Returns a target's combined state and the individual breakers.
    #[must_use]
    pub fn view(&self, target: impl AsRef<str>) -> CircuitView {
        let views = self.0.views();
        views.with_view(target.as_ref(), |view| view.cloned().unwrap_or_default())
    }

    /// Whether this node may send requests: the circuit is closed, or half-open with this node
    /// chosen for the trial.
    #[must_use]
    pub fn may_pass(&self, target: impl AsRef<str>) -> bool {
        let local_node = self.0.node();
        self.0.views().with_view(target.as_ref(), |view| {
            view.is_none_or(|view| view.allows_requests_from(local_node))
        })
    }

    /// Returns this node's own breaker for a target; `None` if it is closed.
    #[must_use]
    pub fn own(&self, target: impl AsRef<str>) -> Option<Breaker> {
        let table = &self.0;
        let own = table.with_state(|logic| logic.own(target.as_ref()).cloned());
        own.filter(|breaker| breaker.state != CircuitState::Closed)
    }

    /// Every target for which a breaker is not closed.
    #[must_use]
    pub fn all(&self) -> BTreeMap<String, CircuitView> {
        let mut views = self.0.views().all_cloned();
        views.retain(|_, view| {
            let mut states = view.opinions.iter().map(|opinion| opinion.breaker.state);
            states.any(|state| state != CircuitState::Closed)
        });
        views
    }

    /// Calls `callback` with every change of a target's view, in order, on a dedicated thread.
    pub fn on_change(
        &self,
        callback: impl Fn(&Change<CircuitView>) + Send + Sync + 'static,
    ) -> Subscription {
        self.0.subscribe(callback)
    }

    /// Returns a stream of all future changes.
    pub fn changes(&self) -> ChangeStream<CircuitView> {
        self.0.changes()
    }

    /// The number of other nodes' values that were skipped as unreadable.
    #[must_use]
    pub fn unreadable(&self) -> u64 {
        self.0.with_state(TableLogic::unreadable)
    }
}

/// Refuses a local write that the table could not read.
pub(super) fn check_record(state_type: &StateType, key: &str, value: &Value) -> Result<(), Error> {
    let expected = r#"{"state":"open","period_ms":30000}, "half-open" or "closed", as phalanx::lb::Breaker has it"#;
    record_check::check_decodable::<Breaker>(value)
        .map_err(|cause| record_check::unreadable_error(state_type, key, &cause, expected))
}

#[cfg(test)]
mod tests {
    use phalanx_node::Config;

    use super::*;

    #[test]
    fn exactly_the_share_of_breakers_opens_a_circuit() {
        let rule = CircuitRule::Fraction(0.28);
        let node_count = 25;
        let exact_share = 7;

        assert!(rule.is_met_by(exact_share, node_count));
        assert!(!rule.is_met_by(exact_share - 1, node_count));
    }

    #[test]
    fn closing_a_breaker_that_has_recovered_returns_false() {
        let cluster = Cluster::new(Config::default()).unwrap();
        let breakers = CircuitBreakers::attach(&cluster).unwrap();

        breakers.half_open("b").unwrap();
        assert!(breakers.recovered("b"));
        assert!(!breakers.close("b"));

        breakers.half_open("b").unwrap();
        assert!(breakers.close("b"));
    }
}
